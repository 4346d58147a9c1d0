//! Reads the field `schedule` of a service's spec: when its program runs.

use super::fields::{Fields, boolean, cut, text};
use disco_model::{
    schedule::{DeclaredZone, Schedule},
    service::{Replicas, RestartPolicy, ServiceSpec},
};
use serde_json::Value;
use std::{fs, path::Path};

/// Where Linux systems keep the files of the `tzdata` package.
const ZONES: &str = "/usr/share/zoneinfo";
/// The end of the year 2037, in Unix time. If a time zone follows a yearly rule, its file lists no clock changes after this time (zic(8)).
const LISTED_UNTIL_S: i64 = 2_145_916_800;

pub fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    let schedule = match fields.get("schedule") {
        None => return Ok(()),
        Some(cron @ Value::String(_)) => Schedule { cron: text("schedule", cron)?, zone: None, overlap: false },
        Some(_) => {
            let inner = fields.inner("schedule", &["cron", "zone", "overlap"], &[])?.expect("the field is there");
            let cron = inner.read("cron", text)?.ok_or("`schedule.cron` is missing: five fields like \"0 3 * * *\"")?;
            let zone = inner.read("zone", |at, value| zone(&text(at, value)?).map_err(|why| format!("`{at}`: {why}")))?;
            Schedule { cron, zone, overlap: inner.read("overlap", boolean)?.unwrap_or_default() }
        }
    };
    schedule.check().map_err(|why| format!("`schedule`: {why}"))?;
    if spec.replicas != Replicas::Count(1) {
        return Err("`replicas` cannot be used together with `schedule`: each run is one task".into());
    }
    if fields.get("restart").is_none() {
        spec.restart.policy = RestartPolicy::Never;
    } else if spec.restart.policy == RestartPolicy::Always {
        return Err("`restart` must be \"never\" or \"on-failure\" together with `schedule`, so that a run can end".into());
    }
    spec.schedule = Some(Box::new(schedule));
    Ok(())
}

/// Reads a time zone's rule for UTC offset and daylight saving time. The rule is stored in the spec, where later leaders find it, so only
/// the node that runs cluster.js needs the time zone file.
fn zone(name: &str) -> Result<DeclaredZone, String> {
    let is_name = name.split('/').all(|part| {
        part.starts_with(|c: char| c.is_ascii_alphabetic())
            && part.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '+'))
    });
    if !is_name {
        return Err(format!("`{}` is not a time zone; they are named like \"Europe/Berlin\"", cut(name)));
    }
    let file = Path::new(ZONES).join(name);
    let file = fs::read(&file).map_err(|_| match Path::new(ZONES).exists() {
        true => format!("there is no time zone `{}`; they are named like \"Europe/Berlin\"", cut(name)),
        false => {
            "the leader's machine has no time zones: install the package `tzdata` on the managers, or leave out `zone` (UTC)".to_owned()
        }
    })?;
    let rule = rule(&file).ok_or_else(|| format!("the clocks of `{}` follow no yearly rule; leave out `zone` (UTC)", cut(name)))?;
    Ok(DeclaredZone { name: name.to_owned(), rule })
}

