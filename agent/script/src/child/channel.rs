//! A script runs in a child process, and the parent process is called its host. This module defines
//! the child's end of the socket to the host, and the events that wake the script.

use std::{cell::Cell, io, os::unix::net::UnixStream, process};

use serde_json::Value;

use crate::{
    frame,
    frame::{ToChild, ToHost},
};
use disco_os::process::end_session;

/// An event that lets the script continue.
pub(super) enum Event {
    /// The host has sent a message.
    Frame(ToChild),
    /// A `fetch` has finished.
    Fetched { id: u64, result: Result<Value, String> },
    /// A `fetch` was refused, because the script lacks a permission.
    Refused(String),
    /// A program started with `run` has finished.
    Ran { id: u64, result: Result<Value, String> },
}

/// The stack size of all threads except the main thread. It is enough for a TLS connection, but
/// small compared with the process's memory limit.
pub(crate) const THREAD_STACK_BYTES: usize = 512 * 1024;

/// The socket to the host, and whether the host currently believes that the script is running.
pub(super) struct HostChannel {
    socket: UnixStream,
    busy: Cell<bool>,
}

impl HostChannel {
    pub(super) fn new(socket: UnixStream) -> HostChannel {
        HostChannel { socket, busy: Cell::new(true) }
    }

    /// Sends a frame that is known to be within the size limit. If the host is gone, exits this
    /// process, because nothing is left to do.
    pub(super) fn send(&self, frame: &ToHost) {
        if self.try_send(frame).is_err() {
            kill_session_and_exit();
        }
    }

    /// Sends a frame that may exceed the size limit. If the host is gone, exits this process.
    ///
    /// # Errors
    /// The frame is too large.
    pub(super) fn try_send(&self, frame: &ToHost) -> io::Result<()> {
        let bytes = frame::encode(frame, disco_model::base::limits::SCRIPT_FRAME_BYTES_MAX)?;
        if io::Write::write_all(&mut &self.socket, &bytes).is_err() {
            kill_session_and_exit();
        }
        Ok(())
    }

    /// Whether the host believes that the script is running, and so counts its time.
    pub(super) fn is_busy(&self) -> bool {
        self.busy.get()
    }

    /// Records whether the script is running, without a message to the host, which knows already.
    pub(crate) fn set_busy_silently(&self, busy: bool) {
        self.busy.set(busy);
    }

    /// Tells the host whether the script is running or waiting, if that has changed.
    pub(crate) fn set_busy(&self, busy: bool) {
        if self.busy.replace(busy) != busy {
            self.send(if busy { &ToHost::Busy } else { &ToHost::Waiting });
        }
    }
}

/// Kills the programs that this process started, and exits.
pub(super) fn kill_session_and_exit() -> ! {
    end_session(process::id());
    process::exit(0)
}
