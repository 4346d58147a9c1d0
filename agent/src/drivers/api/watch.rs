//! Serves `Watch` streams. After each change of the cluster's state, the stream repeats the
//! client's read request, and sends the result if it differs from the previous result.

use super::Api;
use async_channel::Receiver;
use futures_lite::{FutureExt, Stream, stream};
use proto::{
    v1::{self, forward_reply::Reply, forward_request::Request as Wire},
    wire::refusal::wrong_reply,
};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Request, Status};

/// After a read, the stream pauses this many times as long as the read took, within these bounds.
/// Changes during the pause are combined into one message. So a small cluster reports a change at
/// once, and a large one sends fewer of its long messages.
const GAP_PER_READ: u32 = 20;
const GAP_MIN: Duration = Duration::from_millis(10);
const GAP_MAX: Duration = Duration::from_millis(100);
/// The read is repeated after this time even if no change was signalled. There are two reasons.
/// Some results, such as the current leader or a missing member, can change while the replicated
/// state stays the same. And a node without a copy of the state gets no signals at all.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct Watcher {
    api: Arc<Api>,
    caller: Request<()>,
    request: v1::ReadRequest,
    changes: Receiver<()>,
    last: Option<v1::ReadReply>,
    /// The pause before the next read.
    gap: Duration,
    failed: bool,
}

/// Completes the error message "only administrators and managers may …".
pub(super) const WHAT: &str = "watch the cluster's state";

/// Returns a stream with the result of `request`: once at the start, and then whenever it changes.
/// `changes` signals changes of the cluster's state. The stream ends with the first error. The
/// caller is authorized again before each answer, because the caller may have been removed from the
/// cluster in the meantime.
pub(super) fn stream(
    api: Arc<Api>,
    caller: Request<()>,
    request: v1::ReadRequest,
    changes: Receiver<()>,
) -> impl Stream<Item = Result<v1::ReadReply, Status>> + Send {
    let watcher =
        Watcher { api, caller, request, changes, last: None, gap: GAP_MAX, failed: false };
    stream::unfold(watcher, |mut watcher| async move {
        if watcher.failed {
            return None;
        }
        let next = watcher.next().await;
        watcher.failed = next.is_err();
        Some((next, watcher))
    })
}

impl Watcher {
    /// Returns the next result of the watched query: at once on the first call, and later when it
    /// differs from the previous result. Checks the caller's rights before every read, because they
    /// may have been revoked.
    async fn next(&mut self) -> Result<v1::ReadReply, Status> {
        loop {
            if self.last.is_some() {
                self.wait().await;
            }
            let principal = self.api.authorizer.any_user_or_manager(&self.caller, WHAT)?;
            let began = Instant::now();
            let reply = match self
                .api
                .route_to_leader(principal, Wire::Read(self.request.clone()))
                .await?
            {
                Reply::Read(reply) => reply,
                _ => return Err(wrong_reply()),
            };
            self.gap = (began.elapsed() * GAP_PER_READ).clamp(GAP_MIN, GAP_MAX);
            // A status can be large, so an outdated one is freed before the new one is copied.
            self.last.take_if(|last| last.result != reply.result);
            if self.last.is_none() {
                self.last = Some(reply.clone());
                return Ok(reply);
            }
        }
    }

    /// Waits for `gap`, and then until the state changes or `CHECK_INTERVAL` has passed.
    async fn wait(&self) {
        async_io::Timer::after(self.gap).await;
        let changed = async {
            let _ = self.changes.recv().await;
        };
        let timeout = async {
            async_io::Timer::after(CHECK_INTERVAL).await;
        };
        changed.or(timeout).await;
    }
}
