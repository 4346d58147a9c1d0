//! Remembers which contents the user's project folder has deployed for each mounted path, and for
//! each file of Compose's `configs` and `secrets`.
//!
//! If a local file differs from the cluster's, this history tells whether the user has edited it,
//! or whether a colleague's deploy or a rollback has changed the cluster's.

use super::{context::Context, modules::Draft};
use crate::terminal::message::Failure;
use disco_compose::MountedFile;
use disco_model::{base::digest::Digest, projects::project::ProjectName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How many uploads are remembered for each path. After a failed update, a service runs an earlier
/// upload than the last one.
const UPLOADS_MAX: usize = 16;

/// The uploads of each path, oldest first.
#[derive(Default, Serialize, Deserialize)]
pub struct UploadHistory(BTreeMap<String, Vec<Upload>>);

#[derive(PartialEq, Serialize, Deserialize)]
struct Upload {
    fingerprint: String,
    /// The fingerprint of the folder's own files, if the upload has also kept deployed ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    own: Option<String>,
    /// The services that the apply concerned. Empty: all services.
    services: BTreeSet<String>,
}

impl UploadHistory {
    /// A missing or damaged file counts as an empty history.
    pub fn read(context: &Context, project: &ProjectName) -> UploadHistory {
        context.json(&file_name(project)).ok().flatten().unwrap_or_default()
    }

    /// Adds the files of a finished deploy to the history, each as a fingerprint (a hash) of its
    /// content. `draft` is the configuration that was deployed.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn record(context: &Context, project: &ProjectName, draft: &Draft) -> Result<(), Failure> {
        // Take the `configs` and `secrets` of the services that were deployed, and all mounted
        // paths.
        let files = draft.modules.mounted_files().filter(|file| draft.concerns(&file.service));
        let mut fingerprints = draft.files.fingerprints.clone();
        fingerprints.extend(files.map(|file| (UploadHistory::key_of(file), file.digest)));
        if fingerprints.is_empty() {
            return Ok(());
        }

        let mut history = UploadHistory::read(context, project);
        for (path, fingerprint) in &fingerprints {
            // `scope.only` lists the chosen services, as in `disco up web`. It is empty for a full
            // deploy.
            let own = draft.own_fingerprints.get(path).map(|own| own.hex());
            let new =
                Upload { fingerprint: fingerprint.hex(), own, services: draft.scope.only.clone() };
            let uploads = history.0.entry(path.clone()).or_default();
            // Make this the newest entry, and drop the oldest ones beyond the limit.
            uploads.retain(|upload| *upload != new);
            uploads.push(new);
            uploads.drain(..uploads.len().saturating_sub(UPLOADS_MAX));
        }

        // Keep the file private: whoever has the hash of a short password file can test guesses
        // against it.
        context.write_secret_json(&file_name(project), &history)
    }

    /// Returns the history's key for a file of `configs` or `secrets`. It differs from the file's
    /// path, because the same file may also be a bind mount, whose fingerprint is computed
    /// differently.
    pub fn key_of(file: &MountedFile) -> String {
        format!("file {}", file.source)
    }

    /// Whether this folder has applied any content for this path.
    pub fn knows(&self, path: &str) -> bool {
        self.0.contains_key(path)
    }

    /// Whether this folder has applied this content.
    pub fn contains(&self, path: &str, fingerprint: Digest) -> bool {
        self.0.get(path).into_iter().flatten().any(|it| it.fingerprint == fingerprint.hex())
    }

    /// Whether this folder has applied this content, and has had all of its files.
    pub fn has_had(&self, path: &str, fingerprint: Digest) -> bool {
        let mut uploads = self.0.get(path).into_iter().flatten();
        uploads.any(|it| it.own.is_none() && it.fingerprint == fingerprint.hex())
    }

    /// Whether the folder had this content when it last applied the path to the service.
    pub fn is_latest(&self, path: &str, service: &str, fingerprint: Digest) -> bool {
        let mut uploads = self.0.get(path).into_iter().flatten();
        let latest = uploads.rfind(|it| it.services.is_empty() || it.services.contains(service));
        latest.is_some_and(|it| *it.own.as_ref().unwrap_or(&it.fingerprint) == fingerprint.hex())
    }
}

fn file_name(project: &ProjectName) -> String {
    format!("uploads.{}", project.name())
}
