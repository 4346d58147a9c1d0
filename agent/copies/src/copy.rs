//! Makes a copy. Most of the data is read while the services run, and the rest while they are paused.

use crate::{
    Copied, Error, Options, Place, Secret,
    chunks::Chunker,
    draft::{Before, Draft},
    format::{Id, SnapshotFile, Time},
    packs::Packs,
    repository::Repository,
    walk::{Counts, Top, Walk},
};
use rustix::{
    fs::{Mode, OFlags, open, syncfs},
    time::{ClockId, clock_gettime},
};
use std::{
    fs::File,
    io,
    path::Path,
    time::{Duration, Instant},
};

/// The maximum number of passes that read the folders while the services run. The duration of the last such pass predicts the length of the
/// pause.
const PASSES_MAX: u32 = 3;

/// Copies folders into one new snapshot. Each item of `folders` has a name and a path. [`restore`](crate::restore) later selects a folder
/// by that name.
///
/// Copies most of the data while the services run. Then calls `pause(true)`, rereads whatever has changed in the meantime, and calls
/// `pause(false)`, even after an error. Between these two calls, the function never waits for `place`. If this process is killed while the
/// services are paused, the parent process must resume the services.
///
/// # Errors
/// No snapshot is left after an error. If the services could not be resumed, the function returns that error rather than any other.
pub fn copy(
    place: &mut dyn Place,
    secret: &Secret,
    folders: &[(&str, &Path)],
    options: &Options,
    pause: &mut dyn FnMut(bool) -> io::Result<()>,
) -> Result<Copied, Error> {
    let mut tops = folders.iter().map(|(name, path)| top(name, path)).collect::<Result<Vec<_>, _>>()?;
    tops.sort_unstable_by_key(|top| top.name);
    let paths: Vec<String> = tops.iter().map(|top| format!("/{}", top.name)).collect();

    let mut repository = Repository::open(place, secret)?;
    repository.load_index(false)?;
    // The copy stores nothing again that the index lists.
    repository.check_packs()?;
    let parent = repository.snapshots()?.into_iter().rfind(|(_, snapshot)| snapshot.paths == paths);
    let packs = Packs::new(options.spool.clone(), options.spool_bytes_max, secret.key())?;
    let mut copy = Copy {
        repository,
        packs,
        chunker: Chunker::new(secret.chunk_seed()),
        options,
        tops,
        before: parent.as_ref().map_or(Before::Nothing, |(_, snapshot)| Before::Tree(snapshot.tree)),
        draft: None,
        since: parent.as_ref().map_or(Time::default(), |(_, snapshot)| snapshot.time),
    };
    let running = copy.read_running()?;
    let ((tree, counts), paused) = if options.pause_max.is_zero() { (running, Duration::ZERO) } else { copy.read_paused(pause)? };

    copy.packs.flush(copy.repository.place)?;
    let snapshot = SnapshotFile {
        time: copy.since,
        parent: parent.map(|(id, _)| id),
        tree,
        paths,
        hostname: options.host.clone(),
        tags: options.tags.clone(),
    };
    let id = copy.packs.write(copy.repository.place, "snapshots", &snapshot)?;
    let Counts { files, bytes, skipped } = counts;
    Ok(Copied { snapshot: id.to_string(), files, bytes, new_bytes: copy.packs.new_bytes, skipped, paused })
}

fn top<'a>(name: &'a str, path: &'a Path) -> Result<Top<'a>, Error> {
    let failed = |source| Error::File { action: "copy", path: path.to_owned(), source };
    if name.is_empty() || name.starts_with('.') || name.contains(|letter: char| matches!(letter, '/' | '\\' | '"') || letter.is_control()) {
        return Err(failed(io::Error::new(io::ErrorKind::InvalidInput, format!("`{name}` is not a valid name for a folder in a copy"))));
    }
    let folder = open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).map_err(|error| failed(error.into()))?;
    Ok(Top { name, path, folder })
}

struct Copy<'a> {
    repository: Repository<'a>,
    packs: Packs,
    chunker: Chunker,
    options: &'a Options,
    tops: Vec<Top<'a>>,
    /// The location of the last pass's file lists. Before the first pass, this points to the file lists of the previous copy.
    before: Before,
    draft: Option<File>,
    /// When the last pass began.
    since: Time,
}

impl Copy<'_> {
    /// Repeats passes over the folders while the services run. Stops once a pass is quick enough that the next one should fit into the
    /// pause, or after `PASSES_MAX` passes.
    fn read_running(&mut self) -> Result<(Id, Counts), Error> {
        let mut pass = 0;
        loop {
            pass += 1;
            let (begin, started) = (now(), Instant::now());
            // Flush all memory-mapped pages to the disk, so that later writes are noticed. A write to a mapped page updates the file's
            // timestamps only if the page was clean.
            for top in &self.tops {
                let failed = |source: rustix::io::Errno| Error::File { action: "copy", path: top.path.to_owned(), source: source.into() };
                syncfs(&top.folder).map_err(failed)?;
            }
            let found = self.pass(pass == 1, None)?;
            self.since = begin;
            if pass == PASSES_MAX || self.options.pause_max.is_zero() || started.elapsed() < self.options.pause_max / 2 {
                return Ok(found);
            }
        }
    }

    /// Pauses the services and reads what has changed since the last pass. Does not use the network.
    fn read_paused(&mut self, pause: &mut dyn FnMut(bool) -> io::Result<()>) -> Result<((Id, Counts), Duration), Error> {
        let limit = self.options.pause_max;
        let started = Instant::now();
        let result = match pause(true) {
            Ok(()) => self.pass(false, Some((started + limit, limit))),
            Err(source) => Err(Error::Pause { action: "pause", source }),
        };
        pause(false).map_err(|source| Error::Pause { action: "resume", source })?;
        Ok((result?, started.elapsed()))
    }

    fn pass(&mut self, is_first: bool, pause: Option<(Instant, Duration)>) -> Result<(Id, Counts), Error> {
        let failed = |source| Error::File { action: "write to", path: self.options.spool.clone(), source };
        let mut walk = Walk {
            repository: &mut self.repository,
            packs: &mut self.packs,
            chunker: &mut self.chunker,
            skip: &self.options.skip,
            old_draft: self.draft.as_ref(),
            draft: Draft::new(&self.options.spool).map_err(failed)?,
            since: self.since,
            is_first,
            pause,
            counts: Counts::default(),
        };
        let (tree, offset) = walk.run(&self.tops, self.before)?;
        let (draft, counts) = (walk.draft, walk.counts);
        self.draft = Some(draft.finish().map_err(failed)?);
        self.before = Before::Draft(offset);
        Ok((tree, counts))
    }
}

/// Reads the clock that the kernel uses for file times. It can be a few milliseconds behind the normal clock.
pub(crate) fn now() -> Time {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    Time::new(now.tv_sec, now.tv_nsec)
}
