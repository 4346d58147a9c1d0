//! The files from which an image is built: those of a folder, without what its `.dockerignore`
//! leaves out. Builds, their warnings and `watch` share this walker and its patterns.

mod copied;
mod listing;
mod patterns;
mod scripts;
mod secrets;

pub use copied::{copied_paths, unread_env_files};
pub use listing::{Difference, Listing, Listings};
pub(super) use listing::{settled_at, stamp_of};
pub use patterns::{Patterns, fits};
pub use scripts::{literal_pattern, scripts_in};

use super::{
    guard::{self, STATE_FOLDER, outside},
    tar::{Header, Kind, padding},
};
use disco_compose::plain_path;
use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read as _, Write},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// The size limit for a file in a tar archive, whose header has eleven octal digits for the size.
const PACKED_BYTES_MAX: u64 = 1 << 33;
const SCRIPTS_HEADING: &str = "# Disco's own scripts belong in no image, unless a COPY names them.";

/// A local build context: a folder, and the rules for which of its files a build gets.
pub struct Sources {
    folder: PathBuf,
    /// The files in which builders look for what to leave out. Each builder takes the first that it
    /// knows and finds.
    ignore_files: [PathBuf; 3],
    /// The Dockerfile's path in the folder, with slashes escaped so that it is a single file name.
    dockerfile: String,
    /// Limits the context to the files that match these patterns. Empty means all files. A pattern
    /// that begins with `!` leaves files out instead.
    part: Vec<String>,
    /// Disco's own scripts in the folder, each with whether a step of the build names it. The build
    /// gets only the named ones.
    scripts: Vec<(PathBuf, bool)>,
}

impl Sources {
    pub fn new(folder: &Path, dockerfile: &str) -> Sources {
        let lists = [&format!("{dockerfile}.dockerignore"), ".containerignore", ".dockerignore"]
            .map(|name| folder.join(name));
        let dockerfile = dockerfile.replace('/', "%2F");
        let (part, scripts) = (Vec::new(), Vec::new());
        Sources { folder: folder.to_owned(), ignore_files: lists, dockerfile, part, scripts }
    }

    /// Leaves out the scripts of the `project` folder that no step of the `dockerfile` names. `name`
    /// is that of an additional context, and `None` for the main one.
    pub fn without_scripts(
        self,
        project: &Path,
        name: Option<&str>,
        dockerfile: impl FnOnce() -> Option<String>,
    ) -> Sources {
        let scripts = scripts_in(&self.folder, project);
        if scripts.is_empty() {
            return self;
        }
        let named = copied::named_paths(name, &dockerfile().unwrap_or_default());
        let scripts = scripts.into_iter().map(|script| (script.clone(), named.contains(&script)));
        Sources { scripts: scripts.collect(), ..self }
    }

    /// Restricts the sources to `part`, the result of [`copied_paths`].
    pub fn only(self, part: &[String]) -> Sources {
        Sources { part: part.to_vec(), ..self }
    }

    /// Leaves out those of the `files` that lie in the folder.
    pub fn without(mut self, files: &[PathBuf]) -> Sources {
        let folder = plain_path(&self.folder);
        let inside = files.iter().filter_map(|file| file.strip_prefix(&folder).ok());
        self.part.extend(inside.map(|file| format!("!{}", file.display())));
        self
    }

    /// Returns patterns that exclude everything outside `part`.
    fn unread(&self) -> Patterns {
        let invert =
            |path: &String| path.strip_prefix('!').map_or(format!("!{path}"), str::to_owned);
        let inverted = Vec::from_iter(self.part.iter().map(invert));
        let all = self.part.iter().any(|path| !path.starts_with('!')).then_some("*");
        Patterns::parse(&self.folder, all.into_iter().chain(inverted.iter().map(String::as_str)))
    }

    /// Returns the ignore file that applies. `.containerignore` comes last, because Docker does not
    /// read it.
    pub fn ignore_file(&self) -> &Path {
        let [per_dockerfile, containerignore, dockerignore] = &self.ignore_files;
        [per_dockerfile, dockerignore, containerignore]
            .into_iter()
            .find(|list| list.exists())
            .unwrap_or(dockerignore)
    }

