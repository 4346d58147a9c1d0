//! Frees disk space in the cache of image builds, on the daemon's request. The cache has one folder
//! for each project, and one working folder for running builds.

use super::paths;
use crate::record::TaskFile;
use disco_model::{
    base::{cow_arc::CowArc, ids::ClusterId},
    projects::{
        builds::{CacheCleanup, CacheCleanupResult},
        project::ProjectName,
    },
    services::runner::VOLUMES,
};
use disco_os::{disk, user_namespace::with_all_files};
use std::{
    fs::{self, DirEntry},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Mutex,
    time::SystemTime,
};

/// The cache lies among the volumes, under a name that no project can have. The cluster has no
/// record of it.
pub(crate) const PROJECT: &str = "~builds";
pub(crate) const VOLUME: &str = "cache";

/// Returns the folder of the cache. `runner` is the runner's folder.
pub fn folder(runner: &Path, cluster: ClusterId) -> PathBuf {
    runner.join(VOLUMES).join(cluster.to_string()).join(PROJECT).join(VOLUME)
}

/// Takes one step of the cleanup that the daemon has ordered for the build cache at `cache`, and
/// leaves the files of the builds among the `running` tasks alone.
///
/// Returns `Progress` at once if an earlier call is still deleting. An error is logged, and counts
/// as `Done`.
pub(crate) fn serve(
    cache: &Path,
    order: &CacheCleanup,
    running: &[CowArc<TaskFile>],
) -> CacheCleanupResult {
    // The daemon repeats its request if a deletion takes long, so allow only one at a time.
    static DELETING: Mutex<()> = Mutex::new(());
    let Ok(_deleting) = DELETING.try_lock() else { return CacheCleanupResult::Progress };

    clean(cache, order, &building_projects(running)).unwrap_or_else(|error| {
        log::warn!("cannot clean the build cache in {}: {error}", cache.display());
        CacheCleanupResult::Done
    })
}

/// Returns the disk space of those parts of the build cache at `cache` that no build among the
/// `running` tasks uses. On a node without root, call this in a user namespace.
pub(crate) fn unused_bytes(cache: &Path, running: &[CowArc<TaskFile>]) -> u64 {
    let building = building_projects(running);
    let parts = fs::read_dir(cache).into_iter().flatten().flatten().filter_map(CacheFolder::of);
    parts.filter(|part| !part.is_used_by(&building)).map(|part| disk::bytes_in(&part.path)).sum()
}

fn building_projects(running: &[CowArc<TaskFile>]) -> Vec<ProjectName> {
    let builds = running.iter().filter(|task| task.order.spec.builds_on.is_some());
    builds.map(|task| ProjectName::from_full_name(&task.order.service)).collect()
}

/// The folder of one project, or the working folder of a build.
struct CacheFolder {
    path: PathBuf,
    /// `None` for the working folder, which an interrupted build leaves behind.
    project: Option<ProjectName>,
    used_at: SystemTime,
}

impl CacheFolder {
    fn of(entry: DirEntry) -> Option<CacheFolder> {
        let project = match entry.file_name().to_str()? {
            "work" => None,
            name => Some(ProjectName::parse(name.strip_prefix("project-")?)?),
        };
        let metadata = entry.metadata().ok().filter(fs::Metadata::is_dir)?;
        Some(CacheFolder { path: entry.path(), project, used_at: metadata.modified().ok()? })
    }

    /// Whether a build of one of the `building` projects uses the folder.
    fn is_used_by(&self, building: &[ProjectName]) -> bool {
        match &self.project {
            Some(project) => building.contains(project),
            None => !building.is_empty(),
        }
    }
}

