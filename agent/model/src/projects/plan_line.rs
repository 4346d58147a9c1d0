//! The lines of a plan: what `disco apply` would change. Names are without their project.

use crate::{
    base::{
        codes::coded,
        shell,
        units::{rough_duration, size},
    },
    network::open_port::OpenPort,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
    vec::Vec,
};

coded! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum PlannedChange {
        /// Options of the cluster change. `options` has their names, and `changes` has a text for
        /// each, like `replicas 2 -> 3`.
        ClusterChanged = "cluster_changed" { options: Vec<String>, changes: Vec<String> },
        /// cluster.js no longer sets the backup destination, or options that launch or terminate
        /// machines. `--yes` does not confirm that, but `--reset-options` does.
        OptionsReset = "options_reset" { options: Vec<String> },
        /// These options keep values from before release 0.4.0, although cluster.js lacks them.
        OptionsKept = "options_kept" { options: Vec<String> },
        /// The service is new. `replicas` is a text, because it may be `every-node`.
        ServiceAdded = "service_added" { service: String, replicas: String, program: String, notes: Vec<String> },
        /// Options of the service change, with `options` and `changes` as in `cluster_changed`.
        /// `notes` are warnings for people. `lost` names the folders whose files are lost, or is
        /// `null`.
        ServiceChanged = "service_changed" { service: String, options: Vec<String>, changes: Vec<String>, notes: Vec<String>, lost: Option<String> },
        /// The service is removed, and its `tasks` stop. `lost` names the folders whose files are
        /// lost.
        ServiceRemoved = "service_removed" { service: String, tasks: usize, lost: Option<String> },
        /// The service's tasks will run as another Unix user, after a step other than `disco
        /// apply`.
        UserChanges = "user_changes" { service: String, when: String, cannot: Option<String> },
        /// The secrets that come from one Compose stack change. `added`, `changed` and `removed`
        /// have their names. `by_hand` lists the secrets in `changed` that `disco secret set` has
        /// set, and `restarts` the services that restart. `only` is the label of `update.only`, if
        /// that keeps a changed value from some devices.
        SecretsChanged = "secrets_changed" {
            stack: String, added: Vec<String>, changed: Vec<String>, by_hand: Vec<String>, removed: Vec<String>, restarts: Vec<String>,
            only: Option<String>
        },
        /// The values of these environment variables come from the shell in which `disco` runs.
        ShellRead = "shell_read" { variables: Vec<String> },
        /// Variables keep the values that the cluster has stored. `missing` lists those that the
        /// project folder lacks, and `by_hand` those for which `disco secret set` overrides the
        /// project folder's values.
        VariablesKept = "variables_kept" { missing: Vec<String>, by_hand: Vec<String> },
        /// These variables are not sent, because their lines in the project folder were not edited
        /// and the cluster has [other values](docs/reference/secrets.md#which-value-counts).
        VariablesHeldBack = "variables_held_back" { variables: Vec<String> },
        /// The project folder has values for variables that differ from the stored ones
        /// (`replaced`), or are new (`added`).
        VariablesGiven = "variables_given" { replaced: Vec<String>, added: Vec<String> },
        /// An earlier run with this deploy certificate had these variables in its shell, and this run
        /// lacks them. They return to the values that they had replaced (`stored`), or to the
        /// Compose file's `defaults`.
        VariablesEnded = "variables_ended" { stored: Vec<String>, defaults: Vec<String> },
        /// A file outside of the project folder is read.
        FileRead = "file_read" { path: String },
        /// Changed files are held back, because they would replace what a service has written.
        FilesHeld = "files_held" { path: String, files: String },
        /// The upload of `path` deletes these deployed `files`.
        FilesDeleted = "files_deleted" { path: String, files: Vec<String> },
        /// The folder lacks `count` deployed files of `path`, which stay because nobody has
        /// [deleted](docs/reference/volumes.md#deleting-files) them. `command` deletes them, and is
        /// empty if `path` is a single file.
        FilesKept = "files_kept" { path: String, count: usize, command: String },
        /// A local run has written these files in `path`, so they are not uploaded.
        FilesUnsent = "files_unsent" { path: String, files: String },
        /// Since a move from Docker, the services mount the node's own files at `on_node` in place
        /// of `path`.
        PathKept = "path_kept" { path: String, on_node: String, is_written: bool },
        /// The files or values from which `disco apply` makes this image have changed since they
        /// were sent.
        SourceChanged = "source_changed" { image: String },
        /// A key is added to the key-value store. A long value is given by its length.
        KeyAdded = "key_added" { key: String, value: String },
        /// The value of a key changes. A long value is given by its length.
        KeyChanged = "key_changed" { key: String, from: String, to: String },
        /// The settings for where backups of volumes go change. `bucket` and `folder` are `null` if
        /// the backups go to another node.
        CopiesChanged = "copies_changed" { bucket: Option<String>, endpoint: Option<String>, folder: Option<String>, rate: u64, kept_ms: u64, verify_ms: Option<u64> },
        /// The destination changes for the backups of projects that name none of their own. `place`
        /// is `null` if the backups go to another node.
        DefaultPlaceChanged = "default_place_changed" { projects: Vec<String>, place: Option<String> },
        /// The options for the backups of one volume change.
        VolumeCopiesChanged = "volume_copies_changed" { volume: String, options: String },
        /// The service has data in `volume`, and would start on `new`. Each of the two is a volume,
        /// a part of a volume, a share or the path of a bind mount. `is_rename` is true if both are
        /// volumes and `new` does not exist yet, so that `disco volume rename` can take the data
        /// along. `needs_dump` is true if the new image cannot read the old files; `is_rename` is
        /// then false. Earlier releases leave both out.
        VolumeLeft = "volume_left" { volume: String, service: String, new: String, is_rename: Option<bool>, needs_dump: Option<bool> },
        /// The service would begin to write to `volume` beside `orphan`, which is no longer
        /// declared.
        VolumeShared = "volume_shared" { volume: String, service: String, orphan: String },
        /// `other`, a container outside of the cluster, also writes to this bind mount of the
        /// service.
        FolderShared = "folder_shared" { path: String, service: String, node: String, other: String },
        /// The volume's files are copied into the volume `into`, at the path `below`.
        VolumeMerged = "volume_merged" { volume: String, into: String, below: String },
        /// The volume's size limit changes. `from` and `to` are in bytes, and `null` means no
        /// limit.
        VolumeResized = "volume_resized" { volume: String, from: Option<u64>, to: Option<u64>, restarts: bool },
        /// The volume gets a disk at the provider, or a larger one.
        DiskDeclared = "disk_declared" { volume: String, gib: u32 },
        /// `price` says as a text what `nodes.max` machines cost. It is `null` if the price is not
        /// known in the project folder.
        HighestPrice = "highest_price" { nodes: u32, price: Option<String> },
        /// The ports from `port` to `last_port` are opened in the provider's firewall.
        PortOpened = "port_opened" { port: u16, last_port: u16, udp: bool },
        /// The ports from `port` to `last_port` are closed in the provider's firewall.
        PortClosed = "port_closed" { port: u16, last_port: u16, udp: bool },
        /// The size of the largest disk that the nodes' role at AWS may create changes. With 0, the
        /// nodes may create no disk.
        DiskLimitChanged = "disk_limit_changed" { from_gib: u32, to_gib: u32 },
        /// `disco apply` creates the bucket for `to: "s3"`, before it applies the script.
        BucketAdded = "bucket_added" { bucket: String },
        /// Something at the provider was changed without the cluster.
        Drift = "drift" { what: String },
    }
}

