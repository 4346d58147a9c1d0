//! Reads the fields `memory`, `cpus` and `reserve` of a service's spec.

use serde_json::Value;

use super::fields::{Fields, shown};
use disco_model::services::service::{Reservation, ServiceSpec};

const CPUS_MAX: f64 = 1024.0;

pub(super) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    spec.memory = fields.read("memory", size)?;
    spec.cpus_milli = fields.read("cpus", cpus)?;
    if let Some(reserve) = fields.inner("reserve", &["memory", "cpus"], &[])? {
        spec.reserve = Some(Reservation {
            memory: reserve.read("memory", size)?,
            cpus_milli: reserve.read("cpus", cpus)?,
        });
    }
    Ok(())
}

/// Reads a size, and returns it in bytes.
pub(super) fn size(at: &str, value: &Value) -> Result<u64, String> {
    // Above 2^53 a JavaScript number is no longer exact.
    let bytes = value
        .as_f64()
        .or_else(|| disco_model::base::units::parse_size(value.as_str()?))
        .filter(|bytes| (1.0..9e15).contains(bytes));
    bytes.map(|bytes| bytes.round() as u64).ok_or_else(|| {
        format!("`{at}` must be a size like \"64MiB\" or a number of bytes, not {}", shown(value))
    })
}

/// Reads a number of cores, and returns it in thousandths of a core.
fn cpus(at: &str, value: &Value) -> Result<u32, String> {
    let milli = value
        .as_f64()
        .map(|cpus| (cpus * 1000.0).round())
        .filter(|milli| (1.0..=CPUS_MAX * 1000.0).contains(milli));
    milli.map(|milli| milli as u32).ok_or_else(|| {
        format!("`{at}` must be a number of cores like 0.5 or 2, not {}", shown(value))
    })
}
