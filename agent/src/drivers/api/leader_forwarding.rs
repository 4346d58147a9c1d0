//! Answers a request if this node is the leader, and otherwise forwards it to the leader.
//!
//! A manager that is not the leader forwards the request unchanged, together with the original
//! caller's identity. The leader either answers the request or replies that it is no longer the
//! leader. If it is no longer the leader or cannot be reached, we keep looking for the leader until
//! the request times out. An expression or a hook that may have reached the leader is never sent
//! again.

use super::Api;
use crate::drivers::file_access;
use disco_model::{
    base::{
        codec,
        ids::NodeId,
        limits::{
            REQUEST_TIMEOUT_MS, SCRIPT_CONFIGURE_MS_MAX, SCRIPT_HOOK_MS_MAX, SCRIPT_INIT_MS_MAX,
        },
    },
    cluster::admin::PublicKey,
    projects::plan_line::PlannedChange,
    query::{Answer, Principal, Request, UserChange},
};
use futures_lite::FutureExt;
use proto::{
    TransportError,
    v1::{self, forward_reply::Reply, forward_request::Request as Wire},
    wire::{
        admins, from_proto, projects,
        refusal::{self, RefusalCode},
        to_proto,
    },
};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// Time between two attempts to find the new leader.
const PAUSE: Duration = Duration::from_millis(100);
/// The replica (this node's cluster logic) has its own time limit for each request. We wait this
/// much longer for the replica's answer.
const GRACE: Duration = Duration::from_secs(2);
/// How long a request in the middle of a stream is repeated while no leader can answer it.
const ELECTION_WAIT: Duration = Duration::from_millis(REQUEST_TIMEOUT_MS);

impl Api {
    /// Answers `request` with the rights of `principal`. Forwards it to the leader if this node
    /// cannot answer it.
    ///
    /// # Errors
    /// The request was refused. The status is `UNAVAILABLE` if no leader could be reached in time.
    pub(crate) async fn route_to_leader(
        &self,
        principal: Principal,
        request: Wire,
    ) -> Result<Reply, Status> {
        self.route_to_leader_with_sender(principal, None, request).await
    }

    /// Has the leader answer `request` on behalf of `principal`, forwarding it if this node is not
    /// the leader. Retries for up to `REQUEST_TIMEOUT_MS` while another node leads or the leader is
    /// unreachable. The leader's own `unavailable` is returned at once.
    ///
    /// `sender` is the key of the person who asked for a write, so that its events can name them.
    pub(crate) async fn route_to_leader_with_sender(
        &self,
        principal: Principal,
        sender: Option<&[u8]>,
        request: Wire,
    ) -> Result<Reply, Status> {
        let deadline = Instant::now() + Duration::from_millis(REQUEST_TIMEOUT_MS);
        loop {
            let retryable_error = match self.try_once(&principal, sender, &request).await {
                Err(status) if may_have_had_effects(&request, &status) => {
                    return Err(refusal::refuse(
                        "unavailable",
                        format!(
                            "the leader's answer is lost, so the outcome is unknown; check what \
                             was done before you repeat it: {}",
                            status.message()
                        ),
                    ));
                }
                Err(status) if may_succeed_at_another_node(&status) => status,
                result => return result,
            };
            if Instant::now() + PAUSE >= deadline {
                return Err(refusal::refuse(
                    "unavailable",
                    format!(
                        "no leader accepted the request in time: {}",
                        retryable_error.message()
                    ),
                ));
            }
            async_io::Timer::after(PAUSE).await;
        }
    }

    /// Returns the state of the cluster as the leader knows it. It outlasts an election, because
    /// most callers serve a stream; see [`through_election`].
    ///
    /// # Errors
    /// As [`Api::route_to_leader`].
    pub(crate) async fn leaders_status(&self, principal: Principal) -> Result<v1::Status, Status> {
        let query = v1::read_request::Query::Status(v1::StatusQuery {});
        let read = Wire::Read(v1::ReadRequest { stale: false, query: Some(query) });
        let attempt = || self.route_to_leader(principal.clone(), read.clone());
        match through_election(ELECTION_WAIT, attempt).await? {
            Reply::Read(v1::ReadReply {
                result: Some(v1::read_reply::Result::Status(status)),
                ..
            }) => Ok(status),
            _ => Err(refusal::wrong_reply()),
        }
    }

    /// Has the leader apply `op` in the middle of a push, a build or an import, and returns the
    /// index of its log entry. `sender` is the user's public key, for the event log.
    pub(super) async fn write_in_stream(
        &self,
        principal: &Principal,
        sender: Option<&[u8]>,
        op: v1::write_request::Op,
    ) -> Result<u64, Status> {
        // Each attempt has the same id, by which the state recognises a repeated write.
        let client = u64::from_be_bytes(disco_pki::random_bytes());
        let write = Wire::Write(v1::WriteRequest { client, sequence: 1, op: Some(op) });
        let attempt = || self.route_to_leader_with_sender(principal.clone(), sender, write.clone());
        match through_election(ELECTION_WAIT, attempt).await? {
            Reply::Write(reply) => Ok(reply.index),
            _ => Err(refusal::wrong_reply()),
        }
    }

