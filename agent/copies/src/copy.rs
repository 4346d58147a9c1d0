//! Makes a backup of folders that services are using. It walks the folders in several *passes*.
//! The first passes upload most of the data while the services run. For the last pass the services
//! are paused, and the remaining changes are saved on this machine ("held") for a later upload.
//!
//! Each pass writes a *draft*: a temporary list of the files that it has found. The struct `Copy`
//! (not the trait) is the state of one running backup.

use crate::{
    CopyOptions, CopySummary, Error, RepositorySecret, RepositoryStorage,
    chunks::Chunker,
    draft::{Draft, DraftWriter},
    finish::{FileCounts, SnapshotFinisher},
    format::{SnapshotFile, Time},
    packs::Packs,
    parent,
    pause::{HeldChanges, Pause, PauseControl},
    repository::Repository,
    spool::Spool,
    walk::{SourceFolder, Walk},
};
use rustix::{
    fd::AsFd,
    fs::{Mode, OFlags, open, syncfs},
    time::{ClockId, clock_gettime},
};
use std::{
    io,
    path::Path,
    time::{Duration, Instant},
};

/// The maximum number of passes that read the folders while the services run. The duration of the
/// last such pass predicts the length of the pause.
const PASSES_MAX: u32 = 3;
/// Before files are cloned, dirty pages are flushed until that is this quick, but at most
/// `FLUSHES_MAX` times.
const QUICK_FLUSH: Duration = Duration::from_millis(50);
const FLUSHES_MAX: u32 = 5;

/// Backs up folders into one new snapshot. Each item of `folders` has a name and a path.
/// [`restore`](crate::restore) later selects a folder by that name.
///
/// Backs up most of the data while the services run. Then calls `pause(true)`, clones or locally
/// copies whatever has changed in the meantime, and calls `pause(false)`, even after an error.
/// Between these two calls, the function never waits for `storage`. The parent process must resume
/// the services itself if this process is killed, or if the pause lasts longer than allowed.
///
/// # Errors
/// No snapshot is left after an error. If the services could not be resumed in time, that is the
/// error that is returned.
pub fn copy(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    folders: &[(&str, &Path)],
    options: &CopyOptions,
    pause: &mut dyn FnMut(bool) -> io::Result<()>,
) -> Result<CopySummary, Error> {
    let mut sources =
        folders.iter().map(|(name, path)| top(name, path)).collect::<Result<Vec<_>, _>>()?;
    sources.sort_unstable_by_key(|top| top.name);
    let paths: Vec<String> = sources.iter().map(|top| format!("/{}", top.name)).collect();

    let mut repository = Repository::open(storage, secret)?;
    repository.load_index(false)?;
    // Data that the index lists is not stored again, so make sure that its packs still exist.
    repository.check_packs()?;

    // Start from the previous backup, so that unchanged files need not be read. Its file list
    // becomes the first draft, which each pass over the folders compares with and replaces.
    let parent = parent::find(&mut repository, options.parent.as_deref(), &paths)?;
    let origins = sources.iter().map(parent::origin).collect::<Result<Vec<_>, _>>()?;
    let spool = Spool::new(options);
    let mut draft = DraftWriter::new(spool)?;
    let mut changed_since = Time::default();
    if let Some((_, parent)) = &parent {
        parent::import(&mut repository, &parent.tree, 0, &mut draft)?;
        repository.release_buffers();
        // Inodes and timestamps of other folders, or from another clock, say nothing about these
        // files.
        if parent.origins == origins && parent.time <= now() {
            changed_since = parent.time;
        }
    }

    // Read the folders while the services run, then once more while they are paused.
    let mut packs = Packs::new(spool, secret.key())?;
    packs.index_early();
    let chunker = Chunker::new(secret.chunk_seed());
    let held = HeldChanges::new(spool, sources.iter().map(|top| top.folder.as_fd()))?;
    let mut copy = Copy {
        repository,
        packs,
        chunker,
        held,
        options,
        tops: sources,
        draft: draft.finish()?,
        since: changed_since,
    };
    copy.read_running()?;
    let paused =
        if options.pause_max.is_zero() { Duration::ZERO } else { copy.read_paused(pause)? };

    // Store the data that was cloned or copied aside during the pause, and build restic's trees
    // from the last draft.
    let Copy { mut repository, mut packs, chunker, held, draft, since: changed_since, .. } = copy;
    let is_cloned = held.is_cloned;
    packs.upload(repository.storage)?;
    let mut finisher = SnapshotFinisher {
        repository: &mut repository,
        packs: &mut packs,
        chunker,
        held,
        draft,
        zeros: None,
        counts: FileCounts::default(),
    };
    let tree = finisher.tree(0, Path::new(""))?;
    let FileCounts { files, bytes, skipped_devices } = finisher.counts;
    drop(finisher);
    packs.flush(&mut repository)?;

    // Write the snapshot last, when all the data that it refers to is stored.
    let hostname = options.host.clone();
    let tags = options.tags.clone();
    let snapshot = SnapshotFile {
        time: changed_since,
        parent: parent.map(|(id, _)| id),
        tree,
        paths,
        hostname,
        tags,
        origins,
        has_container_ids: true,
    };
    let snapshot = packs.write(repository.storage, "snapshots", &snapshot)?.to_string();
    Ok(CopySummary {
        snapshot,
        files,
        bytes,
        new_bytes: packs.new_bytes,
        skipped_devices,
        paused,
        is_cloned,
    })
}

