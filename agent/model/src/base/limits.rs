//! All limits in one place. They bound every size, queue length and duration that outside input
//! could increase. Each name includes its unit: bytes, milliseconds, or the things that are
//! counted.
//!
//! A limit that users can reach also needs a row in scripts/limits.md.in, from which
//! `scripts/references` makes docs/reference/limits.md.

use super::duration::DAY_MS;

// # Nodes and their log

/// The length of one Raft tick.
pub const TICK_MS: u64 = 50;
/// How often a node tests its disks and its processes.
pub const SELF_TEST_EVERY_MS: u64 = 10_000;
/// The kernel ends the runner, `discod links` or `discod ingress` if it has hung for this long. The
/// node then starts a new one.
pub const WATCHDOG_MS: u64 = 20_000;
/// A write to a node's data dir is slow if it takes this long.
pub const DISK_WRITE_SLOW_MS: u64 = 2_000;
/// A node's disk is a problem once all its writes have been slow for this long. If a single write
/// takes this long, the disk counts as failed.
pub const DISK_SLOW_MS_MAX: u64 = 120_000;
/// A node reports at most this many results of its test.
pub const CONDITIONS_MAX: usize = 32;
/// How often a node probes the port of one of the nodes that it needs.
pub const PEER_PROBE_EVERY_MS: u64 = 10_000;
/// A node reports at most this many nodes that it cannot reach.
pub const UNREACHED_PEERS_MAX: usize = 8;
/// A node counts as lost once it has been silent for this long, or sooner if its provider reports
/// it as stopped.
pub const LOST_AFTER_MS: u64 = 5_000;
/// Once a node has been silent for this long, the provider is asked whether the node's process is
/// hung.
pub const HANGS_AFTER_MS: u64 = 10_000;
/// Before a better node replaces a voter, the node must have been ready for this long, and the set
/// of voters must have been stable for just as long.
pub const SWAP_AFTER_MS: u64 = 60_000;
/// A node that joined but has not reported since is removed after this long.
pub const JOIN_EXPIRES_AFTER_MS: u64 = 600_000;
/// A node must report the same memory size for this long before that size is taken into account
/// when choosing managers.
pub const CLAIM_WAITS_MS: u64 = 600_000;
/// If no manager has answered a daemon this long after it started, the daemon follows the last
/// orders that it stored.
pub const ALONE_AFTER_MS: u64 = 30_000;
/// How long nodes can still return to the previous program, once every node runs the newer build.
pub const OLDER_PROGRAMS_MS: u64 = 3_600_000;
/// Clocks that differ by at most this much count as equal, because a message can take about this
/// long to arrive.
pub const CLOCK_TOLERANCE_MS: u64 = 10_000;
/// The cluster's time is set back once it has been ahead of most voters' clocks for this long.
pub const SET_BACK_AFTER_MS: u64 = 60_000;
/// How long scheduled backups wait for a clock that shows an old date. If the leader has started
/// with such a clock, the cluster's time is not set back before then either.
pub const OLD_DATE_WAIT_MS_MAX: u64 = 6 * 3_600_000;
/// A problem is posted to the address in `notify` after it has lasted this long. It is posted as
/// resolved after it has been gone this long.
pub const NOTICE_AFTER_MS: u64 = 20_000;
/// The first second of 2025: a clock that shows an earlier time was never set.
pub const CLOCKS_SET_SINCE_MS: u64 = 1_735_689_600_000;
/// How often a node that is not a Raft member sends a report.
pub const REPORT_INTERVAL_MS: u64 = 1_000;

/// Maximum size of the uncompacted log in memory, unless the state is larger; a peer that is
/// further behind gets a snapshot.
pub const LOG_BYTES_MAX: usize = 512 * 1024;
/// Number of log entries from before the snapshot that are kept, so that a peer that was briefly
/// absent does not need the snapshot.
pub const LOG_ENTRIES_KEPT: u64 = 64;
/// Maximum size of one log entry. A version and a declaration may be larger: they take several
/// entries (`Command::Piece`).
pub const COMMAND_BYTES_MAX: usize = 320 * 1024;
pub const PIECE_BYTES: usize = 60 * 1024;
/// Maximum size of one encoded snapshot of the state.
pub const SNAPSHOT_BYTES_MAX: usize = 48 * 1024 * 1024;
/// Soft cap on the encoded state. Above it, commands that add user data (keys, modules, services)
/// are refused. Data added by nodes and by the plan has its own limits, and fits into the rest of
/// `SNAPSHOT_BYTES_MAX`.
pub const STATE_BYTES_MAX: usize = 20 * 1024 * 1024;
/// What the versions of all projects have declared may take this much beside `STATE_BYTES_MAX`.
/// Above it, the oldest versions lose their declarations: a rollback to one runs its script again.
pub const EVALUATIONS_BYTES_KEPT: usize = 16 * 1024 * 1024;
/// Maximum size of the cluster's own backup: a snapshot plus the overhead of its encryption. The
/// backup is sent in pieces.
pub const BACKUP_BYTES_MAX: usize = SNAPSHOT_BYTES_MAX + 64 * 1024;
pub const BACKUP_PIECE_BYTES: usize = 32 * 1024;
/// Maximum size of one Raft message from a peer. A batch of messages may be about as large.
pub const RAFT_MESSAGE_BYTES_MAX: usize = 448 * 1024;

