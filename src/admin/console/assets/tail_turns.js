// Decides which of a browser's tails may stream. Over HTTP/1.1, all tabs share six connections to a node, and each tail holds one.
// So the tails that started last stream, and the others wait. Web Locks would do this, but only over HTTPS.

export const MAX_STREAMS = 4;

const tabs = new BroadcastChannel("tails");
const isMultiplexed = /^h[23]/.test(performance.getEntriesByType("navigation")[0]?.nextHopProtocol);
/** When this tail started, or null while it is paused. The fraction makes it unique. @type {number | null} */
let started = null;
/** The same of the running tails that started later. @type {Set<number>} */
const later = new Set();

/** @returns {boolean} */
export function hasTurn() {
  return isMultiplexed || later.size < MAX_STREAMS;
}

/** @returns {void} */
export function leaveTurns() {
  if (started) tabs.postMessage({ started, isRunning: false });
  started = null;
  later.clear();
}

/** Goes ahead of all other tails. @returns {void} */
export function takeTurn() {
  leaveTurns();
  started = Date.now() + Math.random();
  tabs.postMessage({ started, isRunning: true });
}

/** @param {() => void} listener Called when another tail has given this one its turn, or has taken it. @returns {void} */
export function onTurnChange(listener) {
  tabs.addEventListener("message", ({ data }) => {
    if (!started || data.started < started) return;

    const hadTurn = hasTurn();
    later[data.isRunning ? "add" : "delete"](data.started);
    if (hasTurn() !== hadTurn) listener();
  });
}
