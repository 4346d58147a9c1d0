//! What the cluster stores about a project's script (cluster.js): its source files, called
//! *modules*, the services that it has declared, and the callbacks that it has registered.
//! Each `disco apply` stores the modules as a new numbered *version* of the project.

use super::{
    builds::BuildOptions,
    claim::Claim,
    evaluation::SealedEvaluation,
    hook::HookRecords,
    permissions::Permissions,
    project::ProjectName,
    rollback::{FailedVersion, PriorServices, Rollback, VersionEffect},
    scope,
    scope::{UntouchedServices, VersionScope},
    secret::{GeneratedSecrets, SecretValue},
    version::SealedSecrets,
};
use crate::{
    base::{digest::Digest, duration::DAY_MS, units},
    cluster::settings::{OptionOrigins, SettingsChange},
    services::{container::Mount, schedule::Schedule, service::ServiceSpec},
    volumes::{
        backup_options::{BackupOptions, Bucket},
        local_files::FolderNames,
        local_volumes::LocalVolumes,
    },
};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet, VecDeque},
    string::String,
    vec::Vec,
};
use core::fmt;
use minicbor::{Decode, Encode};

/// A stored version of a project (see `version`). Before feature level 8 it has only the modules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ModuleSet {
    /// Log index of the command that contained these modules.
    #[n(0)]
    pub version: u64,
    #[n(1)]
    pub pushed_ms: u64,
    /// The source of each module, by its path inside the folder. The entry point is `cluster.js`.
    #[n(2)]
    pub files: BTreeMap<String, String>,
    /// The number that users see: 1, 2, 3. It stays if the same version is applied again. See
    /// [`ScriptRecord::numbered`].
    #[n(3)]
    pub number: Option<u32>,
    /// The number of the version that was deployed when this version was applied. If no version was
    /// deployed: the number of a version that had not failed yet.
    #[n(4)]
    pub previous: Option<u32>,
    /// Set when the version's declaration first takes effect.
    #[n(5)]
    pub was_deployed: Option<bool>,
    /// `None`: an earlier release has applied the version, and has set the secrets one by one.
    #[n(6)]
    pub secrets: Option<SealedSecrets>,
    /// The images of the version's services, by their names in the cluster. A name that is missing
    /// here is looked up again.
    #[n(7)]
    pub images: Option<BTreeMap<String, Digest>>,
    /// `None`: whoever applied the version may do everything.
    #[n(8)]
    pub permissions: Option<Permissions>,
    /// The newest commit from which `cluster.deploy` has made this version.
    #[n(9)]
    pub commit: Option<String>,
    /// The cluster's feature level when the version was applied, from feature level 9 on. The
    /// version's script keeps the rules of that time.
    #[n(10)]
    pub feature_level: Option<u32>,
    /// The name of the certificate that has applied the version, or the author of its commit.
    #[n(11)]
    pub author: Option<String>,
    /// The first line of the commit's message.
    #[n(12)]
    pub subject: Option<String>,
    /// Why the update of one of the version's services has failed.
    #[n(13)]
    pub failure: Option<String>,
    /// The newer images that `disco service update` had chosen by the time that another version was
    /// applied, by service.
    #[n(14)]
    pub updated_images: Option<BTreeMap<String, Digest>>,
    /// Set when the version first takes effect, if its `VersionScope` leaves services as they are.
    #[n(15)]
    pub untouched: Option<Box<UntouchedServices>>,
    /// The Compose files from which the modules were made, in a form that only `disco` reads
    /// (feature level 9). They are encrypted, because a default or a label in them may be the value
    /// of a secret.
    #[n(16)]
    pub sources: Option<minicbor::bytes::ByteVec>,
    /// What the version's script has declared (feature level 11). `None`: the next run of the
    /// script decides.
    #[n(17)]
    pub evaluation: Option<Box<SealedEvaluation>>,
    /// What the version did when it first took effect (feature level 10).
    #[n(20)]
    pub effect: Option<Box<VersionEffect>>,
    /// Which variables the version's Compose files have read, in a form that only `disco` reads
    /// (feature level 10). It has no values.
    #[n(25)]
    pub variables: Option<String>,
    /// What the services had claimed when they were removed, or when another version was applied
    /// (feature level 10).
    #[n(30)]
    pub claims: Option<BTreeSet<Claim>>,
    /// See `Declaration::plan`.
    #[n(31)]
    pub plan: Option<String>,
    /// For each service whose update has failed, a task whose log may say why, like `web.7`
    /// (feature level 14).
    #[n(32)]
    pub failed_tasks: Option<BTreeMap<String, String>>,
    /// The newest rollbacks to this version, oldest first (feature level 14).
    #[n(33)]
    pub rollbacks: Option<Vec<Rollback>>,
}

