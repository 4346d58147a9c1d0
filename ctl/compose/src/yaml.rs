//! Reads YAML into a tree in which each value stores its file and line, so that every message about
//! a Compose file can name the location.
//!
//! Each alias is replaced by the value of its anchor. Each merge key (`<<`) is replaced by the
//! entries that it adds.

use super::{
    budget::{ENTRIES_MAX, SizeBudget, VALUE_BYTES},
    indent,
};
use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag as YamlTag};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;

/// The maximum nesting depth of lists and maps.
const DEPTH_MAX: usize = 64;

/// A file with YAML.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct File {
    /// The path inside the project folder, as messages show it.
    pub name: String,
    /// The absolute path of the folder against which relative paths in this file are resolved.
    pub folder: PathBuf,
}

/// The file and line of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FilePosition {
    pub file: Rc<File>,
    /// Counted from 1.
    pub line: usize,
}

impl FilePosition {
    /// Formats an error message that begins with this file and line.
    pub(crate) fn error(&self, why: impl fmt::Display) -> String {
        format!("{self}: {why}")
    }
}

impl fmt::Display for FilePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.name, self.line)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub place: FilePosition,
    pub value: Value,
    pub tag: Option<Tag>,
}

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Text(Text),
    List(Vec<Node>),
    Map(Map),
}

/// A string, number or boolean as it is written in the file, except that variables are replaced by
/// their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Text {
    pub text: String,
    /// The parts of the text that came from variables. These parts are treated as private (secret),
    /// because the Compose file itself does not contain them.
    pub variable_parts: Vec<Part>,
    pub unset: Vec<Unset>,
    pub form: TextStyle,
}

/// A variable that a text refers to, but that is unset or empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unset {
    pub variable: String,
    /// The byte offset at which its value would be inserted. `None` if the variable is empty rather
    /// than unset, or is used with an operator, as in `${A:-x}`.
    pub insert_position: Option<usize>,
}

/// How a text is written. Only without quotes can it be a number or a boolean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TextStyle {
    #[default]
    Quoted,
    Plain,
    /// Unquoted, and written with a `$`, so the text is the result of expanding variables.
    PlainWithVariables,
}

/// The byte range of a text that holds the value of a variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub variable: String,
    pub bytes: Range<usize>,
}

impl Text {
    pub(crate) fn new(text: impl Into<String>) -> Text {
        Text { text: text.into(), ..Text::default() }
    }

    /// Creates a text that consists of `value`, marked as coming from the variable `name`.
    pub(crate) fn of_variable(name: &str, value: &str) -> Text {
        let mut text = Text::default();
        text.push(value, Some(name));
        text
    }

    /// Returns each unset variable whose value could be inserted later, with the byte offset for
    /// it.
    pub(crate) fn unset_positions(&self) -> impl Iterator<Item = (&String, usize)> {
        self.unset.iter().filter_map(|unset| Some((&unset.variable, unset.insert_position?)))
    }

    /// Whether any part of the text came from a variable.
    pub(crate) fn has_variable_values(&self) -> bool {
        !self.variable_parts.is_empty()
    }

    /// If the whole text is the value of one variable, returns that variable's name.
    pub(crate) fn variable(&self) -> Option<&str> {
        let [part] = &self.variable_parts[..] else { return None };
        (part.bytes == (0..self.text.len())).then_some(&part.variable)
    }

    /// Appends a text. If the text is the value of a variable, `variable` is that variable's name.
    pub(crate) fn push(&mut self, text: &str, variable: Option<&str>) {
        let start = self.text.len();
        self.text.push_str(text);
        if text.is_empty() {
            return;
        }
        let Some(variable) = variable else { return };
        match self.variable_parts.last_mut() {
            Some(last) if last.bytes.end == start && last.variable == variable => {
                last.bytes.end = self.text.len()
            }
            _ => self
                .variable_parts
                .push(Part { variable: variable.to_owned(), bytes: start..self.text.len() }),
        }
    }

    /// Returns the variable that supplied the byte at offset `at`, if any.
    pub(crate) fn variable_at(&self, at: usize) -> Option<&str> {
        let part = self
            .variable_parts
            .get(self.variable_parts.partition_point(|part| part.bytes.end <= at))?;
        part.bytes.contains(&at).then_some(&part.variable)
    }

