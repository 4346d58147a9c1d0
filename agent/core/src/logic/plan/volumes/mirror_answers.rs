//! Remembers the nodes' answers about their mirrored volumes, which DRBD replicates from a *writer*
//! node to a *mirror* node. The leader sends each node orders, which either poll its DRBD status or
//! ask for a step, such as connecting.

use super::mirror_comparison::FileComparison;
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
/// After this long without an answer, the leader no longer knows what the node has been doing.
const SILENT_AFTER_MS: u64 = 60_000;

#[derive(Clone, Debug, Default)]
pub struct MirrorAnswers {
    /// By the volume's number and the node.
    nodes: BTreeMap<(u64, NodeId), NodeAnswers>,
    /// By the volume's number.
    pub(super) comparisons: BTreeMap<u64, FileComparison>,
}

#[derive(Clone, Debug, Default)]
struct NodeAnswers {
    /// The newest order.
    last_order: Option<SentOrder>,
    /// Whether that order asks for checksums.
    is_comparing: bool,
    /// `None`: the newest order has got no answer.
    status: Option<MirrorStatus>,
    status_generation: u64,
    /// The attachment in which it was last seen writing to a mirror that was up to date.
    attachment_when_in_sync: Option<u64>,
    /// When the node last answered, or else was first asked.
    answered_at: u64,
    /// Since when it has been writing without a connection, in this pairing.
    disconnected_since: u64,
    pairing: u64,
    listens: Option<Listening>,
    failure: Option<(MirrorStep, String)>,
    retries: RetryBackoff,
    /// The pause between two attempts to connect. It applies even after a successful attempt.
    connect_backoff: RetryBackoff,
    images_due_at: u64,
}

#[derive(Clone, Copy, Debug)]
struct SentOrder {
    step: MirrorStep,
    /// The revision of the mirror's record in the Raft state on which the order is based. It lets
    /// the leader recognize an outdated answer.
    generation: u64,
    sent_at: u64,
}

/// A node has begun to listen for its peer.
#[derive(Clone, Copy, Debug)]
struct Listening {
    generation: u64,
    since: u64,
}

impl NodeAnswers {
    /// Updates the timers and the history of a node from its new DRBD `status`.
    fn record_status(&mut self, status: &MirrorStatus, now: u64) {
        // `disconnected_since` is when the node began to write without a link to its peer. Keep
        // that time while the node goes on doing so, and otherwise reset it.
        let is_linked = matches!(status.link, MirrorLink::Syncing | MirrorLink::Connected);
        let is_previous_answer_recent = now <= self.answered_at + SILENT_AFTER_MS;
        let is_still_writing_alone = !is_linked && status.may_write() && is_previous_answer_recent;
        if !is_still_writing_alone {
            self.disconnected_since = now;
        }

        // Reset the back-off for reconnecting once the link has proved stable: it is up well after
        // the last back-off has ended (`not_before`).
        if is_linked && now > self.connect_backoff.not_before + STEADY_AFTER_MS {
            self.connect_backoff = RetryBackoff::default();
        }

        // Remember the id of the node's DRBD session (`attachment`) while the mirror is up to date.
        // If the id differs later, the writer has restarted since then.
        if status.may_write() && status.link == MirrorLink::Connected && status.is_peer_up_to_date {
            self.attachment_when_in_sync = status.attachment;
        }
        self.answered_at = now;
    }

    /// Records whether `order` succeeded or failed with `error`, and when it may be tried again.
    fn record_outcome(&mut self, order: SentOrder, error: Option<String>, now: u64) {
        // Every attempt to connect delays the next one, in case the link keeps breaking. So the
        // back-off counts even a successful attempt as a failure.
        if order.step == MirrorStep::Connect {
            let wait_ms = self.connect_backoff.fail(BACKOFF_MAX_MS);
            self.connect_backoff.not_before = now + wait_ms;
        }
        match error {
            None => self.record_success(order, now),
            Some(error) => self.record_failure(order.step, error, now),
        }
    }

    /// Records that the node has carried out `order`, which clears an earlier error of that step.
    fn record_success(&mut self, order: SentOrder, now: u64) {
        // The mirror now waits for a connection, so the writer can be told to connect.
        if order.step == MirrorStep::Listen {
            self.listens = Some(Listening { generation: order.generation, since: now });
        }
        if self.has_failed_at(order.step) {
            self.failure = None;
        }
    }

    /// Records that `step` has failed. The wait before a retry grows while the same step fails.
    fn record_failure(&mut self, step: MirrorStep, error: String, now: u64) {
        let is_repeated_failure = self.has_failed_at(step);
        if !is_repeated_failure {
            // Keep the error of a real step, which says more than that of a later status poll.
            if step == MirrorStep::ReportStatus && self.failure.is_some() {
                return;
            }
            self.retries = RetryBackoff::default();
        }
        let wait_ms = self.retries.fail(BACKOFF_MAX_MS);
        self.retries.not_before = now + wait_ms;
        self.failure = Some((step, error));
    }