impl ModuleSet {
    /// Returns the version's scope. A version from before feature level 9 has the default scope.
    pub fn scope(&self) -> VersionScope {
        match self.files.get(scope::MODULE) {
            Some(text) if self.feature_level.is_some() => VersionScope::parse(text),
            _ => VersionScope::default(),
        }
    }

    /// Returns the full names of the services that the deploying command has named. A rollback to
    /// this version is another command, which names none.
    pub fn named_services(&self, project: &ProjectName, is_rollback: bool) -> BTreeSet<String> {
        let named = if is_rollback { BTreeSet::new() } else { self.scope().named };
        named.iter().map(|name| project.full_name(name)).collect()
    }

    /// Returns one entry of `VersionScope::descriptions`, without parsing the rest of the scope.
    pub fn description_of(&self, service: &str) -> Option<&str> {
        let mut lines = self.files.get(scope::MODULE)?.lines();
        lines.find_map(|line| {
            line.strip_prefix("describe ")?.strip_prefix(service)?.strip_prefix(' ')
        })
    }
}

/// The replicated record of one project's script.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ScriptRecord {
    /// Newest last, at most `limits::VERSIONS_KEPT`.
    #[n(0)]
    pub versions: VecDeque<ModuleSet>,
    /// The version of the active modules; 0: none.
    #[n(1)]
    pub version: u64,
    /// The version whose `configure` was last applied, and the digest of what it declared.
    #[n(2)]
    pub applied: u64,
    #[n(3)]
    pub digest: u64,
    /// Why the script's newest run failed, with file and line; empty if it did not fail.
    #[n(4)]
    pub error: String,
    /// Highest term in which `leader()` completed.
    #[n(5)]
    pub led_term: u64,
    /// Keys last declared by `configure`.
    #[n(6)]
    pub keys: BTreeMap<String, String>,
    /// The images that `configure` last declared, by their names. `None`: it declared none.
    #[n(7)]
    pub images: Option<BTreeMap<String, Digest>>,
    /// See [`Declaration::backups`].
    #[n(8)]
    pub backups: Option<Box<BackupOptions>>,
    /// The paths beside cluster.js that have volumes. `None`: the modules were last applied with a
    /// release before feature level 8. They then keep declaring what they declared there, so that
    /// an upgrade changes no service.
    #[n(9)]
    pub local_volumes: Option<LocalVolumes>,
    /// Set if a rollback has chosen `version` (feature level 8).
    #[n(10)]
    pub is_rollback: Option<bool>,
    /// The volumes of each stack that has secrets (feature level 8). A stack's secrets are kept as
    /// long as one of its volumes has data.
    #[n(11)]
    pub stack_volumes: Option<BTreeMap<String, BTreeSet<String>>>,
    /// The `ModuleSet::number` of the version whose declaration the services follow (feature level
    /// 8).
    #[n(12)]
    pub deployed_number: Option<u32>,
    /// The permissions of the deploy certificate whose rollback has chosen `version` (feature level
    /// 8).
    #[n(13)]
    pub rollback_permissions: Option<Permissions>,
    /// See [`Declaration::builds`].
    #[n(15)]
    pub builds: Option<Box<BuildOptions>>,
    /// Set if the cluster itself has chosen `version`, because another version has failed (feature
    /// level 9).
    #[n(16)]
    pub failed: Option<Box<FailedVersion>>,
    /// See [`Declaration::generated_secrets`].
    #[n(17)]
    pub generated_secrets: Option<GeneratedSecrets>,
    /// The services that the rollback to `version` concerns. Once an automatic rollback has taken
    /// effect, only the services that it has skipped remain, for a user to roll back. `None`: all
    /// services (feature level 10).
    #[n(20)]
    pub rollback_scope: Option<PriorServices>,
    /// Set once this project's backups go to the cluster's bucket or folder by default (feature
    /// level 10).
    #[n(21)]
    pub uses_default_storage: Option<bool>,
    /// Whether an administrator, rather than a deploy certificate, has chosen the bucket or folder
    /// in `backups`. `None`: before feature level 10.
    #[n(22)]
    pub is_storage_from_admin: Option<bool>,
    /// The digests of image tags that cannot be read from any service's spec: after `disco pull`,
    /// or after the services with these tags were removed. Oldest first (feature level 10).
    #[n(24)]
    pub remembered_tags: Option<Vec<(String, Digest)>>,
    /// For each tag, the image that the last rollback has replaced, until a service gets that image
    /// again. Oldest first (feature level 15).
    #[n(35)]
    pub rolled_back_images: Option<Vec<(String, Digest)>>,
    /// The progress of the script's hooks (feature level 11).
    #[n(18)]
    pub hooks: Option<HookRecords>,
    /// A version that is not declared yet, and the name of the certificate that has asked for it
    /// (feature level 13). The events of its declaration get that name.
    #[n(25)]
    pub requested_by: Option<(u64, String)>,
    /// The mounts of the services that `disco down` has removed, by their full names (feature level
    /// 14). A plan compares with these, as if the services were still deployed.
    #[n(30)]
    pub mounts_before_down: Option<BTreeMap<String, Vec<Mount>>>,
    /// Set in the first project, from its first declaration of feature level 14 on.
    #[n(31)]
    pub option_origins: Option<Box<OptionOrigins>>,
}

