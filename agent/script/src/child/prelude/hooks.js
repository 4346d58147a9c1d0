// The object `disco`: hooks without exports.
"use strict";

(function ({ body_of, every, known, not_in_client, oneOf, only_in_client, optionsOf, show }) {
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

  return { started, disco, hook };
});
