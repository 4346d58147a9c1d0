//! What each feature level has introduced. `State::allows` takes one of these names.
//!
//! All members must compute the same state, so a new rule applies only once the cluster has
//! finished its upgrade to the rule's feature level. Release 69c97c8 has level 5, f15b0fb3 has 7,
//! 4d8bea39 has 8, 88f832cc has 9, 5608299a has 10, d30103e3 has 11, 0.2.0 has 12, and 0.3.0 has
//! 13.

/// The state stores the public keys of tokens, and a node proves that it has its token instead of
/// sending it.
pub const TOKEN_KEYS: u32 = 6;
/// A token limits the labels of its nodes, and only a launch token lets a node name its machine.
pub(crate) const TOKEN_LIMITS: u32 = 6;
/// The cluster keeps a list of administrators.
pub(crate) const ADMIN_LIST: u32 = 6;
/// Nodes send their wall-clock time, and the cluster's time can be set back.
pub(crate) const CLOCKS: u32 = 6;
/// Answers to clients are forgotten by age, and no longer when other clients need the room.
pub(crate) const ANSWERS_BY_AGE: u32 = 6;
/// The state records why a machine ends, and why a node that never reported has left.
pub(crate) const END_REASONS: u32 = 6;
/// Refused launches do not count towards the hourly limit, and a jump of the clock does not reset
/// it.
pub(crate) const LAUNCH_COUNT: u32 = 6;

/// A node's name and labels follow its configuration.
pub(crate) const DESCRIPTIONS: u32 = 7;
/// Events and refusals have their present texts.
pub(crate) const NEW_WORDING: u32 = 7;
/// The cluster gets certificates for public names.
pub(crate) const CERTIFICATES: u32 = 7;
/// The state records volumes and their backups.
pub const VOLUMES: u32 = 7;
/// Each service has a Unix user of its own.
pub(crate) const SERVICE_USERS: u32 = 7;
/// A service remembers its last restart and why it went back, and does not reuse the version
/// numbers of a removed service.
pub(crate) const VERSION_HISTORY: u32 = 7;
/// A task that has ended as intended counts as up, even if its node is lost.
pub(crate) const FINISHED_TASKS: u32 = 7;
/// The hook `leader()` runs for each new version of the modules, and not only after an election.
pub(crate) const LEADER_HOOK_PER_APPLY: u32 = 7;

/// Images and files beside cluster.js get volumes, and services can share such a folder.
pub(crate) const LOCAL_VOLUMES: u32 = 8;
/// The state records which volumes have content (`VolumeRecord::is_filled`).
pub(crate) const FILLED_VOLUMES: u32 = 8;
/// Nodes report damaged backups of volumes.
pub(crate) const DAMAGED_COPIES: u32 = 8;
/// A task hands its data and its host name over to its successor, and services that depend on it
/// restart.
pub(crate) const HAND_OVER: u32 = 8;
/// The tasks of removed services end after the tasks that depend on them.
pub(crate) const ORDERED_REMOVAL: u32 = 8;
/// Declarations may have the options into which Compose files are turned.
pub const COMPOSE: u32 = 8;
/// Refusals and notes of tasks are stored with their codes, and the digest of the state leaves out
/// sentences.
pub const CODES: u32 = 8;
/// Managers compare their states, and the state records its leaders for that.
pub(crate) const COMPARED_STATES: u32 = 8;
/// The state records which seats were given out after a node was lost.
pub(crate) const STRANDED_NODES: u32 = 8;
/// A change of the voters is an event.
pub(crate) const MANAGER_EVENTS: u32 = 8;
/// An apply is one version, with its secrets and images.
pub(crate) const VERSIONS: u32 = 8;
/// The limits are those of `limits`, and a command may take several log entries.
pub(crate) const CAPACITY: u32 = 8;
/// The state has what each node gives of its machine.
pub(crate) const SHARES: u32 = 8;
/// A secret holds the provider's script. A launch may make a second machine: the record follows the
/// one that has joined, and the token of an ended launch is void.
pub(crate) const SCRIPT_PROVIDER: u32 = 8;
/// Backups belong to a volume's name and stay for `keep`. A restore goes back from a damaged backup
/// to an older one. Folders of nodes can be backed up.
pub const HISTORY: u32 = 8;
/// A volume is backed up before a new image starts on it.
pub(crate) const UPDATE_COPIES: u32 = 8;
/// A volume with `on_loss` has a standby.
pub(crate) const STANDBYS: u32 = 8;
/// Nodes, services and containers have addresses, and a change of links leaves containers running.
pub const NETWORK: u32 = 8;
/// A complete update and the removal of a service have events of their own.
pub(crate) const DEPLOY_EVENTS: u32 = 8;
/// What costs a node visitors is an event.
pub(crate) const VISITOR_EVENTS: u32 = 8;
/// The state records which nodes watch a Docker, and the containers there that services name.
pub(crate) const DOCKER: u32 = 8;
/// Nodes build images, and the state has the architectures of nodes and of pushed images.
pub(crate) const BUILDS: u32 = 8;

