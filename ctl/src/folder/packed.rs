//! Packs a file or folder from the project folder, so that `disco apply` can send it to the containers that mount it
//! (`volumes: ["./site:/site:ro"]`).
//!
//! The result is a container image with one layer, because nodes already know how to distribute images. The image depends only on the
//! files' names, contents, modes and link targets. So the same files have the same digest on every machine.

use crate::folder::tar::{END, Header, Kind, padding};
use crate::terminal::message::Failure;
use crate::terminal::text::size;
use agent::model::container::{CONTENT, Packed};
use agent::model::digest::Digest;
use agent::model::limits::{LAYER_DEPTH_MAX, LOCAL_FILES_BYTES_MAX};
use ring::digest::{Context as Hash, SHA256};
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read as _, Write};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// The folder that holds the cluster's credentials.
const OWN: &str = ".disco";
const PIECE: usize = 64 * 1024;

/// A packed file or folder. The content stays on the disk until it is sent.
#[derive(Debug)]
pub struct PackedFiles {
    pub digests: Packed,
    pub is_folder: bool,
    /// Whether the folder contains nothing that can be sent. Not used for a file.
    pub is_empty: bool,
    /// Entries that cannot be sent, such as sockets.
    pub left_out: Vec<PathBuf>,
    /// Files like `.env`, which often contain passwords.
    pub private: Vec<PathBuf>,
    entries: Vec<Entry>,
    layer_bytes: u64,
    /// The image's configuration, its manifest and its index.
    documents: [String; 3],
}

#[derive(Debug)]
struct Entry {
    path: PathBuf,
    name: Vec<u8>,
    mode: u32,
    what: What,
}

#[derive(Debug)]
enum What {
    File { bytes: u64, modified: u64 },
    Folder,
    Link { target: Vec<u8> },
}

/// Resolves a path that cluster.js names, like `./site`. The path is checked because it comes from a node, and a node must not be able to
/// request arbitrary files.
///
/// # Errors
/// The path leads out of the project folder, or into a folder with keys.
pub fn place(folder: &Path, path: &str) -> Result<PathBuf, Failure> {
    let inside = path.strip_prefix("./").filter(|inside| !inside.starts_with('/'));
    match inside.filter(|inside| !inside.split('/').any(|part| part == ".." || part == OWN)) {
        Some(inside) => Ok(folder.join(inside)),
        None => Err(Failure::negative(format!("{path} cannot be sent to the cluster"))
            .because(format!("`disco` sends only files in the folder of cluster.js, and none in {OWN}/"))),
    }
}

