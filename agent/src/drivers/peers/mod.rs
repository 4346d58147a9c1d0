//! The gRPC connections to other nodes. All requests and messages to other nodes pass through here.
//!
//! Raft messages and short calls share one connection (a *link*) to each node. It opens with the
//! first message, and may be closed after `IDLE_MAX` without traffic. Reports, logs and other long
//! streams have connections of their own. The calls that the *replica* (this node's cluster logic)
//! orders run in the background, and report any result to it as an `Input`.

mod callbacks;
mod enrolled_route;
pub(crate) mod fleet;
mod images;
pub mod join;
mod link;
mod program;
mod reach;
mod report;
mod seeds;
mod snapshot;
mod standby;
mod visit;

pub(crate) use images::COMPRESSED_PIECE_BYTES;
pub use images::{ImageDocuments, ImageSource};

use self::{link::PeerLink, visit::ReportTarget};
use crate::drivers::inbox::ReplicaHandle;
use disco_model::{
    base::{
        codec,
        ids::{MemberId, NodeId},
        limits::SCRIPT_HOOK_MS_MAX,
    },
    io::{AllowedCallers, ClockReadings, Input, Keyring},
    query::{ManagerAddress, NodeReport},
};
use disco_pki::ExpectedServer;
use futures_lite::{Stream, StreamExt};
use proto::{
    Channel, ChannelLimits, Spawner, v1, v1::peer_client::PeerClient,
    wire::unchanged_replies::LastReply,
};
use rustls::ClientConfig;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tonic::Status;

/// A link without traffic for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Time limit for the `program` call. It is long because the node test-runs a new program before
/// accepting it.
const PROGRAM_CHECKED_WITHIN: Duration = Duration::from_secs(40);

/// Creates the TLS settings that accept only the expected peer.
pub type TlsFor = Box<dyn Fn(ExpectedServer) -> Arc<ClientConfig> + Send + Sync>;

/// Wraps `stream` so that `kept` (for example, the stream's channel) lives as long as the stream.
pub(crate) fn keeping<T>(
    kept: impl Send + 'static,
    stream: impl Stream<Item = T> + Send + 'static,
) -> impl Stream<Item = T> + Send + 'static {
    stream.map(move |item| {
        let _ = &kept;
        item
    })
}

/// All links. Clones share them.
#[derive(Clone)]
pub struct Peers(Arc<PeersState>);

struct PeersState {
    spawner: Spawner,
    replica: ReplicaHandle,
    tls: TlsFor,
    links: Mutex<BTreeMap<NodeId, PeerLink>>,
    /// The node that got the last report, and its channel: kept open for the next report.
    report_channel: Mutex<Option<(ReportTarget, Channel)>>,
    last_reply: LastReply<ReportTarget>,
    detour: Mutex<Option<report::SeedFallback>>,
    seeds: Mutex<seeds::ResolvedSeeds>,
    /// Set only on a device.
    route: Mutex<Option<enrolled_route::EnrolledRoute>>,
    /// Set once we have logged that a seed does not know this node.
    has_logged_unknown_node: AtomicBool,
    callbacks: callbacks::CallbackStreams,
    standby: Mutex<standby::StandbyLines>,
    /// Set once we have logged that this node and its peers reject each other's certificates.
    has_logged_rejection: AtomicBool,
}

impl Peers {
    /// Starts without links. Broken links and the results of calls are reported through `replica`.
    /// `tls` creates the TLS settings for a connection to a given server.
    pub fn new(spawner: Spawner, replica: ReplicaHandle, tls: TlsFor) -> Peers {
        Peers(Arc::new(PeersState {
            spawner,
            replica,
            tls,
            links: Mutex::default(),
            report_channel: Mutex::default(),
            last_reply: LastReply::default(),
            detour: Mutex::default(),
            seeds: Mutex::default(),
            route: Mutex::default(),
            has_logged_unknown_node: AtomicBool::new(false),
            callbacks: Default::default(),
            standby: Mutex::default(),
            has_logged_rejection: AtomicBool::new(false),
        }))
    }

    /// Logs a warning once if `rejected` is set. That means that every node that we asked has
    /// rejected our certificate, or we have rejected theirs. In that situation, this node cannot
    /// rejoin without an administrator's help.
    fn note_rejected(&self, rejected: bool, reason: &str) {
        let was_rejected = self.0.has_logged_rejection.swap(rejected, Ordering::Relaxed);
        // A device catches up by itself.
        if rejected && !was_rejected && self.enrolled_route().is_none() {
            log::warn!(
                "this node and the other nodes do not accept each other's certificates: {reason}. If \
                 the certificate authority was replaced while this node was down, remove the node \
                 with `disco node rm`, then let it join again with an empty data dir"
            );
        }
    }

