//! Adds to a packed folder the deployed files that it lacks, and that nobody has deleted. The
//! result is again one complete layer, so nodes need not know where its files came from.

use super::{
    DeployedFiles, Entry, EntryKind, Hashing, PackedFiles, Scan, Uploader, cache::Hashed,
    deployed::stamp_of, hash_layer,
};
use crate::terminal::message::Failure;
use disco_model::{
    base::{codec, digest::Digest},
    projects::uploads::{
        self, Checkout, Deletion, EntrySource, ListedEntry, ListedKind, Merge, NamedEntry,
        UploadRecord,
    },
    services::container::CONTENT,
    volumes::local_files::PLACEHOLDERS,
};
use ring::digest::{Context as Hash, SHA256};
use std::{
    fs::File,
    io::{self, Read},
    path::PathBuf,
    sync::Arc,
};

/// The cache's slot that names the deployed upload which had the same content at the last look.
const SAME_SLOT: &str = "same";

impl PackedFiles {
    /// Stands for the missing `path`, whose `deployed` files may stay.
    ///
    /// # Errors
    /// As [`PackedFiles::of`].
    pub fn lacking(path: &str, deployed: &DeployedFiles) -> Result<PackedFiles, Failure> {
        let top = deployed.is_folder().then(|| Entry::kept(&deployed.entries[0], None));
        let scan = Scan { entries: Vec::from_iter(top), ..Scan::default() };
        PackedFiles::pack(path, scan, deployed.is_folder(), None)
    }

    /// Whether the folder has at most files like `.gitkeep`.
    pub fn has_only_placeholders(&self) -> bool {
        let is_placeholder = |entry: &Entry| {
            PLACEHOLDERS.iter().any(|it| entry.name[CONTENT.len() + 1..] == *it.as_bytes())
        };
        self.is_folder && self.entries[1..].iter().all(is_placeholder)
    }

    /// Decides which of the `deployed` files stay, if `uploader` sends these files as `path`.
    pub fn merge(
        &self,
        path: &str,
        deployed: Option<&DeployedFiles>,
        uploader: &Uploader,
        deletion: Deletion,
    ) -> Merge {
        let entries = Vec::from_iter(self.entries.iter().map(|entry| NamedEntry {
            name: &entry.name,
            is_folder: matches!(entry.what, EntryKind::Folder),
        }));
        let tracks = uploader.tracked_in(path);
        let is_tracked = |index: usize| tracks(&entries[index].name[CONTENT.len()..]);
        let checkout = Checkout {
            entries: &entries,
            is_tracked: &is_tracked,
            withheld: &self.scripts,
            ids: uploader.ids(),
        };
        match deployed {
            Some(files) => uploads::merge(&checkout, &files.named(), &files.record, deletion),
            None => uploads::merge(&checkout, &[], &UploadRecord::default(), deletion),
        }
    }

