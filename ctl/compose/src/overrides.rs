//! Applies a command's profiles and flags to a stack's services.

use super::{
    budget::SizeBudget,
    full_name, merge,
    notes::Warnings,
    read_options::CommandOverrides,
    variables::Variables,
    yaml::{Entry, File, Map, Node, Value, parse},
};
use std::rc::Rc;

const OWN: &str = "x-disco";

fn is_meant(typed: &str, stack: &str, service: &Entry) -> bool {
    typed == service.name || typed == full_name(stack, &service.name)
}

pub(crate) fn profiles_of(service: &Entry) -> Result<Vec<String>, String> {
    service.value.field("profiles").map_or(Ok(Vec::new()), Node::strings)
}

/// Returns the services to start, and the others. A service starts if it has no profile, or an
/// active one.
pub(crate) fn split_by_profiles<'a>(
    services: &'a Map,
    stack: &str,
    CommandOverrides { profiles, named, .. }: &CommandOverrides,
    variables: &Variables,
) -> Result<(Vec<&'a Entry>, Vec<&'a Entry>), String> {
    let mut active = profiles.clone();
    if active.is_empty() {
        active.extend(
            variables
                .get("COMPOSE_PROFILES")
                .unwrap_or_default()
                .split(',')
                .map(|profile| profile.trim().to_owned()),
        );
    }
    variables.ledger.check_shown(&active.concat())?;

    // Naming a service on the command line activates its profiles.
    for service in services
        .0
        .iter()
        .filter(|service| named.iter().any(|typed| is_meant(typed, stack, service)))
    {
        active.extend(profiles_of(service)?);
    }

    let mut started = Vec::new();
    let mut others = Vec::new();
    for service in &services.0 {
        let own = profiles_of(service)?;
        if own.is_empty() || active.iter().any(|profile| profile == "*" || own.contains(profile)) {
            started.push(service);
            continue;
        }
        others.push(service);
    }
    Ok((started, others))
}

/// Merges the command line's overrides into the services. Call this after variable interpolation,
/// because the shell has already expanded the flags.
pub(crate) fn override_fields(
    top: &mut Map,
    stack: &str,
    adjustments: &CommandOverrides,
    budget: &SizeBudget,
) -> Result<(), String> {
    let Some(Value::Map(services)) =
        top.0.iter_mut().find(|entry| entry.name == "services").map(|entry| &mut entry.value.value)
    else {
        return Ok(());
    };

    for (typed, fields) in &adjustments.overrides {
        let file = Rc::new(File {
            name: "the command line".into(),
            folder: std::env::current_dir().unwrap_or_default(),
        });
        let Some(Value::Map(fields)) =
            parse(&fields.to_string(), &file, budget)?.pop().map(|document| document.value)
        else {
            continue;
        };

        for service in
            services.0.iter_mut().filter(|service| typed == "*" || is_meant(typed, stack, service))
        {
            if let Value::Map(own) = &mut service.value.value
                && (fields.get("build").is_none() || own.get("build").is_some())
            {
                for field in fields.0.iter().filter(|field| field.value.is_null()) {
                    own.take(&field.name);
                }
                merge::services(own, fields.clone());
            }
        }
    }
    Ok(())
}

/// Warns about misplaced or misspelled `x-disco` options. Compose ignores every field that begins
/// with `x-`, so such a mistake would otherwise go unnoticed.
pub(crate) fn warn_of_misplaced_options(top: &Map, notes: &Warnings) {
    fn below(node: &Node, notes: &Warnings) {
        match &node.value {
            Value::Map(map) => map.0.iter().for_each(|entry| check(entry, notes)),
            Value::List(items) => items.iter().for_each(|item| below(item, notes)),
            Value::Null | Value::Text(_) => {}
        }
    }

    fn check(entry: &Entry, notes: &Warnings) {
        let is_like = entry.name.starts_with("x-")
            && disco_model::base::spelling::nearest(&entry.name, [OWN.to_owned()].into_iter())
                .is_some();
        match &*entry.name {
            OWN => notes.warn(
                &entry.place,
                "`x-disco` has no effect here: it belongs directly under a service, a volume or \
                 a secret",
            ),
            name if is_like && name.starts_with("x-dis") => {
                notes.warn(&entry.place, format!("`{name}` has no effect; did you mean `x-disco`?"))
            }
            // Such a field is usually there for its anchor.
            name if name.starts_with("x-") => {}
            _ => below(&entry.value, notes),
        }
    }

    fn entries(node: &Node) -> &[Entry] {
        if let Value::Map(map) = &node.value { &map.0 } else { &[] }
    }

    let services = top.get("services").map(entries).unwrap_or_default();
    let fields = || services.iter().flat_map(|service| entries(&service.value));
    let own = top.get(OWN).map(entries).unwrap_or_default();
    let is_failover = |entry: &&Entry| ["on_loss", "mirrors"].contains(&&*entry.name);
    let misspelt = own.iter().filter(|entry| entry.name != "volumes");
    let inside_misspelt = misspelt.flat_map(|entry| entries(&entry.value));
    for entry in own.iter().chain(inside_misspelt).filter(is_failover) {
        let name = &entry.name;
        let right = format!("x-disco: {{ volumes: {{ {name}: … }} }}");
        notes.warn(
            &entry.place,
            format!("`{name}` has no effect here: for all volumes, write `{right}`"),
        );
    }

    let is_used = fields().any(|field| field.name == OWN)
        || own.iter().any(|entry| {
            is_failover(&entry) || entry.name == "volumes" && !entries(&entry.value).is_empty()
        });
    let sections = top.0.iter().filter(|entry| {
        !(["services", "volumes", "secrets"].contains(&&*entry.name)
            || entry.name == OWN && is_used)
    });
    let named = ["volumes", "secrets"].into_iter().filter_map(|name| top.get(name));
    let of_named = named.flat_map(entries).flat_map(|one| match one.name.starts_with("x-") {
        true => vec![one],
        false => entries(&one.value).iter().filter(|field| field.name != OWN).collect(),
    });
    sections
        .chain(of_named)
        .chain(fields().filter(|field| field.name != OWN))
        .for_each(|entry| check(entry, notes));
}
