//! Turns a connection error into a short, human-readable text.
//!
//! An error is a chain of wrapped errors (hyper → h2 → io → rustls), and each layer repeats the error below it in debug form. The innermost
//! error is the cause, so this module reports only that one.

use std::{error::Error, io};

use rustls::{AlertDescription, CertificateError, Error as TlsError};

/// The prefix of the error text when this side rejected the peer's certificate for any reason other than expiry.
pub const WE_REJECTED_PEER_CERTIFICATE: &str = "its certificate is refused";
/// The prefix of the error text when the peer rejected our certificate.
pub const PEER_REJECTED_OUR_CERTIFICATE: &str = "it refuses our certificate";

/// The root cause of `error`, in a few words.
pub(crate) fn explain(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    loop {
        if let Some(tls) = cause.downcast_ref::<TlsError>() {
            return explain_tls(tls);
        }
        // When a peer is killed, it sends no `close_notify` alert, and rustls reports that with a long message. Use only the error's kind.
        if let Some(io) = cause.downcast_ref::<io::Error>().filter(|io| io.kind() == io::ErrorKind::UnexpectedEof) {
            return explain_io(io);
        }
        // An io::Error can wrap another error, but its `source()` skips the wrapped error. So get the wrapped error with `get_ref`.
        let inner = cause.downcast_ref::<io::Error>().and_then(|e| e.get_ref()).map(|e| e as &(dyn Error + 'static));
        match inner.or_else(|| cause.source()) {
            Some(next) => cause = next,
            None => break,
        }
    }
    if let Some(io) = cause.downcast_ref::<io::Error>() {
        return explain_io(io);
    }
    cause.to_string()
}

fn explain_io(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused (nothing listens there)".into(),
        io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe => {
            "the other side closed the connection".into()
        }
        io::ErrorKind::NotFound => "no such file".into(),
        io::ErrorKind::PermissionDenied => "permission denied".into(),
        _ => error.to_string(),
    }
}

fn explain_tls(error: &TlsError) -> String {
    match error {
        TlsError::InvalidCertificate(CertificateError::Other(other)) => format!("{WE_REJECTED_PEER_CERTIFICATE}: {other}"),
        TlsError::InvalidCertificate(CertificateError::Expired) => "its certificate has expired".into(),
        TlsError::InvalidCertificate(why) => format!("{WE_REJECTED_PEER_CERTIFICATE}: {why}"),
        TlsError::AlertReceived(AlertDescription::CertificateExpired) => format!("{PEER_REJECTED_OUR_CERTIFICATE}: expired"),
        TlsError::AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRevoked
            | AlertDescription::AccessDenied
            | AlertDescription::UnknownCA
            // RFC 8446, 6.2: a peer also sends this when it cannot verify a signature.
            | AlertDescription::DecryptError,
        ) => PEER_REJECTED_OUR_CERTIFICATE.into(),
        TlsError::InvalidMessage(_) => "it does not speak TLS".into(),
        other => other.to_string(),
    }
}
