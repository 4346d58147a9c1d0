//! Reads individual values in a Compose file. Each error names the file and line, and says what is
//! allowed there.

use super::scalar;
use super::yaml::{FilePosition, Node, Text, TextStyle, Value};
use disco_model::base::duration::DAY_MS;

/// The accepted spellings of true and false. YAML 1.1 has more forms than YAML 1.2, and people use
/// all of them.
const YES: [&str; 5] = ["true", "yes", "y", "on", "1"];
const NO: [&str; 5] = ["false", "no", "n", "off", "0"];

/// An entry of a map, or of a list whose items are like `NAME=VALUE`.
pub(crate) struct Pair {
    pub name: String,
    pub place: FilePosition,
    /// `None` if the entry has only a name.
    pub value: Option<Text>,
}

impl Node {
    pub(crate) fn text(&self) -> Result<&Text, String> {
        match &self.value {
            Value::Text(text) => Ok(text),
            _ => Err(self.place.error("this must be a string")),
        }
    }

    pub(crate) fn string(&self) -> Result<String, String> {
        Ok(self.text()?.text.clone())
    }

    /// Reads a field that may be a list of strings or a single string. Returns each string with its
    /// position in the file. Null gives an empty list.
    pub(crate) fn texts(&self) -> Result<Vec<(&FilePosition, &Text)>, String> {
        match &self.value {
            Value::List(items) => {
                items.iter().map(|item| Ok((&item.place, item.text()?))).collect()
            }
            Value::Text(text) => Ok(vec![(&self.place, text)]),
            Value::Null => Ok(Vec::new()),
            Value::Map(_) => Err(self.place.error("this must be a list of strings")),
        }
    }

    pub(crate) fn strings(&self) -> Result<Vec<String>, String> {
        Ok(self.texts()?.into_iter().map(|(_, text)| text.text.clone()).collect())
    }

    pub(crate) fn items(&self) -> Result<&[Node], String> {
        match &self.value {
            Value::List(items) => Ok(items),
            Value::Null => Ok(&[]),
            _ => Err(self.place.error("this must be a list")),
        }
    }

    /// Returns a map's entries. Refuses fields that are not `allowed`, unless they begin with `x-`.
    pub(crate) fn fields(&self, allowed: &[&str]) -> Result<Vec<(&str, &Node)>, String> {
        let Value::Map(map) = &self.value else {
            return Err(self.place.error(format!("this must have fields: {}", allowed.join(", "))));
        };
        for entry in &map.0 {
            if !allowed.contains(&entry.name.as_str()) && !entry.name.starts_with("x-") {
                return Err(entry.place.error(format!(
                    "there is no field `{}` here, only {}",
                    entry.name,
                    allowed.join(", ")
                )));
            }
        }
        Ok(map.0.iter().map(|entry| (entry.name.as_str(), &entry.value)).collect())
    }

    /// Reads a field like `environment` or `labels` as names and values. Compose allows either a
    /// map or a list of strings like `NAME=VALUE`. In the list form, the first of any of the
    /// `separators` ends the name.
    pub(crate) fn pairs(&self, separators: &[char]) -> Result<Vec<Pair>, String> {
        match &self.value {
            Value::Null => Ok(Vec::new()),
            Value::Map(map) => {
                let pair = |entry: &super::yaml::Entry| {
                    let value = if entry.value.is_null() {
                        None
                    } else {
                        Some(as_printed(entry.value.text()?))
                    };
                    Ok(Pair { name: entry.name.clone(), place: entry.place.clone(), value })
                };
                map.0.iter().map(pair).collect()
            }
            Value::List(items) => {
                let pair = |item: &Node| {
                    let text = item.text()?;
                    let (name, value) = match text.text.find(separators) {
                        Some(at) => (&text.text[..at], Some(text.after(at + 1))),
                        None => (text.text.as_str(), None),
                    };
                    Ok(Pair { name: name.trim().to_owned(), place: item.place.clone(), value })
                };
                items.iter().map(pair).collect()
            }
            Value::Text(_) => {
                Err(self.place.error("this must be a map, or a list of strings like `NAME=VALUE`"))
            }
        }
    }

    pub(crate) fn boolean(&self) -> Result<bool, String> {
        let text = self.string()?.to_ascii_lowercase();
        match (YES.contains(&text.as_str()), NO.contains(&text.as_str())) {
            (true, _) => Ok(true),
            (_, true) => Ok(false),
            _ => Err(self.place.error(format!("`{text}` is neither true nor false"))),
        }
    }

