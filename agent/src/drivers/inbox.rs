//! The queues through which all outside events reach the *replica*, each as an `Input`. The replica
//! is this node's cluster logic, a state machine without I/O. The daemon's main loop takes the
//! inputs from the queues, and passes them to the replica.

use async_channel::{Receiver, Sender, TrySendError};
use disco_model::{
    base::{digest::Digest, ids::RequestTicket, limits},
    io::Input,
    projects::{
        project::ProjectName,
        secret::{SecretValue, TaskSecrets},
    },
    query::{Answer, ImageSources, Principal, Request},
    services::task::TaskNumber,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

/// Length of the `peers` queue. Each input holds at most one gRPC message.
const PEERS_LANE: usize = 8;
/// Length of the `requests` queue.
const REQUESTS_LANE: usize = 128;

/// Creates the handle and the inbox that receives its inputs.
pub fn open() -> (ReplicaHandle, Inbox) {
    let (results, results_out) = async_channel::unbounded();
    let (peers, peers_out) = async_channel::bounded(PEERS_LANE);
    let (requests, requests_out) = async_channel::bounded(REQUESTS_LANE);
    let handle =
        ReplicaHandle(Arc::new(InboxState { results, peers, requests, waiting: Mutex::default() }));
    (handle, Inbox { results: results_out, peers: peers_out, requests: requests_out })
}

/// The receiving end, read by the main loop. There are three queues, because overload is handled
/// differently for each kind of input:
///
/// - `results`: reports from this node's drivers, mostly results of the I/O actions (effects) that
///   the replica has ordered. An effect has at most one result, so the queue needs no bound. The
///   queue must never drop a report, because the replica might then wait for that report for ever.
/// - `peers`: messages from other nodes, mostly Raft's. The queue is short. When it is full, the
///   incoming stream waits, and so does its sender.
/// - `requests`: requests from users and nodes. When the queue is full, the caller gets `Busy` at
///   once. Only a node's status report waits for space instead.
pub struct Inbox {
    pub results: Receiver<Input>,
    pub peers: Receiver<Input>,
    pub requests: Receiver<Input>,
}

impl Inbox {
    /// The next input; results of effects come first. `None` once all handles are dropped.
    pub async fn next(&self) -> Option<Input> {
        let results = self.results.recv();
        let peers = self.peers.recv();
        let requests = self.requests.recv();
        futures_lite::future::or(results, futures_lite::future::or(peers, requests)).await.ok()
    }

    /// The next input, if one is waiting.
    pub fn try_next(&self) -> Option<Input> {
        self.results
            .try_recv()
            .or_else(|_| self.peers.try_recv())
            .or_else(|_| self.requests.try_recv())
            .ok()
    }
}

/// A handle to send requests to the replica. Clones share it.
#[derive(Clone)]
pub struct ReplicaHandle(Arc<InboxState>);

struct InboxState {
    results: Sender<Input>,
    peers: Sender<Input>,
    requests: Sender<Input>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    last: u64,
    replies: BTreeMap<RequestTicket, Sender<Answer>>,
}

impl ReplicaHandle {
    /// Sends a request and waits for its answer. Dropping the future cancels the request. The
    /// answer is `Busy` when the queue is full, and `Unavailable` when the node is stopping.
    pub async fn ask(&self, principal: Principal, request: Request) -> Answer {
        self.put(|ticket| Input::Request { ticket, principal, request }).await
    }

    /// Returns the secrets for a task on this node.
    ///
    /// # Errors
    /// The replica cannot answer now.
    #[expect(clippy::result_large_err, reason = "it passes on the answer of `ask`")]
    pub(crate) async fn task_secrets(&self, task: TaskNumber) -> Result<TaskSecrets, Answer> {
        match self.ask(Principal::Admin, Request::TaskSecrets(task)).await {
            Answer::TaskSecrets(secrets) => Ok(secrets),
            other => Err(other),
        }
    }

    /// Returns the login that a project uses for a registry (`Image::registry`), if the project has
    /// one. Call this only on a manager. See `SecretValue::as_login`.
    ///
    /// # Errors
    /// The replica cannot answer now.
    #[expect(clippy::result_large_err, reason = "it passes on the answer of `ask`")]
    pub(crate) async fn registry_login(
        &self,
        project: &ProjectName,
        host: &str,
    ) -> Result<Option<SecretValue>, Answer> {
        let request = Request::RegistryLogin { project: project.clone(), host: host.to_owned() };
        match self.ask(Principal::Admin, request).await {
            Answer::RegistryLogin(login) => Ok(login),
            other => Err(other),
        }
    }

    /// Returns the nodes from which this node can get an image.
    ///
    /// # Errors
    /// The replica cannot answer now.
    #[expect(clippy::result_large_err, reason = "it passes on the answer of `ask`")]
    pub(crate) async fn image_sources(&self, image: Digest) -> Result<ImageSources, Answer> {
        match self.ask(Principal::Admin, Request::ImageSources(image)).await {
            Answer::ImageSources(sources) => Ok(sources),
            other => Err(other),
        }
    }

    /// Returns the processor architectures of the devices. The list is empty on a worker, and if
    /// the replica cannot answer now.
    pub(crate) async fn device_architectures(&self) -> Vec<String> {
        match self.ask(Principal::Admin, Request::DeviceArchitectures).await {
            Answer::DeviceArchitectures(architectures) => architectures,
            _ => Vec::new(),
        }
    }

    /// Sends an input to the replica (this node's cluster logic), and waits for its answer. `input`
    /// builds it from the ticket that identifies the request. The answer is `Busy` if too many
    /// requests are waiting, and `Unavailable` if the node is stopping.
    pub async fn put(&self, input: impl FnOnce(RequestTicket) -> Input) -> Answer {
        let Some((pending, reply)) = self.ticket() else { return Answer::Busy };
        let sent = match self.0.requests.try_send(input(pending.ticket)) {
            // Let a node's status report wait for space in the queue: a large cluster has more
            // nodes than the queue has slots. The limit on tickets bounds how many wait.
            Err(TrySendError::Full(
                report @ Input::Request { request: Request::Report(_), .. },
            )) => Box::pin(self.0.requests.send(report)).await.map_err(|_| stopping()),
            sent => sent.map_err(|error| if error.is_full() { Answer::Busy } else { stopping() }),
        };
        match sent {
            Ok(()) => reply.recv().await.unwrap_or_else(|_| stopping()),
            Err(answer) => {
                // The replica never got the request, so stop expecting its reply.
                self.waiting().replies.remove(&pending.ticket);
                answer
            }
        }
    }

    /// Queues a peer's message. Waits while the queue is full. `false`: the node is stopping.
    pub(crate) async fn send_peer_message(&self, input: Input) -> bool {
        self.0.peers.send(input).await.is_ok()
    }

    /// Passes an event to the replica, usually the result of an I/O action (effect) that it has
    /// ordered. This never fails and never waits.
    pub fn report(&self, input: Input) {
        // A closed queue means that the main loop has ended: the result is no longer needed.
        let _ = self.0.results.try_send(input);
    }

    /// Sends the answer to the caller. Does nothing if the caller has stopped waiting.
    pub fn answer(&self, ticket: RequestTicket, answer: Answer) {
        let reply = self.waiting().replies.remove(&ticket);
        if let Some(reply) = reply {
            let _ = reply.try_send(answer);
        }
    }

    /// Registers a new request, and returns its ticket with the channel for its answer. Returns
    /// `None` if too many requests are pending.
    fn ticket(&self) -> Option<(PendingRequest<'_>, Receiver<Answer>)> {
        let mut waiting = self.waiting();
        if waiting.replies.len() >= limits::REQUESTS_PENDING_MAX + limits::READS_PENDING_MAX {
            return None;
        }
        waiting.last += 1;
        let ticket = RequestTicket(waiting.last);
        let (reply, answer) = async_channel::bounded(1);
        waiting.replies.insert(ticket, reply);
        Some((PendingRequest { handle: self, ticket }, answer))
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.0.waiting.lock().expect("no code that holds this lock can panic")
    }
}

fn stopping() -> Answer {
    Answer::Unavailable { reason: "this node is stopping".into() }
}

/// Cancels the request in the replica if the caller stops waiting before the answer arrives.
struct PendingRequest<'a> {
    handle: &'a ReplicaHandle,
    ticket: RequestTicket,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        let unanswered = self.handle.waiting().replies.remove(&self.ticket).is_some();
        if unanswered {
            self.handle.report(Input::Cancelled { ticket: self.ticket });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::query::Query;
    use futures_lite::future::{block_on, poll_once, zip};

    fn read() -> Request {
        Request::Read { stale: true, query: Query::Status }
    }

    #[test]
    fn an_answer_reaches_its_caller() {
        let (handle, inbox) = open();
        block_on(async {
            let replica = async {
                let Some(Input::Request { ticket, .. }) = inbox.next().await else {
                    panic!("expected a request")
                };
                handle.answer(ticket, Answer::Busy);
            };
            let (answer, ()) = zip(handle.ask(Principal::Admin, read()), replica).await;
            assert_eq!(answer, Answer::Busy);
        });
        assert!(inbox.try_next().is_none(), "an answered request should not be cancelled");
    }

    #[test]
    fn a_request_is_cancelled_when_the_caller_stops_waiting() {
        let (handle, inbox) = open();
        block_on(async {
            assert!(poll_once(handle.ask(Principal::Admin, read())).await.is_none());
        });
        let cancelled = inbox.try_next().expect("a cancellation should have arrived");
        assert!(matches!(cancelled, Input::Cancelled { ticket: RequestTicket(1) }));
    }

    #[test]
    fn a_full_queue_refuses_requests_but_accepts_every_result() {
        let (handle, inbox) = open();
        block_on(async {
            let mut waiting = Vec::new();
            for _ in 0..REQUESTS_LANE {
                let mut ask = Box::pin(handle.ask(Principal::Admin, read()));
                assert!(poll_once(&mut ask).await.is_none());
                waiting.push(ask);
            }
            assert_eq!(handle.ask(Principal::Admin, read()).await, Answer::Busy);
            for number in 0..1000 {
                handle.report(Input::Persisted { number });
            }
            assert!(
                matches!(inbox.try_next(), Some(Input::Persisted { number: 0 })),
                "reports should come before requests"
            );
            drop(inbox);
            assert!(matches!(
                handle.ask(Principal::Admin, read()).await,
                Answer::Unavailable { .. }
            ));
        });
    }
}
