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

/// Compose's flags before the command. They hold for one call (`folder/call.rs`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComposeFlags {
    pub files: Vec<String>,
    pub env_files: Vec<String>,
    pub name: Option<String>,
    pub adjustments: CommandOverrides,
    /// Whether "all services" are only those of `files`.
    pub spares_orphans: bool,
    /// See `VersionScope::shared`.
    pub shared: Vec<String>,
    /// The paths that are uploaded with what a local run has written there.
    pub sent_files: Vec<String>,
}

impl ComposeFlags {
    pub fn choose_files(&self) -> bool {
        !self.files.is_empty() || !self.env_files.is_empty() || self.name.is_some()
    }

    /// Adds the flags that stand after the command.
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
    let expected = if parsed.is_ok() { Expected::Name } else { Expected::Unknown };
    for argument in &arguments {
        let argument = argument.to_string_lossy();
        // Of `--flag=VALUE`, only the value can be a secret.
        let flag = argument
            .split_once('=')
            .filter(|(flag, _)| mistakes::is_like_flag(flag) && flag.starts_with('-'));
        redactor.note(flag.map_or(&*argument, |(_, value)| value), expected);
    }
    parsed
}

#[cfg(test)]
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Invocation, Failure> {
    parse_noting_secrets(arguments, &mut Redactor::new())
}

/// Returns what the table expects for the operand or the flag's value with this name.
fn expected_for(name: &str) -> Expected {
    match name.trim_end_matches("...") {
        "FILE" | "COMPOSE_FILE" | "PATH" | "DIR" | "D" | "FOLDER" | "BINARY" => Expected::Path,
        "PLACE" | "TOKEN" => Expected::Unknown,
        _ => Expected::Name,
    }
}

fn parse_words(arguments: &[OsString], redactor: &mut Redactor) -> Result<Invocation, Failure> {
    use lexopt::Arg::{Long, Short, Value};
    let mut parser = lexopt::Parser::from_args(arguments);
    let mut typed: Vec<String> = Vec::new();
    let mut spec: Option<&'static Spec> = None;
    let mut words = ParsedArguments::default();
    let mut before = ParsedArguments::default();
    let mut help = false;
    let mut version = false;
    loop {
        // A secret like `-hunter2` must not count as `-h` and further letters.
        if sets_secret(spec) && is_at_short_flags(&mut parser) {
            return Err(table::secret_on_command_line());
        }
        let Some(argument) = parser.next().map_err(usage)? else { break };

        // `disco link -t …` is short for `disco link add -t …`.
        if typed == ["link"]
            && matches!(argument, Short('t' | 'i' | 'n') | Long("to" | "image" | "name"))
        {
            typed.push("add".into());
            spec = table::find(&typed);
        }
        let is_before = typed.is_empty();
        let find = |is: &dyn Fn(&spec::Flag) -> bool| {
            table::COMPOSE
                .iter()
                .find(|flag| is_before && is(flag))
                .or_else(|| table::flag(spec, is))
        };
        let (shown, flag) = match argument {
            Value(word) => {
                let word = word.into_string().map_err(|w| {
                    Failure::error(format!("`{}` is not UTF-8", w.to_string_lossy()))
                })?;
                match spec {
                    Some(found) => {
                        let operand = found.operands.get(words.operands.len());
                        if let Some(operand) = operand {
                            // After `secret set $UNSET "$VALUE"`, the value is in the name's place.
                            let expected = if sets_secret(spec) {
                                Expected::Unknown
                            } else {
                                expected_for(operand.name)
                            };
                            redactor.note(&word, expected);
                        }
                        words.operands.push(word);
                        let next = found.operands.get(words.operands.len());
                        if next.is_some_and(|next| next.takes_rest)
                            || found.words == ["add"] && table::is_docker_line(&words.operands)
                        {
                            take_rest(&mut words, &mut parser)?;
                        }
                    }
                    None => {
                        typed.push(word);
                        spec = table::find(&typed);
                        if spec.is_none() && !help && !table::is_group(&typed) {
                            return Err(table::unknown_command(&typed));
                        }
                    }
                }
                continue;
            }
            Long("help") | Short('h') => {
                help = true;
                continue;
            }
            Short('V') if find(&|f| f.short == Some('V')).is_some() => {
                ("-V".into(), find(&|f| f.short == Some('V')))
            }
            Long("version") | Short('V') => {
                version = true;
                continue;
            }
            Long(name) => (format!("--{name}"), find(&|f| f.long == name)),
            Short(letter) => (format!("-{letter}"), find(&|f| f.short == Some(letter))),
        };
        let words = if flag.is_some_and(|flag| {
            typed.is_empty() && table::COMPOSE.iter().any(|own| own.long == flag.long)
        }) {
            &mut before
        } else {
            &mut words
        };
        let Some(flag) = flag else {
            return if help { continue } else { Err(unknown_flag(&shown, spec)) };
        };
        let value = match flag.value {
            None => String::new(),
            Some(name) => {
                let value = parser.value().map_err(|_| {
                    Failure::error(format!("`{shown}` needs a value: {shown} {name}"))
                })?;
                redactor.note(&value.to_string_lossy(), expected_for(name));
                value.into_string().map_err(|v| {
                    Failure::error(format!("`{}` is not UTF-8", v.to_string_lossy()))
                })?
            }
        };
        if !flag.choices.is_empty() && !flag.choices.contains(&value.as_str()) {
            return Err(Failure::error(format!("`{shown}` cannot be `{value}`"))
                .hint(format!("it is one of: {}", flag.choices.join(", "))));
        }
        if flag.value.is_some_and(|name| name.ends_with("...")) {
            words.lists.entry(flag.long).or_default().push(value);
        } else if words.flags.insert(flag.long, value).is_some() && flag.value.is_some() {
            return Err(Failure::error(format!("`{shown}` is given twice")));
        }
    }
    let command = match spec {
        None if help && !typed.is_empty() && !table::is_group(&typed) => {
            return Err(table::unknown_command(&typed));
        }
        _ if help => Command::Help(typed),
        _ if version => Command::Version,
        Some(spec) => {
            check_operands(spec, &words)?;
            (spec.parse)(&words)?
        }
        None => Command::Help(typed),
    };
    Ok(Invocation { global: global(&words, &before), command })
}

