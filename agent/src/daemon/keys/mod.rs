//! Manages the node's certificate and the keyring, which holds the cluster's secret keys. Only
//! members of the Raft group have a keyring. Each change updates both the files on disk and the TLS
//! settings.

mod fleet;

pub(super) use fleet::{CatchUp, FleetMember};

use super::data_dir::DataDirError;
use crate::drivers::{api::Api, inbox::ReplicaHandle, store::DiskQueue};
use disco_model::{
    base::error_chain::with_causes,
    cluster::authority::TrustedCas,
    io::{Input, Keyring, SavedFile},
};
use disco_pki::{FilesError, KeyFiles, PkiError, Subject, TlsTrust};
use futures_lite::future::or;
use std::{ops::ControlFlow, sync::Arc, time::Duration};

/// How often to check whether the certificate must be renewed. A certificate is valid for 30 days.
/// The actual pause is random, between half and all of this interval, so that nodes that were
/// created together do not all renew at the same time.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The wait after the first failed renewal. It is short, because the process may have just started
/// and may not know the leader yet.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// When all nodes have to renew, each waits for a random fraction of this time.
const SPREAD: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub(super) enum KeysError {
    #[error(transparent)]
    File(#[from] FilesError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("the keyring does not belong to this cluster")]
    Keyring(#[source] PkiError),
    #[error(transparent)]
    Renewal(PkiError),
    #[error("the node has no certificate")]
    NoCertificate,
    #[error("the current certificate does not belong to a node")]
    NotOfNode,
    #[error("cannot list the volumes of this device")]
    Volumes(#[source] std::io::Error),
    #[error("no leader is known")]
    NoLeader,
    #[error("{}", .0.message())]
    Leader(Box<tonic::Status>),
}

#[derive(Clone)]
pub(super) struct Keys {
    pub files: KeyFiles,
    pub trust: Arc<TlsTrust>,
    /// Set on a device.
    pub fleet: Option<FleetMember>,
    /// Wakes the renewal loop when the certificate may need to be renewed.
    due: async_channel::Sender<()>,
    heard_due: async_channel::Receiver<()>,
}

impl Keys {
    pub(super) fn new(files: KeyFiles, trust: Arc<TlsTrust>, fleet: Option<FleetMember>) -> Keys {
        let (due, heard_due) = async_channel::bounded(1);
        Keys { files, trust, fleet, due, heard_due }
    }

    /// Uses `keyring`, the cluster's secret keys, from now on, and queues its write to disk. `None`
    /// deletes the keyring. The replica (the node's decision logic) gets `Input::Saved` once the
    /// change is durable.
    ///
    /// # Errors
    /// The CA key in the keyring is not this cluster's. Nothing is changed in that case.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    pub(super) fn set_keyring(
        &self,
        keyring: Option<Keyring>,
        disk: &DiskQueue,
        replica: &ReplicaHandle,
    ) -> Result<(), KeysError> {
        self.trust.set_keyring(keyring.as_ref()).map_err(KeysError::Keyring)?;
        let files = self.files.clone();
        save_or_stop(disk, replica, move || {
            files.save_keyring(keyring.as_ref()).map(|()| Input::Saved(SavedFile::Keyring))
        });
        Ok(())
    }

    /// Makes this node trust the cluster's current certificate authorities (CAs), and requests a
    /// new certificate if the node needs one.
    ///
    /// Then tells `replica`, the node's decision logic, which CAs and certificates the node now
    /// has. It does so only once they are on disk, because the leader takes the next step in
    /// replacing a CA when the nodes report that they are ready.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    pub(super) fn learn(
        &self,
        authorities: &TrustedCas,
        disk: &DiskQueue,
        replica: &ReplicaHandle,
    ) {
        let learned = match &self.fleet {
            None => self.trust.learn(authorities),
            Some(fleet) => {
                let Some(vetted) = fleet.vet(authorities, self, disk, replica) else { return };
                self.trust.learn(&vetted).or_else(|_| {
                    // The rotation has not waited for this device.
                    fleet.look_for_statement();
                    Ok(false)
                })
            }
        };
        match learned {
            // The list of CAs has not changed.
            Ok(false) => {}
            Ok(true) => {
                let (trusted_cas, certificates) =
                    self.trust.certificates().expect("`learn` has just stored them");
                let (files, status) = (self.files.clone(), self.trust.certificate_status());
                save_or_stop(disk, replica, move || {
                    files.save_authorities(&trusted_cas)?;
                    files.save_own(&certificates)?;
                    Ok(Input::CertificateStatus(status))
                });
                // If a certificate must be renewed now, wake the background job that does so.
                if self.trust.renewal().is_some() {
                    let _ = self.due.try_send(());
                }
            }
            Err(error) => log::error!("cannot use the cluster's CA certificates: {error}"),
        }
    }

    /// Renews the certificate whenever it is due, for the lifetime of the process. Open connections
    /// stay open.
    pub(crate) async fn renew_when_due(self, api: Arc<Api>, disk: DiskQueue) {
        let mut retry_delay = RETRY_MIN;
        let mut last_reason = String::new();

        loop {
            let wait = match self.trust.renewal() {
                None => CHECK_INTERVAL,
                Some(csr) => match self.renew(&api, &disk, &csr).await {
                    Ok(()) => {
                        log::info!("the node's certificate was renewed");
                        retry_delay = RETRY_MIN;
                        last_reason.clear();
                        CHECK_INTERVAL
                    }
                    Err(error) => {
                        let reason = error.to_string();
                        if reason != last_reason {
                            log::warn!("cannot renew the node's certificate yet: {reason}");
                            last_reason = reason;
                        }
                        let wait = retry_delay;
                        retry_delay = (retry_delay * 2).min(CHECK_INTERVAL);
                        wait
                    }
                },
            };

            let alarm = async {
                async_io::Timer::after(wait.mul_f32(0.5 + disco_pki::random_fraction() / 2.0))
                    .await;
            };
            let woken = async {
                // All nodes learn at about the same time that they must renew, so each waits a
                // random time to spread the requests.
                let _ = self.heard_due.recv().await;
                async_io::Timer::after(SPREAD.mul_f32(disco_pki::random_fraction())).await;
            };
            or(alarm, woken).await;
        }
    }

    /// Gets a new certificate for the signing request `csr`, uses it for TLS from now on, and saves
    /// it. Once it is on disk, reports the new status to the node's decision logic (`replica`).
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    async fn renew(&self, api: &Api, disk: &DiskQueue, csr: &[u8]) -> Result<(), KeysError> {
        let identity = self.trust.identity().ok_or(KeysError::NoCertificate)?;
        let Subject::Node(node) = identity.subject else { return Err(KeysError::NotOfNode) };
        // A manager signs its own certificate. Any other node asks the leader.
        let certificate = match self.trust.renew(node, &identity.public_key, csr) {
            Ok(certificate) => certificate,
            Err(PkiError::NoKeyring) => {
                let (leader, address) = api.authorizer.leader().ok_or(KeysError::NoLeader)?;
                api.peers
                    .renew(leader, &address, csr.to_vec())
                    .await
                    .map_err(|status| KeysError::Leader(status.into()))?
            }
            Err(error) => return Err(KeysError::Renewal(error)),
        };
        let certificates = self.trust.install_renewed(&certificate).map_err(KeysError::Renewal)?;
        let (files, replica) = (self.files.clone(), api.replica.clone());
        let status = self.trust.certificate_status();
        let saved = disk.run(move || {
            files.save_own(&certificates).map(|()| replica.report(Input::CertificateStatus(status)))
        });
        // The disk queue gives no result if the daemon is stopping, which is not an error.
        let write_result = saved.await.unwrap_or(Ok(()));
        Ok(write_result?)
    }
}

/// Queues the `write` of a key file, and reports its result to the node's cluster logic
/// (`replica`).
///
/// The same queue writes the Raft log. If this write fails, the queue stops, and so does the node.
/// Otherwise the log on the disk could get ahead of the key files that belong to it.
fn save_or_stop(
    disk: &DiskQueue,
    replica: &ReplicaHandle,
    write: impl FnOnce() -> Result<Input, FilesError> + Send + 'static,
) {
    let replica = replica.clone();
    disk.push_essential(move || match write() {
        Ok(saved) => {
            replica.report(saved);
            ControlFlow::Continue(())
        }
        Err(error) => {
            replica.report(Input::StoreFailed { reason: with_causes(&error) });
            ControlFlow::Break(())
        }
    });
}
