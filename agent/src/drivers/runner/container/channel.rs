//! The messages from the runner to `discod __container`: four bytes with the length, then the message.
//!
//! The runner sends one [`Errand`]. If the container is new, it then sends one byte as soon as the task's record is on the disk and its
//! links are open. The child answers only if something fails, with text for people. When it becomes the image's program, its end of the
//! connection closes.

use super::plan::{Plan, Process};
use crate::model::codec;
use async_io::Timer;
use futures_lite::{AsyncReadExt, FutureExt};
use minicbor::{Decode, Encode};
use smol::Async;
use std::{
    io::{self, ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    time::Duration,
};

/// A longer answer is cut off.
const ANSWER_BYTES_MAX: u64 = 4096;
/// How long the child may take.
const PATIENCE: Duration = Duration::from_secs(3);
/// A plan has at most the size of a declaration and an image's configuration.
const ERRAND_BYTES_MAX: usize = 1 << 20;

/// What the child has to do.
#[derive(Debug, Encode, Decode)]
pub enum Errand {
    /// Build the container around itself, and become its program.
    #[n(0)]
    Build(#[n(0)] Box<Plan>),
    /// Enter the container of the process `first`, and become a program there.
    #[n(1)]
    Enter {
        #[n(0)]
        first: u32,
        #[n(1)]
        process: Box<Process>,
    },
    /// As `Enter`, for a runner that is not root. `first` is the process id as the node sees it.
    #[n(2)]
    EnterAsUser {
        #[n(0)]
        first: u32,
        #[n(1)]
        process: Box<Process>,
    },
    /// Keep running outside the container and forward its connections.
    #[n(3)]
    Relay(#[n(0)] RelayOrder),
    /// Find out whether containers can run with their files in this folder.
    #[n(4)]
    Try(#[n(0)] String),
}

/// What the relay of one container does.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RelayOrder {
    /// The first process of the container.
    #[n(0)]
    pub first: u32,
    /// The node's address.
    #[n(1)]
    pub host: String,
    #[n(2)]
    pub ports: Vec<RelayPort>,
}

/// A port of the node that leads to a port of the container.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RelayPort {
    /// Address and port on the node.
    #[n(0)]
    pub at: String,
    #[n(1)]
    pub udp: bool,
    #[n(2)]
    pub inside: u16,
}

pub fn send(mut to: &UnixStream, errand: &Errand) -> io::Result<()> {
    let bytes = codec::encode(errand);
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_ne_bytes()[..], &bytes].concat())
}

/// # Errors
/// The runner is gone.
pub fn receive(mut from: &UnixStream) -> io::Result<Errand> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_ne_bytes(length) as usize;
    if length > ERRAND_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    codec::decode(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))
}

/// Waits until the child has become the program. If that takes very long, for example because a large volume is filled, the container
/// counts as started. The child then writes any later error to the task's log.
///
/// # Errors
/// The reason why the child has failed.
pub async fn answer(from: UnixStream) -> Result<(), String> {
    let mut text = Vec::new();
    if let Ok(from) = Async::new(from) {
        let read = async {
            // If the child ends before it has read everything, the connection ends with an error. Only the text matters, not this error.
            let _ = (&from).take(ANSWER_BYTES_MAX).read_to_end(&mut text).await;
        };
        let late = async {
            Timer::after(PATIENCE).await;
        };
        read.or(late).await;
    }
    if text.is_empty() { Ok(()) } else { Err(String::from_utf8_lossy(&text).into_owned()) }
}
