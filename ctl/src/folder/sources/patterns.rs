//! Patterns as in `.dockerignore`, which `develop.watch` has too.

use crate::folder::files::read_whole;
use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

const FILE_BYTES_MAX: u64 = 1024 * 1024;

pub struct Patterns {
    /// The folder to which they are relative. Nothing outside of it matches.
    top: PathBuf,
    /// Whether each is an exception (`!`), and its parts.
    lines: Vec<(bool, Vec<String>)>,
}

impl Patterns {
    /// A file that does not exist has none.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn read(top: &Path, file: &Path) -> io::Result<Patterns> {
        let bytes = match read_whole(file, FILE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            bytes => bytes?,
        };
        let text = String::from_utf8_lossy(&bytes);
        Ok(Patterns::parse(top, text.trim_start_matches('\u{feff}').lines()))
    }

    pub fn parse<'a>(top: &Path, lines: impl IntoIterator<Item = &'a str>) -> Patterns {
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
        let lines = lines.into_iter().filter(|line| !line.starts_with('#')).map(rule);
        Patterns { top: top.into(), lines: lines.filter(|(_, parts)| !parts.is_empty()).collect() }
    }

    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub fn matches(&self, path: &Path) -> bool {
        self.decide(path).0
    }

    /// Whether the path matches, and whether an exception may apply to something below it. The last
    /// line that matches decides.
    pub(super) fn decide(&self, path: &Path) -> (bool, bool) {
        if self.is_empty() {
            return (false, false);
        }
        let Ok(inside) = path.strip_prefix(&self.top) else { return (false, false) };
        let names = Vec::from_iter(inside.iter().map(|name| name.to_string_lossy()));
        let mut is_ignored = false;
        let mut may_return = false;
        // `reached[n]`: the first n parts match the names so far.
        let mut reached = Vec::new();
        let mut next = Vec::new();
        for (is_exception, parts) in &self.lines {
            reached.clear();
            reached.resize(parts.len() + 1, false);
            reached[0] = true;
            for name in &names {
                (1..parts.len()).for_each(|n| reached[n] |= reached[n - 1] && parts[n - 1] == "**");
                next.clear();
                next.resize(parts.len() + 1, false);
                // What is below a match matches too.
                next[parts.len()] = reached[parts.len()];
                for (n, part) in parts.iter().enumerate().filter(|(n, _)| reached[*n]) {
                    next[n] |= part == "**";
                    next[n + 1] |= part == "**" || fits(part, name);
                }
                std::mem::swap(&mut reached, &mut next);
                if !reached.contains(&true) {
                    break;
                }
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
pub fn fits(mut pattern: &str, mut name: &str) -> bool {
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
            let list = Patterns::parse(Path::new("/top"), text.lines());
            let is_ignored = |path: &&str| list.matches(&Path::new("/top").join(path));
            assert!(ignored.iter().all(is_ignored) && !kept.iter().any(is_ignored), "{text}");
            assert!(!list.matches(&Path::new("/other").join(ignored[0])), "{text}");
        }
    }
}