// # The cluster

pub const NODES_MAX: usize = 250;
pub const MANAGERS_MAX: usize = 7;
pub const INSTANCES_MAX: usize = 2 * NODES_MAX;
/// Maximum length of the URL to which notices are posted.
pub const NOTIFY_BYTES_MAX: usize = 1024;
/// Maximum number of problems that were posted and have not ended. Further problems are only
/// counted in the notice.
pub const NOTICED_MAX: usize = 32;
pub const NOTICE_TEXT_BYTES_MAX: usize = 300;
/// Number of ended instances that are remembered; the oldest is forgotten first.
pub const INSTANCES_ENDED_KEPT: usize = 16;
/// The parameters of a launch (image, size, network …): their number, and the size of one name or
/// value.
pub const LAUNCH_PARAMETERS_MAX: usize = 32;
pub const LAUNCH_PARAMETER_BYTES_MAX: usize = 1024;
/// The script of the option `setup`. It shares EC2's 16 KiB of user data with the installation of
/// the node.
pub const SETUP_BYTES_MAX: usize = 4096;
/// How long that script may take. Each launched machine has this long to boot and join.
pub const SETUP_MS_MAX: u64 = 600_000;
/// Maximum wait between two launches while the provider refuses them.
pub const LAUNCH_WAIT_MS_MAX: u64 = 300_000;
/// After a launch was refused for lack of spot capacity, no spot machine is requested for this
/// long.
pub const SPOT_REFUSED_FOR_MS: u64 = 3_600_000;
pub const REMOVED_NODES_KEPT: usize = 256;
pub const TOKENS_MAX: usize = 64;
/// Maximum number of administrators with an unexpired certificate.
pub const ADMINS_MAX: usize = 64;
/// Number of revoked administrators that are remembered, so that their keys cannot be added to the
/// list again.
pub const ADMINS_REVOKED_KEPT: usize = 64;
/// This many of the newest events are always kept.
pub const EVENTS_KEPT: usize = 256;
/// How many older events are kept besides. The services share these places.
pub const OLDER_EVENTS_KEPT: usize = 256;
/// The maximum age of these older events.
pub const OLDER_EVENTS_KEPT_MS: u64 = 30 * DAY_MS;
pub const EVENT_TEXT_BYTES_MAX: usize = 256;
/// The graphs of `disco top --since` and `disco ui` mark this many of a service's scheduled runs.
pub const RUN_TIMES_KEPT: usize = 128;
/// A version keeps this much of its plan, for `disco ui`.
pub const STORED_PLAN_BYTES_MAX: usize = 4 * 1024;
pub const LABELS_MAX: usize = 16;
pub const NAME_BYTES_MAX: usize = 64;
pub const ADDRESS_BYTES_MAX: usize = 128;

// # Devices

/// Maximum number of devices, beside the `NODES_MAX` servers.
pub const DEVICES_MAX: usize = 1024;
/// Replaces `TASKS_MAX` in a cluster with devices. Each device adds eight, because an update may run
/// old and new tasks together.
pub const FLEET_TASKS_MAX: usize = TASKS_MAX + 8 * DEVICES_MAX;
/// Replaces `VOLUMES_MAX` in a cluster with devices. Each device adds six.
pub const FLEET_VOLUMES_MAX: usize = VOLUMES_MAX + 6 * DEVICES_MAX;
/// Replaces `REPOSITORIES_MAX` in a cluster with devices.
pub const FLEET_REPOSITORIES_MAX: usize = 2 * FLEET_VOLUMES_MAX;
/// Replaces `REMOVED_NODES_KEPT` in a cluster with devices.
pub const FLEET_REMOVED_NODES_KEPT: usize = REMOVED_NODES_KEPT + DEVICES_MAX;
/// How often a device sends a heartbeat to the leader. Some routers forget a connection after a
/// minute of silence.
pub const DEVICE_HEARTBEAT_MS: u64 = 45_000;
/// A device without news sends a report this often.
pub const DEVICE_REPORT_INTERVAL_MS: u64 = 3_600_000;
/// The longest pause between a device's attempts to reach a server. It leaves time for one attempt
/// within `DEVICE_HEARTBEAT_MS` of the network's return.
pub const DEVICE_RETRY_MS_MAX: u64 = 35_000;
/// That pause while the leader keeps refusing the device as the copy of another one.
pub const DEVICE_REFUSED_RETRY_MS: u64 = 180_000;
/// A device counts as lost once it has been silent for this long.
pub const DEVICE_LOST_AFTER_MS: u64 = 150_000;
/// A device also counts as lost if it has not fetched its new orders within this time.
pub const DEVICE_WAKES_WITHIN_MS: u64 = 20_000;
/// The first device of an update succeeds once each new task has run for this long without a crash.
pub const DEVICE_WATCH_MS: u64 = 30_000;
/// After a turn has worked, a crash loop still fails it for this much of the device's running time.
pub const DEVICE_WAY_BACK_MS: u64 = 600_000;

// # Keys and secrets

pub const KEY_BYTES_MAX: usize = 256;
pub const VALUE_BYTES_MAX: usize = 64 * 1024;
pub const KEYS_MAX: usize = 4096;
/// Maximum size of all keys and values together.
pub const KV_BYTES_MAX: usize = 1024 * 1024;

