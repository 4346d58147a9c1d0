// The modules of Node that a script can import. modules.rs has the same names.
"use strict";

(function ({ need }) {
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

  /** Each other module is a file. */
  const MODULES = {
    "assert/strict": () => need("node_assert").strict,
    buffer: () => ({ ...need("buffer"), ...globals("Blob", "File", "atob", "btoa") }),
    "path/posix": () => need("node_path"),
    perf_hooks: () => globals("performance"),
    process: () => need("process").process,
    timers: () => globals("setTimeout", "setInterval", "setImmediate", "clearTimeout", "clearInterval", "clearImmediate"),
    "timers/promises": () => ({ setTimeout: sleep, setInterval: ticks, setImmediate: (value, options) => sleep(0, value, options), scheduler: { wait: (ms, options) => sleep(ms, undefined, options) } }),
    url: () => need("url"),
  };

  function exports_of(name) {
    const module = MODULES[name]?.() ?? need(`node_${name}`);
    return { ...module, default: module };
  }

  return { abortable, exports_of, sleep };
});
