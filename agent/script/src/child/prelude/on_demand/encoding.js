// Between texts and bytes: `TextEncoder`, `TextDecoder`, `atob` and `btoa`.
"use strict";

(function ({ native, is_secret, loaded, need }) {
  const web = need("web");
  const invalid = (message) => new (need("abort").DOMException)(message, "InvalidCharacterError");

  function bytes_of(what, value) {
    if (value instanceof ArrayBuffer) return new Uint8Array(value);
    if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
    if (loaded.secrets?.SecretBytes.text_of(value) !== undefined) throw new TypeError(`${what} cannot have a secret`);
    throw new TypeError(`${what} must be an ArrayBuffer or a typed array, like new TextEncoder().encode(text)`);
  }

  function from_units(units) {
    let text = "";
    for (let at = 0; at < units.length; at += 1024) text += String.fromCharCode(...units.subarray(at, at + 1024));
    return text;
  }

  class TextEncoder {
    get encoding() {
      return "utf-8";
    }
    encode(given = "") {
      const text = String(given);
      return native.has_mark(text) ? new loaded.secrets.SecretBytes(text) : web.encode(text);
    }
    encodeInto(text, target) {
      const all = web.encode(text);
      let written = Math.min(all.length, target.length);
      while (written < all.length && all[written] >> 6 === 2) written--;
      target.set(all.subarray(0, written));
      return { read: web.decode(all.subarray(0, written), false).length, written };
    }
  }

  /** How many bytes at the end begin a character that is not complete. */
  function unfinished(bytes) {
    for (let count = 1; count <= Math.min(3, bytes.length); count++) {
      const byte = bytes[bytes.length - count];
      if (byte >> 6 !== 2) return count < Math.clz32(~byte << 24) ? count : 0;
    }
    return 0;
  }

  /** The characters for the bytes 0x80 to 0x9F. Any other byte equals its code point. */
  const WINDOWS_1252 = "€\x81‚ƒ„…†‡ˆ‰Š‹Œ\x8DŽ\x8F\x90‘’“”•–—˜™š›œ\x9DžŸ";
  const from_windows_1252 = (bytes) => from_units(bytes).replace(/[\x80-\x9F]/g, (sign) => WINDOWS_1252[sign.charCodeAt(0) - 0x80]);

  /** `high` is the place of the high byte in a pair. */
  function utf_16(labels, high) {
    function unfinished(bytes) {
      const odd = bytes.length % 2;
      const ends_with_lead = (bytes[bytes.length - odd - 2 + high] & 0xfc) === 0xd8;
      return ends_with_lead ? odd + 2 : odd;
    }
    function decode(bytes, fatal) {
      const rest = unfinished(bytes);
      const text = from_units(new Uint16Array((bytes.length - rest) / 2).map((_, at) => bytes[2 * at + high] * 256 + bytes[2 * at + 1 - high]));
      if (fatal && (rest > 0 || !text.isWellFormed())) throw new TypeError("The encoded data is not valid UTF-16");
      return text.toWellFormed() + (rest > 0 ? "\uFFFD" : "");
    }
    return { labels, unfinished, decode };
  }

  const ENCODINGS = {
    "utf-8": { labels: /^(unicode-1-1-)?utf-?8$/i, unfinished, decode: web.decode },
    "utf-16le": utf_16(/^(utf-16(le)?|ucs-2|unicode)$/i, 1),
    "utf-16be": utf_16(/^utf-16be$/i, 0),
    "windows-1252": { labels: /^(windows-1252|cp1252|latin1|l1|iso[-_]?8859-1|(us-)?ascii)$/i, unfinished: () => 0, decode: from_windows_1252 },
  };

  class TextDecoder {
    #rest = new Uint8Array();
    #has_begun = false;
    constructor(label = "utf-8", { fatal = false, ignoreBOM = false } = {}) {
      const encoding = Object.keys(ENCODINGS).find((name) => ENCODINGS[name].labels.test(String(label).trim()));
      if (encoding === undefined) throw new RangeError(`The "${label}" encoding is not supported: Disco decodes only UTF-8, UTF-16 and windows-1252 (latin1, ascii)`);
      Object.assign(this, { encoding, fatal, ignoreBOM });
    }
    decode(given = new Uint8Array(), { stream = false } = {}) {
      const fresh = bytes_of("what decode() gets", given);
      const bytes = new Uint8Array(this.#rest.length + fresh.length);
      bytes.set(this.#rest);
      bytes.set(fresh, this.#rest.length);
      const end = bytes.length - (stream ? ENCODINGS[this.encoding].unfinished(bytes) : 0);
      this.#rest = bytes.slice(end);
      const text = ENCODINGS[this.encoding].decode(bytes.subarray(0, end), this.fatal);
      const has_bom = !this.#has_begun && !this.ignoreBOM && text.startsWith("\uFEFF");
      this.#has_begun = stream && (this.#has_begun || text !== "");
      return has_bom ? text.slice(1) : text;
    }
  }

  function refuse_secret(what, value) {
    const way = "for basic authentication, write fetch(`https://user:${password}@host/`)";
    if (typeof value === "string" ? native.has_mark(value) : !ArrayBuffer.isView(value) && is_secret(value))
      throw new TypeError(`${what} cannot encode a secret, because a script never has its value; ${way}`);
  }

  function btoa(given) {
    const text = String(given);
    refuse_secret("btoa()", text);
    if (/[\u0100-\uFFFF]/.test(text)) throw invalid("Invalid character");
    return web.to_base64(new Uint8Array(text.length).map((_, at) => text.charCodeAt(at)));
  }

  function atob(given) {
    const text = String(given).replace(/[\t\n\f\r ]/g, "");
    const bytes = web.from_base64(text.length % 4 === 0 ? text.replace(/==?$/, "") : text);
    if (bytes === undefined) throw invalid("The string to be decoded is not correctly encoded.");
    return from_units(bytes);
  }

  return { TextEncoder, TextDecoder, atob, btoa, bytes_of, from_units, refuse_secret };
});
