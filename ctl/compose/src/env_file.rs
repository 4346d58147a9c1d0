//! Reads files with variables: `.env`, and the files that the Compose field `env_file` lists.
//!
//! The rules are those of Compose. In single quotes, `$` has no special meaning. All other values
//! can refer to variables that are already known or that an earlier line or file sets.

use super::{
    budget::{ENTRIES_MAX, SizeBudget, VALUE_BYTES},
    notes::Warnings,
    variables::{ExpandError, expand},
};
use std::{cell::RefCell, collections::BTreeMap};

/// Parses a self-contained env file, in which `$NAME` may refer only to variables of the same file.
///
/// # Errors
/// A line is invalid, or a value refers to a variable that the file does not set. Such a `$` is
/// probably part of a password, which expansion would silently shorten.
pub fn read_env_file(text: &str) -> Result<BTreeMap<String, String>, String> {
    check_line_ends(text)?;
    let budget = SizeBudget::default();
    let referenced = RefCell::new(Vec::new());
    // Resolves a `$NAME` to its value from an earlier line, and notes the name for the check below.
    let lookup = |name: &str, earlier_value: Option<&str>| {
        referenced.borrow_mut().push(name.to_owned());
        earlier_value.map(str::to_owned)
    };
    let assignments = EnvFiles::new(&lookup, &budget)
        .read(text.trim_start_matches('\u{feff}'), Syntax::Normal)
        .map_err(|number_and_reason| format!("line {number_and_reason}"))?;
    let values: BTreeMap<String, String> = assignments.into_iter().collect();
    // Refuse a `$NAME` that the file does not set. The name may be part of a password, so the error
    // does not show it.
    if referenced.take().iter().any(|name| !values.contains_key(name)) {
        return Err("a value has a `$` that does not refer to a variable of the file: put the \
            value in single quotes"
            .into());
    }
    Ok(values)
}

/// Returns the values of an env file as far as the file alone decides them, so that they change only
/// with an edit. A variable from outside stays as `$NAME`. An invalid file has no values.
pub(crate) fn own_values(text: &str, syntax: Syntax) -> BTreeMap<String, String> {
    let budget = SizeBudget::default();
    let lookup = |name: &str, earlier_value: Option<&str>| {
        Some(earlier_value.map_or_else(|| format!("${name}"), str::to_owned))
    };
    EnvFiles::new(&lookup, &budget).read(text, syntax).into_iter().flatten().collect()
}

/// Returns whether the env file with this `text` has the values that the `known` project stores.
pub fn is_copy_of_stored(text: &str, known: &crate::stored::Known) -> bool {
    known.has_values_of(&own_values(text.trim_start_matches('\u{feff}'), Syntax::Normal))
}

/// Fails if the lines of an env file end with CR alone. As in Compose, that does not end a line.
pub(crate) fn check_line_ends(text: &str) -> Result<(), &'static str> {
    let text = text.trim_end();
    if text.contains('\r') && !text.contains('\n') {
        return Err("the lines end with CR alone, so they count as one line: save the file with \
                    LF line ends");
    }
    Ok(())
}

/// A callback that resolves `$NAME`. It gets the name, and the value from earlier lines, if any.
type Lookup<'a> = &'a dyn Fn(&str, Option<&str>) -> Option<String>;

/// How the values in an env file are written.
#[derive(Clone, Copy)]
pub(crate) enum Syntax {
    /// Values may have quotes, comments and variables.
    Normal,
    /// Compose's `format: raw`: the value is everything after the line's first `=`.
    Raw,
}

/// A parser for one or more env files. A later file can refer to the variables of earlier ones.
pub(crate) struct EnvFiles<'a> {
    lookup: Lookup<'a>,
    budget: &'a SizeBudget,
    /// The variables that the files have set so far.
    pub values: BTreeMap<String, String>,
    /// The line and the name of each value that refers to an unset variable, and so lost a part.
    cut_values: Vec<(usize, String)>,
}