    /// Queues Raft messages for a member, together with the current readings of this node's clocks.
    /// If the queue is full, the messages that do not fit are dropped, and the node is reported
    /// unreachable.
    pub fn send(
        &self,
        node: NodeId,
        address: &str,
        to: MemberId,
        messages: Vec<Vec<u8>>,
        clocks: ClockReadings,
    ) {
        let all_taken = self.with_link(node, address, |link| link.push(to, messages, clocks));
        if !all_taken {
            self.0.replica.report(Input::Unreachable { node });
        }
    }

    /// Streams a snapshot. Reports the result as `SnapshotSent`.
    pub fn send_snapshot(
        &self,
        node: NodeId,
        address: &str,
        to: MemberId,
        message: Vec<u8>,
        data: Arc<Vec<u8>>,
    ) {
        let client = self.client(node, address);
        let replica = self.0.replica.clone();
        self.spawn(async move {
            let sent = snapshot::send(client, to, message, data).await;
            if let Err(error) = &sent {
                log::warn!("cannot send a snapshot to node {node}: {}", error.message());
            }
            replica.report(Input::SnapshotSent { to, ok: sent.is_ok() });
        });
    }

    /// Asks a node to become a Raft member. Reports the result as `MemberAdded`.
    pub fn add_member(&self, node: NodeId, address: &str, member: MemberId, keyring: &Keyring) {
        let request = v1::AddMemberRequest { member: member.0, keyring: codec::encode(keyring) };
        let mut client = self.client(node, address);
        let replica = self.0.replica.clone();
        self.spawn(async move {
            let ok = accepted("give the manager role to", node, client.enlist(request).await);
            replica.report(Input::MemberAdded { node, member, ok });
        });
    }

    /// Tells a node that it is no longer a Raft member. Reports the result as `MemberRemoved`.
    pub(crate) fn remove_member(&self, node: NodeId, address: &str, member: MemberId) {
        let mut client = self.client(node, address);
        let replica = self.0.replica.clone();
        self.spawn(async move {
            let ok = accepted(
                "remove the manager role from",
                node,
                client.discharge(v1::RemoveMemberRequest { member: member.0 }).await,
            );
            replica.report(Input::MemberRemoved { node, member, ok });
        });
    }

    /// Asks a lost node to send its reports to the address `to`.
    pub(crate) fn invite(&self, node: NodeId, address: &str, to: String) {
        let channel = self.channel(address, ExpectedServer::Node(node));
        self.spawn(async move {
            if let Err(status) = channel.peer_client().invite(v1::Invitation { address: to }).await
            {
                log::debug!("cannot invite node {node}: {}", status.message());
            }
        });
    }

    /// Sends this node's regular status report to one manager after the other, until the leader
    /// answers: first to those in `try_in_order`, and then to `others`. Reports the result as
    /// `ReportAnswered` or `Removed`.
    pub fn report(
        &self,
        report: NodeReport,
        try_in_order: Vec<ManagerAddress>,
        others: Vec<ManagerAddress>,
    ) {
        let peers = self.clone();
        self.spawn(async move {
            let outcome = report::send(&peers, &report, try_in_order, others).await;
            peers.0.replica.report(outcome);
        });
    }

