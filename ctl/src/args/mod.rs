//! Parses a command line into a [`Command`], or says what is wrong with it.
//!
//! One table (`table/`) lists all commands, operands and flags. The parser, `--help`, the
//! suggestions after a typing error and the shell completions all read this table, so they always
//! agree.

pub mod completions;
mod habits;
pub mod help;
mod mistakes;
pub mod spec;
pub mod table;
pub mod terminal_help;
pub mod units;

pub use table::Command;

use crate::terminal::{
    message::Failure,
    redact::{Expected, Redactor, without_value},
};
use disco_compose::{read_options::CommandOverrides, stored::VariableFlags};
use mistakes::{sets_secret, unknown_flag, usage};
use spec::ParsedArguments;
use std::{ffi::OsString, path::PathBuf};
use table::Spec;

/// The flags that every command takes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GlobalFlags {
    pub dir: Option<PathBuf>,
    pub socket: Option<PathBuf>,
    pub discod: Option<PathBuf>,
    pub binaries: Option<PathBuf>,
    pub project: Option<String>,
    pub local: bool,
    pub json: bool,
    pub verbose: bool,
    /// Only some commands have this flag.
    pub no_color: bool,
    pub compose: ComposeFlags,
}

/// The flags that select and adjust Compose files, such as `-f` before the command. They apply only
/// to this invocation (`folder/call.rs`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComposeFlags {
    pub files: Vec<String>,
    pub env_files: Vec<String>,
    pub name: Option<String>,
    pub adjustments: CommandOverrides,
    /// Whether the command leaves alone the services that `files` do not declare.
    pub spares_orphans: bool,
    /// `--share`: the volumes, paths and host names that staging and production may share.
    pub shared: Vec<String>,
    /// `--add-protection`: a site that is open now may get the restrictions of its Compose file.
    pub adds_protection: bool,
    /// `--send-files`: the paths to upload even if a local run has written to them.
    pub sent_files: Vec<String>,
    /// `--delete-files`: the paths whose uploads keep no deployed file that the folder lacks.
    pub deleted_files: Vec<String>,
    /// `--reset-options`.
    pub resets_options: bool,
}

impl ComposeFlags {
    /// Whether the user has named Compose files, env files or a Compose project on the command
    /// line.
    pub fn has_file_or_name_flags(&self) -> bool {
        !self.files.is_empty() || !self.env_files.is_empty() || self.name.is_some()
    }

