// What client.js (run by `disco`) and cluster.js (run by the node that leads) may use in this version of Disco. It lists
// only what works; later versions add to it.
// Scripts are ECMAScript modules. The names below are globals; `import { Cluster } from "disco"` gives the same ones
// (or `{ Cluster } from "@disco/cluster"`, `{ Provider } from "@disco/provider"`).
// A script may import other files of its own folder by relative name.

/** Waits `ms` milliseconds. Resolves with the number of seconds that passed. */
declare function delay(ms: number): Promise<number>;
/** Calls `body` after `ms` milliseconds, unless the hook has ended by then. clearTimeout() takes the returned number. */
declare function setTimeout(body: (...args: any[]) => unknown, ms?: number, ...args: any[]): number;
declare function clearTimeout(id: number): void;
/** Asks the person at the terminal. Resolves with true for "yes", for "y", and if `disco` runs with `--yes`. Without a terminal it resolves with false and prints a note. (client.js) */
declare function ask(question: string): Promise<boolean>;
/** Sends an HTTP(S) request. Limits: a body of 1 MiB, 30 s (`timeout` changes this), and 8 requests at once; further requests wait. */
declare function fetch(url: string, options?: { method?: string; headers?: Record<string, string>; body?: string; timeout?: Duration }): Promise<{ status: number; ok: boolean; text(): Promise<string>; json(): Promise<any> }>;
/** Runs a program without a shell. Limits: 1 MiB of output, 60 s (`timeout` changes this), and 16 programs at once (on a node: `external_commands_max`); further programs wait. */
declare function run(program: string, args?: string[], options?: { stdin?: string; timeout?: Duration; cwd?: string }): Promise<{ status: number | null; signal: number | null; stdout: string; stderr: string }>;
/** Calls `body` at this interval (at least 100 ms) while this node leads, until stop(). Call every() only while cluster.js loads, in init() or in configure(): the timer outlives the script's process, and a new process registers `body` there again. (cluster.js) */
declare function every(interval: Duration, body: () => unknown | Promise<unknown>): { stop(): void };
/** Names a secret of the project, which people set with `disco secret set NAME`. Scripts never see its value. (cluster.js) */
declare function secret(name: string): Secret;
interface Secret { readonly secret: string }
/**
 * Environment variables, read-only. In client.js these are yours. In cluster.js they are those of `discod` on the node that leads, not yours.
 * cluster.js gets single variables of the person who runs `disco apply` with `import { TAG } from "disco/env"`.
 */
declare const ENV: Readonly<Record<string, string>>;
/** Limits: 200 lines a second and 1 MiB for each hook. On a node, the log takes 20 lines a second after the first 200. Further lines are dropped, and their number is reported. */
declare const console: {
  log(...values: any[]): void;
  info(...values: any[]): void;
  warn(...values: any[]): void;
  error(...values: any[]): void;
  debug(...values: any[]): void;
};

/** A text with a number and the unit ms, s, m, h or d: "250ms", "30s", "1.5h". Or a number of milliseconds. */
type Duration = string | number;
/** "64MiB" | "512KiB" | "1GiB", or a number of bytes. */
type Size = string | number;

/** Nodes are `discod` processes on this machine, each with its own loopback address. This needs no root and no account, and costs nothing. */
declare class LocalProvider {
  private constructor();
  static init(options: { name: string }): Promise<LocalProvider>;
  readonly name: string;
  readonly kind: "local";
}
/**
 * Machines that exist already: `disco` installs a node on each of them over SSH. `address` may be a name from your
 * `~/.ssh/config`, which also counts for `user` and `port`. `user` must be able to use sudo or doas without a password. `host_key` is the machine's public key
 * (`ssh-ed25519 AAAA…`) or its fingerprint (`SHA256:…`). Without it, the machine's key must be in known_hosts.
 */
