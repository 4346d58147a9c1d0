//! Tests `disco history` and `disco apply --rollback` on a real cluster. The nodes run containers,
//! so the test needs root.

use serde_json::{Value, json};
use std::{fs, time::Duration};
use testkit::{
    image::archive,
    project::{Project, text},
    wait::wait_until,
};

const CLUSTER_JS: &str = "import shop from './compose.yaml';
export async function init() { return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }) }) }
export function configure(cluster) {
  cluster.stack(shop, { web: { image: './app.tar' } });
  cluster.service('page', { image: './app.tar', ports: [80], stop: { signal: 'SIGKILL' } });
}";
const COMPOSE: &str = r#"
name: shop
services:
  web:
    image: app
    stop_signal: SIGKILL
    command: /busybox sh -c 'echo "$$PASSWORD $$(/busybox cat /note)" >/index.html; exec /busybox httpd -f -p 80 -h /'
    environment: { PASSWORD: "${PASSWORD}", FROM_THE_SHELL: "${NO_COLOR}" }
    volumes: ["./note.txt:/note:ro"]
    ports: ["8086:80"]
"#;

#[test]
fn a_rollback_brings_back_the_image_the_files_and_the_secrets_of_an_apply() {
    let project = Project::new();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let edit = |word: &str| {
        fs::copy(archive(folder.path(), word), project.path().join("app.tar"))
            .expect("the folder is writable");
        project.write(".env", &format!("PASSWORD={word}\n"));
        project.write("note.txt", word);
    };
    let runs = |word: &str| {
        let says = |service, words: &str| {
            project.tasks(service).iter().map(|task| task.says()).eq([Some(words.to_owned())])
        };
        let both = || says("page", word) && says("shop-web", &format!("{word} {word}"));
        wait_until(Duration::from_secs(30), &format!("version {word}"), both, || project.tell());
    };
    project.write("cluster.js", CLUSTER_JS);
    project.write("compose.yaml", COMPOSE);
    edit("one");
    project.ok(&["bootstrap", "--yes"]);
    for word in ["two", "three"] {
        edit(word);
        project.ok(&["apply", "--yes"]);
    }
    project.ok(&["apply", "--yes"]);
    runs("three");
    let history: Value =
        serde_json::from_str(&project.ok(&["history", "--json"])).expect("the output is JSON");
    let newest = &history[2];
    assert_eq!(
        (history.as_array().map(Vec::len), &newest["state"]),
        (Some(3), &json!("in_force")),
        "{history}"
    );
    assert_eq!(
        [&newest["files"], &newest["images"], &newest["secrets"]],
        [&json!(["./note.txt"]), &json!(["./app.tar"]), &json!(["shop-PASSWORD"])]
    );

    project.write(".env", "PASSWORD=four\n");
    let planned = project.disco(&["plan"]);
    let expected = "~ secrets of shop  another value: shop-PASSWORD; restarts shop-web\n";
    assert_eq!((planned.status.code(), text(&planned.stdout).as_str()), (Some(2), expected));
    assert!(
        text(&planned.stderr).contains("from the shell: NO_COLOR"),
        "{}",
        text(&planned.stderr)
    );

    project.ok(&["apply", "--rollback", "1", "--yes"]);
    runs("one");
    assert!(
        !project.ok(&["service", "update", "--all", "--json"]).contains("true"),
        "what was rolled back is no update"
    );
    assert!(
        text(&project.disco(&["apply", "--rollback", "9", "--yes"]).stderr)
            .contains("there is no version 9")
    );
    project.ok(&["apply", "--rollback", "2", "--yes"]);
    runs("two");
}
