// What cluster.service() and cluster.key() return.
"use strict";

(function ({ native, body_of, changes, duration, host, inner, integer, known, need, oneOf, recorded, register, show }) {
  class Service {
    #args;
    #set;
    constructor(cluster, name, set, made) {
      if (made !== inner) throw new TypeError("use `cluster.service(name, { … })`");
      this.#args = { cluster, name };
      this.#set = set;
    }
    get name() {
      return this.#args.name;
    }
    toString() {
      return this.name;
    }
    async #change(verb, args) {
      changes(`the service's ${verb}()`);
      await this.#set;
      return host(`service.${verb}`, { ...this.#args, ...args });
    }
    async scale(replicas) {
      return this.#change("scale", { replicas: integer("scale()'s number of replicas", replicas, 0, native.tasks_max) });
    }
    restart() {
      return this.#change("restart");
    }
    rollback() {
      return this.#change("rollback");
    }
    remove() {
      return this.#change("remove");
    }
    async logs(options = {}) {
      const o = known("logs()", options, ["tail", "since"]);
      const args = { ...this.#args, tail: integer("`tail`", o.tail ?? 100, 1, 1000) };
      if (o.since !== undefined) args.since = duration("`since`", o.since);
      await this.#set;
      return host("service.logs", args);
    }
    async exec(...given) {
      changes("the service's exec()");
      const request = need("exec").request_of(...given);
      // Await only if needed: it takes the caller's line off the stack.
      if (this.#set) await this.#set;
      return host("service.exec", { ...this.#args, ...request });
    }
    async status() {
      await this.#set;
      return host("service.status", this.#args);
    }
  }

  class Key {
    #args;
    constructor(cluster, key, made) {
      if (made !== inner) throw new TypeError("use `cluster.key(name)`");
      this.#args = { cluster, key };
    }
    get name() {
      return this.#args.key;
    }
    toString() {
      return this.name;
    }
    async get() {
      const declared = native.mode() === "recording" ? recorded.keys.get(this.#args.key) : undefined;
      return declared ?? host("key.get", this.#args);
    }
    async set(value) {
      if (typeof value !== "string") throw new TypeError(`a key's value must be a string, not ${show(value)}`);
      native.check_key(this.#args.key, value);
      if (native.mode() === "recording") recorded.keys.set(this.#args.key, value);
      else return host("key.set", { ...this.#args, value });
    }
    async delete() {
      changes("the key's delete()");
      return host("key.delete", this.#args);
    }
    on(event, body) {
      oneOf("the event of a key's on()", event, ["change"]);
      register("the key's on()", { kind: "key", key: this.#args.key }, body_of("the key's on()", body));
    }
  }

  return { Service, Key };
});
