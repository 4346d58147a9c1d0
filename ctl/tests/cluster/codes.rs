//! Tests that codes and their fields reach `--json` from a real node.

use serde_json::{Value, json};
use std::time::Duration;
use testkit::project::{Project, text};

#[test]
fn plans_problems_notes_and_errors_have_codes() {
    let project = Project::new();
    let run = |args: &[&str]| {
        let output = project.disco(&[args, &["--json"]].concat());
        let printed = text(&output.stdout);
        let said = text(&output.stderr);
        let line = said.lines().last().unwrap_or_default();
        let json: Value = serde_json::from_str(if printed.is_empty() { line } else { &printed })
            .unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(
            printed.is_empty(),
            json.get("error").is_some(),
            "errors, and only errors, are on stderr: {output:?}"
        );
        (output.status.code(), json, said)
    };
    assert_eq!(run(&["status"]).1["error"]["code"], "no_cluster");
    let (exit, printed, _) = run(&["stauts"]);
    assert_eq!((exit, &printed["error"]["code"]), (Some(2), &json!("usage")));

    let init = "export async function init() { return new Cluster({ name: 'one', provider: await \
                LocalProvider.init({ name: 'l' }) }) }";
    project.write(
        "client.js",
        &format!(
            "{init}\nexport async function bootstrap(cluster) {{ await cluster.start_instance() }}"
        ),
    );
    project.write("cluster.js", &format!("{init}\nexport function configure() {{}}"));
    project.ok(&["bootstrap", "--yes"]);

    let (exit, printed, said) = run(&["token", "revoke", "0123456789abcdef"]);
    let error = &printed["error"];
    assert_eq!(
        (exit, &error["code"], &error["reason"]),
        (Some(1), &json!("not_found"), &json!("no_token")),
        "{printed}"
    );
    assert_eq!(error["fields"], json!({ "token": "0123456789abcdef" }));
    assert!(said.starts_with("error: "), "{said}");

    let service = "cluster.service('web', { command: ['sh', '-c', 'exit 3'], restart: 'never' })";
    project.write(
        "cluster.js",
        &format!("{init}\nexport function configure(cluster) {{ {service} }}"),
    );
    let (_, plan, _) = run(&["plan"]);
    assert_eq!(
        (&plan[0]["code"], &plan[0]["fields"]["service"]),
        (&json!("service_added"), &json!("web")),
        "{plan}"
    );

    assert_eq!(run(&["apply", "--yes"]).0, Some(1));
    let has_failed = |status: &Value| status["services"][0]["tasks"][0]["state"] == "failed";
    let status = testkit::wait::until("the task to fail", Duration::from_secs(60), || {
        Some(run(&["status"]).1).filter(has_failed)
    });
    assert_eq!(
        status["services"][0]["tasks"][0]["note"],
        json!({ "code": "exited", "fields": { "exit_code": 3 } })
    );
    let details = status["problem_details"].as_array().expect("it is a list");
    let at = details
        .iter()
        .position(|problem| problem["code"] == "tasks_missing")
        .unwrap_or_else(|| panic!("{status}"));
    assert_eq!(
        (&details[at]["fields"]["desired"], &details[at]["text"]),
        (&json!(1), &status["problems"][at])
    );
}
