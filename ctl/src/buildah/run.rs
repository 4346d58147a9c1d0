//! Rewrites a Dockerfile's `RUN` steps for Buildah, with which the cluster's nodes build images.
//! Where the result still differs from that of Docker's BuildKit, the user gets a warning.
//!
//! The workarounds use a few helper programs, which each `RUN` step finds in `TOOLS_DIR`.

use super::{
    build::short_digest,
    expansion::{evaluate, translate_variable_references},
    mount::Mount,
    rewriter::{Rewriter, TOOLS_DIR, cache_key},
};
use disco_compose::dockerfile_syntax::{Instruction, split_words};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// Emits a `RUN` step so that Buildah, which builds on the nodes, gives the same result as Docker's
/// BuildKit. Translates its mounts, emulates secrets in environment variables, and warns about what
/// still differs.
///
/// # Errors
/// A build context cannot be read.
pub fn rewrite(rewriter: &mut Rewriter, mut step: Instruction) -> Result<(), String> {
    // A `RUN` creates the folder of an earlier `WORKDIR`, so no extra step has to do that.
    rewriter.stage.pending_workdir = None;
    let hint_if_step_fails = hint_for_failure(rewriter, &step.to_string());

    // Some workarounds need shell commands that run before the step's own command.
    let setup_commands = rewrite_mounts(rewriter, &mut step)?;
    move_shebang_script_to_file(rewriter, &mut step);
    if !setup_commands.is_empty() {
        prepend(&mut step, &setup_commands);
    }
    rewriter.emit_with_hint(&step, hint_if_step_fails);
    Ok(())
}

/// Rewrites the `--mount` flags of a `RUN` step for Buildah, and warns about other flags that it
/// may not honour. Returns the shell commands that must run before the step's own command.
fn rewrite_mounts(rewriter: &mut Rewriter, step: &mut Instruction) -> Result<String, String> {
    let shell = rewriter.stage.shell.as_ref();
    let has_posix_shell = shell.is_none_or(|words| words.iter().any(|word| word.ends_with("sh")));

    let mut setup_commands = String::new();
    // The mount points that lie inside another folder than `/`, like `/home/app/.cache`.
    let mut nested_targets = Vec::new();
    for flag in std::mem::take(&mut step.flags) {
        if flag == "--network=none" || flag.starts_with("--security=") {
            rewriter.warn(&format!("do not rely on `{flag}` on a node"));
        }
        let Some(mut mount) = Mount::parse(&translate_variable_references(rewriter, &flag)) else {
            step.flags.push(flag);
            continue;
        };
        fix_mount_source(rewriter, &mut mount)?;
        if is_nested(mount.option("target")) {
            nested_targets.push(mount.option("target").to_owned());
        }
        // Buildah cannot put a secret into an environment variable, so the shell has to do that.
        match mount.options.remove("env") {
            Some(variable) => setup_commands += &export_secret(step, mount, &variable),
            None => step.flags.push(mount.to_string()),
        }
    }
    if !setup_commands.is_empty() && !has_posix_shell {
        rewriter.warn("on a node, a secret with `env` needs a POSIX shell");
    }

    // Buildah omits a mount point's parent folders from the layer unless they have changed
    // themselves. An omitted folder would belong to root in the image, so touch each of them.
    if !nested_targets.is_empty() && has_posix_shell {
        setup_commands += &format!("{TOOLS_DIR}/touch-above {}; ", nested_targets.join(" "));
    } else if !nested_targets.is_empty() {
        rewriter.warn(
            "on a node, root may become the owner of the folders above a mount, because SHELL is \
             not a POSIX shell",
        );
    }
    Ok(setup_commands)
}

/// If the step is `RUN <<EOF` with a here-document that begins with `#!`, saves that script as a
/// file in `TOOLS_DIR`, and makes the step run the file. Buildah would otherwise mount the script
/// below `/dev`, which does not work in the chroot in which the step runs.
fn move_shebang_script_to_file(rewriter: &mut Rewriter, step: &mut Instruction) {
    if is_heredoc_script(step) && step.documents[0].content.starts_with("#!") {
        let content = step.documents.remove(0).content;
        let path = format!("{TOOLS_DIR}/{}", short_digest(&content));
        step.operands = json!([path]).to_string();
        rewriter.output.scripts.insert(path, content);
    }
}

/// Returns a hint to show if the `RUN` step with this `text` fails, because it seems to do
/// something that a build on a node does not allow. Returns an empty string otherwise.
fn hint_for_failure(rewriter: &Rewriter, text: &str) -> &'static str {
    let opens_output = text.contains("/dev/stdout") || text.contains("/dev/stderr");
    if text.contains("mknod") {
        "on a node, a step cannot create device files"
    } else if opens_output && !rewriter.stage.is_root {
        "on a node, only root can open /dev/stdout and /dev/stderr; write >&1 or >&2"
    } else {
        ""
    }
}

