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

    pub fn refuse_older(&self) {
        if let Key::Certificate(trust, _) = &self.key {
            trust.refuse_unproven();
        }
    }
}