declare class HostsProvider {
  private constructor();
  static init(options: { name: string; hosts: Host[] }): Promise<HostsProvider>;
  readonly name: string;
  readonly kind: "hosts";
}
interface Host {
  address: string;
  user?: string;
  port?: number;
  host_key?: string;
}
/** Amazon EC2. Credentials come from the environment, else from the profile in ~/.aws, else from the instance's role (IMDSv2). */
declare class AwsProvider {
  private constructor();
  static init(options: AwsOptions): Promise<AwsProvider>;
  readonly name: string;
  readonly kind: "aws";
}
interface AwsOptions {
  name: string;
  region: string;
  /** a profile in ~/.aws; default: AWS_PROFILE, or the environment */
  profile?: string;
  /** address of another EC2 service than Amazon's, for tests */
  endpoint?: string;
  /** the name of an instance profile of yours, with which nodes may launch machines; default: `disco` makes one */
  role?: string;
  /** a network of yours, and the subnet in it for all nodes; default: the account's default network. The subnet must give machines a public address, unless you reach their private ones, for example over a VPN */
  vpc?: string;
  subnet?: string;
  /** networks that can reach the nodes, like "203.0.113.7/32"; default: the address from which `disco bootstrap` runs */
  allow?: string[];
}
/** The same providers, made with `new`: `new Provider.Local({ name })`. */
declare const Provider: {
  readonly AWS: new (options: AwsOptions) => AwsProvider;
  readonly Hosts: new (options: { name: string; hosts: Host[] }) => HostsProvider;
  readonly Local: new (options: { name: string }) => LocalProvider;
};

/** An unknown option is an error that names it. `class Mine extends Cluster` works. */
declare class Cluster {
  constructor(options: {
    name: string;
    provider: LocalProvider | AwsProvider | HostsProvider;
    // If an option differs between client.js and cluster.js, the value in cluster.js counts.
    /** wanted number of managers, which vote: 1, 3, 5 or 7 (default 3; fewer while there are fewer nodes) */
    managers?: number;
    /** with fewer live nodes than this, `below_min` applies to all services; the cluster itself keeps working (default 1) */
    min_nodes?: number;
    /** what happens to running services while there are fewer live nodes than `min_nodes` (default "keep") */
    below_min?: "stop" | "pause" | "keep";
    /** These two options limit the cost of scale() and of repairs. This is the maximum number of instances (default 16, at most 64). */
    max_nodes?: number;
    max_launches_per_hour?: number; // default 10; restarts of existing instances do not count
    /** how long a node must be lost before its instance is replaced (default "2m"; null: never) */
    replace_after?: Duration | null;
    /**
     * who issues the certificates of public names: Let's Encrypt (default; none with the provider `local`), its authority for trials, or the
     * https URL of another authority's ACME directory. `root`: the certificate (PEM) that vouches for the authority's own server.
     */
    certificates?: "letsencrypt" | "staging" | string | { url: string; root?: string };
    /**
     * who sets the DNS records of public names: you (default; null: again), or the cluster, in Route 53 or with functions of yours. `addresses`
     * gets a name and all its addresses, `text` a name and the texts of its TXT records, which names with `*` need. An empty list: there must
     * be none. Both resolve when the provider's servers know the records (docs/public.md). (cluster.js)
     */
    dns?: null | "route53" | ((name: string, addresses: string[]) => Promise<void>)
      | { addresses: (name: string, addresses: string[]) => Promise<void>; text?: (name: string, texts: string[]) => Promise<void> };
    /** the cluster posts each new problem and its end to this URL, for example of a Slack or Discord webhook (docs/watching.md); null: no longer */
    notify?: string | null;
  });
  readonly name: string;
  /** the name */
  toString(): string;

