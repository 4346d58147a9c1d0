// The module "node:crypto": what the global `crypto` can do, under Node's names.
"use strict";

(function ({ native, need }) {
  const web = need("web");
  const { Buffer } = need("buffer");
  const { crypto, hash_of } = need("crypto");

  /** `finish` gets the name of the hash and all bytes. */
  function hasher(algorithm, finish) {
    const hash = hash_of(String(algorithm).replace(/^sha-?/i, "SHA-"));
    const pieces = [];
    return {
      update(data, encoding) {
        pieces.push(ArrayBuffer.isView(data) ? need("encoding").bytes_of("the data", data).slice() : Buffer.from(data, encoding));
        return this;
      },
      digest(encoding) {
        const result = Buffer.from(finish(hash, Buffer.concat(pieces)));
        return encoding === undefined ? result : result.toString(encoding);
      },
    };
  }

  function createHmac(algorithm, key) {
    if (native.has_mark(key)) throw new TypeError("createHmac() cannot wait for the value of a secret: sign with crypto.subtle, as in docs/guides/automate.md");
    const bytes = Buffer.from(key);
    return hasher(algorithm, (hash, data) => web.hmac(hash, bytes, data));
  }

  function randomBytes(length, done) {
    const bytes = Buffer.from(web.random(length));
    return done ? need("runtime").queueMicrotask(() => done(null, bytes)) : bytes;
  }

  const module = { ...crypto, webcrypto: crypto, createHash: (algorithm) => hasher(algorithm, web.digest), createHmac, randomBytes };
  return { ...module, default: module };
});
