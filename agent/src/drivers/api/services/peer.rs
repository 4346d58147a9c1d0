//! The gRPC service through which nodes call each other.
//!
//! Any node of the cluster may send reports and renew its certificate. Only managers may send Raft
//! messages, snapshots, membership changes and forwarded requests, except that any node may forward
//! the requests of its own tasks.
//!
//! A device may call only the methods that use `Authorizer::node_or_device`.

use crate::drivers::api::{
    Api,
    activity::ActivityKind,
    images, machine, signing_error,
    tasks::{exec, history, logs, tunnel, usage},
    volumes,
};
use disco_model::{
    base::{
        codec,
        ids::{MemberId, NodeId},
        limits::{RAFT_MESSAGE_BYTES_MAX, SNAPSHOT_BYTES_MAX},
    },
    cluster::authority::TrustedCas,
    io::{ClockReadings, Input, Keyring},
    query::{Answer, Principal, Request as Ask},
    services::task::NodeOrders,
};
use futures_lite::{StreamExt, future::or};
use proto::{
    v1::{self, Done, peer_server::Peer},
    wire::{from_proto, refusal, to_proto, unchanged_replies},
};
use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Request, Response, Status, Streaming};

/// How often to recheck the sender's authorization while a stream is idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for the next piece of a snapshot. Only one snapshot is received at a time, so a slow
/// sender would block the others.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct PeerService(pub Arc<Api>);

#[tonic::async_trait]
impl Peer for PeerService {
    /// Receives a manager's stream of Raft messages, and passes each batch to the replica (this
    /// node's cluster logic).
    ///
    /// Only managers may call this. A new node does not know yet who they are, so it refuses all
    /// callers until the leader has answered its first status report, after about a second.
    async fn raft(
        &self,
        request: Request<Streaming<v1::RaftBatch>>,
    ) -> Result<Response<Done>, Status> {
        let from = self.0.authorizer.manager(&request, "send Raft messages")?;
        let (mut caller, mut stream) = split_caller(request);
        // `next` reads a batch, and rechecks the caller's rights now and then. `None` means no
        // timeout.
        while let Some(batch) =
            self.next(&mut stream, &mut caller, "send Raft messages", None).await?
        {
            if batch.messages.iter().any(|message| message.len() > RAFT_MESSAGE_BYTES_MAX) {
                return Err(refusal::refuse(
                    "limit",
                    format!("a Raft message may have at most {RAFT_MESSAGE_BYTES_MAX} bytes"),
                ));
            }
            let to = member(batch.to_member)?;
            let state = from_proto::records("state", &batch.state)?;
            // Despite its name, `ClockReadings` holds all the facts that accompany a batch. These
            // include an id of the sender's current run (`boot`), and a summary of its `state` for
            // comparison.
            let clocks = ClockReadings {
                wall_ms: batch.wall_ms,
                cluster_ms: batch.cluster_ms,
                disk_slowest_ms: batch.disk_slowest_ms,
                boot: batch.boot,
                is_departing: batch.departs,
                state,
            };
            self.send_peer_message(Input::Raft { from, to, messages: batch.messages, clocks })
                .await?;
        }
        Ok(Response::new(Done {}))
    }

    /// Receives a Raft snapshot from a manager, and passes it to the replica once it is complete.
    /// The first chunk announces the size. Only one snapshot is received at a time, because it is
    /// held in memory.
    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<Done>, Status> {
        let from = self.0.authorizer.manager(&request, "send a snapshot")?;
        let (mut caller, mut stream) = split_caller(request);

        let head =
            self.next(&mut stream, &mut caller, "send a snapshot", Some(PIECE_TIMEOUT)).await?;
        let head = head
            .ok_or_else(|| refusal::refuse("invalid", "the stream with the snapshot is empty"))?;
        let to = member(head.to_member)?;
        let total = usize::try_from(head.total).ok().filter(|total| *total <= SNAPSHOT_BYTES_MAX);
        let total = total.ok_or_else(|| {
            refusal::refuse(
                "limit",
                format!("a snapshot may have at most {SNAPSHOT_BYTES_MAX} bytes"),
            )
        })?;

        let _one_at_a_time =
            self.0.large_upload_lock.try_lock().ok_or_else(|| {
                refusal::refuse("busy", "this node is receiving another snapshot")
            })?;
        let mut data = Vec::with_capacity(total);
        while let Some(chunk) =
            self.next(&mut stream, &mut caller, "send a snapshot", Some(PIECE_TIMEOUT)).await?
        {
            if data.len() + chunk.data.len() > total {
                return Err(refusal::refuse(
                    "invalid",
                    format!("the snapshot is longer than the announced {total} bytes"),
                ));
            }
            data.extend_from_slice(&chunk.data);
        }
        if data.len() != total {
            return Err(refusal::refuse(
                "invalid",
                format!("the snapshot ended after {} of {total} bytes", data.len()),
            ));
        }

        self.send_peer_message(Input::Snapshot { from, to, message: head.message, data }).await?;
        self.0.activity.note(ActivityKind::ClientRequest);
        Ok(Response::new(Done {}))
    }