/// Maximum size of one secret.
pub const SECRET_BYTES_MAX: usize = 128 * 1024;
/// Maximum size of all secrets together, encrypted. A node's orders may contain all of them, and
/// must still fit into `LARGE_MESSAGE_BYTES_MAX` along with the node's tasks.
pub const SECRETS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A generated secret has at least this many letters and digits, which is 95 bits.
pub const GENERATED_SECRET_BYTES_MIN: usize = 16;
/// A generated secret has at most this many letters and digits.
pub const GENERATED_SECRET_BYTES_MAX: usize = 256;

// # Requests and connections

/// Maximum number of clients whose last answers are remembered. A further client gets Busy until
/// another client's answers are old enough to be forgotten.
pub const CLIENTS_MAX: usize = 2048;
/// The value of `CLIENTS_MAX` before feature level 6, when a new client replaced the client that
/// had been silent the longest.
pub const CLIENTS_MAX_BEFORE: usize = 256;
pub const ANSWERS_PER_CLIENT_MAX: usize = 8;
/// The state remembers an answer for at least this long. A client stops retrying its request before
/// half of this time has passed.
pub const ANSWERS_KEPT_MS: u64 = 60_000;
/// Maximum length of a refusal's text, both in the answer and in the state.
pub const REFUSAL_TEXT_BYTES_MAX: usize = 512;

/// Maximum number of requests that wait until their entry is applied; a further request gets Busy.
pub const REQUESTS_PENDING_MAX: usize = 512;
/// Maximum number of reads that wait for their read index; a further read gets Busy.
pub const READS_PENDING_MAX: usize = 512;
/// A request without an answer after this long gets `Unavailable`: its outcome is unknown, and a
/// retry with the same id is safe.
pub const REQUEST_TIMEOUT_MS: u64 = 10_000;

pub const TOKEN_TTL_DEFAULT_MS: u64 = 3_600_000;
pub const CERTIFICATE_TTL_MS: u64 = 30 * DAY_MS;
pub const CERTIFICATE_BACKDATE_MS: u64 = DAY_MS;
pub const ADMIN_CERTIFICATE_TTL_MS: u64 = 365 * DAY_MS;
/// A launch that is older than this is never repeated: the leader looks for a machine with its tag
/// instead.
pub const LAUNCH_RETRY_MAX_MS: u64 = 12 * 3_600_000;

/// Maximum size of one program (`discod`).
pub const PROGRAM_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Maximum number of devices that download a program from one server at once. The others wait.
pub const DEVICE_DOWNLOADS_MAX: usize = 16;
/// Maximum number of downloads of the program that a node serves at once, and the maximum time for
/// each download.
pub const ARTIFACT_FETCHES_MAX: usize = 4;
pub const ARTIFACT_FETCH_MS_MAX: u64 = 300_000;

/// Maximum number of connections from members and administrators that a node serves at once, and
/// two more for each other node.
pub const CONNECTIONS_MAX: usize = 64;
/// Further connections for each other node that a node knows: one for its reports, and one for its
/// calls.
pub const CONNECTIONS_PER_NODE: usize = 2;
/// Maximum number of concurrent connections to a node from callers that have no cluster
/// certificate, such as joining nodes.
pub const UNKNOWN_CALLERS_MAX: usize = 16;
/// Maximum numbers of concurrent TLS handshakes, and of connections that have not sent a complete
/// ClientHello yet.
pub const HANDSHAKES_MAX: usize = 96;
pub const AWAITING_CLIENT_HELLO_MAX: usize = 128;
pub const HANDSHAKE_TIMEOUT_MS: u64 = 5_000;
pub const STREAMS_PER_CONNECTION_MAX: u32 = 32;
/// Maximum size of one gRPC request, and of the larger messages: all answers, and a version from a
/// caller who may apply it.
pub const WIRE_MESSAGE_BYTES_MAX: usize = 512 * 1024;
pub const LARGE_MESSAGE_BYTES_MAX: usize = 12 * 1024 * 1024;

// # Scripts