    /// Forwards a request to the leader.
    ///
    /// # Errors
    /// The leader's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn forward(
        &self,
        leader: NodeId,
        address: &str,
        request: v1::ForwardRequest,
    ) -> Result<v1::ForwardReply, Status> {
        let runs_a_script = matches!(
            request.request,
            Some(v1::forward_request::Request::Plan(_) | v1::forward_request::Request::Eval(_))
        );
        let mut request = tonic::Request::new(request);
        if runs_a_script {
            // Extend the timeout, because the leader lets a script run longer than the link's
            // default timeout.
            request.set_timeout(Duration::from_millis(SCRIPT_HOOK_MS_MAX));
        }
        Ok(self.client(leader, address).forward(request).await?.into_inner())
    }

    /// Asks a manager for a new certificate for the same key.
    ///
    /// # Errors
    /// The manager's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn renew(
        &self,
        manager: NodeId,
        address: &str,
        csr: Vec<u8>,
    ) -> Result<Vec<u8>, Status> {
        let mut client = self.client(manager, address);
        Ok(client.renew(v1::RenewRequest { csr }).await?.into_inner().certificate)
    }

    /// Asks a node which program it runs, or tells it to run another one.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn program(
        &self,
        node: NodeId,
        address: &str,
        step: v1::ProgramRequest,
    ) -> Result<v1::ProgramReply, Status> {
        let mut request = tonic::Request::new(step);
        request.set_timeout(PROGRAM_CHECKED_WITHIN);
        Ok(self.request_client(node, address).program(request).await?.into_inner())
    }

    /// The processor of a node, as Rust names it. `None`: the node does not answer.
    pub(crate) async fn architecture(&self, node: NodeId, address: &str) -> Option<String> {
        Some(self.look(node, address).await.ok()?.arch)
    }

    /// Asks a node which program it runs.
    async fn look(&self, node: NodeId, address: &str) -> Result<v1::ProgramReply, Status> {
        let look = v1::ProgramRequest {
            node: node.to_string(),
            step: "look".into(),
            ..Default::default()
        };
        self.program(node, address, look).await
    }

    /// Returns the spawner on which the links run their async tasks.
    pub fn spawner(&self) -> &Spawner {
        &self.0.spawner
    }

    /// Reads the logs of tasks on another node.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn task_logs(
        &self,
        node: NodeId,
        address: &str,
        request: v1::LogsRequest,
    ) -> Result<impl Stream<Item = Result<v1::LogLine, Status>> + Send + 'static, Status> {
        // A separate connection, as in `task_exec`: the lines that a slow reader leaves unread
        // would block all other answers of the node.
        let channel = self.separate_channel(node, address);
        let lines = channel.peer_client().task_logs(request).await?.into_inner();
        Ok(keeping(channel, lines))
    }

    /// Reads the per-minute history of another node, on a separate connection like `task_logs`.
    pub(crate) async fn history(
        &self,
        node: NodeId,
        address: &str,
        request: v1::HistoryRequest,
    ) -> Result<impl Stream<Item = Result<v1::HistoryBlock, Status>> + Send + use<>, Status> {
        let channel = self.separate_channel(node, address);
        let blocks = channel.peer_client().node_history(request).await?.into_inner();
        Ok(keeping(channel, blocks))
    }

    /// Asks another node for facts about its machine, such as its addresses or its disk usage.
    pub(crate) async fn machine(
        &self,
        node: NodeId,
        address: &str,
        request: v1::MachineRequest,
    ) -> Result<v1::MachineReply, Status> {
        Ok(self.request_client(node, address).node_machine(request).await?.into_inner())
    }

    /// Sends an order about a mirrored volume to another node, with the time limit `within`.
    pub(crate) async fn mirror(
        &self,
        node: NodeId,
        address: &str,
        call: v1::MirrorCall,
        within: Duration,
    ) -> Result<v1::MirrorCall, Status> {
        let mut request = tonic::Request::new(call);
        request.set_timeout(within);
        Ok(self.request_client(node, address).node_mirror(request).await?.into_inner())
    }

    /// Asks another node for its resource usage and that of its tasks.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn usage(
        &self,
        node: NodeId,
        address: &str,
        request: v1::NodeUsageRequest,
    ) -> Result<v1::NodeUsage, Status> {
        Ok(self.request_client(node, address).node_usage(request).await?.into_inner())
    }

    /// Sends a request about a volume's data to another node, and returns its single answer. This
    /// uses a separate connection, as `task_exec` does.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn volume(
        &self,
        node: NodeId,
        address: &str,
        input: impl Stream<Item = v1::VolumeInput> + Send + 'static,
    ) -> Result<Option<v1::VolumeOutput>, Status> {
        let channel = self.separate_channel(node, address);
        let mut output = channel.peer_client().node_volume(input).await?.into_inner();
        output.message().await
    }

    /// Like `volume`, but returns a stream of answers instead of a single answer.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub(crate) async fn volume_stream(
        &self,
        node: NodeId,
        address: &str,
        input: impl Stream<Item = v1::VolumeInput> + Send + 'static,
    ) -> Result<impl Stream<Item = Result<v1::VolumeOutput, Status>> + Send + 'static, Status> {
        let channel = self.separate_channel(node, address);
        let output = channel.peer_client().node_volume(input).await?.into_inner();
        Ok(keeping(channel, output))
    }

    /// Runs a program in the environment of a task on another node.
    ///
    /// This uses a separate connection. On a shared connection, unread input or output would block
    /// the Raft messages between these nodes.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn task_exec(
        &self,
        node: NodeId,
        address: &str,
        input: impl Stream<Item = v1::ExecInput> + Send + 'static,
        silence: Option<Duration>,
    ) -> Result<impl Stream<Item = Result<v1::ExecOutput, Status>> + Send + 'static, Status> {
        let channel = self.separate_channel(node, address);
        let request = proto::tolerating_silence(input, silence);
        let output = channel.peer_client().task_exec(request).await?.into_inner();
        Ok(keeping(channel, output))
    }

    /// Connects to a port of a task on another node. This uses a separate connection, as
    /// `task_exec` does.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn task_tunnel(
        &self,
        node: NodeId,
        address: &str,
        input: impl Stream<Item = v1::TunnelPiece> + Send + 'static,
    ) -> Result<impl Stream<Item = Result<v1::TunnelPiece, Status>> + Send + 'static, Status> {
        let channel = self.separate_channel(node, address);
        let output = channel.peer_client().task_tunnel(input).await?.into_inner();
        Ok(keeping(channel, output))
    }

    /// Closes the links to nodes that are no longer in the cluster.
    pub(crate) fn keep_only(&self, access: &AllowedCallers) {
        let known = |node: &NodeId| access.nodes.iter().any(|(known, _, _)| known == node);
        self.links().retain(|node, _| known(node));
    }

    /// Returns a client that uses the shared connection to `node`.
    fn client(&self, node: NodeId, address: &str) -> PeerClient<Channel> {
        let channel = self.with_link(node, address, |link| link.channel.clone());
        channel.peer_client()
    }

    /// Like `client`, but this also reaches a node that accepts no incoming connections (see
    /// `callbacks`).
    fn request_client(&self, node: NodeId, address: &str) -> PeerClient<Channel> {
        self.channel_by_callback(node, address)
            .map_or_else(|| self.client(node, address), |channel| channel.peer_client())
    }

    /// Opens a new channel to a node. Uses a callback if the node accepts no incoming connections.
    pub(crate) fn separate_channel(&self, node: NodeId, address: &str) -> Channel {
        self.channel_by_callback(node, address)
            .unwrap_or_else(|| self.channel(address, ExpectedServer::Node(node)))
    }

    /// Calls `act` with the shared connection to `node`. Opens a new one if there is none, or if
    /// the node's address has changed. Also closes the idle connections to other nodes.
    fn with_link<T>(&self, node: NodeId, address: &str, act: impl FnOnce(&mut PeerLink) -> T) -> T {
        let now = Instant::now();
        let mut links = self.links();
        links.retain(|other, link| *other == node || now.duration_since(link.used) < IDLE_MAX);
        if links.get(&node).is_some_and(|link| link.address != address) {
            links.remove(&node);
        }
        let link = links.entry(node).or_insert_with(|| {
            let channel = self.channel(address, ExpectedServer::Node(node));
            PeerLink::open(&self.0.spawner, self.0.replica.clone(), node, address, channel)
        });
        link.used = now;
        act(link)
    }

    /// The channel for reports. It is kept until a report goes to another node.
    fn channel_to(&self, target: &ReportTarget) -> Channel {
        let mut reporting =
            self.0.report_channel.lock().expect("no code that holds this lock can panic");
        match &*reporting {
            Some((cached_target, channel)) if cached_target == target => channel.clone(),
            _ => {
                let channel = self.channel(&target.way.address, target.expected());
                *reporting = Some((target.clone(), channel.clone()));
                channel
            }
        }
    }

    fn close_report_channel(&self) {
        self.0.report_channel.lock().expect("no code that holds this lock can panic").take();
    }

    fn channel(&self, address: &str, expected: ExpectedServer) -> Channel {
        Channel::tcp(
            self.0.spawner.clone(),
            self.address_to_dial(address),
            (self.0.tls)(expected),
            ChannelLimits::default(),
        )
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerLink>> {
        self.0.links.lock().expect("no code that holds this lock can panic")
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawner.0.spawn(task).detach();
    }
}

/// Returns whether `node` has accepted a request. Logs a failure as "cannot `what` node …".
fn accepted(what: &str, node: NodeId, reply: Result<tonic::Response<v1::Done>, Status>) -> bool {
    if let Err(status) = &reply {
        log::warn!("cannot {what} node {node}: {}", status.message());
    }
    reply.is_ok()
}
