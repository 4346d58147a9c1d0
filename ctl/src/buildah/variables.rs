//! Rewrites a Dockerfile's `ARG` steps for Buildah, and tracks the variables that `ARG` and `ENV`
//! set. The cluster's nodes build images with Buildah, but users expect the result of Docker's
//! BuildKit.

use super::{
    build::short_digest,
    expansion::{evaluate, is_in_name},
    rewriter::{Argument, Rewriter, cache_key},
};
use disco_compose::dockerfile_syntax::{Instruction, split_words};

/// Defines the global arguments that BuildKit provides, such as `TARGETARCH`. `steps` are all
/// instructions of the Dockerfile.
pub fn define_builtin(rewriter: &mut Rewriter, steps: &[Instruction]) {
    rewriter.globals.extend(platform_arguments());

    // Buildah provides the platform's arguments itself, but not `TARGETSTAGE`, the name of the
    // stage that is being built.
    if rewriter.build.dockerfile.contains("TARGETSTAGE") {
        let last_stage = steps.iter().rfind(|step| step.verb == "FROM");
        let last_name = last_stage.and_then(|step| step.operands.split_whitespace().nth(2));
        let name = rewriter.build.target.clone().or(last_name.map(str::to_lowercase));
        let operands = format!("TARGETSTAGE={}", name.as_deref().unwrap_or("default"));
        arg(rewriter, Instruction { verb: "ARG".into(), operands, ..Instruction::default() });
    }
}

/// The names and values of `TARGETARCH` and its relatives. A node builds for its own processor.
fn platform_arguments() -> impl Iterator<Item = (String, String)> {
    let processor = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    ["BUILD", "TARGET"].into_iter().flat_map(move |side| {
        [
            (format!("{side}OS"), "linux".into()),
            (format!("{side}ARCH"), processor.into()),
            (format!("{side}PLATFORM"), format!("linux/{processor}")),
        ]
    })
}

/// Splits `ARG A=1 B=$A` into one instruction for each argument, because Buildah expands all
/// defaults before it sets the first. Returns any other instruction unchanged.
pub fn split_dependent_arguments(step: Instruction, escape: char) -> Vec<Instruction> {
    let words = split_words(&step.operands, escape);
    if step.verb != "ARG" || !words.iter().skip(1).any(|word| word.contains('$')) {
        return vec![step];
    }
    words.into_iter().map(|word| Instruction { operands: word.into(), ..step.clone() }).collect()
}

/// Emits an `ARG` step, and records the values that it gives. Works around two differences from
/// BuildKit: Buildah's cache does not notice changed values, and in Buildah an `ENV` of the same
/// name wins over the argument.
pub fn arg(rewriter: &mut Rewriter, mut step: Instruction) {
    // Hash this step's text and the values of the arguments that it mentions. The hash is added to
    // the step below, so that a changed value invalidates Buildah's cache.
    let values_digest = fingerprint(rewriter, &step.operands);
    let is_before_first_stage = rewriter.stage.number == 0;

    // The `NAME=value` pairs that make arguments win over `ENV` variables of the same name.
    let mut env_overrides = Vec::new();
    for word in split_words(&step.operands, rewriter.escape) {
        let argument = match word.split_once('=') {
            Some((name, default)) => Argument { name: name.into(), default: Some(default.into()) },
            None => Argument { name: word.into(), default: None },
        };
        let name = argument.name.clone();
        let Some(value) = value_of(rewriter, &argument) else { continue };
        warn_if_platform_overrides(rewriter, &name, &value);

        // An `ARG` before the first `FROM` is global: a stage imports it with `ARG NAME`. Save its
        // value and its hash for that import.
        if is_before_first_stage {
            rewriter.fingerprints.insert(name.clone(), values_digest.clone());
            rewriter.globals.insert(name, value);
            continue;
        }
        // The argument belongs to the current stage. Record its value for later steps, and its
        // declaration for stages that are derived from this one.
        warn_if_base_image_overrides(rewriter, &name);
        env_overrides.extend(override_env(rewriter, &argument, &value));
        rewriter.stage.values.insert(name, value);
        rewriter.stage.arguments.push(argument);
    }

    // Buildah's cache compares only the unexpanded text of steps. So add a dummy argument whose
    // name is derived from the digest.
    if !is_before_first_stage {
        step.operands = format!("{} {}", cache_key(&values_digest), step.operands);
    }
    rewriter.emit(&step);
    if !env_overrides.is_empty() {
        rewriter.insert("ENV", env_overrides.join(" "));
    }
}

/// Warns if the Dockerfile gives a platform argument like `TARGETARCH` a `value` that differs from
/// the node's platform, because Buildah ignores such a default.
fn warn_if_platform_overrides(rewriter: &mut Rewriter, name: &str, value: &str) {
    let is_on_command_line = rewriter.build.arguments.contains_key(name);
    if !is_on_command_line
        && platform_arguments().any(|(builtin, actual)| builtin == name && actual != value)
    {
        rewriter.warn(&format!(
            "on a node, {name} is set from the node's platform, and its default is ignored"
        ));
    }
}

/// Warns if the base image has an `ENV` variable with the same `name` as an argument, because that
/// variable wins in Buildah. An `ENV` in the Dockerfile itself has a workaround, and needs no
/// warning.
fn warn_if_base_image_overrides(rewriter: &mut Rewriter, name: &str) {
    if !rewriter.stage.env_names.contains(name) {
        // The image's JSON configuration lists each variable as `"NAME=value"`.
        let start_of_entry = format!("\"{name}=");
        let warning = format!("{name} keeps the value of the base image's ENV; rename it");
        rewriter.warn_if_base_image_config_matches(&start_of_entry, &warning);
    }
}