/// Validates the name of a folder to back up, and opens the folder.
fn top<'a>(name: &'a str, path: &'a Path) -> Result<SourceFolder<'a>, Error> {
    let failed = |source| Error::File { action: "copy", path: path.to_owned(), source };
    if name.is_empty()
        || name.starts_with('.')
        || name.contains(|letter: char| matches!(letter, '/' | '\\' | '"') || letter.is_control())
    {
        return Err(failed(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("`{name}` is not a valid name for a folder in a backup"),
        )));
    }

    let folder = open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .map_err(|error| failed(error.into()))?;
    Ok(SourceFolder { name, path, folder })
}

/// A backup in progress.
struct Copy<'a> {
    repository: Repository<'a>,
    packs: Packs<'a>,
    held: HeldChanges<'a>,
    chunker: Chunker,
    options: &'a CopyOptions,
    tops: Vec<SourceFolder<'a>>,
    /// The files that the last pass has found. Before the first pass, the files of the previous
    /// backup.
    draft: Draft<'a>,
    /// When the last pass began.
    since: Time,
}

impl<'a> Copy<'a> {
    /// Backs up the folders while the services run, in repeated passes that each store what has
    /// changed since the one before. Stops once a pass is quick enough that the next one should fit
    /// into the pause of the services, or after `PASSES_MAX` passes. If no pause is allowed, makes
    /// one pass.
    fn read_running(&mut self) -> Result<(), Error> {
        for pass in 1..=PASSES_MAX {
            let pass_began_at = now();
            let started = Instant::now();
            // Flush all memory-mapped pages to the disk, so that later writes are noticed. A write
            // to a mapped page updates the file's timestamps only if the page was clean.
            self.flush()?;
            self.draft = self.pass(pass == 1, None)?.finish()?;
            self.since = pass_began_at;
            if self.options.pause_max.is_zero() || started.elapsed() < self.options.pause_max / 2 {
                break;
            }
        }
        Ok(())
    }

    /// Makes the last, consistent pass over the folders: pauses the services with `set_paused`,
    /// clones or locally copies what has changed since the previous pass, and resumes them, also
    /// after an error. Returns the length of the pause. Does not use the network.
    fn read_paused(&mut self, set_paused: PauseControl<'a>) -> Result<Duration, Error> {
        // A clone waits until the file's dirty pages are on the disk, so write most of them while
        // the services still run.
        for _ in 0..FLUSHES_MAX {
            if !self.held.is_cloned || self.flush()? < QUICK_FLUSH {
                break;
            }
        }

        let mut pause = Pause::begin(set_paused, self.options.pause_max)?;
        let draft = self.pass(false, Some(&mut pause));
        let paused = pause.end()?;
        self.draft = draft?.finish()?;
        Ok(paused)
    }

    /// Flushes the file systems of all folders to disk. Returns how long that took.
    fn flush(&self) -> Result<Duration, Error> {
        let started = Instant::now();
        self.tops.iter().try_for_each(|top| {
            syncfs(&top.folder).map_err(|error| top.failed(b"", error.into()))
        })?;
        Ok(started.elapsed())
    }

    /// Walks all folders once, and returns the new draft (list of files). A file is read only if it
    /// differs from the old draft.
    ///
    /// In the first pass (`is_first`), the old draft describes the previous backup. In later
    /// passes, it comes from the pass before. `pause` is `None` while the services are running.
    fn pass(
        &mut self,
        is_first: bool,
        mut pause: Option<&mut Pause<'a>>,
    ) -> Result<DraftWriter<'a>, Error> {
        // `chunker` cuts files into chunks, and `packs` uploads them. During the pause, changes go
        // to the local store `held` instead.
        let Copy { repository, packs, chunker, held, options, tops, draft: old, since } = self;
        // The new draft is written to temporary storage (a `Spool`).
        let mut new = DraftWriter::new(Spool::new(options))?;

        // `tops` are the top-level folders to back up. `since` is when the previous pass began: a
        // file that was modified after that is read again.
        for top in tops {
            let skip = &options.skip;
            let since = *since;
            let pause = pause.as_deref_mut();
            Walk {
                repository,
                packs,
                chunker,
                held,
                skip,
                only: options.only.as_deref(),
                old,
                new: &mut new,
                since,
                // The first pass cuts a changed file into chunks from its start. Later passes keep
                // the file's unchanged chunks.
                is_first_pass: is_first,
                pause,
                top,
                path: Vec::new(),
            }
            .run()?;
        }
        Ok(new)
    }
}

/// Reads the clock that the kernel uses for file times. It can be a few milliseconds behind the
/// normal clock.
pub(crate) fn now() -> Time {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    Time::new(now.tv_sec, now.tv_nsec)
}
