//! What the nodes have told this leader about their mirrored volumes.

use super::mirror_comparison::Scan;
use crate::logic::{plan::retries::RetryBackoff, state::State};
use disco_model::{
    base::ids::NodeId,
    volumes::mirror::{
        MIRROR_LISTENS_MS, MirrorAnswer, MirrorLink, MirrorOrder, MirrorRecord, MirrorStage,
        MirrorStatus, MirrorStep,
    },
};
use std::collections::BTreeMap;

const LOOK_EVERY_MS: u64 = 900;
/// The maximum age of a status on which decisions are based.
const STATUS_COUNTS_MS: u64 = 4_000;
const IMAGES_EVERY_MS: u64 = 60_000;
const BACKOFF_MAX_MS: u64 = 30_000;
/// A connection that lasts this long was no failed attempt.
const STEADY_AFTER_MS: u64 = 60_000;

#[derive(Clone, Debug, Default)]
pub struct MirrorAnswers {
    /// By the volume's number and the node.
    nodes: BTreeMap<(u64, NodeId), NodeAnswers>,
    /// By the volume's number.
    pub(super) scans: BTreeMap<u64, Scan>,
}

#[derive(Clone, Debug, Default)]
struct NodeAnswers {
    /// The newest order.
    asked: Option<SentOrder>,
    /// Whether that order asks for checksums.
    is_comparing: bool,
    /// `None`: the newest order has got no answer.
    status: Option<MirrorStatus>,
    status_turn: u64,
    /// The attachment in which it was last seen writing to a mirror that was up to date.
    joined: Option<u64>,
    /// When the node last answered, or else was first asked.
    answered_at: u64,
    /// Since when it has been writing without a connection, in this pairing.
    alone_since: u64,
    pairing: u64,
    listens: Option<Listening>,
    failure: Option<(MirrorStep, String)>,
    retries: RetryBackoff,
    /// The pause between two connections, also if the last one came about.
    connects: RetryBackoff,
    images_due_at: u64,
}

#[derive(Clone, Copy, Debug)]
struct SentOrder {
    step: MirrorStep,
    turn: u64,
    sent_at: u64,
}

/// A node has begun to listen for its peer.
#[derive(Clone, Copy, Debug)]
struct Listening {
    turn: u64,
    since: u64,
}

impl MirrorAnswers {
    pub fn asked(&mut self, node: NodeId, order: &MirrorOrder, now: u64) {
        let MirrorOrder { number, step, turn, pairing, .. } = *order;
        let new = || NodeAnswers { answered_at: now, ..NodeAnswers::default() };
        let known = self.nodes.entry((number, node)).or_insert_with(new);
        if known.pairing != pairing {
            (known.pairing, known.alone_since) = (pairing, now);
        }
        known.asked = Some(SentOrder { step, turn, sent_at: now });
        known.is_comparing = order.checksums_at.is_some();
        if step == MirrorStep::Connect {
            self.nodes
                .iter_mut()
                .filter(|(key, _)| key.0 == number)
                .for_each(|(_, n)| n.listens = None);
        }
    }

    /// Whether the order that was just `asked` should name the images.
    pub(crate) fn take_images_turn(&mut self, number: u64, node: NodeId, now: u64) -> bool {
        let due = self.nodes.get_mut(&(number, node)).filter(|known| known.images_due_at <= now);
        due.map(|known| known.images_due_at = now + IMAGES_EVERY_MS).is_some()
    }

    /// Records a node's answer to a mirror order. Returns whether the plan has new information.
    pub fn answered(
        &mut self,
        number: u64,
        node: NodeId,
        mut answer: Result<MirrorAnswer, String>,
        now: u64,
    ) -> bool {
        let Some(known) = self.nodes.get_mut(&(number, node)) else { return false };
        let Some(SentOrder { step, turn, .. }) = known.asked else { return false };

        // Pass checksums to the comparison in progress.
        let mut reads_on = false;
        if known.is_comparing
            && let Some(scan) = self.scans.get_mut(&number).filter(|scan| scan.turn == turn)
        {
            reads_on = scan.is_behind;
            match &mut answer {
                // Without the link, the files differ for a good reason.
                Ok(one) if one.status.link != MirrorLink::Connected && !scan.is_behind => {}
                Ok(one) => {
                    let too_old = || Err("its runner is of an earlier release".into());
                    scan.handle_checksums(node, one.checksums.take().unwrap_or_else(too_old), now)
                }
                Err(why) => scan.handle_checksums(node, Err(why.clone()), now),
            }
        }

        let before = (known.status, known.status_turn);
        let (status, failure) =
            answer.map_or_else(|why| (None, Some(why)), |one| (Some(one.status), one.failure));
        (known.status, known.status_turn) = (status, turn);
        if let Some(status) = status {
            let is_linked = matches!(status.link, MirrorLink::Syncing | MirrorLink::Connected);
            if is_linked || !status.may_write() || now > known.answered_at + STEADY_AFTER_MS {
                known.alone_since = now;
            }
            if is_linked && now > known.connects.not_before + STEADY_AFTER_MS {
                known.connects = RetryBackoff::default();
            }
            if status.may_write()
                && status.link == MirrorLink::Connected
                && status.is_peer_up_to_date
            {
                known.joined = status.attachment;
            }
            known.answered_at = now;
        }

        match step {
            MirrorStep::Listen if failure.is_none() => {
                known.listens = Some(Listening { turn, since: now })
            }
            MirrorStep::Connect => {
                known.connects.not_before = now + known.connects.fail(BACKOFF_MAX_MS)
            }
            _ => {}
        }
        let has_failed = |known: &NodeAnswers| known.failure.as_ref().map(|(failed, _)| *failed);
        match failure {
            // A step says more than the looks that follow it.
            Some(_) if step == MirrorStep::Look && has_failed(known).is_some_and(|s| s != step) => {
            }
            Some(why) => {
                if has_failed(known) != Some(step) {
                    known.retries = RetryBackoff::default();
                }
                known.retries.not_before = now + known.retries.fail(BACKOFF_MAX_MS);
                known.failure = Some((step, why));
            }
            None if has_failed(known) == Some(step) => known.failure = None,
            None => {}
        }
        step != MirrorStep::Look || before != (status, turn) || reads_on
    }