impl<'a> EnvFiles<'a> {
    pub(crate) fn new(lookup: Lookup<'a>, budget: &'a SizeBudget) -> EnvFiles<'a> {
        EnvFiles { lookup, budget, values: BTreeMap::new(), cut_values: Vec::new() }
    }

    /// Warns of the values in `file`, which was read last, that a `$` has cut short. The warning
    /// does not name the unset variable, because that may be the rest of a password.
    pub(crate) fn warn_of_cut_values(&mut self, file: &str, warnings: &Warnings) {
        for (line, name) in self.cut_values.drain(..) {
            let position = format!("{file}:{line}");
            let message = format!(
                "a `$` in the value of {name} begins a variable that is not set, so a part of the \
                 value is dropped: to keep it, put the value in single quotes"
            );
            warnings.warn_once(&position, &position, message);
        }
    }

    /// Returns the names and values that this file sets, in its order.
    ///
    /// # Errors
    /// A line is neither a variable nor a comment, or its value is invalid. The error message
    /// begins with the number of the line.
    pub(crate) fn read(
        &mut self,
        text: &str,
        syntax: Syntax,
    ) -> Result<Vec<(String, String)>, String> {
        let mut assignments = Vec::new();
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            let before = &text[..text.len() - rest.len()];
            let line = || before.matches('\n').count() + 1;
            let error_at_line = |reason: String| format!("{}: {reason}", line());
            if rest.starts_with('#') {
                rest = first_line(rest).1.trim_start();
                continue;
            }
            let mut unset = Vec::new();
            let (name, value, after) = match syntax {
                Syntax::Raw => raw_statement(rest),
                Syntax::Normal => self.statement(rest, &mut unset).map_err(error_at_line)?,
            };
            if !unset.is_empty() && !name.is_empty() {
                self.cut_values.push((line(), name.to_owned()));
            }
            let value = match value {
                // A line like `=x` sets nothing.
                _ if name.is_empty() => None,
                Some(value) => Some(value),
                // A name without `=` takes its value from outside the file, such as from the shell.
                None => (self.lookup)(name, None),
            };
            self.budget
                .spend(VALUE_BYTES + value.as_ref().map_or(0, String::len))
                .map_err(error_at_line)?;
            if let Some(value) = value {
                if assignments.len() == ENTRIES_MAX {
                    return Err(error_at_line(format!(
                        "a file may have at most {ENTRIES_MAX} variables"
                    )));
                }
                self.values.insert(name.to_owned(), value.clone());
                assignments.push((name.to_owned(), value));
            }
            rest = after.trim_start();
        }
        Ok(assignments)
    }

    /// Parses the assignment at the start of `text`, like `NAME=value`, `export NAME="value"` or
    /// `NAME: value`. Returns the name, the value (`None` for a name alone), and the remaining
    /// text. Variables in the value are expanded, unless it is in single quotes. Those that are
    /// not set are added to `unset`.
    fn statement<'t>(
        &self,
        text: &'t str,
        unset: &mut Vec<String>,
    ) -> Result<(&'t str, Option<String>, &'t str), String> {
        let text = text
            .strip_prefix("export")
            .filter(|rest| rest.starts_with([' ', '\t']))
            .unwrap_or(text);
        let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
        let name = name.trim();
        if name.contains([' ', '"', '\'']) {
            return Err(format!(
                "`{}` is not a valid name for a variable",
                name.chars().take(40).collect::<String>()
            ));
        }
        let Some(rest) = rest.strip_prefix(['=', ':']) else { return Ok((name, None, rest)) };
        let rest = rest.trim_start_matches(|c: char| c != '\n' && c.is_whitespace());
        let (value, after) = match rest.chars().next() {
            Some('\'') => {
                return quoted(rest, '\'').map(|(value, after)| (name, Some(value), after));
            }
            Some('"') => quoted(rest, '"')?,
            // An unquoted value ends at ` #`. Without the space, as in `PASS=#9x`, `#` is text.
            _ => {
                let (line, after) = first_line(rest);
                (line.split(" #").next().unwrap_or_default().trim_end().to_owned(), after)
            }
        };
        let value_of = |name: &str| {
            let from_earlier_line = self.values.get(name).map(String::as_str);
            (self.lookup)(name, from_earlier_line)
        };
        // An error that quotes a malformed variable may quote a part of a password.
        let expanded = expand(&value, &value_of, self.budget, unset).map_err(|error| match error {
            ExpandError::Malformed(_) => format!(
                "a `${{` in the value of {name} begins no variable: put the value in single quotes"
            ),
            ExpandError::Other(message) => message,
        })?;
        Ok((name, Some(expanded.text), after))
    }
}

/// Parses the first line of `text` in Compose's `format: raw`. Returns the name, everything after
/// the first `=` (`None` for a name alone), and the remaining text.
fn raw_statement(text: &str) -> (&str, Option<String>, &str) {
    let (line, after) = first_line(text);
    match line.split_once('=') {
        Some((name, value)) => {
            (name, Some(value.strip_suffix('\r').unwrap_or(value).to_owned()), after)
        }
        None => (line.trim_end(), None, after),
    }
}

