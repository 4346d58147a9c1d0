//! Compares the files that a deployed service mounts with those in the user's project folder.
//!
//! For a mount like `./site:/srv`, a deploy uploads `./site` to the cluster. Later edits do not
//! reach the service until the files are uploaded again. The folder keeps an `UploadHistory` with
//! the fingerprints (hashes) of its uploads, to tell the user's edits from a colleague's deploys.

use crate::{
    cluster::{local_files::UploadReader, local_images::listings},
    commands::session::ClusterSession,
    folder::{
        local_run::LocalRun,
        modules::Modules,
        upload::{PackedFiles, UploadCache},
        upload_history::UploadHistory,
    },
    terminal::message::Failure,
};
use disco_model::{
    base::codec,
    services::{
        container::{LocalFiles, MountSource},
        service::ServiceSpec,
    },
};
use proto::v1::{project_read::Query, read_reply};
use std::collections::BTreeSet;

/// A service whose mounted files differ from the folder.
#[derive(Clone)]
pub struct ChangedUploads {
    /// The service's full name.
    pub service: String,
    pub deployed: ServiceSpec,
    pub uploads: Vec<ChangedUpload>,
    /// The changed files of Compose's `configs` and `secrets`. Only `disco restart` fills this in,
    /// because only the cluster can compare a secret.
    pub files: Vec<ChangedFile>,
}

/// A file of a service's `configs` or `secrets` that differs from the deployed content.
#[derive(Clone)]
pub struct ChangedFile {
    /// The path on this machine.
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// The deployed content came from this folder, and the file was edited since the last apply.
    pub is_own_edit: bool,
    /// Whether the file is one of Compose's `secrets`, rather than of its `configs`.
    pub is_secret: bool,
}

#[derive(Clone)]
pub struct ChangedUpload {
    pub deployed: LocalFiles,
    pub is_read_only: bool,
    /// The deployed content came from this folder, and not from a colleague.
    pub was_deployed_from_here: bool,
    /// The folder has other content than at its last apply. A missing path does not count.
    pub is_edited_since_last_apply: bool,
}

/// Packs the files at `path` in the project `folder`, or returns `None` if the path does not exist.
/// If services have written there during `disco --local up`, this reads a saved copy without their
/// changes, as an upload would.
fn pack_user_files(
    folder: &std::path::Path,
    path: &str,
    cache: UploadCache,
) -> Result<Option<PackedFiles>, Failure> {
    let clean_copies = LocalRun::open(folder)?.map(|run| run.copies()).unwrap_or_default();
    PackedFiles::with_copies(folder, path, &clean_copies, cache)
}

impl ChangedUploads {
    /// Finds the mounts of the deployed `service`, like `./site:/srv`, whose uploaded files differ
    /// from those in this folder. Returns `None` if nothing differs or the comparison fails,
    /// because the calling commands must also work in a broken folder.
    pub async fn find(session: &mut ClusterSession, service: &str) -> Option<ChangedUploads> {
        // Compare only if the service comes from this folder. The folder must have a cluster.js
        // (`Modules::are_there`), or a Compose file from which `call.project` was derived.
        let project = session.project().ok()?;
        let context = &session.context;
        let has_cluster_js_or_compose =
            Modules::are_there(context) || context.call.project.is_some();
        // `is_about_folder` is false if `--project` has selected another project.
        if !has_cluster_js_or_compose || !session.is_about_folder() || !project.owns(service) {
            return None;
        }

        let name = project.short_name(service).into_owned();
        let deployed = deployed_spec(session, service).await?;

        let context = &session.context;
        let history = UploadHistory::read(context, &project);
        let mut uploads = Vec::new();
        for mount in &deployed.container.as_ref()?.mounts {
            let MountSource::Local(uploaded) = &mount.source else { continue };
            let path = uploaded.declared_path();
            // Pack the local files as an upload would. The result is `None` if the path does not
            // exist.
            let (folder, owned_path) = (context.folder.clone(), path.to_owned());
            let cache = UploadCache::of(&listings(context), &folder, path);
            let packed = smol::unblock(move || pack_user_files(&folder, &owned_path, cache));
            let Ok(packed) = packed.await else { continue };

            let is_edited =
                packed.as_ref().is_some_and(|it| !history.is_latest(path, &name, it.fingerprint));
            // Treat a missing path as an empty folder.
            let mut packed = packed.or_else(|| PackedFiles::empty(path).ok())?;

            // Skip the mount if the local files equal the deployed ones. Also skip an empty local
            // folder if a volume holds the data, because a deploy would leave that volume alone.
            let is_only_in_volume =
                packed.is_folder && packed.is_empty && uploaded.volume.is_some();
            if is_only_in_volume || packed.matches(uploaded) {
                continue;
            }
            let mut reader = UploadReader::new(&mut session.client, context, &project);
            if Box::pin(reader.lacks_only_kept_files(packed, uploaded)).await {
                continue;
            }
            uploads.push(ChangedUpload {
                deployed: uploaded.clone(),
                is_read_only: mount.read_only,
                // Did this folder upload what the service has now, or did somebody else?
                was_deployed_from_here: uploaded
                    .fingerprint
                    .is_some_and(|it| history.contains(path, it)),
                is_edited_since_last_apply: is_edited,
            });
        }

        if uploads.is_empty() {
            return None;
        }
        // This struct's `files` is for Compose's `configs` and `secrets`, which are not compared
        // here.
        Some(ChangedUploads { service: service.into(), deployed, uploads, files: Vec::new() })
    }

    /// Lists the paths for a message.
    pub fn paths(&self) -> String {
        let uploads = self.uploads.iter().map(|it| it.deployed.declared_path());
        let files = self.files.iter().map(|it| it.source.as_str());
        Vec::from_iter(BTreeSet::from_iter(uploads.chain(files))).join(", ")
    }
}

/// Returns the spec of the service with this full name, or `None` if it cannot be read.
pub async fn deployed_spec(session: &mut ClusterSession, service: &str) -> Option<ServiceSpec> {
    let project = session.project().ok()?;
    let query = Query::ServiceSpec(project.short_name(service).into_owned());
    let reply = session.client.look_up(false, &project, query).await;
    let Ok(read_reply::Result::ServiceSpec(bytes)) = reply else { return None };
    codec::decode(&bytes).ok()
}
