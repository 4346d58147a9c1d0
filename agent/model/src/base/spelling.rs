//! Finds what a user probably meant to type, for hints like "did you mean …?".

use alloc::{format, string::String, vec::Vec};

/// Only this many characters are compared: a longer name is not a typing error, and comparing all
/// of it would be slow.
const CHARS_COMPARED: usize = 64;

/// The spaces that text from a web page has. They look plain, but YAML and TOML take them for letters.
pub const NO_BREAK_SPACES: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];

/// Returns advice that names the first no-break space in `line`, if it has one.
pub fn no_break_space_advice(line: &str) -> Option<String> {
    let code = u32::from(line.chars().find(|it| NO_BREAK_SPACES.contains(it))?);
    Some(format!("replace its no-break space (U+{code:04X}) with a plain space"))
}

/// Returns the candidate that a user most likely meant by the mistyped `name`: the one that differs
/// by the fewest edits. Returns `None` if each candidate needs too many edits. The limit is about a
/// third of the longer name's length.
pub fn nearest(name: &str, candidates: impl Iterator<Item = String>) -> Option<String> {
    let name: String = name.chars().take(CHARS_COMPARED).collect();
    let is_near =
        |(edits, candidate): &(usize, String)| *edits <= 1 + candidate.len().max(name.len()) / 3;
    candidates
        .map(|candidate| (distance(&name, &candidate), candidate))
        .filter(is_near)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Returns how many characters must be inserted, deleted or replaced to turn `a` into `b` (the
/// Levenshtein distance).
fn distance(a: &str, b: &str) -> usize {
    // Only one row of the usual table is stored: `row[j]` is the distance between the part of `a`
    // read so far and the first `j` characters of `b`. `diagonal` is the previous row's `row[j]`.
    let mut row: Vec<usize> = (0..=b.chars().count()).collect();
    for (i, a_char) in a.chars().enumerate() {
        let mut diagonal = core::mem::replace(&mut row[0], i + 1);
        for (j, b_char) in b.chars().enumerate() {
            let fewest_edits =
                (diagonal + usize::from(a_char != b_char)).min(row[j] + 1).min(row[j + 1] + 1);
            diagonal = core::mem::replace(&mut row[j + 1], fewest_edits);
        }
    }
    row[b.chars().count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_are_counted() {
        for (a, b, edits) in [
            ("", "", 0),
            ("", "abc", 3),
            ("kitten", "sitting", 3),
            ("status", "stauts", 2),
            ("flaw", "lawn", 2),
            ("é", "e", 1),
        ] {
            assert_eq!((distance(a, b), distance(b, a)), (edits, edits), "{a} {b}");
        }
    }

    #[test]
    fn a_typo_is_near_and_another_word_is_not() {
        let near =
            |name: &str| nearest(name, ["web", "worker", "ledger"].map(String::from).into_iter());
        assert_eq!(
            (near("wbe").as_deref(), near("wroker").as_deref(), near("database")),
            (Some("web"), Some("worker"), None)
        );
        assert_eq!(near(&"w".repeat(1_000_000)), None);
    }
}
