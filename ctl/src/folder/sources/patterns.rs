//! Matches paths against patterns in the syntax of `.dockerignore`. `develop.watch` uses the same
//! syntax.

use crate::folder::files::read_whole;
use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    str::Chars,
};

const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Limits how many alternatives a pattern is expanded into, because each `**` inside a name doubles
/// them. Beyond this limit, such a `**` counts as `*`.
const FORMS_MAX: usize = 16;

pub struct Patterns {
    /// The folder to which they are relative. Nothing outside of it matches.
    top: PathBuf,
    /// For each pattern, whether it is an exception (`!`), and its path components.
    lines: Vec<(bool, Vec<String>)>,
}

/// Advances the match of a pattern by the next `name` of a path. `parts` is the pattern, split at
/// its slashes. `matched[n]` says that the first n parts match the names so far. Several entries
/// can be true at once, because `**` matches any number of names. `next` is only a reusable buffer.
fn match_next_name(parts: &[String], name: &str, matched: &mut Vec<bool>, next: &mut Vec<bool>) {
    // A `**` that is not the last part may match no name at all, so it can be skipped.
    for n in 1..parts.len() {
        if matched[n - 1] && parts[n - 1] == "**" {
            matched[n] = true;
        }
    }

    next.clear();
    next.resize(parts.len() + 1, false);

    // Everything below a matching folder matches too.
    next[parts.len()] = matched[parts.len()];
    for (n, part) in parts.iter().enumerate() {
        if !matched[n] {
            continue;
        }
        if part == "**" {
            // It takes this name, and then either goes on to take more, or ends here.
            next[n] = true;
            next[n + 1] = true;
        } else if fits(part, name) {
            next[n + 1] = true;
        }
    }
    std::mem::swap(matched, next);
}

impl Patterns {
    /// Reads the patterns in an ignore `file`, relative to the folder `top`. A missing file gives
    /// no patterns.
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

    /// Parses `lines` in the syntax of `.dockerignore`, as patterns relative to the folder `top`.
    pub fn parse<'a>(top: &Path, lines: impl IntoIterator<Item = &'a str>) -> Patterns {
        let mut rules = Vec::new();
        for line in lines.into_iter().filter(|line| !line.starts_with('#')) {
            let exception = line.trim().strip_prefix('!');
            let pattern = cleaned(exception.unwrap_or(line).trim());
            for form in with_whole_stars(&pattern).iter().filter(|form| !form.is_empty()) {
                rules.push((exception.is_some(), form.split('/').map(str::to_owned).collect()));
            }
        }
        Patterns { top: top.into(), lines: rules }
    }

    /// Appends the patterns of `later`, which must be relative to the same folder.
    pub(super) fn followed_by(mut self, later: Patterns) -> Patterns {
        self.lines.extend(later.lines);
        self
    }

    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub fn matches(&self, path: &Path) -> bool {
        self.decide(path).0
    }

    /// Returns whether the patterns match `path`, and whether a `!` exception may match something
    /// below it, so that a walk must enter it anyway. The last pattern that matches decides.
    pub(super) fn decide(&self, path: &Path) -> (bool, bool) {
        if self.is_empty() {
            return (false, false);
        }
        let Ok(relative_path) = path.strip_prefix(&self.top) else { return (false, false) };
        let names = Vec::from_iter(relative_path.iter().map(|name| name.to_string_lossy()));

        let mut is_ignored = false;
        let mut may_have_exception = false;

        // A pattern is split at its slashes into parts, and matched against one name of the path at
        // a time. `matched[n]` says that the first n parts match the names so far. Both buffers are
        // reused for all patterns.
        let mut matched = Vec::new();
        let mut scratch = Vec::new();
        for (is_exception, parts) in &self.lines {
            matched.clear();
            matched.resize(parts.len() + 1, false);
            matched[0] = true;
            for name in &names {
                match_next_name(parts, name, &mut matched, &mut scratch);
                if !matched.contains(&true) {
                    break;
                }
            }

            let matches_completely = matched[parts.len()];
            if matches_completely {
                (is_ignored, may_have_exception) = (!is_exception, false);
            } else if *is_exception && matched.contains(&true) {
                // The beginning of the exception matches, so a longer path may match all of it.
                may_have_exception = true;
            }
        }
        (is_ignored, may_have_exception)
    }
}