    pub(crate) fn number<T: std::str::FromStr>(&self) -> Result<T, String> {
        let text = self.string()?;
        text.trim()
            .parse()
            .map_err(|_| self.place.error(format!("`{text}` is not a valid number for this field")))
    }

    /// Reads a file mode, which may be written in octal or in decimal.
    ///
    /// In YAML, a number without a leading 0 is decimal, so programs write 292 for 0444. But people
    /// write 444 and mean octal. Such a number is therefore read as octal if each of its last three
    /// digits grants read access (4 to 7) or nothing (0).
    pub(crate) fn mode(&self) -> Result<u32, String> {
        let text = self.string()?;
        let is_octal = text.starts_with('0')
            || text.chars().rev().take(3).all(|digit| "04567".contains(digit));
        let mode = u32::from_str_radix(
            text.strip_prefix("0o").unwrap_or(&text),
            if is_octal { 8 } else { 10 },
        )
        .ok();
        mode.filter(|mode| *mode <= 0o7777)
            .ok_or_else(|| self.place.error(format!("`{text}` is not a mode like 0440")))
    }

    /// A duration like `1m30s`, in milliseconds.
    pub(crate) fn duration_ms(&self) -> Result<u64, String> {
        let text = self.string()?;
        duration_ms(&text).ok_or_else(|| {
            self.place.error(format!("`{text}` is not a duration like `30s` or `1m30s`"))
        })
    }

    /// A size like `64m`, in bytes.
    pub(crate) fn size(&self) -> Result<u64, String> {
        let text = self.string()?;
        size(&text)
            .ok_or_else(|| self.place.error(format!("`{text}` is not a size like `64m` or `1gb`")))
    }

    /// Reads a command line, which is a list of words or a string that is split into words. Compose
    /// cuts such a string off at an unquoted shell operator like `&`; that operator is returned
    /// too.
    pub(crate) fn words(&self) -> Result<(Vec<Text>, Option<char>), String> {
        let Value::Text(line) = &self.value else {
            return Ok((self.texts()?.into_iter().map(|(_, text)| text.clone()).collect(), None));
        };
        shell_words(line).ok_or_else(|| self.place.error("a quote is not closed"))
    }

    /// Reads the field `external` of a volume, network or secret: a boolean, or the old form
    /// `external: { name: proxy }`. Returns whether it is external, and the name from the old form.
    pub(crate) fn external(&self) -> Result<(bool, Option<String>), String> {
        match &self.value {
            Value::Map(map) => Ok((true, map.get("name").map(Node::string).transpose()?)),
            _ => Ok((self.boolean()?, None)),
        }
    }
}

/// Returns the string that Compose makes of a map's value. Compose parses an unquoted number or
/// boolean and prints it again, so `0123` becomes `83`.
fn as_printed(text: &Text) -> Text {
    let typed = (text.form == TextStyle::Plain).then(|| scalar::typed(&text.text)).flatten();
    typed.map_or_else(|| text.clone(), |value| Text::new(scalar::printed(&value)))
}

/// Parses a duration like `1m30s` or `1.5h` into milliseconds. Every number needs a unit, except a
/// lone `0`. Returns `None` if the text is invalid.
fn duration_ms(text: &str) -> Option<u64> {
    const UNITS: [(&str, f64); 9] = [
        ("ms", 1.0),
        ("us", 0.001),
        ("µs", 0.001),
        ("ns", 0.000_001),
        ("s", 1_000.0),
        ("m", 60_000.0),
        ("h", 3_600_000.0),
        ("d", DAY_MS as f64),
        ("w", 604_800_000.0),
    ];
    let mut rest = text.trim();
    let mut ms = 0.0;
    if rest == "0" {
        return Some(0);
    }
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..end].parse().ok()?;
        let (unit, factor) = UNITS.into_iter().find(|(unit, _)| rest[end..].starts_with(unit))?;
        ms += number * factor;
        rest = &rest[end + unit.len()..];
    }
    Some(ms.round() as u64)
}

/// Parses a size like `64m`, `64MB` or `64MiB` into bytes. As in Docker, all units are powers of
/// 1024. Returns `None` if the text is invalid.
fn size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let number: f64 = text[..end].parse().ok()?;
    let power = match text[end..].trim() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 1,
        "m" | "mb" | "mib" => 2,
        "g" | "gb" | "gib" => 3,
        "t" | "tb" | "tib" => 4,
        _ => return None,
    };
    Some((number * 1024_f64.powi(power)).round() as u64)
}

