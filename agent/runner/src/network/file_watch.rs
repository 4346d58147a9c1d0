//! Waits for changes of files that other programs manage, like /etc/resolv.conf: inotify(7).
//!
//! Such a file may be edited in place or replaced. It may also be a symbolic link into a folder
//! below /run that does not exist yet.

use async_io::{Async, Timer};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs,
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::ffi::OsStrExt},
    path::{Path, PathBuf},
    time::Duration,
};

/// How often to assume a change if the files cannot be watched, because the user's inotify
/// instances or watches are used up.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// How many symbolic links in a row are followed.
const LINKS_MAX: usize = 8;

pub(super) struct FileWatch {
    events: Option<Async<OwnedFd>>,
    /// The entries that matter in the watched folders.
    names: BTreeSet<OsString>,
    /// Whether `events` reports every change.
    is_complete: bool,
}

impl FileWatch {
    pub(super) fn new() -> FileWatch {
        let events = inotify::init(CreateFlags::CLOEXEC).ok().and_then(|it| Async::new(it).ok());
        FileWatch { events, names: BTreeSet::new(), is_complete: false }
    }

    /// Watches the files at these absolute `paths`, and the links that lead to them. Call this again
    /// after each change, because a path may then lead to another file.
    pub(super) fn watch(&mut self, paths: &[&Path]) {
        let Some(events) = &self.events else { return };
        self.is_complete = true;
        for path in paths.iter().flat_map(|path| with_link_targets(path)) {
            // Watch the folder in which the file, or its first missing parent, would appear.
            let mut entries = path.ancestors().zip(path.ancestors().skip(1));
            if let Some((entry, folder)) = entries.find(|(_, folder)| folder.is_dir()) {
                let flags = WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::DELETE;
                self.is_complete &= inotify::add_watch(events, folder, flags).is_ok();
                self.names.extend(entry.file_name().map(OsStr::to_owned));
            }
            if path.is_file() {
                self.is_complete &= inotify::add_watch(events, &path, WatchFlags::MODIFY).is_ok();
            }
        }
    }

    /// Waits until one of the files may have changed.
    pub(super) async fn until_changed(&self) {
        if self.is_complete
            && let Some(events) = &self.events
        {
            while events.readable().await.is_ok() {
                if self.take_events(events) {
                    return;
                }
            }
        }
        Timer::after(POLL_INTERVAL).await;
    }

    /// Reads all waiting `events`, and returns whether one of them concerns the files.
    fn take_events(&self, events: &Async<OwnedFd>) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 512];
        let mut reader = inotify::Reader::new(events, &mut buffer);
        let mut has_changed = false;
        while let Ok(event) = reader.next() {
            // An event without a name is about a watched file itself, or reports lost events.
            let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            has_changed |= name.is_none_or(|name| self.names.contains(name));
        }
        has_changed
    }
}

/// Returns `path`, and each path to which it leads through symbolic links.
fn with_link_targets(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let target = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    std::iter::successors(Some(path.to_owned()), target).take(LINKS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn each_way_to_change_a_linked_file_is_noticed_but_no_change_of_its_neighbours() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let at = |path: &str| root.path().join(path);
        let write = |path: &str| fs::write(at(path), "text");
        fs::create_dir(at("etc")).expect("the disk works");
        symlink("../run/manager/servers", at("etc/resolv.conf")).expect("the disk works");

        let mut watch = FileWatch::new();
        let mut is_noticed = |change: &dyn Fn() -> std::io::Result<()>| {
            watch.watch(&[&at("etc/resolv.conf")]);
            change().expect("the disk works");
            watch.take_events(watch.events.as_ref().expect("inotify works"))
        };
        assert!(is_noticed(&|| fs::create_dir_all(at("run/manager"))));
        assert!(is_noticed(&|| write("run/manager/servers")), "created");
        assert!(is_noticed(&|| write("run/manager/servers")), "edited");
        assert!(!is_noticed(&|| write("run/manager/new").and(write("etc/new"))));
        assert!(is_noticed(&|| fs::rename(at("run/manager/new"), at("run/manager/servers"))));
        assert!(is_noticed(&|| fs::rename(at("etc/new"), at("etc/resolv.conf"))));
        assert!(is_noticed(&|| write("etc/resolv.conf")), "edited after the link is gone");
    }
}
