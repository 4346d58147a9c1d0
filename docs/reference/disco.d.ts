// The API that scripts can use in this version of Disco. `disco` runs client.js on your machine, and the cluster's leader runs cluster.js.
// A note like (client.js) marks a feature of that script only. Later versions add to this API.
// Scripts are ECMAScript modules. The names below are globals; `import { Cluster } from "disco"` gives the same ones
// (or `{ Cluster } from "@disco/cluster"`, `{ Provider } from "@disco/provider"`).
//
// A script runs in Disco's own interpreter, not in Node, and outside your containers. It has no access to files or sockets: there is no
// `require`, and no node:fs, os, net, tls, dns, http, https, stream, readline or worker_threads. Use these:
//   files, programs, TCP, TLS, DNS   run("df", ["-P"]) on the script's machine; cluster.service("db").exec("psql", […]) in a task
//   HTTP                             fetch(); a script cannot listen, and a body is no stream
//   state                            cluster.key(); variables may be lost between two hooks, and the leader may be another machine by then
//   later or repeated work           every(); hooks run one at a time, for at most five minutes, and their timers end with them
//   files of the script's folder     import by relative name, also `with { type: "json" }` or "text"; bundle a package from npm first
// It has console, timers, URL, Headers, Response, FormData, AbortController, TextEncoder, btoa and structuredClone, and the everyday parts
// of Buffer, process (env), and of node:assert, child_process (exec and execFile, nothing synchronous), crypto, events, path, querystring,
// timers/promises, url, util and zlib (no Brotli). docs/reference/javascript.md has the details.
//   crypto    has random values, MD5, SHA-1, SHA-2, HMAC, and the names, dates and fingerprints of an X509Certificate.
//             It lacks ciphers, key pairs and their signatures (RS256), PBKDF2 and scrypt: use run("openssl", […]).
//   Intl      has DateTimeFormat (all zones), NumberFormat, RelativeTimeFormat, ListFormat, PluralRules and Collator (English and German).
//             It lacks DisplayNames, DurationFormat, Locale and Segmenter.
//   secret()  cannot be cut, hashed or encoded, so btoa(), Buffer and createHmac() refuse it. For an HMAC, use crypto.subtle.
//             For Basic authentication, write fetch(`https://${encodeURIComponent(user)}:${secret("token")}@host/path`).
// The types of all these come from your editor. Nothing here collides with the types of browsers or Node, so an app may share the folder.

/** Waits `ms` milliseconds. Resolves with the number of seconds that passed. */
declare function delay(ms: number): Promise<number>;
/**
 * Asks the user a yes/no question. Resolves with true if the answer is "yes" or "y", or if `disco` runs with `--yes`. Without a terminal it
 * resolves with false and prints a note. (client.js)
 */
declare function ask(question: string): Promise<boolean>;
/**
 * Sends an HTTP(S) request. Limits: a body of 1 MiB, 30 s (`timeout` changes this), and 8 requests at once; further requests wait. In
 * cluster.js, the host can be a service of the project, like "http://web:8080/". The URL, the headers and the body can have secrets;
 * such a request follows no redirect.
 */
declare function fetch(url: string | URL | Request | Secret, options?: FetchOptions): Promise<Response>;
interface FetchOptions extends Omit<RequestInit, "headers" | "body"> {
  headers?: RequestInit["headers"] | Record<string, string | Secret | (string | Secret)[]>;
  body?: RequestInit["body"] | Secret;
  timeout?: Duration;
}
/**
 * Runs a program without a shell. Limits: 1 MiB of output, 60 s (`timeout` changes this), and 16 programs at once (on a node:
 * `external_commands_max`); further programs wait. Modules of a deploy certificate need the permission `run` (docs/concepts/access.md).
 * `env` replaces all variables, as in Node: `{ ...ENV, LC_ALL: "C" }`.
 */
declare function run(program: string, args?: string[], options?: ExecOptions & { cwd?: string; env?: Record<string, string | undefined> }): Promise<ProgramResult>;
interface ExecOptions { stdin?: string; timeout?: Duration }
interface ProgramResult { status: number | null; signal: number | null; stdout: string; stderr: string }
/**
 * Calls `body` at this interval (at least 100 ms), or at the times of a schedule like "0 3 * * *", until stop().
 * Call it only while cluster.js loads, in init() or in configure(), because each new process of the script must register `body` again.
 * (cluster.js)
 */
declare function every(interval: Duration | { cron: string; zone?: string }, body: () => unknown | Promise<unknown>): { stop(): void };
/**
 * Names a secret of the project, which users set with `disco secret set NAME`. Scripts never see its value. (cluster.js)
 * It can be part of a text in `env`, `files` and fetch(), like `postgres://app:${secret("db")}@db/app`.
 * `generate`: if the secret has no value, the cluster makes one, of this many letters and digits (16 to 256).
 */
declare function secret(name: string, options?: { generate?: number }): Secret;
/** `generate` is in the services of a Compose file */
interface Secret { readonly secret: string; readonly generate?: number }
/**
 * Environment variables, read-only. In client.js, these are the variables of your shell. In cluster.js, they are the variables of `discod`
 * on the leader. To use a variable of your shell in cluster.js, import it: `import { TAG } from "disco/env"`. `disco apply` then sends its
 * value. For modules of a deploy certificate without the permission `run`, ENV is empty.
 */
declare const ENV: Readonly<Record<string, string>>;

/** A text with a number and the unit ms, s, m, h or d: "250ms", "30s", "1.5h". Or a number of milliseconds. */
type Duration = string | number;
/** "64MiB" | "512KiB" | "1GiB", or a number of bytes. */
type Size = string | number;

/**
 * Nodes are `discod` processes on this machine, each with its own loopback address. This needs no root and no account, and costs nothing.
 */
