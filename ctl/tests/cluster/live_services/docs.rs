//! Applies each example in docs/scripting.md to a real node, one after the other.

use std::{fs, io::Write as _, process::Stdio, time::Duration};
use testkit::{
    project::{Project, text},
    wait::wait_until,
};

const PAGE: &str = include_str!("../../../../docs/scripting.md");
const INIT: &str = "export async function init() {\n  return new Cluster({ name: \"example\", provider: await LocalProvider.init({ name: \"local\" }) });\n}\n";

/// File name and text of each `js` block. A block without a name is a cluster.js.
fn examples() -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut open: Option<(String, String)> = None;
    for line in PAGE.lines() {
        match (&mut open, line.strip_prefix("```")) {
            (None, Some(what)) => {
                let (language, name) = what.split_once(' ').unwrap_or((what, "cluster.js"));
                open = Some((if language == "js" { name.into() } else { String::new() }, String::new()));
            }
            (Some(_), Some(_)) => found.extend(open.take().filter(|(name, _)| !name.is_empty())),
            (Some((_, text)), None) => text.push_str(&format!("{line}\n")),
            (None, None) => {}
        }
    }
    found
}

#[test]
fn every_example_of_the_page_works() {
    let examples = examples();
    assert!(examples.len() >= 8, "the page has only {} examples", examples.len());
    let project = Project::new();
    project.write("cluster.js", INIT);
    let client = examples.iter().find(|(name, _)| name == "client.js").expect("the page has an example of client.js");
    project.write(&client.0, &client.1);
    project.ok(&["bootstrap", "--yes"]);
    // Set the secret that one of the examples uses. Without it, the service would wait, and `disco apply` would fail.
    let mut set = project.command(&["secret", "set", "db"]).stdin(Stdio::piped()).spawn().expect("disco starts");
    set.stdin.take().expect("the stream is a pipe").write_all(b"hunter2\n").expect("the process reads its input");
    assert!(set.wait().expect("the program ends").success());
    for (name, source) in &examples {
        if name != "cluster.js" {
            project.write(name, source);
            continue;
        }
        let needs_none = source.contains("function init") || source.contains("disco.start(") || source.contains("export const project");
        let init = if needs_none { "" } else { INIT };
        project.write(name, &format!("{init}{source}"));
        // One of the examples imports this variable.
        let disco = |args: &[&str]| project.command(args).env("TAG", "2.1").output().expect("disco starts");
        let planned = disco(&["plan"]);
        assert!(matches!(planned.status.code(), Some(0 | 2)), "{source}\n{}", text(&planned.stderr));
        let sent = disco(&["apply", "--yes"]);
        assert!(sent.status.success(), "{source}\n{}{}", text(&sent.stderr), project.tell());
        let applied =
            || project.status().is_some_and(|s| s["script"]["error"].is_null() && s["script"]["applied"] == s["script"]["version"]);
        assert!(applied(), "{source}\n{}", project.tell());
        if source.contains("key(\"queue\").on") {
            project.ok(&["kv", "set", "queue", "500"]);
            let log = project.instances()[0].join("discod.log");
            let said = || fs::read_to_string(&log).is_ok_and(|log| log.contains("the queue is 500"));
            wait_until(Duration::from_secs(10), "the script to report the change", said, || project.tell());
        }
        assert!(!project.ok(&["events"]).contains("script.failed"), "{source}\n{}", project.tell());
    }
    let value = project.ok(&["eval", "cluster.nodes().then(nodes => nodes.length)"]);
    assert_eq!(value.trim(), "1");
    project.ok(&["destroy", "--yes"]);
}
