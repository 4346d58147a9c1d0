//! Quotes text for a POSIX shell.

use alloc::{format, string::String};

/// A single quote between single quotes, where no other character is special.
pub const QUOTE: &str = r"'\''";

/// One word, which the shell takes as it is.
pub fn quoted(word: &str) -> String {
    format!("'{}'", escaped(word))
}

/// A part of a word that stands between single quotes.
pub fn escaped(text: &str) -> String {
    text.replace('\'', QUOTE)
}
