// The module "node:crypto": what the global `crypto` can do, under Node's names.
"use strict";

(function ({ native, lacks, need }) {
  const web = need("web");
  const { Buffer } = need("buffer");
  const { crypto, hash_of } = need("crypto");

  /** `finish` gets the name of the hash and all bytes. */
  function hasher(algorithm, finish) {
    const hash = finish === web.digest && /^md5$/i.test(algorithm) ? "MD5" : hash_of(String(algorithm).replace(/^sha-?/i, "SHA-"));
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

  function randomInt(...bounds) {
    const [min, max] = bounds.length === 1 ? [0, ...bounds] : bounds;
    if (!(min < max) || bounds.length > 2) throw new RangeError("randomInt() needs a maximum above its minimum, and takes no callback");
    // With so many bits, the remainder has no bias that could be measured.
    return min + Number(BigInt(`0x${randomBytes(24).toString("hex")}`) % BigInt(max - min));
  }

  function timingSafeEqual(...both) {
    const [one, other] = both.map((value) => need("encoding").bytes_of("what timingSafeEqual() compares", value));
    if (one.length !== other.length) throw new RangeError("Input buffers must have the same byte length");
    return one.reduce((differs, byte, at) => differs | (byte ^ other[at]), 0) === 0;
  }

  function randomFillSync(array, offset = 0, size) {
    const width = array.BYTES_PER_ELEMENT ?? 1;
    crypto.getRandomValues(need("encoding").bytes_of("the array", array).subarray(offset * width, size === undefined ? undefined : (offset + size) * width));
    return array;
  }

  const WAY = "start openssl with run()";

  function X509Certificate(data) {
    Object.assign(this, need("certificates").members_of(data));
    lacks(this, "X509Certificate", ["checkEmail", "checkIP", "checkIssued", "infoAccess", "keyUsage", "publicKey", "toLegacyObject", "verify"], WAY);
  }

  const createHash = (algorithm) => hasher(algorithm, web.digest);
  const hash = (algorithm, data, encoding = "hex") => createHash(algorithm).update(data).digest(encoding);
  const module = { ...crypto, webcrypto: crypto, createHash, createHmac, hash, randomBytes, randomFillSync, randomInt, timingSafeEqual, X509Certificate };
  lacks(module, "crypto", ["createCipheriv", "createDecipheriv", "pbkdf2", "pbkdf2Sync", "scrypt", "scryptSync"], WAY);
  lacks(module, "crypto", ["createPrivateKey", "createPublicKey", "createSign", "createVerify", "generateKeyPairSync", "sign", "verify"], WAY);
  return module;
});
