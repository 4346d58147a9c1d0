//! Filters an image archive while it is streamed, replacing the layers that the node already has
//! with links to their digests.
//!
//! An OCI layout names each file by its digest. Before version 25, Docker does not, so a file that
//! has the size of a known layer waits in a temporary file until its digest is known.

use crate::{
    cluster::client::random,
    folder::tar::{self, Header},
};
use disco_model::base::digest::Digest;
use disco_os::{
    archive::tar::{Entry, Kind, Tar},
    digest::HashingReader,
};
use proto::v1::FileInfo;
use std::{
    env,
    fs::{self, File},
    io::{self, BufReader, Read, Seek as _, Write},
    os::unix::fs::OpenOptionsExt as _,
};

const BUFFER_BYTES: usize = 64 * 1024;

/// Copies a tar archive of an image from `input` to `output`. Each file that is one of
/// `known_layers`, which the receiving node already has, becomes a symbolic link to its digest.
/// Folders and special files are dropped.
pub(super) fn leave_out(
    input: impl Read,
    mut output: impl Write,
    known_layers: &[FileInfo],
) -> io::Result<()> {
    let mut archive = Tar::new(input);
    while let Some(entry) = archive.next_entry()? {
        match entry.kind {
            Kind::File => pass_file(&entry, &mut archive, &mut output, known_layers)?,
            Kind::Symlink => write_link(&entry, &entry.link, &mut output)?,
            Kind::HardLink => {
                // Write it as a symbolic link. A hard link's target is relative to the top of the
                // archive, but a symbolic link's target is relative to the link.
                let depth = entry.path.iter().filter(|byte| **byte == b'/').count();
                write_link(
                    &entry,
                    &[&b"../".repeat(depth)[..], &entry.link].concat(),
                    &mut output,
                )?;
            }
            Kind::Folder | Kind::Fifo | Kind::Device => {}
        }
    }

    // Read the trailing padding too, so that the program that writes the archive can finish.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    output.write_all(&tar::END)
}

/// Writes one file of an image archive to `output`. If the file is one of `known_layers`, which the
/// receiving node already has, writes only a symbolic link to its digest.
fn pass_file(
    entry: &Entry,
    mut content: impl Read,
    output: &mut impl Write,
    known_layers: &[FileInfo],
) -> io::Result<()> {
    let same_size = known_layers.iter().filter(|layer| layer.bytes == entry.size);
    let candidates: Vec<Digest> = same_size.filter_map(|it| Digest::read(&it.digest)).collect();

    // An OCI layout names each file by its digest. Otherwise the content must be hashed, which
    // consumes it, so spool it to a temporary file in case it has to be sent after all.
    let mut digest = digest_in_name(entry);
    let mut spooled = None;
    if digest.is_none()
        && !candidates.is_empty()
        && let Some(mut file) = temporary_file(entry.size)
    {
        let mut hashed = HashingReader::new(&mut content);
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, &mut hashed), &mut file)?;
        file.rewind()?;
        digest = Some(hashed.finish());
        spooled = Some(file);
    }
    if let Some(digest) = digest
        && candidates.contains(&digest)
    {
        return write_link(entry, digest.to_string().as_bytes(), output);
    }
    header(entry, tar::Kind::File { bytes: entry.size }).write(output)?;
    match spooled {
        Some(mut file) => io::copy(&mut file, output)?,
        None => io::copy(&mut content, output)?,
    };
    output.write_all(tar::padding(entry.size))
}

fn digest_in_name(entry: &Entry) -> Option<Digest> {
    let (_, hex) = str::from_utf8(&entry.path).ok()?.split_once("blobs/sha256/")?;
    format!("sha256:{hex}").parse().ok()
}

/// Creates an unlinked temporary file for `bytes` of data. Returns `None` on failure, or if the
/// data would take more than half of the free disk space.
pub fn temporary_file(bytes: u64) -> Option<File> {
    let folder = env::temp_dir();
    if disco_os::syscall::free_bytes(&folder).ok()? / 2 < bytes {
        return None;
    }
    let path = folder.join(format!("disco-layer-{:016x}", random()));
    let file =
        File::options().read(true).write(true).create_new(true).mode(0o600).open(&path).ok()?;
    fs::remove_file(path).ok()?;
    Some(file)
}

fn write_link(entry: &Entry, target: &[u8], to: &mut impl Write) -> io::Result<()> {
    header(entry, tar::Kind::Link { target }).write(to)
}

fn header<'a>(entry: &'a Entry, kind: tar::Kind<'a>) -> Header<'a> {
    Header { name: &entry.path, kind, mode: 0o644, owner: (0, 0), modified: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_os::digest::digest_of;

    #[test]
    fn known_layers_become_links_and_others_of_their_size_are_sent() {
        let old = digest_of(b"old");
        let by_digest = |text: &[u8]| format!("blobs/sha256/{}", digest_of(text).hex());
        let files = [
            ("a/layer.tar".to_owned(), "old"),
            ("b/layer.tar".to_owned(), "new"),
            (by_digest(b"old"), "old"),
            (by_digest(b"new"), "new"),
        ];
        let mut whole = Vec::new();
        for (name, text) in files {
            let entry = Entry { path: name.into(), size: 3, ..Entry::default() };
            pass_file(&entry, text.as_bytes(), &mut whole, &[]).unwrap();
        }
        let known = [FileInfo { digest: old.bytes().to_vec(), bytes: 3 }];
        let mut sent = Vec::new();
        leave_out(&whole[..], &mut sent, &known).unwrap();
        let mut archive = Tar::new(&sent[..]);
        for (link, content) in [(old.to_string().as_str(), ""), ("", "new")].repeat(2) {
            assert_eq!(archive.next_entry().unwrap().unwrap().link, link.as_bytes());
            assert_eq!(io::read_to_string(&mut archive).unwrap(), content);
        }
        assert!(leave_out(&whole[..514], io::sink(), &known).is_err(), "the archive is cut off");
    }
}
