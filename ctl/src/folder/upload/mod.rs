//! Packs a file or folder from the project folder, so that `disco apply` can send it to the
//! containers that mount it (`volumes: ["./site:/site:ro"]`).
//!
//! The result is a container image with one layer, because nodes already know how to distribute
//! images. The files keep their modes, owners and times.

mod cache;
mod changes;
mod deployed;
mod keeping;
mod uploader;

pub use cache::UploadCache;
pub use deployed::DeployedFiles;
pub use keeping::digest_of_content;
pub use uploader::Uploader;

use crate::{
    folder::{
        guard::{STATE_FOLDER, has_keys, outside},
        sources::{scripts_in, settled_at, stamp_of},
        tar::{END, Header, Kind, padding},
    },
    terminal::{message::Failure, text::size},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use cache::Hashed;
use disco_model::{
    base::{
        codec,
        digest::Digest,
        limits::{LAYER_DEPTH_MAX, LOCAL_FILES_BYTES_MAX},
    },
    projects::uploads::{RECORD_KEY, UploadRecord},
    services::container::{CONTENT, LocalFiles, PackedContent},
};
use ring::digest::{Context as Hash, SHA256};
use std::{
    fs::{self, File},
    io::{self, BufWriter, ErrorKind, Read as _, Write},
    os::unix::{
        ffi::{OsStrExt as _, OsStringExt as _},
        fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The latest time that fits into the header of a tar archive.
const TIME_MAX: i64 = 0o77_777_777_777;
const PIECE: usize = 64 * 1024;

/// A packed file or folder. The content stays on the disk until it is sent.
#[derive(Debug)]
pub struct PackedFiles {
    pub digests: PackedContent,
    /// A digest of the content that ignores what differs between checkouts, such as file times.
    pub fingerprint: Digest,
    /// Where the files really are, if a link leads out of the project folder.
    pub outside: Option<PathBuf>,
    pub is_folder: bool,
    /// Whether the folder contains nothing that can be sent. Not used for a file.
    pub is_empty: bool,
    /// Entries that cannot be sent, such as sockets.
    pub left_out: Vec<PathBuf>,
    /// Files like `.env`, which often contain passwords.
    pub private: Vec<PathBuf>,
    entries: Vec<Entry>,
    /// A hash of the stamps of the local entries.
    stamp: u64,
    /// The names that Disco's own scripts would have in the layer.
    scripts: Vec<Vec<u8>>,
    layer_bytes: u64,
    record: Option<UploadRecord>,
    /// The deployed upload from which the layer has files.
    base: Option<DeployedFiles>,
    cache: UploadCache,
}

#[derive(Debug)]
struct Entry {
    path: PathBuf,
    /// For a deployed file that stays: an open file with its content at this offset.
    stored: Option<(Arc<File>, u64)>,
    name: Vec<u8>,
    mode: u32,
    owner: (u32, u32),
    /// Seconds since 1970.
    modified: u64,
    /// A hash of the name and the metadata, which differs after each change.
    stamp: u64,
    what: EntryKind,
}

#[derive(Debug)]
enum EntryKind {
    File { bytes: u64 },
    Folder,
    Link { target: Vec<u8> },
}

/// Resolves a path that cluster.js names, like `./site`. The path is checked because it comes from
/// a node, and a node must not be able to request arbitrary files.
///
/// # Errors
/// The path leads out of the project folder, or into a folder with keys.
pub fn resolve_in_project(folder: &Path, path: &str) -> Result<PathBuf, Failure> {
    let inside = path.strip_prefix("./").filter(|inside| !inside.starts_with('/'));
    match inside
        .filter(|inside| !inside.split('/').any(|part| part == ".." || part == STATE_FOLDER))
    {
        Some(inside) => Ok(folder.join(inside)),
        None => Err(Failure::negative(format!("{path} cannot be sent to the cluster")).because(
            format!(
                "`disco` sends only files in the folder of cluster.js, and none in {STATE_FOLDER}/"
            ),
        )),
    }
}

impl PackedFiles {
    /// Packs the file or folder `path`, written as in cluster.js (`./site`). Returns `None` if it
    /// does not exist.
    ///
    /// # Errors
    /// A file cannot be read or must not be sent, or all files together are too large.
    pub fn of(folder: &Path, path: &str) -> Result<Option<PackedFiles>, Failure> {
        PackedFiles::with_copies(folder, path, &[], UploadCache::default())
    }

    /// Packs the file or folder `path` of the project `folder`. Returns `None` if it does not
    /// exist.
    ///
    /// Each pair in `copies` names a path and a saved copy to read instead. The copy lacks the
    /// files that containers have written to that path during `disco --local up`. Files that are
    /// unchanged according to `cache` are not read.
    pub fn with_copies(
        folder: &Path,
        path: &str,
        copies: &[(PathBuf, PathBuf)],
        cache: UploadCache,
    ) -> Result<Option<PackedFiles>, Failure> {
        // `.disco/` holds the cluster's keys, so the scan must skip it. Identify it by its inode,
        // because it may be a link to a folder with another name.
        let key_folder = fs::metadata(folder.join(STATE_FOLDER)).ok();
        let key_folder_inode = key_folder.map(|metadata| (metadata.dev(), metadata.ino()));
        let mut scan = Scan { key_folder_inode, copies: copies.to_vec(), cache, ..Scan::default() };
        let original = resolve_in_project(folder, path)?;
        let name_of = |script: PathBuf| Path::new(CONTENT).join(script).into_os_string().into_vec();
        scan.scripts = scripts_in(&original, folder).into_iter().map(name_of).collect();
        let source = scan.copy_of(&original).unwrap_or_else(|| original.clone());

        // If the path itself is a symbolic link, follow it, as Docker does. If it leads out of the
        // project, note where, so that the user can be warned.
        let metadata = match fs::metadata(&source) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            metadata => metadata.map_err(|error| unreadable(&source, &error))?,
        };
        let refused = |error: io::Error| {
            Failure::negative(format!("{path} cannot be sent to the cluster"))
                .because(error.to_string())
        };
        let target_outside_project =
            if original.exists() { outside(folder, &original).map_err(refused)? } else { None };

        let (name_in_layer, depth) = (CONTENT.into(), 0);
        scan.add(source, name_in_layer, &metadata, depth)?;
        if scan.bytes > LOCAL_FILES_BYTES_MAX {
            let bytes = size(scan.bytes);
            let max = size(LOCAL_FILES_BYTES_MAX);
            return Err(Failure::negative(format!(
                "{path} has {bytes}, and `disco apply` sends at most {max}"
            ))
            .hint(
                "put the files into an image (`build`), or onto the node: into a volume or a \
                 folder with an absolute path",
            ));
        }
        PackedFiles::pack(path, scan, metadata.is_dir(), target_outside_project).map(Some)
    }

    /// Packs an empty folder, to be mounted in place of the missing folder `path`.
    ///
    /// # Errors
    /// As [`PackedFiles::of`].
    pub fn empty(path: &str) -> Result<PackedFiles, Failure> {
        let folder = Entry {
            path: path.into(),
            stored: None,
            name: CONTENT.into(),
            mode: 0o755,
            owner: (0, 0),
            modified: 0,
            stamp: 0,
            what: EntryKind::Folder,
        };
        PackedFiles::pack(path, Scan { entries: vec![folder], ..Scan::default() }, true, None)
    }

    /// Turns the result of a `scan` into an image with one layer, and computes its digests by
    /// reading all files, unless they are cached.
    ///
    /// `path` is used in error messages. `outside` is the files' real location, if a symbolic link
    /// leads out of the project folder.
    fn pack(
        path: &str,
        scan: Scan,
        is_folder: bool,
        outside: Option<PathBuf>,
    ) -> Result<PackedFiles, Failure> {
        // Besides the entries to pack, the scan has listed what cannot be sent, like sockets
        // (`left_out`), and files that often hold passwords, like `.env` (`private`).
        let Scan { entries, left_out, private, scripts, settled_at, cache, .. } = scan;

        let user_id = rustix::process::geteuid().as_raw();
        let stamps = Vec::from_iter(entries.iter().map(|entry| entry.stamp));
        let stamp = codec::fingerprint_of(&(user_id, stamps));
        let Hashed { layer, layer_bytes, fingerprint } = cache
            .hashed(stamp, settled_at, || hash_layer(&entries, user_id))
            .map_err(|error| Failure::negative(format!("cannot pack {path}")).caused_by(&error))?;

        let [_, manifest, _] = &documents_of(layer, layer_bytes, None);
        Ok(PackedFiles {
            digests: PackedContent { image: digest_of(manifest), layer },
            fingerprint,
            outside,
            is_folder,
            // The folder itself is always an entry.
            is_empty: entries.len() == 1,
            left_out,
            private,
            entries,
            stamp,
            scripts,
            layer_bytes,
            record: None,
            base: None,
            cache,
        })
    }

    /// Completes the image with the record of who has uploaded its files. Call this after the last
    /// change of the layer, because it computes the image's digest.
    pub fn set_record(&mut self, record: UploadRecord) {
        let [_, manifest, _] = &documents_of(self.digests.layer, self.layer_bytes, Some(&record));
        self.digests.image = digest_of(manifest);
        self.record = Some(record);
    }

    /// Returns a digest of the files' names, contents, link targets and execute bits. A shell
    /// script (`from_docker::docker::listing`) computes the same digest on a server, so that both
    /// sides can be compared without a transfer.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn listing(&self) -> io::Result<String> {
        let mut lines = Vec::new();
        for Entry { path, name, mode, what: kind, .. } in &self.entries {
            // In the layer, every name begins with the folder `CONTENT`. Replace that with `.`.
            let name = [b".", &name[CONTENT.len()..]].concat();
            match kind {
                EntryKind::Folder => {}
                EntryKind::Link { target } => lines.push([b"l ", &name[..], b" ", target].concat()),
                EntryKind::File { .. } => {
                    let mut content =
                        Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 };
                    io::copy(&mut File::open(path)?, &mut content)?;
                    lines.push([content.digest().hex().as_bytes(), b"  ", &name].concat());
                    if mode & 0o100 != 0 {
                        lines.push([b"x ", &name[..]].concat());
                    }
                }
            }
        }
        lines.sort();
        lines.iter_mut().for_each(|line| line.push(b'\n'));
        Ok(hex::encode(disco_pki::sha256(&lines.concat())))
    }

    /// Whether these files have the same content as the upload that `mount` refers to, whatever
    /// their modification times are.
    pub fn matches(&mut self, mount: &LocalFiles) -> bool {
        if let Some(fingerprint) = mount.fingerprint {
            return fingerprint == self.fingerprint;
        }

        // A mount from an earlier release has no fingerprint. Those releases gave all files to root
        // and derived each file's time from its content, so rebuild the layer that way.
        let mut layer = Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 };
        let derived = self.entries.iter_mut().try_for_each(|entry| {
            (entry.owner, entry.modified) = ((0, 0), 0);
            if let EntryKind::File { bytes } = entry.what {
                let mut content = Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 };
                io::copy(&mut File::open(&entry.path)?.take(bytes), &mut content)?;
                let [a, b, c, d, ..] = *content.digest().bytes();
                entry.modified =
                    1_000_000_000 + u64::from(u32::from_be_bytes([a, b, c, d])) % 500_000_000;
            }
            Ok(())
        });
        derived.and_then(|()| self.write_layer(&mut layer)).is_ok()
            && mount.packed.is_some_and(|deployed| deployed.layer == layer.digest())
    }

    /// Writes the image as an archive.
    ///
    /// # Errors
    /// As write(2), or a file has changed since it was packed.
    pub fn write(&self, to: impl Write) -> io::Result<()> {
        self.write_image(to, "layer", self.layer_bytes, |to| {
            // The files are read again here, so check that they still have the announced digest.
            let mut layer = Hashing { to, hash: Hash::new(&SHA256), bytes: 0 };
            self.write_layer(&mut layer)?;
            if layer.digest() != self.digests.layer {
                self.cache.forget();
                return Err(changed());
            }
            Ok(())
        })
    }

    /// Writes an archive with the image's documents, after a file `name` whose `bytes` come from
    /// `write_content`.
    fn write_image<W: Write>(
        &self,
        to: W,
        name: &str,
        bytes: u64,
        write_content: impl FnOnce(&mut BufWriter<W>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut to = BufWriter::with_capacity(PIECE, to);
        let write_header = |name: &str, bytes: u64, to: &mut BufWriter<_>| {
            Header {
                name: name.as_bytes(),
                kind: Kind::File { bytes },
                mode: 0o644,
                owner: (0, 0),
                modified: 0,
            }
            .write(to)
        };
        write_header(name, bytes, &mut to)?;
        write_content(&mut to)?;
        to.write_all(padding(bytes))?;
        let documents = documents_of(self.digests.layer, self.layer_bytes, self.record.as_ref());
        for (name, text) in ["config", "manifest", "index.json"].into_iter().zip(&documents) {
            write_header(name, text.len() as u64, &mut to)?;
            to.write_all(text.as_bytes())?;
            to.write_all(padding(text.len() as u64))?;
        }
        to.write_all(&END)?;
        to.flush()
    }

    /// Writes the files as the tar archive that is the image's layer.
    fn write_layer(&self, to: &mut impl Write) -> io::Result<()> {
        self.entries.iter().try_for_each(|entry| entry.write(to))?;
        to.write_all(&END)
    }
}

