// The live tail: shows the admin API's stream of messages, newest first.

import { JSON_TOKEN, element, highlight } from "./messages.js";

/**
 * @typedef {object} Message
 * @property {string} message_id
 * @property {string} publish_time
 * @property {string} [ordering_key]
 * @property {Record<string, string>} [attributes]
 * @property {number} size
 * @property {string} data In base64.
 * @property {string} [text]
 * @property {{schema: string, json?: string, error?: string}} [decoded]
 */

const MAX_MESSAGES = 100;
const MAX_CHARACTERS = 4096;
const DRAW_MS = 250;

const [list, state, count, problem, toggle, clear] = ["", "-state", "-count", "-error", "-toggle", "-clear"].map((suffix) =>
  document.getElementById(`tail${suffix}`),
);
/** @type {AbortController | null} */
let connection = null;
/** @type {Message[]} */
let pending = [];
let [received, skipped] = [0, 0];

/**
 * Changes only whitespace. JSON.stringify would round numbers and drop duplicate keys.
 * @param {string} text @returns {string | null} Null unless the text is a JSON object or array.
 */
function indent(text) {
  try {
    if (!(JSON.parse(text) instanceof Object)) return null;
  } catch {
    return null;
  }
  let [output, depth, previous] = ["", 0, " "];
  for (const [token] of text.matchAll(JSON_TOKEN)) {
    if (output.length > MAX_CHARACTERS) break;
    if (!token.trim()) continue;
    const [opened, closes] = ["{[".includes(previous), "}]".includes(token)];
    depth += Number(opened) - Number(closes);
    if (opened !== closes || previous === ",") output += `\n${"  ".repeat(depth)}`;
    output += token === ":" ? ": " : token;
    previous = token;
  }
  return output;
}

/** @param {Message} message @returns {[format: string, text: string]} */
function readable(message) {
  const text = message.decoded?.json ?? message.text;
  if (typeof text === "string" && !/[^\P{Cc}\n\r\t]/u.test(text)) {
    const json = indent(text);
    return json ? ["json", json] : ["text", text];
  }
  const bytes = [...atob(message.data.slice(0, MAX_CHARACTERS))].map((byte) => byte.charCodeAt(0).toString(16).padStart(2, "0"));
  return ["hex", bytes.map((byte, index) => byte + (index % 16 === 15 ? "\n" : " ")).join("")];
}

/** @param {Message} message @returns {HTMLElement} */
function render(message) {
  const header = element("header", "", element("b", "", message.message_id));
  if (message.ordering_key) header.append(element("span", "", `ordering key ${message.ordering_key}`));
  header.append(element("small", "", `${message.publish_time} · ${message.size.toLocaleString("en")} B`));
  const [format, text] = readable(message);
  const block = element("pre", format, text.slice(0, MAX_CHARACTERS));
  if (format === "json") highlight(block);
  const body = element("div", "", block);
  if (message.decoded) {
    const { schema, error } = message.decoded;
    body.append(element("p", "note", error ? `Cannot decode with ${schema}: ${error}` : `Decoded with ${schema}`));
  }
  if (text.length > MAX_CHARACTERS) body.append(element("p", "note", "Truncated."));
  const pairs = Object.entries(message.attributes ?? {}).flatMap(([key, value]) => [element("dt", "", key), element("dd", "", value)]);
  return element("article", "", header, body, pairs.length ? element("dl", "", ...pairs) : "");
}

/** @returns {void} */
function draw() {
  list.prepend(...pending.splice(0).reverse().map(render));
  while (list.children.length > MAX_MESSAGES) list.lastChild.remove();
  const parts = [`${received.toLocaleString("en")} received`];
  if (skipped) parts.push(`${skipped.toLocaleString("en")} skipped to keep up`);
  if (received > MAX_MESSAGES) parts.push(`showing the latest ${MAX_MESSAGES}`);
  count.textContent = parts.join(", ");
}

/** @param {string} text @param {string} [tone] @returns {void} */
function showState(text, tone = "") {
  Object.assign(state, { textContent: text, className: `badge ${tone}` });
  toggle.textContent = connection ? "Pause" : "Resume";
}

/** @param {{type: string, message?: Message, count?: number, node?: string, error?: string}} event @returns {void} */
function handle(event) {
  if (event.type === "error") throw new Error(event.error);
  if (event.type === "ready") showState("live", "good");
  if (event.type === "unreachable") {
    problem.textContent = `Node ${event.node} did not respond. Messages published through it may be missing.`;
    problem.hidden = false;
  }
  if (event.type === "skipped") skipped += event.count;
  if (event.type === "message") {
    received += 1;
    if (pending.push(event.message) > MAX_MESSAGES) pending.shift();
  }
}

/** @param {AbortSignal} signal @returns {Promise<never>} */
async function read(signal) {
  const response = await fetch(list.dataset.source, { signal });
  if (!response.ok) throw new Error((await response.json()).error);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let partial = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) throw new Error("The node closed the stream.");
    const lines = value.split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop();
    lines.filter(Boolean).forEach((line) => handle(JSON.parse(line)));
  }
}

/** @returns {void} */
function pause() {
  connection?.abort();
  connection = null;
  showState("paused");
}

/** @returns {void} */
function resume() {
  connection = new AbortController();
  const { signal } = connection;
  problem.hidden = true;
  showState("connecting");
  read(signal).catch((error) => {
    if (signal.aborted) return;
    pause();
    showState("stopped", "error");
    problem.textContent = error instanceof TypeError ? "The connection to the node was lost." : error.message;
    problem.hidden = false;
  });
}

toggle.addEventListener("click", () => (connection ? pause() : resume()));
clear.addEventListener("click", () => {
  [pending, received, skipped] = [[], 0, 0];
  list.replaceChildren();
});
addEventListener("pagehide", pause);
setInterval(draw, DRAW_MS);
resume();