declare class LocalProvider {
  private constructor();
  static init(options: { name: string }): Promise<LocalProvider>;
  readonly name: string;
  readonly kind: "local";
}
/**
 * Machines that exist already: `disco` installs a node on each of them over SSH. `address` may be a name from your `~/.ssh/config`, which
 * then also provides `user` and `port`. `user` must be root, or be able to use sudo or doas. `host_key` is the machine's public key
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
  /** for `place` and `ingress`; `disco bootstrap` sets them */
  labels?: Record<string, string | number | boolean>;
}
/** Amazon EC2. `disco` uses the credentials that the `aws` command would use (docs/reference/aws.md). */
declare class AwsProvider {
  private constructor();
  static init(options: AwsOptions): Promise<AwsProvider>;
  readonly name: string;
  readonly kind: "aws";
  /** Stands for the nodes' role, which the cluster has without this call too. `name` is only a label; IAM calls it disco-CLUSTER-ID. */
  role(options?: { name?: string }): Promise<AwsRole>;
  /** The same as `new FileStorage.S3({ …, provider: this })`. */
  storage(options?: { bucket?: string; role?: AwsRole }): Promise<S3Storage>;
}
interface AwsRole { readonly name: string }
interface S3Storage { readonly bucket?: string }
declare const FileStorage: {
  /** A bucket for the option `storage`, in the cluster's region. `bucket`: its name; default: disco-CLUSTER-ID. */
  readonly S3: new (options: { provider: AwsProvider; bucket?: string; role?: AwsRole }) => S3Storage;
};
interface AwsOptions {
  name: string;
  /** default: the region of this folder's cluster; for a new cluster that of the `aws` command, or else "eu-central-1" */
  region?: string;
  /** a profile in ~/.aws; default: AWS_PROFILE, or the environment */
  profile?: string;
  /** the URL of one server that stands in for Amazon's EC2, IAM, S3 and STS, for tests */
  endpoint?: string;
  /** the name of your own instance profile that lets nodes launch machines; default: `disco` makes one */
  role?: string;
  /**
   * your own network (VPC), and the subnet for all nodes; default: the account's default network. The subnet must give machines a public
   * address, unless you can reach their private addresses, for example over a VPN
   */
  vpc?: string;
  subnet?: string;
  /** networks that can reach the nodes, like "203.0.113.7/32"; default: the address from which `disco bootstrap` runs */
  allow?: string[];
}
/**
 * Any cloud whose machines run cloud-init, through the functions of a module. `disco init --provider hetzner` writes one
 * (docs/reference/clouds.md).
 */
declare class ScriptProvider {
  private constructor();
  /** `disco bootstrap` takes these options from client.js, and gives the module and the token to the cluster. */
  static init(options: {
    name: string;
    /** a file in the project folder that imports no other, like "./hetzner.js" */
    module: string;
    /** the environment variable that has the cloud's token, like "HCLOUD_TOKEN" */
    token_variable?: string;
    /** networks that can reach the nodes, like "203.0.113.7/32"; default: the address from which `disco bootstrap` runs */
    allow?: string[];
    /** what the module's functions get as `cloud.options` */
    options?: Record<string, unknown>;
  }): Promise<ScriptProvider>;
  readonly name: string;
  readonly kind: "script";
}
/** The first three providers, made with `new`: `new Provider.Local({ name })`. */
declare const Provider: {
  readonly AWS: new (options: AwsOptions) => AwsProvider;
  readonly Hosts: new (options: { name: string; hosts: Host[] }) => HostsProvider;
  readonly Local: new (options: { name: string }) => LocalProvider;
};

/** An unknown option is an error that names it. `class Mine extends Cluster` works. */
declare class Cluster {
  constructor(options: {
    name: string;
    /** only a cluster.js with `seeds` may leave it out */
    provider?: LocalProvider | AwsProvider | HostsProvider | ScriptProvider;
    /**
     * only in cluster.js: the DNS name, or the https URL of a list, at which nodes and `disco` find the managers
     * (docs/reference/node-images.md).
     * The leader keeps it up to date through `dns`, or calls `publish` with their IP addresses. `null` removes the option.
     */
    seeds?: string | { at: string; publish?: (addresses: string[]) => Promise<void> } | null;
    // If an option differs between client.js and cluster.js, the value in cluster.js is used.
    /** wanted number of managers, which vote: 1, 3, 5 or 7 (default 3; fewer while there are fewer nodes) */
    managers?: number;
    /** with fewer live nodes than this, `below_min` applies to all services; the cluster itself keeps working (default 1) */
    min_nodes?: number;
    /** what happens to running services while there are fewer live nodes than `min_nodes` (default "keep") */
    below_min?: "stop" | "pause" | "keep";
    /**
     * `max_nodes` and `max_launches_per_hour` limit the cost of scale() and of repairs. `max_nodes` is the maximum number of instances
     * (default 16, at most 250).
     */
    max_nodes?: number;
    max_launches_per_hour?: number; // default 10; restarts of existing instances do not count
    /**
     * launch machines while tasks fit on no node, and end those that were needless for `down_after` (default "10m"); null: off
     * (docs/reference/load.md)
     */
    nodes?: { min: number; max: number; down_after?: Duration } | null;
    /** how long a node must be lost before its instance is replaced (default "2m"; null: never) */
    replace_after?: Duration | null;
    /**
     * Who issues the TLS certificates for the names of public services. "letsencrypt" is the default, except with the provider `local`,
     * which orders no certificates by default. "staging" is Let's Encrypt's test authority. You can also give the https URL of another
     * authority's ACME directory. `root` is the root certificate (PEM) that verifies that authority's own server. `email` is the contact
     * address of the cluster's account, which some authorities require.
     */
    certificates?: "letsencrypt" | "staging" | string | { url: string; root?: string; email?: string };
    /**
     * Who sets the DNS records of public names: you (the default, or `null`), or the cluster, through "route53", the module of a
     * ScriptProvider ("provider"), or your functions.
     * `addresses` gets a name and all its addresses. `text` gets a name and the texts of its TXT records; only wildcard names need it. An
     * empty list means that the records must be deleted. Neither function may resolve before the DNS provider's servers have the records
     * (docs/reference/public.md). (cluster.js)
     */
    dns?: null | "route53" | "provider" | ((name: string, addresses: string[]) => Promise<void>)
      | { addresses: (name: string, addresses: string[]) => Promise<void>; text?: (name: string, texts: string[]) => Promise<void> };
    /**
     * A URL, like a Slack or Discord webhook, that gets a notice when a problem begins or ends (docs/guides/watching.md). `null`: off.
     */
    notify?: string | null;
    /** The cluster calls this URL once a minute while it has no problem, so that a watcher notices its death. `null` turns that off. */
    heartbeat?: string | null;
    /** How long a device may be absent before that is a problem (docs/reference/devices.md). The default is "7d". */
    device_absence?: Duration;
    /** only in cluster.js: the /16 from which containers get their addresses, like "10.88.0.0/16". They reach no outside host in it. */
    network_range?: string;
    /** only in client.js: a file of at most 4 KiB that each new machine runs once as root, before its node is installed */
    setup?: string;
    /** only in cluster.js: the proxies that may say who a client is (docs/reference/public.md). `null` removes the list. */
    trusted_proxies?: Addresses | null;
    /**
     * On AWS: the bucket of `cluster.backups({ to: "s3" })`, which becomes the default for this project (docs/reference/aws.md).
     * (cluster.js)
     */
    storage?: S3Storage;
    /** On AWS: the nodes' role. It is the same without this option. */
    role?: AwsRole;
  });
  readonly name: string;
  /** in cluster.js: the project that it was applied to, like "shop-staging"; "" for the first one */
  readonly project: string;
  /** the name */
  toString(): string;