impl Entry {
    fn header(&self) -> Header<'_> {
        let kind = match &self.what {
            EntryKind::File { bytes } => Kind::File { bytes: *bytes },
            EntryKind::Folder => Kind::Folder,
            EntryKind::Link { target } => Kind::Link { target },
        };
        Header {
            name: &self.name,
            kind,
            mode: self.mode,
            owner: self.owner,
            modified: self.modified,
        }
    }

    /// Writes the entry as a part of the layer.
    fn write(&self, to: &mut impl Write) -> io::Result<()> {
        self.header().write(to)?;
        self.write_content(to)
    }

    /// Writes what follows the header: for a file, its content and padding.
    fn write_content(&self, to: &mut impl Write) -> io::Result<()> {
        let EntryKind::File { bytes } = self.what else { return Ok(()) };
        if let Some((file, offset)) = &self.stored {
            let mut piece = Vec::new();
            for start in (0..bytes).step_by(PIECE) {
                piece.resize((bytes - start).min(PIECE as u64) as usize, 0);
                file.read_exact_at(&mut piece, offset + start)?;
                to.write_all(&piece)?;
            }
        } else if io::copy(&mut File::open(&self.path)?.take(bytes), to)? != bytes {
            return Err(changed());
        }
        to.write_all(padding(bytes))
    }

    fn content_bytes(&self) -> u64 {
        if let EntryKind::File { bytes } = self.what { bytes } else { 0 }
    }

    fn header_bytes(&self) -> u64 {
        let mut header = Vec::new();
        self.header().write(&mut header).expect("writing to a Vec cannot fail");
        header.len() as u64
    }

    /// The entry's length in the layer.
    fn layer_bytes(&self) -> u64 {
        self.header_bytes() + self.content_bytes() + padding(self.content_bytes()).len() as u64
    }
}

