// Writes a value as `util.inspect` does.
"use strict";

(function ({ loaded }) {
  const is_list = (value) => Array.isArray(value) || value instanceof Object.getPrototypeOf(Uint8Array);
  const has_pairs = (value) => [Map, loaded.headers?.Headers, loaded.url?.URLSearchParams].some((type) => type && value instanceof type);

  function quoted(text) {
    const json = JSON.stringify(text);
    const quote = ["'", '"', "`"].find((sign) => !text.includes(sign));
    // Logs redact a secret's value in its plain and its JSON form, but not in a mix of the two.
    if (text.includes('"')) return quote && json.replaceAll('\\"', '"') === `"${text}"` ? quote + text + quote : json;
    return quote + json.slice(1, -1) + quote;
  }

  /** The text of a value that has no parts. */
  function simple(value) {
    if (typeof value === "string") return quoted(value);
    if (typeof value === "bigint") return `${value}n`;
    if (typeof value === "function") return value.name ? `[Function: ${value.name}]` : "[Function (anonymous)]";
    if (loaded.url && value instanceof loaded.url.URL) return `URL { href: ${quoted(value.href)} }`;
    if (value instanceof Date) return value.toJSON() ?? "Invalid Date";
    if (typeof value !== "object" || value === null || value instanceof RegExp || value instanceof Error) return Object.is(value, -0) ? "-0" : String(value);
    return undefined;
  }

  function items_of(value, show, length_max) {
    if (has_pairs(value)) return Array.from(value, ([key, item]) => `${show(key)} => ${show(item)}`);
    if (is_list(value) && value.length > length_max) return [...Array.from(value.slice(0, length_max), show), `... ${value.length - length_max} more items`];
    if (value instanceof Set || is_list(value)) return Array.from(value, show);
    const field = (key) => (Object.getOwnPropertyDescriptor(value, key).get ? "[Getter]" : show(value[key]));
    return Object.keys(value).map((key) => `${/^[a-z_]\w*$/i.test(key) ? key : quoted(key)}: ${field(key)}`);
  }

  function inspect(whole, options, levels = 2) {
    const { depth = levels, breakLength = 80, compact = 3, sorted = false, maxArrayLength = 100 } = options ?? {};
    let last_depth;
    function show(value, around) {
      const text = simple(value);
      if (text !== undefined) return text;
      if (around.includes(value)) return "[Circular *1]";
      const type = value.constructor?.name ?? "[Object: null prototype]";
      const size = value instanceof Map || value instanceof Set ? `(${value.size})` : "";
      const [open, close] = Array.isArray(value) ? "[]" : is_list(value) ? [`${type}(${value.length}) [`, "]"] : [type === "Object" ? "{" : `${type}${size} {`, "}"];
      if ((is_list(value) ? value : has_pairs(value) || value instanceof Set ? [...value] : Object.keys(value)).length === 0) return open + close;
      if (around.length > (depth ?? Infinity)) return `[${type}]`;
      last_depth = around.length;
      const items = items_of(value, (item) => show(item, [...around, value]), maxArrayLength ?? Infinity);
      if (sorted && !is_list(value)) items.sort();
      const [line, indent] = [items.join(", "), "  ".repeat(around.length)];
      // Node keeps this margin, and puts only the innermost levels on one line.
      const fits = indent.length + open.length + line.length + 12 <= breakLength && !line.includes("\n");
      // Node puts these into columns. A line for each would use up the lines that a script may print.
      const is_row = is_list(value) && items.length > 6 && !line.includes("\n") && items.every((item) => item.length < 24);
      if (is_row || (fits && (compact === true || last_depth - around.length < compact))) return `${open} ${line} ${close}`;
      return `${open}\n${items.map((item) => `${indent}  ${item}`).join(",\n")}\n${indent}${close}`;
    }
    return show(whole, []);
  }

  return { inspect };
});