impl PackedFiles {
    /// `path`: the path as cluster.js names it. Returns `None` if there is nothing at this path.
    ///
    /// # Errors
    /// A file cannot be read or must not be sent, or all files together are too large.
    pub fn of(folder: &Path, path: &str) -> Result<Option<PackedFiles>, Failure> {
        let mut found = Found::default();
        let place = place(folder, path)?;
        // If the path itself is a symbolic link, follow it, as Docker does.
        let about = match fs::metadata(&place) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            about => about.map_err(|error| unreadable(&place, &error))?,
        };
        // Check the real path too, because a symbolic link may lead into `.disco/`, which holds the keys.
        let real = fs::canonicalize(&place).map_err(|error| unreadable(&place, &error))?;
        if real.components().any(|part| part.as_os_str() == OWN) {
            return Err(Failure::negative(format!("{path} cannot be sent to the cluster")).because(format!("it leads into {OWN}/")));
        }
        found.add(place, CONTENT.into(), &about, 0)?;
        if found.bytes > LOCAL_FILES_BYTES_MAX {
            let (bytes, max) = (size(found.bytes), size(LOCAL_FILES_BYTES_MAX));
            return Err(Failure::negative(format!("{path} has {bytes}, and `disco apply` sends at most {max}"))
                .hint("put the files into an image (`build`), or onto the node: into a volume or a folder with an absolute path"));
        }
        for Entry { path, what, .. } in &mut found.entries {
            if let What::File { bytes, modified } = what {
                *modified = time_of(path, *bytes).map_err(|error| unreadable(path, &error))?;
            }
        }
        let Found { entries, left_out, private, .. } = found;
        let (is_folder, is_empty) = (about.is_dir(), entries.len() == 1);
        let documents = Default::default();
        let nothing = Packed { image: Digest::new([0; 32]), layer: Digest::new([0; 32]) };
        let mut packed = PackedFiles { digests: nothing, is_folder, is_empty, left_out, private, entries, layer_bytes: 0, documents };
        let mut layer = Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 };
        packed.write_layer(&mut layer).map_err(|error| Failure::negative(format!("cannot pack {path}")).caused_by(&error))?;
        packed.layer_bytes = layer.bytes;
        packed.describe(layer.digest());
        Ok(Some(packed))
    }

    /// Builds the documents that the OCI image specification requires in addition to the layer. The documents specify no platform, because
    /// plain files work on all platforms.
    fn describe(&mut self, layer: Digest) {
        let bytes = self.layer_bytes;
        let part = |text: &str| format!(r#"{{"digest":"{}","size":{}}}"#, digest_of(text), text.len());
        let config = format!(r#"{{"rootfs":{{"type":"layers","diff_ids":["{layer}"]}}}}"#);
        let layers = format!(r#"[{{"digest":"{layer}","size":{bytes}}}]"#);
        let manifest = format!(r#"{{"schemaVersion":2,"config":{},"layers":{layers}}}"#, part(&config));
        let index = format!(r#"{{"schemaVersion":2,"manifests":[{}]}}"#, part(&manifest));
        self.digests = Packed { image: digest_of(&manifest), layer };
        self.documents = [config, manifest, index];
    }

    /// Writes the image as an archive.
    ///
    /// # Errors
    /// As write(2), or a file has changed since it was packed.
    pub fn write(&self, to: impl Write) -> io::Result<()> {
        let mut to = BufWriter::with_capacity(PIECE, to);
        let file = |name: &str, bytes: u64, to: &mut BufWriter<_>| {
            Header { name: name.as_bytes(), kind: Kind::File { bytes }, mode: 0o644, modified: 0 }.write(to)
        };
        file("layer", self.layer_bytes, &mut to)?;
        let mut layer = Hashing { to: &mut to, hash: Hash::new(&SHA256), bytes: 0 };
        self.write_layer(&mut layer)?;
        if layer.digest() != self.digests.layer {
            return Err(changed());
        }
        to.write_all(padding(self.layer_bytes))?;
        for (name, text) in ["config", "manifest", "index.json"].into_iter().zip(&self.documents) {
            file(name, text.len() as u64, &mut to)?;
            to.write_all(text.as_bytes())?;
            to.write_all(padding(text.len() as u64))?;
        }
        to.write_all(&END)?;
        to.flush()
    }

    fn write_layer(&self, to: &mut impl Write) -> io::Result<()> {
        for Entry { path, name, mode, what } in &self.entries {
            let (kind, modified) = match what {
                What::File { bytes, modified } => (Kind::File { bytes: *bytes }, *modified),
                What::Folder => (Kind::Folder, 0),
                What::Link { target } => (Kind::Link { target }, 0),
            };
            Header { name, kind, mode: *mode, modified }.write(to)?;
            if let What::File { bytes, .. } = what {
                if io::copy(&mut File::open(path)?.take(*bytes), to)? != *bytes {
                    return Err(changed());
                }
                to.write_all(padding(*bytes))?;
            }
        }
        to.write_all(&END)
    }
}

fn changed() -> io::Error {
    io::Error::other("its files have changed meanwhile; try again")
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::negative(format!("cannot read {}", path.display())).caused_by(error)
}

/// The modification time of a file in the layer. The time is derived from a hash of the content. It must change with the content, because
/// web servers and browsers detect a changed page by its modification time and size. The real modification time cannot be used, because it
/// differs after each checkout of the same files.
fn time_of(path: &Path, bytes: u64) -> io::Result<u64> {
    let mut content = Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 };
    io::copy(&mut File::open(path)?.take(bytes), &mut content)?;
    let [a, b, c, d, ..] = *content.digest().bytes();
    // The result is a time between the years 2001 and 2017.
    Ok(1_000_000_000 + u64::from(u32::from_be_bytes([a, b, c, d])) % 500_000_000)
}

/// The result of scanning a file or folder recursively.
#[derive(Default)]
struct Found {
    entries: Vec<Entry>,
    left_out: Vec<PathBuf>,
    private: Vec<PathBuf>,
    bytes: u64,
}

impl Found {
    fn add(&mut self, path: PathBuf, name: Vec<u8>, about: &fs::Metadata, depth: usize) -> Result<(), Failure> {
        let failed = |error: io::Error| unreadable(&path, &error);
        let refuse = |why: String| Err(Failure::negative(format!("cannot send {}", path.display())).because(why));
        let mode = about.permissions().mode() & 0o7777;
        let kind = about.file_type();
        if depth == LAYER_DEPTH_MAX {
            return refuse(format!("folders are nested more than {LAYER_DEPTH_MAX} levels deep"));
        }
        // In a layer of an image, such a name means that another file is deleted (OCI image specification, "Whiteouts").
        if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".wh.")) {
            return refuse("its name begins with `.wh.`".into());
        }
        if kind.is_dir() {
            let mut inside = fs::read_dir(&path).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failed)?;
            inside.sort_by_key(fs::DirEntry::file_name);
            self.entries.push(Entry { path, name: name.clone(), mode, what: What::Folder });
            // Skip `.disco/` at every level: a subfolder may also be a project folder with its own keys.
            inside.retain(|entry| entry.file_name() != OWN);
            for entry in inside {
                let about = entry.metadata().map_err(|error| unreadable(&entry.path(), &error))?;
                self.add(entry.path(), [&name, &b"/"[..], entry.file_name().as_bytes()].concat(), &about, depth + 1)?;
            }
        } else if kind.is_symlink() {
            let target = fs::read_link(&path).map_err(failed)?.into_os_string().into_vec();
            self.entries.push(Entry { path, name, mode: 0o777, what: What::Link { target } });
        } else if kind.is_file() {
            self.bytes += about.len();
            if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".env")) {
                self.private.push(path.clone());
            }
            self.entries.push(Entry { path, name, mode, what: What::File { bytes: about.len(), modified: 0 } });
        } else {
            self.left_out.push(path);
        }
        Ok(())
    }
}

