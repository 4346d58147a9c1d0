//! Reads the YAML of a CDI file into the tree that its JSON form would give, except that numbers
//! and booleans stay strings.

use saphyr_parser::{Event, Parser, StrInput};
use serde_json::{Map, Value};

/// The maximum nesting depth. The format itself needs 7 levels.
const DEPTH_MAX: usize = 32;

/// Parses the first document.
pub(super) fn parse(text: &str) -> Result<Value, String> {
    Ok(next_value(&mut Parser::new_from_str(text), 0)?.unwrap_or_default())
}

/// Reads one value. Returns `None` at the end of the enclosing list, map or document.
fn next_value<'a>(
    parser: &mut Parser<'a, StrInput<'a>>,
    depth: usize,
) -> Result<Option<Value>, String> {
    if depth > DEPTH_MAX {
        return Err("it is nested too deeply".into());
    }
    let Some(event) = parser.next_event() else { return Ok(None) };

    match event.map_err(|error| error.to_string())?.0 {
        Event::StreamStart | Event::DocumentStart(_) => next_value(parser, depth),
        Event::Scalar(text, ..) => Ok(Some(text.to_string().into())),
        Event::SequenceStart(..) => {
            let mut items = Vec::new();
            while let Some(item) = next_value(parser, depth + 1)? {
                items.push(item);
            }
            Ok(Some(items.into()))
        }
        Event::MappingStart(..) => {
            let mut fields = Map::new();
            while let Some(key) = next_value(parser, depth + 1)? {
                let value = next_value(parser, depth + 1)?.unwrap_or_default();
                fields.insert(key.as_str().unwrap_or_default().to_owned(), value);
            }
            Ok(Some(fields.into()))
        }
        Event::Alias(_) => Err("YAML aliases are not supported".into()),
        _ => Ok(None),
    }
}