/// Memory that a script may allocate in addition to what an empty executor needs.
pub const SCRIPT_MEMORY_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Maximum size of all modules of one script together.
pub const SCRIPT_SOURCE_BYTES_MAX: usize = 4 * 1024 * 1024;
pub const SCRIPT_MODULES_MAX: usize = 1024;
/// Maximum size of one message from a script executor to the process that started it, and of one to
/// the executor. The latter has the modules, or the state of the cluster.
pub const SCRIPT_FRAME_BYTES_MAX: usize = 1024 * 1024;
pub const SCRIPT_INPUT_BYTES_MAX: usize = 2 * SCRIPT_SOURCE_BYTES_MAX;
/// How deep a value in such a message may be nested.
pub const SCRIPT_VALUE_DEPTH_MAX: usize = 64;
/// Maximum time that a script may run without yielding. A longer run counts as an endless loop.
pub const SCRIPT_BUSY_MS_MAX: u64 = 10_000;
/// Total running time of one hook; waiting does not count.
pub const SCRIPT_TIME_MS_MAX: u64 = 30_000;
/// Maximum time to load the module and run `init()`. Time spent waiting for the host (the process
/// that started the executor), for example for a user's answer, does not count.
pub const SCRIPT_INIT_MS_MAX: u64 = 30_000;
/// Maximum time for `configure()`, from start to end.
pub const SCRIPT_CONFIGURE_MS_MAX: u64 = 30_000;
/// Maximum time, from start to end, for `leader()`, for a function that `every` or `on` calls, and
/// for `disco eval`.
pub const SCRIPT_HOOK_MS_MAX: u64 = 300_000;
/// Maximum size of the value that `disco eval` shows, and of what a script prints for that command,
/// for `disco plan` or for `disco hook run`.
pub const SCRIPT_PRINTED_BYTES_MAX: usize = 128 * 1024;
/// An executor exits after it has been idle for this long.
pub const SCRIPT_IDLE_MS: u64 = 5_000;
pub const SCRIPT_CONSOLE_LINES_PER_SECOND_MAX: usize = 200;
/// Maximum size of the output of one hook.
pub const SCRIPT_CONSOLE_BYTES_MAX: usize = 1024 * 1024;
pub const SCRIPT_CONSOLE_LINE_BYTES_MAX: usize = 8 * 1024;
pub const SCRIPT_TIMERS_MAX: usize = 1024;
/// Maximum number of a script's pending requests: fetches, external commands and calls to the host.
pub const SCRIPT_REQUESTS_MAX: usize = 256;
pub const FETCHES_MAX: usize = 8;
pub const FETCH_BODY_BYTES_MAX: usize = 1024 * 1024;
pub const FETCH_TIMEOUT_MS: u64 = 30_000;
/// How much of what `fetch` and `run` return in `configure()` is kept for loading the hooks again.
/// Further requests are made each time.
pub const SCRIPT_RESPONSES_BYTES_KEPT: usize = 1024 * 1024;
/// For this long, hooks are loaded again without new requests.
pub const SCRIPT_RESPONSES_FRESH_MS: u64 = 60_000;
/// Maximum number of programs that a script's `run` function executes at once; others wait for
/// their turn.
pub const EXTERNAL_COMMANDS_MAX: usize = 16;
pub const EXTERNAL_COMMAND_OUTPUT_BYTES_MAX: usize = 1024 * 1024;
pub const EXTERNAL_COMMAND_TIMEOUT_MS: u64 = 60_000;

// # The daemon

/// Maximum size of `disco.toml`.
pub const CONFIG_BYTES_MAX: u64 = 64 * 1024;
/// Maximum number of seeds, which are the addresses that a joining node contacts.
pub const SEEDS_MAX: usize = 64;
/// Maximum size of a list of seeds, from a file or a URL.
pub const SEED_LIST_BYTES_MAX: usize = 64 * 1024;
/// Maximum length of the text of one log line.
pub const LOG_LINE_BYTES_MAX: usize = 4096;
/// Maximum number of log lines that may be written at once. `LOG_LINES_PER_SECOND` is the sustained
/// rate.
pub const LOG_LINES_BURST: u64 = 400;
pub const LOG_LINES_PER_SECOND: u64 = 100;
/// The same for log lines from scripts.
pub const SCRIPT_LOG_LINES_BURST: u64 = 200;
pub const SCRIPT_LOG_LINES_PER_SECOND: u64 = 20;
/// Maximum size of the daemon's own log file. Above this size, only the newest eighth is kept.
pub const LOG_FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

// # Projects and services

/// Maximum number of projects of a cluster, including the first one. Each project whose hooks run
/// for a long time needs a script executor of its own.
pub const PROJECTS_MAX: usize = 256;
/// Scripts run one at a time. If one takes longer than this, the next project's script starts in
/// parallel.
pub const SCRIPT_TURN_MS: u64 = 250;
pub const SERVICES_MAX: usize = 2048;
/// Maximum number of services, including removed ones, whose user numbers the state remembers.
pub const SERVICE_USERS_KEPT: usize = 4 * SERVICES_MAX;
pub const TASKS_MAX: usize = 4096;
/// Maximum number of tasks on one node.
pub const TASKS_PER_NODE_MAX: usize = 256;
/// Approximate limit on the total size of one node's orders.
pub const ORDERS_BYTES_MAX: usize = 1024 * 1024;
pub const PORTS_PER_SERVICE_MAX: usize = 1024;
pub const COMMAND_ARGUMENTS_MAX: usize = 128;
/// Maximum number of links of one service, and maximum number of TCP ports of one task that links
/// can reach.
pub const LINKS_PER_SERVICE_MAX: usize = 128;
pub const LISTENING_PORTS_MAX: usize = 32;

// # Public services

