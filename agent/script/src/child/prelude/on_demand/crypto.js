// The global `crypto`: random values, digests and HMAC.
"use strict";

(function ({ native, inner, is_secret, lacks, loaded, need }) {
  const web = need("web");
  const { bytes_of } = need("encoding");
  const refusal = (message, name) => new (need("abort").DOMException)(message, name);
  const name_of = (algorithm) => String(algorithm?.name ?? algorithm).toUpperCase();
  const BLOCK_BYTES = { "SHA-1": 64, "SHA-256": 64, "SHA-384": 128, "SHA-512": 128 };

  function hash_of(algorithm) {
    if (!Object.hasOwn(BLOCK_BYTES, name_of(algorithm))) throw refusal(`Unrecognized algorithm name: Disco has ${Object.keys(BLOCK_BYTES).join(", ")}`, "NotSupportedError");
    return name_of(algorithm);
  }

  function only_hmac(algorithm, format = "raw") {
    if (name_of(algorithm) !== "HMAC" || format !== "raw") throw refusal('Disco has only keys for HMAC, in the format "raw"', "NotSupportedError");
  }

  let material_of;

  class CryptoKey {
    /** Bytes, or a list of texts and secrets. */
    #material;
    constructor(material, algorithm, extractable, usages, made) {
      if (made !== inner) throw new TypeError("use `await crypto.subtle.importKey(…)`");
      this.#material = material;
      Object.assign(this, { type: "secret", extractable, algorithm: { name: "HMAC", hash: { name: hash_of(algorithm.hash) } }, usages: [...usages] });
    }
    static {
      material_of = (key) => key.#material;
    }
  }

  async function hmac(usage, algorithm, key, data) {
    only_hmac(algorithm);
    if (!(key instanceof CryptoKey)) throw new TypeError(`${usage}() needs a key from crypto.subtle.importKey()`);
    if (!key.usages.includes(usage)) throw refusal(`Unable to use this key to ${usage}`, "InvalidAccessError");
    const [hash, material, bytes] = [key.algorithm.hash.name, material_of(key), bytes_of("the data of an HMAC", data)];
    if (!Array.isArray(material)) return web.hmac(hash, material, bytes);
    const failure = new Error();
    try {
      return web.from_base64(await native.sign(JSON.stringify({ hash, key: material, data: web.to_base64(bytes) })));
    } catch (reason) {
      failure.message = String(reason);
      throw failure;
    }
  }

  const subtle = {
    async digest(algorithm, data) {
      return web.digest(hash_of(algorithm), bytes_of("the data of a digest", data)).buffer;
    },
    async importKey(format, data, algorithm, extractable, usages) {
      only_hmac(algorithm, format);
      const secret = is_secret(data) ? data : loaded.secrets?.SecretBytes.text_of(data);
      const material = secret === undefined ? bytes_of("the key", data).slice() : need("fetch").parts_of("the key", secret, false);
      return new CryptoKey(material, algorithm, extractable, usages, inner);
    },
    async generateKey(algorithm, extractable, usages) {
      only_hmac(algorithm);
      return new CryptoKey(web.random(algorithm.length / 8 || BLOCK_BYTES[hash_of(algorithm.hash)]), algorithm, extractable, usages, inner);
    },
    async exportKey(format, key) {
      only_hmac(key.algorithm, format);
      if (!key.extractable || Array.isArray(material_of(key))) throw refusal("key is not extractable", "InvalidAccessError");
      return material_of(key).slice().buffer;
    },
    async sign(algorithm, key, data) {
      return (await hmac("sign", algorithm, key, data)).buffer;
    },
    async verify(algorithm, key, signature, data) {
      const [given, right] = [bytes_of("the signature", signature), await hmac("verify", algorithm, key, data)];
      return given.length === right.length && right.reduce((differs, byte, at) => differs | (byte ^ given[at]), 0) === 0;
    },
  };
  lacks(subtle, "crypto.subtle", ["decrypt", "deriveBits", "deriveKey", "encrypt"], "start openssl with run()");

  const crypto = {
    subtle,
    getRandomValues(array) {
      if (!/Int|Uint/.test(array?.[Symbol.toStringTag])) throw refusal("The data argument must be an integer-type TypedArray", "TypeMismatchError");
      if (array.byteLength > 65536) throw refusal("The requested length exceeds 65,536 bytes", "QuotaExceededError");
      bytes_of("the array", array).set(web.random(array.byteLength));
      return array;
    },
    randomUUID() {
      const bytes = web.random(16);
      // Version 4 of RFC 9562.
      [bytes[6], bytes[8]] = [(bytes[6] & 0x0f) | 0x40, (bytes[8] & 0x3f) | 0x80];
      return Array.from(bytes, (byte, at) => ([4, 6, 8, 10].includes(at) ? "-" : "") + byte.toString(16).padStart(2, "0")).join("");
    },
  };

  return { crypto, CryptoKey, hash_of };
});
