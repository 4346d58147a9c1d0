//! The output of `--json`. The names of the fields are those of `disco.d.ts` and do not change;
//! `docs/reference/json.md` lists them. A field without a known value is `null`, not missing.
//!
//! The status and its parts are converted to JSON in the `agent` crate, because `cluster.js` gets
//! the same objects.

use proto::v1;
pub use proto::wire::json::{
    event, image, instance, leader, node, nodes, project, service, services_of, status, volume,
};
use serde_json::{Value, json};

/// An item of `plan --json`.
pub fn planned(change: &v1::PlannedChange) -> Value {
    let coded = proto::wire::coded::json(change.coded.as_ref());
    json!({ "sign": change.sign, "subject": change.subject, "detail": change.detail, "code": coded["code"], "fields": coded["fields"] })
}

/// Builds an item of `disco ca ls --json`. `is_this_folder` is true if the current project folder
/// uses this administrator's certificate.
pub fn admin(admin: &v1::Admin, is_this_folder: bool) -> Value {
    json!({
        "name": admin.name,
        "issued_by": admin.issued_by,
        "issued_ms": admin.issued_ms,
        "renewed_ms": admin.renewed_ms,
        "expires_ms": admin.expires_ms,
        "own": is_this_folder,
        "scope": Some(&admin.scope).filter(|scope| !scope.is_empty()),
        "project": Some(&admin.project).filter(|project| !project.is_empty()),
        "allow": admin.allow,
    })
}

/// Builds a line of `disco logs --json`. It has either the `text` that a task printed, or the
/// `request` of a client to a public service.
pub fn log_line(line: &v1::LogLine) -> Value {
    let mut document = json!({ "at_ms": line.at_ms, "task": line.task, "node": line.node });
    match &line.request {
        Some(request) => {
            let status = (request.status != 0).then_some(request.status);
            let v1::VisitorRequest { method, path, took_ms, address, host, bytes, .. } = request;
            document["request"] = json!({
                "method": method, "path": path, "status": status, "took_ms": took_ms, "address": address, "host": host, "bytes": bytes,
            });
        }
        None => document["text"] = String::from_utf8_lossy(&line.text).into(),
    }
    document
}

pub fn token(token: &v1::TokenInfo) -> Value {
    // `null`: the token allows all labels, so there is no list.
    let labels = (!token.any_labels).then_some(&token.labels);
    json!({
        "id": token.id, "role": token.role, "created_ms": token.created_ms, "expires_ms": token.expires_ms, "uses_left": token.uses_left,
        "labels": labels, "port": (token.port != 0).then_some(token.port),
    })
}

/// An item of `secret ls --json`.
pub fn secret(secret: &v1::SecretInfo) -> Value {
    json!({ "name": secret.name, "changed_ms": secret.changed_ms, "used_by": secret.used_by })
}

