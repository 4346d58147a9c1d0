//! Handles a Dockerfile's `FROM`, `USER` and `WORKDIR` instructions.
//!
//! The cluster builds images with Buildah. The `Rewriter` translates a Dockerfile step by step, so
//! that Buildah builds what Docker's BuildKit would. For that, it tracks the current user and
//! working directory of each build stage.

use super::{
    expansion::evaluate,
    rewriter::{Rewriter, Stage},
    variables,
};
use disco_compose::dockerfile_syntax::{Instruction, split_words};

/// Emits a `FROM` step, and makes its stage the rewriter's current one. A stage that is based on an
/// earlier stage inherits that stage's user, shell and variables. Call [`finish`] for the previous
/// stage first.
pub fn begin(rewriter: &mut Rewriter, mut step: Instruction) {
    let words = split_words(&step.operands, rewriter.escape);
    let written = words.first().copied().unwrap_or_default();
    let name = words.get(2).map(|name| name.to_string());
    let base = evaluate(written, &rewriter.globals);
    let parent = rewriter.stage_named(&base).cloned();

    // BuildKit ignores the case of stage names, but Buildah does not. Correct the spelling, or warn
    // if the name comes from a variable.
    match parent.as_ref().and_then(|parent| parent.name.as_ref()) {
        Some(declared) if written.contains('$') => check_case(rewriter, &base, declared),
        Some(declared) => step.operands = step.operands.replacen(written, declared, 1),
        None => {}
    }
    if let (Some(target), Some(name)) = (&rewriter.build.target, &name) {
        check_case(rewriter, target, name);
    }

    // Begin with the parent stage's settings, or else with defaults. The user is known to be root
    // only in `scratch`, because any other image may set its own `USER`.
    let is_from_image = parent.is_none();
    let fresh_stage = Stage { is_root: base == "scratch", base_image: base, ..Stage::default() };
    let number = rewriter.finished_stages.len() + 1;
    rewriter.stage = Stage { number, name, steps: 0, ..parent.unwrap_or(fresh_stage) };
    rewriter.emit(&step);

    if is_from_image {
        // The pattern finds a non-empty `OnBuild` list in the image's JSON configuration.
        let warning = "the ONBUILD steps of this image may give another result than in Docker";
        rewriter.warn_if_base_image_config_matches(r#""OnBuild":.?\[""#, warning);
    } else {
        variables::inherit_arguments(rewriter);
    }
}

/// Emits the steps that the current stage still needs, and returns to the global scope.
pub fn finish(rewriter: &mut Rewriter) {
    if rewriter.stage.number > 0 {
        create_workdir(rewriter);
        variables::restore_overridden(rewriter);
        rewriter.finished_stages.push(std::mem::take(&mut rewriter.stage));
    }
}

pub fn user(rewriter: &mut Rewriter, step: &Instruction) {
    rewriter.stage.is_root = step.operands.split(':').all(|id| matches!(id, "root" | "0"));
    rewriter.emit(step);
}

/// Emits a `WORKDIR` step. Unless the user is known to be root, notes that the folder must still be
/// created with the right owner; see `create_workdir`.
pub fn workdir(rewriter: &mut Rewriter, step: &Instruction) {
    if !rewriter.stage.is_root {
        rewriter.stage.pending_workdir = Some(step.line);
    }
    rewriter.emit(step);
}

/// Creates the folder of the last `WORKDIR`, if that is still due. BuildKit creates the folder at
/// once, for the current user. In Buildah, only a `RUN` step gives the folder to that user.
pub fn create_workdir(rewriter: &mut Rewriter) {
    if let Some(line) = rewriter.stage.pending_workdir.take() {
        rewriter.insert_empty_run(line);
    }
}

/// Warns if `used` and the stage name `declared` differ only in case. BuildKit would find that
/// stage, but Buildah does not.
fn check_case(rewriter: &mut Rewriter, used: &str, declared: &str) {
    if used != declared && used.eq_ignore_ascii_case(declared) {
        rewriter.warn(&format!("on a node, `{used}` does not name the stage `{declared}`"));
    }
}
