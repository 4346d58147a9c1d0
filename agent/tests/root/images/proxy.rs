//! A small server in front of a registry. The test supplies a function, called the rule. For each
//! request, the rule decides whether the server forwards the request or misbehaves.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

/// A request's head (request line and headers), converted to lower case.
pub struct Request(pub String);

impl Request {
    pub fn path(&self) -> &str {
        self.0.split(' ').nth(1).unwrap_or_default()
    }
}

pub enum Answer {
    Pass,
    /// Answer a request `CONNECT` with a connection to the registry.
    Tunnel,
    /// Pass on this many bytes of the answer, and close the connection.
    Cut(usize),
    /// Pass on this many bytes of the answer, and leave the connection open.
    Hang(usize),
    /// Answer with this head (status and headers) and this body, without forwarding the request to
    /// the registry.
    Say(String, Vec<u8>),
}

type Rule = Box<dyn Fn(&Request) -> Answer + Send + Sync>;

pub struct Proxy {
    pub address: String,
    inner: Arc<Inner>,
}

struct Inner {
    registry: String,
    rule: Rule,
    heads: Mutex<Vec<String>>,
    ends: AtomicBool,
}

impl Proxy {
    /// Starts the server. `rule` is called once with the server's address, and returns the function
    /// that decides how to answer each request.
    pub fn start<R: Fn(&Request) -> Answer + Send + Sync + 'static>(
        registry: &str,
        rule: impl FnOnce(&str) -> R,
    ) -> Proxy {
        let address = testkit::daemon::address();
        let listener = TcpListener::bind(&address).expect("no other test uses this address");
        let registry = registry.to_owned();
        let heads = Mutex::default();
        let ends = AtomicBool::new(false);
        let inner = Arc::new(Inner { registry, rule: Box::new(rule(&address)), heads, ends });
        let serving = inner.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if serving.ends.load(Ordering::Relaxed) {
                    return;
                }
                let inner = serving.clone();
                // The client may close its connection at any time.
                thread::spawn(move || drop(inner.serve(client)));
            }
        });
        Proxy { address, inner }
    }

    /// The heads of all requests whose path contains `part`.
    pub fn asked(&self, part: &str) -> Vec<String> {
        let heads = self.inner.heads.lock().expect("no thread panics with this lock");
        heads
            .iter()
            .filter(|head| head.lines().next().is_some_and(|line| line.contains(part)))
            .cloned()
            .collect()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.inner.ends.store(true, Ordering::Relaxed);
        let _ = TcpStream::connect(&self.address);
    }
}

impl Inner {
    fn serve(&self, mut client: TcpStream) -> io::Result<()> {
        let mut head = Vec::new();
        let mut byte = [0];
        while !head.ends_with(b"\r\n\r\n") {
            client.read_exact(&mut byte)?;
            head.push(byte[0]);
            if !head[0].is_ascii_uppercase() {
                // This is a TLS handshake, which the client tries first. Answer as a registry
                // would: Go's plain HTTP server responds with this error.
                return client.write_all(b"HTTP/1.0 400 Bad Request\r\n\r\n");
            }
        }
        let asked = Request(String::from_utf8_lossy(&head).to_lowercase());
        let length =
            asked.0.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        client.read_exact(&mut vec![0; length.unwrap_or(0)])?;
        let answer = (self.rule)(&asked);
        self.heads.lock().expect("no thread panics with this lock").push(asked.0);
        let (most, hangs) = match answer {
            Answer::Pass => (usize::MAX, false),
            Answer::Tunnel => {
                let mut registry = TcpStream::connect(&self.registry)?;
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
                let mut from = client.try_clone()?;
                let mut to = registry.try_clone()?;
                thread::spawn(move || {
                    io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Write))
                });
                return io::copy(&mut registry, &mut client).and(client.shutdown(Shutdown::Write));
            }
            Answer::Cut(most) => (most, false),
            Answer::Hang(most) => (most, true),
            Answer::Say(head, body) => {
                let head = format!(
                    "HTTP/1.1 {head}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                    body.len()
                );
                client.write_all(head.as_bytes())?;
                client.write_all(&body)?;
                return client.shutdown(Shutdown::Write);
            }
        };
        let mut registry = TcpStream::connect(&self.registry)?;
        let line =
            head.iter().position(|byte| *byte == b'\n').expect("a request has a first line") + 1;
        registry.write_all(&[&head[..line], b"Connection: close\r\n", &head[line..]].concat())?;
        let mut answer = Vec::new();
        registry.read_to_end(&mut answer)?;
        client.write_all(&answer[..answer.len().min(most)])?;
        if hangs {
            // Block until the client closes the connection.
            client.read_exact(&mut byte)?;
        }
        Ok(())
    }
}
