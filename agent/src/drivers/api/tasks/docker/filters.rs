//! Parses and applies the `filters` query parameter of Docker's API.

use super::{
    Parameters,
    container::{Container, digest_of, short_name},
};
use proto::wire::refusal::refuse;
use serde_json::Value;
use std::collections::BTreeMap;
use tonic::Status;

pub(super) struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Clients write the values of a filter as a list, or as the keys of an object.
    pub(super) fn read(given: &Parameters, known: &[&str]) -> Result<Filters, Status> {
        let text =
            given.get("filters").filter(|text| !text.is_empty()).map_or("{}", String::as_str);
        let Ok(Value::Object(all)) = serde_json::from_str(text) else {
            return Err(refuse("invalid", "`filters` is not a JSON object"));
        };
        let filter = |(name, values): (String, Value)| match values {
            _ if !known.contains(&name.as_str()) => Err(refuse(
                "invalid",
                format!(
                    "invalid filter '{name}': the supported filters are [{}]",
                    known.join(", ")
                ),
            )),
            Value::Object(values) => {
                Ok((name, values.into_iter().map(|(value, _)| value).collect()))
            }
            values => Ok((
                name,
                values
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(Value::as_str)
                    .map(str::to_owned)
                    .collect(),
            )),
        };
        all.into_iter().map(filter).collect::<Result<_, _>>().map(Filters)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns whether a container passes the filters. All labels must match, and one value of each
    /// other filter. `action` is the event's action, when filtering events.
    pub(super) fn pass(&self, one: &Container, action: &str) -> bool {
        let matches = |filter: &str, value: &str| match filter {
            "label" => match value.split_once('=') {
                Some((name, value)) => one.labels.get(name).is_some_and(|own| own == value),
                None => one.labels.contains_key(value),
            },
            "id" => one.id.starts_with(value),
            "name" if value.ends_with('$') => {
                one.name.ends_with(value.trim_matches(['^', '/', '$']))
            }
            "name" => one.name.contains(value.trim_matches(['^', '/'])),
            "container" => one.id.starts_with(value) || one.name == value,
            "status" => one.state() == value,
            "health" => one.health().unwrap_or("none") == value,
            "network" => one
                .networks()
                .keys()
                .any(|name| short_name(name) == value || digest_of(name) == value),
            "type" => value == "container",
            _ => action == value || action.split(':').next() == Some(value),
        };
        self.all(matches)
    }

    /// Returns whether the network with this full name passes the filters.
    pub(super) fn pass_network(&self, name: &str) -> bool {
        self.all(|filter, value| match filter {
            "id" => digest_of(name).starts_with(value),
            "name" => short_name(name).contains(value.trim_matches(['^', '$'])),
            "scope" => value == "local",
            _ => false,
        })
    }

    fn all(&self, matches: impl Fn(&str, &str) -> bool) -> bool {
        self.0.iter().all(|(filter, values)| {
            let mut results = values.iter().map(|value| matches(filter, value));
            if filter == "label" || values.is_empty() {
                results.all(|is_met| is_met)
            } else {
                results.any(|is_met| is_met)
            }
        })
    }
}
