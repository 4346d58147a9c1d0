// Checks the options of `new Cluster`.
"use strict";

(function ({
  native, awsOf, AwsProvider, body_of, console, duration, FileStorage, hostsOf, HostsProvider, integer, known, LocalProvider, on_aws, oneOf,
  recorded, scriptOf, ScriptProvider, show, text,
}) {
  const clusterFields = ["name", "provider", "managers", "min_nodes", "below_min", "max_nodes", "nodes", "max_launches_per_hour", "replace_after", "notify", "heartbeat", "device_absence", "certificates", "dns", "seeds", "role", "storage", "network_range", "trusted_proxies", "setup"];

  /** The functions of the option `dns`. */
  const dns = { functions: {} };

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
    // With `disco --local`, the options are those of another cluster.
    if (native.local_cluster) return Object.freeze({ name: native.local_cluster });
    if (native.project !== "") {
      const others = Object.keys(o).find((field) => field !== "name");
      if (others !== undefined) throw new Error(`\`${others}\` is a cluster option: only the first project can set it, not project \`${native.project}\``);
      return Object.freeze(options);
    }
    // A cluster.js with `seeds` needs no provider: users start its nodes from an image.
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
    if (has("device_absence")) options.device_absence = duration("`device_absence`", o.device_absence);
    if (has("certificates")) {
      const authority = typeof o.certificates === "string" ? { url: o.certificates } : known("`certificates`", o.certificates, ["url", "root", "email"]);
      options.certificates = { url: text("`certificates`", authority.url) };
      if (authority.root !== undefined) options.certificates.root = text("`root` of `certificates`", authority.root);
      if (authority.email !== undefined) options.certificates.email = text("`email` of `certificates`", authority.email);
    }
    if (options.replace_after === 0) throw new RangeError("`replace_after` must be more than 0; null means never");
    if (has("dns")) {
      if (o.dns === "provider" && !(o.provider instanceof ScriptProvider)) throw new TypeError('`dns: "provider"` needs a ScriptProvider');
      if (o.dns === null || o.dns === "route53" || o.dns === "provider") options.dns = o.dns;
      else if (typeof o.dns !== "function" && typeof o.dns !== "object") throw new TypeError(`\`dns\` must be "route53", "provider", a function (name, addresses), or null for none, not ${show(o.dns)}`);
      else {
        dns.functions = typeof o.dns === "function" ? { addresses: o.dns } : known("`dns`", o.dns, ["addresses", "text"]);
        for (const name of Object.keys(dns.functions)) body_of(`\`${name}\` of \`dns\``, dns.functions[name]);
        options.dns = "script";
      }
    }
    if (has("seeds")) {
      const seeds = typeof o.seeds === "object" && o.seeds !== null && !Array.isArray(o.seeds) ? known("`seeds`", o.seeds, ["at", "publish"]) : { at: o.seeds };
      options.seeds = o.seeds === null ? null : { at: text("`seeds`", seeds.at), has_function: seeds.publish !== undefined };
      if (seeds.publish !== undefined) {
        body_of("`publish` of `seeds`", seeds.publish);
        dns.functions = { ...dns.functions, publish: (_, addresses) => seeds.publish(addresses) };
      }
      if (native.mode() === "client") console.warn("`seeds` takes effect only where cluster.js has it");
    }
    for (const name of ["notify", "heartbeat"]) {
      if (has(name)) options[name] = o[name] === null ? null : text(`\`${name}\``, o[name]);
      if (options[name] && !/^https?:\/\/[^/?#]/.test(options[name])) throw new TypeError(`\`${name}\` must be a URL that begins with https:// or http://, or null for none`);
    }
    return Object.freeze(options);
  }

  return { dns, clusterOptions };
});
