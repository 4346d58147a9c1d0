//! Keeps the *standby lines* between the devices and the leader (see `proto::StandbyLine`).
//!
//! Nobody ever dials a device. Over its line, the leader wakes it when it has new orders, and asks
//! it to call back a manager that has a request for it. The other managers have no line, so a
//! device's traffic does not grow with their number.

use super::{Peers, visit::ReportTarget};
use async_channel::{Receiver, Sender};
use async_io::Timer;
use disco_model::{
    base::ids::NodeId,
    io::{AllowedCallers, Input},
    query::ManagerAddress,
};
use proto::{CallbackId, Channel, ChannelLimits, Signal, StandbyLine, v1, with_timeout};
use smol::Task;
use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
    time::{Duration, Instant},
};

/// How many signals may be queued for one device.
const WAITING_MAX: usize = 4;
/// A device opens its line just after its report, so a callback waits this long for the line.
const LINE_AWAITED: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// A device closes the connection for its reports this long after the last one.
const REPORT_CHANNEL_KEPT: Duration = Duration::from_secs(5);
const CONNECTS_WITHIN: Duration = Duration::from_secs(10);
/// The shortest time between two lines of a device.
const REOPEN_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct StandbyLines {
    /// This node's id, and what it knows about the other nodes.
    known: Option<(NodeId, Arc<AllowedCallers>)>,
    /// On the leader: the line of each device.
    devices: BTreeMap<NodeId, Sender<Signal>>,
    /// On a device, once the leader has answered.
    own: Option<OwnLine>,
}

struct OwnLine {
    leader: ManagerAddress,
    /// The managers of the last answer, with the addresses at which to call them back.
    managers: Vec<v1::PeerAddress>,
    line: Option<Task<()>>,
    _closes_report_channel: Task<()>,
}

impl StandbyLines {
    fn is_device(&self, node: NodeId) -> bool {
        self.known.as_ref().is_some_and(|(_, access)| access.devices.binary_search(&node).is_ok())
    }

    /// Returns the leader and its address, unless that is this node.
    fn other_leader(&self) -> Option<(NodeId, String)> {
        let (local_node, access) = self.known.as_ref()?;
        access.leader.clone().filter(|(leader, _)| leader != local_node)
    }

    fn leads(&self) -> bool {
        self.known.as_ref().is_some_and(|(local_node, access)| {
            access.leader.as_ref().is_some_and(|(leader, _)| leader == local_node)
        })
    }
}

impl Peers {
    /// Takes the newest list of nodes. Closes the lines of removed devices, and all lines if this
    /// node does not lead. These devices then send a report, whose answer tells them why.
    pub(crate) fn update_standby_lines(&self, local_node: NodeId, access: Arc<AllowedCallers>) {
        // Each line is an open file, and the usual soft limit is 1,024.
        if !access.devices.is_empty()
            && let Err(error) = disco_os::syscall::raise_files_max()
        {
            log::debug!("cannot raise the limit of open files: {error}");
        }
        let mut lines = self.standby();
        lines.known = Some((local_node, access));
        let mut devices = std::mem::take(&mut lines.devices);
        devices.retain(|device, _| lines.leads() && lines.is_device(*device));
        lines.devices = devices;
    }

    /// Accepts the line of `device`, and closes its former one. Returns `None` if this node does
    /// not lead, or the caller is no device.
    pub(crate) fn accept_standby_line(&self, device: NodeId) -> Option<StandbyLine> {
        let mut lines = self.standby();
        if !lines.leads() || !lines.is_device(device) {
            return None;
        }
        let (sender, signals) = async_channel::bounded(WAITING_MAX);
        lines.devices.insert(device, sender);
        let replica = self.0.replica.clone();
        let on_heartbeat = move || replica.report(Input::DeviceHeartbeat(device));
        // The orders may have changed since the device's report.
        on_heartbeat();
        Some(StandbyLine { signals, on_heartbeat: Box::new(on_heartbeat) })
    }

    /// Tells a device to send a report. If that fails, its next heartbeat leads here again.
    pub(crate) fn wake_device(&self, device: NodeId) {
        if let Some(line) = self.line_of(device) {
            let _ = line.try_send(Signal::Wake);
        }
    }

    /// Asks `device` to open a connection to `manager`. Does nothing if the device has no line, so
    /// that the manager's wait for the connection times out.
    pub(crate) async fn ring_device(&self, device: NodeId, manager: NodeId, id: CallbackId) {
        let rung = async {
            loop {
                if let Some(line) = self.line_of(device)
                    && line.send(Signal::CallBack(manager, id)).await.is_ok()
                {
                    return;
                }
                Timer::after(LOOK_EVERY).await;
            }
        };
        with_timeout(LINE_AWAITED, rung).await;
    }