    /// Makes one attempt to answer `request`: asks this node's replica (the cluster logic), and
    /// forwards the request if the replica names another node as the leader. `sender` is the public
    /// key of the person who asked, for the event log.
    async fn try_once(
        &self,
        principal: &Principal,
        sender: Option<&[u8]>,
        request: &Wire,
    ) -> Result<Reply, Status> {
        let answer = self.ask_replica(principal, sender, request).await?;
        let Answer::AskLeader { leader, address } = answer else { return self.reply(answer).await };
        // Never forward a request to this node itself, which has just declined to answer it.
        if leader == self.node {
            return Err(refusal::into_status(Answer::AskLeader { leader, address }));
        }

        // A worker may forward only the requests of tasks. Otherwise an attacker who controls one
        // worker could act as an administrator.
        let is_from_task = matches!(principal, Principal::Task(..));
        let may_forward = self.authorizer.is_manager(self.node) || is_from_task;
        if !may_forward {
            return Err(refusal::refuse(
                "not_a_manager",
                format!("this node is a worker; ask the leader, node {leader} at {address}"),
            ));
        }
        // The future is boxed because it is large. Otherwise each request would allocate space for
        // it, including those that are never forwarded.
        Box::pin(self.forward_to(leader, &address, principal, sender, request)).await
    }

    /// Answers a request that another node has forwarded, with the rights of the original caller,
    /// `principal`. Never forwards it again. `sender` is that caller's public key, for the event
    /// log.
    ///
    /// # Errors
    /// The request was refused. The error code is `elsewhere` if another node is the leader.
    pub(crate) async fn settle_here(
        &self,
        principal: &Principal,
        sender: Option<&[u8]>,
        request: &Wire,
    ) -> Result<Reply, Status> {
        let answer = self.ask_replica(principal, sender, request).await?;
        self.reply(answer).await
    }

    /// Decodes `request`, and passes it to this node's replica (the cluster logic) with a time
    /// limit. Never forwards it: if only the leader can answer, the result is `Answer::AskLeader`.
    /// `sender` is the key of the person who asked, for the event log.
    async fn ask_replica(
        &self,
        principal: &Principal,
        sender: Option<&[u8]>,
        request: &Wire,
    ) -> Result<Answer, Status> {
        let timeout_ms = match request {
            // Planning runs a script, and other scripts may be queued ahead of it.
            Wire::Plan(_) => 2 * (SCRIPT_INIT_MS_MAX + SCRIPT_CONFIGURE_MS_MAX),
            Wire::Eval(_) => SCRIPT_HOOK_MS_MAX,
            _ => REQUEST_TIMEOUT_MS,
        };

        let sender = sender.map(|key| PublicKey(key.to_vec()));
        // Convert the protobuf request (`Wire`) into the replica's own request type.
        let request = match request.clone() {
            Wire::Write(write) => {
                // The decoder calls this only for an operation that needs newly generated keys.
                let generate_keys = || self.trust.new_keys().map_err(super::signing_error);
                let (id, op) = from_proto::write(write, generate_keys)?;
                Request::Write { id, op, sender }
            }
            Wire::Read(read) => {
                Request::Read { stale: read.stale, query: from_proto::query(read)? }
            }
            Wire::Plan(plan) => projects::plan(plan)?,
            // `Eval` carries three requests: list the script's hooks, run one hook, or evaluate an
            // expression. `subject` is the node or service that the hook's event is about.
            Wire::Eval(eval) if eval.lists_hooks => Request::Hooks(projects::named(&eval.project)?),
            Wire::Eval(eval) if !eval.run_hook.is_empty() => Request::RunHook {
                project: projects::named(&eval.project)?,
                name: eval.run_hook,
                subject: eval.subject,
            },
            Wire::Eval(eval) => Request::Eval {
                project: projects::named(&eval.project)?,
                expression: eval.expression,
            },
            // Register a new administrator's key.
            Wire::AdminIssue(issue) => admins::question(issue, sender)?,
            Wire::Readmit(request) => super::services::fleet::question(request)?,
            // A new node wants to join. Verify and decode its request.
            Wire::Join(forwarded) => self.forwarded_join(forwarded)?,
        };

        let answer = async { Ok(self.replica.ask(principal.clone(), request).await) };
        let timeout = Duration::from_millis(timeout_ms) + GRACE;
        let timeout = async move {
            proto::request_timeout(timeout).await;
            Err(refusal::refuse(
                "unavailable",
                "this node did not answer in time; the outcome is unknown",
            ))
        };
        answer.or(timeout).await
    }