impl ScriptRecord {
    pub fn current(&self) -> Option<&ModuleSet> {
        self.versions.iter().find(|s| s.version == self.version)
    }

    /// Returns the permissions with which the current version's script runs: those that both the
    /// client who applied it and the client who rolled back to it have. `None` means no limit.
    pub fn permissions(&self) -> Option<Permissions> {
        Permissions::intersection(self.current()?.permissions, self.rollback_permissions)
    }

    /// Returns the deployed version, whose declaration the services follow, or `None` if there is
    /// none among the stored versions. Versions that an earlier release has stored have no number,
    /// and are identified by their log index.
    pub fn deployed(&self) -> Option<&ModuleSet> {
        self.versions.iter().find(|set| {
            if set.number.is_some() {
                set.number == self.deployed_number
            } else {
                set.version == self.applied
            }
        })
    }

    /// Returns the versions with their numbers. Versions from earlier releases are counted from 1,
    /// and get these numbers with the next apply.
    pub fn numbered(&self) -> impl Iterator<Item = (u32, &ModuleSet)> {
        (1..).zip(&self.versions).map(|(position, set)| (set.number.unwrap_or(position), set))
    }

    /// Returns the number of [`ScriptRecord::deployed`] that users see.
    pub fn shown_number(&self) -> Option<u32> {
        let in_force = self.deployed()?.version;
        self.numbered().find(|(_, set)| set.version == in_force).map(|(number, _)| number)
    }

    pub fn with_number(&self, number: u32) -> Option<&ModuleSet> {
        self.numbered().find(|(stored_number, _)| *stored_number == number).map(|(_, set)| set)
    }

    /// Returns the version `set`, followed by the version that was deployed before it, and so on.
    /// If a predecessor is no longer stored, the chain continues with the newest older version that
    /// was ever deployed.
    pub fn lineage<'a>(&'a self, set: &'a ModuleSet) -> impl Iterator<Item = &'a ModuleSet> {
        core::iter::successors(Some(set), |set| {
            let mut stored = self.versions.iter().rev().filter(|older| older.number.is_some());
            stored.find(|older| {
                older.number == set.previous
                    || older.number < set.previous && older.was_deployed.is_some()
            })
        })
    }