/// The short form of a plan, for a terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlanSummary {
    /// Replaces [`PlannedChange::detail`] for each service that is added or changed.
    pub services: BTreeMap<String, String>,
    /// The volumes that are backed up before the update. `services` does not mention them.
    pub backups: BTreeSet<String>,
    /// For at least one of these volumes, the update continues if the backup fails.
    pub backups_may_fail: bool,
}

use PlannedChange::*;

/// Joins lists with their labels, like `new: a, b; restarts web`. Leaves out empty lists.
fn labelled(lists: &[(&str, &Vec<String>)]) -> String {
    let lists = lists.iter().filter(|(_, names)| !names.is_empty());
    let parts = lists.map(|(words, names)| format!("{words} {}", names.join(", ")));
    parts.collect::<Vec<_>>().join("; ")
}

impl PlannedChange {
    /// Returns the character that begins this line of `disco plan`: `+` for something new, `~` for
    /// a change, `-` for a removal, and `!` for a notice about something that `disco apply` does
    /// not change.
    pub fn sign(&self) -> char {
        match self {
            ServiceRemoved { .. } | PortClosed { .. } | DiskLimitChanged { to_gib: 0, .. } => '-',
            OptionsReset { .. } | FilesDeleted { .. } => '-',
            ServiceAdded { .. }
            | KeyAdded { .. }
            | PortOpened { .. }
            | DiskLimitChanged { from_gib: 0, .. } => '+',
            BucketAdded { .. } => '+',
            SecretsChanged { changed, removed, .. } if changed.is_empty() && removed.is_empty() => {
                '+'
            }
            SecretsChanged { added, changed, .. } if added.is_empty() && changed.is_empty() => '-',
            UserChanges { .. }
            | Drift { .. }
            | ShellRead { .. }
            | VariablesKept { .. }
            | VariablesHeldBack { .. }
            | VariablesGiven { .. }
            | VariablesEnded { .. }
            | OptionsKept { .. }
            | FolderShared { .. }
            | FilesKept { .. }
            | FilesUnsent { .. }
            | PathKept { .. }
            | FileRead { .. }
            | HighestPrice { .. } => '!',
            _ => '~',
        }
    }

