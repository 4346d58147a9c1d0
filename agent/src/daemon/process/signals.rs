//! Receives signals through a file descriptor (signalfd(2)). Signals are queued there until the
//! daemon reads them, so no signal handler runs.

use disco_os::{
    syscall,
    syscall::{SIGHUP, SIGINT, SIGTERM},
};
use smol::Async;
use std::{fs::File, io};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::daemon) enum Signal {
    /// SIGTERM or SIGINT.
    Stop,
    /// SIGHUP.
    Reload,
}

pub(in crate::daemon) struct Signals(Async<File>);

/// Blocks the signals, so that they are queued and can be read from the returned descriptor. Call
/// this before the first thread starts: new threads inherit the set of blocked signals.
pub(crate) fn block_signals() -> io::Result<File> {
    Ok(syscall::signals(&[SIGTERM, SIGINT, SIGHUP])?.into())
}

impl Signals {
    /// `signals_fd`: the descriptor from [`block_signals`].
    pub(in crate::daemon) fn new(signals_fd: File) -> io::Result<Signals> {
        Ok(Signals(Async::new(signals_fd)?))
    }

    /// Waits for the next signal.
    pub(in crate::daemon) async fn next(&self) -> io::Result<Signal> {
        let number = self.0.read_with(syscall::next_signal).await?;
        Ok(if number == SIGHUP { Signal::Reload } else { Signal::Stop })
    }

    /// Waits for SIGTERM or SIGINT.
    pub(in crate::daemon) async fn stop(&self) {
        loop {
            match self.next().await {
                Ok(Signal::Stop) => return,
                Ok(Signal::Reload) => {}
                Err(error) => {
                    log::error!("cannot read signals any more: {error}");
                    return std::future::pending().await;
                }
            }
        }
    }
}
