// `make` puts `kind` (the release's newest kind of command), `version` and `stack` before this text.
const from = (first, options) => (kind >= first ? options : {});

export async function init() {
  const provider = await LocalProvider.init({ name: "local" });
  return new Cluster({ name: "example", provider, min_nodes: 2, below_min: "keep", max_nodes: 7, max_launches_per_hour: 4, replace_after: "2h" });
}

export function configure(cluster) {
  if (version == 0) return;
  cluster.key("motd").set("declared");
  const stop = { signal: "SIGKILL", timeout: "3s" };
  cluster.service("web", {
    command: ["sleep", "9999999"], cwd: "/", stop, replicas: 2, ports: [8080, { port: 53, protocol: "udp" }], memory: "64MiB", cpus: 0.1,
    env: { VERSION: `${version}`, ...from(7, { PASSWORD: kind >= 7 && secret("password") }) },
    restart: { policy: "on-failure", backoff: "200ms", max: 5 },
    health: { grace: "100ms", ...from(7, { grace: "2m", command: ["true"], every: "1s", timeout: "20s", failures: 9 }) },
    update: { order: "stop-first", parallel: 2, rollback: false, deadline: "3m" },
    ...from(7, { links: ["db"], after: { db: "started" } }),
    ...from(8, { reserve: { memory: "8MiB", cpus: 0.01 } }),
  });
  // No node has this label, so the options of these services need not work on the machine.
  const nowhere = { place: { labels: { zone: "none" }, avoid: ["web"] }, replicas: "every-node" };
  cluster.service("agent", { ...nowhere, command: ["agent", "--all"], user: "nobody", restart: { policy: "never" } });
  if (kind < 7) return;

  cluster.stack(stack);
  cluster.backups({ to: "node", rate: "5MiB", keep: "366d", ...from(10, { verify: "300d" }) });
  // A nightly copy would begin whenever the folder is opened.
  cluster.volume("data", { backup: false });
  cluster.service("db", {
    image: "app", command: ["/busybox", "sleep", "9999999"], stop, ports: [5432], health: { grace: "100ms" },
    volumes: ["data:/data", "/bin/busybox:/busybox:ro"], files: { "/etc/password": secret("password"), "/etc/motd": "declared file" },
  });
  cluster.service("nightly", { command: ["true"], schedule: { cron: "0 3 29 2 *", overlap: true } });
  cluster.service("outside", { external: "127.0.0.1:9" });
  cluster.service("everything", {
    ...nowhere, image: "app", entrypoint: ["/entry"], command: ["serve", secret("password")], ports: [80, { port: 81, public: 8181 }],
    tmpfs: ["/scratch"], shm: "8MiB", read_only: true, hostname: "all", init: true, capabilities: { add: ["NET_ADMIN"], drop: ["CHOWN"] },
    devices: ["/dev/fuse"], hosts: { registry: "192.0.2.7" }, pids: 100, limits: { nofile: 1024 }, health: { http: "/up" }, public: true,
    ...from(8, {
      sysctls: { "net.core.somaxconn": 512 }, tty: true, stdin_open: true, groups: [44], no_new_privileges: true, seccomp: false, keys: "read",
      dns: ["192.0.2.53"], dns_search: ["example.org"], dns_options: ["ndots:2"], domainname: "example.org", mtu: 1400, networks: { back: ["all"] },
      public: {
        names: true, compress: true, sticky: true, allow: ["192.0.2.0/24"], headers: { response: { server: "all" } }, timeout: "2m",
        ...from(9, { max_upload: "1MiB" }),
        ...from(13, { ignore_errors: true }),
        ...from(14, { headers: { request: { "x-key": kind >= 14 && secret("password") } } }),
      },
    }),
    ...from(9, {
      place: { ...nowhere.place, volunteers: true }, ports: [{ port: 80, private: false }, { port: 81, public: 8181, mode: "host" }],
      health: { http: "/up", headers: { Host: "example.org" } }, devices: ["/dev/fuse:/dev/other"], docker_api: true, hairpin: true,
      volumes: ["/srv/photos:/photos:ro,nocreate,rslave", "/srv/seed:/seed:copy"],
      logs: { size: "1MiB", to: "syslog+tls://192.0.2.14:6514", requests: true },
    }),
    ...from(10, { unset_env: ["FROM"], other_writers: true, stop: { signal: "SIGTERM" } }),
    ...from(11, { memory: "64MiB", swap: "32MiB", oom_score_adj: 500 }),
    ...from(12, { ipv4_addresses: { back: "172.20.0.2" } }),
    ...from(13, { stop: { signal: "SIGPWR" } }),
    ...from(14, { restart: "auto", update: { only: "site=trial" }, logs: { to: "syslog+tls://192.0.2.14:6514", addresses: false } }),
  });
  if (kind < 9) return;

  cluster.service("cache", {
    image: "app", command: ["/busybox", "sleep", "9999999"], stop, health: { grace: "100ms" }, volumes: ["/bin/busybox:/busybox:ro"],
    env: { KEY: secret("key", { generate: 32 }) }, logs: { size: "64KiB" }, after: { db: "healthy-or-failed" },
    post_start: [{ command: ["/busybox", "sh", "-c", "echo after the start >/dev/shm/started"], user: "0" }],
    update: { order: "start-first", rollback: true },
  });
  cluster.volume("mirrored", { size: "64MiB", mirrors: 2, backup: false });
  cluster.service("ledger", { image: "app", command: ["ledger"], replicas: 0, volumes: ["mirrored:/data"] });
  if (kind < 10) return;

  // These hooks append, so a call that is repeated after the upgrade shows.
  const append = async (name, text) => cluster.key(name).set(`${(await cluster.key(name).get()) ?? ""}${text};`);
  cluster.key("ping").on("change", (value) => append("pong", value));
  cluster.on("service.deployed", (event) => append("deployed", event.subject));
  every("7d", () => append("weeks", "one more"));
  if (kind < 11) return;

  cluster.service("pinned", {
    command: ["sleep", "9999999"], stop, health: { grace: "100ms" }, place: { node: "n2" },
    env: { LOGIN: `ann:${secret("password")}@db` },
  });
  cluster.service("single", { image: "app", command: ["single"], replicas: 0, place: { at_most_one: true } });
  every({ cron: "0 3 29 2 *", zone: "Europe/Berlin" }, () => append("leap-years", "one more"));
}
