//! The authorities that may certify a receiver of logs.

use disco_model::services::log_drain::LogDrain;
use ureq::tls::Certificate;

/// Returns the drain's own root certificates, or else the machine's. The list may be empty.
pub(super) fn of(drain: &LogDrain) -> Vec<Certificate<'static>> {
    match &drain.root {
        Some(pem) => disco_http::certificates(pem.as_bytes()),
        None => disco_http::installed_roots(None),
    }
}
