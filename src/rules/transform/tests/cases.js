// Seeded calls of the built-ins that transforms commonly use. node.txt has their results in Node.js, one line for each seed:
//
//     TZ=UTC LANG=en_US node cases.js 1500 > node.txt

let state;
const below = (bound) => Math.floor(((state = (Math.imul(state, 1664525) + 1013904223) >>> 0) / 2 ** 32) * bound);
const pick = (...choices) => choices[below(choices.length)];
const several = (most, make) => Array.from({ length: below(most + 1) }, make);
const padded = (number, length = 2) => String(number).padStart(length, "0");
const textOf = (most, ...pieces) => several(most, () => pick(...pieces)).join("");

const moment = () => pick(below(2 ** 31) * 1000 + below(1000), (below(2 ** 31) - 2 ** 30) * 1e5, 1777852800000 + below(48) * 18e5);
const number = () => pick(1, 1, -1) * pick(below(1e4), below(1e9) / 1000, below(1e6) / 1e4, below(99) / 8, +`${below(1e9)}e${below(60) - 35}`);
const word = () => textOf(5, ..."aAbBeEsSzZ019 _-.,:/@éÉèäÄñçøØłåšő", "10", "ü");
const text = () => textOf(6, ..."aB1 ,.ßİΣé\n\t\"\\/%&", "😀", "e\u0301", "\u00a0", "ab", "12");
const json = (depth = 2) =>
  depth === 0
    ? pick(number(), text(), null, true)
    : pick(several(2, () => json(depth - 1)), Object.fromEntries(several(3, () => [pick("b", "a", "10", "2"), json(depth - 1)])));
const pattern = () => {
  const atom = () => pick("a", "\\d", "\\w", "\\s", ".", "[^,]", "(b|1)", "(?<=a)b", "\\b.", "(é)", "(?:ab)") + pick("", "", "+", "*", "?", "+?");
  return new RegExp(pick("", "", "^") + atom() + several(2, atom).join("") + pick("", "", "$"), pick("", "g", "i", "gi", "gm", "su"));
};

function spelledTime() {
  const [year, month, day] = [pick(2026, 1999, 1970 + below(70)), 1 + below(12), 1 + below(31)];
  const name = "January February March April May June July August September October November December".split(" ")[month - 1];
  const [short, iso] = [name.slice(0, 3), `${year}-${padded(month)}-${padded(day)}`];
  const date = pick(
    iso, iso, iso, iso, `${year}/${padded(month)}/${padded(day)}`, `${month}/${day}/${year}`, `${month}/${day}/${padded(year % 100)}`,
    `${padded(day)}.${padded(month)}.${year}`, `${name} ${day}, ${year}`, `Mon, ${padded(day)} ${short} ${year}`, `Mon ${short} ${day} ${year}`,
    `${day}-${short.toUpperCase()}-${year}`, `${padded(day)}/${short}/${year}`, `${year}-${month}-${day}`, iso.replaceAll("-", ""), iso.slice(0, 7),
  );
  const minutes = `${padded(below(25))}:${padded(below(60))}`;
  const seconds = `${minutes}:${padded(below(61))}`;
  const time = pick(
    minutes, seconds, seconds, `${seconds}.${padded(below(1000), 3)}`, `${seconds}.${padded(below(1e6), 6)}`, `${seconds}.${below(1e9)}`,
    `${seconds},${below(1000)}`, `${1 + below(12)}:${padded(below(60))}${pick(" AM", " PM", " pm", ":30 PM", "pm")}`,
  );
  const offset = pick("+", "-") + padded(below(13)) + pick(":00", ":00", ":30", "00", "45", "");
  const zone = pick(
    "", "Z", offset, offset, offset, ` ${offset}`, ` GMT${offset}`, ` GMT${offset} (Local Time)`, ` ${offset} UTC`, `${offset}[Europe/Paris]`,
    pick(" UTC", " GMT", " EST", " PDT", " CET", " CEST", " BST", " IST"),
  );
  return pick(0, 1, 1, 1, 1, 1) ? date + (date === iso ? pick("T", " ") : pick(" ", " ", ", ")) + time + zone : date;
}

function mistypedTime() {
  const [spelled, at] = [spelledTime(), below(30)];
  return spelled.slice(0, at) + textOf(2, ..."0159:.-+ /,TZ()", "00", "24", "may", "UTC", "pm") + spelled.slice(at + below(4));
}

