// Reads the arguments of a service's exec().
"use strict";

(function ({ duration, known, show, text }) {
  /** Takes `(program, args, options)` like run(), or `(command, options)`. */
  function request_of(first, ...rest) {
    const [args = [], options = {}] = Array.isArray(first) ? [first.slice(1), rest[0]] : rest;
    if (!Array.isArray(args)) throw new TypeError(`exec()'s arguments must be a list of strings, not ${show(args)}`);
    const o = known("exec()", options, ["stdin", "timeout"]);
    const request = { command: [text("exec()'s program", [first].flat()[0]), ...args.map(String)] };
    if (o.stdin !== undefined) request.stdin = String(o.stdin);
    if (o.timeout !== undefined) request.timeout_ms = duration("`timeout`", o.timeout);
    return request;
  }

  return { request_of };
});