    /// Returns the label that begins this line of the plan, like `service web`. The details of the
    /// change are printed after it.
    pub fn subject(&self) -> String {
        match self {
            ClusterChanged { .. } => "cluster".into(),
            OptionsReset { options } => options.join(", "),
            OptionsKept { .. } => "kept from before the upgrade".into(),
            ServiceAdded { service, .. }
            | ServiceChanged { service, .. }
            | ServiceRemoved { service, .. }
            | UserChanges { service, .. } => {
                format!("service {service}")
            }
            SecretsChanged { stack, .. } => format!("secrets of {stack}"),
            // Compose variables that were read from the user's shell.
            ShellRead { .. } => "from the shell".into(),
            // Compose variables that keep the cluster's value.
            VariablesKept { .. } => "kept as stored in the cluster".into(),
            // Compose variables that are not sent, because the local value is outdated.
            VariablesHeldBack { .. } => "held back".into(),
            // Compose variables that are sent.
            VariablesGiven { .. } => "variables from this folder".into(),
            VariablesEnded { .. } => "no longer in the shell".into(),
            // The most that the cluster's machines can cost.
            HighestPrice { .. } => "highest price".into(),
            FileRead { .. } => "from outside of the folder".into(),
            FolderShared { path, .. } => format!("folder {path}"),
            // Files under a mounted path for which an upload has no effect, or is skipped.
            FilesHeld { path, .. } | FilesUnsent { path, .. } | PathKept { path, .. } => {
                format!("files {path}")
            }
            FilesDeleted { path, .. } | FilesKept { path, .. } => format!("files {path}"),
            SourceChanged { image } => format!("image {image}"),
            KeyAdded { key, .. } | KeyChanged { key, .. } => format!("key {key}"),
            // "Copies" are backups, and their "place" is where they are stored.
            CopiesChanged { .. } => "backups of volumes".into(),
            DefaultPlaceChanged { projects, .. } => format!("backups of {}", projects.join(", ")),
            VolumeCopiesChanged { volume, .. }
            | VolumeLeft { volume, .. }
            | VolumeShared { volume, .. }
            | VolumeMerged { volume, .. }
            | VolumeResized { volume, .. }
            | DiskDeclared { volume, .. } => {
                format!("volume {volume}")
            }
            PortOpened { port, last_port, udp } | PortClosed { port, last_port, udp } => {
                let last = OpenPort { port: *last_port, udp: *udp };
                let protocol = last.protocol();
                if port == last_port {
                    last.to_string()
                } else {
                    format!("port range {port}-{last_port}/{protocol}")
                }
            }
            // The limit on the size of cloud disks is a permission of the nodes' IAM role.
            DiskLimitChanged { .. } => "nodes' role".into(),
            BucketAdded { bucket } => format!("bucket {bucket}"),
            // Something at the cloud provider was changed from outside of the cluster.
            Drift { .. } => "drift".into(),
        }
    }