    /// Returns the number of the version that a rollback from the version `module_set` leads to.
    /// If version 4 was running when the user applied version 5, a rollback from 5 leads to 4.
    pub fn previous_of(&self, module_set: &ModuleSet) -> Option<u32> {
        // A version has two identifiers: `number`, which users see, and `version`, an internal id.
        // `self.version` identifies the one that was last applied or rolled back to.
        let is_current = module_set.version == self.version;

        // After an automatic rollback, another rollback changes nothing. Otherwise
        // `disco apply || disco apply --rollback` would go back two versions.
        if is_current && self.has_undone_failed_apply() {
            return module_set.number;
        }

        // A version from an old release has no number and no `previous`. Go back to the version
        // that was stored just before it.
        if module_set.number.is_none() {
            return self.number_stored_before(module_set);
        }

        // `deployed_number` is the last version whose script ran successfully. If the current
        // script has failed, that version is still running, so go back to it.
        let is_deployed = module_set.number == self.deployed_number;
        let has_script_failed = !self.error.is_empty();
        if is_current && !is_deployed && has_script_failed {
            return self.deployed_number.or(module_set.previous);
        }
        module_set.previous
    }

    /// Returns whether the cluster has rolled back by itself after a failed `disco apply`. A failed
    /// automatic deploy from git does not count.
    fn has_undone_failed_apply(&self) -> bool {
        self.failed.as_ref().is_some_and(|failed| !failed.is_git_deploy)
    }

    /// Returns the number of the version that was stored just before `module_set`.
    fn number_stored_before(&self, module_set: &ModuleSet) -> Option<u32> {
        let older = self.numbered().take_while(|(_, stored)| stored.version != module_set.version);
        older.last().map(|(number, _)| number)
    }

    /// Returns the version before the current version.
    pub fn previous_version(&self) -> Option<&ModuleSet> {
        self.with_number(self.previous_of(self.current()?)?)
    }
}

/// Returns the feature level that is needed to store `options`. Each branch names the features that
/// one level added, from the newest to the oldest.
fn level_of_backup_options(options: &BackupOptions) -> u32 {
    let opts_out_of_failover = options.without_failover.is_some();
    let has_mirrors = options.volumes.values().any(|volume| volume.mirrors.is_some());
    if options.volumes.values().any(|volume| volume.secrets().next().is_some()) {
        14
    } else if options.with_default_backup.is_some() {
        // Volumes that keep their nightly backup although a pattern asks for fewer backups.
        13
    } else if opts_out_of_failover {
        11
    } else if options.verify_ms.is_some() || options.stays_on_nodes.is_some() {
        // An interval for verifying backups, or the explicit choice to keep them on nodes.
        10
    } else if has_mirrors || options.folder.is_some() {
        // Volumes that are mirrored to a second node, or backups into a local folder.
        9
    } else if options.has_volumes_of_level_8() || options.cluster_bucket().is_some() {
        // Backups of bind mounts, frequent backups, or backups into the cluster's own S3 bucket.
        8
    } else {
        7
    }
}

/// What a project's `configure` declared. The daemon records the calls that `configure` makes,
/// without carrying them out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Declaration {
    #[n(0)]
    pub services: BTreeMap<String, ServiceSpec>,
    #[n(1)]
    pub keys: BTreeMap<String, String>,
    /// The cluster's options that `init()` returned: they override those of client.js.
    #[n(2)]
    #[cbor(default)]
    pub settings: SettingsChange,
    /// The sizes of volumes, and how they are backed up. `None`: the script says nothing about
    /// this.
    #[n(3)]
    pub backups: Option<Box<BackupOptions>>,
    /// `cluster.builds()`, in the first project (feature level 8).
    #[n(5)]
    pub builds: Option<Box<BuildOptions>>,
    /// The names in `services` that do not come from the script, but stay as they are
    /// (`VersionScope`, feature level 9).
    #[n(6)]
    pub untouched: Option<BTreeSet<String>>,
    /// `secret(NAME, { generate })` (feature level 9).
    #[n(7)]
    pub generated_secrets: Option<GeneratedSecrets>,
    /// The run that this declaration comes from, if the version has no evaluation from a plan
    /// (feature level 11).
    #[n(8)]
    pub evaluation: Option<Box<SealedEvaluation>>,
    /// What a new version changes, in the lines of `disco plan` (feature level 14). The leader adds
    /// it, because two releases may word it differently.
    #[n(9)]
    pub plan: Option<String>,
}

