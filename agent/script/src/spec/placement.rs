//! Reads the fields `replicas` and `place` of a service's spec.

use std::collections::BTreeMap;

use serde_json::Value;

use super::fields::{Fields, boolean, duration, integer, map, one_of, shown, texts};
use disco_model::{
    base::limits::{LABELS_MAX, TASKS_MAX},
    machines::load::ReplicaRange,
    services::service::{Replicas, ServiceSpec},
};

pub(super) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    spec.replicas = fields.read("replicas", replicas)?.unwrap_or(spec.replicas);
    let Some(place) = fields.inner("place", &["labels", "spread", "avoid", "volunteers"], &[])?
    else {
        return Ok(());
    };
    spec.labels = place.read("labels", labels)?.unwrap_or_default();
    spec.avoid = place.read("avoid", texts)?.unwrap_or_default();
    spec.on_volunteers = place.read("volunteers", boolean)?.filter(|is_on| *is_on);
    // The value `node` needs no code: Disco always spreads copies over nodes.
    spec.spread_zones = (place.read("spread", |at, value| one_of(at, value, &["node", "zone"]))?
        == Some("zone"))
    .then_some(true);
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
    if value.is_object() {
        return range(value).map(Replicas::Range);
    }
    let count = integer(at, value, 0, TASKS_MAX as u32);
    count.map(Replicas::Count).map_err(|_| {
        format!(
            "`{at}` must be a whole number from 0 to {TASKS_MAX}, or \"every-node\", not {}",
            shown(value)
        )
    })
}

fn range(value: &Value) -> Result<ReplicaRange, String> {
    let fields =
        Fields::of(value, "replicas.", &["min", "max", "cpu", "requests", "down_after"], &[])?;
    let count = |at: &str, value: &Value| integer(at, value, 0, TASKS_MAX as u32);
    // A task at its limit must be clearly above its target.
    let percent = |at: &str, value: &Value| {
        integer(at, value, 1, 95).map_err(|why| why + ": it is a percentage, like `cpu: 70`")
    };
    Ok(ReplicaRange {
        min: fields.read("min", count)?.unwrap_or(1),
        max: fields
            .read("max", count)?
            .ok_or("`replicas` needs `max`, like { min: 1, max: 4, cpu: 70 }")?,
        cpu_percent: fields.read("cpu", percent)?,
        requests: fields.read("requests", |at, value| integer(at, value, 1, 1_000_000))?,
        down_after_ms: fields.read("down_after", duration)?.unwrap_or(300_000),
    })
}
