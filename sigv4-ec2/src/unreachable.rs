//! Recognizes the connection errors which mean that nothing listens at the address.

use ureq::Timeout;

/// Whether nothing seems to listen at the address of the request.
pub(crate) fn is_unreachable(error: &ureq::Error) -> bool {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
    match error {
        ureq::Error::ConnectionFailed | ureq::Error::Timeout(Timeout::Connect) => true,
        ureq::Error::Io(source) => {
            matches!(source.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable)
        }
        _ => false,
    }
}
