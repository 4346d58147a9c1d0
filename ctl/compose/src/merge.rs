//! Merges one part of a Compose file into another: an override file into the main file, or a
//! service into the base service that it `extends`.
//!
//! Maps are merged by key, and lists are concatenated. One part may have the short form of a field
//! and the other the long form, so the short form is first converted to the long form. If two list
//! entries mount something at the same path in the container, the later entry replaces the earlier
//! one.

use super::yaml::{Entry, FilePosition, Map, Node, Tag, Value};
use std::collections::BTreeMap;

/// The top-level sections in which the user chooses the names of the entries.
const SECTIONS: [&str; 5] = ["services", "volumes", "networks", "secrets", "configs"];
/// The fields that are a map, or a list with items like `NAME=VALUE`.
const PAIRS: [&str; 6] = ["environment", "labels", "annotations", "sysctls", "args", "extra_hosts"];

/// Merges the top-level map of the Compose file `overlay` into `base`. Sections like `services` are
/// merged entry by entry, unless they have a tag like `!override`. `include` lists are
/// concatenated. Any other key is replaced.
pub(crate) fn files(base: &mut Map, overlay: Map) {
    for entry in overlay.0 {
        let is_section = SECTIONS.contains(&entry.name.as_str()) && entry.value.tag.is_none();
        let existing = base.0.iter_mut().find(|existing| existing.name == entry.name);
        // An entry's `value` is a YAML node with a tag and a position. The node's `value` is the
        // data.
        match (existing.map(|existing| &mut existing.value.value), entry.value.value) {
            // Merge each service, volume and so on into the one with the same name.
            (Some(Value::Map(existing)), Value::Map(items)) if is_section => {
                items.0.into_iter().for_each(|item| field(existing, item, MapKind::Section))
            }
            (Some(_), Value::Null) if is_section => {}
            (Some(Value::List(existing)), Value::List(more)) if entry.name == "include" => {
                existing.extend(more)
            }
            // Put the overlay's entry back together, and let it replace the base's.
            (_, value) => base.put(Entry { value: Node { value, ..entry.value }, ..entry }),
        }
    }
}

/// Merges the fields of the service `over` into the service `base`. On a conflict, `over` wins.
pub(crate) fn services(base: &mut Map, over: Map) {
    over.0.into_iter().for_each(|entry| field(base, entry, MapKind::Fields));
}

/// Merges an entry of a section, like a service, into the entry of that name in `section`.
pub(crate) fn entry(section: &mut Map, over: Entry) {
    field(section, over, MapKind::Section);
}

/// Removes the entries that still have the tag `!reset` after merging, because no earlier file had
/// a value for them to delete.
pub(crate) fn drop_resets(map: &mut Map) {
    map.0.retain(|entry| entry.value.tag != Some(Tag::Reset));
    for entry in &mut map.0 {
        if let Value::Map(inner) = &mut entry.value.value {
            drop_resets(inner);
        }
    }
}

/// What the keys of a map mean, which decides how its entries are merged.
#[derive(Clone, Copy, PartialEq)]
enum MapKind {
    /// The user's names for services, volumes and so on.
    Section,
    /// Fields like `ports`. The name selects the merge rule.
    Fields,
    /// Variables or labels. Here, null replaces the earlier value instead of being ignored.
    Pairs,
}

/// Merges the entry `new` into the map `base` by Compose's rules: maps are merged recursively,
/// lists are joined, and scalars are replaced. The tag `!reset` deletes the entry, and `!override`
/// replaces it whole.
///
/// `within` says whether the keys of `base` are Compose fields like `ports` (`Fields`), variables
/// or labels (`Pairs`), or the user's names for services and the like (`Section`).
fn field(base: &mut Map, new: Entry, within: MapKind) {
    match new.value.tag {
        Some(Tag::Reset) => {
            base.take(&new.name);
            return;
        }
        Some(Tag::Override) => return base.put(new),
        None => {}
    }

    let Some(existing) = base.0.iter_mut().find(|existing| existing.name == new.name) else {
        return base.0.push(new);
    };

    // Some Compose fields, like `command`, have their own merging rules. A key that the user chose,
    // such as a service called `command`, must not trigger them, so treat its name as empty.
    let name = if within == MapKind::Fields { new.name.as_str() } else { "" };
    let is_replaced = ["command", "entrypoint", "test"].contains(&name);

    // An empty field like `ports:` keeps the old value. But null is a real value for a command, and
    // for a variable or label (`Pairs`).
    if new.value.is_null() && !is_replaced && within != MapKind::Pairs {
        return;
    }

    // Convert both sides to the long syntax, so that a list can be merged with a map.
    let old_value = Node {
        value: std::mem::replace(&mut existing.value.value, Value::Null),
        ..existing.value.clone()
    };
    let old_value = long_form(name, old_value);
    let new_value = long_form(name, new.value);
    existing.value = match (old_value.value, new_value.value) {
        (Value::Map(mut fields), Value::Map(more)) => {
            let holds_variables_or_labels = PAIRS.contains(&name);
            let within = if holds_variables_or_labels { MapKind::Pairs } else { MapKind::Fields };
            more.0.into_iter().for_each(|entry| field(&mut fields, entry, within));
            Node { value: Value::Map(fields), ..old_value }
        }
        (Value::List(items), Value::List(more)) if !is_replaced => {
            Node { value: Value::List(joined(name, items, more)), ..old_value }
        }
        (_, value) => Node { value, place: new_value.place, tag: None },
    };
}

/// Joins two lists. If two entries have the same text or the same path in the container, keeps only
/// the later one.
fn joined(name: &str, before: Vec<Node>, more: Vec<Node>) -> Vec<Node> {
    let mut all = Vec::new();
    let mut index_by_target = BTreeMap::new();
    for node in before.into_iter().chain(more) {
        match target_of(name, &node)
            .map(|target| *index_by_target.entry(target).or_insert(all.len()))
            .and_then(|at| all.get_mut(at))
        {
            Some(earlier) => *earlier = node,
            None => all.push(node),
        }
    }
    all
}

/// Returns the key by which an item of the list field `name` is recognized as a duplicate during a
/// merge. That is the target of a mount, or else the item's text. An item with `None` is never a
/// duplicate.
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
        Value::Map(map) if ["volumes", "secrets", "configs"].contains(&name) => {
            match &map.get("target").or(map.get("source"))?.value {
                Value::Text(target) => Some(target.text.clone()),
                _ => None,
            }
        }
        _ => None,
    }
}

/// Converts a field to its long form, if Compose defines both a short and a long form for it.
fn long_form(name: &str, node: Node) -> Node {
    let Node { place, value, tag } = node;
    let entry = |name: &str, value: Value, place: FilePosition| Entry {
        name: name.to_owned(),
        value: Node { place: place.clone(), value, tag: None },
        place,
    };

    let value = match (name, value) {
        (_, Value::List(items)) if PAIRS.contains(&name) => {
            let mut map = Map::default();
            for item in items {
                let Value::Text(text) = item.value else { continue };
                let separator = text
                    .text
                    .find('=')
                    .or_else(|| if name == "extra_hosts" { text.text.find(':') } else { None });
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
        ("build", Value::Text(text)) => {
            Value::Map(Map(vec![entry("context", Value::Text(text), place.clone())]))
        }
        (
            "env_file" | "tmpfs" | "dns" | "dns_search" | "dns_opt" | "label_file",
            Value::Text(text),
        ) => Value::List(vec![Node { place: place.clone(), value: Value::Text(text), tag: None }]),
        (_, value) => value,
    };
    Node { place, value, tag }
}
