// `URL` and `URLSearchParams`. The crate `url` parses and changes URLs.
"use strict";

(function ({ native, loaded, need }) {
  const web = need("web");
  /** In the order in which web.rs returns them. */
  const FIELDS = ["href", "origin", "protocol", "username", "password", "host", "hostname", "port", "pathname", "search", "hash"];
  const call = (native, ...texts) => (loaded.secrets ? loaded.secrets.shielded(texts, (all) => native(...all)) : native(...texts));
  const parse = (url, base) => call(web.parse_url, String(url), base === undefined ? base : String(base));
  const text = (value) => String(value).toWellFormed();
  const encode = (part) => encodeURIComponent(part).replace(/[!'()~]/g, (sign) => `%${sign.charCodeAt(0).toString(16).toUpperCase()}`).replaceAll("%20", "+");
  let follow;

  class URLSearchParams {
    #pairs = [];
    #changed;
    constructor(given = "") {
      if (typeof given !== "object" || given === null) this.#read(String(given));
      else
        for (const pair of given[Symbol.iterator] ? given : Object.entries(given)) {
          if (pair.length !== 2) throw new TypeError("each parameter must be a pair of a name and a value");
          this.#pairs.push([text(pair[0]), text(pair[1])]);
        }
    }
    static {
      follow = (params, search, changed) => {
        params.#read(search);
        params.#changed = changed;
        return params;
      };
    }
    #read(search) {
      this.#pairs = web.parse_query(search.replace(/^\?/, ""));
    }
    #write(pairs) {
      this.#pairs = pairs;
      this.#changed?.(this.toString());
    }
    get size() {
      return this.#pairs.length;
    }
    append(name, value) {
      this.#write([...this.#pairs, [text(name), text(value)]]);
    }
    delete(name, value) {
      this.#write(this.#pairs.filter((pair) => pair[0] !== text(name) || (value !== undefined && pair[1] !== text(value))));
    }
    get(name) {
      return this.getAll(name)[0] ?? null;
    }
    getAll(name) {
      return this.#pairs.filter((pair) => pair[0] === text(name)).map((pair) => pair[1]);
    }
    has(name, value) {
      return this.getAll(name).some((known) => value === undefined || known === text(value));
    }
    set(name, value) {
      const first = this.#pairs.findIndex((pair) => pair[0] === text(name));
      const others = this.#pairs.filter((pair) => pair[0] !== text(name));
      this.#write(others.toSpliced(first < 0 ? others.length : first, 0, [text(name), text(value)]));
    }
    sort() {
      this.#write(this.#pairs.toSorted(([a], [b]) => (a < b ? -1 : Number(a > b))));
    }
    entries() {
      return this.#pairs.map((pair) => [...pair]).values();
    }
    keys() {
      return this.#pairs.map((pair) => pair[0]).values();
    }
    values() {
      return this.#pairs.map((pair) => pair[1]).values();
    }
    forEach(body, self) {
      for (const [name, value] of this) body.call(self, value, name, this);
    }
    [Symbol.iterator]() {
      return this.entries();
    }
    toString() {
      return this.#pairs.map((pair) => pair.map(encode).join("=")).join("&");
    }
    get [Symbol.toStringTag]() {
      return "URLSearchParams";
    }
  }

  class URL {
    #fields;
    #params;
    constructor(url, base) {
      this.#fields = parse(url, base);
      if (this.#fields === undefined && native.has_mark(`${url}${base}`))
        throw new TypeError("Invalid URL: a script cannot take apart a secret that is a URL; join it as a text, like fetch(`${url}?wait=true`)");
      if (this.#fields === undefined) throw Object.assign(new TypeError("Invalid URL"), { code: "ERR_INVALID_URL", input: String(url) });
    }
    static {
      for (const [at, field] of FIELDS.entries()) {
        const get = function () {
          return this.#fields[at];
        };
        const set = function (value) {
          if (field === "href") this.#fields = new URL(value).#fields;
          else this.#change(field, value);
          if (this.#params) this.#follow();
        };
        Object.defineProperty(this.prototype, field, { get, set: field === "origin" ? undefined : set, enumerable: true, configurable: true });
      }
    }
    static canParse(url, base) {
      return parse(url, base) !== undefined;
    }
    static parse(url, base) {
      return URL.canParse(url, base) ? new URL(url, base) : null;
    }
    #change(field, value) {
      // A login is percent-encoded, so the mark of a secret in it must be too.
      const is_login = field === "username" || field === "password";
      const change = (href, shielded) => web.change_url(href, field, is_login ? String(value) : shielded);
      this.#fields = call(change, this.href, String(value));
    }
    #follow() {
      return follow((this.#params ??= new URLSearchParams()), this.search, (search) => this.#change("search", search));
    }
    get searchParams() {
      return this.#params ?? this.#follow();
    }
    toString() {
      return this.href;
    }
    toJSON() {
      return this.href;
    }
    get [Symbol.toStringTag]() {
      return "URL";
    }
  }

  return { URL, URLSearchParams };
});