  /**
   * In client.js: whether there is a leader and every wanted node is ready. In cluster.js: whether `disco status` would report no problem.
   */
  healthy(): Promise<boolean>;
  // ---- the steps of a bootstrap (client.js). If a step was interrupted, call it again: it continues where it stopped.
  set_key_pair(pair: { private: string; public: string }): Promise<void>;
  start_instance(options?: { image?: string; instance_type?: string; spot?: boolean; disk?: Size; cpu_credits?: "standard" | "unlimited" }): Promise<Instance>;
  attach_ip(): Promise<string>;
  primary_ip(): Promise<string>;
  ssh_install(): Promise<void>;
  /** @deprecated Only prints a note: nodes join by themselves, and scale() waits for them. */
  join(): Promise<void>;
  destroy(): Promise<void>;
  /**
   * Sets how many nodes the cluster keeps. Resolves when that many nodes are ready. Works in client.js. Also works in cluster.js after
   * configure(), except with HostsProvider, because only `disco` can install nodes on existing machines.
   */
  scale(nodes: number): Promise<void>;

  // ---- the present state
  nodes(): Promise<ClusterNode[]>;
  /** the services of this project */
  services(): Promise<ServiceStatus[]>;
  /** what the servers, and this project's tasks there, use during the next second; not in configure() */
  usage(): Promise<NodeUsage[]>;
  leader(): Promise<ClusterNode | null>;
  /** a key of this project in the replicated key-value store */
  key(name: string): Key;

  /**
   * set_addresses() and set_text() call your functions in the option `dns`, so that you can test them: disco eval
   * 'cluster.set_addresses("test.example.org", ["192.0.2.1"])' (cluster.js)
   */
  set_addresses(name: string, addresses: string[]): Promise<void>;
  set_text(name: string, texts: string[]): Promise<void>;

  // ---- desired state (cluster.js)
  /**
   * In configure(), this declares the service; a service that is no longer declared is removed. Outside of configure(), this changes the
   * service at once. An unknown field is an error that names it.
   */
  service(name: string, spec: ServiceSpec): Service;
  /** A service that exists already. */
  service(name: string): Service;
  /**
   * Declares all services of a Compose file: import stack from "./compose.yaml"; cluster.stack(stack). The service `db` of the stack `blog`
   * is called `blog-db`. `options` changes services by their names in the file: { web: { public: "example.org" } }. Objects like `env` are
   * merged, null removes an option or an entry, and all other values replace those of the file.
   */
  stack(stack: Stack, options?: Record<string, Changes<ServiceSpec>>): void;
  /**
   * In configure(): sets the options of a volume.
   * The name "*" stands for all volumes of the project's services, and "web:*" for those of one service. These take no `disk`.
   * `backup`: how the volume is backed up (docs/reference/backups.md). Default: every night. With `false`, only by `disco volume backup`.
   * `name` may be a bind mount that a service writes to, like "/mnt/photos".
   * It has only `backup`, which is off unless it is named here.
   * `backup.every`: the interval between backups; default "1d", at least "1m".
   * `backup.before`: a command that runs in the volume's service before each backup.
   * `backup.pause`: how long the services may be paused for a backup; default "10s", at most "5m". With 0, they are not paused.
   * `backup.skip`: patterns of files to leave out.
   * `size`: the volume's size limit, at least "16MiB" (docs/reference/volumes.md). This needs root on the volume's node. Changing
   * the size restarts the volume's services.
   * `disk`: on AWS, stores the volume on an EBS volume of this size, in whole GiB. That disk follows the volume's services to other machines
   * in its zone (docs/reference/aws.md). The option cannot change later, and excludes `size`, `mirrors` and `on_loss`.
   * With a deploy certificate, `disco apply` refuses a new or larger `disk`.
   * `on_loss`: what happens if the volume's node is lost; default "wait". With `restore` (at least "20s"), the newest backup replaces the
   * volume when the node has been silent for this long. To prevent two writers, the volume's services then stop if their node cannot reach
   * a leader for two thirds of this time. A node that is drained or was shut down gets at least 30 minutes. Set `backup.every` too.
   * `mirrors`: keeps the volume on a second node, which takes over with every acknowledged write (docs/guides/mirrors.md). It needs `size`,
   * and excludes `on_loss`.
   */
  volume(name: string, options: { size?: Size; disk?: Size; mirrors?: 2; on_loss?: "wait" | { restore: Duration }; backup?: boolean | { every?: Duration; before?: (string | Secret)[]; pause?: Duration; skip?: string[] } }): void;
  /**
   * In configure() of the first project: how nodes build images. `disco` then no longer asks before a build as root.
   * Defaults: the `memory` that is free on the node, a `deadline` of "30m", and a `cache` of "5GiB" on each node.
   * `image`: a pushed builder image.
   * `user_namespace`: root of a build is an ordinary user of the node. Default: where the kernel allows it (docs/reference/builds.md).
   */
  builds(options?: { image?: string; place?: { labels?: Record<string, string> }; memory?: Size; deadline?: Duration; cache?: Size; user_namespace?: boolean }): void;
  /**
   * In configure(): sets where the backups of this project's volumes are stored.
   * Without `to`, a project uses the first project's destination, or else another node.
   * `to`: "node" for another node, "s3" for a bucket that `disco` makes on AWS and that needs no key, or a bucket of yours.
   * A path like "/mnt/usb/disco" is a folder on a second disk of each volume's own node.
   * `endpoint`: the URL of the S3 service; default: Amazon's service in `region`. `region`: default "us-east-1".
   * `key`: a secret that contains ACCESS_KEY_ID:SECRET_ACCESS_KEY; default secret("s3").
   * `rate`: the speed limit of each backup, in bytes/s; default "20MiB", but none for a backup that you or an update start.
   * `keep`: how long backups stay, unless disk space runs out (docs/reference/backups.md); default "60d", from "1d" to "366d".
   * `verify`: all of a repository is verified within this time; default "7d", and "62d" in a bucket.
   */
  backups(options: { to?: "node" | "s3" | `s3://${string}` | `/${string}`; endpoint?: string; region?: string; key?: Secret; rate?: Size; keep?: Duration; verify?: Duration }): void;
  /**
   * In configure() of the first project: keeps `project` at the newest commit of a branch (docs/reference/deploy.md). This grants builds:
   * whoever can push to the branch runs code on the node that builds, and as its root unless builds have a user namespace.
   */
  deploy(project: string, from: {
    /** "https://HOST/PATH", "ssh://git@HOST/PATH" or "git@HOST:PATH" */
    git: string;
    /** default: the repository's own */
    branch?: string;
    /** in place of `branch`: a pattern like "v*"; the highest tag is deployed */
    tag?: string;
    /** the public name of a repository without cluster.js; it replaces that of a Compose file */
    public?: string;
    /** the secrets of `env` that the ARGs of a lone Dockerfile get; they always get its texts */
    build_args?: string[];
    /** the volumes, paths and public hosts that it may share with its other environments, and the routes that it may leave open */
    share?: string[];
    /** a project for each matching branch: docs/reference/previews.md */
    previews?: {
      /** like "feature/*" */
      branches: string;
      /** like "*.preview.example.org" */
      public: string;
      /** default 20 */
      max?: number;
      /** how long a preview stays without a commit; default "7d" */
      keep?: Duration;
      /** default "10m" */
      sleep?: Duration;
      env?: Record<string, string | Secret>;
      password?: Secret;
      certificate?: Secret;
    };
    /** has the cluster.js, the Compose file or the Dockerfile; default "." */
    folder?: string;
    /** the Compose file below `folder`, if it has another name or place; a cluster.js is then not read */
    compose?: string;
    /** USER:TOKEN, or a private SSH key */
    login?: Secret;
    /** for SSH: what `ssh-keyscan HOST` prints */
    host_key?: string;
    /** for HTTPS: a private certificate authority, as PEM */
    ca?: string;
    /** the time between two polls; default "1m" */
    every?: Duration;
    /** a request for /.disco/deploy/PROJECT/SECRET on any public name makes it poll at once */
    webhook?: Secret;
    /** environment variables for Compose files, a missing .env, and "disco/env" */
    env?: Record<string, string | Secret>;
    /** further permissions of its deploy certificate */
    allow?: ("run" | "processes" | "node" | "projects")[];
  }): void;
  /** Calls `body` for each such event while this node leads. Call on() while cluster.js loads, in init() or in configure(). */
  on(event: EventName | "*", body: (event: ClusterEvent) => unknown | Promise<unknown>): void;
}

