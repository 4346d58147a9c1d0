//! Keeps a device from trusting any CA that no statement of the fleet key names, and lets it catch
//! up with a new CA or cluster that it has missed (`model::cluster::fleet`).
//!
//! A device that is online during a CA rotation finds the statement in its orders. Any other device
//! asks its server for the statement, and then for a new certificate. It saves both in one file,
//! and restarts the daemon, which brings the other files into line. Tasks keep running.

use super::{Keys, KeysError};
use crate::{
    daemon::{
        data_dir::{DataDir, Identity},
        saved_state::SavedFiles,
    },
    drivers::{
        api::Api, api::clients::devices::Wake, inbox::ReplicaHandle, peers::fleet,
        programs::ProgramStore, runtime::exec::RunnerHandle, store::DiskQueue,
    },
};
use async_io::Timer;
use disco_model::{
    base::{error_chain::with_causes, ids::ClusterId, limits::DEVICE_VOLUMES_NAMED_MAX},
    cluster::{
        authority::TrustedCas,
        fleet::{DeviceRecord, DeviceVolumes, FleetTrust, Readmission},
    },
    io::Input,
    query::ManagerAddress,
};
use disco_pki::{KeyFiles, TlsTrust, random_fraction};
use proto::{Spawner, wire::refusal::code_of};
use std::{
    collections::BTreeMap,
    io::ErrorKind,
    ops::ControlFlow,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How often a device looks for a statement while a server answers. That server may be the lost
/// one, or belong to a thief of the old CA.
const LOOK_EVERY: Duration = Duration::from_secs(3600);
/// The average pause between two searches while no server answers.
const PAUSE: Duration = Duration::from_secs(6);
/// How long the runner may take to list the volumes, which it also measures.
const MEASURED_WITHIN: Duration = Duration::from_secs(120);

/// A device's record of the fleet key. Clones share it.
#[derive(Clone)]
pub(in crate::daemon) struct FleetMember {
    record: Arc<Mutex<DeviceRecord>>,
    wake: Arc<Wake>,
}

impl FleetMember {
    /// Reads the record of a device that has got a fleet key at its enrolment. If the device has
    /// just been readmitted, first updates its certificates and its `identity`. That step can be
    /// repeated after a power cut.
    ///
    /// # Errors
    /// A file is damaged, or cannot be written.
    #[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
    pub(in crate::daemon) fn open(
        files: &KeyFiles,
        data_dir: &DataDir,
        identity: &mut Identity,
    ) -> Result<Option<FleetMember>, KeysError> {
        let mut record = match files.device_record()? {
            Some(record) if identity.is_device => record,
            _ => return Ok(None),
        };
        if let Some(readmission) = record.readmission.take() {
            files.save_certificates(&readmission.certificate, &record.trust.ca.0)?;
            data_dir.save_managers(&[ManagerAddress::unknown(readmission.address)])?;
            identity.cluster = readmission.cluster;
            identity.cluster_name = readmission.cluster_name;
            data_dir.save_identity(identity)?;
            files.save_device_record(&record)?;
        }
        Ok(Some(FleetMember { record: Arc::new(Mutex::new(record)), wake: Arc::default() }))
    }

    /// See `DeviceRecord::first_cluster`.
    pub(in crate::daemon) fn first_cluster(&self) -> ClusterId {
        self.record().first_cluster
    }

    /// Makes the device look for a statement soon.
    pub(in crate::daemon) fn look_for_statement(&self) {
        self.wake.wake();
    }

    /// Returns what the device may trust of the CAs in its orders, if anything. Queues the write of
    /// a newly accepted statement, so that it is on disk before its CA is.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    pub(super) fn vet(
        &self,
        offered: &TrustedCas,
        keys: &Keys,
        disk: &DiskQueue,
        replica: &ReplicaHandle,
    ) -> Option<TrustedCas> {
        let mut record = self.record();
        if offered.trusted.is_empty() || record.readmission.is_some() {
            return None;
        }
        let (cluster, current) = (keys.trust.identity()?.cluster, keys.trust.authorities());
        let number = record.trust.number;
        let vetted = disco_pki::vet_authorities(&mut record.trust, cluster, &current, offered);
        if record.trust.number != number {
            let (files, record, replica) = (keys.files.clone(), record.clone(), replica.clone());
            disk.push_essential(move || match files.save_device_record(&record) {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    replica.report(Input::StoreFailed { reason: with_causes(&error) });
                    ControlFlow::Break(())
                }
            });
        }
        vetted
    }

    fn record(&self) -> MutexGuard<'_, DeviceRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The background job with which a device follows the newest statement.
pub(in crate::daemon) struct CatchUp {
    pub member: FleetMember,
    pub keys: Keys,
    pub api: Arc<Api>,
    pub disk: DiskQueue,
    pub programs: ProgramStore,
    pub runner: Arc<RunnerHandle>,
    pub saved: SavedFiles,
    /// The names or addresses with which the device was enrolled.
    pub seeds: Vec<String>,
    /// The node's private key, PKCS#8 DER.
    pub key: Vec<u8>,
}

impl CatchUp {
    /// Looks for a new statement whenever no leader answers, and otherwise now and then. Ends once
    /// it has made the daemon restart.
    pub(in crate::daemon) async fn run(self) {
        let mut last_reason = String::new();
        loop {
            self.member.wake.wait(Some(LOOK_EVERY.mul_f32(1.0 + random_fraction() / 2.0))).await;

            // A restart would end the trial of a new program.
            if self.programs.trial().is_none() {
                match Box::pin(self.search()).await {
                    Ok(false) => {}
                    Ok(true) => {
                        log::info!("this device has a new certificate, so the daemon restarts");
                        self.programs.start_again();
                        return self.api.replica.report(Input::Restart);
                    }
                    Err(KeysError::Leader(status)) if code_of(&status) == "removed" => {
                        return self.api.replica.report(Input::Removed);
                    }
                    Err(error) => {
                        let reason = with_causes(&error);
                        if reason != last_reason {
                            log::warn!("cannot follow the fleet key's statement yet: {reason}");
                            last_reason = reason;
                        }
                    }
                }
            }
            Timer::after(PAUSE.mul_f32(0.5 + random_fraction())).await;
        }
    }