    /// If `node` is a device, returns a queue that passes requests for callbacks on to it.
    pub(super) fn device_callback_requests(&self, node: NodeId) -> Option<Sender<CallbackId>> {
        let lines = self.standby();
        if !lines.is_device(node) {
            return None;
        }
        let (local_node, _) = lines.known.as_ref()?;
        let (sender, requests) = async_channel::bounded(1);
        self.spawn(self.clone().pass_on_callback_requests(node, *local_node, requests));
        Some(sender)
    }

    async fn pass_on_callback_requests(
        self,
        device: NodeId,
        local_node: NodeId,
        requests: Receiver<CallbackId>,
    ) {
        while let Ok(id) = requests.recv().await {
            let other_leader = self.standby().other_leader();
            let Some((leader, address)) = other_leader else {
                self.ring_device(device, local_node, id).await;
                continue;
            };
            let request = v1::RingRequest { device: device.to_string(), id: id.to_vec() };
            if let Err(status) = self.client(leader, &address).ring_device(request).await {
                log::debug!(
                    "cannot reach device {device} through the leader: {}",
                    status.message()
                );
            }
        }
    }

    /// On a device, runs with each `reply` of the leader. Opens the line to `target` unless it is
    /// open, and closes the connection for reports soon.
    pub(super) fn keep_standby_line(
        &self,
        target: &ReportTarget,
        reports: &Channel,
        reply: &v1::ReportReply,
    ) {
        let mut lines = self.standby();
        let own = lines.own.take().filter(|own| own.leader == target.way && own.is_open());
        let executor = &self.0.spawner.0;
        let line = own.and_then(|own| own.line).unwrap_or_else(|| {
            executor.spawn(self.clone().run_line(reports.with_patience(CONNECTS_WITHIN)))
        });
        let peers = self.clone();
        let closes_report_channel = executor.spawn(async move {
            Timer::after(REPORT_CHANNEL_KEPT).await;
            peers.close_report_channel();
        });
        lines.own = Some(OwnLine {
            leader: target.way.clone(),
            managers: reply.managers.clone(),
            line: Some(line),
            _closes_report_channel: closes_report_channel,
        });
    }

    /// On a device, returns where the leader last answered.
    pub(crate) fn standby_leader(&self) -> Option<ManagerAddress> {
        self.standby().own.as_ref().map(|own| own.leader.clone())
    }

    /// Closes a device's line after a report has failed to reach `target`. The line may be broken
    /// too, which its next heartbeat would show only much later.
    pub(super) fn close_standby_line_to(&self, target: &ManagerAddress) {
        if let Some(own) = self.standby().own.as_mut().filter(|own| own.leader == *target) {
            own.line = None;
        }
    }

    /// Whether this node is a device whose line to the leader is open.
    pub(crate) fn has_standby_line(&self) -> bool {
        self.standby().own.as_ref().is_some_and(OwnLine::is_open)
    }

    /// Runs a device's line. When it ends, the device looks for the leader with a report.
    async fn run_line(self, leader: Channel) {
        let began = Instant::now();
        let on_signal = |signal| match signal {
            Signal::Wake => self.0.replica.report(Input::Woken),
            Signal::CallBack(manager, id) => self.call_back(manager, id),
        };
        let reason = leader.keep_standby_line(on_signal).await;
        log::debug!("the standby line to {} has ended: {reason}", leader.address());
        Timer::at(began + REOPEN_AFTER).await;
        self.0.replica.report(Input::Woken);
    }

    /// Opens a connection to `manager` in the background, in answer to its request `id`.
    fn call_back(&self, manager: NodeId, id: CallbackId) {
        let Some(address) = self.standby().own.as_ref().and_then(|own| own.address_of(manager))
        else {
            return;
        };
        let (address, callbacks) = (self.address_to_dial(&address), self.callbacks());
        self.spawn(async move {
            let limit = ChannelLimits::default().connect_timeout;
            if let Some(Err(reason)) = with_timeout(limit, callbacks.call_back(&address, id)).await
            {
                log::debug!("cannot call {address} back: {reason}");
            }
        });
    }

    fn line_of(&self, device: NodeId) -> Option<Sender<Signal>> {
        self.standby().devices.get(&device).cloned()
    }

    fn standby(&self) -> MutexGuard<'_, StandbyLines> {
        self.0.standby.lock().expect("no code that holds this lock can panic")
    }
}

impl OwnLine {
    fn is_open(&self) -> bool {
        self.line.as_ref().is_some_and(|line| !line.is_finished())
    }

    /// Returns the address of a manager. For the leader, that is the address of the line, because
    /// the one that it advertises may be unreachable from here.
    fn address_of(&self, manager: NodeId) -> Option<String> {
        if self.leader.node == Some(manager) {
            return Some(self.leader.address.clone());
        }
        let id = manager.to_string();
        self.managers.iter().find(|it| it.node == id).map(|it| it.address.clone())
    }
}
