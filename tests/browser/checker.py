"""Check pages in a real browser for accessibility, layout and console errors."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

DESKTOP, PHONE = (1280, 800), (375, 667)
# axe-core is slow, so run all rules once and repeat only those that depend on width or colour.
EVERY_RULE: list[str] = []
VISUAL_RULES = ["color-contrast", "link-in-text-block", "label", "scrollable-region-focusable"]
DISPLAY_MODES = [
    (DESKTOP, "light", EVERY_RULE),
    (DESKTOP, "dark", None),
    (PHONE, "light", None),
    (PHONE, "dark", VISUAL_RULES),
]
# Exclude Django's own sidebar, search form and breadcrumbs. The sidebar is the same on every page, the search
# label is an image, and the search form and breadcrumbs distinguish links by colour alone.
AXE_CONTEXT = {"exclude": [["#nav-sidebar"], ["#changelist-search"], [".breadcrumbs"]]}
RUN_AXE_JS = """async ([checked, rules]) => {
    document.getAnimations().forEach(animation => animation.finish());  // Finish colour transitions.
    const some = rules.length ? { runOnly: rules } : {};
    const { violations } = await axe.run(checked, { ...some, resultTypes: ["violations"], preload: false });
    return violations.flatMap(({ id, nodes }) => nodes.map(node => `${id}: ${node.target}: ${node.failureSummary}`));
}"""
SUBMIT_FORM_JS = """([address, fields]) => {
    const form = document.createElement("form");
    Object.assign(form, { method: "post", action: address });
    const { name, value } = document.querySelector("[name=csrfmiddlewaretoken]");
    for (const pair of Object.entries({ ...fields, [name]: value })) {
        const input = document.createElement("input");
        [input.name, input.value] = pair;
        form.append(input);
    }
    document.body.append(form);
    form.submit();
}"""
MAX_TAB_PRESSES = 150
HAS_FOCUS_RING_JS = """() => {
    const focused = document.activeElement;
    const look = () => ["outline", "boxShadow", "borderColor"].map(name => getComputedStyle(focused)[name]).join();
    const before = look();
    focused.blur();
    const after = look();
    focused.focus();
    return before !== after;
}"""
# Every interactive element must be in the tab order and have a visible focus indicator.
FIND_UNREACHABLE_JS = """hasRing => {
    const kinds = "a[href], button, input:not([type=hidden]), select, textarea, summary, [onclick]";
    const shown = [...document.querySelectorAll(`#content :is(${kinds})`)].filter(
        item => item.checkVisibility() && !item.disabled);
    return shown.filter(item => {
        item.focus();
        return document.activeElement !== item || item.tabIndex < 0 || !eval(hasRing)();
    }).map(item => item.outerHTML.slice(0, 150));
}"""
INSTALL_HINT = (
    "Install Debian's chromium and `pip install -e '.[browser]'`, or leave these tests out: -m 'not browser'."
)


@contextmanager
def open_browser() -> Iterator[Browser]:
    """Yield a headless Chromium. Raise RuntimeError if Chromium or Playwright is missing."""
    chromium = shutil.which("chromium")
    try:
        from playwright.sync_api import sync_playwright
    except ModuleNotFoundError:
        chromium = None
    if chromium is None:
        raise RuntimeError(INSTALL_HINT)
    with sync_playwright() as playwright:
        # Chromium's sandbox does not start for root.
        browser = playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        try:
            yield browser
        finally:
            browser.close()


class PageChecker:
    """A wrapper around a Playwright page that collects detected errors in `problems`."""

    def __init__(self, page: Page, home: str) -> None:
        self.page = page
        self.home = home
        self.problems: list[str] = []
        page.on("console", self._on_console)
        page.on("pageerror", lambda error: self._record_problem(f"error in a script: {error}"))
        page.on("request", self._on_request)

    def open(self, url: str) -> None:
        """Open a page of the site."""
        self.page.goto(f"{self.home}{url}")

    def send(self, url: str, fields: dict[str, str]) -> None:
        """POST the fields to the URL, using the current page's CSRF token."""
        with self.page.expect_navigation():
            self.page.evaluate(SUBMIT_FORM_JS, [url, fields])

    def check_page(self) -> None:
        """Check accessibility and overflow at desktop and phone widths, in light and dark mode."""
        from axe_playwright_python.base import AXE_SCRIPT

        self.page.wait_for_load_state()
        self.page.evaluate(AXE_SCRIPT)
        self.check_keyboard_access()
        for (width, height), scheme, rules in DISPLAY_MODES:
            self.page.set_viewport_size({"width": width, "height": height})
            self.page.emulate_media(color_scheme=scheme)
            page_width = self.page.evaluate("document.documentElement.scrollWidth")
            if page_width > width:
                self._record_problem(f"{page_width} pixels wide on a screen of {width}")
            for violation in () if rules is None else self.page.evaluate(RUN_AXE_JS, [AXE_CONTEXT, rules]):
                self._record_problem(f"{width} {scheme}: {violation}")

    def skip_to_content(self) -> None:
        """Activate the "Skip to main content" link with the keyboard."""
        self.tab_to(".skip-to-content-link")
        self.page.keyboard.press("Enter")

    def check_keyboard_access(self) -> None:
        """Record interactive elements that are unreachable by keyboard or have no focus indicator."""
        self.page.keyboard.press("Tab")  # so that the browser shows where the focus is
        for violation in self.page.evaluate(FIND_UNREACHABLE_JS, HAS_FOCUS_RING_JS):
            self._record_problem(f"not keyboard accessible: {violation}")

    def tab_to(self, selector: str) -> None:
        """Press Tab until the element has focus, and record a problem if it has no focus indicator."""
        for _press in range(MAX_TAB_PRESSES):
            self.page.keyboard.press("Tab")
            if self.page.evaluate("selector => document.activeElement.matches(selector)", selector):
                break
        else:
            raise AssertionError(f"{self.page.url}: Tab does not lead to {selector}")
        if not self.page.evaluate(HAS_FOCUS_RING_JS):
            self._record_problem(f"{selector} looks the same with and without the focus")

    def _on_console(self, message: Any) -> None:
        is_favicon = message.location["url"].endswith("/favicon.ico")  # The app does not provide a favicon.
        if message.type in ("error", "warning") and not is_favicon:
            self._record_problem(f"console: {message.text}")

    def _on_request(self, request: Any) -> None:
        if not request.url.startswith((self.home, "data:")):
            self._record_problem(f"request to {request.url}")

    def _record_problem(self, problem: str) -> None:
        self.problems.append(f"{self.page.url.removeprefix(self.home)}: {problem}")
