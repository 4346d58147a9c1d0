//! Sends only the entries of an upload that have changed since this folder's last upload.
//!
//! The manager builds the whole layer from the earlier one and a patch. So it stores the same image
//! as after a full upload, which does not depend on any other. It also checks the layer's digest,
//! and refuses the patch if the record of the last upload is wrong or the earlier layer is gone.

use super::PackedFiles;
use crate::folder::tar::END;
use disco_model::base::{codec, digest::Digest};
use disco_os::archive::patch::{self, Step};
use std::{
    collections::HashMap,
    io::{self, Write},
    ops::Range,
};

/// The record of an upload: its layer, and the stamp and length of each entry in that layer.
type Sent = (Digest, Vec<(u64, u64)>);

/// How a layer differs from the layer `base`.
pub struct Changes {
    base: Digest,
    steps: Vec<Step>,
    /// The indices of the entries that each step adds. The last step also adds the archive's end.
    added: Vec<Range<usize>>,
}

impl PackedFiles {
    /// Compares the files with their last upload as the image `name`, or else with the deployed
    /// upload whose files they keep. Returns `None` if neither is known, or has any of these
    /// entries.
    pub fn changes(&self, name: &str) -> Option<Changes> {
        let (base, sent) = match (&self.base, self.last_sent(name)) {
            (Some(base), _) if self.is_reused() => {
                let added = END.len() as u64;
                let steps =
                    vec![Step { offset: 0, kept: base.layer_bytes.checked_sub(added)?, added }];
                return Some(Changes { base: base.layer, steps, added: vec![Range::default()] });
            }
            (Some(base), Some(sent)) if sent.0 == base.layer => sent,
            (Some(base), _) => (base.layer, base.layout()),
            (None, sent) => sent?,
        };
        let mut places = HashMap::new();
        let mut end = 0_u64;
        for (stamp, bytes) in sent {
            places.insert(stamp, (end, bytes));
            end = end.checked_add(bytes)?;
        }

        let (mut steps, mut added) = (Vec::new(), Vec::new());
        let (mut step, mut entries) = (Step::default(), 0..0);
        for (index, entry) in self.entries.iter().enumerate() {
            match places.get(&entry.stamp) {
                None => {
                    step.added += entry.layer_bytes();
                    entries.end = index + 1;
                }
                Some(&(offset, bytes)) => {
                    // Begin a new step, unless the entry follows the previous one in both layers.
                    if step.added > 0 || step.offset + step.kept != offset {
                        steps.push(step);
                        added.push(entries);
                        step = Step { offset, ..Step::default() };
                    }
                    step.kept += bytes;
                    entries = index + 1..index + 1;
                }
            }
        }
        step.added += END.len() as u64;
        steps.push(step);
        added.push(entries);
        steps.iter().any(|step| step.kept > 0).then_some(Changes { base, steps, added })
    }

    /// Writes the image as an archive that has a patch in place of the layer.
    ///
    /// # Errors
    /// As write(2), or a file has shrunk since it was packed.
    pub fn write_changes(&self, changes: &Changes, to: impl Write) -> io::Result<()> {
        let Changes { base, steps, added } = changes;
        let name = format!("{}{base}", patch::NAME_PREFIX);
        self.write_image(to, &name, patch::length_of(steps), |to| {
            patch::write(to, steps, |index, to| {
                self.entries[added[index].clone()].iter().try_for_each(|entry| entry.write(to))
            })?;
            to.write_all(&END)
        })
    }

    /// Records that the cluster has these files as the image `name`.
    pub fn note_sent(&self, name: &str) {
        let is_noted = self.last_sent(name).is_some_and(|(layer, sent)| {
            let stamps = self.entries.iter().map(|entry| entry.stamp);
            layer == self.digests.layer && stamps.eq(sent.iter().map(|(stamp, _)| *stamp))
        });
        if !is_noted && !self.is_reused() {
            let entries = self.entries.iter().map(|entry| (entry.stamp, entry.layer_bytes()));
            let sent: Sent = (self.digests.layer, entries.collect());
            self.cache.save_sent(name, &codec::encode(&sent));
        }
    }

    fn last_sent(&self, name: &str) -> Option<Sent> {
        codec::decode(&self.cache.sent(name)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::UploadCache, *};
    use crate::folder::sources::Listings;
    use disco_os::archive::tar::Tar;
    use std::{io::Read as _, process::Command};

    /// The content of the first file in the archive.
    fn first_file(write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> Vec<u8> {
        let (mut archive, mut content) = (Vec::new(), Vec::new());
        write(&mut archive).unwrap();
        let mut tar = Tar::strict(&archive[..]);
        tar.next_entry().unwrap();
        tar.read_to_end(&mut content).unwrap();
        content
    }

    #[test]
    fn a_small_patch_turns_the_last_layer_into_the_new_one() {
        let top = tempfile::tempdir().unwrap();
        let pack_after = |script: &str| {
            let mut command = Command::new("sh");
            assert!(
                command.args(["-ec", script]).current_dir(top.path()).status().unwrap().success()
            );
            let cache = UploadCache::of(&Listings::stored_in(top.path()), top.path(), "./s");
            PackedFiles::with_copies(top.path(), "./s", &[], cache).unwrap().unwrap()
        };
        let mut last = pack_after("mkdir -p s/d; for n in a d/b d/c e z; do seq 9000 >s/$n; done");
        assert!(last.changes("image").is_none());
        let mut layer = first_file(|to| last.write(to));

        let long = format!("echo 1 >s/d/{0}; ln -s {0} s/d/link", "n".repeat(120));
        for edit in [":", "echo 1 >s/e", "rm s/a", &long, "rm s/z; mkdir s/z", "rm s/d/b"] {
            last.note_sent("image");
            last = pack_after(edit);
            let changes = last.changes("image").unwrap();
            let patch = first_file(|to| last.write_changes(&changes, to));
            assert!(patch.len() < 8_000, "{edit}: {}", patch.len());

            let mut base = tempfile::tempfile().unwrap();
            base.write_all(&layer).unwrap();
            layer.clear();
            patch::apply(base, &patch[..]).unwrap().read_to_end(&mut layer).unwrap();
            assert!(layer == first_file(|to| last.write(to)), "{edit}");
        }
    }
}
