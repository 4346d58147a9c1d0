//! Turns a connection error into its cause: a few words for people, and data that callers can act
//! on.
//!
//! An error is a chain of wrapped errors (hyper → h2 → io → rustls), and each layer repeats the
//! error below it in debug form. The innermost error is the cause, so this module reports only the
//! innermost error.

use std::{error::Error, fmt, io, sync::Arc};

use rustls::{AlertDescription, CertificateError, Error as TlsError};
use tonic::Status;

/// Why a connection could not be made, or has ended.
#[derive(Clone, Debug)]
pub struct ConnectionFailure {
    /// The cause in a few words, as `Display` shows it.
    words: String,
    /// Set if the TLS handshake failed because a certificate was rejected.
    pub rejected: Option<RejectedSide>,
    /// The machine has answered, and refused the TCP connection.
    pub is_refused: bool,
}

/// Whose certificate a handshake has failed on.
#[derive(Clone, Debug)]
pub enum RejectedSide {
    /// The peer has rejected our certificate.
    Ours,
    /// We have rejected the peer's certificate for a reason other than expiry. The value is the
    /// error of our own verifier.
    Theirs(Option<Arc<dyn Error + Send + Sync>>),
}

impl From<String> for ConnectionFailure {
    fn from(words: String) -> ConnectionFailure {
        ConnectionFailure { words, rejected: None, is_refused: false }
    }
}

impl Error for ConnectionFailure {}

impl fmt::Display for ConnectionFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words)
    }
}

/// The error of a call that has failed on this side of the network. A [`crate::Channel`] sets this
/// error as the source of the call's status.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{cause}")]
pub struct TransportError {
    /// There was no connection, so the peer has certainly not received the request.
    pub is_unsent: bool,
    pub cause: ConnectionFailure,
}

impl TransportError {
    /// Returns the transport error behind a status. Returns `None` for a status that the peer has
    /// sent, whatever its message says.
    pub fn of(status: &Status) -> Option<&TransportError> {
        status.source()?.downcast_ref()
    }

    /// Returns the error with which our verifier has rejected the peer's certificate, if that is
    /// why the call failed.
    pub fn verdict<E: Error + 'static>(status: &Status) -> Option<&E> {
        match &TransportError::of(status)?.cause.rejected {
            Some(RejectedSide::Theirs(Some(error))) => error.downcast_ref(),
            _ => None,
        }
    }

    /// Returns whose certificate was rejected, if that is why the call failed.
    pub fn rejected(status: &Status) -> Option<&RejectedSide> {
        TransportError::of(status)?.cause.rejected.as_ref()
    }

    /// Builds the `UNAVAILABLE` status of the failed call, with the message `<prefix>: <cause>`.
    /// `TransportError::of` gets this error back from the status.
    pub fn into_status(self, prefix: fmt::Arguments<'_>) -> Status {
        let mut status = Status::unavailable(format!("{prefix}: {self}"));
        status.set_source(Arc::new(self));
        status
    }
}

/// Finds the root cause of `error`, and describes it in a few words.
pub(crate) fn explain(error: &(dyn Error + 'static)) -> ConnectionFailure {
    let mut cause = error;
    loop {
        if let Some(tls) = cause.downcast_ref::<TlsError>() {
            return explain_tls(tls);
        }

        // When a peer is killed, it sends no `close_notify` alert, and rustls reports that with a
        // long message. Use only the error's kind.
        if let Some(io) =
            cause.downcast_ref::<io::Error>().filter(|io| io.kind() == io::ErrorKind::UnexpectedEof)
        {
            return explain_io(io).into();
        }

        // An io::Error can wrap another error, but its `source()` skips the wrapped error. So get
        // the wrapped error with `get_ref`.
        let inner = cause
            .downcast_ref::<io::Error>()
            .and_then(|e| e.get_ref())
            .map(|e| e as &(dyn Error + 'static));
        match inner.or_else(|| cause.source()) {
            Some(next) => cause = next,
            None => break,
        }
    }

    if let Some(io) = cause.downcast_ref::<io::Error>() {
        let is_refused = io.kind() == io::ErrorKind::ConnectionRefused;
        return ConnectionFailure { is_refused, ..explain_io(io).into() };
    }
    cause.to_string().into()
}

fn explain_io(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused (nothing listens there)".into(),
        io::ErrorKind::ConnectionReset
        | io::ErrorKind::UnexpectedEof
        | io::ErrorKind::BrokenPipe => "the other side closed the connection".into(),
        io::ErrorKind::NotFound => "no such file".into(),
        io::ErrorKind::PermissionDenied => "permission denied".into(),
        _ => error.to_string(),
    }
}

/// Describes a TLS error, and notes whose certificate was rejected, if any.
fn explain_tls(error: &TlsError) -> ConnectionFailure {
    // `theirs` is for a peer's certificate that we reject. Its `verdict` is the error from Disco's
    // own verifier, if any. `ours` is for our certificate that the peer rejects. `is_refused` is
    // unrelated to certificates: it means TCP's "connection refused".
    let theirs = |reason: &dyn fmt::Display, verdict| ConnectionFailure {
        words: format!("its certificate is refused: {reason}"),
        rejected: Some(RejectedSide::Theirs(verdict)),
        is_refused: false,
    };
    let ours = |reason: &str| ConnectionFailure {
        words: format!("it refuses our certificate{reason}"),
        rejected: Some(RejectedSide::Ours),
        is_refused: false,
    };

    match error {
        TlsError::InvalidCertificate(CertificateError::Other(other)) => theirs(other, Some(other.0.clone())),
        // `RejectedSide::Theirs` does not cover expiry, so this is only a message.
        TlsError::InvalidCertificate(CertificateError::Expired) => "its certificate has expired".to_owned().into(),
        TlsError::InvalidCertificate(reason) => theirs(reason, None),
        TlsError::AlertReceived(AlertDescription::CertificateExpired) => ours(": expired"),
        TlsError::AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRevoked
            | AlertDescription::AccessDenied
            | AlertDescription::UnknownCA
            // RFC 8446, 6.2: a peer also sends this when it cannot verify a signature.
            | AlertDescription::DecryptError,
        ) => ours(""),
        TlsError::InvalidMessage(_) => "it does not speak TLS".to_owned().into(),
        other => other.to_string().into(),
    }
}