// Each has a name, a function that makes the arguments, and the call.
const CASES = [
  ["new Date", () => [spelledTime()], (text) => new Date(text)],
  ["new Date", () => [spelledTime()], (text) => new Date(text)],
  ["new Date", () => [spelledTime()], (text) => new Date([text])],
  ["Date.parse", () => [spelledTime()], (text) => Date.parse(text)],
  ["Date.parse", () => [mistypedTime()], (text) => Date.parse(text)],
  ["Date.parse", () => [mistypedTime()], (text) => Date.parse(text)],
  ["new Date", () => [pick(2026, 99, 5), ...several(6, () => below(70) - 5)], (...parts) => new Date(...parts)],
  [
    "Date",
    () => [pick(moment(), moment(), moment(), NaN), pick("to", "toDate", "toTime", "toUTC", "toLocale", "toLocaleDate", "toLocaleTime") + "String"],
    (time, method) => new Date(time)[method](),
  ],
  [
    "Date fields",
    () => [moment(), pick("FullYear", "Year", "Month", "Date", "Hours", "Minutes"), below(40)],
    (time, field, value, date = new (class extends Date {})(time)) => [date[`get${field}`](), date[`set${field}`](value), date.getDay(), date.getTimezoneOffset()],
  ],
  ["Number", () => [number(), pick("toFixed", "toPrecision", "toExponential"), 1 + below(12)], (value, method, digits) => value[method](digits)],
  ["Math", () => [number()], (value) => [value, Math.round(value), Math.sqrt(value), value % 7, value | 0, Math.trunc(value % 1e15).toString(36)]],
  ["parse number", () => [textOf(5, ..."0019.-+ex ,_")], (text) => [Number(text), parseFloat(text), parseInt(text), parseInt(text, 16)]],
  [
    "toLocaleString",
    () => [number(), below(3), 2 + below(4)],
    (value, least, most) => [
      value.toLocaleString(),
      [value, BigInt(Math.trunc(value))].map((item) => item.toLocaleString("en-US", { useGrouping: false })),
      Reflect.apply([].toLocaleString, [value], ["en-US", { minimumFractionDigits: least, maximumFractionDigits: most }]),
    ],
  ],
  [
    "localeCompare",
    (prefix = word()) => [prefix + word(), pick(prefix, prefix.toUpperCase(), prefix.normalize("NFD").replace(/[^ -~]/g, "")) + word()],
    (a, b) => [a.localeCompare(b), a.localeCompare(b, "en", { numeric: true }), a.localeCompare(b, undefined, { sensitivity: "base" })],
  ],
  ["String", () => [text(), pick("toUpperCase", "toLowerCase", "toLocaleLowerCase", "trim", "normalize")], (text, method) => text[method]()],
  [
    "String",
    () => [text(), pick("slice", "substring", "substr", "padStart", "codePointAt", "split", "indexOf"), below(9) - 2, below(9) - 2],
    (text, method, a, b) => text[method](a, b),
  ],
  ["URI", () => [text()], (text) => [encodeURIComponent(text), decodeURIComponent(text)]],
  ["RegExp", () => [text() + text(), pattern()], (text, regExp) => [text.match(regExp), text.replace(regExp, "<$1$&>"), text.split(regExp)]],
  ["last match", () => [text() + text(), pattern()], (text, regExp) => regExp.test(text) && [Date.parse("May 4"), RegExp.$1, RegExp.lastMatch, RegExp.rightContext]],
  ["JSON", () => [json(), pick(0, 0, 1)], (value, indent) => JSON.stringify(JSON.parse(JSON.stringify(value)), null, indent)],
  ["JSON.parse", () => [textOf(4, ..."[]{},:-.01e \"", '"a"', "null", "9007199254740993")], (text) => JSON.parse(text)],
];

function line(seed) {
  state = Math.imul(seed + 1, 0x9e3779b1) >>> 0;
  state ^= state >>> 15;
  const [name, makeArguments, call] = CASES[seed % CASES.length];
  const given = makeArguments();
  const show = (value) => JSON.stringify(value, (_, part) => (part instanceof RegExp ? String(part) : part));

  try {
    return `${name} ${show(given)}: ${show(call(...given))}`;
  } catch (error) {
    return `${name} ${show(given)}: ${error.name}`;
  }
}

// eslint-disable-next-line no-unused-vars -- The transform's function.
const f = (message) => ({ data: line(+message.data) });

if (typeof process === "object") {
  for (let seed = 0; seed < process.argv[2]; seed++) console.log(line(seed));
}
