//! Answers requests in HTTP/1.1 on a Unix socket, for callers like curl.

use crate::io::HyperIo;
use bytes::Bytes;
use futures_lite::{Stream, StreamExt};
use http::{Response, request::Parts};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http1::Builder,
    service::service_fn,
};
use smol::Async;
use std::{convert::Infallible, os::unix::net::UnixStream, pin::Pin};

/// The size limit of a request's head. This is the smallest limit that hyper accepts.
const HEAD_BYTES_MAX: usize = 8192;

pub type Chunks = Pin<Box<dyn Stream<Item = Bytes> + Send>>;

/// Serves requests without a body on one connection. Each response is a stream, which may continue
/// until the caller disconnects.
pub async fn serve_streams<F: Future<Output = Response<Chunks>>>(
    stream: Async<UnixStream>,
    answer: impl Fn(Parts) -> F,
) {
    let answer = &answer;
    let service = service_fn(move |request: http::Request<Incoming>| async move {
        let frames = |chunks: Chunks| {
            StreamBody::new(chunks.map(|chunk| Ok::<_, Infallible>(Frame::data(chunk))))
        };
        Ok::<_, Infallible>(answer(request.into_parts().0).await.map(frames))
    });

    // An error concerns only this caller.
    let _ = Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(HyperIo::new(stream), service)
        .await;
}

/// Serves one small request, and then closes the connection. `answer` gets `None` if the body is
/// longer than `body_bytes_max`. `answer` is not called for a request that is cut off.
pub async fn serve<F>(
    stream: Async<UnixStream>,
    body_bytes_max: usize,
    answer: impl Fn(Parts, Option<Bytes>) -> F,
) where
    F: Future<Output = Response<Bytes>>,
{
    let answer = &answer;
    let service = service_fn(move |request: http::Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = match Limited::new(body, body_bytes_max).collect().await {
            Ok(body) => Some(body.to_bytes()),
            Err(error) if error.is::<LengthLimitError>() => None,
            Err(error) => return Err(std::io::Error::other(error)),
        };
        Ok(answer(head, body).await.map(Full::new))
    });

    // An error concerns only this caller.
    let _ = Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(HyperIo::new(stream), service)
        .await;
}
