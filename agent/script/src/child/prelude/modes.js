// What a script may do where it runs, and what it has declared.
"use strict";

(function ({ native, all, show }) {
  /** What the files of on_demand/ have returned, and the functions of web.rs. */
  const loaded = {};
  const need = (name) => (loaded[name] ??= name === "web" ? native.web() : native.load(name)(all));

  /** Warns once, with the caller's line. */
  const warn = (text) => native.warn(text, new Error());

  /** Makes members that Node has and Disco lacks warn when they are read, because the engine's own error would not name them. */
  function lacks(object, owner, names, way) {
    for (const name of names) {
      let own;
      const set = (value) => {
        own = value;
      };
      Object.defineProperty(object, name, { get: () => own ?? warn(`Disco has no ${owner}.${name}: ${way}`), set, configurable: true });
    }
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

  // A script runs as "client" (client.js), "recording" (cluster.js while it loads, in init() and configure())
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
  const recorded = { services: new Map(), stacks: new Map(), keys: new Map(), generated: new Map(), volumes: new Map(), deploys: new Map(), backups: undefined, registrations: [], bodies: [], warnings: [] };

  function register(verb, registration, body) {
    if (native.mode() === "client") throw new Error(`${verb} works only in cluster.js`);
    if (native.mode() === "live") throw new Error(`${verb} works while cluster.js loads, in init() and in configure(), not later`);
    if (recorded.bodies.length === native.registrations_max) throw new RangeError(`${verb}: a script may register at most ${native.registrations_max} functions`);
    recorded.registrations.push(Object.assign(registration, { function: body.name }));
    return recorded.bodies.push(body) - 1;
  }

  const inner = Symbol("made by init()");

  return { loaded, need, warn, lacks, host, only_in_client, not_in_client, changes, body_of, recorded, register, inner };
});
