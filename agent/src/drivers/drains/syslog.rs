//! Sends lines as messages of syslog (RFC 5424): over TLS (RFC 5425), TCP (RFC 6587), UDP (RFC
//! 5426), or to a socket of the machine.

use super::roots;
use disco_model::{
    base::units::rfc3339,
    services::{
        log_drain::{FACILITIES, LogDrain, LogReceiver, TAG_BYTES_MAX},
        task::TaskNumber,
    },
};
use disco_runner::task_logs::lines::LogLine;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, pki_types::ServerName};
use std::{
    io::{self, ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream, ToSocketAddrs, UdpSocket},
    os::unix::net::UnixDatagram,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

const SILENCE_MAX: Duration = Duration::from_secs(15);
/// A connection that was idle for this long is replaced. A router may have dropped it silently, and
/// the next lines would then be lost.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A proxy without a server behind it accepts a connection, and closes it within this time. The
/// first batch is then sent again.
const REFUSED_WITHIN: Duration = Duration::from_millis(500);
/// A log does not say which lines were errors, so all have the severity "informational".
const SEVERITY: usize = 6;
/// UDP has no flow control. Without pauses, a backlog would overrun the receiver.
const BURST_LINES: usize = 32;
const BURST_PAUSE: Duration = Duration::from_millis(5);

enum Socket {
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
    Tcp(TcpStream),
    Udp(UdpSocket),
    Unix(UnixDatagram),
}

pub(super) struct Syslog {
    socket: Socket,
    priority: usize,
    used_at: Instant,
    is_new: bool,
}

impl Syslog {
    /// Connects to a syslog `receiver`. `drain` supplies the facility and the trusted root
    /// certificates.
    pub(super) fn connect(receiver: LogReceiver, drain: &LogDrain) -> io::Result<Syslog> {
        let socket = match receiver {
            LogReceiver::Web => return Err(ErrorKind::Unsupported.into()),
            LogReceiver::Tcp(host, port) => Socket::Tcp(at_any(host, port, tcp)?),
            LogReceiver::Tls(host, port) => {
                Socket::Tls(Box::new(StreamOwned::new(tls(host, drain)?, at_any(host, port, tcp)?)))
            }
            LogReceiver::Udp(host, port) => Socket::Udp(at_any(host, port, udp)?),
            LogReceiver::Unix(path) => {
                let socket = UnixDatagram::unbound()?;
                socket.connect(path)?;
                socket.set_write_timeout(Some(SILENCE_MAX))?;
                Socket::Unix(socket)
            }
        };
        let facility = FACILITIES
            .iter()
            .position(|name| *name == drain.facility.as_deref().unwrap_or("daemon"))
            .unwrap_or_default();
        Ok(Syslog {
            socket,
            priority: facility * 8 + SEVERITY,
            used_at: Instant::now(),
            is_new: true,
        })
    }

    /// Returns whether the connection is closed or has been idle too long. Check this before each
    /// batch, because syslog has no acknowledgements, and the first write to a closed connection
    /// succeeds.
    pub(super) fn is_closed(&mut self) -> bool {
        self.used_at.elapsed() > IDLE_MAX || self.check().is_err()
    }

    /// Fails if the receiver has closed the connection, without blocking. A syslog server never
    /// sends data, so anything readable is an error too.
    fn check(&mut self) -> io::Result<()> {
        let (socket, stream): (TcpStream, &mut dyn Read) = match &mut self.socket {
            Socket::Tls(stream) => (stream.sock.try_clone()?, stream),
            Socket::Tcp(stream) => (stream.try_clone()?, stream),
            Socket::Udp(socket) => return socket.take_error()?.map_or(Ok(()), Err),
            Socket::Unix(_) => return Ok(()),
        };
        socket.set_nonblocking(true)?;
        match stream.read(&mut [0]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => socket.set_nonblocking(false),
            Err(error) => Err(error),
            Ok(_) => Err(io::Error::other(
                "the receiver closes the connection, or does not speak syslog",
            )),
        }
    }

    /// Sends `lines` as syslog messages, with `node` as the host name, `tag` as the application
    /// name and `task` as the process id. Syslog has no acknowledgements, so success only means
    /// that the connection was still open afterwards.
    pub(super) fn send(
        &mut self,
        node: &str,
        tag: &str,
        task: TaskNumber,
        lines: &[LogLine],
    ) -> io::Result<()> {
        let priority = self.priority;
        let node = node.replace(|c: char| !c.is_ascii_graphic(), "-");
        let task = task.0;
        let message = |line: &LogLine| {
            let header = format!(
                "<{priority}>1 {} {node} {tag:.TAG_BYTES_MAX$} {task} - - ",
                rfc3339(line.at_ms)
            );
            [header.as_bytes(), &line.text].concat()
        };
        let with_length_prefix =
            |message: Vec<u8>| [format!("{} ", message.len()).into_bytes(), message];

        let sent = match &mut self.socket {
            Socket::Tls(stream) => {
                write(stream, lines.iter().map(message).flat_map(with_length_prefix))
            }
            Socket::Tcp(stream) => {
                write(stream, lines.iter().flat_map(|line| [message(line), vec![b'\n']]))
            }
            Socket::Udp(socket) => lines.chunks(BURST_LINES).try_for_each(|burst| {
                burst
                    .iter()
                    .try_for_each(|line| socket.send(&message(line)).map(drop))
                    .map(|()| thread::sleep(BURST_PAUSE))
            }),
            // A local socket expects the shorter format that syslog(3) writes.
            Socket::Unix(socket) => {
                let header = format!("<{priority}>{tag}[{task}]: ");
                lines.iter().try_for_each(|line| {
                    socket.send(&[header.as_bytes(), &line.text].concat()).map(drop)
                })
            }
        };
        sent.map_err(|error| {
            if error.kind() == ErrorKind::WouldBlock { ErrorKind::TimedOut.into() } else { error }
        })?;

        self.used_at = Instant::now();

        // A proxy without a server behind it accepts a new connection and closes it soon after.
        // Wait for that, so that this batch is sent again.
        if std::mem::take(&mut self.is_new) {
            thread::sleep(REFUSED_WITHIN);
        }
        self.check()
    }
}

fn write(stream: &mut impl Write, parts: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
    stream.write_all(&parts.collect::<Vec<_>>().concat())?;
    stream.flush()
}

/// Calls `connect` for the addresses of `host` until one succeeds, or returns the first error. IPv4
/// comes first, because UDP cannot tell that nothing listens at an IPv6 address.
fn at_any<T>(host: &str, port: u16, connect: fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    let mut addresses: Vec<SocketAddr> = (host, port).to_socket_addrs()?.collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    let (first, others) = addresses.split_first().ok_or(ErrorKind::AddrNotAvailable)?;
    connect(*first)
        .or_else(|error| others.iter().find_map(|address| connect(*address).ok()).ok_or(error))
}

fn tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, SILENCE_MAX)?;
    stream.set_read_timeout(Some(SILENCE_MAX))?;
    stream.set_write_timeout(Some(SILENCE_MAX))?;
    // Limit how long sent data may stay unacknowledged. Otherwise writes to a dead machine would
    // seem to succeed for a quarter of an hour.
    rustix::net::sockopt::set_tcp_user_timeout(&stream, SILENCE_MAX.as_millis() as u32)?;
    Ok(stream)
}

fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(address).map(|()| socket)
}

/// Prepares a TLS client for `host`, which trusts the drain's root certificates or else the
/// machine's.
fn tls(host: &str, drain: &LogDrain) -> io::Result<ClientConnection> {
    let mut trusted = RootCertStore::empty();
    trusted.add_parsable_certificates(roots::of(drain).iter().map(|root| root.der().into()));
    if trusted.is_empty() {
        return Err(io::Error::other(
            "the node has no trusted CA certificates: install ca-certificates there, or set \
             `logs.root`",
        ));
    }
    let config = ClientConfig::builder_with_provider(proto::crypto_provider());
    let config = config
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(trusted);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    ClientConnection::new(Arc::new(config.with_no_client_auth()), name).map_err(io::Error::other)
}
