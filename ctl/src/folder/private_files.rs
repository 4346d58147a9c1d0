//! Finds the files with secrets that a Dockerfile copies into its image.
//!
//! A file is followed through the stages, because many builds read `.env` in one stage and ship
//! only the result. What `RUN` does with a file is unknown.

use super::sources::fits;
use std::collections::BTreeSet;

/// Limits the tracked copies of a file, because each `COPY --from` can double their number.
const COPIES_MAX: usize = 64;

/// A path, split into its components.
type Names = Vec<String>;

#[derive(Clone, Default)]
struct Stage {
    name: String,
    workdir: Names,
    /// Where the stage has the file.
    copies: BTreeSet<Names>,
}

/// Whether `file` from a build context ends up in the image. `context` names the build context, and
/// defaults to the main context. `target` names the stage to build, and defaults to the last stage.
pub fn reaches_image(
    steps: &[Vec<String>],
    target: Option<&str>,
    context: Option<&str>,
    file: &str,
) -> bool {
    // Each `Stage` lists in `copies` the paths at which it contains the file. Treat the build
    // context as a stage that has the file at its original path, and then simulate the `steps`.
    let in_context = Stage { copies: [resolve(&[], file)].into(), ..Stage::default() };
    let mut stages: Vec<Stage> = Vec::new();
    for (verb, words) in steps.iter().filter_map(|step| step.split_first()) {
        let (flags, operands) =
            words.split_at(words.iter().take_while(|word| word.starts_with("--")).count());
        let from = match verb.as_str() {
            "FROM" => operands.first().map(String::as_str),
            _ => flags.iter().find_map(|flag| flag.strip_prefix("--from=")),
        };
        // Find the stage that this step reads from. `from` and `context` are both `None` if a plain
        // `COPY` reads the main context and the file is in that context.
        let source = if from == context {
            Some(&in_context)
        } else {
            from.and_then(|name| find(&stages, name))
        };
        let source = source.cloned().unwrap_or_default();

        match (verb.as_str(), stages.last_mut()) {
            ("FROM", _) => {
                // The operands are `IMAGE AS NAME`.
                let name = operands.get(2).cloned().unwrap_or_default();
                stages.push(Stage { name, ..source });
            }
            ("WORKDIR", Some(stage)) => {
                stage.workdir = resolve(&stage.workdir, &operands.join(" "))
            }
            ("COPY" | "ADD", Some(stage)) => stage.copy(&source, flags, operands),
            _ => {}
        }
    }

    let image = target.map_or(stages.last(), |name| find(&stages, name));
    image.is_some_and(|stage| !stage.copies.is_empty())
}

impl Stage {
    /// Simulates a `COPY` or `ADD` from the stage `source` into this stage. `flags` and `operands`
    /// are the words of the instruction.
    ///
    /// Only one secret file is tracked, but it may have been copied to several paths, which each
    /// stage lists in `copies`. This adds its new paths to `self.copies`.
    fn copy(&mut self, source: &Stage, flags: &[String], operands: &[String]) {
        // The operands are either a JSON list or plain words. The last one is the destination.
        let joined = operands.join(" ");
        let paths: Vec<&str> =
            match joined.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                Some(list) => list.split(',').map(str::trim).collect(),
                None => operands.iter().map(String::as_str).collect(),
            };
        let Some((destination, patterns)) = paths.split_last() else { return };
        let is_excluded = |names: &[String]| {
            let mut excluded = flags.iter().filter_map(|flag| flag.strip_prefix("--exclude="));
            excluded.any(|pattern| components_after_match(pattern, names).is_some())
        };
        // Paths are lists of components. `subpath` is the file's path below the matched folder. For
        // example, `COPY app /srv` with the file `app/conf/.env` gives `["conf", ".env"]`.
        for file in source.copies.iter().take(COPIES_MAX) {
            for mut subpath in
                patterns.iter().filter_map(|pattern| components_after_match(pattern, file))
            {
                // `COPY .env /app/` keeps the file's name, and gives `/app/.env`.
                let matches_file_itself = subpath.is_empty();
                let is_destination_folder = destination.ends_with(['/', '.']);
                if matches_file_itself && is_destination_folder {
                    subpath = &file[file.len().saturating_sub(1)..];
                }
                if !is_excluded(subpath) {
                    self.copies.insert([&resolve(&self.workdir, destination), subpath].concat());
                }
            }
        }
    }
}

