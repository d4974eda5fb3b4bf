// Syntax highlighting of messages.

export const JSON_TOKEN = /"(?:[^"\\]|\\.)*"?|[{}[\],:]|\s+|[^\s"{}[\],:]+/g;
const MAX_HIGHLIGHTED = 32 * 1024;

/**
 * Writes direction overrides as escapes, because they would reverse the text around them.
 * @param {string} text @returns {string}
 */
function visible(text) {
  return text.replace(/[\u202a-\u202e\u2066-\u2069]/g, (found) => `\\u${found.charCodeAt(0).toString(16)}`);
}

/**
 * Creates an element. Strings become visible text nodes, never markup.
 * @param {string} tag @param {string} className @param {(Node | string)[]} children @returns {HTMLElement}
 */
export function element(tag, className, ...children) {
  const created = Object.assign(document.createElement(tag), { className });
  created.append(...children.map((child) => (typeof child === "string" ? visible(child) : child)));
  return created;
}

/** @param {HTMLElement} block An element with JSON text. @returns {void} */
export function highlight(block) {
  if (block.textContent.length > MAX_HIGHLIGHTED) return;
  const nodes = (block.textContent.match(JSON_TOKEN) ?? []).map((token, index, tokens) => {
    if (token.startsWith('"')) return element("span", tokens[index + 1] === ":" ? "key" : "string", token);
    return /^[\w-]/.test(token) ? element("span", "literal", token) : token;
  });
  block.replaceChildren(...nodes);
}

document.querySelectorAll("pre.json").forEach(highlight);
