//! Finds the files to which a service would lose access if it ran as another Unix user.

use disco_os::helpers;
use futures_lite::FutureExt;
use rustix::fs::{Access, access};
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

const SEARCH: u32 = 0o001;
const WRITE: u32 = 0o002;
const READ: u32 = 0o004;

/// Finds the files in `paths` that this process can read or write but an unrelated Unix user
/// cannot. Returns a human-readable message that lists them. The message is empty if there are no
/// such files, if the disk does not answer in time, or if another call of this function is still
/// running. Access control lists are not considered.
pub(crate) async fn lost(paths: Vec<String>) -> String {
    // Run only one check at a time. If the disk hangs, further checks would block all helper
    // threads, which other work needs.
    static IS_CHECKING: AtomicBool = AtomicBool::new(false);
    if IS_CHECKING.swap(true, Ordering::Relaxed) {
        return String::new();
    }
    let check = helpers::unblock(move || {
        let lost = lost_to_others(&paths);
        IS_CHECKING.store(false, Ordering::Relaxed);
        lost
    });
    let timeout = async {
        async_io::Timer::after(CHECK_TIMEOUT).await;
        String::new()
    };
    check.or(timeout).await
}

/// Describes the paths that this process can access but an unrelated Unix user cannot, as in "read
/// a, b, or write to c". Returns an empty string if there are none.
fn lost_to_others(paths: &[String]) -> String {
    // `right` and `permission` are the same access in two notations: a flag for access(2), which
    // tests this process, and a file mode bit. `is_open` tests whether all users have that access.
    let lost = |right, permission| {
        let is_lost = |path: &&String| {
            access(path.as_str(), right).is_ok() && !is_open(Path::new(path), permission)
        };
        paths.iter().filter(is_lost).cloned().collect::<Vec<_>>()
    };
    let read = lost(Access::READ_OK, READ);
    let mut write = lost(Access::WRITE_OK, WRITE);
    write.retain(|path| !read.contains(path));
    let part = |verb: &str, paths: &[String]| {
        if paths.is_empty() { None } else { Some(format!("{verb} {}", paths.join(", "))) }
    };
    [part("read", &read), part("write to", &write)]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(", or ")
}

/// Whether all users have this permission for the file and can enter all of its parent folders.
#[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
fn is_open(path: &Path, permission: u32) -> bool {
    let Ok(path) = fs::canonicalize(path) else { return false };
    let has = |path: &Path, permission| {
        fs::metadata(path).is_ok_and(|about| about.permissions().mode() & permission != 0)
    };
    has(&path, permission) && path.ancestors().skip(1).all(|folder| has(folder, SEARCH))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;

    #[test]
    fn permissions_that_other_users_lack_are_named() {
        // Do not use `TMPDIR`, because other users may have no access to its parent folders.
        let folder = tempfile::tempdir_in("/tmp").expect("a temporary folder");
        let place = |name: &str, mode| {
            let path = folder.path().join(name);
            fs::write(&path, "text")
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(mode)))
                .expect("the disk works");
            path.to_string_lossy().into_owned()
        };
        let [open, private, shown] = [("open", 0o666), ("private", 0o600), ("shown", 0o644)]
            .map(|(name, mode)| place(name, mode));
        let all = [open.clone(), private.clone(), shown.clone(), "/no/such/file".into()];
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755))
            .expect("this test made it");
        assert_eq!(lost_to_others(&all), format!("read {private}, or write to {shown}"));
        assert_eq!(lost_to_others(std::slice::from_ref(&open)), "");
        fs::set_permissions(folder.path(), Permissions::from_mode(0o700))
            .expect("this test made it");
        assert_eq!(
            lost_to_others(std::slice::from_ref(&open)),
            format!("read {open}"),
            "a private folder should hide its files"
        );
    }
}
