//! The addresses behind the names and lists among this node's seeds. They are looked up only while
//! no known manager leads, and in the background, so that a dead name server delays no election.

use super::Peers;
use disco_model::{cluster::seeds::is_list, query::ManagerAddress};
use disco_provider::seeds::resolve;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::MutexGuard,
    time::{Duration, Instant},
};

const NAME_KEPT: Duration = Duration::from_secs(2);
const LIST_KEPT: Duration = Duration::from_secs(15);
/// How long a report waits for a lookup that it has begun.
const WAIT: Duration = Duration::from_millis(500);

/// For each seed: its addresses, and when to look again. `None`: a lookup is under way.
pub(super) type ResolvedSeeds = BTreeMap<String, (Vec<String>, Option<Instant>)>;

impl Peers {
    /// Resolves a seed that is a name or a list to its addresses, using a cache. Returns `None` for
    /// a known node's address or an IP address.
    pub(super) async fn behind_seed(&self, way: &ManagerAddress) -> Option<Vec<String>> {
        if way.node.is_some() || way.address.parse::<SocketAddr>().is_ok() {
            return None;
        }
        let seed = way.address.clone();
        let now = Instant::now();
        let is_due = self
            .found()
            .entry(seed.clone())
            .or_insert((Vec::new(), Some(now)))
            .1
            .take_if(|due| *due <= now)
            .is_some();
        if is_due {
            let peers = self.clone();
            let mut lookup = self.0.spawner.0.spawn(async move {
                let mut addresses = resolve(std::slice::from_ref(&seed)).await;
                addresses.retain(|address| address.parse::<SocketAddr>().is_ok());
                let due = Instant::now() + if is_list(&seed) { LIST_KEPT } else { NAME_KEPT };
                peers.found().insert(seed, (addresses, Some(due)));
            });
            proto::with_timeout(WAIT, &mut lookup).await;
            lookup.detach();
        }
        self.found().get(&way.address).map(|(addresses, _)| addresses.clone())
    }

    fn found(&self) -> MutexGuard<'_, ResolvedSeeds> {
        self.0.seeds.lock().expect("no code that holds this lock can panic")
    }
}