/** The result of importing a Compose file. `disco` reads the file, and turns it into services. */
interface Stack { readonly stack: string }
type Changes<T> = T extends Secret | unknown[] ? T : T extends object ? { [Name in keyof T]?: Changes<T[Name]> | null } : T;
/**
 * The environment variables of the user who runs `disco apply`. The script gets only those that it imports by name. Each is a string.
 * (cluster.js)
 */
declare module "disco/env";
declare module "disco" {
  const all: typeof globalThis & { disco: typeof disco; ENV: typeof ENV; Provider: typeof Provider; FileStorage: typeof FileStorage } & { Cluster: typeof Cluster; LocalProvider: typeof LocalProvider; AwsProvider: typeof AwsProvider; HostsProvider: typeof HostsProvider; ScriptProvider: typeof ScriptProvider };
  export = all;
}
declare module "@disco/cluster" { import all = require("disco"); export = all }
declare module "@disco/provider" { import all = require("disco"); export = all }
declare module "@disco/storage" { import all = require("disco"); export = all }
/** with { type: "text" } */
declare module "*.txt" { const text: string; export default text }
declare module "*.conf" { const text: string; export default text }
declare module "*.yaml" { const stack: Stack; export default stack }
declare module "*.yml" { const stack: Stack; export default stack }
declare module "*Dockerfile" { const stack: Stack; export default stack }

type EventName =
  | "leader" | "follower" // this node became the leader, or is no longer the leader
  | "node.joined" | "node.lost" | "node.back" | "node.left" | "node.leaving" | "node.draining" | "node.preferred" | "node.differed"
  | "node.changed" // a device has got another name or other labels
  | "node.booted" // its machine has booted; `text` tells a power cut from a shutdown
  | "instance.started" | "instance.stopped" | "instance.terminated"
  | "instance.ending" | "instance.failed" // ending: `text` says why; failed: a launch was refused (one event for all attempts)
  | "service.updated" | "service.degraded" | "service.healthy"
  | "service.deployed" | "service.removed" // deployed: its first start or an update is complete
  | "task.started" | "task.exited"
  | "task.out_of_memory" // it was killed for lack of memory, or some of its processes were
  | "service.stops_first" // its update stops each old task first, because there is no memory for both
  | "volume.renamed" | "volume.copies_deleted" // the latter: before `keep` was over, or the last ones; `text` says why
  | "volume.created" | "volume.removed" | "volume.restored" | "volume.deleted" // deleted: old data in the trash, which `text` names
  | "volume.moved" | "volume.not_moved" | "volume.not_copied" | "volume.not_restored" // `text` says where to, or why not
  | "volume.alone" | "volume.in_step" // its mirror has fallen behind, or has caught up
  | "volume.not_compared" // a mirror's two copies can no longer be compared
  | "node.room" // a node that is low on disk space has deleted images or build caches; `text` says which
  | "managers.changed" // `text` names the nodes that vote now
  | "image.pushed" | "image.removed"
  | "cluster.scaled" | "cluster.below_min" | "cluster.recovered" | "cluster.at_min" | "cluster.destroyed" | "cluster.clock" | "cluster.upgraded"
  | "script.reloaded" | "script.failed" | "version.failed"
  | "commit" | "deploy.done" | "deploy.failed" // of cluster.deploy(): `subject` is the project, `text` the id of the commit
  | "preview.added" | "preview.removed" // `subject` is the project, `text` the branch
  | "ca.introduced" | "ca.certifying" | "ca.showing" | "ca.replaced"
  | "ingress.full" | "ingress.restarted" // a node refuses clients at a limit, or its process for them has died
  | "certificate.ready" | "certificate.failing" // of a public name; `text` says until when, or what is wrong
  | "admin.issued" | "admin.renewed" | "admin.revoked"; // an administrator's certificate

