// The modules of Node that a script can import. modules.rs has the same names.
"use strict";

(function ({ native, need }) {
  const globals = (...names) => Object.fromEntries(names.map((name) => [name, globalThis[name]]));

  /** A promise that `signal` can reject. `begin` gets its two functions, and returns one that cleans up. */
  async function abortable(signal, begin) {
    const { promise, resolve, reject } = Promise.withResolvers();
    const abort = () => reject(Object.assign(new Error("The operation was aborted", { cause: signal.reason }), { name: "AbortError", code: "ABORT_ERR" }));
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    const clean_up = begin(resolve, reject);
    try {
      return await promise;
    } finally {
      signal?.removeEventListener("abort", abort);
      clean_up();
    }
  }

  function sleep(ms, value, { signal, ref = true } = {}) {
    return abortable(signal, (resolve) => {
      const timer = setTimeout(resolve, ms, value);
      if (!ref) timer.unref();
      return () => clearTimeout(timer);
    });
  }

  async function* ticks(ms, value, options) {
    for (;;) yield await sleep(ms, value, options);
  }

  /** One label of a host name, with the algorithm and the numbers of RFC 3492. */
  function punycode(label) {
    const DIGITS = "abcdefghijklmnopqrstuvwxyz0123456789";
    const codes = Array.from(label, (letter) => letter.codePointAt(0));
    const plain = label.replace(/[\x80-\uFFFF]/g, "");
    if (plain === label) return label;
    let [text, done, next, delta, bias] = [plain && `${plain}-`, plain.length, 128, 0, 72];
    for (; done < codes.length; delta++, next++) {
      const least = Math.min(...codes.filter((code) => code >= next));
      delta += (least - next) * (done + 1);
      next = least;
      for (const code of codes) {
        if (code < next) delta++;
        if (code !== next) continue;
        let rest = delta;
        for (let place = 36; ; place += 36) {
          const threshold = Math.min(Math.max(place - bias, 1), 26);
          if (rest < threshold) break;
          text += DIGITS[threshold + ((rest - threshold) % (36 - threshold))];
          rest = Math.floor((rest - threshold) / (36 - threshold));
        }
        text += DIGITS[rest];
        delta = Math.floor(delta / (done === plain.length ? 700 : 2));
        done++;
        delta += Math.floor(delta / done);
        for (bias = 0; delta > 455; bias += 36) delta = Math.floor(delta / 35);
        bias += Math.floor((36 * delta) / (delta + 38));
        delta = 0;
      }
    }
    return `xn--${text}`;
  }

  function domainToASCII(domain) {
    if (native.has_mark(String(domain))) throw new TypeError("domainToASCII() cannot convert a secret, because a script never has its value");
    // Letter by letter, so that a last Σ becomes σ.
    const lower = Array.from(String(domain).normalize("NFKC"), (letter) => letter.toLowerCase()).join("");
    const host = lower.replace(/\xAD|\u200B|\uFE0F|\uFEFF|[/?#].*/g, "").split(/[.。]/).map(punycode).join(".");
    return host.includes("@") ? "" : (need("url").URL.parse(`http://${host}:80`)?.hostname ?? "");
  }

  function fileURLToPath(url) {
    const { protocol, host, pathname } = new URL(url);
    if (protocol !== "file:" || host !== "" || /%2f/i.test(pathname)) throw new TypeError("The URL must begin with file:/// and have no encoded slash");
    return decodeURIComponent(pathname);
  }

  function pathToFileURL(path) {
    const { join, resolve } = need("node_path");
    const absolute = path.endsWith("/") ? join("/", path) : resolve(path);
    return new URL(`file://${encodeURI(absolute).replace(/[?#]/g, encodeURIComponent)}`);
  }

  /** Any other module NAME is in node_NAME.js. */
  const MODULES = {
    "assert/strict": () => need("node_assert").strict,
    buffer: () => ({ ...need("buffer"), ...globals("Blob", "File", "atob", "btoa") }),
    "path/posix": () => need("node_path"),
    perf_hooks: () => globals("performance"),
    process: () => need("process").process,
    timers: () => globals("setTimeout", "setInterval", "setImmediate", "clearTimeout", "clearInterval", "clearImmediate"),
    "timers/promises": () => ({ setTimeout: sleep, setInterval: ticks, setImmediate: (value, options) => sleep(0, value, options), scheduler: { wait: (ms, options) => sleep(ms, undefined, options) } }),
    url: () => ({ ...need("url"), domainToASCII, fileURLToPath, pathToFileURL }),
  };

  function exports_of(name) {
    const module = MODULES[name]?.() ?? need(`node_${name}`);
    return { ...module, default: module };
  }

  return { abortable, exports_of, sleep };
});
