// The module "node:querystring".
"use strict";

(function ({ native, is_secret, need }) {
  const decoded = (text) => need("web").parse_query(`a=${text.replaceAll("&", "%26")}`)[0][1];

  function parse(text, between, equals) {
    if (native.has_mark(text)) throw new TypeError("a script cannot take apart a query with a secret, because it never has its value");
    const found = Object.create(null);
    for (const pair of (text ?? "").split(between ?? "&").filter(Boolean)) {
      const [name, ...rest] = pair.split(equals ?? "=").map(decoded);
      const value = rest.join(equals ?? "=");
      found[name] = name in found ? [found[name], value].flat() : value;
    }
    return found;
  }

  function stringify(values, between, equals) {
    const is_written = (value) => ["string", "boolean", "bigint"].includes(typeof value) || Number.isFinite(value) || is_secret(value);
    const pair = (name, value) => [name, is_written(value) ? value : ""].map(encodeURIComponent).join(equals ?? "=");
    const pairs = Object.entries(values ?? {}).flatMap(([name, all]) => [all].flat().map((value) => pair(name, value)));
    return pairs.join(between ?? "&");
  }

  return { parse, stringify, decode: parse, encode: stringify, escape: encodeURIComponent, unescape: (text) => decoded(text.replaceAll("+", "%2B")) };
});
