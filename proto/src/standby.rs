//! A *standby line*: the one connection that an idle device keeps open, to the leader.
//!
//! The device sends a heartbeat of one byte, and the leader answers it. The leader also sends a
//! `Signal` when it needs the device. The line is plain TLS, because an HTTP/2 connection would
//! take several times the memory on a leader that holds a thousand of them.

use std::{
    convert::Infallible,
    io::{self, ErrorKind},
    time::{Duration, Instant},
};

use async_io::Timer;
use disco_model::base::{
    ids::NodeId,
    limits::{DEVICE_HEARTBEAT_MS, DEVICE_LOST_AFTER_MS, REQUEST_TIMEOUT_MS},
};
use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, future::or};
use smol::channel::Receiver;

use crate::{callback::CallbackId, io::with_timeout};

/// The name of this protocol in the TLS handshake (ALPN).
pub(crate) const PROTOCOL: &[u8] = b"disco-standby/1";

/// The first byte of each message. Only `CALL_BACK` has more: a node's id, and a `CallbackId`.
const HEARTBEAT: u8 = 0;
const WAKE: u8 = 1;
const CALL_BACK: u8 = 2;

/// The times of a line. Tests use shorter ones.
#[derive(Clone, Copy)]
pub(crate) struct Timing {
    heartbeat: Duration,
    /// How long a heartbeat's answer, or the rest of a message, may take.
    answer: Duration,
    /// The leader closes a line that is silent for this long.
    silence: Duration,
}

pub(crate) const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(DEVICE_HEARTBEAT_MS),
    answer: Duration::from_millis(REQUEST_TIMEOUT_MS),
    silence: Duration::from_millis(DEVICE_LOST_AFTER_MS),
};

/// What the leader asks of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Send a report, to get new orders.
    Wake,
    /// Open a connection to this manager (see `Callbacks`).
    CallBack(NodeId, CallbackId),
}

/// The leader's end of an accepted line.
pub struct StandbyLine {
    /// The signals to send. The line ends when this channel closes.
    pub signals: Receiver<Signal>,
    pub on_heartbeat: Box<dyn Fn() + Send + Sync>,
}

/// Runs the leader's end of a line, and returns why it has ended. Heartbeats that come much too
/// often end it, because each makes work for the leader.
pub(crate) async fn serve(
    mut io: impl AsyncRead + AsyncWrite + Unpin,
    line: StandbyLine,
    timing: Timing,
) -> io::Result<Infallible> {
    let mut heard_at = Instant::now();
    loop {
        let signal = async { line.signals.recv().await.map(Some).map_err(io::Error::other) };
        let heartbeat = async {
            let kind = read_kind(&mut io, heard_at + timing.silence).await?;
            let is_due = heard_at.elapsed() >= timing.heartbeat / 4;
            if kind == Some(HEARTBEAT) && is_due { Ok(None) } else { Err(unexpected(kind)) }
        };
        let message = match or(signal, heartbeat).await? {
            Some(Signal::Wake) => vec![WAKE],
            Some(Signal::CallBack(manager, id)) => {
                [&[CALL_BACK][..], &manager.0.to_be_bytes(), &id].concat()
            }
            None => {
                heard_at = Instant::now();
                (line.on_heartbeat)();
                vec![HEARTBEAT]
            }
        };
        send(&mut io, &message, timing).await?;
    }
}

