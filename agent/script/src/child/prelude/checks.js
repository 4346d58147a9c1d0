// Checks the values that a script passes. A wrong one is refused by name and with the caller's line, before anything is sent.
"use strict";

(function ({ native }) {
  const show = (value) => (typeof value === "string" ? JSON.stringify(value) : String(value));

  /** Throws an error that names the field if `options` has an unknown one. */
  function known(what, options, fields) {
    if (options === null || typeof options !== "object" || Array.isArray(options)) throw new TypeError(`${what} needs an object with ${fields.join(", ")}`);
    if ((options instanceof Map || options instanceof Promise) && !native.converts_values) throw new TypeError(`${what} needs plain data, not a ${options.constructor.name}`);
    for (const field of Object.keys(options))
      if (!fields.includes(field)) throw new TypeError(`${what} has no option \`${field}\` (valid options: ${fields.join(", ")})`);
    return options;
  }

  function text(what, value) {
    if (typeof value !== "string" || value === "") throw new TypeError(`${what} must be a string, not ${show(value)}`);
    return value;
  }

  function integer(what, value, min, max) {
    if (!Number.isInteger(value) || value < min || value > max) throw new TypeError(`${what} must be a whole number from ${min} to ${max}, not ${show(value)}`);
    return value;
  }

  function oneOf(what, value, choices) {
    if (!choices.includes(value)) throw new TypeError(`${what} must be one of ${choices.map(show).join(", ")}, not ${show(value)}`);
    return value;
  }

  const sizes = { "": 1, KiB: 1024, MiB: 1024 ** 2, GiB: 1024 ** 3, TiB: 1024 ** 4 };

  /** Reads a duration and returns it in milliseconds. */
  function duration(what, value) {
    const ms = typeof value === "string" ? native.duration_ms(value) : value;
    if (typeof ms !== "number" || !(ms >= 0) || ms > 3650 * 86400000) throw new TypeError(`${what} must be a duration like "30s" or a number of milliseconds, not ${show(value)}`);
    return Math.round(ms);
  }

  /** Reads a size and returns it in bytes. */
  function size(what, value) {
    const parts = typeof value === "string" ? /^(\d+(?:\.\d+)?)(|KiB|MiB|GiB|TiB)$/.exec(value) : null;
    const bytes = parts ? Number(parts[1]) * sizes[parts[2]] : value;
    if (typeof bytes !== "number" || !(bytes > 0) || bytes > Number.MAX_SAFE_INTEGER) throw new TypeError(`${what} must be a size like "8GiB" or a number of bytes, not ${show(value)}`);
    return Math.round(bytes);
  }

  const is_object = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
  /** `{ secret, generate }` comes from a Compose file. Its `generate` is no text, so a map of texts never looks like it. */
  const is_generated = (value) => is_object(value) && (typeof value.generate === "number" || value.generate === null) && Object.keys(value).length === 2 && typeof value.secret === "string";
  const is_secret = (value) => (is_object(value) && Object.keys(value).length === 1 && typeof value.secret === "string") || is_generated(value);

  function ranges(what, given) {
    if (!Array.isArray(given) || given.length === 0 || given.length > 16) throw new TypeError(`${what} must be a list of 1 to 16 ranges like "203.0.113.7/32", not ${show(given)}`);
    for (const range of given) if (typeof range !== "string" || !/^[0-9a-fA-F.:]+\/\d{1,3}$/.test(range)) throw new TypeError(`${what} needs ranges like "203.0.113.7/32", not ${show(range)}`);
    return [...given];
  }

  return { show, known, text, integer, oneOf, duration, size, is_generated, is_object, is_secret, ranges };
});
