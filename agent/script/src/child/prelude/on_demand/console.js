// How `console` writes format strings and objects, and its rarer methods.
"use strict";

(function ({ native, console, need }) {
  const json = (value) => JSON.stringify(value);
  const inspect = (value, depth) => need("inspect").inspect(value, { depth });
  const FORMATS = { s: (value) => (typeof value === "object" && (Array.isArray(value) || value?.toString === Object.prototype.toString) ? inspect(value, 0) : String(value)), d: Number, i: parseInt, f: parseFloat, j: json, o: inspect, O: inspect, c: () => "" };

  /** Fills `%s` and its like in the first value with the next ones. */
  function formatted([format, ...values]) {
    const filled = format.replace(/%([sdifjoOc%])/g, (all, kind) => (kind === "%" ? "%" : values.length === 0 ? all : FORMATS[kind](values.shift())));
    return [filled, ...values];
  }

  /** The interpreter's own text leaves out dates, maps and nested lists. It remains for errors, promises and what cannot be inspected. */
  function word(value) {
    try {
      return typeof value === "object" && !(value instanceof Error || value instanceof Promise) ? inspect(value) : value;
    } catch {
      return value;
    }
  }

  const words = (values) => (values.length > 1 && typeof values[0] === "string" ? formatted(values) : values).map(word);

  const began = new Map();
  const counts = new Map();

  const methods = {
    assert(holds, ...values) {
      if (!holds) console.error(values.length > 0 ? "Assertion failed:" : "Assertion failed", ...values);
    },
    count(label = "default") {
      counts.set(label, (counts.get(label) ?? 0) + 1);
      console.log(`${label}: ${counts.get(label)}`);
    },
    dir: (value, options) => console.log(inspect(value, options?.depth)),
    group(...values) {
      if (values.length > 0) console.log(...values);
    },
    // A log has no indentation to end.
    groupEnd() {},
    table(rows, columns) {
      const shown = (row) => (columns && typeof row === "object" && row !== null ? Object.fromEntries(columns.map((name) => [name, row[name]])) : row);
      if (typeof rows !== "object" || rows === null) console.log(rows);
      else for (const [index, row] of rows.entries?.() ?? Object.entries(rows)) console.log(`${index}: ${json(shown(row))}`);
    },
    time(label = "default") {
      began.set(label, native.now());
    },
    timeEnd: (label) => methods.timeLog(label),
    timeLog: (label = "default", ...values) => console.log(`${label}: ${(native.now() - began.get(label)).toFixed(3)}ms`, ...values),
    trace: (...values) => console.error("Trace:", ...values),
  };

  return { formatted, methods, words };
});
