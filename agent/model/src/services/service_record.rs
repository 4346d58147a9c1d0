//! What the cluster stores of a service: its versions, and how far the newest one is rolled out.

use super::{
    deploy_record::DeployRecord,
    halt::ManualStop,
    schedule::{Schedule, ScheduledRuns},
    service::ServiceSpec,
    service_options::Migration,
    task_report::HeldFiles,
};
use crate::{
    base::ids::TaskNumber,
    volumes::update_copy::{UpdateCopies, UpdateCopy},
};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// A service in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ServiceRecord {
    #[n(0)]
    pub name: String,
    /// Each change of the spec, each restart and each rollback raises the version. Tasks of older
    /// versions are replaced, unless their processes may keep running.
    #[n(1)]
    pub version: u64,
    /// The specs by version. The map keeps the newest version, the last version that was rolled out
    /// completely, the version that `rollback` restores, and the versions of existing tasks. They are
    /// boxed, because a map with one entry takes the room of eleven.
    #[n(2)]
    pub specs: BTreeMap<u64, Box<ServiceSpec>>,
    /// The number of copies that an administrator or a script has set. It overrides the declared
    /// number until the next `disco apply`, or until the declaration in cluster.js changes.
    #[n(3)]
    pub replicas_by_hand: Option<u32>,
    /// Set if a script has chosen `replicas_by_hand` (kind 11).
    #[n(20)]
    pub is_scaled_by_script: Option<bool>,
    /// The number within `Replicas::Range` that the load has led to (kind 8). It outlasts leaders
    /// and versions.
    #[n(22)]
    pub replicas_for_load: Option<u32>,
    #[n(4)]
    pub roll: Rollout,
    // Do not use 5: it belonged to a field that was removed.
    /// The newest earlier version that was rolled out completely. `rollback_target` begins its
    /// search here.
    #[n(6)]
    pub last_completed: Option<u64>,
    /// Becomes true when all wanted copies run, and false when copies are missing. A new copy that
    /// is still starting counts as missing only after it has failed. Each change of this flag adds
    /// the event `service.healthy` or `service.degraded`.
    #[n(7)]
    pub healthy: bool,
    /// `None`: the service has no schedule.
    #[n(8)]
    pub runs: Option<Box<ScheduledRuns>>,
    /// The version created by the most recent restart or secret change. Tasks of earlier versions
    /// must be replaced, even if a later version has the same program.
    #[n(9)]
    pub renewed: Option<u64>,
    /// If this version is a rollback after a stopped update: why that update stopped.
    #[n(10)]
    pub went_back: Option<String>,
    /// If the service has one task: `TaskRecord::host` of all its tasks.
    #[n(11)]
    pub host: Option<u64>,
    /// What its tasks have last reported as held back. It stays when these tasks are gone, because
    /// they may fail for lack of the files.
    #[n(12)]
    pub held_files: Option<Vec<HeldFiles>>,
    /// See [`ServiceRecord::copies`] (kind 8).
    #[n(13)]
    pub update_copies: Option<Vec<UpdateCopy>>,
    /// No task of the newest version starts while this is set (kind 8).
    #[n(14)]
    pub migration: Option<Migration>,
    /// The task of the migration that has stopped this update, or the one from which the service
    /// went back.
    #[n(15)]
    pub failed_migration: Option<TaskNumber>,
    /// The fingerprints of the specs that have needed a migration since the last one succeeded.
    #[n(16)]
    pub unmigrated: Option<Vec<u64>>,
    /// Set from `disco stop` until the service runs again (kind 8).
    #[n(31)]
    pub halt: Option<ManualStop>,
    /// Its version when it last started after a stop. No older one starts again, because the data
    /// may have been migrated meanwhile (kind 10).
    #[n(40)]
    pub resumed_version: Option<u64>,
    /// See `ServiceSpec::deploy`.
    #[n(18)]
    pub deploy: Option<Box<DeployRecord>>,
    /// If the service mounts host paths: the node of the task that was forgotten last (kind 9).
    #[n(32)]
    pub last_node: Option<crate::base::ids::NodeId>,
    /// Kind 9.
    #[n(33)]
    pub ports_in_use: Option<Vec<(crate::base::ids::NodeId, crate::network::link::PortInUse)>>,
    /// Kind 9.
    #[n(34)]
    pub origin: Option<UpdateOrigin>,
    /// Kind 9.
    #[n(35)]
    pub changed_data: Option<Box<ChangedData>>,
    /// The published TCP ports on which its tasks have last listened, each as the port in the
    /// container and the public one. The next task must listen there too (kind 10).
    #[n(36)]
    pub served_ports: Option<Vec<(u16, u16)>>,
    /// The newest version whose tasks had no memory to start beside the old ones (kind 11).
    #[n(45)]
    pub stop_first_version: Option<u64>,
    /// The last one. It ends when the service gets that spec again (kind 11).
    #[n(19)]
    pub rejection: Option<Rejection>,
    /// The nodes on which it began (kind 11).
    #[n(37)]
    pub homes: Option<Vec<crate::base::ids::NodeId>>,
    /// `None`: it is from before kind 11, so the ties that came with that kind are only a home.
    #[n(38)]
    pub has_firm_ties: Option<bool>,
    /// When its `update.before` or its own task last finished (kind 12).
    #[n(60)]
    pub finished_ms: Option<u64>,
    /// Set while that work must be repeated, because a failover has undone it (kind 12).
    #[n(61)]
    pub rerun: Option<Box<Rerun>>,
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

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Rollout {
    /// The tasks of the newest version are being started, or wait for another service.
    #[n(0)]
    InProgress,
    #[n(1)]
    Done,
    /// The update failed, for this reason. The old tasks are kept.
    #[n(2)]
    Stopped(#[n(0)] String),
}

impl ServiceRecord {
    /// Whether the current update stops each old task first, for lack of memory.
    pub fn stops_first_for_memory(&self) -> bool {
        self.stop_first_version == Some(self.version) && self.roll != Rollout::Done
    }

    pub fn spec(&self) -> &ServiceSpec {
        self.specs.get(&self.version).expect("the newest version's spec is always kept")
    }

    /// Whether a new task may have this version.
    pub fn may_start(&self, version: u64) -> bool {
        self.specs.contains_key(&version) && Some(version) >= self.resumed_version
    }

    /// The spec of `last_completed`.
    pub fn completed_spec(&self) -> Option<&ServiceSpec> {
        self.specs.get(&self.last_completed?).map(Box::as_ref)
    }

    /// Whether it has ever been ready as it is declared now.
    pub fn has_worked(&self) -> bool {
        self.roll == Rollout::Done || self.completed_spec() == Some(self.spec())
    }

    /// The backups of its volumes that were asked for when it last got a new image.
    pub fn copies(&self) -> UpdateCopies<'_> {
        UpdateCopies(self.update_copies.as_deref().unwrap_or_default())
    }

    /// The version that `rollback` restores: of the versions up to `last_completed`, the newest
    /// whose spec differs from the current one.
    pub fn rollback_target(&self) -> Option<u64> {
        let before = self.specs.range(..=self.last_completed?).rev();
        before
            .filter(|(version, _)| **version != self.version)
            .find(|(_, spec)| spec.as_ref() != self.spec())
            .map(|(version, _)| *version)
    }

    /// Called when the service gets a version with this schedule. If the schedule has changed, the
    /// leader must compute the next time again.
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

/// What has begun the newest update of a service, and so what is taken back if it fails.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum UpdateOrigin {
    /// The version of its project with this number. `is_new`: that version has added the service.
    #[n(0)]
    Apply {
        #[n(0)]
        number: u32,
        #[n(1)]
        is_new: bool,
    },
    /// A person has set these secrets.
    #[n(1)]
    Secrets(#[n(0)] Vec<String>),
    /// The cluster itself, after a failure.
    #[n(2)]
    WentBack,
    /// A person has set these secrets of the first project, which `cluster.deploy` passes on (kind 10).
    #[n(3)]
    DeploySecrets(#[n(0)] Vec<String>),
}

/// An update of a service that a hook has rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rejection {
    /// The fingerprint of its spec.
    #[n(0)]
    pub spec: u64,
    /// The version of the project that was in force, if that has declared the spec.
    #[n(1)]
    pub number: Option<u32>,
}

/// Why a service stays on its new image although it should go back.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChangedData {
    /// The volumes on which the new image has run.
    #[n(0)]
    pub volumes: Vec<String>,
    /// A person has restored one of several, so the new image must not start again either.
    #[n(1)]
    pub is_being_restored: bool,
}