    /// Forwards the protobuf `request` to `leader`, and returns the leader's reply. The leader also
    /// learns who the original caller is: `principal` has the caller's role, and `sender` the
    /// caller's public key.
    async fn forward_to(
        &self,
        leader: NodeId,
        address: &str,
        principal: &Principal,
        sender: Option<&[u8]>,
        request: &Wire,
    ) -> Result<Reply, Status> {
        let forward = v1::ForwardRequest {
            principal: to_proto::principal(principal),
            sender: sender.map(<[u8]>::to_vec),
            request: Some(request.clone()),
        };
        let answer = self.peers.forward(leader, address, forward);
        // A hung or partitioned leader never answers, and TCP reports no error. So stop waiting
        // when another node becomes the leader. The request is then sent again, so do this only if
        // a repetition is harmless.
        let reply = if may_be_repeated(request) {
            answer.or(self.until_another_leads(leader)).await
        } else {
            answer.await
        };
        // The leader may reject this node itself, for example because it was removed. That is not
        // the caller's fault, so `blame_this_node` makes the error say to ask another node.
        reply
            .map_err(blame_this_node)?
            .reply
            .ok_or_else(|| refusal::refuse("internal", "the leader sent an empty answer"))
    }

    /// Waits until a node other than `old_leader` is the leader, and then returns an error that
    /// makes the request be retried. Never returns `Ok`.
    async fn until_another_leads(&self, old_leader: NodeId) -> Result<v1::ForwardReply, Status> {
        loop {
            async_io::Timer::after(PAUSE).await;
            if self.authorizer.leader().is_some_and(|(leader, _)| leader != old_leader) {
                return Err(refusal::refuse(
                    "elsewhere",
                    format!(
                        "node {old_leader} did not answer before another node became the leader"
                    ),
                ));
            }
        }
    }

    /// Converts an answer of this node's decision logic to its protobuf reply, or to an error if it
    /// is a refusal. That logic does no I/O, so two answers are completed here: a deployment
    /// preview (`Planned`), and the admission of a new node, whose certificate must be signed.
    async fn reply(&self, answer: Answer) -> Result<Reply, Status> {
        match answer {
            Answer::Written { index, result } => {
                Ok(Reply::Write(to_proto::write_reply(index, result)))
            }
            Answer::Read { index, view } => Ok(Reply::Read(to_proto::read_reply(index, view))),
            Answer::Planned(mut plan) => {
                // `plan.users` lists the services that would run as another Unix user. Check on
                // disk which files each would lose access to, and add that to the preview.
                for user_change in std::mem::take(&mut plan.users) {
                    plan.changes.push(describe_with_unreadable_files(user_change).await);
                }
                Ok(Reply::Plan(to_proto::plan_reply(*plan)))
            }
            Answer::Evaluated { value, error, output } => {
                Ok(Reply::Eval(v1::EvalReply { value, error, output, hooks: None }))
            }
            Answer::Hooks(hooks) => {
                let hooks = Some(codec::encode(&hooks));
                Ok(Reply::Eval(v1::EvalReply { hooks, ..Default::default() }))
            }
            Answer::Joined(admission) => Ok(Reply::Join(self.certify(admission)?)),
            other => Err(refusal::into_status(other)),
        }
    }
}