/// Backups are deleted one by one, by age and for room. So are old versions for room.
pub(crate) const PRUNING: u32 = 9;
/// Events and refusals say "backup", "replica" and "trash".
pub(crate) const USUAL_WORDS: u32 = 9;
/// Older events are kept for each service.
pub(crate) const OLDER_EVENTS: u32 = 9;
/// A volume's own node may keep its backups. Repositories can move, and a move fetches images
/// first.
pub(crate) const LOCAL_COPIES: u32 = 9;
/// The state records the writes that `on_loss` has dropped.
pub(crate) const DROPPED_WRITES: u32 = 9;
/// Data that waits for its deletion counts the time across restarts.
pub(crate) const WAITING_TIMES: u32 = 9;
/// Nodes say what they have at a path, and a service with host paths remembers its last node.
pub(crate) const HOST_PATHS: u32 = 9;
/// A public port has one owner, is open for IPv6 too, and is left to a program that has it.
pub const PORTS: u32 = 9;
/// Volunteers' nodes get no new tasks with secrets or data, unless the service allows it.
pub(crate) const VOLUNTEERS: u32 = 9;
/// A failed update takes back its version or its secrets, unless its image has run on a volume.
/// Workers wait for a migration.
pub(crate) const FAILED_UPDATES: u32 = 9;
/// A version keeps its Compose files.
pub(crate) const SOURCES: u32 = 9;
/// The nodes answer ACME challenges only for open orders. An earlier leader would not wait until
/// they know of one.
pub(crate) const OWN_CHALLENGES: u32 = 9;
/// A version may leave services as they are, and a service may use a volume of another project.
pub(crate) const SCOPES: u32 = 9;
/// A node tells the task of `cluster.deploy` when it must poll.
pub(crate) const POLL_SIGNALS: u32 = 9;
/// Volumes can have mirrors, and nodes say whether they can keep them.
pub(crate) const MIRRORS: u32 = 9;

/// A change touches only what it names: a start runs the declared version, an undo reverts one
/// apply, and a rollback goes to a version that has worked.
pub(crate) const NAMED_CHANGES: u32 = 10;
/// A restored cluster can be a drill.
pub(crate) const DRILLS: u32 = 10;
/// A declared SIGTERM overrides the stop signal of the image.
pub(crate) const DECLARED_SIGTERM: u32 = 10;
/// A service's `Condition` decides when the event `service.healthy` comes, and whether the deploy
/// of a git commit has worked. A service remembers the published ports on which it has listened.
pub(crate) const CONDITIONS: u32 = 10;
/// No service stops for a mirror until two nodes have loaded the module.
pub(crate) const POSTPONED_MIRRORS: u32 = 10;
/// The mirrors of lower feature levels are compared once, because a power cut may have left zeros
/// in them.
pub(crate) const COMPARED_MIRRORS: u32 = 10;
/// The cluster's place of backups is the default of its projects, and folders get the cluster
/// backup too. A volume backup in a bucket is read back less often, and counts even if that fails.
pub(crate) const PLACES: u32 = 10;
/// A service that comes from Docker waits for no backup.
pub(crate) const FROM_DOCKER: u32 = 10;
/// No task starts as a second writer on a bind mount, unless it has the option `other_writers`.
pub(crate) const ONLY_WRITER: u32 = 10;
/// A project remembers what its tags stand for. Compose files unset variables, and share a tmpfs.
pub(crate) const COMPOSE_RULES: u32 = 10;
/// Staging gets no data and no public name of production. A preview gives way to a newer branch.
pub(crate) const ENVIRONMENTS: u32 = 10;
/// Production and its other environments also keep apart from an environment without `-` in its name.
pub(crate) const ENVIRONMENTS_OF_ANY_NAME: u32 = 15;
/// `disco secret set NAME` reaches `${NAME}`, and generated secrets stay with their project's data.
pub(crate) const VARIABLES: u32 = 10;

