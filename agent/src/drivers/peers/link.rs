//! The stream of Raft messages to one node, with a short queue.
//!
//! The stream opens with the first message and stays open. When it breaks (for example, the kernel
//! of a killed peer resets the connection), the link at once tells the node's cluster logic (the
//! replica), and drops the queued messages. The next message opens the stream again, after a pause
//! that doubles from 50 ms to 500 ms. Dropping is safe, because Raft repeats important messages.

use crate::drivers::inbox::ReplicaHandle;
use async_channel::{Receiver, Sender};
use disco_model::{
    base::{
        codec,
        ids::{MemberId, NodeId},
        limits::RAFT_MESSAGE_BYTES_MAX,
    },
    io::{ClockReadings, Input},
};
use futures_lite::{Stream, StreamExt, stream};
use proto::{Channel, Spawner, v1::RaftBatch};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

const QUEUE_BATCHES: usize = 64;
const QUEUE_BYTES: usize = 512 * 1024;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// A stream that stayed open for this long counts as healthy. When such a stream breaks, the pause
/// is reset to its minimum.
const HEALTHY: Duration = Duration::from_secs(1);
/// A broken stream's reason is not logged twice in a row, unless the stream has lasted this long.
/// This is longer than `HEALTHY`, because even a call to a machine that is off takes seconds to
/// fail.
const LOG_AGAIN: Duration = Duration::from_secs(30);

/// The connection to one node. Dropping it closes the stream.
pub(super) struct PeerLink {
    pub address: String,
    pub channel: Channel,
    /// When the link last sent a message or a request.
    pub used: Instant,
    queue: Sender<RaftBatch>,
    queued_bytes: Arc<AtomicUsize>,
    _carrier: smol::Task<()>,
}

impl PeerLink {
    /// Creates the queue for Raft messages to `node`, and starts the task that sends them over
    /// `channel`.
    pub(super) fn open(
        spawner: &Spawner,
        replica: ReplicaHandle,
        node: NodeId,
        address: &str,
        channel: Channel,
    ) -> PeerLink {
        let (queue, queued) = async_channel::bounded(QUEUE_BATCHES);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let carrier = Carrier {
            node,
            replica,
            channel: channel.clone(),
            waiting: queued,
            queued_bytes: queued_bytes.clone(),
        };
        PeerLink {
            address: address.to_owned(),
            channel,
            used: Instant::now(),
            queue,
            queued_bytes,
            _carrier: spawner.0.spawn(carrier.run()),
        }
    }

    /// Queues Raft `messages` for the member `to`, in batches that each fit into one gRPC message.
    /// Returns `false` if the queue was full and some were dropped.
    ///
    /// Each batch also carries `clocks`. Despite its name, that holds facts about this node's
    /// health and state as well as its times.
    pub(super) fn push(&self, to: MemberId, messages: Vec<Vec<u8>>, clocks: ClockReadings) -> bool {
        let mut all_queued = true;
        let new_batch = || RaftBatch {
            messages: Vec::new(),
            to_member: to.0,
            wall_ms: clocks.wall_ms,
            // Identifies this run of the daemon.
            boot: clocks.boot,
            // Whether this node is about to leave.
            departs: clocks.is_departing,
            // The cluster's common time if this node is the leader, and otherwise 0.
            cluster_ms: clocks.cluster_ms,
            // How long its slowest disk write of the last minute took.
            disk_slowest_ms: clocks.disk_slowest_ms,
            // Only earlier releases set this field.
            disk_free: None,
            // A summary of this node's replicated state, which the leader compares with its own.
            state: clocks.state.as_ref().map(codec::encode).unwrap_or_default(),
        };
        let mut batch = new_batch();
        for message in messages {
            if !batch.messages.is_empty() && bytes(&batch) + message.len() > RAFT_MESSAGE_BYTES_MAX
            {
                let full = std::mem::replace(&mut batch, new_batch());
                all_queued &= self.push_batch(full);
            }
            batch.messages.push(message);
        }
        if !batch.messages.is_empty() {
            all_queued &= self.push_batch(batch);
        }
        all_queued
    }

    /// Queues `batch`, or returns `false` if that would exceed the queue's limit in bytes or
    /// batches.
    fn push_batch(&self, batch: RaftBatch) -> bool {
        let size = bytes(&batch);
        if self.queued_bytes.load(Ordering::Relaxed) + size > QUEUE_BYTES {
            return false;
        }
        // Increase the counter before queueing the batch, because `Carrier` may take the batch and
        // decrease the counter immediately.
        self.queued_bytes.fetch_add(size, Ordering::Relaxed);
        let is_queued = self.queue.try_send(batch).is_ok();
        if !is_queued {
            self.queued_bytes.fetch_sub(size, Ordering::Relaxed);
        }
        is_queued
    }
}

/// Sends the queued batches over the stream.
struct Carrier {
    node: NodeId,
    replica: ReplicaHandle,
    channel: Channel,
    waiting: Receiver<RaftBatch>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Carrier {
    /// Sends the queued Raft messages to the peer, opening a stream whenever there is one to send.
    /// When the stream breaks, reports the peer as unreachable, and pauses with exponential
    /// backoff. Messages that were queued meanwhile are dropped, which is safe because Raft repeats
    /// them.
    async fn run(self) {
        let mut pause = PAUSE_MIN;
        let mut last_reason = String::new();
        while let Ok(first) = self.waiting.recv().await {
            self.queued_bytes.fetch_sub(bytes(&first), Ordering::Relaxed);
            let started = Instant::now();
            let result = self.channel.peer_client().raft(self.stream(first)).await;
            let reason = result.err().map_or_else(
                || "the node closed the stream".to_owned(),
                |status| status.message().to_owned(),
            );
            if started.elapsed() > HEALTHY {
                pause = PAUSE_MIN;
            }
            if started.elapsed() > LOG_AGAIN {
                last_reason.clear();
            }
            if reason != last_reason {
                log::info!("lost the connection to node {}: {reason}", self.node);
                last_reason = reason;
            }
            self.forget_queued();
            self.replica.report(Input::Unreachable { node: self.node });
            async_io::Timer::after(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            self.forget_queued();
        }
    }

    fn stream(&self, first: RaftBatch) -> impl Stream<Item = RaftBatch> + Send + 'static {
        let queued_bytes = self.queued_bytes.clone();
        let rest = self.waiting.clone().inspect(move |batch| {
            queued_bytes.fetch_sub(bytes(batch), Ordering::Relaxed);
        });
        Box::pin(stream::once(first).chain(rest))
    }

    fn forget_queued(&self) {
        while let Ok(batch) = self.waiting.try_recv() {
            self.queued_bytes.fetch_sub(bytes(&batch), Ordering::Relaxed);
        }
    }
}

fn bytes(batch: &RaftBatch) -> usize {
    batch.messages.iter().map(Vec::len).sum()
}
