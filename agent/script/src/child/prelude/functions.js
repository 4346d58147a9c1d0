// The global functions.
"use strict";

(function ({ native, body_of, duration, host, is_secret, known, not_in_client, register, show, text }) {
  function ask(question) {
    return host("ask", { question: String(question) }).then((answer) => answer === true);
  }

  function setTimeout(body, ms = 0, ...args) {
    if (typeof body !== "function") throw new TypeError("setTimeout needs a function");
    return native.set_timer(() => { body(...args); }, Number(ms));
  }

  function clearTimeout(id) {
    if (typeof id === "number") native.clear_timer(id);
  }

  function delay(ms) {
    const start = native.now();
    return new Promise((resolve) => native.set_timer(() => resolve((native.now() - start) / 1000), Number(ms)));
  }

  /** The headers of an answer. */
  class Headers extends Map {
    get(name) {
      return super.get(String(name).toLowerCase()) ?? null;
    }
    has(name) {
      return super.has(String(name).toLowerCase());
    }
  }

  /** The value of a header as a list of texts and secrets. The secrets' values are filled in outside of the script (fetch.rs). */
  function header_parts(name, value) {
    const parts = Array.isArray(value) && value.some(is_secret) ? value : [value];
    return parts.map((part) => {
      if (is_secret(part)) {
        not_in_client("secret()");
        return { secret: part.secret };
      }
      if (String(part).includes("[object Object]")) throw new TypeError(`the header \`${name}\` has an object in its text: join a text and a secret with a list, like ["Bearer ", secret("token")]`);
      return String(part);
    });
  }

  async function fetch(url, options = {}) {
    const o = known("fetch()", options, ["method", "headers", "body", "timeout"]);
    const request = { url: String(url), method: String(o.method ?? "GET").toUpperCase(), headers: [] };
    for (const name of Object.keys(o.headers ?? {})) request.headers.push([name, header_parts(name, o.headers[name])]);
    if (o.body !== undefined) request.body = String(o.body);
    if (o.timeout !== undefined) request.timeout_ms = duration("`timeout`", o.timeout);
    const failure = new Error();
    try {
      const { status, headers, body } = await native.fetch(JSON.stringify(request));
      return { status, ok: status >= 200 && status < 300, headers: new Headers(Object.entries(headers)), text: async () => body, json: async () => JSON.parse(body) };
    } catch (reason) {
      failure.message = String(reason);
      throw failure;
    }
  }

  async function run(program, args = [], options = {}) {
    const o = known("run()", options, ["stdin", "timeout", "cwd"]);
    if (!Array.isArray(args)) throw new TypeError(`run()'s arguments must be a list of strings, not ${show(args)}`);
    const request = { program: text("run()'s program", program), args: args.map(String) };
    if (o.stdin !== undefined) request.stdin = String(o.stdin);
    if (o.cwd !== undefined) request.cwd = text("`cwd`", o.cwd);
    if (o.timeout !== undefined) request.timeout_ms = duration("`timeout`", o.timeout);
    const failure = new Error();
    try {
      return await native.run(JSON.stringify(request));
    } catch (reason) {
      failure.message = String(reason);
      throw failure;
    }
  }

  function every(interval, body) {
    const interval_ms = duration("every()'s interval", interval);
    if (interval_ms < native.every_ms_min) throw new RangeError(`every()'s interval is at least ${native.every_ms_min} ms, not ${interval_ms}`);
    const registration = { kind: "every", interval_ms, stopped: false };
    const number = register("every()", registration, body_of("every()", body));
    return {
      stop() {
        if (native.mode() === "recording") registration.stopped = true;
        else host("every.stop", { number });
      },
    };
  }

  const console = {};
  for (const level of ["log", "info", "warn", "error", "debug"]) console[level] = (...values) => native.console(level, ...values);

  return { ask, setTimeout, clearTimeout, delay, fetch, run, every, console };
});
