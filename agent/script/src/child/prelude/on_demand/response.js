// The class `Response`. A body is whole in memory, so it can be read more than once.
"use strict";

(function ({ loaded, need }) {
  let content_of;

  class Body {
    #content;
    #headers;
    #is_used = false;
    constructor(given, headers) {
      const blob = loaded.forms?.unpacked(given);
      const content = blob ? blob.content : given;
      const is_bytes = content instanceof ArrayBuffer || ArrayBuffer.isView(content);
      this.#content = is_bytes ? need("encoding").bytes_of("the body", content).slice() : content === undefined || content === null ? null : String(content);
      this.#headers = headers;
      if (typeof headers === "function") return;
      this.#headers = new (need("headers").Headers)(headers);
      const of_text = loaded.url && content instanceof loaded.url.URLSearchParams ? "application/x-www-form-urlencoded" : "text/plain";
      const type = blob?.type ?? (typeof this.#content === "string" ? `${of_text};charset=UTF-8` : "");
      if (type && !this.#headers.has("content-type")) this.#headers.set("content-type", type);
    }
    static {
      content_of = (body) => body.#content;
    }
    get headers() {
      // Most scripts read no header of a response, and then need not load that class.
      if (typeof this.#headers === "function") this.#headers = this.#headers();
      return this.#headers;
    }
    get bodyUsed() {
      return this.#is_used;
    }
    /** The part of a ReadableStream that reads or drops a body. */
    get body() {
      if (this.#content === null) return null;
      const cancel = async () => void (this.#is_used = true);
      const read = async () => (this.#is_used ? { done: true, value: undefined } : { done: false, value: await this.bytes() });
      return { cancel, getReader: () => ({ read, cancel, releaseLock() {} }), [Symbol.asyncIterator]: () => ({ next: read }) };
    }
    #take() {
      this.#is_used = this.#content !== null;
      return this.#content ?? "";
    }
    async text() {
      const content = this.#take();
      const text = typeof content === "string" ? content : need("web").decode(content, false);
      return text.startsWith("\uFEFF") ? text.slice(1) : text;
    }
    async json() {
      return JSON.parse(await this.text());
    }
    async bytes() {
      const content = this.#take();
      return typeof content === "string" ? need("web").encode(content) : content.slice();
    }
    async blob() {
      return new (need("forms").Blob)([this.#take()], { type: this.headers.get("content-type") ?? "" });
    }
    async arrayBuffer() {
      return (await this.bytes()).buffer;
    }
  }

  let received;

  class Response extends Body {
    constructor(body, { status = 200, statusText = "", headers } = {}) {
      if (!(status >= 200 && status <= 599)) throw new RangeError(`a status must be from 200 to 599, not ${status}`);
      super(body, headers);
      this.#describe({ status, statusText, url: "", redirected: false });
    }
    static {
      received = ({ body, bytes, headers, ...about }) => {
        const response = new Response(bytes === undefined ? body : need("web").from_base64(bytes), { headers: () => new (need("headers").Headers)(headers) });
        // Released scripts may write `const { json } = await fetch(…)`.
        for (const name of ["text", "json"]) Object.defineProperty(response, name, { value: response[name].bind(response), writable: true });
        return response.#describe(about);
      };
    }
    static json(value, options = {}) {
      const headers = new (need("headers").Headers)(options.headers);
      if (!headers.has("content-type")) headers.set("content-type", "application/json");
      return new Response(JSON.stringify(value), { ...options, headers });
    }
    /** These are fields, so that `console` and `disco eval` show them. */
    #describe({ status, statusText, url, redirected }) {
      return Object.assign(this, { status, ok: status >= 200 && status < 300, statusText, url, redirected });
    }
    clone() {
      return new Response(content_of(this), { headers: () => new (need("headers").Headers)(this.headers) }).#describe(this);
    }
    get [Symbol.toStringTag]() {
      return "Response";
    }
  }

  return { Body, Response, content_of, received };
});
