// Writes numbers, times and addresses for people. Times are in the browser's time zone.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
/** @param {number} bytes */
export function size(bytes) {
  let unit = 0;
  while (bytes >= 1000 && unit < UNITS.length - 1) [bytes, unit] = [bytes / 1024, unit + 1];
  return `${bytes < 10 && unit > 0 ? bytes.toFixed(1) : Math.round(bytes)} ${UNITS[unit]}`;
}

/** @param {number} value */
export const rounded = (value) => (value < 10 ? value.toFixed(1) : String(Math.round(value)));
/** @param {number} value */
export const percent = (value) => `${rounded(value)} %`;
/** @param {number} number @param {string} word */
export const count = (number, word) => `${number} ${word}${number === 1 ? "" : "s"}`;
/** @param {unknown[]} facts */
export const joined = (...facts) => facts.filter(Boolean).join(" · ");
/** Orders names so that `n2` comes before `n10`. */
export const byName = new Intl.Collator([], { numeric: true }).compare;
/** Names the first three, and counts the others. @param {string[]} names */
export const someOf = (names) => `${names.toSorted(byName).slice(0, 3).join(", ")}${names.length > 3 ? ` and ${names.length - 3} more` : ""}`;

/** @param {number} ms @param {Intl.DateTimeFormatOptions} [more] */
export const minute = (ms, more) => new Date(ms).toLocaleString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23", ...more });
/** @param {number} ms */
export const clock = (ms) => minute(ms, { second: "2-digit" });
/** @param {number} ms */
export const day = (ms) => new Date(ms).toLocaleDateString([], { month: "short", day: "numeric" });

/**
 * Writes a time that cannot be mistaken: with its day unless that is today, and with its zone if daylight saving time repeats the hour.
 * @param {number} ms @param {Intl.DateTimeFormatOptions} [more]
 */
export function when(ms, more) {
  const isRepeated = [-3600_000, 3600_000].some((hour) => minute(ms + hour) === minute(ms));
  const time = minute(ms, { timeZoneName: isRepeated ? "short" : undefined, ...more });
  return day(ms) === day(Date.now()) ? time : `${day(ms)} ${time}`;
}
/** @param {number} ms */
export const moment = (ms) => when(ms, { second: "2-digit" });

/** @type {[number, string][]} */
const SPANS = [[86400_000, "day"], [3600_000, "hour"], [60_000, "minute"]];
/** @param {number} ms */
export function span(ms) {
  const [unit, word] = SPANS.find(([unit]) => ms >= unit) ?? [1000, "second"];
  return count(Math.max(0, Math.floor(ms / unit)), word);
}

/**
 * The address of a view: `#projects`, `#cluster`, or `#project=blog` with `&service=…` or `&deploy=…`.
 * @param {Record<string, string>} view
 */
export const to = (view) => `#${new URLSearchParams(view)}`;
