//! Finds variables in fields that cannot hold a secret. The plan prints those fields, so a value
//! stored in the cluster is never substituted into them.

use super::{Ledger, Obstacle};
use crate::yaml::{Entry, Map, Node, Value};
use disco_spec::{SERVICE_OPTIONS, ScalarKind};

/// # Errors
/// Such a field needs a stored value.
pub(crate) fn check_fields(
    ledger: &Ledger,
    full_name: impl Fn(&str) -> String,
    top: &Map,
    started: &[&Entry],
) -> Result<(), String> {
    for section in top.0.iter().filter(|section| section.name != "services") {
        check(ledger, None, &section.value, &mut vec![&section.name])?;
    }
    started.iter().try_for_each(|service| {
        check(ledger, Some(&full_name(&service.name)), &service.value, &mut vec!["services"])
    })
}

/// `path` leaves out the name of a service.
fn check<'a>(
    ledger: &Ledger,
    service: Option<&str>,
    node: &'a Node,
    path: &mut Vec<&'a str>,
) -> Result<(), String> {
    if let [field] | ["services", field] = path[..]
        && field.starts_with("x-")
        && field != "x-disco"
    {
        return Ok(());
    }

    match &node.value {
        Value::Null => {}
        Value::List(items) => {
            items.iter().try_for_each(|item| check(ledger, service, item, path))?
        }
        Value::Map(map) => {
            for entry in &map.0 {
                path.push(&entry.name);
                check(ledger, service, &entry.value, path)?;
                path.pop();
            }
        }
        Value::Text(text) if takes_secrets(path) => {
            text.gaps().for_each(|(name, _)| ledger.note_gap(name));
            let has_gaps = ledger.fills_unset() && path.starts_with(&["services", "environment"]);
            for unset in text.unset.iter().filter(|unset| !has_gaps || unset.gap.is_none()) {
                ledger.note(&unset.variable, Obstacle::Unset);
            }
        }
        Value::Text(text) => {
            ledger.check_shown(&text.text).map_err(|why| node.place.error(why))?;
            let unset = text.unset.iter().map(|unset| &unset.variable);
            for name in text.private.iter().map(|part| &part.variable).chain(unset) {
                ledger.note(name, Obstacle::NoSecret);
                if let Some(service) = service {
                    ledger.note_shown(name, service);
                }
            }
        }
    }
    Ok(())
}

fn takes_secrets(path: &[&str]) -> bool {
    match path {
        ["services", "environment" | "command" | "entrypoint", ..]
        | ["services", "healthcheck", "test"]
        | ["configs" | "secrets", _, "content"] => true,
        ["services", "x-disco", name, ..] => SERVICE_OPTIONS.iter().any(|option| {
            option.name == *name
                && matches!(option.scalars, ScalarKind::TextOrSecret | ScalarKind::TypedOrSecret)
        }),
        _ => false,
    }
}
