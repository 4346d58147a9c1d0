//! What the cluster stores of a service: its versions, and how far the newest version is rolled
//! out.

use super::{
    deploy_record::DeployRecord,
    halt::{ManualStop, StopAuthor},
    health::Baseline,
    schedule::{Schedule, ScheduledRuns},
    service::ServiceSpec,
    service_options::Migration,
    task::turn::Excuse,
    task_report::WithheldFiles,
};
use crate::{
    base::cow_arc::CowArc,
    base::ids::{NodeId, TaskNumber},
    volumes::update_copy::{UpdateBackup, UpdateBackupStep, UpdateBackups},
};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// A service in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ServiceRecord {
    #[n(0)]
    pub name: String,
    /// Each change of the spec, each restart and each rollback raises the version. Tasks of older
    /// versions are replaced, unless their processes may keep running.
    #[n(1)]
    pub version: u64,
    /// The specs by version. The map keeps the newest version, the last version that was rolled out
    /// completely, the version that `rollback` restores, and the versions of existing tasks. The
    /// specs are shared with the orders of the tasks.
    #[n(2)]
    pub specs: BTreeMap<u64, CowArc<ServiceSpec>>,
    /// The number of replicas that an administrator or a script has set. It overrides the declared
    /// number until the next `disco apply`, or until the declaration in cluster.js changes.
    #[n(3)]
    pub manual_replicas: Option<u32>,
    /// Set if a script has chosen `manual_replicas` (feature level 11).
    #[n(20)]
    pub is_scaled_by_script: Option<bool>,
    /// The number of replicas that autoscaling has chosen within `Replicas::Range` (feature level
    /// 8). It is kept when the leader or the version changes.
    #[n(22)]
    pub autoscaled_replicas: Option<u32>,
    #[n(4)]
    pub rollout: Rollout,
    // Do not use 5: it belonged to a field that was removed.
    /// The newest earlier version that was rolled out completely, or the current version once its
    /// rollout has resumed for a returning node. `rollback_target` begins its search here.
    #[n(6)]
    pub last_completed: Option<u64>,
    /// Becomes true when all wanted replicas run, and false when replicas are missing. A new
    /// replica that is still starting counts as missing only after it has failed. Each change of
    /// this flag adds the event `service.healthy` or `service.degraded`.
    #[n(7)]
    pub healthy: bool,
    /// `None`: the service has no schedule.
    #[n(8)]
    pub runs: Option<Box<ScheduledRuns>>,
    /// The version created by the most recent restart or secret change. Tasks of earlier versions
    /// must be replaced, even if a later version has the same program.
    #[n(9)]
    pub restart_version: Option<u64>,
    /// If this version is a rollback after a stopped update: why that update stopped.
    #[n(10)]
    pub rollback_reason: Option<String>,
    /// Set while the service has its spec from a rollback, so that its migration may be older than
    /// its data (feature level 14).
    #[n(84)]
    pub is_rolled_back: Option<bool>,
    /// The last version that only brought a secret's value, and could not wait for dependencies
    /// that are down (feature level 14).
    #[n(87)]
    pub urgent_version: Option<u64>,
    /// How an old task has answered before the last update that had one to ask (feature level 14).
    #[n(85)]
    pub baseline: Option<Box<Baseline>>,
    /// If the service has one task: `TaskRecord::hostname_suffix` of all its tasks.
    #[n(11)]
    pub hostname_suffix: Option<u64>,
    /// The file changes that the service's tasks have last reported as held back. They are kept
    /// when the tasks are gone, because the tasks may have failed for lack of these files.
    #[n(12)]
    pub withheld_files: Option<Vec<WithheldFiles>>,
    /// See [`ServiceRecord::backups_before_update`] (feature level 8).
    #[n(13)]
    pub update_backups: Option<Vec<UpdateBackup>>,
    /// Set while the newest version needs a migration. Meanwhile, no task of that version starts
    /// (feature level 8).
    #[n(14)]
    pub migration: Option<Migration>,
    /// The task of the failed migration that has stopped this update, or that has caused the
    /// rollback to this version.
    #[n(15)]
    pub failed_migration: Option<TaskNumber>,
    /// The fingerprints of the specs that were still waiting for their migration when they were
    /// replaced. A rollback to such a spec must migrate first. A successful migration clears the
    /// list.
    #[n(16)]
    pub unmigrated: Option<Vec<u64>>,
    /// Set from `disco stop` until the service runs again (feature level 8).
    #[n(31)]
    pub manual_stop: Option<ManualStop>,
    /// Who has stopped the service, until somebody starts it. `None` also if no login is known
    /// (feature level 14).
    #[n(83)]
    pub stopped_by: Option<Box<StopAuthor>>,
    /// The service's version when it last started after a stop. No older version starts again,
    /// because the data may have been migrated meanwhile (feature level 10).
    #[n(40)]
    pub resumed_version: Option<u64>,
    /// See `ServiceSpec::deploy`.
    #[n(18)]
    pub deploy: Option<Box<DeployRecord>>,
    /// If the service mounts host paths: the node of the task that was forgotten last (feature
    /// level 9).
    #[n(32)]
    pub last_node: Option<NodeId>,
    /// The servers that have had a task which the state has forgotten. They may still have its log
    /// (feature level 15).
    #[n(129)]
    pub former_nodes: Option<Vec<NodeId>>,
    /// The service's ports that are already in use on a node, each with that node (feature level
    /// 9).
    #[n(33)]
    pub ports_in_use: Option<Vec<(NodeId, crate::network::link::PortInUse)>>,
    /// What has begun the newest update (feature level 9).
    #[n(34)]
    pub origin: Option<UpdateOrigin>,
    /// Set while a rollback waits, because the new image may have changed the data (feature level
    /// 9).
    #[n(35)]
    pub changed_data: Option<Box<ChangedData>>,
    /// The published TCP ports on which the service's tasks have last listened, each as the port in
    /// the container and the public port. The next task must listen on these ports too (feature
    /// level 10).
    #[n(36)]
    pub served_ports: Option<Vec<(u16, u16)>>,
    /// The newest version whose tasks had too little memory to start beside the old tasks (feature
    /// level 11).
    #[n(45)]
    pub stop_first_version: Option<u64>,
    /// The last update that a hook has rolled back. It is cleared when the service gets that spec
    /// again (feature level 11).
    #[n(19)]
    pub rejection: Option<Rejection>,
    /// The nodes on which the service first ran (feature level 11).
    #[n(37)]
    pub first_nodes: Option<Vec<NodeId>>,
    /// `None`: the service is from before feature level 11, so the ties that came with that level
    /// are only preferences (see `PlacementConstraint::is_required`).
    #[n(38)]
    pub has_strict_constraints: Option<bool>,
    /// When the service's `update.before` or its own task last finished (feature level 12).
    #[n(60)]
    pub finished_ms: Option<u64>,
    /// Set while the work of `finished_ms` must be repeated, because a failover has undone it
    /// (feature level 12).
    #[n(61)]
    pub rerun: Option<Box<Rerun>>,
    /// When the last update that changed the service's program was complete (feature level 13).
    #[n(80)]
    pub deployed_ms: Option<u64>,
    /// Set from a failover of the service's database until the service has restarted (feature level
    /// 13).
    #[n(81)]
    pub failover_restart: Option<Box<FailoverRestart>>,
    /// Set once the service is known to be a server or a worker, and not a job (feature level 14).
    #[n(82)]
    pub long_running: Option<LongRunning>,
    /// Set while the update cannot be finished because of absent nodes (feature level 14).
    #[n(86)]
    pub late_update: Option<Box<LateUpdate>>,
    /// The versions in `specs` whose placement has selected devices when it was applied (feature
    /// level 14).
    #[n(90)]
    pub device_versions: Option<Vec<u64>>,
    /// For a service that runs on every device, from its second version on (feature level 14).
    #[n(95)]
    pub former: Option<Box<FormerVersion>>,
    /// For a service that runs on every device: the version that has last worked on each one. An
    /// entry outlasts the device's task, and its removal (feature level 15).
    #[n(130)]
    pub on_devices: Option<BTreeMap<NodeId, u64>>,
}

