//! Reads YAML into a tree in which each value stores its file and line, so that every message about a Compose file can name the location.
//!
//! Each alias is replaced by the value of its anchor. Each merge key (`<<`) is replaced by the entries that it adds.

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag as YamlTag};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;

/// Maximum number of values in a file. Values are counted after aliases are expanded, because a few nested aliases could otherwise fill the
/// memory.
const NODES_MAX: usize = 100_000;
/// The maximum nesting depth of lists and maps.
const DEPTH_MAX: usize = 64;

/// A file with YAML.
#[derive(Debug, PartialEq, Eq)]
pub struct File {
    /// The path inside the project folder, as messages show it.
    pub name: String,
    /// The absolute path of the folder against which relative paths in this file are resolved.
    pub folder: PathBuf,
}

/// The file and line of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub file: Rc<File>,
    /// Counted from 1.
    pub line: usize,
}

impl Place {
    /// The text of an error at this place.
    pub fn error(&self, why: impl fmt::Display) -> String {
        format!("{self}: {why}")
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.name, self.line)
    }
}

#[derive(Clone, Debug)]
pub struct Node {
    pub place: Place,
    pub value: Value,
    pub tag: Option<Tag>,
}

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Text(Text),
    List(Vec<Node>),
    Map(Map),
}

/// A string, number or boolean as it is written in the file, except that variables are replaced by their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Text {
    pub text: String,
    /// The parts of the text that came from variables. These parts are treated as private (secret), because the Compose file itself does
    /// not contain them.
    pub private: Vec<Part>,
}

/// The value of a variable inside a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub variable: String,
    pub bytes: Range<usize>,
}

impl Text {
    pub fn new(text: impl Into<String>) -> Text {
        Text { text: text.into(), private: Vec::new() }
    }

    /// Whether any part of the text came from a variable.
    pub fn is_private(&self) -> bool {
        !self.private.is_empty()
    }

    /// If the whole text is the value of one variable, returns that variable's name.
    pub fn variable(&self) -> Option<&str> {
        let [part] = &self.private[..] else { return None };
        (part.bytes == (0..self.text.len())).then_some(&part.variable)
    }

    /// Appends a text. If the text is the value of a variable, `variable` is that variable's name.
    pub fn push(&mut self, text: &str, variable: Option<&str>) {
        let start = self.text.len();
        self.text.push_str(text);
        let Some(variable) = variable.filter(|_| !text.is_empty()) else { return };
        match self.private.last_mut() {
            Some(last) if last.bytes.end == start && last.variable == variable => last.bytes.end = self.text.len(),
            _ => self.private.push(Part { variable: variable.to_owned(), bytes: start..self.text.len() }),
        }
    }

    /// The variable whose value contains this byte.
    pub fn variable_at(&self, at: usize) -> Option<&str> {
        self.private.iter().find(|part| part.bytes.contains(&at)).map(|part| part.variable.as_str())
    }

    /// The rest of the text, starting at byte offset `at`.
    pub fn after(&self, at: usize) -> Text {
        let mut rest = Text::default();
        for (index, c) in self.text[at..].char_indices() {
            rest.push(c.encode_utf8(&mut [0; 4]), self.variable_at(at + index));
        }
        rest
    }
}

/// A YAML tag that controls how a value is merged with the corresponding value in an earlier file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    /// `!reset`: removes the value.
    Reset,
    /// `!override`: replaces the value instead of merging with it.
    Override,
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub name: String,
    pub place: Place,
    pub value: Node,
}

/// The entries of a map, in the order of the file.
#[derive(Clone, Debug, Default)]
pub struct Map(pub Vec<Entry>);

impl Map {
    pub fn get(&self, name: &str) -> Option<&Node> {
        self.0.iter().find(|entry| entry.name == name).map(|entry| &entry.value)
    }

    pub fn take(&mut self, name: &str) -> Option<Entry> {
        let at = self.0.iter().position(|entry| entry.name == name)?;
        Some(self.0.remove(at))
    }

    /// Replaces the entry with this name, or adds one.
    pub fn put(&mut self, new: Entry) {
        match self.0.iter_mut().find(|entry| entry.name == new.name) {
            Some(entry) => *entry = new,
            None => self.0.push(new),
        }
    }
}

impl Node {
    fn count(&self) -> usize {
        1 + match &self.value {
            Value::Null | Value::Text(_) => 0,
            Value::List(items) => items.iter().map(Node::count).sum(),
            Value::Map(map) => map.0.iter().map(|entry| entry.value.count()).sum(),
        }
    }

    pub fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }
}