/**
 * `at`: milliseconds since 1970; `subject`: the node, service, task or instance that the event is about, empty for the whole cluster;
 * `text`: a human-readable sentence.
 */
interface ClusterEvent { id: number; at: number; name: EventName; subject: string; text: string }

/**
 * `disco node ls --json` prints the same objects. `joined_ms`: when the node joined; `since_ms`: when its state last changed; `reason`: why
 * it is lost or unreachable. An unreachable node runs and can connect to other nodes, but they cannot connect to it.
 */
interface ClusterNode {
  id: string; name: string; address: string; role: "manager" | "worker"; state: "joining" | "ready" | "unreachable" | "draining" | "lost" | "left"; leader: boolean;
  cpus: number; memory: number; labels: Record<string, string>; instance: string | null; joined_ms: number; since_ms: number;
  /** for a device: the services whose newest version it lacks */
  behind?: string[];
  reason: string | null; preference: "manager" | "worker" | null; clock_ahead_ms: number; task_users: "own" | "daemon" | "former" | null; toString(): string;
  /** its processes that run another binary than its daemon: see docs/reference/upgrades.md */
  old_processes: { role: "runner" | "links" | "ingress"; pid: number | null; code: string; why: string | null }[];
}
interface Instance { id: string; address: string; private_address: string; state: string }
/**
 * In configure(), set() declares the value. on() works like Cluster.on (cluster.js); its `body` gets the new value, or null if the key was
 * deleted.
 */
interface Key { readonly name: string; toString(): string; get(): Promise<string | null>; set(value: string): Promise<void>; delete(): Promise<void>; on(event: "change", body: (value: string | null) => unknown | Promise<unknown>): void }

