//! A small web server that takes the place of a task. Its usual answer echoes the request line and
//! the request's headers.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

#[derive(Clone)]
pub struct Task {
    pub address: SocketAddr,
    /// How many connections the server has accepted.
    pub connections: Arc<AtomicUsize>,
}

impl Task {
    /// `idle`: how long the server keeps an unused connection.
    pub fn start(idle: Duration) -> Task {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        let task = Task {
            address: listener.local_addr().expect("the socket is bound"),
            connections: Arc::default(),
        };
        let connections = task.connections.clone();
        // The thread ends with the test's process.
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                connections.fetch_add(1, SeqCst);
                thread::spawn(move || {
                    // Ignore an error: the visitor or the ingress may close the connection at any
                    // time.
                    let _ = serve(&stream, idle);
                });
            }
        });
        task
    }
}

fn serve(stream: &TcpStream, idle: Duration) -> io::Result<()> {
    let port = stream.local_addr()?.port();
    let mut reader = BufReader::new(stream);
    let mut out = stream;
    // A connection is idle only after its first request.
    let mut limit = None;
    loop {
        stream.set_read_timeout(limit.replace(idle))?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        let value = |name: &str| {
            let lines = head.lines().filter_map(|line| line.split_once(": "));
            lines
                .filter(|(key, _)| key.eq_ignore_ascii_case(name))
                .map(|(_, value)| value.to_owned())
                .next()
        };
        if value("upgrade").is_some() {
            out.write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")?;
            return io::copy(&mut reader, &mut out).map(drop);
        }
        let bytes = match value("transfer-encoding") {
            Some(_) => chunks(&mut reader)?,
            None => {
                let length =
                    value("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
                io::copy(&mut (&mut reader).take(length), &mut io::sink())?
            }
        };
        if head.starts_with("GET /events ") {
            out.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n8\r\ndata: 0\n\r\n")?;
            // Wait until the visitor has seen the first event before sending the next one. The
            // visitor signals this by creating the file named in the `X-Seen` header.
            let seen = value("x-seen").unwrap_or_default();
            while !std::path::Path::new(&seen).exists() {
                thread::sleep(Duration::from_millis(10));
            }
            out.write_all(b"8\r\ndata: 1\n\r\n0\r\n\r\n")?;
            continue;
        }
        // Each task has one file that the others lack: `/only/PORT`.
        if head.contains(" /only/") && !head.contains(&format!(" /only/{port} ")) {
            let body = if head.starts_with("HEAD ") { "" } else { "none" };
            write!(out, "HTTP/1.1 404 Not Found\r\nContent-Length: 4\r\n\r\n{body}")?;
            continue;
        }
        if head.starts_with("GET /endless ") {
            out.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n")?;
            return io::copy(&mut io::repeat(b'x'), &mut out).map(drop);
        }
        let body = format!("port {port}\nbytes {bytes}\n{head}");
        write!(out, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    }
}

fn chunks(reader: &mut impl BufRead) -> io::Result<u64> {
    let mut bytes = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let length = u64::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
        io::copy(&mut reader.take(length + 2), &mut io::sink())?;
        if length == 0 {
            return Ok(bytes);
        }
        bytes += length;
    }
}