    /// Whether the result of `merge` has the same content as `deployed`, which must have digests.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn changes_nothing(&self, deployed: &DeployedFiles, merge: &Merge) -> io::Result<bool> {
        if !merge.deleted.is_empty() || merge.entries.len() != deployed.entries.len() {
            return Ok(false);
        }
        let verdict = codec::encode(&(self.stamp, deployed.image));
        if self.cache.load(SAME_SLOT).is_some_and(|cached| cached == verdict) {
            return Ok(true);
        }
        let owner_of = self.owners_beside(deployed, merge);
        for (source, listed) in merge.entries.iter().zip(&deployed.entries) {
            let EntrySource::Checkout(index) = *source else { continue };
            let entry = &self.entries[index];
            let is_same = entry.mode == listed.mode
                && owner_of(entry).0 == listed.owner.0
                && entry.has_content(&listed.kind)?;
            if !is_same {
                return Ok(false);
            }
        }
        if self.cache.trusts(self.stamp) {
            self.cache.save(SAME_SLOT, &verdict);
        }
        Ok(true)
    }

    /// Returns the function that gives a local entry its owner in an upload with kept files. What
    /// belongs to the user goes to the owner of the deployed folder, so that the result has one
    /// owner, and the kept files need not change.
    fn owners_beside(
        &self,
        deployed: &DeployedFiles,
        merge: &Merge,
    ) -> impl Fn(&Entry) -> (u32, u32) + use<> {
        let deployed_owner = deployed.entries[0].owner;
        let is_top_kept = matches!(merge.entries.first(), Some(EntrySource::Deployed(_)));
        let top_user = self.entries.first().map(|top| top.owner.0);
        let user_id = rustix::process::geteuid().as_raw();
        let user = top_user.filter(|it| is_top_kept || [0, user_id].contains(it));
        move |entry| if Some(entry.owner.0) == user { deployed_owner } else { entry.owner }
    }

    /// Turns these files into the `deployed` layer, whose content has this `fingerprint`. Does
    /// nothing, and returns `false`, if `deployed` is only a part of its layer.
    pub fn reuse(&mut self, deployed: &DeployedFiles, fingerprint: Digest) -> bool {
        if deployed.is_part {
            return false;
        }
        self.digests.layer = deployed.layer;
        self.layer_bytes = deployed.layer_bytes;
        self.fingerprint = fingerprint;
        self.entries.clear();
        self.is_empty = false;
        self.base = Some(deployed.clone());
        true
    }

    /// Adds the entries that `merge` takes from `deployed`. `contents` has the content of its kept
    /// files, one after the other.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn keep(
        &mut self,
        deployed: DeployedFiles,
        merge: &Merge,
        contents: File,
    ) -> io::Result<()> {
        let owner_of = self.owners_beside(&deployed, merge);
        let (contents, mut offset) = (Arc::new(contents), 0);
        let mut local = Vec::from_iter(self.entries.drain(..).map(Some));
        for source in &merge.entries {
            self.entries.push(match *source {
                EntrySource::Checkout(index) => {
                    let entry = local[index].take().expect("a merge has each entry once");
                    let owner = owner_of(&entry);
                    Entry { owner, stamp: codec::fingerprint_of(&(entry.stamp, owner)), ..entry }
                }
                EntrySource::Deployed(index) => {
                    let entry =
                        Entry::kept(&deployed.entries[index], Some((contents.clone(), offset)));
                    offset += entry.content_bytes();
                    entry
                }
            });
        }
        let Hashed { layer, layer_bytes, fingerprint } =
            hash_layer(&self.entries, deployed.entries[0].owner.0)?;
        self.digests.layer = layer;
        self.layer_bytes = layer_bytes;
        self.fingerprint = fingerprint;
        self.is_empty = false;
        self.base = (!deployed.is_part).then_some(deployed);
        Ok(())
    }

    /// Returns the size of the files' content.
    pub fn content_bytes(&self) -> u64 {
        self.entries.iter().map(Entry::content_bytes).sum()
    }

    /// Returns the listing that the cluster has once these files are sent, if they have a record.
    pub fn as_deployed(&self) -> Option<DeployedFiles> {
        let mut end = 0;
        let listed = |entry: &Entry| {
            let offset = end + entry.header_bytes();
            end += entry.layer_bytes();
            let kind = match &entry.what {
                EntryKind::Folder => ListedKind::Folder,
                EntryKind::File { bytes } => ListedKind::File { bytes: *bytes, digest: None },
                EntryKind::Link { target } => ListedKind::Link { target: target.clone() },
            };
            let Entry { mode, owner, modified, .. } = *entry;
            ListedEntry { name: entry.name.clone(), kind, mode, owner, modified, offset }
        };
        Some(DeployedFiles {
            image: self.digests.image,
            layer: self.digests.layer,
            layer_bytes: self.layer_bytes,
            record: self.record.clone()?,
            entries: match &self.base {
                Some(base) if self.is_reused() => base.entries.clone(),
                _ => self.entries.iter().map(listed).collect(),
            },
            is_part: false,
        })
    }

    /// Whether the layer is the deployed one, which cannot be written from this machine's files.
    pub fn is_reused(&self) -> bool {
        self.base.is_some() && self.entries.is_empty()
    }
}

impl Entry {
    /// Makes the entry for a deployed one. `stored` is where a file's content is.
    fn kept(listed: &ListedEntry, stored: Option<(Arc<File>, u64)>) -> Entry {
        let what = match &listed.kind {
            ListedKind::Folder => EntryKind::Folder,
            ListedKind::File { bytes, .. } => EntryKind::File { bytes: *bytes },
            ListedKind::Link { target } => EntryKind::Link { target: target.clone() },
        };
        let ListedEntry { mode, owner, modified, .. } = *listed;
        let (name, stamp) = (listed.name.clone(), stamp_of(listed));
        Entry { path: PathBuf::new(), stored, name, mode, owner, modified, stamp, what }
    }

    fn has_content(&self, listed: &ListedKind) -> io::Result<bool> {
        Ok(match (&self.what, listed) {
            (EntryKind::Folder, ListedKind::Folder) => true,
            (EntryKind::Link { target }, ListedKind::Link { target: other }) => target == other,
            (EntryKind::File { bytes }, ListedKind::File { bytes: other, digest }) => {
                bytes == other && *digest == Some(digest_of_content(File::open(&self.path)?)?)
            }
            _ => false,
        })
    }
}

/// Returns the digest of all that `from` yields.
///
/// # Errors
/// As read(2).
pub fn digest_of_content(mut from: impl Read) -> io::Result<Digest> {
    let mut content = Hashing { to: io::sink(), hash: Hash::new(&SHA256), bytes: 0 };
    io::copy(&mut from, &mut content)?;
    Ok(content.digest())
}
