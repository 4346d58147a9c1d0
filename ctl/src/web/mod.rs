//! A small web server on the user's machine, for `disco metrics --listen` and `disco ui`. It
//! answers only GET requests.
//!
//! Any web page that the user opens in a browser can send requests to this machine. The page cannot
//! read the answers unless the page's domain name resolves to this machine (DNS rebinding). In such
//! an attack, the requests have the page's domain name in their `Host` header. To block the attack,
//! a server that listens on a loopback address refuses every request whose `Host` header names
//! another host.

use crate::terminal::message::Failure;
use async_io::Async;
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};
use hyper::body::{Bytes, Incoming};
use hyper::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::{server::conn::http1, service::service_fn};
use proto::{HyperIo, SmolTimer, Spawner};
use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of simultaneous connections. Further connections wait until one of them ends.
const CONNECTIONS_MAX: usize = 64;
/// How long a client may take to send the request line and the headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to pause after a failed `accept`.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

pub type Body = UnsyncBoxBody<Bytes, Infallible>;
pub type Answer = Response<Body>;

/// Produces the server's answers.
pub trait Handler: Send + Sync + 'static {
    /// `path` begins with `/`. `query` is empty if the URL has none.
    fn answer(&self, path: &str, query: &str) -> impl Future<Output = Answer> + Send;
}

/// # Errors
/// The address cannot be used.
pub fn listen(address: SocketAddr) -> Result<Async<TcpListener>, Failure> {
    Async::<TcpListener>::bind(address).map_err(|error| {
        Failure::error(format!("cannot listen at {address}"))
            .because(error.to_string())
            .hint("choose another port")
    })
}

/// Answers requests until the process ends.
pub async fn serve<H: Handler>(listener: Async<TcpListener>, spawner: &Spawner, handler: Arc<H>) {
    let own = listener.get_ref().local_addr().ok().filter(|address| address.ip().is_loopback());
    accept_each(listener, spawner, CONNECTIONS_MAX, |stream| {
        serve_one(stream, own, handler.clone())
    })
    .await
}

/// Runs `carry` for each connection, until the process ends. At most `max` connections are served
/// at the same time. Further connections wait until one of them ends.
pub async fn accept_each<F: Future<Output = ()> + Send + 'static>(
    listener: Async<TcpListener>,
    spawner: &Spawner,
    max: usize,
    carry: impl Fn(Async<TcpStream>) -> F,
) -> ! {
    let places = Arc::new(smol::lock::Semaphore::new(max));
    loop {
        let place = places.acquire_arc().await;
        let Ok((stream, _)) = listener.accept().await else {
            async_io::Timer::after(ACCEPT_AGAIN).await;
            continue;
        };
        let carrying = carry(stream);
        let connection = async move {
            carrying.await;
            drop(place);
        };
        spawner.0.spawn(connection).detach();
    }
}

/// Answers the requests on one connection. If the server listens on a loopback address,
/// `required_host` is that address, and each request's `Host` header must name it.
async fn serve_one<H: Handler>(
    stream: Async<TcpStream>,
    required_host: Option<SocketAddr>,
    handler: Arc<H>,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let handler = handler.clone();
        async move {
            let host = request
                .headers()
                .get(header::HOST)
                .and_then(|host| host.to_str().ok())
                .unwrap_or_default();
            Ok::<_, Infallible>(match request.method() {
                _ if required_host.is_some_and(|address| !host_matches(host, address)) => {
                    text(StatusCode::FORBIDDEN, "the Host header does not name this server\n")
                }
                &Method::GET => {
                    handler
                        .answer(request.uri().path(), request.uri().query().unwrap_or_default())
                        .await
                }
                _ => text(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed\n"),
            })
        }
    });
    // An error ends only this connection.
    let _ = http1::Builder::new()
        .timer(SmolTimer)
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(HyperIo::new(stream), service)
        .await;
}

/// Whether the `Host` header `host` names the server at `own`.
fn host_matches(host: &str, own: SocketAddr) -> bool {
    host == own.to_string()
        || host.strip_prefix("localhost:").is_some_and(|port| port == own.port().to_string())
}

pub fn text(status: StatusCode, text: &str) -> Answer {
    answer(status, "text/plain; charset=utf-8", text.to_owned())
}

pub fn answer(status: StatusCode, kind: &'static str, content: impl Into<Bytes>) -> Answer {
    stream(status, kind, Full::new(content.into()).boxed_unsync())
}

/// Builds a response with the content type `kind`. Its headers tell browsers not to cache it, guess
/// its type, or send its URL as a referrer.
pub fn stream(status: StatusCode, kind: &'static str, body: Body) -> Answer {
    let mut answer = Response::new(body);
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    answer
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use std::io::{Read as _, Write as _};

    struct Echo;

    impl Handler for Echo {
        async fn answer(&self, path: &str, query: &str) -> Answer {
            text(StatusCode::OK, &format!("{path} {query}"))
        }
    }

    /// Starts a server on a free port, and calls `client` with that port. Returns the result of
    /// `client`.
    pub fn with_site<H: Handler, T: Send + 'static>(
        handler: H,
        client: impl FnOnce(u16) -> T + Send + 'static,
    ) -> T {
        let executor = Arc::new(smol::Executor::new());
        let listener = listen(([127, 0, 0, 1], 0).into()).expect("a port is free");
        let port = listener.get_ref().local_addr().expect("it is bound").port();
        let asked = smol::unblock(move || client(port));
        let spawner = Spawner(executor.clone());
        let handler = Arc::new(handler);
        let serving = async {
            serve(listener, &spawner, handler).await;
            unreachable!("it serves until it is dropped")
        };
        smol::block_on(executor.run(futures_lite::future::or(asked, serving)))
    }

    /// Sends one request with this request line and host, and returns the whole answer.
    pub fn ask(port: u16, line: &str, host: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
        stream.set_read_timeout(Some(Duration::from_secs(20))).expect("the time is valid");
        write!(stream, "{line} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n")
            .expect("the server reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("the server answers");
        answer
    }

    #[test]
    fn only_get_requests_for_this_machine_are_answered() {
        with_site(Echo, |port| {
            let own = format!("127.0.0.1:{port}");
            for (line, host, expected) in [
                ("GET /a?b=c", own.as_str(), "200 OK"),
                ("GET /a", &format!("localhost:{port}"), "200 OK"),
                ("GET /a", &format!("evil.example.org:{port}"), "403 Forbidden"),
                ("GET /a", "127.0.0.1", "403 Forbidden"),
                ("POST /a", &own, "405 Method Not Allowed"),
            ] {
                let answer = ask(port, line, host);
                assert!(
                    answer.starts_with(&format!("HTTP/1.1 {expected}\r\n")),
                    "{line} {host}: {answer}"
                );
                assert_eq!(answer.ends_with("/a b=c"), line.contains('?'), "{answer}");
            }
        });
    }
}
