// Refresh the dashboard periodically, unless the tab is hidden or the user has stopped refreshing.
//
// A refresh edits the page in place, so that the focus, the selection, open alerts and scrolled tables survive it.
// In the templates, an element needs a data-key attribute if its siblings can appear, disappear or change their order.
"use strict";

document.addEventListener("DOMContentLoaded", () => {
    const dashboard = document.getElementById("pgqueue-dashboard");
    if (!dashboard) {
        return;
    }
    const intervalMs = 1000 * Number(dashboard.dataset.refreshSeconds);
    const requestTimeoutMs = 30000;
    const storageKey = "pgqueue-refresh-stopped";
    let isStopped = false;
    let timer = 0;
    let latestRequestId = 0;

    const getKey = (node) => node.dataset?.key;
    const getSelectedRange = () => (getSelection().type === "Range" ? getSelection().getRangeAt(0) : null);

    // Assigning a node's text would collapse a selection that starts or ends in the node.
    const updateText = (node, text) => {
        const range = getSelectedRange();
        const [hasStart, hasEnd] = [range?.startContainer === node, range?.endContainer === node];
        const start = hasStart ? range.startOffset : 0;
        const selected = node.data.slice(start, hasEnd ? range.endOffset : undefined);
        const found = text.startsWith(selected, start) ? start : text.indexOf(selected);
        const growth = found < 0 ? text.length - node.length : 0;
        const newStart = found < 0 ? Math.min(start, text.length) : found;
        node.data = text;
        if (hasStart) {
            range.setStart(node, newStart);
        }
        if (hasEnd) {
            range.setEnd(node, Math.max(newStart, newStart + selected.length + growth));
        }
    };

    // Return the new children. The rows of a list that is in use keep their order, because moving one would blur it.
    const orderChildren = (parent, nextParent) => {
        const children = [...nextParent.childNodes];
        if (!parent.matches(":hover, :has(:focus)") && !getSelectedRange()?.intersectsNode(parent)) {
            return children;
        }
        const keys = [...parent.children].map(getKey);
        const isKept = (child) => getKey(child) && keys.includes(getKey(child));
        const kept = children.filter(isKept).sort((a, b) => keys.indexOf(getKey(a)) - keys.indexOf(getKey(b)));
        return children.map((child) => (isKept(child) ? kept.shift() : child));
    };

    const updateChildren = (parent, nextParent) => {
        const children = orderChildren(parent, nextParent);
        const nextKeys = new Set(children.map(getKey));
        const keyed = new Map();
        for (const child of [...parent.children].filter(getKey)) {
            if (nextKeys.has(getKey(child))) {
                keyed.set(getKey(child), child);
            } else {
                child.remove();
            }
        }
        let cursor = parent.firstChild;
        const removeAtCursor = () => {
            const node = cursor;
            cursor = node.nextSibling;
            node.remove();
        };
        for (const next of children) {
            let node = keyed.get(getKey(next));
            keyed.delete(getKey(next));
            while (node && cursor && !getKey(cursor)) {
                removeAtCursor();
            }
            if (!getKey(next) && cursor?.nodeName === next.nodeName && !getKey(cursor)) {
                node = cursor;
            }
            if (node === cursor) {
                cursor = cursor.nextSibling;
            } else {
                parent.insertBefore(node ?? next, cursor);
            }
            if (node) {
                updateNode(node, next);
            }
        }
        while (cursor) {
            removeAtCursor();
        }
    };

    const updateNode = (node, next) => {
        if (node.isEqualNode(next)) {
            return;
        }
        if (!(node instanceof Element)) {
            updateText(node, next.data);
            return;
        }
        for (const name of node.getAttributeNames()) {
            if (name !== "open" && !next.hasAttribute(name)) {
                node.removeAttribute(name);
            }
        }
        for (const { name, value } of next.attributes) {
            if (node.getAttribute(name) !== value) {
                node.setAttribute(name, value);
            }
        }
        updateChildren(node, next);
    };

    // Some themes scroll an element instead of the window.
    const findScroller = () => {
        let element = dashboard.parentElement;
        const scrolls = () => element.scrollHeight > element.clientHeight && /auto|scroll/.test(getComputedStyle(element).overflowY);
        while (element !== document.body && !scrolls()) {
            element = element.parentElement;
        }
        return element === document.body ? document.scrollingElement : element;
    };

    // Return the elements that are on the screen, each with its distance from the top.
    // A chart's table counts as one element, because its rows move down inside it every minute.
    const locate = (elements) => [...new Set(elements.map((element) => element?.closest(".pgqueue-chart details") ?? element))]
        .filter((element) => element !== dashboard && dashboard.contains(element))
        .map((element) => [element, element.getBoundingClientRect()])
        .filter(([, box]) => box.height > 0 && box.bottom > 0 && box.top < innerHeight)
        .map(([element, box]) => [element, box.top]);

    // Scroll so that the selected or focused element stays in its place, or else a heading in the upper half of the
    // screen, or else most of the rows on the screen.
    // At the top of the page, a new alert may push the rows down, so that the alert is seen.
    const keepPosition = (update) => {
        const scroller = findScroller();
        const selected = getSelectedRange()?.startContainer;
        const inUse = locate([selected instanceof Element ? selected : selected?.parentElement ?? null, document.activeElement]);
        const rows = scroller.scrollTop > 0 ? locate([...dashboard.querySelectorAll("h2, li, tr, .pgqueue-plot")]) : [];
        const { height, top } = dashboard.getBoundingClientRect();
        update();
        // A shorter page would scroll up by itself.
        dashboard.style.minHeight = `${Math.min(height, innerHeight - top)}px`;
        const getShift = ([element, oldTop]) => element.getBoundingClientRect().top - oldTop;
        const isLeft = ([element]) => element.isConnected;
        const sortedRows = rows.filter(isLeft).sort((a, b) => getShift(a) - getShift(b));
        const headings = rows.filter(([element, oldTop]) => element.matches("h2") && oldTop < innerHeight / 2);
        const anchor = [...inUse, ...headings].find(isLeft) ?? sortedRows[Math.floor(sortedRows.length / 2)];
        if (!anchor) {
            return;
        }
        scroller.scrollBy({ top: getShift(anchor), behavior: "instant" });
        if (getShift(anchor) <= -1) {  // The page cannot scroll above its top, so leave a gap.
            anchor[0].closest("#pgqueue-dashboard > *").style.marginTop = `${-getShift(anchor)}px`;
        }
    };

    const updateButton = (root) => {
        const button = root.querySelector(".pgqueue-refresh");
        button.hidden = false;
        button.textContent = isStopped ? button.dataset.resume : button.dataset.pause;
    };

    // The next successful refresh hides the notice again.
    const markAsStale = ({ error = "", isLoggedOut = false }) => {
        const notice = dashboard.querySelector(".pgqueue-stale");
        notice.querySelector("samp").textContent = error;
        notice.querySelector("a").hidden = !isLoggedOut;
        notice.hidden = false;
    };

    const fetchDashboard = async () => {
        const response = await fetch(location.href, { redirect: "manual", signal: AbortSignal.timeout(requestTimeoutMs) });
        const next = new DOMParser().parseFromString(await response.text(), "text/html").getElementById(dashboard.id);
        return { next, error: next?.dataset.error, isLoggedOut: response.type === "opaqueredirect" };
    };

    const scheduleRefresh = () => {
        clearTimeout(timer);
        if (!isStopped && !document.hidden) {
            timer = setTimeout(refresh, intervalMs);
        }
    };

    const refresh = async () => {
        const requestId = ++latestRequestId;
        const result = await fetchDashboard().catch(() => ({}));
        if (requestId !== latestRequestId || isStopped) {
            return;
        }
        scheduleRefresh();
        const hasFigures = dashboard.dataset.error === undefined;
        if (!result.next || (result.error !== undefined && hasFigures)) {
            markAsStale(result);
        } else {
            updateButton(result.next);
            keepPosition(() => updateNode(dashboard, result.next));
        }
    };

    const refreshOrStop = () => (isStopped || document.hidden ? clearTimeout(timer) : refresh());

    // The choice lasts as long as the tab, so that it survives a change of the period or the database.
    const useStorage = (action) => {
        try {
            return action(sessionStorage);
        } catch {
            return null;  // The browser blocks storage.
        }
    };

    dashboard.addEventListener("click", (event) => {
        if (event.target.closest(".pgqueue-refresh")) {
            isStopped = !isStopped;
            useStorage((storage) => storage.setItem(storageKey, isStopped));
            updateButton(dashboard);
            refreshOrStop();
        }
    });
    document.addEventListener("visibilitychange", refreshOrStop);
    isStopped = useStorage((storage) => storage.getItem(storageKey)) === "true";
    updateButton(dashboard);
    scheduleRefresh();
});
