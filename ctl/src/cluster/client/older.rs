//! Lets the client reach managers of release 69c97c8; see `compat/managers.rs`.

use super::{Client, Key};
use crate::compat::managers::proven;
use proto::{Channel, v1::disco_client::DiscoClient, with_timeout};
use std::time::Duration;

impl Client {
    /// Connects to `address`. Returns the connection only if the node there proves that it is one of the folder's known managers.
    pub(super) async fn reach_older(&self, address: &str, limit: Duration) -> Option<DiscoClient<Channel>> {
        let Key::Certificate(trust, managers) = &self.key else { return None };
        with_timeout(limit, proven(&self.spawner, address, trust, managers)).await?
    }

    /// Adds to the error about a node that is not a manager why `reach_older` was not tried.
    pub(super) fn with_way_out(&self, why: String) -> String {
        let way_out = "it is a worker, or its release is older than the cluster's: in that case, install the cluster's release on it";
        if matches!(&self.key, Key::Certificate(trust, _) if trust.refuses_unproven()) { format!("{why}; {way_out}") } else { why }
    }

    pub fn refuse_older(&self) {
        if let Key::Certificate(trust, _) = &self.key {
            trust.refuse_unproven();
        }
    }
}
