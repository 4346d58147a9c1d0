//! Decides which `./` paths of a stack become ordinary uploads after its move to a server. All
//! others stay the server's.

use super::{
    docker,
    inventory::{Inventory, Origin},
    steps::Move,
    survey::Survey,
};
use crate::{
    args::table::DockerArgs,
    cluster::{local_files::as_mounted, taken_over::mounts},
    folder::{modules::Modules, upload::PackedFiles},
    terminal::message::Failure,
};
use disco_model::services::container::contains;
use std::{
    path::Path,
    process::{Command, Stdio},
};

pub fn check_kept_paths(modules: &Modules, args: &DockerArgs) -> Result<(), Failure> {
    for path in args.kept_paths.iter().map(|typed| as_mounted(typed)) {
        let services = modules.stacks.iter().flat_map(|stack| &stack.services);
        let mut all = services.flat_map(|(_, options)| mounts(options));
        if !all.any(|mount| contains(&path, mount.source)) {
            return Err(Failure::negative(format!("--keep-path: no service mounts {path}")));
        }
    }
    Ok(())
}

impl Move<'_> {
    pub async fn choose_uploads(
        &self,
        survey: &mut Survey<'_>,
        found: &Inventory,
    ) -> Result<(), Failure> {
        let folders = &mut survey.record.folders;
        let own = Vec::from_iter(folders.keys().filter(|it| it.starts_with("./")).cloned());
        let kept = Vec::from_iter(self.args.kept_paths.iter().map(|typed| as_mounted(typed)));
        if survey.record.is_local {
            return Ok(());
        }

        // An outer path comes before those in it.
        for source in own {
            let there = folders[&source].clone();
            let written = self.stack.services.iter().flat_map(|(_, options)| mounts(options));
            let mut written = written.filter(|mount| mount.is_writable).map(|mount| mount.source);
            let is_written = written.any(|it| contains(it, &source) || contains(&source, it));
            let why = if is_written {
                Some("a service writes there".into())
            } else if let Some(writer) = writer_of(found, &there) {
                Some(format!("{writer} writes there"))
            } else if let Some(outer) =
                folders.keys().find(|it| **it != source && contains(it, &source))
            {
                Some(format!("it is inside {outer}"))
            } else if kept.iter().any(|kept| contains(kept, &source) || contains(&source, kept)) {
                Some("you keep it".into())
            } else {
                self.difference(&source, &there).await?
            };

            let subject = format!("folder {there}");
            survey.lines.retain(|(known, _)| *known != subject);
            let fate = match why {
                Some(why) if is_written => format!("is used where it is, because {why}"),
                Some(why) => format!(
                    "is used where it is, because {why}; later, `disco up --send-files {source}` \
                     uploads yours in its place"
                ),
                None => {
                    folders.remove(&source);
                    format!(
                        "is exactly like {source}, which is uploaded instead; `--keep-path` keeps \
                         it"
                    )
                }
            };
            survey.lines.insert((subject, fate));
        }
        Ok(())
    }

    /// Returns the reason why an upload of `source` cannot replace the server's path, if there is
    /// one.
    async fn difference(&self, source: &str, there: &str) -> Result<Option<String>, Failure> {
        let folder = &self.session.context.folder;
        let packed = match PackedFiles::of(folder, source) {
            Ok(Some(packed)) => packed,
            Ok(None) => return Ok(Some(format!("this folder has no {source}"))),
            Err(failure) => return Ok(Some(failure.what().to_owned())),
        };
        if has_ignored_files(folder, source) {
            return Ok(Some(format!("git ignores files of {source}, which other checkouts lack")));
        }
        let is_same = packed.listing().ok() == Some(docker::listing(&self.host, there).await?);
        Ok((!is_same).then(|| format!("{source} differs from it")))
    }
}

/// A container of any project that can write into the path.
fn writer_of<'a>(found: &'a Inventory, path: &str) -> Option<&'a str> {
    let writer = found.containers.iter().find(|container| {
        found.mounts(container).into_iter().any(|(target, origin)| {
            container.may_write(target) && origin.overlaps(Origin::Folder(path))
        })
    });
    writer.map(|container| container.name())
}

fn has_ignored_files(folder: &Path, source: &str) -> bool {
    let mut git = Command::new("git");
    git.args(["-c", "core.fsmonitor=false", "--literal-pathspecs", "ls-files", "--others"]);
    git.args(["--ignored", "--exclude-standard", "--", source]);
    let listed = git.current_dir(folder).stdin(Stdio::null()).output();
    let listed = listed.map(|listed| listed.stdout).unwrap_or_default();
    String::from_utf8_lossy(&listed).lines().any(|name| !name.starts_with(".disco/"))
}
