// Keeps open pages usable after a new sign-in. All tabs share the session's cookie, but each form has the CSRF token of the session
// that rendered it. A newer token comes only from pages of this origin, and the node checks it as always.

const SESSION = ".session form";
const tabs = new BroadcastChannel("session");

/** @param {string} html A page, or its header. @returns {void} */
function adoptSession(html) {
  const [own, current] = [document, new DOMParser().parseFromString(html, "text/html")].map((page) => page.querySelector(SESSION));
  if (!own || !current || own.elements.csrf.value === current.elements.csrf.value) return;

  for (const input of document.getElementsByName("csrf")) input.value = current.elements.csrf.value;
  // The user may be another one now.
  own.querySelector("a").replaceWith(current.querySelector("a"));
}

/** For a sign-in that no tab has announced, such as one through another port. @returns {Promise<void>} */
async function askNode() {
  // With this header, the request leaves the session's notice for the next page.
  const response = await fetch("/account", { headers: { "HX-Request": "true" }, signal: AbortSignal.timeout(5000) });
  adoptSession(await response.text());
}

const header = document.querySelector(SESSION);
if (header) {
  tabs.postMessage(header.closest(".session").outerHTML);
  tabs.addEventListener("message", (event) => adoptSession(event.data));
  document.addEventListener("htmx:beforeSwap", (event) => adoptSession(event.detail.serverResponse));
  // If the node is unreachable, a form reports that when it is sent.
  addEventListener("focus", () => askNode().catch(() => {}));
}
