// The global `Intl` and the methods that follow a locale, and the order of texts.
"use strict";

(function ({ lacks, need, warn }) {
  /** Returns the requested locale if it is `present`, or else warns and returns en-US. Also warns of options that are not `known`. */
  function choose(what, locales, present, options, known) {
    const wanted = [locales].flat()[0] ?? "default";
    const found = present.find((name) => [name, name.slice(0, 2), "default"].includes(wanted));
    if (found === undefined) warn(`${what} as in en-US, because Disco lacks the locale ${wanted} (it has ${present.join(", ")})`);
    for (const name of Object.keys(options)) if (options[name] !== undefined && !known.includes(name)) warn(`${what} without the option \`${name}\`, which Disco lacks`);
    return found ?? "en-US";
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
    choose("texts are compared", locales, ["en-US", "en-GB", "en-CA", "de-DE", "fr-FR"], options, ["numeric", "sensitivity", "caseFirst"]);
    const levels = { base: [0], accent: [0, 1], case: [0, 2] }[options.sensitivity] ?? [0, 1, 2];
    const compare = (a, b) => {
      const [one, other] = [sort_keys(String(a), options), sort_keys(String(b), options)];
      return levels.reduce((found, level) => found || order(one[level], other[level]), 0);
    };
    return { compare };
  }

  function DateTimeFormat(locales, options) {
    return need("date_formats").formatter(locales, options, "any");
  }

  const Intl = { Collator, DateTimeFormat };
  for (const [name, file] of Object.entries({ NumberFormat: "number_formats", ListFormat: "phrases", PluralRules: "phrases", RelativeTimeFormat: "phrases" }))
    Intl[name] = function (locales, options) {
      return need(file)[name](locales, options);
    };
  lacks(Intl, "Intl", ["DisplayNames", "DurationFormat", "Locale", "Segmenter", "supportedValuesOf"], "import the data as JSON, or bundle a package");

  const number = { toLocaleString: (self, locales, options) => Intl.NumberFormat(locales, options).format(self) };
  const date = (needs) => (self, locales, options) => (Number.isNaN(self.getTime()) ? "Invalid Date" : need("date_formats").formatter(locales, options, needs).format(self));

  return {
    choose,
    Intl,
    Date: { toLocaleString: date("both"), toLocaleDateString: date("date"), toLocaleTimeString: date("time") },
    Number: number,
    BigInt: number,
    String: { localeCompare: (self, other, locales, options) => Collator(locales, options).compare(self, other) },
  };
});
