// Reads the arguments of a service's exec(), and the variables of run().
"use strict";

(function ({ duration, is_object, known, show, text }) {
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

  /** The option `env` of run(). */
  function variables_of(env) {
    if (!is_object(env) || env instanceof Map) throw new TypeError('`env` must be an object like { ...ENV, LC_ALL: "C" }');
    const given = Object.entries(env).filter(([, value]) => value !== undefined);
    return Object.fromEntries(given.map(([name, value]) => [name, String(value)]));
  }

  return { request_of, variables_of };
});