/// The value that this declaration gives to the argument, if it gives one.
fn value_of(rewriter: &Rewriter, argument: &Argument) -> Option<String> {
    match (rewriter.build.arguments.get(&argument.name), &argument.default) {
        (Some(given), _) => Some(given.clone()),
        (None, Some(default)) => Some(evaluate(default, rewriter.values())),
        (None, None) => rewriter.globals.get(&argument.name).cloned(),
    }
}

/// A digest of the operands of an `ARG`, and of each given or global argument that they mention.
fn fingerprint(rewriter: &Rewriter, operands: &str) -> String {
    // A declared name may contain a dash or a dot, but these end the name in `$NAME-1`.
    let names = operands.split(|c| !is_in_name(c)).chain(operands.split([' ', '\t', '=']));
    let mentioned = Vec::from_iter(names.map(|name| rewriter.fingerprints.get(name)));
    short_digest(&format!("{operands} {mentioned:?}"))
}

/// Handles an `ARG` that has the same name as an earlier `ENV`, as in `ENV A=1` followed by
/// `ARG A=2`. Returns the text for an extra `ENV` step, here `A=2`, or `None` if there is no such
/// clash.
///
/// In BuildKit, later steps see 2, but the image keeps 1. In Buildah, `ENV` always wins, hence the
/// extra step. The old value is saved, and [`restore_overridden`] brings it back.
fn override_env(rewriter: &mut Rewriter, argument: &Argument, value: &str) -> Option<String> {
    let name = &argument.name;
    if !rewriter.stage.env_names.contains(name) {
        return None;
    }
    if value.contains('\n') {
        rewriter.warn(&format!("on a node, {name} keeps the value of its ENV"));
        return None;
    }

    // Save the variable's value, only the first time that it is overridden in this stage.
    if rewriter.stage.overridden.insert(name.clone()) {
        rewriter.insert("ARG", format!("DISCO_ENV_{name}=\"${name}\""));
    }
    Some(match &argument.default {
        // No `--build-arg` sets it, so copy the default as written, for Buildah to expand.
        Some(default) if !rewriter.build.arguments.contains_key(name) => {
            format!("{name}={default}")
        }
        // Otherwise quote the value, so that it is taken literally.
        _ => {
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$");
            format!("{name}=\"{escaped}\"")
        }
    })
}

/// At the end of a stage, restores the `ENV` values that `override_env` has replaced with those of
/// arguments, so that the image keeps the original ones.
pub fn restore_overridden(rewriter: &mut Rewriter) {
    let names = std::mem::take(&mut rewriter.stage.overridden);
    if !names.is_empty() {
        let pairs = Vec::from_iter(names.iter().map(|it| format!("{it}=\"$DISCO_ENV_{it}\"")));
        rewriter.insert("ENV", pairs.join(" "));
    }
}

/// Makes the `ARG`s of a parent stage behave as they do in BuildKit, at the start of a stage that
/// is derived from it (`FROM parent`).
///
/// Buildah passes a default on as it is written. After `ARG A="$B"`, the derived stage would see
/// the quotes and the `$B` literally. Declaring such an argument again makes Buildah expand it.
pub fn inherit_arguments(rewriter: &mut Rewriter) {
    let arguments = rewriter.stage.arguments.clone();
    let parent_values = rewriter.stage.values.clone();

    for argument in &arguments {
        let name = &argument.name;
        // Evaluate the argument again, as Buildah does when it is declared in the new stage.
        let value = value_of(rewriter, argument).unwrap_or_default();
        if let Some(assignment) = override_env(rewriter, argument, &value) {
            // An `ENV` variable has the same name, and Buildah would use it instead of the
            // argument. An extra `ENV` step gives that variable the argument's value.
            rewriter.insert("ENV", assignment);
        } else if let Some(default) = &argument.default {
            let needs_expansion = default.contains(['"', '\'', '$', '\\']);
            // If a name was declared twice, repeat both declarations, so that the last still wins.
            let is_redeclared = arguments.iter().filter(|other| other.name == *name).count() > 1;
            if needs_expansion || is_redeclared {
                rewriter.insert("ARG", format!("{name}={default}"));
            }
        }
        rewriter.stage.values.insert(name.clone(), value);
    }

    // Evaluating again can give another value than the parent stage had: `B` may have changed since
    // `ARG A="$B"`. BuildKit would keep the old value, so warn.
    for (name, value) in &parent_values {
        if rewriter.stage.values.get(name) != Some(value) {
            rewriter.warn(&format!("on a node, the default of {name} is computed again here"));
        }
    }
}

/// Emits an `ENV` step unchanged, and records its variables. Each replaces any earlier `ARG` of the
/// same name.
pub fn env(rewriter: &mut Rewriter, step: &Instruction) {
    let words = split_words(&step.operands, rewriter.escape);
    let pairs: Vec<(&str, &str)> = match words.first() {
        // The legacy form, `ENV NAME some value`, sets one variable to the rest of the line.
        Some(name) if !name.contains('=') => vec![(name, step.operands[name.len()..].trim_start())],
        _ => words.iter().filter_map(|word| word.split_once('=')).collect(),
    };

    let stage = &mut rewriter.stage;

    // All values in one `ENV` are expanded with the variables from before the step.
    let previous_values = stage.values.clone();
    for (name, value) in pairs {
        stage.values.insert(name.into(), evaluate(value, &previous_values));
        // The name now belongs to `ENV`, even if an `ARG` has overridden it before.
        stage.env_names.insert(name.into());
        stage.overridden.remove(name);
        stage.arguments.retain(|argument| argument.name != name);
    }
    rewriter.emit(step);
}
