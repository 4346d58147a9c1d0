// Writes a value as `util.inspect` does.
"use strict";

(function () {
  function quoted(text) {
    const quote = ["'", '"', "`"].find((sign) => !text.includes(sign)) ?? "'";
    return quote + JSON.stringify(text).slice(1, -1).replaceAll('\\"', '"').replaceAll(quote, `\\${quote}`) + quote;
  }

  /** The text of a value that has no parts. */
  function simple(value) {
    if (typeof value === "string") return quoted(value);
    if (typeof value === "bigint") return `${value}n`;
    if (typeof value === "function") return value.name ? `[Function: ${value.name}]` : "[Function (anonymous)]";
    if (value instanceof Date) return value.toJSON() ?? "Invalid Date";
    if (typeof value !== "object" || value === null || value instanceof RegExp || value instanceof Error) return Object.is(value, -0) ? "-0" : String(value);
    return undefined;
  }

  function items_of(value, show) {
    if (value instanceof Map) return Array.from(value, ([key, item]) => `${show(key)} => ${show(item)}`);
    if (value instanceof Set || Array.isArray(value)) return Array.from(value, show);
    return Object.entries(value).map(([key, item]) => `${/^[a-z_]\w*$/i.test(key) ? key : quoted(key)}: ${show(item)}`);
  }

  function inspect(whole, options, levels = 2) {
    const { depth = levels, breakLength = 80, compact = 3, sorted = false } = options ?? {};
    let last_depth;
    function show(value, around) {
      const text = simple(value);
      if (text !== undefined) return text;
      if (around.includes(value)) return "[Circular *1]";
      const type = value.constructor?.name ?? "[Object: null prototype]";
      const size = value instanceof Map || value instanceof Set ? `(${value.size})` : "";
      const [open, close] = Array.isArray(value) ? "[]" : [type === "Object" ? "{" : `${type}${size} {`, "}"];
      if (!value.size && Object.keys(value).length === 0) return open + close;
      if (around.length > (depth ?? Infinity)) return `[${type}]`;
      last_depth = around.length;
      const items = items_of(value, (item) => show(item, [...around, value]));
      if (sorted && !Array.isArray(value)) items.sort();
      const [line, indent] = [items.join(", "), "  ".repeat(around.length)];
      // Node keeps this margin, and puts only the innermost levels on one line.
      const fits = indent.length + open.length + line.length + 12 <= breakLength && !line.includes("\n");
      if (fits && (compact === true || last_depth - around.length < compact)) return `${open} ${line} ${close}`;
      return `${open}\n${items.map((item) => `${indent}  ${item}`).join(",\n")}\n${indent}${close}`;
    }
    return show(whole, []);
  }

  return { inspect };
});