interface ServiceSpec {
  /**
   * A container image, which Disco runs without Docker: "postgres:16", "ghcr.io/me/app:2", or the name of an image from `disco image push`.
   * `disco apply` resolves the name to the exact image that it refers to now. All nodes run that image until the next apply or
   * `disco service update`. A service with data keeps it through applies too, until `disco pull`.
   */
  image?: string;
  /**
   * Instead of `image`: a folder with a Dockerfile beside cluster.js, like ".". `disco apply` builds the image with Docker, Podman or
   * Buildah on your machine, and sends the image to the cluster if it has changed. `image: "./app.tar"` does the same with an archive of
   * `docker save`. If your machine has no builder, or another processor than the nodes, a node builds.
   */
  build?: string | {
    /** a folder (default "."), or a Git address like "https://github.com/me/app.git#main:web"; `build: "…"` is short for this */
    context?: string;
    /** a path from `context` */
    dockerfile?: string;
    /** instead of `dockerfile`: its text */
    inline?: string;
    target?: string;
    /** `env` names an environment variable of the shell in which `disco apply` runs; only the builder gets its value */
    args?: Record<string, string | { env: string }>;
    /** for `RUN --mount=type=secret`; `file` is a path from cluster.js */
    secrets?: Record<string, { env: string } | { file: string } | Secret>;
    /** who builds: your machine, or a node. A `Secret` reaches only a node */
    on?: "here" | "cluster";
    /** for `COPY --from=NAME`: folders, or addresses like "docker-image://alpine" */
    contexts?: Record<string, string>;
    /** for `RUN --mount=type=ssh`: "default" is your agent, "NAME=PATH" a key */
    ssh?: string[];
    /** names and their addresses during the build */
    hosts?: Record<string, string>;
    network?: "host" | "none";
    /** look for newer base images */
    pull?: boolean;
    /** `false`: build all steps again at each apply */
    cache?: boolean;
  };
  /** the program and its arguments; there is no shell. With `image` it replaces the image's CMD and may be missing */
  command?: (string | Secret)[];
  /** the folder in which the program starts, an absolute path (default "/") */
  cwd?: string;
  user?: string;
  /**
   * how a task is ended: with `signal` (default: the image's, or SIGTERM), and with SIGKILL after `timeout` (default 10 s).
   * `signal` is a name like "SIGQUIT" or "SIGRTMIN+3", or a number from 1 to 64.
   */
  stop?: { signal?: string | number; timeout?: Duration };
  /** a service waits until all secrets that it names are set; when a secret changes, the service's tasks are replaced */
  env?: Record<string, string | Secret>;
  /**
   * needs `image`: path inside the container -> content of the file. The files are in memory and cannot be changed. By default they belong
   * to root and have the mode "444". `adapt`: if the container's user could not read the file, that user becomes its owner.
   */
  files?: Record<string, string | Secret | { content: string | Secret; uid?: number; gid?: number; mode?: string; adapt?: boolean }>;
  /** default 1. A range follows the load of a task: `cpu` in percent, or `requests` a second (docs/reference/load.md) */
  replicas?: number | "every-node" | { min?: number; max: number; cpu?: number; requests?: number; down_after?: Duration };
  /**
   * With `image`, `port` is the port inside the container; otherwise it is only a label.
   * The node chooses a free port for each label, and passes it to the task in DISCO_PORT_<port> (the first one also
   * in PORT). TaskStatus.ports maps each label to the chosen port.
   * `public` is a fixed port of the node, which the old and the new task of an update cannot share. So an update stops the old task first.
   * The exception is a TCP port of a service with `image`: if another node is free, the new task starts there first.
   */
  ports?: (number | { port: number; public?: number; protocol?: "tcp" | "udp";
    /** the only IP address at which `public` is open, like "127.0.0.1"; "0.0.0.0": all of IPv4, "::": all. Needs a network of its own */
    at?: string;
    /** "host": only the nodes that run the service open `public` */
    mode?: "ingress" | "host";
    /** false: without `public`, not even other nodes and private addresses reach the container at the node's port */
    private?: boolean })[];
  memory?: Size;
  /** cores: 0.5, 2 */
  cpus?: number;
  /** what a node must have free for each task; default: the limits `memory` and `cpus`. `{}` reserves nothing. */
  reserve?: { memory?: Size; cpus?: number };
  /**
   * `labels`: the labels that the node must have. `spread`: tasks are always spread over the nodes; with `"zone"`, first over the values
   * of the nodes' label `zone`. `avoid`: the cluster avoids the nodes that run these services, unless no other node is possible.
   */
  place?: { labels?: Record<string, string>; spread?: "node" | "zone"; avoid?: string[];
    /** the name of a node, or the host name of its machine; ignored if there is none, or if the service's data is elsewhere */
    node?: string;
    /** the ties that hold on each node (docs/concepts/placement.md) */
    on_each_node?: (`/${string}` | "network" | "host-gateway")[];
    /** true: its task stops when its node is cut off, before another one starts */
    at_most_one?: boolean;
    /** true: volunteers' nodes may get its secrets and volumes */
    volunteers?: boolean };
  /**
   * When a task is restarted; default: "always". With "never" and "on-failure", a task whose program ends with exit code 0 is done. It runs
   * again only after its declaration has changed, or after `disco service restart`.
   * `backoff`: the first wait before a restart (default 500 ms). The wait doubles with each restart, up to a minute.
   * `max`: after this many restarts in a row, the task is not restarted any more (default: no limit).
   * `with`: the service restarts whenever one of these services is restarted or updated; with `after`, it does so after them.
   */
  restart?: RestartPolicy | { policy?: RestartPolicy; backoff?: Duration; max?: number; with?: string[] };
  /**
   * Runs the program at scheduled times; the program must end each time. The schedule has the five fields of cron (minute, hour, day of the
   * month, month, day of the week), or is "@hourly", "@daily", "@midnight", "@weekly", "@monthly", "@yearly" or "@annually". It is in UTC
   * unless `zone` names a zone of the time zone database ("Europe/Berlin"). If the previous run is still in progress, the next run is
   * skipped, unless `overlap` is set. With a schedule, `restart` is "never" (default) or "on-failure", which retries a failed run for up
   * to two minutes, and not after the next scheduled time.
   */
  schedule?: string | { cron: string; zone?: string; overlap?: boolean };
  /**
   * Stops a task after this long without a connection (at least "1s"). The next connection waits and starts it. See
   * docs/reference/sleep.md.
   */
  sleep?: Duration;
  /**
   * `size`: the most that a node keeps of each task's output (at least "64KiB"). By default, all logs share the node's budget.
   * `to`: also sends the output to "https://…" or to syslog, like "syslog+tls://HOST:PORT". See docs/reference/logs.md.
   */
  logs?: { size?: Size; to?: string | Secret; headers?: Record<string, string | Secret | (string | Secret)[]>; tag?: string; facility?: string; root?: string;
    /** `false`: the nodes store the requests without the clients' addresses */
    addresses?: boolean;
    /** also sends a line for each request of a client */
    requests?: boolean };
  /**
   * How the node checks whether a task works. Set at most one of `command`, `http` and `tcp`. Without them, the node uses the image's
   * health check, unless `health` is `false`.
   * `command`: a program that runs inside the task and must exit with 0.
   * `http`: "/up" (on the first of `ports`) or ":8080/up". The response must have a status from 200 to 399. `Host` is the service's
   * public name, unless `headers` has another.
   * `tcp`: a port that must accept connections.
   * A new task is checked about once a second, and is considered running as soon as a check passes. After that, the node waits `every`
   * (default 30s) between checks. A check fails if it takes longer than `timeout` (default 30s). The node restarts the task after
   * `failures` failed checks in a row (default 3), or if no check has passed within `grace` (default 5m).
   * If there is no check at all, a task is considered running when its process has stayed up for `grace` (default 1s), and the
   * port of its route accepts.
   */
  health?: false | { command?: (string | Secret)[]; http?: string; headers?: Record<string, string | Secret>; tcp?: number; every?: Duration; timeout?: Duration; failures?: number; grace?: Duration };
  /**
   * Other services that this service waits for, each with the state that it must reach. This service waits before its first start and
   * before each update, but not before a restart. At a boot, it waits for those on its own node; at a shutdown, it stops before them.
   * "started": a process of the other service runs. "healthy": one of its tasks is healthy. "done": all of its tasks have ended with exit
   * code 0. With "-or-failed", the wait also ends if the other service fails.
   * If the other service stays down for `update.deadline`, the update stops, unless that service is being updated, a user has
   * stopped it, or its node is lost.
   */
  after?: Record<string, "started" | "healthy" | "done" | "healthy-or-failed" | "done-or-failed">;
  /**
   * The services that a task can connect to. With `["db"]`, the task reaches any port of the service `db` under the host name `db` (for
   * example `db:5432`), whichever node that service runs on. `{ database: "db" }` uses the host name `database` instead. `"blog/db"` is a
   * service of another project.
   * The task also gets the environment variables DB_HOST and DB_PORT. A task without an image must use them, not the host name.
   */
  links?: string[] | Record<string, string>;
  /**
   * Instead of a program or an image: something outside the cluster that other services can link to. That is an address like
   * "10.0.0.9:5432", or the name of a container in a node's Docker (docs/reference/beside-docker.md).
   */
  external?: string | { docker: string; node?: string };
  /**
   * The domain names at which clients from outside reach the first of `ports`: "example.org", or only one path: "example.org/api".
   * "*.example.org" matches every direct subdomain. In a list of names, the other names redirect to the first. With `true`, the service has
   * no name, and clients use the nodes' addresses.
   * In `routes`, each name answers by itself, and the options beside `routes` are defaults (docs/reference/public.md).
   * `certificate`: a secret with your own certificate and its key, as PEM. Without it, the cluster orders one.
   * `if_exposed`: in a stack, an image without a port is only a warning.
   * `restrictions`: written by Disco. The routes that these names replace, whose passwords, address lists and `auth` they get.
   */
  public?: PublicNames | (RouteOptions & { names?: PublicNames; routes?: (PublicNames | Route)[]; certificate?: Secret; if_exposed?: boolean; restrictions?: Route[] | string });
  /**
   * `before` runs once with the new image, before the first task is replaced or started. If it fails, so does the update.
   * Only an explicit `deadline` ends it.
   * Defaults: `order` "start-first" unless the service has a volume, `parallel` 1, `deadline` 5 min. A failed update goes back, unless its
   * image has run on a volume; `rollback: true` allows that too (docs/concepts/updates.md).
   * `only`, like "ring=test", sends this version only to the devices with that label (docs/reference/devices.md).
   * `monitor` (30 s): for how long a new task must run without a crash on the first device, before the other devices get it.
   */
  update?: { order?: "start-first" | "stop-first"; parallel?: number; rollback?: boolean; deadline?: Duration; before?: (string | Secret)[]; only?: string; monitor?: Duration };
}
/** The options of a container. They need `image`. */
interface ServiceSpec {
  /** instead of the image's entrypoint */
  entrypoint?: (string | Secret)[];
  /**
   * "data:/var/lib/data": a volume, which is a folder with data on one node. A service with a volume stays on that node and has at most one
   * task. An update stops the old task first.
   * With `replicas: "every-node"`, each node has its own volume of that name.
   * "data:/logs:subpath=web/logs" mounts only that folder or file of the volume, which must exist.
   * "./site:/site:ro", "./app.conf:/etc/app.conf": a folder or file beside cluster.js, which `disco apply` uploads. Without `:ro`, it
   * becomes a volume, which gets your later edits too. Nodes on your own machine mount the path itself.
   * "/mnt/photos:/photos": a bind mount. Its options, as in `:ro,nocreate`: `nocreate` (a missing folder is an error), `copy` (an
   * empty one gets the image's files), `rslave` (later mounts of the node appear).
   * `:ro` at the end makes the mount read-only.
   * `{ nfs: "nas:/photos", at: "/photos" }`: an NFS share, for any number of tasks on any node. `options`: as in nfs(5).
   */
  volumes?: (string | { nfs: string; at: string; options?: string; read_only?: boolean })[];
  /** gives the container /run/disco/keys.sock, which serves the keys of its project over HTTP (docs/reference/containers.md) */
  keys?: "read" | "write";
  /** true: a mount of Docker's socket gets Disco's, which only reads, even on a node with Docker (docs/reference/beside-docker.md) */
  docker_api?: boolean;
  /** true: on local nodes, containers also reach the ports that are open at a loopback address (docs/reference/ports.md) */
  hairpin?: boolean;
  /** true: it starts although the same service writes to its bind mounts from outside of the cluster (docs/reference/from-docker.md) */
  other_writers?: boolean;
  /** commands that run in the container after each start, before the task counts as running. `user`: by default, the task's */
  post_start?: { command: (string | Secret)[]; user?: string }[];
  /** services whose mounts this one gets too, like "app" or "app:ro"; it starts after them */
  volumes_from?: string[];
  /** false: the image's `VOLUME`s are ordinary folders of the container, which an update loses (docs/reference/containers.md) */
  image_volumes?: boolean;
  /**
   * `tmpfs`: folders in memory that are empty at each start, like "/run" or "/run:exec,size=16m,mode=755,uid=1000,gid=1000". `shm`: the
   * size of /dev/shm (default 64MiB). `read_only`: makes the image's files read-only.
   */
  tmpfs?: string[]; shm?: Size; read_only?: boolean;
  /** like "sockets:/run/php": a folder in memory for all services that name it, which then run on one node */
  shared_tmpfs?: string[];
  /** swap that a task may use besides its `memory`. Default: 0 with `memory`, otherwise "unlimited" (docs/concepts/memory.md) */
  swap?: Size | "unlimited";
  /** from -1000 (never) to 1000 (first): which task ends when the machine has no memory left */
  oom_score_adj?: number;
  /** variables of the image that the container does not get */
  unset_env?: string[];
  hostname?: string;
  /** runs a small init process that reaps orphaned processes and forwards signals */
  init?: boolean;
  /**
   * "own" (default): the task has a network of its own, so tasks' ports never clash, and a declared port is the container's port.
   * "host": the node's network. "none": only loopback.
   * "service:vpn": the network of a task of `vpn`, on its node. Ports, links, networks and name servers are then those of `vpn`.
   */
  network?: "own" | "host" | "none" | `service:${string}`;
  /**
   * All services in a network call each other by name. ["back"]: this service has its own name there. { back: ["db", "sql"] }: it has
   * these names. "shop/back" is a network of the project `shop`. Needs `network: "own"`, as `internal`, `ipv6` and `mtu` do.
   */
  networks?: string[] | Record<string, string[]>;
  /** { back: "172.20.0.2" }: the services in the network `back` also reach this service at that address */
  ipv4_addresses?: Record<string, string>;
  /** the container reaches other services, and nothing outside of the cluster */
  internal?: boolean;
  /** the container can connect to IPv6 addresses, if its node can; this opens no port */
  ipv6?: boolean;
  /** the largest packet, 576 to 65535 bytes */
  mtu?: number;
  /** the IP addresses of the servers for outside names, and `search` (["."]: none) and `options` of resolv.conf; default: the node's */
  dns?: string[]; dns_search?: string[]; dns_options?: string[];
  /** completes `hostname` */
  domainname?: string;
  /** names as in capabilities(7), without CAP_; by default, a container has Docker's default capabilities, except MKNOD */
  capabilities?: { add?: string[]; drop?: string[] };
  /**
   * `privileged`: gives the task all capabilities and devices. `devices`: devices of the node, like "/dev/ttyUSB0", or
   * "/dev/ttyACM0:/dev/ttyUSB0" for another name in the container, or a CDI name like "nvidia.com/gpu=all".
   * `pid`: with "host", the task sees the node's processes.
   */
  privileged?: boolean; devices?: string[]; pid?: "own" | "host";
  /** extra host names for the container; each maps to an address, or to "node" for the node itself */
  hosts?: Record<string, string>;
  /** `pids`: the limit on processes and threads. `limits`: for each process, with the names of `ulimit`: nofile, memlock, core, stack, … */
  pids?: number; limits?: Record<string, number | "unlimited" | { soft: number | "unlimited"; hard: number | "unlimited" }>;
  /** settings that the kernel keeps for each container: net.* (not with `network: "host"`), fs.mqueue.*, kernel.sem, .msg* and .shm* */
  sysctls?: Record<string, string | number>;
  /** `tty`: the program gets a terminal. `stdin_open`: its input stays open and silent, instead of ending at once. */
  tty?: boolean; stdin_open?: boolean;
  /** further groups of the user: names in the image, or numbers */
  groups?: (string | number)[];
  /** `no_new_privileges`: programs like sudo gain no privileges. `seccomp: false`: no filter for system calls. */
  no_new_privileges?: boolean; seccomp?: boolean;
  /**
   * The defaults of Compose, which each service of a stack has: no PORT and no variables for links, limits reserve nothing, a tmpfs has the
   * mode of the folder below it, and an update stops a single task first unless the service is public.
   */
  compose?: boolean;
}
/**
 * In a hook, rollback() marks the version as failed. It throws if the service has gone back already, or would return to a failed version.
 * exec() runs a program in one task, like run() on the leader. scale(), restart(), rollback(), remove() and exec() work only after
 * configure(). scale() lasts until the next `disco apply`. With a schedule, restart() begins a run now, and scale(0) pauses it.
 */
