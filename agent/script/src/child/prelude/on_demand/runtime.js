// The small globals of every runtime.
"use strict";

(function ({ native, body_of, is_secret, need }) {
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

  async function fromAsync(items, change = (item) => item) {
    const all = [];
    for await (const item of items[Symbol.asyncIterator] ? items : Array.from(items)) all.push(await change(item, all.length));
    return all;
  }

  return {
    fromAsync,
    structuredClone: (value) => clone(value, new Map()),
    queueMicrotask: (body) => void Promise.resolve().then(body_of("queueMicrotask", body)),
    performance: { now: () => native.now(), timeOrigin: Date.now() - native.now() },
  };
});
