//! Defines `Plan`, the list of changes that a deploy would make, and `Intent`, the command and
//! flags that requested it. The safety checks read both to decide what to warn about.

use super::concern::{Caller, Command, Guard};
use crate::{render::plan::service, terminal::message::Failure};
use disco_model::projects::{plan_line::PlannedChange, project::ProjectName};
use proto::v1;

/// The command that applies a plan, and the flags that affect how the plan is made and reviewed.
#[derive(Clone, Copy, Default)]
pub struct Intent {
    pub command: Command,
    pub caller: Caller,
    /// Nothing is built or sent.
    pub is_dry_run: bool,
    /// This apply is a step of another command. It prints no JSON, and stores a version only if
    /// something changes.
    pub is_step: bool,
    /// If nothing has changed, do not make the leader run cluster.js again.
    pub skips_reload: bool,
    /// `--no-build`: services run the builds that the cluster has.
    pub skips_builds: bool,
    pub removes_orphans: bool,
    /// `-f` names the Compose files. A service that they lack may come from another file, so `--yes`
    /// does not remove it.
    pub has_file_flag: bool,
    /// `--overwrite`: replace files that a service has written, without asking.
    pub overwrites: bool,
    /// `--reset-options`.
    pub resets_options: bool,
    pub limit: Option<Limit>,
    /// The version to roll back to. `None` if the cluster keeps no history.
    pub returns_to: Option<u32>,
}

impl Intent {
    pub fn new(command: Command, caller: Caller) -> Intent {
        Intent { command, caller, ..Intent::default() }
    }
}

/// What a command has promised to leave alone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    NoRestarts,
    OnlyNewServices,
    NoBucket,
}

/// What applying a version would change: the leader's answer, and what `disco` has found out
/// itself.
#[derive(Default)]
pub struct Plan {
    /// The leader's reply, which includes the project state that the plan is based on, and the
    /// images.
    pub reply: v1::PlanReply,
    /// The changes in the cluster and at its provider.
    pub lines: Vec<Line>,
    /// What changes by itself afterwards, such as a service's Unix user.
    pub deferred_changes: Vec<v1::PlannedChange>,
    /// One remark for all backups before the update, if the lines do not mention them.
    pub backups: Option<v1::PlannedChange>,
    pub price: Option<PlannedChange>,
    /// Lines about bind-mounted folders that other services or programs use too.
    pub shared_folders: Vec<v1::PlannedChange>,
    /// The local paths that are not uploaded, because their stack was moved from Docker and still
    /// mounts the folders that Docker used on the node.
    pub paths_not_uploaded: Vec<PlannedChange>,
    /// The options that are in effect although neither cluster.js nor client.js has them.
    pub kept_options: Vec<String>,
    /// Set if a service would write to data that something else on its node already writes to.
    pub second_writer_error: Option<Failure>,
    /// The changes that were made to the provider's resources outside of Disco.
    pub drift: Vec<String>,
    /// The disks that the volumes need. Set only if the plan changes the size limit for disks in
    /// the nodes' cloud permissions.
    pub disks: Option<v1::WantedDisks>,
    pub is_remote: bool,
    pub opened_ports: Vec<String>,
    /// Set if the public ports need more rules than the provider's firewall has room for.
    pub firewall_overflow: Option<Failure>,
    /// A warning that the deployed version is new to this folder. See `version::unseen`.
    pub unseen_version_warning: Option<String>,
    /// Whether the plan removes every service of the project, and adds others.
    pub replaces_all_services: bool,
    /// The plan is incomplete until a node builds an image, and the user has not yet allowed that
    /// build.
    pub awaits_build: bool,
}

impl Plan {
    /// Creates a plan from the leader's reply. Changes with the sign `!` happen later by
    /// themselves, so they are kept apart in `deferred_changes`.
    pub fn new(mut reply: v1::PlanReply) -> Plan {
        let later: Vec<_> = reply.changes.extract_if(.., |change| change.sign == "!").collect();
        let lines = reply.changes.iter().map(Line::read).collect();
        let mut plan = Plan { reply, lines, ..Plan::default() };
        for change in later {
            match Line::read(&change).change {
                Some(PlannedChange::OptionsKept { options }) => plan.kept_options = options,
                _ => plan.deferred_changes.push(change),
            }
        }
        plan
    }

    /// Returns the options whose reset needs a confirmation of its own, if there are any.
    pub fn guarded_resets(&self) -> Option<&Vec<String>> {
        self.changes().find_map(|change| match change {
            PlannedChange::OptionsReset { options } => Some(options),
            _ => None,
        })
    }

