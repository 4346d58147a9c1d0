//! Converts a Dockerfile into a stack (a Compose project) with one service, so that commands also
//! work in a folder without a Compose file.

pub mod syntax;

use self::syntax::{Dockerfile, Instruction, split_words, unquote};
use super::{
    budget::{SizeBudget, VALUE_BYTES},
    files::Files,
    read_options::ReadOptions,
    stored::{VariableTracker, has_placeholder},
    variables::{Variables, expand_ignoring_unset},
};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::Path,
};

pub(crate) const DOCKERFILE: &str = "Dockerfile";
/// The name of the only service in a stack that is generated from a Dockerfile.
pub const DOCKERFILE_SERVICE: &str = "web";

pub fn is_dockerfile(path: impl AsRef<Path>) -> bool {
    path.as_ref().ends_with(DOCKERFILE)
}

/// Generates a Compose file, in JSON, for a project that has only the Dockerfile at `path`. Its one
/// service builds the folder, reads the env files, and uses the port from `EXPOSE`. `service_env`
/// has the variables from those env files.
///
/// # Errors
/// The port depends on a variable that is not set locally but stored in the cluster, or expanding
/// the Dockerfile's variables produces too much text.
pub(crate) fn as_compose(
    files: &Files,
    (path, text): (&Path, &str),
    options: &ReadOptions,
    service_env: &Variables,
    tracker: &VariableTracker,
) -> Result<String, String> {
    let mut service = json!({ "build": ".", "restart": "unless-stopped" });
    if let Some(env_files) = env_file_field(files, path, options, tracker) {
        service["env_file"] = env_files;
    }

    // `build_args` names the variables that the caller makes available to the build. Pass on those
    // for which the Dockerfile has an `ARG`.
    let name = files.name_of(path);
    let build_args = &options.adjustments.build_args;
    let (args, unpassed_args): (Vec<_>, Vec<_>) =
        arguments(text).into_iter().partition(|argument| build_args.contains(argument));
    if !args.is_empty() {
        service["build"] = json!({ "context": ".", "args": args });
    }

    // Warn about each `ARG` that is not passed on. Do so only if `build_args` is in use, which is
    // the case only for automatic deploys from git.
    if !build_args.is_empty() {
        warn_of_unpassed_args(files, &name, &unpassed_args, service_env);
    }

    // Publish the port on the host only if the options bind published ports to localhost. On a
    // server, nobody has asked to open the port, and other apps may expose the same one.
    let exposed_port = port(text, service_env, build_args, files.budget)
        .map_err(|error| format!("{name}: {error}"))?;
    match exposed_port {
        Some(port) if options.binds_ports_to_localhost => {
            service["ports"] = json!([format!("{port}:{port}")])
        }
        Some(port) => service["expose"] = json!([port]),
        None if options.binds_ports_to_localhost => files.notes.warn(
            &name,
            "no port is published, because its last stage exposes none: add a line like `EXPOSE \
             8080`",
        ),
        None => {}
    }
    Ok(json!({ "services": { DOCKERFILE_SERVICE: service } }).to_string())
}

/// Returns the Compose field `env_file` for the service that is generated from `dockerfile`: the
/// files that the options name, or else the `.env` beside it. Returns `None` if there is neither.
///
/// `tracker` knows which env files earlier deploys have stored in the cluster.
fn env_file_field(
    files: &Files,
    dockerfile: &Path,
    options: &ReadOptions,
    tracker: &VariableTracker,
) -> Option<serde_json::Value> {
    // A directory called `.env` is usually a Python environment, and does not count.
    let dot_env = dockerfile.with_file_name(".env");
    let is_dot_env_missing = (files.read)(&dot_env)
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory));

    if !options.env_files.is_empty() {
        // Escape `$`, which Compose would read as the start of a variable.
        let absolute_path =
            |file: &String| files.project.join(file).to_string_lossy().replace('$', "$$");
        return Some(options.env_files.iter().map(absolute_path).collect());
    }

    // A teammate may have deployed a `.env` that this checkout lacks. Name it anyway, so that the
    // service keeps the stored values.
    let dot_env_name = files.name_of(&dot_env);
    if !is_dot_env_missing || tracker.knows_file(&dot_env_name) {
        return Some(json!([".env"]));
    }

    // Earlier releases did not record the files, so the running service may still have variables
    // from a `.env`. Note its absence, so that the deploy can check whether they would be lost.
    tracker.record_missing_locally(&dot_env_name);
    None
}

