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
    /// Parses the `filters` query parameter of Docker's API, a JSON object. Clients write each
    /// filter's values either as a list or as the keys of an object. Fails for a filter that is not
    /// `supported`.
    pub(super) fn read(parameters: &Parameters, supported: &[&str]) -> Result<Filters, Status> {
        let text =
            parameters.get("filters").filter(|text| !text.is_empty()).map_or("{}", String::as_str);
        let Ok(Value::Object(filters)) = serde_json::from_str(text) else {
            return Err(refuse("invalid", "`filters` is not a JSON object"));
        };
        let filter = |(name, values): (String, Value)| match values {
            _ if !supported.contains(&name.as_str()) => Err(refuse(
                "invalid",
                format!(
                    "invalid filter '{name}': the supported filters are [{}]",
                    supported.join(", ")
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
        filters.into_iter().map(filter).collect::<Result<_, _>>().map(Filters)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns whether a container passes all filters. A filter can have several values: for
    /// `label` all must match, and for other filters one is enough. `action` is the event's action,
    /// when filtering events.
    pub(super) fn pass(&self, container: &Container, action: &str) -> bool {
        let matches = |filter: &str, value: &str| match filter {
            "label" => match value.split_once('=') {
                Some((name, value)) => {
                    container.labels.get(name).is_some_and(|actual| actual == value)
                }
                None => container.labels.contains_key(value),
            },
            "id" => container.id.starts_with(value),
            "name" if value.ends_with('$') => {
                container.name.ends_with(value.trim_matches(['^', '/', '$']))
            }
            "name" => container.name.contains(value.trim_matches(['^', '/'])),
            "container" => container.id.starts_with(value) || container.name == value,
            "status" => container.state() == value,
            "health" => container.health().unwrap_or("none") == value,
            // A network is given by its name or its id. The id is the digest of the name.
            "network" => container
                .networks()
                .keys()
                .any(|name| short_name(name) == value || digest_of(name) == value),
            "type" => value == "container",
            // The remaining filter is `event`. `health_status` matches `health_status: healthy`.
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

    /// Combines the filters as Docker does: every filter must pass, `label` with all of its values
    /// and any other with at least one. `matches` tests one filter name with one value.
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
