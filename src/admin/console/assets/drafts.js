// Keeps the input of a form that the node cannot show again: one that is too large, or whose session has ended.
//
// The tab stores each form that it sends, until the next page has loaded. If that is the sign-in page, the draft stays, and returns
// to its form after the sign-in. It is never sent without the user.

/**
 * @typedef {object} Draft
 * @property {string} path Of the form's action.
 * @property {Record<string, string>} values
 * @property {string} [page] The address of the page with the form, unless the sign-in leads there.
 * @property {boolean} [isUnsent]
 */

const KEY = "draft";
const TOKENS = ["csrf", "once"];

/** @param {Draft} draft @returns {void} */
function store(draft) {
  sessionStorage.setItem(KEY, JSON.stringify(draft));
}

/** @param {HTMLFormElement} form @param {string} tone @param {string} text @returns {void} */
function showNotice(form, tone, text) {
  document.getElementById(KEY)?.remove();
  const notice = Object.assign(document.createElement("p"), { id: KEY, className: `notice ${tone}`, role: "alert" });
  form.before(notice);
  notice.textContent = text;
  notice.scrollIntoView({ block: "center" });
}

/** @param {SubmitEvent} event @returns {void} */
function keep(event) {
  const form = event.target;
  // A search and the sign-in have no token.
  if (!form.elements.csrf || !form.closest("main") || event.submitter?.formMethod === "dialog") return;

  const entries = [...new FormData(form)];
  const body = new URLSearchParams(entries.map(([name, value]) => [name, value.replace(/\r?\n/g, "\r\n")]));
  if (body.toString().length > Number(document.body.dataset.maxFormBytes)) {
    event.preventDefault();
    showNotice(form, "bad", "Nothing was sent, because this is too large for the console. Shorten it, or use the landline command.");
    return;
  }

  const values = Object.fromEntries(entries.filter(([name]) => !TOKENS.includes(name)));
  // The response to a form has that form's address, and cannot be opened again.
  const page = form.dataset.page ?? (location.href === form.action ? undefined : location.href);
  store({ path: new URL(form.action).pathname, values, page });
}

/**
 * Hidden fields return too, so that the node still notices what others have changed meanwhile.
 * @param {HTMLFormElement} form @param {Record<string, string>} values @returns {void}
 */
function fill(form, values) {
  for (const [name, value] of Object.entries(values)) {
    const isOfRemovedTransform = !form.elements[name] && (name.startsWith("was.") || `was.${name}` in values);
    if (isOfRemovedTransform) form.append(Object.assign(document.createElement("input"), { type: "hidden", name, value }));
  }

  for (const field of form.elements) {
    if (field.type === "checkbox") field.checked = field.name in values;
    else if (field.type === "radio") field.checked = values[field.name] === field.value;
    else if (field.name in values) field.value = values[field.name];
  }

  form.closest("details")?.setAttribute("open", "");
  showNotice(form, "warning", "This form has not been sent, because your session had ended. Review it, and submit it again.");
}

/** @param {Draft} draft @returns {void} */
function resume(draft) {
  if (location.pathname.startsWith("/login")) {
    if (new URLSearchParams(location.search).has("unsent")) store({ ...draft, isUnsent: true });
    return;
  }

  sessionStorage.removeItem(KEY);
  if (!draft.isUnsent) return;

  const page = new URL(draft.page ?? location.href, location.href);
  if (page.pathname + page.search !== location.pathname + location.search) {
    store({ ...draft, page: undefined });
    location.replace(page);
    return;
  }

  const form = [...document.forms].find(({ action }) => new URL(action).pathname === draft.path);
  if (form) fill(form, draft.values);
}

document.addEventListener("submit", keep);
const draft = JSON.parse(sessionStorage.getItem(KEY));
if (draft) resume(draft);
