//! HTTP/1.1 and HTTP/2, in one form for both. httparse and h2 do the parsing. No bytes of a head or
//! a chunk's frame are passed on as they came: all is written anew, so that a task cannot find
//! another end of a request than this process did.

pub(super) mod body;
pub(super) mod fields;
pub(super) mod framing;
pub(super) mod gzip;
pub(super) mod head;
pub(super) mod http2;
pub(super) mod proxy_header;
pub(super) mod responder;

#[cfg(test)]
mod properties;
