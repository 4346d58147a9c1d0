//! Tunnels containers' IP packets between nodes. The packets leave and enter this node through a
//! TUN device. The *table*, which the daemon sends, says which node owns each IP address.
//!
//! A *lane* is a TLS connection that tunnels packets to another node. There are up to eight
//! numbered lanes to each node, and each flow of packets chooses one. Lanes are opened on demand.

use super::join;
use crate::links::{
    messages::{FrameKind, LinksSettings},
    state::{LinksState, TABLE_PROPAGATION_DELAY},
    switch::HeldPacket,
    transport::{
        carrier::{Carrier, REPLY_TIMEOUT, with_timeout},
        lanes::{LANE_COUNT, Lane, Lanes},
        packets,
        packets::{AddressOwners, LENGTH_BYTES, PACKET_BYTES_MAX, PacketHeader},
        tun::Tun,
    },
};
use async_io::Timer;
use disco_model::base::ids::NodeId;
use futures_lite::{FutureExt, future::yield_now};
use smol::{Async, lock::OnceCell};
use std::{
    cell::RefMut,
    io::{self, ErrorKind},
    rc::Rc,
    time::{Duration, Instant},
};

/// The size of the buffer that all lanes share. It fits the largest packet twice: in plain form,
/// and encrypted.
const BUFFER_BYTES: usize = 2 * PACKET_BYTES_MAX + 4096;
/// After reading this much from the device, let other work have its turn. A packet counts as at
/// least `PACKET_COST` bytes.
const BYTES_PER_YIELD: usize = 256 * 1024;
const PACKET_COST: usize = 1024;
/// The number of the lane to open when any lane will do.
const FIRST_LANE: u8 = 0;

/// Packets that the current table cannot route are held until the next table arrives. This limits
/// their total size for each sending node.
const HELD_BYTES_MAX: usize = 128 * 1024;
/// The pause after a lane has failed to open. `RETRY_DELAY_WITH_OPEN_LANES` applies instead while
/// another lane to the same node is open.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_WITH_OPEN_LANES: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts routing packets by the table in `setting`, and closes the lanes to nodes that are no
/// longer peers.
pub(in crate::links) fn apply_table(shared: &Rc<LinksState>, setting: Rc<LinksSettings>) {
    let switch = &shared.switch;
    let is_new_table = !Rc::ptr_eq(&switch.applied.replace(setting.clone()), &setting);
    if is_new_table {
        let owners = match &setting.table.network {
            Some(network) => AddressOwners::new(setting.node, network),
            None => AddressOwners::default(),
        };
        switch.address_owners.replace(owners);
    }
    switch.lanes.borrow_mut().retain(|node, _| peer_address(shared, *node).is_some());
    retry_held_packets(shared);
    reopen_missing_lanes(shared);
}

/// Retries the packets that were held back because an earlier table could not route them. Those
/// that still have no route are held again, until they expire.
fn retry_held_packets(shared: &Rc<LinksState>) {
    for packet in shared.switch.held_packets.take() {
        if packet.since.elapsed() >= TABLE_PROPAGATION_DELAY {
            continue;
        }
        let mut lanes_to_flush = Vec::new();
        // A packet with a sender came from another node, and is for a local container. One without
        // is outgoing; encrypting it needs the scratch buffer that all lanes share.
        let is_handled = match packet.sender {
            Some(sender) => try_deliver(shared, sender, &packet.bytes),
            None => try_send(shared, &packet.bytes, &mut buffer(shared), &mut lanes_to_flush),
        };
        for lane in &lanes_to_flush {
            lane.send_batch(&mut buffer(shared));
        }
        if !is_handled {
            shared.switch.held_packets.borrow_mut().push(packet);
        }
    }
}

