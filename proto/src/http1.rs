//! Answers one small request in HTTP/1.1, for callers like curl.

use crate::io::HyperIo;
use bytes::Bytes;
use http::{Response, request::Parts};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{body::Incoming, server::conn::http1::Builder, service::service_fn};
use smol::Async;
use std::os::unix::net::UnixStream;

/// The least that hyper accepts.
const HEAD_BYTES_MAX: usize = 8192;

/// `answer` gets `None` for a body that is too long. It is not called for a request that breaks off.
pub async fn serve<F>(stream: Async<UnixStream>, body_bytes_max: usize, answer: impl Fn(Parts, Option<Bytes>) -> F)
where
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
    let _ = Builder::new().keep_alive(false).half_close(true).max_buf_size(HEAD_BYTES_MAX).serve_connection(HyperIo(stream), service).await;
}
