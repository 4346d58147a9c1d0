//! Finds the managers by the cluster's option `seeds` and by the folder's hosts.js, when none of
//! those that the folder knows has answered.
//!
//! A server there need not be in the folder's list, but must prove that it has the key of the
//! folder's CA (decision 0008).

use super::{Client, ConnectionHint, Endpoint, Key, listed_hosts, tunnels};
use disco_pki::ExpectedServer;

impl Client {
    /// Puts the addresses of the seeds before all others. Returns whether there are any.
    /// `failure`: how the known addresses have failed.
    pub(super) async fn turn_to_seeds(&mut self, failure: ConnectionHint) -> bool {
        let Key::Certificate(trust, _) = &self.key else { return false };
        let mut addresses = disco_provider::seeds::resolve(&self.seeds).await;
        if let Some(folder) = &self.folder {
            for host in listed_hosts::addresses(folder).await {
                // A second attempt helps only if a new manager has answered the first.
                let is_tried = self.endpoints.iter().any(|known| known.address == host);
                if (!is_tried || failure == ConnectionHint::Managers) && !addresses.contains(&host)
                {
                    addresses.push(host);
                }
            }
        }
        if addresses.is_empty() {
            return false;
        }
        self.endpoints.retain(|known| !addresses.contains(&known.address));
        let endpoint = |address: String| {
            let tls = trust.client_tls(ExpectedServer::Manager(None));
            Endpoint::new(tunnels::channel(
                &self.spawner,
                address,
                tls,
                super::slow_nodes::port_limits(),
            ))
        };
        self.endpoints.splice(..0, addresses.into_iter().map(endpoint));
        self.good = 0;
        true
    }
}