    /// Appends the Compose files and env files that are named after the command, as in `disco up -f
    /// FILE`.
    pub fn add(&mut self, files: &table::ComposeFiles) {
        self.files.extend(
            [&files.first]
                .into_iter()
                .filter(|first| !first.is_empty())
                .chain(files.merge.iter().flatten())
                .cloned(),
        );
        self.env_files.extend(files.env_files.iter().cloned());
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Invocation {
    pub global: GlobalFlags,
    pub command: Command,
}

/// Parses the command-line arguments, which must not include the program's name. Tells
/// `redactor` about them, so that no message quotes a secret among them.
///
/// # Errors
/// The message names the first word that is wrong or missing. If the wrong word resembles a valid
/// one, the hint suggests the valid one.
pub fn parse_noting_secrets(
    arguments: impl IntoIterator<Item = OsString>,
    redactor: &mut Redactor,
) -> Result<Invocation, Failure> {
    let arguments = Vec::from_iter(arguments);
    let parsed = parse_words(&arguments, redactor);
    // Tell the redactor what kind of value to expect. In a valid command line, a hexadecimal
    // argument is probably an id or a digest, which messages should show. In an invalid one, it
    // could be a misplaced token, so it is hidden.
    let expected = if parsed.is_ok() { Expected::Name } else { Expected::Unknown };
    for argument in &arguments {
        let argument = argument.to_string_lossy();
        // Of `--flag=VALUE`, only the value can be a secret.
        let value = match argument.split_once('=') {
            Some((flag, value)) if mistakes::is_like_flag(flag) && flag.starts_with('-') => value,
            _ => &*argument,
        };
        redactor.hide_if_secret(value, expected);
    }
    parsed
}

#[cfg(test)]
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Invocation, Failure> {
    parse_noting_secrets(arguments, &mut Redactor::new())
}

/// Tells the redactor what kind of value belongs in an operand or flag, given its placeholder
/// `name` in the help text, such as `FILE`.
fn expected_for(name: &str) -> Expected {
    match name.trim_end_matches("...") {
        "FILE" | "COMPOSE_FILE" | "PATH" | "DIR" | "D" | "FOLDER" | "BINARY" => Expected::Path,
        "DESTINATION" | "TOKEN" => Expected::Unknown,
        _ => Expected::Name,
    }
}

/// Parses the command line against the command table, and returns the command with its global
/// flags. Passes each operand and flag value to `redactor`, so that no later message quotes a
/// secret among them.
///
/// # Errors
/// A command or flag is unknown, or an operand or value is missing or invalid.
fn parse_words(arguments: &[OsString], redactor: &mut Redactor) -> Result<Invocation, Failure> {
    use lexopt::Arg::{Long, Short, Value};
    let mut parser = lexopt::Parser::from_args(arguments);
    let mut line = PartialCommandLine::default();
    loop {
        // A secret like `-hunter2` must not count as `-h` and further letters.
        if sets_secret(line.spec) && is_at_short_flags(&mut parser) {
            return Err(table::secret_on_command_line());
        }
        let Some(argument) = parser.next().map_err(usage)? else { return line.finish() };

        // `disco link -t …` is short for `disco link add -t …`.
        if line.command_words == ["link"]
            && matches!(argument, Short('t' | 'i' | 'n') | Long("to" | "image" | "name"))
        {
            line.command_words.push("add".into());
            line.spec = table::find(&line.command_words);
        }

        let (flag_text, flag) = match argument {
            Value(word) => {
                line.add_word(into_utf8(word)?, &mut parser, redactor)?;
                continue;
            }
            Long("help") | Short('h') => {
                line.wants_help = true;
                continue;
            }

            // `-V` means `--version`, unless the command has its own `-V`, as `up` does.
            Short('V') if line.find_flag(&|f| f.short == Some('V')).is_some() => {
                ("-V".into(), line.find_flag(&|f| f.short == Some('V')))
            }
            Long("version") | Short('V') => {
                line.wants_version = true;
                continue;
            }
            Long(name) => (format!("--{name}"), line.find_flag(&|f| f.long == name)),
            Short(letter) => (format!("-{letter}"), line.find_flag(&|f| f.short == Some(letter))),
        };
        match flag {
            Some(flag) => {
                let value = read_flag_value(flag, &flag_text, &mut parser, redactor)?;
                line.add_flag(flag, &flag_text, value)?;
            }
            None if line.wants_help => {}
            None => return Err(unknown_flag(&flag_text, line.spec)),
        }
    }
}

/// The part of a command line that has been parsed so far.
#[derive(Default)]
struct PartialCommandLine {
    /// The words that name the command, like `node` and `ls`.
    command_words: Vec<String>,
    /// The command's entry in the table, once its name is complete.
    spec: Option<&'static Spec>,
    arguments: ParsedArguments,
    /// Compose's flags are stored separately, because a command may have a flag of the same name.
    compose_flags: ParsedArguments,
    wants_help: bool,
    wants_version: bool,
}

impl PartialCommandLine {
    /// Finds a flag that is valid at this position. Compose's flags, like `-f`, are valid only
    /// before the command.
    fn find_flag(&self, predicate: &dyn Fn(&spec::Flag) -> bool) -> Option<&'static spec::Flag> {
        let is_before_command = self.command_words.is_empty();
        table::COMPOSE
            .iter()
            .find(|flag| is_before_command && predicate(flag))
            .or_else(|| table::flag(self.spec, predicate))
    }

    /// Adds a word that is no flag. The word extends the command's name until that is complete.
    /// All later words are operands.
    fn add_word(
        &mut self,
        word: String,
        parser: &mut lexopt::Parser,
        redactor: &mut Redactor,
    ) -> Result<(), Failure> {
        // `backup` is a command, and so is `backup list`.
        let longer_name = [&self.command_words[..], std::slice::from_ref(&word)].concat();
        let longer = table::find(&longer_name);
        let is_operand = longer.is_none() || !self.arguments.operands.is_empty();
        let (Some(spec), true) = (self.spec, is_operand) else {
            (self.command_words, self.spec) = (longer_name, longer);
            if self.spec.is_none() && !self.wants_help && !table::is_group(&self.command_words) {
                return Err(table::unknown_command(&self.command_words));
            }
            return Ok(());
        };

        if let Some(operand) = spec.operands.get(self.arguments.operands.len()) {
            // Error messages must not repeat an operand that is a secret. Even the name in `secret
            // set $NAME "$VALUE"` may be one: if `$NAME` is unset, the value takes its place.
            // `Expected::Unknown` therefore also hides words that look like hexadecimal ids.
            let expected =
                if sets_secret(self.spec) { Expected::Unknown } else { expected_for(operand.name) };
            redactor.hide_if_secret(&word, expected);
        }
        self.arguments.operands.push(word);

        // The remaining words may be another program's command line, as in `disco exec web ls -l`
        // or `disco add docker run …`. Take them as they are, without parsing their flags.
        let next = spec.operands.get(self.arguments.operands.len());
        if next.is_some_and(|next| next.takes_rest)
            || (spec.words == ["add"] && table::is_docker_line(&self.arguments.operands))
        {
            take_rest(&mut self.arguments, parser)?;
        }
        Ok(())
    }

    /// Stores the `value` of a flag, which the user has spelled `flag_text`.
    fn add_flag(
        &mut self,
        flag: &spec::Flag,
        flag_text: &str,
        value: String,
    ) -> Result<(), Failure> {
        let is_compose_flag =
            self.command_words.is_empty() && table::COMPOSE.iter().any(|it| it.long == flag.long);
        let parsed = if is_compose_flag { &mut self.compose_flags } else { &mut self.arguments };

        let values = parsed.flags.entry(flag.long).or_default();
        values.push(value);
        if values.len() > 1 && !flag.repeats {
            return Err(Failure::error(format!("`{flag_text}` is given twice")));
        }
        Ok(())
    }

    /// Builds the command after the last argument. An incomplete command, like `disco node`, shows
    /// its help.
    fn finish(self) -> Result<Invocation, Failure> {
        let words = self.command_words;
        let command = match self.spec {
            None if self.wants_help && !words.is_empty() && !table::is_group(&words) => {
                return Err(table::unknown_command(&words));
            }
            _ if self.wants_help => Command::Help(words),
            _ if self.wants_version => Command::Version,
            Some(spec) => {
                check_operands(spec, &self.arguments)?;
                (spec.parse)(&self.arguments)?
            }
            None => Command::Help(words),
        };
        Ok(Invocation { global: global(&self.arguments, &self.compose_flags), command })
    }
}

/// Reads and validates the value of `flag`, which the user has spelled `flag_text`. The value is
/// empty if the flag takes none.
fn read_flag_value(
    flag: &spec::Flag,
    flag_text: &str,
    parser: &mut lexopt::Parser,
    redactor: &mut Redactor,
) -> Result<String, Failure> {
    let value = match flag.value {
        None => String::new(),
        Some(name) => {
            let value = parser.value().map_err(|_| {
                Failure::error(format!("`{flag_text}` needs a value: {flag_text} {name}"))
            })?;
            redactor.hide_if_secret(&value.to_string_lossy(), expected_for(name));
            into_utf8(value)?
        }
    };
    if !flag.choices.is_empty() && !flag.choices.contains(&value.as_str()) {
        return Err(Failure::error(format!("`{flag_text}` cannot be `{value}`"))
            .hint(format!("it is one of: {}", flag.choices.join(", "))));
    }
    Ok(value)
}

fn into_utf8(word: OsString) -> Result<String, Failure> {
    word.into_string()
        .map_err(|word| Failure::error(format!("`{}` is not UTF-8", word.to_string_lossy())))
}

/// Whether the next word has one dash and several letters.
fn is_at_short_flags(parser: &mut lexopt::Parser) -> bool {
    parser.try_raw_args().is_some_and(|rest| {
        rest.peek().is_some_and(
            |word| matches!(word.as_encoded_bytes(), [b'-', first, _, ..] if *first != b'-'),
        )
    })
}

/// Adds all remaining arguments to the operands in `parsed`, even those that look like flags, as
/// for the command that `disco exec` runs.
fn take_rest(parsed: &mut ParsedArguments, parser: &mut lexopt::Parser) -> Result<(), Failure> {
    for (index, word) in parser.raw_args().map_err(usage)?.enumerate() {
        let word = word
            .into_string()
            .map_err(|w| Failure::error(format!("`{}` is not UTF-8", w.to_string_lossy())))?;
        // `--` may separate these words from the flags before them.
        if index > 0 || word != "--" {
            parsed.operands.push(word);
        }
    }
    Ok(())
}

/// Collects the flags that apply to any command. `compose_flags` has Compose's own flags from
/// before the command, like `-f`, and `parsed` has all others. The result's field `compose` draws
/// on both, because some of Disco's flags also affect how Compose files are deployed.
fn global(parsed: &ParsedArguments, compose_flags: &ParsedArguments) -> GlobalFlags {
    GlobalFlags {
        dir: table::DIR
            .read(parsed)
            .or(table::PROJECT_DIRECTORY.read(compose_flags))
            .map(PathBuf::from),
        socket: table::SOCKET.read(parsed).map(PathBuf::from),
        discod: table::DISCOD.read(parsed).map(PathBuf::from),
        binaries: table::BINARIES.read(parsed).map(PathBuf::from),
        project: table::PROJECT.read(parsed),
        local: table::LOCAL.read(parsed),
        json: table::JSON.read(parsed),
        verbose: table::VERBOSE.read(parsed),
        no_color: table::NO_COLOR.read(parsed),
        compose: ComposeFlags {
            // Whether the command leaves alone the services that its Compose files do not list.
            // Compose-style commands set this later.
            spares_orphans: false,
            // What the project may have in common with the app's other environments, like staging.
            shared: table::SHARE.read(parsed),
            adds_protection: table::ADD_PROTECTION.read(parsed),
            // Paths to upload even though containers on this machine have written to them.
            sent_files: table::SEND_FILES.read(parsed),
            deleted_files: table::DELETE_FILES.read(parsed),
            resets_options: table::RESET_OPTIONS.read(parsed),
            files: table::FILE.read(compose_flags),
            env_files: table::ENV_FILE.read(compose_flags),
            name: table::PROJECT_NAME.read(compose_flags),
            // Changes to make to each Compose file as it is read.
            adjustments: CommandOverrides {
                profiles: [compose_flags, parsed]
                    .map(|parsed| table::PROFILE.read(parsed))
                    .concat(),
                variables: VariableFlags::new(
                    &table::SEND_VAR.read(parsed),
                    &table::REMOVE_VAR.read(parsed),
                ),
                ..CommandOverrides::default()
            },
        },
    }
}

/// Checks that the command `spec` has all its required operands, and no extra ones. The error does
/// not quote an extra operand that may be a secret.
fn check_operands(spec: &Spec, parsed: &ParsedArguments) -> Result<(), Failure> {
    let name = spec.words.join(" ");
    let count = parsed.operands.len();
    if let Some(missing) = spec.operands.iter().skip(count).find(|operand| operand.required) {
        return Err(Failure::error(format!("`disco {name}` needs {}", missing.name))
            .hint(format!("usage: {}", help::usage(spec))));
    }
    if let Some(extra) = parsed.operands.get(spec.operands.len())
        && !spec.operands.iter().any(|operand| operand.takes_rest || operand.name.ends_with("..."))
    {
        if sets_secret(Some(spec)) {
            return Err(table::secret_on_command_line());
        }
        let extra = without_value(extra);
        // The words may be a command of another tool, such as Docker. If so, the hint says what to
        // type instead.
        let habit_hint = habits::hint(&format!("{name} {}", parsed.operands[0]));
        return Err(Failure::error(format!("`disco {name}` does not take `{extra}`")).hint(
            habit_hint.map_or_else(|| format!("usage: {}", help::usage(spec)), str::to_owned),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