/// Reads the documents of a file.
///
/// # Errors
/// The text is not valid YAML, or exceeds the limits above. The message begins with the file and line.
pub fn parse(text: &str, file: &Rc<File>) -> Result<Vec<Node>, String> {
    let mut reader = Reader { parser: Parser::new_from_str(text), file: file.clone(), anchors: BTreeMap::new(), nodes: 0 };
    let mut documents = Vec::new();
    loop {
        match reader.next()? {
            (Event::StreamEnd, _) => return Ok(documents),
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd | Event::Nothing, _) => {}
            (event, span) => documents.push(reader.node(event, span, 0)?),
        }
    }
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    file: Rc<File>,
    /// The value of each anchor, keyed by the parser's anchor id.
    anchors: BTreeMap<usize, Node>,
    nodes: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), String> {
        let event = self.parser.next_event().unwrap_or_else(|| Ok((Event::StreamEnd, Span::default())));
        event.map_err(|e: ScanError| self.place(e.marker().line()).error(format!("this is not valid YAML: {}", e.info())))
    }

    fn place(&self, line: usize) -> Place {
        Place { file: self.file.clone(), line }
    }

    fn node(&mut self, event: Event<'a>, span: Span, depth: usize) -> Result<Node, String> {
        let place = self.place(span.start.line());
        if depth > DEPTH_MAX {
            return Err(place.error(format!("lists and maps are nested more than {DEPTH_MAX} levels deep here")));
        }
        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_null = style == ScalarStyle::Plain && tag.is_none() && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                (if is_null { Value::Null } else { Value::Text(Text::new(text)) }, anchor, tag)
            }
            Event::SequenceStart(anchor, tag) => (Value::List(self.list(depth)?), anchor, tag),
            Event::MappingStart(anchor, tag) => (Value::Map(self.map(depth)?), anchor, tag),
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).cloned();
                let node = node.ok_or_else(|| place.error("this alias refers to a value that contains it"))?;
                self.nodes += node.count();
                return self.within_limit(node);
            }
            _ => return Err(place.error("a value is missing")),
        };
        let tag = tag.map(|tag| known_tag(&tag, &place)).transpose()?.flatten();
        let node = Node { place, value, tag };
        self.nodes += 1;
        // The parser counts anchors from 1; 0 means that there is none.
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        self.within_limit(node)
    }

    fn within_limit(&self, node: Node) -> Result<Node, String> {
        if self.nodes <= NODES_MAX {
            return Ok(node);
        }
        Err(node.place.error(format!("the file has more than {NODES_MAX} values after expanding its aliases")))
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Node>, String> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(items),
                (event, span) => items.push(self.node(event, span, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Map, String> {
        let (mut map, mut merged) = (Map::default(), Vec::new());
        loop {
            let (event, span) = self.next()?;
            if event == Event::MappingEnd {
                break;
            }
            let key = self.node(event, span, depth + 1)?;
            let (event, span) = self.next()?;
            let value = self.node(event, span, depth + 1)?;
            let name = match key.value {
                Value::Text(text) => text.text,
                Value::Null => "null".to_owned(),
                _ => return Err(key.place.error("a key must be a string")),
            };
            match map.0.iter().find(|entry| entry.name == name) {
                _ if name == "<<" => merged.push(value),
                Some(first) => {
                    return Err(key.place.error(format!("`{name}` is a duplicate key; it first appears on line {}", first.place.line)));
                }
                None => map.0.push(Entry { name, place: key.place, value }),
            }
        }
        // The map's own entries take precedence over merged entries, wherever `<<` appears (https://yaml.org/type/merge.html).
        for source in merged {
            for entry in taken_over(source)? {
                if map.get(&entry.name).is_none() {
                    map.0.push(entry);
                }
            }
        }
        Ok(map)
    }
}

fn taken_over(source: Node) -> Result<Vec<Entry>, String> {
    match source.value {
        Value::Map(map) => Ok(map.0),
        Value::List(maps) => Ok(maps.into_iter().map(taken_over).collect::<Result<Vec<_>, _>>()?.concat()),
        _ => Err(source.place.error("`<<` needs a map, like `<<: *name`")),
    }
}

fn known_tag(tag: &YamlTag, place: &Place) -> Result<Option<Tag>, String> {
    match tag.suffix.as_str() {
        _ if tag.is_yaml_core_schema() => Ok(None),
        "reset" => Ok(Some(Tag::Reset)),
        "override" => Ok(Some(Tag::Override)),
        other => Err(place.error(format!("the tag `!{other}` has no meaning in a Compose file"))),
    }
}
