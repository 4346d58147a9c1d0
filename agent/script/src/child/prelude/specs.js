// Makes the specs of services from stacks and options.
"use strict";

(function ({ native, integer, is_generated, is_object, known, loaded, need, recorded, show, text }) {
  class Secret {
    toString() {
      return need("secrets").mark(this.secret, false);
    }
    toJSON() {
      return need("secrets").mark(this.secret, true);
    }
  }

  // Wrap these now, not in secrets.js: the first secret may load that file in the middle of a call.
  const { stringify, parse } = JSON;
  JSON.stringify = (value, replacer, space) => {
    const json = stringify(value, replacer, space);
    return loaded.secrets ? loaded.secrets.into_json(json) : json;
  };
  JSON.parse = (json, reviver) => {
    const plain = loaded.secrets ? loaded.secrets.out_of_json(json) : json;
    return reviver === undefined ? native.parse_json(plain) : parse(plain, reviver);
  };

  /** Names a secret of the project. Scripts never see its value. */
  function secret(name, options, list) {
    text("secret()'s name", name);
    const what = `secret(${show(name)})`;
    // Earlier releases ignored extra arguments, and `names.map(secret)` passes two.
    if (is_object(options)) generate(what, name, known(what, options, ["generate"]).generate);
    else if (options !== undefined && list === undefined && native.mode() === "recording") recorded.warnings.push(`${what} ignores ${show(options)}: its options look like { generate: 32 }`);
    return Object.freeze(Object.assign(native.converts_values ? {} : new Secret(), { secret: name }));
  }

  function generate(what, name, length) {
    if (length === undefined) return;
    integer(`\`generate\` of ${what}`, length, native.generated_min, native.generated_max);
    const before = recorded.generated.get(name);
    if (before === undefined && native.mode() === "live") throw new Error(`\`generate\` of ${what} works while cluster.js loads, in init() and in configure(), not later`);
    if (before !== undefined && before !== length) throw new Error(`${what} is generated with two lengths, ${before} and ${length}`);
    recorded.generated.set(name, length);
  }

  /** The services of a stack by their names in the cluster, with the second argument of cluster.stack(). */
  function services_of(stack, options) {
    // Releases up to 0.4.0 have stored some options in sections of their own.
    const services = new Map(Object.entries(stack.services).map(([name, spec]) => [name, { ...spec, ...stack.later?.[name], ...stack.kind_10?.[name], ...stack.kind_11?.[name], ...stack.kind_12?.[name], ...stack.kind_14?.[name] }]));
    // A script may have changed the policy in `stack.services`.
    for (const spec of (stack.auto_restart ?? []).map((name) => services.get(name))) if (spec?.restart?.policy === "on-failure") spec.restart = { ...spec.restart, policy: "auto" };
    return options === undefined ? services : need("stack_options").changed(services, stack, options);
  }

  /** The service options that are maps whose keys the user chooses. */
  const maps = { env: (spec) => spec.env, files: (spec) => spec.files, links: (spec) => spec.links, networks: (spec) => spec.networks, after: (spec) => spec.after, hosts: (spec) => spec.hosts, "logs.headers": (spec) => spec.logs?.headers, "health.headers": (spec) => spec.health?.headers, "place.labels": (spec) => spec.place?.labels };

  /** A copy of a declaration. Throws for all but plain data and secrets. `path` ends with a dot. */
  function plain(given, path = "", text_of = declared_text) {
    if (native.converts_values) return given;
    if (given instanceof Secret) return { ...given };
    const value = typeof given?.toJSON === "function" ? given.toJSON() : given;
    if (typeof value === "string") return text_of(value, path);
    if (typeof value !== "object" || value === null) return value;
    if (path.length > 4096) throw new TypeError(`\`${path.slice(0, 40)}…\` contains itself`);
    if (Array.isArray(value)) return Array.from(value, (item, at) => plain(item, `${path}${at}.`, text_of));
    const [type, entries] = [Object.prototype.toString.call(value).slice(8, -1), Object.entries(value)];
    if (["String", "Number", "Boolean"].includes(type)) return plain(value.valueOf(), path, text_of);
    // JSON would drop what a Map, a promise or a service's handle holds.
    if (entries.length === 0 ? ![Object.prototype, null].includes(Object.getPrototypeOf(value)) && (type !== "Object" || `${value}` !== "[object Object]") : ArrayBuffer.isView(value))
      throw new TypeError(`${path ? `\`${path.slice(0, -1)}\`` : "a declaration"} must be plain data, not a ${value.constructor?.name ?? type}${type === "Promise" ? ": is an `await` missing?" : ""}`);
    return Object.fromEntries(entries.map(([name, item]) => [name, plain(item, `${path}${name}.`, text_of)]));
  }

  const declared_text = (text, path) => (text.includes("[object ") || (loaded.secrets && native.has_mark(text)) ? need("texts").declared(text, path.slice(0, -1)) : text);

  /** Converts a spec to JSON. Throws for values that JSON.stringify would silently drop or replace, but skips undefined options. */
  function spec_text(spec) {
    if (spec === null || typeof spec !== "object" || Array.isArray(spec)) throw new TypeError(`a service's spec must be an object like { command: ["…"] }, not ${show(spec)}`);
    if (native.is_plain_json(spec)) return JSON.stringify(spec);
    for (const [path, map_of] of Object.entries(maps)) {
      const missing = Object.entries(map_of(spec) ?? {}).find(([, value]) => value === undefined);
      if (missing !== undefined) throw new TypeError(`\`${path}.${missing[0]}\` of a service is undefined: give it a value, or leave it out`);
    }
    return JSON.stringify(plain(spec), function (field, value) {
      if (value === undefined && Array.isArray(this)) throw new TypeError(`a list in a service's spec has an undefined value at position ${field}`);
      if (typeof value === "number" && !Number.isFinite(value)) throw new TypeError(`\`${field}\` of a service cannot be ${value}`);
      if (typeof value === "function" && field !== "script") throw new TypeError(`\`${field}\` of a service cannot be a function`);
      if (typeof value === "bigint" || typeof value === "symbol") throw new TypeError(`\`${field}\` of a service cannot be a ${typeof value}`);
      if (is_generated(value)) return { ...secret(value.secret, { generate: value.generate }) };
      return typeof value === "function" ? {} : value;
    });
  }

  return { maps, plain, secret, services_of, spec_text };
});