impl Declaration {
    /// Returns the feature level that is needed to store this declaration, which is the level that
    /// added its newest option. A manager with a lower level would silently ignore that option.
    pub fn feature_level(&self) -> u32 {
        // Level 2 introduced scripts, so it is the minimum. The cluster-wide settings that levels 7
        // and later have added raise it. Older settings do not count.
        let settings_level = self.settings.feature_level();
        let mut level = if settings_level >= 7 { settings_level } else { 2 };

        for spec in self.services.values() {
            level = level.max(spec.feature_level());
        }
        if let Some(backups) = &self.backups {
            level = level.max(level_of_backup_options(backups));
        }
        if let Some(builds) = &self.builds {
            level = level.max(builds.feature_level());
        }
        // Level 9 added deploys that leave some services as they are, and generated secrets.
        if self.untouched.is_some() || self.generated_secrets.is_some() {
            level = level.max(9);
        }
        // Level 11 added storing the result of the script's run.
        if self.evaluation.is_some() {
            level = level.max(11);
        }
        if self.plan.is_some() {
            level = level.max(14);
        }
        level
    }

    pub fn generates(&self, secret: &str) -> bool {
        self.generated_secrets.as_ref().is_some_and(|all| all.contains_key(secret))
    }

    pub fn is_untouched(&self, service: &str) -> bool {
        self.untouched.as_ref().is_some_and(|names| names.contains(service))
    }

    /// See [`BackupOptions::folder`].
    pub fn backups_folder(&self) -> Option<&String> {
        self.backups.as_ref()?.folder.as_ref()
    }

    /// See [`BackupOptions::cluster_bucket`].
    pub fn cluster_bucket(&self) -> Option<&Bucket> {
        self.backups.as_ref()?.cluster_bucket()
    }

    /// The images of the services, by their names.
    pub fn images(&self) -> impl Iterator<Item = (&String, Digest)> {
        let containers = self
            .services
            .iter()
            .filter(|(name, _)| !self.is_untouched(name))
            .filter_map(|(_, spec)| spec.container.as_ref());
        containers.filter_map(|container| Some((&container.image.name, container.image.digest?)))
    }

    /// The images that `disco apply` builds from files and folders beside cluster.js. The names are
    /// as written in cluster.js.
    pub fn local_images(&self) -> BTreeSet<String> {
        let names =
            self.services.values().filter_map(|spec| Some(&spec.container.as_ref()?.image.name));
        names.filter(|name| name.starts_with("./")).cloned().collect()
    }

    /// The local files and folders (those beside cluster.js) whose content the declaration lacks.
    /// The names are as written in cluster.js.
    pub fn missing_files(&self) -> BTreeSet<String> {
        let containers = self.services.values().filter_map(|spec| spec.container.as_ref());
        containers.flat_map(|container| container.missing_files()).map(String::from).collect()
    }

