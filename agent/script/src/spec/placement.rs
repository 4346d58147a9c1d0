//! Reads the fields `replicas` and `place` of a service's spec.

use std::collections::BTreeMap;

use serde_json::Value;

use super::fields::{Fields, integer, map, one_of, shown, texts};
use disco_model::{
    limits::{LABELS_MAX, TASKS_MAX},
    service::{Replicas, ServiceSpec},
};

pub(super) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    spec.replicas = fields.read("replicas", replicas)?.unwrap_or(spec.replicas);
    let Some(place) = fields.inner("place", &["labels", "spread", "avoid"], &[])? else { return Ok(()) };
    spec.labels = place.read("labels", labels)?.unwrap_or_default();
    spec.avoid = place.read("avoid", texts)?.unwrap_or_default();
    // The value `node` needs no code: Disco always spreads copies over nodes.
    spec.spread_zones = (place.read("spread", |at, value| one_of(at, value, &["node", "zone"]))? == Some("zone")).then_some(true);
    Ok(())
}

pub(super) fn labels(at: &str, value: &Value) -> Result<BTreeMap<String, String>, String> {
    let labels = map(at, value)?;
    if labels.len() > LABELS_MAX {
        Err(format!("`{at}` has {} labels, but at most {LABELS_MAX} are allowed", labels.len()))
    } else {
        Ok(labels)
    }
}

fn replicas(at: &str, value: &Value) -> Result<Replicas, String> {
    if value.as_str() == Some("every-node") {
        return Ok(Replicas::EveryNode);
    }
    let count = integer(at, value, 0, TASKS_MAX as u32);
    count
        .map(Replicas::Count)
        .map_err(|_| format!("`{at}` must be a whole number from 0 to {TASKS_MAX}, or \"every-node\", not {}", shown(value)))
}
