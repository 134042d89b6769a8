// Says below the rule of a schedule, as it is typed, what it means and when it is due next.
"use strict";

document.addEventListener("DOMContentLoaded", () => {
    const rule = document.querySelector("[data-pgqueue-preview]");
    if (!rule) {
        return;
    }
    const zone = document.getElementById("id_time_zone");
    const shown = document.createElement("div");
    shown.className = "help pgqueue-preview";
    shown.setAttribute("role", "status");
    (rule.closest(".form-row") || rule.parentElement).append(shown);
    let timer = 0;
    let asked = 0;

    const lines = (said) => (said.problem ? [said.problem] : [said.description, ...said.occurrences]);

    const show = async () => {
        const number = ++asked;
        let texts = [];
        if (rule.value.trim()) {
            const query = new URLSearchParams({ rule: rule.value, time_zone: zone ? zone.value : "" });
            try {
                const answer = await fetch(`${rule.dataset.pgqueuePreview}?${query}`, { credentials: "same-origin" });
                texts = answer.ok ? lines(await answer.json()) : [];
            } catch {
                texts = [];  // the server is away: the form says what is wrong once it is sent
            }
        }
        if (number === asked) {  // else a later question has its answer already, or gets it soon
            shown.replaceChildren(...texts.map((text) => {
                const line = document.createElement("div");
                line.textContent = text;
                return line;
            }));
        }
    };

    for (const field of [rule, zone]) {
        field?.addEventListener("input", () => {
            clearTimeout(timer);
            timer = setTimeout(show, 250);
        });
    }
    show();
});