/// Maximum number of certificates that the cluster keeps, including those of names that are not
/// public any more.
pub const CERTIFICATES_MAX: usize = 2 * PUBLIC_HOSTS_MAX;
/// Maximum number of names whose DNS records the cluster sets, including names whose records it has
/// yet to remove.
pub const DNS_NAMES_MAX: usize = 2 * PUBLIC_HOSTS_MAX;
/// Maximum size of one certificate chain, as PEM.
pub const CERTIFICATE_CHAIN_BYTES_MAX: usize = 16 * 1024;
/// A certificate that the user supplied is reported as a problem when it expires within this time,
/// or within a third of its lifetime if that is shorter.
pub const CERTIFICATE_ENDS_SOON_MS: u64 = 21 * DAY_MS;
/// A certificate with a shorter lifetime is refused. Otherwise, the cluster would keep ordering
/// certificates from a faulty authority.
pub const CERTIFICATE_LIFE_MS_MIN: u64 = 10_000;
/// How many times an authority may be asked for a certificate for the same name within
/// `CERTIFICATES_COUNTED_MS`, or within the lifetime of the last certificate if that is shorter.
/// Let's Encrypt allows five a week.
pub const CERTIFICATES_PER_NAME_MAX: usize = 2;
pub const CERTIFICATES_COUNTED_MS: u64 = 7 * DAY_MS;
/// How long to wait after the first failed order for a name, the second one, and so on.
pub const ORDER_WAITS_MS: [u64; 5] = [60_000, 5 * 60_000, 20 * 60_000, 3_600_000, 6 * 3_600_000];
/// An apply ends the wait after a failed order, but only this many times in a row for a name, and
/// then once every `ORDER_RETRY_MS`. Let's Encrypt allows five failed validations an hour.
pub(crate) const ORDER_RETRIES_MAX: u64 = 4;
pub(crate) const ORDER_RETRY_MS: u64 = 15 * 60_000;
/// An order that has not ended after this long is a problem, unless the name has a valid
/// certificate.
pub(crate) const ORDER_SLOW_MS: u64 = 2 * 60_000;
/// How long a validation waits for the zone's name servers to have a record that the cluster has
/// set.
pub(crate) const NAME_SERVERS_WAIT_MS_MAX: u64 = 90_000;
/// How long a DNS challenge waits if the zone's name servers cannot be asked.
pub(crate) const NAME_SERVERS_BLIND_WAIT_MS: u64 = 30_000;
/// An order that has not ended after this long is abandoned.
pub const ORDER_MS_MAX: u64 = DAY_MS;
/// Maximum sizes of the root certificate (PEM) for an authority's own server, and of the URL of the
/// authority's directory.
pub(crate) const AUTHORITY_ROOT_BYTES_MAX: usize = 8 * 1024;
pub(crate) const AUTHORITY_URL_BYTES_MAX: usize = 256;
/// How long a task with callers keeps running after it was told to stop, unless all nodes confirm
/// sooner that they send it no more requests. The runner then waits for requests that are still in
/// flight (`TaskCall::Stop`).
pub const DRAIN_MS: u64 = 3_000;
/// The longest wait for those requests if no other task takes new ones meanwhile.
pub const SHORT_DRAIN_MS: u64 = 10_000;
/// How long a visitor's request waits while the only task of its service is replaced. A longer
/// `timeout` of its route extends this.
pub const HOLD_MS: u64 = 60_000;
/// The options of all routes. A node's table repeats them for each name, and must fit into
/// `LARGE_MESSAGE_BYTES_MAX` with the certificates.
pub const ROUTE_OPTIONS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// For how many removed services the cluster remembers the addresses, in case they return.
pub const FORMER_ADDRESSES_MAX: usize = 256;
/// The length of `allow`, `deny` and `trusted_proxies`.
pub const ADDRESS_RANGES_MAX: usize = 1024;
/// Limits for public names: the number of hosts, the number of names (host plus path), the length
/// of a host, and the length of a path.
pub const PUBLIC_HOSTS_MAX: usize = 1024;
pub const PUBLIC_NAMES_MAX: usize = 4096;
pub(crate) const PUBLIC_HOST_BYTES_MAX: usize = 253;
pub(crate) const PUBLIC_PATH_BYTES_MAX: usize = 256;
/// Limits for the head of a visitor's request, and for that of its answer.
pub const HEAD_BYTES_MAX: usize = 64 * 1024;
pub const HEAD_LINES_MAX: usize = 500;
/// How long the ingress waits for the end of a request body without `Content-Length`, in order to
/// forward it with one. A slower body is forwarded in chunks.
pub const UNSIZED_BODY_WAIT_MS_MAX: u64 = 1_000;
/// A larger body without `Content-Length` is forwarded in chunks.
pub const UNSIZED_BODY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of concurrent requests on one HTTP/2 connection. All tabs of a browser share one
/// (RFC 9113, 6.5.2 asks for 100).
pub const REQUESTS_PER_VISITOR_MAX: u32 = 128;
/// Number of recent visitor requests that a node keeps in memory, for all public services together.
pub const REQUESTS_KEPT: usize = 1_000;
/// A node writes requests to its disk when the oldest has waited this long.
pub const REQUESTS_WRITTEN_AFTER_MS: u64 = 60_000;
/// It writes them earlier if they take this much memory.
pub const REQUESTS_WRITTEN_AT_BYTES: usize = 256 * 1024;
/// While requests cannot be written, the oldest are dropped beyond this much memory.
pub const REQUESTS_UNWRITTEN_BYTES_MAX: usize = 1024 * 1024;
/// A node deletes stored requests after this time.
pub const REQUESTS_KEPT_MS: u64 = 7 * DAY_MS;
/// How many characters of a request's path the node remembers.
pub const REQUEST_PATH_CHARS_MAX: usize = 200;
/// A site is a problem if at least this percentage of its requests fails.
pub const FAILING_SITE_PERCENT: u64 = 80;
/// How many requests must have failed for that. Repeated failures of one path count once, except on
/// the front page.
pub const FAILING_SITE_REQUESTS: u64 = 4;
/// Repeated failures of a POST or another write all count once this many clients have had one.
pub const FAILING_SITE_CLIENTS: usize = 3;
/// How long the failures must have lasted.
pub const FAILING_SITE_AFTER_MS: u64 = 60_000;
/// The problem ends after this time without a further failure, even if no request has succeeded.
pub const FAILING_SITE_FORGOTTEN_MS: u64 = 1_800_000;
/// How many failing sites one node reports at a time.
pub const FAILING_SITES_MAX: usize = 16;
/// Maximum number of client addresses for which a node counts failed logins.
pub const WRONG_LOGINS_KEPT: usize = 1024;

