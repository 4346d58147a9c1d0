// The part of Node's `Buffer` that converts between bytes, texts and numbers.
"use strict";

(function ({ need }) {
  const web = need("web");
  const { from_units, refuse_secret } = need("encoding");

  function from_base64(text) {
    const digits = text.split("=")[0].replaceAll("-", "+").replaceAll("_", "/").replace(/[^A-Za-z0-9+/]/g, "");
    return web.from_base64(digits.length % 4 === 1 ? digits.slice(0, -1) : digits);
  }

  const latin1 = { read: (text) => text.split("").map((unit) => unit.charCodeAt(0)), write: from_units };
  const ENCODINGS = {
    utf8: { read: web.encode, write: (bytes) => web.decode(bytes, false) },
    base64: { read: from_base64, write: web.to_base64 },
    base64url: { read: from_base64, write: (bytes) => web.to_base64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "") },
    hex: {
      read: (text) => (text.match(/[\da-f]{2}/giy) ?? []).map((pair) => parseInt(pair, 16)),
      write: (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(""),
    },
    ascii: { read: latin1.read, write: (bytes) => from_units(bytes.map((byte) => byte & 0x7f)) },
    latin1,
    binary: latin1,
  };

  function encoding_of(given = "utf8") {
    const name = String(given).toLowerCase().replace("-", "");
    if (!Object.hasOwn(ENCODINGS, name)) throw new TypeError(`Unknown encoding: ${given} (Disco has ${Object.keys(ENCODINGS).join(", ")})`);
    return ENCODINGS[name];
  }

  /** Reads the arguments `(value, ...offsets, encoding)`. Returns the value's bytes, and the offsets. */
  function pattern_of(value, ...rest) {
    const encoding = typeof rest.at(-1) === "string" ? rest.pop() : undefined;
    return [Buffer.from(typeof value === "number" ? [value] : value, encoding), ...rest];
  }

  class Buffer extends Uint8Array {
    constructor(...given) {
      if (typeof given[0] === "string") throw new TypeError("write Buffer.from(text)");
      super(...given);
    }
    static from(value, ...rest) {
      refuse_secret("Buffer.from()", value);
      if (typeof value === "string") return new Buffer(encoding_of(rest[0]).read(value));
      if (value instanceof ArrayBuffer) return new Buffer(value, ...rest);
      if (value?.type === "Buffer") return new Buffer(value.data);
      if (typeof value?.length !== "number") throw new TypeError("Buffer.from() needs a string, an ArrayBuffer or a list of bytes");
      return new Buffer(value);
    }
    static alloc(length, fill = 0, encoding) {
      return new Buffer(length).fill(fill, 0, length, encoding);
    }
    static allocUnsafe(length) {
      return new Buffer(length);
    }
    static concat(list, length = list.reduce((sum, bytes) => sum + bytes.length, 0)) {
      const all = new Buffer(length);
      let at = 0;
      for (const bytes of list) {
        if (at < length) all.set(bytes.subarray(0, length - at), at);
        at += bytes.length;
      }
      return all;
    }
    static byteLength(value, encoding) {
      return value.byteLength ?? Buffer.from(value, encoding).length;
    }
    static isBuffer(value) {
      return value instanceof Buffer;
    }
    static compare(one, other) {
      const at = one.findIndex((byte, index) => byte !== other[index]);
      return Math.sign(at < 0 || at >= other.length ? one.length - other.length : one[at] - other[at]);
    }
    compare(other, otherStart, otherEnd, start, end) {
      return Buffer.compare(this.subarray(start, end), other.subarray(otherStart, otherEnd));
    }
    copy(target, at, start, end) {
      const room = target.subarray(at);
      const part = this.subarray(start, end).subarray(0, room.length);
      room.set(part);
      return part.length;
    }
    equals(other) {
      return this.length === other.length && this.every((byte, at) => byte === other[at]);
    }
    // Unlike those of a Uint8Array, the next four also take texts.
    fill(...given) {
      const [pattern, start, end] = pattern_of(...given);
      const part = this.subarray(start, end);
      for (let at = 0; at < part.length; at++) part[at] = pattern[at % pattern.length];
      return this;
    }
    indexOf(...given) {
      return this.#find("indexOf", ...pattern_of(...given));
    }
    lastIndexOf(...given) {
      return this.#find("lastIndexOf", ...pattern_of(...given));
    }
    includes(...given) {
      return this.indexOf(...given) >= 0;
    }
    #find(method, wanted, from) {
      return from_units(this)[method](from_units(wanted), from < 0 ? this.length + from : from);
    }
    slice(start, end) {
      return this.subarray(start, end);
    }
    toString(encoding, start, end) {
      return encoding_of(encoding).write(this.subarray(start, end));
    }
    toJSON() {
      return { type: "Buffer", data: [...this] };
    }
  }

  // Like readUInt32BE() and writeDoubleLE().
  const NUMBERS = { Int8: 1, UInt8: 1, Int16: 2, UInt16: 2, Int32: 4, UInt32: 4, BigInt64: 8, BigUInt64: 8, Float: 4, Double: 8 };
  const view = (bytes) => new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  for (const [name, size] of Object.entries(NUMBERS)) {
    const type = name.includes("Int") ? name.replace("UInt", "Uint") : `Float${size * 8}`;
    for (const order of size === 1 ? [""] : ["BE", "LE"]) {
      Buffer.prototype[`read${name}${order}`] = function (at = 0) {
        return view(this)[`get${type}`](at, order === "LE");
      };
      Buffer.prototype[`write${name}${order}`] = function (value, at = 0) {
        if (name.includes("Int") && Math.abs(Number(globalThis[`${type}Array`].of(value)[0] - value)) >= 1) throw new RangeError(`${value} is out of the range of ${name}`);
        view(this)[`set${type}`](at, value, order === "LE");
        return at + size;
      };
    }
  }

  return { Buffer };
});
