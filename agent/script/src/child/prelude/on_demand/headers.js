// The class `Headers`.
"use strict";

(function ({ is_secret }) {
  function name_of(given) {
    const name = String(given).toLowerCase();
    if (!/^[\w!#$%&'*+.^`|~-]+$/.test(name)) throw new TypeError(`"${given}" is not a valid name of a header`);
    return name;
  }

  function value_of(given) {
    const value = (Array.isArray(given) && given.some(is_secret) ? given.join("") : String(given)).replace(/^[\t\n\r ]+|[\t\n\r ]+$/g, "");
    if (["\0", "\r", "\n"].some((sign) => value.includes(sign))) throw new TypeError("the value of a header must be one line");
    return value;
  }

  class Headers {
    #values = new Map();
    constructor(given = {}) {
      for (const pair of given[Symbol.iterator] ? given : Object.entries(given)) {
        if (pair.length !== 2) throw new TypeError("a header must be a pair of a name and a value");
        this.append(...pair);
      }
    }
    append(name, value) {
      this.#values.set(name_of(name), [...(this.#values.get(name_of(name)) ?? []), value_of(value)]);
    }
    set(name, value) {
      this.#values.set(name_of(name), [value_of(value)]);
    }
    delete(name) {
      this.#values.delete(name_of(name));
    }
    get(name) {
      return this.#values.get(name_of(name))?.join(name_of(name) === "cookie" ? "; " : ", ") ?? null;
    }
    getSetCookie() {
      return [...(this.#values.get("set-cookie") ?? [])];
    }
    has(name) {
      return this.#values.has(name_of(name));
    }
    entries() {
      const values = (name) => (name === "set-cookie" ? this.getSetCookie() : [this.get(name)]);
      return [...this.#values.keys()].sort().flatMap((name) => values(name).map((value) => [name, value])).values();
    }
    keys() {
      return [...this].map(([name]) => name).values();
    }
    values() {
      return [...this].map(([, value]) => value).values();
    }
    forEach(body, self) {
      for (const [name, value] of this) body.call(self, value, name, this);
    }
    [Symbol.iterator]() {
      return this.entries();
    }
    get [Symbol.toStringTag]() {
      return "Headers";
    }
  }

  return { Headers };
});