/// Frees buffers, expired packets and idle lanes, and reopens missing lanes. Call this every few
/// seconds.
pub(in crate::links) fn housekeep(shared: &Rc<LinksState>) {
    let switch = &shared.switch;
    let local_node = shared.settings().node;
    switch.buffer.take();
    switch.held_packets.borrow_mut().retain(|held| held.since.elapsed() < TABLE_PROPAGATION_DELAY);
    switch.held_packets.borrow_mut().shrink_to_fit();
    // Only the node with the lower id closes lanes. Otherwise each node might close the lane that
    // the other keeps.
    switch
        .lanes
        .borrow_mut()
        .iter_mut()
        .for_each(|(node, lanes)| lanes.release_unused(local_node < *node));
    reopen_missing_lanes(shared);
}

/// Opens a lane (a TLS tunnel for packets) to each peer that was used before but has no open lane.
/// Also tries the peers that the cluster considers lost, to learn whether their tasks are still
/// reachable.
fn reopen_missing_lanes(shared: &Rc<LinksState>) {
    let setting = shared.switch.applied();
    let mut lanes_by_node = shared.switch.lanes.borrow_mut();
    if !shared.switch.has_tun() {
        return;
    }
    let Some(network) = &setting.table.network else { return };
    for (node, peer) in &network.peers {
        let needs_lane = match lanes_by_node.get(node) {
            // Another attempt would fail too, until the device offers a carrier or opens a lane.
            Some(lanes) if peer.is_device() && lanes.failure.is_some() => {
                shared.receives_offers_from(*node)
            }
            Some(lanes) => !lanes.is_open(),
            None => peer.is_lost,
        };
        if needs_lane {
            start_opening_lane(shared, *node, lanes_by_node.entry(*node).or_default(), FIRST_LANE);
        }
    }
}

/// Returns the address of a peer's daemon, or `None` if this node must not have lanes to that node.
fn peer_address(shared: &LinksState, node: NodeId) -> Option<String> {
    if !shared.switch.has_tun() {
        return None;
    }
    shared.switch.applied().table.network.as_ref()?.peers.get(&node).map(|peer| peer.at.clone())
}

/// Borrows the buffer that all lanes share, allocating it if needed.
fn buffer(shared: &LinksState) -> RefMut<'_, Vec<u8>> {
    let mut buffer = shared.switch.buffer.borrow_mut();
    if buffer.is_empty() {
        *buffer = vec![0; BUFFER_BYTES];
    }
    buffer
}

/// Forwards the packets that the kernel routes to the TUN device to the nodes that own their
/// destinations, until the device is gone.
pub(in crate::links) async fn send_all(shared: Rc<LinksState>, tun: Rc<Async<Tun>>) {
    let mut batches = Vec::new();
    loop {
        match tun.read_with(|tun| send_some(&shared, tun, &mut batches)).await {
            Ok(()) => yield_now().await,
            Err(error) => {
                return log::warn!(
                    "stopped forwarding packets to other nodes: cannot read the TUN device: {error}"
                );
            }
        }
    }
}

/// Reads packets from the TUN device and sends them to other nodes, up to `BYTES_PER_YIELD`.
/// Returns `WouldBlock` when the device is empty.
///
/// A lane collects small packets to send them together. `batches` lists the lanes that have such
/// packets waiting, and this function flushes them before it returns.
fn send_some(shared: &Rc<LinksState>, tun: &Tun, batches: &mut Vec<Rc<Lane>>) -> io::Result<()> {
    let mut buffer = buffer(shared);

    // `plain` holds a length prefix followed by one packet. `cipher_buffer` is for encrypting it.
    let (plain, cipher_buffer) = buffer.split_at_mut(LENGTH_BYTES + PACKET_BYTES_MAX);
    let mut cost = 0;
    let mut read_result = Ok(());

    while cost < BYTES_PER_YIELD && read_result.is_ok() {
        // Charge a fixed amount per read too, so that many small packets also use up the budget.
        cost += PACKET_COST;
        match tun.read(&mut plain[LENGTH_BYTES..]) {
            Ok(length) => {
                cost += length;
                plain[..LENGTH_BYTES].copy_from_slice(&(length as u32).to_le_bytes());
                if let Some(framed) = plain.get(..LENGTH_BYTES + length)
                    && !try_send(shared, framed, cipher_buffer, batches)
                {
                    // The table has no route for this packet. Keep it, in case the next table has
                    // one.
                    let sending_peer = None;
                    hold_for_next_table(shared, sending_peer, framed);
                }
            }
            // The kernel could not hand over one packet (its offload settings do not fit in a
            // virtio header) and has dropped it. Go on to the next one.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {}
            Err(error) => read_result = Err(error),
        }
    }

    batches.drain(..).for_each(|lane| lane.send_batch(cipher_buffer));
    read_result
}