    /// Returns the part of a line of `disco plan` that follows the subject, and tells the user what
    /// changes. For the subject `service web`, that may be `replicas 2 -> 3`.
    pub fn detail(&self) -> String {
        let with_notes = |first: String, notes: &[String]| {
            notes.iter().fold(first, |text, note| text + "; " + note)
        };

        match self {
            ClusterChanged { changes, .. } => changes.join(", "),
            OptionsReset { .. } => "no longer in cluster.js".into(),
            OptionsKept { options } => format!(
                "{}; cluster.js lacks these options, but they are still in effect; declare them to \
                 keep them, or declare their defaults, like `notify: null`",
                options.join(", ")
            ),
            ServiceAdded { replicas, program, notes, .. } => {
                let replicas = match replicas.as_str() {
                    "1" => "1 replica".into(),
                    "every-node" => "on each node, 1 replica".into(),
                    count => format!("{count} replicas"),
                };
                // An image of the project is named after its folder or archive.
                let is_digest = |text: &str| {
                    text.trim_end_matches(')').bytes().all(|byte| byte.is_ascii_hexdigit())
                };
                let program = match program.rsplit_once(" (") {
                    Some((path, digest)) if path.starts_with('.') && is_digest(digest) => {
                        format!("the image from `{path}`")
                    }
                    _ => format!("`{program}`"),
                };
                with_notes(format!("{replicas} of {program}"), notes)
            }
            ServiceChanged { changes, notes, .. } => with_notes(changes.join(", "), notes),
            ServiceRemoved { tasks, lost, .. } => {
                let stop = match tasks {
                    0 => String::new(),
                    1 => "1 task stops".into(),
                    many => format!("{many} tasks stop"),
                };
                with_notes(
                    stop,
                    lost.as_ref()
                        .map(|lost| format!("its files in {lost} will be lost"))
                        .as_slice(),
                )
            }
            UserChanges { when, cannot: Some(cannot), .. } => {
                format!("{when}: then it cannot {cannot}")
            }
            UserChanges { when: text, .. }
            | KeyAdded { value: text, .. }
            | VolumeCopiesChanged { options: text, .. }
            | FileRead { path: text }
            | Drift { what: text } => text.clone(),
            SecretsChanged { added, changed, by_hand, removed, restarts, only, .. } => {
                let lists = labelled(&[
                    ("new:", added),
                    ("another value:", changed),
                    ("this undoes `disco secret set` of", by_hand),
                    ("no longer used:", removed),
                    ("restarts", restarts),
                ]);
                match only {
                    Some(label) => format!(
                        "{lists}; devices without the label {label} keep their values (only `disco \
                     secret set` reaches them)"
                    ),
                    None => lists,
                }
            }
            ShellRead { variables } => variables.join(", "),
            VariablesKept { missing, by_hand } => {
                let by_hand =
                    by_hand.iter().map(|name| format!("{name} (from `disco secret set`)"));
                let names = missing.iter().cloned().chain(by_hand).collect::<Vec<_>>().join(", ");
                match missing.first() {
                    Some(name) => format!(
                        "{names}; a stored value also overrides a default; remove it with \
                         `--remove-var {name}`, or make it empty with `{name}=`"
                    ),
                    None => format!("{names}; `--send-var NAME` sends this folder's value instead"),
                }
            }
            VariablesHeldBack { variables } => format!(
                "{}: not edited here, and the cluster has another value; `--send-var {}` sends \
                 this folder's value",
                variables.join(", "),
                variables.join(",")
            ),
            VariablesGiven { replaced, added } => {
                labelled(&[("replaces", replaced), ("adds", added)])
            }
            VariablesEnded { stored, defaults } => labelled(&[
                ("back to the stored value:", stored),
                ("back to the default:", defaults),
            ]),
            HighestPrice { nodes, price } => {
                format!("{nodes} machines, {}", price.as_deref().unwrap_or("price unknown"))
            }
            FilesHeld { files, .. } => format!("held back, because they would replace {files}"),
            FilesDeleted { files, .. } => {
                const NAMED_MAX: usize = 50;
                let named = files[..files.len().min(NAMED_MAX)].join(", ");
                match files.len().saturating_sub(NAMED_MAX) {
                    0 => format!("deletes {named}"),
                    more => {
                        format!("deletes {named} and {more} more, which `disco plan --json` lists")
                    }
                }
            }
            FilesKept { command, .. } if command.is_empty() => {
                "stays as it is deployed, because this folder lacks it".into()
            }
            FilesKept { count: 1, command, .. } => {
                format!("keeps 1 file that this folder lacks; `{command}` deletes it")
            }
            FilesKept { count, command, .. } => {
                format!("keeps {count} files that this folder lacks; `{command}` deletes them")
            }
            FilesUnsent { path, files } => format!(
                "files written by a local run are not sent: {files}; `--send-files {}` sends \
                 them",
                shell::word(&path)
            ),
            PathKept { on_node, is_written: true, .. } => {
                format!("not sent: the services write to the node's {on_node}")
            }
            PathKept { path, on_node, .. } => format!(
                "not sent: the services read the node's {on_node}; `--send-files {}` uploads \
                 yours from now on",
                shell::word(&path)
            ),
            SourceChanged { .. } => "its source has changed".into(),
            KeyChanged { from, to, .. } => format!("{from} -> {to}"),
            DefaultPlaceChanged { place: Some(place), .. } => {
                format!(
                    "to the cluster's backup location {place}; earlier backups stay where they are"
                )
            }
            DefaultPlaceChanged { place: None, .. } => {
                "NO longer to the cluster's backup location, but to another node if there is one"
                    .into()
            }
            CopiesChanged { bucket, endpoint, folder, rate, kept_ms, verify_ms } => {
                let on_node = folder.as_ref().map_or("another node".into(), |folder| {
                    format!("{folder} on each volume's own node")
                });
                let to = bucket
                    .as_ref()
                    .zip(endpoint.as_ref())
                    .map_or(on_node, |(path, endpoint_url)| {
                        format!("s3://{path} at {endpoint_url}")
                    });
                let verified = verify_ms.map_or(String::new(), |ms| {
                    format!(", verified within {}", rough_duration(ms))
                });
                format!(
                    "to {to}, routine ones at most {} a second, kept for {}{verified}",
                    size(*rate),
                    rough_duration(*kept_ms)
                )
            }
            VolumeLeft { service, new, needs_dump: Some(true), .. } => format!(
                "{service} LEAVES this data behind, and starts with `{new}`; another major version \
                 of PostgreSQL can load it only from a dump"
            ),
            VolumeLeft { service, new, .. } if new.starts_with('/') => format!(
                "{service} LEAVES this data behind, and starts with the bind mount {new}; `disco \
                 cp` can copy it first"
            ),
            VolumeLeft { service, new, is_rename: Some(false), .. } => format!(
                "{service} LEAVES this data behind, and starts with `{new}`; `disco cp` can copy \
                 it first"
            ),
            VolumeLeft { volume, service, new, .. } => format!(
                "{service} LEAVES this data behind, and starts with the new volume `{new}`; to \
                 keep the data, first run `disco volume rename {} {}`",
                shell::word(&volume),
                shell::word(&new)
            ),
            VolumeShared { service, orphan, .. } => format!(
                "{service} and {orphan} would BOTH write to it, and {orphan} is no longer \
                 declared; `disco up --remove-orphans` removes it first"
            ),
            FolderShared { service, node, other, .. } => {
                format!("{service} shares it with {other} on {node}")
            }
            VolumeMerged { into, below, .. } => {
                format!(
                    "its services stop, and its files are copied to /{below} in the volume \
                     `{into}`; then the old volume goes into the trash"
                )
            }
            VolumeResized { from, to, restarts, .. } => {
                let [from, to] = [from, to].map(|bytes| bytes.map_or("none".into(), size));
                format!(
                    "size {from} -> {to}{}",
                    if *restarts { "; its services restart" } else { "" }
                )
            }
            DiskDeclared { gib, .. } => format!("a disk of {gib} GiB, for which AWS charges"),
            PortOpened { .. } => "open to everybody".into(),
            PortClosed { .. } => "no service needs it open".into(),
            BucketAdded { .. } => {
                "created as a private, versioned bucket unless it exists; the nodes' role may use \
                 it; AWS charges for it"
                    .into()
            }
            DiskLimitChanged { to_gib: 0, .. } => "may not create or move disks".into(),
            DiskLimitChanged { from_gib: 0, to_gib } => {
                format!("may create and move disks of up to {to_gib} GiB")
            }
            DiskLimitChanged { from_gib, to_gib } => format!(
                "may create and move disks of up to {to_gib} GiB, instead of {from_gib} GiB"
            ),
        }
    }
}
