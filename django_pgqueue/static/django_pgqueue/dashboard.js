// Refresh the dashboard periodically, unless the tab is hidden or the user has paused refreshing.
"use strict";

document.addEventListener("DOMContentLoaded", () => {
    let dashboard = document.getElementById("pgqueue-dashboard");
    if (!dashboard) {
        return;
    }
    const intervalMs = 1000 * Number(dashboard.dataset.refreshSeconds);
    const requestTimeoutMs = 30000;
    let isPaused = false;
    let timer = 0;

    const findAll = (selector) => [...dashboard.querySelectorAll(selector)];

    const updateButton = () => {
        const button = dashboard.querySelector(".pgqueue-refresh");
        button.hidden = false;
        button.textContent = isPaused ? button.dataset.resume : button.dataset.pause;
    };

    const scheduleRefresh = () => {
        clearTimeout(timer);
        if (!isPaused && !document.hidden) {
            timer = setTimeout(refresh, intervalMs);
        }
    };

    // Preserve the focus. Elements with a data-key attribute also stay expanded and keep their scroll position.
    const replaceDashboard = (next) => {
        const focusable = "a, button, summary, [tabindex]";
        const focusIndex = findAll(focusable).indexOf(document.activeElement);
        const states = new Map(findAll("[data-key]").map(
            ({ dataset, open, scrollLeft, scrollTop }) => [dataset.key, { open, scrollLeft, scrollTop }],
        ));
        dashboard.replaceWith(next);
        dashboard = next;
        updateButton();
        findAll("[data-key]").forEach((element) => Object.assign(element, states.get(element.dataset.key)));
        findAll(focusable)[focusIndex]?.focus({ preventScroll: true });
    };

    // Resolves to null if the response is an error page or the login page.
    const fetchDashboard = async () => {
        const response = await fetch(location.href, { signal: AbortSignal.timeout(requestTimeoutMs) });
        return new DOMParser().parseFromString(await response.text(), "text/html").getElementById(dashboard.id);
    };

    const refresh = async () => {
        const next = await fetchDashboard().catch(() => null);
        if (!next) {
            dashboard.querySelector(".pgqueue-stale").hidden = false;
        } else if (!isPaused) {
            replaceDashboard(document.adoptNode(next));
        }
        scheduleRefresh();
    };

    const refreshOrStop = () => (isPaused || document.hidden ? clearTimeout(timer) : refresh());

    document.addEventListener("click", (event) => {
        if (event.target.closest(".pgqueue-refresh")) {
            isPaused = !isPaused;
            updateButton();
            refreshOrStop();
        }
    });
    document.addEventListener("visibilitychange", refreshOrStop);
    updateButton();
    scheduleRefresh();
});
