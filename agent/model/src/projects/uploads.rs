//! Decides which deployed files an upload deletes.
//!
//! A checkout often lacks files that somebody else has deployed, such as photos that git ignores.
//! So a missing file counts as deleted only if this uploader has uploaded it, or if git tracked it
//! at the last upload that had it. Each upload carries an [`UploadRecord`] with these two facts.
//!
//! All lists of entries here are sorted by [`path_order`], and begin with the top folder.

use crate::base::digest::Digest;
use alloc::{collections::BTreeSet, string::String, vec, vec::Vec};
use core::{cmp::Ordering, iter};
use minicbor::{Decode, Encode};

/// The key in the configuration of an upload's image that has the [`UploadRecord`], as CBOR in
/// base64. The record is not in the layer, so that a new record alone restarts nothing.
pub const RECORD_KEY: &str = "disco.upload";
/// The bit of an entry's marks that says that git tracked it. Bit `n + 1` stands for uploader `n`.
const TRACKED: u64 = 1;
/// How many uploaders a record names. The files of a forgotten uploader count as somebody else's.
const UPLOADERS_MAX: usize = 63;

/// What a node sends before the entries of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ListingHead {
    /// The image's configuration, as JSON.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub config: Vec<u8>,
    #[n(1)]
    pub layer: Digest,
    #[n(2)]
    pub layer_bytes: u64,
    /// The name of the certificate that asks, to compare with `EarlierUpload::author`.
    #[n(3)]
    pub reader: Option<String>,
}

/// A file, folder or link in the layer of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ListedEntry {
    /// The name in the layer, like `content/a/b`.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub name: Vec<u8>,
    #[n(1)]
    pub kind: ListedKind,
    #[n(2)]
    pub mode: u32,
    /// The numbers of its user and group.
    #[n(3)]
    pub owner: (u32, u32),
    /// Seconds since 1970.
    #[n(4)]
    pub modified: u64,
    /// Where the entry's header ends in the layer, and a file's content begins.
    #[n(5)]
    pub offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ListedKind {
    #[n(0)]
    Folder,
    #[n(1)]
    File {
        #[n(0)]
        bytes: u64,
        /// The digest of the content. A node always gives it, but a client's cache may lack it.
        #[n(1)]
        digest: Option<Digest>,
    },
    #[n(2)]
    Link {
        #[cbor(n(0), with = "minicbor::bytes")]
        target: Vec<u8>,
    },
}

/// Who has uploaded each entry of an upload, and whether git tracked it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct UploadRecord {
    /// The ids of project folders and deploy logins, oldest first.
    #[n(0)]
    uploaders: Vec<String>,
    /// The marks of the entries, as pairs of a number of consecutive entries and their marks.
    #[n(1)]
    runs: Vec<(u32, u64)>,
}

/// What the decision needs to know about a file, folder or link.
#[derive(Clone, Copy, Debug)]
pub struct NamedEntry<'a> {
    pub name: &'a [u8],
    pub is_folder: bool,
}

/// Which of the deployed entries that a checkout lacks are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    Nothing,
    /// Those that this uploader has uploaded, and those that git tracked.
    Deliberate,
    Everything,
}

/// The entries of a project folder that are about to be uploaded.
pub struct Checkout<'a> {
    pub entries: &'a [NamedEntry<'a>],
    /// Whether git tracks the entry with this index. It tracks a folder if it tracks a file in it.
    pub is_tracked: &'a dyn Fn(usize) -> bool,
    /// The names that the checkout has, but leaves out on purpose. They count as deleted.
    pub withheld: &'a [Vec<u8>],
    /// The ids by which the uploader is known. The first is recorded.
    pub ids: &'a [String],
}

/// Where an entry of the new upload comes from, as an index into the respective list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntrySource {
    Checkout(usize),
    Deployed(usize),
}

/// The result of [`merge`]. Its lists have indices of deployed entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Merge {
    pub entries: Vec<EntrySource>,
    pub record: UploadRecord,
    /// The entries that the checkout lacks, and that stay.
    pub kept: Vec<usize>,
    /// The entries that the new upload lacks, or has as a folder in place of a file.
    pub deleted: Vec<usize>,
    /// The folders that have entries to keep, but are files in the checkout. If there are any, the
    /// upload must not be made.
    pub obstructed: Vec<usize>,
}

