//! Plain TCP connections for `scripts/bench proxy`: one server and three kinds of clients. A client
//! sends as much data as it can, opens many connections in a row, or holds idle connections.
//!
//! The benchmark uses this server and these clients to measure both Disco's links (its connections
//! between services) and HAProxy, so that the results can be compared.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// The number of connections that a client uses at the same time.
const CLIENTS: usize = 4;
const PIECE: usize = 256 * 1024;
/// The first byte of a connection says what the server does: with `COUNT` it counts the bytes that
/// it receives, and with `ECHO` it sends them back.
const COUNT: u8 = b'c';
const ECHO: u8 = b'e';

/// Serves connections until the process is ended.
///
/// # Errors
/// As accept(2).
pub fn serve(listener: &TcpListener) -> io::Result<()> {
    loop {
        let (stream, _) = listener.accept()?;
        // Ignore errors: it does not matter to the server if a client disconnects early.
        thread::spawn(move || answer(&stream));
    }
}

fn answer(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    stream.read_exact(&mut first)?;
    if first == [ECHO] {
        let mut byte = [0];
        while stream.read(&mut byte)? > 0 {
            stream.write_all(&byte)?;
        }
        return Ok(());
    }
    let mut buffer = vec![0; PIECE];
    let mut total = 0;
    loop {
        match stream.read(&mut buffer)? {
            0 => return stream.write_all(&u64::to_le_bytes(total)),
            count => total += count as u64,
        }
    }
}

/// Sends as much as possible. Returns the number of bytes that the server has counted.
///
/// # Errors
/// A connection is broken, or bytes are missing.
pub fn flood(address: &str, lasting: Duration) -> io::Result<u64> {
    let began = Instant::now();
    let send = move |mut stream: TcpStream| {
        stream.write_all(&[COUNT])?;
        let buffer = vec![7; PIECE];
        let mut sent = 0;
        while sent == 0 || began.elapsed() < lasting {
            stream.write_all(&buffer)?;
            sent += buffer.len() as u64;
        }
        stream.shutdown(Shutdown::Write)?;
        let mut counted = [0; 8];
        stream.read_exact(&mut counted)?;
        if u64::from_le_bytes(counted) == sent {
            Ok(sent)
        } else {
            Err(io::Error::new(ErrorKind::InvalidData, "bytes are missing"))
        }
    };
    total(|| {
        let stream = connect(address)?;
        Ok(thread::spawn(move || send(stream)))
    })
}

/// Opens one connection after the other, with a small request on each. Returns the number of
/// connections.
///
/// # Errors
/// A connection is refused or broken.
pub fn call(address: &str, lasting: Duration) -> io::Result<u64> {
    let began = Instant::now();
    total(|| {
        let address = address.to_owned();
        Ok(thread::spawn(move || {
            let mut count = 0;
            while count == 0 || began.elapsed() < lasting {
                drop(silent(&address)?);
                count += 1;
            }
            Ok(count)
        }))
    })
}

/// Opens `count` connections and leaves them idle.
///
/// # Errors
/// A connection is refused or broken.
pub fn hold(address: &str, count: usize) -> io::Result<Vec<TcpStream>> {
    (0..count).map(|_| silent(address)).collect()
}

/// Opens a connection and waits for one echo, which proves that the connection reaches the server.
fn silent(address: &str) -> io::Result<TcpStream> {
    let mut stream = connect(address)?;
    stream.write_all(&[ECHO, 1])?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn total(start: impl Fn() -> io::Result<JoinHandle<io::Result<u64>>>) -> io::Result<u64> {
    let clients = (0..CLIENTS).map(|_| start()).collect::<io::Result<Vec<_>>>()?;
    clients.into_iter().map(|client| client.join().expect("a client does not panic")).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_counts_and_echoes() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        thread::spawn(move || serve(&listener));
        let brief = Duration::from_millis(20);
        assert!(flood(&address, brief).expect("the server answers") >= PIECE as u64);
        assert!(call(&address, brief).expect("the server answers") > 0);
        assert_eq!(hold(&address, 3).expect("the server answers").len(), 3);
    }
}