/// Warns about each `ARG` that gets no value although the service has a variable of that name,
/// because the user probably expects the build to see it. The warning names `cluster.deploy()`,
/// with which users set up automatic deploys from git.
fn warn_of_unpassed_args(
    files: &Files,
    dockerfile_name: &str,
    unpassed_args: &[String],
    service_env: &Variables,
) {
    for argument in unpassed_args.iter().filter(|argument| service_env.get(argument).is_some()) {
        let warning = format!(
            "`ARG {argument}` gets no value: cluster.deploy() passes the plain values of \
             `env`, and a secret only with `build_args: [\"{argument}\"]`"
        );
        files.notes.warn(&dockerfile_name, warning);
    }
}

/// Returns the names that `ARG` declares in any stage of the Dockerfile `text`.
fn arguments(text: &str) -> BTreeSet<String> {
    let all = instructions(text);
    let lines = all.iter().filter_map(|words| words.split_first());
    let declared = lines.filter(|(verb, _)| verb.eq_ignore_ascii_case("ARG"));
    declared.flat_map(|(_, words)| words).map(|word| name_of(word).to_owned()).collect()
}

fn name_of(argument: &str) -> &str {
    argument.split_once('=').map_or(argument, |(name, _)| name)
}

type Values = BTreeMap<String, String>;

/// The variables and the exposed port of one build stage, after the instructions read so far.
#[derive(Clone, Default)]
struct Stage {
    args: Values,
    env: Values,
    port: Option<u16>,
}

impl Stage {
    /// Returns the value of a variable during the build. `ENV` takes precedence over `ARG`.
    fn value(&self, name: &str) -> Option<String> {
        self.env.get(name).or(self.args.get(name)).cloned()
    }

    /// Applies an `ARG` instruction with these `words`. An argument without a default takes its
    /// value from `global_args`, the arguments before the first `FROM`.
    fn declare_args(
        &mut self,
        words: &[String],
        global_args: Option<&Values>,
        budget: &SizeBudget,
    ) {
        let pair = |word: &String| match word.split_once('=') {
            Some((name, default)) => {
                Some((name.to_owned(), expand_or_empty(default, &|name| self.value(name), budget)))
            }
            None => Some((word.clone(), global_args?.get(word)?.clone())),
        };
        let pairs: Values = words.iter().filter_map(pair).collect();
        self.args.extend(pairs);
    }

    /// Applies an `ENV` instruction, whose `words` are either `name value` or `name=value …`.
    fn set_env(&mut self, words: &[String], budget: &SizeBudget) {
        let expanded = |value: &str| expand_or_empty(value, &|name| self.value(name), budget);
        let pairs = match words {
            [name, value @ ..] if !name.contains('=') => {
                Values::from([(name.clone(), expanded(&value.join(" ")))])
            }
            _ => (words.iter().filter_map(|word| word.split_once('=')))
                .map(|(name, value)| (name.to_owned(), expanded(value)))
                .collect(),
        };
        self.env.extend(pairs);
    }

