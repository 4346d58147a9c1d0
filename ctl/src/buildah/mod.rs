//! `disco __dockerfile`: rewrites a Dockerfile, so that Buildah builds the image that Docker's
//! BuildKit would build. The cluster's nodes build with Buildah, but users expect Docker's result.
//! Where a difference remains, the user gets a warning.
//!
//! `scripts/builder/disco-build` runs this command before each `buildah build`.

mod build;
mod copy;
mod expansion;
mod mount;
mod rewriter;
mod run;
mod settings;
mod stages;
#[cfg(test)]
mod tests;
mod variables;

use build::Build;
use disco_compose::dockerfile_syntax::{Dockerfile, Instruction};
use rewriter::{Output, Rewriter};
use std::{
    env,
    fs::{self, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    process::ExitCode,
};

/// The instructions in whose operands the builder expands variables.
const EXPANDED: [&str; 11] = [
    "ADD",
    "ARG",
    "COPY",
    "ENV",
    "EXPOSE",
    "FROM",
    "LABEL",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];

/// Takes the Dockerfile's path, and the options and environment of `buildah build`. Prints the new
/// Dockerfile, and writes `PATH.lines` and `PATH.bases` (see [`rewriter::Output`]).
pub fn main() -> ExitCode {
    match rewrite_file(&Vec::from_iter(env::args().skip(2))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `disco __dockerfile DOCKERFILE [OPTION…] CONTEXT`, and prints the Dockerfile as rewritten
/// for Buildah. Also writes the scripts that the new Dockerfile runs, and two files for the calling
/// script: `DOCKERFILE.lines` maps steps to their original lines, and `DOCKERFILE.bases` has
/// warnings that depend on the base images.
fn rewrite_file(arguments: &[String]) -> io::Result<()> {
    let [path, options @ .., context] = arguments else {
        return Err(io::Error::other("usage: disco __dockerfile DOCKERFILE [OPTION…] CONTEXT"));
    };
    let text = String::from_utf8_lossy(&fs::read(path)?).into_owned();
    let output = rewrite(&Build::new(text, options, context)).map_err(io::Error::other)?;

    for warning in &output.warnings {
        eprintln!("warning: {warning}");
    }
    for (script, content) in &output.scripts {
        fs::write(script, content)?;
        fs::set_permissions(script, Permissions::from_mode(0o755))?;
    }
    fs::write(format!("{path}.lines"), output.lines)?;
    fs::write(format!("{path}.bases"), output.base_warnings)?;
    io::stdout().write_all(output.dockerfile.as_bytes())
}

/// Rewrites the Dockerfile of `build`, so that Buildah builds the same image as Docker's BuildKit
/// would.
///
/// # Errors
/// A line has no known instruction, or a context cannot be read.
fn rewrite(build: &Build) -> Result<Output, String> {
    let dockerfile = Dockerfile::parse(&build.dockerfile);
    let mut rewriter = Rewriter::new(build, dockerfile.escape);
    settings::check_directives(&mut rewriter, &dockerfile.directives);
    variables::define_builtin(&mut rewriter, &dockerfile.instructions);

    for instruction in dockerfile.instructions {
        rewriter.line = instruction.line;
        for step in variables::split_dependent_arguments(instruction, dockerfile.escape) {
            rewrite_step(&mut rewriter, step).map_err(|error| rewriter.at_line(&error))?;
        }
    }

    stages::finish(&mut rewriter);
    Ok(rewriter.output)
}

/// Rewrites one Dockerfile instruction for Buildah, and appends it to the rewriter's output, with
/// any extra steps that it needs. Fails if the instruction is unknown, or if the files of a build
/// context cannot be read.
fn rewrite_step(rewriter: &mut Rewriter, mut step: Instruction) -> Result<(), String> {
    if step.to_string().contains(char::REPLACEMENT_CHARACTER) {
        rewriter.warn("on a node, bytes that are not UTF-8 are replaced");
    }

    // In BuildKit, `WORKDIR` creates its folder at once, owned by the current user. Buildah does
    // that only at the next `RUN`. So if that is still pending, insert an empty `RUN` before a step
    // that writes files, or changes the user or the folder.
    if matches!(step.verb.as_str(), "ADD" | "COPY" | "USER" | "WORKDIR") {
        stages::create_workdir(rewriter);
    }
    if step.verb == "FROM" {
        stages::finish(rewriter);
    }
    // `EXPANDED` lists the instructions in which the builder substitutes variables like `$A`.
    if EXPANDED.contains(&step.verb.as_str()) {
        // The directive `# escape` can make the backtick the escape character. On a node, that
        // works for line continuations, but not inside an instruction's operands.
        if rewriter.escape == '`' && step.operands.contains(['\\', '`']) {
            rewriter.warn("on a node, `escape` applies only to the ends of lines");
        }
        step.operands = expansion::translate_variable_references(rewriter, &step.operands);
    }

    match step.verb.as_str() {
        "FROM" => stages::begin(rewriter, step),
        "USER" => stages::user(rewriter, &step),
        "WORKDIR" => stages::workdir(rewriter, &step),
        "ARG" => variables::arg(rewriter, step),
        "ENV" => variables::env(rewriter, &step),
        "RUN" => run::rewrite(rewriter, step)?,
        "ADD" | "COPY" => copy::rewrite(rewriter, step),
        "CMD" | "ENTRYPOINT" => settings::command(rewriter, step),
        "EXPOSE" => settings::expose(rewriter, step),
        "SHELL" => {
            rewriter.stage.shell = step.exec_form();
            rewriter.emit(&step);
        }
        "ONBUILD" => {
            rewriter
                .warn("on a node, the step after ONBUILD may give another result than in Docker");
            rewriter.emit(&step);
        }
        "HEALTHCHECK" | "LABEL" | "MAINTAINER" | "STOPSIGNAL" | "VOLUME" => rewriter.emit(&step),
        other => return Err(format!("there is no instruction {other}")),
    }
    Ok(())
}