interface Service { readonly name: string; toString(): string; scale(replicas: number): Promise<void>; restart(): Promise<void>; rollback(): Promise<void>; remove(): Promise<void>; status(): Promise<ServiceStatus>; logs(options?: LogsOptions): Promise<LogLine[]>; exec(program: string, args?: string[], options?: ExecOptions): Promise<ProgramResult>; exec(command: string[], options?: ExecOptions): Promise<ProgramResult> }
/** `tail`: how many of the newest lines (default 100, at most 1000). `since`: only lines younger than this. */
interface LogsOptions { tail?: number; since?: Duration }
/** `task` is null if the line says that a node did not answer. */
interface LogLine { at_ms: number; task: string | null; node: string; text: string }
/** `disco top --json` prints the same objects. 100 percent are one processor; sizes are in bytes. */
interface NodeUsage {
  id: string; name: string; answered: boolean; cpu_percent: number | null; cpus: number; memory: number; memory_used: number; disk: number; disk_free: number;
  tasks: { id: string; cpu_percent: number | null; memory: number }[];
  requests: { service: string; per_second: number | null; errors_percent: number | null }[];
}
/**
 * `disco service ls --json` prints the same objects. `healthy`: number of tasks that are running, asleep or have ended as intended, except
 * on lost nodes.
 */
