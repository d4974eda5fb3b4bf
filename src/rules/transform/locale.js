// The locale methods as V8 has them for en-US in UTC. QuickJS's own ignore their arguments. locale.rs lists the accepted options.
(() => {
  // A function that reads RegExp.$1 must not see the matches that are made here.
  const exec = Function.prototype.call.bind(RegExp.prototype.exec);

  const twoDigits = (number) => String(number).padStart(2, "0");
  const yearOfEra = (year) => (year > 0 ? year : 1 - year);
  const day = (date) => `${date.getMonth() + 1}/${date.getDate()}/${yearOfEra(date.getFullYear())}`;
  const time = (date) =>
    `${date.getHours() % 12 || 12}:${twoDigits(date.getMinutes())}:${twoDigits(date.getSeconds())} ${date.getHours() < 12 ? "AM" : "PM"}`;
  const formatDate = (date, ...parts) => (Number.isNaN(date.getTime()) ? "Invalid Date" : parts.map((part) => part(date)).join(", "));
  Object.assign(Date.prototype, {
    toLocaleString() { return formatDate(this, day, time); },
    toLocaleDateString() { return formatDate(this, day); },
    toLocaleTimeString() { return formatDate(this, time); },
  });

  // Rounds the shortest decimal form, and not the exact value as toFixed does: 1.0005 becomes 1.001.
  function formatNumber(_, { minimumFractionDigits: least = 0, maximumFractionDigits: most = Math.max(least, 3), useGrouping = true } = {}) {
    if (least > most) throw new RangeError("maximumFractionDigits value is out of range.");
    const value = this.valueOf();
    const sign = value < 0 || Object.is(value, -0) ? "-" : "";
    if (typeof value === "number" && !Number.isFinite(value)) return Number.isNaN(value) ? "NaN" : `${sign}∞`;

    const [, whole, decimals = "", exponent = 0] = exec(/(\d+)(?:\.(\d+))?(?:e(.+))?/, String(value));
    const shift = +exponent - decimals.length + most;
    const [digits, scale] = [BigInt(whole + decimals), 10n ** BigInt(Math.abs(shift))];
    const rounded = String(shift >= 0 ? digits * scale : (digits + scale / 2n) / scale).padStart(most + 1, "0");

    const point = rounded.length - most;
    let [text, end] = [rounded.slice(0, point), rounded.length];
    for (let at = point - 3; useGrouping && at > 0; at -= 3) text = `${text.slice(0, at)},${text.slice(at)}`;
    while (end > point + least && rounded[end - 1] === "0") end--;
    return end > point ? `${sign}${text}.${rounded.slice(point, end)}` : sign + text;
  }
  Number.prototype.toLocaleString = formatNumber;
  Object.defineProperty(BigInt.prototype, "toLocaleString", { value: formatNumber, writable: true, configurable: true });
  Array.prototype.toLocaleString = function (locale, options) {
    return Array.from(this, (item) => item?.toLocaleString(locale, options)).join();
  };

  // Strings are ordered by their letters, then by accents, and then by case. Other characters follow these, by their code.
  const ORDER = "\t\n\v\f\r _-–—,;:!¡?¿.'‘’\"“”«»()[]{}§@*/\\&#%`^°©®+<=>|~¢$£¥€0123456789abcdefghiıjklmnopqrstuvwxyzþ";
  const ACCENTS = "\u0301\u0300\u0306\u0302\u030c\u030a\u0308\u030b\u0303\u0307\u0338\u0327\u0328\u0304\u0335\u036f\u0309\u031b\u0323\u0326";
  // Letters that have no decomposition in Unicode, but are ordered as if they had.
  const DECOMPOSED = { ø: "o\u0338", ł: "l\u0335", đ: "d\u0335", ð: "d\u036f", ß: "s\u036fs", æ: "a\u036fe", œ: "o\u036fe" };
  const ranks = new Map(Array.from(ORDER, (character, rank) => [character, rank]));
  const rankOf = (character) => ranks.get(character) ?? ORDER.length + character.charCodeAt(0);
  const isDigit = (character) => character >= "0" && character <= "9";
  const isAccent = (character) => character >= "\u0300" && character <= "\u036f";

  function decompose(text) {
    if (!exec(/[^\0-~]/, text)) return text;
    const decomposeLetter = (letter) => DECOMPOSED[letter] ?? DECOMPOSED[letter.toLowerCase()]?.toUpperCase() ?? letter;
    return Array.from(text.normalize("NFD"), decomposeLetter).join("");
  }

  function numberAt(text, start) {
    let end = start;
    while (isDigit(text[end])) end++;
    return [BigInt(text.slice(start, end)), end];
  }

  // A sort compares each string many times. Short strings therefore get a key that `<` orders by their letters and numbers.
  // The limits bound the memory of the keys, and the work for a string of which only the start matters.
  const MAX_KEYS = 20000, MAX_KEYED_LENGTH = 100;
  const plainKeys = new Map(), numericKeys = new Map();
  const weights = { __proto__: null };

  function weightOf(character) {
    const rank = rankOf(character.toLowerCase());
    return isAccent(character) ? "" : String.fromCharCode(rank >> 8, rank & 255);
  }

  function addKey(keys, text) {
    const letters = decompose(text), parts = [], isNumeric = keys === numericKeys;
    for (let at = 0; at < letters.length; ) {
      const character = letters[at];
      if (isNumeric && isDigit(character)) {
        const [number, end] = numberAt(letters, at);
        const digits = `${number}`;
        parts.push((weights[0] ??= weightOf("0")), String.fromCharCode(digits.length), digits);
        at = end;
      } else {
        parts[parts.length] = weights[character] ??= weightOf(character);
        at++;
      }
    }
    const key = parts.join("");
    if (keys.size === MAX_KEYS) keys.clear();
    keys.set(text, key);
    return key;
  }

  String.prototype.localeCompare = function (other, _, options) {
    const a = typeof this === "string" ? this : `${this}`, b = typeof other === "string" ? other : `${other}`;
    if (a.length <= MAX_KEYED_LENGTH && b.length <= MAX_KEYED_LENGTH) {
      const keys = options?.numeric ? numericKeys : plainKeys;
      const x = keys.get(a) ?? addKey(keys, a), y = keys.get(b) ?? addKey(keys, b);
      if (x !== y) return x < y ? -1 : 1;
    }
    return a === b ? 0 : compare(decompose(a), decompose(b), options);
  };

  function compare(a, b, options) {
    const isNumeric = options?.numeric;
    let i = 0, j = 0, byAccent = 0, byCase = 0;

    // A common prefix decides nothing.
    while (!isNumeric && i < a.length && a[i] === b[i]) j = ++i;
    for (;;) {
      const x = a[i], y = b[j];
      if (isAccent(x) || isAccent(y)) {
        const weigh = (mark) => (isAccent(mark) ? ACCENTS.indexOf(mark) + 1 || mark.charCodeAt(0) : 0);
        byAccent ||= weigh(x) - weigh(y);
        i += isAccent(x);
        j += isAccent(y);
      } else if (x === undefined || y === undefined) {
        if (x !== y) return x === undefined ? -1 : 1;
        break;
      } else if (isNumeric && isDigit(x) && isDigit(y)) {
        let m, n;
        [m, i] = numberAt(a, i);
        [n, j] = numberAt(b, j);
        if (m !== n) return m < n ? -1 : 1;
      } else {
        const lowerX = x.toLowerCase(), lowerY = y.toLowerCase();
        if (lowerX !== lowerY) return Math.sign(rankOf(lowerX) - rankOf(lowerY));
        byCase ||= (x !== lowerX) - (y !== lowerY);
        i++;
        j++;
      }
    }

    const sensitivity = options?.sensitivity ?? "variant";
    if (byAccent && (sensitivity === "variant" || sensitivity === "accent")) return Math.sign(byAccent);
    return sensitivity === "variant" || sensitivity === "case" ? byCase : 0;
  }
})();