    /// Returns the first TCP port among the `words` of an `EXPOSE` instruction, after expanding
    /// variables. `budget` limits the size of the expansion.
    fn first_exposed_port(
        &self,
        words: &[String],
        service_env: &Variables,
        budget: &SizeBudget,
    ) -> Result<Option<u16>, String> {
        // The app reads its port from the environment when it starts, and the service's variables
        // override `ENV` there. They do not override a mere `ARG`.
        let value_at_runtime = |name: &str| {
            let is_arg = self.args.contains_key(name) && !self.env.contains_key(name);
            if is_arg {
                return self.value(name);
            }
            service_env.get(name).map(str::to_owned).or_else(|| self.value(name))
        };
        let ports =
            expand_or_empty(&words.join(" "), &value_at_runtime, budget).to_ascii_lowercase();
        // A variable that was deployed from another checkout expands to a placeholder text, because
        // the cluster never reveals stored values. The port is then unknown.
        if has_placeholder(&ports) {
            return Err(format!("EXPOSE {ports} names no port"));
        }
        Ok(ports.split_whitespace().find_map(tcp_port))
    }
}

/// Expands the variables in `word`. Syntax that only the builder can expand, like `${A#b}`, yields
/// an empty string.
fn expand_or_empty(
    word: &str,
    value_of: &dyn Fn(&str) -> Option<String>,
    budget: &SizeBudget,
) -> String {
    expand_ignoring_unset(word, value_of, budget).map(|text| text.text).unwrap_or_default()
}

/// Finds the port of the app in the Dockerfile `text`: the first TCP port that the last stage
/// exposes, or else the port of the stage that it is based on. Returns `None` if there is neither.
///
/// `EXPOSE` may use variables, so this follows `ARG` and `ENV`. `service_env` has the service's
/// variables, and `build_args` names those of them that are also passed to the build.
///
/// # Errors
/// `EXPOSE` uses a variable whose value is stored in the cluster but unknown here. Or the
/// Dockerfile has exceeded `budget`, which limits the memory that a crafted file can take.
fn port(
    text: &str,
    service_env: &Variables,
    build_args: &[String],
    budget: &SizeBudget,
) -> Result<Option<u16>, String> {
    let mut named_stages: BTreeMap<String, Stage> = BTreeMap::new();
    // The arguments before the first FROM.
    let mut global_args: Option<Values> = None;
    let (mut stage, mut name, mut has_exposed_port) = (Stage::default(), None, false);

    for words in instructions(text) {
        let Some((verb, words)) = words.split_first() else { continue };
        match verb.to_ascii_uppercase().as_str() {
            "FROM" => {
                // The line is `FROM [--flag] BASE [AS NAME]`. First save the finished stage, if it
                // has a name.
                let global_args = global_args.get_or_insert_with(|| stage.args.clone());
                named_stages.extend(name.take().map(|name| (name, std::mem::take(&mut stage))));
                // If BASE is an earlier stage, the new stage starts as a copy of it.
                let mut words = words.iter().filter(|word| !word.starts_with("--"));
                let global_value = |name: &str| global_args.get(name).cloned();
                let base = words.next().map(|word| expand_or_empty(word, &global_value, budget));
                let base = named_stages.get(&base.unwrap_or_default().to_ascii_lowercase());
                stage = base.cloned().unwrap_or_default();
                // Charge the size of that copy to the budget.
                let values = stage.args.iter().chain(&stage.env);
                budget.spend(
                    values.map(|(key, content)| VALUE_BYTES + key.len() + content.len()).sum(),
                )?;
                // Skip the word `AS`.
                name = words.nth(1).map(|name| name.to_ascii_lowercase());
                has_exposed_port = false;
            }
            "ARG" => {
                stage.declare_args(words, global_args.as_ref(), budget);
                // A build argument that is passed replaces the default.
                let is_declared = |name: &&String| words.iter().any(|word| name_of(word) == *name);
                for name in build_args.iter().filter(is_declared) {
                    stage
                        .args
                        .extend(service_env.get(name).map(|value| (name.clone(), value.into())));
                }
            }
            "ENV" => stage.set_env(words, budget),
            "EXPOSE" if !has_exposed_port => {
                if let Some(port) = stage.first_exposed_port(words, service_env, budget)? {
                    stage.port = Some(port);
                    has_exposed_port = true;
                }
            }
            _ => {}
        }
    }
    Ok(stage.port)
}

