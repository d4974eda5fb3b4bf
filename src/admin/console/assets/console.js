// Behavior that all pages share: automatic refresh, number formatting and keyboard shortcuts.

/** A refresh takes up to five seconds if the broker or another node is slow. */
const LATE_MS = 8000;

const stale = document.getElementById("stale");
/** @type {() => void} */
let restorePosition = () => {};

/** @returns {void} */
function groupDigits() {
  for (const cell of document.querySelectorAll(".tiles b, td.n, #counters dd, #metrics dd, #matches, .states b, .attention small, .flow small:not([title])")) {
    cell.textContent = cell.textContent.replace(/\d{4,}/g, (digits) => BigInt(digits).toLocaleString("en"));
  }
}

/** @returns {() => void} A function that restores the focus and the scroll positions after elements were replaced. */
function savePosition() {
  const focused = document.activeElement;
  const similar = () => [...document.querySelectorAll("a, .scroll")].filter((element) => element.href === focused.href);
  const index = similar().indexOf(focused);
  const offsets = [...document.querySelectorAll(".scroll")].map((box) => box.scrollLeft);
  return () => {
    if (!focused.isConnected) similar()[index]?.focus({ preventScroll: true });
    document.querySelectorAll(".scroll").forEach((box, position) => (box.scrollLeft = offsets[position] ?? 0));
  };
}

/** @param {string} reason @returns {void} */
function showStale(reason) {
  const text = `This page is out of date: ${reason}.`;
  // Screen readers would repeat an unchanged text.
  if (stale.textContent !== text) stale.textContent = text;
  stale.hidden = false;
}

/** @param {Element} source The element that has sent a request. @returns {boolean} False for a search. */
function isRefresh(source) {
  return !source.matches("form");
}

/** @param {Element} source @returns {boolean} Whether its refresh would discard selected text. */
function replacesSelection(source) {
  const selection = getSelection();
  const others = source.getAttribute("hx-select-oob");
  const regions = [source, ...(others ? document.querySelectorAll(others) : [])];
  return !selection.isCollapsed && regions.some((region) => selection.containsNode(region, true));
}

document.addEventListener("htmx:confirm", (event) => {
  if (isRefresh(event.target) && document.hidden) event.preventDefault();
});

document.addEventListener("htmx:beforeSend", (event) => {
  const timer = setTimeout(showStale, LATE_MS, "the node is not responding");
  event.detail.xhr.addEventListener("loadend", () => clearTimeout(timer));
});

document.addEventListener("htmx:beforeSwap", ({ detail }) => {
  const source = detail.requestConfig.elt;
  if (document.querySelector(isRefresh(source) ? "main:active" : "a:active")) {
    // Replacing an element while it is pressed would lose the click.
    detail.shouldSwap = false;
  } else if (detail.shouldSwap && isRefresh(source) && replacesSelection(source)) {
    detail.shouldSwap = false;
    showStale("updates are paused while text is selected");
  }
  restorePosition = savePosition();
});

document.addEventListener("htmx:oobBeforeSwap", ({ detail }) => {
  // An unchanged part stays, and with it what the user has expanded and scrolled.
  const [shown, current] = [detail.target, detail.fragment].map((part) => part.textContent);
  if (detail.target.matches("#settings, #delivery") && shown === current) detail.shouldSwap = false;
});

document.addEventListener("htmx:afterSwap", () => {
  stale.hidden = true;
  groupDigits();
  restorePosition();
});

for (const name of ["htmx:responseError", "htmx:sendError", "htmx:timeout"]) {
  document.addEventListener(name, (event) => {
    const { status } = event.detail.xhr;
    const reasons = {
      0: "the node is unreachable",
      401: "your session has ended. Reload the page to sign in",
      403: "you no longer have permission to see it",
      404: "the resource was deleted",
      503: "the broker is unavailable",
    };
    showStale(reasons[status] ?? `the node returned HTTP ${status}`);
  });
}

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.matches("input, textarea, select")) return;
  const search = document.querySelector("[aria-keyshortcuts='/']");
  if (!search) return;
  event.preventDefault();
  search.focus();
  search.select();
});

groupDigits();