/// Computes the layer's digest and the fingerprint, and reads each file once for both.
///
/// The fingerprint is the digest of a layer in which all times are zero, and the files of `user_id`
/// belong to root. So a deploy from another checkout of the same files restarts no service.
fn hash_layer(entries: &[Entry], user_id: u32) -> io::Result<Hashed> {
    let [mut exact, mut normalized] =
        [(); 2].map(|()| Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 });
    for entry in entries {
        let header = entry.header();
        let owner = if header.owner.0 == user_id { (0, 0) } else { header.owner };
        header.write(&mut exact)?;
        Header { owner, modified: 0, ..header }.write(&mut normalized)?;
        entry.write_content(&mut Both(&mut exact, &mut normalized))?;
    }
    Both(&mut exact, &mut normalized).write_all(&END)?;
    Ok(Hashed { layer: exact.digest(), layer_bytes: exact.bytes, fingerprint: normalized.digest() })
}

/// Builds the configuration, manifest and index that the OCI image specification requires for a
/// `layer` of `bytes`. They specify no platform, because plain files work on all platforms.
fn documents_of(layer: Digest, bytes: u64, record: Option<&UploadRecord>) -> [String; 3] {
    let descriptor =
        |text: &str| format!(r#"{{"digest":"{}","size":{}}}"#, digest_of(text), text.len());
    let record = record.map(|it| STANDARD.encode(codec::encode(it)));
    let record = record.map(|it| format!(r#","{RECORD_KEY}":"{it}""#)).unwrap_or_default();
    let config = format!(r#"{{"rootfs":{{"type":"layers","diff_ids":["{layer}"]}}{record}}}"#);
    let layers = format!(r#"[{{"digest":"{layer}","size":{bytes}}}]"#);
    let manifest =
        format!(r#"{{"schemaVersion":2,"config":{},"layers":{layers}}}"#, descriptor(&config));
    let index = format!(r#"{{"schemaVersion":2,"manifests":[{}]}}"#, descriptor(&manifest));
    [config, manifest, index]
}

/// Returns the user and group ids that a file gets in a container. An id above 65,535 becomes root:
/// such ids come from a directory service, and do not exist in a rootless container.
pub fn owner_of(about: &fs::Metadata) -> (u32, u32) {
    [about.uid(), about.gid()].map(|id| if id <= u16::MAX.into() { id } else { 0 }).into()
}

fn changed() -> io::Error {
    io::Error::other("its files have changed meanwhile; try again")
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::negative(format!("cannot read {}", path.display())).caused_by(error)
}

/// The result of scanning a file or folder recursively.
#[derive(Default)]
struct Scan {
    /// The device and inode of `.disco`, which may be a link to a folder with another name.
    key_folder_inode: Option<(u64, u64)>,
    /// Pairs of a path and the saved copy to read instead; see `PackedFiles::with_copies`.
    copies: Vec<(PathBuf, PathBuf)>,
    /// The names in the layer to leave out, because they are Disco's own scripts.
    scripts: Vec<Vec<u8>>,
    entries: Vec<Entry>,
    left_out: Vec<PathBuf>,
    private: Vec<PathBuf>,
    bytes: u64,
    /// After this time, any further change to an entry changes its stamp.
    settled_at: Duration,
    cache: UploadCache,
}

impl Scan {
    /// Returns the path to read instead of `path`, if `path` lies under one of the originals in
    /// `self.copies`.
    fn copy_of(&self, path: &Path) -> Option<PathBuf> {
        // The copies are inside the project folder too, and must not be redirected again.
        if self.copies.iter().any(|(_, copy)| path.starts_with(copy)) {
            return None;
        }
        self.copies.iter().find_map(|(original, copy)| {
            Some(copy.join(path.strip_prefix(original).ok()?).components().collect())
        })
    }

    /// Adds the `children` of the folder that has the name `parent` in the layer.
    fn add_children(
        &mut self,
        mut children: Vec<fs::DirEntry>,
        parent: &[u8],
        depth: usize,
    ) -> Result<(), Failure> {
        // Skip `.disco/` at every level: a subfolder may also be a project folder with its own
        // keys.
        children.retain(|entry| !has_keys(&entry.path()));
        for entry in children {
            let copy = self.copy_of(&entry.path()).filter(|_| !entry.path().is_symlink());
            // If the project has run on this machine (`disco --local up`), its containers may have
            // written to this folder. It then has a saved copy with only the user's files, which is
            // packed instead. Skip the paths that are missing from that copy.
            if copy.as_ref().is_some_and(|copy| !copy.exists()) {
                continue;
            }
            let path = copy.unwrap_or_else(|| entry.path());
            let metadata =
                fs::symlink_metadata(&path).map_err(|error| unreadable(&path, &error))?;
            let name = [parent, b"/", entry.file_name().as_bytes()].concat();
            if !self.scripts.contains(&name) {
                self.add(path, name, &metadata, depth)?;
            }
        }
        Ok(())
    }

    /// Adds the file, link or folder at `path` to the scan, recursively and in sorted order. `name`
    /// is its name in the image's layer, and `depth` its nesting level. Folders with a cluster's
    /// keys are skipped, and special files are listed in `left_out`.
    fn add(
        &mut self,
        path: PathBuf,
        name: Vec<u8>,
        metadata: &fs::Metadata,
        depth: usize,
    ) -> Result<(), Failure> {
        let failed = |error: io::Error| unreadable(&path, &error);
        let refuse = |reason: String| {
            Err(Failure::negative(format!("cannot send {}", path.display())).because(reason))
        };
        let mode = metadata.permissions().mode() & 0o7777;
        let kind = metadata.file_type();
        let owner = owner_of(metadata);
        let modified = metadata.mtime().clamp(0, TIME_MAX).cast_unsigned();

        if depth == LAYER_DEPTH_MAX {
            return refuse(format!("folders are nested more than {LAYER_DEPTH_MAX} levels deep"));
        }
        // In a layer of an image, such a name means that another file is deleted (OCI image
        // specification, "Whiteouts").
        if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".wh.")) {
            return refuse("its name begins with `.wh.`".into());
        }

        // Skip the project's `.disco`, even if it is a link and is reached under another name.
        if self.key_folder_inode == Some((metadata.dev(), metadata.ino())) {
            return Ok(());
        }

        let stamp = codec::fingerprint_of(&(codec::fingerprint(&name), owner, stamp_of(metadata)));
        self.settled_at = self.settled_at.max(settled_at(metadata));
        if kind.is_dir() {
            let mut children = fs::read_dir(&path)
                .and_then(Iterator::collect::<io::Result<Vec<_>>>)
                .map_err(failed)?;
            children.sort_by_cached_key(fs::DirEntry::file_name);
            self.entries.push(Entry {
                path,
                stored: None,
                name: name.clone(),
                mode,
                owner,
                modified,
                stamp,
                what: EntryKind::Folder,
            });
            self.add_children(children, &name, depth + 1)?;
        } else if kind.is_symlink() {
            let target = fs::read_link(&path).map_err(failed)?.into_os_string().into_vec();
            self.entries.push(Entry {
                path,
                stored: None,
                name,
                mode: 0o777,
                owner,
                modified,
                stamp,
                what: EntryKind::Link { target },
            });
        } else if kind.is_file() {
            self.bytes += metadata.len();
            if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".env")) {
                self.private.push(path.clone());
            }
            self.entries.push(Entry {
                path,
                stored: None,
                name,
                mode,
                owner,
                modified,
                stamp,
                what: EntryKind::File { bytes: metadata.len() },
            });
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

/// A writer that passes its bytes to two others.
struct Both<A, B>(A, B);

impl<A: Write, B: Write> Write for Both<A, B> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(bytes).and_then(|()| self.1.write_all(bytes)).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush().and_then(|()| self.1.flush())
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
    use std::{
        os::unix::fs::symlink,
        process::{Command, Stdio},
    };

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
    fn the_same_files_have_the_same_fingerprint_for_ever() {
        let long = format!("a/{}", "n".repeat(120));
        let (folder, one) = site(&["a/index.html", "b", &long]);
        let (other, _) = site(&[&long, "b", "a/index.html"]);
        let then = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
        File::open(other.path().join("site/b")).unwrap().set_modified(then).unwrap();
        let two = PackedFiles::of(other.path(), "./site").unwrap().expect("it is there");
        assert!(one.fingerprint == two.fingerprint && one.digests != two.digests);
        // If this digest changes, all services with such files restart after an upgrade of `disco`.
        assert_eq!(
            one.fingerprint.to_string(),
            "sha256:56e8f1730a45367d80f682002bf24150408a1d597a27c870b68b07d7d05fbff8"
        );
        write(&folder.path().join("site/b"), "c");
        File::open(folder.path().join("site/b")).unwrap().set_modified(then).unwrap();
        let three = PackedFiles::of(folder.path(), "./site").unwrap().expect("it is there");
        assert_ne!(one.fingerprint, three.fingerprint);
        assert_eq!(one.write(io::sink()).unwrap_err().to_string(), changed().to_string());

        let unpacked = folder.path().join("unpacked");
        fs::create_dir(&unpacked).unwrap();
        let tar = |archive: &Path| {
            let status = Command::new("tar")
                .arg("-xf")
                .arg(archive)
                .arg("-C")
                .arg(&unpacked)
                .stdin(Stdio::null())
                .status();
            assert!(status.unwrap().success(), "{}", archive.display());
        };
        let archive = folder.path().join("image.tar");
        three.write(File::create(&archive).unwrap()).unwrap();
        tar(&archive);
        tar(&unpacked.join("layer"));
        let read = |name: &str| fs::read_to_string(unpacked.join(CONTENT).join(name)).unwrap();
        assert_eq!(
            [read("a/index.html"), read("link"), read("b"), read(&long)],
            ["a/index.html", "a/index.html", "c", &long]
        );
        let about = fs::metadata(unpacked.join("content/b")).unwrap();
        assert_eq!((about.mode() & 0o777, about.modified().unwrap()), (0o640, then));
    }

    #[test]
    fn files_are_recognized_in_the_mounts_of_an_earlier_release() {
        let folder = tempfile::tempdir().unwrap();
        // f15b0fb3 has made this layer of the first text.
        let layer = "sha256:d0df790f47d5ec4ba6c9de1d91ce7c4045d85a84d72b2968579de599105d93f9"
            .parse()
            .unwrap();
        let mount = LocalFiles {
            packed: Some(PackedContent { image: layer, layer }),
            ..LocalFiles::new("./conf".into())
        };
        for (text, is_equal) in [("note\n", true), ("edit\n", false)] {
            write(&folder.path().join("conf/note.txt"), text);
            for (path, mode) in [("conf", 0o755), ("conf/note.txt", 0o644)] {
                fs::set_permissions(folder.path().join(path), fs::Permissions::from_mode(mode))
                    .unwrap();
            }
            assert_eq!(
                PackedFiles::of(folder.path(), "./conf").unwrap().unwrap().matches(&mount),
                is_equal
            );
        }
    }

    #[test]
    fn only_files_of_the_project_are_sent_and_not_its_keys() {
        let folder = tempfile::tempdir().unwrap();
        write(&folder.path().join(".disco/admin.key"), "secret");
        write(&folder.path().join("a"), "a");
        write(&folder.path().join("cluster.js"), "a webhook");
        for path in [
            "./../x",
            "./a/../../x",
            ".//etc/passwd",
            "/etc/passwd",
            "./.disco",
            "./.disco/admin.key",
        ] {
            assert!(PackedFiles::of(folder.path(), path).is_err(), "{path}");
        }
        assert!(PackedFiles::of(folder.path(), "./missing").unwrap().is_none());
        let all = PackedFiles::of(folder.path(), "./").unwrap().expect("it is there");
        let names: Vec<&[u8]> = all.entries.iter().map(|entry| &entry.name[..]).collect();
        assert_eq!(names, [&b"content"[..], b"content/a"]);
        assert_eq!(
            PackedFiles::of(folder.path(), "./cluster.js").unwrap().unwrap().entries.len(),
            1
        );
        File::create(folder.path().join("large"))
            .unwrap()
            .set_len(LOCAL_FILES_BYTES_MAX + 1)
            .unwrap();
        let refused = PackedFiles::of(folder.path(), "./large").unwrap_err();
        assert!(refused.what().starts_with("./large has 100"), "{}", refused.what());
    }
}