interface ServiceStatus {
  name: string; project: string; desired: number; running: number; asleep: number; healthy: number; version: number; command: string[];
  condition: { state: "ready" | "stopped" | "progressing" | "blocked" | "failed"; reason: string | null; service: string | null; message: string | null };
  image: string | null; roll: "going" | "done" | "stopped"; roll_problem: string | null; unplaced: string[]; scaled_by_hand: boolean; stopped: boolean; public: string[]; tasks: TaskStatus[];
  ties: { kind: string; name: string; nodes: string[]; firm: boolean }[];
  /**
   * For a service with a schedule: `next_run_ms` is the time of its next run. `runs` has its newest runs, oldest first. `failure` says why
   * a run failed.
   */
  schedule: string | null; next_run_ms: number | null; runs: { task: string; due_ms: number; ended_ms: number | null; failure: string | null }[];
}
interface TaskStatus {
  id: string; service: string; node: string; state: "pending" | "starting" | "running" | "asleep" | "stopping" | "exited" | "failed" | "paused" | "held";
  exit: { code: number | null; signal: number | null } | null; last_error: string | null; address: string | null; ports: Record<number, number>;
  /** for each of `ports` that has `at`: that address */
  ports_at: Record<number, string>;
  /** its address in the cluster's network */
  ip: string | null;
  version: number; restarts: number; pid: number | null; wanted: boolean;
  /** the code of `last_error`, for programs: see docs/reference/codes.md */
  note: { code: string; fields: Record<string, unknown> } | null;
  /** while the node fetches the image: the progress in percent */
  fetched: number | null;
}

/** Takes the place of the exports below. Call its functions at the top level of the script. */
declare const disco: {
  /** Like init(). If a subclass of Cluster has the methods configure() or bootstrap(), they are hooks too. */
  start(cluster: Cluster, hooks?: Hooks): void;
  readonly cluster: Cluster;
  /** Like the exports leader() and follower(). (cluster.js) */
  readonly node: { on(event: "leader" | "follower", body: (node: ClusterNode) => unknown): void };
};
type Hook<Argument = void> = (cluster: Cluster, argument: Argument) => unknown;
/** For `disco.start`. `bootstrap` and `teardown` belong in client.js, the others in cluster.js. */
interface Hooks {
  configure?: Hook;
  /** like the export `leader` */
  start?: Hook<ClusterNode>;
  /** like the export `follower` */
  stop?: Hook<ClusterNode>;
  /** runs every minute, with the result of `cluster.usage()` */
  metrics?: Hook<Awaited<ReturnType<Cluster["usage"]>>>;
  /** runs when the first start or an update of a service is complete (`service.deployed`) */
  deploy?: Hook<ClusterEvent>;
  /** runs when a service is removed (`service.removed`) */
  undeploy?: Hook<ClusterEvent>;
  /** runs when the desired number of nodes changes (`cluster.scaled`) */
  scale?: Hook<ClusterEvent>;
  /** runs when a service becomes ready (`service.healthy`) or lacks tasks (`service.degraded`) */
  status?: Hook<ClusterEvent>;
  /** runs for every event */
  events?: Hook<ClusterEvent>;
  /** like the exports `bootstrap` and `destroy` */
  bootstrap?: Hook; teardown?: Hook;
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
//   leader(cluster, node)                 runs once when this node becomes the leader, and again when the cluster gets a changed script
//   follower(cluster, node)               this node is no longer the leader
// `disco plan` warns of other exports, and refuses a misspelt `configure`.
// Variables may be lost between two calls, so keep state in cluster.key().

/** "auto", which a Compose service without `restart` gets, is "on-failure" for servers and workers, and "never" for jobs. */
type RestartPolicy = "always" | "on-failure" | "never" | "auto";
type PublicNames = string | string[] | true;
/** Addresses, ranges like "10.0.0.0/8", "private" and "cloudflare". */
type Addresses = string[];
/** `redirect`: a name like "example.org", to which clients are sent with the rest of their path. */
interface Route extends RouteOptions { names: PublicNames; redirect?: string }
/** In a route, `null` turns a default off. */
interface RouteOptions {
  /** default: the first of `ports` */
  port?: number | null;
  /** the task gets the path without the prefix of the name */
  strip?: boolean | null;
  /** the name gets every path that begins with its own: `/admin` also gets `/admin.php` */
  prefix?: boolean | null;
  /** what the task speaks; "h2c" is for gRPC */
  protocol?: "http" | "h2c" | "https" | null;
  /** keeps a client at one task; a string names the cookie */
  sticky?: boolean | string | null;
  compress?: boolean | null;
  /** `null` or "" as a value removes the header */
  headers?: { request?: Record<string, string | Secret | null>; response?: Record<string, string | Secret | null> } | null;
  allow?: Addresses | null;
  deny?: Addresses | null;
  /** this service decides about each request; the task gets these `headers` of its response */
  auth?: { service: string; port?: number; path?: string; headers?: string[] } | null;
  /** the HTML that clients get while no task answers */
  down?: string | null;
  /** a request with a larger body gets 413 */
  max_upload?: Size | null;
  /** the route's failed requests do not become a problem in `disco status`, and do not fail an update */
  ignore_errors?: boolean | null;
  /** a secret with lines of the form `user:password` */
  password?: Secret | null;
  /** how long the task may take to begin its response (default 1m) */
  timeout?: Duration | null;
}