/// Orders paths as a walk through sorted folders does: `a`, `a/b`, `a.txt`.
pub fn path_order(left: &[u8], right: &[u8]) -> Ordering {
    let rank = |byte: &u8| if *byte == b'/' { 0 } else { *byte };
    left.iter().map(rank).cmp(right.iter().map(rank))
}

/// Returns the folders above the entry `name`, innermost first.
pub fn parents(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..name.len()).rev().filter(|end| name[*end] == b'/').map(|end| &name[..end])
}

/// Combines a `checkout` with the `deployed` entries, which `record` describes, into a new upload.
pub fn merge(
    checkout: &Checkout,
    deployed: &[NamedEntry],
    record: &UploadRecord,
    deletion: Deletion,
) -> Merge {
    let marks = Vec::from_iter(record.marks().take(deployed.len()));
    let own_bits = checkout.ids.iter().fold(0, |bits, id| bits | record.bit_of(id));
    let pairs = pair_up(checkout.entries, deployed);

    // Find the missing entries that nobody has deleted, and the folders that they need.
    let stays = |index: usize| match deletion {
        Deletion::Nothing => true,
        Deletion::Deliberate => {
            marks[index] & (TRACKED | own_bits) == 0
                && checkout.withheld.iter().all(|name| name != deployed[index].name)
        }
        Deletion::Everything => false,
    };
    let mut needed_folders = BTreeSet::new();
    for pair in &pairs {
        if let (None, Some(index)) = *pair
            && stays(index)
        {
            needed_folders.extend(parents(deployed[index].name));
        }
    }

    // Choose each entry's source. `rows` has its marks, and whether this uploader sends it.
    let mut merge = Merge::default();
    let mut rows = Vec::new();
    let tracked_bit = |index| u64::from((checkout.is_tracked)(index));
    for pair in pairs {
        let (source, row) = match pair {
            (None, None) => continue,
            (Some(new), None) => (EntrySource::Checkout(new), (tracked_bit(new), true)),
            (None, Some(old)) if stays(old) || needed_folders.contains(deployed[old].name) => {
                merge.kept.push(old);
                (EntrySource::Deployed(old), (marks[old], false))
            }
            (None, Some(old)) => {
                merge.deleted.push(old);
                continue;
            }
            (Some(new), Some(old)) => {
                let is_needed = needed_folders.contains(deployed[old].name);
                match (checkout.entries[new].is_folder, deployed[old].is_folder) {
                    (false, true) if is_needed => merge.obstructed.push(old),
                    (true, false) => merge.deleted.push(old),
                    _ => {}
                }
                // Git does not store the mode of a folder. So a folder with the files of others
                // stays as they have deployed it.
                let new_marks = (marks[old] & !TRACKED) | tracked_bit(new);
                if is_needed && marks[old] & own_bits == 0 {
                    (EntrySource::Deployed(old), (new_marks, false))
                } else {
                    (EntrySource::Checkout(new), (new_marks, true))
                }
            }
        };
        merge.entries.push(source);
        rows.push(row);
    }
    merge.record = record.next(rows, checkout.ids.first());
    merge
}

/// Returns, for each name in either list, its index in both.
fn pair_up(new: &[NamedEntry], old: &[NamedEntry]) -> Vec<(Option<usize>, Option<usize>)> {
    let mut pairs = Vec::new();
    let mut rest = old.iter().enumerate().peekable();
    for (index, entry) in new.iter().enumerate() {
        while let Some((lacking, _)) =
            rest.next_if(|(_, other)| path_order(other.name, entry.name).is_lt())
        {
            pairs.push((None, Some(lacking)));
        }
        let same = rest.next_if(|(_, other)| other.name == entry.name);
        pairs.push((Some(index), same.map(|(same, _)| same)));
    }
    pairs.extend(rest.map(|(lacking, _)| (None, Some(lacking))));
    pairs
}

impl UploadRecord {
    /// Describes an upload that has no record, as one by release 0.4.0. All its entries come from
    /// one `uploader`, if that is known.
    pub fn uniform(uploader: Option<&String>, is_tracked: bool) -> UploadRecord {
        let marks = u64::from(uploader.is_some()) << 1 | u64::from(is_tracked);
        let uploaders = Vec::from_iter(uploader.cloned());
        UploadRecord { uploaders, runs: vec![(u32::MAX, marks)] }
    }

