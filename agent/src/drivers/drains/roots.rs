//! The authorities that may certify a receiver of logs.

use crate::drivers::images::INSTALLED_ROOTS;
use disco_model::services::log_drain::LogDrain;
use std::fs;
use ureq::tls::{Certificate, PemItem, parse_pem};

/// Empty if the service names none, and the machine has none installed.
pub(super) fn of(drain: &LogDrain) -> Vec<Certificate<'static>> {
    let installed = || INSTALLED_ROOTS.iter().find_map(|path| fs::read(path).ok());
    let text = drain.root.clone().map(String::into_bytes).or_else(installed).unwrap_or_default();
    parse_pem(&text)
        .filter_map(|item| {
            if let Ok(PemItem::Certificate(certificate)) = item { Some(certificate) } else { None }
        })
        .collect()
}
