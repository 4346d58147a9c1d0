//! Parses a command line into a [`Command`], or says what is wrong with it.
//!
//! One table (`table/`) lists all commands, operands and flags. The parser, `--help`, the
//! suggestions after a typing error and the shell completions all read this table, so they always
//! agree.

pub mod completions;
mod habits;
pub mod help;
pub mod spec;
pub mod table;
pub mod terminal_help;
pub mod units;

pub use table::Command;

use crate::terminal::message::Failure;
use disco_compose::{read_options::CommandOverrides, stored::VariableFlags};
use disco_model::base::spelling::nearest;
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

/// Parses the command-line arguments, which must not include the program's name.
///
/// # Errors
/// The message names the first word that is wrong or missing. If the wrong word resembles a valid
/// one, the hint suggests the valid one.
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Invocation, Failure> {
    use lexopt::Arg::{Long, Short, Value};
    let mut parser = lexopt::Parser::from_args(arguments);
    let mut typed: Vec<String> = Vec::new();
    let mut spec: Option<&'static Spec> = None;
    let mut words = ParsedArguments::default();
    let mut before = ParsedArguments::default();
    let mut help = false;
    let mut version = false;
    while let Some(argument) = parser.next().map_err(usage)? {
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
        if spec.words == ["secret", "set"] {
            return Err(table::secret_on_command_line());
        }
        let habit = habits::hint(&format!("{name} {}", words.operands[0]));
        return Err(Failure::error(format!("`disco {name}` does not take `{extra}`"))
            .hint(habit.map_or_else(|| format!("usage: {}", help::usage(spec)), str::to_owned)));
    }
    Ok(())
}

fn usage(error: lexopt::Error) -> Failure {
    Failure::error(error.to_string()).hint("see `disco --help`")
}

fn unknown_flag(shown: &str, spec: Option<&'static Spec>) -> Failure {
    let of = spec.map_or(String::from("disco"), |s| format!("disco {}", s.words.join(" ")));
    let failure = Failure::error(format!("`{of}` has no flag `{shown}`"));
    if let Some(hint) =
        habits::hint(&[spec.map_or(&[][..], |s| s.words), &[shown]].concat().join(" "))
    {
        return failure.hint(hint);
    }
    if spec.is_some()
        && ["-f", "--file", "--env-file", "--profile", "-p", "--project-name"].contains(&shown)
    {
        return failure.hint(format!("write it before the command: `disco {shown} …`"));
    }
    match nearest(shown, table::flags(spec).map(|f| format!("--{}", f.long))) {
        Some(near) => failure.hint(format!("did you mean `{near}`?")),
        None => failure.hint(format!("see `{of} --help`")),
    }
}

#[cfg(test)]
mod tests;
