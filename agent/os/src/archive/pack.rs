//! Walks through a file or folder, and writes what it finds as a tar archive ("pax" of
//! POSIX.1-2017, which has no limits on names and sizes).

use super::{
    at, is_portable, name_of,
    tar::{BLOCK, Entry, Kind, escaped, padding},
};
use rustix::fs::{OFlags, lgetxattr, llistxattr};
use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        fs::{FileTypeExt, MetadataExt, OpenOptionsExt},
    },
    path::Path,
};

/// A callback that receives each entry with its content. A folder comes before the entries in it.
pub type Visitor<'a> = &'a mut dyn FnMut(&Entry, &mut dyn Read) -> io::Result<()>;

/// The end-of-archive marker.
pub const END: [u8; 2 * BLOCK] = [0; 2 * BLOCK];
/// Linux's limit on the value of an extended attribute, and on the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Visits `path` and everything below it. Returns how many sockets and devices were skipped.
///
/// `follows_link` applies only to `path` itself. Links below it are never followed. Without
/// `reads_files`, no file is opened.
///
/// # Errors
/// A file cannot be read, or `visit` has failed.
pub fn walk(path: &Path, follows_link: bool, reads_files: bool, visit: Visitor) -> io::Result<u64> {
    let name = name_of(path.as_os_str().as_bytes());
    let real = if follows_link { fs::canonicalize(path).map_err(at(path))? } else { path.into() };
    let metadata = fs::symlink_metadata(&real).map_err(at(path))?;

    let buffer = vec![0; ATTRIBUTE_BYTES_MAX];
    let mut walk = Walk { visit, reads_files, first_names: HashMap::new(), left_out: 0, buffer };
    if kind_of(&metadata).is_none() {
        return Err(at(path)(io::Error::other("a socket or a device cannot be copied")));
    }

    walk.add(&real, name, &metadata)?;
    Ok(walk.left_out)
}

/// The state of one call of `walk`.
struct Walk<'a> {
    visit: Visitor<'a>,
    reads_files: bool,
    /// The first name seen for each file with several hard links, by device and inode.
    first_names: HashMap<(u64, u64), Vec<u8>>,
    /// How many sockets and devices were skipped.
    left_out: u64,
    /// Scratch space for reading extended attributes.
    buffer: Vec<u8>,
}