/// A key and its value. The JSON field `value` is text. If the bytes are not UTF-8, that field is
/// `null`, and the field `hex` has the bytes.
pub fn kv(key: &str, value: Option<&[u8]>, version: u64) -> Value {
    let text = value.and_then(|v| std::str::from_utf8(v).ok());
    let mut object = json!({ "key": key, "value": text, "version": version });
    if let (None, Some(bytes)) = (text, value) {
        object["hex"] = hex::encode(bytes).into();
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;
    use disco_model::projects::plan_line::PlannedChange;

    fn sample() -> v1::Status {
        let mut web =
            samples::service("web", 2, "going", &[("running", 2, true), ("failed", 2, true)]);
        (web.tasks[1].exit_code, web.tasks[1].last_error) = (Some(3), "no luck".into());
        let name = "app:latest".into();
        let digest = "sha256:00".into();
        let used_by = vec!["web".into()];
        v1::Status {
            services: vec![web],
            images: vec![v1::PushedImage {
                name,
                digest,
                bytes: 1 << 20,
                pushed_ms: 3_000,
                used_by,
            }],
            certificates: vec![samples::certificate("valid", Some(9_000), "")],
            script_version: 7,
            script_applied: 6,
            script_error: "cluster.js:3: no luck".into(),
            projects: vec![
                v1::Project {
                    version: 7,
                    applied: 6,
                    error: "cluster.js:3: no luck".into(),
                    keys: 2,
                    ..Default::default()
                },
                v1::Project { name: "blog".into(), version: 9, applied: 9, ..Default::default() },
            ],
            ..samples::status()
        }
    }

    #[test]
    fn status_has_these_fields_and_no_others() {
        let tasks = json!([
            { "id": "web.1", "service": "web", "node": "0000000000000001", "state": "running", "exit": null, "last_error": null, "note": null,
              "address": "127.80.3.1", "ports": { "80": 41001 }, "ports_at": {}, "version": 2, "restarts": 0, "pid": 4001, "wanted": true, "fetched": null, "ip": null },
            { "id": "web.2", "service": "web", "node": "0000000000000001", "state": "failed", "exit": { "code": 3, "signal": null },
              "last_error": "no luck", "note": { "code": "other", "fields": {} }, "address": "127.80.3.1", "ports": { "80": 41002 }, "ports_at": {}, "version": 2, "restarts": 0, "pid": 4002, "wanted": true, "fetched": null, "ip": null },
        ]);
        let expected = json!({
            "cluster": { "id": "00000000000000ff", "name": "lab", "nodes": 3, "managers": 3, "voters": 2 },
            "leader": "0000000000000001",
            "nodes": [
                { "id": "0000000000000001", "name": "n1", "address": "127.80.3.1:5080", "role": "manager", "state": "ready", "leader": true,
                  "cpus": 2, "memory": 1073741824u64, "labels": {}, "instance": "i-1", "joined_ms": 1000, "since_ms": 0, "reason": null, "preference": null, "clock_ahead_ms": 0, "task_users": null, "old_processes": [] },
                { "id": "0000000000000002", "name": "n2", "address": "127.80.3.2:5080", "role": "manager", "state": "lost", "leader": false,
                  "cpus": 2, "memory": 1073741824u64, "labels": {}, "instance": "i-2", "joined_ms": 2000, "since_ms": 50000, "reason": "silent for 5 s", "preference": null, "clock_ahead_ms": 0, "task_users": null, "old_processes": [] },
            ],
            "instances": [
                { "id": "i-2", "address": "127.80.3.2", "private_address": "127.80.3.2", "state": "stopped", "desired": "running",
                  "node": "0000000000000002", "problem": "no\u{1b}[31m space" },
            ],
            "services": [
                { "name": "web", "project": "/", "desired": 2, "running": 1, "asleep": 0, "healthy": 1, "version": 2, "command": ["serve", "--port", "80"], "image": null, "roll": "going",
                  "condition": { "state": "progressing", "reason": "starting", "service": "web", "message": null },
                  "roll_problem": null, "unplaced": [], "ties": [], "scaled_by_hand": false, "stopped": false, "public": [], "schedule": null, "next_run_ms": null, "runs": [], "tasks": tasks },
            ],
            "projects": [
                { "name": "/", "version": 7, "applied": 6, "error": "cluster.js:3: no luck", "keys": 2, "preview": null },
                { "name": "blog", "version": 9, "applied": 9, "error": null, "keys": 0, "preview": null },
            ],
            "volumes": [],
            "certificates": [{ "name": "example.org", "state": "valid", "until_ms": 9000, "problem": null }],
            "images": [
                { "name": "app:latest", "digest": "sha256:00", "bytes": 1048576, "pushed_ms": 3000, "used_by": ["web"] },
            ],
            "script": { "version": 7, "applied": 6, "error": "cluster.js:3: no luck" },
            "events": [{ "id": 9, "at_ms": 50000, "name": "node.lost", "subject": "n2", "text": "silent for 5 s", "author": null }],
            "problems": ["node n2 is lost: silent for 5 s"],
            "problem_details": [{ "code": "other", "fields": {}, "text": "node n2 is lost: silent for 5 s" }],
            "notes": [],
            "term": 4,
            "answered_by": "0000000000000001",
        });
        assert_eq!(status(&sample()), expected);
    }

    #[test]
    fn docs_list_exactly_the_codes_and_their_fields() {
        use disco_model::{problem::Problem, refusal, services::task_note::TaskNote};
        let json_page = include_str!("../../../docs/reference/json.md");
        let codes_page = include_str!("../../../docs/reference/codes.md");
        let rows = |page: &str, heading: &str, columns: usize| -> Vec<String> {
            let section = page
                .split_once(&format!("# {heading}\n"))
                .expect(heading)
                .1
                .lines()
                .take_while(|line| !line.starts_with('#'));
            let cells = |row: &str| {
                row.split('|').skip(1).take(columns).collect::<String>().replace(['`', ','], "")
            };
            section
                .filter(|line| line.starts_with("| `"))
                .map(|row| cells(row).split_whitespace().collect::<Vec<_>>().join(" "))
                .collect()
        };
        for (heading, codes) in [
            ("Reasons of errors", refusal::RefusalReason::CODES),
            ("Codes of problems", Problem::CODES),
            ("Codes of task notes", TaskNote::CODES),
            ("Codes of plan lines", PlannedChange::CODES),
        ] {
            let expected: Vec<String> = codes
                .iter()
                .map(|(code, fields)| format!("{code} {}", fields.join(" ")).trim().to_owned())
                .collect();
            assert_eq!(rows(codes_page, heading, 2), expected);
        }
        let reasons = disco_model::services::condition::Reason::ALL.iter().map(|it| it.as_str());
        assert_eq!(rows(codes_page, "Reasons of conditions", 1), Vec::from_iter(reasons));
        assert_eq!(
            rows(json_page, "Codes of errors", 1),
            [&crate::terminal::message::OWN_CODES[..], &refusal::CODES[..]].concat()
        );
    }

    #[test]
    fn docs_list_every_field() {
        let docs = include_str!("../../../docs/reference/json.md");
        fn names(value: &Value, into: &mut Vec<String>) {
            match value {
                Value::Object(fields) => fields.iter().for_each(|(name, value)| {
                    into.push(name.clone());
                    names(value, into);
                }),
                Value::Array(items) => items.iter().for_each(|item| names(item, into)),
                _ => {}
            }
        }
        let mut all = Vec::new();
        names(&status(&sample()), &mut all);
        names(&planned(&v1::PlannedChange::default()), &mut all);
        names(&log_line(&v1::LogLine::default()), &mut all);
        names(
            &log_line(&v1::LogLine {
                request: Some(v1::VisitorRequest::default()),
                ..Default::default()
            }),
            &mut all,
        );
        all.retain(|name| name != "80");
        names(&token(&v1::TokenInfo::default()), &mut all);
        names(&kv("k", Some(&[255]), 1), &mut all);
        for name in all {
            assert!(
                docs.contains(&format!("`{name}`")),
                "docs/reference/json.md does not list `{name}`"
            );
        }
    }

    #[test]
    fn a_value_that_is_not_utf8_is_shown_in_hex() {
        assert_eq!(kv("k", Some(b"v"), 2), json!({ "key": "k", "value": "v", "version": 2 }));
        assert_eq!(
            kv("k", Some(&[0xff, 0]), 2),
            json!({ "key": "k", "value": null, "version": 2, "hex": "ff00" })
        );
        assert_eq!(kv("k", None, 0), json!({ "key": "k", "value": null, "version": 0 }));
    }
}