/// Works around Buildah's problems with the source of a `RUN --mount`.
///
/// # Errors
/// A build context cannot be read.
fn fix_mount_source(rewriter: &mut Rewriter, mount: &mut Mount) -> Result<(), String> {
    // Stage names are case-sensitive only in Buildah, so use the spelling of the `FROM` line.
    if let Some(name) = rewriter.canonical_stage_name(mount.option("from")) {
        mount.set("from", &name);
    }

    // A mount from a stage or an image has no context folder, and so no local path.
    let source = evaluate(mount.option("source"), rewriter.values()).trim_matches('/').to_owned();
    let context_folder = rewriter.build.folder(mount.option("from"));
    let local_path: Option<PathBuf> =
        context_folder.map(|folder| folder.join(&source).components().collect());

    // Buildah's cache does not notice changes to files in a stage or behind a symbolic link. For
    // such a mount, make the step run again whenever any input of the build changes.
    if cache_misses_changes(mount, local_path.as_deref()) {
        rerun_after_any_change(rewriter)?;
    }
    // If a single file is mounted writable, Buildah gives the step an empty file, so make such a
    // mount read-only. An empty `source` means the root folder, which cannot be a single file.
    let is_root_folder = source.is_empty();
    if mount.kind == "bind" && mount.is_writable == Some(true) && !is_root_folder {
        fix_writable_file(rewriter, mount, local_path.as_deref());
    }
    Ok(())
}

/// Whether Buildah's cache may fail to notice a change in the mounted files. The cache sees local
/// files, but not those of a stage or behind a symbolic link.
fn cache_misses_changes(mount: &Mount, local_path: Option<&Path>) -> bool {
    let Some(path) = local_path else { return may_name_stage(mount.option("from")) };
    // A source with a variable might turn out to be a link.
    mount.kind == "bind" && (mount.option("source").contains('$') || path.is_symlink())
}

/// Makes the next step run again whenever any input of the build changes, by inserting a dummy
/// `ARG` that is named after the digest of all inputs.
fn rerun_after_any_change(rewriter: &mut Rewriter) -> Result<(), String> {
    rewriter.warn(
        "on a node, a step that mounts a stage or a symbolic link runs again after any change",
    );
    let digest = rewriter.build.digest().map_err(|it| format!("cannot read a context: {it}"))?;
    rewriter.insert("ARG", cache_key(digest));
    Ok(())
}

/// Makes a writable bind mount read-only if its source is a single file, because Buildah would give
/// the step an empty file. Without a `local_path`, the source cannot be examined, so only warns.
fn fix_writable_file(rewriter: &mut Rewriter, mount: &mut Mount, local_path: Option<&Path>) {
    let source = mount.option("source");
    match local_path {
        Some(path) if path.is_file() => {
            rewriter.warn(&format!(
                "on a node, the mounted file {source} is read-only; COPY it if the step must \
                 change it"
            ));
            // Use the default, which for a bind mount is read-only.
            mount.is_writable = None;
        }
        Some(_) => {}
        None => rewriter.warn(&format!(
            "on a node, {source} is empty if it is a single file; mount a file without `rw`"
        )),
    }
}

/// Whether the `from` option of a mount may name a build stage instead of an image. A name with a
/// tag or a path, like `alpine:3`, is an image, unless it has a variable, which could expand to
/// anything.
fn may_name_stage(from: &str) -> bool {
    let has_variable = from.contains('$');
    let has_tag_or_path = from.contains([':', '/']);
    !from.is_empty() && (has_variable || !has_tag_or_path)
}

/// Returns whether a mount's `target` may have parent folders other than `/`. Also returns false if
/// it has characters that are special to a shell, because the caller inserts it into a command
/// unquoted.
fn is_nested(target: &str) -> bool {
    let name = target.strip_prefix('/').map(|path| path.trim_end_matches('/'));
    let is_at_top = name.is_some_and(|name| !name.contains(['/', '$']));
    !target.is_empty() && !is_at_top && !target.contains(|c| " \t\\;&|()<>'\"".contains(c))
}

/// Emulates BuildKit's `--mount=type=secret,env=VARIABLE`. Adds a flag to `step` that mounts the
/// secret as a file, and returns the shell commands that export that file's content as `variable`.
/// This keeps the value out of the cache key and the image's history.
fn export_secret(step: &mut Instruction, mut mount: Mount, variable: &str) -> String {
    // With a `target`, the step wants the secret as a file there too.
    if !mount.option("target").is_empty() {
        step.flags.push(mount.to_string());
    }
    let file = format!("/.secret-{variable}");
    mount.set("target", &file);
    mount.set("mode", "0444");
    step.flags.push(mount.to_string());

    // The dot preserves newlines at the end of the value.
    format!(
        "{variable}=$({TOOLS_DIR}/busybox cat {file} 2>/dev/null; echo .); \
         {variable}=${{{variable}%.}}; export {variable}; "
    )
}

/// Whether the step is like `RUN <<EOF`, where the here-document is the script.
fn is_heredoc_script(step: &Instruction) -> bool {
    let after_opener = step.operands.strip_prefix("<<").map(|rest| rest.trim_start_matches('-'));
    step.documents.len() == 1 && after_opener.is_some_and(|it| split_words(it, '\\').len() == 1)
}

/// Makes the step run these shell commands before its own command.
fn prepend(step: &mut Instruction, commands: &str) {
    if is_heredoc_script(step) {
        step.documents[0].content.insert_str(0, &format!("{commands}\n"));
    } else if let Some(words) = step.exec_form() {
        let (busybox, script) = (format!("{TOOLS_DIR}/busybox"), format!("{commands}exec \"$@\""));
        let shell = [busybox, "sh".into(), "-c".into(), script, "sh".into()];
        step.operands = Value::from_iter(shell.into_iter().chain(words)).to_string();
    } else {
        step.operands.insert_str(0, commands);
    }
}
