//! Reads the field `schedule` of a service's spec, which makes the service a cron job, and the
//! schedules of a script's timers.

use super::{
    fields::{Fields, text, truncated},
    zone,
};
use disco_model::services::{
    schedule::{DeclaredZone, Schedule},
    service::{Replicas, RestartPolicy, ServiceSpec},
};
use serde_json::Value;

/// Reads a schedule: a cron expression, or an object with `cron` and any other of the
/// `allowed_fields`. `zone` is its time zone, and `overlap` lets a run start before the previous
/// one has ended. `at` is the field's path, for error messages.
fn schedule(at: &str, value: &Value, allowed_fields: &[&str]) -> Result<Schedule, String> {
    let schedule = if value.is_string() {
        Schedule { cron: cron_expression(at, value)?, zone: None, overlap: false }
    } else {
        let object = Fields::parse(value, &format!("{at}."), allowed_fields)?;
        let Some(cron) = object.read("cron", cron_expression)? else {
            return Err(format!("`{at}.cron` is missing: five fields like \"0 3 * * *\""));
        };
        Schedule {
            cron,
            zone: object.read("zone", time_zone)?,
            overlap: object.read_flag("overlap")?,
        }
    };
    schedule.check().map_err(|error| format!("`{at}`: {error}"))?;
    Ok(schedule)
}

/// Reads the name of a time zone, like `Europe/Berlin`, and looks up its rules.
fn time_zone(at: &str, value: &Value) -> Result<DeclaredZone, String> {
    zone::find(&text(at, value)?).map_err(|error| format!("`{at}`: {error}"))
}

/// Reads the schedule in the first argument of `every()`. It has no `overlap`, because the calls of
/// a timer never overlap.
pub fn of_timer(value: &Value) -> Result<Schedule, String> {
    schedule("schedule", value, &["cron", "zone"]).map_err(|why| format!("every(): {why}"))
}

/// Reads `schedule` into `spec`, which makes the service a periodic job. Each run is one task that
/// must be able to finish, so `replicas` must be 1, and `restart` defaults to `"never"` and cannot
/// be `"always"`.
pub(crate) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    let Some(value) = fields.get("schedule") else { return Ok(()) };
    let schedule = schedule("schedule", value, &["cron", "zone", "overlap"])?;
    if spec.replicas != Replicas::Count(1) {
        return Err(
            "`replicas` cannot be used together with `schedule`: each run is one task".into()
        );
    }
    if fields.get("restart").is_none() {
        spec.restart.policy = RestartPolicy::Never;
    } else if spec.restart.policy == RestartPolicy::Always {
        return Err("`restart` must be \"never\" or \"on-failure\" together with `schedule`, so \
                    that a run can finish"
            .into());
    }
    spec.schedule = Some(Box::new(schedule));
    Ok(())
}

/// Reads a cron expression. A short form like `@daily` is expanded into its five fields, because
/// earlier releases of Disco understand only those. `at` is the field's path, for error messages.
fn cron_expression(at: &str, value: &Value) -> Result<String, String> {
    let cron = text(at, value)?;
    let fields = match cron.trim() {
        "@hourly" => "0 * * * *",
        "@daily" | "@midnight" => "0 0 * * *",
        "@weekly" => "0 0 * * 0",
        "@monthly" => "0 0 1 * *",
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@reboot" => {
            return Err(format!(
                "`{at}` cannot be \"@reboot\": a cluster does not boot as a whole; for a job that \
                 runs once, leave out `schedule` and set `restart: \"never\"`"
            ));
        }
        other if other.starts_with('@') => {
            let short_forms =
                "@hourly, @daily, @midnight, @weekly, @monthly, @yearly and @annually";
            return Err(format!(
                "`{at}` cannot be \"{}\": the short forms are {short_forms}",
                truncated(other)
            ));
        }
        _ => return Ok(cron),
    };
    Ok(fields.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;
    use serde_json::json;

    fn read(more: &Value) -> Result<ServiceSpec, String> {
        let mut spec = json!({ "command": ["/bin/backup"] });
        spec.as_object_mut()
            .expect("an object")
            .extend(more.as_object().expect("an object").clone());
        parse("backup", &spec)
    }

    #[test]
    fn a_schedule_is_an_expression_or_an_object_and_its_runs_end() {
        let short = read(&json!({ "schedule": "0 3 * * *" })).expect("it is valid");
        assert_eq!(
            short.schedule,
            Some(Box::new(Schedule { cron: "0 3 * * *".into(), zone: None, overlap: false }))
        );
        assert_eq!(short.restart.policy, RestartPolicy::Never);
        let long = read(&json!({ "schedule": { "cron": "*/5 * * * *", "overlap": true }, "restart": "on-failure" })).expect("it is valid");
        assert!(
            long.schedule.is_some_and(|schedule| schedule.overlap)
                && long.restart.policy == RestartPolicy::OnFailure
        );
        for (more, expected) in [
            (json!({ "schedule": "0 3 * *" }), "`schedule`: a schedule has five fields"),
            (json!({ "schedule": { "zone": "UTC" } }), "`schedule.cron` is missing"),
            (
                json!({ "schedule": "0 3 * * *", "replicas": 2 }),
                "`replicas` cannot be used together with `schedule`",
            ),
            (
                json!({ "schedule": "0 3 * * *", "restart": "always" }),
                "`restart` must be \"never\" or \"on-failure\" together with `schedule`",
            ),
            (
                json!({ "schedule": { "cron": "0 3 * * *", "zone": "../passwd" } }),
                "`schedule.zone`: `../passwd` is not a time zone",
            ),
            (
                json!({ "schedule": "@reboot" }),
                "`schedule` cannot be \"@reboot\": a cluster does not boot as a whole",
            ),
            (
                json!({ "schedule": { "cron": "@often" } }),
                "`schedule.cron` cannot be \"@often\": the short forms are @hourly",
            ),
            (
                json!({ "schedule": 5 }),
                "`schedule` must be an object with cron, zone, overlap, not 5",
            ),
        ] {
            let error = read(&more).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_short_form_is_stored_as_its_five_fields() {
        for (short, fields) in [
            ("@hourly", "0 * * * *"),
            ("@daily", "0 0 * * *"),
            ("@midnight", "0 0 * * *"),
            ("@weekly", "0 0 * * 0"),
            ("@monthly", "0 0 1 * *"),
            ("@yearly", "0 0 1 1 *"),
            ("@annually", "0 0 1 1 *"),
        ] {
            let expected = read(&json!({ "schedule": fields })).expect("it is valid");
            assert_eq!(read(&json!({ "schedule": short })).as_ref(), Ok(&expected));
            assert_eq!(read(&json!({ "schedule": { "cron": short } })), Ok(expected));
        }
    }

    #[test]
    fn only_a_zone_without_a_yearly_rule_needs_level_8() {
        for (zone, level) in
            [("Europe/Berlin", 7), ("America/Sao_Paulo", 7), ("UTC", 7), ("Asia/Gaza", 8)]
        {
            assert_eq!(
                read(&json!({ "schedule": { "cron": "@daily", "zone": zone } }))
                    .map(|spec| spec.feature_level()),
                Ok(level),
                "{zone}"
            );
        }
    }
}