/// Returns the external images that the Dockerfile `text` needs: those in `FROM`, `--from=` and
/// `--mount=…,from=`, except references to earlier stages. Variables are expanded with `build_args`
/// and the defaults of `ARG`.
///
/// A name with syntax that only the builder can expand, like `${TAG%.*}`, is returned as an empty
/// string.
pub fn images_of_dockerfile(text: &str, build_args: &BTreeMap<String, String>) -> Vec<String> {
    // Limits how much text the expansion of variables may produce.
    let budget = SizeBudget::default();

    // A word that cannot be expanded becomes a NUL character. If it is the value of an `ARG`, the
    // NUL carries over into each image name that uses it, where it is detected below.
    let expand_word = |word: &str, args: &Values, global_args: &Option<Values>| {
        let value_of = |name: &str| {
            build_args
                .get(name)
                .or(args.get(name))
                .or_else(|| global_args.as_ref()?.get(name))
                .cloned()
        };
        let text = expand_ignoring_unset(word, &value_of, &budget);
        text.map_or_else(|_| "\0".into(), |text| text.text)
    };
    let mut args = Values::new();
    // The arguments before the first FROM. A FROM does not see those of earlier stages.
    let mut global_args: Option<Values> = None;
    let mut stage_count = 0;
    let mut stages = Vec::new();
    let mut images = Vec::new();
    for words in instructions(text) {
        let Some((verb, words)) = words.split_first() else { continue };
        let (flags, operands) =
            words.split_at(words.iter().take_while(|word| word.starts_with("--")).count());
        let is_from = verb.eq_ignore_ascii_case("FROM");
        let options = flags.iter().flat_map(|flag| flag.split(','));
        let mut references: Vec<&str> =
            options.filter_map(|option| Some(option.split_once("from=")?.1)).collect();
        if is_from {
            references.extend(operands.first().map(String::as_str));
            // At the first FROM, the arguments so far become the global ones. Each stage then
            // starts without arguments of its own.
            global_args.get_or_insert_with(|| std::mem::take(&mut args));
            args.clear();
        }

        // Keep the references that do not name an earlier stage.
        for name in references.into_iter().map(|word| expand_word(word, &args, &global_args)) {
            if name.contains('\0') {
                images.push(String::new());
            } else if !name.is_empty() && !stages.contains(&name.to_ascii_lowercase()) {
                images.push(name);
            }
        }
        if is_from {
            // `--from` may name a stage by its number.
            stages.push(stage_count.to_string());
            stage_count += 1;
            stages.extend(operands.get(2).map(|name| name.to_ascii_lowercase()));
        } else if verb.eq_ignore_ascii_case("ARG") {
            for (name, value) in operands.iter().filter_map(|word| word.split_once('=')) {
                let value = expand_word(value, &args, &global_args);
                args.insert(name.to_owned(), value);
            }
        }
    }
    images
}

