// The live tail: shows the admin API's stream of messages, newest first.

import { JSON_TOKEN, element, highlight } from "./messages.js";
import { MAX_STREAMS, hasTurn, leaveTurns, onTurnChange, takeTurn } from "./tail_turns.js";

/**
 * @typedef {object} Message
 * @property {string} message_id
 * @property {string} publish_time
 * @property {string} [ordering_key]
 * @property {Record<string, string>} [attributes]
 * @property {number} size
 * @property {string} data In base64.
 * @property {string} [text]
 * @property {string} [missing_key]
 * @property {{schema: string, json?: string, error?: string}} [decoded]
 */

const MAX_MESSAGES = 100;
const MAX_CHARACTERS = 4096;
const DRAW_MS = 250;
/** The node sends a heartbeat after five seconds of silence. */
const LATE_MS = 8000;
/** Until then, the tail keeps its connection, because a node that is only slow still has the messages. */
const LOST_MS = 20000;
const RETRY_MS = 2000;
/** No retry helps if the search is invalid, a permission is missing, or the resource was deleted. */
const FINAL_STATUSES = [400, 403, 404];

const [list, state, count, problem, toggle, clear] = ["", "-state", "-count", "-error", "-toggle", "-clear"].map((suffix) =>
  document.getElementById(`tail${suffix}`),
);
/** @type {AbortController | null} */
let connection = null;
/** @type {Message[]} */
let pending = [];
let [received, skipped, unsearched] = [0, 0, 0];
/** When the stream last showed that it works. Null until a stream has started. @type {Date | null} */
let heard = null;
/** What the current stream lacks although it is live. */
let caveat = "";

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
  const size = message.missing_key ? "encrypted" : `${message.size.toLocaleString("en")} B`;
  header.append(element("small", "", `${message.publish_time} · ${size}`));
  const [format, text] = readable(message);
  const block = element("pre", format, text.slice(0, MAX_CHARACTERS));
  if (format === "json") highlight(block);
  const body = element("div", "", message.missing_key ? element("p", "note", `Cannot decrypt without ${message.missing_key}`) : block);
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
  if (unsearched) parts.push(`${unsearched.toLocaleString("en")} could not be searched, because the node lacks an encryption key`);
  if (received > MAX_MESSAGES) parts.push(`showing the latest ${MAX_MESSAGES}`);
  count.textContent = parts.join(", ");
}

/** @param {string} text @param {string} [tone] @param {string} [reason] @returns {void} */
function showState(text, tone = "", reason = "") {
  // Screen readers would repeat an unchanged text.
  if (state.textContent !== text) Object.assign(state, { textContent: text, className: `badge ${tone}` });
  if (problem.textContent !== reason) problem.textContent = reason;
  problem.hidden = !reason;
  toggle.textContent = connection ? "Pause" : "Resume";
}

/** Says at this place among the messages that some may be missing. @param {Date} since @returns {void} */
function markGap(since) {
  const [from, to] = [since, new Date()].map((time) => time.toISOString().replace(/\.\d+/, ""));
  draw();
  list.prepend(element("p", "notice warning", `The tail was paused or interrupted. Messages published from ${from} to ${to} may be missing.`));
}

/** @param {{type: string, message?: Message, count?: number, node?: string, error?: string}} event @returns {void} */
function handle(event) {
  if (event.type === "error") throw new Error(event.error);
  if (event.type === "ready") {
    caveat = "";
    if (heard) markGap(heard);
  }
  heard = new Date();

  if (event.type === "unreachable") caveat = `Node ${event.node} did not respond. Messages published through it may be missing.`;
  if (event.type === "skipped") skipped += event.count;
  if (event.type === "unsearched") unsearched += event.count;
  if (event.type === "message") {
    received += 1;
    if (pending.push(event.message) > MAX_MESSAGES) pending.shift();
  }
}

/** @param {Response} response @returns {Promise<Error & {status: number}>} */
async function rejection(response) {
  const { status } = response;
  // A proxy's error is not JSON.
  const { error } = await response.json().catch(() => ({ error: `The node returned HTTP ${status}.` }));
  return Object.assign(new Error(status === 401 ? "Your session has ended. Reload the page to sign in." : error), { status });
}

/** Shows one connection's events until it fails. @param {AbortSignal} signal @returns {Promise<never>} */
async function read(signal) {
  const silence = new AbortController();
  const silent = "The node is not responding.";
  let timers = [];
  const expectData = () => {
    timers.forEach(clearTimeout);
    timers = [
      setTimeout(() => showState("no response", "warning", silent), LATE_MS),
      setTimeout(() => silence.abort(new Error(silent)), LOST_MS),
    ];
  };

  try {
    expectData();
    // Without `no-store`, a browser can hold a request back while another tab reads the same URL.
    const response = await fetch(list.dataset.source, { cache: "no-store", signal: AbortSignal.any([signal, silence.signal]) });
    if (!response.ok) throw await rejection(response);

    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let partial = ""; ; ) {
      const { value, done } = await reader.read();
      signal.throwIfAborted();
      if (done) throw new Error("The node closed the stream.");

      const lines = value.split("\n");
      lines[0] = partial + lines[0];
      partial = lines.pop();
      lines.filter(Boolean).forEach((line) => handle(JSON.parse(line)));
      showState("live", "good", caveat);
      expectData();
    }
  } finally {
    timers.forEach(clearTimeout);
    silence.abort();
  }
}

/** @returns {void} */
function disconnect() {
  connection?.abort();
  connection = null;
}

/** Streams, and reconnects after a failure. @returns {Promise<void>} */
async function connect() {
  disconnect();
  if (!hasTurn()) {
    showState("waiting", "warning", `A browser can stream ${MAX_STREAMS} tails at a time. Close another tail, or select Resume.`);
    return;
  }

  connection = new AbortController();
  const { signal } = connection;
  showState("connecting");
  while (!signal.aborted) {
    const error = await read(signal).catch((error) => error);
    if (signal.aborted) return;

    if (FINAL_STATUSES.includes(error.status)) {
      pause();
      showState("stopped", "error", error.message);
      return;
    }
    showState("reconnecting", "warning", error instanceof TypeError ? "The connection to the node was lost." : error.message);
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** @returns {void} */
function pause() {
  disconnect();
  leaveTurns();
  showState("paused");
}

/** @returns {void} */
function resume() {
  takeTurn();
  connect();
}

onTurnChange(connect);
document.addEventListener("visibilitychange", () => document.hidden || hasTurn() || resume());
toggle.addEventListener("click", () => (connection ? pause() : resume()));
clear.addEventListener("click", () => {
  [pending, received, skipped, unsearched] = [[], 0, 0, 0];
  list.replaceChildren();
});
addEventListener("pagehide", pause);
setInterval(draw, DRAW_MS);
resume();
