//! The cluster's record of a file of Compose's `secrets`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The record of a deployed file of `secrets`. It does not contain the content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SecretFile {
    /// The secret that has the content. `None` if the file is empty.
    pub secret: Option<String>,
    /// A digest of the content, salted like `Entry::digest`. `None` if it is unknown.
    pub digest: Option<String>,
    /// When the content has last changed.
    pub given_ms: u64,
    /// The file's own mode and owner, as options of a container's file. `None` if they are unknown.
    pub permissions: Option<serde_json::Map<String, serde_json::Value>>,
    /// The services that mount the file, by their names in the project.
    pub services: BTreeSet<String>,
}

impl SecretFile {
    /// Returns the name by which plans and `--send-var` refer to the file at `path`, like
    /// `./db/password`. No variable has such a name, and it has none of the flag's separators.
    pub(crate) fn name(path: &str) -> String {
        let prefix =
            if path.starts_with(['/', '~']) || path.starts_with("../") { "" } else { "./" };
        format!("{prefix}{}", path.replace('%', "%25").replace(',', "%2C").replace('=', "%3D"))
    }
}
