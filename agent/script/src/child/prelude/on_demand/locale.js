// The global `Intl` and the methods that follow a locale: numbers and the order of texts, as in English.
"use strict";

(function ({ need, warn }) {
  function check(what, locales, options, known) {
    const locale = [locales].flat()[0] ?? "en";
    if (!/^(en(-(US|GB|CA))?|default)$/.test(locale)) warn(`${what} as in English, because Disco lacks the locale ${locale}`);
    for (const name of Object.keys(options)) if (options[name] !== undefined && !known.includes(name)) warn(`${what} without the option \`${name}\`, which Disco lacks`);
  }

  /** The order of Unicode's collation; digits and letters follow. */
  const SIGNS = "\t\n\v\f\r _-,;:!?.'\"()[]{}@*/\\&#%`^+<=>|~$";
  /** Letters that sort like others with an accent. */
  const LIKE = { ß: "s\u036Fs", æ: "a\u036Fe", œ: "o\u036Fe", ø: "o\u0338", ł: "l\u0335", đ: "d\u0335" };
  const order = (a, b) => (a < b ? -1 : Number(a > b));

  /** Three texts, which decide one after the other: the letters, their accents, and their case. */
  function sort_keys(text, { numeric, caseFirst }) {
    const keys = ["", "", ""];
    const plain = text.normalize("NFD").replace(/[ßæœøłđ]/g, (letter) => LIKE[letter]);
    for (const [, base, accents] of plain.matchAll(numeric ? /(\d+|[^])([\u0300-\u036F]*)/g : /([^])([\u0300-\u036F]*)/g)) {
      const digits = base.replace(/^0+(?=.)/, "");
      if (SIGNS.includes(base)) keys[0] += `1${String.fromCharCode(SIGNS.indexOf(base))}`;
      else if (base[0] >= "0" && base[0] <= "9") keys[0] += `2${String.fromCharCode(digits.length)}${digits}`;
      else keys[0] += `3${base.toLowerCase()}`;
      // An acute accent comes before a grave one.
      keys[1] += `${accents.replaceAll("\u0301", "\u02FF")} `;
      keys[2] += Number((base !== base.toLowerCase()) !== (caseFirst === "upper"));
    }
    return keys;
  }

  function Collator(locales, options = {}) {
    check("texts are compared", locales, options, ["numeric", "sensitivity", "caseFirst"]);
    const levels = { base: [0], accent: [0, 1], case: [0, 2] }[options.sensitivity] ?? [0, 1, 2];
    const compare = (a, b) => {
      const [one, other] = [sort_keys(String(a), options), sort_keys(String(b), options)];
      return levels.reduce((found, level) => found || order(one[level], other[level]), 0);
    };
    return { compare };
  }

  const CURRENCIES = { USD: "$", EUR: "€", GBP: "£" };

  /** Rounds the shortest decimal form, so that 1.005 becomes 1.01. */
  function fixed(number, places, shift) {
    const [digits, exponent] = number.toExponential().split("e");
    const scaled = Math.round(Number(`${digits}e${Number(exponent) + places + shift}`));
    const [whole, power] = scaled.toExponential().split("e");
    const text = whole.replace(".", "").padEnd(Number(power) + 1, "0").padStart(places + 1, "0");
    return [text.slice(0, text.length - places), text.slice(text.length - places)];
  }

  function NumberFormat(locales, options = {}) {
    check("a number is written", locales, options, ["style", "currency", "minimumFractionDigits", "maximumFractionDigits", "minimumIntegerDigits", "useGrouping"]);
    const { style = "decimal", currency, minimumIntegerDigits = 1, useGrouping = true } = options;
    const sign = style === "currency" ? CURRENCIES[currency] : "";
    if (style === "unit" || sign === undefined) warn(`a number is written without its ${style}: Disco has only percent and ${Object.keys(CURRENCIES).join(", ")}`);
    const least = options.minimumFractionDigits ?? Math.min(style === "currency" ? 2 : 0, options.maximumFractionDigits ?? 2);
    const most = options.maximumFractionDigits ?? Math.max(least, { currency: 2, percent: 0 }[style] ?? 3);
    function format(given) {
      const number = Number(given);
      if (Number.isNaN(number)) return "NaN";
      const [whole, fraction] = Number.isFinite(number) ? fixed(Math.abs(number), most, style === "percent" ? 2 : 0) : ["∞", ""];
      const padded = whole.padStart(minimumIntegerDigits, "0");
      const places = fraction.replace(/0+$/, "").padEnd(least, "0");
      const digits = (useGrouping ? padded.replace(/\B(?=(\d{3})+$)/g, ",") : padded) + (places && `.${places}`);
      return (number < 0 || Object.is(number, -0) ? "-" : "") + (sign ?? "") + digits + (style === "percent" ? "%" : "");
    }
    return { format };
  }

  function DateTimeFormat(locales, options) {
    return need("date_formats").formatter(locales, options, "any");
  }

  const date = (needs) => (self, locales, options) => (Number.isNaN(self.getTime()) ? "Invalid Date" : need("date_formats").formatter(locales, options, needs).format(self));

  return {
    Intl: { Collator, DateTimeFormat, NumberFormat },
    Date: { toLocaleString: date("both"), toLocaleDateString: date("date"), toLocaleTimeString: date("time") },
    Number: { toLocaleString: (self, locales, options) => NumberFormat(locales, options).format(self) },
    String: { localeCompare: (self, other, locales, options) => Collator(locales, options).compare(self, other) },
  };
});
