//! Tracks which uploads this node's tasks use, to find those that need no longer be unpacked.
//!
//! Each edit of a mounted folder is a new upload, so the earlier ones add up quickly. The upload of
//! a stopped service, or of a job between its runs, is no earlier one, and stays unpacked.

use disco_model::{
    base::digest::Digest,
    services::{container::Image, task::TaskNumber},
};
use std::collections::{BTreeMap, BTreeSet};

/// Why a task needs uploads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UploadRole {
    /// They are fetched for its next start.
    Fetched,
    /// It was last started with them.
    Started,
    /// They are fetched for the version that will replace it.
    NextVersion,
}

#[derive(Default)]
pub(super) struct UploadUsage {
    by_task: BTreeMap<(TaskNumber, UploadRole), Vec<Digest>>,
    /// The uploads that may be unpacked, each with the name of its image. All uploads of one path
    /// have the same name.
    unpacked: BTreeSet<(String, Digest)>,
}

impl UploadUsage {
    /// Replaces the uploads that a task needs in this `role`.
    pub(super) fn set(&mut self, task: TaskNumber, role: UploadRole, uploads: &[Image]) {
        let named = uploads.iter().filter_map(|it| Some((it.name.clone(), it.digest?)));
        self.unpacked.extend(named);
        let digests = Vec::from_iter(uploads.iter().filter_map(|upload| upload.digest));
        if digests.is_empty() {
            self.by_task.remove(&(task, role));
        } else {
            self.by_task.insert((task, role), digests);
        }
    }

    pub(super) fn forget(&mut self, task: TaskNumber) {
        self.by_task.retain(|(other, _), _| *other != task);
    }

    pub(super) fn in_use(&self) -> impl Iterator<Item = Digest> {
        self.by_task.values().flatten().copied()
    }

    /// Returns and forgets the uploads that no task uses, while a task uses another upload of the
    /// same path.
    pub(super) fn take_earlier(&mut self) -> Vec<Digest> {
        let in_use = BTreeSet::from_iter(self.in_use());
        let current = self.unpacked.iter().filter(|(_, digest)| in_use.contains(digest));
        let paths_in_use = BTreeSet::from_iter(current.map(|(name, _)| name.clone()));
        let is_earlier = |(name, digest): &(String, Digest)| {
            paths_in_use.contains(name) && !in_use.contains(digest)
        };
        self.unpacked.extract_if(.., is_earlier).map(|(_, digest)| digest).collect()
    }

    /// Forgets the uploads that are not among the `needed` images.
    pub(super) fn keep_only(&mut self, needed: &[Digest]) {
        self.unpacked.retain(|(_, digest)| needed.contains(digest));
    }
}

#[cfg(test)]
mod tests {
    use super::{UploadRole::*, *};

    #[test]
    fn an_upload_is_an_earlier_one_once_all_tasks_have_left_it_for_another_of_its_path() {
        let digest = |byte| Digest::new([byte; 32]);
        let site = |byte| [Image { name: "./site".into(), digest: Some(digest(byte)) }];
        let [web, worker, new_web] = [1, 2, 3].map(TaskNumber);
        let mut usage = UploadUsage::default();
        usage.set(web, Started, &site(1));
        usage.set(worker, Started, &site(1));
        usage.set(web, NextVersion, &site(2));
        usage.forget(worker);
        assert_eq!(usage.take_earlier(), [], "web still runs with the first upload");

        usage.forget(web);
        assert_eq!(usage.take_earlier(), [], "the next task may need either");
        usage.set(new_web, Fetched, &site(2));
        usage.set(new_web, Started, &site(2));
        assert_eq!([usage.take_earlier(), usage.take_earlier()], [vec![digest(1)], vec![]]);

        // A restart in place brings new files.
        usage.set(new_web, Fetched, &site(3));
        assert_eq!(usage.take_earlier(), []);
        usage.set(new_web, Started, &site(3));
        assert_eq!(usage.take_earlier(), [digest(2)]);
    }
}
