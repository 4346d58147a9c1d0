//! Checks the parser directives, and rewrites `CMD`, `ENTRYPOINT` and `EXPOSE`.

use super::{expansion::evaluate, rewriter::Rewriter};
use disco_compose::dockerfile_syntax::{Directive, Instruction, split_words};
use serde_json::Value;

/// The most ports to put into one `EXPOSE` step, because Buildah reads lines of at most 64 KiB.
const PORTS_PER_STEP: usize = 4096;

/// Warns about the Dockerfile's parser directives that Buildah ignores: a custom `# syntax=`
/// frontend, and `# check=error=true`.
pub fn check_directives(rewriter: &mut Rewriter, directives: &[Directive]) {
    for Directive { line, name, value } in directives {
        rewriter.line = *line;
        if name == "syntax" && !value.contains("docker/dockerfile") {
            rewriter.warn("a node ignores this `syntax`");
        }
        if name == "check" && value.contains("error=true") {
            rewriter.warn("a node does not run Docker's build checks");
        }
    }
}

/// Applies `SHELL` to the shell form of `CMD` or `ENTRYPOINT`. Buildah applies it only to `RUN`.
pub fn command(rewriter: &mut Rewriter, mut step: Instruction) {
    if !step.operands.is_empty() && step.exec_form().is_none() {
        if let Some(mut words) = rewriter.stage.shell.clone() {
            words.push(step.operands);
            step.operands = Value::from(words).to_string();
        } else {
            let warning =
                format!("{} does not use the base image's SHELL; repeat that here", step.verb);
            rewriter.warn_if_base_image_config_matches(r#""Shell":.?\[""#, &warning);
        }
    }
    rewriter.emit(&step);
}

/// Emits an `EXPOSE` step with forms like `80-82`, `53/UDP` and `8080:80` expanded into single
/// ports. BuildKit normalizes these, but Buildah would store them as they are written.
pub fn expose(rewriter: &mut Rewriter, step: Instruction) {
    let mut ports = Vec::new();
    for word in split_words(&step.operands, rewriter.escape) {
        let value = evaluate(word, rewriter.values());
        let is_plain = !value.contains(|c: char| c == '-' || c == ':' || c.is_uppercase());
        match value.split_whitespace().map(single_ports).collect::<Option<Vec<_>>>() {
            // The word needs expanding, and all its ports are valid.
            Some(listed) if !is_plain => ports.extend(listed.concat()),
            // Keep a plain word as it is. Keep an invalid one too, and leave it to Buildah.
            _ => ports.push(word.to_owned()),
        }
    }

    // An `EXPOSE` without ports has nothing to expand, so copy the original step. Otherwise the new
    // steps below replace it.
    if ports.is_empty() {
        rewriter.emit(&step);
    }

    // A large range needs several steps, because Buildah limits the length of a line.
    for ports in ports.chunks(PORTS_PER_STEP) {
        rewriter.insert("EXPOSE", ports.join(" "));
    }
}

/// Expands one word of `EXPOSE` into single ports: `8080:80-81/UDP` gives `80/udp` and `81/udp`.
/// Returns `None` if a port number is invalid.
fn single_ports(word: &str) -> Option<Vec<String>> {
    let (mapping, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    let range = mapping.rsplit(':').next()?;
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let ports = first.parse::<u16>().ok()?..=last.parse().ok()?;
    Some(ports.map(|port| format!("{port}/{}", protocol.to_lowercase())).collect())
}
