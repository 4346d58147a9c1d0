//! Finds out before an apply that no node can run an image, because it is for another processor.

use super::{
    Images, Neighbours, RESOLVE_RETRY_LIMIT, RegistryLogin,
    manifest::Platform,
    order::{FetchReport, FetchWork},
};
use disco_model::{
    base::digest::Digest,
    cluster::node::NodeState,
    query::{Answer, Principal, Query, QueryResult, Request},
};
use disco_os::helpers;
use proto::with_timeout;
use std::time::Duration;

/// How long a node may take to name its processor.
const ASKED_WITHIN: Duration = Duration::from_secs(3);

impl Images {
    /// Checks that a registry's image supports the architecture of at least one node. If that
    /// cannot be determined, the check passes, and the task reports any problem later.
    ///
    /// # Errors
    /// No node has a processor for which there is an image. The error is a message for the user.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(crate) async fn check_processor(
        &self,
        name: &str,
        digest: Digest,
        login: Option<RegistryLogin>,
    ) -> Result<(), String> {
        let store = self.store.clone();

        // This node stores a registry's image only if it can run it.
        if helpers::unblock(move || store.record(&digest)).await.is_some() {
            return Ok(());
        }

        let work = FetchWork::Platforms { name: name.to_owned(), digest, login };
        let Ok(FetchReport::Platforms(offered)) =
            self.child(RESOLVE_RETRY_LIMIT, work, |_| {}).await
        else {
            return Ok(());
        };

        let mut needed = vec![Platform::here().to_string()];
        if offered.is_empty() || offered.contains(&needed[0]) {
            return Ok(());
        }
        if let Some(neighbours) = &self.neighbours {
            let Some(other_platforms) = neighbours.platforms().await else { return Ok(()) };
            needed.extend(other_platforms);
        }
        if needed.iter().any(|platform| offered.contains(platform)) {
            return Ok(());
        }

        needed.sort_unstable();
        needed.dedup();
        let needed = needed.join(" or ");
        let offered = offered.join(", ");
        Err(format!(
            "{name} has no image for {needed}, which the nodes need; there are {offered}. Use \
             another tag, or `build`"
        ))
    }
}

impl Neighbours {
    /// Returns the platforms, such as `linux/amd64`, of all devices, and of the other servers that
    /// are not lost. Returns `None` if any of them is unknown.
    async fn platforms(&self) -> Option<Vec<String>> {
        let read = Request::Read { stale: true, query: Query::Facts };
        let Answer::Read { view: QueryResult::Status(status), .. } =
            self.replica.ask(Principal::Admin, read).await
        else {
            return None;
        };
        let (devices, servers): (Vec<_>, Vec<_>) =
            status.nodes.iter().partition(|it| it.is_device());
        let mut requests = Vec::new();
        for node in servers
            .into_iter()
            .filter(|node| node.id != status.answered_by && node.state != NodeState::Lost)
        {
            let peers = self.peers.clone();
            let id = node.id;
            let address = node.address.clone();
            requests.push(self.peers.spawner().0.spawn(async move {
                with_timeout(ASKED_WITHIN, peers.architecture(id, &address)).await?
            }));
        }
        let mut platforms = Vec::new();
        for device in devices {
            platforms.push(Platform::of(device.architecture.as_ref()?).to_string());
        }
        for reply in requests {
            platforms.push(Platform::of(&reply.await?).to_string());
        }
        Some(platforms)
    }
}
