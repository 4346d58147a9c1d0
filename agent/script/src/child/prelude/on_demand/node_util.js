// The module "node:util".
"use strict";

(function ({ body_of, need, setTimeout }) {
  const { inspect } = need("inspect");
  const { TextDecoder, TextEncoder } = need("encoding");

  function promisify(body) {
    if (body === setTimeout) return need("node").sleep;
    function promised(...args) {
      return new Promise((resolve, reject) => body.call(this, ...args, (error, value) => (error ? reject(error) : resolve(value))));
    }
    return body_of("promisify()", body)[promisify.custom] ?? promised;
  }
  promisify.custom = Symbol.for("nodejs.util.promisify.custom");

  function format(...given) {
    const values = given.length > 1 && typeof given[0] === "string" ? need("console").formatted(given) : given;
    return values.map((value) => (typeof value === "string" ? value : inspect(value))).join(" ");
  }

  function parseEnv(text) {
    const entries = text.replaceAll("\r", "").matchAll(/^[ \t]*(?:export +)?([^\s#=]+)[ \t]*=[ \t]*(?:(["'`])([^]*?)\2|([^#\n]*))/gm);
    return Object.fromEntries(Array.from(entries, ([, name, quote, quoted, bare]) => [name, quote === '"' ? quoted.replaceAll("\\n", "\n") : (quoted ?? bare.trim())]));
  }

  const TYPES = { isDate: Date, isMap: Map, isNativeError: Error, isPromise: Promise, isRegExp: RegExp, isSet: Set, isUint8Array: Uint8Array };
  const ESCAPE = "\x1b";

  return {
    format,
    inspect,
    parseEnv,
    promisify,
    TextDecoder,
    TextEncoder,
    parseArgs: (config) => need("arguments").parseArgs(config),
    // As in Node 22 when the output is no terminal.
    styleText: (_style, text) => text,
    isDeepStrictEqual: (a, b) => need("equality").is_deep_equal(a, b, true),
    stripVTControlCharacters: (text) => text.replace(new RegExp(`${ESCAPE}\\[[0-?]*[ -/]*[@-~]`, "g"), ""),
    types: Object.fromEntries(Object.entries(TYPES).map(([name, type]) => [name, (value) => value instanceof type])),
  };
});
