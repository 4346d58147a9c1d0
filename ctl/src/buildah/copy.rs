//! Rewrites a Dockerfile's `COPY` and `ADD` steps for Buildah, with which the cluster's nodes build
//! images. Where the result still differs from that of Docker's BuildKit, the user gets a warning.

use super::{
    expansion::{evaluate, translate_variable_references},
    rewriter::Rewriter,
};
use crate::folder::sources::fits;
use disco_compose::dockerfile_syntax::{Instruction, unquote};
use std::{fs, path::Path};

const WILDCARDS: [char; 3] = ['*', '?', '['];
/// The characters that Buildah would interpret in a here-document. `LETTER_ARGUMENTS` declares a
/// build argument for each of them, in the same order.
const LETTERS: &str = r#""'\$"#;
const LETTER_ARGUMENTS: &str =
    r#"DISCO_LETTER_1='"' DISCO_LETTER_2="'" DISCO_LETTER_3="\\" DISCO_LETTER_4='$'"#;

/// Emits a `COPY` or `ADD` step so that Buildah, which builds on the nodes, gives the same result
/// as Docker's BuildKit. Warns where that is not possible.
pub fn rewrite(rewriter: &mut Rewriter, mut step: Instruction) {
    // Find the local folder to copy from, if any, and the sources: all operands but the last.
    let from = step.flag("--from").unwrap_or_default();
    let folder = rewriter.build.folder(&from);
    let words = || step.operands.split_whitespace().map(str::to_owned).collect();
    let mut sources = step.exec_form().unwrap_or_else(words);
    sources.pop();

    // If all sources are patterns without a match, BuildKit copies nothing, and Buildah fails. So
    // leave the step out.
    if let Some(folder) = folder
        && !sources.is_empty()
        && sources.iter().all(|source| is_pattern_without_match(folder, source))
    {
        return;
    }

    // A pattern cannot be tested here if it has a variable, or applies to a stage or an image.
    // Prepare a hint, which is shown if the step fails.
    let has_pattern = sources.iter().any(|source| source.contains(WILDCARDS));
    let is_untestable = folder.is_none() || step.operands.contains('$');
    let hint =
        if has_pattern && is_untestable { "on a node, this pattern must match a file" } else { "" };

    warn_of_differences(rewriter, &step, &sources, folder);
    rewrite_here_documents(rewriter, &mut step);
    rewrite_flags(rewriter, &mut step, &from, &sources);
    rewriter.emit_with_hint(&step, hint);
}

/// Rewrites the here-documents of a step like `COPY <<EOF /file`, so that Buildah writes the same
/// text as BuildKit.
///
/// Buildah would interpret quotes and backslashes in the text. So each such character is replaced
/// with a build argument that expands to it: for example, `"` becomes `${DISCO_LETTER_1}`.
fn rewrite_here_documents(rewriter: &mut Rewriter, step: &mut Instruction) {
    for document in step.documents.iter_mut().filter(|document| document.expands) {
        let with_placeholders = without_escapes(&document.content);
        document.content = translate_variable_references(rewriter, &with_placeholders);
    }

    // Declare those build arguments before the step, if it uses any.
    if step.documents.iter().any(|document| document.content.contains("${DISCO_LETTER_")) {
        rewriter.insert("ARG", LETTER_ARGUMENTS.into());
    }
}

/// Rewrites the flags of a `COPY` or `ADD` step for Buildah. `from` is the value of its `--from`,
/// and `sources` are the paths that it copies.
fn rewrite_flags(rewriter: &mut Rewriter, step: &mut Instruction, from: &str, sources: &[String]) {
    let has_chown = step.flag("--chown").is_some();
    for flag in std::mem::take(&mut step.flags) {
        match flag.split_once('=').unwrap_or((&flag, "true")) {
            // Stage names are case-sensitive only in Buildah, so use the spelling of the `FROM`
            // line.
            ("--from", _) => match rewriter.canonical_stage_name(from) {
                Some(name) => step.flags.push(format!("--from={name}")),
                None => step.flags.push(flag),
            },
            ("--exclude", pattern) => step.flags.extend(exclusions(rewriter, pattern, sources)),
            // In BuildKit, `COPY --link --chown=app` also makes `app` the owner of destination
            // folders that exist already. The user may rely on that, so keep `--link`.
            ("--link", "true") if has_chown => {
                // Buildah finds a `--link` step in its cache only if the step before it has made a
                // layer. A `RUN` that does nothing makes one.
                if !rewriter.stage.ends_with_layer {
                    rewriter.insert_empty_run(step.line);
                }
                step.flags.push(flag);
            }
            // Without `--chown`, drop `--link`, because it can defeat Buildah's cache. Warn of the
            // one difference: BuildKit would make root the owner of existing destination folders.
            ("--link", "true") => rewriter.warn(
                "on a node, `--link` without `--chown` does not give existing folders to root",
            ),
            _ => step.flags.push(translate_variable_references(rewriter, &flag)),
        }
    }
}