    /// Prepares a script's declaration for storage in the cluster's state, in two ways. First, it
    /// prefixes the names of services and volumes with `project`: `db` becomes `blog/db`.
    ///
    /// Second, if the declaration has volume options (`backups`), it sets each container's lease.
    /// That is how long the container may run without contact with the leader, so that it has
    /// stopped before a replacement starts. A lease is needed if a volume can fail over to another
    /// node, or if the service must never run twice. The shortest one applies.
    pub fn with_full_names(self, project: &ProjectName) -> Declaration {
        let services = self.services.into_iter().map(|(name, mut spec)| {
            let at_most_one_lease_ms =
                spec.is_at_most_one().then_some(crate::volumes::ties::AT_MOST_ONE_LEASE_MS);
            // The volumes of a global service never fail over.
            let is_global = spec.replicas == crate::services::service::Replicas::EveryNode;
            if let (Some(container), Some(backups)) = (&mut spec.container, &self.backups) {
                let movable_mounts = if is_global { &[][..] } else { &container.mounts };
                container.lease_ms = movable_mounts
                    .iter()
                    .filter_map(|mount| mount.source.volume())
                    .filter_map(|volume| backups.for_volume(volume).lease_ms())
                    .chain(at_most_one_lease_ms)
                    .min();
            }
            project.use_full_names(&mut spec);
            (project.full_name(&name), spec)
        });
        let services = services.collect();

        // Prefix the volume names in the three maps: backup options, size limits and cloud disks.
        let mut backups = self.backups;
        if let Some(backups) = &mut backups {
            backups.volumes = core::mem::take(&mut backups.volumes)
                .into_iter()
                .map(|(name, options)| (project.volume_name(&name), options))
                .collect();
            backups.sizes = core::mem::take(&mut backups.sizes)
                .into_iter()
                .map(|(name, size)| (project.full_name(&name), size))
                .collect();
            backups.disks = core::mem::take(&mut backups.disks)
                .into_iter()
                .map(|(name, gib)| (project.full_name(&name), gib))
                .collect();
        }
        Declaration { services, backups, ..self }
    }
}

/// The result of one run of `configure`. A version stores it as a [`SealedEvaluation`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Evaluation {
    /// The declaration as the script wrote it. Images, files and volumes are resolved each time it
    /// takes effect, so that a rollback finds the data where it is by then.
    pub declaration: Declaration,
    /// The script's warnings, kept for the plan of a rollback.
    pub warnings: Vec<String>,
    /// Equal for runs that declare the same, and register the same hooks.
    pub fingerprint: u64,
    pub has_hooks: bool,
    /// What `fetch` and `run` have returned, in a form that only the script's host reads. With
    /// these responses, the hooks can be loaded while an API is down.
    pub responses: Option<SecretValue>,
}

/// A function that the script registered with the daemon, numbered in the order of registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookRegistration {
    pub number: u32,
    pub kind: RegistrationKind,
    /// The name of the function; empty if it has none.
    pub function: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegistrationKind {
    /// `every(interval, …)`.
    Every { interval_ms: u64 },
    /// `every("0 3 * * *", …)`.
    Schedule(Box<Schedule>),
    /// `cluster.on(event, …)`.
    On { event: String },
    /// `cluster.key(name).on("change", …)`.
    Key { name: String },
}

/// Formats the hook about as the script's author wrote it. The state knows hooks by these names.
impl fmt::Display for RegistrationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Every { interval_ms: ms } => {
                // Above one minute, use the largest unit that divides the interval, as in `2 h`.
                let large_units = [(DAY_MS, "d"), (3_600_000, "h"), (60_000, "min")];
                let exact_unit =
                    large_units.into_iter().find(|(unit_ms, _)| ms.is_multiple_of(*unit_ms));
                match exact_unit {
                    Some((unit_ms, name)) if *ms > 60_000 => {
                        write!(f, "every({} {name})", ms / unit_ms)
                    }
                    _ => write!(f, "every({})", units::duration(*ms)),
                }
            }
            Self::Schedule(schedule) => write!(f, "every({schedule})"),
            Self::On { event } => write!(f, "on(\"{event}\")"),
            Self::Key { name } => write!(f, "key(\"{name}\").on(\"change\")"),
        }
    }
}

/// One call of a project's script. The leader makes all calls except `follower()`, which runs on
/// the node that stopped leading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptCall {
    pub project: ProjectName,
    pub modules: alloc::sync::Arc<ModuleSet>,
    /// The script's writes carry this term: `apply` refuses them if the entry has another term.
    pub term: u64,
    pub hook: ScriptHook,
    /// What the script's log calls the hook.
    pub name: String,
    /// A user waits for the result, and gets `ScriptReport::output`.
    pub is_awaited: bool,
    /// The modules were applied before feature level 11, when an invalid value in a declaration was
    /// silently converted, such as a secret to the text `[object Object]`. They keep that
    /// behaviour, so that they still declare the same.
    pub converts_values: bool,
    pub images: KnownImages,
    /// For `Configure`: the evaluation that the call must report as declared, whatever the script
    /// declares now.
    pub evaluation: Option<Box<Evaluation>>,
}

