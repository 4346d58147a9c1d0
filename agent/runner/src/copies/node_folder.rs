//! Opens a folder of the node for a backup. The backup gets what a container that mounts the folder
//! would see: none of Disco's own folders.

use crate::error::{RunnerError, cannot};
use std::{env, ffi::OsString, fs, path::PathBuf};

/// The tag of a snapshot that stands for a single file.
pub(super) const FILE_TAG: &str = "single file";

pub(super) struct NodeFolder {
    pub path: PathBuf,
    /// See `container::own_folders`.
    own: Vec<PathBuf>,
}

impl NodeFolder {
    /// `arguments`: the folder, and then Disco's own folders.
    pub(super) fn from_arguments(arguments: impl Iterator<Item = OsString>) -> Option<NodeFolder> {
        let mut paths = arguments.map(PathBuf::from);
        Some(NodeFolder { path: paths.next()?, own: paths.collect() })
    }

    /// For a single file: the folder around it, and its name there.
    pub(super) fn around_file(&self) -> Option<(NodeFolder, OsString)> {
        let real = fs::canonicalize(&self.path).ok().filter(|real| real.is_file())?;
        Some((self.at(real.parent()?.to_owned()), real.file_name()?.to_owned()))
    }

    pub(super) fn at(&self, path: PathBuf) -> NodeFolder {
        NodeFolder { path, own: self.own.clone() }
    }

    /// Makes it the current folder of this process, so that a link on its path cannot be changed
    /// after the check. Returns the path to back up, and the patterns to skip.
    pub(super) fn enter(&self) -> Result<(PathBuf, Vec<String>), RunnerError> {
        let shown = self.path.display();
        let real = env::set_current_dir(&self.path).and_then(|()| env::current_dir());
        let real = real.map_err(cannot(format!("open the folder {shown} on its node")))?;
        if let Some(own) = self.own.iter().find(|own| real.starts_with(own)) {
            return Err(format!(
                "{shown} is in {}, which holds the keys of this node: it may not be backed up or \
                 restored to",
                own.display()
            )
            .into());
        }
        let hidden = self.own.iter().filter_map(|own| own.strip_prefix(&real).ok());
        Ok((".".into(), hidden.map(|below| format!("/{}", below.display())).collect()))
    }
}