/// Runs the device's end of a line, and returns why it has ended.
pub(crate) async fn keep(
    mut io: impl AsyncRead + AsyncWrite + Unpin,
    mut on_signal: impl FnMut(Signal),
    timing: Timing,
) -> io::Result<Infallible> {
    let mut sent_at = Instant::now();
    let mut awaits_answer = false;
    loop {
        let deadline = sent_at + if awaits_answer { timing.answer } else { timing.heartbeat };
        match read_kind(&mut io, deadline).await? {
            None if !awaits_answer => {
                send(&mut io, &[HEARTBEAT], timing).await?;
                (sent_at, awaits_answer) = (Instant::now(), true);
            }
            Some(HEARTBEAT) => awaits_answer = false,
            Some(WAKE) => on_signal(Signal::Wake),
            Some(CALL_BACK) => {
                let (mut manager, mut id) = ([0; 8], CallbackId::default());
                let rest = async {
                    io.read_exact(&mut manager).await?;
                    io.read_exact(&mut id).await
                };
                with_timeout(timing.answer, rest).await.ok_or(ErrorKind::TimedOut)??;
                on_signal(Signal::CallBack(NodeId(u64::from_be_bytes(manager)), id));
            }
            other => return Err(unexpected(other)),
        }
    }
}

/// Reads the first byte of a message. Returns `None` if none arrives before `deadline`.
async fn read_kind(io: &mut (impl AsyncRead + Unpin), deadline: Instant) -> io::Result<Option<u8>> {
    let read = async {
        let mut kind = [0];
        io.read_exact(&mut kind).await.map(|()| Some(kind[0]))
    };
    let timeout = async {
        Timer::at(deadline).await;
        Ok(None)
    };
    or(read, timeout).await
}

async fn send(
    io: &mut (impl AsyncWrite + Unpin),
    message: &[u8],
    timing: Timing,
) -> io::Result<()> {
    let sent = async {
        io.write_all(message).await?;
        io.flush().await
    };
    with_timeout(timing.answer, sent).await.ok_or(ErrorKind::TimedOut)?
}

fn unexpected(kind: Option<u8>) -> io::Error {
    if kind.is_some() { ErrorKind::InvalidData.into() } else { ErrorKind::TimedOut.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smol::{Async, channel::unbounded};
    use std::os::unix::net::UnixStream;

    const QUICK: Timing = Timing {
        heartbeat: Duration::from_millis(20),
        answer: Duration::from_millis(500),
        silence: Duration::from_millis(500),
    };

    fn end_of(line: impl Future<Output = io::Result<Infallible>>) -> ErrorKind {
        let Err(error) = smol::block_on(line);
        error.kind()
    }

    #[test]
    fn a_line_carries_signals_and_heartbeats_until_the_leader_closes_it() {
        let (leader, device) = Async::<UnixStream>::pair().expect("a pair of sockets");
        let (sender, signals) = unbounded();
        let sent = [Signal::Wake, Signal::CallBack(NodeId(7), [9; 16])];
        for signal in sent {
            sender.try_send(signal).expect("the channel is open");
        }
        let line = StandbyLine { signals, on_heartbeat: Box::new(move || _ = sender.close()) };
        let mut received = Vec::new();
        let kept = keep(device, |signal| received.push(signal), QUICK);
        assert_eq!(end_of(or(kept, serve(leader, line, QUICK))), ErrorKind::Other);
        assert_eq!(received, sent);
    }

    #[test]
    fn each_end_gives_up_a_silent_line() {
        let (one, _other) = Async::<UnixStream>::pair().expect("a pair of sockets");
        assert_eq!(end_of(keep(&one, drop, QUICK)), ErrorKind::TimedOut);
        let (_sender, signals) = unbounded();
        let line = StandbyLine { signals, on_heartbeat: Box::new(|| ()) };
        assert_eq!(end_of(serve(&one, line, QUICK)), ErrorKind::TimedOut);
    }

    #[test]
    fn a_flood_of_heartbeats_ends_the_line() {
        let (leader, mut device) = Async::<UnixStream>::pair().expect("a pair of sockets");
        smol::block_on(device.write_all(&[HEARTBEAT; 100])).expect("the socket is open");
        let (_sender, signals) = unbounded();
        let line = StandbyLine { signals, on_heartbeat: Box::new(|| ()) };
        assert_eq!(end_of(serve(leader, line, TIMING)), ErrorKind::InvalidData);
    }
}