fn first_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Parses the quoted value at the start of `text`, which must begin with `quote`. Returns the
/// unescaped value and the text after the closing quote.
///
/// In single quotes, only `\'` is an escape. Double quotes also allow escapes like `\n`, and `\0`
/// followed by three octal digits.
fn quoted(text: &str, quote: char) -> Result<(String, &str), String> {
    const ESCAPES: [(char, &str); 9] = [
        ('a', "\x07"),
        ('b', "\x08"),
        ('f', "\x0c"),
        ('n', "\n"),
        ('r', "\r"),
        ('t', "\t"),
        ('v', "\x0b"),
        ('\\', "\\"),
        // Variables are expanded afterwards, and there `$$` means a literal `$`.
        ('$', "$$"),
    ];

    let mut value = String::new();
    let mut chars = text.char_indices().skip(1).peekable();
    while let Some((at, c)) = chars.next() {
        if c == quote {
            return Ok((value, &text[at + 1..]));
        }
        if c != '\\' {
            value.push(c);
            continue;
        }

        let Some((_, escaped)) = chars.next() else { break };
        if escaped == quote {
            value.push(quote);
        } else if quote != '"' {
            value.extend(['\\', escaped]);
        } else if let Some((_, meaning)) = ESCAPES.iter().find(|(letter, _)| *letter == escaped) {
            value.push_str(meaning);
        } else if escaped == '0' {
            let digits: String =
                (0..3).map_while(|_| Some(chars.next_if(|(_, c)| c.is_ascii_digit())?.1)).collect();
            match u8::from_str_radix(&digits, 8) {
                Ok(code) if digits.len() == 3 => value.push(code.into()),
                _ => value.extend(["\\", &digits]),
            }
        } else {
            value.extend(['\\', escaped]);
        }
    }
    Err(format!("the quote {quote} is not closed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_follow_the_rules_of_compose() {
        let table = [
            ("A=1\nB=2", "A=1 B=2"),
            ("# a comment\n\n  A = 1  # one\n", "A=1"),
            ("A=a#b", "A=a#b"),
            ("A=", "A="),
            ("A=#9x\nB= #y\nC=a\t#b", "A=#9x B=#y C=a\t#b"),
            (r#"A="^\d+\.txt\\n\0123\'""#, r"A=^\d+\.txt\nS\'"),
            ("A='a\\\\'\nB='x' C=3", r"A=a\\ B=x C=3"),
            ("A=$ $1 pa$%x$", "A=$ $1 pa$%x$"),
            ("A=${B:-{a}", "A={a"),
            ("=1\nexport\tA=1\nexport=2", "A=1 export=2"),
            ("HOME_OF=own\nB=$HOME_OF", "HOME_OF=own B=/home"),
            ("export A=1", "A=1"),
            ("A: 1", "A=1"),
            ("A='four$five' # as it stands", "A=four$five"),
            ("A='it\\'s'", "A=it's"),
            ("A=\"a\\tb\" # c", "A=a\tb"),
            ("A=\"\\$B $$C\"", "A=$B $C"),
            ("A=\"two\nlines\"\nB=2", "A=two\nlines B=2"),
            ("A=1\nB=${A}2$A", "A=1 B=121"),
            ("A=${HOME_OF}/x", "A=/home/x"),
            ("A=1\nA=2\nB=$A", "A=1 A=2 B=2"),
            ("A=${B:-none}", "A=none"),
            ("HOME_OF\nNOT_SET", "HOME_OF=/home"),
            ("A=postgres://u:p@h/d?x=1", "A=postgres://u:p@h/d?x=1"),
            ("A=1\r\nB=2\r\n", "A=1 B=2"),
        ];
        let known = |name: &str, earlier: Option<&str>| {
            (name == "HOME_OF").then_some("/home").or(earlier).map(str::to_owned)
        };
        for (text, expected) in table {
            let set = EnvFiles::new(&known, &SizeBudget::default())
                .read(text, Syntax::Normal)
                .expect(text);
            assert_eq!(
                set.into_iter()
                    .map(|(name, value)| format!("{name}={value}"))
                    .collect::<Vec<_>>()
                    .join(" "),
                expected,
                "{text}"
            );
        }
        assert_eq!(
            EnvFiles::new(&known, &SizeBudget::default()).read("A='1' # x\n# y", Syntax::Raw),
            Ok(vec![("A".into(), "'1' # x".into())])
        );
    }

    #[test]
    fn a_wrong_line_is_reported_with_its_number() {
        for (text, expected) in [
            ("A=1\n\nB C=2", "3: `B C` is not a valid name for a variable"),
            ("A='x", "1: the quote ' is not closed"),
            ("A=1\nB='x'y'", "2: `y'` is not a valid name for a variable"),
            (
                "A=${B",
                "1: a `${` in the value of A begins no variable: put the value in single quotes",
            ),
            ("A=${B:?use $${C}}", "1: the variable B is required: use ${C}"),
            ("A=${B:?set it}", "1: the variable B is required: set it"),
        ] {
            assert_eq!(
                EnvFiles::new(&|_, _| None, &SizeBudget::default()).read(text, Syntax::Normal),
                Err(expected.to_owned()),
                "{text}"
            );
        }
    }
}
