//! Kills a node, the copying process or the leader at a random moment while a volume is being
//! copied, moved or restored.
//!
//! Nine rounds cover all combinations of these three victims and three operations. After each
//! round, the service must run with intact data. If the kill made the command fail, the command
//! must succeed when it is repeated.

use crate::copied::{SOON, folder_of, noise, volumes, writing};
use std::{
    fs,
    path::Path,
    process::Child,
    thread::park_timeout,
    time::{Duration, Instant},
};
use testkit::{
    chance::{Chance, rounds},
    project::{Project, kill_together, text},
    wait::{BOUND, until, wait_until},
};

/// Searches all nodes for processes whose command line contains `word`. Returns the node's address
/// and the process id for each.
fn processes(project: &Project, word: &str) -> Vec<(String, u32)> {
    let all = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let named = all.filter(|pid: &u32| {
        text(&fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()).contains(word)
    });
    let node = |pid: u32| {
        let program = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        Some((
            project
                .addresses()
                .into_iter()
                .find(|address| program.starts_with(project.instance_at(address)))?,
            pid,
        ))
    };
    named.filter_map(node).collect()
}

/// Waits until `command` has started its step number `step`, and returns the address of the node
/// that runs the step. Each step runs in a new `__copy` process.
///
/// A restore takes a fraction of a second, so on a busy machine it can finish between two searches
/// for its process. If the command succeeds unobserved, this returns the address of any node.
fn await_step(project: &Project, command: &mut Child, step: usize) -> String {
    let mut seen = Vec::new();
    until("the copying process", BOUND, || {
        seen.extend(processes(project, "__copy"));
        seen.dedup();
        let ended = command.try_wait().expect("the command was started");
        match (seen.last(), ended) {
            (Some((address, _)), _) if seen.len() >= step || ended.is_some() => {
                Some(address.clone())
            }
            (None, Some(status)) => {
                assert!(status.success(), "the command failed before the kill\n{}", project.tell());
                project.addresses().pop()
            }
            _ => None,
        }
    })
}

fn lines(volume: &Path) -> String {
    fs::read_to_string(volume.join("a")).expect("the volume has the file")
}

/// Checks that the lines in the volume's file are numbered 1, 2, 3 and so on. If two tasks had
/// written at the same time, a number would be repeated. If a copy were damaged, a number would be
/// missing.
fn check_numbers(volume: &Path) {
    let wrong = lines(volume)
        .lines()
        .zip(1..)
        .position(|(line, number)| !line.trim_start().starts_with(&format!("{number} ")));
    assert_eq!(wrong, None, "a wrong line in {}", volume.display());
}

/// Waits until all nodes are back, no copy, move or restore is pending, and exactly one task writes
/// to the volume.
fn settle(project: &Project) {
    project.wait_for_managers(3, SOON);
    let is_calm = || {
        let listed = text(&project.disco(&["volume", "ls"]).stdout);
        let Some(status) = project.status() else { return false };
        let is_due = status["volumes"][0]["copies"]
            .as_array()
            .is_none_or(|all| all.iter().any(|copies| copies["due"] == true));
        let is_alone = status["services"][0]["tasks"]
            .as_array()
            .is_some_and(|tasks| tasks.len() == 1 && tasks[0]["state"] == "running");
        listed.contains("data") && !listed.contains("arriving") && !is_due && is_alone
    };
    wait_until(SOON, "the work to end", is_calm, || project.tell());
    let volume = folder_of(project, "data");
    let length = lines(&volume).len();
    wait_until(SOON, "the service to write", || lines(&volume).len() > length, || project.tell());
}

#[test]
fn no_kill_during_a_copy_a_move_or_a_restore_damages_the_data() {
    let project = writing();
    let mut chance = Chance::new();
    let first = chance.below(3) as usize;
    for round in 0..rounds(3) {
        let work = ["backup", "move", "restore"][round % 3];
        let victim = ["node", "child", "leader"][(first + round + round / 3) % 3];
        let old = folder_of(&project, "data");
        let photo = noise(12 << 10);
        fs::write(old.join("photo"), &photo).expect("the disk works");
        let before = lines(&old);
        let status = project.status().expect("the cluster answers");
        let leader = project.leader_instance().expect("there is a leader");
        let nodes = status["nodes"]
            .as_array()
            .expect("a list")
            .iter()
            .filter(|node| node["id"] != status["volumes"][0]["node"]);
        let other = nodes
            .filter_map(|node| node["id"].as_str())
            .nth(chance.below(2) as usize)
            .expect("there are three nodes");
        let (args, step): (&[&str], _) = match work {
            "backup" => (&["volume", "backup", "data"], 1),
            "move" => (&["volume", "move", "data", other, "--yes"], 1 + chance.below(3) as usize),
            _ => {
                project.ok(&["volume", "backup", "data"]);
                (&["volume", "restore", "data", "--to", other, "--yes"], 1)
            }
        };

        // Kill the victim shortly after the chosen step has started.
        let began = Instant::now();
        let mut command = project.spawn(args);
        let address = await_step(&project, &mut command, step);
        let delay = Duration::from_millis(chance.below(600) >> chance.below(4));
        park_timeout(delay);
        let copying: Vec<u32> =
            processes(&project, "__copy").into_iter().map(|(_, pid)| pid).collect();
        kill_together(&match victim {
            "node" => project.processes_of(&address),
            "child" => copying.clone(),
            _ => project.pid(&leader).into_iter().collect(),
        });
        wait_until(
            SOON,
            "the command to end",
            || command.try_wait().is_ok_and(|ended| ended.is_some()),
            || project.tell(),
        );
        let has_worked = command.wait().is_ok_and(|status| status.success());
        settle(&project);
        if !has_worked {
            project.ok(args);
            settle(&project);
        }

        let new = folder_of(&project, "data");
        let result = if work == "backup" {
            let name = format!("seen{round}");
            project.ok(&["volume", "restore", "data", "--as", &name]);
            folder_of(&project, &name)
        } else {
            assert!(new != old && volumes(&project)[0]["node"] == other, "{}", project.tell());
            new.clone()
        };
        let left = lines(&old);
        assert!(
            fs::read(result.join("photo")).is_ok_and(|found| found == photo),
            "round {round}: the large file differs"
        );
        assert!(
            lines(&result).starts_with(if work == "move" { &left } else { &before }),
            "round {round}: writes were lost"
        );
        [&old, &new, &result].into_iter().for_each(|volume| check_numbers(volume));
        settle(&project);
        assert!(
            new == old || lines(&old) == left,
            "round {round}: the old volume changed after it was replaced"
        );
        let hit = !copying.is_empty();
        let took = began.elapsed();
        println!(
            "{work}: killed the {victim} {delay:?} into step {step} (still copying: {hit}); \
             success: {has_worked}; {took:.1?}"
        );
    }
}