    /// Returns a cache key for these sources. Builds with the same key get the same files, because
    /// they have the same ignore file and scripts and, for a partial context, the same Dockerfile.
    pub fn key(&self) -> PathBuf {
        let [per_dockerfile, _, dockerignore] = &self.ignore_files;
        let ignore_file = if per_dockerfile.exists() { per_dockerfile } else { dockerignore };
        let mut key = ignore_file.clone();
        key.extend((!self.part.is_empty()).then_some(&self.dockerfile));
        key.extend(self.scripts.iter().filter(|(_, is_named)| *is_named).map(|(script, _)| script));
        key
    }

    /// Reads the patterns of the ignore file that applies, and adds those for Disco's scripts.
    ///
    /// # Errors
    /// That file exists and cannot be read.
    pub fn ignored(&self) -> io::Result<Patterns> {
        let line = |(script, is_named): &(PathBuf, bool)| {
            format!("{}{}", if *is_named { "!" } else { "" }, literal_pattern(script))
        };
        let lines = Vec::from_iter(self.scripts.iter().map(line));
        let of_scripts = Patterns::parse(&self.folder, lines.iter().map(String::as_str));
        Ok(Patterns::read(&self.folder, self.ignore_file())?.followed_by(of_scripts))
    }

    /// Makes the ignore files exclude the scripts that no step names, for a builder that reads the
    /// folder itself. Takes back such a line once a step names the script. Returns the ignore files
    /// that were changed.
    ///
    /// # Errors
    /// As [`Sources::hide_keys`].
    pub fn hide_scripts(&self, listings: &Listings) -> io::Result<Vec<&Path>> {
        let mut changed = Vec::new();
        if self.scripts.is_empty() {
            return Ok(changed);
        }
        for ignore_path in self.ignore_files_of_builders() {
            let old = match fs::read(ignore_path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
                old => old?,
            };
            let ignored = Patterns::read(&self.folder, ignore_path)?;
            let mut lines =
                Vec::from_iter(old.split_inclusive(|it| *it == b'\n').map(<[u8]>::to_vec));
            let mut missing = Vec::new();
            for (script, is_named) in &self.scripts {
                let pattern = literal_pattern(script);
                if *is_named {
                    lines.retain(|line| line.trim_ascii() != pattern.as_bytes());
                } else if !ignored.matches(&self.folder.join(script)) {
                    missing.push(pattern);
                }
            }

            let mut new = lines.concat();
            if let Some(first) = missing.first() {
                self.check_is_writable(ignore_path, first)?;
                let has_heading =
                    lines.iter().any(|it| it.trim_ascii() == SCRIPTS_HEADING.as_bytes());
                new.extend(new.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
                if !has_heading {
                    new.extend(format!("\n{SCRIPTS_HEADING}\n").bytes());
                }
                new.extend(format!("{}\n", missing.join("\n")).bytes());
            }
            if new != old && !ignore_path.is_symlink() {
                fs::write(ignore_path, new)?;
                listings.forget();
                changed.push(ignore_path.as_path());
            }
        }
        Ok(changed)
    }

    /// Builders differ in which ignore file they read. So this returns all that exist, and always
    /// `.dockerignore`.
    fn ignore_files_of_builders(&self) -> impl Iterator<Item = &PathBuf> {
        let [_per_dockerfile, _containerignore, dockerignore] = &self.ignore_files;
        self.ignore_files.iter().filter(move |path| path.exists() || *path == dockerignore)
    }

    /// Asks the user to add `line` if that would write through a symlink, or outside the context.
    fn check_is_writable(&self, ignore_path: &Path, line: &str) -> io::Result<()> {
        if ignore_path.is_symlink() || matches!(outside(&self.folder, ignore_path), Ok(Some(_))) {
            let message = format!("{} must have the line {line}", ignore_path.display());
            return Err(io::Error::other(message));
        }
        Ok(())
    }

    /// Adds each folder with a cluster's keys to the build context's ignore files, because `COPY .
    /// .` would otherwise put the keys into the image. Returns the ignore files that were changed.
    /// `listings` caches the results of walking build contexts.
    ///
    /// # Errors
    /// An ignore file cannot be read, or needs a new pattern but cannot safely be changed.
    pub fn hide_keys(&self, listings: &Listings) -> io::Result<Vec<&Path>> {
        let mut changed = Vec::new();
        for ignore_path in self.ignore_files_of_builders() {
            // Find the folders with keys that this ignore file does not exclude. The cached listing
            // knows them for the ignore file that Disco uses. Any other file needs a new walk.
            let exposed_key_folders = if ignore_path == self.ignore_file() {
                listings.of(self)?.keys.clone()
            } else {
                let ignored = Patterns::read(&self.folder, ignore_path)?;
                walk(&self.folder, &[ignored], &mut |_, _| Ok(()))?
            };
            let missing: BTreeSet<String> =
                exposed_key_folders.iter().map(|folder| self.pattern_for_keys(folder)).collect();
            let Some(first) = missing.first() else { continue };

            self.check_is_writable(ignore_path, first)?;
            let lines = format!(
                "\n# The keys of a cluster belong in no image.\n{}\n",
                Vec::from_iter(missing).join("\n")
            );
            OpenOptions::new()
                .create(true)
                .append(true)
                .open(ignore_path)?
                .write_all(lines.as_bytes())?;
            listings.forget();
            changed.push(ignore_path.as_path());
        }
        Ok(changed)
    }

    /// Returns the ignore pattern that excludes `key_folder`. The usual folder for keys, `.disco`,
    /// is excluded at any depth, and any other folder by its path.
    fn pattern_for_keys(&self, key_folder: &Path) -> String {
        if key_folder.ends_with(STATE_FOLDER) {
            format!("**/{STATE_FOLDER}")
        } else {
            key_folder.strip_prefix(&self.folder).unwrap_or(key_folder).display().to_string()
        }
    }
}

type Visit<'a> = dyn FnMut(&Path, &fs::Metadata) -> io::Result<()> + 'a;

/// Visits every entry under `folder` that `ignored` does not exclude, in sorted order, each folder
/// before its content. Does not follow symlinks. Folders that contain a cluster's keys are skipped,
/// and their paths are returned.
///
/// # Errors
/// A folder cannot be read, or `visit` fails.
pub fn walk(folder: &Path, ignored: &[Patterns], visit: &mut Visit) -> io::Result<Vec<PathBuf>> {
    let mut entries = match fs::read_dir(folder) {
        // Skip an unreadable folder, such as a database's. The builder reports it if it needs the
        // content.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    entries.sort_by_cached_key(fs::DirEntry::file_name);

    let mut keys = Vec::new();
    for entry in entries {
        let path = entry.path();

        // An ignored folder must still be entered if a `!` exception may match something inside it.
        let mut is_ignored = false;
        let mut may_enter = true;
        for (matches, has_exception) in ignored.iter().map(|patterns| patterns.decide(&path)) {
            is_ignored |= matches;
            may_enter &= !matches || has_exception;
        }
        if !may_enter {
            continue;
        }

        let visited = entry.metadata().and_then(|metadata| {
            if is_ignored && !metadata.is_dir() {
                return Ok(());
            }
            if !metadata.is_file() && guard::has_keys(&path) {
                keys.push(path.clone());
                return Ok(());
            }
            if !is_ignored {
                visit(&path, &metadata)?;
            }
            if metadata.is_dir() {
                keys.extend(walk(&path, ignored, visit)?);
            }
            Ok(())
        });
        match visited {
            // A running program has deleted the entry during the walk.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            visited => visited?,
        }
    }
    Ok(keys)
}

/// Writes the file, link or folder at `path` into a tar `archive` under `name`, owned by root as
/// with Docker. A folder is written without its content. Special files, and entries that have been
/// deleted meanwhile, are skipped.
///
/// # Errors
/// The entry cannot be read, is too large or has shrunk, or the archive cannot be written.
pub fn pack(path: &Path, name: &Path, archive: &mut impl Write) -> io::Result<()> {
    let mut add = || {
        let metadata = fs::symlink_metadata(path)?;
        let name = name.as_os_str().as_bytes();
        let mode = metadata.mode() & 0o7777;
        let modified = metadata.mtime().try_into().unwrap_or(0);
        let header = Header { name, kind: Kind::Folder, mode, owner: (0, 0), modified };
        match metadata.file_type() {
            // `walk` skips the content of an unreadable folder, so report that here instead of
            // sending an empty folder.
            kind if kind.is_dir() => fs::read_dir(path).and_then(|_| header.write(archive)),
            kind if kind.is_symlink() => Header {
                kind: Kind::Link { target: fs::read_link(path)?.as_os_str().as_bytes() },
                ..header
            }
            .write(archive),
            kind if !kind.is_file() => Ok(()),
            _ if metadata.len() >= PACKED_BYTES_MAX => {
                Err(io::Error::other("a file must be smaller than 8 GiB"))
            }
            _ => {
                let mut content = File::open(path)?.take(metadata.len());
                Header { kind: Kind::File { bytes: metadata.len() }, ..header }.write(archive)?;
                if io::copy(&mut content, archive)? < metadata.len() {
                    return Err(io::Error::other("it changed while it was read"));
                }
                archive.write_all(padding(metadata.len()))
            }
        }
    };
    match add() {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(named(path, &error)),
        _ => Ok(()),
    }
}

fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_os::digest::Hasher;

    #[test]
    fn a_build_gets_a_script_of_disco_only_if_a_step_names_it() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path();
        fs::create_dir(top.join("app")).unwrap();
        for name in ["cluster.js", "client.js", "app/client.js"] {
            fs::write(top.join(name), "export function init() {}").unwrap();
        }
        fs::write(top.join(".dockerignore"), ".*\r\nout").unwrap();
        let files = |ignored: Patterns| {
            let mut names = Vec::new();
            let mut visit = |path: &Path, metadata: &fs::Metadata| {
                let name = path.strip_prefix(top).unwrap().display().to_string();
                names.extend(metadata.is_file().then_some(name));
                Ok(())
            };
            walk(top, &[ignored], &mut visit).unwrap();
            names.join(" ")
        };
        for (steps, expected, edits) in [
            ("COPY . .", "app/client.js", 1),
            ("COPY *.js app/client.js /a/", "app/client.js", 0),
            ("COPY . .\nCOPY [\"./cluster.js\", \"/a\"]", "app/client.js cluster.js", 1),
            ("COPY --from=build cluster.js .", "app/client.js", 1),
        ] {
            let sources =
                Sources::new(top, "Dockerfile").without_scripts(top, None, || Some(steps.into()));
            assert_eq!(files(sources.ignored().unwrap()), expected, "a node, {steps}");
            assert_eq!(sources.hide_scripts(&Listings::default()).unwrap().len(), edits, "{steps}");
            let of_file = Patterns::read(top, &top.join(".dockerignore")).unwrap();
            assert!(of_file.matches(&top.join("out")));
            assert_eq!(files(of_file), expected, "Docker, {steps}");
        }
    }

