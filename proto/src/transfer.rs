//! A *transfer*: one gRPC call with bulk data, on a TLS connection of its own.
//!
//! It uses simple frames instead of HTTP/2. Each direction carries a frame with the headers, frames
//! with the body, and one with the trailers. Both sides also send heartbeat frames, so that a lost
//! peer is noticed.

use std::{
    convert::Infallible,
    io::{self, ErrorKind},
    net::TcpStream,
    pin::pin,
    time::Duration,
};

use async_io::Timer;
use bytes::{Bytes, BytesMut};
use futures_lite::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, StreamExt,
    future::{or, pending, yield_now},
    io::split,
    stream,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use smol::channel::{Receiver, Sender, bounded};
use tonic::{Status, body::Body};

use crate::{io::Spawner, is_between_nodes};

/// The name of this protocol in the TLS handshake (ALPN).
pub(crate) const PROTOCOL: &[u8] = b"disco-transfer/1";

const HEARTBEAT: u8 = 0;
/// The kind of frame that has the headers, as lines of `name:value`.
const HEAD: u8 = 1;
const DATA: u8 = 2;
/// The kind of frame that ends a message. It has the trailers, encoded like the headers.
const END: u8 = 3;
/// The header with a request's path.
const PATH: &str = "path";

/// The header in which a request says for how many seconds the peer may be silent before the call
/// fails.
const SILENCE: &str = "disco-silence-max";

/// The longest time for which a request may allow its peer to be silent. TCP waits up to two
/// minutes between its retransmissions, so a call with this limit survives an outage of three
/// minutes.
pub const SILENCE_MAX: Duration = Duration::from_secs(300);

const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// The most bytes that the reader passes on at once. This is a little over 64 KiB, so that a
/// message with 64 KiB of data is not split.
const PIECE_BYTES: usize = 65 * 1024;
/// How many bytes of a frame's content are written together with its 5-byte prefix (kind and
/// length). Together they fill one TLS record, so the prefix needs no record of its own.
const FIRST_BYTES: usize = 16 * 1024 - 5;

type Received = Result<Frame<Bytes>, Status>;

/// Wraps `message` in a streaming request that fails only once the peer has sent nothing for
/// `silence`. With `None`, the channel's own limit applies.
///
/// The request passes the limit on to the server, which then tolerates a silent client for at least
/// as long. Servers of release 0.2.0 and earlier ignore it.
pub fn tolerating_silence<T>(message: T, silence: Option<Duration>) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(silence) = silence {
        request.metadata_mut().insert(SILENCE, silence.as_secs().into());
    }
    request
}

/// Returns how long the sender of `request` allows its peer to be silent, at most [`SILENCE_MAX`].
/// Returns `None` unless the sender set a limit with [`tolerating_silence`].
pub fn tolerated_silence<T>(request: &tonic::Request<T>) -> Option<Duration> {
    silence_in(request.metadata().as_ref())
}

fn silence_in(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(SILENCE)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(SILENCE_MAX))
}

