//! Splits a Dockerfile into its instructions. All code that reads or rewrites a Dockerfile uses
//! this parser. It accepts any text, and leaves it to the builder to reject mistakes.

use std::fmt;

/// The instructions that can have here-documents.
const WITH_DOCUMENTS: [&str; 4] = ["RUN", "COPY", "ADD", "ONBUILD"];

pub struct Dockerfile {
    pub directives: Vec<Directive>,
    /// The character that continues a line: a backslash or a backtick.
    pub escape: char,
    pub instructions: Vec<Instruction>,
}

/// A line like `# syntax=docker/dockerfile:1` at the top of the file.
pub struct Directive {
    pub line: usize,
    /// The directive's name in lower case, like `syntax`.
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Instruction {
    /// The number of its first line, counted from 1.
    pub line: usize,
    /// The instruction's keyword in upper case, like `RUN`.
    pub verb: String,
    /// The flags after the keyword, like `--from=build`, with their quotes.
    pub flags: Vec<String>,
    /// The text after the flags, with continued lines joined.
    pub operands: String,
    pub documents: Vec<HereDocument>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct HereDocument {
    pub delimiter: String,
    /// Whether variables in the content are expanded. They are unless the delimiter is quoted.
    pub expands: bool,
    /// The lines before the closing delimiter. With `<<-`, their leading tabs are removed.
    pub content: String,
}

impl Dockerfile {
    pub fn parse(text: &str) -> Dockerfile {
        let lines: Vec<&str> = text.trim_start_matches('\u{feff}').split('\n').collect();
        let directives: Vec<Directive> =
            lines.iter().zip(1..).map_while(|(text, line)| Directive::parse(text, line)).collect();
        let has_backtick = directives.iter().any(|it| it.name == "escape" && it.value == "`");
        let escape = if has_backtick { '`' } else { '\\' };

        let mut reader = Reader { lines, next: 0, escape };
        let instructions = std::iter::from_fn(|| reader.instruction()).collect();
        Dockerfile { directives, escape, instructions }
    }
}

impl Directive {
    fn parse(text: &str, line: usize) -> Option<Directive> {
        let (name, value) = text.trim_start().strip_prefix('#')?.split_once('=')?;
        Some(Directive { line, name: name.trim().to_ascii_lowercase(), value: value.trim().into() })
    }
}

impl Instruction {
    /// The value of a flag like `--from`, without quotes.
    pub fn flag(&self, name: &str) -> Option<String> {
        let value =
            self.flags.iter().find_map(|flag| flag.strip_prefix(name)?.strip_prefix('='))?;
        Some(unquote(value, '\\'))
    }

    /// The operands, if they are a JSON list of strings.
    pub fn exec_form(&self) -> Option<Vec<String>> {
        serde_json::from_str(&self.operands).ok()
    }
}

/// Writes the instruction on one line, followed by its here-documents.
impl fmt::Display for Instruction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.verb)?;
        for flag in &self.flags {
            write!(f, " {flag}")?;
        }
        writeln!(f, " {}", self.operands)?;
        self.documents.iter().try_for_each(|it| writeln!(f, "{}{}", it.content, it.delimiter))
    }
}

struct Reader<'a> {
    lines: Vec<&'a str>,
    /// The index of the first line that has not been read.
    next: usize,
    escape: char,
}

impl Reader<'_> {
    /// Reads the next instruction with its continuation lines and here-documents. Returns `None` at
    /// the end of the file.
    fn instruction(&mut self) -> Option<Instruction> {
        // Join continued lines. Comments and empty lines may stand between them.
        let mut first_line = None;
        let mut joined = String::new();
        while let Some(line) = self.lines.get(self.next).map(|line| line.trim_end()) {
            self.next += 1;
            if line.is_empty() || line.trim_start().starts_with('#') {
                continue;
            }
            first_line.get_or_insert(self.next);
            joined += line.strip_suffix(self.escape).unwrap_or(line);
            if !line.ends_with(self.escape) {
                break;
            }
        }

        let mut rest = joined.trim();
        let verb = take_word(&mut rest, self.escape).to_ascii_uppercase();
        let mut flags = Vec::new();
        while rest.starts_with("--") {
            flags.push(take_word(&mut rest, self.escape).to_owned());
        }

        let has_documents = WITH_DOCUMENTS.contains(&verb.as_str());
        let documents = if has_documents { self.documents(rest) } else { Vec::new() };
        Some(Instruction { line: first_line?, verb, flags, operands: rest.into(), documents })
    }

    /// Reads the here-documents that words like `<<EOF` or `3<<- 'EOF'` in the operands open.
    fn documents(&mut self, mut operands: &str) -> Vec<HereDocument> {
        let mut documents = Vec::new();
        while !operands.is_empty() {
            let word = take_word(&mut operands, self.escape);
            let word = word.trim_start_matches(|c: char| c.is_ascii_digit());
            let Some(opener) = word.strip_prefix("<<") else { continue };
            let delimiter = match opener.strip_prefix('-').unwrap_or(opener) {
                "" => take_word(&mut operands, self.escape),
                attached => attached,
            };
            if !delimiter.is_empty() && !delimiter.contains('<') {
                documents.extend(self.document(delimiter, opener.starts_with('-')));
            }
        }
        documents
    }

    /// Reads one here-document: the next lines, up to the one that is its delimiter. `written` is
    /// the delimiter as it follows `<<`, with any quotes. If no line matches, returns `None` and
    /// consumes nothing.
    fn document(&mut self, written: &str, strips_tabs: bool) -> Option<HereDocument> {
        let delimiter = unquote(written, self.escape);
        let indent: &[char] = if strips_tabs { &['\t'] } else { &[] };
        let lines = self.lines[self.next..].iter().map(|line| line.trim_start_matches(indent));
        let count = lines.clone().position(|line| line.trim_end_matches('\r') == delimiter)?;

        let content = lines.take(count).flat_map(|line| [line, "\n"]).collect();
        self.next += count + 1;
        Some(HereDocument { expands: !written.contains(['"', '\'']), delimiter, content })
    }
}

/// Splits the text at whitespace outside of quotes. The words keep their quotes and escapes.
pub fn split_words(text: &str, escape: char) -> Vec<&str> {
    let mut rest = text.trim_start();
    std::iter::from_fn(|| (!rest.is_empty()).then(|| take_word(&mut rest, escape))).collect()
}

/// Removes the first word and the whitespace after it from the text, and returns the word.
fn take_word<'a>(text: &mut &'a str, escape: char) -> &'a str {
    let mut quote = None;
    let mut is_escaped = false;
    let end = text.find(|c: char| {
        match quote {
            _ if is_escaped => is_escaped = false,
            Some(open) if c == open => quote = None,
            None | Some('"') if c == escape => is_escaped = true,
            None if c == '"' || c == '\'' => quote = Some(c),
            None => return c.is_whitespace(),
            Some(_) => {}
        }
        false
    });

    let (word, rest) = text.split_at(end.unwrap_or(text.len()));
    *text = rest.trim_start();
    word
}

/// Removes the quotes and escapes from a word.
pub fn unquote(word: &str, escape: char) -> String {
    let mut plain = String::new();
    let mut quote = None;
    let mut chars = word.chars();
    while let Some(c) = chars.next() {
        match quote {
            Some(open) if c == open => quote = None,
            None | Some('"') if c == escape => plain.extend(chars.next()),
            None if c == '"' || c == '\'' => quote = Some(c),
            _ => plain.push(c),
        }
    }
    plain
}
