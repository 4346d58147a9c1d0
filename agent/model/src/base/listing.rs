//! Names nodes in a message. A cluster may have a thousand devices, which are too many to list.

use alloc::{format, string::String, vec::Vec};

/// A message names at most this many nodes.
pub const NAMED_MAX: usize = 10;

/// Joins the first `NAMED_MAX` of `names` with commas, and counts the others.
pub fn some_of(names: &[impl AsRef<str>]) -> String {
    let named: Vec<&str> = names.iter().take(NAMED_MAX).map(|name| name.as_ref()).collect();
    match names.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_names_are_listed_and_the_others_counted() {
        let names = Vec::from_iter((1..=12).map(|number| format!("s{number}")));
        assert_eq!(some_of(&names[..2]), "s1, s2");
        assert!(some_of(&names[..10]).ends_with("s9, s10"));
        assert!(some_of(&names).ends_with("s9, s10 and 2 more"));
    }
}
