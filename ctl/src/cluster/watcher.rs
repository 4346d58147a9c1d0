//! Subscribes to the answer of a query. A node sends the answer again after each change. If the
//! node fails, the watcher asks the next node.

use crate::cluster::client::{CallError, Client, ConnectionHint, mismatched};
use crate::terminal::out::Out;
use proto::v1::{self, read_reply, read_request};
use std::time::{Duration, Instant};
use tonic::Streaming;

/// The pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub struct Watcher {
    stale: bool,
    query: read_request::Query,
    stream: Option<Streaming<v1::ReadReply>>,
    /// Whether an answer has arrived. After the first answer, the watcher retries without a time
    /// limit.
    answered: bool,
    /// The first time after the last answer that a stream ended or failed.
    failing_since: Option<Instant>,
    /// Why no node answers, as last printed. Kept so that the same reason is not printed twice in a
    /// row.
    told: String,
}

impl Watcher {
    /// If `stale` is true, the node answers from its own copy of the state, which may be out of
    /// date.
    pub fn new(stale: bool, query: read_request::Query) -> Watcher {
        Watcher {
            stale,
            query,
            stream: None,
            answered: false,
            failing_since: None,
            told: String::new(),
        }
    }

    /// Use this if the caller already has the first answer from an ordinary read. The watcher then
    /// retries without a time limit.
    pub fn after_first_answer(mut self) -> Watcher {
        self.answered = true;
        self
    }

    /// Replaces the query.
    pub fn ask(&mut self, query: read_request::Query) {
        (self.query, self.stream) = (query, None);
    }

    /// Waits for the next answer. After the watcher switches to another node, it may return the
    /// previous answer again. Dropping the future loses no answer. Once the first answer has
    /// arrived, this function no longer gives up when no node answers: it prints the reason to
    /// stderr and keeps trying.
    ///
    /// # Errors
    /// The request was refused, or no node has answered within the client's time limit.
    pub async fn next(
        &mut self,
        client: &mut Client,
        out: Out,
    ) -> Result<read_reply::Result, CallError> {
        loop {
            match self.try_next(client).await {
                Err(CallError::Unanswered { tried, .. }) if self.answered => {
                    let reason =
                        tried.into_iter().next().map_or_else(String::new, |(address, reason)| {
                            format!(" ({address}: {reason})")
                        });
                    if self.told != reason {
                        out.say(format!("no node of the cluster answers{reason}; trying again"));
                        self.told = reason;
                    }
                }
                Ok(result) => {
                    self.answered = true;
                    self.told.clear();
                    return Ok(result);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the next answer from the stream. Whenever the stream ends or fails, opens a new one
    /// on the next node. Gives up if no stream can be opened, or if streams keep failing for longer
    /// than the client's time limit.
    async fn try_next(&mut self, client: &mut Client) -> Result<read_reply::Result, CallError> {
        loop {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                empty_slot => {
                    empty_slot.insert(client.watch(self.stale, self.query.clone()).await?)
                }
            };
            let stream_error = match stream.message().await {
                Ok(Some(reply)) => {
                    self.failing_since = None;
                    return reply.result.ok_or_else(mismatched);
                }
                Ok(None) => None,
                Err(status) => Some(status),
            };
            // The stream has ended or failed: ask the next node.
            self.stream = None;
            // The client lists the address in use first.
            let address = client.addresses().into_iter().next().unwrap_or_default();
            client.try_next_address();
            let since = *self.failing_since.get_or_insert_with(Instant::now);
            if let Some(status) = stream_error
                && since.elapsed() > client.time_limits().if_reachable
            {
                self.failing_since = None;
                return Err(client.unanswered(
                    vec![(address, status.message().to_owned())],
                    ConnectionHint::of(&status),
                ));
            }
            async_io::Timer::after(RETRY_PAUSE).await;
        }
    }
}