// # Volumes and backups

/// Maximum number of mounts of one container (volumes and folders of the node), and how many of
/// them may be volumes.
pub const MOUNTS_MAX: usize = 64;
pub const VOLUMES_PER_SERVICE_MAX: usize = 16;
/// Maximum number of volumes that a device can name when it joins a restored cluster.
pub const DEVICE_VOLUMES_NAMED_MAX: usize = 256;
/// Maximum number of volumes of all projects together.
pub const VOLUMES_MAX: usize = 2048;
/// The range of a volume's `size`. At the smallest size, ext4 takes up a third of the volume for
/// its own use. The maximum exists because a file on ext4 must be smaller than 16 TiB.
pub(crate) const VOLUME_BYTES_MIN: u64 = 16 << 20;
pub(crate) const VOLUME_BYTES_MAX: u64 = 15 << 40;
/// Maximum number of repositories in the cluster. A repository is a folder with the backups of one
/// volume.
pub const REPOSITORIES_MAX: usize = 2 * VOLUMES_MAX;
/// Maximum number of repositories with backups of the same volume. One is usual; each damage and
/// each change of place adds one. Beyond the limit, the repository with the shortest history is
/// deleted before its time, and an event says so.
pub const REPOSITORIES_PER_VOLUME_MAX: usize = 12;
/// No update waits for a first backup of more than this. Such a backup starts by itself only if it
/// goes to a bucket or a folder.
pub const COPY_UNASKED_BYTES_MAX: u64 = 10 << 30;
/// The scheduled backups of a single server never fill its own disk beyond this percentage, and
/// neither do the backups of devices.
pub const OWN_DISK_PERCENT_MAX: u8 = 80;
/// A scheduled backup of a single server is a problem once it has been due for this much of the
/// server's running time.
pub const OWN_DISK_BACKUP_DUE_MS_MAX: u64 = 3 * DAY_MS;
/// All stored data of a repository is read back within this time, a share after each backup.
pub const COPIES_READ_WITHIN_MS: u64 = 7 * DAY_MS;
/// The same for a bucket, whose downloads may cost money: half of it in the longest month.
pub const BUCKET_READ_WITHIN_MS: u64 = 62 * DAY_MS;
/// A backup is deleted once it is this much older than the newest one. `keep` in cluster.js
/// overrides this duration, and must lie between the two limits below.
pub const COPIES_KEPT_MS: u64 = 60 * DAY_MS;
pub(crate) const COPIES_KEPT_MS_MIN: u64 = DAY_MS;
pub(crate) const COPIES_KEPT_MS_MAX: u64 = 366 * DAY_MS;
/// How many of the sizes that `disco volume accept` has accepted a volume remembers.
pub(crate) const ACCEPTED_SIZES_MAX: usize = 8;
/// How many earlier backups (those before the newest) the state lists, per repository and in total.
/// Each takes 20 bytes. Backups that are subject to thinning do not count.
pub const EARLIER_COPIES_PER_REPOSITORY_MAX: usize = 64;
pub const EARLIER_COPIES_MAX: usize = 4096;
/// How many earlier backups of devices the state lists in total, in addition to those of servers.
pub const EARLIER_DEVICE_COPIES_MAX: usize = 16_384;
/// How many backups can be subject to thinning, per repository and in total. `every: "5m"` needs
/// about 180. Further backups stay for all of `keep`. Servers and devices each have this total.
pub const THINNABLE_COPIES_PER_REPOSITORY_MAX: usize = 2048;
pub const THINNABLE_COPIES_MAX: usize = 32_768;
/// The shortest `on_loss.restore`. The lease of a task must outlast the election of a leader.
pub const RESTORE_AFTER_MS_MIN: u64 = 20_000;
/// `on_loss` waits at least this long for a node that is drained or has announced its shutdown.
pub const PLANNED_ABSENCE_MS: u64 = 30 * 60_000;
/// For how many nodes `disco status` forecasts a loss. Those with volumes come first.
pub const FORECAST_NODES_MAX: usize = 9;
/// The number of those nodes, times the tasks of the cluster. The leader does nothing else meanwhile.
pub const FORECAST_TASKS_MAX: usize = 1_000;
/// How long the backup process may pause the services of a volume. A backup that needs longer
/// fails.
pub(crate) const COPY_PAUSE_MS: u64 = 10_000;
/// How long a migration waits for the backup of another service's volume.
pub const LINKED_BACKUP_WAIT_MS: u64 = 60_000;
/// How long the update of a device waits for the backup of its volumes.
pub const DEVICE_BACKUP_WAIT_MS: u64 = 120_000;
/// How many devices make a backup at the same time.
pub const DEVICE_BACKUPS_MAX: usize = 4;
/// After this time, a device's backup goes on without counting towards that limit.
pub const DEVICE_BACKUP_TURN_MS: u64 = 600_000;
/// How many devices make a backup at the same time, including the slow ones and those whose update
/// waits for it.
pub const DEVICE_BACKUPS_IN_ALL_MAX: usize = 16;
/// A device that fills a disk with its backups loses none of them that is younger than this.
pub const DEVICE_BACKUPS_SAFE_MS: u64 = 7 * DAY_MS;
/// The longest `backup.pause`, and the shortest `backup.every`.
pub const COPY_PAUSE_MS_MAX: u64 = 300_000;
pub(crate) const COPY_EVERY_MS_MIN: u64 = 60_000;
/// Backups come more often than this only while their pauses are short. It is also the shortest
/// `backup.every` of feature level 7.
pub const COPY_OFTEN_MS: u64 = 900_000;
/// The default and minimum values for `rate` in cluster.js, which limits the bytes that a backup
/// transfers per second. The default applies only to routine backups and standbys.
pub const COPY_RATE: u64 = 20 << 20;
pub(crate) const COPY_RATE_MIN: u64 = 64 << 10;
/// Maximum length of a node's time zone rule.
pub const ZONE_BYTES_MAX: usize = 64;
/// Maximum amount of data that a backup may spool on the local disk before uploading it.
pub const COPY_SPOOL_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// How long the leader waits for one backup or restore that makes progress. At the default rate,
/// that is enough for 25 TB.
pub const COPY_MS_MAX: u64 = 30 * DAY_MS;
/// How long the data of a removed volume is kept, so that a user can restore it.
pub const VOLUME_KEPT_MS: u64 = 7 * DAY_MS;
/// How long the data of a new volume may take to arrive.
pub(crate) const IMPORT_MS_MAX: u64 = DAY_MS;

