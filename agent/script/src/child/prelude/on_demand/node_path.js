// The module "node:path". A script has no working folder, so `/` takes its place.
"use strict";

(function ({ native }) {
  const isAbsolute = (path) => path.startsWith("/");

  function segments(path) {
    const kept = [];
    for (const segment of path.split("/")) {
      if (segment === "" || segment === ".") continue;
      if (segment === ".." && (isAbsolute(path) || (kept.length > 0 && kept.at(-1) !== ".."))) kept.pop();
      else kept.push(segment);
    }
    return kept;
  }

  function normalize(path) {
    const normal = (isAbsolute(path) ? "/" : "") + segments(path).join("/") || ".";
    return path.endsWith("/") && normal !== "/" ? `${normal}/` : normal;
  }

  function join(...paths) {
    if (paths.some((path) => typeof path !== "string")) throw new TypeError('The "path" argument must be of type string');
    return normalize(paths.filter((path) => path !== "").join("/"));
  }

  const resolve = (...paths) => join("/", ...paths.slice(Math.max(paths.findLastIndex(isAbsolute), 0)), ".");

  function relative(from, to) {
    const [up, down] = [segments(resolve(from)), segments(resolve(to))];
    let shared = 0;
    while (shared < up.length && up[shared] === down[shared]) shared++;
    return [...up.slice(shared).fill(".."), ...down.slice(shared)].join("/");
  }

  function parse(path) {
    if (native.has_mark(path)) throw new TypeError("a script cannot take apart a path with a secret, because it never has its value");
    const root = isAbsolute(path) ? "/" : "";
    const folders = path.replace(/\/+$/, "").split("/");
    const base = folders.pop();
    const dot = base.lastIndexOf(".");
    const end = dot > 0 && base !== ".." ? dot : base.length;
    return { root, dir: folders.join("/") || root, base, ext: base.slice(end), name: base.slice(0, end) };
  }

  function format({ root = "", dir, base, name = "", ext = "" }) {
    return (dir && dir !== root ? `${dir}/` : root) + (base || name + ext.replace(/^(?=[^.])/, "."));
  }

  function basename(path, suffix) {
    const { base } = parse(path);
    return suffix && base !== suffix && base.endsWith(suffix) ? base.slice(0, -suffix.length) : base;
  }

  const dirname = (path) => parse(path).dir || ".";
  const extname = (path) => parse(path).ext;
  const posix = { sep: "/", delimiter: ":", basename, dirname, extname, format, isAbsolute, join, normalize, parse, relative, resolve };
  return Object.assign(posix, { posix });
});