  /** In client.js: whether there is a leader and every wanted node is ready. In cluster.js: whether `disco status` would report no problem. */
  healthy(): Promise<boolean>;
  // ---- the steps of a bootstrap (client.js). If a step was interrupted, call it again: it continues where it stopped.
  set_key_pair(pair: { private: string; public: string }): Promise<void>;
  start_instance(options?: { image?: string; instance_type?: string; spot?: boolean; disk?: Size }): Promise<Instance>;
  attach_ip(): Promise<string>;
  primary_ip(): Promise<string>;
  ssh_install(): Promise<void>;
  join(): Promise<void>;
  destroy(): Promise<void>;
  /** Sets how many nodes the cluster keeps. Resolves when that many nodes are ready. (client.js; also cluster.js after configure(), but not with HostsProvider, because only `disco` can install nodes on its machines) */
  scale(nodes: number): Promise<void>;

  // ---- the present state
  nodes(): Promise<Node[]>;
  /** the services of this project */
  services(): Promise<ServiceStatus[]>;
  leader(): Promise<Node | null>;
  /** a key of this project in the replicated key-value store */
  key(name: string): Key;

  /** These call the functions of the option `dns`, to try them: disco eval 'cluster.set_addresses("test.example.org", ["192.0.2.1"])' (cluster.js) */
  set_addresses(name: string, addresses: string[]): Promise<void>;
  set_text(name: string, texts: string[]): Promise<void>;

  // ---- desired state (cluster.js)
  /** In configure(), this declares the service; a service that is no longer declared is removed. Later, it changes the service at once. An unknown field is an error that names it. */
  service(name: string, spec: ServiceSpec): Service;
  /** A service that exists already. */
  service(name: string): Service;
  /** Declares all services of a Compose file: import stack from "./compose.yaml"; cluster.stack(stack). The service `db` of the stack `blog` is called `blog-db`. */
  stack(stack: Stack): void;
  /** In configure(): how this volume is copied (docs/backups.md). Default: every night; `false`: only by `disco volume backup`.
   *  `every`: default "1d", at least "15m". `before`: a command that runs in the volume's service first. `pause`: how long the services may be
   *  paused; default "10s", at most "5m", 0: not at all. `skip`: patterns of files to leave out.
   *  `size`: the most that the volume may take, at least "16MiB" (docs/containers.md). Its node needs root. A change restarts its services.
   *  `disk`: on AWS, an EBS volume of this size, in whole GiB, which follows its services within a zone (docs/aws.md). It cannot change, and
   *  excludes `size` and `on_loss`.
   *  `on_loss`: default "wait". With `restore` (at least "20s"), the newest copy takes the volume's place when its node is silent for this long.
   *  Its services then stop if their node reaches no leader for two thirds of this time. */
  volume(name: string, options: { size?: Size; disk?: Size; on_loss?: "wait" | { restore: Duration }; backup?: boolean | { every?: Duration; before?: string[]; pause?: Duration; skip?: string[] } }): void;
  /** In configure(): where the copies of this project's volumes go; default "node". `endpoint`: default Amazon's for `region`, whose default is
   *  "us-east-1". `key`: holds ACCESS_KEY_ID:SECRET_ACCESS_KEY; default secret("s3"). `rate`: bytes a second for each copy; default "20MiB".
   *  `keep`: copies stay this long, and up to twice as long; default "60d", from "1d" to "366d". */
  backups(options: { to?: "node" | `s3://${string}`; endpoint?: string; region?: string; key?: Secret; rate?: Size; keep?: Duration }): void;
  /** Calls `body` for each such event while this node leads. Call on() while cluster.js loads, in init() or in configure(). */
  on(event: EventName, body: (event: ClusterEvent) => unknown | Promise<unknown>): void;
}

/** What the import of a Compose file gives. `disco` reads the file; the cluster gets only its services. */
interface Stack { readonly stack: string }
/** The variables of the person who runs `disco apply` that the script imports by name. Each is a string. (cluster.js) */
declare module "disco/env";
declare module "*.yaml" { const stack: Stack; export default stack }
declare module "*.yml" { const stack: Stack; export default stack }