    /// Returns whether the offset `at` lies inside the value of a variable, and not at its start or
    /// end.
    pub(crate) fn is_inside_value(&self, at: usize) -> bool {
        let next = self
            .variable_parts
            .get(self.variable_parts.partition_point(|part| part.bytes.end <= at));
        next.is_some_and(|part| part.bytes.start < at)
    }

    /// Returns the text from byte offset `at` on, for example the value of a `NAME=value`. A `Text`
    /// records where variables were expanded in it, so these positions are shifted by `at`.
    pub(crate) fn after(&self, at: usize) -> Text {
        let mut rest = Text::new(&self.text[at..]);

        // Shift the byte ranges that hold the values of variables. Drop those that end before the
        // cut.
        for part in self.variable_parts.iter().filter(|part| part.bytes.end > at) {
            let bytes = part.bytes.start.saturating_sub(at)..part.bytes.end - at;
            rest.variable_parts.push(Part { variable: part.variable.clone(), bytes });
        }

        // An unset variable has only the offset at which its value would be inserted. An offset
        // before the cut becomes `None`.
        for (name, offset) in self.unset_positions() {
            rest.unset
                .push(Unset { variable: name.clone(), insert_position: offset.checked_sub(at) });
        }
        rest
    }
}

/// A YAML tag that controls how a value is merged with the corresponding value in an earlier file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    /// `!reset`: removes the value.
    Reset,
    /// `!override`: replaces the value instead of merging with it.
    Override,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub name: String,
    pub place: FilePosition,
    pub value: Node,
}

/// The entries of a map, in the order of the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Map(pub Vec<Entry>);

