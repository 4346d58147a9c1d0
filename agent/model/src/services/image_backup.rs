//! How pushed images are stored beside the cluster's backup in a bucket. The leader writes these
//! objects, and `disco restore` reads them.
//!
//! Each object is encrypted with the tool `age`. Its name begins with a digest, so a layer that
//! several images have is stored once:
//!
//! - `HEX.0`, `HEX.1`, …: the pieces of a layer or a document.
//! - `HEX.list`: the digests and lengths of all files of an image, in CBOR. It is written after
//!   them.
//! - `HEX.unused-MS`: no backup has needed the objects of this digest since that time.

use crate::base::digest::Digest;
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};

/// The folder of the images, within the cluster's folder in the bucket.
pub const FOLDER: &str = "images/";
/// The size of a piece. The leader holds one piece in memory at a time.
pub const PIECE_BYTES: u64 = 2 << 20;
const UNUSED: &str = "unused-";

pub fn list_name(image: Digest) -> String {
    format!("{}.list", image.hex())
}

/// The name, the offset and the length of each piece of a file.
pub fn pieces(file: Digest, bytes: u64) -> impl Iterator<Item = (String, u64, u64)> {
    let piece = move |number: u64| {
        (
            format!("{}.{number}", file.hex()),
            number * PIECE_BYTES,
            PIECE_BYTES.min(bytes - number * PIECE_BYTES),
        )
    };
    (0..bytes.div_ceil(PIECE_BYTES)).map(piece)
}

/// Plans the cleanup of the images in a backup bucket. `names` lists the bucket's objects, which
/// are named `DIGEST.SUFFIX`, and `needed` has the digests that the newest backup needs. Returns
/// the marker objects to create, and the objects to delete.
///
/// A user may still have an older backup, so an unneeded digest is not deleted at once. It first
/// gets the marker `DIGEST.unused-TIME`, and its objects are deleted `retention_ms` after that
/// time. Objects with other names are never deleted.
pub fn sweep<'a>(
    names: impl Iterator<Item = &'a str>,
    needed: &BTreeSet<Digest>,
    now_ms: u64,
    retention_ms: u64,
) -> (Vec<String>, Vec<&'a str>) {
    // Group the objects by digest. Each becomes `(marked_ms, name)`, where `marked_ms` is the time
    // in a marker's name, and `None` for an object with data.
    let mut by_digest: BTreeMap<Digest, Vec<(Option<u64>, &str)>> = BTreeMap::new();
    for name in names {
        let Some((Ok(digest), suffix)) =
            name.split_once('.').map(|(hex, suffix)| (format!("sha256:{hex}").parse(), suffix))
        else {
            continue;
        };
        let marked_ms = suffix.strip_prefix(UNUSED).and_then(|ms| ms.parse().ok());
        by_digest.entry(digest).or_default().push((marked_ms, name));
    }

    let mut marks = Vec::new();
    let mut deleted = Vec::new();
    for (digest, mut objects) in by_digest {
        // `None` sorts first. So markers are deleted last, and an interrupted sweep can continue.
        objects.sort_unstable();
        if needed.contains(&digest) {
            let markers = objects.iter().filter(|(marked_ms, _)| marked_ms.is_some());
            deleted.extend(markers.map(|(_, name)| *name));
            continue;
        }

        let unused_since_ms = objects.last().and_then(|(marked_ms, _)| *marked_ms);
        match unused_since_ms {
            None => marks.push(format!("{}.{UNUSED}{now_ms}", digest.hex())),
            Some(since_ms) if now_ms.saturating_sub(since_ms) >= retention_ms => {
                deleted.extend(objects.iter().map(|(_, name)| *name))
            }
            Some(_) => {}
        }
    }
    (marks, deleted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[test]
    fn a_file_is_deleted_only_after_no_backup_has_needed_it_for_the_whole_time() {
        let digest = Digest::new([7; 32]);
        let [piece, mark] = ["0", "unused-100"].map(|end| format!("{}.{end}", digest.hex()));
        let piece = piece.as_str();
        let mark = mark.as_str();
        let none = BTreeSet::new();
        let needed = BTreeSet::from([digest]);
        assert_eq!(sweep([piece, "notes.txt"].into_iter(), &needed, 100, 50), (vec![], vec![]));
        assert_eq!(sweep([piece].into_iter(), &none, 100, 50), (vec![mark.into()], vec![]));
        for (needed, now_ms, deleted) in [
            (&none, 0, vec![]),
            (&none, 149, vec![]),
            (&none, 150, vec![piece, mark]),
            (&needed, 150, vec![mark]),
        ] {
            assert_eq!(
                sweep([mark, piece].into_iter(), needed, now_ms, 50),
                (vec![], deleted),
                "at {now_ms}"
            );
        }
    }
}