type EventName =
  | "leader" | "follower" // this node became the leader, or is no longer the leader
  | "node.joined" | "node.lost" | "node.back" | "node.left" | "node.leaving" | "node.draining" | "node.preferred"
  | "instance.started" | "instance.stopped" | "instance.terminated"
  | "instance.ending" | "instance.failed" // the cluster ends a machine, and `text` says why; the provider refused a launch (one event for all attempts)
  | "service.updated" | "service.degraded" | "service.healthy"
  | "task.started" | "task.exited"
  | "volume.created" | "volume.removed" | "volume.restored" | "volume.deleted" // given up; brought back; its data was deleted
  | "volume.moved" | "volume.not_moved" | "volume.not_copied" | "volume.not_restored" // `text` says where to, or why not
  | "image.pushed" | "image.removed"
  | "cluster.scaled" | "cluster.below_min" | "cluster.recovered" | "cluster.at_min" | "cluster.destroyed" | "cluster.clock"
  | "script.reloaded" | "script.failed"
  | "ca.introduced" | "ca.certifying" | "ca.showing" | "ca.replaced"
  | "certificate.ready" | "certificate.failing" // of a public name; `text` says until when, or what is wrong
  | "admin.issued" | "admin.renewed" | "admin.revoked"; // an administrator's certificate

/** `at`: milliseconds since 1970; `subject`: the node, service, task or instance that the event is about, empty for the whole cluster; `text`: a sentence for people. */
interface ClusterEvent { id: number; at: number; name: EventName; subject: string; text: string }

/** `disco node ls --json` prints the same objects. `joined_ms`: when the node joined; `since_ms`: when it got its present state; `reason`: why it is lost or unreachable. An unreachable node runs and calls others, but cannot be called. */
interface Node {
  id: string; name: string; address: string; role: "manager" | "worker"; state: "joining" | "ready" | "unreachable" | "draining" | "lost" | "left"; leader: boolean;
  cpus: number; memory: number; labels: Record<string, string>; instance: string | null; joined_ms: number; since_ms: number;
  reason: string | null; preference: "manager" | "worker" | null; clock_ahead_ms: number; task_users: "own" | "daemon" | "former" | null; toString(): string;
}
interface Instance { id: string; address: string; private_address: string; state: string }
/** In configure(), set() declares the value. on() works like Cluster.on (cluster.js); its `body` gets the new value, or null if the key was deleted. */
interface Key { readonly name: string; toString(): string; get(): Promise<string | null>; set(value: string): Promise<void>; delete(): Promise<void>; on(event: "change", body: (value: string | null) => unknown | Promise<unknown>): void }