/// An update stops first if the measured memory is too little for both tasks, and each kill for
/// memory is an event.
pub(crate) const MEASURED_MEMORY: u32 = 11;
/// A version stores what its plan has shown, and a write names the state that it was planned against.
pub(crate) const SAVED_PLANS: u32 = 11;
/// A deleted folder withdraws an upload that was held back, and the node keeps what an upload replaces.
pub(crate) const WITHDRAWN_UPLOADS: u32 = 11;
/// Nodes report a moved stack that Docker runs again, and volumes that have gone back get no backup.
pub(crate) const MOVE_PHASES: u32 = 11;
/// A backup says that it is that of a single file.
pub(crate) const FILE_BACKUPS: u32 = 11;
/// Builds can have a user namespace, and those of a new cluster get one.
pub(crate) const ISOLATED_BUILDS: u32 = 11;
/// Services have homes, the state knows which nodes have files at mounted paths, and a written bind
/// mount can move.
pub const TIES: u32 = 11;
/// A hook's rollback counts as a failed update.
pub(crate) const REJECTIONS: u32 = 11;
/// The state knows how far each hook has got, so its calls outlast a leader.
pub(crate) const HOOK_RECORDS: u32 = 11;
/// A script cannot turn a secret into `[object Object]`, or declare other than plain data.
pub(crate) const PLAIN_VALUES: u32 = 11;
/// A build gets the memory that is free.
pub(crate) const MEMORY_OPTIONS: u32 = 11;
/// A volume remembers the sizes to which a person has let it shrink.
pub(crate) const ACCEPTED_SIZES: u32 = 12;
/// Backups of schedules that are more frequent than hourly are thinned.
pub(crate) const THINNING: u32 = 12;
/// All secrets of a removed project stay as long as its data.
pub(crate) const KEPT_SECRETS: u32 = 12;
/// Each place keeps one cluster backup a day.
pub(crate) const DAILY_BACKUPS: u32 = 12;
/// Nodes delete build caches for space, and a repository remembers that it has lost backups for space.
pub(crate) const DISK_CLEANER: u32 = 12;
/// The leader names the version or the backups that go for disk space. A backup's failure no longer
/// deletes any.
pub(crate) const DISK_ORDER: u32 = 15;

/// The state records which nodes have announced their shutdown.
pub(crate) const PLANNED_REBOOTS: u32 = 12;
/// A standby records its images, and stays until its replacement is ready. A failover runs
/// migrations again.
pub(crate) const STACK_FAILOVER: u32 = 12;

/// A version of a deploy certificate is refused if it would leave a shared network or volume.
pub(crate) const KEPT_SHARING: u32 = 12;
/// Services can have fixed addresses, and `dns` can name them.
pub(crate) const FIXED_ADDRESSES: u32 = 12;
/// A service that returns after `disco down` with the same image waits for no backup, and scaling a
/// Compose service keeps its running task.
pub(crate) const FEWER_INTERRUPTIONS: u32 = 12;
/// A task that takes over the files of an ended one also takes its place within the limits on tasks.
pub(crate) const INHERITED_PLACES: u32 = 15;
/// A version can give containers new mounted files while they keep their own files.
pub(crate) const RESTARTS_WITH_FILES: u32 = 12;
/// A failover restarts the services that were deployed after the backup of their database.
pub(crate) const FAILOVER_RESTARTS: u32 = 13;