    fn has_failed_at(&self, step: MirrorStep) -> bool {
        self.failure.as_ref().is_some_and(|(failed_step, _)| *failed_step == step)
    }
}

/// Takes the block checksums, or the error, from the `answer` of `node`, and gives them to
/// `comparison`. That comparison looks for damage by checking whether the writer and the mirror
/// have the same data.
fn pass_checksums(
    comparison: &mut FileComparison,
    node: NodeId,
    answer: &mut Result<MirrorAnswer, String>,
    now: u64,
) {
    let checksums = match answer {
        // While the link is down, new writes would look like damage, so discard the answer. The
        // exception is a comparison with an outdated mirror, which expects such differences.
        Ok(reply) if reply.status.link != MirrorLink::Connected && !comparison.is_mirror_behind => {
            return;
        }
        Ok(reply) => {
            reply.checksums.take().unwrap_or_else(|| Err("it has sent no checksums".into()))
        }
        Err(error) => Err(error.clone()),
    };
    comparison.handle_checksums(node, checksums, now);
}

impl MirrorAnswers {
    /// Records that `order` was sent to `node`, so that its answer can be interpreted. The leader
    /// keeps one `NodeAnswers` for each combination of volume number and node.
    pub fn record_order(&mut self, node: NodeId, order: &MirrorOrder, now: u64) {
        // `generation` is the revision of the volume's mirror record on which the order is based.
        let MirrorOrder { number, step, generation, pairing, .. } = *order;
        // For a node that is contacted for the first time, its silence is measured from now.
        let new = || NodeAnswers { answered_at: now, ..NodeAnswers::default() };
        let record = self.nodes.entry((number, node)).or_insert_with(new);

        // `pairing` identifies the volume's current pair of writer and mirror. For a new pair,
        // restart the timer that measures how long the two have been disconnected.
        if record.pairing != pairing {
            (record.pairing, record.disconnected_since) = (pairing, now);
        }
        record.last_order = Some(SentOrder { step, generation, sent_at: now });
        // An order with `checksums_at`, a file offset, also asks for the block checksums there.
        record.is_comparing = order.checksums_at.is_some();

        // The mirror stops listening after one connection. Before any further `Connect`, it must be
        // told to listen again.
        if step == MirrorStep::Connect {
            self.forget_listeners(number);
        }
    }

    /// Forgets that any node is listening for the writer of volume `number`.
    fn forget_listeners(&mut self, number: u64) {
        for ((volume, _node), answers) in &mut self.nodes {
            if *volume == number {
                answers.listens = None;
            }
        }
    }

    /// Returns whether the order just sent to `node` for volume `number` should list the images of
    /// the volume's services, which a mirror needs for a takeover. Returns true at most once in
    /// `IMAGES_EVERY_MS`.
    pub(crate) fn take_images_turn(&mut self, number: u64, node: NodeId, now: u64) -> bool {
        let Some(record) = self.nodes.get_mut(&(number, node)) else { return false };
        let is_due = record.images_due_at <= now;
        if is_due {
            record.images_due_at = now + IMAGES_EVERY_MS;
        }
        is_due
    }

    /// Records the `answer` of `node` to its latest order for the mirrored volume `number`: its
    /// DRBD status, any checksums, and whether the ordered step failed.
    ///
    /// Returns whether the leader has something new to act on, which is false for a status poll
    /// that shows no change.
    pub fn record_answer(
        &mut self,
        number: u64,
        node: NodeId,
        mut answer: Result<MirrorAnswer, String>,
        now: u64,
    ) -> bool {
        let Some(known) = self.nodes.get_mut(&(number, node)) else { return false };
        let Some(order) = known.last_order else { return false };

        // The order may have asked for block checksums, to compare the two nodes' data.
        // `generation` is the revision of the volume's record in the Raft log. Use the checksums
        // only if the order and the comparison are based on the same revision.
        let mut wants_next_checksums_now = false;
        if known.is_comparing
            && let Some(comparison) = self.comparisons.get_mut(&number)
            && comparison.generation == order.generation
        {
            // A comparison runs without pauses if the mirror's resync is waiting for it.
            wants_next_checksums_now = comparison.is_urgent();
            pass_checksums(comparison, node, &mut answer, now);
        }

        let (status, error) = match answer {
            Ok(reply) => (Some(reply.status), reply.failure),
            Err(error) => (None, Some(error)),
        };
        // An answer is news if its status or its revision differs from the node's previous answer.
        let has_changed = known.status != status || known.status_generation != order.generation;
        known.status = status;
        known.status_generation = order.generation;
        if let Some(status) = status {
            known.record_status(&status, now);
        }
        known.record_outcome(order, error, now);
        order.step != MirrorStep::ReportStatus || has_changed || wants_next_checksums_now
    }

