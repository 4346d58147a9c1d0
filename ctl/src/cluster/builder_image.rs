//! Provides the cluster with the builder image, the container image in which nodes run builds. It
//! comes as one tar archive for each CPU architecture, which `disco` finds on this machine and
//! pushes.
//!
//! Several projects (folders with their own cluster.js) can share a cluster, and its builder image.
//! The "first project" is the one that the cluster was created with.

use super::{archive::Archive, client::Client};
use crate::{
    folder::{context::Context, programs::own_folder},
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
    },
};
use disco_model::projects::{
    builds::{BUILDER, PlannedBuilds},
    project::ProjectName,
};
use std::{
    collections::BTreeMap,
    env::{self, consts::ARCH},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The file in `.disco` with the size and ctime of the archives that this folder last pushed.
const PUSHED: &str = "builder";

/// Finds the archives of the builder image on this machine. Returns the path for each of the nodes'
/// CPU architectures that has one. The result is empty unless the client is an administrator,
/// because nobody else may push that image.
///
/// # Errors
/// Neither the cluster nor this client can provide the image for one of the `needed` architectures,
/// or for any node at all.
pub fn archives(
    planned: &PlannedBuilds,
    needed: &[String],
) -> Result<BTreeMap<String, PathBuf>, Failure> {
    let node_architectures = &planned.node_architectures;
    let pushed_architectures = &planned.builder_architectures;

    // `DISCO_BUILDER` names a folder or one archive. The default is the folder of `disco` itself.
    let location =
        env::var_os("DISCO_BUILDER").filter(|location| !location.is_empty()).map(PathBuf::from);
    let location = location.or_else(own_folder).unwrap_or_default();
    let path_for =
        |architecture: &str| archive_path(&location, architecture, node_architectures.len());
    let available: BTreeMap<_, _> = node_architectures
        .iter()
        .map(|architecture| (architecture.clone(), path_for(architecture)))
        .filter(|(_, path)| planned.is_admin && path.is_file())
        .collect();

    let is_missing = |architecture: &String| {
        !available.contains_key(architecture) && !pushed_architectures.contains(architecture)
    };
    if let Some(architecture) = needed.iter().find(|it| is_missing(it)) {
        return Err(missing_image(architecture, &path_for(architecture), planned.is_admin));
    }
    // Even if no particular architecture is needed, at least one node must be able to build.
    if node_architectures.iter().all(is_missing)
        && let Some(architecture) = node_architectures.first()
    {
        return Err(missing_image(architecture, &path_for(architecture), planned.is_admin));
    }
    Ok(available)
}

/// Returns where the archive for `architecture` is expected. `location` is a folder of archives, or
/// one archive. `architecture_count` is the number of different architectures among the nodes.
fn archive_path(location: &Path, architecture: &str, architecture_count: usize) -> PathBuf {
    let name = format!("disco-builder-{architecture}.tar");
    if !location.is_file() {
        return location.join(name);
    }
    // A single archive is taken to be for the nodes' only architecture, or else for this machine's.
    // The archives for other architectures are expected beside it.
    if architecture_count == 1 || architecture == ARCH {
        location.to_owned()
    } else {
        location.with_file_name(name)
    }
}

/// Returns the error for a cluster that lacks the builder image for `architecture`. An
/// administrator is told to provide the archive at `path`; anybody else is told to ask one.
fn missing_image(architecture: &str, path: &Path, is_admin: bool) -> Failure {
    let failure = Failure::negative("the cluster lacks the builder image");
    if !is_admin {
        return failure.hint(
            "ask an administrator to send it by applying `cluster.builds()` in the first project",
        );
    }
    let build_hint = format!("`scripts/builder-image {architecture}` makes it from the source");
    let hint = format!(
        "copy the builder image of your release to that path, or set DISCO_BUILDER to its folder; \
         {build_hint}"
    );
    failure.because(format!("there is no {}", path.display())).hint(hint)
}

/// Pushes the builder image if necessary, and returns whether it was pushed. Only the first project
/// replaces an existing image, so that folders with different releases do not keep overwriting it.
///
/// # Errors
/// As [`archives`], or the cluster refuses an archive.
pub async fn provide(
    client: &mut Client,
    context: &Context,
    out: Out,
    project: &ProjectName,
    planned: &PlannedBuilds,
) -> Result<bool, Failure> {
    let mut paths = archives(planned, &[])?;
    let pushed_architectures = &planned.builder_architectures;

    // Replace the cluster's image only if the archives have changed since this folder pushed them.
    let file_stamps = Vec::from_iter(paths.values().filter_map(|path| size_and_ctime(path)));
    let replaces_existing =
        project.is_first() && context.json(PUSHED)?.as_ref() != Some(&file_stamps);
    paths.retain(|architecture, _| {
        replaces_existing || !pushed_architectures.contains(architecture)
    });
    if paths.is_empty() {
        return Ok(false);
    }

    // If the cluster has the image for architectures that are not pushed now, add to that image
    // instead of replacing it.
    let mut digest = String::new();
    if pushed_architectures.iter().any(|architecture| !paths.contains_key(architecture)) {
        let status =
            client.status(false).await.context("cannot see which images the cluster has")?;
        digest.extend(
            status.images.into_iter().find(|image| image.name == BUILDER).map(|image| image.digest),
        );
    }

    // Each push adds one architecture to the image with `digest`, and returns the new digest. An
    // empty digest starts a new image.
    for path in paths.values() {
        let archive = Archive::open(BUILDER, Some(&path.to_string_lossy()))
            .await?
            .added_to_image(Some(digest));
        let archive = archive.resumable(client, BUILDER).await;
        let archive = archive.with_context(|| format!("cannot prepare {}", path.display()))?;
        digest = archive
            .send(client, out, BUILDER)
            .await
            .map_err(|failure| failure.hint(format!("the archive is {}", path.display())))?
            .digest;
    }

    out.say("sent the builder image");
    // With `--socket`, the command talks to a node directly, and keeps no records in a folder.
    if context.socket.is_none() {
        context.write_json(PUSHED, &file_stamps)?;
    }
    Ok(true)
}

/// Returns the size and ctime (in nanoseconds) of an archive, to detect changes without hashing a
/// large file at each apply. The mtime would not do, because some package managers give every file
/// the same mtime.
fn size_and_ctime(path: &Path) -> Option<(u64, i64)> {
    let metadata = path.metadata().ok()?;
    Some((
        metadata.len(),
        metadata.ctime().wrapping_mul(1_000_000_000).wrapping_add(metadata.ctime_nsec()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, time::UNIX_EPOCH};

    #[test]
    fn a_new_archive_with_the_same_size_and_mtime_has_another_mark() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let install = |content: &str| {
            fs::write(file.path(), content).unwrap();
            file.as_file().set_modified(UNIX_EPOCH).unwrap();
            size_and_ctime(file.path()).unwrap()
        };
        let old = install("old");
        assert_eq!(size_and_ctime(file.path()), Some(old));
        // Repeat the write until the file system's clock has ticked.
        assert!((0..1_000_000).any(|_| install("new") != old));
    }
}
