// Lets a secret be part of a text. A script never has the secret's value, so the text gets a mark, which
// becomes a reference to the secret where such texts are allowed. secrets.rs refuses all other marks.
"use strict";

(function ({ native, not_in_client }) {
  // A change of case or a cut damages the mark, but leaves enough to recognize it.
  const WORD = native.expect_marks();
  const [OPEN, CLOSE] = ["\uFDD0", "\uFDD1"];
  const MARKS = new RegExp(`${OPEN}${WORD}(\\d+)(J*)${CLOSE}`, "g");
  const IN_URLS = new RegExp(`${MARKS.source}|${encodeURI(OPEN)}${WORD}(\\d+)(J*)${encodeURI(CLOSE)}`, "g");
  /** The secrets, by the number in their marks. The number is random, so that no text from outside can name a secret. */
  const marked = new Map();

  /** Returns a secret's mark. `is_whole`: the mark stands for the whole object, as in JSON.stringify(). */
  function mark(name, is_whole) {
    not_in_client("secret()");
    let id = [...marked].find(([, known]) => known.name === name && known.is_whole === is_whole)?.[0];
    if (id === undefined) marked.set((id = String(Math.floor(Math.random() * 2 ** 53))), { name, is_whole });
    return OPEN + WORD + id + CLOSE;
  }

  // A mark has a J for each JSON string around it, so that the value is escaped as often.
  const into_json = (json) => json?.replace(MARKS, `${OPEN}${WORD}$1$2J${CLOSE}`);
  const out_of_json = (text) => String(text).replace(MARKS, (_, id, depth) => OPEN + WORD + id + depth.slice(1) + CLOSE);

  /** Makes methods of strings refuse a text with a secret, because they would work on the mark. `is_right` names the exceptions. */
  function guard(names, is_right, length_max = Infinity) {
    for (const name of names) {
      const method = String.prototype[name];
      String.prototype[name] = function (...args) {
        const result = method.apply(this, args);
        if (typeof this !== "string" || this.length > length_max || !this.includes(WORD)) return result;
        if (native.is_called_by_prelude() || is_right(this, ...args)) return result;
        throw new TypeError(`${name}() cannot work on a text with a secret, because a script never has its value; put the secret in last, or store the changed value as another secret`);
      };
    }
  }

  /** Whether the pattern is a secret, or something like {{host}} that the text around the secrets has. */
  function fills_template(text, pattern) {
    if (pattern instanceof RegExp) return false;
    const wanted = String(pattern);
    return wanted.includes(WORD) || (wanted.length >= 3 && text.replace(IN_URLS, OPEN).includes(wanted) && !text.match(IN_URLS)?.some((found) => found.includes(wanted)));
  }

  guard(["match", "matchAll", "normalize", "padEnd", "padStart", "split"], () => false);
  guard(["replace", "replaceAll"], fills_template);
  guard(["trim", "trimEnd", "trimStart"], (text) => !text.startsWith(OPEN) && !text.endsWith(CLOSE));
  // Skip long texts: a parser slices them so often that searching each time would be too slow.
  guard(["slice", "substr", "substring"], () => false, 4096);

  /** Splits a text into texts and secrets. `in_url`: a secret may be percent-encoded. */
  function parts_of(what, text, in_url) {
    const parts = [];
    let from = 0;
    for (const found of text.matchAll(in_url ? IN_URLS : MARKS)) {
      const known = marked.get(found[1] ?? found[3]);
      if (known === undefined) continue;
      const part = { secret: known.name };
      if (found[2] || found[4]) part.json = (found[2] ?? found[4]).length;
      if (found[3] !== undefined) part.url = true;
      parts.push(text.slice(from, found.index), part);
      from = found.index + found[0].length;
    }
    parts.push(text.slice(from));
    if (parts.some((part) => typeof part === "string" && native.has_mark(part)))
      throw new TypeError(`${what} has a secret that was cut, encoded or otherwise changed; a script never has its value, so store the changed value as another secret`);
    return parts.filter((part) => part !== "");
  }

  /** The secret that has gone through JSON.stringify() and JSON.parse(), if the text is one. */
  function whole(text) {
    const known = marked.get(text.slice(OPEN.length + WORD.length, -CLOSE.length));
    return known?.is_whole && text === mark(known.name, true) ? { secret: known.name } : undefined;
  }

  /** Lets `change` work on a URL without percent-encoding the marks in it. */
  function shielded(text, change) {
    const back = (part) => part.replace(new RegExp(`~${WORD}(\\d+J*)~`, "g"), `${OPEN}${WORD}$1${CLOSE}`);
    return change(text.map((part) => part?.replace(MARKS, `~${WORD}$1$2~`)))?.map(back);
  }

  const unreadable = () => {
    throw new TypeError("a script cannot read the bytes of a secret: only crypto.subtle.importKey() and the body of fetch() take them");
  };

  /** What TextEncoder makes of a text with a secret. */
  class SecretBytes {
    #text;
    constructor(text) {
      this.#text = text;
    }
    static text_of = (value) => (value instanceof SecretBytes ? value.#text : undefined);
  }
  for (const name of ["length", "byteLength", "buffer", Symbol.iterator, Symbol.toPrimitive, "toJSON"]) Object.defineProperty(SecretBytes.prototype, name, { get: unreadable });

  return { mark, into_json, out_of_json, parts_of, whole, shielded, SecretBytes };
});
