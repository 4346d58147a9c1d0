//! Tests Compose files on a real cluster. The nodes run containers, so the test needs root, or a
//! user with ids in /etc/subuid.

use std::{fs, time::Duration};
use testkit::{
    image::archive,
    project::{Project, text},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(30);

/// The image has only busybox. Its web server runs as process 1 of the container and ignores
/// SIGTERM, so the services are stopped with SIGKILL.
const COMPOSE: &str = r#"
name: shop
services:
  web:
    image: app
    stop_signal: SIGKILL
    command: /busybox sh -c 'echo "$$GREETING $$PASSWORD" >/index.html; exec /busybox httpd -f -p 80 -h /'
    environment:
      GREETING: hello
      PASSWORD: ${SHOP_PASSWORD:?set it in .env}
    ports: ["8080:80"]
    cpuset: "0"
  copy:
    image: app
    stop_signal: SIGKILL
    command: /busybox sh -c 'until /busybox grep -q hello /index.html; do printf "GET / HTTP/1.0\r\n\r\n" | /busybox nc -w 5 web 80 | /busybox tail -n 1 >/index.html; /busybox sleep 1; done; exec /busybox httpd -f -p 80 -h /'
    ports: ["8081:80"]
  db:
    image: app
    stop_signal: SIGKILL
    command: /busybox sh -c 'echo rows >/data/index.html; exec /busybox httpd -f -p 5432 -h /data'
    volumes: ["data:/data"]
volumes: { data: {} }
"#;

#[test]
fn a_compose_file_runs_without_changes() {
    let project = Project::new();
    for name in ["client.js", "cluster.js", "server.js"] {
        fs::remove_file(project.path().join(name)).expect("this test made the folder");
    }
    project.write("compose.yaml", COMPOSE);
    let refused = project.disco(&["init", "compose.yaml"]);
    let words = text(&refused.stderr);
    assert!(
        !refused.status.success()
            && words.contains(
                "compose.yaml:10: the variable SHOP_PASSWORD is required: set it in .env"
            ),
        "{words}"
    );
    project.write(".env", "SHOP_PASSWORD=hunter2\n");
    project.ok(&["init", "compose.yaml"]);
    let written =
        fs::read_to_string(project.path().join("cluster.js")).expect("it was just written");
    assert!(
        written.contains("import shop from \"./compose.yaml\" with { name: \"shop\",")
            && written.contains("  cluster.stack(shop);\n"),
        "{written}"
    );

    // The cluster does not have the image yet, so bootstrap it without the services of the Compose
    // file.
    project.write("cluster.js", &written.replace("  cluster.stack(shop);\n", ""));
    project.ok(&["bootstrap", "--yes"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    project.ok(&["image", "push", "app", &archive(folder.path(), "page").display().to_string()]);
    project.write("cluster.js", &written);

    let planned = project.disco(&["plan"]);
    let difference = text(&planned.stdout);
    let words = text(&planned.stderr);
    assert!(
        difference.contains("+ service shop-web") && !difference.contains("hunter2"),
        "{difference}{words}"
    );
    assert!(words.contains("warning: compose.yaml:12: `cpuset` of `web` has no effect"), "{words}");
    project.ok(&["apply", "--yes"]);
    let says = |expected: &str| {
        let answer = || {
            project
                .tasks("shop-web")
                .iter()
                .any(|task| task.port == 8080 && task.says().as_deref() == Some(expected))
        };
        wait_until(SOON, &format!("the page `{expected}` on port 8080"), answer, || project.tell());
    };
    says("hello hunter2");
    let has_copied = || {
        project
            .tasks("shop-copy")
            .iter()
            .any(|task| task.says().as_deref() == Some("hello hunter2"))
    };
    wait_until(SOON, "the service `copy` to call `web` by its name", has_copied, || project.tell());
    let query = ["exec", "-T", "shop-web", "--", "/busybox", "wget", "-qO-", "http://db:5432/"];
    let has_rows = || project.disco(&query).stdout == b"rows\n";
    wait_until(SOON, "`web` to reach `db`, which declares no port", has_rows, || project.tell());
    assert!(project.ok(&["secret", "ls"]).contains("shop-SHOP_PASSWORD"));

    // Change a value in .env. The new value must reach the service, even though the Compose file
    // stays the same.
    project.write(".env", "SHOP_PASSWORD=hunter3\n");
    project.ok(&["apply", "--yes"]);
    says("hello hunter3");
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn an_ejected_stack_is_plain_javascript_and_stays_in_its_shared_network() {
    let project = Project::new();
    project.write(
        "shop.yaml",
        "services:\n  web: { image: app, networks: [front] }\nnetworks:\n  front: { external: \
         true }\n",
    );
    let added = project.disco(&["add", "shop.yaml", "--eject"]);
    let words = text(&added.stderr);
    assert!(added.status.success(), "{words}");
    let read =
        |name: &str| fs::read_to_string(project.path().join(name)).expect("the command wrote it");
    for part in
        ["cluster.service(\"shop-web\", {", "image: \"app\"", "networks: { front: [\"web\"] }"]
    {
        assert!(read("shop.js").contains(part), "{}", read("shop.js"));
    }
    assert!(
        read("cluster.js").contains("  shop(cluster);\n")
            && !read("cluster.js").contains("shop.yaml"),
        "{}",
        read("cluster.js")
    );
}