/// The images that the project's last declaration used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownImages {
    pub by_name: BTreeMap<String, Digest>,
    /// See `ScriptRecord::remembered_tags`.
    pub remembered_tags: BTreeMap<String, Digest>,
    /// True if these modules were applied before. The image names must then resolve to the same
    /// images as before.
    pub keeps_digests: bool,
    /// See `ModuleSet::images`.
    pub pinned: BTreeMap<String, Digest>,
    /// The images that users have pushed, by their full names. No registry is asked for them.
    pub pushed: BTreeMap<String, Digest>,
    /// The full names of the pushed images that a restore has not brought back.
    pub missing: BTreeSet<String>,
    /// The `VOLUME`s of the images that the project's services run, by the images' names.
    pub volumes: BTreeMap<String, (Digest, Vec<String>)>,
    /// The first port of each Compose service of the project, by its name in the project.
    pub ports: BTreeMap<String, Option<u16>>,
    pub folder_names: FolderNames,
    /// See `ScriptRecord::local_volumes`.
    pub local_volumes: Option<LocalVolumes>,
    /// The images of the deployed services, by the services' names in the project.
    pub services: BTreeMap<String, DeployedImage>,
    /// The removed services whose volumes still exist, by their names in the project. The value is
    /// the `ServiceSpec::image_fingerprint` with which each has last written to a volume.
    pub removed_writers: BTreeMap<String, u64>,
    /// The registries for which the project has a stored login.
    pub logins: BTreeSet<String>,
}

/// The image of a deployed service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployedImage {
    pub name: String,
    pub digest: Digest,
    /// Whether the service writes to a mount that outlives its container.
    pub has_data: bool,
}

impl KnownImages {
    /// Returns the image that the project has last pulled or run under this name.
    pub fn last(&self, name: &str) -> Option<Digest> {
        self.remembered_tags.get(name).or(self.by_name.get(name)).copied()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptHook {
    /// Runs init() and configure(), and records the calls that they make without carrying those
    /// out. The report contains `ScriptReport::declared` and the registrations.
    Configure,
    Leader,
    Follower,
    /// A registered function; `argument` is JSON (an event, or a key's new value).
    Registered {
        number: u32,
        argument: String,
    },
    /// An expression from `disco eval`. The report contains its `value`.
    Eval {
        expression: String,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptReport {
    pub declared: Option<Declaration>,
    /// The run that `declared` comes from, unless that is `ScriptCall::evaluation`.
    pub evaluation: Option<Box<Evaluation>>,
    /// Whether the last run of `configure()` has declared something different from the evaluation
    /// that counts.
    pub has_drifted: bool,
    /// Why the hooks could not be loaded. `declared` is then a stored declaration, which holds
    /// nevertheless.
    pub hooks_error: Option<String>,
    /// The first call that was refused for lack of a permission, if the script caught the error.
    pub refusal: Option<String>,
    /// The option `build` as JSON, by the name of its image as in `Declaration::local_images`. Only
    /// `disco` needs it, so it is not stored.
    pub builds: BTreeMap<String, String>,
    /// The declared services that the version does not concern, by their names in the project.
    pub left_out: BTreeSet<String>,
    /// See `ApplyPlan::held_images`.
    pub held_images: BTreeMap<String, String>,
    /// See `ApplyPlan::unchecked_images`.
    pub unchecked_images: Vec<String>,
    pub registrations: Vec<HookRegistration>,
    /// Numbers of the `every` timers that the script has stopped with `stop()`. They do not fire
    /// again after this call.
    pub stopped: Vec<u32>,
    /// What looks like a mistake in the script, for `disco plan`.
    pub warnings: Vec<String>,
    /// Set if a plan has failed at an image of a registry for which the project has no valid login:
    /// the registry, and the error.
    pub unresolved: Option<(String, String)>,
    /// What the script has printed, if `ScriptCall::is_awaited`.
    pub output: String,
    /// The call has failed after it had printed `output`. The other fields are empty.
    pub error: Option<String>,
    /// JSON (or, for `eval`, a printed form).
    pub value: String,
}
