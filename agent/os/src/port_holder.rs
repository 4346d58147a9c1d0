//! Names the program that is using a port, so that the user knows what to stop.

use std::{
    fmt,
    fs::{self, File},
    io::{self, BufRead, BufReader, ErrorKind},
    net::{IpAddr, SocketAddr},
    path::Path,
};

/// One line of /proc/net/tcp or its like (proc_pid_net(5)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    pub address: SocketAddr,
    pub listens: bool,
    /// 0 if the program has closed the socket.
    pub inode: u64,
}

impl Socket {
    /// Parses one line of /proc/net/tcp, tcp6, udp or udp6. Returns `None` for the heading, or for
    /// a malformed line.
    ///
    /// The local address and the state are in hexadecimal. For example, a line that begins with `0:
    /// 0100007F:1F90 00000000:0000 0A` is a socket that listens at 127.0.0.1:8080.
    pub fn parse(line: &str) -> Option<Socket> {
        const LISTEN: &str = "0A";
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        let (ip, port) = local.split_once(':')?;
        // The kernel prints each four bytes of an address as one number.
        let word =
            |at: usize| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
        let ip = match ip.len() {
            8 => IpAddr::from(word(0)?),
            _ => IpAddr::from(
                <[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].concat()).ok()?,
            ),
        };

        let address = SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?);
        Some(Socket { address, listens: state == LISTEN, inode: inode.parse().ok()? })
    }

    /// Returns whether this socket and `other` have the same port, and the same or a wildcard
    /// address.
    pub fn overlaps(&self, other: SocketAddr) -> bool {
        let local_ip = self.address.ip();
        let ip = other.ip();
        self.address.port() == other.port()
            && (local_ip.is_unspecified() || ip.is_unspecified() || local_ip == ip)
    }
}

/// Lists the TCP or UDP sockets in this process's network namespace. The list is read lazily,
/// because it has megabytes on a busy machine.
pub fn sockets(udp: bool) -> impl Iterator<Item = Socket> {
    let names = if udp { ["udp", "udp6"] } else { ["tcp", "tcp6"] };
    let tables =
        names.into_iter().filter_map(|name| File::open(format!("/proc/self/net/{name}")).ok());
    tables
        .flat_map(|table| BufReader::new(table).lines().map_while(Result::ok))
        .filter_map(|line| Socket::parse(&line))
}

/// A program that listens on a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortHolder {
    /// The program cannot be identified, usually because it belongs to another Unix user.
    Unknown,
    Disco(u32),
    Other(u32, String),
}

impl PortHolder {
    /// Returns the program that listens at this address, if any. If there are several, prefers a
    /// program other than Disco, because Disco may hold the port only for the other IP family.
    pub fn of(address: SocketAddr, udp: bool) -> Option<PortHolder> {
        // A socket at a specific IPv6 address cannot conflict with an IPv4 address.
        let fits = |socket_ip: IpAddr| {
            address.is_ipv6() || socket_ip.is_ipv4() || socket_ip.is_unspecified()
        };
        let listening = sockets(udp).filter(|socket| {
            socket.overlaps(address) && fits(socket.address.ip()) && (udp || socket.listens)
        });
        let inodes: Vec<u64> = listening.map(|socket| socket.inode).collect();
        inodes
            .into_iter()
            .filter_map(|inode| PortHolder::of_socket(inode, udp))
            .min_by_key(|holder| matches!(holder, PortHolder::Disco(_)))
    }

    /// Searches /proc for the process that has the socket with this inode. Returns `Unknown` if the
    /// socket exists but no visible process has it, and `None` if it is gone.
    fn of_socket(inode: u64, udp: bool) -> Option<PortHolder> {
        let name = format!("socket:[{inode}]");
        let mut processes = fs::read_dir("/proc")
            .ok()?
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let has_socket = |pid: &u32| {
            let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            files
                .filter_map(|file| fs::read_link(file.path()).ok())
                .any(|target| target == Path::new(&name))
        };
        let Some(pid) = processes.find(has_socket) else {
            // No visible process has the socket. Check whether it was closed meanwhile.
            return sockets(udp).any(|socket| socket.inode == inode).then_some(PortHolder::Unknown);
        };

        let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
        let command_line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        // Check whether the process is one of our own: the relay or the daemon's executable.
        let is_disco = name.trim() == "disco-relay"
            || command_line
                .split(|byte| *byte == 0)
                .next()
                .is_some_and(|word| word.ends_with(b"discod"));
        Some(if is_disco {
            PortHolder::Disco(pid)
        } else {
            PortHolder::Other(pid, name.trim().into())
        })
    }
}

/// Like `nginx (process 12)`.
impl fmt::Display for PortHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortHolder::Unknown => f.write_str("another program"),
            PortHolder::Disco(pid) => write!(f, "discod (process {pid})"),
            PortHolder::Other(pid, name) => write!(f, "{name} (process {pid})"),
        }
    }
}

/// If bind(2) of a TCP socket failed because the port is in use, returns an error that names the
/// program using it.
pub fn explain(error: io::Error, port: u16) -> io::Error {
    match error.kind() {
        ErrorKind::AddrInUse => {
            let holder =
                PortHolder::of(([0_u16; 8], port).into(), false).unwrap_or(PortHolder::Unknown);
            io::Error::new(ErrorKind::AddrInUse, format!("{holder} uses it"))
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn the_program_that_has_a_port_is_named() {
        let socket = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        let address = socket.local_addr().expect("it is bound");
        let error = TcpListener::bind(address).expect_err("the port is in use");
        let explained = explain(error, address.port()).to_string();
        assert!(
            explained.ends_with(&format!("(process {}) uses it", std::process::id())),
            "{explained}"
        );
        assert_eq!(
            explain(ErrorKind::PermissionDenied.into(), 80).kind(),
            ErrorKind::PermissionDenied
        );
    }
}