/// Splits the Dockerfile `text` into instructions, each as a list of words with its variables
/// expanded. A value comes from `build_args`, or else from the latest `ARG` or `ENV` in any stage.
/// A word that cannot be expanded stays as it is.
pub fn steps_of_dockerfile(text: &str, build_args: &BTreeMap<String, String>) -> Vec<Vec<String>> {
    let budget = SizeBudget::default();
    let mut values = Values::new();
    let mut steps = instructions(text);
    for step in &mut steps {
        let Some((verb, words)) = step.split_first_mut() else { continue };
        for word in words.iter_mut() {
            let value_of = |name: &str| build_args.get(name).or(values.get(name)).cloned();
            if let Ok(expanded) = expand_ignoring_unset(word, &value_of, &budget) {
                *word = expanded.text;
            }
        }

        // Remember the variables that this instruction sets for later ones.
        match (verb.as_str(), &*words) {
            ("ENV", [name, value]) if !name.contains('=') => {
                values.insert(name.clone(), value.clone());
            }
            ("ARG" | "ENV", words) => {
                let pairs = words.iter().filter_map(|word| word.split_once('='));
                values.extend(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
            }
            _ => {}
        }
    }
    steps
}

/// Parses an operand of `EXPOSE`, like `80`, `80/tcp` or `80-90`, and returns its first port.
/// Returns `None` for another protocol, for port 0, and for invalid text.
fn tcp_port(word: &str) -> Option<u16> {
    let ports = Some(word.trim_end_matches("/tcp")).filter(|ports| !ports.contains('/'))?;
    ports.split('-').next()?.parse().ok().filter(|port| *port != 0)
}

/// Splits the Dockerfile `text` into instructions, each as a list of words without their quotes.
/// The first word, like `FROM`, is in upper case. Variables are not expanded.
pub fn instructions(text: &str) -> Vec<Vec<String>> {
    let Dockerfile { instructions, escape, .. } = Dockerfile::parse(text);
    let words_of = |step: &Instruction| {
        let first = [&step.verb].into_iter().chain(&step.flags).map(String::as_str);
        let words = first.chain(split_words(&step.operands, escape));
        words.map(|word| unquote(word, escape)).filter(|word| !word.is_empty()).collect()
    };
    instructions.iter().map(words_of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_told_from_stages() {
        let text = "ARG A=a B=other\nfrom --platform=x ${A}:1 AS Base\nFROM base\nFROM $B AS b\n\
                    COPY --from=base / /\nCOPY --from=c / /\nRUN --mount=type=bind,from=d ls --from=e";
        let given = [("B".into(), "b".into())].into();
        assert_eq!(images_of_dockerfile(text, &given), ["a:1", "b", "c", "d"]);

        for (text, expected) in [
            ("ARG A=a\nARG A=$A:2\nFROM $A\nARG A=b B=b\nFROM $A\nFROM ${B:-c}", "a:2 a:2 c"),
            ("FROM a\nFROM b\nCOPY --from=0 / /", "a b"),
            ("ARG V=1.2\nARG TAG=${V%.*}\nFROM a:$TAG\nFROM b:${V#1}\nFROM c", "  c"),
        ] {
            assert_eq!(images_of_dockerfile(text, &BTreeMap::new()).join(" "), expected, "{text}");
        }
    }

    #[test]
    fn a_passed_argument_replaces_its_default() {
        let text = "ARG A\nFROM a\narg PORT=1 B\nEXPOSE $PORT";
        assert_eq!(Vec::from_iter(arguments(text)), ["A", "B", "PORT"]);
        let given = Variables::default().or([("PORT".into(), "7000".into())].into());
        assert_eq!(port(text, &given, &["PORT".into()], &SizeBudget::default()), Ok(Some(7000)));
    }

    #[test]
    fn the_port_is_the_first_that_the_last_stage_exposes() {
        let given = Variables::default().or([("GIVEN".into(), "7000".into())].into());
        for (text, expected) in [
            ("FROM a\nEXPOSE 3000", Some(3000)),
            ("from a\r\n  expose 3000/TCP\r\n", Some(3000)),
            ("FROM a\nEXPOSE 53/udp 50-60/udp 9000-9005 80\nEXPOSE 22", Some(9000)),
            ("FROM a\nEXPOSE \\ \r\n# 1\n\n  3000 \\", Some(3000)),
            ("# escape=`\nFROM a\nWORKDIR c:\\\nEXPOSE `\n 3000", Some(3000)),
            ("FROM a\n# EXPOSE 1\nRUN echo \\\n EXPOSE 2\nONBUILD EXPOSE 3", None),
            ("FROM a\nEXPOSE 0 65536 http $NONE ${A#b}", None),
            ("FROM a AS build\nEXPOSE 1\nFROM b", None),
            ("FROM --platform=$P a as Base\nEXPOSE 1\nFROM b AS c\nEXPOSE 2\nFROM base", Some(1)),
            ("FROM a AS base\nEXPOSE 1\nFROM base\nEXPOSE 2", Some(2)),
            ("ARG B=base\nFROM a AS base\nENV PORT 4000\nFROM ${B}\nEXPOSE $PORT", Some(4000)),
            ("FROM a\nENV A='b PORT=1' PORT=\"4000\"\nEXPOSE \"${PORT}/tcp\"", Some(4000)),
            ("FROM a\nARG P=4000\nENV PORT=$P\nARG PORT=1\nEXPOSE $PORT", Some(4000)),
            ("ARG PORT=4000\nFROM a\nARG PORT\nEXPOSE $PORT", Some(4000)),
            ("ARG PORT=4000\nFROM a\nEXPOSE ${PORT:-5000}", Some(5000)),
            ("FROM a\nENV GIVEN=1\nEXPOSE $GIVEN", Some(7000)),
            ("FROM a\nARG GIVEN=1\nEXPOSE $GIVEN", Some(1)),
            ("FROM a\nEXPOSE 1\nRUN python <<-'EOF'\nfrom os import path\n\tEOF", Some(1)),
            ("FROM a\nCOPY <<A <<B /\nB\nA\nEXPOSE 1\nB\nRUN cat <<<a\nEXPOSE 2", Some(2)),
            ("", None),
        ] {
            assert_eq!(port(text, &given, &[], &SizeBudget::default()), Ok(expected), "{text}");
        }
    }
}

#[cfg(test)]
mod properties {
    use super::*;
    use proptest::{collection::vec, sample::select};
    use testkit::property::{check, mutated};

    /// `_` is a gap between words.
    const LINES: [&str; 6] = [
        "FROM_a_AS_base",
        "ARG_P=80",
        "expose_${P}/tcp",
        "FROM_b",
        "COPY_--from=c_/_/",
        "FROM_base",
    ];
    /// These name no image and no port.
    const OTHERS: [&str; 7] = [
        "",
        " # FROM x \\",
        "RUN echo \\\n FROM x",
        "RUN echo \"<<EOF\" 'a <<b'",
        "RUN echo it's",
        "RUN cat \"<<E\" <<EOF\n  EOF\nFROM x\nEOF",
        "COPY <<-'EOF' /a\nEXPOSE 1\n\tEOF",
    ];

    fn read(text: &str) -> (Vec<String>, Result<Option<u16>, String>) {
        let port = port(text, &Variables::default(), &[], &SizeBudget::default());
        (images_of_dockerfile(text, &BTreeMap::new()), port)
    }

    #[test]
    fn layout_and_scripts_change_neither_images_nor_port() {
        let gap = "[ \t]{1,2}(\\\\ ?\n(# c\n|\n)? ?)?";
        let layouts = vec((gap, select(OTHERS.to_vec())), LINES.len());
        check(100, ("\u{feff}?", layouts, "\r?\n"), |(mut text, layouts, line_end)| {
            for (line, (gap, other)) in LINES.iter().zip(layouts) {
                text += &format!("{}\n{other}\n", line.replace('_', &gap)).replace('\n', &line_end);
            }
            let (images, port) = read(&text);
            assert_eq!(images, ["a", "b", "c"], "{text}");
            assert_eq!(port, Ok(Some(80)), "{text}");
        });
    }

    #[test]
    fn a_damaged_file_is_read_alike_with_both_line_ends() {
        let sample = LINES.join("\n").replace('_', " ") + &OTHERS.join("\n");
        let other = "# escape=`\nARG A=é\nFROM ${A:-${B}}\nENV B $A`\n$A\nEXPOSE 1-2 ${B:+3}";
        check(300, mutated(vec![sample.into_bytes(), other.into()]), |bytes| {
            let text = String::from_utf8_lossy(&bytes).replace('\r', "");
            let [windows, unix] = [text.replace('\n', "\r\n"), text]
                .map(|text| (read(&text), steps_of_dockerfile(&text, &BTreeMap::new())));
            assert_eq!(windows, unix);
        });
    }
}
