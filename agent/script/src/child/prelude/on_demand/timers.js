// `setTimeout` and its like. jobs.rs says what each kind of timer does at the end of a hook.
"use strict";

(function ({ native, body_of, warn }) {
  class Timeout {
    #id;
    #body;
    #ms;
    #kind;
    constructor(body, ms, kind) {
      [this.#body, this.#ms, this.#kind] = [body, Number(ms), kind];
      this.refresh();
    }
    refresh() {
      this.#id = native.set_timer(this.#body, this.#ms, this.#kind, this.#id);
      return this;
    }
    ref() {
      native.set_timer_kind(this.#id, (this.#kind = "awaited"));
      return this;
    }
    unref() {
      native.set_timer_kind(this.#id, (this.#kind = "deadline"));
      return this;
    }
    [Symbol.toPrimitive]() {
      return this.#id;
    }
    toJSON() {
      return this.#id;
    }
  }

  function setTimeout(body, ms = 0, ...args) {
    body_of("setTimeout", body);
    // Drop the timer when the hook ends: existing scripts rely on a leftover watchdog never firing.
    const timer = new Timeout(() => body(...args), ms, "dropped");
    return native.converts_values ? Number(timer) : timer;
  }

  function setInterval(body, ms = 0, ...args) {
    body_of("setInterval", body);
    if (native.mode() === "recording") throw new Error("setInterval() works only within one call of a hook: for a timer that lasts, call every()");
    if (ms >= 30_000) warn("this hook, and those after it, wait for clearInterval(): for a timer that lasts, call every()");
    const tick = () => {
      timer.refresh();
      body(...args);
    };
    const timer = new Timeout(tick, Math.max(Number(ms) || 1, 1), "awaited");
    return timer;
  }

  const setImmediate = (body, ...args) => setTimeout(body, 0, ...args);
  return { setTimeout, setInterval, setImmediate, clearInterval: native.clear_timer, clearImmediate: native.clear_timer };
});