impl Map {
    /// Estimates the cost, in bytes, of copying and processing this map. Keys are searched
    /// linearly, so each entry also costs the number of entries.
    pub(crate) fn processing_cost(&self) -> usize {
        self.0
            .iter()
            .map(|entry| self.0.len() + entry.name.len() + entry.value.processing_cost())
            .sum()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Node> {
        self.0.iter().find(|entry| entry.name == name).map(|entry| &entry.value)
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<Entry> {
        let at = self.0.iter().position(|entry| entry.name == name)?;
        Some(self.0.remove(at))
    }

    /// Replaces the entry with this name, or adds one.
    pub(crate) fn put(&mut self, new: Entry) {
        match self.0.iter_mut().find(|entry| entry.name == new.name) {
            Some(entry) => *entry = new,
            None => self.0.push(new),
        }
    }
}

impl Node {
    /// Estimates the cost, in bytes, of copying and processing this value. Callers count it against
    /// a limit for the whole Compose project, because aliases can expand a few lines into
    /// gigabytes.
    pub(crate) fn processing_cost(&self) -> usize {
        let content_cost = match &self.value {
            Value::Null => 0,
            Value::Text(text) => {
                // A text also stores a record for each variable that it refers to, set or unset.
                let set_names = text.variable_parts.iter().map(|part| &part.variable);
                let unset_names = text.unset.iter().map(|unset| &unset.variable);
                let records_cost: usize =
                    set_names.chain(unset_names).map(|name| VALUE_BYTES + name.len()).sum();
                text.text.len() + records_cost
            }
            // Items are searched linearly, so each also costs the length of its list.
            Value::List(items) => {
                items.iter().map(|item| items.len() + item.processing_cost()).sum()
            }
            Value::Map(map) => map.processing_cost(),
        };

        // Every value has this fixed overhead.
        VALUE_BYTES + content_cost
    }

    fn depth(&self) -> usize {
        match &self.value {
            Value::Null | Value::Text(_) => 0,
            Value::List(items) => 1 + items.iter().map(Node::depth).max().unwrap_or(0),
            Value::Map(map) => 1 + map.0.iter().map(|entry| entry.value.depth()).max().unwrap_or(0),
        }
    }

    /// Charges the cost of processing this value to `budget`. If that exhausts the budget, the
    /// error names the value's file and line.
    pub(crate) fn spend(&self, budget: &SizeBudget) -> Result<(), String> {
        budget.spend(self.processing_cost()).map_err(|why| self.place.error(why))
    }

    /// A field of a map, unless it is missing or null.
    pub(crate) fn field(&self, name: &str) -> Option<&Node> {
        let Value::Map(fields) = &self.value else { return None };
        fields.get(name).filter(|node| !node.is_null())
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }
}

/// Parses the YAML documents in `text`, the content of `file`. The memory for them is charged to
/// `budget`, so that a crafted file cannot exhaust it.
///
/// # Errors
/// The text is not valid YAML, or is too large or too deeply nested. The message begins with the
/// file and line.
pub(crate) fn parse(text: &str, file: &Rc<File>, budget: &SizeBudget) -> Result<Vec<Node>, String> {
    let reader = |text| Reader {
        parser: Parser::new_from_str(text),
        file: file.clone(),
        anchors: BTreeMap::new(),
        budget,
        is_invalid: false,
    };
    let mut strict = reader(text);

    // Charge for the values in `[…]` and `{…}` in advance, because the parser buffers them all
    // before it yields the first. Budget errors here point to line 1.
    let punctuation_count = text.bytes().filter(|byte| b",[{".contains(byte)).count();
    budget.spend(punctuation_count * VALUE_BYTES).map_err(|error| strict.place(1).error(error))?;

    // Compose allows less indentation in multi-line values than YAML 1.2 does. So after a syntax
    // error, add that indentation and try again.
    let documents = strict.documents();
    let indented = if strict.is_invalid { indent::continuations(text) } else { None };
    let Some(indented) = &indented else { return documents };
    budget.spend(indented.len()).map_err(|error| strict.place(1).error(error))?;
    reader(indented).documents()
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    file: Rc<File>,
    /// The value of each anchor, keyed by the parser's anchor id.
    anchors: BTreeMap<usize, Node>,
    budget: &'a SizeBudget,
    /// Whether the parser has refused the text.
    is_invalid: bool,
}

impl<'a> Reader<'a> {
    fn documents(&mut self) -> Result<Vec<Node>, String> {
        let mut documents = Vec::new();
        loop {
            match self.next()? {
                (Event::StreamEnd, _) => return Ok(documents),
                (
                    Event::StreamStart
                    | Event::DocumentStart(_)
                    | Event::DocumentEnd
                    | Event::Nothing,
                    _,
                ) => {}
                (event, span) => documents.push(self.node(event, span, 0)?),
            }
        }
    }

    fn next(&mut self) -> Result<(Event<'a>, Span), String> {
        let event =
            self.parser.next_event().unwrap_or_else(|| Ok((Event::StreamEnd, Span::default())));
        self.is_invalid = event.is_err();
        event.map_err(|e: ScanError| {
            self.place(e.marker().line()).error(format!("this is not valid YAML: {}", e.info()))
        })
    }

    fn place(&self, line: usize) -> FilePosition {
        FilePosition { file: self.file.clone(), line }
    }

    /// Builds the YAML value that begins with `event`, consuming the events of its children. An
    /// alias becomes a copy of its anchor's value. `depth` counts the enclosing lists and maps.
    fn node(&mut self, event: Event<'a>, span: Span, depth: usize) -> Result<Node, String> {
        let position = self.place(span.start.line());
        let too_deep = || {
            position
                .error(format!("lists and maps are nested more than {DEPTH_MAX} levels deep here"))
        };
        if depth > DEPTH_MAX {
            return Err(too_deep());
        }
        let spend = |bytes| self.budget.spend(bytes).map_err(|error| position.error(error));
        spend(VALUE_BYTES)?;

        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let form = if style == ScalarStyle::Plain && tag.is_none() {
                    TextStyle::Plain
                } else {
                    TextStyle::Quoted
                };
                let is_null = form == TextStyle::Plain
                    && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                (
                    if is_null {
                        Value::Null
                    } else {
                        Value::Text(Text { form, ..Text::new(text) })
                    },
                    anchor,
                    tag,
                )
            }
            Event::SequenceStart(anchor, tag) => (Value::List(self.list(depth)?), anchor, tag),
            Event::MappingStart(anchor, tag) => (Value::Map(self.map(depth)?), anchor, tag),
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).ok_or_else(|| {
                    position.error("this alias refers to a value that contains it")
                })?;

                // Charge for the copy first, because nested aliases can grow exponentially.
                spend(node.processing_cost())?;
                return if depth + node.depth() > DEPTH_MAX {
                    Err(too_deep())
                } else {
                    Ok(node.clone())
                };
            }
            _ => return Err(position.error("a value is missing")),
        };

        let tag = tag.map(|tag| known_tag(&tag, &position)).transpose()?.flatten();
        let node = Node { place: position, value, tag };
        // The parser counts anchors from 1; 0 means that there is none.
        if anchor > 0 {
            node.spend(self.budget)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    /// Charges the budget for adding an entry to a list or map that has `length` entries. Fails if
    /// the collection is full or the budget is used up.
    fn grow(&self, length: usize, place: &FilePosition) -> Result<(), String> {
        if length == ENTRIES_MAX {
            return Err(
                place.error(format!("a list or map may have at most {ENTRIES_MAX} entries"))
            );
        }
        self.budget.spend(2 * length).map_err(|why| place.error(why))
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Node>, String> {
        let mut items = Vec::new();
        loop {
            let (event, span) = self.next()?;
            if event == Event::SequenceEnd {
                return Ok(items);
            }
            self.grow(items.len(), &self.place(span.start.line()))?;
            items.push(self.node(event, span, depth + 1)?);
        }
    }

    /// Reads the entries of a map whose start event has been consumed, and resolves its merge keys
    /// (`<<`). Duplicate keys are errors. `depth` counts the enclosing lists and maps.
    fn map(&mut self, depth: usize) -> Result<Map, String> {
        let mut map = Map::default();
        let mut merge_sources = Vec::new();
        loop {
            let (event, span) = self.next()?;
            if event == Event::MappingEnd {
                break;
            }
            let key = self.node(event, span, depth + 1)?;
            // Count the new entry against a work limit, so that a crafted file cannot exhaust time
            // or memory. The cost grows with the map, because the search for duplicates is linear.
            self.grow(map.0.len(), &key.place)?;
            let (event, span) = self.next()?;
            let value = self.node(event, span, depth + 1)?;

            let name = match key.value {
                Value::Text(text) => text.text,
                Value::Null => "null".to_owned(),
                _ => return Err(key.place.error("a key must be a string")),
            };
            match map.0.iter().find(|entry| entry.name == name) {
                _ if name == "<<" => merge_sources.push(value),
                Some(first) => {
                    return Err(key.place.error(format!(
                        "`{name}` is a duplicate key; it first appears on line {}",
                        first.place.line
                    )));
                }
                None => map.0.push(Entry { name, place: key.place, value }),
            }
        }

        // The map's own entries take precedence over merged entries, wherever `<<` appears
        // (https://yaml.org/type/merge.html).
        for source in merge_sources {
            // `source` is a map or a list of maps. `taken_over` returns all of their entries.
            for entry in taken_over(source)? {
                self.grow(map.0.len(), &entry.place)?;
                if map.get(&entry.name).is_none() {
                    map.0.push(entry);
                }
            }
        }
        Ok(map)
    }
}

/// Returns the entries that a merge key (`<<`) adds. Its value, `source`, must be a map or a list
/// of maps.
fn taken_over(source: Node) -> Result<Vec<Entry>, String> {
    match source.value {
        Value::Map(map) => Ok(map.0),
        Value::List(maps) => {
            Ok(maps.into_iter().map(taken_over).collect::<Result<Vec<_>, _>>()?.concat())
        }
        _ => Err(source.place.error("`<<` needs a map, like `<<: *name`")),
    }
}

/// Recognizes Compose's tags `!reset` and `!override`. Returns `None` for a standard YAML tag like
/// `!!str`, and fails for any other.
fn known_tag(tag: &YamlTag, place: &FilePosition) -> Result<Option<Tag>, String> {
    match tag.suffix.as_str() {
        _ if tag.is_yaml_core_schema() => Ok(None),
        "reset" => Ok(Some(Tag::Reset)),
        "override" => Ok(Some(Tag::Override)),
        other => Err(place.error(format!("the tag `!{other}` has no meaning in a Compose file"))),
    }
}
