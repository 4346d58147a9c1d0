//! The messages between the daemon and its child process `discod __fetch`.

use super::manifest::Blob;
use disco_model::{base::digest::Digest, projects::secret::SecretValue};
use minicbor::{Decode, Encode};
use std::fmt;

/// The credentials for a registry.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct RegistryLogin {
    #[n(0)]
    pub user: String,
    /// A password or an access token.
    #[n(1)]
    pub password: String,
}

impl RegistryLogin {
    /// Reads a login from a secret. Returns `None` if the secret does not have the form of a login.
    pub fn of(secret: &SecretValue) -> Option<RegistryLogin> {
        let (user, password) = secret.as_login()?;
        Some(RegistryLogin { user: user.to_owned(), password: password.to_owned() })
    }
}

/// Omits the password, so that no message or log shows it.
impl fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TagQuery {
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub login: Option<RegistryLogin>,
    /// Whether to also store the image's manifest and configuration, because the caller will soon
    /// need its ports and volumes.
    #[n(2)]
    pub wants_documents: bool,
}

/// Why a name has no digest. Each has a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ResolveError {
    /// The registry has answered, and does not accept the stored login.
    #[n(0)]
    LoginRefused(#[n(0)] String),
    #[n(1)]
    Other(#[n(0)] String),
}

/// What the child must do.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FetchOrder {
    /// The folder with the images.
    #[n(0)]
    pub folder: String,
    /// A PEM file with the certificates of additional authorities. If `None`, the certificates
    /// installed on this machine are used.
    #[n(1)]
    pub authorities: Option<String>,
    /// How long the child retries after a network failure, in milliseconds. The timer is reset
    /// whenever a download makes progress.
    #[n(2)]
    pub patience_ms: u64,
    #[n(3)]
    pub work: FetchWork,
    /// The URLs of registries to ask before Docker Hub.
    #[n(4)]
    pub mirrors: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FetchWork {
    /// Ask registries which digests names stand for. The answer is `LookedUp`.
    #[n(7)]
    LookUp(#[n(0)] Vec<TagQuery>),
    /// Fetch an image. The answer is `Done`.
    #[n(1)]
    Fetch {
        #[n(0)]
        name: String,
        #[n(1)]
        digest: Digest,
        #[n(2)]
        login: Option<RegistryLogin>,
        /// Fetch the image for a device with this architecture, which is not this node's.
        #[n(3)]
        architecture: Option<String>,
    },
    /// Pass layers to the runner, which unpacks them. The answer is `Done`.
    #[n(2)]
    Unpack {
        /// The runner's socket.
        #[n(0)]
        runner: String,
        /// The digests of all unpacked layers of the image; the lowest comes first.
        #[n(1)]
        layers: Vec<Digest>,
        /// The same layers, in the (usually compressed) form in which the registry stores them.
        #[n(2)]
        blobs: Vec<Blob>,
        /// The entries of `layers` that the runner does not have yet, or has from another blob.
        #[n(3)]
        missing: Vec<Digest>,
    },
    /// Import an image from an archive on standard input. The answer is `Resolved`.
    #[n(3)]
    Import {
        /// Selects the image if the archive contains several.
        #[n(0)]
        name: Option<String>,
        /// If set, the image may be for any CPU architecture, and is combined with these stored
        /// images into one multi-architecture image.
        #[n(1)]
        joins: Option<Vec<Digest>>,
        /// The stored images whose files the new one may use without sending them. `None`: all.
        #[n(2)]
        readable: Option<Vec<Digest>>,
        /// The architectures of devices. If the archive has images for them, these are kept too.
        #[n(3)]
        architectures: Vec<String>,
    },
    /// Parse the documents that describe an image, and store the image's record. The documents must
    /// already be in the store. The answer is `Done`.
    #[n(4)]
    Read {
        #[n(0)]
        digest: Digest,
    },
    /// Ask a registry which `VOLUME`s and port an image declares, without fetching its layers. The
    /// answer is `Volumes`.
    #[n(5)]
    Volumes {
        #[n(0)]
        name: String,
        #[n(1)]
        digest: Digest,
        #[n(2)]
        login: Option<RegistryLogin>,
    },
    /// Ask a registry which processors can run an image. The answer is `Platforms`.
    #[n(6)]
    Platforms {
        #[n(0)]
        name: String,
        #[n(1)]
        digest: Digest,
        #[n(2)]
        login: Option<RegistryLogin>,
    },
}

/// A message from the child to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FetchReport {
    /// The progress so far, in percent.
    #[n(0)]
    Percent(#[n(0)] u8),
    #[n(1)]
    Resolved(#[n(0)] Digest),
    #[n(2)]
    Done,
    /// The reason for the failure, as a message for the user.
    #[n(3)]
    Failed(#[n(0)] String),
    #[n(4)]
    Volumes(#[n(0)] Vec<String>, #[n(1)] Option<u16>),
    /// The image's platforms, like `linux/amd64`. Empty if the image names none.
    #[n(5)]
    Platforms(#[n(0)] Vec<String>),
    /// The digest or the error for each query, in the order of the queries.
    #[n(8)]
    LookedUp(#[n(0)] Vec<Result<Digest, ResolveError>>),
    /// Asks the daemon to free disk space until this many bytes are available. The work goes on.
    #[n(7)]
    LacksRoom(#[n(0)] u64),
}