/// Sends a request over a connection that carries only this call (a transfer), and returns the
/// response once its headers have arrived. Dropping the response cancels the call.
///
/// HTTP/2 is avoided because its flow control needs a large buffer to be fast. Here, data that the
/// receiver cannot take yet stays in the kernel (docs/decisions/0035).
///
/// The call fails if the server is silent for `silence_max`, unless the request names its own
/// limit. `lost` builds the error for a broken connection.
///
/// `socket_to_pace` is the TCP socket below `io`, or `None` for full speed. Its rate is limited
/// (paced), so that the transfer does not delay the heartbeats between the cluster's nodes.
pub(crate) async fn call(
    spawner: &Spawner,
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    socket_to_pace: Option<TcpStream>,
    request: http::Request<Body>,
    silence_max: Duration,
    lost: impl Fn(io::Error) -> Status + Send + Sync + 'static,
) -> Result<http::Response<Body>, Status> {
    let (mut parts, body) = request.into_parts();
    let path = HeaderValue::from_str(parts.uri.path()).expect("a path has no control characters");
    parts.headers.insert(PATH, path);
    // If the peer is a node, it paces what it sends, so we pace only our own sending. Otherwise we
    // pace both directions.
    let is_peer_a_node = is_between_nodes(parts.uri.path());
    let silence_max = silence_in(&parts.headers).unwrap_or(silence_max);

    // A separate task sends the request and receives the reply at the same time.
    let (head_sender, head) = bounded(1);
    let (sender, frames) = bounded(1);
    let connection = spawner.0.spawn(async move {
        let (from, to) = split(io);
        let send = async {
            match Writer::new(to).send(async { (parts.headers, body) }).await {
                // After the request, `send` goes on with heartbeats, so it returns only on a
                // failure. `Ok` means that the connection is fine, but `body` has yielded this
                // error.
                Ok(body_error) => Err(body_error),
                // Writing has failed. Let `receive` decide the result, because the reply or a TLS
                // alert may still be there to read.
                Err(_) => pending().await,
            }
        };
        let receive = async {
            let mut reader = Reader::new(from, silence_max);
            let _ = head_sender.try_send(reader.head().await.map_err(&lost)?);
            reader.body(&sender).await.map_err(&lost)
        };
        if let Err(status) =
            or(or(send, receive), pace_if_set(socket_to_pace, is_peer_a_node)).await
        {
            head_sender.close();
            let _ = sender.send(Err(status)).await;
        }
    });

    // If no headers arrive, the task has sent its error in place of the body.
    let Ok(headers) = head.recv().await else {
        let error = frames.recv().await.ok().and_then(Result::err);
        return Err(error.unwrap_or_else(cancelled));
    };

    let mut response = http::Response::new(body_of(frames, Some(connection)));
    *response.headers_mut() = headers;
    Ok(response)
}

/// Limits the rate of the transfer on `socket` whenever it would delay other traffic, such as the
/// heartbeats between nodes. Runs until this future is dropped, and does nothing without a socket.
/// If the peer is a node, only sending is limited, because that node limits its own.
async fn pace_if_set<T>(socket: Option<TcpStream>, is_peer_a_node: bool) -> T {
    #[cfg(target_os = "linux")]
    if let Some(socket) = socket {
        use crate::pacing::{Mode, pace};
        let mode = if is_peer_a_node { Mode::Sending } else { Mode::BothDirections };
        return pace(&socket, mode).await;
    }
    // Nodes run only on Linux.
    #[cfg(not(target_os = "linux"))]
    drop((socket, is_peer_a_node));
    pending().await
}

/// Reads the request of a transfer connection, and sends the response that `answer` returns.
/// Continues until the client closes the connection, because closing it here could discard the part
/// of the reply that is still in the kernel. So the result is always an error that says why it
/// ended.
///
/// A transfer can be slowed down (paced), so that it does not delay the heartbeats between the
/// cluster's nodes. `socket_to_pace` gets the request's path, and returns the TCP socket to slow
/// down, or `None` for full speed.
pub(crate) async fn serve<F: Future<Output = http::Response<Body>>>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    socket_to_pace: impl FnOnce(&str) -> Option<TcpStream>,
    silence_max: Duration,
    answer: impl FnOnce(http::Request<Body>) -> F,
) -> io::Result<Infallible> {
    let (from, to) = split(io);
    let mut reader = Reader::new(from, silence_max);
    let mut headers = reader.head().await?;
    let path = headers.remove(PATH).ok_or_else(malformed)?;
    // The request may ask us to tolerate a longer silence than our default.
    reader.silence_max = silence_in(&headers).unwrap_or_default().max(silence_max);

    let (sender, frames) = bounded(1);
    let request = http::Request::post(path.as_bytes()).body(body_of(frames, None));
    let mut request = request.map_err(|_| malformed())?;
    *request.headers_mut() = headers;
    // Now that the path is known, get the socket to pace, if any.
    let socket_to_pace = socket_to_pace(request.uri().path());
    // If the peer is a node, it paces what it sends, so we pace only our own sending. Otherwise we
    // pace both directions.
    let is_peer_a_node = is_between_nodes(request.uri().path());

    // Send the reply while the request's body is still arriving.
    let reply = async {
        let (parts, body) = answer(request).await.into_parts();
        (parts.headers, body)
    };
    let send = async {
        // After the reply, the writer sends heartbeats for ever, so it returns only on a failure.
        let body_error = Writer::new(to).send(reply).await?;
        Err(io::Error::other(body_error))
    };
    let receive = async {
        reader.body(&sender).await?;
        // Only heartbeats may follow.
        reader.next().await?;
        Err(malformed())
    };
    or(or(send, receive), pace_if_set(socket_to_pace, is_peer_a_node)).await
}

