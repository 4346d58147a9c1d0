//! The files from which an image is built: those of a folder, without what its `.dockerignore`
//! leaves out.

use super::{
    files::read_whole,
    guard::{self, OWN, outside},
    tar::{Header, Kind, padding},
};
use disco_os::digest::{Digest, Hasher};
use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read as _, Write},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

const IGNORE_BYTES_MAX: u64 = 1024 * 1024;
/// A larger file counts by its size and its ctime, so that a plan stays fast. Its mtime would not do:
/// reproducible builds give each file the same.
const READ_BYTES_MAX: u64 = 1024 * 1024;
/// The header of a file in an archive has eleven octal digits for its size.
const PACKED_BYTES_MAX: u64 = 1 << 33;

pub struct Sources {
    folder: PathBuf,
    /// The files in which builders look for what to leave out. Each builder takes the first that it
    /// knows and finds.
    lists: [PathBuf; 3],
}

impl Sources {
    pub fn new(folder: &Path, dockerfile: &str) -> Sources {
        let lists = [&format!("{dockerfile}.dockerignore"), ".containerignore", ".dockerignore"]
            .map(|name| folder.join(name));
        Sources { folder: folder.to_owned(), lists }
    }

    /// Adds the names, permissions and contents of the files to `hasher`.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn hash(&self, hasher: &mut Hasher) -> io::Result<()> {
        Sources::walk(&self.folder, &self.ignored()?, &mut Vec::new(), &mut |path, about| {
            if guard::has_keys(path) {
                return Ok(());
            }
            let content = match about.file_type() {
                kind if kind.is_symlink() => fs::read_link(path)?.display().to_string(),
                kind if !kind.is_file() => String::new(),
                _ if about.len() > READ_BYTES_MAX => {
                    format!("{} {}.{}", about.len(), about.ctime(), about.ctime_nsec())
                }
                _ => Digest::of_file(path)?.as_str().to_owned(),
            };
            hasher.update(path.strip_prefix(&self.folder).unwrap_or(path).as_os_str().as_bytes());
            hasher.update(format!("\0{:o} {content}\0", about.mode()).as_bytes());
            Ok(())
        })
    }

    /// Adds the files to an archive, as its folder `top`. They belong to root there, as with
    /// Docker.
    ///
    /// # Errors
    /// A file cannot be read, or the archive cannot be written.
    pub fn pack(&self, top: &Path, to: &mut impl Write) -> io::Result<()> {
        let mut add = |path: &Path, about: &fs::Metadata| {
            let name = top.join(path.strip_prefix(&self.folder).unwrap_or(path));
            let name = name.as_os_str().as_bytes();
            let mode = about.mode() & 0o7777;
            let modified = about.mtime().try_into().unwrap_or(0);
            let header = Header { name, kind: Kind::Folder, mode, owner: (0, 0), modified };
            match about.file_type() {
                _ if guard::has_keys(path) => Ok(()),
                // `walk` would pass over a folder that it cannot read.
                kind if kind.is_dir() => fs::read_dir(path).and_then(|_| header.write(to)),
                kind if kind.is_symlink() => Header {
                    kind: Kind::Link { target: fs::read_link(path)?.as_os_str().as_bytes() },
                    ..header
                }
                .write(to),
                kind if !kind.is_file() => Ok(()),
                _ if about.len() >= PACKED_BYTES_MAX => {
                    Err(io::Error::other("a file must be smaller than 8 GiB"))
                }
                _ => {
                    Header { kind: Kind::File { bytes: about.len() }, ..header }.write(to)?;
                    let is_whole =
                        io::copy(&mut File::open(path)?.take(about.len()), to)? == about.len();
                    if is_whole {
                        to.write_all(padding(about.len()))
                    } else {
                        Err(io::Error::other("it changed while it was read"))
                    }
                }
            }
        };
        let named = |path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        };
        fs::metadata(&self.folder)
            .and_then(|about| add(&self.folder, &about))
            .map_err(|error| named(&self.folder, error))?;
        Sources::walk(&self.folder, &self.ignored()?, &mut Vec::new(), &mut |path, about| {
            add(path, about).map_err(|error| named(path, error))
        })
    }

    /// The paths in the context of the plain files that `is_wanted` chooses.
    ///
    /// # Errors
    /// A folder cannot be read.
    pub fn find(&self, is_wanted: fn(&Path, &fs::Metadata) -> bool) -> io::Result<Vec<String>> {
        let mut found = Vec::new();
        Sources::walk(&self.folder, &self.ignored()?, &mut Vec::new(), &mut |path, about| {
            if about.is_file() && is_wanted(path, about) {
                found.push(path.strip_prefix(&self.folder).unwrap_or(path).display().to_string());
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// The list that counts. Docker does not know `.containerignore`, so that one comes last.
    pub fn ignore_file(&self) -> &Path {
        let [own, other, usual] = &self.lists;
        [own, usual, other].into_iter().find(|list| list.exists()).unwrap_or(usual)
    }

    fn ignored(&self) -> io::Result<Ignored> {
        Ignored::read(self.ignore_file())
    }

    /// Keeps the keys of clusters from the builder: `COPY . .` would put them into the image.
    /// Returns the files to which it added a line.
    ///
    /// # Errors
    /// A list cannot be read or written.
    pub fn hide_keys(&self) -> io::Result<Vec<&Path>> {
        let mut changed = Vec::new();
        for list in self.lists.iter().filter(|list| list.exists() || **list == self.lists[2]) {
            let mut missing = BTreeSet::new();
            Sources::walk(&self.folder, &Ignored::read(list)?, &mut Vec::new(), &mut |path, _| {
                match path.strip_prefix(&self.folder) {
                    _ if path.file_name().is_some_and(|name| name == OWN) => {
                        missing.insert(format!("**/{OWN}"))
                    }
                    Ok(inside) if guard::has_keys(path) => {
                        missing.insert(inside.display().to_string())
                    }
                    _ => false,
                };
                Ok(())
            })?;
            let Some(first) = missing.first() else { continue };
            if list.is_symlink() || outside(&self.folder, list).is_ok_and(|real| real.is_some()) {
                return Err(io::Error::other(format!(
                    "{} must have the line {first}",
                    list.display()
                )));
            }
            let lines = format!(
                "\n# The keys of a cluster belong in no image.\n{}\n",
                Vec::from_iter(missing).join("\n")
            );
            OpenOptions::new().create(true).append(true).open(list)?.write_all(lines.as_bytes())?;
            changed.push(list.as_path());
        }
        Ok(changed)
    }

    /// Visits all that the builder gets of `folder`, whose path in the context is `names`. Enters
    /// no folder with keys, and no link.
    fn walk(
        folder: &Path,
        ignored: &Ignored,
        names: &mut Vec<String>,
        visit: &mut Visit,
    ) -> io::Result<()> {
        let mut entries = match fs::read_dir(folder) {
            // For example a database's folder. The builder says so if it needs what is in there.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        for entry in entries {
            names.push(entry.file_name().to_string_lossy().into_owned());
            let path = entry.path();
            let about = entry.metadata()?;
            let (is_ignored, may_return) = ignored.decide(names);
            let is_entered = about.is_dir() && (!is_ignored || may_return);
            let has_keys = guard::has_keys(&path);
            if !is_ignored || (has_keys && is_entered) {
                visit(&path, &about)?;
            }
            if is_entered && !has_keys {
                Sources::walk(&path, ignored, names, visit)?;
            }
            names.pop();
        }
        Ok(())
    }
}

type Visit<'a> = dyn FnMut(&Path, &fs::Metadata) -> io::Result<()> + 'a;

/// The lines of a `.dockerignore`: whether each is an exception (`!`), and the parts of its
/// pattern.
struct Ignored(Vec<(bool, Vec<String>)>);

impl Ignored {
    fn read(path: &Path) -> io::Result<Ignored> {
        match read_whole(path, IGNORE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Ignored(Vec::new())),
            bytes => Ok(Ignored::parse(&String::from_utf8_lossy(&bytes?))),
        }
    }

    fn parse(text: &str) -> Ignored {
        let rule = |line: &str| {
            let pattern = line.trim().strip_prefix('!').map(str::trim);
            let parts =
                pattern.unwrap_or(line.trim()).split('/').filter(|part| !matches!(*part, "" | "."));
            // `**.log` means `**/*.log`.
            let parts = parts.flat_map(|part| {
                if part.len() > 2 && part.starts_with("**") {
                    vec!["**", &part[1..]]
                } else {
                    vec![part]
                }
            });
            (pattern.is_some(), parts.map(str::to_owned).collect::<Vec<_>>())
        };
        let lines =
            text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#'));
        Ignored(lines.map(rule).filter(|(_, parts)| !parts.is_empty()).collect())
    }

    /// Whether the path is left out, and whether an exception may bring back something below it.
    /// The last line that matches decides.
    fn decide(&self, names: &[String]) -> (bool, bool) {
        let mut is_ignored = false;
        let mut may_return = false;
        for (is_exception, parts) in &self.0 {
            // `reached[n]`: the first n parts match the names so far.
            let mut reached = vec![false; parts.len() + 1];
            reached[0] = true;
            for name in names {
                (1..parts.len()).for_each(|n| reached[n] |= reached[n - 1] && parts[n - 1] == "**");
                let mut next = vec![false; parts.len() + 1];
                // What is below a match matches too.
                next[parts.len()] = reached[parts.len()];
                for (n, part) in parts.iter().enumerate().filter(|(n, _)| reached[*n]) {
                    next[n] |= part == "**";
                    next[n + 1] |= fits(part, name);
                }
                reached = next;
            }
            if reached[parts.len()] {
                (is_ignored, may_return) = (!is_exception, false);
            } else {
                may_return |= *is_exception && reached.contains(&true);
            }
        }
        (is_ignored, may_return)
    }
}

/// Matches one name as Go's `filepath.Match` does, with `*`, `?`, `[a-z]` and `\`.
pub(super) fn fits(mut pattern: &str, mut name: &str) -> bool {
    // What follows the last `*`, and the part of the name that this star has not taken.
    let mut star: Option<(&str, &str)> = None;
    loop {
        if let Some(rest) = pattern.strip_prefix('*') {
            (pattern, star) = (rest, Some((rest, name)));
            continue;
        }
        let Some(letter) = name.chars().next() else { return pattern.is_empty() };
        if let Some(rest) = after_letter(pattern, letter) {
            (pattern, name) = (rest, &name[letter.len_utf8()..]);
            continue;
        }
        let Some((rest, left)) = star else { return false };
        (pattern, name) = (rest, &left[left.chars().next().map_or(0, char::len_utf8)..]);
        star = Some((pattern, name));
    }
}

/// The rest of the pattern, if its beginning matches this letter.
fn after_letter(pattern: &str, letter: char) -> Option<&str> {
    let mut chars = pattern.chars();
    match chars.next()? {
        '?' => Some(chars.as_str()),
        '\\' => (chars.next()? == letter).then_some(chars.as_str()),
        '[' => {
            let (class, rest) = chars.as_str().split_once(']')?;
            let members: Vec<char> = class.strip_prefix('^').unwrap_or(class).chars().collect();
            let is_in_range = members
                .windows(3)
                .any(|range| range[1] == '-' && (range[0]..=range[2]).contains(&letter));
            ((is_in_range || (letter != '-' && members.contains(&letter)))
                != class.starts_with('^'))
            .then_some(rest)
        }
        plain => (plain == letter).then_some(chars.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_to_docker() {
        for (text, ignored, kept) in [
            ("# a\n/b/\n./c", &["b", "b/x", "c"][..], &["# a", "a", "x/b"][..]),
            ("*/temp*\ntemp?", &["a/temp", "a/temp.txt/b", "tempa"], &["temp", "a/b/temp"]),
            ("**/*.go\n**.log", &["a.go", "a/b/c.go", "a/b.log"], &["a.gox"]),
            ("a/**\nb/**/c", &["a/x", "a/x/y", "b/c", "b/x/y/c"], &["a", "b/x"]),
            (
                "*.md\n!README*.md\nREADME-secret.md",
                &["a.md", "README-secret.md"],
                &["README.md", "a/b.md"],
            ),
            ("*\n!src/main", &["a", "src/b"], &["src/main", "src/main/a"]),
            ("*.py[co]\n[^a-c]\n\\*x", &["a.pyc", "d", "*x"], &["a.py", "b", "ax"]),
        ] {
            let is_ignored = |path: &&str| {
                Ignored::parse(text)
                    .decide(&path.split('/').map(str::to_owned).collect::<Vec<_>>())
                    .0
            };
            assert!(ignored.iter().all(is_ignored) && !kept.iter().any(is_ignored), "{text}");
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
            sources.hash(&mut hasher).unwrap();
            hasher.finish()
        };
        write(".dockerignore", "out\n!out/keep\n.disco\n!**/*.key");
        for name in ["main", "out/keep", "out/junk", ".disco/admin.key"] {
            write(name, "1");
        }
        assert_eq!(
            sources.hide_keys().unwrap(),
            [folder.path().join(".dockerignore")],
            "the exception brings the key back"
        );
        assert!(sources.hide_keys().unwrap().is_empty());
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
