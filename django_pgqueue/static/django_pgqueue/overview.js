// Refresh the overview periodically, unless the tab is hidden or the user has paused refreshing.
"use strict";

document.addEventListener("DOMContentLoaded", () => {
    const id = "pgqueue-overview";
    const first = document.getElementById(id);
    if (!first) {
        return;
    }
    const intervalMs = 1000 * Number(first.dataset.pgqueueRefresh);
    let isPaused = false;
    let timer = 0;

    const updateButton = () => {
        const button = document.querySelector(`#${id} .pgqueue-refresh`);
        if (button) {
            button.hidden = false;
            button.textContent = isPaused ? button.dataset.resume : button.dataset.pause;
        }
    };

    const scheduleRefresh = () => {
        clearTimeout(timer);
        if (!isPaused && !document.hidden) {
            timer = setTimeout(refresh, intervalMs);
        }
    };

    // Match old and new elements by position to preserve the focus and expanded <details> elements.
    const findAll = (root, selector) => [...root.querySelectorAll(selector)];

    const replaceOverview = (next) => {
        const current = document.getElementById(id);
        const selector = "a, button, summary, [tabindex]";
        const focused = findAll(current, selector).indexOf(document.activeElement);
        const open = findAll(current, "details").map((item) => item.open);
        findAll(next, "details").forEach((item, index) => { item.open = Boolean(open[index]); });
        current.replaceWith(next);
        if (focused >= 0) {
            findAll(next, selector)[focused]?.focus({ preventScroll: true });
        }
        updateButton();
    };

    const refresh = async () => {
        try {
            const response = await fetch(`${location.pathname}?refresh`, { credentials: "same-origin" });
            const page = new DOMParser().parseFromString(await response.text(), "text/html");
            const next = response.ok && page.getElementById(id);
            if (next && !isPaused) {
                replaceOverview(document.adoptNode(next));
            }
        } catch {
            // The server is unavailable. Keep the old content, whose timestamp shows its age.
        }
        scheduleRefresh();
    };

    document.addEventListener("click", (event) => {
        if (event.target.closest(`#${id} .pgqueue-refresh`)) {
            isPaused = !isPaused;
            updateButton();
            if (isPaused) {
                clearTimeout(timer);
            } else {
                refresh();
            }
        }
    });
    document.addEventListener("visibilitychange", () => (document.hidden ? clearTimeout(timer) : isPaused || refresh()));
    updateButton();
    scheduleRefresh();
});
