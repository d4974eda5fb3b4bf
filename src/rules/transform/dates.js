// Makes Date behave as in V8 on a machine whose time zone is UTC, whatever the zone of this one.
(() => {
  const NativeDate = Date;
  const { UTC, parse: parseNatively, prototype } = NativeDate;
  const unbound = (method) => Function.prototype.call.bind(method);
  // A function that reads RegExp.$1 must not see the matches that are made here.
  const exec = unbound(RegExp.prototype.exec);
  const [timeOf, utcTextOf] = [prototype.getTime, prototype.toUTCString].map(unbound);

  const MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
  const ZONES = { __proto__: null, z: 0, ut: 0, utc: 0, gmt: 0, edt: -4, est: -5, cdt: -5, cst: -6, mdt: -6, mst: -7, pdt: -7, pst: -8 };
  const ISO_DAY = /^(\d{4}|[+-]\d{6})(?!\d)(?:-(0[1-9]|1[0-2])(?!\d)(?:-(0[1-9]|[12]\d|3[01])(?!\d))?)?/;
  const ISO_TIME = /^(?:T(\d\d):(\d\d)(?::(\d\d)(?:\.(\d+))?)?(?:Z|([+-])([01]\d|2[0-3]):?([0-5]\d))?)?$/i;
  // What most programs write: RFC 3339, also as Python and SQL databases vary it, and RFC 2822. The native parser is many times
  // faster than this script, and agrees with V8 on RFC 2822 and on complete ISO times, provided that every field is in range.
  const RFC_3339 =
    /^([1-9]\d\d\d-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12]\d|3[01]))(?:[T ]((?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,9})?)(Z|[+-](?:[01]\d|2[0-3])(?::?[0-5]\d)?)?)?$/;
  const RFC_2822 =
    /^(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun), )?(?:0?[1-9]|[12]\d|3[01]) (?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) [1-9]\d\d\d (?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d (?:GMT|[+-](?:[01]\d|2[0-3])[0-5]\d)$/;
  const TOKEN = /(\d+)|([^\0-@\s]+)|[^]/y;
  const DIGITS = /\d*/y;
  // The Gregorian calendar repeats after 400 years.
  const CYCLE_MS = 146097 * 86400000;

  // V8 reads nine significant digits of a number, and takes them for the first nine of a fraction.
  const numberOf = (digits) => (digits.length > 9 ? +exec(/^0*(\d{1,9})/, digits)[1] : +digits);
  const millisecondsOf = (digits) => Math.floor((numberOf(digits) * 1000) / 10 ** Math.min(digits.length, 9));
  const isDay = (number) => number >= 1 && number <= 31;

  function instant(year, month, day, [hour = 0, minute = 0, second = 0, ms = 0], offsetMinutes) {
    const isTime = hour < 24 ? minute < 60 && second < 60 && ms < 1000 : hour === 24 && minute + second + ms === 0;
    if (!isTime || month < 1 || month > 12 || !isDay(day)) return NaN;

    // Date.UTC takes the years 0 to 99 for 1900 to 1999.
    const cycles = year >= 0 && year < 100 ? 1 : 0;
    return UTC(year + 400 * cycles, month - 1, day, hour, minute - offsetMinutes, second, ms) - cycles * CYCLE_MS;
  }

  function parse(text) {
    const common = exec(RFC_3339, text);
    if (common) {
      const zone = common[3] ?? "Z";
      // V8 accepts an offset without minutes only after a space.
      if (zone.length === 3 && text[10] === "T") return NaN;
      return parseNatively(`${common[1]}T${common[2] ?? "00:00:00"}${zone.length === 3 ? `${zone}:00` : zone}`);
    }
    if (exec(RFC_2822, text)) return parseNatively(text);
    if (text.includes("\0") || text.startsWith("-000000")) return NaN;

    const day = exec(ISO_DAY, text);
    if (!day) return parseLoosely(text, []);

    const rest = text.slice(day[0].length);
    const time = exec(ISO_TIME, rest);
    if (time) {
      const [, hour = 0, minute = 0, second = 0, fraction = "0", sign, zoneHours = 0, zoneMinutes = 0] = time;
      if (hour === "24" && +fraction > 0) return NaN;

      const offset = (sign === "-" ? -1 : 1) * (zoneHours * 60 + +zoneMinutes);
      return instant(+day[1], +(day[2] ?? 1), +(day[3] ?? 1), [+hour, +minute, +second, millisecondsOf(fraction)], offset);
    }
    return parseLoosely(!day[3] && rest[0] === "-" ? rest.slice(1) : rest, day.slice(1).filter(Boolean).map(Number));
  }

  // Reads any other spelling. `date` has the numbers of the date that precede the text.
  function parseLoosely(text, date) {
    const time = [];
    let at = 0;
    let hasNumber = date.length > 0;
    let month, halfDay, zoneSign, zoneHours, zoneMinutes;

    const next = (pattern) => {
      pattern.lastIndex = at;
      const match = exec(pattern, text);
      at += match[0].length;
      return match;
    };
    const skip = (character) => text[at] === character && ++at;
    const continuesTime = (number) => (time.length === 3 ? number < 1000 : time.length > 0 && time.length < 3 && number < 60);
    const endTime = (...numbers) => {
      time.push(...numbers, 0, 0);
      time.length = 4;
    };

    // Each of these returns false if the text cannot be a date.
    function readNumber(number) {
      hasNumber = true;
      if (skip(":")) {
        if (skip(":")) return time.length === 0 && time.push(number, 0);
        skip(".");
        return time.push(number) <= 4;
      }
      if (skip(".") && continuesTime(number)) {
        const [fraction] = next(DIGITS);
        endTime(number, millisecondsOf(fraction));
        return fraction !== "";
      }
      if (zoneHours !== undefined && zoneMinutes === undefined && number < 60) {
        zoneMinutes = number;
        return true;
      }
      if (continuesTime(number)) {
        endTime(number);
        return exec(/^(?:$|[\s+-]|z(?![^\0-@\s]))/i, text.slice(at, at + 2));
      }
      skip("-");
      return date.push(number) <= 3;
    }

    function readWord(word) {
      if ((word === "am" || word === "pm") && time.length > 0) {
        halfDay = word === "am" ? 0 : 12;
      } else if (MONTHS.includes(word.slice(0, 3))) {
        month = MONTHS.indexOf(word.slice(0, 3)) + 1;
        skip("-");
      } else if (word in ZONES && hasNumber) {
        [zoneSign, zoneHours, zoneMinutes] = [ZONES[word] < 0 ? -1 : 1, Math.abs(ZONES[word]), 0];
      } else {
        // Such as a weekday.
        return !hasNumber && next(DIGITS)[0] === "";
      }
      return true;
    }

    function readOffset(sign) {
      const [digits] = next(DIGITS);
      const number = numberOf(digits);
      zoneSign = sign === "-" ? -1 : 1;
      if (text[at] === ":") {
        [zoneHours, zoneMinutes] = [number, undefined];
        return true;
      }
      [zoneHours, zoneMinutes] = digits.length <= 2 ? [number, 0] : [Math.floor(number / 100), number % 100];
      return digits.length >= 1 && digits.length <= 4;
    }

    function readMark(mark) {
      const isSign = mark === "+" || mark === "-";
      if (isSign && (time.length > 0 || (zoneHours === 0 && zoneMinutes === 0))) return readOffset(mark);

      // Parentheses enclose a comment.
      for (let depth = mark === "(" ? 1 : 0; depth > 0 && at < text.length; at++) {
        depth += (text[at] === "(") - (text[at] === ")");
      }
      return !(hasNumber && (isSign || mark === ")"));
    }

    while (at < text.length) {
      const [mark, digits, word] = next(TOKEN);
      if (!(digits ? readNumber(numberOf(digits)) : word ? readWord(word.toLowerCase()) : readMark(mark))) return NaN;
    }
    if (date.length === 0 || (halfDay !== undefined && time[0] > 12) || zoneHours > 9999) return NaN;
    if (halfDay !== undefined) time[0] = (time[0] % 12) + halfDay;

    // The year comes last, unless the first number cannot be a day.
    const [first, second = 1, third = 1] = date;
    const withName = isDay(first) ? [second, month, first] : [first, month, second];
    const inNumbers = isDay(first) ? [third, first, second] : [first, second, third];
    const [year, ...monthAndDay] = month ? withName : inNumbers;
    const century = year < 0 || year > 99 ? 0 : year < 50 ? 2000 : 1900;
    return instant(century + year, ...monthAndDay, time, (zoneSign ?? 0) * ((zoneHours ?? 0) * 60 + (zoneMinutes ?? 0)));
  }

  // The argument for the native constructor, which would parse a string by itself.
  function withoutText(value) {
    if (Object(value) === value && !(value instanceof NativeDate)) {
      value = value[Symbol.toPrimitive] ? value[Symbol.toPrimitive]("default") : value.valueOf();
      if (Object(value) === value) value = String(value);
    }
    return typeof value === "string" ? parse(value) : value;
  }

  const UtcDate = function Date(...parts) {
    if (!new.target) return new NativeDate().toString();
    const time = parts.length === 0 ? NativeDate.now() : parts.length === 1 ? withoutText(parts[0]) : UTC(...parts);
    return new.target === UtcDate ? new NativeDate(time) : Reflect.construct(NativeDate, [time], new.target);
  };

  function format(date, layout) {
    if (Number.isNaN(timeOf(date))) return "Invalid Date";
    const [weekday, day, month, year, time] = utcTextOf(date).split(" ");
    return layout(`${weekday.slice(0, 3)} ${month} ${day} ${year}`, `${time} GMT+0000 (Coordinated Universal Time)`);
  }

  const define = (object, name, value) => Object.defineProperty(object, name, { value, writable: true, configurable: true });
  for (const field of ["FullYear", "Month", "Date", "Hours", "Minutes", "Seconds", "Milliseconds"]) {
    prototype[`get${field}`] = prototype[`getUTC${field}`];
    prototype[`set${field}`] = prototype[`setUTC${field}`];
  }
  Object.assign(prototype, {
    constructor: UtcDate,
    getDay: prototype.getUTCDay,
    getTimezoneOffset() { return Number.isNaN(timeOf(this)) ? NaN : 0; },
    getYear() { return this.getUTCFullYear() - 1900; },
    setYear(year) { return this.setUTCFullYear(year > -1 && year < 100 ? 1900 + Math.trunc(year) : year); },
    toString() { return format(this, (day, time) => `${day} ${time}`); },
    toDateString() { return format(this, (day) => day); },
    toTimeString() { return format(this, (_, time) => time); },
  });

  Object.defineProperty(UtcDate, "prototype", { value: prototype, writable: false });
  define(UtcDate, "now", NativeDate.now);
  define(UtcDate, "UTC", UTC);
  define(UtcDate, "parse", (text) => parse(`${text}`));
  globalThis.Date = UtcDate;
})();