/// Sends or queues an outgoing packet. `framed` is a length prefix followed by the packet.
///
/// Returns false if the destination is unknown or belongs to this node, so that the caller can hold
/// the packet for a newer table. Adds the lane to `batches` if the caller must call `send_batch` on
/// it.
fn try_send(
    shared: &Rc<LinksState>,
    framed: &[u8],
    cipher_buffer: &mut [u8],
    batches: &mut Vec<Rc<Lane>>,
) -> bool {
    // Drop a malformed packet.
    let Some(header) = PacketHeader::parse(&framed[LENGTH_BYTES..]) else { return true };
    let Some(node) = shared.switch.address_owners.borrow().node_of(header.target) else {
        return false;
    };
    if node == shared.settings().node {
        return false;
    }

    // The flow's hash chooses its lane. Until that lane is open, use another lane or queue the
    // packet.
    let mut lanes_by_node = shared.switch.lanes.borrow_mut();
    let lanes = lanes_by_node.entry(node).or_default();
    let number = header.flow % LANE_COUNT;
    let lane = lanes.choose(number);
    let is_preferred_lane_open = lane.as_ref().is_some_and(|lane| lane.number == number);
    if !is_preferred_lane_open {
        start_opening_lane(shared, node, lanes, number);
    }
    match lane {
        Some(lane) => {
            let starts_batch = lane.send(framed, cipher_buffer);
            if starts_batch {
                batches.push(lane);
            }
        }
        None => lanes.queue_packet(framed),
    }
    true
}

/// Writes a received packet to the TUN device, or drops it if malformed. Returns false if the table
/// says that the packet is not from `sender` or not for this node.
fn try_deliver(shared: &LinksState, sender: NodeId, packet: &[u8]) -> bool {
    let Some(header) = PacketHeader::parse(packet) else { return true };
    let is_admitted =
        shared.switch.address_owners.borrow().admits(header, sender, shared.settings().node);
    if is_admitted && let Some(tun) = &*shared.switch.tun.borrow() {
        // A packet that the kernel does not take is lost, as in any router.
        let _ = tun.get_ref().write(packet);
    }
    is_admitted
}

/// Keeps a packet that the current table cannot route, in case the next table can. Drops the packet
/// if too much from `sender` is held already.
fn hold_for_next_table(shared: &LinksState, sender: Option<NodeId>, bytes: &[u8]) {
    let mut held_packets = shared.switch.held_packets.borrow_mut();
    let now = Instant::now();
    held_packets.retain(|held| now - held.since < TABLE_PROPAGATION_DELAY);

    let from_sender = held_packets.iter().filter(|held| held.sender == sender);
    // Small packets count as `PACKET_COST` bytes, which also limits their number.
    let held_bytes: usize = from_sender.map(|held| held.bytes.len().max(PACKET_COST)).sum();
    if held_bytes < HELD_BYTES_MAX {
        held_packets.push(HeldPacket { sender, bytes: bytes.to_vec(), since: now });
    }
}

/// Waits until a lane (a TLS tunnel for packets) to `node` is open, and starts opening one if
/// needed.
///
/// # Errors
/// No lane opens. If the previous attempt failed, returns that error without waiting.
pub(super) async fn wait_for_lane(shared: &Rc<LinksState>, node: NodeId) -> io::Result<()> {
    let opening = match shared.switch.lanes.borrow_mut().entry(node).or_default() {
        lanes if lanes.is_open() => return Ok(()),
        lanes => {
            let opening = start_opening_lane(shared, node, lanes, FIRST_LANE);
            if lanes.failure.is_none() { Some(opening) } else { None }
        }
    };

    if let Some(opening) = opening {
        opening.wait().await;
    }
    match shared.switch.tunnel_failure(node) {
        Some(failure) => Err(io::Error::new(failure.kind, failure.reason)),
        None => Ok(()),
    }
}

