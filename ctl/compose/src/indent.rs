//! Indents the lines that continue a `[`, a `{` or a quote.
//!
//! YAML 1.2 requires these lines to be indented further than their key. Compose does not, so many
//! files have the `]` directly under the key.

/// The most spaces that are added to a line, so that a crafted file cannot grow enormously.
const SPACES_MAX: usize = 32;

/// Indents the continuation lines of YAML values that begin with a bracket or a quote. Compose
/// accepts such lines directly under their key, but a YAML 1.2 parser does not.
///
/// Returns the new text, with unchanged line numbers, or `None` if no line needed indenting.
pub(crate) fn continuations(text: &str) -> Option<String> {
    let mut result = String::new();
    let mut rest = text;

    // While inside an unquoted or block scalar, this is the column of its key. Lines that are
    // indented further are part of that scalar, so their brackets and quotes mean nothing.
    let mut scalar_column = None;
    while let Some(line) = rest.split_inclusive('\n').next() {
        // Find the next chunk: one line, or all lines of a bracketed or quoted value.
        let mut chunk_length = line.len();
        let mut extra_indent = 0;
        // Skip blank lines, and lines that are indented past `scalar_column`.
        if !line.trim().is_empty()
            && scalar_column.is_none_or(|column| line.len() - line.trim_start().len() <= column)
        {
            // `column` is where the line's key (or its `-`) begins, and `value` is what follows it.
            let (column, value) = value_of(line);
            scalar_column = None;
            match value.chars().next() {
                None | Some('#') => {}
                Some('[' | '{' | '"' | '\'') => {
                    // `start` is the offset of the opening bracket or quote, and `end` the length
                    // of the value. The chunk also includes the rest of the value's last line.
                    let start = line.len() - value.len();
                    let Some(end) = end_of(&rest[start..]) else { break };
                    chunk_length = start
                        + end
                        + rest[start + end..].split_inclusive('\n').next().map_or(0, str::len);
                    // Move the lines past the key's column. The limit keeps a crafted file with a
                    // deeply indented key from growing enormously.
                    extra_indent = SPACES_MAX.min(column + 1);
                }
                Some(_) => scalar_column = Some(column),
            }
        }

        // Copy the chunk, and indent its non-empty lines after the first.
        for (at, line) in rest[..chunk_length].split_inclusive('\n').enumerate() {
            if at > 0 && !line.trim().is_empty() {
                result.extend(std::iter::repeat_n(' ', extra_indent));
            }
            result.push_str(line);
        }
        rest = &rest[chunk_length..];
    }

    result.push_str(rest);
    (result.len() > text.len()).then_some(result)
}

/// Finds where the value begins in a line of YAML. Returns the column of the line's key (or,
/// without a key, of its last `-`), and the rest of the line from the value on.
fn value_of(line: &str) -> (usize, &str) {
    let mut rest = line.trim_start();
    let mut column = line.len() - rest.len();
    while let Some(item) = rest.strip_prefix("- ") {
        (column, rest) = (line.len() - rest.len(), item.trim_start());
    }

    // Find the colon that ends the key, if the line has a key.
    let colon = match rest.chars().next() {
        Some('"' | '\'') => end_of(rest).filter(|end| rest[*end..].starts_with(':')),
        Some('[' | '{' | '#') => None,
        _ => rest
            .match_indices(':')
            .map(|(at, _)| at)
            .find(|at| rest[at + 1..].starts_with(char::is_whitespace)),
    };
    if let Some(end) = colon {
        (column, rest) = (line.len() - rest.len(), rest[end + 1..].trim_start());
    }

    // Skip anchors and tags.
    while rest.starts_with(['&', '!']) {
        rest = rest.trim_start_matches(|c: char| !c.is_whitespace()).trim_start();
    }
    (column, rest)
}

/// Returns the byte offset just after the YAML value at the start of `text`, which must begin with
/// a bracket or a quote. Skips nested brackets, quoted strings and comments. Returns `None` if the
/// value is never closed.
fn end_of(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut quote = None;

    // A quote opens a string only at the start of a value, and not in a word like `it's`.
    let mut begins_value = true;
    let mut bytes = text.bytes().enumerate().peekable();
    while let Some((at, byte)) = bytes.next() {
        match (byte, quote) {
            // The escapes: a backslash in double quotes, and `''` in single quotes.
            (b'\\', Some(b'"')) => _ = bytes.next(),
            (b'\'', Some(b'\'')) if bytes.next_if(|(_, next)| *next == b'\'').is_some() => {}
            (_, Some(open)) => quote = Some(open).filter(|open| *open != byte),
            (b'"' | b'\'', None) if begins_value => quote = Some(byte),
            (b'#', None) if text[..at].ends_with(char::is_whitespace) => {
                bytes.find(|(_, next)| *next == b'\n');
                continue;
            }
            (b'[' | b'{', None) => depth += 1,
            (b']' | b'}', None) => depth = depth.checked_sub(1)?,
            _ => {}
        }
        if depth == 0 && quote.is_none() {
            return Some(at + 1);
        }
        if !byte.is_ascii_whitespace() {
            begins_value = b"[{,:".contains(&byte);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_inside_brackets_and_quotes_move() {
        for (text, expected) in [
            ("a: [\n  it's, # ]\n']'\n]\nb: 1", Some("a: [\n   it's, # ]\n ']'\n ]\nb: 1")),
            ("- 'a': &x \"b\\\"\nc\"", Some("- 'a': &x \"b\\\"\n   c\"")),
            ("a: |\n  b: [\n  ]\nc: d [\n  [\n  ]\n", None),
            ("a: [\nb: 1", None),
        ] {
            assert_eq!(continuations(text).as_deref(), expected, "{text}");
        }
    }
}
