//! Tests two folders that share a cluster, each with its own certificate and project. A change in
//! one must not affect the other.

use serde_json::Value;
use std::{fs, time::Duration};
use testkit::{
    project::{Project, text},
    wait::wait_until,
};

/// A cluster with one node, created by the first folder.
fn first() -> Project {
    let project = Project::new();
    let init = "export async function init() { return new Cluster({ name: 'one', provider: await \
                LocalProvider.init({ name: 'l' }) }) }";
    project.write(
        "client.js",
        &format!(
            "{init}\nexport async function bootstrap(cluster) {{ await cluster.start_instance(); \
             await cluster.scale(1) }}"
        ),
    );
    project.write("cluster.js", &format!("{init}\n{}", declares("first", 0)));
    project.ok(&["bootstrap", "--yes"]);
    project
}

/// A folder with the project `blog` and a certificate issued through the first folder.
fn second(first: &Project) -> Project {
    let project = Project::new();
    for name in ["client.js", "cluster.js", "server.js"] {
        fs::remove_file(project.path().join(name)).expect("the file was written");
    }
    project.ok(&["init", "--project", "blog"]);
    project.write("line", &first.ok(&["ca", "issue", "-"]));
    project.ok(&["connect", project.path().join("line").to_str().expect("the path is UTF-8")]);
    let sample =
        fs::read_to_string(project.path().join("cluster.js")).expect("`disco init` wrote the file");
    assert!(
        sample.contains("export const project = \"blog\";")
            && !project.path().join("client.js").exists(),
        "{sample}"
    );
    project
        .write("cluster.js", &format!("export const project = 'blog';\n{}", declares("blog", 0)));
    project
}

/// Returns a `configure()` that declares one service and one key. Their names are the same in every
/// project.
fn declares(whose: &str, round: u32) -> String {
    format!(
        "export function configure(cluster) {{
          cluster.service('web', {{ command: ['sleep', '1000000'], env: {{ WHOSE: '{whose}' }} }});
          cluster.key('a/b').set('{whose} {round}');
        }}"
    )
}

fn json(project: &Project, args: &[&str]) -> Value {
    serde_json::from_str(&project.ok(args)).expect("the output is JSON")
}

/// A folder's services, with their versions and process ids, and the value of its key.
fn belongings(project: &Project) -> (Value, String) {
    (json(project, &["service", "ls", "--json"]), project.ok(&["kv", "get", "a/b"]))
}

/// Checks that a CI system's certificate allows applying the project `ci`, and nothing else.
fn a_ci_certificate_can_apply_only_its_project(first: &Project) {
    let ci = Project::new();
    ci.write("cluster.js", &format!("export const project = 'ci';\n{}", declares("ci", 0)));
    let connect = |flags: &[&str]| {
        ci.write("line", &first.ok(&[&["ca", "issue"], flags].concat()));
        ci.ok(&["connect", ci.path().join("line").to_str().expect("the path is UTF-8")]);
    };
    let refused = |args: &[&str], why: &str| {
        let output = ci.disco(args);
        assert!(
            output.status.code() == Some(1) && text(&output.stderr).contains(why),
            "disco {args:?}: {}",
            text(&output.stderr)
        );
    };
    connect(&["--read"]);
    for args in [&["events"][..], &["metrics"], &["top", "--json"], &["service", "ls"]] {
        ci.ok(args);
    }
    for args in
        [&["apply", "--yes"][..], &["logs", "/web"], &["kv", "get", "a/b"], &["secret", "ls"]]
    {
        refused(args, "may read the cluster's status, events and metrics, and nothing else");
    }
    connect(&["--deploy", "ci", "--name", "plain"]);
    refused(&["apply", "--yes"], "service `web` runs outside a container");
    for (call, why) in [
        ("await run('true')", "run() starts a program on the leader"),
        (
            "await fetch('http://example.invalid/', { headers: { key: secret('key') } })",
            "sends a secret while the plan is made",
        ),
        ("throw new Error(`${Object.keys(ENV).length} variables\\x1b[2J`)", "0 variables?[2J"),
    ] {
        ci.write(
            "cluster.js",
            &format!(
                "export const project = 'ci';\nexport async function configure() {{ {call} }}"
            ),
        );
        refused(&["plan"], why);
    }
    ci.write("cluster.js", "export const project = 'ci';\nexport function confgure() {}");
    refused(&["apply", "--yes"], "exports `confgure` but no `configure`");
    let hook = "export async function leader(cluster) { await cluster.key('hook').set(await \
                run('true').then(() => 'ran', String)) }";
    ci.write(
        "cluster.js",
        &format!(
            "export const project = 'ci';\nexport function teardown() {{}}\n{hook}\n{}",
            declares("ci", 0)
        ),
    );
    connect(&["--deploy", "ci", "--allow", "processes"]);
    assert!(text(&ci.disco(&["plan"]).stderr).contains("warning: cluster.js exports `teardown`"));
    ci.ok(&["apply", "--yes"]);
    let said = || text(&first.disco(&["kv", "get", "hook", "--project", "ci"]).stdout);
    wait_until(
        Duration::from_secs(30),
        "the hook to be refused its run()",
        || said().contains("--allow run"),
        said,
    );
    ci.ok(&["logs", "web"]);
    refused(&["logs", "/web"], "there is no service `web`");
    let listed = first.ok(&["ca", "ls"]);
    assert!(listed.contains("deploy ci with processes") && !listed.contains("(older)"), "{listed}");
    assert_eq!(first.ok(&["kv", "get", "a/b", "--project", "ci"]), "ci 0\n");
    let denied: [&[&str]; 5] = [
        &["kv", "get", "a/b"],
        &["eval", "1"],
        &["service", "scale", "web", "2"],
        &["ca", "issue", "-"],
        &["token", "create", "--role", "worker"],
    ];
    for args in denied {
        let output = ci.disco(args);
        let words = text(&output.stderr);
        assert!(
            output.status.code() == Some(1) && words.contains("project `ci` and nothing else"),
            "disco {}: {words}",
            args.join(" ")
        );
    }
    ci.write("cluster.js", &format!("export const project = 'blog';\n{}", declares("ci", 1)));
    assert!(text(&ci.disco(&["apply", "--yes"]).stderr).contains("project `ci` and nothing else"));
    first.ok(&["ca", "revoke", "deploy ci"]);
    assert!(!ci.disco(&["status"]).status.success(), "a revoked certificate must be refused");
    first.ok(&["project", "rm", "ci", "--yes"]);
}

