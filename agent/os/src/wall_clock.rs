//! The machine's wall clock.

use disco_model::services::schedule::ZoneRules;
use std::{
    env, fs,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

/// Milliseconds since 1970 according to this machine's clock, which may be wrong. Returns 0 if the
/// clock shows a time before 1970.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the POSIX TZ rule of this machine's time zone, like `JST-9`, from `TZ` or /etc/localtime
/// (tzset(3)). The result is empty if the zone is UTC or unknown.
pub fn zone_rule() -> String {
    rule_of(&env::var("TZ").unwrap_or_else(|_| "/etc/localtime".into()))
}

/// Returns the rule for `zone`, which is a name, a path or a rule. In a time zone file, the rule is
/// the last line (RFC 9636).
fn rule_of(zone: &str) -> String {
    let file = fs::read(Path::new("/usr/share/zoneinfo").join(zone.trim_start_matches(':')))
        .unwrap_or_else(|_| zone.into());
    let rule = String::from_utf8_lossy(
        file.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default(),
    );
    if rule != "UTC0" && ZoneRules::parse(&rule).is_ok() {
        rule.into_owned()
    } else {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_zone_is_a_file_or_a_rule() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        fs::write(&file, b"TZif2\xff\n\0\nJST-9\n").expect("the disk works");
        for (zone, rule) in [
            (format!(":{}", file.path().display()).as_str(), "JST-9"),
            ("<-03>3", "<-03>3"),
            ("UTC0", ""),
            ("/none", ""),
            ("", ""),
        ] {
            assert_eq!(rule_of(zone), rule, "{zone}");
        }
    }
}
