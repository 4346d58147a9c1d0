//! Finds the part of a context that a Dockerfile copies, so that a build need not look at the rest.

use super::{fits, secrets::is_env_file};
use disco_compose::instructions;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// With these flags, a step reads only its sources.
const PLAIN_FLAGS: [&str; 4] = ["--chown=", "--chmod=", "--link", "--exclude="];

/// Returns patterns for all files that the steps of `dockerfile` read from the build context
/// `folder`, so that only those need be sent. Returns `None` if the steps may read anything, or if
/// that is unclear.
///
/// The `ONBUILD` steps of a base image are not seen here, so the builder must rule them out.
pub fn copied_paths(folder: &Path, dockerfile: &str) -> Option<Vec<String>> {
    // `instructions`, the Dockerfile parser below, could mistake a shell's `<<` in a `RUN` step for
    // the start of a here-document. It would then miss the later steps, so give up.
    if dockerfile.contains("<<") {
        return None;
    }
    let mut paths = Vec::new();
    for step in instructions(dockerfile) {
        let Some((verb, words)) = step.split_first() else { continue };
        let (flags, operands) =
            words.split_at(words.iter().take_while(|word| word.starts_with("--")).count());
        match verb.to_ascii_uppercase().as_str() {
            "ONBUILD" => return None,
            "RUN" if flags.iter().any(|flag| may_mount_context(flag)) => return None,
            // A step with a flag like `--from` does not read the context. For the others, give up
            // at any flag that is not known to be harmless.
            "COPY" | "ADD" if !flags.iter().any(|flag| names_other_source(flag)) => {
                if !flags
                    .iter()
                    .all(|flag| PLAIN_FLAGS.iter().any(|plain_flag| flag.starts_with(plain_flag)))
                {
                    return None;
                }
                // The last operand is the destination.
                for source in operands.split_last()?.1 {
                    paths.push(pattern_of(folder, source)?);
                }
                // `COPY ["a","b"]` is a single operand here, so the loop has missed its sources.
                if operands.len() < 2 {
                    return None;
                }
            }
            _ => {}
        }
    }
    Some(paths)
}

/// Returns the env files in `folder` that a build of `dockerfile` does not read, although they lie
/// in its `context`. `name` is that of an additional context, and `None` for the main one.
pub fn unread_env_files(
    folder: &Path,
    context: &Path,
    name: Option<&str>,
    dockerfile: &str,
) -> Vec<PathBuf> {
    // Without `<<`, the lines of a here-document count as steps, and no step can be missed.
    let steps = instructions(&dockerfile.replace("<<", ""));
    let sources = Vec::from_iter(steps.iter().flat_map(|step| sources_of(step, name)));
    let files = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_unread = |path: &PathBuf| {
        let Ok(inside) = path.strip_prefix(context) else { return false };
        is_env_file(path) && !sources.iter().any(|source| may_include(context, source, inside))
    };
    files.filter(is_unread).collect()
}

/// Returns the paths that the steps of `dockerfile` name in the context with this `name`, without
/// expanding wildcards.
pub(super) fn named_paths(name: Option<&str>, dockerfile: &str) -> Vec<PathBuf> {
    let steps = instructions(&dockerfile.replace("<<", ""));
    let sources = steps.iter().flat_map(|step| sources_of(step, name));
    sources.map(|it| it.split('/').filter(|part| !matches!(*part, "" | ".")).collect()).collect()
}