    /// Returns the record of `length` entries, from the index `start` on.
    pub fn part(&self, start: usize, length: usize) -> UploadRecord {
        let runs = runs_of(self.marks().skip(start).take(length));
        UploadRecord { uploaders: self.uploaders.clone(), runs }
    }

    /// Yields the marks of each entry, and then zeros without end.
    fn marks(&self) -> impl Iterator<Item = u64> {
        let listed = self.runs.iter().flat_map(|(count, it)| iter::repeat_n(*it, *count as usize));
        listed.chain(iter::repeat(0))
    }

    fn bit_of(&self, id: &String) -> u64 {
        let position = self.uploaders.iter().take(UPLOADERS_MAX).position(|it| it == id);
        position.map_or(0, |position| 2 << position)
    }

    /// Returns the record of the next upload. Each of the `rows` has an entry's marks in terms of
    /// this record, and whether `uploader` sends the entry.
    fn next(&self, rows: Vec<(u64, bool)>, uploader: Option<&String>) -> UploadRecord {
        let bits_of = |is_counted: fn(u64) -> bool| {
            rows.iter().map(|row| row.0).filter(|it| is_counted(*it)).fold(0, |all, it| all | it)
        };
        let (used_bits, untracked_bits) = (bits_of(|_| true), bits_of(|it| it & TRACKED == 0));

        // Forget the uploaders that have no entry left.
        let with_bits = self.uploaders.iter().map(|id| (id, self.bit_of(id)));
        let mut uploaders = Vec::from_iter(with_bits.filter(|(_, bit)| used_bits & bit != 0));
        if let Some(id) = uploader
            && rows.iter().any(|(_, is_sent)| *is_sent)
            && uploaders.iter().all(|(known, _)| *known != id)
        {
            // To make room, prefer one with only tracked files, which anybody may delete.
            if uploaders.len() >= UPLOADERS_MAX {
                let idle = uploaders.iter().position(|(_, bit)| untracked_bits & bit == 0);
                uploaders.remove(idle.unwrap_or(0));
            }
            uploaders.push((id, 0));
        }

        let renumbered = |(marks, is_sent): (u64, bool)| {
            let mut new_marks = marks & TRACKED;
            for (position, (id, bit)) in uploaders.iter().take(UPLOADERS_MAX).enumerate() {
                if marks & bit != 0 || (is_sent && uploader == Some(*id)) {
                    new_marks |= 2 << position;
                }
            }
            new_marks
        };
        let runs = runs_of(rows.into_iter().map(renumbered));
        UploadRecord { uploaders: uploaders.iter().map(|(id, _)| (*id).clone()).collect(), runs }
    }
}

