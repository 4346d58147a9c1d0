//! Finds the archives of the builder image on this machine, and pushes them if the cluster lacks them.

use super::{archive::Archive, client::Client};
use crate::{
    folder::context::Context,
    terminal::{message::Failure, out::Out},
};
use disco_model::builds::{BUILDER, PlannedBuilds};
use std::{
    env::{self, consts::ARCH},
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
};

/// The file in `.disco` that says which archives this folder has pushed last.
const PUSHED: &str = "builder";

/// An archive for each architecture of the nodes. Empty: the cluster's image has to do.
///
/// # Errors
/// The cluster lacks the image, and this client cannot send it.
pub fn archives(planned: &PlannedBuilds) -> Result<Vec<PathBuf>, Failure> {
    let place = env::var_os("DISCO_BUILDER").filter(|place| !place.is_empty()).map(PathBuf::from);
    let place = place.or_else(|| Some(env::current_exe().ok()?.parent()?.to_owned())).unwrap_or_default();
    let path = |architecture: &String| {
        let name = format!("disco-builder-{architecture}.tar");
        match place.is_file() {
            true if planned.of_nodes.len() == 1 || architecture == ARCH => place.clone(),
            true => place.with_file_name(name),
            false => place.join(name),
        }
    };
    let lacks = Failure::negative("the cluster lacks the builder image");
    match planned.of_nodes.iter().find(|architecture| !path(architecture).is_file()) {
        None if planned.is_admin => Ok(planned.of_nodes.iter().map(path).collect()),
        _ if planned.of_builder.is_superset(&planned.of_nodes) => Ok(Vec::new()),
        Some(architecture) if planned.is_admin => Err(lacks.because(format!("there is no {}", path(architecture).display())).hint(format!(
            "put that file of your release there, or name its folder with DISCO_BUILDER; `scripts/builder-image {architecture}` makes it from the source"
        ))),
        _ => Err(lacks.hint("an administrator sends it by applying `cluster.builds()` in the first project")),
    }
}

/// Returns whether it has pushed the image.
///
/// # Errors
/// As [`archives`], or the cluster refuses an archive.
pub async fn provide(client: &mut Client, context: &Context, out: Out, planned: &PlannedBuilds) -> Result<bool, Failure> {
    let paths = archives(planned)?;
    // The archives are too large to be read at each apply.
    let marks: Vec<(u64, i64)> = paths.iter().filter_map(|path| path.metadata().ok()).map(|about| (about.len(), about.mtime())).collect();
    if paths.is_empty() || planned.of_builder.is_superset(&planned.of_nodes) && context.json(PUSHED)?.as_ref() == Some(&marks) {
        return Ok(false);
    }
    let mut digest = String::new();
    for path in paths {
        let archive = Archive::open(BUILDER, Some(&path.to_string_lossy())).await?.joining(Some(digest));
        digest =
            archive.send(client, out, BUILDER).await.map_err(|failure| failure.hint(format!("the archive is {}", path.display())))?.digest;
    }
    out.say("sent the builder image");
    if context.socket.is_none() {
        context.write_json(PUSHED, &marks)?;
    }
    Ok(true)
}
