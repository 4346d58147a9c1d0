//! Lets managers send requests to a node that accepts no incoming connections, for example because
//! it is behind a NAT router. We say that such a node "cannot be called". These requests are for
//! logs, `disco exec`, upgrades and the data of volumes.
//!
//! Such a node keeps a stream open to each manager. When a manager needs a connection, it sends a
//! request on that stream, and the node opens a new connection to the manager (a callback, see
//! `proto::Callbacks`). Raft messages and the reachability test never use callbacks. So the cluster
//! still lists the node as unreachable, and never makes it a manager.
//!
//! A device gets the requests for callbacks over its standby line instead (see `standby`).

use super::Peers;
use async_channel::{Receiver, Sender};
use disco_model::base::ids::NodeId;
use disco_pki::ExpectedServer;
use proto::{CallbackId, Callbacks, Channel, ChannelLimits, v1, wire::from_proto, with_timeout};
use smol::Task;
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};
use tonic::Status;

/// How many callback requests may be queued for one node.
const WAITING_MAX: usize = 8;
/// The streams are idle most of the time. Pings at this interval detect a lost manager, and keep
/// the router's NAT entry for the connection alive.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// How long the streams stay open after a leader last asked for them. This bridges a change of
/// leader, because a new leader needs some seconds to notice that it cannot call this node.
const KEPT_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct CallbackStreams {
    port: Callbacks,
    /// On a manager: the nodes that it reaches by callback.
    nodes: Mutex<BTreeMap<NodeId, Sender<CallbackId>>>,
    /// On a node that cannot be called: the managers and their addresses, each with the future that
    /// reads its stream.
    managers: Mutex<BTreeMap<(NodeId, String), Task<()>>>,
    /// The last time a leader said that it cannot call this node.
    asked: Mutex<Option<Instant>>,
}

impl Peers {
    /// Returns the registry of callbacks, which this module shares with the node's gRPC server.
    pub fn callbacks(&self) -> Callbacks {
        self.0.callbacks.port.clone()
    }

    /// Returns the stream of callback requests for `node`. This manager reaches the node by
    /// callback until the receiver is dropped. If the node already has a stream, that stream is
    /// closed.
    pub(crate) fn callback_requests(&self, node: NodeId) -> Receiver<CallbackId> {
        let (sender, requests) = async_channel::bounded(WAITING_MAX);
        let mut nodes = locked(&self.0.callbacks.nodes);
        nodes.retain(|_, requests| !requests.is_closed());
        if let Some(earlier) = nodes.insert(node, sender) {
            earlier.close();
        }
        requests
    }

    /// Returns a new channel that reaches the node by callback. Returns `None` for a server that
    /// has no callback stream, in which case the caller must connect to its address.
    pub(super) fn channel_by_callback(&self, node: NodeId, address: &str) -> Option<Channel> {
        let requests = self.device_callback_requests(node).or_else(|| {
            let streams = locked(&self.0.callbacks.nodes);
            streams.get(&node).filter(|requests| !requests.is_closed()).cloned()
        })?;
        let tls = (self.0.tls)(ExpectedServer::Node(node));
        Some(Channel::by_callback(
            self.0.spawner.clone(),
            address.to_owned(),
            tls,
            self.callbacks(),
            requests,
        ))
    }

    /// Keeps a callback stream open to each manager while the leader says that it cannot connect to
    /// this node, for example because of NAT. On such a stream, a manager asks this node to open a
    /// connection to it. Runs with the leader's `reply` to each status report, so a broken stream
    /// is soon reopened.
    ///
    /// The stream to the leader uses `reports`, the channel on which this node sends its reports.
    /// That way, the leader needs no second connection for each node.
    pub(super) fn offer_callbacks(
        &self,
        local_node: NodeId,
        leader: NodeId,
        reports: &Channel,
        reply: &v1::ReportReply,
    ) {
        // The leader sets `calls_back` while it cannot connect to this node. Remember when it last
        // did so, and keep the streams for a while after that, to bridge a change of leader.
        let mut last_needed_at = locked(&self.0.callbacks.asked);
        *last_needed_at = if reply.calls_back {
            Some(Instant::now())
        } else {
            last_needed_at.filter(|at| at.elapsed() < KEPT_FOR)
        };

        // List the other managers that need a stream. The list is empty if no streams are needed.
        let managers = if last_needed_at.is_some() {
            from_proto::peers(reply.managers.clone()).unwrap_or_default()
        } else {
            Vec::new()
        };
        let others = managers
            .into_iter()
            .filter(|manager| manager.node != local_node)
            .map(|manager| (manager.node, manager.address));
        let managers: Vec<(NodeId, String)> = others.collect();

        // Close the streams that are not needed or have ended, and open the missing ones.
        let mut streams = locked(&self.0.callbacks.managers);
        streams.retain(|manager, task| managers.contains(manager) && !task.is_finished());
        for (manager, address) in managers {
            streams.entry((manager, address.clone())).or_insert_with(|| {
                let limits =
                    ChannelLimits { ping_interval: PING_INTERVAL, ..ChannelLimits::default() };
                let channel = match manager == leader {
                    true => reports.clone(),
                    false => Channel::tcp(
                        self.0.spawner.clone(),
                        address,
                        (self.0.tls)(ExpectedServer::Node(manager)),
                        limits,
                    ),
                };
                let callbacks = self.callbacks();
                self.0.spawner.0.spawn(async move {
                    if let Err(status) = answer(&channel, &callbacks).await {
                        log::debug!("callbacks for {}: {}", channel.address(), status.message());
                    }
                })
            });
        }
    }
}

/// Opens a new connection to `manager` each time it asks for one, until its stream of requests
/// ends. Managers reach a node this way if they cannot connect to it.
async fn answer(manager: &Channel, callbacks: &Callbacks) -> Result<(), Status> {
    let mut requests = manager.peer_client().callbacks(v1::Done {}).await?.into_inner();
    while let Some(request) = requests.message().await? {
        let id =
            request.id.as_slice().try_into().map_err(|_| {
                Status::invalid_argument("the id of a callback has the wrong length")
            })?;
        let result = with_timeout(
            ChannelLimits::default().connect_timeout,
            callbacks.call_back(manager.address(), id),
        )
        .await;
        if let Err(reason) = result.unwrap_or_else(|| Err("no answer".to_owned().into())) {
            log::debug!("cannot call {} back: {reason}", manager.address());
        }
    }
    Ok(())
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code that holds this lock can panic")
}
