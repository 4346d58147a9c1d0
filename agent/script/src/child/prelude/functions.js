// The global functions.
"use strict";

(function ({ native, body_of, duration, host, known, need, register, show, text }) {
  function ask(question) {
    return host("ask", { question: String(question) }).then((answer) => answer === true);
  }

  const setTimeout = (...values) => need("timers").setTimeout(...values);
  const clearTimeout = native.clear_timer;

  function delay(ms) {
    const start = native.now();
    return new Promise((resolve) => native.set_timer(() => resolve((native.now() - start) / 1000), Number(ms), "dropped"));
  }

  const fetch = (url, options) => need("fetch").fetch(url, options);

  async function run(program, args = [], options = {}) {
    const o = known("run()", options, ["stdin", "timeout", "cwd", "env"]);
    if (!Array.isArray(args)) throw new TypeError(`run()'s arguments must be a list of strings, not ${show(args)}`);
    const request = { program: text("run()'s program", program), args: args.map(String) };
    if (o.stdin !== undefined) request.stdin = String(o.stdin);
    if (o.cwd !== undefined) request.cwd = text("`cwd`", o.cwd);
    if (o.env !== undefined) request.env = need("exec").variables_of(o.env);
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
    const registration = { kind: "every", stopped: false };
    if (typeof interval === "object" || /^\s*@|\S\s+\S+\s+\S/.test(interval)) native.check_schedule(JSON.stringify((registration.schedule = interval)));
    else registration.interval_ms = duration("every()'s interval", interval);
    if (registration.interval_ms < native.every_ms_min) throw new RangeError(`every()'s interval is at least ${native.every_ms_min} ms, not ${registration.interval_ms}`);
    const number = register("every()", registration, body_of("every()", body));
    return {
      stop() {
        if (native.mode() === "recording") registration.stopped = true;
        else host("every.stop", { number });
      },
    };
  }

  const console = {};
  const is_plain = (values) => values.every((value) => typeof value !== "object") && !(values.length > 1 && typeof values[0] === "string" && values[0].includes("%"));
  for (const level of ["log", "info", "warn", "error", "debug"]) console[level] = (...values) => native.console(level, ...(is_plain(values) ? values : need("console").words(values)));
  for (const name of ["assert", "count", "dir", "group", "groupEnd", "table", "time", "timeEnd", "timeLog", "trace"]) console[name] = (...values) => need("console").methods[name](...values);

  return { ask, setTimeout, clearTimeout, delay, fetch, run, every, console };
});
