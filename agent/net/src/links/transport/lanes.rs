//! A lane is a TLS connection that tunnels containers' IP packets between two nodes, in both
//! directions. This module holds the lanes to one peer node, and `routing` opens and uses them.
//!
//! Two nodes have several lanes, so that a lost TCP segment delays only some of the tunneled flows.
//! A lane that is full or broken drops packets, as a network would, and the containers retransmit
//! them.

use super::carrier::Carrier;
use async_channel::{Receiver, Sender};
use rustix::net::sockopt;
use smol::lock::OnceCell;
use std::{
    cell::{Cell, RefCell},
    io::{self, ErrorKind},
    net::Shutdown,
    rc::Rc,
    time::{Duration, Instant},
};

pub(in crate::links) const LANE_COUNT: u8 = 8;
/// How many lanes to one peer may be open. Each number can occur four times: both nodes may open it
/// at the same moment, and during an upgrade each node runs two `discod links` processes.
const OPEN_MAX: usize = 4 * LANE_COUNT as usize;
/// Packets up to this size are collected, and sent in one TLS record.
const SMALL_BYTES: usize = 2048;
const BATCH_BYTES: usize = 16 * 1024;
/// A lane is full when this much waits for its socket. Small packets get more room, so that a
/// download does not displace them.
const UNSENT_BYTES_MAX: usize = 64 * 1024;
const UNSENT_SMALL_BYTES_MAX: usize = 256 * 1024;
/// How many unsent bytes the kernel may queue for a lane's socket. The queue is kept short, because
/// new packets of all flows in the lane must wait behind it.
const KERNEL_UNSENT_BYTES: i32 = 256 * 1024;
/// How many bytes of packets may be queued until the first lane to a node opens. This is enough for
/// the SYNs of 7,000 connections.
const WAITING_BYTES_MAX: usize = 512 * 1024;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// When a lane times out, the lanes that have received nothing for this long are closed too.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

pub(in crate::links) struct Lane {
    pub carrier: Rc<Carrier>,
    pub number: u8,
    /// The start of a received packet whose rest has not arrived yet.
    pub partial_packet: RefCell<Vec<u8>>,
    pub last_received: Cell<Instant>,
    last_written: Cell<Instant>,
    batch: RefCell<Vec<u8>>,
    /// A channel that wakes [`Lane::keep_writing`] when a write has failed, or has left bytes that
    /// the socket did not accept.
    incomplete: (Sender<io::Result<()>>, Receiver<io::Result<()>>),
}

impl Lane {
    /// Turns a TLS connection to another node into the lane (packet tunnel) with this `number`.
    pub(in crate::links) fn new(carrier: Rc<Carrier>, number: u8) -> Rc<Lane> {
        // Use BBR, which keeps its pace when segments are lost. Ignore errors: a lane also works
        // without these options.
        let _ = sockopt::set_tcp_congestion(&carrier.socket, "bbr");
        let _ = disco_os::syscall::limit_unsent(&carrier.socket, KERNEL_UNSENT_BYTES);

        let heard = Cell::new(Instant::now());
        let written = Cell::new(Instant::now());
        let incomplete = async_channel::bounded(1);
        Rc::new(Lane {
            carrier,
            number,
            partial_packet: RefCell::default(),
            last_received: heard,
            last_written: written,
            batch: RefCell::default(),
            incomplete,
        })
    }

    /// Sends a length-prefixed packet, or drops it if the lane is full. Small packets are batched.
    /// Returns true if the packet starts a new batch, so that the caller must call `send_batch`
    /// soon.
    pub(in crate::links) fn send(&self, framed: &[u8], cipher_buffer: &mut [u8]) -> bool {
        let is_small = framed.len() <= SMALL_BYTES;
        // Small packets have a higher limit, so that a download does not displace them.
        let unsent_max = if is_small { UNSENT_SMALL_BYTES_MAX } else { UNSENT_BYTES_MAX };
        if self.carrier.unsent_bytes() >= unsent_max {
            return false;
        }

        // Flush the batch if it is full, or before a large packet so that the order is kept.
        if !is_small || self.batch.borrow().len() + framed.len() > BATCH_BYTES {
            self.send_batch(cipher_buffer);
        }
        if !is_small {
            self.write(framed, cipher_buffer);
            return false;
        }

        let mut batch = self.batch.borrow_mut();
        let starts_batch = batch.is_empty();
        batch.extend_from_slice(framed);
        starts_batch
    }

    pub(in crate::links) fn send_batch(&self, cipher_buffer: &mut [u8]) {
        let mut batch = self.batch.borrow_mut();
        if !batch.is_empty() {
            self.write(&batch, cipher_buffer);
            batch.clear();
        }
    }