/// Starts opening lane `number` to `node` in the background, unless another attempt for that node
/// is running. `lanes` are the lanes to `node`. Returns a cell that is set when the running attempt
/// finishes.
fn start_opening_lane(
    shared: &Rc<LinksState>,
    node: NodeId,
    lanes: &mut Lanes,
    number: u8,
) -> Rc<OnceCell<()>> {
    let begin = || {
        let finished = Rc::new(OnceCell::new());
        shared
            .executor
            .spawn(open_and_run_lane(shared.clone(), node, number, finished.clone()))
            .detach();
        finished
    };
    lanes.opening.get_or_insert_with(begin).clone()
}

/// Opens lane `number` to `node`, sets `finished` when the attempt has succeeded or failed, and
/// then moves the lane's packets until it closes.
async fn open_and_run_lane(
    shared: Rc<LinksState>,
    node: NodeId,
    number: u8,
    finished: Rc<OnceCell<()>>,
) {
    // Pause after a recent failure. The pause is longer if other lanes to the node are open,
    // because the packets can use those meanwhile.
    let is_paused = |lanes: &Lanes| {
        let delay = if lanes.is_open() { RETRY_DELAY_WITH_OPEN_LANES } else { RETRY_DELAY };
        lanes.last_failed_attempt.is_some_and(|failed_at| failed_at.elapsed() < delay)
    };
    while shared.switch.lanes.borrow().get(&node).is_some_and(is_paused) {
        Timer::after(RETRY_DELAY).await;
    }

    let opened = Box::pin(open(&shared, node, number)).await;
    update_lanes(&shared, node, |lanes| {
        lanes.opening = None;
        if let Err(error) = &opened {
            log::debug!("cannot open a lane to node {node}: {error}");
            lanes.last_failed_attempt = Some(Instant::now());
            lanes.record_failure(error);
        }
    });
    let _ = finished.set(()).await;

    if let Ok(lane) = opened {
        run_lane(&shared, lane).await;
    }
}

/// Opens a packet tunnel (a lane) to `node`, on top of a TLS connection (a carrier). There can be
/// several lanes to one node, and `number` says which of them this is.
///
/// A node behind NAT cannot be dialed, so it "offers" idle carriers by opening them to this node in
/// advance. One of those is used if possible. Otherwise a new carrier is dialed.
async fn open(shared: &LinksState, node: NodeId, number: u8) -> io::Result<Rc<Lane>> {
    let address = peer_address(shared, node)
        .ok_or_else(|| io::Error::other("the other node is not part of this node's network"))?;
    if shared.receives_offers_from(node) {
        // Try at most two carriers. The first may have broken while idle. More attempts could go on
        // for ever with a node of an older release, which closes each carrier and offers a new one.
        let mut is_first_attempt = true;
        while let Some(carrier) = shared.take_idle_or_offered_carrier(node).await {
            let result = request_lane(shared, carrier, number).await;
            if result.is_ok() || !is_first_attempt {
                return result;
            }
            is_first_attempt = false;
        }
    }
    let is_packet_tunnel = true;
    let carrier = Rc::new(join::new_carrier(shared, node, &address, is_packet_tunnel).await?);
    request_lane(shared, carrier, number).await
}

/// Asks the other node to use the TLS connection `carrier` as the lane with this `number`. That
/// node agrees by sending an empty packet, or refuses by closing the connection.
async fn request_lane(
    shared: &LinksState,
    carrier: Rc<Carrier>,
    number: u8,
) -> io::Result<Rc<Lane>> {
    carrier.send_control(&shared.buffers, FrameKind::Lane, &[number]).await?;
    let lane = Lane::new(carrier, number);
    loop {
        let has_packet = match with_timeout(REPLY_TIMEOUT, receive(shared, &lane)).await {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(io::Error::other("the other node accepts no packets from this node"));
            }
            received => received?,
        };
        if has_packet {
            return Ok(lane);
        }
    }
}

