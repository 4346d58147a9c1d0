//! Reads the files of a prebuilt machine image: the CA of the future cluster (`ca.crt`, `ca.key`)
//! and a join token (`token`). `disco init --image` writes these files. Machines that boot from the
//! same image share the CA, so they trust each other at once.
//!
//! An image may also include a project: a cluster.js with its files, which the cluster deploys by
//! itself (`api/clients/first_apply.rs`). Such a cluster forms without an administrator.

use crate::daemon::config::Config;
use disco_model::{
    base::duration::DAY_MS,
    cluster::{node::Role, token::TokenRecord},
    machines::node_image::{LABEL, VOLUNTEER, VOLUNTEER_TOKEN},
};
use disco_pki::{Authority, BadToken, FilesError, ImageFiles, JoinToken, PkiError, ca_digest};
use std::{fs, io, path::Path};

/// Ten years, the longest lifetime of a token.
const TOKEN_TTL_MS: u64 = 10 * 365 * DAY_MS;

#[derive(Debug, thiserror::Error)]
pub(in crate::daemon) enum ImageError {
    #[error(transparent)]
    File(#[from] FilesError),
    #[error("cannot use the image's ca.crt and ca.key")]
    Authority(#[from] PkiError),
    #[error("the image's token is {0}")]
    Token(#[from] BadToken),
    #[error("the image's token does not belong to the CA in the image's ca.crt")]
    OtherCa,
    #[error("cannot read the image's {VOLUNTEER_TOKEN}")]
    Volunteers(#[source] io::Error),
}

pub(in crate::daemon) struct MachineImage {
    pub authority: Authority,
    pub token: JoinToken,
    /// The join token for machines that other people contribute. Only an image with a project has
    /// one.
    volunteers: Option<JoinToken>,
}

impl MachineImage {
    /// The image that the configuration names, if any.
    ///
    /// # Errors
    /// See [`MachineImage::read`].
    pub(in crate::daemon) fn from_config(
        config: &Config,
    ) -> Result<Option<MachineImage>, ImageError> {
        config.image.as_deref().map(MachineImage::read).transpose()
    }

    /// Reads the CA and the join tokens from the `folder` that `disco init --image` has written.
    ///
    /// # Errors
    /// A file is missing or damaged, or the token is for another CA.
    pub(in crate::daemon) fn read(folder: &Path) -> Result<MachineImage, ImageError> {
        let files = ImageFiles::new(folder);
        let (key, certificate, token) = files.read()?;
        let authority = Authority::open(&key, &certificate)?;
        let token: JoinToken = token.parse()?;
        if ca_digest(authority.certificate()) != token.ca_digest {
            return Err(ImageError::OtherCa);
        }
        let volunteers = match fs::read_to_string(folder.join(VOLUNTEER_TOKEN)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(text.map_err(ImageError::Volunteers)?.trim().parse()?),
        };
        Ok(MachineImage { authority, token, volunteers })
    }

    /// Whether the image includes a project to deploy. Only such an image has a token for
    /// volunteers.
    pub(super) fn has_project(&self) -> bool {
        self.volunteers.is_some()
    }

    /// Returns the records that make a new cluster accept the image's join tokens.
    ///
    /// The main token admits any number of nodes with any labels. Limits would add no security,
    /// because every machine with the image also has the CA's key.
    pub(crate) fn token_records(&self, now_ms: u64) -> Vec<TokenRecord> {
        let main_token = TokenRecord {
            id: "image".into(),
            hash: Vec::new(),
            // A cluster that forms without an administrator must get its managers from the image.
            role: if self.has_project() { Role::Manager } else { Role::Worker },
            created_ms: now_ms,
            expires_ms: now_ms + TOKEN_TTL_MS,
            uses_left: u32::MAX,
            labels: None,
            key: Some(self.token.key()),
            is_for_one: None,
            opens_device_port: None,
        };
        // An image with a project has a second token for volunteers, which are machines that other
        // people contribute. They may only be workers, and get a label that marks them.
        let volunteers = self.volunteers.as_ref().map(|token| TokenRecord {
            id: VOLUNTEER.into(),
            role: Role::Worker,
            labels: Some([(LABEL.into(), Some(VOLUNTEER.into()))].into()),
            key: Some(token.key()),
            ..main_token.clone()
        });
        [main_token].into_iter().chain(volunteers).collect()
    }
}
