//! Tests copying (backing up) a PostgreSQL volume while the database is under load. If the cluster
//! pauses the service for the copy, every copy must be consistent. Without the pause, at least one
//! copy must be broken.

use crate::copied::{SOON, folder_of};
use std::{
    env,
    fs::{self, File},
    path::Path,
    time::Instant,
};
use testkit::{
    chance::rounds,
    project::{Project, text},
    wait::wait_until,
};

/// The service `client` generates the load. The test also uses `client` to check each restored
/// copy: the test moves the copy into a folder that `client` mounts, and starts PostgreSQL on it
/// there.
const SCRIPT: &str = r#"
export async function init() { return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }) }) }
export function configure(cluster) {
  cluster.volume("data", { backup: { pause: PAUSE } });
  cluster.service("db", { image: "postgres", env: { POSTGRES_PASSWORD: "word" }, volumes: ["data:/var/lib/postgresql/data"], ports: [5432],
    command: ["postgres", "-c", "fsync=off", "-c", "min_wal_size=32MB", "-c", "log_checkpoints=off"] });
  cluster.service("client", { image: "postgres", entrypoint: ["sleep", "1000000"], links: ["db"], volumes: ["SHARED:/shared"],
    env: { PGHOST: "db", PGUSER: "postgres", PGPASSWORD: "word" }, stop: { signal: "SIGKILL" } });
}
"#;

/// Four clients transfer money. They also request frequent checkpoints, so that even this short
/// copy spans as many checkpoints as a long copy of a large database would.
const LOAD: &str = "echo 'checkpoint;' >/tmp/checkpoint; exec pgbench -n -c 4 -R 100 -T 100000 -b \
                    tpcb-like@10 -f /tmp/checkpoint@1";
/// Starts PostgreSQL on a restored copy and compares the sums of four tables. Each transfer adds
/// the same amount to all four tables, so the sums are equal in a consistent copy.
const CHECK: &str = "cd /shared/copy && rm postmaster.pid && echo \"select count(*) as transfers, \
                     sum(delta) = all (values ((select sum(abalance) from pgbench_accounts)), \
                     ((select sum(tbalance) from pgbench_tellers)), ((select sum(bbalance) from \
                     pgbench_branches))) as sound from pgbench_history\" | setpriv \
                     --reuid=postgres --regid=postgres --clear-groups postgres --single -F -D \
                     /shared/copy postgres";

/// Copies the volume and restores the copy. Returns the number of transfers in the copy, or the
/// check's output if the check fails.
fn try_backup(project: &Project, shared: &Path, round: usize) -> Result<u64, String> {
    let name = format!("copy{round}");
    let copy = shared.join("copy");
    project.ok(&["volume", "backup", "data"]);
    project.ok(&["volume", "restore", "data", "--as", &name]);
    fs::rename(folder_of(project, &name), &copy).expect("both folders are on one disk");
    project.ok(&["volume", "rm", &name, "--yes"]);
    let output = project.disco(&["exec", "client", "sh", "-c", CHECK]);
    fs::remove_dir_all(copy).expect("it was restored");
    let said = text(&output.stdout) + &text(&output.stderr);
    let transfers =
        said.split("transfers = \"").nth(1).and_then(|rest| rest.split('"').next()?.parse().ok());
    if said.contains("sound = \"t\"") { transfers.ok_or(said) } else { Err(said) }
}

#[test]
fn postgres_under_load_is_sound_in_copies_with_a_pause_and_not_without() {
    let image = Path::new(
        &env::var_os("DISCO_TOOLS").expect("DISCO_TOOLS must name the folder of `scripts/tools`"),
    )
    .join("images/postgres.tar");
    let project = Project::new();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let shared = folder.path().join("shared");
    let said = folder.path().join("said");
    fs::create_dir(&shared).expect("the disk works");
    let script = |pause: &str| {
        SCRIPT.replace("PAUSE", pause).replace("SHARED", &shared.display().to_string())
    };
    project
        .write("cluster.js", &script("0").replace("cluster.service", "if (false) cluster.service"));
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["image", "push", "postgres", &image.display().to_string()]);
    project.write("cluster.js", &script("'5m'"));
    project.ok(&["apply", "--yes"]);
    let has_tables = || project.disco(&["exec", "client", "pgbench", "-i", "-q"]).status.success();
    wait_until(SOON, "the database to get its tables", has_tables, || project.tell());
    let errors = File::create(&said).expect("the disk works");
    let mut load = project
        .command(&["exec", "client", "sh", "-c", LOAD])
        .stderr(errors)
        .spawn()
        .expect("disco starts");
    let has_load = || {
        project
            .ok(&["exec", "client", "psql", "-tAc", "select count(*) > 0 from pgbench_history"])
            .contains('t')
    };
    wait_until(SOON, "the first transfer", has_load, || project.tell());

    let began = Instant::now();
    let copies = rounds(2);
    let mut transfers = 0;
    for round in 0..copies {
        let found = try_backup(&project, &shared, round)
            .unwrap_or_else(|why| panic!("copy {round} is broken: {why}"));
        assert!(
            found > transfers,
            "the load stopped too early: copy {round} has {found} transfers"
        );
        transfers = found;
    }
    println!(
        "{copies} backups of PostgreSQL in {:.1?}; the last one has {transfers} transfers",
        began.elapsed()
    );

    // Now turn the pause off, and check that a copy breaks. Without this check, the loop above
    // would not prove that the pause helps.
    project.write("cluster.js", &script("0"));
    project.ok(&["apply", "--yes"]);
    // Treat a copy as broken only if PostgreSQL itself reports the problem, because `disco exec`
    // may fail for other reasons.
    let is_answer = |why: &String| {
        ["sound = ", "FATAL", "PANIC", "ERROR"].iter().any(|word| why.contains(word))
    };
    let broken = (1..=40).find_map(|round| {
        Some((round, try_backup(&project, &shared, copies + round).err().filter(is_answer)?))
    });
    let (round, why) = broken.expect("at least one of 40 copies without a pause must be broken");
    println!(
        "copy {round} without a pause was broken: {:?}",
        why.lines()
            .find(|line| ["sound = ", "FATAL", "PANIC"].iter().any(|word| line.contains(word)))
    );
    let said = fs::read_to_string(said).expect("it was made");
    assert!(
        load.try_wait().is_ok_and(|ended| ended.is_none()) && said.is_empty(),
        "a client has seen an error: {said}"
    );
    load.kill().and_then(|()| load.wait()).expect("it is a child of this process");
}
