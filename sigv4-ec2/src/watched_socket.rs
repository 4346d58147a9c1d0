//! A TCP connection for ureq that regularly passes its socket to a callback (a [`SocketWatcher`]),
//! which can, for example, limit the socket's rate.
//!
//! ureq's own connection hides its socket. This one also interrupts a waiting read or write several
//! times a second, so the watcher needs no thread.

use std::{
    fmt,
    io::{self, ErrorKind, Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};
use ureq::{
    Error, Timeout,
    unversioned::transport::{Buffers, ConnectionDetails, LazyBuffers, NextTimeout, Transport},
};

/// The longest time that a read or write waits before the watcher is called again.
const WATCH_EVERY: Duration = Duration::from_millis(100);
/// The time limit for connecting if the agent has none.
const CONNECT_MAX: Duration = Duration::from_secs(120);
/// The shortest time that one address gets.
const ATTEMPT_MIN: Duration = Duration::from_millis(10);

/// A function that gets the socket of one connection before each read and write, and several times
/// a second while one of them waits.
pub type SocketWatcher = Box<dyn FnMut(&TcpStream) + Send + Sync>;

struct WatchedSocket {
    socket: TcpStream,
    buffers: LazyBuffers,
    watcher: SocketWatcher,
}

/// Connects to the first of the addresses that answers. Each address but the last gets half of the
/// remaining time.
pub(crate) fn connect(
    details: &ConnectionDetails<'_>,
    watcher: SocketWatcher,
) -> Result<Box<dyn Transport>, Error> {
    let deadline = Instant::now() + details.timeout.not_zero().map_or(CONNECT_MAX, |limit| *limit);
    let mut failure = Error::ConnectionFailed;
    for (index, address) in details.addrs.iter().enumerate() {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let is_last = index + 1 == details.addrs.len();
        let limit = if is_last { remaining } else { remaining / 2 };
        match TcpStream::connect_timeout(address, limit.max(ATTEMPT_MIN)) {
            Ok(socket) => {
                let config = details.config;
                socket.set_nodelay(config.no_delay())?;
                socket.set_read_timeout(Some(WATCH_EVERY))?;
                socket.set_write_timeout(Some(WATCH_EVERY))?;
                let buffers =
                    LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size());
                return Ok(Box::new(WatchedSocket { socket, buffers, watcher }));
            }
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                failure = Error::Timeout(Timeout::Connect);
            }
            Err(error) => failure = Error::Io(error),
        }
    }
    Err(failure)
}

/// Repeats `attempt`, a read or a write on `socket`, until it transfers bytes, fails, or `timeout`
/// has passed since `began`. Calls the watcher before each attempt.
fn watch_during(
    socket: &TcpStream,
    watcher: &mut SocketWatcher,
    timeout: NextTimeout,
    began: Instant,
    mut attempt: impl FnMut(&TcpStream) -> io::Result<usize>,
) -> Result<usize, Error> {
    loop {
        if !timeout.after.is_not_happening() && began.elapsed() >= *timeout.after {
            return Err(Error::Timeout(timeout.reason));
        }
        watcher(socket);
        match attempt(socket) {
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            result => return Ok(result?),
        }
    }
}

impl Transport for WatchedSocket {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        let began = Instant::now();
        let mut output = &self.buffers.output()[..amount];
        while !output.is_empty() {
            let write = |mut socket: &TcpStream| socket.write(output);
            match watch_during(&self.socket, &mut self.watcher, timeout.for_write(), began, write)?
            {
                0 => return Err(Error::Io(ErrorKind::WriteZero.into())),
                written => output = &output[written..],
            }
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let input = self.buffers.input_append_buf();
        let read = |mut socket: &TcpStream| socket.read(input);
        let amount = watch_during(
            &self.socket,
            &mut self.watcher,
            timeout.for_read(),
            Instant::now(),
            read,
        )?;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    /// Whether this idle connection can carry another request: the server has neither closed it
    /// nor sent anything.
    fn is_open(&mut self) -> bool {
        if self.socket.set_nonblocking(true).is_err() {
            return false;
        }
        let peeked = self.socket.peek(&mut [0]);
        let is_silent = peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        is_silent && self.socket.set_nonblocking(false).is_ok()
    }
}

impl fmt::Debug for WatchedSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("WatchedSocket").field(&self.socket).finish()
    }
}

#[cfg(test)]
mod tests {
    use crate::connect::HttpConnector;
    use std::{
        net::TcpListener,
        sync::atomic::{AtomicUsize, Ordering},
        time::Duration,
    };
    use ureq::{Agent, Error, Timeout, unversioned::resolver::DefaultResolver};

    #[test]
    fn the_watcher_is_called_until_a_silent_server_times_out() {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let connector = HttpConnector::new(None)
            .watching(|| Box::new(|_| _ = CALLS.fetch_add(1, Ordering::Relaxed)));
        let limit = Some(Duration::from_secs(2));
        let config = Agent::config_builder().proxy(None).timeout_per_read(limit).build();
        let agent = Agent::with_parts(config, connector, DefaultResolver::default());

        let error =
            agent.get(format!("http://{}/", silent.local_addr().unwrap())).call().unwrap_err();
        assert!(matches!(error, Error::Timeout(Timeout::PerRead)), "{error}");
        assert!(CALLS.load(Ordering::Relaxed) > 3);
    }
}
