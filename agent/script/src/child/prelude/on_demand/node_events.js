// The module "node:events".
"use strict";

(function ({ body_of, known, need }) {
  class EventEmitter {
    #entries = [];
    #add(at, name, listener, is_once) {
      this.#entries.splice(at, 0, { name, listener: body_of("a listener", listener), is_once });
      return this;
    }
    #remove(is_it) {
      this.#entries = this.#entries.filter((entry) => !is_it(entry));
      return this;
    }
    on(name, listener) {
      return this.#add(Infinity, name, listener, false);
    }
    once(name, listener) {
      return this.#add(Infinity, name, listener, true);
    }
    prependListener(name, listener) {
      return this.#add(0, name, listener, false);
    }
    off(name, listener) {
      const last = this.#entries.findLast((entry) => entry.name === name && entry.listener === listener);
      return this.#remove((entry) => entry === last);
    }
    removeAllListeners(name) {
      return this.#remove((entry) => name === undefined || entry.name === name);
    }
    emit(name, ...args) {
      const listeners = this.listeners(name);
      if (name === "error" && listeners.length === 0) throw args[0] instanceof Error ? args[0] : new Error(`Unhandled error. (${args[0]})`);
      this.#remove((entry) => entry.name === name && entry.is_once);
      for (const listener of listeners) listener.apply(this, args);
      return listeners.length > 0;
    }
    listeners(name) {
      return this.#entries.filter((entry) => entry.name === name).map((entry) => entry.listener);
    }
    listenerCount(name) {
      return this.listeners(name).length;
    }
    eventNames() {
      return [...new Set(this.#entries.map((entry) => entry.name))];
    }
    // There is no limit to raise.
    setMaxListeners() {
      return this;
    }
  }
  Object.assign(EventEmitter.prototype, { addListener: EventEmitter.prototype.on, removeListener: EventEmitter.prototype.off });

  function once(emitter, name, { signal } = {}) {
    return need("node").abortable(signal, (resolve, reject) => {
      const heard = (...args) => resolve(args);
      if (emitter.addEventListener) {
        emitter.addEventListener(name, heard);
        return () => emitter.removeEventListener(name, heard);
      }
      emitter.once(name, heard).once("error", reject);
      return () => emitter.off(name, heard).off("error", reject);
    });
  }

  function on(emitter, name, options = {}) {
    known("on()", options, ["signal"]);
    const waiting = [];
    const arrivals = new EventEmitter();
    const queue = (entry) => {
      waiting.push(entry);
      arrivals.emit("next");
    };
    const [heard, failed] = [(...args) => queue({ args }), (error) => queue({ error })];
    emitter.on(name, heard);
    if (name !== "error") emitter.on("error", failed);
    async function* events() {
      try {
        for (;;) {
          if (waiting.length === 0) await once(arrivals, "next", options);
          const { args, error } = waiting.shift();
          if (!args) throw error;
          yield args;
        }
      } finally {
        emitter.off(name, heard).off("error", failed);
      }
    }
    return events();
  }

  return Object.assign(EventEmitter, { EventEmitter, on, once });
});
