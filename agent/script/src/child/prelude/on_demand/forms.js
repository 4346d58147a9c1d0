// `Blob`, `File` and `FormData`, and the bodies that they make.
"use strict";

(function ({ need }) {
  const { Buffer } = need("buffer");
  const is_bytes = (value) => value instanceof ArrayBuffer || ArrayBuffer.isView(value);
  let content_of;

  class Blob {
    /** It stays a text if all parts are, because only a text can have secrets. */
    #content;
    constructor(given = [], { type = "" } = {}) {
      const parts = Array.from(given, (part) => {
        if (part instanceof Blob) return part.#content;
        return is_bytes(part) ? need("encoding").bytes_of("a part", part) : String(part);
      });
      const is_text = parts.every((part) => typeof part === "string");
      if (!is_text) for (const part of parts) need("encoding").refuse_secret("a body with binary parts", part);
      this.#content = is_text ? parts.join("") : Buffer.concat(parts.map((part) => Buffer.from(part)));
      this.type = type.toLowerCase();
    }
    static {
      content_of = (blob) => blob.#content;
    }
    get size() {
      return Buffer.byteLength(this.#content);
    }
    async text() {
      return this.#content.toString();
    }
    async arrayBuffer() {
      return Buffer.from(this.#content).buffer;
    }
    get [Symbol.toStringTag]() {
      return "Blob";
    }
  }

  class File extends Blob {
    constructor(parts, name, options) {
      super(parts, options);
      this.name = String(name);
    }
  }

  const entry = (name, value, file) => [String(name), value instanceof Blob ? new File([value], file ?? value.name ?? "blob", value) : String(value)];

  class FormData {
    #entries = [];
    append(name, value, file) {
      this.#entries.push(entry(name, value, file));
    }
    set(name, value, file) {
      const first = this.#entries.findIndex(([known]) => known === String(name));
      this.delete(name);
      this.#entries.splice(first < 0 ? this.#entries.length : first, 0, entry(name, value, file));
    }
    delete(name) {
      this.#entries = this.#entries.filter(([known]) => known !== String(name));
    }
    get(name) {
      return this.getAll(name)[0] ?? null;
    }
    getAll(name) {
      return this.#entries.filter(([known]) => known === String(name)).map(([, value]) => value);
    }
    has(name) {
      return this.get(name) !== null;
    }
    entries() {
      return this.#entries.values();
    }
    [Symbol.iterator]() {
      return this.entries();
    }
    get [Symbol.toStringTag]() {
      return "FormData";
    }
  }

  function multipart(form) {
    const boundary = `----formdata-${Buffer.from(need("web").random(16)).toString("hex")}`;
    const quoted = (name) => `"${name.replace(/["\r\n]/g, (sign) => encodeURIComponent(sign))}"`;
    const parts = [...form].flatMap(([name, value]) => {
      const head = `--${boundary}\r\nContent-Disposition: form-data; name=${quoted(name)}`;
      if (typeof value === "string") return `${head}\r\n\r\n${value.replace(/\r?\n|\r/g, "\r\n")}\r\n`;
      return [`${head}; filename=${quoted(value.name)}\r\nContent-Type: ${value.type || "application/octet-stream"}\r\n\r\n`, value, "\r\n"];
    });
    return new Blob([...parts, `--${boundary}--\r\n`], { type: `multipart/form-data; boundary=${boundary}` });
  }

  /** The content and the type of a body that is one of these classes. */
  function unpacked(body) {
    const blob = body instanceof FormData ? multipart(body) : body;
    return blob instanceof Blob ? { content: content_of(blob), type: blob.type } : undefined;
  }

  return { Blob, File, FormData, unpacked };
});