#[test]
fn two_folders_apply_in_turn_without_affecting_each_other() {
    let first = first();
    let second = second(&first);
    let before = belongings(&first);
    let planned = second.disco(&["plan"]);
    let shown = text(&planned.stdout);
    assert_eq!(
        (planned.status.code(), shown.lines().map(|line| &line[..1]).collect::<String>()),
        (Some(2), "++".into()),
        "{shown}"
    );
    second.ok(&["apply", "--yes"]);
    assert_eq!(belongings(&first), before);
    for round in 1..=2 {
        let other = belongings(&second);
        let init = "export async function init() { return new Cluster({ name: 'one', provider: \
                    await LocalProvider.init({ name: 'l' }) }) }";
        first.write("cluster.js", &format!("{init}\n{}", declares("first", round)));
        first.ok(&["apply", "--yes"]);
        assert_eq!(belongings(&second), other, "round {round}");
        assert_eq!(first.ok(&["kv", "get", "a/b"]), format!("first {round}\n"));

        let other = belongings(&first);
        second.write(
            "cluster.js",
            &format!("export const project = 'blog';\n{}", declares("blog", round)),
        );
        second.ok(&["apply", "--yes"]);
        assert_eq!(belongings(&first), other, "round {round}");
        assert_eq!(second.ok(&["kv", "get", "a/b"]), format!("blog {round}\n"));
    }
    assert_eq!(
        (first.disco(&["plan"]).status.code(), second.disco(&["plan"]).status.code()),
        (Some(0), Some(0)),
        "a repeated `disco apply` must change nothing"
    );
    second.ok(&["apply", "--rollback", "--yes"]);
    assert_eq!(
        (second.ok(&["kv", "get", "a/b"]), first.ok(&["kv", "get", "a/b"])),
        ("blog 1\n".into(), "first 2\n".into())
    );
    assert_eq!(first.ok(&["kv", "--project", "blog", "get", "a/b"]), "blog 1\n");
    assert_eq!(second.ok(&["kv", "get", "a/b", "--project", "/"]), "first 2\n");

    a_ci_certificate_can_apply_only_its_project(&first);

    second.ok(&["service", "scale", "web", "2"]);
    assert_eq!(json(&first, &["service", "inspect", "blog/web", "--json"])["running"], 2);
    assert_eq!(json(&second, &["service", "inspect", "/web", "--json"])["running"], 1);
    let services = |events: String| {
        events
            .lines()
            .filter(|line| line.contains("service."))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    assert!(services(first.ok(&["events"])).iter().all(|line| !line.contains("blog/web")));
    assert!(services(second.ok(&["events"])).iter().all(|line| line.contains("blog/web")));
    let screen = first.ok(&["status"]);
    assert!(screen.contains("\nweb ") && screen.contains("\nblog/\n  web "), "{screen}");

    first.ok(&["project", "rm", "blog", "--yes"]);
    let projects = json(&first, &["project", "ls", "--json"]);
    assert_eq!((projects.as_array().map(Vec::len), &projects[0]["name"]), (Some(1), &"/".into()));
    assert_eq!(
        json(&first, &["service", "ls", "--all", "--json"]).as_array().map(Vec::len),
        Some(1)
    );
    assert_eq!(second.disco(&["kv", "get", "a/b"]).status.code(), Some(1));
    let refused = text(&second.disco(&["project", "rm", "blgo", "--yes"]).stderr);
    assert!(refused.contains("there is no project `blgo`"), "{refused}");
    first.ok(&["destroy", "--yes"]);
}
