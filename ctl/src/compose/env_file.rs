//! Reads files with variables: `.env`, and the files that the Compose field `env_file` lists.
//!
//! The rules are those of Compose. In single quotes, `$` has no special meaning. All other values can refer to variables that are already
//! known or that an earlier line of the file sets.

use super::variables::expand;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub name: String,
    /// `None`: the line has only a name, and no such variable is known.
    pub value: Option<String>,
}

/// # Errors
/// A line is neither a variable nor a comment, or its value is invalid. The error message begins with the number of the line.
pub fn parse(text: &str, known: &dyn Fn(&str) -> Option<String>) -> Result<Vec<Line>, String> {
    let mut lines: Vec<Line> = Vec::new();
    let mut rest = text.trim_start_matches('\u{feff}');
    loop {
        rest = rest.trim_start();
        if rest.is_empty() {
            return Ok(lines);
        }
        let number = text.len() - rest.len();
        let broken = |why: String| format!("{}: {why}", text[..number].matches('\n').count() + 1);
        rest = rest.strip_prefix("export ").map_or(rest, str::trim_start);
        let line = rest.lines().next().unwrap_or_default();
        if line.starts_with('#') {
            rest = &rest[line.len()..];
            continue;
        }
        let end = line.find(['=', ':']).unwrap_or(line.len());
        let name = line[..end].trim();
        if name.is_empty() || name.contains(|c: char| c.is_whitespace() || c == '"' || c == '\'') {
            return Err(broken(format!("`{}` is not a valid name for a variable", name.chars().take(40).collect::<String>())));
        }
        if end == line.len() {
            lines.push(Line { name: name.to_owned(), value: known(name) });
            rest = &rest[end..];
            continue;
        }
        let value = rest[end + 1..].trim_start_matches([' ', '\t']);
        let (raw, is_literal, after) = value_at_start(value).map_err(broken)?;
        let earlier = |name: &str| known(name).or_else(|| lines.iter().rev().find(|line| line.name == name)?.value.clone());
        let value = if is_literal { raw } else { expand(&raw, &earlier, &mut Vec::new()).map_err(broken)?.text };
        lines.push(Line { name: name.to_owned(), value: Some(value) });
        rest = after;
    }
}

/// `format: raw` of `env_file`: each line is `NAME=VALUE`, and everything after the first `=` is the value.
pub fn parse_raw(text: &str, known: &dyn Fn(&str) -> Option<String>) -> Vec<Line> {
    let lines = text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let variable = |line: &str| match line.split_once('=') {
        Some((name, value)) => Line { name: name.to_owned(), value: Some(value.to_owned()) },
        None => Line { name: line.trim_end().to_owned(), value: known(line.trim_end()) },
    };
    lines.map(variable).collect()
}

/// Parses the value at the start of `text`. Returns three things: the value without its quotes, a flag that is true if variables in the
/// value must not be expanded, and the text after the value's line.
fn value_at_start(text: &str) -> Result<(String, bool, &str), String> {
    let after_line = |text: &'_ str| text.find('\n').map_or(text.len(), |at| at + 1);
    let Some(quote) = text.chars().next().filter(|c| ['"', '\''].contains(c)) else {
        let (line, after) = text.split_at(after_line(text));
        let end = line.char_indices().find(|(at, c)| *c == '#' && (*at == 0 || line[..*at].ends_with([' ', '\t'])));
        return Ok((line[..end.map_or(line.len(), |(at, _)| at)].trim_end().to_owned(), false, after));
    };
    let mut value = String::new();
    let mut chars = text.char_indices().skip(1);
    while let Some((at, c)) = chars.next() {
        if c == quote {
            let rest = &text[at + 1..];
            let (line, after) = rest.split_at(after_line(rest));
            let line = line.trim();
            if !line.is_empty() && !line.starts_with('#') {
                return Err(format!("unexpected `{}` after the closing quote", line.chars().take(40).collect::<String>()));
            }
            return Ok((value, quote == '\'', after));
        }
        match (c, quote) {
            ('\\', '"') => match chars.next().map(|(_, next)| next) {
                Some('n') => value.push('\n'),
                Some('r') => value.push('\r'),
                Some('t') => value.push('\t'),
                // `expand` turns two dollar signs into one.
                Some('$') => value.push_str("$$"),
                Some(other) => value.push(other),
                None => {}
            },
            ('\\', _) if text[at + 1..].starts_with('\'') => value.extend(chars.next().map(|(_, next)| next)),
            _ => value.push(c),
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
            ("A=# nothing", "A="),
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
            ("HOME_OF\nNOT_SET", "HOME_OF=/home NOT_SET"),
            ("A=postgres://u:p@h/d?x=1", "A=postgres://u:p@h/d?x=1"),
            ("A=1\r\nB=2\r\n", "A=1 B=2"),
            ("\u{feff}A=1", "A=1"),
        ];
        let known = |name: &str| (name == "HOME_OF").then(|| "/home".to_owned());
        for (text, expected) in table {
            let lines = parse(text, &known).expect(text);
            let shown = lines.into_iter().map(|Line { name, value }| value.map_or(name.clone(), |value| format!("{name}={value}")));
            assert_eq!(shown.collect::<Vec<_>>().join(" "), expected, "{text}");
        }
        assert_eq!(parse_raw("A='1' # x\n# y", &known), [Line { name: "A".into(), value: Some("'1' # x".into()) }]);
    }

    #[test]
    fn a_wrong_line_is_reported_with_its_number() {
        for (text, expected) in [
            ("A=1\n\nB C=2", "3: `B C` is not a valid name for a variable"),
            ("=1", "1: `` is not a valid name for a variable"),
            ("A='x", "1: the quote ' is not closed"),
            ("A=1\nB='x' y", "2: unexpected `y` after the closing quote"),
            ("A=${B", "1: `${B` has no closing `}`"),
            ("A=${B:?set it}", "1: the variable B is required: set it"),
        ] {
            assert_eq!(parse(text, &|_| None), Err(expected.to_owned()), "{text}");
        }
    }
}