/// Repeats `attempt` for up to `wait` while its answer is `unavailable`, as it is when the leader
/// steps down. A client does that with its own requests, but it cannot send a stream again.
async fn through_election<T, F: Future<Output = Result<T, Status>>>(
    wait: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Status> {
    let deadline = Instant::now() + wait;
    loop {
        match attempt().await {
            Err(status) if RefusalCode::Unavailable.is_in(&status) && Instant::now() < deadline => {
                async_io::Timer::after(PAUSE).await;
            }
            result => return result,
        }
    }
}

/// Describes a planned change of a service's Unix user, and lists the files to which the service
/// would lose access. Only the files on this node are checked, because other nodes usually have the
/// same files.
async fn describe_with_unreadable_files(change: UserChange) -> PlannedChange {
    let UserChange { service, detail, paths } = change;
    let lost = file_access::lost(paths).await;
    PlannedChange::UserChanges {
        service,
        when: detail,
        cannot: Some(lost).filter(|lost| !lost.is_empty()),
    }
}

/// Whether the leader has changed or could not be reached.
fn may_succeed_at_another_node(status: &Status) -> bool {
    refusal::code_of(status) == "elsewhere" || is_unanswered(status)
}

fn is_unanswered(status: &Status) -> bool {
    status.code() == Code::Unavailable && refusal::code_of(status).is_empty()
}

/// Whether `request` runs an expression or a hook, and may have reached the leader although its
/// call has failed with `status`. All other requests can safely run twice: the state recognises a
/// repeated write by its id.
fn may_have_had_effects(request: &Wire, status: &Status) -> bool {
    let runs_code = matches!(request, Wire::Eval(eval) if !eval.lists_hooks);
    let is_unsent = TransportError::of(status).is_some_and(|error| error.is_unsent);
    runs_code && is_unanswered(status) && !is_unsent
}

/// Whether it is safe to send the request to a new leader while the previous leader might still
/// carry it out. Reads and joins are safe to repeat, and the state recognises repeated writes.
fn may_be_repeated(request: &Wire) -> bool {
    match request {
        Wire::Read(_) | Wire::Join(_) | Wire::Readmit(_) | Wire::Write(_) | Wire::AdminIssue(_) => {
            true
        }
        Wire::Plan(_) | Wire::Eval(_) => false,
    }
}

/// Rewrites the error if the leader has rejected this node rather than the request. That happens if
/// this node was removed, is unknown or is no longer a manager. The original caller is not at
/// fault, so the new error tells the caller to ask another node.
fn blame_this_node(status: Status) -> Status {
    if refusal::is_of_forwarding_node(&status)
        || matches!(refusal::code_of(&status), "removed" | "unauthenticated")
    {
        return refusal::refuse(
            "not_a_manager",
            format!("this node may not forward requests any more: {}", status.message()),
        );
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_or_demoted_node_tells_the_caller_to_ask_another_node() {
        let refused =
            blame_this_node(refusal::refuse("removed", "node 7 was removed from the cluster"));
        assert_eq!(
            (refusal::code_of(&refused), refused.code()),
            ("not_a_manager", Code::Unavailable)
        );
        assert!(refused.message().ends_with("node 7 was removed from the cluster"));
        assert_eq!(
            refusal::code_of(&blame_this_node(refusal::refuse("not_found", "no such key"))),
            "not_found"
        );
        let demoted = refusal::of_forwarding_node(refusal::refuse(
            "denied",
            "node 7 is a worker; only managers may forward requests",
        ));
        assert_eq!(refusal::code_of(&blame_this_node(demoted)), "not_a_manager");
        let denied = refusal::refuse("denied", "services are declared in cluster.js");
        assert_eq!(
            refusal::code_of(&blame_this_node(denied)),
            "denied",
            "the request itself caused this refusal"
        );
    }

    #[test]
    fn a_request_in_a_stream_outlasts_an_election_but_not_a_refusal_or_its_time() {
        let outcome = |wait_s, codes: &[&'static str]| {
            let mut codes = codes.iter();
            let attempt = || {
                let answer = codes.next().map_or(Ok(()), |code| Err(refusal::refuse(code, "")));
                std::future::ready(answer)
            };
            let repeated = through_election(Duration::from_secs(wait_s), attempt);
            smol::block_on(repeated).map_err(|status| refusal::code_of(&status).to_owned())
        };
        assert_eq!(outcome(600, &["unavailable", "unavailable"]), Ok(()));
        assert_eq!(outcome(600, &["unavailable", "denied"]), Err("denied".into()));
        assert_eq!(outcome(0, &["unavailable"]), Err("unavailable".into()));
    }

    #[test]
    fn a_request_is_repeated_after_a_lost_answer_but_not_after_a_refusal() {
        assert!(may_succeed_at_another_node(&Status::unavailable("connection refused")));
        assert!(
            may_succeed_at_another_node(&refusal::refuse("elsewhere", "")),
            "the other node did not process the request"
        );
        assert!(
            !may_succeed_at_another_node(&refusal::refuse("unavailable", "no quorum")),
            "the replica has already waited"
        );
    }

    #[test]
    fn an_expression_or_a_hook_is_repeated_only_if_it_cannot_have_reached_the_leader() {
        let failed = |is_unsent| {
            TransportError { is_unsent, cause: "reset".to_owned().into() }
                .into_status(format_args!("the call failed"))
        };
        let eval = v1::EvalRequest::default;
        for (request, has_effects) in [
            (Wire::Eval(v1::EvalRequest { expression: "1".into(), ..eval() }), true),
            (Wire::Eval(v1::EvalRequest { run_hook: "nightly".into(), ..eval() }), true),
            (Wire::Eval(v1::EvalRequest { lists_hooks: true, ..eval() }), false),
            (Wire::Read(v1::ReadRequest::default()), false),
        ] {
            assert_eq!(may_have_had_effects(&request, &failed(false)), has_effects);
            assert!(!may_have_had_effects(&request, &failed(true)));
            assert!(!may_have_had_effects(&request, &refusal::refuse("elsewhere", "")));
        }
    }
}