/// The last version that was deployed to all devices of a service. The devices that `update.only`
/// excludes run it, and so does a new device while the update is halted.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FormerVersion {
    #[n(0)]
    pub version: u64,
    /// A user has restarted the service, so the excluded devices replace their tasks up to this
    /// one.
    #[n(1)]
    pub restarts_up_to: Option<TaskNumber>,
}

/// How far a service's newest version has got on devices, for the status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceProgress {
    /// The number of devices on which it has worked.
    pub updated: u32,
    /// The devices that lack it, for any reason.
    pub behind: Vec<NodeId>,
    /// Those of `behind` on which the update has failed.
    pub failed: Vec<NodeId>,
    /// How many of `behind` are absent, and get the version when they return.
    pub absent: u32,
    /// How many of `behind` lack the label of `update.only`.
    pub excluded: u32,
    /// Those of `behind` whose download has stalled, or that must upgrade Disco first.
    pub stalled: Vec<NodeId>,
    /// The present devices on which the service's task is down.
    pub down: Vec<NodeId>,
}

/// How the cluster knows that a service is meant to keep running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum LongRunning {
    /// See `TaskReport::is_long_running`.
    #[n(0)]
    Reported,
    /// The service ran at the upgrade to feature level 14.
    #[n(1)]
    AtUpgrade,
}

