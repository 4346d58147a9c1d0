// The module "node:assert".
"use strict";

(function ({ body_of, need }) {
  const { is_deep_equal, is_equal } = need("equality");
  const shown = (value) => need("inspect").inspect(value);

  class AssertionError extends Error {
    constructor({ message, actual, expected, operator }) {
      super(message);
      Object.assign(this, { name: "AssertionError", code: "ERR_ASSERTION", actual, expected, operator });
    }
  }

  function fail(message = "Failed", details = {}) {
    throw message instanceof Error ? message : new AssertionError({ message, ...details });
  }

  function ok(actual, message = "The expression evaluated to a falsy value") {
    if (!actual) fail(message, { actual, expected: true, operator: "==" });
  }

  /** Each has its name, that of its opposite, its words, and its test. */
  const COMPARISONS = [
    ["equal", "notEqual", "be loosely equal", (a, b) => is_equal(a, b, false)],
    ["strictEqual", "notStrictEqual", "be strictly equal", Object.is],
    ["deepEqual", "notDeepEqual", "be loosely deep-equal", (a, b) => is_deep_equal(a, b, false)],
    ["deepStrictEqual", "notDeepStrictEqual", "be strictly deep-equal", (a, b) => is_deep_equal(a, b, true)],
    ["match", "doesNotMatch", "match", (text, pattern) => typeof text === "string" && pattern.test(text)],
  ];
  for (const [name, opposite, words, holds] of COMPARISONS) {
    const comparison = (operator, wanted) => (actual, expected, message) => {
      if (holds(actual, expected) === wanted) return;
      message ??= `Expected values ${wanted ? "to" : "not to"} ${words}:\n\n${shown(actual)} ${wanted ? "!==" : "==="} ${shown(expected)}\n`;
      fail(message, { actual, expected, operator });
    };
    Object.assign(ok, { [name]: comparison(name, true), [opposite]: comparison(opposite, false) });
  }

  function is_expected(error, expected) {
    if (expected === undefined || typeof expected === "string") return true;
    if (expected instanceof RegExp) return expected.test(error);
    if (expected === Error || expected.prototype instanceof Error) return error instanceof expected;
    if (typeof expected === "function") return expected(error) === true;
    const keys = [...Object.keys(expected), ...(expected instanceof Error ? ["name", "message"] : [])];
    return keys.every((key) => (expected[key] instanceof RegExp ? expected[key].test(error[key]) : is_deep_equal(error[key], expected[key], true)));
  }

  function throws(body, expected, message) {
    body_of("throws()", body);
    try {
      body();
    } catch (error) {
      return ok(is_expected(error, expected), message ?? `Got another exception than expected: ${shown(error)}`);
    }
    return fail(message ?? "Missing expected exception.");
  }

  function rejects(body, expected, message) {
    return (typeof body === "function" ? body() : body).then(
      () => fail(message ?? "Missing expected rejection."),
      (error) => ok(is_expected(error, expected), message ?? `Got another rejection than expected: ${shown(error)}`),
    );
  }

  function ifError(value) {
    ok(value === undefined || value === null, `ifError got unwanted exception: ${value?.message ?? value}`);
  }

  function unwanted(error, expected, message) {
    if (!is_expected(error, expected)) throw error;
    fail(`Got unwanted exception: ${(typeof expected === "string" ? expected : message) ?? shown(error)}`);
  }

  function doesNotThrow(body, ...rest) {
    body_of("doesNotThrow()", body);
    try {
      body();
    } catch (error) {
      unwanted(error, ...rest);
    }
  }

  async function doesNotReject(body, ...rest) {
    await (typeof body === "function" ? body() : body).catch((error) => unwanted(error, ...rest));
  }

  const strict = (...args) => ok(...args);
  Object.assign(ok, { AssertionError, doesNotReject, doesNotThrow, fail, ifError, ok, rejects, strict, throws });
  Object.assign(strict, ok, { equal: ok.strictEqual, notEqual: ok.notStrictEqual, deepEqual: ok.deepStrictEqual, notDeepEqual: ok.notDeepStrictEqual });
  return ok;
});
