// `AbortController` and `AbortSignal`, and the error that they make.
"use strict";

(function ({ native, inner }) {
  const CODES = { InvalidCharacterError: 5, NotSupportedError: 9, SyntaxError: 12, InvalidAccessError: 15, AbortError: 20, QuotaExceededError: 22, TimeoutError: 23, DataCloneError: 25 };

  class DOMException extends Error {
    constructor(message = "", name = "Error") {
      super(message);
      Object.defineProperties(this, { name: { value: name, configurable: true }, code: { value: CODES[name] ?? 0 } });
    }
  }

  let abort;

  class AbortSignal {
    #listeners = new Set();
    aborted = false;
    reason = undefined;
    onabort = null;
    constructor(made) {
      if (made !== inner) throw new TypeError("use `new AbortController().signal` or `AbortSignal.timeout(ms)`");
    }
    static {
      abort = (signal, reason) => {
        if (signal.aborted) return signal;
        signal.aborted = true;
        signal.reason = reason === undefined ? new DOMException("This operation was aborted", "AbortError") : reason;
        for (const listener of [signal.onabort, ...signal.#listeners]) listener?.call(signal, { type: "abort", target: signal });
        return signal;
      };
    }
    static abort(reason) {
      return abort(new AbortSignal(inner), reason);
    }
    static timeout(ms) {
      if (typeof ms !== "number" || !(ms >= 0)) throw new TypeError("AbortSignal.timeout() needs a number of milliseconds");
      const signal = new AbortSignal(inner);
      // Create the error now, while the caller's line is on the stack.
      const reason = new DOMException("The operation was aborted due to timeout", "TimeoutError");
      native.set_timer(() => abort(signal, reason), ms, "deadline");
      return signal;
    }
    static any(signals) {
      const any = new AbortSignal(inner);
      for (const signal of signals) {
        if (signal.aborted) return abort(any, signal.reason);
        signal.addEventListener("abort", () => abort(any, signal.reason));
      }
      return any;
    }
    throwIfAborted() {
      if (this.aborted) throw this.reason;
    }
    addEventListener(type, listener) {
      if (type === "abort") this.#listeners.add(listener);
    }
    removeEventListener(type, listener) {
      if (type === "abort") this.#listeners.delete(listener);
    }
    get [Symbol.toStringTag]() {
      return "AbortSignal";
    }
  }

  class AbortController {
    signal = new AbortSignal(inner);
    abort(reason) {
      abort(this.signal, reason);
    }
  }

  return { AbortController, AbortSignal, DOMException };
});
