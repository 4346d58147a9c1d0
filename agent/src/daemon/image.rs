//! Reads the files of a prebuilt machine image: the CA of the future cluster (`ca.crt`, `ca.key`) and a join token for its workers
//! (`token`). `disco init --image` writes these files. Machines that boot from the same image share the CA, so they trust each other at
//! once.

use super::config::Config;
use disco_model::{node::Role, token::TokenRecord};
use disco_pki::{Authority, BadToken, FilesError, ImageFiles, JoinToken, PkiError, ca_digest};
use std::path::Path;

/// Ten years, the longest lifetime of a token.
const TOKEN_TTL_MS: u64 = 10 * 365 * 24 * 3_600_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum ImageError {
    #[error(transparent)]
    File(#[from] FilesError),
    #[error("cannot use the image's ca.crt and ca.key")]
    Authority(#[from] PkiError),
    #[error("the image's token is {0}")]
    Token(#[from] BadToken),
    #[error("the image's token does not belong to the CA in the image's ca.crt")]
    OtherCa,
}

pub(super) struct Image {
    pub authority: Authority,
    pub token: JoinToken,
}

impl Image {
    /// The image that the configuration names, if any.
    ///
    /// # Errors
    /// See [`Image::read`].
    pub(super) fn of(config: &Config) -> Result<Option<Image>, ImageError> {
        config.image.as_deref().map(Image::read).transpose()
    }

    /// # Errors
    /// A file is missing or damaged, or the token is for another CA.
    pub(super) fn read(folder: &Path) -> Result<Image, ImageError> {
        let files = ImageFiles::new(folder);
        let (key, certificate, token) = files.read()?;
        let authority = Authority::open(&key, &certificate)?;
        let token: JoinToken = token.parse()?;
        if ca_digest(authority.certificate()) != token.ca_digest {
            return Err(ImageError::OtherCa);
        }
        Ok(Image { authority, token })
    }

    /// The record of the image's token in the new cluster's state. The token admits any number of workers with any labels. Limits would add
    /// no security, because every machine with the image also has the CA's key.
    pub(crate) fn token_record(&self, now_ms: u64) -> TokenRecord {
        TokenRecord {
            id: "image".into(),
            hash: Vec::new(),
            role: Role::Worker,
            created_ms: now_ms,
            expires_ms: now_ms + TOKEN_TTL_MS,
            uses_left: u32::MAX,
            labels: None,
            key: Some(self.token.key()),
        }
    }
}
