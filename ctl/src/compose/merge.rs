//! Merges one part of a Compose file into another: an override file into the main file, or a service into the base service that it
//! `extends`.
//!
//! Maps are merged by key, and lists are concatenated. One part may have the short form of a field and the other the long form, so the
//! short form is first converted to the long form. If two list entries mount something at the same path in the container, the later entry
//! replaces the earlier one.

use super::yaml::{Entry, Map, Node, Place, Tag, Value};

/// The top-level sections in which the user chooses the names of the entries.
const SECTIONS: [&str; 5] = ["services", "volumes", "networks", "secrets", "configs"];

/// Merges a whole file into another one.
pub fn files(base: &mut Map, over: Map) {
    for entry in over.0 {
        let known = base.0.iter().position(|known| known.name == entry.name && SECTIONS.contains(&known.name.as_str()));
        match (known.map(|at| &mut base.0[at].value.value), entry.value.value) {
            (Some(Value::Map(known)), Value::Map(items)) => {
                items.0.into_iter().for_each(|item| field(known, item, entry.name == "services"))
            }
            (_, value) => base.put(Entry { value: Node { value, ..entry.value }, ..entry }),
        }
    }
}

/// Merges a service into another one.
pub fn services(base: &mut Map, over: Map) {
    for entry in over.0 {
        field(base, entry, false);
    }
}

/// Merges the entry `new` into `base`. If `is_service` is true, the entry is a whole service. Otherwise the entry's name, such as
/// `environment`, selects the merge rule.
fn field(base: &mut Map, new: Entry, is_service: bool) {
    match new.value.tag {
        Some(Tag::Reset) => {
            base.take(&new.name);
            return;
        }
        Some(Tag::Override) => return base.put(new),
        None => {}
    }
    let Some(known) = base.0.iter_mut().find(|known| known.name == new.name) else { return base.0.push(new) };
    let name = if is_service { "" } else { new.name.as_str() };
    let (before, after) = (long_form(name, known.value.clone()), long_form(name, new.value));
    known.value = match (before.value, after.value) {
        (Value::Map(mut before), Value::Map(more)) => {
            services(&mut before, more);
            Node { value: Value::Map(before), ..known.value.clone() }
        }
        (Value::List(before), Value::List(more)) if !["command", "entrypoint", "test"].contains(&name) => {
            Node { value: Value::List(joined(name, before, more)), ..known.value.clone() }
        }
        (_, value) => Node { value, place: after.place, tag: None },
    };
}

/// Joins two lists. If two entries have the same text or the same path in the container, keeps only the later one.
fn joined(name: &str, before: Vec<Node>, more: Vec<Node>) -> Vec<Node> {
    let mut all = before;
    for node in more {
        let target = target_of(name, &node);
        match all.iter_mut().find(|known| target.is_some() && target_of(name, known) == target) {
            Some(known) => *known = node,
            None => all.push(node),
        }
    }
    all
}

fn target_of(name: &str, node: &Node) -> Option<String> {
    match &node.value {
        Value::Text(text) => {
            let mut parts = text.text.split(':');
            match name {
                // `SOURCE:TARGET:OPTIONS`, or only a target.
                "volumes" => parts.nth(1).or(Some(&text.text)).map(str::to_owned),
                _ => Some(text.text.clone()),
            }
        }
        Value::Map(map) if ["volumes", "secrets", "configs"].contains(&name) => match &map.get("target").or(map.get("source"))?.value {
            Value::Text(target) => Some(target.text.clone()),
            _ => None,
        },
        _ => None,
    }
}

/// Converts a field to its long form, if Compose defines both a short and a long form for it.
fn long_form(name: &str, node: Node) -> Node {
    let Node { place, value, tag } = node;
    let entry = |name: &str, value: Value, place: Place| Entry {
        name: name.to_owned(),
        value: Node { place: place.clone(), value, tag: None },
        place,
    };
    let value = match (name, value) {
        ("environment" | "labels" | "annotations" | "sysctls" | "args" | "extra_hosts", Value::List(items)) => {
            let mut map = Map::default();
            for item in items {
                let Value::Text(text) = item.value else { continue };
                let separator = text.text.find('=').or_else(|| text.text.find(':').filter(|_| name == "extra_hosts"));
                let (name, value) = match separator {
                    Some(at) => (text.text[..at].to_owned(), Value::Text(text.after(at + 1))),
                    None => (text.text, Value::Null),
                };
                map.put(entry(&name, value, item.place));
            }
            Value::Map(map)
        }
        ("depends_on" | "networks", Value::List(items)) => {
            let names = items.into_iter().filter_map(|item| match item.value {
                Value::Text(text) => Some(entry(&text.text, Value::Null, item.place)),
                _ => None,
            });
            Value::Map(Map(names.collect()))
        }
        ("build", Value::Text(text)) => Value::Map(Map(vec![entry("context", Value::Text(text), place.clone())])),
        ("env_file" | "tmpfs" | "dns" | "dns_search" | "dns_opt" | "label_file", Value::Text(text)) => {
            Value::List(vec![Node { place: place.clone(), value: Value::Text(text), tag: None }])
        }
        (_, value) => value,
    };
    Node { place, value, tag }
}