/// Returns the yearly rule from the last line of a time zone file (RFC 9636). Returns `None` if the file has no rule. Also returns
/// `None` if the file lists clock changes after 2037, because this shows that the rule does not describe all changes.
fn rule(file: &[u8]) -> Option<String> {
    // The file has two parts, each with its own header. The first part is for old programs and uses 4-byte times.
    let count = |header: usize, number: usize| {
        let at = header + 20 + 4 * number;
        Some(u32::from_be_bytes(file.get(at..at + 4)?.try_into().ok()?) as usize)
    };
    let [is_utc, is_standard, leaps, changes, kinds, letters] = [0, 1, 2, 3, 4, 5].map(|number| count(0, number));
    let second = 44 + changes? * 5 + kinds? * 6 + letters? + leaps? * 8 + is_standard? + is_utc?;
    if let Some(last) = count(second, 3)?.checked_sub(1) {
        let at = second + 44 + last * 8;
        if i64::from_be_bytes(file.get(at..at + 8)?.try_into().ok()?) > LISTED_UNTIL_S {
            return None;
        }
    }
    let rule = file.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()?;
    String::from_utf8(rule.to_vec()).ok().filter(|rule| !rule.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse;
    use serde_json::json;

    fn read(more: &Value) -> Result<ServiceSpec, String> {
        let mut spec = json!({ "command": ["/bin/backup"] });
        spec.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
        parse("backup", &spec)
    }

    #[test]
    fn a_schedule_is_an_expression_or_an_object_and_its_runs_end() {
        let short = read(&json!({ "schedule": "0 3 * * *" })).expect("it is valid");
        assert_eq!(short.schedule, Some(Box::new(Schedule { cron: "0 3 * * *".into(), zone: None, overlap: false })));
        assert_eq!(short.restart.policy, RestartPolicy::Never);
        let long = read(&json!({ "schedule": { "cron": "*/5 * * * *", "overlap": true }, "restart": "on-failure" })).expect("it is valid");
        assert!(long.schedule.is_some_and(|schedule| schedule.overlap) && long.restart.policy == RestartPolicy::OnFailure);
        for (more, expected) in [
            (json!({ "schedule": "0 3 * *" }), "`schedule`: a schedule has five fields"),
            (json!({ "schedule": { "zone": "UTC" } }), "`schedule.cron` is missing"),
            (json!({ "schedule": "0 3 * * *", "replicas": 2 }), "`replicas` cannot be used together with `schedule`"),
            (
                json!({ "schedule": "0 3 * * *", "restart": "always" }),
                "`restart` must be \"never\" or \"on-failure\" together with `schedule`",
            ),
            (json!({ "schedule": { "cron": "0 3 * * *", "zone": "../passwd" } }), "`schedule.zone`: `../passwd` is not a time zone"),
            (json!({ "schedule": 5 }), "`schedule` must be an object with cron, zone, overlap, not 5"),
        ] {
            let error = read(&more).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }

    /// Builds a time zone file with this rule and with clock changes at these times (in seconds).
    fn file(changes: &[i64], rule: &str) -> Vec<u8> {
        let header = |count: usize| {
            let counts = [0, 0, 0, u32::try_from(count).expect("few"), 1, 4];
            [b"TZif2".to_vec(), vec![0; 15], counts.iter().flat_map(|count: &u32| count.to_be_bytes()).collect()].concat()
        };
        let kinds = [0u8; 6 + 4];
        let times = changes.iter().flat_map(|time| time.to_be_bytes()).collect();
        [
            header(0),
            kinds.to_vec(),
            header(changes.len()),
            times,
            vec![0; changes.len()],
            kinds.to_vec(),
            format!("\n{rule}\n").into_bytes(),
        ]
        .concat()
    }

    #[test]
    fn the_rule_of_a_zone_is_the_last_line_of_its_file() {
        assert_eq!(rule(&file(&[0, 2_140_000_000], "CET-1CEST,M3.5.0,M10.5.0/3")).as_deref(), Some("CET-1CEST,M3.5.0,M10.5.0/3"));
        assert_eq!(rule(&file(&[], "UTC0")).as_deref(), Some("UTC0"));
        assert_eq!(rule(&file(&[0, 3_700_000_000], "<+01>-1")), None, "Morocco changes its clocks for Ramadan, so no yearly rule fits");
        assert_eq!(rule(b"TZif2"), None);
    }

    #[test]
    fn each_rule_in_the_time_zone_files_of_this_machine_is_valid() {
        let mut folders = vec![Path::new(ZONES).to_path_buf()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let path = entry.path();
                // Skip the folder `right`: its files count leap seconds, but the system clock does not.
                if path.is_dir() && !path.ends_with("right") {
                    folders.push(path);
                } else if let Ok(file) = fs::read(&path)
                    && file.starts_with(b"TZif")
                    && let Some(rule) = rule(&file)
                {
                    let zone = Some(DeclaredZone { name: "X/Y".into(), rule });
                    assert_eq!(Schedule { cron: "0 3 * * *".into(), zone, overlap: false }.check(), Ok(()), "{}", path.display());
                }
            }
        }
    }
}
