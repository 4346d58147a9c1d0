//! Stores the backups of the cluster's state, and the container images that belong to them. They
//! lie in the same bucket or folder (*place*) as the volumes' repositories, but are part of none.

use super::keeper::RepositoryStore;
use disco_copies::RepositoryStorage;
use disco_model::{
    services::image_backup,
    volumes::{backup_options::FILE, daily_backups},
};
use disco_os::free_space;
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::PathBuf,
};

const UNFINISHED: &str = ".new-";

/// A cluster's folder in a bucket or on a node, as the leader uses it. All calls block.
pub(crate) trait PlaceFiles: Send + Sync {
    /// Writes or replaces a file. After an error, an earlier file of this name is still there.
    fn put_object(&self, name: &str, content: &[u8]) -> io::Result<()>;
    fn delete_object(&self, name: &str) -> io::Result<()>;
    /// The names and lengths of the files in the folder `below`, which ends with a slash.
    fn objects(&self, below: &str) -> io::Result<Vec<(String, u64)>>;
}

/// A cluster's folder on a disk of this node, as it is served to the leader.
pub(crate) struct PlaceFolder(pub PathBuf);

impl PlaceFolder {
    /// Returns the path of the file `name`. Accepts only the cluster backup itself and names
    /// directly in the folders for images and daily backups, so that a request cannot reach other
    /// files.
    fn path(&self, name: &str) -> io::Result<PathBuf> {
        let is_in = |folder: &str| {
            name.strip_prefix(folder)
                .is_some_and(|name| !name.contains('/') && !name.starts_with('.'))
        };
        if name == FILE || is_in(image_backup::FOLDER) || is_in(daily_backups::FOLDER) {
            Ok(self.0.join(name))
        } else {
            Err(ErrorKind::InvalidInput.into())
        }
    }
}

impl RepositoryStorage for PlaceFolder {
    fn put(&mut self, name: &str, _length: u64, content: &mut dyn Read) -> io::Result<()> {
        let path = self.path(name)?;
        fs::create_dir_all(path.parent().unwrap_or(&self.0))?;
        let mut file = tempfile::Builder::new().prefix(UNFINISHED).tempfile_in(&self.0)?;
        io::copy(content, &mut file)?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        disco_os::process::sync_folder_of(&path)
    }

    fn get(&mut self, _name: &str, _from: u64, _length: u64) -> io::Result<Vec<u8>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let entries = match fs::read_dir(self.path(folder)?) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        entries
            .map(|entry| {
                let entry = entry?;
                Ok((format!("{folder}{}", entry.file_name().display()), entry.metadata()?.len()))
            })
            .collect()
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name)?)
    }
}

impl RepositoryStore for PlaceFolder {
    fn protects(&mut self, _name: &str) -> io::Result<bool> {
        Ok(false)
    }

    fn room(&self, _prunes: bool) -> io::Result<u64> {
        free_space::left(File::open(&self.0)?)
    }
}
