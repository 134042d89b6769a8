const status = document.getElementById("status");

while (document.querySelector("#progress[data-active]")) {
    await new Promise((resolve) => setTimeout(resolve, 1000));
    const response = await fetch(location.href, { redirect: "manual" }).catch(() => null);
    if (response && !response.ok && response.status < 500) {
        location.reload(); // The user was logged out, or the import was deleted.
        break;
    }
    const html = response?.ok && (await response.text().catch(() => null));
    if (html) { // After a network or server error, try again.
        const page = new DOMParser().parseFromString(html, "text/html");
        document.getElementById("progress").replaceWith(page.getElementById("progress"));
        const text = page.getElementById("status").textContent;
        if (status.textContent !== text) {
            status.textContent = text; // Screen readers announce each change.
        }
    }
}
document.getElementById("cancel")?.remove();
