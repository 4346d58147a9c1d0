// Writes numbers as Intl.NumberFormat does, for a few locales.
"use strict";

(function ({ need, warn }) {
  /** In a pattern, # is the number, ¤ the currency, and _ a space that does not break. */
  const LOCALES = {
    "en-US": { group: ",", point: ".", percent: "#%", currency: "¤#" },
    "en-GB": { group: ",", point: ".", percent: "#%", currency: "¤#", signs: { USD: "US$", JPY: "JP¥" } },
    "en-CA": { group: ",", point: ".", percent: "#%", currency: "¤#", signs: { USD: "US$", JPY: "JP¥", CAD: "$" } },
    "de-DE": { group: ".", point: ",", percent: "#_%", currency: "#_¤", signs: { AUD: "AU$" } },
    "fr-FR": { group: "\u202F", point: ",", percent: "#_%", currency: "#_¤", signs: { USD: "$US", GBP: "£GB", JPY: "JPY", CAD: "$CA", AUD: "$AU" } },
  };
  const CURRENCIES = { USD: "$", EUR: "€", GBP: "£", JPY: "¥", INR: "₹", BRL: "R$", CAD: "CA$", AUD: "A$", CHF: "CHF", SEK: "SEK", NOK: "NOK", DKK: "DKK", PLN: "PLN" };
  /** The narrow form, the short one, and its plural. */
  const UNITS = {
    bit: ["bit"], kilobit: ["kb"], megabit: ["Mb"], gigabit: ["Gb"],
    byte: ["B", "byte"], kilobyte: ["kB"], megabyte: ["MB"], gigabyte: ["GB"], terabyte: ["TB"], petabyte: ["PB"],
    millisecond: ["ms"], second: ["s", "sec"], minute: ["m", "min"], hour: ["h", "hr"],
    day: ["d", "day", "days"], week: ["w", "wk", "wks"], month: ["m", "mth", "mths"], year: ["y", "yr", "yrs"],
    terabit: ["Tb"], microsecond: ["μs"], nanosecond: ["ns"], percent: ["%"], celsius: ["°C"], fahrenheit: ["°", "°F"], degree: ["°", "deg"],
    millimeter: ["mm"], centimeter: ["cm"], meter: ["m"], kilometer: ["km"], inch: ["″", "in"], foot: ["′", "ft"], yard: ["yd"], mile: ["mi"], "mile-scandinavian": ["smi"],
    gram: ["g"], kilogram: ["kg"], ounce: ["oz"], pound: ["#", "lb"], stone: ["st"], acre: ["ac"], hectare: ["ha"],
    milliliter: ["mL"], liter: ["L"], gallon: ["gal"], "fluid-ounce": ["fl oz"], "mile-per-hour": ["mph"], "mile-per-gallon": ["mpg"],
  };
  /** The long form and its plural, where they are not the name and the name with an s. */
  const LONG_UNITS = {
    celsius: ["degree Celsius", "degrees Celsius"], fahrenheit: ["degree Fahrenheit", "degrees Fahrenheit"], percent: ["percent", "percent"],
    inch: ["inch", "inches"], foot: ["foot", "feet"], "fluid-ounce": ["fluid ounce", "fluid ounces"], "mile-scandinavian": ["mile-scandinavian", "miles-scandinavian"],
  };
  /** The narrow and the short form after a slash, where they differ from those above. */
  const DIVISORS = { second: ["s"], minute: ["min"], hour: ["h"], day: ["d"], week: ["w"], month: ["m"], year: ["y"], inch: ["in"], foot: ["ft"], pound: ["lb"], gallon: ["gal", "gal US"] };
  const THOUSANDS = { short: ["", "K", "M", "B", "T"], long: ["", " thousand", " million", " billion", " trillion"] };
  const OPTIONS = ["style", "currency", "unit", "unitDisplay", "notation", "compactDisplay", "signDisplay", "useGrouping", "minimumIntegerDigits", "minimumFractionDigits", "maximumFractionDigits", "maximumSignificantDigits"];

  /** Moves the point in the shortest decimal form, so that 1.005 is rounded to 1.01. */
  function shifted(number, places) {
    const [digits, exponent] = number.toExponential().split("e");
    return Number(`${digits}e${Number(exponent) + places}`);
  }
  const magnitude = (number) => Number(number.toExponential().split("e")[1]);

  /** The least and the most digits after the point. A negative number rounds before it. */
  function places_of(number, o) {
    const { minimumFractionDigits: least, maximumFractionDigits: most } = o;
    if (o.maximumSignificantDigits) return [0, o.maximumSignificantDigits - 1 - magnitude(number)];
    if (o.notation === "compact" && (least ?? most) === undefined) return [0, Math.max(1 - magnitude(number), 0)];
    const cents = o.style === "currency" && o.currency !== "JPY" ? 2 : 0;
    return [least ?? Math.min(cents, most ?? cents), most ?? Math.max(least ?? 0, { currency: cents, percent: 0 }[o.style] ?? 3)];
  }

  /** The digits before and after the point, and the word for the thousands that were left out. */
  function rounded(number, o, thousands = 0) {
    if (!Number.isFinite(number)) return [Number.isNaN(number) ? "NaN" : "∞", "", ""];
    const scaled = shifted(number, (o.style === "percent" ? 2 : 0) - 3 * thousands);
    const [least, most] = places_of(scaled, o);
    const units = Math.round(shifted(scaled, most));
    const digits = units.toExponential().replace(/\.|e.*/g, "").padEnd(magnitude(units) + 1, "0").padStart(most + 1, "0");
    const point = digits.length - most;
    if (o.notation === "compact" && point > 3 && thousands < 4) return rounded(number, o, thousands + 1);
    return [digits.slice(0, point).padEnd(point, "0"), digits.slice(point).replace(/0+$/, "").padEnd(least, "0"), THOUSANDS[o.compactDisplay ?? "short"][thousands]];
  }

  const is_unit = (unit) => unit.split("-per-").every((name, at) => at < 2 && Object.hasOwn(UNITS, name));
  const long_unit = (name, is_one) => (LONG_UNITS[name] ?? [name, `${name}s`])[is_one ? 0 : 1];

  function unit_pattern({ unit, unitDisplay }, is_one) {
    const [name, per] = unit in UNITS && unitDisplay !== "long" ? [unit] : unit.split("-per-");
    if (unitDisplay === "long") return `# ${long_unit(name, is_one)}${per ? ` per ${long_unit(per, true)}` : ""}`;
    const [narrow, short = narrow, plural = short] = UNITS[name];
    const [per_narrow, per_short = per_narrow] = per ? (DIVISORS[per] ?? UNITS[per]).map((form) => `/${form}`) : [""];
    if (unitDisplay === "narrow") return `#${narrow}${per_narrow}`;
    return `#${/^[%°]/.test(short) ? "" : " "}${is_one ? short : plural}${per_short}`;
  }

  function pattern_of(locale, o, is_one) {
    if (o.style === "unit") return unit_pattern(o, is_one);
    if (o.style !== "currency") return o.style === "percent" ? locale.percent : "#";
    const sign = locale.signs?.[o.currency] ?? CURRENCIES[o.currency] ?? o.currency;
    return locale.currency.split("¤").join(sign).replace(/(?<=[A-Z])#/, "_#");
  }

  function sign_of(number, is_zero, display = "auto") {
    if (display === "never" || (is_zero && ["exceptZero", "negative"].includes(display))) return "";
    if (number < 0 || Object.is(number, -0)) return "-";
    return ["always", "exceptZero"].includes(display) ? "+" : "";
  }

  function NumberFormat(locales, given = {}) {
    const name = need("locale").choose("a number is written", locales, Object.keys(LOCALES), given, OPTIONS);
    const [locale, o] = [LOCALES[name], { ...given, currency: given.currency?.toUpperCase() }];
    if (["currency", "unit"].includes(o.style) && !o[o.style]) throw new TypeError(`the style "${o.style}" needs the option \`${o.style}\``);
    if (o.style === "unit" && !is_unit(o.unit)) throw new RangeError(`Invalid unit "${o.unit}": write one like "celsius" or "megabyte-per-second"`);
    if (o.style === "currency" && !(o.currency in CURRENCIES)) warn(`${o.currency} is written with its code and two decimals, because Disco lacks this currency`);
    if (["scientific", "engineering"].includes(o.notation)) warn(`a number is written without the \`notation\` ${o.notation}, which Disco lacks`);
    if (!name.startsWith("en") && (o.style === "unit" || o.notation === "compact")) warn(`units and thousands have their English names, because Disco lacks those of ${name}`);
    function format(value) {
      const number = Number(value);
      const [near, fraction, thousands] = rounded(Math.abs(number), o);
      // A BigInt may have more digits than a number holds.
      const whole = typeof value === "bigint" && Number(near) === Math.abs(number) ? String(value).replace("-", "") : near;
      const padded = whole.padStart(o.minimumIntegerDigits ?? 1, "0");
      const digits = (o.useGrouping === false ? padded : padded.replace(/\B(?=(\d{3})+$)/g, locale.group)) + (fraction && locale.point + fraction) + thousands;
      return sign_of(number, Number(whole + fraction) === 0, o.signDisplay) + pattern_of(locale, o, digits === "1").replace("#", digits).replace("_", "\u00A0");
    }
    return { format, resolvedOptions: () => ({ locale: name, numberingSystem: "latn", ...given }) };
  }

  return { NumberFormat };
});