/// Splits a command line into words as Compose does. Unlike in a shell, a backslash escapes any
/// character inside double quotes too, `$(…)` and backticks stay in one word without being run, and
/// an unquoted operator like `&` or `>` ends the command.
///
/// Returns the words and that operator, if there is one, or `None` if a quote is not closed. Each
/// word records which of its characters came from variables, because those may be secret.
fn shell_words(command: &Text) -> Option<(Vec<Text>, Option<char>)> {
    let mut words = Vec::new();
    let mut word = None::<Text>;

    // The quote that is currently open.
    let mut quote = None;

    // Inside `$(…)` or backticks: the character that closes them.
    let mut substitution_end = None;
    let mut operator = None;
    let mut chars = command.text.char_indices();

    while let Some((at, c)) = chars.next() {
        let mut add = |c: char| {
            word.get_or_insert_default().push(c.encode_utf8(&mut [0; 4]), command.variable_at(at))
        };
        // The first arm that fits wins. Escapes and quotes come first, then the inside of a command
        // substitution, and only then the characters that end a word.
        match (c, quote) {
            ('\\', None | Some('"')) => add(match chars.next().map_or(c, |(_, next)| next) {
                'n' => '\n',
                't' => '\t',
                next => next,
            }),
            (_, Some(open)) if c == open => quote = None,
            (_, Some(_)) => add(c),
            // A quote opens, and begins a word even if it is empty. Inside `$(…)`, quotes are
            // ordinary characters, which the next arm keeps.
            ('"' | '\'', None) if substitution_end != Some(')') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            _ if substitution_end.is_some() => {
                // Keep every character of a substitution, even a space. The closing `)` or backtick
                // ends the substitution.
                substitution_end = substitution_end.filter(|end| *end != c);
                add(c);
            }
            (' ' | '\t' | '\r' | '\n', None) => words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                // The 2 of `2>/dev/null` belongs to the operator.
                word.take_if(|word| {
                    c == '>' && word.text.starts_with(|c: char| c.is_ascii_digit())
                });
                operator = Some(c);
                break;
            }
            _ => {
                // An ordinary character. If the text up to here ends with a backtick or `$(`, a
                // substitution begins, so note the character that will close it.
                substitution_end = [("`", '`'), ("$(", ')')]
                    .into_iter()
                    .find(|(start, _)| command.text[..at + c.len_utf8()].ends_with(start))
                    .map(|(_, end)| end);
                add(c);
            }
        }
    }

    words.extend(word);
    quote.is_none().then_some((words, operator))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_are_split_as_compose_does_it() {
        for (line, expected) in [
            ("nginx -g 'daemon off;'", Some(vec!["nginx", "-g", "daemon off;"])),
            (r#"sh -c "echo \"$HOME\" \n""#, Some(vec!["sh", "-c", "echo \"$HOME\" \n"])),
            ("a $(b 'c') `d e` '&' 2>f", Some(vec!["a", "$(b 'c')", "`d e`", "&"])),
            ("a b; c", Some(vec!["a", "b"])),
            ("a  b\\ c ''\n\td", Some(vec!["a", "b c", "", "d"])),
            ("a 'b", None),
            ("", Some(vec![])),
        ] {
            let words = shell_words(&Text::new(line))
                .map(|(words, _)| words.into_iter().map(|word| word.text).collect::<Vec<_>>());
            assert_eq!(
                words,
                expected.map(|words| words.into_iter().map(str::to_owned).collect()),
                "{line}"
            );
        }
    }

    #[test]
    fn durations_and_sizes_have_dockers_units() {
        let durations = [
            ("1m30s", Some(90_000)),
            ("500ms", Some(500)),
            ("1.5h", Some(5_400_000)),
            ("10", None),
            ("0", Some(0)),
            ("", None),
        ];
        for (text, ms) in durations {
            assert_eq!(duration_ms(text), ms, "{text}");
        }
        let sizes = [
            ("64m", Some(64 << 20)),
            ("1GB", Some(1 << 30)),
            ("512", Some(512)),
            ("0.5gib", Some(512 << 20)),
            ("2x", None),
            ("", None),
        ];
        for (text, bytes) in sizes {
            assert_eq!(size(text), bytes, "{text}");
        }
    }
}