/// Whether the next word has one dash and several letters.
fn is_at_short_flags(parser: &mut lexopt::Parser) -> bool {
    parser.try_raw_args().is_some_and(|rest| {
        rest.peek().is_some_and(
            |word| matches!(word.as_encoded_bytes(), [b'-', first, _, ..] if *first != b'-'),
        )
    })
}

/// Takes all remaining words, even those that look like flags.
fn take_rest(words: &mut ParsedArguments, parser: &mut lexopt::Parser) -> Result<(), Failure> {
    for (index, word) in parser.raw_args().map_err(usage)?.enumerate() {
        let word = word
            .into_string()
            .map_err(|w| Failure::error(format!("`{}` is not UTF-8", w.to_string_lossy())))?;
        // `--` may separate these words from the flags before them.
        if index > 0 || word != "--" {
            words.operands.push(word);
        }
    }
    Ok(())
}

fn global(words: &ParsedArguments, before: &ParsedArguments) -> GlobalFlags {
    GlobalFlags {
        dir: words.value("dir").or(before.value("project-directory")).map(PathBuf::from),
        socket: words.value("socket").map(PathBuf::from),
        discod: words.value("discod").map(PathBuf::from),
        binaries: words.value("binaries").map(PathBuf::from),
        project: words.value("project").map(str::to_owned),
        local: words.switch("local"),
        json: words.switch("json"),
        verbose: words.switch("verbose"),
        no_color: words.switch("no-color"),
        compose: ComposeFlags {
            spares_orphans: false,
            shared: words.values("share").to_vec(),
            sent_files: words.values("send-files").to_vec(),
            files: before.values("file").to_vec(),
            env_files: before.values("env-file").to_vec(),
            name: before.value("project-name").map(str::to_owned),
            adjustments: CommandOverrides {
                profiles: [before, words].map(|words| words.values("profile")).concat(),
                variables: VariableFlags::new(words.values("send-var"), words.values("remove-var")),
                ..CommandOverrides::default()
            },
        },
    }
}

fn check_operands(spec: &Spec, words: &ParsedArguments) -> Result<(), Failure> {
    let name = spec.words.join(" ");
    let count = words.operands.len();
    if let Some(missing) = spec.operands.iter().skip(count).find(|o| o.required) {
        return Err(Failure::error(format!("`disco {name}` needs {}", missing.name))
            .hint(format!("usage: {}", help::usage(spec))));
    }
    if let Some(extra) = words.operands.get(spec.operands.len())
        && !spec.operands.iter().any(|o| o.takes_rest || o.name.ends_with("..."))
    {
        if sets_secret(Some(spec)) {
            return Err(table::secret_on_command_line());
        }
        let extra = without_value(extra);
        let habit = habits::hint(&format!("{name} {}", words.operands[0]));
        return Err(Failure::error(format!("`disco {name}` does not take `{extra}`"))
            .hint(habit.map_or_else(|| format!("usage: {}", help::usage(spec)), str::to_owned)));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
