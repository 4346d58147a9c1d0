//! The pause between a device's attempts to reach a server. A device may pay for each byte.

use super::limits::{DEVICE_RETRY_MS_MAX, REPORT_INTERVAL_MS};

/// This many attempts follow each other quickly, for about a minute and a half. So a device is back
/// within seconds after a server's restart.
pub const QUICK_RETRIES: u32 = 12;
const QUICK_PAUSE_MS_MAX: u64 = 10_000;

/// Returns the pause after a failed attempt that has followed `earlier_failures` others.
pub fn pause_ms(earlier_failures: u32) -> u64 {
    if earlier_failures < QUICK_RETRIES {
        (REPORT_INTERVAL_MS << earlier_failures).min(QUICK_PAUSE_MS_MAX)
    } else {
        DEVICE_RETRY_MS_MAX
    }
}
