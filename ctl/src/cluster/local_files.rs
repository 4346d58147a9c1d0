//! Sends the local files and folders that cluster.js mounts into containers: `volumes: ["./site:/usr/share/nginx/html:ro"]`.
//!
//! The cluster says which paths it wants. `disco` packs them once per command, and sends a list of their digests along with the modules
//! (cluster.js and its imports). With these digests, `disco plan` can report a changed file without sending it, and `disco apply` sends
//! only what the cluster lacks.

use super::{archive::Archive, client::Client};
use crate::{
    folder::{
        context::Context,
        modules::{ENTRY, Modules},
        packed::{PackedFiles, place},
    },
    terminal::{message::Failure, out::Out},
};
use disco_model::{
    container::image_name,
    local_files::{FileList, Found},
    project::Project,
};
use proto::v1;
use std::{path::Path, sync::Arc};

/// The packed files and folders, each with its path in cluster.js.
pub struct LocalFiles(Vec<(String, Arc<PackedFiles>)>);

impl LocalFiles {
    /// Packs the paths that the cluster asks for, and adds the list of their digests to the modules.
    ///
    /// # Errors
    /// A file is missing, cannot be read, or is too large.
    pub async fn pack(context: &Context, out: Out, wanted: Vec<v1::WantedFiles>, modules: &mut Modules) -> Result<LocalFiles, Failure> {
        let (mut list, mut all) = (FileList::default(), Vec::new());
        for v1::WantedFiles { path, written, has_volume } in wanted {
            let (folder, name) = (context.folder.clone(), path.clone());
            let packed = match smol::unblock(move || PackedFiles::of(&folder, &name)).await {
                // The folder may hold the large or foreign files of a trial on this machine. The service has its own.
                Err(failure) if written && has_volume && place(&context.folder, &path)?.is_dir() => {
                    out.say(format!("warning: changes in {path} do not reach its volume: {}", failure.in_one_line()));
                    list.found.insert(path, Found::Folder(None));
                    continue;
                }
                // As with Docker.
                Ok(None) if !written && !is_named_like_a_file(&path) && modules.mounts.contains_key(&path) => {
                    out.say(format!("warning: {}: {path} does not exist, so the container gets an empty folder", modules.mounts[&path]));
                    Some(PackedFiles::empty(&path)?)
                }
                packed => packed?,
            };
            let found = match packed {
                None if written && !is_named_like_a_file(&path) => {
                    if !has_volume {
                        out.say(format!("{path} does not exist, so the volume for it begins empty"));
                    }
                    Found::Folder(None)
                }
                None => return Err(missing(&path, written, modules.mounts.get(&path).map_or(ENTRY, String::as_str))),
                Some(packed) => {
                    for path in &packed.left_out {
                        out.say(format!("warning: {} is not sent: it is neither a file, a folder nor a link", path.display()));
                    }
                    for path in &packed.private {
                        out.say(format!("warning: the nodes get {}, and store it unencrypted", path.display()));
                    }
                    if let Some(real) = &packed.outside {
                        out.say(format!("warning: {path} leads to {}, which is outside of the project folder", real.display()));
                    }
                    let found = match packed.is_folder {
                        // An empty folder deletes nothing: its files may just be missing from this checkout.
                        true if written && has_volume && packed.is_empty => Found::Folder(None),
                        true => Found::Folder(Some(packed.digests)),
                        false => Found::File(packed.digests),
                    };
                    if found != Found::Folder(None) {
                        list.fingerprints.insert(path.clone(), packed.fingerprint);
                        all.push((path.clone(), Arc::new(packed)));
                    }
                    found
                }
            };
            list.found.insert(path, found);
        }
        if !list.found.is_empty() {
            modules.name_files(&list);
        }
        Ok(LocalFiles(all))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each archive, with the name of its image in the project.
    pub fn archives(&self) -> impl Iterator<Item = (String, &PackedFiles)> {
        self.0.iter().map(|(path, packed)| (image_name(path), &**packed))
    }

    /// Sends what the cluster lacks.
    ///
    /// # Errors
    /// The cluster refuses a file, or a file has changed since it was packed.
    pub async fn send(self, client: &mut Client, out: Out, project: &Project) -> Result<(), Failure> {
        if self.is_empty() {
            return Ok(());
        }
        let there = client.status(false).await.map_err(|e| e.failure("cannot see which files the cluster has"))?.images;
        for (path, packed) in self.0 {
            let (name, digest) = (project.image_name(&image_name(&path)), packed.digests.image.to_string());
            if there.iter().any(|image| image.name == name && image.digest == digest) {
                continue;
            }
            Archive::send_written(client, out, &name, &format!("cannot send {path}"), move |to| packed.write(to)).await?;
            out.say(format!("sent {path}"));
        }
        Ok(())
    }
}

/// Whether a missing path is probably a file, like `nginx.conf` or `Caddyfile`. For such a path, `disco` reports an error. Docker, in
/// contrast, would create a folder there, and the program in the container would fail for no obvious reason.
fn is_named_like_a_file(path: &str) -> bool {
    Path::new(path).extension().is_some() || path.ends_with("file")
}

/// `place`: the file that mounts it.
fn missing(path: &str, written: bool, place: &str) -> Failure {
    let failure = Failure::negative(format!("{path} does not exist, but {place} mounts it into a container"));
    match written {
        true => failure.hint(format!("create this file; if you meant an empty folder: mkdir {path}")),
        false => failure.hint("create this file or folder; its path is relative to the folder of cluster.js"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_recognized_by_its_name() {
        let table = [("./Caddyfile", true), ("./conf/nginx.conf", true), ("./data", false), ("./blog/uploads", false)];
        assert!(table.iter().all(|(path, expected)| is_named_like_a_file(path) == *expected));
    }
}