/// Returns the paths that a `step` copies or mounts from the context with this `name`.
fn sources_of(step: &[String], name: Option<&str>) -> Vec<String> {
    let is_deferred = step.first().is_some_and(|verb| verb.eq_ignore_ascii_case("ONBUILD"));
    let Some((verb, words)) = step[usize::from(is_deferred)..].split_first() else {
        return Vec::new();
    };
    let (flags, operands) =
        words.split_at(words.iter().take_while(|word| word.starts_with("--")).count());
    let is_context = |from: Option<&str>| from == name || from.is_some_and(|it| it.contains('$'));
    match verb.to_ascii_uppercase().as_str() {
        "COPY" | "ADD" if is_context(flags.iter().find_map(|it| it.strip_prefix("--from="))) => {
            // The JSON form has lost its quotes, as in `[a, b]`.
            let mut paths = match operands.join(" ").strip_prefix('[') {
                Some(list) if list.ends_with(']') => {
                    list.split(',').map(|path| path.trim().to_owned()).collect()
                }
                _ => operands.to_vec(),
            };
            paths.pop();
            paths
        }
        "RUN" => {
            let source_of = |flag: &String| {
                let options = flag.strip_prefix("--mount=")?.split(',');
                let option = |key| options.clone().find_map(|option| option.strip_prefix(key));
                let is_bind = option("type=").is_none_or(|it| it == "bind" || it.contains('$'));
                let source = option("source=").or(option("src=")).unwrap_or(".");
                (is_bind && is_context(option("from="))).then(|| source.to_owned())
            };
            flags.iter().filter_map(source_of).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns whether copying `source` may read `file`. Both are relative to the build's `context`.
fn may_include(context: &Path, source: &str, file: &Path) -> bool {
    let parts = Vec::from_iter(source.split('/').filter(|part| !matches!(*part, "" | ".")));
    if source.contains("..") || meets_link(context, &parts) {
        return true;
    }
    // A variable or `**` may stand for any number of folders.
    let certain =
        parts.iter().take_while(|part| !part.contains(['$', '[']) && !part.contains("**"));
    certain.zip(file).all(|(part, name)| fits(part, &name.to_string_lossy()))
}

fn may_mount_context(flag: &str) -> bool {
    let is_other = |option: &str| matches!(option, "type=cache" | "type=secret" | "type=ssh");
    flag.strip_prefix("--mount=").is_some_and(|mount| !mount.split(',').any(is_other))
}

fn names_other_source(flag: &str) -> bool {
    flag.strip_prefix("--from=").is_some_and(|name| name.starts_with(char::is_alphanumeric))
}

/// Converts the `source` of a `COPY` to a pattern relative to the build context `folder`. Returns
/// `None` if the source is the whole context, has syntax that is not understood here, such as a
/// variable, or involves a symbolic link.
fn pattern_of(folder: &Path, source: &str) -> Option<String> {
    let is_plain = source.chars().all(|it| it.is_ascii_alphanumeric() || "/._-@+*?".contains(it));
    let parts = Vec::from_iter(source.split('/').filter(|part| !matches!(*part, "" | ".")));
    if !is_plain || source.contains("..") || source.contains("**") || parts.is_empty() {
        return None;
    }
    (!meets_link(folder, &parts)).then(|| parts.join("/"))
}

/// Whether a source pattern names or passes through a symlink. `COPY` follows such links, but not
/// links inside a copied folder.
fn meets_link(folder: &Path, parts: &[&str]) -> bool {
    let Some((part, rest)) = parts.split_first() else { return false };
    let Ok(entries) = fs::read_dir(folder) else { return false };
    entries
        .flatten()
        .filter(|entry| fits(part, &entry.file_name().to_string_lossy()))
        .any(|entry| entry.path().is_symlink() || meets_link(&entry.path(), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_is_narrowed_only_if_all_sources_are_certain() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("app")).unwrap();
        std::os::unix::fs::symlink("../lib", folder.path().join("app/link")).unwrap();
        for (steps, expected) in [
            ("copy --chown=1 ./app/ \\\n /p*.json $HOME", Some("lock app p*.json")),
            ("COPY --from=build . .\nRUN --mount=type=cache,target=/c make", Some("lock")),
            ("COPY . .", None),
            ("COPY app/.. .", None),
            ("COPY app/$NAME .", None),
            ("COPY --from=$STAGE a .", None),
            ("COPY --parents app/a .", None),
            ("ADD [\"a\",\"b\"]", None),
            ("ADD [\"a\", \"b\"]", None),
            ("COPY app/* .", None),
            ("COPY app/link/a .", None),
            ("RUN --mount=target=/s make", None),
            ("RUN echo $((1 <<2))\nCOPY a .", None),
            ("ONBUILD COPY a .", None),
        ] {
            let paths = copied_paths(folder.path(), &format!("FROM a\nCOPY lock .\n{steps}"));
            assert_eq!(paths.map(|paths| paths.join(" ")).as_deref(), expected, "{steps}");
        }
    }
}
