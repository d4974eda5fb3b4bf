// The redrive form. A tab keeps its selection and its destination across pages, formats and searches, until a redrive has run.

const PREFIX = "selected.";

/** @param {HTMLInputElement} input @returns {string} */
function messageId(input) {
  return input.name.slice(PREFIX.length);
}

/** @param {HTMLFormElement} form @returns {void} */
function keepChoices(form) {
  const { scope, to, topic } = form.elements;
  const boxes = [...document.querySelectorAll("#list [type=checkbox]")];
  const [elsewhere, count, unselect] = ["elsewhere", "selected", "unselect"].map((id) => document.getElementById(id));
  // A form that the node has rejected arrives with its choices.
  const isRejected = location.href === form.action;
  let selected = new Set([...elsewhere.children, ...boxes.filter((box) => box.defaultChecked)].map(messageId));

  const show = () => {
    const shown = new Set(boxes.map(messageId));
    const others = [...selected].filter((id) => !shown.has(id));
    const hidden = (id) => Object.assign(document.createElement("input"), { type: "hidden", name: PREFIX + id, value: "on" });

    boxes.forEach((box) => (box.checked = selected.has(messageId(box))));
    elsewhere.replaceChildren(...others.map(hidden));
    count.textContent = others.length ? `(${selected.size}, of which ${others.length} not on this page)` : `(${selected.size})`;
    unselect.hidden = selected.size === 0;
  };
  const save = () => {
    sessionStorage.setItem(form.action, JSON.stringify({ ids: [...selected], to: to.value, topic: topic.value }));
    show();
  };
  const chooseSelected = () => {
    scope.value = "selected";
    form.closest("details").open = true;
  };
  const restore = () => {
    const stored = JSON.parse(sessionStorage.getItem(form.action));
    selected = new Set(stored?.ids);
    if (stored) [to.value, topic.value] = [stored.to, stored.topic];
    if (selected.size) chooseSelected();
    show();
  };

  for (const box of boxes) {
    box.addEventListener("change", () => {
      selected[box.checked ? "add" : "delete"](messageId(box));
      chooseSelected();
      save();
    });
  }
  unselect.addEventListener("click", () => {
    selected.clear();
    save();
  });
  topic.addEventListener("input", () => (to.value = "topic"));
  form.addEventListener("input", save);

  (isRejected ? save : restore)();
  // After the Back button, the browser restores the checkboxes as they were on this page.
  addEventListener("pageshow", (event) => (isRejected && !event.persisted) || restore());
}

if (location.hash === "#redriven") {
  sessionStorage.removeItem(new URL("redrive", location.href).href);
  history.replaceState(null, "", location.pathname + location.search);
}

const form = document.getElementById("redrive");
if (form) keepChoices(form);
