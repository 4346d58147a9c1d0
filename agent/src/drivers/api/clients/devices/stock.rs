//! Keeps the programs of the devices on each manager, so that any leader can send them.

#![allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]

use super::{Wake, download::download};
use crate::drivers::{inbox::ReplicaHandle, peers::Peers, programs::ProgramStore};
use disco_model::{
    base::{ids::NodeId, limits::DEVICE_DOWNLOADS_MAX},
    query::{Answer, Principal, Request},
};
use disco_os::{digest::Digest, helpers};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// How long a check waits after its cause, so that the state of a new manager has arrived.
const SETTLE: Duration = Duration::from_secs(3);
/// The pause before the next try, if no server has sent a program.
const AGAIN: Duration = Duration::from_secs(300);
/// A device that asks for no piece for this long gives up its turn to download.
const TURN_IDLE_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct ProgramStock {
    /// Makes this node check that it has all programs.
    pub(crate) check: Wake,
    /// The devices that are downloading, each with the time of its last request.
    turns: Mutex<BTreeMap<NodeId, Instant>>,
}

impl ProgramStock {
    /// Gives `device` a turn to download, or extends it. Returns whether the turn is new, or `None`
    /// if too many devices have one.
    pub(crate) fn try_take_turn(&self, device: NodeId, now: Instant) -> Option<bool> {
        let mut turns = self.turns();
        turns.retain(|_, asked_at| now.duration_since(*asked_at) < TURN_IDLE_MAX);
        let has_room = turns.contains_key(&device) || turns.len() < DEVICE_DOWNLOADS_MAX;
        has_room.then(|| turns.insert(device, now).is_none())
    }

    pub(crate) fn end_turn(&self, device: NodeId) {
        self.turns().remove(&device);
    }

    fn turns(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.turns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// After each wake-up, downloads the programs that this manager lacks from the other servers.
    pub(crate) async fn run(
        self: Arc<Self>,
        replica: ReplicaHandle,
        peers: Peers,
        programs: ProgramStore,
    ) {
        let mut pause = None;
        loop {
            self.check.wait(pause).await;
            async_io::Timer::after(SETTLE).await;
            let is_complete = Box::pin(complete(&replica, &peers, &programs)).await;
            pause = (!is_complete).then_some(AGAIN);
        }
    }
}

/// Downloads the missing programs, and returns whether this node has them all now.
async fn complete(replica: &ReplicaHandle, peers: &Peers, programs: &ProgramStore) -> bool {
    let Answer::ProgramStock(list) = replica.ask(Principal::Admin, Request::ProgramStock).await
    else {
        return false;
    };
    programs.keep_for_devices(list.programs.clone());

    let mut is_complete = true;
    'programs: for digest in list.programs.iter().filter_map(|text| Digest::parse(text)) {
        let (artifacts, wanted) = (programs.artifacts(), digest.clone());
        if helpers::unblock(move || artifacts.has(&wanted)).await {
            continue;
        }
        for (node, address) in &list.sources {
            match download(&peers.separate_channel(*node, address), programs, &digest).await {
                Ok(_) => continue 'programs,
                Err(error) => log::debug!("node {node} sends no binary for devices: {error}"),
            }
        }
        log::warn!(
            "no server has the discod binary {} for devices; `disco upgrade` sends it again",
            digest.as_str()
        );
        is_complete = false;
    }
    is_complete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_device_gives_up_its_turn() {
        let (stock, now) = (ProgramStock::default(), Instant::now());
        for device in 0..DEVICE_DOWNLOADS_MAX as u64 {
            assert_eq!(stock.try_take_turn(NodeId(device), now), Some(true));
        }
        assert_eq!(stock.try_take_turn(NodeId(0), now), Some(false));
        assert_eq!(stock.try_take_turn(NodeId(99), now), None);
        assert_eq!(stock.try_take_turn(NodeId(99), now + TURN_IDLE_MAX), Some(true));
    }
}
