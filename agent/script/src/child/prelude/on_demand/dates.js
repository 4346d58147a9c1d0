// Reads dates as Node does. The standard prescribes only the form that toISOString() writes.
"use strict";

(function () {
  const ISO = /^(\d{4}|[+-]\d{6})(?:-(\d\d)(?:-(\d\d))?)?(?:T(\d\d):(\d\d)(?::(\d\d)(?:\.(\d+))?)?)?(Z|[+-]\d\d:?\d\d)?$/i;
  const TIME = /(\d{1,2}):(\d{1,2})(?::(\d{1,2})(?:\.(\d+))?)?/;
  const MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
  const ZONES = { z: 0, ut: 0, utc: 0, gmt: 0, edt: -4, est: -5, cdt: -5, cst: -6, mdt: -6, mst: -7, pdt: -7, pst: -8 };

  /** Reads an offset like `+02:00`, `-0530` or `+2`, in minutes. */
  function offset_of(text) {
    const digits = text.replace(/\D/g, "");
    const [hours, minutes] = digits.length > 2 ? [digits.slice(0, -2), digits.slice(-2)] : [digits, 0];
    return (text[0] === "-" ? -1 : 1) * (hours * 60 + Number(minutes));
  }

  /** Without an `offset`, it is the local time. */
  function time_of(year, month, day, [hour = 0, minute = 0, second = 0, fraction = ""], offset) {
    const clock = [hour, minute, second, fraction.padEnd(3, "0").slice(0, 3)].map(Number);
    const is_midnight = clock[0] === 24 && clock[1] + clock[2] + clock[3] === 0;
    if (!(month >= 1 && month <= 12 && day >= 1 && day <= 31) || (clock[0] > 23 && !is_midnight) || clock[1] > 59 || clock[2] > 59) return NaN;
    const date = new Date(0);
    if (offset === undefined) {
      date.setFullYear(year, month - 1, day);
      return date.setHours(...clock);
    }
    date.setUTCFullYear(year, month - 1, day);
    return date.setUTCHours(clock[0], clock[1] - offset, clock[2], clock[3]);
  }

  /** Forms like `2026-12-01 10:00:00 +0000 UTC`, `Dec 1, 2026 10:00 PM` and `12/01/2026`. */
  function parse_loosely(given) {
    const text = given.toLowerCase().replace(/\(.*?\)/g, " ");
    const time = TIME.exec(text);
    const clock = time?.slice(1) ?? [];
    let [offset, month] = [undefined, undefined];
    let after = time ? text.slice(time.index + time[0].length) : "";
    const shift = /[+-]\d{1,2}:?(\d\d)?(?!\d)/.exec(after);
    if (shift) after = after.replace(shift[0], " ");
    const before = time ? text.slice(0, time.index) : text;
    const numbers = [];
    for (const [word, is_glued] of `${before} ${after}`.matchAll(/\d+|[a-z]+(?=(\d)?)/g)) {
      if (word[0] <= "9") numbers.push(Number(word));
      else if (MONTHS.includes(word.slice(0, 3))) month = MONTHS.indexOf(word.slice(0, 3)) + 1;
      else if (Object.hasOwn(ZONES, word)) offset = ZONES[word] * 60;
      else if (time && (word === "am" || word === "pm") && clock[0] <= 12) clock[0] = (clock[0] % 12) + (word === "pm" ? 12 : 0);
      // Only the name of a day, or the like, may come first.
      else if (numbers.length > 0 || is_glued) return NaN;
    }
    if (numbers.length === 0 || numbers.length > 3) return NaN;
    const is_year_first = !(numbers[0] >= 1 && numbers[0] <= 31);
    let year = is_year_first ? numbers.shift() : undefined;
    month ??= numbers.shift() ?? 1;
    const day = numbers.shift() ?? 1;
    year ??= numbers.shift() ?? 1;
    if (year < 100) year += year < 50 ? 2000 : 1900;
    return time_of(year, month, day, clock, shift ? offset_of(shift[0]) : offset);
  }

  function parse(text) {
    const iso = ISO.exec(text);
    if (iso === null) return parse_loosely(text);
    const [, year, month = 1, day = 1, hour, minute, second, fraction, zone] = iso;
    const offset = zone === undefined ? (hour === undefined ? 0 : undefined) : offset_of(zone);
    return time_of(Number(year), Number(month), Number(day), [hour, minute, second, fraction], offset);
  }

  return { parse };
});