/// Answers with `status` without reading the request. Then discards what the client sends, until
/// the client disconnects: closing a socket with unread data resets the connection, and the client
/// could lose the answer.
pub(crate) async fn refuse(
    mut io: impl AsyncRead + AsyncWrite + Unpin,
    status: Status,
) -> io::Result<Infallible> {
    let mut writer = Writer::new(&mut io);
    writer.frame(HEAD, &encode(status.into_http::<()>().headers())).await?;
    writer.frame(END, &[]).await?;
    loop {
        io.read_exact(&mut [0; 512]).await?;
        yield_now().await;
    }
}

/// Turns received frames into a body, which ends after its trailers or an error. `connection` is
/// the task that receives the frames, if there is a separate one. The body owns that task, so
/// dropping the body cancels it.
fn body_of(frames: Receiver<Received>, connection: Option<smol::Task<()>>) -> Body {
    Body::new(StreamBody::new(
        stream::unfold(Some((frames, connection)), |open| async {
            let open = open?;
            let frame = open.0.recv().await.unwrap_or_else(|_| Err(cancelled()));
            let goes_on = frame.as_ref().is_ok_and(Frame::is_data);
            Some((frame, goes_on.then_some(open)))
        })
        .fuse(),
    ))
}

struct Writer<W> {
    to: W,
    heartbeat: Timer,
    buffer: Vec<u8>,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    fn new(to: W) -> Writer<W> {
        Writer { to, heartbeat: Timer::after(HEARTBEAT_EVERY), buffer: Vec::new() }
    }

    /// Sends a request or a reply, and then heartbeats for ever. So this returns only if something
    /// fails. The result tells the two kinds of failure apart: `Err` is an I/O error on the
    /// connection, and `Ok(status)` is an error that the message's body has yielded.
    ///
    /// Heartbeats are sent unasked, because a ping would wait behind unread data. A side that is
    /// reading notices a lost peer when the peer's heartbeats stop. A side that is not reading
    /// notices it when sending its own heartbeats fails.
    async fn send(
        mut self,
        message: impl Future<Output = (HeaderMap, Body)>,
    ) -> io::Result<Status> {
        let (headers, mut body) = self.wait_for(message).await?;
        self.frame(HEAD, &encode(&headers)).await?;

        let trailers = loop {
            match self.wait_for(body.frame()).await? {
                None => break HeaderMap::new(),
                Some(Err(status)) => return Ok(status),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.frame(DATA, &data).await?,
                    Err(other) => break other.into_trailers().unwrap_or_default(),
                },
            }
            // Yield explicitly: on a fast network nothing above has to wait, and Raft runs on the
            // same thread.
            yield_now().await;
        };

        drop(body);
        self.frame(END, &encode(&trailers)).await?;
        // `wait_for` sends heartbeats while it waits, and `pending()` never completes.
        self.wait_for(pending()).await
    }

    /// Sends heartbeats until `future` is done.
    async fn wait_for<T>(&mut self, future: impl Future<Output = T>) -> io::Result<T> {
        let mut future = pin!(future);
        loop {
            match until_tick(&mut self.heartbeat, &mut future).await {
                Some(output) => return Ok(output),
                None => self.frame(HEARTBEAT, &[]).await?,
            }
        }
    }

    /// Writes and flushes one frame: its kind, its length and its content.
    async fn frame(&mut self, kind: u8, content: &[u8]) -> io::Result<()> {
        let length = u32::try_from(content.len()).map_err(io::Error::other)?;
        let (first, rest) = content.split_at(content.len().min(FIRST_BYTES));
        self.buffer.clear();
        self.buffer.push(kind);
        self.buffer.extend_from_slice(&length.to_be_bytes());
        self.buffer.extend_from_slice(first);

        self.to.write_all(&self.buffer).await?;
        self.to.write_all(rest).await?;
        self.to.flush().await
    }
}