/// Finds a build stage by name or index.
fn find<'a>(stages: &'a [Stage], name: &str) -> Option<&'a Stage> {
    let named = stages.iter().find(|stage| stage.name.eq_ignore_ascii_case(name));
    named.or_else(|| stages.get(name.parse::<usize>().ok()?))
}

/// If `pattern` matches `file` or one of its parent folders, returns the components of `file` after
/// the match. They are empty if the file itself matches.
fn components_after_match<'a>(pattern: &str, file: &'a [String]) -> Option<&'a [String]> {
    if let Some(pattern) = pattern.strip_prefix("**/") {
        let pattern = pattern.trim_start_matches("**/");
        return (0..file.len())
            .find_map(|skipped| components_after_match(pattern, &file[skipped..]));
    }
    let parts = resolve(&[], pattern);
    let (start, rest) = file.split_at_checked(parts.len())?;
    parts.iter().zip(start).all(|(part, name)| fits(part, name)).then_some(rest)
}

/// Splits `path` into its components, starting from `workdir` if it is relative, and resolves `.`
/// and `..`.
fn resolve(workdir: &[String], path: &str) -> Names {
    let mut names = if path.starts_with('/') { Vec::new() } else { workdir.to_vec() };
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            _ => names.push(name.to_owned()),
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::sources::{Listings, Sources};
    use disco_compose::steps_of_dockerfile;
    use std::fs;

    #[test]
    fn a_file_is_followed_into_the_image() {
        let steps = |last: &str| {
            let first = "FROM a AS build\nENV HOME /app\nWORKDIR $HOME\nCOPY . .";
            steps_of_dockerfile(&format!("{first}\nFROM b\n{last}"), &[].into())
        };
        for (last, expected) in [
            ("copy --chown=1 ./ /app", true),
            ("ADD [\"a\", \".env\", \"/app/\"]", true),
            ("COPY * /app/", true),
            ("COPY src *.json .", false),
            ("ARG DIR=src\nCOPY $DIR .", false),
            ("COPY --exclude=**/.env* . .", false),
            ("COPY <<EOF .env\nCOPY . .\nEOF", false),
            ("COPY --from=build /app/dist .", false),
            ("COPY --from=build /app .", true),
            ("COPY --from=0 /app/.env .", true),
            ("COPY --from=other . .", false),
            ("FROM build", true),
            ("COPY", false),
        ] {
            assert_eq!(reaches_image(&steps(last), None, None, ".env"), expected, "{last}");
        }
        assert!(reaches_image(&steps(""), Some("build"), None, "api/.env"));
        assert!(reaches_image(&steps("COPY --from=other . ."), None, Some("other"), ".env"));
    }

    #[test]
    fn env_files_and_logins_are_found_until_they_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        for name in [".env", ".env.latest", ".env.example", "db.env", "sample.env", "main.py"] {
            write(name, "A=1");
        }
        write("line", r#"{"cluster":{},"key":"PRIVATE KEY-----"}"#);
        let sources = Sources::new(folder.path(), "Dockerfile");
        let find = || Vec::from_iter(Listings::default().of(&sources).unwrap().private_files());
        let found = find();
        assert_eq!(found, [".env", ".env.latest", "db.env", "line"]);
        fs::write(sources.ignore_file(), found.join("\n")).unwrap();
        assert!(find().is_empty());
    }
}
