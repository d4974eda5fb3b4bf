// RegExp.$1 and the other properties that describe the last match, which QuickJS lacks. Every method that matches calls exec.
(() => {
  const exec = RegExp.prototype.exec;
  let last = Object.assign([""], { index: 0, input: "" });
  RegExp.prototype.exec = function (text) {
    const match = exec.call(this, text);
    // The caller may change its result.
    if (match) last = Object.assign([...match], { index: match.index, input: match.input });
    return match;
  };

  const define = (names, get) => names.forEach((name) => Object.defineProperty(RegExp, name, { get, configurable: true }));
  for (let group = 1; group <= 9; group++) define([`$${group}`], () => last[group] ?? "");
  define(["input", "$_"], () => last.input);
  define(["lastMatch", "$&"], () => last[0]);
  define(["lastParen", "$+"], () => (last.length > 1 && last.at(-1)) || "");
  define(["leftContext", "$`"], () => last.input.slice(0, last.index));
  define(["rightContext", "$'"], () => last.input.slice(last.index + last[0].length));
})();