    pub(in crate::logic::plan) fn watch(&mut self, state: &State) {
        let mut earlier = std::mem::take(&mut self.scans);
        for (number, record) in state.mirrors().filter(|(_, record)| state.is_unproven(record)) {
            let volume = state.mirrored_volume(number);
            let Some(mut scan) = volume.and_then(|one| Scan::of(record, one.node)) else {
                continue;
            };
            if let Some(earlier) = earlier.remove(&number) {
                scan = scan.after(earlier);
            }
            self.scans.insert(number, scan);
        }
        self.nodes.retain(|(number, node), _| {
            // Any node may be asked to load the module.
            let counts =
                |one: &MirrorRecord| one.stage != MirrorStage::Off || one.has_file_on(*node);
            state.nodes.contains_key(node) && state.mirror_record(*number).is_some_and(counts)
        });
    }

    /// The status that a node has reported a moment ago, for an order of this turn.
    pub(super) fn status(
        &self,
        number: u64,
        node: NodeId,
        turn: u64,
        now: u64,
    ) -> Option<&MirrorStatus> {
        let known = self.nodes.get(&(number, node)).filter(|known| known.status_turn == turn)?;
        if now < known.answered_at + STATUS_COUNTS_MS { known.status.as_ref() } else { None }
    }

    /// Like `status`, of any turn. It also counts while a step takes its time.
    pub(super) fn last_status(&self, number: u64, node: NodeId, now: u64) -> Option<&MirrorStatus> {
        let known = self.nodes.get(&(number, node))?;
        let works = known.asked.is_some_and(|order| order.step != MirrorStep::Look);
        if works || now < known.answered_at + STATUS_COUNTS_MS {
            known.status.as_ref()
        } else {
            None
        }
    }

    /// Whether the writer has had its file attached ever since its mirror was up to date.
    pub(super) fn has_kept_writing(&self, number: u64, writer: NodeId) -> bool {
        self.nodes.get(&(number, writer)).is_some_and(|known| {
            known.joined.is_some() && known.joined == known.status.and_then(|one| one.attachment)
        })
    }

    pub(super) fn silent_since(&self, number: u64, node: NodeId) -> Option<u64> {
        Some(self.nodes.get(&(number, node))?.answered_at)
    }

    pub(super) fn alone_ms(&self, number: u64, writer: NodeId, now: u64) -> u64 {
        self.nodes.get(&(number, writer)).map_or(0, |known| now - known.alone_since)
    }

    pub(super) fn listens(&self, number: u64, node: NodeId, now: u64) -> bool {
        self.nodes.get(&(number, node)).is_some_and(|known| {
            let is_fresh = |Listening { turn, since }| {
                turn == known.status_turn && now < since + MIRROR_LISTENS_MS / 2
            };
            known.listens.is_some_and(is_fresh)
        })
    }

    pub(super) fn is_look_due(&self, number: u64, node: NodeId, turn: u64, now: u64) -> bool {
        let asked = self.nodes.get(&(number, node)).and_then(|known| known.asked);
        asked.is_none_or(|order| order.turn != turn || now >= order.sent_at + LOOK_EVERY_MS)
    }

    pub(super) fn may_try(&self, number: u64, node: NodeId, step: MirrorStep, now: u64) -> bool {
        self.nodes.get(&(number, node)).is_none_or(|known| match step {
            MirrorStep::Connect => now >= known.connects.not_before,
            _ => now >= known.retries.not_before || known.failure.iter().all(|one| one.0 != step),
        })
    }

    /// Why a recent order has failed.
    pub(super) fn failure(&self, number: u64, node: NodeId, now: u64) -> Option<&str> {
        let known = self.nodes.get(&(number, node))?;
        let (_, why) = known.failure.as_ref()?;
        (now < known.retries.not_before + BACKOFF_MAX_MS).then_some(why)
    }
}
