//! Indents the lines that continue a `[`, a `{` or a quote.
//!
//! YAML 1.2 requires these lines to be indented further than their key. Compose does not, so many
//! files have the `]` directly under the key.

/// A line gets at most this many spaces, so that the text stays small.
const SPACES_MAX: usize = 32;

/// Returns the text with these lines indented. All lines keep their numbers. `None`: there is no
/// such line.
pub(crate) fn continuations(text: &str) -> Option<String> {
    let mut result = String::new();
    let mut rest = text;
    // The lines deeper than this column belong to a text without quotes, in which brackets mean
    // nothing.
    let mut text_of = None;
    while let Some(line) = rest.split_inclusive('\n').next() {
        let mut length = line.len();
        let mut spaces = 0;
        if !line.trim().is_empty()
            && text_of.is_none_or(|column| line.len() - line.trim_start().len() <= column)
        {
            let (column, value) = value_of(line);
            text_of = None;
            match value.chars().next() {
                None | Some('#') => {}
                Some('[' | '{' | '"' | '\'') => {
                    let start = line.len() - value.len();
                    let Some(end) = end_of(&rest[start..]) else { break };
                    length = start
                        + end
                        + rest[start + end..].split_inclusive('\n').next().map_or(0, str::len);
                    spaces = SPACES_MAX.min(column + 1);
                }
                Some(_) => text_of = Some(column),
            }
        }

        for (at, line) in rest[..length].split_inclusive('\n').enumerate() {
            if at > 0 && !line.trim().is_empty() {
                result.extend(std::iter::repeat_n(' ', spaces));
            }
            result.push_str(line);
        }
        rest = &rest[length..];
    }

    result.push_str(rest);
    (result.len() > text.len()).then_some(result)
}

/// The column of the line's key or last `-`, and the rest of the line from its value on.
fn value_of(line: &str) -> (usize, &str) {
    let mut rest = line.trim_start();
    let mut column = line.len() - rest.len();
    while let Some(item) = rest.strip_prefix("- ") {
        (column, rest) = (line.len() - rest.len(), item.trim_start());
    }
    let key = match rest.chars().next() {
        Some('"' | '\'') => end_of(rest).filter(|end| rest[*end..].starts_with(':')),
        Some('[' | '{' | '#') => None,
        _ => rest
            .match_indices(':')
            .map(|(at, _)| at)
            .find(|at| rest[at + 1..].starts_with(char::is_whitespace)),
    };
    if let Some(end) = key {
        (column, rest) = (line.len() - rest.len(), rest[end + 1..].trim_start());
    }
    while rest.starts_with(['&', '!']) {
        rest = rest.trim_start_matches(|c: char| !c.is_whitespace()).trim_start();
    }
    (column, rest)
}

/// `text` begins with a bracket or a quote. Returns the position after the one that closes it.
fn end_of(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut begins_value = true;
    let mut bytes = text.bytes().enumerate().peekable();
    while let Some((at, byte)) = bytes.next() {
        match (byte, quote) {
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
