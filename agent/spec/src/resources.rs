//! Reads the fields `memory`, `cpus`, `reserve`, `swap` and `oom_score_adj` of a service's spec.

use serde_json::Value;

use super::fields::{Fields, describe_value};
use disco_model::services::{
    container_options::SwapLimit,
    service::{Reservation, ServiceSpec},
};

const CPUS_MAX: f64 = 1024.0;

/// Reads the limits `memory` and `cpus`, and the reservations in `reserve`, into `spec`.
pub(crate) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    spec.memory = fields.read("memory", size)?;
    spec.cpus_milli = fields.read("cpus", cpus)?;
    if let Some(reserve) = fields.nested_object("reserve", &["memory", "cpus"])? {
        spec.reserve = Some(Reservation {
            memory: reserve.read("memory", size)?,
            cpus_milli: reserve.read("cpus", cpus)?,
        });
    }
    Ok(())
}

/// Reads a size, and returns it in bytes.
pub(crate) fn size(at: &str, value: &Value) -> Result<u64, String> {
    // Above 2^53 a JavaScript number is no longer exact.
    let bytes = value
        .as_f64()
        .or_else(|| disco_model::base::units::parse_size(value.as_str()?))
        .filter(|bytes| (1.0..9e15).contains(bytes));
    bytes.map(|bytes| bytes.round() as u64).ok_or_else(|| {
        format!(
            "`{at}` must be a size like \"64MiB\" or a number of bytes, not {}",
            describe_value(value)
        )
    })
}

/// Reads `swap`, the most swap space that a container may use: a size, 0 or `"unlimited"`.
pub(crate) fn swap(at: &str, value: &Value) -> Result<SwapLimit, String> {
    if value == "unlimited" {
        return Ok(SwapLimit::Unlimited);
    }
    let bytes = if value.as_f64() == Some(0.0) { Ok(0) } else { size(at, value) };
    bytes.map(SwapLimit::Bytes).map_err(|_| {
        format!(
            "`{at}` must be a size like \"64MiB\", 0 or \"unlimited\", not {}",
            describe_value(value)
        )
    })
}

pub(crate) fn oom_score(at: &str, value: &Value) -> Result<i16, String> {
    let score = value.as_f64().filter(|score| score.fract() == 0.0 && score.abs() <= 1000.0);
    score.map(|score| score as i16).ok_or_else(|| {
        format!("`{at}` must be a whole number from -1000 to 1000, not {}", describe_value(value))
    })
}

/// Reads a number of cores, and returns it in thousandths of a core.
fn cpus(at: &str, value: &Value) -> Result<u32, String> {
    let milli = value
        .as_f64()
        .map(|cpus| (cpus * 1000.0).round())
        .filter(|milli| (1.0..=CPUS_MAX * 1000.0).contains(milli));
    milli.map(|milli| milli as u32).ok_or_else(|| {
        format!("`{at}` must be a number of cores like 0.5 or 2, not {}", describe_value(value))
    })
}