// # Declarations and tasks

/// Maximum size of one service's declaration, encoded.
pub const SERVICE_SPEC_BYTES_MAX: usize = 128 * 1024;
/// Maximum size of everything that a script declares, encoded.
pub const DECLARATION_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum length of the stored error text of a failed script run.
pub const SCRIPT_ERROR_BYTES_MAX: usize = 4096;
/// A project keeps this many versions, but fewer if they take more than `VERSIONS_BYTES_KEPT`. It
/// always keeps the newest one, and the one that a rollback returns to.
pub const VERSIONS_KEPT: usize = 10;
pub const VERSIONS_BYTES_KEPT: usize = 2 * 1024 * 1024;
pub const REGISTRATIONS_MAX: usize = 64;
/// The shortest interval of `every`.
pub const EVERY_MS_MIN: u64 = 100;
/// The cluster stores the runs of timers with this interval or a longer one. Shorter timers write
/// nothing to the disk.
pub const TIMER_STORED_MS_MIN: u64 = 300_000;
/// The most that a node keeps of the output of one project's script.
pub const SCRIPT_LOG_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Maximum number of script calls that wait for their turn. If there are more, the oldest events
/// are dropped and counted.
pub const SCRIPT_CALLS_MAX: usize = 64;
/// Neither the budget for logs nor a full disk trims a task's log, or a service's log of requests,
/// below this size.
pub const TASK_LOG_BYTES_KEPT: u64 = 4 * 1024 * 1024;
/// The lowest `logs.size`. In the budget, a log counts as at least this large.
pub const TASK_LOG_BYTES_MIN: u64 = 64 * 1024;
/// How many logs of deleted tasks a node prefers for each service: this many that have failed, this
/// many that were stopped, and this many that have succeeded.
pub const TASK_LOGS_KEPT: usize = 16;
/// How many further logs of deleted tasks a node keeps while the budget allows, for all services
/// together.
pub const TASK_LOGS_SPARE_MAX: usize = 500;
/// How long after its end the log of a deleted task is kept.
pub const TASK_LOGS_KEPT_MS: u64 = 30 * DAY_MS;
/// The logs of tasks and requests may take 1/`TASK_LOGS_DISK_PART` of a node's disk. That budget is
/// clamped to the two bounds below.
pub const TASK_LOGS_DISK_PART: u64 = 50;
/// The budget for the logs of tasks and requests is 2 % of the disk, but at least this much.
pub const TASK_LOGS_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// The largest budget for logs, however large the disk is.
pub const TASK_LOGS_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// On a node with the setting `disk`, the budget for logs is at most that size divided by this.
pub const TASK_LOGS_SHARE_PART: u64 = 10;
/// A longer line in a task's log is shown as several lines.
pub const TASK_LOG_LINE_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of programs that `disco exec` runs on one node at once. As many again may run
/// with `--detach`.
pub const EXECS_MAX: usize = 16;
/// Maximum number of `disco forward` connections that pass through one node or end there. Each
/// needs a connection to the node's port.
pub const TUNNELS_MAX: usize = 24;
/// Maximum number of streams of task logs that one node serves at once. A command takes one, however
/// many services it shows.
pub const LOG_STREAMS_MAX: usize = 48;
/// `disco logs` and `disco top` call this many devices at a time.
pub const DEVICES_ASKED_AT_ONCE: usize = 48;
/// `disco logs -f` follows at most this many devices. `--node` follows any other.
pub const DEVICES_FOLLOWED_MAX: usize = 500;
/// Without `--node` or `-f`, `disco logs` reads at most this many bytes from each device.
pub const DEVICE_LOG_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A node keeps the history of CPU, memory and requests in one file for each day, and keeps this
/// many files.
pub const HISTORY_FILES_KEPT: usize = 9;
/// Maximum size of one day's history on a node. A busy service needs about 40 kB.
pub const HISTORY_FILE_BYTES_MAX: u64 = 16 << 20;
/// A node writes its history to disk this long after the first activity that it has not written.
pub const HISTORY_WRITTEN_AFTER_MS: u64 = 600_000;
/// A minute leaves a line in a service's log if at least this many of its requests on one node
/// have failed.
pub const BAD_MINUTE_ERRORS: u32 = 5;
/// These failures must also be at least this percentage of the minute's requests.
pub const BAD_MINUTE_PERCENT: u64 = 1;
/// The size limit of the log with these lines, for each service and node.
pub const BAD_MINUTE_LOG_BYTES_MAX: u64 = 2 << 20;

