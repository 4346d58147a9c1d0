//! Shuts a machine down with Debian's own systemd, while PostgreSQL has a client.

use super::lab::{Lab, SOON};
use std::{env, fs, path::Path};
use testkit::{project::text, wait::wait_until};

/// At SIGTERM, PostgreSQL waits for its clients until it is killed. `keeper` is such a client, and
/// does not come `after` it.
const SERVICES: &str = r#"export function configure(cluster) {
  const client = { image: "postgres", links: ["db"], env: { PGHOST: "db", PGUSER: "postgres", PGPASSWORD: "word" } };
  cluster.service("db", { image: "postgres", env: { POSTGRES_PASSWORD: "word" }, volumes: ["data:/var/lib/postgresql/data"], ports: [5432],
    restart: "on-failure", stop: { signal: "SIGINT", timeout: "60s" }, health: { tcp: 5432, every: "1s" } });
  cluster.service("app", { ...client, after: { db: "healthy" }, restart: "never", entrypoint: ["sh", "-c"],
    command: [`trap 'sleep 1; psql -c "create table last_words ()"; exit 0' INT; while :; do sleep 1 & wait; done`] });
  cluster.service("keeper", { ...client, entrypoint: ["psql", "-c", "select pg_sleep(100000)"], stop: { signal: "SIGWINCH", timeout: "5s" } });
}"#;

#[test]
fn postgresql_ends_cleanly_at_a_shutdown_and_after_its_client() {
    let lab = Lab::new(&[&["--systemd", "real"]]);
    // The machine's own disk is an overlay, on which containers can have none.
    fs::create_dir_all(lab.folder.path().join("m1/runner")).expect("the disk works");
    lab.machine_ok(&["stop", "m1"]);
    lab.start(1);
    lab.ok(&["bootstrap", "--yes"]);
    let image = Path::new(
        &env::var_os("DISCO_TOOLS").expect("DISCO_TOOLS must name the folder of `scripts/tools`"),
    )
    .join("images/postgres.tar");
    lab.ok(&["image", "push", "postgres", image.to_str().expect("the path is text")]);
    let script =
        fs::read_to_string(lab.project.path().join("cluster.js")).expect("the file exists");
    lab.project.write(
        "cluster.js",
        &format!(
            "{}{SERVICES}",
            script.split("export function configure").next().unwrap_or_default()
        ),
    );
    lab.ok(&["apply", "--yes"]);
    let ask = |query: &str| text(&lab.disco(&["exec", "app", "--", "psql", "-Atc", query]).stdout);
    let has_client =
        || ask("select count(*) from pg_stat_activity where wait_event = 'PgSleep'") == "1\n";
    wait_until(SOON, "the client's connection", has_client, || lab.tell());

    lab.machine(&["run", "m1", "systemctl", "poweroff"]);
    wait_until(
        SOON,
        "the machine to be off",
        || lab.machine_ok(&["list"]).contains("stopped"),
        || lab.tell(),
    );
    lab.start(1);
    wait_until(
        SOON,
        "the table that `app` has made at its end",
        || ask("select count(*) from last_words") == "0\n",
        || lab.tell(),
    );
    let log = lab.disco(&["logs", "db"]);
    let log = text(&log.stdout) + &text(&log.stderr);
    let (_, since_boot) =
        log.rsplit_once("received fast shutdown request").expect("it has got its own signal");
    assert!(
        since_boot.contains("database system was shut down at") && !log.contains("recovery"),
        "{log}"
    );
}