    /// Answers a node's regular status report. The leader replies with the list of managers and the
    /// node's orders, which say what it must run. Any other node names the leader, or the Raft
    /// members if it knows no leader.
    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportReply>, Status> {
        let from = match self.0.authorizer.node_or_device(&request) {
            Ok(from) => from,
            // If this node is no longer a manager, its list of nodes is outdated and may lack the
            // caller. In that case, redirect the caller to the leader, which decides whether the
            // caller belongs to the cluster.
            Err(auth_error) => {
                let (leader, address) =
                    self.0.authorizer.leader_for_unlisted(&request).ok_or(auth_error)?;
                return Ok(ask_leader(leader, address));
            }
        };

        let known_edition = request.get_ref().known_edition;
        let is_at_device_port = crate::drivers::api::authorizer::is_at_device_port(&request);
        let source = crate::drivers::api::authorizer::source_ip(&request);
        let mut report = from_proto::report(request.into_inner(), from)?;
        report.is_at_device_port = is_at_device_port;
        report.source = source;
        self.0.check_node_release(report.feature_level).await?;
        match self.0.replica.ask(Principal::Node(from), Ask::Report(report)).await {
            Answer::Reported {
                leader,
                leader_address,
                managers,
                removed,
                mut orders,
                authorities,
                leave_seat,
                calls_back,
                log,
            } => {
                // `known_edition` works like an HTTP ETag: it identifies the last reply that the
                // caller has, so that an unchanged reply need not be sent again. The lease (how
                // long the caller may run tasks that can fail over) is sent separately, so that the
                // orders can stay unchanged.
                let lease = orders.lease.take();
                let reply = to_proto::report_reply(
                    leader,
                    leader_address,
                    managers,
                    removed,
                    &orders,
                    &authorities,
                    leave_seat,
                );
                let is_device = orders.links.is_device;
                let reply = v1::ReportReply {
                    log: codec::encode(&log),
                    calls_back,
                    lease,
                    keeps_standby_line: is_device,
                    ..reply
                };

                // Use editions only for a reply that leaves out the routing tables. A reply with
                // the tables is large and never repeats, so the caller need not cache it. A
                // device always gets its tables, which are small.
                let may_repeat =
                    is_device || orders.tables.is_some_and(|tables| tables.are_left_out);
                Ok(Response::new(match known_edition {
                    Some(edition) if may_repeat => unchanged_replies::abridge(reply, edition),
                    _ => reply,
                }))
            }
            Answer::Leaderless { members, log } => Ok(Response::new(v1::ReportReply {
                managers: to_proto::peers(members),
                log: codec::encode(&log),
                ..Default::default()
            })),
            Answer::AskLeader { leader, address } => Ok(ask_leader(leader, address)),
            other => Err(refusal::into_status(other)),
        }
    }

    /// Returns the caller's data. Other nodes use this to test whether they can reach this node.
    async fn echo(&self, request: Request<v1::EchoData>) -> Result<Response<v1::EchoData>, Status> {
        self.0.authorizer.node_or_device(&request)?;
        Ok(Response::new(request.into_inner()))
    }

    /// Receives another node's request that this node send its reports to the given address. The
    /// caller need not be in this node's list of nodes, which may be outdated.
    async fn invite(&self, request: Request<v1::Invitation>) -> Result<Response<Done>, Status> {
        let from = self
            .0
            .authorizer
            .node(&request)
            .or_else(|refused| self.0.authorizer.unlisted(&request).ok_or(refused))?;
        self.send_peer_message(Input::Invited { from, address: request.into_inner().address })
            .await?;
        Ok(Response::new(Done {}))
    }

    type CallbacksStream = logs::Replies<v1::CallbackRequest>;