// # Images

/// Maximum number of layers of one image. With more layers, the options of its overlay mount would
/// not fit into the single memory page that mount(2) accepts.
pub const IMAGE_LAYERS_MAX: usize = 127;
/// Maximum size of an image's index, manifest or configuration, as JSON.
pub const IMAGE_MANIFEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of an image's encoded container configuration. Each task's record contains it.
pub const IMAGE_CONFIG_BYTES_MAX: usize = 32 * 1024;
/// Maximum size of one layer, compressed or unpacked.
pub const LAYER_BYTES_MAX: u64 = 64 * 1024 * 1024 * 1024;
/// Maximum number of files, folders and links in one layer.
pub const LAYER_ENTRIES_MAX: u64 = 4_000_000;
/// How deep folders in a layer may be nested.
pub const LAYER_DEPTH_MAX: usize = 256;
/// Maximum size of the names and attributes of one file in an archive.
pub const ARCHIVE_HEADER_BYTES_MAX: usize = 256 * 1024;
/// From this use on, a node deletes unused images, build caches, old versions and old backups from
/// the disk with its data dir.
pub const DISK_SHORT_PERCENT: u8 = 88;
/// From this use of its bytes or inodes on, a disk is a problem, until it is below
/// `DISK_SHORT_PERCENT` again.
pub const DISK_FULL_PERCENT: u8 = 90;
/// The most backups for which a node asks for disk space at a time.
pub const WAITING_BACKUPS_MAX: usize = 8;
/// A disk with this much free space is neither short nor full, however large it is.
pub const DISK_AMPLE_BYTES: u64 = 10 * 1024 * 1024 * 1024;
/// The store, the daemon and the runner each set this much aside, so that they can work on a full
/// disk.
pub const DISK_RESERVE_BYTES: u64 = 8 * 1024 * 1024;
/// Images and imported data must leave 1/`DISK_PART_LEFT` of the disk free. That amount is clamped
/// to the two bounds below. The reserve is needed because a node with a full disk cannot write its
/// copy of the replicated log.
pub const DISK_PART_LEFT: u64 = 20;
pub const DISK_BYTES_LEFT_MIN: u64 = 64 * 1024 * 1024;
pub const DISK_BYTES_LEFT_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// Maximum number of unpacked layers on one node.
pub const NODE_LAYERS_MAX: usize = 8192;
/// Maximum number of images that a node fetches or unpacks at the same time.
pub const IMAGES_FETCHED_MAX: usize = 2;
/// Maximum number of layers of one image that are fetched at the same time.
pub const LAYERS_FETCHED_MAX: usize = 3;
/// Maximum number of tags that a plan looks up at the same time.
pub const TAGS_LOOKED_UP_MAX: usize = 8;
/// Maximum number of images that users have pushed to the cluster, and maximum length of an image's
/// name, including the registry's host and the tag.
pub const IMAGES_PUSHED_MAX: usize = 2048;
pub const IMAGE_NAME_BYTES_MAX: usize = 512;
/// A pushed image that no service needs is deleted after this long.
pub const IMAGE_UNUSED_MS_MAX: u64 = DAY_MS;
/// Maximum size of one local file or folder (beside cluster.js) that is mounted into containers.
pub const LOCAL_FILES_BYTES_MAX: u64 = 100 * 1024 * 1024;
/// A node keeps the files that uploads have deleted from a volume for at most this many uploads.
pub const DELETED_UPLOADS_MAX: usize = 20;
/// Maximum size of the files that a node keeps after uploads have deleted them from a volume.
pub const DELETED_UPLOAD_BYTES_MAX: u64 = LOCAL_FILES_BYTES_MAX;
/// How many nodes are asked for an image before its registry is asked.
pub const IMAGE_SOURCES_MAX: usize = 8;
/// Maximum number of image files that a node sends to other nodes at the same time.
pub const IMAGE_FILES_SENT_MAX: usize = 6;
/// Maximum number of image files that a manager sends to devices at the same time, in total and to
/// one device. Further devices wait for their turn.
pub const DEVICE_IMAGE_FILES_SENT_MAX: usize = 32;
pub const IMAGE_FILES_SENT_PER_DEVICE_MAX: usize = 4;
/// Maximum number of files in an image archive.
pub const IMAGE_ARCHIVE_FILES_MAX: usize = 10_000;
