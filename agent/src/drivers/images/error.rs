//! The error of fetching, importing, storing and unpacking images.

use disco_model::base::error_chain::with_causes;
use std::{fmt::Display, io};

/// Says which step has failed. `String::from` gives the whole message with its causes, for an
/// event, an answer or another process.
#[derive(Debug, thiserror::Error)]
pub enum ImageStoreError {
    #[error("cannot {what}")]
    Io { what: String, source: io::Error },
    #[error("cannot store the image")]
    Disk(#[source] io::Error),
    #[error("the process that fetches images has failed")]
    Child(#[source] io::Error),
    /// What is wrong with the image, or what a registry, a node or another process has reported, as
    /// a message for the user.
    #[error("{0}")]
    Other(String),
}

/// For `map_err`: says what could not be done.
pub(crate) fn cannot(what: impl Display) -> impl FnOnce(io::Error) -> ImageStoreError {
    move |source| ImageStoreError::Io { what: what.to_string(), source }
}

impl From<String> for ImageStoreError {
    fn from(why: String) -> ImageStoreError {
        ImageStoreError::Other(why)
    }
}

impl From<&str> for ImageStoreError {
    fn from(why: &str) -> ImageStoreError {
        ImageStoreError::Other(why.to_owned())
    }
}

impl From<ImageStoreError> for String {
    fn from(error: ImageStoreError) -> String {
        with_causes(&error)
    }
}
