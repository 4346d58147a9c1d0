// The format strings of `console`, and its rarer methods.
"use strict";

(function ({ native, console, need }) {
  const json = (value) => JSON.stringify(value);
  const inspect = (value, depth) => need("inspect").inspect(value, { depth });
  const FORMATS = { s: (value) => (typeof value === "object" && value?.toString === Object.prototype.toString ? inspect(value, 0) : String(value)), d: Number, i: parseInt, f: parseFloat, j: json, o: inspect, O: inspect, c: () => "" };

  /** Fills `%s` and its like in the first value with the next ones. */
  function formatted([format, ...values]) {
    const filled = format.replace(/%([sdifjoOc%])/g, (all, kind) => (kind === "%" ? "%" : values.length === 0 ? all : FORMATS[kind](values.shift())));
    return [filled, ...values];
  }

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
    dir: (value) => console.log(value),
    group(...values) {
      if (values.length > 0) console.log(...values);
    },
    // A log has no indentation to end.
    groupEnd() {},
    table(rows) {
      if (typeof rows !== "object" || rows === null) console.log(rows);
      else for (const [index, row] of rows.entries?.() ?? Object.entries(rows)) console.log(`${index}: ${json(row)}`);
    },
    time(label = "default") {
      began.set(label, native.now());
    },
    timeEnd: (label = "default") => console.log(`${label}: ${(native.now() - began.get(label)).toFixed(3)}ms`),
    trace: (...values) => console.error("Trace:", ...values),
  };

  return { formatted, methods };
});
