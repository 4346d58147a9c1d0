// Relative times, lists and plurals as `Intl` has them, in English and German.
"use strict";

(function ({ need, warn }) {
  const choose = (what, locales, options, known) => need("locale").choose(what, locales, ["en-US", "en-GB", "en-CA", "de-DE"], options, known);

  /** The narrow form, the short one, and its plural. */
  const ENGLISH = { second: ["s", "sec."], minute: ["m", "min."], hour: ["h", "hr."], day: ["d", "day", "days"], week: ["w", "wk."], month: ["mo", "mo."], quarter: ["q", "qtr.", "qtrs."], year: ["y", "yr."] };
  /** The singular, the plural, and the ending of an adjective. */
  const GERMAN = {
    second: ["Sekunde", "Sekunden"], minute: ["Minute", "Minuten"], hour: ["Stunde", "Stunden"], day: ["Tag", "Tagen"],
    week: ["Woche", "Wochen", "e"], month: ["Monat", "Monaten", "en"], quarter: ["Quartal", "Quartalen", "es"], year: ["Jahr", "Jahren", "es"],
  };

  /** `near` has the words for the times from -2 to 2. */
  function in_english(unit, count, style) {
    const [narrow, one, many = one] = style === "long" ? ["", unit, `${unit}s`] : ENGLISH[unit];
    const amount = style === "narrow" ? count + narrow : `${count} ${count === "1" ? one : many}`;
    const own = { second: { 0: "now" }, minute: { 0: "this minute" }, hour: { 0: "this hour" }, day: { "-1": "yesterday", 0: "today", 1: "tomorrow" } };
    return { past: `${amount} ago`, future: `in ${amount}`, near: own[unit] ?? { "-1": `last ${one}`, 0: `this ${one}`, 1: `next ${one}` } };
  }

  function in_german(unit, count) {
    const [one, many, ending] = GERMAN[unit];
    const amount = `${count} ${count === "1" ? one : many}`;
    const own = { second: { 0: "jetzt" }, minute: { 0: "in dieser Minute" }, hour: { 0: "in dieser Stunde" }, day: { "-2": "vorgestern", "-1": "gestern", 0: "heute", 1: "morgen", 2: "übermorgen" } };
    return { past: `vor ${amount}`, future: `in ${amount}`, near: own[unit] ?? { "-1": `letzt${ending} ${one}`, 0: `dies${ending} ${one}`, 1: `nächst${ending} ${one}` } };
  }

  function RelativeTimeFormat(locales, options = {}) {
    const locale = choose("a relative time is written", locales, options, ["numeric", "style"]);
    const { numeric, style = "long" } = options;
    if (locale !== "en-US" && style !== "long") warn(`Disco lacks the ${style} relative times of ${locale}`);
    function format(value, units) {
      const [number, unit] = [Number(value), String(units).replace(/s$/, "")];
      if (!Number.isFinite(number) || !Object.hasOwn(ENGLISH, unit)) throw new RangeError(`Invalid relative time: ${value} ${units}`);
      const { past, future, near } = (locale === "de-DE" ? in_german : in_english)(unit, Math.abs(number).toLocaleString(locale), style);
      if (numeric === "auto" && number in near) return near[number];
      return number < 0 || Object.is(number, -0) ? past : future;
    }
    return { format };
  }

  function ListFormat(locales, options = {}) {
    const locale = choose("a list is written", locales, options, ["type", "style"]);
    const { type = "conjunction", style = "long" } = options;
    const and = { long: "and", short: locale === "en-GB" ? "and" : "&" }[style];
    const word = (locale === "de-DE" ? { conjunction: "und", disjunction: "oder", unit: "und" } : { conjunction: and, disjunction: "or" })[type];
    function format(list = []) {
      const items = [...list];
      if (items.some((item) => typeof item !== "string")) throw new TypeError("a list to format must have only strings");
      if (word === undefined || items.length < (type === "unit" ? 3 : 2)) return items.join(type === "unit" && style === "narrow" && !word ? " " : ", ");
      const last = items.pop();
      return `${items.join(", ")}${locale === "en-US" && items.length > 1 ? "," : ""} ${word} ${last}`;
    }
    return { format };
  }

  function PluralRules(locales, options = {}) {
    const locale = choose("a plural is chosen", locales, options, ["type"]);
    function select(value) {
      const number = Math.abs(value);
      if (options.type !== "ordinal") return number === 1 ? "one" : "other";
      if (locale === "de-DE" || [11, 12, 13].includes(number % 100)) return "other";
      return { 1: "one", 2: "two", 3: "few" }[number % 10] ?? "other";
    }
    return { select };
  }

  return { ListFormat, PluralRules, RelativeTimeFormat };
});