    fn write(&self, bytes: &[u8], cipher_buffer: &mut [u8]) {
        self.last_written.set(Instant::now());
        let sent = self.carrier.send(bytes, cipher_buffer);
        if sent.is_err() || self.carrier.unsent_bytes() > 0 {
            // If the channel is full, a wake-up is already pending.
            let _ = self.incomplete.0.try_send(sent);
        }
    }

    /// Writes what the socket did not take at once, until the lane breaks.
    pub(in crate::links) async fn keep_writing(&self) -> io::Result<()> {
        while let Ok(sent) = self.incomplete.1.recv().await {
            sent?;
            self.carrier.flush().await?;
        }
        Ok(())
    }

    /// Shuts the socket down. After `Shutdown::Write`, packets that are under way still arrive.
    fn close(&self, how: Shutdown) {
        // This fails only if it is closed already.
        let _ = self.carrier.socket.get_ref().shutdown(how);
    }
}

/// Why no lane to a peer is open.
#[derive(Clone)]
pub(in crate::links) struct LaneError {
    pub kind: ErrorKind,
    pub reason: String,
    pub since: Instant,
    pub last: Instant,
}

/// The lanes to one peer.
#[derive(Default)]
pub(in crate::links) struct Lanes {
    /// The newest is last.
    open: Vec<Rc<Lane>>,
    /// The running attempt to open a lane. The cell is set when the attempt finishes.
    pub opening: Option<Rc<OnceCell<()>>>,
    /// When the last attempt failed.
    pub last_failed_attempt: Option<Instant>,
    /// The packets that wait for the first lane.
    pub queued_packets: Vec<u8>,
    pub failure: Option<LaneError>,
}

impl Lanes {
    pub(in crate::links) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// The lane with this number, or else any other.
    pub(in crate::links) fn choose(&self, number: u8) -> Option<Rc<Lane>> {
        self.open.iter().rfind(|lane| lane.number == number).or(self.open.first()).cloned()
    }

    /// Queues a packet until the first lane opens, or drops it if the queue is full.
    pub(in crate::links) fn queue_packet(&mut self, framed: &[u8]) {
        if self.queued_packets.len() + framed.len() <= WAITING_BYTES_MAX {
            self.queued_packets.extend_from_slice(framed);
        }
    }

    /// Adds a new lane, sends the queued packets on it, and clears any failure.
    pub(in crate::links) fn add(&mut self, lane: Rc<Lane>, cipher_buffer: &mut [u8]) {
        if self.open.len() == OPEN_MAX {
            self.open.remove(0).close(Shutdown::Both);
        }
        std::mem::take(&mut self.queued_packets)
            .chunks(BATCH_BYTES)
            .for_each(|bytes| lane.write(bytes, cipher_buffer));
        self.open.push(lane);
        (self.failure, self.last_failed_attempt) = (None, None);
    }

    /// Removes a broken lane. If the peer seems unreachable, also closes the other silent lanes.
    pub(in crate::links) fn remove(&mut self, lane: &Rc<Lane>, error: &io::Error) {
        self.open.retain(|other| !Rc::ptr_eq(other, lane));
        if matches!(
            error.kind(),
            ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
        ) {
            // Otherwise the flows would move from one dead lane to the next, and wait for each.
            self.open
                .extract_if(.., |other| other.last_received.get().elapsed() >= SILENCE_TIMEOUT)
                .for_each(|other| other.close(Shutdown::Both));
            self.record_failure(error);
        }
    }

    /// Records that the peer is unreachable, and drops the packets that were queued for it. Does
    /// nothing if a lane is still open.
    pub(in crate::links) fn record_failure(&mut self, error: &io::Error) {
        if self.is_open() {
            return;
        }
        let now = Instant::now();
        let since = self.failure.as_ref().map_or(now, |earlier| earlier.since);
        self.failure =
            Some(LaneError { kind: error.kind(), reason: error.to_string(), since, last: now });
        self.queued_packets = Vec::new();
    }

    /// Frees unused buffer memory. With `close_idle`, also closes the idle lanes (packet tunnels)
    /// except the newest. One lane stays, because opening a new lane needs the peer's daemon.
    pub(in crate::links) fn release_unused(&mut self, close_idle: bool) {
        if close_idle && let Some(newest) = self.open.len().checked_sub(1) {
            let is_idle = |lane: &mut Rc<Lane>| {
                let last_used = lane.last_received.get().max(lane.last_written.get());
                last_used.elapsed() >= IDLE_TIMEOUT
            };
            for lane in self.open.extract_if(..newest, is_idle) {
                lane.close(Shutdown::Write);
            }
        }
        for lane in &self.open {
            lane.partial_packet.borrow_mut().shrink_to_fit();
            lane.batch.borrow_mut().shrink_to_fit();
        }
    }
}

impl Drop for Lanes {
    fn drop(&mut self) {
        self.open.iter().for_each(|lane| lane.close(Shutdown::Both));
    }
}
