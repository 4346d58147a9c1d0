//! The body of an answer on its way to a visitor. This process passes on each part as it arrives, and never holds the whole body.

use super::{tasks::Lease, visitors::Request};
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use std::{
    pin::Pin,
    task::{Context, Poll},
};

/// The response body that is sent to a visitor.
pub enum Reply {
    /// A task's response. When the body has been sent, the connection to the task can be reused for another request.
    Answer { body: Incoming, held: Option<(Lease, Request)> },
    /// A text that this process has generated itself, such as an error message.
    Text(Option<Bytes>),
}

impl Body for Reply {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match self.get_mut() {
            Reply::Answer { body, held } => {
                let frame = Pin::new(&mut *body).poll_frame(cx);
                if let Poll::Ready(None) = frame
                    && let Some((lease, _request)) = held.take()
                {
                    lease.give_back();
                }
                frame
            }
            Reply::Text(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Reply::Answer { body, .. } => body.is_end_stream(),
            Reply::Text(text) => text.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Answer { body, .. } => body.size_hint(),
            Reply::Text(text) => SizeHint::with_exact(text.as_ref().map_or(0, Bytes::len) as u64),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        // If hyper knows the body's length, it stops polling before `poll_frame` returns `None`. So return the task's connection to the
        // pool here.
        if let Reply::Answer { body, held } = self
            && body.is_end_stream()
            && let Some((lease, _request)) = held.take()
        {
            lease.give_back();
        }
    }
}
