//! Names the program that is using a port, so that the user knows what to stop.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

/// If bind(2) failed because the port is in use, returns an error that names the program using it.
pub fn explain(error: io::Error, port: u16) -> io::Error {
    match error.kind() {
        ErrorKind::AddrInUse => {
            let holder = holder(port).unwrap_or_else(|| "another program".into());
            io::Error::new(ErrorKind::AddrInUse, format!("{holder} uses it"))
        }
        _ => error,
    }
}

/// Describes the program that listens on the port, for example `nginx (process 12)`. Returns `None` if the program cannot be found, usually
/// because it belongs to another Unix user.
fn holder(port: u16) -> Option<String> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let sockets: Vec<String> = tables.iter().flat_map(|table| table.lines()).filter_map(|line| listening(line, port)).collect();
    let processes = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let has_socket = |pid: &u32| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.filter_map(|file| fs::read_link(file.path()).ok()).any(|target| sockets.iter().any(|socket| target == Path::new(socket)))
    };
    let pid = processes.into_iter().find(has_socket)?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(format!("{} (process {pid})", name.trim()))
}

/// Parses a line of /proc/net/tcp. If its socket listens on this port, returns the socket's name as it appears in /proc/PID/fd, for
/// example `socket:[1234]`.
fn listening(line: &str, port: u16) -> Option<String> {
    const LISTEN: &str = "0A";
    // The fields are a number, the local address, the remote address, the state, queues, a timer, retransmits, the user, a timeout, and the
    // inode (proc_pid_net(5)).
    let fields: Vec<&str> = line.split_whitespace().collect();
    let is_port = fields.get(1)?.rsplit_once(':')?.1 == format!("{port:04X}");
    (is_port && *fields.get(3)? == LISTEN).then(|| Some(format!("socket:[{}]", fields.get(9)?)))?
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
        assert!(explained.ends_with(&format!("(process {}) uses it", std::process::id())), "{explained}");
        assert_eq!(explain(ErrorKind::PermissionDenied.into(), 80).kind(), ErrorKind::PermissionDenied);
    }
}
