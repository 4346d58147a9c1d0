// Compares values by their content, as "node:assert" does.
"use strict";

(function () {
  const is_equal = (a, b, is_strict) => Object.is(a, b) || (!is_strict && a == b);
  const tag = (value) => Object.prototype.toString.call(value);

  /** What an object holds beside its properties. */
  function content(value) {
    if (value instanceof ArrayBuffer) return new Uint8Array(value).join();
    if ([Date, Number, Boolean].some((type) => value instanceof type)) return value.valueOf();
    if (/RegExp|Error|URL/.test(tag(value))) return String(value);
    return Array.isArray(value) ? value.length : undefined;
  }

  /** `open`: the pairs that are being compared, so that a cycle ends. */
  function is_deep_equal(a, b, is_strict, open = []) {
    const objects = [a, b].filter((value) => typeof value === "object" && value !== null).length;
    if (objects < 2) return objects === 0 && is_equal(a, b, is_strict);
    if (open.some((pair) => pair[0] === a && pair[1] === b)) return true;
    if (is_strict && Object.getPrototypeOf(a) !== Object.getPrototypeOf(b)) return false;
    if (tag(a) !== tag(b) || !Object.is(content(a), content(b))) return false;
    const same = (one, other) => is_deep_equal(one, other, is_strict, [...open, [a, b]]);
    if (a instanceof Map || a instanceof Set) {
      const unmatched = [...b];
      for (const item of a) {
        const at = unmatched.findIndex((other) => same(item, other));
        if (at < 0) return false;
        unmatched.splice(at, 1);
      }
      if (unmatched.length > 0) return false;
    }
    const keys = Object.keys(a);
    return keys.length === Object.keys(b).length && keys.every((key) => Object.hasOwn(b, key) && same(a[key], b[key]));
  }

  return { is_equal, is_deep_equal };
});
