//! Who makes an upload, and which of its files git tracks. The upload's record has both.

use crate::folder::{checkout::Repository, context::Context};
use disco_model::projects::{project::ProjectName, uploads::parents};
use serde::{Deserialize, Serialize};
use std::{
    collections::HashSet,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    sync::OnceLock,
};

pub struct Uploader {
    folder: PathBuf,
    /// The id of the deploy login, if there is one, and then that of the folder.
    ids: Vec<String>,
    pub is_deploy_login: bool,
    /// A deploy from git has only tracked files, and no `.git` to ask.
    is_from_git: bool,
    /// The name and the new content of the file in `.disco` with the folder's id, if it changes.
    unsaved: Option<(String, Vec<FolderId>)>,
    /// The tracked files and their folders, like `/site/a`, relative to the project folder.
    tracked: OnceLock<HashSet<Vec<u8>>>,
}

/// The id of a project folder. It holds while the path or the inode is the same, so a renamed
/// folder keeps it, and a copy gets its own.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct FolderId {
    id: String,
    path: String,
    inode: u64,
}

impl Uploader {
    /// `login` is the id of the deploy login, if the command uses one.
    pub fn new(
        context: &Context,
        project: &ProjectName,
        login: Option<String>,
        is_from_git: bool,
    ) -> Uploader {
        let mut uploader = Uploader {
            folder: context.folder.clone(),
            is_deploy_login: login.is_some(),
            ids: Vec::from_iter(login.map(|id| format!("login {id}"))),
            is_from_git,
            unsaved: None,
            tracked: OnceLock::new(),
        };
        let path = context.folder.to_string_lossy().into_owned();
        if is_from_git {
            uploader.ids.clear();
        } else if context.socket.is_some() {
            // Such a command stores nothing in the folder.
            let digest = disco_pki::sha256(path.as_bytes());
            uploader.ids.push(format!("path {}", hex::encode(&digest[..8])));
        } else {
            uploader.add_folder_id(context, format!("uploader.{}", project.name()), path);
        }
        uploader
    }

    /// Reads or makes the id of the folder at `path`. `file` has a list, because the folders on the
    /// shared node have one `.disco`.
    fn add_folder_id(&mut self, context: &Context, file: String, path: String) {
        let mut known: Vec<FolderId> = context.json(&file).ok().flatten().unwrap_or_default();
        let inode = fs::metadata(&self.folder).map_or(0, |metadata| metadata.ino());
        let is_own =
            |it: &FolderId| it.path == path || (it.inode == inode && context.node.is_none());
        let stored = known.iter().position(is_own).map(|index| known.remove(index));
        let new_id = || hex::encode(disco_pki::random_bytes::<8>());
        let own =
            FolderId { id: stored.as_ref().map_or_else(new_id, |it| it.id.clone()), path, inode };
        self.ids.push(format!("folder {}", own.id));
        if stored.as_ref() != Some(&own) && !self.is_deploy_login {
            known.push(own);
            self.unsaved = Some((file, known));
        }
    }

    /// Stores the folder's id, before an upload records it. An error is ignored: the folder's
    /// files then count as somebody else's, and stay.
    pub fn save(&self, context: &Context) {
        if let Some((file, ids)) = &self.unsaved {
            let _ = context.write_json(file, ids);
        }
    }

    pub fn ids(&self) -> &[String] {
        &self.ids
    }

    /// Returns the function that says whether git tracks a name like `/a/b` in the mounted `path`.
    /// The empty name is the path itself.
    pub(super) fn tracked_in(&self, path: &str) -> impl Fn(&[u8]) -> bool {
        let resolved = self.folder.join(path).canonicalize().ok();
        let inside = resolved.as_deref().and_then(|it| it.strip_prefix(&self.folder).ok());
        let prefix = inside.map(|inside| match inside.as_os_str().as_bytes() {
            [] => Vec::new(),
            inside => [b"/", inside].concat(),
        });
        move |name| {
            let tracked = || self.tracked.get_or_init(|| tracked_paths(&self.folder));
            // The repository's own files differ in each checkout, and must not pile up.
            let is_tracked = |path: Vec<u8>| {
                path == b"/.git" || path.starts_with(b"/.git/") || tracked().contains(&path)
            };
            self.is_from_git || prefix.as_ref().is_some_and(|it| is_tracked([it, name].concat()))
        }
    }
}

fn tracked_paths(folder: &Path) -> HashSet<Vec<u8>> {
    let listed = Repository::tracked_files(folder).unwrap_or_default();
    let mut paths = HashSet::new();
    for file in listed.split(|byte| *byte == 0).filter(|file| !file.is_empty()) {
        let path = [b"/", file].concat();
        for parent in parents(&path) {
            if paths.contains(parent) {
                break;
            }
            paths.insert(parent.to_vec());
        }
        paths.insert(path);
    }
    paths
}
