// Writes dates as Intl.DateTimeFormat does, for a few locales. The data for all would take 10 MB.
"use strict";

(function ({ need, warn }) {
  const MONTHS = "January February March April May June July August September October November December".split(" ");
  const DAYS = "Sunday Monday Tuesday Wednesday Thursday Friday Saturday".split(" ");
  const GERMAN_MONTHS = "Januar Februar März April Mai Juni Juli August September Oktober November Dezember".split(" ");
  const GERMAN_DAYS = "Sonntag Montag Dienstag Mittwoch Donnerstag Freitag Samstag".split(" ");
  /** `order` and `between` are for dates in numbers; `periods` follow a time of 12 hours. */
  const LOCALES = {
    "en-US": { order: ["month", "day", "year"], between: "/", has_12_hours: true, periods: ["AM", "PM"] },
    "en-CA": { order: ["year", "month", "day"], between: "-", has_12_hours: true, periods: ["a.m.", "p.m."], pads: true },
    "en-GB": { order: ["day", "month", "year"], between: "/", periods: ["am", "pm"], pads: true },
    "de-DE": { order: ["day", "month", "year"], between: ".", periods: ["AM", "PM"] },
    "sv-SE": { order: ["year", "month", "day"], between: "-", periods: ["fm", "em"], pads: true },
  };
  const DATE = ["weekday", "year", "month", "day"];
  const TIME = ["hour", "minute", "second"];
  const OPTIONS = [...DATE, ...TIME, "timeZone", "timeZoneName", "hour12", "hourCycle", "dateStyle", "timeStyle"];
  const numeric = (fields) => Object.fromEntries(fields.map((field) => [field, "numeric"]));
  const DATE_STYLES = { full: { weekday: "long", month: "long" }, long: { month: "long" }, medium: { month: "short" }, short: {} };
  const TIME_STYLES = { full: { timeZoneName: "long" }, long: { timeZoneName: "short" }, medium: {}, short: { second: undefined } };

  /** `needs`: the parts that are shown if the options name none. */
  function options_of(locale, given, needs) {
    const o = { ...given };
    if (o.dateStyle) Object.assign(o, numeric(DATE.slice(1)), DATE_STYLES[o.dateStyle], o.dateStyle === "short" && /US|DE/.test(locale) ? { year: "2-digit" } : {});
    if (o.dateStyle === "medium" && locale === "de-DE") o.month = "2-digit";
    if (o.timeStyle) Object.assign(o, numeric(TIME), TIME_STYLES[o.timeStyle]);
    const has = (fields) => fields.some((field) => o[field] !== undefined);
    const is_empty = !has(DATE) && !has(TIME);
    if (needs === "date" ? !has(DATE) : needs !== "time" && is_empty) Object.assign(o, numeric(DATE.slice(1)));
    if (needs === "time" ? !has(TIME) : needs === "both" && is_empty) Object.assign(o, numeric(TIME));
    if (locale === "sv-SE" && (o.weekday || /long|short|narrow/.test(o.month))) warn(`days and months have their English names, because Disco lacks those of ${locale}`);
    if (o.timeZoneName && !["short", "shortOffset", "longOffset"].includes(o.timeZoneName)) warn('the time zone is written as with `timeZoneName: "short"`');
    return o;
  }

  const part = (type, value) => ({ type, value: String(value) });
  /** Joins the lists of parts that are not empty. */
  const join = (between, ...lists) => lists.filter((list) => list.length > 0).flatMap((list, at) => (at === 0 ? list : [part("literal", between), ...list]));
  const two = (number) => String(number % 100).padStart(2, "0");
  const word = (name, style) => name.slice(0, { short: 3, narrow: 1 }[style]);

  function weekday_name(locale, o, day) {
    if (locale !== "de-DE") return word(DAYS[day], o.weekday);
    return o.weekday === "short" ? GERMAN_DAYS[day].slice(0, 2) + (o.day || o.hour ? "." : "") : word(GERMAN_DAYS[day], o.weekday);
  }

  function month_name(locale, o, month) {
    const name = (locale === "de-DE" ? GERMAN_MONTHS : MONTHS)[month];
    const is_german_date = locale === "de-DE" && (o.day || o.year);
    if (o.month !== "short" || !(is_german_date || locale === "en-GB")) return word(name, o.month);
    const short = name.slice(0, name === "September" ? 4 : 3);
    if (!is_german_date) return short;
    return name.length > 4 ? `${short}.` : name;
  }

  function date_parts(locale, o, date) {
    const { order, between, pads } = LOCALES[locale];
    const values = { year: date.getUTCFullYear(), month: date.getUTCMonth() + 1, day: date.getUTCDate() };
    const is_named = /long|short|narrow/.test(o.month);
    const asks_padding = o.month === "2-digit" || o.day === "2-digit";
    const is_padded = !is_named && o.month && (o.year || (o.day && locale !== "sv-SE")) && ((pads && !(asks_padding && locale !== "en-GB")) || (o.dateStyle && locale === "de-DE"));
    const field = (name) => (o[name] ? [part(name, o[name] === "2-digit" || (is_padded && name !== "year") ? two(values[name]) : values[name])] : []);
    const weekday = o.weekday ? [part("weekday", weekday_name(locale, o, date.getUTCDay()))] : [];
    if (!is_named) {
      const numbers = locale === "sv-SE" && !o.year ? join("/", field("day"), field("month")) : join(between, ...order.map(field));
      return join(", ", weekday, locale === "de-DE" && o.month && o.day && !o.year ? [...numbers, part("literal", ".")] : numbers);
    }
    const month = [part("month", month_name(locale, o, date.getUTCMonth()))];
    if (locale === "de-DE") return join(", ", weekday, join(". ", field("day"), join(" ", month, field("year"))));
    if (/US|CA/.test(locale)) return join(", ", weekday, join(o.day ? ", " : " ", join(" ", month, field("day")), field("year")));
    return join(o.year ? ", " : " ", weekday, join(" ", field("day"), month, field("year")));
  }

  function time_parts(locale, o, date) {
    const { has_12_hours, periods } = LOCALES[locale];
    const is_12 = o.hour12 ?? (o.hourCycle ? o.hourCycle < "h2" : has_12_hours);
    const cycle = o.hour12 === undefined ? o.hourCycle : undefined;
    const hours = date.getUTCHours();
    const hour = is_12 ? hours % 12 || (cycle === "h11" ? 0 : 12) : hours || (cycle === "h24" ? 24 : 0);
    const is_padded = o.hour === "2-digit" || (!is_12 && (has_12_hours || o.minute !== "2-digit" || o.timeZoneName));
    const clock = join(
      ":",
      o.hour ? [part("hour", is_padded ? two(hour) : hour)] : [],
      o.minute ? [part("minute", o.hour || o.second ? two(date.getUTCMinutes()) : date.getUTCMinutes())] : [],
      o.second ? [part("second", o.minute ? two(date.getUTCSeconds()) : date.getUTCSeconds())] : [],
    );
    if (locale === "de-DE" && o.hour && !o.minute && !is_12) clock.push(part("literal", " Uhr"));
    return join(" ", clock, o.hour && is_12 ? [part("dayPeriod", periods[Number(hours >= 12)])] : []);
  }

  /** A locale abbreviates only the zones of its own region. */
  function zone_name(locale, offset, abbreviation, zone, style) {
    const own = /US|CA/.test(locale) ? /^(America|US|Pacific)\/.* (AK|[ECMPAH])[SD]T$/ : locale === "en-GB" ? /^Europe\/.* (BST|[CEW]ES?T)$/ : /^Europe\/.* [CEW]ES?T$/;
    if (!style.endsWith("Offset") && (abbreviation === "UTC" || own.test(`${zone} ${abbreviation}`))) return locale === "de-DE" ? abbreviation.replace(/^([CEW])(ES?)T$/, (_, side, rest) => `${{ C: "M", E: "O" }[side] ?? side}${rest}Z`) : abbreviation;
    const minutes = Math.abs(offset) / 60;
    const sign = offset > 0 ? "+" : locale === "sv-SE" ? "−" : "-";
    if (style === "longOffset" && offset !== 0) return `GMT${sign}${two(Math.floor(minutes / 60))}:${two(minutes % 60)}`;
    return offset === 0 ? "GMT" : `GMT${sign}${Math.floor(minutes / 60)}${minutes % 60 ? `:${two(minutes % 60)}` : ""}`;
  }

  function zone_at(name, ms) {
    const offset = name === undefined ? -60 * new Date(ms).getTimezoneOffset() : undefined;
    const found = name === undefined ? [offset, offset === 0 ? "UTC" : "", offset === 0 ? "UTC" : undefined] : need("web").zone_at(String(name), ms);
    if (found === undefined) throw new RangeError(`Invalid time zone specified: ${name}`);
    return found;
  }

  function formatter(locales, given, needs) {
    const locale = need("locale").choose("a date is written", locales, Object.keys(LOCALES), given ?? {}, OPTIONS);
    const o = options_of(locale, given ?? {}, needs);
    const timeZone = zone_at(o.timeZone, 0)[2];
    function formatToParts(when = Date.now()) {
      const ms = Number(when);
      if (!Number.isFinite(ms)) throw new RangeError("Invalid time value");
      const [offset, abbreviation] = zone_at(o.timeZone, ms);
      const shifted = new Date(ms + offset * 1000);
      const zone = o.timeZoneName ? [part("timeZoneName", zone_name(locale, offset, abbreviation, timeZone, o.timeZoneName))] : [];
      const is_weekday_alone = !o.year && !o.month && !o.day;
      const at = locale === "de-DE" ? " um " : " at ";
      const between = locale === "sv-SE" || (is_weekday_alone && locale !== "de-DE" && o.hour && !(o.minute && o.timeZoneName)) ? " " : o.month === "long" ? at : ", ";
      return join(between, date_parts(locale, o, shifted), join(" ", time_parts(locale, o, shifted), zone));
    }
    const format = (when) => formatToParts(when).map(({ value }) => value).join("");
    function formatRange(from, to) {
      const dash = "\u2009–\u2009";
      const has_day_and_month = locale === "en-US" && o.day === "numeric" && /long|short/.test(o.month);
      if (!has_day_and_month || [...TIME, "weekday", "timeZoneName"].some((field) => o[field])) {
        warn("formatRange() writes both ends in full; it shortens only ranges like `Jan 5 – 12` of en-US");
        return [...new Set([format(from), format(to)])].join(dash);
      }
      const whole = formatter(locale, { year: o.year ?? "numeric", month: o.month, day: o.day, timeZone: o.timeZone }, needs);
      const [first, last] = [from, to].map((end) => Object.fromEntries(whole.formatToParts(end).map(({ type, value }) => [type, value])));
      if (first.year !== last.year) return whole.format(from) + dash + whole.format(to);
      if (first.month !== last.month) return `${first.month} ${first.day}${dash}${format(to)}`;
      return first.day === last.day ? format(to) : format(to).replace(" ", ` ${first.day}${dash}`);
    }
    return { format, formatRange, formatToParts, resolvedOptions: () => ({ locale, calendar: "gregory", numberingSystem: "latn", ...given, timeZone }) };
  }

  return { formatter };
});