/// The part of a service's update that absent nodes have postponed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LateUpdate {
    /// The nodes that have missed an update or have begun their turn in it, and have
    /// not run the newest version since.
    #[n(0)]
    pub nodes: BTreeMap<NodeId, LateNode>,
    /// The update is in progress, but has nothing to do until an absent node returns.
    #[n(1)]
    pub is_suspended: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LateNode {
    /// The version that the node ran before, and returns to if the newest one fails there.
    #[n(0)]
    pub old_version: Option<u64>,
    /// Why the newest version has failed on the node.
    #[n(1)]
    pub failure: Option<String>,
    /// For a device: when its turn in the update to the newest version began.
    #[n(2)]
    pub turn_ms: Option<u64>,
    /// Set if `failure` does not count against the version (feature level 15).
    #[n(3)]
    pub excuse: Option<Excuse>,
    /// Set once a disturbed turn has failed, so that the next one is the last (feature level 15).
    #[n(4)]
    pub is_repeated: Option<bool>,
}

impl LateNode {
    /// Gives the node another try, and keeps the version to which it returns.
    pub fn forget_attempts(&mut self) {
        *self = LateNode { old_version: self.old_version, ..LateNode::default() };
    }
}

/// A change to a service's [`LateUpdate`], which the leader decides.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LateStep {
    /// These nodes are absent, and get the version when they return.
    #[n(0)]
    Postpone(#[n(0)] Vec<NodeId>),
    /// The update has nothing to do until an absent node returns.
    #[n(1)]
    Suspend,
    /// The update goes on, because it was suspended or a late node has returned.
    #[n(2)]
    Resume,
    /// The version has failed on this node, for this reason.
    #[n(3)]
    Fail(#[n(0)] NodeId, #[n(1)] String),
    /// It is the turn of these devices.
    #[n(4)]
    Turn(#[n(0)] Vec<NodeId>),
}

/// The progress of restarting a service whose database a failover has replaced with older data.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FailoverRestart {
    /// The services with a restored volume, which must be ready before the restart.
    #[n(0)]
    pub databases: Vec<String>,
    /// When the last of their volumes was restored, or when the restart began.
    #[n(1)]
    pub since_ms: u64,
    #[n(2)]
    pub has_begun: bool,
}

/// The progress of repeating a migration or a job after a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rerun {
    /// When the volume was restored, or when the last attempt began.
    #[n(0)]
    pub since_ms: u64,
    #[n(1)]
    pub attempts: u32,
    /// The version of the service that the last attempt has created.
    #[n(2)]
    pub version: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum Rollout {
    /// The tasks of the newest version are being started, or wait for another service.
    #[default]
    #[n(0)]
    InProgress,
    #[n(1)]
    Done,
    /// The update failed, for this reason. The old tasks are kept.
    #[n(2)]
    Stopped(#[n(0)] String),
}

impl ServiceRecord {
    /// Whether the placement of `spec` selects devices, if a stored version has that placement.
    pub fn device_decision(&self, spec: &ServiceSpec) -> Option<bool> {
        let (version, _) = self.specs.iter().rfind(|(_, stored)| stored.is_placed_like(spec))?;
        Some(self.device_versions.iter().flatten().any(|selected| selected == version))
    }

    /// Returns a copy with only what the link table of `node` depends on. It lacks the lists that
    /// grow with the number of nodes.
    pub fn outline(&self, node: NodeId) -> ServiceRecord {
        let conflicts = self.ports_in_use.iter().flatten().filter(|(holder, _)| *holder == node);
        ServiceRecord {
            name: self.name.clone(),
            version: self.version,
            specs: self.specs.clone(),
            device_versions: self.device_versions.clone(),
            manual_replicas: self.manual_replicas,
            autoscaled_replicas: self.autoscaled_replicas,
            rollout: self.rollout.clone(),
            manual_stop: self.manual_stop,
            ports_in_use: Some(conflicts.cloned().collect()),
            ..ServiceRecord::default()
        }
    }

    /// Whether a user has stopped the service, and nobody has started it since.
    pub fn is_stopped(&self) -> bool {
        matches!(self.manual_stop, Some(ManualStop::Stopping | ManualStop::Stopped))
    }

    /// Whether an update is in progress, and no user has stopped the service.
    pub fn is_updating(&self) -> bool {
        self.rollout == Rollout::InProgress && self.manual_stop.is_none()
    }

    /// See [`LateUpdate::is_suspended`].
    pub fn is_suspended(&self) -> bool {
        self.late_update.as_ref().is_some_and(|late| late.is_suspended)
    }

    /// Whether the newest version has been rolled out on all present nodes, and its rollout has
    /// then resumed for a returning node.
    pub fn has_resumed_rollout(&self) -> bool {
        self.late_update.is_some() && self.last_completed == Some(self.version)
    }

    /// See [`LateUpdate::nodes`].
    pub fn late_nodes(&self) -> impl Iterator<Item = (NodeId, &LateNode)> {
        self.late_update.iter().flat_map(|late| &late.nodes).map(|(id, node)| (*id, node))
    }

    pub fn late_node(&self, node: NodeId) -> Option<&LateNode> {
        self.late_update.as_ref()?.nodes.get(&node)
    }

    /// Returns the late nodes on which the newest version has failed, each with the reason.
    pub fn node_failures(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.late_nodes().filter_map(|(id, node)| Some((id, node.failure.as_deref()?)))
    }

    pub fn has_failed_on(&self, node: NodeId) -> bool {
        self.late_node(node).is_some_and(|late| late.failure.is_some())
    }

    /// Whether the current update stops each old task first, for lack of memory.
    pub fn stops_first_for_memory(&self) -> bool {
        self.stop_first_version == Some(self.version) && self.rollout != Rollout::Done
    }

    /// Whether the service has yet to repeat its migration or complete its restart after a
    /// failover.
    pub fn is_catching_up(&self) -> bool {
        self.rerun.is_some() || self.failover_restart.is_some()
    }

    /// Returns the restart after a failover, if it has not begun yet.
    pub fn pending_restart(&self) -> Option<&FailoverRestart> {
        self.failover_restart.as_deref().filter(|restart| !restart.has_begun)
    }

    pub fn spec(&self) -> &ServiceSpec {
        self.specs.get(&self.version).expect("the newest version's spec is always kept")
    }

    /// Whether a new task may have this version: its spec is still stored, and it is not older than
    /// the version with which the service last resumed after `disco stop`.
    pub fn may_start(&self, version: u64) -> bool {
        self.specs.contains_key(&version) && Some(version) >= self.resumed_version
    }

    /// The spec of `last_completed`.
    pub fn completed_spec(&self) -> Option<&ServiceSpec> {
        self.specs.get(&self.last_completed?).map(CowArc::as_ref)
    }

    /// Whether the service has ever been ready with its current spec.
    pub fn has_worked(&self) -> bool {
        self.rollout == Rollout::Done || self.completed_spec() == Some(self.spec())
    }

    /// Returns the backups of the service's volumes that were requested when it last got a new
    /// image.
    pub fn backups_before_update(&self) -> UpdateBackups<'_> {
        UpdateBackups(self.update_backups.as_deref().unwrap_or_default())
    }

    /// Returns the volumes whose backups the unfinished update has postponed.
    pub fn postponed_backups(&self) -> impl Iterator<Item = &str> {
        let backups = self.backups_before_update().0.iter();
        backups
            .filter(|it| it.step == UpdateBackupStep::Postponed && self.rollout != Rollout::Done)
            .map(|backup| backup.volume.as_str())
    }

    /// Returns the version that `rollback` restores: the newest version up to `last_completed`
    /// whose spec differs from the current spec.
    pub fn rollback_target(&self) -> Option<u64> {
        let newest_first = self.specs.range(..=self.last_completed?).rev();
        newest_first
            .filter(|(version, _)| **version != self.version)
            .find(|(_, spec)| spec.as_ref() != self.spec())
            .map(|(version, _)| *version)
    }

    /// Updates the record of scheduled runs for a new version that has this `schedule`. Call it
    /// while the old version is still current. A changed schedule clears the time of the next run,
    /// so that the leader computes it again. Without a schedule, the record is deleted.
    pub fn reschedule(&mut self, schedule: Option<&Schedule>) {
        match schedule {
            None => self.runs = None,
            Some(new) if self.spec().schedule.as_deref() != Some(new) => {
                self.runs.get_or_insert_default().next_ms = None
            }
            Some(_) => {}
        }
    }
}

/// What has begun the newest update of a service. If the update fails, this is what is rolled back.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum UpdateOrigin {
    /// An apply of the project's version with this number. `is_new`: that version has added the
    /// service.
    #[n(0)]
    Apply {
        #[n(0)]
        number: u32,
        #[n(1)]
        is_new: bool,
    },
    /// A user has set these secrets.
    #[n(1)]
    Secrets(#[n(0)] Vec<String>),
    /// The cluster has begun a rollback after a failure.
    #[n(2)]
    AutomaticRollback,
    /// A user has set these secrets of the first project, which `cluster.deploy` passes on (feature
    /// level 10).
    #[n(3)]
    DeploySecrets(#[n(0)] Vec<String>),
}

/// An update of a service that a hook has rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rejection {
    /// The fingerprint of the update's spec.
    #[n(0)]
    pub spec: u64,
    /// The project's deployed version at that time, if that version has declared the spec.
    #[n(1)]
    pub number: Option<u32>,
}

/// Why a service stays on its new image although it should be rolled back.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChangedData {
    /// The volumes on which the new image has run.
    #[n(0)]
    pub volumes: Vec<String>,
    /// A user has restored one of several volumes, so the new image must not start again either.
    #[n(1)]
    pub is_being_restored: bool,
}