/// Deletes at most one folder of the build cache. Obsolete folders go first: the working folder of
/// builds, and those of removed projects. If `order` lists the cache's disk as low on space, the
/// least recently used folder goes next.
///
/// `building` lists the projects that have a running build. Returns `Progress` after a deletion,
/// `InUse` if builds use every folder that could go, and `Done` if nothing needs to go.
fn clean(
    cache: &Path,
    order: &CacheCleanup,
    building: &[ProjectName],
) -> io::Result<CacheCleanupResult> {
    if !cache.exists() {
        return Ok(CacheCleanupResult::Done);
    }

    // A crash may have interrupted the last deletion.
    let trash = cache.with_file_name(".deleted");
    paths::remove(&trash)?;

    let is_disk_low = order.short_devices.contains(&fs::metadata(cache)?.dev());
    let is_obsolete =
        |part: &CacheFolder| part.project.as_ref().is_none_or(|it| order.is_removed(it));
    // On a node without root, the builds' files can be reached only in a user namespace.
    let mut parts: Vec<CacheFolder> = with_all_files(|| {
        Ok(fs::read_dir(cache)?.flatten().filter_map(CacheFolder::of).collect())
    })?;
    parts.retain(|part| is_disk_low || is_obsolete(part));
    if parts.is_empty() {
        return Ok(CacheCleanupResult::Done);
    }

    let unused = parts.iter().filter(|part| !part.is_used_by(building));
    let obsolete_first_then_oldest = |part: &&CacheFolder| (!is_obsolete(part), part.used_at);
    let Some(part) = unused.min_by_key(obsolete_first_then_oldest) else {
        return Ok(CacheCleanupResult::InUse);
    };

    // Rename the folder first, so that the next build cannot find it half deleted. If a full disk
    // refuses the rename, delete it in place.
    let is_moved = with_all_files(|| fs::rename(&part.path, &trash)).is_ok();
    paths::remove(if is_moved { &trash } else { &part.path })?;
    Ok(CacheCleanupResult::Progress)
}

#[cfg(test)]
mod tests {
    use super::*;
    use CacheCleanupResult::{Done, InUse, Progress};
    use std::time::Duration;

    #[test]
    fn removed_projects_lose_their_cache_and_others_only_for_space() -> io::Result<()> {
        let around = tempfile::tempdir()?;
        let cache = around.path().join(VOLUME);
        let names = ["project-shop", "project-", "project-blog", "project-gone", "work"];
        for (second, name) in (1..).zip(names) {
            fs::create_dir_all(cache.join(name).join("store"))?;
            let used_at = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            fs::File::open(cache.join(name))?.set_modified(used_at)?;
        }

        let projects = ["shop/web", "web", "blog/web"].map(ProjectName::from_full_name);
        let unknown = CacheCleanup { projects: None, short_devices: Vec::new() };
        let fingerprints = projects.iter().map(ProjectName::fingerprint).collect();
        let known = CacheCleanup { projects: Some(fingerprints), ..unknown.clone() };
        let device = fs::metadata(&cache)?.dev();
        let other_disk = CacheCleanup { short_devices: vec![device + 1], ..known.clone() };
        let short = CacheCleanup { short_devices: vec![device], ..known.clone() };
        let (shop_builds, idle) = (&projects[..1], &projects[..0]);

        let mut left = names.to_vec();
        for (order, building, result, deleted) in [
            (&unknown, shop_builds, InUse, ""),
            (&unknown, idle, Progress, "work"),
            (&unknown, idle, Done, ""),
            (&known, idle, Progress, "project-gone"),
            (&other_disk, idle, Done, ""),
            (&short, shop_builds, Progress, "project-"),
            (&short, shop_builds, Progress, "project-blog"),
            (&short, shop_builds, InUse, ""),
            (&short, idle, Progress, "project-shop"),
            (&short, idle, Done, ""),
        ] {
            assert_eq!(clean(&cache, order, building)?, result, "with {left:?}");
            left.retain(|name| *name != deleted);
            assert!(names.iter().all(|name| cache.join(name).exists() == left.contains(name)));
        }
        assert_eq!(fs::read_dir(around.path())?.count(), 1);
        Ok(())
    }
}
