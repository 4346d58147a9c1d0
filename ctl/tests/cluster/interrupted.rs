//! Tests that the update of a service completes even if the leader or `disco apply` itself is
//! killed during the update.

use serde_json::Value;
use std::time::{Duration, Instant};
use testkit::{
    chance::{Chance, rounds},
    project::{Project, kill, text},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(30);

/// Declares a service with three copies that print `word`. If the word changes, the cluster
/// replaces all three copies.
fn declare(project: &Project, word: &str) {
    project
        .write("cluster.js", &format!("export async function init() {{ return new Cluster({{ name: 'example', provider: await LocalProvider.init({{ name: 'local' }}) }}) }}
            export function configure(cluster) {{
              cluster.service('say', {{ command: ['sh', '-c', 'echo {word}; exec sleep 1000000'], replicas: 3, health: {{ grace: '300ms' }} }});
            }}"));
}

/// Returns whether the update is complete: the service's newest version prints `word`, and exactly
/// three tasks of that version run.
fn all_say(project: &Project, word: &str) -> bool {
    let Some(status) = project.status() else { return false };
    let service = &status["services"][0];
    let Some(tasks) = service["tasks"].as_array() else { return false };
    let here = |t: &Value| {
        t["wanted"] == true && t["state"] == "running" && t["version"] == service["version"]
    };
    let says = service["command"][2].as_str().is_some_and(|command| command.contains(word));
    says && service["roll"] == "done" && tasks.len() == 3 && tasks.iter().all(here)
}

#[test]
fn an_apply_succeeds_although_the_leader_dies() {
    let mut chance = Chance::new();
    let project = Project::new();
    declare(&project, "word0");
    project.ok(&["bootstrap", "--yes"]);
    for round in 1..=rounds(1) {
        let word = format!("word{round}");
        declare(&project, &word);
        let leader = project.leader_instance().expect("the cluster has a leader");
        let pid = project.pid(&leader).expect("the process runs");
        let moment = Duration::from_millis(chance.below(2_500));
        let apply = project
            .command(&["apply", "--yes"])
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped())
            .spawn();
        let began = Instant::now();
        wait_until(SOON, "the moment of the kill", || began.elapsed() >= moment, String::new);
        kill(pid);
        let output =
            apply.expect("the program starts").wait_with_output().expect("the program ends");
        let words = text(&output.stderr);
        assert!(
            output.status.success(),
            "round {round}, killed after {moment:?}: {words}\n{}",
            project.tell()
        );
        assert!(
            all_say(&project, &word),
            "round {round}, killed after {moment:?}: {words}\n{}",
            project.tell()
        );
        // The status still shows a dead node as ready for some seconds, so also wait until the node
        // has a new process. Otherwise the next round could kill a second manager while the first
        // is still down.
        let is_back =
            || project.pid(&leader).is_some_and(|now| now != pid) && project.ready_managers() == 3;
        wait_until(SOON, "three managers again", is_back, || project.tell());
        println!(
            "round {round}: leader killed after {moment:?}, applied after {:.2?}",
            began.elapsed()
        );
    }
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn an_update_continues_after_disco_apply_has_ended() {
    let project = Project::new();
    declare(&project, "one");
    project.ok(&["bootstrap", "--yes"]);
    declare(&project, "two");
    let version = |project: &Project| {
        project.status().map(|s| s["script"]["applied"].as_u64().unwrap_or(0)).unwrap_or(0)
    };
    let before = version(&project);
    let mut apply = project.spawn(&["apply", "--yes"]);
    wait_until(
        SOON,
        "the new cluster.js to take effect",
        || version(&project) > before,
        || project.tell(),
    );
    let _ = apply.kill();
    let _ = apply.wait();
    wait_until(SOON, "the update to end", || all_say(&project, "two"), || project.tell());

    declare(&project, "three");
    project.ok(&["apply", "--yes", "--no-wait"]);
    wait_until(SOON, "the update to end", || all_say(&project, "three"), || project.tell());
    project.ok(&["destroy", "--yes"]);
}