interface ServiceSpec {
  /** An image: its containers run without Docker. "postgres:16", "ghcr.io/me/app:2", or the name of an image from `disco image push`.
   *  `disco apply` finds out which image the name stands for now, and all nodes run that one until the next apply or `disco service update`. */
  image?: string;
  /** Instead of `image`: a folder with a Dockerfile beside cluster.js, like ".". `disco apply` lets Docker, Podman or Buildah on your machine build it, and sends
   *  the image to the cluster if it has changed. `image: "./app.tar"` does the same with an archive of `docker save`. */
  build?: string;
  /** the program and its arguments; there is no shell. With `image` it replaces the image's CMD and may be missing */
  command?: (string | Secret)[];
  /** the folder in which the program starts, an absolute path (default "/") */
  cwd?: string;
  user?: string;
  /** how a task is ended: with `signal` (default SIGTERM), and with SIGKILL after `timeout` (default 10 s) */
  stop?: { signal?: "SIGHUP" | "SIGINT" | "SIGQUIT" | "SIGKILL" | "SIGUSR1" | "SIGUSR2" | "SIGTERM" | "SIGWINCH"; timeout?: Duration };
  /** a service waits until all secrets that it names are set; a new value of a secret replaces its tasks */
  env?: Record<string, string | Secret>;
  /** needs `image`: path inside the container -> content of the file. The files are in memory and cannot be changed. */
  files?: Record<string, string | Secret>;
  /** default 1 */
  replicas?: number | "every-node";
  /** `port` is the name of a port. The node chooses a free port for it, which the task finds in DISCO_PORT_<port> (the first one also in PORT).
   *  TaskStatus.ports maps each `port` to the chosen one. `public` is a fixed port of the node. With `image` and TCP, an update then starts the
   *  new task on another node first, if one is free. Otherwise it stops the old task first. */
  ports?: (number | { port: number; public?: number; protocol?: "tcp" | "udp" })[];
  memory?: Size;
  /** cores: 0.5, 2 */
  cpus?: number;
  /** `labels`: what the node must have; `spread`: the tasks are spread over the nodes; `avoid`: services whose nodes are used only if no other node is possible */
  place?: { labels?: Record<string, string>; spread?: "node"; avoid?: string[] };
  /** default: "always". "never" and "on-failure": a task whose program ends with exit code 0 is done. It does not run again until the declaration changes, or until
   *  `disco service restart`. The wait before a restart begins with `backoff` (default 500 ms) and doubles up to a minute. `max`: restarts in a row before the task is
   *  given up (default: no limit) */
  restart?: "always" | "on-failure" | "never" | { policy?: "always" | "on-failure" | "never"; backoff?: Duration; max?: number };
  /** The program runs at these times, and ends each time: five fields of cron (minute, hour, day of the month, month, day of the week), in UTC unless `zone` is given
   *  ("Europe/Berlin"). If the last run has not ended at the next time, that time is skipped, unless `overlap` is set. `restart` is then "never" (default) or "on-failure". */
  schedule?: string | { cron: string; zone?: string; overlap?: boolean };
  /** How the node finds out whether a task works. At most one of: `command`, a program that runs inside the task and ends with 0; `http`, "/up" (on the first of
   *  `ports`) or ":8080/up", which answers with a status from 200 to 399; `tcp`, a port that accepts connections. Without them the check of the image counts;
   *  `false` turns that off. A new task is checked about once a second until a check passes, and counts as running then. After that, a check follows `every` (default
   *  30s) after the one before. It has failed if it takes longer than `timeout` (default 30s). After `failures` in a row (default 3), or if none has passed within
   *  `grace` (default 5m), the task is restarted. Without any check, a task counts as running when its process has stayed up for `grace` (default 1s). */
  health?: false | { command?: string[]; http?: string; tcp?: number; every?: Duration; timeout?: Duration; failures?: number; grace?: Duration };
  /** Services that must have reached something before this one starts for the first time or is updated; restarts do not wait. "started": a process of it runs;
   *  "healthy": one of its tasks is healthy; "done": all of its tasks have ended with exit code 0. If that takes longer than `update.deadline`, the update stops. */
  after?: Record<string, "started" | "healthy" | "done">;
  /** The services that a task can call. `["db"]`: at `db:5432`, on any node and any port. `{ database: "db" }`: by another name. `"blog/db"`: of another
   *  project. The task also finds DB_HOST and DB_PORT. Without an image, only these variables work. */
  links?: string[] | Record<string, string>;
  /** instead of a program or an image: an address outside the cluster that other services can link to, like "10.0.0.9:5432" */
  external?: string;
  /** The names at which visitors from outside reach the first of `ports`: "example.org", or only a path of it: "example.org/api". A list: the
   *  other names redirect to the first. `true`: no name, only the addresses of the nodes. `password`: a secret with lines `user:password`.
   *  "*.example.org" stands for all names with one more part. `timeout`: how long an answer may take to begin (default 1m). `certificate`: a
   *  secret with a certificate of yours and its key, as PEM; otherwise the cluster orders one (docs/public.md) */
  public?: string | string[] | true | { names: string[]; password?: Secret; timeout?: Duration; certificate?: Secret };
  /** default: start-first, one at a time, rollback only if `health` declares a check, 5 min */
  update?: { order?: "start-first" | "stop-first"; parallel?: number; rollback?: boolean; deadline?: Duration };
}
/** The options of a container. They need `image`. */
interface ServiceSpec {
  /** instead of the image's entrypoint */
  entrypoint?: string[];
  /** "data:/var/lib/data": a volume, which is a folder with data on one node; its service stays there, has at most one task, and an update stops it first.
   *  "./site:/site:ro", "./app.conf:/etc/app.conf": a folder or file beside cluster.js, which `disco apply` sends; a folder without `:ro` becomes a volume that begins with its content.
   *  "/mnt/photos:/photos": a folder of the node. `:ro` at the end: the task cannot change it. */
  volumes?: string[];
  /** folders that are empty at each start, in memory; size of /dev/shm (default 64MiB); whether the image's files cannot be changed */
  tmpfs?: string[]; shm?: Size; read_only?: boolean;
  hostname?: string;
  /** a small first process that reaps processes without a parent and forwards signals */
  init?: boolean;
  /** "own" (default): the task has a network of its own, so ports of different tasks never clash, and a declared port is the port inside. "host": the node's network */
  network?: "own" | "host";
  /** names as in capabilities(7), without CAP_; without this a container has those that Docker gives, except MKNOD */
  capabilities?: { add?: string[]; drop?: string[] };
  /** all capabilities and devices; devices of the node, like "/dev/ttyUSB0"; "host": the task sees the node's processes */
  privileged?: boolean; devices?: string[]; pid?: "own" | "host";
  /** further names: an address, or "node" for the node itself */
  hosts?: Record<string, string>;
  /** at most this many processes and threads; open files of each process */
  pids?: number; limits?: { nofile?: number };
}
/** scale(), restart(), rollback() and remove() work only after configure(). scale() counts until the next `disco apply`. For a service with a schedule, restart() begins a run now, and scale(0) pauses it. */
interface Service { readonly name: string; toString(): string; scale(replicas: number): Promise<void>; restart(): Promise<void>; rollback(): Promise<void>; remove(): Promise<void>; status(): Promise<ServiceStatus> }
/** `disco service ls --json` prints the same objects. `healthy`: number of tasks that run or have ended as intended, on nodes that are not lost. */
interface ServiceStatus {
  name: string; project: string; desired: number; running: number; healthy: number; version: number; command: string[];
  image: string | null; roll: "going" | "done" | "stopped"; roll_problem: string | null; unplaced: string[]; scaled_by_hand: boolean; public: string[]; tasks: TaskStatus[];
  /** of a service with a schedule: when it runs next, and its newest runs, oldest first. `failure`: why the run failed */
  schedule: string | null; next_run_ms: number | null; runs: { task: string; due_ms: number; ended_ms: number | null; failure: string | null }[];
}
interface TaskStatus {
  id: string; service: string; node: string; state: "pending" | "starting" | "running" | "stopping" | "exited" | "failed" | "paused" | "held";
  exit: { code: number | null; signal: number | null } | null; last_error: string | null; address: string | null; ports: Record<number, number>;
  version: number; restarts: number; pid: number | null; wanted: boolean;
  /** while the node fetches the image: how much of it is there, in percent */
  fetched: number | null;
}

// ---- the functions that a script exports
// client.js
//   init(): Cluster                       bootstrap(cluster)                  destroy(cluster)
// cluster.js (only init is necessary)
//   init(): Cluster
//   project                               export const project = "blog": this folder is a further project of an existing cluster. It has
//                                         its own services and keys, needs no init, and cannot set options of the cluster. Without this
//                                         line the folder is the cluster's first project.
//   configure(cluster)                    declares services and keys, and calls every() and on(). The leader runs it when the script is
//                                         loaded and after every election; `disco plan` runs it, too. It can read the cluster's state, but
//                                         not change it.
//   leader(cluster, node)                 runs once when this node becomes the leader, and once when the cluster gets other modules
//   follower(cluster, node)               this node is no longer the leader
// The process that runs cluster.js may end between two calls, and its variables are lost then. So keep state in cluster.key().