struct Reader<R> {
    from: R,
    tick: Timer,
    silence_max: Duration,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    fn new(from: R, silence_max: Duration) -> Reader<R> {
        Reader { from, tick: Timer::after(HEARTBEAT_EVERY), silence_max }
    }

    /// Reads the first frame, which must have the headers.
    async fn head(&mut self) -> io::Result<HeaderMap> {
        match self.next().await? {
            (HEAD, length) => self.headers(length).await,
            _ => Err(malformed()),
        }
    }

    /// Reads the data frames and the trailers, and sends them to `to`. Discards them if the
    /// receiver is gone.
    async fn body(&mut self, to: &Sender<Received>) -> io::Result<()> {
        let mut buffer = BytesMut::new();
        loop {
            let mut left = match self.next().await? {
                (DATA, length) => length,
                (END, length) => {
                    let trailers = self.headers(length).await?;
                    let _ = to.send(Ok(Frame::trailers(trailers))).await;
                    return Ok(());
                }
                _ => return Err(malformed()),
            };

            while left > 0 {
                buffer.resize(left.min(PIECE_BYTES), 0);
                self.fill(&mut buffer).await?;
                left -= buffer.len();
                let _ = to.send(Ok(Frame::data(buffer.split().freeze()))).await;
            }
        }
    }

    /// Skips heartbeats, and returns the kind and length of the next other frame.
    async fn next(&mut self) -> io::Result<(u8, usize)> {
        loop {
            // Let the receiver take the last piece first, so that the piece's buffer can be reused.
            yield_now().await;
            let mut prefix = [0; 5];
            self.fill(&mut prefix).await?;
            let [kind, length @ ..] = prefix;
            if kind != HEARTBEAT {
                return Ok((kind, u32::from_be_bytes(length) as usize));
            }
        }
    }

    async fn headers(&mut self, length: usize) -> io::Result<HeaderMap> {
        if length > HEAD_BYTES_MAX {
            return Err(malformed());
        }
        let mut text = vec![0; length];
        self.fill(&mut text).await?;
        decode(&text).ok_or_else(malformed)
    }

    /// Reads until `buffer` is full. Fails if the peer is silent for longer than `silence_max`. The
    /// silence is counted in timer ticks and not by the clock, so that a pause of this process is
    /// not blamed on the peer.
    async fn fill(&mut self, mut buffer: &mut [u8]) -> io::Result<()> {
        let mut silence = Duration::ZERO;
        while !buffer.is_empty() {
            match until_tick(&mut self.tick, self.from.read(buffer)).await.transpose()? {
                Some(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Some(count) => {
                    buffer = &mut buffer[count..];
                    silence = Duration::ZERO;
                }
                None if silence > self.silence_max => return Err(ErrorKind::TimedOut.into()),
                None => silence += HEARTBEAT_EVERY,
            }
        }
        Ok(())
    }
}

/// Runs `future` until the timer's next tick. Returns `None` and restarts the timer if the tick
/// comes first. The timer is reused, because a new timer for each piece would cost system calls.
async fn until_tick<T>(timer: &mut Timer, future: impl Future<Output = T>) -> Option<T> {
    let tick = async {
        (&mut *timer).await;
        timer.set_after(HEARTBEAT_EVERY);
        None
    };
    or(async { Some(future.await) }, tick).await
}

/// Encodes headers as lines of `name:value`.
fn encode(headers: &HeaderMap) -> Vec<u8> {
    let mut text = Vec::new();
    for (name, value) in headers {
        text.extend([name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"].concat());
    }
    text
}

/// Parses lines of `name:value`. Returns `None` if a line is malformed.
fn decode(text: &[u8]) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for line in text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        headers.try_append(name, HeaderValue::from_bytes(&line[colon + 1..]).ok()?).ok()?;
    }
    Some(headers)
}

fn malformed() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "a frame of the transfer is malformed")
}

pub(crate) fn cancelled() -> Status {
    Status::cancelled("the caller closed the connection")
}
