//! The type of a row in the command table, and the macro [`command!`] that writes one.
//!
//! A row declares each operand and flag once, together with the variable that receives its value.
//! The row's `parse` sees only these variables. So a command cannot ask for a flag that it lacks,
//! and the compiler warns of a flag that the command forgets.

use crate::terminal::message::Failure;
use std::{collections::BTreeMap, slice};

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

/// Writes a [`Spec`]. Leave out `operands`, `flags` and `about` if the command has none.
///
/// ```text
/// command! {
///     words: ["volume", "rm"],
///     operands: [name = needs("NAME")],
///     flags: [yes = switch("yes", "do not ask").short('y')],
///     summary: "remove a volume",
///     parse: Ok(Command::Volume(VolumeCommand::Rm { name, yes })),
/// }
/// ```
///
/// Write `_` for the variable of a flag that has no effect, or whose value goes to `GlobalFlags`.
/// `global` gives `parse` the values of flags that every command takes.
///
/// A list of rows needs `#[rustfmt::skip]`, or rustfmt indents the text inside `about`.
macro_rules! command {
    (
        words: $words:expr,
        $(operands: [$($operand_value:pat = $operand:expr),* $(,)?],)?
        $(flags: [$($flag_value:pat = $flag:expr),* $(,)?],)?
        $(global: [$($global_value:pat = $global:expr),*],)?
        summary: $summary:literal,
        $(about: $about:literal,)?
        parse: $parse:expr,
    ) => {
        $crate::args::spec::Spec {
            words: &$words,
            operands: &[$($($operand.operand),*)?],
            flags: &[$($($flag.flag),*)?],
            summary: $summary,
            about: concat!($($about)?),
            parse: |_parsed| {
                $(
                    let mut operands = _parsed.operands.iter();
                    $(let $operand_value = $operand.read(&mut operands);)*
                )?
                $($(let $flag_value = $flag.read(_parsed);)*)?
                $($(let $global_value = $global.read(_parsed);)*)?
                $parse
            },
        }
    };
}
pub(super) use command;

/// The operands and flags that were typed.
#[derive(Default)]
pub struct ParsedArguments {
    pub(super) operands: Vec<String>,
    /// A value for each use of a flag. It is empty if the flag takes none.
    pub(super) flags: BTreeMap<&'static str, Vec<String>>,
}

pub struct Operand {
    /// If it ends with `...`, the operand may be repeated.
    pub name: &'static str,
    pub required: bool,
    /// Whether this operand takes all remaining words, even those that look like flags.
    pub takes_rest: bool,
}

/// An operand whose value is a `T`.
pub struct TypedOperand<T> {
    pub operand: Operand,
    take: fn(&mut slice::Iter<'_, String>) -> T,
}

impl<T> TypedOperand<T> {
    const fn new(name: &'static str, take: fn(&mut slice::Iter<'_, String>) -> T) -> Self {
        TypedOperand { operand: Operand { name, required: false, takes_rest: false }, take }
    }

    pub const fn required(mut self) -> Self {
        self.operand.required = true;
        self
    }

    pub const fn takes_rest(mut self) -> Self {
        self.operand.takes_rest = true;
        self
    }

    /// Takes the operand's words from the front of `words`.
    pub fn read(&self, words: &mut slice::Iter<'_, String>) -> T {
        (self.take)(words)
    }
}

pub const fn needs(name: &'static str) -> TypedOperand<String> {
    TypedOperand::new(name, |words| words.next().expect("the parser has checked").clone())
        .required()
}

pub const fn may_have(name: &'static str) -> TypedOperand<Option<String>> {
    TypedOperand::new(name, |words| words.next().cloned())
}

/// A last operand, of any number of words.
pub const fn many(name: &'static str) -> TypedOperand<Vec<String>> {
    TypedOperand::new(name, |words| words.cloned().collect())
}

pub struct Flag {
    pub long: &'static str,
    pub short: Option<char>,
    /// The name of the value in the help text. `None`: the flag takes no value.
    pub value: Option<&'static str>,
    /// The allowed values. Empty: all values are allowed, or the flag takes none.
    pub choices: &'static [&'static str],
    pub required: bool,
    /// Whether the flag may be given several times.
    pub repeats: bool,
    pub help: &'static str,
}

/// A flag whose value is a `T`.
pub struct TypedFlag<T> {
    pub flag: Flag,
    convert: fn(&[String]) -> T,
}

pub type Switch = TypedFlag<bool>;
pub type Valued = TypedFlag<Option<String>>;
pub type Repeated = TypedFlag<Vec<String>>;

impl<T> TypedFlag<T> {
    pub const fn short(mut self, letter: char) -> Self {
        self.flag.short = Some(letter);
        self
    }

    pub const fn choices(mut self, choices: &'static [&'static str]) -> Self {
        self.flag.choices = choices;
        self
    }

    /// Shows the flag without brackets in the usage line. The command's `parse` reports its
    /// absence.
    pub const fn required(mut self) -> Self {
        self.flag.required = true;
        self
    }

    pub const fn help(mut self, help: &'static str) -> Self {
        self.flag.help = help;
        self
    }

    pub fn read(&self, parsed: &ParsedArguments) -> T {
        (self.convert)(parsed.flags.get(self.flag.long).map_or(&[], Vec::as_slice))
    }
}

/// A flag without a value.
pub const fn switch(long: &'static str, help: &'static str) -> Switch {
    let flag =
        Flag { long, short: None, value: None, choices: &[], required: false, repeats: true, help };
    TypedFlag { flag, convert: |uses| !uses.is_empty() }
}

/// A switch like `--no-wait`, which is read as true unless it is given.
pub const fn unless(long: &'static str, help: &'static str) -> Switch {
    TypedFlag { flag: switch(long, help).flag, convert: <[String]>::is_empty }
}

/// A flag with a value, which the help calls `value`.
pub const fn valued(long: &'static str, value: &'static str, help: &'static str) -> Valued {
    let flag = Flag { repeats: false, ..repeated(long, value, help).flag };
    TypedFlag { flag, convert: |values| values.first().cloned() }
}

/// A flag with a value that may be given several times. `value` ends with `...`, to say so.
pub const fn repeated(long: &'static str, value: &'static str, help: &'static str) -> Repeated {
    let flag = Flag { value: Some(value), ..switch(long, help).flag };
    TypedFlag { flag, convert: <[String]>::to_vec }
}
