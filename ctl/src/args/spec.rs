//! The type of a row in the command table, and the parsed operands and flags that each command's
//! `parse` function receives.

use crate::terminal::message::Failure;
use std::collections::BTreeMap;

/// A row of the table: one command. The type parameter `Command` is what `parse` returns.
pub struct Spec<Command> {
    /// The words of the command, for example `["node", "ls"]`.
    pub words: &'static [&'static str],
    pub operands: &'static [Operand],
    pub flags: &'static [Flag],
    /// One line for the list of commands.
    pub summary: &'static str,
    /// Additional text for this command's `--help`. May be empty.
    pub about: &'static str,
    pub parse: fn(&ParsedArguments) -> Result<Command, Failure>,
}

pub struct Operand {
    /// If it ends with `...`, the operand may be repeated.
    pub name: &'static str,
    pub required: bool,
    /// Whether this operand takes all remaining words, even those that look like flags.
    pub takes_rest: bool,
}

pub struct Flag {
    pub long: &'static str,
    pub short: Option<char>,
    /// The name of the value in the help text. `None`: the flag takes no value. If the name ends
    /// with `...`, the flag may be repeated.
    pub value: Option<&'static str>,
    /// The allowed values. Empty: all values are allowed, or the flag takes none.
    pub choices: &'static [&'static str],
    pub required: bool,
    pub help: &'static str,
}

/// The operands and flags that were typed.
#[derive(Default)]
pub struct ParsedArguments {
    pub(super) operands: Vec<String>,
    pub(super) flags: BTreeMap<&'static str, String>,
    pub(super) lists: BTreeMap<&'static str, Vec<String>>,
}

impl ParsedArguments {
    pub fn operand(&self, index: usize) -> Option<&str> {
        self.operands.get(index).map(String::as_str)
    }

    /// An operand that the table marks as required. The parser has checked that it is there.
    pub fn required(&self, index: usize) -> String {
        self.operand(index).expect("the table says it is required, and parse() checked").to_owned()
    }

    /// The operands from position `index` on.
    pub fn rest(&self, index: usize) -> Vec<String> {
        self.operands.get(index..).unwrap_or_default().to_vec()
    }

    pub fn value(&self, flag: &str) -> Option<&str> {
        self.flags.get(flag).map(String::as_str)
    }

    /// The values of a flag that may be repeated.
    pub fn values(&self, flag: &str) -> &[String] {
        self.lists.get(flag).map_or(&[], Vec::as_slice)
    }

    pub fn switch(&self, flag: &str) -> bool {
        self.flags.contains_key(flag)
    }
}