/// Accepts another node's request to turn `carrier` into a lane, a tunnel for packets, and moves
/// its packets in the background until it closes. `message` holds the lane's number.
///
/// # Errors
/// This node does not exchange packets with the calling node.
pub(in crate::links) async fn serve(
    shared: &Rc<LinksState>,
    carrier: Carrier,
    message: &[u8],
) -> io::Result<()> {
    let number = *message.first().ok_or(ErrorKind::InvalidData)?;

    // The table that lists the calling node may arrive a moment later.
    let started = Instant::now();
    while peer_address(shared, carrier.node).is_none() {
        if started.elapsed() >= TABLE_PROPAGATION_DELAY {
            return Err(ErrorKind::PermissionDenied.into());
        }
        Timer::after(POLL_INTERVAL).await;
    }

    // Agree with an empty packet.
    carrier.send(&[0; LENGTH_BYTES], &mut buffer(shared))?;
    carrier.flush().await?;

    // A lane lasts for days, so it gets a task of its own, which holds less memory than the caller.
    let (state, lane) = (shared.clone(), Lane::new(Rc::new(carrier), number));
    shared.executor.spawn(async move { run_lane(&state, lane).await }).detach();
    Ok(())
}

/// Registers a new lane (packet tunnel), and moves its packets until it closes. Then removes it,
/// and opens another if it was the last lane to its node.
async fn run_lane(shared: &Rc<LinksState>, lane: Rc<Lane>) {
    // `carrier` is the lane's TLS connection.
    let node = lane.carrier.node;
    let started = Instant::now();
    if peer_address(shared, node).is_none() {
        return;
    }
    // Add the lane to those of its node. That sends any queued packets, using the shared buffer.
    shared.switch.lanes.borrow_mut().entry(node).or_default();
    update_lanes(shared, node, |lanes| lanes.add(lane.clone(), &mut buffer(shared)));

    let receive_all = async {
        loop {
            receive(shared, &lane).await?;
            yield_now().await;
        }
    };
    let error = match lane.keep_writing().or(receive_all).await {
        Ok(()) => ErrorKind::BrokenPipe.into(),
        Err(error) => error,
    };

    update_lanes(shared, node, |lanes| {
        lanes.remove(&lane, &error);
        // The retry delay counts from `last_failed_attempt`. Using the lane's start time delays the
        // reopening only if the lane has closed quickly, which prevents a tight loop.
        lanes.last_failed_attempt = lanes.last_failed_attempt.max(Some(started));
    });
    reopen_missing_lanes(shared);
}

/// Applies `change` to the lanes to a node, if the node is still a peer. Updates the switch if the
/// node's reachability has changed.
fn update_lanes(shared: &LinksState, node: NodeId, change: impl FnOnce(&mut Lanes)) {
    if let Some(lanes) = shared.switch.lanes.borrow_mut().get_mut(&node) {
        let had_failed = lanes.failure.is_some();
        change(lanes);
        if had_failed != lanes.failure.is_some() {
            shared.switch.request_update();
        }
    }
}

/// Waits for data on a lane, and writes each complete packet to the TUN device. A packet that the
/// current table does not allow is held for the next table. Returns whether any packet was
/// complete.
async fn receive(shared: &LinksState, lane: &Lane) -> io::Result<bool> {
    let sender = lane.carrier.node;
    let mut has_packets = false;
    let mut deliver = |packet: &[u8]| {
        has_packets = true;
        if !try_deliver(shared, sender, packet) {
            hold_for_next_table(shared, Some(sender), packet);
        }
    };
    // `carrier` is the lane's TLS connection. Decrypt its records, and split them into packets.
    let borrow_buffer = || RefMut::map(buffer(shared), Vec::as_mut_slice);
    let on_record =
        |bytes: &[u8]| packets::split(&mut lane.partial_packet.borrow_mut(), bytes, &mut deliver);
    lane.carrier.receive_records(borrow_buffer, on_record).await?;
    lane.last_received.set(Instant::now());
    Ok(has_packets)
}