/// Resolves `.` and `..` as Go's `filepath.Clean` does, and drops a slash at the start.
fn cleaned(pattern: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in pattern.split('/').filter(|part| !matches!(*part, "" | ".")) {
        let can_go_up = pattern.starts_with('/') || parts.last().is_some_and(|last| *last != "..");
        if part == ".." && can_go_up {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// Expands `pattern` into a list of alternative patterns in which `**` is always a whole path
/// component, which is easier to match. For example, `a**b` becomes `a*/**/b` and `ab`.
///
/// Those two follow Docker's rule: `**` matches either the empty text, or any text that ends with a
/// slash. So `a**b` matches `ab` and `ax/y/b`, but not `axb`.
///
/// A trailing or escaped `**` is not expanded. Each expansion can double the list, so expanding
/// also stops at `FORMS_MAX` patterns. A `**` that is left inside a component matches like `*`.
fn with_whole_stars(pattern: &str) -> Vec<String> {
    let mut forms = vec![String::new()];
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once("**")
        && !after.is_empty()
        && !before.ends_with('\\')
        && forms.len() < FORMS_MAX
    {
        for form in std::mem::take(&mut forms) {
            let start = form + before;
            if start.is_empty() || start.ends_with('/') {
                // `**` begins a component: `**.key` becomes `**/*.key`, which matches `a.key`. That
                // may match more than Docker does, which is the safer side for excluding secrets.
                forms.push(start + if after.starts_with('/') { "**/" } else { "**/*" });
            } else {
                // `**` is inside a component: `a**b` becomes the two patterns `a*/**/b` and `ab`.
                forms.extend([format!("{start}*/**/"), start]);
            }
        }
        rest = after.strip_prefix('/').unwrap_or(after);
    }
    forms.into_iter().map(|form| form + rest).collect()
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

        // On a mismatch, backtrack: let the last `*` take one more character.
        let Some((rest, unmatched)) = star else { return false };
        (pattern, name) = (rest, &unmatched[unmatched.chars().next().map_or(0, char::len_utf8)..]);
        star = Some((pattern, name));
    }
}

/// The rest of the pattern, if its beginning matches this letter.
fn after_letter(pattern: &str, letter: char) -> Option<&str> {
    let mut chars = pattern.chars();
    match chars.next()? {
        '?' => Some(chars.as_str()),
        '\\' => (chars.next()? == letter).then_some(chars.as_str()),
        '[' => after_class(chars.as_str(), letter),
        plain => (plain == letter).then_some(chars.as_str()),
    }
}

/// Matches `letter` against a character class like `[a-z]` or `[^0-9]`. `class` is the pattern
/// after the `[`. Returns the rest of the pattern after the `]` if the letter matches.
fn after_class(class: &str, letter: char) -> Option<&str> {
    let member = |chars: &mut Chars| match chars.next()? {
        '\\' => chars.next(),
        plain => Some(plain),
    };
    let mut chars = class.strip_prefix('^').unwrap_or(class).chars();
    let mut is_member = false;
    while !chars.as_str().starts_with(']') {
        let first = member(&mut chars)?;
        let mut last = first;
        if chars.as_str().starts_with('-') && !chars.as_str().starts_with("-]") {
            chars.next();
            last = member(&mut chars)?;
        }
        is_member |= (first..=last).contains(&letter);
    }
    (is_member != class.starts_with('^')).then_some(&chars.as_str()[1..])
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
            ("a**b\nc**/d", &["ab", "a/b", "ax/y/b", "cd", "cx/y/d"], &["axb", "a/xb", "cxd"]),
            ("a**\nb/**.c\n**d*", &["a", "ax/y", "b/x/.c", "b/x.c", "x/dy"], &["xa", "x.c"]),
            ("a/../b\n/../c\n../d\ne/..", &["b", "c"], &["a", "a/b", "d", "e"]),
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

#[cfg(test)]
mod properties {
    use super::*;
    use proptest::{collection::vec, sample::select};
    use testkit::property::check;

    /// The elements of a pattern, with the letters of the tested names that each matches.
    const ELEMENTS: [(&str, &str); 10] = [
        ("*", ""),
        ("?", "abcé*]-"),
        ("a", "a"),
        ("é", "é"),
        (r"\*", "*"),
        ("[a-c]", "abc"),
        ("[^a-b]", "cé*]-"),
        (r"[a\-c]", "ac-"),
        (r"[\]é]", "]é"),
        ("[a-]", "a-"),
    ];

    fn fits_by_trying(elements: &[(&str, &str)], name: &[char]) -> bool {
        match (elements, name) {
            ([], _) => name.is_empty(),
            ([("*", _), rest @ ..], _) => {
                (0..=name.len()).any(|at| fits_by_trying(rest, &name[at..]))
            }
            ([(_, letters), rest @ ..], [first, more @ ..]) => {
                letters.contains(*first) && fits_by_trying(rest, more)
            }
            _ => false,
        }
    }

    fn matches_by_trying(parts: &[&str], names: &[&str]) -> bool {
        match (parts, names) {
            ([], _) => true,
            (_, []) => false,
            (["**", rest @ ..], _) => {
                (0..names.len()).any(|at| matches_by_trying(rest, &names[at..]))
            }
            ([part, rest @ ..], [name, more @ ..]) => {
                fits(part, name) && matches_by_trying(rest, more)
            }
        }
    }

    #[test]
    fn a_name_fits_if_any_choice_for_the_stars_does() {
        check(
            1000,
            (vec(select(ELEMENTS.to_vec()), 1..4), r"[abcé*\]\-]{1,3}"),
            |(elements, name)| {
                let pattern = String::from_iter(elements.iter().map(|element| element.0));
                assert_eq!(
                    fits(&pattern, &name),
                    fits_by_trying(&elements, &Vec::from_iter(name.chars()))
                );
            },
        );
    }

    #[test]
    fn the_last_matching_line_decides() {
        let lines = vec(r"!?((a|b|\*|\*\*)/){1,4}", 1..4);
        check(500, (lines, "([ab]/){1,4}"), |(lines, path)| {
            let names = Vec::from_iter(path.split_terminator('/'));
            let last = lines.iter().rfind(|line| {
                let parts = Vec::from_iter(line.trim_start_matches('!').split_terminator('/'));
                matches_by_trying(&parts, &names)
            });
            let patterns = Patterns::parse(Path::new(""), lines.iter().map(String::as_str));
            assert_eq!(
                patterns.matches(Path::new(&path)),
                last.is_some_and(|line| !line.starts_with('!'))
            );
        });
    }

    #[test]
    fn whatever_the_patterns_a_folder_that_is_skipped_has_only_ignored_files() {
        let lines = vec(r"!?(a|b|/|\*|\*\*|[é?\[\]\^\\. \-]){1,6}", 1..5);
        check(500, (lines, "([abé]/){2,4}"), |(lines, path)| {
            let patterns = Patterns::parse(Path::new(""), lines.iter().map(String::as_str));
            let path = Path::new(&path);
            let is_skipped =
                path.ancestors().any(|folder| patterns.decide(folder) == (true, false));
            assert!(!is_skipped || patterns.matches(path));
        });
    }
}
