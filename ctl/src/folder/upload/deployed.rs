//! The listing of an upload that the cluster stores. It is cached, so that a folder which has made
//! the last upload need not ask for it.

use super::UploadCache;
use crate::folder::tar::padding;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use disco_model::{
    base::{codec, digest::Digest},
    projects::uploads::{
        ListedEntry, ListedKind, ListingHead, NamedEntry, RECORD_KEY, UploadRecord, parents,
        path_order,
    },
    services::container::CONTENT,
};

#[derive(Clone, Debug)]
pub struct DeployedFiles {
    pub image: Digest,
    pub(super) layer: Digest,
    pub(super) layer_bytes: u64,
    pub(super) record: UploadRecord,
    /// Sorted by `path_order`, and never empty.
    pub(super) entries: Vec<ListedEntry>,
    /// Whether the entries are only a part of the layer, under other names.
    pub(super) is_part: bool,
}

impl DeployedFiles {
    /// Parses a node's `reply` to the request for the listing of `image`. For an upload without a
    /// record, `assume` makes one from the name of the caller's certificate.
    pub fn parse(
        image: Digest,
        mut reply: &[u8],
        assume: impl FnOnce(Option<String>) -> UploadRecord,
    ) -> Option<DeployedFiles> {
        let mut frames = Vec::new();
        while !reply.is_empty() {
            let (length, rest) = reply.split_first_chunk()?;
            let (frame, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            frames.push(frame);
            reply = rest;
        }
        let (head, listed) = frames.split_first()?;
        let ListingHead { config, layer, layer_bytes, reader } = codec::decode(head).ok()?;
        let decode = |frame: &&[u8]| codec::decode::<ListedEntry>(frame).ok();
        let mut entries = listed.iter().map(decode).collect::<Option<Vec<_>>>()?;
        entries.sort_by(|left, right| path_order(&left.name, &right.name));

        let config: serde_json::Value = serde_json::from_slice(&config).ok()?;
        let record = match config[RECORD_KEY].as_str() {
            Some(text) => codec::decode(&STANDARD.decode(text).ok()?).ok()?,
            None => assume(reader),
        };
        let files = DeployedFiles { image, layer, layer_bytes, record, entries, is_part: false };
        files.is_tree().then_some(files)
    }

    /// Whether the entries are `CONTENT` and what it holds, as in every layer that `disco` makes.
    fn is_tree(&self) -> bool {
        let top = CONTENT.as_bytes();
        self.entries.split_first().is_some_and(|(first, rest)| {
            first.name == top && rest.iter().all(|entry| parents(&entry.name).last() == Some(top))
        })
    }

    /// Reads the listing of `image` from the cache's `slot`.
    pub fn cached(cache: &UploadCache, slot: &str, image: Digest) -> Option<DeployedFiles> {
        let (stored_image, layer, layer_bytes, record, entries) =
            codec::decode::<(Digest, _, _, _, _)>(&cache.load(slot)?).ok()?;
        let files = DeployedFiles { image, layer, layer_bytes, record, entries, is_part: false };
        (stored_image == image && files.is_tree()).then_some(files)
    }

    pub fn save(&self, cache: &UploadCache, slot: &str) {
        let DeployedFiles { image, layer, layer_bytes, record, entries, .. } = self;
        cache.save(slot, &codec::encode(&(image, layer, layer_bytes, record, entries)));
    }

    /// Returns the file or folder at the relative path `below`, as if it had been uploaded alone.
    pub fn part(self, below: &str) -> Option<DeployedFiles> {
        if below.is_empty() {
            return Some(self);
        }
        let top = format!("{CONTENT}/{below}").into_bytes();
        let start = self.entries.iter().position(|entry| entry.name == top)?;
        let renamed = |entry: &ListedEntry| {
            let rest = entry.name.strip_prefix(&top[..])?;
            let name = [CONTENT.as_bytes(), rest].concat();
            matches!(rest, [] | [b'/', ..]).then(|| ListedEntry { name, ..entry.clone() })
        };
        let entries = Vec::from_iter(self.entries[start..].iter().map_while(renamed));
        // A mounted link would be followed, so it does not stand for what was deployed.
        if matches!(entries[0].kind, ListedKind::Link { .. }) {
            return None;
        }
        let record = self.record.part(start, entries.len());
        Some(DeployedFiles { record, entries, is_part: true, ..self })
    }

    pub fn is_folder(&self) -> bool {
        self.entries[0].kind == ListedKind::Folder
    }

    /// Whether each file has its digest. The listing of this folder's own upload lacks them.
    pub fn has_digests(&self) -> bool {
        !self.entries.iter().any(|it| matches!(it.kind, ListedKind::File { digest: None, .. }))
    }

    pub(super) fn named(&self) -> Vec<NamedEntry<'_>> {
        let entries = self.entries.iter();
        entries
            .map(|it| NamedEntry { name: &it.name, is_folder: it.kind == ListedKind::Folder })
            .collect()
    }

    /// Counts the files and links.
    pub fn file_count(&self) -> usize {
        self.entries.iter().filter(|entry| entry.kind != ListedKind::Folder).count()
    }

    /// Returns the relative paths of the files and links among the entries with these `indices`.
    pub fn file_names(&self, indices: &[usize]) -> Vec<String> {
        let files = indices.iter().filter(|it| self.entries[**it].kind != ListedKind::Folder);
        files.map(|index| self.name(*index)).collect()
    }

    /// Returns the relative path of an entry. That of the top is `.`.
    pub fn name(&self, index: usize) -> String {
        let name = self.entries[index].name.get(CONTENT.len() + 1..).unwrap_or(b".");
        String::from_utf8_lossy(name).into_owned()
    }

    /// Returns the offset, the length and the digest of each file among these entries.
    pub fn contents(&self, indices: &[usize]) -> Vec<(u64, u64, Option<Digest>)> {
        let content = |entry: &ListedEntry| match entry.kind {
            ListedKind::File { bytes, digest } => Some((entry.offset, bytes, digest)),
            _ => None,
        };
        indices.iter().filter_map(|index| content(&self.entries[*index])).collect()
    }

    /// Returns the stamp and the length of each entry, in the order of the layer.
    pub(super) fn layout(&self) -> Vec<(u64, u64)> {
        let mut entries = Vec::from_iter(&self.entries);
        entries.sort_by_key(|entry| entry.offset);
        let mut start = 0;
        let place = |entry: &ListedEntry| {
            let bytes = if let ListedKind::File { bytes, .. } = entry.kind { bytes } else { 0 };
            let end = entry.offset + bytes + padding(bytes).len() as u64;
            (stamp_of(entry), end.saturating_sub(std::mem::replace(&mut start, end)))
        };
        entries.into_iter().map(place).collect()
    }
}

/// Returns a hash of all that the layer has of this entry.
pub(super) fn stamp_of(entry: &ListedEntry) -> u64 {
    codec::fingerprint_of(&ListedEntry { offset: 0, ..entry.clone() })
}