fn runs_of(marks: impl Iterator<Item = u64>) -> Vec<(u32, u64)> {
    let mut runs: Vec<(u32, u64)> = Vec::new();
    for next in marks {
        match runs.last_mut() {
            Some((count, last)) if *last == next => *count += 1,
            _ => runs.push((1, next)),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;

    /// The deployed entries, like `a/ a/b`, with their record.
    #[derive(Default)]
    struct Server(Vec<String>, UploadRecord);

    fn named(words: &[String]) -> Vec<NamedEntry<'_>> {
        let entries = words.iter().map(|word| word.trim_end_matches('*'));
        let entries = entries.map(|word| NamedEntry {
            name: word.trim_end_matches('/').as_bytes(),
            is_folder: word.ends_with('/'),
        });
        entries.collect()
    }

    impl Server {
        /// Uploads `words`, in which `*` marks a tracked entry. Returns what is deployed then, or
        /// `obstructed`.
        fn upload(&mut self, id: &str, words: &str, deletion: Deletion) -> String {
            let words = iter::once("").chain(words.split_whitespace());
            let words = Vec::from_iter(words.map(|word| format!("top/{word}")));
            let is_tracked = |index: usize| words[index].ends_with('*');
            let checkout = Checkout {
                entries: &named(&words),
                is_tracked: &is_tracked,
                withheld: &[],
                ids: &[id.into()],
            };
            let merge = merge(&checkout, &named(&self.0), &self.1, deletion);
            if !merge.obstructed.is_empty() {
                return "obstructed".into();
            }
            let word_of = |source: &EntrySource| match *source {
                EntrySource::Checkout(index) => words[index].trim_end_matches('*').into(),
                EntrySource::Deployed(index) => self.0[index].clone(),
            };
            *self = Server(merge.entries.iter().map(word_of).collect(), merge.record);
            Vec::from_iter(self.0[1..].iter().map(|word| &word[4..])).join(" ")
        }
    }

    #[test]
    fn a_missing_file_is_deleted_only_by_its_uploader_or_if_git_tracked_it() {
        for play in [
            // Only the owner deletes the photo.
            &[("ann", "a* p", "a p"), ("ci", "a*", "a p"), ("ci", "a*", "a p"), ("ann", "a*", "a")]
                [..],
            // CI replaces its own assets, also after another deploy.
            &[("ci", "1", "1"), ("ann", "p", "1 p"), ("ci", "2", "2 p"), ("ann", "p", "2 p")],
            // A commit deletes a file and a folder.
            &[("ann", "a* d/* d/b* d.e*", "a d/ d/b d.e"), ("bob", "d.e*", "d.e")],
            // The folder stays for the photo in it.
            &[("ann", "d/* d/b* d/p", "d/ d/b d/p"), ("bob", "", "d/ d/p"), ("ann", "", "")],
            // The last upload that had a file says whether it is tracked.
            &[("ann", "a b*", "a b"), ("ann", "a* b", "a b"), ("bob", "", "b")],
            // Each of two uploaders may delete a file.
            &[("ann", "a b", "a b"), ("bob", "a b", "a b"), ("ann", "a", "a"), ("bob", "", "")],
            // A name that comes back belongs to its new uploader.
            &[("ann", "a", "a"), ("ann", "", ""), ("bob", "a", "a"), ("ann", "", "a")],
            // A file becomes a folder, and the reverse.
            &[("ann", "a", "a"), ("bob", "a/ a/b", "a/ a/b"), ("ann", "a", "obstructed")],
            &[("ann", "a/ a/b", "a/ a/b"), ("ann", "a", "a")],
        ] {
            let mut server = Server::default();
            for (id, words, expected) in play {
                assert_eq!(server.upload(id, words, Deletion::Deliberate), *expected, "{play:?}");
            }
        }
    }

    #[test]
    fn a_deletion_that_a_restart_has_left_out_is_made_later() {
        let mut server = Server::default();
        server.upload("ann", "a b", Deletion::Deliberate);
        server.upload("bob", "c", Deletion::Deliberate);
        assert_eq!(server.upload("ann", "a", Deletion::Nothing), "a b c");
        assert_eq!(server.upload("ann", "a", Deletion::Deliberate), "a c");
        assert_eq!(server.upload("ann", "a", Deletion::Everything), "a");
    }

    #[test]
    fn repeated_uploads_leave_the_record_alone_and_many_clones_displace_no_owner() {
        let mut server = Server::default();
        let mut round = || {
            server.upload("ann", "a* p", Deletion::Deliberate);
            server.upload("ci", "a*", Deletion::Deliberate);
            server.1.clone()
        };
        assert_eq!(round(), round());
        for number in 0..200 {
            server.upload(&format!("clone {number}"), "a*", Deletion::Deliberate);
        }
        assert_eq!(server.1.uploaders.len(), UPLOADERS_MAX);
        assert_eq!(server.upload("ann", "a*", Deletion::Deliberate), "a");
    }

    #[test]
    fn an_upload_without_a_record_is_deleted_only_by_its_known_uploader_or_if_it_is_from_git() {
        let ann = String::from("ann");
        for (uploader, is_tracked, id, expected) in [
            (None, false, "ann", "a"),
            (Some(&ann), false, "bob", "a"),
            (Some(&ann), false, "ann", ""),
            (None, true, "bob", ""),
        ] {
            let entries = vec!["top/".into(), "top/a".into()];
            let mut server = Server(entries, UploadRecord::uniform(uploader, is_tracked));
            assert_eq!(server.upload(id, "", Deletion::Deliberate), expected);
        }
    }
}
