//! What the rewriter knows about the instructions so far, and the output that it collects.

use super::build::{Build, short_digest};
use disco_compose::dockerfile_syntax::Instruction;
use std::collections::{BTreeMap, BTreeSet};

/// A folder that each `RUN` step sees. `disco-build` puts a static busybox and `touch-above` there.
pub const TOOLS_DIR: &str = "/dev/pipes";

#[derive(Debug, Default)]
pub struct Output {
    pub dockerfile: String,
    pub warnings: Vec<String>,
    /// A line `STAGE STEP LINE HINT` for each step of the new Dockerfile. If the step fails,
    /// `disco-build` names the original line and prints the hint.
    pub lines: String,
    /// Lines `LINE IMAGE PATTERN WARNING`. See [`Rewriter::warn_if_base_image_config_matches`].
    pub base_warnings: String,
    /// The programs that the new Dockerfile runs, by their paths.
    pub scripts: BTreeMap<String, String>,
}

/// A stage of the build, or the global scope outside of all stages.
#[derive(Clone, Default)]
pub struct Stage {
    /// Counted from 1. The global scope has 0.
    pub number: usize,
    pub name: Option<String>,
    /// The image on which the stage is based, perhaps through other stages.
    pub base_image: String,
    /// Whether the current user is known to be root.
    pub is_root: bool,
    pub shell: Option<Vec<String>>,
    /// The variables that the Dockerfile has set. The base image's variables are unknown here, so a
    /// value that refers to one lacks that part.
    pub values: BTreeMap<String, String>,
    /// The variables that `ENV` has set, and those of them that a later `ARG` overrides.
    pub env_names: BTreeSet<String>,
    pub overridden: BTreeSet<String>,
    /// The arguments that a derived stage inherits, in the order of their declarations.
    pub arguments: Vec<Argument>,
    /// The line of a `WORKDIR` whose folder no step has created yet.
    pub pending_workdir: Option<usize>,
    /// How many steps have been emitted, and whether the last one makes a layer.
    pub steps: usize,
    pub ends_with_layer: bool,
}

/// One word of an `ARG` instruction.
#[derive(Clone)]
pub struct Argument {
    pub name: String,
    /// As it is written, with quotes and variables.
    pub default: Option<String>,
}

pub struct Rewriter<'a> {
    pub build: &'a Build,
    pub escape: char,
    /// The line of the current instruction in the original Dockerfile.
    pub line: usize,
    pub stage: Stage,
    pub finished_stages: Vec<Stage>,
    /// The values of the arguments before the first stage.
    pub globals: BTreeMap<String, String>,
    /// For each `--build-arg` and each global argument, a text that changes whenever its value may
    /// change. These go into the cache keys of `ARG` steps.
    pub fingerprints: BTreeMap<String, String>,
    pub output: Output,
}

impl<'a> Rewriter<'a> {
    pub fn new(build: &'a Build, escape: char) -> Rewriter<'a> {
        let dockerfile = if escape == '`' { "# escape=`\n".into() } else { String::new() };
        Rewriter {
            build,
            escape,
            line: 1,
            stage: Stage::default(),
            finished_stages: Vec::new(),
            globals: BTreeMap::new(),
            fingerprints: build.arguments.clone(),
            output: Output { dockerfile, ..Output::default() },
        }
    }

    /// The variables that the current instruction sees.
    pub fn values(&self) -> &BTreeMap<String, String> {
        if self.stage.number == 0 { &self.globals } else { &self.stage.values }
    }

    /// Finds an earlier stage. BuildKit ignores the case of its name, and Buildah does not.
    pub fn stage_named(&self, name: &str) -> Option<&Stage> {
        let has_name = |stage: &&Stage| stage.name.iter().any(|it| it.eq_ignore_ascii_case(name));
        self.finished_stages.iter().rfind(has_name)
    }

    /// If `from`, the value of a `--from`, names an earlier stage, returns the name as that stage's
    /// `FROM` spells it. A local build context of the same name takes precedence.
    pub fn canonical_stage_name(&self, from: &str) -> Option<String> {
        if self.build.folder(from).is_some() { None } else { self.stage_named(from)?.name.clone() }
    }

    pub fn emit(&mut self, step: &Instruction) {
        self.emit_with_hint(step, "");
    }

    /// Appends a step to the new Dockerfile. The hint is shown only if the step fails.
    pub fn emit_with_hint(&mut self, step: &Instruction, hint: &str) {
        self.output.dockerfile += &step.to_string();

        let stage = &mut self.stage;
        stage.steps += 1;
        stage.ends_with_layer = matches!(step.verb.as_str(), "RUN" | "COPY" | "ADD");
        if stage.number > 0 {
            self.output.lines +=
                &format!("{} {} {} {hint}\n", stage.number, stage.steps, step.line);
        }
    }

    /// Appends a step that the original Dockerfile does not have.
    pub fn insert(&mut self, verb: &str, operands: String) {
        self.emit(&Instruction {
            line: self.line,
            verb: verb.into(),
            operands,
            ..Default::default()
        });
    }

    /// Appends a `RUN` step that does nothing, attributed to `line` of the original Dockerfile.
    pub fn insert_empty_run(&mut self, line: usize) {
        let operands = format!(r#"["{TOOLS_DIR}/busybox", "true"]"#);
        self.emit(&Instruction { line, verb: "RUN".into(), operands, ..Default::default() });
    }

    pub fn at_line(&self, message: &str) -> String {
        format!("line {} of the Dockerfile: {message}", self.line)
    }

    pub fn warn(&mut self, message: &str) {
        self.output.warnings.push(self.at_line(message));
    }

    /// Warns if the JSON configuration of the base image matches this regular expression. The image
    /// has not been pulled yet, so `disco-build` checks that after the build.
    pub fn warn_if_base_image_config_matches(&mut self, pattern: &str, message: &str) {
        let (line, image) = (self.line, &self.stage.base_image);
        if !image.is_empty() {
            self.output.base_warnings +=
                &format!("{line} {image} {pattern} on a node, {message}\n");
        }
    }
}

/// Returns an operand of `ARG` that makes Buildah's cache depend on these facts.
///
/// Buildah finds a cached step by its unexpanded text and that of the steps before it. The digest
/// in this argument's name is a part of that text.
pub fn cache_key(facts: &str) -> String {
    format!("DISCO_KEY_{}=1", short_digest(facts))
}
