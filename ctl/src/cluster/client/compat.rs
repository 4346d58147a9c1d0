//! Connects to managers of the old release 69c97c8, whose certificates do not state their role.
//! Such a manager proves its role by signing a certificate, because only managers have the key of
//! the cluster's CA.

use super::{Client, Key, tunnels};
use disco_pki::{ExpectedServer, KnownManagers, Subject, TlsTrust};
use proto::{
    Channel, ChannelLimits, Spawner,
    v1::{self, disco_client::DiscoClient},
    with_timeout,
};
use std::{sync::Arc, time::Duration};

impl Client {
    /// Connects to a manager of the old release at `address`. Returns the connection only if the
    /// node proves within `limit` that it is one of the folder's known managers.
    pub(super) async fn reach_older(
        &self,
        address: &str,
        limit: Duration,
    ) -> Option<DiscoClient<Channel>> {
        let Key::Certificate(trust, managers) = &self.key else { return None };
        with_timeout(limit, proven(&self.spawner, address, trust, managers)).await?
    }

    /// Adds advice to the error `why` about a node whose certificate does not show it to be a
    /// manager. If this client no longer accepts managers of the old release, the node may be one
    /// of those, and needs an upgrade. Otherwise `why` is returned unchanged.
    pub(super) fn with_way_out(&self, why: String) -> String {
        let way_out = "it is a worker, or its release is older than the cluster's: in that case, \
                       install the cluster's release on it";
        if matches!(&self.key, Key::Certificate(trust, _) if trust.refuses_unproven()) {
            format!("{why}; {way_out}")
        } else {
            why
        }
    }

    /// Stops accepting managers whose certificates do not state their role. Call this once the
    /// cluster is known to have finished its upgrade from the old release.
    pub fn refuse_older(&self) {
        if let Key::Certificate(trust, _) = &self.key {
            trust.refuse_unproven();
        }
    }
}

/// Connects to `address`, and returns the connection if the node proves that it is a manager.
///
/// The node must sign an administrator's certificate for a throwaway key. A worker cannot sign, and
/// cannot get the signature from a manager either, because managers refuse that request from it.
async fn proven(
    spawner: &Spawner,
    address: &str,
    trust: &Arc<TlsTrust>,
    managers: &KnownManagers,
) -> Option<DiscoClient<Channel>> {
    // This proof is weaker than a certificate that states the role, because the client talks to the
    // server before it knows that role. So once the cluster has been upgraded, the client accepts
    // only such certificates (`refuses_unproven`), and never uses this fallback again.
    if trust.refuses_unproven() {
        return None;
    }
    // Let TLS accept a certificate without a role, but only from one of the known `managers`.
    let tls = trust
        .client_tls(ExpectedServer::SavedManagerOfOldRelease(managers.clone(), Arc::default()));
    let channel = tunnels::channel(spawner, address.to_owned(), tls, ChannelLimits::default());
    let key = disco_pki::new_key();
    let csr = disco_pki::new_csr(&key).ok()?;
    let reply = channel
        .admin_client()
        .issue_admin(v1::IssueAdminRequest { csr, ..Default::default() })
        .await
        .ok()?
        .into_inner();

    // Verify the certificate by loading it into a scratch trust store with the cluster's CAs.
    let (authorities, _) = trust.certificates()?;
    let scratch = TlsTrust::new();
    scratch.install_all(&[reply.certificate], &key, authorities).ok()?;
    matches!(scratch.identity()?.subject, Subject::Admin(_)).then(|| channel.admin_client())
}
