//! Resolves this node's *seeds*: the configured entries through which it finds the managers. A seed
//! is an IP address, a DNS name, or the URL of a file that lists such addresses.
//!
//! Seeds are needed only while none of the managers that this node knows answers as the leader.

use super::Peers;
use disco_model::{cluster::seeds::is_list, query::ManagerAddress};
use disco_provider::seeds::resolve;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::MutexGuard,
    time::{Duration, Instant},
};

/// How long the addresses from a DNS name, and those from the URL of a list, are cached.
const NAME_KEPT: Duration = Duration::from_secs(2);
const LIST_KEPT: Duration = Duration::from_secs(15);
/// How long a report waits for a lookup that it has begun.
const WAIT: Duration = Duration::from_millis(500);

/// For each seed: its addresses, and when to resolve it again. That time is `None` while a lookup
/// is running.
pub(super) type ResolvedSeeds = BTreeMap<String, (Vec<String>, Option<Instant>)>;

impl Peers {
    /// Returns the socket addresses to which a seed's DNS name or URL resolves. Returns `None` if
    /// `target` is a known node or already an IP address.
    ///
    /// Results are cached until `refresh_at`. A dead name server must not delay an election, so
    /// this waits only briefly for a new lookup, which then continues in the background. The
    /// returned list may thus be stale or empty.
    pub(super) async fn resolve_seed(&self, target: &ManagerAddress) -> Option<Vec<String>> {
        if target.node.is_some() || target.address.parse::<SocketAddr>().is_ok() {
            return None;
        }
        let seed = target.address.clone();
        let now = Instant::now();

        if self.claim_due_lookup(&seed, now) {
            let peers = self.clone();
            let mut lookup = self.0.spawner.0.spawn(async move {
                let mut addresses = resolve(std::slice::from_ref(&seed)).await;
                addresses.retain(|address| address.parse::<SocketAddr>().is_ok());
                let refresh_at =
                    Instant::now() + if is_list(&seed) { LIST_KEPT } else { NAME_KEPT };
                peers.found().insert(seed, (addresses, Some(refresh_at)));
            });
            proto::with_timeout(WAIT, &mut lookup).await;
            lookup.detach();
        }
        self.found().get(&target.address).map(|(addresses, _)| addresses.clone())
    }

    /// Returns whether `seed` is due for a lookup, which the caller must then start. A new seed is
    /// due at once. Further calls return false until that lookup has stored its result.
    fn claim_due_lookup(&self, seed: &str, now: Instant) -> bool {
        let mut cache = self.found();
        let (_addresses, refresh_at) =
            cache.entry(seed.to_owned()).or_insert((Vec::new(), Some(now)));
        // The refresh time is `None` while a lookup is running.
        refresh_at.take_if(|refresh_at| *refresh_at <= now).is_some()
    }

    fn found(&self) -> MutexGuard<'_, ResolvedSeeds> {
        self.0.seeds.lock().expect("no code that holds this lock can panic")
    }
}