/// `disco restart` deletes nothing in a writable mount, and can send `configs` and `secrets`.
pub const SAFE_RESTARTS: u32 = 13;
/// The state records which volumes are new, and which tasks are in their first start on one.
pub(crate) const FIRST_STARTS: u32 = 13;
/// Events name the certificate that has caused them.
pub(crate) const EVENT_AUTHORS: u32 = 13;
/// Setting the cluster's time back also corrects the time of the backup from which a volume in use
/// was restored.
pub(crate) const CORRECTED_RESTORE_TIMES: u32 = 13;
/// Each boot of a node's machine is an event.
pub(crate) const BOOT_EVENTS: u32 = 13;
/// An old task reports how it answers, and a new one is not ready while it answers worse.
pub(crate) const BASELINES: u32 = 14;
/// A new task reports its first response, from which on it gets the visitors that wait for it.
pub(crate) const FIRST_RESPONSES: u32 = 14;
/// A new value of a secret runs the migrations of its users.
pub(crate) const SECRET_MIGRATIONS: u32 = 14;
/// A service records the servers that have had one of its tasks, and so may have its logs.
pub(crate) const FORMER_NODES: u32 = 15;
/// A stop records its login, and holds against the deploys of others.
pub(crate) const STOP_AUTHORS: u32 = 14;
/// A service that returns after its removal gets its former addresses.
pub(crate) const FORMER_ADDRESSES: u32 = 13;
/// The state records which folders of the nodes are in use, and a task can wait for missing data.
pub(crate) const MISSING_DATA: u32 = 14;
/// The record of every folder outlasts `disco down`, whatever the mode and replicas of its mounts.
pub(crate) const LASTING_FOLDERS: u32 = 15;
/// `disco down` records the services' mounts, with which the next plan compares theirs.
pub(crate) const MOUNTS_BEFORE_DOWN: u32 = 14;
/// A Compose service without `restart` stays exited after a failure, unless it is a server or a
/// worker.
pub(crate) const AUTO_RESTART: u32 = 14;
/// The nodes store visitors' addresses, unless a service has `logs.addresses: false`.
pub(crate) const STORED_ADDRESSES: u32 = 14;
/// A route can match every path that begins with its own.
pub(crate) const PATH_PREFIXES: u32 = 14;
/// An option that is deleted from cluster.js returns to its stored value or its default.
pub(crate) const DELETED_OPTIONS: u32 = 14;
/// A deploy is refused if the `name` of an external secret would replace a value by an unset one.
pub(crate) const SECRET_NAMES: u32 = 14;
/// A backup records that it has left out device files.
pub(crate) const SKIPPED_DEVICES: u32 = 13;
/// The state records a first import that did not finish, and no task starts on its volume.
pub(crate) const FIRST_IMPORTS: u32 = 14;
/// An absent node keeps the tasks that no other node could take over, and gets its updates when it
/// returns.
pub(crate) const LATE_UPDATES: u32 = 14;
/// The backup before an update gets a last pass after the old task has stopped.
pub(crate) const LAST_PASSES: u32 = 14;
/// The volumes that a migration can reach are backed up before it runs with a new image.
pub(crate) const LINKED_BACKUPS: u32 = 14;
/// Tasks report writes to a file that they share without a volume, and an edit that one node holds
/// back stays recorded while other nodes have applied it.
pub(crate) const SHARED_FILES: u32 = disco_model::volumes::local_files::SHARED_FILES_LEVEL;
/// A Compose name finds a volume that a user has named, a rollback follows renames, and a deploy is
/// refused if a service would not find its data.
pub(crate) const VOLUME_NAMES: u32 = 14;
/// The new volume of a path with letters outside ASCII has a hash in its name.
pub(crate) const UNIQUE_FOLDER_NAMES: u32 = 15;
/// The state records which upload each folder in a volume must have.
pub(crate) const WANTED_UPLOADS: u32 = 15;
/// An update that must stop first waits until the node has its changed uploads.
pub const EARLY_UPLOADS: u32 = 14;
/// A single server without a backup destination makes scheduled backups on its own disk.
pub(crate) const OWN_DISK_BACKUPS: u32 = 14;
/// The state counts for how long such a backup has been due.
pub(crate) const DUE_BACKUPS: u32 = 15;
/// A repository records that its first backup is large, so that nothing waits for that backup.
pub(crate) const LARGE_BACKUPS: u32 = 14;
/// An apply, or a change of the authority, ends the wait after a failed certificate order.
pub(crate) const CERTIFICATE_RETRIES: u32 = 14;
/// The volumes of one service are backed up in one pause.
pub(crate) const SHARED_PAUSES: u32 = 14;
/// A bind mount that several projects use belongs to the project that asks for its backups.
pub(crate) const FOLDER_OWNERS: u32 = 14;
/// The state records the plan, the failed tasks and the rollbacks of a version, the times of
/// scheduled runs, and what kind of update an event begins.
pub(crate) const DEPLOY_RECORDS: u32 = 14;
/// The events of a volume say which data goes into the trash, comes from it, or is deleted.
pub(crate) const TRASH_EVENTS: u32 = 14;
/// The digest of a tag is remembered for every service, and follows the services with data. The
/// images that rollbacks have replaced are recorded.
pub(crate) const HELD_IMAGES: u32 = 15;
/// Hooks, health checks, headers and labels can have secrets.
pub(crate) const SECRETS_IN_ALL_FIELDS: u32 = 14;
/// Devices, and what global services have gained with them: volumes, and updates that stop first.
pub const DEVICES: u32 = 14;
/// A device gets a whole update in one turn, and judges it. The state records each device's versions,
/// with the values of their secrets.
pub(crate) const TURNS: u32 = 15;
