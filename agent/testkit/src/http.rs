//! For the small web servers that tests bring along.

use std::{
    io::{self, BufRead as _, BufReader, Read},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

/// An address where nothing listens. A port that a test has just closed is no such address: the
/// kernel may give it to another test, and a child that another thread forks keeps it open until exec.
pub const CLOSED_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

pub struct Request {
    /// The request line and the headers, without line ends.
    pub head: Vec<String>,
    pub body: Vec<u8>,
}

/// Reads the only request of a connection, in however many pieces it arrives. A server that closes
/// its socket with unread data resets the connection, and the client may then lose the answer.
/// A body must have a Content-Length.
///
/// # Errors
/// The connection fails, or ends within the request.
pub fn read_request(connection: impl Read) -> io::Result<Request> {
    let mut reader = BufReader::new(connection);
    let mut head = Vec::new();
    loop {
        let line = reader.by_ref().lines().next().ok_or(io::ErrorKind::UnexpectedEof)??;
        if line.is_empty() {
            break;
        }
        head.push(line);
    }
    let length = head
        .iter()
        .find_map(|line| line.to_lowercase().strip_prefix("content-length:")?.trim().parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    Ok(Request { head, body })
}
