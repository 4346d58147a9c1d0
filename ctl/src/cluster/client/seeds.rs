//! Finds the cluster's managers when none of those that are stored in the project folder answers.
//! The fallback addresses are called seeds. They come from the cluster's option `seeds`, and from
//! the user's list of servers, hosts.js.

use super::{Client, ConnectionHint, Endpoint, Key, listed_hosts, tunnels};
use disco_pki::ExpectedServer;

impl Client {
    /// Puts the seeds' addresses before all others, so that the next request tries them first.
    /// `failure` is the diagnosis of why the stored addresses did not work. Returns false if there
    /// are no seeds, or if the client uses a node's Unix socket instead of TLS.
    pub(super) async fn turn_to_seeds(&mut self, failure: ConnectionHint) -> bool {
        let Key::Certificate(trust, _) = &self.key else { return false };
        let mut addresses = disco_provider::seeds::resolve(&self.seeds).await;
        if let Some(folder) = &self.folder {
            for host in listed_hosts::addresses(folder).await {
                // Skip an address that has just failed, with one exception. TLS may have rejected
                // the manager there for not being one of the stored managers. As a seed, the
                // address is exempt from that check, so it may work now.
                let is_tried = self.endpoints.iter().any(|known| known.address == host);
                let is_worth_trying = !is_tried || failure == ConnectionHint::UnknownManager;
                if is_worth_trying && !addresses.contains(&host) {
                    addresses.push(host);
                }
            }
        }
        if addresses.is_empty() {
            return false;
        }
        self.endpoints.retain(|known| !addresses.contains(&known.address));
        let endpoint = |address: String| {
            // Normally, TLS accepts only the stored managers. At a seed address, it accepts any
            // manager whose certificate comes from the cluster's CA.
            let any_manager = ExpectedServer::Manager(None);
            let tls = trust.client_tls(any_manager);
            let timeouts = super::slow_nodes::port_limits();
            Endpoint::new(tunnels::channel(&self.spawner, address, tls, timeouts))
        };
        self.endpoints.splice(..0, addresses.into_iter().map(endpoint));
        self.preferred_endpoint = 0;
        true
    }
}
