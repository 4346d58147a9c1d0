// The small globals of every runtime.
"use strict";

(function ({ native, body_of, is_secret, need, warn }) {
  const ERRORS = { EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError };

  function clone(value, seen) {
    const refusal = () => new (need("abort").DOMException)(`${String(value)} could not be cloned.`, "DataCloneError");
    if (typeof value === "function" || typeof value === "symbol") throw refusal();
    if (typeof value !== "object" || value === null || (is_secret(value) && Object.isFrozen(value))) return value;
    if (seen.has(value)) return seen.get(value);
    const keep = (copy) => seen.set(value, copy).get(value);
    if (value instanceof Date) return keep(new Date(value.getTime()));
    if (value instanceof RegExp) return keep(new RegExp(value));
    if (value instanceof ArrayBuffer) return keep(value.slice(0));
    if (ArrayBuffer.isView(value)) return keep(new value.constructor(clone(value.buffer, seen), value.byteOffset, value.length ?? value.byteLength));
    if ([Boolean, Number, String, BigInt].some((type) => value instanceof type)) return keep(Object(value.valueOf()));
    if ([Promise, WeakMap, WeakSet, WeakRef].some((type) => value instanceof type)) throw refusal();
    if (value instanceof Error) {
      const copy = keep(new (ERRORS[value.name] ?? Error)(value.message));
      return "cause" in value ? Object.defineProperty(copy, "cause", { value: clone(value.cause, seen), writable: true, configurable: true }) : copy;
    }
    const copy = keep(value instanceof Map ? new Map() : value instanceof Set ? new Set() : Array.isArray(value) ? Array.from({ length: value.length }) : {});
    if (value instanceof Map) for (const [key, item] of value) copy.set(clone(key, seen), clone(item, seen));
    else if (value instanceof Set) for (const item of value) copy.add(clone(item, seen));
    else for (const key of Object.keys(value)) Object.defineProperty(copy, key, { value: clone(value[key], seen), writable: true, enumerable: true, configurable: true });
    return copy;
  }

  /** The present timer of each interval, by its first one. */
  const intervals = new Map();

  function setInterval(body, ms = 0, ...args) {
    body_of("setInterval", body);
    if (native.mode() === "recording") throw new Error("setInterval() works only within one call of a hook: for a timer that lasts, call every()");
    if (ms >= 30_000) warn("this hook, and those after it, wait for clearInterval(): for a timer that lasts, call every()");
    const tick = () => {
      intervals.set(id, native.set_timer(tick, Math.max(Number(ms) || 1, 1), "interval"));
      body(...args);
    };
    const id = native.set_timer(tick, Number(ms), "interval");
    return id;
  }

  function clearInterval(id) {
    if (typeof id === "number") native.clear_timer(intervals.get(id) ?? id);
    intervals.delete(id);
  }

  return {
    structuredClone: (value) => clone(value, new Map()),
    queueMicrotask: (body) => void Promise.resolve().then(body_of("queueMicrotask", body)),
    performance: { now: () => native.now(), timeOrigin: Date.now() - native.now() },
    setInterval,
    clearInterval,
  };
});
