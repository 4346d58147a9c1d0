//! Finds the name that a user probably meant, for the hint "did you mean …?".

use alloc::{string::String, vec::Vec};

/// Only this many characters are compared: a longer name is not a typing error, and comparing all
/// of it would be slow.
const CHARS_COMPARED: usize = 64;

/// Returns the known name that differs from `name` by the fewest edits. A known name is ignored if
/// it needs too many edits: the limit is about a third of the longer name's length.
pub fn nearest(name: &str, known: impl Iterator<Item = String>) -> Option<String> {
    let name: String = name.chars().take(CHARS_COMPARED).collect();
    let is_near = |(edits, known): &(usize, String)| *edits <= 1 + known.len().max(name.len()) / 3;
    known
        .map(|known| (distance(&name, &known), known))
        .filter(is_near)
        .min()
        .map(|(_, known)| known)
}

/// Levenshtein's distance: insertions, deletions and substitutions count one each.
fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.chars().count()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = core::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.chars().enumerate() {
            let fewest = (diagonal + usize::from(x != y)).min(row[j] + 1).min(row[j + 1] + 1);
            diagonal = core::mem::replace(&mut row[j + 1], fewest);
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
