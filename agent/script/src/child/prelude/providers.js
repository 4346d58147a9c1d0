// The other providers, and `Provider`.
"use strict";

(function ({ native, AWS, inner, integer, is_object, known, ranges, show, text }) {
  class LocalProvider {
    #name;
    constructor(name, made) {
      if (made !== inner) throw new TypeError('use `await LocalProvider.init({ name: "…" })` or `new Provider.Local({ name: "…" })`');
      this.#name = name;
    }
    static async init(options) {
      return new Provider.Local(options);
    }
    get name() {
      return this.#name;
    }
    get kind() {
      return "local";
    }
  }

  let scriptOf;

  class ScriptProvider {
    #options;
    constructor(given, made) {
      if (made !== inner) throw new TypeError('use `await ScriptProvider.init({ name: "…", module: "./….js" })`');
      const o = known("the script provider", given, ["name", "module", "token_variable", "allow", "options"]);
      const of = (field) => `the script provider's \`${field}\``;
      this.#options = { name: text(of("name"), o.name), module: text(of("module"), o.module), options: o.options ?? {} };
      if (!is_object(this.#options.options)) throw new TypeError(`${of("options")} must be an object, not ${show(o.options)}`);
      // The message leaves out the value, which may be the token itself.
      if (o.token_variable !== undefined && !/^[A-Z_][A-Z0-9_]*$/.test(o.token_variable)) throw new TypeError(`${of("token_variable")} must be the name of a variable, like "HCLOUD_TOKEN"`);
      this.#options.token_variable = o.token_variable;
      if (o.allow !== undefined) this.#options.allow = ranges(of("allow"), o.allow);
    }
    static {
      scriptOf = (provider) => provider.#options;
    }
    static async init(options) {
      return new ScriptProvider(options, inner);
    }
    get name() {
      return this.#options.name;
    }
    get kind() {
      return "script";
    }
  }

  let hostsOf;

  class HostsProvider {
    #name;
    #hosts;
    constructor(name, hosts, made) {
      if (made !== inner) throw new TypeError('use `await HostsProvider.init({ name: "…", hosts: [{ address: "…" }] })` or `new Provider.Hosts({ … })`');
      this.#name = name;
      this.#hosts = hosts;
    }
    static {
      hostsOf = (provider) => provider.#hosts;
    }
    static async init(options) {
      return new Provider.Hosts(options);
    }
    get name() {
      return this.#name;
    }
    get kind() {
      return "hosts";
    }
  }

  function hosts_of(given) {
    if (!Array.isArray(given) || given.length === 0) throw new TypeError(`the hosts provider's \`hosts\` must be a list like [{ address: "10.0.0.5" }], not ${show(given)}`);
    const hosts = given.map((entry) => {
      const o = known("a host", entry, ["address", "user", "port", "host_key", "labels"]);
      const host = { address: text("a host's `address`", o.address) };
      if (o.user !== undefined) host.user = text("a host's `user`", o.user);
      if (o.port !== undefined) host.port = integer("a host's `port`", o.port, 1, 65535);
      if (o.host_key !== undefined) host.host_key = text("a host's `host_key`", o.host_key);
      if (o.labels !== undefined) {
        if (typeof o.labels !== "object" || o.labels === null || Array.isArray(o.labels) || (o.labels instanceof Map && !native.converts_values)) throw new TypeError(`a host's \`labels\` must be like { place: "home" }, not ${show(o.labels)}`);
        host.labels = Object.fromEntries(Object.entries(o.labels).map(([key, value]) => [key, text(`a host's label \`${key}\``, typeof value === "object" ? value : String(value))]));
        const odd = Object.entries(host.labels).find((pair) => pair.some((part) => !/^[\w.-]{1,64}$/.test(part)));
        if (odd) throw new TypeError(`a host's label \`${odd[0]}\` must have a name and a value of 1 to 64 letters, digits, -, _ or .`);
      }
      return host;
    });
    if (hosts.length > native.nodes_max) throw new RangeError(`a cluster has at most ${native.nodes_max} hosts`);
    const twice = hosts.find((host, at) => hosts.findIndex((other) => other.address === host.address) !== at);
    if (twice !== undefined) throw new Error(`host \`${twice.address}\` is listed twice`);
    return hosts;
  }

  const Provider = Object.freeze({
    AWS,
    Hosts: class Hosts extends HostsProvider {
      constructor(options) {
        known("the hosts provider", options, ["name", "hosts"]);
        super(text("the hosts provider's `name`", options.name), hosts_of(options.hosts), inner);
      }
    },
    Local: class Local extends LocalProvider {
      constructor(options) {
        known("the local provider", options, ["name"]);
        super(text("the local provider's `name`", options.name), inner);
      }
    },
  });

  return { LocalProvider, scriptOf, ScriptProvider, hostsOf, HostsProvider, Provider };
});
