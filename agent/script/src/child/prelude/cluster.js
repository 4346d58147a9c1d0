// The class `Cluster`.
"use strict";

(function ({
  native, body_of, changes, clearTimeout, clusterOptions, dns, host, inner, integer, Key, known, leave_networks, not_in_client, oneOf,
  only_in_client, plain, recorded, register, Service, services_of, setTimeout, show, size, spec_text, text,
}) {
  const events = native.events.split(" ");

  const named = (object) => Object.defineProperty(object, "toString", { value: () => object.name ?? object.id, configurable: true });
  let optionsOf;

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
    get project() {
      return native.project;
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
      if (dns.functions[field] === undefined) throw new Error(`the option \`dns\` of the cluster has no function \`${field}\`${field === "text" ? ", needed for wildcard names" : ""}`);
      text(`cluster.${verb}()'s name`, name);
      // Limit the time: a `dns` function that never returns would prevent the user from applying a corrected script.
      let timer;
      const late = new Promise((_, reject) => { timer = setTimeout(() => reject(new Error(`\`${field}\` of \`${field === "publish" ? "seeds" : "dns"}\` has not ended within 90 s`)), 90000); });
      try {
        await Promise.race([dns.functions[field](name, values), late]);
      } finally {
        clearTimeout(timer);
      }
    }
    set_addresses(name, addresses) {
      // A colon marks the address or URL of `seeds`: a public name has no port or scheme.
      return this.#set_dns("set_addresses", dns.functions.publish && String(name).includes(":") ? "publish" : "addresses", name, addresses);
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
      const o = known("start_instance()", options, ["image", "instance_type", "spot", "disk", "cpu_credits"]);
      const args = {};
      if (o.image !== undefined) args.image = text("`image`", o.image);
      if (o.instance_type !== undefined) args.instance_type = text("`instance_type`", o.instance_type);
      if (o.spot !== undefined) args.spot = oneOf("`spot`", o.spot, [true, false]);
      if (o.disk !== undefined) args.disk = size("`disk`", o.disk);
      if (o.cpu_credits !== undefined) args.cpu_credits = oneOf("`cpu_credits`", o.cpu_credits, ["standard", "unlimited"]);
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
      for (const name of Object.keys(stack.volumes ?? {})) this.volume(name, recorded.volumes.get(name) ?? {});
    }
    volume(name, options) {
      not_in_client("cluster.volume()");
      if (native.mode() === "live") throw new Error("cluster.volume() works in configure(), not later");
      text("the volume's name", name);
      // These options are merged into the volume's `x-disco`, before or after cluster.stack().
      const own = [...recorded.stacks.values()].find((stack) => stack.volumes?.[name])?.volumes[name];
      const json = JSON.stringify(plain(own && options ? { ...own, ...plain(options) } : options) ?? null);
      native.check_backups(JSON.stringify({ volumes: { [name]: JSON.parse(json) } }));
      recorded.volumes.set(name, JSON.parse(json));
    }
    builds(options = {}) {
      not_in_client("cluster.builds()");
      if (native.mode() === "live") throw new Error("cluster.builds() works in configure(), not later");
      const json = JSON.stringify(plain(options)) ?? "null";
      native.check_builds(json);
      recorded.builds = JSON.parse(json);
    }
    deploy(project, from) {
      not_in_client("cluster.deploy()");
      if (native.mode() === "live") throw new Error("cluster.deploy() works in configure(), not later");
      text("the project's name", project);
      if (recorded.deploys.has(project)) throw new Error(`cluster.deploy("${project}") is called twice: a project has one repository`);
      const json = JSON.stringify(plain(from) ?? null);
      native.check_deploy(project, json);
      recorded.deploys.set(project, JSON.parse(json));
    }
    backups(options) {
      not_in_client("cluster.backups()");
      if (native.mode() === "live") throw new Error("cluster.backups() works in configure(), not later");
      const json = JSON.stringify({ backups: plain(options) ?? null });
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

  return { named, optionsOf, Cluster };
});