impl Walk<'_> {
    /// Visits the file, folder or link at `path` under the archive name `name`, and for a folder,
    /// everything below it. Sockets and devices are only counted as skipped. Without `reads_files`,
    /// the entries have neither data nor extended attributes.
    fn add(&mut self, path: &Path, name: &[u8], metadata: &fs::Metadata) -> io::Result<()> {
        let Some(kind) = kind_of(metadata) else {
            self.left_out += 1;
            return Ok(());
        };

        let mut entry = Entry {
            path: name.to_vec(),
            kind,
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            modified: metadata.mtime(),
            size: if kind == Kind::File { metadata.len() } else { 0 },
            xattrs: if self.reads_files { self.attributes(path) } else { Vec::new() },
            ..Entry::default()
        };
        if kind == Kind::Symlink {
            entry.link = fs::read_link(path).map_err(at(path))?.into_os_string().into_vec();
        }

        if kind == Kind::File && self.reads_files {
            return self.add_file(path, entry);
        }
        (self.visit)(&entry, &mut io::empty())?;
        if kind == Kind::Folder { self.add_children(path, name) } else { Ok(()) }
    }

    /// Visits a regular file with its content, or as a hard link if the file was visited before.
    fn add_file(&mut self, path: &Path, entry: Entry) -> io::Result<()> {
        // Open carefully: a program may have replaced the file with a link or a FIFO meanwhile.
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed();
        let opened = File::options().read(true).custom_flags(flags).open(path);
        let mut file = opened.map_err(at(path))?;
        let metadata = file.metadata().map_err(at(path))?;
        if !metadata.is_file() {
            return Err(at(path)(io::Error::other("it was replaced while it was read")));
        }

        if metadata.nlink() > 1 {
            let id = (metadata.dev(), metadata.ino());
            let first = self.first_names.entry(id).or_insert_with(|| entry.path.clone());
            if *first != entry.path {
                let link = Entry { kind: Kind::HardLink, link: first.clone(), size: 0, ..entry };
                return (self.visit)(&link, &mut io::empty());
            }
        }

        (self.visit)(&Entry { size: metadata.len(), ..entry }, &mut file).map_err(at(path))
    }

    /// Visits the entries of a folder, sorted by name.
    fn add_children(&mut self, folder: &Path, name: &[u8]) -> io::Result<()> {
        let mut names: Vec<_> = fs::read_dir(folder)
            .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect())
            .map_err(at(folder))?;
        names.sort();

        for child_name in names {
            let path = folder.join(&child_name);
            match fs::symlink_metadata(&path) {
                // A running program has deleted it.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                metadata => {
                    let name = [name, child_name.as_bytes()].join(&b'/');
                    self.add(&path, &name, &metadata.map_err(at(&path))?)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the file's portable extended attributes. Errors are ignored, because not every file
    /// system supports attributes.
    fn attributes(&mut self, path: &Path) -> Vec<(Vec<u8>, Vec<u8>)> {
        let length = llistxattr(path, &mut self.buffer[..]).unwrap_or(0);
        let names = self.buffer[..length].to_vec();
        let with_value = |name: &[u8]| {
            let length = lgetxattr(path, name, &mut self.buffer[..]).ok()?;
            Some((name.to_vec(), self.buffer[..length].to_vec()))
        };
        let portable = names.split(|byte| *byte == 0).filter(|name| is_portable(name));
        portable.filter_map(with_value).collect()
    }
}

/// Returns the kind of archive entry for a file, or `None` for a socket or a device.
fn kind_of(metadata: &fs::Metadata) -> Option<Kind> {
    match metadata.file_type() {
        kind if kind.is_file() => Some(Kind::File),
        kind if kind.is_dir() => Some(Kind::Folder),
        kind if kind.is_symlink() => Some(Kind::Symlink),
        kind => kind.is_fifo().then_some(Kind::Fifo),
    }
}

/// Writes one entry to an archive. [`END`] must follow the last entry.
///
/// # Errors
/// As read(2) and write(2), or `content` is shorter than the entry says.
pub fn write(to: &mut impl Write, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
    // Write a pax header for whatever does not fit into the ustar header.
    let mut records = Vec::new();
    for (key, text) in [("path", &entry.path), ("linkpath", &entry.link)] {
        if text.len() > 100 {
            records.extend(record(key.as_bytes(), text));
        }
    }

    let numbers = [
        ("uid", i128::from(entry.uid), 7),
        ("gid", entry.gid.into(), 7),
        ("size", entry.size.into(), 11),
        ("mtime", entry.modified.into(), 11),
    ];

    // A number that needs more octal digits than its ustar field has goes into a pax record, and
    // the field gets 0.
    let [uid, gid, size, modified] = numbers.map(|(key, number, digits)| {
        if (0..8_i128.pow(digits)).contains(&number) {
            return number as u64;
        }
        records.extend(record(key.as_bytes(), number.to_string().as_bytes()));
        0
    });

    for (name, value) in &entry.xattrs {
        records.extend(record(&[b"SCHILY.xattr.", escaped(name).as_slice()].concat(), value));
    }

    if !records.is_empty() {
        let length = records.len() as u64;
        // The numbers are the mode, uid, gid, size and modification time.
        to.write_all(&header(b'x', b"PaxHeader", b"", [0o644, 0, 0, length, 0]))?;
        to.write_all(&records)?;
        // Pad to a whole block. `END` consists of zeros, so a slice of it serves as padding.
        to.write_all(&END[..padding(length) as usize])?;
    }

    // Write the ustar header, then the content, padded to a whole block.
    let type_flag = match entry.kind {
        Kind::File => b'0',
        Kind::HardLink => b'1',
        Kind::Symlink => b'2',
        Kind::Device => b'3',
        Kind::Folder => b'5',
        Kind::Fifo => b'6',
    };
    let numbers = [entry.mode.into(), uid, gid, size, modified];
    to.write_all(&header(type_flag, &entry.path, &entry.link, numbers))?;

    if io::copy(&mut content.take(entry.size), to)? != entry.size {
        return Err(io::Error::other("it has shrunk while it was read"));
    }
    to.write_all(&END[..padding(entry.size) as usize])
}

/// Formats a pax record: `LENGTH KEY=VALUE\n`, where the length includes its own digits.
fn record(key: &[u8], value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + 3;
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}

/// Builds a ustar header block. `numbers` has the mode, uid, gid, size and modification time. Long
/// names are truncated.
///
/// The layout, by offset: 0 name, 100 the numbers in octal, 148 checksum, 156 type, 157 link
/// target, 257 the magic `ustar\0` and the version `00`.
fn header(type_flag: u8, name: &[u8], link: &[u8], numbers: [u64; 5]) -> [u8; BLOCK] {
    let [mode, uid, gid, size, modified] = numbers;
    let mut block = [0; BLOCK];
    let mut put = |at: usize, text: &[u8]| block[at..at + text.len()].copy_from_slice(text);
    put(0, &name[..name.len().min(100)]);
    // The eight trailing spaces fill the checksum field, as required while the sum is computed.
    let fields =
        format!("{mode:07o}\0{uid:07o}\0{gid:07o}\0{size:011o}\0{modified:011o}\0        ");
    put(100, fields.as_bytes());
    put(156, &[type_flag]);
    put(157, &link[..link.len().min(100)]);
    put(257, b"ustar\x0000");

    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    block
}
