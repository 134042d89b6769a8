// Preview a schedule rule's description and next occurrences while the user types.
"use strict";

document.addEventListener("DOMContentLoaded", () => {
    const rule = document.querySelector("[data-pgqueue-preview]");
    if (!rule) {
        return;
    }
    const zone = document.getElementById("id_time_zone");
    const preview = document.createElement("div");
    preview.className = "help pgqueue-preview";
    preview.setAttribute("role", "status");
    (rule.closest(".form-row") || rule.parentElement).append(preview);
    let timer = 0;
    let latestRequestId = 0;

    const lines = (data) => (data.problem ? [data.problem] : [data.description, ...data.occurrences]);

    const updatePreview = async () => {
        const requestId = ++latestRequestId;
        let texts = [];
        if (rule.value.trim()) {
            const url = new URL(rule.dataset.pgqueuePreview, location.href);
            url.searchParams.set("rule", rule.value);
            url.searchParams.set("time_zone", zone ? zone.value : "");
            try {
                const response = await fetch(url, { credentials: "same-origin" });
                texts = response.ok ? lines(await response.json()) : [];
            } catch {
                texts = [];  // The server is unavailable. The rule is still validated on submit.
            }
        }
        if (requestId === latestRequestId) {  // Ignore responses to superseded requests.
            preview.replaceChildren(...texts.map((text) => {
                const line = document.createElement("div");
                line.textContent = text;
                return line;
            }));
        }
    };

    for (const field of [rule, zone]) {
        field?.addEventListener("input", () => {
            clearTimeout(timer);
            timer = setTimeout(updatePreview, 250);
        });
    }
    updatePreview();
});