    /// Shortens the plan for compact output, using the summary that the cluster's leader has sent
    /// with it. Does nothing if there is no summary.
    pub fn shorten(&mut self) {
        let Some(mut summary) = self.reply.summary.take() else { return };

        // Replace the details of each line about a service with that service's short description.
        for Line { shown, .. } in &mut self.lines {
            if let Some(service_name) = service(shown)
                && let Some(short_description) = summary.services.remove(&service_name)
            {
                shown.detail = short_description;
            }
        }

        // The cluster may back up a service's data before it updates the service. The short
        // descriptions do not mention that, so list all such backups in one extra line.
        if !summary.backups.is_empty() {
            let condition = if summary.backups_may_fail { " (best effort)" } else { "" };
            self.backups = Some(v1::PlannedChange {
                subject: format!("backup before the update{condition}"),
                detail: summary.backups.join(", "),
                ..Default::default()
            });
        }
    }

    pub fn changes(&self) -> impl Iterator<Item = &PlannedChange> {
        self.lines.iter().flat_map(|line| &line.change)
    }

    /// Returns whether the plan removes all of `services`, given by their full names, and adds
    /// others. That suggests that the folder holds a different application. False if `services` is
    /// empty.
    pub fn replaces<'a>(&self, services: impl IntoIterator<Item = &'a str>) -> bool {
        let is_removed = |name: &str| {
            let short_name = ProjectName::from_full_name(name).short_name(name);
            self.changes().any(|change| {
                matches!(change, PlannedChange::ServiceRemoved { service, .. } if *service == short_name)
            })
        };
        let adds = self.changes().any(|it| matches!(it, PlannedChange::ServiceAdded { .. }));
        let mut services = services.into_iter().peekable();
        adds && services.peek().is_some() && services.all(is_removed)
    }

    pub fn shown(&self) -> Vec<v1::PlannedChange> {
        self.lines.iter().map(|line| line.shown.clone()).collect()
    }

    /// Returns whether carrying out this plan stores no new version. `run` and `build` never store
    /// one, and an apply that is a step of another command does so only if something changes.
    pub fn stores_nothing(&self, intent: &Intent) -> bool {
        matches!(intent.command, Command::Run | Command::Build)
            || intent.is_step && self.reply.changes.is_empty()
    }
}

/// One change in a plan, both as it is shown and in parsed form.
pub struct Line {
    pub shown: v1::PlannedChange,
    /// The parsed change. `None` if the leader sent no code for it, or one that this release does
    /// not know.
    pub change: Option<PlannedChange>,
}

impl Line {
    pub fn read(shown: &v1::PlannedChange) -> Line {
        let change = shown.coded.as_ref().and_then(|coded| PlannedChange::read(&coded.into()));
        Line { shown: shown.clone(), change }
    }

    /// Returns this change's category of risk, called its guard. The guard decides which commands
    /// ask for confirmation: `up` makes an `Update` without asking, but asks about a `MajorChange`.
    ///
    /// `is_remote` says that the cluster is not on this machine. A change that this release cannot
    /// parse counts as major.
    pub fn guard(&self, intent: &Intent, is_remote: bool) -> Guard {
        use PlannedChange::*;
        let Some(change) = &self.change else { return Guard::MajorChange };
        match change {
            // Files that a container has written outside of its volumes would be lost.
            ServiceChanged { lost: Some(_), .. } | ServiceRemoved { lost: Some(_), .. } => {
                Guard::DataAtRisk
            }
            // A service would switch to a different volume, or two services would share a volume.
            VolumeLeft { .. } | VolumeShared { .. } => Guard::DataAtRisk,
            // With `--remove-orphans`, the user has already asked for the removal.
            ServiceRemoved { .. } if intent.removes_orphans => Guard::Update,
            // The plan replaces values that were set with `disco secret set`.
            SecretsChanged { by_hand, .. } if !by_hand.is_empty() => Guard::MajorChange,
            SecretsChanged { changed, removed, restarts, .. } => {
                let only_adds = changed.is_empty() && removed.is_empty() && restarts.is_empty();
                if is_remote && !only_adds { Guard::SecretChanged } else { Guard::Update }
            }
            // Routine changes. `SourceChanged` is an image to rebuild. `FilesHeld` only reports
            // that some local files are not uploaded, to protect the cluster's version of them.
            ServiceAdded { .. }
            | ServiceChanged { .. }
            | SourceChanged { .. }
            | KeyAdded { .. }
            | FilesHeld { .. } => Guard::Update,
            _ => Guard::MajorChange,
        }
    }

    /// If this line starts a service on the volume of an orphaned service, returns the orphan's
    /// name.
    pub fn orphan_sharing_volume(&self) -> Option<String> {
        match &self.change {
            Some(PlannedChange::VolumeShared { orphan, .. }) => Some(orphan.clone()),
            _ => None,
        }
    }
}
