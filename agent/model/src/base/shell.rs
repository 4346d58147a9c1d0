//! Quotes text for a POSIX shell.

use alloc::{format, string::String};

/// How to write a single quote between single quotes, where no other character is special.
pub const QUOTE: &str = r"'\''";

/// Quotes a word, so that the shell takes it literally.
pub fn quoted(word: &str) -> String {
    format!("'{}'", escaped(word))
}

/// Escapes a text for use between single quotes.
pub fn escaped(text: &str) -> String {
    text.replace('\'', QUOTE)
}
