// The objects that scripts see. `native` holds the few functions that are written in Rust (bindings.rs). All options are
// checked here, so that a wrong one is refused by name and with the caller's line, before anything is sent.
(function (native) {
  "use strict";

  const show = (value) => (typeof value === "string" ? JSON.stringify(value) : String(value));

  /** Throws an error that names the field if `options` has an unknown one. */
  function known(what, options, fields) {
    if (options === null || typeof options !== "object" || Array.isArray(options)) throw new TypeError(`${what} needs an object with ${fields.join(", ")}`);
    for (const field of Object.keys(options))
      if (!fields.includes(field)) throw new TypeError(`${what} has no option \`${field}\` (it knows ${fields.join(", ")})`);
    return options;
  }

  function text(what, value) {
    if (typeof value !== "string" || value === "") throw new TypeError(`${what} must be a string, not ${show(value)}`);
    return value;
  }

  function integer(what, value, min, max) {
    if (!Number.isInteger(value) || value < min || value > max) throw new TypeError(`${what} must be a whole number from ${min} to ${max}, not ${show(value)}`);
    return value;
  }

  function oneOf(what, value, choices) {
    if (!choices.includes(value)) throw new TypeError(`${what} must be one of ${choices.map(show).join(", ")}, not ${show(value)}`);
    return value;
  }

  const sizes = { "": 1, KiB: 1024, MiB: 1024 ** 2, GiB: 1024 ** 3, TiB: 1024 ** 4 };

  /** Reads a duration and returns it in milliseconds. */
  function duration(what, value) {
    const ms = typeof value === "string" ? native.duration_ms(value) : value;
    if (typeof ms !== "number" || !(ms >= 0) || ms > 3650 * 86400000) throw new TypeError(`${what} must be a duration like "30s" or a number of milliseconds, not ${show(value)}`);
    return Math.round(ms);
  }

  /** Reads a size and returns it in bytes. */
  function size(what, value) {
    const parts = typeof value === "string" ? /^(\d+(?:\.\d+)?)(|KiB|MiB|GiB|TiB)$/.exec(value) : null;
    const bytes = parts ? Number(parts[1]) * sizes[parts[2]] : value;
    if (typeof bytes !== "number" || !(bytes > 0) || bytes > Number.MAX_SAFE_INTEGER) throw new TypeError(`${what} must be a size like "8GiB" or a number of bytes, not ${show(value)}`);
    return Math.round(bytes);
  }

  /** Sends a request to the parent process. The error is created before the `await`, while the caller's line is still on the stack. */
  async function host(op, args) {
    const failure = new Error();
    try {
      return await native.host(op, JSON.stringify(args));
    } catch (reason) {
      failure.message = String(reason);
      throw failure;
    }
  }

  // ---- where the script runs: "client" (client.js), "recording" (cluster.js while it loads, in init() and configure())
  // or "live" (cluster.js later, and `disco eval`)

  const later = "in leader(), or in what every() and on() call";

  function only_in_client(verb) {
    if (native.mode() !== "client") throw new Error(`${verb} works only in client.js`);
  }

  function not_in_client(verb) {
    if (native.mode() === "client") throw new Error(`${verb} belongs in cluster.js, which \`disco apply\` sends to the nodes`);
  }

  function changes(verb) {
    if (native.mode() === "recording") throw new Error(`${verb} changes the cluster at once, so it does not work in configure() or before it: call it ${later}`);
  }

  function body_of(verb, body) {
    if (typeof body !== "function") throw new TypeError(`${verb} needs a function, not ${show(body)}`);
    return body;
  }

  /** What configure() declared. A function's number is its index in `bodies`; the parent process uses the same numbers. */
  const recorded = { services: new Map(), stacks: new Map(), keys: new Map(), volumes: new Map(), deploys: new Map(), backups: undefined, registrations: [], bodies: [], warnings: [] };

  /** For the stacks that release f15b0fb3 has read: their services have no `networks`, so those that share one get links. */
  function join_old_stacks() {
    const stacks = [...recorded.stacks.values()].filter((stack) => stack.networks !== undefined);
    for (const stack of stacks)
      for (const [network, members] of Object.entries(stack.networks))
        for (const other of stacks.filter((other) => other !== stack))
          for (const [service, names] of Object.entries(other.networks[network] ?? {}))
            for (const member of Object.keys(members)) {
              const spec = recorded.services.get(member).spec;
              // Existing links win, so a name from the service's own stack hides the same name from another stack.
              spec.links = { ...Object.fromEntries(names.map((name) => [name, service])), ...spec.links };
            }
  }

  /** If a service finds one name both in its own stack and in another one, a link gives it that of its own. */
  function prefer_own_stacks() {
    const [members, bearers] = [[], new Map()];
    for (const stack of recorded.stacks.values())
      for (const service of Object.keys(stack.services)) members.push({ stack, service, spec: recorded.services.get(service)?.spec });
    const joined = members.filter(({ spec }) => is_object(spec?.networks));
    for (const { stack, service, spec } of joined)
      for (const [network, names] of Object.entries(spec.networks))
        for (const [rank, name] of names.entries()) {
          if (!bearers.has(name)) bearers.set(name, []);
          bearers.get(name).push({ stack, service, network, rank });
        }
    for (const [name, all] of bearers) {
      const stacks = new Set(all.map(({ stack }) => stack));
      if (stacks.size === 1) continue;
      for (const { stack, spec } of joined.filter(({ stack }) => stacks.has(stack))) {
        const found = all.filter(({ network }) => Object.hasOwn(spec.networks, network));
        const own = found.filter((bearer) => bearer.stack === stack).sort((a, b) => a.rank - b.rank);
        if (own.length > 0 && own.length < found.length) spec.links = { [name]: own[0].service, ...link_map(spec.links) };
      }
    }
  }

  /** A stack's service that cluster.js gives another `network` leaves its `networks`. On the node's network, links take their place. */
  function leave_networks(given) {
    const services = [...given].map(([name, spec]) => [name, { ...spec }]);
    const link = (caller, names, target) => (caller.links = { ...Object.fromEntries(names.map((name) => [name, target])), ...link_map(caller.links) });
    for (const [service, spec] of services.filter(([, spec]) => (spec.network ?? "own") !== "own" && is_object(spec.networks))) {
      for (const [network, names] of spec.network === "host" ? Object.entries(spec.networks) : [])
        for (const [other, peer] of services) {
          if (peer === spec || !Array.isArray(peer.networks?.[network]) || !["own", "host"].includes(peer.network ?? "own")) continue;
          link(spec, peer.networks[network], other);
          link(peer, names, service);
        }
      delete spec.networks;
      delete spec.mtu;
    }
    return services;
  }

  const link_map = (links) => (Array.isArray(links) ? Object.fromEntries(links.map((name) => [String(name).split("/").pop(), name])) : links);
  const is_object = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
  const is_secret = (value) => is_object(value) && Object.keys(value).length === 1 && typeof value.secret === "string";

  /** Objects are merged, null removes an entry, and everything else replaces what was there. `is_map`: the user chooses the keys. */
  function merged(base, change, is_map) {
    if (!is_object(change) || (!is_map && is_secret(change))) return change;
    const entries = new Map(is_object(base) && (is_map || !is_secret(base)) ? Object.entries(base) : []);
    for (const [name, value] of Object.entries(change)) {
      if (value === null) entries.delete(name);
      // An undefined entry of a map stays, so that spec_text() refuses it.
      else if (value !== undefined || is_map) entries.set(name, merged(entries.get(name), value, !is_map && Object.hasOwn(maps, name)));
    }
    return Object.fromEntries(entries);
  }

  /** The spec of a stack's service with the options that cluster.stack() got for it. `full` gives the name in the cluster for a short one. */
  function with_options(spec, given, full) {
    const [base, change] = [{ ...spec }, { ...given }];
    const each = (list, name_of) => (Array.isArray(list) ? list.map((name) => (typeof name === "string" ? name_of(name) : name)) : list);
    const entries = (object, entry_of) => Object.fromEntries(Object.entries(object).map(entry_of));
    change.links = link_map(change.links);
    if (Array.isArray(change.networks)) change.networks = Object.fromEntries(change.networks.map((network) => [network, base.networks?.[network] ?? []]));
    if (typeof change.network === "string") change.network = change.network.replace(/^service:(.*)/, (_, owner) => `service:${full(owner)}`);
    if (is_object(change.links)) change.links = entries(change.links, ([name, service]) => [name, full(service)]);
    if (is_object(change.after)) change.after = entries(change.after, ([service, state]) => [full(service), state]);
    if (is_object(change.place)) change.place = { ...change.place, avoid: each(change.place.avoid, full) };
    if (typeof base.restart === "string") base.restart = { policy: base.restart };
    if (typeof change.restart === "string") change.restart = { policy: change.restart };
    if (is_object(change.restart)) change.restart = { ...change.restart, with: each(change.restart.with, full) };
    change.volumes_from = each(change.volumes_from, (source) => source.replace(/^[^:]*/, full));
    // New names must not drop a password or an address list.
    if (change.public && change.public !== true && !is_object(change.public) && is_object(base.public)) change.public = { names: change.public };
    if (is_object(change.public)) {
      const with_auth = (route) => (is_object(route?.auth) ? { ...route, auth: { ...route.auth, service: full(route.auth.service) } } : route);
      const { names, routes, headers } = (change.public = { ...with_auth(change.public) });
      if (Array.isArray(routes)) change.public.routes = routes.map(with_auth);
      // Here a null removes the header from the message, so it must outlast the merge.
      if (is_object(headers)) change.public.headers = entries(headers, ([side, map]) => [side, is_object(map) ? entries(map, ([name, value]) => [name, value ?? ""]) : map]);
      if (base.public !== undefined && !is_object(base.public)) base.public = { names: base.public };
      if (names || routes) base.public = merged(base.public, { names: null, routes: null });
    }
    // These options exclude each other, so a new one replaces the old one.
    if (change.image || change.build) [base.image, base.build] = [undefined, undefined];
    if (is_object(base.health) && (change.health?.command || change.health?.http || change.health?.tcp)) base.health = merged(base.health, { command: null, http: null, tcp: null });
    return merged(base, change);
  }

  const protections = (spec) => [spec.public].concat(spec.public?.routes).flatMap((route) => [route?.password, route?.allow, route?.deny, route?.auth]).filter(Boolean).length;

  /** The services of a stack by their names in the cluster, with the second argument of cluster.stack(). */
  function services_of(stack, options) {
    const services = new Map(Object.entries(stack.services).map(([name, spec]) => [name, { ...spec, ...stack.later?.[name] }]));
    if (options === undefined) return services;
    // Release f15b0fb3 ignored this argument, and its stacks lack the option `compose`. An upgrade must not change their services.
    if (![...services.values()].some((spec) => spec.compose)) {
      recorded.warnings.push(`the options of cluster.stack() have no effect, because an older \`disco\` has read ${stack.file}`);
      return services;
    }
    if (!is_object(options)) throw new TypeError(`the second argument of cluster.stack() must be an object like { web: { public: "example.org" } }, not ${show(options)}`);
    const prefix = `${stack.stack}-`;
    const in_stack = (name) => (typeof name === "string" ? [prefix + name.replaceAll(".", "-")].find((full) => services.has(full)) : undefined);
    for (const [name, given] of Object.entries(options)) {
      const service = in_stack(name);
      if (service === undefined) throw new TypeError(`${stack.file} has no service \`${name}\` (it has ${[...services.keys()].map((full) => full.slice(prefix.length)).join(", ")})`);
      if (!is_object(given)) throw new TypeError(`cluster.stack(): \`${name}\` must be an object with options of a service, not ${show(given)}`);
      // A null would remove a misspelt option before the spec is checked.
      known(`service \`${service}\``, given, native.service_options.split(" "));
      const had = protections(services.get(service));
      services.set(service, with_options(services.get(service), given, (other) => in_stack(other) ?? other));
      const exposed = stack.exposed?.[service];
      if (given.public && exposed && !services.get(service).ports) services.set(service, { ...services.get(service), ports: [exposed] });
      if (given.public && protections(services.get(service)) < had) recorded.warnings.push(`\`public\` of \`${name}\` in cluster.stack() replaces routes that ${stack.file} protects with \`password\`, \`allow\`, \`deny\` or \`auth\``);
    }
    return services;
  }

  function register(verb, registration, body) {
    if (native.mode() === "client") throw new Error(`${verb} works only in cluster.js`);
    if (native.mode() === "live") throw new Error(`${verb} works while cluster.js loads, in init() and in configure(), not later`);
    if (recorded.bodies.length === native.registrations_max) throw new RangeError(`${verb}: a script may register at most ${native.registrations_max} functions`);
    recorded.registrations.push(registration);
    return recorded.bodies.push(body) - 1;
  }

  /** The service options that are maps whose keys the user chooses. */
  const maps = { env: (spec) => spec.env, files: (spec) => spec.files, links: (spec) => spec.links, networks: (spec) => spec.networks, after: (spec) => spec.after, hosts: (spec) => spec.hosts, "logs.headers": (spec) => spec.logs?.headers, "health.headers": (spec) => spec.health?.headers, "place.labels": (spec) => spec.place?.labels };

  /** Converts a spec to JSON. Throws for values that JSON.stringify would silently drop or replace, but skips undefined options. */
  function spec_text(spec) {
    if (spec === null || typeof spec !== "object" || Array.isArray(spec)) throw new TypeError(`a service's spec must be an object like { command: ["…"] }, not ${show(spec)}`);
    for (const [path, map_of] of Object.entries(maps)) {
      const missing = Object.entries(map_of(spec) ?? {}).find(([, value]) => value === undefined);
      if (missing !== undefined) throw new TypeError(`\`${path}.${missing[0]}\` of a service is undefined: give it a value, or leave it out`);
    }
    return JSON.stringify(spec, function (field, value) {
      if (value === undefined && Array.isArray(this)) throw new TypeError(`a list in a service's spec has an undefined value at position ${field}`);
      if (typeof value === "number" && !Number.isFinite(value)) throw new TypeError(`\`${field}\` of a service cannot be ${value}`);
      if (typeof value === "function" && field !== "script") throw new TypeError(`\`${field}\` of a service cannot be a function`);
      if (typeof value === "bigint" || typeof value === "symbol") throw new TypeError(`\`${field}\` of a service cannot be a ${typeof value}`);
      return typeof value === "function" ? {} : value;
    });
  }

  // ---- providers

  const inner = Symbol("made by init()");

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

  let awsOf;

  class AwsProvider {
    #options;
    constructor(options, made) {
      if (made !== inner) throw new TypeError('use `await AwsProvider.init({ name: "…", region: "…" })` or `new Provider.AWS({ … })`');
      this.#options = options;
    }
    static {
      awsOf = (provider) => provider.#options;
    }
    static async init(options) {
      return new Provider.AWS(options);
    }
    get name() {
      return this.#options.name;
    }
    get kind() {
      return "aws";
    }
    async role(options = {}) {
      const { name = "nodes" } = known("role()", options, ["name"]);
      return Object.freeze(Object.assign(new Role(), { name: text("the role's `name`", name) }));
    }
    async storage(options = {}) {
      return new FileStorage.S3({ ...known("storage()", options, ["bucket", "role"]), provider: this });
    }
  }

  /** Stands for the one role that the nodes of a cluster on AWS have. */
  class Role {}

  /** Checks the options `provider` and `role` of something that exists only on AWS. */
  function on_aws(what, { provider, role }) {
    if (!(provider instanceof AwsProvider)) throw new TypeError(`${what} needs an AwsProvider as \`provider\``);
    if (role !== undefined && !(role instanceof Role)) throw new TypeError("`role` must be `await aws.role()`; a role of your own is an option of AwsProvider.init()");
  }

  const awsFields = ["name", "region", "profile", "endpoint", "role", "vpc", "subnet", "allow"];

  function aws_of(given) {
    if (given?.access_key_id || given?.secret_access_key) throw new TypeError("the aws provider takes no keys, because the cluster stores its scripts: name a `profile`, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    const o = known("the aws provider", given, awsFields);
    const options = { name: text("the aws provider's `name`", o.name) };
    if (o.region !== undefined) options.region = text("the aws provider's `region`", o.region);
    if (o.region !== undefined && !/^[a-z0-9-]{1,32}$/.test(options.region)) throw new TypeError(`the aws provider's \`region\` must be a name like "eu-central-1", not ${show(o.region)}`);
    for (const field of ["profile", "endpoint", "role"]) if (o[field] !== undefined) options[field] = text(`the aws provider's \`${field}\``, o[field]);
    for (const field of ["vpc", "subnet"]) {
      if (o[field] === undefined) continue;
      if (typeof o[field] !== "string" || !o[field].startsWith(`${field}-`)) throw new TypeError(`the aws provider's \`${field}\` must be an id like "${field}-0a1b2c", not ${show(o[field])}`);
      options[field] = text(`the aws provider's \`${field}\``, o[field]);
    }
    if ((options.vpc === undefined) !== (options.subnet === undefined)) throw new TypeError("the aws provider needs both `vpc` and `subnet`, or neither");
    if (o.allow !== undefined) options.allow = ranges("the aws provider's `allow`", o.allow);
    return options;
  }

  function ranges(what, given) {
    if (!Array.isArray(given) || given.length === 0 || given.length > 16) throw new TypeError(`${what} must be a list of 1 to 16 ranges like "203.0.113.7/32", not ${show(given)}`);
    for (const range of given) if (typeof range !== "string" || !/^[0-9a-fA-F.:]+\/\d{1,3}$/.test(range)) throw new TypeError(`${what} needs ranges like "203.0.113.7/32", not ${show(range)}`);
    return [...given];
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
        if (typeof o.labels !== "object" || o.labels === null || Array.isArray(o.labels)) throw new TypeError(`a host's \`labels\` must be like { place: "home" }, not ${show(o.labels)}`);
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
    AWS: class AWS extends AwsProvider {
      constructor(options) {
        super(aws_of(options), inner);
      }
    },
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

  const FileStorage = Object.freeze({
    S3: class S3 {
      constructor(options) {
        const { bucket } = known("FileStorage.S3", options, ["bucket", "provider", "role"]);
        on_aws("FileStorage.S3", options);
        if (bucket !== undefined && !/^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$/.test(text("`bucket`", bucket))) throw new TypeError(`\`bucket\` must have 3 to 63 small letters, digits, dots and dashes, not ${show(bucket)}`);
        Object.defineProperty(this, "bucket", { value: bucket, enumerable: true });
      }
    },
  });

  // ---- cluster

  const events = native.events.split(" ");
  const clusterFields = ["name", "provider", "managers", "min_nodes", "below_min", "max_nodes", "nodes", "max_launches_per_hour", "replace_after", "notify", "certificates", "dns", "seeds", "role", "storage", "network_range", "trusted_proxies", "setup"];
  const named = (object) => Object.defineProperty(object, "toString", { value: () => object.name ?? object.id, configurable: true });
  let optionsOf;
  /** The functions of the option `dns`. */
  let dnsFunctions = {};

  function node_range(given, provider) {
    const o = known("`nodes`", given, ["min", "max", "down_after"]);
    if (provider instanceof HostsProvider) throw new TypeError("`nodes` needs a provider that launches machines; with listed hosts, use `disco scale`");
    const min = integer("`nodes.min`", o.min, 1, native.nodes_max);
    const range = { min, max: integer("`nodes.max`", o.max, min, native.nodes_max), down_after: duration("`nodes.down_after`", o.down_after ?? "10m") };
    if (range.down_after < 1000) throw new RangeError('`nodes.down_after` must be at least "1s"');
    if (native.mode() === "client") console.warn("`nodes` takes effect only where cluster.js has it");
    return range;
  }

  function clusterOptions(given) {
    const o = known("`new Cluster`", given, clusterFields);
    const has = (field) => o[field] !== undefined;
    const options = { name: text("`name` of the cluster", o.name) };
    if (native.project !== "") {
      const others = Object.keys(o).find((field) => field !== "name");
      if (others !== undefined) throw new Error(`\`${others}\` is a cluster option: only the first project can set it, not project \`${native.project}\``);
      return Object.freeze(options);
    }
    // People start the nodes of an image, so no provider does.
    const needsProvider = has("provider") || !has("seeds") || native.mode() === "client";
    if (needsProvider && !(o.provider instanceof LocalProvider || o.provider instanceof HostsProvider || o.provider instanceof AwsProvider || o.provider instanceof ScriptProvider)) throw new TypeError(`\`provider\` of the cluster must be a provider, like \`await LocalProvider.init({ name: "…" })\`, not ${show(o.provider)}`);
    if (needsProvider) options.provider = { kind: o.provider.kind, name: o.provider.name };
    if (o.provider instanceof AwsProvider) options.provider = { kind: "aws", ...awsOf(o.provider) };
    if (o.provider instanceof ScriptProvider) options.provider = { kind: "script", ...scriptOf(o.provider) };
    if (o.provider instanceof HostsProvider) options.provider.hosts = hostsOf(o.provider);
    if (has("role") || has("storage")) on_aws("a cluster with `role` or `storage`", o);
    if (has("storage")) {
      if (!(o.storage instanceof FileStorage.S3)) throw new TypeError(`\`storage\` must be \`await aws.storage()\` or a FileStorage.S3, not ${show(o.storage)}`);
      if (native.mode() === "client") console.warn("`storage` takes effect only where cluster.js has it");
      options.storage = { bucket: o.storage.bucket };
    }
    if (has("setup")) {
      if (o.provider instanceof LocalProvider) throw new TypeError("`setup` prepares new machines, but local nodes share yours: call run() in bootstrap()");
      options.setup = text("`setup`", o.setup);
      if (native.mode() === "recording") recorded.warnings.push("`setup` takes effect only where client.js has it");
    }
    if (has("network_range")) {
      options.network_range = text("`network_range`", o.network_range);
      if (native.mode() === "client") console.warn("`network_range` takes effect only where cluster.js has it");
    }
    if (has("trusted_proxies")) {
      if (o.trusted_proxies !== null && !Array.isArray(o.trusted_proxies)) throw new TypeError(`\`trusted_proxies\` must be a list like ["10.0.0.0/8"], or null for none, not ${show(o.trusted_proxies)}`);
      options.trusted_proxies = o.trusted_proxies;
      if (native.mode() === "client") console.warn("`trusted_proxies` takes effect only where cluster.js has it");
    }
    if (has("managers")) options.managers = oneOf("`managers`", o.managers, [1, 3, 5, 7]);
    if (has("min_nodes")) options.min_nodes = integer("`min_nodes`", o.min_nodes, 1, native.nodes_max);
    if (has("below_min")) options.below_min = oneOf("`below_min`", o.below_min, ["stop", "pause", "keep"]);
    if (has("max_nodes")) options.max_nodes = integer("`max_nodes`", o.max_nodes, 1, native.nodes_max);
    if (has("nodes")) options.nodes = o.nodes === null ? null : node_range(o.nodes, o.provider);
    if (has("max_launches_per_hour")) options.max_launches_per_hour = integer("`max_launches_per_hour`", o.max_launches_per_hour, 0, 1000);
    if (has("replace_after")) options.replace_after = o.replace_after === null ? null : duration("`replace_after`", o.replace_after);
    if (has("certificates")) {
      const authority = typeof o.certificates === "string" ? { url: o.certificates } : known("`certificates`", o.certificates, ["url", "root"]);
      options.certificates = { url: text("`certificates`", authority.url) };
      if (authority.root !== undefined) options.certificates.root = text("`root` of `certificates`", authority.root);
    }
    if (options.replace_after === 0) throw new RangeError("`replace_after` must be more than 0; null means never");
    if (has("dns")) {
      if (o.dns === "provider" && !(o.provider instanceof ScriptProvider)) throw new TypeError('`dns: "provider"` needs a ScriptProvider');
      if (o.dns === null || o.dns === "route53" || o.dns === "provider") options.dns = o.dns;
      else if (typeof o.dns !== "function" && typeof o.dns !== "object") throw new TypeError(`\`dns\` must be "route53", "provider", a function (name, addresses), or null for none, not ${show(o.dns)}`);
      else {
        dnsFunctions = typeof o.dns === "function" ? { addresses: o.dns } : known("`dns`", o.dns, ["addresses", "text"]);
        for (const name of Object.keys(dnsFunctions)) body_of(`\`${name}\` of \`dns\``, dnsFunctions[name]);
        options.dns = "script";
      }
    }
    if (has("seeds")) {
      const seeds = typeof o.seeds === "object" && o.seeds !== null && !Array.isArray(o.seeds) ? known("`seeds`", o.seeds, ["at", "publish"]) : { at: o.seeds };
      options.seeds = o.seeds === null ? null : { at: text("`seeds`", seeds.at), has_function: seeds.publish !== undefined };
      if (seeds.publish !== undefined) {
        body_of("`publish` of `seeds`", seeds.publish);
        dnsFunctions = { ...dnsFunctions, publish: (_, addresses) => seeds.publish(addresses) };
      }
      if (native.mode() === "client") console.warn("`seeds` takes effect only where cluster.js has it");
    }
    if (has("notify")) options.notify = o.notify === null ? null : text("`notify`", o.notify);
    if (options.notify && !/^https?:\/\/[^/?#]/.test(options.notify)) throw new TypeError("`notify` must be a URL that begins with https:// or http://, or null for none");
    return Object.freeze(options);
  }

  class Cluster {
    #options;
    constructor(options, made) {
      this.#options = made === inner ? options : clusterOptions(options);
    }
    static {
      optionsOf = (value) => (typeof value === "object" && value !== null && #options in value ? value.#options : undefined);
    }
    #host(op, args) {
      return host(op, { cluster: this.#options, ...args });
    }
    /** Carries out a step of bootstrap(), which only client.js may call. */
    #step(verb, op, args) {
      only_in_client(`cluster.${verb}()`);
      return this.#host(op, args);
    }
    get name() {
      return this.#options.name;
    }
    toString() {
      return this.name;
    }
    healthy() {
      return this.#host("cluster.healthy");
    }
    /** Calls a function of the option `dns`. */
    async #set_dns(verb, field, name, values) {
      not_in_client(`cluster.${verb}()`);
      changes(`cluster.${verb}()`);
      if (!Array.isArray(values) || !values.every((value) => typeof value === "string")) throw new TypeError(`cluster.${verb}() needs a list of strings, not ${show(values)}`);
      if (dnsFunctions[field] === undefined) throw new Error(`the option \`dns\` of the cluster has no function \`${field}\`${field === "text" ? ", needed for wildcard names" : ""}`);
      text(`cluster.${verb}()'s name`, name);
      // Limit the time: a `dns` function that never returns would prevent the user from applying a corrected script.
      let timer;
      const late = new Promise((_, reject) => { timer = setTimeout(() => reject(new Error(`\`${field}\` of \`${field === "publish" ? "seeds" : "dns"}\` has not ended within 90 s`)), 90000); });
      try {
        await Promise.race([dnsFunctions[field](name, values), late]);
      } finally {
        clearTimeout(timer);
      }
    }
    set_addresses(name, addresses) {
      // The place of `seeds` has a port or a scheme, and a public name has neither.
      return this.#set_dns("set_addresses", dnsFunctions.publish && String(name).includes(":") ? "publish" : "addresses", name, addresses);
    }
    set_text(name, texts) {
      return this.#set_dns("set_text", "text", name, texts);
    }
    async set_key_pair(pair) {
      only_in_client("cluster.set_key_pair()");
      known("set_key_pair()", pair, ["private", "public"]);
      return this.#host("cluster.set_key_pair", { private: text("`private`", pair.private), public: text("`public`", pair.public) });
    }
    async start_instance(options = {}) {
      only_in_client("cluster.start_instance()");
      const o = known("start_instance()", options, ["image", "instance_type", "spot", "disk"]);
      const args = {};
      if (o.image !== undefined) args.image = text("`image`", o.image);
      if (o.instance_type !== undefined) args.instance_type = text("`instance_type`", o.instance_type);
      if (o.spot !== undefined) args.spot = oneOf("`spot`", o.spot, [true, false]);
      if (o.disk !== undefined) args.disk = size("`disk`", o.disk);
      return this.#host("cluster.start_instance", args);
    }
    attach_ip() {
      return this.#step("attach_ip", "cluster.attach_ip");
    }
    primary_ip() {
      return this.#step("primary_ip", "cluster.primary_ip");
    }
    ssh_install() {
      return this.#step("ssh_install", "cluster.ssh_install");
    }
    join() {
      return this.#step("join", "cluster.join");
    }
    async scale(nodes) {
      changes("cluster.scale()");
      return this.#host("cluster.scale", { nodes: integer("scale()'s number of nodes", nodes, 1, native.nodes_max) });
    }
    destroy() {
      return this.#step("destroy", "cluster.destroy");
    }
    async nodes() {
      return (await this.#host("cluster.nodes")).map(named);
    }
    services() {
      return this.#host("cluster.services");
    }
    usage() {
      return this.#host("cluster.usage");
    }
    async leader() {
      const leader = await this.#host("cluster.leader");
      return leader === null ? null : named(leader);
    }
    key(name) {
      native.check_key(text("the key's name", name));
      return new Key(this.#options, name, inner);
    }
    service(name, spec) {
      not_in_client("cluster.service()");
      text("the service's name", name);
      if (spec === undefined) return new Service(this.#options, name, undefined, inner);
      const json = spec_text(spec);
      const meaning = native.check_service(name, json);
      if (native.mode() === "live") return new Service(this.#options, name, host("service.set", { cluster: this.#options, name, spec: JSON.parse(json) }), inner);
      const before = recorded.services.get(name);
      if (before !== undefined && before.meaning !== meaning) throw new Error(`service \`${name}\` is declared twice with different specs`);
      recorded.services.set(name, { meaning, spec: JSON.parse(json) });
      return new Service(this.#options, name, undefined, inner);
    }
    stack(stack, options) {
      not_in_client("cluster.stack()");
      if (native.mode() === "live") throw new Error("cluster.stack() works in configure(), not later");
      if (typeof stack?.stack !== "string") throw new TypeError(`cluster.stack() needs an imported Compose file (import stack from "./compose.yaml"), not ${show(stack)}`);
      const other = recorded.stacks.get(stack.stack);
      if (other !== undefined && other !== stack) throw new Error(`${other.file} and ${stack.file} are both the stack \`${stack.stack}\`: give one of them another \`name\``);
      recorded.stacks.set(stack.stack, stack);
      for (const [name, spec] of leave_networks(services_of(stack, options))) this.service(name, spec);
    }
    volume(name, options) {
      not_in_client("cluster.volume()");
      if (native.mode() === "live") throw new Error("cluster.volume() works in configure(), not later");
      text("the volume's name", name);
      const json = JSON.stringify(options ?? null);
      native.check_backups(JSON.stringify({ volumes: { [name]: JSON.parse(json) } }));
      recorded.volumes.set(name, JSON.parse(json));
    }
    builds(options = {}) {
      not_in_client("cluster.builds()");
      if (native.mode() === "live") throw new Error("cluster.builds() works in configure(), not later");
      const json = JSON.stringify(options) ?? "null";
      native.check_builds(json);
      recorded.builds = JSON.parse(json);
    }
    deploy(project, from) {
      not_in_client("cluster.deploy()");
      if (native.mode() === "live") throw new Error("cluster.deploy() works in configure(), not later");
      text("the project's name", project);
      if (recorded.deploys.has(project)) throw new Error(`cluster.deploy("${project}") is called twice: a project has one repository`);
      const json = JSON.stringify(from ?? null);
      native.check_deploy(project, json);
      recorded.deploys.set(project, JSON.parse(json));
    }
    backups(options) {
      not_in_client("cluster.backups()");
      if (native.mode() === "live") throw new Error("cluster.backups() works in configure(), not later");
      const json = JSON.stringify({ backups: options ?? null });
      native.check_backups(json);
      recorded.backups = JSON.parse(json).backups;
    }
    on(event, body) {
      if (event !== "*") oneOf("the event of cluster.on()", event, events);
      register("cluster.on()", { kind: "on", event }, body_of("cluster.on()", body));
    }
    link() {
      throw new Error("there is no cluster.link(): give the calling service the option `links`");
    }
  }

  class Service {
    #args;
    #set;
    constructor(cluster, name, set, made) {
      if (made !== inner) throw new TypeError("use `cluster.service(name, { … })`");
      this.#args = { cluster, name };
      this.#set = set;
    }
    get name() {
      return this.#args.name;
    }
    toString() {
      return this.name;
    }
    async #change(verb, args) {
      changes(`the service's ${verb}()`);
      await this.#set;
      return host(`service.${verb}`, { ...this.#args, ...args });
    }
    async scale(replicas) {
      return this.#change("scale", { replicas: integer("scale()'s number of replicas", replicas, 0, native.tasks_max) });
    }
    restart() {
      return this.#change("restart");
    }
    rollback() {
      return this.#change("rollback");
    }
    remove() {
      return this.#change("remove");
    }
    async logs(options = {}) {
      const o = known("logs()", options, ["tail", "since"]);
      const args = { ...this.#args, tail: integer("`tail`", o.tail ?? 100, 1, 1000) };
      if (o.since !== undefined) args.since = duration("`since`", o.since);
      await this.#set;
      return host("service.logs", args);
    }
    async status() {
      await this.#set;
      return host("service.status", this.#args);
    }
  }

  class Key {
    #args;
    constructor(cluster, key, made) {
      if (made !== inner) throw new TypeError("use `cluster.key(name)`");
      this.#args = { cluster, key };
    }
    get name() {
      return this.#args.key;
    }
    toString() {
      return this.name;
    }
    async get() {
      const declared = native.mode() === "recording" ? recorded.keys.get(this.#args.key) : undefined;
      return declared ?? host("key.get", this.#args);
    }
    async set(value) {
      if (typeof value !== "string") throw new TypeError(`a key's value must be a string, not ${show(value)}`);
      native.check_key(this.#args.key, value);
      if (native.mode() === "recording") recorded.keys.set(this.#args.key, value);
      else return host("key.set", { ...this.#args, value });
    }
    async delete() {
      changes("the key's delete()");
      return host("key.delete", this.#args);
    }
    on(event, body) {
      oneOf("the event of a key's on()", event, ["change"]);
      register("the key's on()", { kind: "key", key: this.#args.key }, body_of("the key's on()", body));
    }
  }

  // ---- the object `disco`: hooks without exports

  /** `hooks`: pairs of an export's name and a function that runs after that export. */
  const started = { cluster: undefined, hooks: [], is_loaded: false };
  const hookExports = { configure: "configure", start: "leader", stop: "follower", bootstrap: "bootstrap", teardown: "destroy" };
  const hookEvents = { deploy: "service.deployed", undeploy: "service.removed", scale: "cluster.scaled", status: "service.healthy service.degraded", events: "*" };

  function add_hook(verb, name, body) {
    if (started.is_loaded) throw new Error(`${verb} works only at the top level of the script`);
    started.hooks.push([name, body]);
  }

  const disco = Object.freeze({
    start(cluster, hooks = {}) {
      if (optionsOf(cluster) === undefined) throw new TypeError(`disco.start() needs a Cluster, not ${show(cluster)}`);
      if (hooks?.logs) throw new TypeError("there is no hook `logs`: give the service `logs: { to }`, or call its logs() in every()");
      known("disco.start()", hooks, [...Object.keys(hookExports), ...Object.keys(hookEvents), "metrics"]);
      add_hook("disco.start()", "init", () => cluster);
      started.cluster = cluster;
      for (const name of ["configure", "bootstrap"]) if (cluster[name]) add_hook(name, name, () => cluster[name](cluster));
      for (const name of Object.keys(hooks)) {
        const verb = `the hook \`${name}\``;
        const body = body_of(verb, hooks[name]).bind(hooks);
        (name === "bootstrap" || name === "teardown" ? only_in_client : not_in_client)(verb);
        if (name in hookExports) add_hook(verb, hookExports[name], body);
        else if (name === "metrics") every("1m", async () => body(cluster, await cluster.usage()));
        else for (const event of hookEvents[name].split(" ")) cluster.on(event, (found) => body(cluster, found));
      }
    },
    get cluster() {
      if (started.cluster === undefined) throw new Error("there is no disco.cluster before disco.start() or init()");
      return started.cluster;
    },
    node: Object.freeze({
      on(event, body) {
        not_in_client("disco.node.on()");
        body_of("disco.node.on()", body);
        add_hook("disco.node.on()", oneOf("the event of disco.node.on()", event, ["leader", "follower"]), (_, node) => body(node));
      },
    }),
  });

  /** The function that Disco calls under this name, if there is one. */
  function hook(name, exported) {
    started.is_loaded = true;
    const bodies = typeof exported === "function" ? [exported] : [];
    for (const [of, body] of started.hooks) if (of === name) bodies.push(body);
    if (bodies.length < 2) return bodies[0];
    return async (...values) => {
      if (name === "init") throw new Error("a script has one cluster: call disco.start() once, or export init()");
      for (const body of bodies) await body(...values);
    };
  }

  // ---- functions

  function ask(question) {
    return host("ask", { question: String(question) }).then((answer) => answer === true);
  }

  /** Names a secret of the project, as a value in `env`, `files` or a header of fetch(). Scripts never see the value of a secret. */
  function secret(name) {
    return Object.freeze({ secret: text("secret()'s name", name) });
  }

  function setTimeout(body, ms = 0, ...args) {
    if (typeof body !== "function") throw new TypeError("setTimeout needs a function");
    return native.set_timer(() => { body(...args); }, Number(ms));
  }

  function clearTimeout(id) {
    if (typeof id === "number") native.clear_timer(id);
  }

  function delay(ms) {
    const start = native.now();
    return new Promise((resolve) => native.set_timer(() => resolve((native.now() - start) / 1000), Number(ms)));
  }

  /** The headers of an answer. */
  class Headers extends Map {
    get(name) {
      return super.get(String(name).toLowerCase()) ?? null;
    }
    has(name) {
      return super.has(String(name).toLowerCase());
    }
  }

  /** The value of a header as a list of texts and secrets. The secrets' values are filled in outside of the script (fetch.rs). */
  function header_parts(name, value) {
    const parts = Array.isArray(value) && value.some(is_secret) ? value : [value];
    return parts.map((part) => {
      if (is_secret(part)) {
        not_in_client("secret()");
        return { secret: part.secret };
      }
      if (String(part).includes("[object Object]")) throw new TypeError(`the header \`${name}\` has an object in its text: join a text and a secret with a list, like ["Bearer ", secret("token")]`);
      return String(part);
    });
  }

  async function fetch(url, options = {}) {
    const o = known("fetch()", options, ["method", "headers", "body", "timeout"]);
    const request = { url: String(url), method: String(o.method ?? "GET").toUpperCase(), headers: [] };
    for (const name of Object.keys(o.headers ?? {})) request.headers.push([name, header_parts(name, o.headers[name])]);
    if (o.body !== undefined) request.body = String(o.body);
    if (o.timeout !== undefined) request.timeout_ms = duration("`timeout`", o.timeout);
    const failure = new Error();
    try {
      const { status, headers, body } = await native.fetch(JSON.stringify(request));
      return { status, ok: status >= 200 && status < 300, headers: new Headers(Object.entries(headers)), text: async () => body, json: async () => JSON.parse(body) };
    } catch (reason) {
      failure.message = String(reason);
      throw failure;
    }
  }

  async function run(program, args = [], options = {}) {
    const o = known("run()", options, ["stdin", "timeout", "cwd"]);
    if (!Array.isArray(args)) throw new TypeError(`run()'s arguments must be a list of strings, not ${show(args)}`);
    const request = { program: text("run()'s program", program), args: args.map(String) };
    if (o.stdin !== undefined) request.stdin = String(o.stdin);
    if (o.cwd !== undefined) request.cwd = text("`cwd`", o.cwd);
    if (o.timeout !== undefined) request.timeout_ms = duration("`timeout`", o.timeout);
    const failure = new Error();
    try {
      return await native.run(JSON.stringify(request));
    } catch (reason) {
      failure.message = String(reason);
      throw failure;
    }
  }

  function every(interval, body) {
    const interval_ms = duration("every()'s interval", interval);
    if (interval_ms < native.every_ms_min) throw new RangeError(`every()'s interval is at least ${native.every_ms_min} ms, not ${interval_ms}`);
    const registration = { kind: "every", interval_ms, stopped: false };
    const number = register("every()", registration, body_of("every()", body));
    return {
      stop() {
        if (native.mode() === "recording") registration.stopped = true;
        else host("every.stop", { number });
      },
    };
  }

  /** Converts a value to the text that `disco eval` prints. */
  function print(value) {
    if (typeof value === "function") return `[function ${value.name || "without a name"}]`;
    if (typeof value === "bigint") return `${value}n`;
    if (typeof value !== "object" || value === null) return typeof value === "string" ? JSON.stringify(value) : String(value);
    if (value instanceof Error) return String(value);
    if (value instanceof Cluster || value instanceof Service || value instanceof Key) return `${value.constructor.name} ${JSON.stringify(value.name)}`;
    try {
      return JSON.stringify(value, null, 2);
    } catch {
      return native.display(value);
    }
  }

  const console = {};
  for (const level of ["log", "info", "warn", "error", "debug"]) console[level] = (...values) => native.console(level, ...values);

  const ENV = Object.freeze(native.env());
  const names = { Cluster, Provider, LocalProvider, AwsProvider, HostsProvider, ScriptProvider, FileStorage, console, delay, ask, ENV, fetch, run, setTimeout, clearTimeout, every, disco, secret };
  for (const name of Object.keys(names)) Object.defineProperty(globalThis, name, { value: names[name], writable: true, configurable: true });

  return {
    modules: { disco: names, "@disco/provider": { Provider, LocalProvider, AwsProvider, HostsProvider, ScriptProvider }, "@disco/storage": { FileStorage }, "@disco/cluster": { Cluster } },
    options_of: (value) => { const options = optionsOf(value); started.cluster = value; return options && JSON.stringify(options); },
    encode: (value) => JSON.stringify(value),
    declared: () => {
      join_old_stacks();
      prefer_own_stacks();
      return JSON.stringify({
        services: Object.fromEntries([...recorded.services].map(([name, { spec }]) => [name, spec])),
        keys: Object.fromEntries(recorded.keys),
        deploys: Object.fromEntries(recorded.deploys),
        volumes: Object.fromEntries(recorded.volumes),
        builds: recorded.builds,
        backups: recorded.backups,
        registrations: recorded.registrations,
        warnings: recorded.warnings,
      });
    },
    registered: (number) => recorded.bodies[number],
    plain_cluster: (name) => (started.cluster = new Cluster(Object.freeze({ name }), inner)),
    hook,
    print,
    /** Prepares an argument for a hook, so that converting a node object to a string gives the node's name. */
    named: (value) => (value !== null && typeof value === "object" ? named(value) : value),
  };
});
