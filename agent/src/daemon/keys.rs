//! Manages the node's certificate and the keyring, which holds the cluster's secret keys. Only
//! members of the Raft group have a keyring. Each change updates both the files on disk and the TLS
//! settings.

use crate::drivers::api::Api;
use disco_model::{
    cluster::authority::TrustedCas,
    io::{Input, Keyring},
};
use disco_pki::{FilesError, KeyFiles, PkiError, Subject, TlsTrust};
use futures_lite::future::or;
use std::{sync::Arc, time::Duration};

/// How often to check whether the certificate must be renewed. A certificate is valid for 30 days.
/// The actual pause is a random fraction of this interval, so that nodes that were created together
/// do not all renew at the same time.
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
    #[error("the keyring does not belong to this cluster")]
    Keyring(#[source] PkiError),
    #[error(transparent)]
    Renewal(PkiError),
    #[error("the node has no certificate")]
    NoCertificate,
    #[error("the current certificate does not belong to a node")]
    NotOfNode,
    #[error("no leader is known")]
    NoLeader,
    #[error("{}", .0.message())]
    Leader(Box<tonic::Status>),
}

#[derive(Clone)]
pub(super) struct Keys {
    pub files: KeyFiles,
    pub trust: Arc<TlsTrust>,
    /// Wakes the renewal loop when the certificate may need to be renewed.
    due: async_channel::Sender<()>,
    heard_due: async_channel::Receiver<()>,
}

impl Keys {
    pub(super) fn new(files: KeyFiles, trust: Arc<TlsTrust>) -> Keys {
        let (due, heard_due) = async_channel::bounded(1);
        Keys { files, trust, due, heard_due }
    }

    /// Saves the keyring and uses it from now on. `None` deletes the keyring. The change is durable
    /// when this function returns.
    ///
    /// # Errors
    /// The CA key in the keyring is not this cluster's (in which case nothing is changed), or the
    /// file cannot be written.
    pub(super) fn set_keyring(&self, keyring: Option<&Keyring>) -> Result<(), KeysError> {
        self.trust.set_keyring(keyring).map_err(KeysError::Keyring)?;
        Ok(self.files.save_keyring(keyring)?)
    }

    /// Makes this node trust the cluster's current certificate authorities, and saves them on disk.
    /// Requests a new certificate if the node needs one. Returns true if anything has changed.
    ///
    /// # Errors
    /// A file cannot be written.
    pub(super) fn learn(&self, authorities: &TrustedCas) -> Result<bool, KeysError> {
        match self.trust.learn(authorities) {
            Ok(false) => Ok(false),
            Ok(true) => {
                let (known, certificates) =
                    self.trust.certificates().expect("`learn` has just stored them");
                self.files.save_authorities(&known)?;
                self.files.save_own(&certificates)?;
                if self.trust.renewal().is_some() {
                    let _ = self.due.try_send(());
                }
                Ok(true)
            }
            Err(error) => {
                log::error!("cannot use the cluster's CA certificates: {error}");
                Ok(false)
            }
        }
    }

    /// Renews the certificate whenever it is due, for the lifetime of the process. Open connections
    /// stay open.
    pub(crate) async fn renew_when_due(self, api: Arc<Api>) {
        let mut retry = RETRY_MIN;
        let mut last_reason = String::new();

        loop {
            let wait = match self.trust.renewal() {
                None => CHECK_INTERVAL,
                Some(csr) => match self.renew(&api, &csr).await {
                    Ok(()) => {
                        log::info!("the node's certificate was renewed");
                        retry = RETRY_MIN;
                        last_reason.clear();
                        api.replica
                            .report(Input::CertificateStatus(self.trust.certificate_status()));
                        CHECK_INTERVAL
                    }
                    Err(error) => {
                        let why = error.to_string();
                        if why != last_reason {
                            log::warn!("cannot renew the node's certificate yet: {why}");
                            last_reason = why;
                        }
                        let wait = retry;
                        retry = (retry * 2).min(CHECK_INTERVAL);
                        wait
                    }
                },
            };

            let alarm = async {
                async_io::Timer::after(wait.mul_f32(0.5 + disco_pki::random_fraction() / 2.0))
                    .await;
            };
            let called = async {
                // All nodes learn at about the same time that they must renew, so each waits a
                // random time to spread the requests.
                let _ = self.heard_due.recv().await;
                async_io::Timer::after(SPREAD.mul_f32(disco_pki::random_fraction())).await;
            };
            or(alarm, called).await;
        }
    }

    async fn renew(&self, api: &Api, csr: &[u8]) -> Result<(), KeysError> {
        let own = self.trust.identity().ok_or(KeysError::NoCertificate)?;
        let Subject::Node(node) = own.subject else { return Err(KeysError::NotOfNode) };
        // A manager signs its own certificate. Any other node asks the leader.
        let certificate = match self.trust.renew(node, &own.public_key, csr) {
            Ok(certificate) => certificate,
            Err(PkiError::NoKeyring) => {
                let (leader, address) = api.authorizer.leader().ok_or(KeysError::NoLeader)?;
                api.peers
                    .renew(leader, &address, csr.to_vec())
                    .await
                    .map_err(|status| KeysError::Leader(status.into()))?
            }
            Err(other) => return Err(KeysError::Renewal(other)),
        };
        let certificates = self.trust.install_renewed(&certificate).map_err(KeysError::Renewal)?;
        Ok(self.files.save_own(&certificates)?)
    }
}