/// Warns where Buildah will produce other files, owners or modes for this `COPY` or `ADD` than
/// Docker's BuildKit would. `sources` are the step's source operands, and `folder` is the local
/// context that it copies from, if any.
fn warn_of_differences(
    rewriter: &mut Rewriter,
    step: &Instruction,
    sources: &[String],
    folder: Option<&Path>,
) {
    let sources = Vec::from_iter(sources.iter().map(|it| evaluate(it, rewriter.values())));

    if let Some(mode) = step.flag("--chmod").map(|mode| evaluate(&mode, rewriter.values())) {
        let is_folder =
            |source: &String| folder.is_some_and(|it| it.join(relative(source)).is_dir());
        if mode.contains(['+', '-', '=']) {
            rewriter.warn("on a node, `--chmod` takes only a number");
        } else if !mode.ends_with("755") && sources.iter().any(is_folder) {
            rewriter
                .warn("on a node, a new destination folder gets the mode 755 despite `--chmod`");
        }
    }

    let is_repository = |source: &String| {
        let address = source.split(['#', '?']).next().unwrap_or_default();
        address.contains(':') && address.ends_with(".git")
    };
    if step.verb == "ADD" && sources.iter().any(is_repository) {
        rewriter.warn("on a node, the image also gets the repository's .git folder");
    }

    let is_local_archive = |source: &String| {
        let is_tar = |ending| matches!(ending, "tar" | "tgz" | "tbz" | "tbz2" | "txz");
        !source.contains("://") && source.split('.').skip(1).any(is_tar)
    };
    if step.verb == "ADD" && step.flag("--chown").is_some() && sources.iter().any(is_local_archive)
    {
        rewriter
            .warn("on a node, `--chown` does not apply to the files in an archive; add RUN chown");
    }
}

/// Rewrites the content of a here-document so that Buildah expands it as BuildKit does. BuildKit
/// removes escaping backslashes and gives quotes no meaning; Buildah does the opposite. So quotes,
/// literal backslashes and escaped dollar signs are replaced with the build arguments
/// `DISCO_LETTER_n`, which the caller must declare.
fn without_escapes(content: &str) -> String {
    let mut result = String::new();
    let mut chars = content.chars();
    while let Some(c) = chars.next() {
        let literal = if c == '\\' { chars.next().unwrap_or(c) } else { c };
        match LETTERS.find(literal) {
            Some(index) if c != '$' => result += &format!("${{DISCO_LETTER_{}}}", index + 1),
            _ => result.push(literal),
        }
    }
    result
}

/// Translates `--exclude=pattern` of a `COPY` or `ADD` into one flag for each of its `sources`.
/// BuildKit matches the pattern relative to each source, but Buildah relative to the root of the
/// context or stage.
fn exclusions(rewriter: &mut Rewriter, pattern: &str, sources: &[String]) -> Vec<String> {
    let pattern = unquote(pattern, '\\');
    let (negation, pattern) = pattern.split_at(usize::from(pattern.starts_with('!')));

    let mut flags = Vec::new();
    for source in sources {
        // In `COPY --exclude=a.txt *.txt /`, BuildKit omits `a.txt`. The translated pattern is
        // `*.txt/a.txt`, which matches only inside folders, so Buildah copies the file. Warn of
        // that.
        if relative(source).rsplit('/').next().is_some_and(|name| name.contains(WILDCARDS)) {
            rewriter.warn(&format!(
                "on a node, `--exclude` holds only inside the folders that {source} names"
            ));
        }
        let path = relative(&format!("{source}/{pattern}")).replace(' ', "\\ ");
        flags.push(format!("--exclude={negation}{path}"));
    }
    flags
}

/// The path without a leading slash, and without empty components and `.`.
fn relative(path: &str) -> String {
    Vec::from_iter(path.split('/').filter(|name| !matches!(*name, "" | "."))).join("/")
}

/// Whether the source is a pattern that certainly matches nothing in the folder.
fn is_pattern_without_match(folder: &Path, source: &str) -> bool {
    let is_simple = ["\"", "'", "$", "\\", ":", "..", "**"].iter().all(|it| !source.contains(it));
    source.contains(WILDCARDS) && is_simple && !has_match(folder, &relative(source))
}

fn has_match(folder: &Path, pattern: &str) -> bool {
    let (first, rest) = pattern.split_once('/').unwrap_or((pattern, ""));
    fs::read_dir(folder).into_iter().flatten().flatten().any(|entry| {
        fits(first, &entry.file_name().to_string_lossy())
            && (rest.is_empty() || has_match(&entry.path(), rest))
    })
}
