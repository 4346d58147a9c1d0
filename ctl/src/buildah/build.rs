//! The inputs of a build: its Dockerfile, its arguments, and the files of its contexts.

use ring::digest::{Context, SHA256};
use std::{
    cell::OnceCell,
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::{self, BufRead, BufReader},
    os::unix::fs::MetadataExt,
    path::Path,
};

#[derive(Default)]
pub struct Build {
    /// The text of the Dockerfile.
    pub dockerfile: String,
    /// The values of `--build-arg`.
    pub arguments: BTreeMap<String, String>,
    pub target: Option<String>,
    /// The path or address of each context. The main context has the empty name.
    contexts: BTreeMap<String, String>,
    digest: OnceCell<String>,
}

impl Build {
    /// Collects the inputs of a build: the text of the `dockerfile`, the main `context`, and the
    /// `options` of `buildah build`, which have the form `--name=value`. A `--build-arg` without a
    /// value takes it from the environment.
    pub fn new(dockerfile: String, options: &[String], context: &str) -> Build {
        let mut build = Build { dockerfile, ..Build::default() };
        build.contexts.insert(String::new(), context.into());

        for (option, value) in options.iter().filter_map(|option| option.split_once('=')) {
            match (option, value.split_once('=')) {
                ("--target", _) => build.target = Some(value.into()),
                ("--build-context", Some((name, location))) => {
                    build.contexts.insert(name.into(), location.into());
                }
                ("--build-arg", Some((name, value))) => {
                    build.arguments.insert(name.into(), value.into());
                }
                ("--build-arg", None) => {
                    build.arguments.insert(value.into(), env::var(value).unwrap_or_default());
                }
                _ => {}
            }
        }
        build
    }

    /// Returns the local folder of the context that a `--from` value names; `""` is the main
    /// context. Returns `None` for a stage, an image or a remote context.
    pub fn folder(&self, from: &str) -> Option<&Path> {
        self.contexts.get(from).map(Path::new).filter(|path| path.is_absolute())
    }

    /// Returns a digest of the Dockerfile, the build arguments, and all files of the local
    /// contexts. It is computed once, and serves as a cache key that changes with any input except
    /// secrets.
    ///
    /// # Errors
    /// A file of a context cannot be read.
    pub fn digest(&self) -> io::Result<&str> {
        if let Some(digest) = self.digest.get() {
            return Ok(digest);
        }

        let mut hash = Context::new(&SHA256);
        hash.update(
            format!("{:?}", (&self.dockerfile, &self.arguments, &self.contexts)).as_bytes(),
        );
        for folder in self.contexts.keys().filter_map(|name| self.folder(name)) {
            hash_tree(folder, &mut hash)?;
        }
        Ok(self.digest.get_or_init(|| hex::encode(hash.finish())))
    }
}

/// A digest that is short enough for a name.
pub fn short_digest(text: &str) -> String {
    hex::encode(&ring::digest::digest(&SHA256, text.as_bytes()).as_ref()[..8])
}

/// Hashes the names, modes, link targets and contents at and below this path.
fn hash_tree(path: &Path, hash: &mut Context) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    hash.update(format!("{path:?} {:o} {:?}", metadata.mode(), path.read_link().ok()).as_bytes());

    if metadata.is_dir() {
        let mut entries = fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        entries.iter().try_for_each(|entry| hash_tree(&entry.path(), hash))?;
    } else if metadata.is_file() {
        hash.update(&metadata.len().to_le_bytes());
        let mut file = BufReader::new(File::open(path)?);
        while !file.fill_buf()?.is_empty() {
            hash.update(file.buffer());
            file.consume(file.buffer().len());
        }
    }
    Ok(())
}
