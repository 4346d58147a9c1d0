//! Writes tar archives.
//!
//! The same files must always give the same bytes, even in later releases, because services restart
//! when the digest of their files changes. So this code does not depend on a library, whose output
//! could change one day.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

const BLOCK: usize = 512;
/// The longest name that fits into a header.
const NAME_BYTES_MAX: usize = 100;

/// The metadata of a file, folder or link in an archive.
#[derive(Clone, Copy, Debug)]
pub struct Header<'a> {
    pub name: &'a [u8],
    pub kind: Kind<'a>,
    pub mode: u32,
    /// The numbers of its user and group.
    pub owner: (u32, u32),
    /// Seconds since 1970.
    pub modified: u64,
}

#[derive(Clone, Copy, Debug)]
pub enum Kind<'a> {
    File { bytes: u64 },
    Folder,
    Link { target: &'a [u8] },
}

impl Header<'_> {
    /// Writes the header. For a file, the caller must then write the content, followed by its
    /// `padding`.
    ///
    /// # Errors
    /// As write(2).
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let (type_flag, size, link_target) = match self.kind {
            Kind::File { bytes } => (b'0', bytes, &b""[..]),
            Kind::Folder => (b'5', 0, &b""[..]),
            Kind::Link { target } => (b'2', 0, target),
        };
        if self.name.len() > NAME_BYTES_MAX {
            write_long_name(to, b'L', self.name)?;
        }
        if link_target.len() > NAME_BYTES_MAX {
            write_long_name(to, b'K', link_target)?;
        }
        let Header { name, mode, owner, modified, .. } = *self;
        to.write_all(
            &RawHeader { name, link_target, type_flag, size, mode, owner, modified }.encode(),
        )
    }
}

/// Returns the zero bytes that must follow the content of a file, because an archive consists of
/// whole blocks.
pub fn padding(bytes: u64) -> &'static [u8] {
    const ZEROS: [u8; BLOCK] = [0; BLOCK];
    &ZEROS[..(BLOCK - (bytes % BLOCK as u64) as usize) % BLOCK]
}

/// The end of an archive.
pub const END: [u8; 2 * BLOCK] = [0; 2 * BLOCK];

/// The files of an OCI layout, as paths in its folder. Links are left out, because they may lead
/// anywhere.
///
/// # Errors
/// The folder is no layout.
pub fn layout_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let blobs = Path::new("blobs/sha256");
    let exists_without_links = |name: &Path| {
        name.ancestors().all(|part| part == Path::new("") || !folder.join(part).is_symlink())
            && folder.join(name).exists()
    };
    if !exists_without_links(Path::new("index.json")) || !exists_without_links(blobs) {
        return Err(io::Error::other(
            "it is a folder, but no OCI layout with index.json and blobs/sha256",
        ));
    }
    let names = fs::read_dir(folder.join(blobs))?
        .map(|entry| Ok(blobs.join(entry?.file_name())))
        .collect::<io::Result<Vec<_>>>()?;
    Ok(names
        .into_iter()
        .chain(["index.json".into()])
        .filter(|name| exists_without_links(name) && folder.join(name).is_file())
        .collect())
}

/// Writes an archive with these files of a folder.
///
/// # Errors
/// As read(2) and write(2).
pub fn write_files(folder: &Path, names: &[PathBuf], to: &mut impl Write) -> io::Result<()> {
    for name in names {
        let file = File::open(folder.join(name))?;
        let bytes = file.metadata()?.len();
        Header {
            name: name.as_os_str().as_bytes(),
            kind: Kind::File { bytes },
            mode: 0o644,
            owner: (0, 0),
            modified: 0,
        }
        .write(to)?;
        io::copy(&mut file.take(bytes), to)?;
        to.write_all(padding(bytes))?;
    }
    to.write_all(&END)
}

/// Writes a `name` that does not fit into a header. GNU tar stores it as the content of an extra
/// entry before the real one. `type_flag` is `L` for a file's name, and `K` for a link's target.
fn write_long_name(to: &mut impl Write, type_flag: u8, name: &[u8]) -> io::Result<()> {
    // The content is the name and a NUL.
    let size = name.len() as u64 + 1;
    let header = RawHeader { name: b"././@LongLink", type_flag, size, ..RawHeader::default() };
    to.write_all(&header.encode())?;
    to.write_all(name)?;
    to.write_all(&[0])?;
    to.write_all(padding(size))
}

/// The fields of one header block.
#[derive(Default)]
struct RawHeader<'a> {
    name: &'a [u8],
    link_target: &'a [u8],
    type_flag: u8,
    size: u64,
    mode: u32,
    owner: (u32, u32),
    modified: u64,
}

impl RawHeader<'_> {
    /// Encodes the header in GNU tar's format. The name and the link target are truncated to 100
    /// bytes, so the caller must first write longer ones with [`write_long_name`].
    fn encode(self) -> [u8; BLOCK] {
        let RawHeader { name, link_target, type_flag, size, mode, owner: (uid, gid), modified } =
            self;
        let mut block = [0; BLOCK];
        let mut put =
            |offset: usize, text: &[u8]| block[offset..offset + text.len()].copy_from_slice(text);
        put(0, &name[..name.len().min(NAME_BYTES_MAX)]);
        put(100, format!("{mode:07o}").as_bytes());
        put(108, format!("{uid:07o}").as_bytes());
        put(116, format!("{gid:07o}").as_bytes());
        put(124, format!("{size:011o}").as_bytes());
        put(136, format!("{modified:011o}").as_bytes());
        // The checksum is computed with its own field filled with spaces.
        put(148, b"        ");
        put(156, &[type_flag]);
        put(157, &link_target[..link_target.len().min(NAME_BYTES_MAX)]);
        put(257, b"ustar  ");
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        block
    }
}