    /// Serves a node that accepts no incoming connections. That node calls this method, and keeps
    /// the returned stream open. Each message on the stream asks that node to connect to this
    /// manager.
    ///
    /// The stream ends if the node's certificate is no longer accepted.
    async fn callbacks(
        &self,
        request: Request<Done>,
    ) -> Result<Response<Self::CallbacksStream>, Status> {
        let from = self.0.authorizer.node(&request)?;
        // Allow callbacks only for a node that the leader cannot reach. Otherwise an attacker with
        // a copy of a node's key could connect from any address and receive that node's requests.
        let status = self.0.leaders_status(Principal::Node(self.0.node)).await?;
        if !status.nodes.iter().any(|node| node.id == from.to_string() && node.cannot_be_called) {
            return Err(refusal::refuse(
                "invalid",
                "the leader can call this node, so it needs no callbacks",
            ));
        }
        let requests = self
            .0
            .peers
            .callback_requests(from)
            .map(|id| Ok(v1::CallbackRequest { id: id.to_vec() }));
        let (api, (caller, _)) = (self.0.clone(), crate::drivers::api::split_caller(request));
        Ok(Response::new(logs::while_allowed(Box::pin(requests), move || {
            api.authorizer.node(&caller).map(drop)
        })))
    }

    /// Asks a device, over its standby line to this leader, to connect to the calling manager.
    async fn ring_device(
        &self,
        request: Request<v1::RingRequest>,
    ) -> Result<Response<Done>, Status> {
        let manager = self.0.authorizer.manager(&request, "reach devices")?;
        let request = request.into_inner();
        let device = from_proto::node_id(&request.device)?;
        let id = request
            .id
            .try_into()
            .map_err(|_| refusal::refuse("invalid", "the id of a callback has the wrong length"))?;
        self.0.peers.ring_device(device, manager, id).await;
        Ok(Response::new(Done {}))
    }

    type TaskLogsStream = logs::Lines;

    /// Streams this node's log lines to a manager, which merges them with those of other nodes.
    async fn task_logs(
        &self,
        request: Request<v1::LogsRequest>,
    ) -> Result<Response<Self::TaskLogsStream>, Status> {
        self.0.authorizer.manager(&request, "read logs")?;
        let api = self.0.clone();
        let (caller, query) = crate::drivers::api::split_caller(request);
        let allowed = move || api.authorizer.manager(&caller, "read logs").map(drop);
        Ok(Response::new(logs::while_allowed(logs::serve_locally(&self.0, &query).await?, allowed)))
    }

    /// Makes this node a member of the Raft group at a manager's request, which includes the
    /// cluster's secret keys.
    async fn enlist(
        &self,
        request: Request<v1::AddMemberRequest>,
    ) -> Result<Response<Done>, Status> {
        let from = self.0.authorizer.manager(&request, "add nodes as Raft members")?;
        let request = request.into_inner();
        let member = member(request.member)?;
        let keyring: Keyring = codec::decode(&request.keyring)
            .map_err(|error| refusal::refuse("invalid", format!("keyring: {error}")))?;
        self.settled(
            self.0.replica.put(|ticket| Input::AddMember { ticket, from, member, keyring }).await,
        )
    }

