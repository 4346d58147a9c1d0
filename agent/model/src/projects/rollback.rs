//! What the cluster stores so that it can take back an update that fails, and which services it
//! does that for.

use crate::{
    base::codec::fingerprint_of,
    services::{
        container::{LocalFiles, MountSource},
        health::HealthCheck,
        service::ServiceSpec,
    },
};
use alloc::{collections::BTreeMap, string::String};
use minicbor::{Decode, Encode};

pub use crate::{
    services::service_record::{ChangedData, Rejection, UpdateOrigin},
    volumes::volume::VolumeWriter,
};

/// A version that has failed, so that the cluster has returned to an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FailedVersion {
    /// See `ModuleSet::version`.
    #[n(0)]
    pub version: u64,
    #[n(1)]
    pub number: u32,
    /// The full name of the service that has failed. Empty: its commit has failed in another way.
    #[n(2)]
    pub service: String,
    #[n(3)]
    pub why: String,
    /// The task whose log may say more, like `web.7`.
    #[n(4)]
    pub task: Option<String>,
    #[n(5)]
    pub is_of_commit: bool,
}

/// What a version did when it first took effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct VersionEffect {
    /// The services that it has added, changed or removed.
    #[n(0)]
    pub changed: PriorServices,
    /// A fingerprint of each service's spec and Compose secrets. A service that the version does not
    /// concern keeps that of the version before.
    #[n(1)]
    pub services: BTreeMap<String, u64>,
    /// A fingerprint of all else that it has declared.
    #[n(2)]
    pub rest: u64,
    /// It names some services, and declares them as the version before did. So it has only started
    /// them, as `disco run` does.
    #[n(3)]
    pub only_starts: bool,
    /// It was applied again after its updates had ended. That apply has only undone changes by hand,
    /// so its failure is no reason to leave the version.
    #[n(4)]
    pub is_applied_again: bool,
}

/// By the services' full names.
pub type PriorServices = BTreeMap<String, PriorService>;

/// What an undo must know about a service, beyond what the earlier version declares.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PriorService {
    /// The `ServiceRecord::version` to go back to.
    #[n(0)]
    pub version: Option<u64>,
    #[n(1)]
    pub replicas_by_hand: Option<u32>,
    #[n(2)]
    pub was_stopped: bool,
    /// The apply has removed it.
    #[n(3)]
    pub is_removed: bool,
}

impl ServiceSpec {
    /// Whether a new task that fails takes its service back. By default it does if a check, a port
    /// or a migration shows the failure.
    pub fn goes_back(&self) -> bool {
        let by_default = self.update.rollback || self.public.is_some() || self.before.is_some();
        !self.refuses_rollback() && by_default
    }

    /// Whether a new task that fails takes back the apply or the secret that it came with. A
    /// container of Compose often ends a few times until its database is ready, so that alone is no
    /// failure.
    pub fn takes_change_back(&self) -> bool {
        self.goes_back() || !(self.refuses_rollback() || self.is_of_compose())
    }

    /// In the spec of an earlier release, `rollback: false` shows only beside a check.
    fn refuses_rollback(&self) -> bool {
        let has_check = self
            .health
            .as_ref()
            .and_then(|health| health.check.as_ref())
            .is_some_and(|check| *check != HealthCheck::Off);
        !self.update.rollback && (has_check || self.update.written_rollback.is_some())
    }

    /// An update that takes longer has failed. A task that may take long to start gets that time.
    pub fn update_deadline_ms(&self) -> u64 {
        self.update
            .deadline_ms
            .max(self.health.as_ref().and_then(|health| health.grace_ms).unwrap_or(0))
    }

    /// Equal for specs that run the same image.
    pub fn image_fingerprint(&self) -> Option<u64> {
        let image = &self.container.as_ref()?.image;
        Some(
            image
                .digest
                .map_or_else(|| fingerprint_of(&image.name), |digest| fingerprint_of(&digest)),
        )
    }

    /// A writable `./folder` whose content differs from that in `other`. The tasks of both specs
    /// share its volume.
    pub fn edited_folder(&self, other: &ServiceSpec) -> Option<&str> {
        let is_edited = |own: &&LocalFiles| {
            other
                .written_folders()
                .any(|old| old.path == own.path && old.fingerprint != own.fingerprint)
        };
        self.written_folders().find(is_edited).map(LocalFiles::written_path)
    }

    fn written_folders(&self) -> impl Iterator<Item = &LocalFiles> {
        self.container.iter().flat_map(|container| &container.mounts).filter_map(|mount| {
            match &mount.source {
                MountSource::Local(files) if files.volume.is_some() => Some(files),
                _ => None,
            }
        })
    }
}