    #[test]
    fn only_what_the_builder_gets_counts_and_it_gets_no_keys() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap())
                .and_then(|()| fs::write(path, text))
                .unwrap();
        };
        let sources = Sources::new(folder.path(), "Dockerfile");
        let hash = || {
            let mut hasher = Hasher::default();
            Listings::default().of(&sources).unwrap().hash(&mut hasher, &[]).unwrap();
            hasher.finish()
        };
        let hide_keys = || sources.hide_keys(&Listings::default()).unwrap();
        write(".dockerignore", "out\n!out/keep\n.disco\n!**/*.key");
        for name in ["main", "out/keep", "out/junk", ".disco/admin.key"] {
            write(name, "1");
        }
        assert_eq!(
            hide_keys(),
            [folder.path().join(".dockerignore")],
            "the exception brings the key back"
        );
        assert!(hide_keys().is_empty());
        for (name, text, counts) in [
            ("main", "1", false),
            ("out/junk", "2", false),
            (".disco/a", "2", false),
            ("out/keep", "2", true),
        ] {
            let before = hash();
            write(name, text);
            assert_eq!(hash() != before, counts, "{name}");
        }

        let with_large_file = |letter: &str| {
            // Some file systems count time in steps of 10 ms.
            std::thread::sleep(std::time::Duration::from_millis(20));
            write("large", &letter.repeat(2 << 20));
            File::open(folder.path().join("large"))
                .unwrap()
                .set_modified(std::time::UNIX_EPOCH)
                .unwrap();
            hash()
        };
        assert_ne!(with_large_file("a"), with_large_file("b"));
    }
}