    /// Updates the comparisons of mirrored volumes from the state, keeping their progress where it
    /// is still valid, and forgets the answers of nodes and mirrors that no longer exist. Only
    /// mirrors that an earlier release may have damaged are compared.
    pub(in crate::logic::plan) fn watch(&mut self, state: &State) {
        let mut earlier = std::mem::take(&mut self.comparisons);
        for (number, record) in
            state.mirrors().filter(|(_, record)| state.needs_mirror_comparison(record))
        {
            let volume = state.mirrored_volume(number);
            let Some(mut comparison) =
                volume.and_then(|item| FileComparison::of(record, item.node))
            else {
                continue;
            };
            if let Some(earlier) = earlier.remove(&number) {
                comparison = comparison.with_progress_of(earlier);
            }
            self.comparisons.insert(number, comparison);
        }
        self.nodes.retain(|(number, node), _| {
            // While a volume is mirrored, keep the answers of all nodes, because any node may be
            // asked to load the DRBD module.
            let counts =
                |item: &MirrorRecord| item.stage != MirrorStage::Off || item.has_file_on(*node);
            state.nodes.contains_key(node) && state.mirror_record(*number).is_some_and(counts)
        });
    }

    /// Returns the recent status of `node` for the mirrored volume `number`, if it answers an order
    /// of this `generation`. The generation rises with each change of the mirror's record, so a
    /// status from an earlier one is not safe to decide on.
    pub(super) fn status(
        &self,
        number: u64,
        node: NodeId,
        generation: u64,
        now: u64,
    ) -> Option<&MirrorStatus> {
        let record = self
            .nodes
            .get(&(number, node))
            .filter(|record| record.status_generation == generation)?;
        if now < record.answered_at + STATUS_COUNTS_MS { record.status.as_ref() } else { None }
    }

    /// Returns the latest status of `node` for the mirrored volume `number`, even if the mirror's
    /// record has changed since. The status must be recent, unless the node was last ordered to
    /// take a step, which may be slow.
    pub(super) fn last_status(&self, number: u64, node: NodeId, now: u64) -> Option<&MirrorStatus> {
        let record = self.nodes.get(&(number, node))?;
        let is_taking_step =
            record.last_order.is_some_and(|order| order.step != MirrorStep::ReportStatus);
        if is_taking_step || now < record.answered_at + STATUS_COUNTS_MS {
            record.status.as_ref()
        } else {
            None
        }
    }

    /// Returns whether the writer has run without interruption since its mirror was up to date. A
    /// resync then sends only the new writes.
    ///
    /// `attachment` is a random id that changes whenever the node attaches the volume's file to
    /// DRBD again, for example after a crash.
    pub(super) fn has_kept_writing(&self, number: u64, writer: NodeId) -> bool {
        self.nodes.get(&(number, writer)).is_some_and(|record| {
            record.attachment_when_in_sync.is_some()
                && record.attachment_when_in_sync
                    == record.status.and_then(|status| status.attachment)
        })
    }

    pub(super) fn silent_since(&self, number: u64, node: NodeId) -> Option<u64> {
        Some(self.nodes.get(&(number, node))?.answered_at)
    }

    pub(super) fn disconnected_ms(&self, number: u64, writer: NodeId, now: u64) -> u64 {
        self.nodes.get(&(number, writer)).map_or(0, |record| now - record.disconnected_since)
    }

    /// Returns whether `node` recently began to listen for the writer of volume `number`, so that
    /// there is still enough time to connect.
    pub(super) fn listens(&self, number: u64, node: NodeId, now: u64) -> bool {
        self.nodes.get(&(number, node)).is_some_and(|record| {
            let is_fresh = |Listening { generation, since }| {
                generation == record.status_generation && now < since + MIRROR_LISTENS_MS / 2
            };
            record.listens.is_some_and(is_fresh)
        })
    }

    /// Returns whether `node` should be polled for its status of volume `number`: its last order
    /// was for another `generation` of the mirror's record, or was sent `LOOK_EVERY_MS` ago.
    pub(super) fn is_poll_due(&self, number: u64, node: NodeId, generation: u64, now: u64) -> bool {
        let last_order = self.nodes.get(&(number, node)).and_then(|record| record.last_order);
        last_order.is_none_or(|order| {
            order.generation != generation || now >= order.sent_at + LOOK_EVERY_MS
        })
    }

    /// Returns whether `node` may be ordered to take `step` for volume `number`, or must still back
    /// off.
    pub(super) fn may_try(&self, number: u64, node: NodeId, step: MirrorStep, now: u64) -> bool {
        self.nodes.get(&(number, node)).is_none_or(|record| match step {
            MirrorStep::Connect => now >= record.connect_backoff.not_before,
            _ => {
                now >= record.retries.not_before
                    || record.failure.iter().all(|failure| failure.0 != step)
            }
        })
    }

    /// Why a recent order has failed.
    pub(super) fn failure(&self, number: u64, node: NodeId, now: u64) -> Option<&str> {
        let record = self.nodes.get(&(number, node))?;
        let (_, error) = record.failure.as_ref()?;
        (now < record.retries.not_before + BACKOFF_MAX_MS).then_some(error)
    }
}
