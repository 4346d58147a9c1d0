// Makes the globals and modules, and returns what engine.rs calls.
"use strict";

(function ({
  native, ask, AwsProvider, clearTimeout, Cluster, console, delay, disco, every, fetch, FileStorage, hook, HostsProvider, inner,
  join_old_stacks, Key, LocalProvider, named, need, optionsOf, prefer_own_stacks, Provider, recorded, run, ScriptProvider, secret, Service,
  setTimeout, started, lacks,
}) {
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

  const ENV = Object.freeze(native.env());
  const names = { Cluster, Provider, LocalProvider, AwsProvider, HostsProvider, ScriptProvider, FileStorage, console, delay, ask, ENV, fetch, run, setTimeout, clearTimeout, every, disco, secret };
  for (const name of Object.keys(names)) Object.defineProperty(globalThis, name, { value: names[name], writable: true, configurable: true });

  // Globals that most scripts never use are compiled at their first use.
  for (const entry of native.on_demand.split(" ")) {
    const [file, name] = entry.split(".");
    // Hide these from older stored scripts: a library would take them to mean Node.
    if ((name === "Buffer" || name === "process") && native.converts_values) continue;
    // The global stays an accessor: Boa's inline cache would call the value of a property that its getter has replaced.
    let own;
    const set = (value) => {
      own = { value };
    };
    Object.defineProperty(globalThis, name, { get: () => (own ? own.value : need(file)[name]), set, configurable: true });
  }
  for (const [type, name] of [[Date, "toLocaleString"], [Date, "toLocaleDateString"], [Date, "toLocaleTimeString"], [Number, "toLocaleString"], [BigInt, "toLocaleString"], [String, "localeCompare"]])
    type.prototype[name] = function (...values) {
      return need("locale")[type.name][name](this, ...values);
    };
  Array.fromAsync = (...values) => need("runtime").fromAsync(...values);
  lacks(RegExp, "RegExp", ["$1"], "use the result of exec() or match()");
  // As in Node, a stack begins with the message, because scripts report it in place of the error.
  const frames = Object.getOwnPropertyDescriptor(Error.prototype, "stack").get;
  Object.defineProperty(Error.prototype, "stack", {
    get() {
      return `${Error.prototype.toString.call(this)}\n${frames.call(this) ?? ""}`;
    },
  });
  // Does nothing: an error already has its stack.
  Error.captureStackTrace = () => {};
  const parse = (Date.parse = (text) => need("dates").parse(String(text)));
  const construct = (type, values, target) => Reflect.construct(type, values.length === 1 && typeof values[0] === "string" ? [parse(values[0])] : values, target);
  globalThis.Date = Date.prototype.constructor = new Proxy(Date, { construct });

  return {
    modules: { disco: names, "@disco/provider": { Provider, LocalProvider, AwsProvider, HostsProvider, ScriptProvider }, "@disco/storage": { FileStorage }, "@disco/cluster": { Cluster } },
    node_module: (name) => need("node").exports_of(name),
    options_of: (value) => { const options = optionsOf(value); started.cluster = value; return options && JSON.stringify(options); },
    encode: (value) => JSON.stringify(value),
    declared: () => {
      join_old_stacks();
      prefer_own_stacks();
      // `disco --local` leaves repositories, builders, disks, mirrors and backups to the cluster that the script was written for.
      if (native.local_cluster) Object.assign(recorded, { deploys: new Map(), volumes: new Map(), builds: undefined, backups: undefined });
      return JSON.stringify({
        services: Object.fromEntries([...recorded.services].map(([name, { spec }]) => [name, spec])),
        keys: Object.fromEntries(recorded.keys),
        generated_secrets: Object.fromEntries(recorded.generated),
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
