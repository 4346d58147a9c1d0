//! Tests `disco doctor` before and after the bootstrap of a local cluster.

use serde_json::Value;
use std::{fs, process::Command, time::Duration};
use testkit::{
    programs,
    project::{Project, kill, text},
    wait::until,
};

const INIT: &str = "export async function init() { return new Cluster({ name: 'one', provider: \
                    await LocalProvider.init({ name: 'l' }) }) }";

/// The codes of the errors, and the whole report. Warnings depend on the machine.
fn doctor(project: &Project, more: &[&str]) -> (Vec<String>, Value) {
    let output = project.disco(&[&["doctor", "--json"], more].concat());
    assert!(
        !format!("{}{}", text(&output.stdout), text(&output.stderr)).contains("hush"),
        "{output:?}"
    );
    let report: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let findings = report["findings"].as_array().expect("it is a list");
    assert!(
        findings
            .iter()
            .all(|finding| finding["hint"].as_str().is_some_and(|hint| !hint.is_empty())),
        "{report}"
    );
    let errors = findings.iter().filter(|finding| finding["severity"] == "error");
    let errors: Vec<String> =
        errors.filter_map(|finding| finding["code"].as_str().map(String::from)).collect();
    assert_eq!(output.status.code(), Some(i32::from(!errors.is_empty())), "{report}");
    (errors, report)
}

#[test]
fn the_doctor_finds_faults_before_and_after_a_bootstrap_and_tells_no_secret() {
    let project = Project::new();
    fs::remove_file(project.path().join("client.js")).expect("the file was just written");
    assert_eq!(doctor(&project, &[]).0, ["no_project"]);
    project.write("client.js", "export async function init() { throw new Error('hush') }");
    assert_eq!(doctor(&project, &[]).0, ["client_js"]);
    project.write(
        "client.js",
        &format!(
            "{INIT}\nexport async function bootstrap(c) {{ console.log('hush'); await \
             c.start_instance() }}"
        ),
    );
    assert_eq!(doctor(&project, &["--discod", "/nowhere"]).0, ["program"]);
    assert!(project.ok(&["doctor"]).contains("\nerrors: 0, "));
    assert!(!project.path().join(".disco").exists(), "the doctor must change nothing");

    project.write("cluster.js", &format!("{INIT}\nexport function configure() {{}}"));
    project.ok(&["bootstrap", "--yes"]);
    let (_, report) = until("a healthy cluster", Duration::from_secs(60), || {
        Some(doctor(&project, &[])).filter(|(errors, _)| errors.is_empty())
    });
    let node = &report["nodes"][0];
    assert_eq!(node["kernel"], report["kernel"], "{report}");
    // The two programs may come from different builds.
    for (program, part) in [(programs::disco(), &report), (programs::discod(), node)] {
        let printed = text(
            &Command::new(program).arg("--version").output().expect("the program starts").stdout,
        );
        let (_, version) = printed.trim().split_once(' ').expect("the version follows the name");
        assert_eq!(part["version"], version, "{report}");
    }

    let service = "cluster.service('web', { command: ['/hush'], restart: 'never' })";
    project.write(
        "cluster.js",
        &format!("{INIT}\nexport function configure(cluster) {{ {service} }}"),
    );
    project.disco(&["apply", "--yes"]);
    until("the problem", Duration::from_secs(60), || {
        project.status().filter(|status| status["problems"].to_string().contains("hush"))
    });
    assert!(doctor(&project, &[]).0.contains(&"tasks_missing".to_owned()));

    project.running().into_iter().for_each(|(_, pid)| kill(pid));
    assert_eq!(doctor(&project, &[]).0, ["unanswered"]);
}