    /// Asks each known address for its statement. Returns whether the device has followed one.
    #[allow(clippy::disallowed_methods, reason = "reads in the disk queue")]
    async fn search(&self) -> Result<bool, KeysError> {
        let saved = self.saved.clone();
        let learned = self.disk.run(move || saved.manager_addresses()).await.unwrap_or_default();
        let learned = learned.iter().map(|address| self.api.peers.address_to_dial(address));
        let seeds = Vec::from_iter(self.seeds.iter().cloned().chain(learned));

        let mut outcome = Ok(false);
        for address in disco_provider::seeds::resolve(&seeds).await {
            let Some(statement) = fleet::statement_at(self.spawner(), &address).await else {
                continue;
            };
            let Some(trust) = disco_pki::accept_statement(&self.member.record().trust, &statement)
            else {
                continue;
            };
            if self.keys.trust.authorities() == std::slice::from_ref(&trust.ca) {
                continue;
            }
            outcome = self.follow(address, statement.cluster, trust).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    fn spawner(&self) -> Spawner {
        self.api.peers.spawner().clone()
    }

    /// Lists this device's volumes, from its saved orders and from the runner's folders.
    ///
    /// # Errors
    /// One of them cannot be listed. The device must then try again, because it can name its
    /// volumes only once.
    #[allow(clippy::disallowed_methods, reason = "reads in the disk queue")]
    async fn volumes(&self) -> Result<DeviceVolumes, KeysError> {
        let saved = self.saved.clone();
        let used = self.disk.run(move || saved.volumes()).await;
        let used = used.ok_or_else(|| KeysError::Volumes(ErrorKind::Interrupted.into()))??;
        let measured = proto::with_timeout(MEASURED_WITHIN, self.runner.disk_use()).await;
        let measured = measured.unwrap_or_else(|| Err(ErrorKind::TimedOut.into()));
        let folders = measured.map_err(KeysError::Volumes)?;
        let folders = folders.iter().filter(|item| item.kind == "volume");
        Ok(with_unused(used, folders.map(|item| item.name.as_str())))
    }

    /// Gets a certificate from the manager at `address`, which must belong to `trust.ca`, and saves
    /// it with `trust`. So the device leaves its cluster only for one that knows it.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    async fn follow(
        &self,
        address: String,
        cluster: ClusterId,
        trust: FleetTrust,
    ) -> Result<bool, KeysError> {
        let is_new_cluster = self.keys.trust.identity().is_some_and(|own| own.cluster != cluster);
        let volumes = if is_new_cluster { self.volumes().await? } else { DeviceVolumes::default() };
        let csr = disco_pki::new_csr(&self.key).map_err(KeysError::Renewal)?;
        let reply = fleet::readmit(self.spawner(), &address, &trust.ca, csr, volumes).await;
        let (certificate, cluster_name) =
            reply.map_err(|status| KeysError::Leader(status.into()))?;

        // Make the checks of the next start now, while a failure does no harm.
        let next = TlsTrust::new();
        next.install(&certificate, &self.key, &trust.ca.0).map_err(KeysError::Renewal)?;
        let subject = |trust: &TlsTrust| trust.identity().map(|identity| identity.subject);
        if subject(&next) != subject(&self.keys.trust) {
            return Err(KeysError::NotOfNode);
        }

        let readmission = Some(Readmission { cluster, cluster_name, certificate, address });
        let record = {
            let mut record = self.member.record();
            // The orders may have brought a newer statement meanwhile.
            if record.trust.number > trust.number {
                return Ok(false);
            }
            (record.trust, record.readmission) = (trust, readmission);
            record.clone()
        };
        let files = self.keys.files.clone();
        let written = self.disk.run(move || files.save_device_record(&record)).await;
        Ok(written.transpose()?.is_some())
    }
}

/// Adds the volumes in `folders`, which are named like `PROJECT/NAME.NUMBER`, to the `used` ones.
/// Of several folders with one name, the newest counts.
fn with_unused<'a>(
    used: BTreeMap<String, u64>,
    folders: impl Iterator<Item = &'a str>,
) -> DeviceVolumes {
    let mut unused = BTreeMap::new();
    for (name, number) in folders.filter_map(|folder| folder.rsplit_once('.')) {
        let Ok(number) = number.parse::<u64>() else { continue };
        let has_room = used.len() + unused.len() < DEVICE_VOLUMES_NAMED_MAX;
        if has_room && !used.values().any(|in_use| *in_use == number) {
            // The folder of the first project is `_`.
            let name = name.strip_prefix("_/").unwrap_or(name);
            let newest = unused.entry(name.to_owned()).or_insert(number);
            *newest = number.max(*newest);
        }
    }
    DeviceVolumes { used, unused }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_newest_folder_of_each_unused_volume_is_named() {
        let folders = ["_/data.3", "blog/cache.9", "blog/cache.4", "_/old.2", "_/lost+found"];
        let volumes = super::with_unused([("data".into(), 3)].into(), folders.into_iter());
        assert_eq!(volumes.unused, [("blog/cache".into(), 9), ("old".into(), 2)].into());
    }
}