/// A writer that computes the digest of the bytes that pass through it.
struct Hashing<W> {
    to: W,
    hash: Hash,
    bytes: u64,
}

impl<W> Hashing<W> {
    fn digest(&self) -> Digest {
        Digest::new(self.hash.clone().finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.hash.update(&bytes[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

fn digest_of(text: &str) -> Digest {
    let mut hash = Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 };
    hash.hash.update(text.as_bytes());
    hash.digest()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;
    use std::process::{Command, Stdio};

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o640)).unwrap();
    }

    /// A folder with a few files, written in the given order.
    fn site(names: &[&str]) -> (tempfile::TempDir, PackedFiles) {
        let folder = tempfile::tempdir().unwrap();
        let site = folder.path().join("site");
        names.iter().for_each(|name| write(&site.join(name), name));
        symlink("a/index.html", site.join("link")).unwrap();
        for folder in ["", "a"] {
            fs::set_permissions(site.join(folder), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let packed = PackedFiles::of(folder.path(), "./site").unwrap().expect("it is there");
        (folder, packed)
    }

    #[test]
    fn the_same_files_have_the_same_digest_for_ever() {
        let long = format!("a/{}", "n".repeat(120));
        let (folder, one) = site(&["a/index.html", "b", &long]);
        let (_other, two) = site(&[&long, "b", "a/index.html"]);
        assert_eq!(one.digests, two.digests);
        // If this digest changes, all services with such files restart after an upgrade of `disco`.
        assert_eq!(one.digests.layer.to_string(), "sha256:603b22c1f301520d52a91bdf6820d677e80797a2195bbdf2fccab7e5b1648258");
        // Change the content of a file, but not its size. The file then gets another modification time in the layer, so browsers load it
        // again.
        write(&folder.path().join("site/b"), "c");
        let three = PackedFiles::of(folder.path(), "./site").unwrap().expect("it is there");
        assert_ne!(one.digests, three.digests);
        assert_eq!(one.write(io::sink()).unwrap_err().to_string(), changed().to_string());

        let unpacked = folder.path().join("unpacked");
        fs::create_dir(&unpacked).unwrap();
        let tar = |archive: &Path| {
            let status = Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&unpacked).stdin(Stdio::null()).status();
            assert!(status.unwrap().success(), "{}", archive.display());
        };
        let archive = folder.path().join("image.tar");
        three.write(File::create(&archive).unwrap()).unwrap();
        tar(&archive);
        tar(&unpacked.join("layer"));
        let read = |name: &str| fs::read_to_string(unpacked.join(CONTENT).join(name)).unwrap();
        assert_eq!([read("a/index.html"), read("link"), read("b"), read(&long)], ["a/index.html", "a/index.html", "c", &long]);
        assert_eq!(fs::metadata(unpacked.join("content/b")).unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn only_files_of_the_project_are_sent_and_not_its_keys() {
        let folder = tempfile::tempdir().unwrap();
        write(&folder.path().join(".disco/admin.key"), "secret");
        write(&folder.path().join("a"), "a");
        for path in ["./../x", "./a/../../x", ".//etc/passwd", "/etc/passwd", "./.disco", "./.disco/admin.key"] {
            assert!(PackedFiles::of(folder.path(), path).is_err(), "{path}");
        }
        assert!(PackedFiles::of(folder.path(), "./missing").unwrap().is_none());
        let all = PackedFiles::of(folder.path(), "./").unwrap().expect("it is there");
        let names: Vec<&[u8]> = all.entries.iter().map(|entry| &entry.name[..]).collect();
        assert_eq!(names, [&b"content"[..], b"content/a"]);
        File::create(folder.path().join("large")).unwrap().set_len(LOCAL_FILES_BYTES_MAX + 1).unwrap();
        let refused = PackedFiles::of(folder.path(), "./large").unwrap_err();
        assert!(refused.what().starts_with("./large has 100"), "{}", refused.what());
    }
}