    /// Tells this node, at a manager's request, that it is no longer a member of the Raft group.
    async fn discharge(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<Done>, Status> {
        let from = self.0.authorizer.manager(&request, "remove Raft members")?;
        let member = member(request.get_ref().member)?;
        self.settled(
            self.0.replica.put(|ticket| Input::RemoveMember { ticket, from, member }).await,
        )
    }

    /// Signs a new certificate for the calling node's existing key. Fails unless this node has the
    /// CA's key, which only managers do.
    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewReply>, Status> {
        let (node, public_key) = self.0.authorizer.node_and_key(&request)?;
        let certificate =
            self.0.trust.renew(node, &public_key, &request.get_ref().csr).map_err(signing_error)?;
        Ok(Response::new(v1::RenewReply { certificate }))
    }

    async fn node_machine(
        &self,
        request: Request<v1::MachineRequest>,
    ) -> Result<Response<v1::MachineReply>, Status> {
        self.0.authorizer.manager(&request, "see a machine's addresses and containers")?;
        machine::here(&self.0, request.get_ref()).await.map(Response::new)
    }

    async fn node_usage(
        &self,
        request: Request<v1::NodeUsageRequest>,
    ) -> Result<Response<v1::NodeUsage>, Status> {
        self.0.authorizer.manager(&request, "see the resource usage of a node and its tasks")?;
        usage::for_request(&self.0, *request.get_ref()).await.map(Response::new)
    }

    type NodeHistoryStream = logs::Replies<v1::HistoryBlock>;

    async fn node_history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<Self::NodeHistoryStream>, Status> {
        self.0.authorizer.manager(&request, "see the history of a node's services")?;
        history::here(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn node_mirror(
        &self,
        request: Request<v1::MirrorCall>,
    ) -> Result<Response<v1::MirrorCall>, Status> {
        self.0.authorizer.manager(&request, "change the mirrors of volumes")?;
        crate::drivers::api::mirrors::here(&self.0, request.get_ref()).await.map(Response::new)
    }

    type NodeVolumeStream = volumes::VolumeReplies;

    async fn node_volume(
        &self,
        request: Request<Streaming<v1::VolumeInput>>,
    ) -> Result<Response<Self::NodeVolumeStream>, Status> {
        self.0.authorizer.manager(&request, "read and write volumes")?;
        let api = self.0.clone();
        let (caller, input) = crate::drivers::api::split_caller(request);
        let allowed = move || api.authorizer.manager(&caller, "read and write volumes").map(drop);
        Ok(Response::new(logs::while_allowed(
            volumes::serve_locally(&self.0, input).await?,
            allowed,
        )))
    }

    type TaskExecStream = exec::ExecReplies;

    async fn task_exec(
        &self,
        request: Request<Streaming<v1::ExecInput>>,
    ) -> Result<Response<Self::TaskExecStream>, Status> {
        self.0.authorizer.manager(&request, "run programs in tasks")?;
        let api = self.0.clone();
        let (caller, input) = crate::drivers::api::split_caller(request);
        let allowed = move || api.authorizer.manager(&caller, "run programs in tasks").map(drop);
        Ok(Response::new(logs::while_allowed(exec::here(&self.0, input).await?, allowed)))
    }

    type TaskTunnelStream = tunnel::TunnelStream;

    async fn task_tunnel(
        &self,
        request: Request<Streaming<v1::TunnelPiece>>,
    ) -> Result<Response<Self::TaskTunnelStream>, Status> {
        self.0.authorizer.manager(&request, "connect to tasks")?;
        let api = self.0.clone();
        let (caller, input) = crate::drivers::api::split_caller(request);
        let allowed = move || api.authorizer.manager(&caller, "connect to tasks").map(drop);
        Ok(Response::new(logs::while_allowed(tunnel::here(&self.0, input).await?, allowed)))
    }

    async fn keep_program(
        &self,
        request: Request<Streaming<v1::ProgramPiece>>,
    ) -> Result<Response<Done>, Status> {
        self.0.authorizer.manager(&request, "send binaries to nodes")?;
        self.0.keep_program(request.into_inner()).await.map(Response::new)
    }

    async fn program(
        &self,
        request: Request<v1::ProgramRequest>,
    ) -> Result<Response<v1::ProgramReply>, Status> {
        self.0.authorizer.manager(&request, "choose the binary that a node runs")?;
        self.0.program_here(request.into_inner()).await.map(Response::new)
    }

    async fn image_documents(
        &self,
        request: Request<v1::ImageQuery>,
    ) -> Result<Response<v1::ImageDocumentsReply>, Status> {
        let node = self.0.authorizer.node_or_device(&request)?;
        let reply = if self.0.authorizer.is_device(node) {
            images::devices::documents(&self.0, node, request.into_inner()).await
        } else {
            images::documents(&self.0, request.into_inner()).await
        };
        reply.map(Response::new)
    }

    type ImageFileStream = logs::Replies<v1::FilePiece>;

    async fn image_file(
        &self,
        request: Request<v1::ImageFileRequest>,
    ) -> Result<Response<Self::ImageFileStream>, Status> {
        let node = self.0.authorizer.node_or_device(&request)?;
        let api = self.0.clone();
        let (caller, query) = crate::drivers::api::split_caller(request);
        let allowed = move || api.authorizer.node_or_device(&caller).map(drop);
        let pieces = if self.0.authorizer.is_device(node) {
            images::devices::file(&self.0, node, query).await?
        } else {
            images::file(&self.0, query).await?
        };
        Ok(Response::new(logs::while_allowed(pieces, allowed)))
    }

    type CopyImageStream = logs::Replies<v1::CopyProgress>;

    async fn copy_image(
        &self,
        request: Request<v1::CopyImageRequest>,
    ) -> Result<Response<Self::CopyImageStream>, Status> {
        self.0.authorizer.manager(&request, "let nodes copy images")?;
        images::copy(&self.0, request.into_inner()).map(Response::new)
    }

    /// Handles a request that another node passes on for its client, with the rights of the
    /// principal that the request names. Only managers may do so, except that any node may forward
    /// the requests of its own tasks.
    async fn forward(
        &self,
        request: Request<v1::ForwardRequest>,
    ) -> Result<Response<v1::ForwardReply>, Status> {
        let principal = from_proto::principal(&request.get_ref().principal);
        // Whether the request is on behalf of a task that runs on the calling node.
        let is_own_task = matches!(principal, Ok(Principal::Task(node, _)) if self.0.authorizer.node_or_device(&request).ok() == Some(node));
        if !is_own_task {
            // Mark a refusal as concerning the forwarding node, and not its client.
            self.0
                .authorizer
                .manager(&request, "forward requests")
                .map_err(refusal::of_forwarding_node)?;
        }
        let request = request.into_inner();
        let principal = principal?;
        let wire =
            request.request.ok_or_else(|| refusal::refuse("invalid", "`request` is missing"))?;
        // Answer the original request (`wire`) on this node, without forwarding it again.
        let reply = self.0.settle_here(&principal, request.sender.as_deref(), &wire).await?;
        Ok(Response::new(v1::ForwardReply { reply: Some(reply) }))
    }
}

impl PeerService {
    /// Returns the next message of a manager's stream. The list of managers may change while the
    /// stream is open, so this function authorizes the sender again after each message and every
    /// `CHECK_INTERVAL`. The stream of a removed node therefore ends even if that node sends
    /// nothing. `silence_max` limits how long the sender may stay silent.
    async fn next<T>(
        &self,
        stream: &mut Streaming<T>,
        caller: &mut Caller,
        action: &str,
        silence_max: Option<Duration>,
    ) -> Result<Option<T>, Status> {
        let since = Instant::now();
        let mut next = pin!(stream.message());
        loop {
            let check_is_due = async {
                (&mut caller.check_timer).await;
                None
            };
            let received = or(async { Some(next.as_mut().await) }, check_is_due).await;
            if received.is_none() {
                caller.check_timer.set_after(CHECK_INTERVAL);
            }
            self.0.authorizer.manager(&caller.request, action)?;
            match received {
                Some(message) => return message,
                None if silence_max.is_some_and(|silence_max| since.elapsed() > silence_max) => {
                    return Err(refusal::refuse(
                        "unavailable",
                        "timed out waiting for data from the sender",
                    ));
                }
                None => {}
            }
        }
    }

    async fn send_peer_message(&self, input: Input) -> Result<(), Status> {
        if self.0.replica.send_peer_message(input).await {
            Ok(())
        } else {
            Err(refusal::refuse("unavailable", "this node is stopping"))
        }
    }

    /// Converts the replica's answer to a membership change into an empty reply or a refusal.
    fn settled(&self, answer: Answer) -> Result<Response<Done>, Status> {
        match answer {
            Answer::Written { .. } => Ok(Response::new(Done {})),
            other => Err(refusal::into_status(other)),
        }
    }
}

/// Holds what is needed to authorize the caller again while its stream is open. All messages share
/// one timer, because creating a timer for each message would wake the async reactor once per
/// message.
struct Caller {
    request: Request<()>,
    check_timer: async_io::Timer,
}

/// Builds the answer to a report when this node is not the leader. The answer names the leader, so
/// that the reporting node sends its next report there.
fn ask_leader(leader: NodeId, address: String) -> Response<v1::ReportReply> {
    Response::new(to_proto::report_reply(
        leader,
        address,
        vec![],
        vec![],
        &NodeOrders::default(),
        &TrustedCas::default(),
        None,
    ))
}

fn split_caller<T>(request: Request<Streaming<T>>) -> (Caller, Streaming<T>) {
    let (request, stream) = crate::drivers::api::split_caller(request);
    (Caller { request, check_timer: async_io::Timer::after(CHECK_INTERVAL) }, stream)
}

fn member(number: u64) -> Result<MemberId, Status> {
    from_proto::member(number).ok_or_else(|| refusal::refuse("invalid", "0 is not a Raft member"))
}
