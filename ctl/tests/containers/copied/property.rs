//! Plays a random sequence of writes, copies, damage, restores, undos, moves, renames and lost
//! nodes on a real cluster. Each restore must give exactly the files of the last copy that was
//! reported as made. Otherwise it must report damage, and the next copy must be sound.
//!
//! Each round has every step once, in an order from `DISCO_SEED`. `DISCO_ROUNDS` sets the number of
//! rounds.

use crate::copied::{SCRIPT, SOON, folder_of, noise, volumes};
use disco_model::base::codec::fingerprint;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};
use testkit::{
    project::{Project, kill_together, text},
    wait::wait_until,
};

/// The fingerprint of each file, by its name.
type Files = BTreeMap<PathBuf, u64>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Copy,
    Damage,
    Restore,
    Undo,
    Move,
    Rename,
    Loss,
}

struct Play {
    project: Project,
    name: String,
    random: u64,
    /// What the volume must have now.
    files: Files,
    /// What each copy must have, by its time.
    copies: BTreeMap<u64, Files>,
    /// The number and the files of the volume that the last restore has replaced.
    aside: Option<(u64, Files)>,
    /// The time of the newest copy that damage may have reached.
    damaged_ms: u64,
}

fn paths_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { paths_in(&path) } else { vec![path] }).collect()
}

fn files_in(folder: &Path) -> Files {
    let content = |path: &Path| fingerprint(&fs::read(path).expect("the disk works"));
    paths_in(folder)
        .iter()
        .map(|path| (path.strip_prefix(folder).expect("it is inside").to_owned(), content(path)))
        .collect()
}

impl Play {
    fn below(&mut self, bound: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    fn volume(&self) -> Value {
        volumes(&self.project).swap_remove(0)
    }

    fn nodes(&self) -> Vec<Value> {
        serde_json::from_str(&self.project.ok(&["node", "ls", "--json"]))
            .expect("the output is JSON")
    }

    fn host_of(&self, id: &Value) -> String {
        let node = self.nodes().into_iter().find(|node| node["id"] == *id).expect("it is a node");
        node["address"]
            .as_str()
            .and_then(|address| address.split(':').next())
            .expect("an address")
            .to_owned()
    }

    /// Waits for the copies that the cluster makes by itself, and checks that no copy has left the
    /// list.
    fn look(&mut self) {
        let is_idle = || {
            let volume = self.volume();
            let all = || volume["copies"].as_array().expect("a list").iter();
            all().all(|copies| copies["due"] == false)
                && all()
                    .any(|copies| copies["damaged"] == false && copies["node"] != volume["node"])
        };
        wait_until(SOON, "a sound backup on another node", is_idle, || {
            self.project.ok(&["volume", "ls", "--json"])
        });
        let listed: Vec<Value> =
            serde_json::from_str(&self.project.ok(&["volume", "copies", &self.name, "--json"]))
                .expect("it is JSON");
        for copy in &listed {
            self.copies
                .entry(copy["at_ms"].as_u64().expect("a time"))
                .or_insert_with(|| self.files.clone());
        }
        assert_eq!(listed.len(), self.copies.len());
        assert_eq!(files_in(&folder_of(&self.project, &self.name)), self.files);
    }

    /// `is_reachable`: no copy is on a lost node.
    fn restore(&mut self, is_reachable: bool) {
        let before = self.volume()["number"].as_u64().expect("a number");
        let newest_ms = *self.copies.keys().last().expect("a copy");
        let output = self.project.disco(&["volume", "restore", &self.name, "--yes"]);
        let said = text(&output.stdout) + &text(&output.stderr);
        let taken_ms = self.volume()["restored_ms"].as_u64().filter(|_| output.status.success());
        assert!(
            taken_ms >= Some(newest_ms)
                || !is_reachable
                || (self.damaged_ms >= newest_ms && said.contains("damaged")),
            "{said}"
        );
        if let Some(at_ms) = taken_ms {
            let restored = self.copies.get(&at_ms).unwrap_or(&self.files).clone();
            self.aside = Some((before, std::mem::replace(&mut self.files, restored)));
        }
    }

    fn damage(&mut self) {
        let volume = self.volume();
        let newest = volume["copies"]
            .as_array()
            .expect("a list")
            .iter()
            .max_by_key(|copies| copies["at_ms"].as_u64())
            .expect("a copy");
        let mut paths =
            paths_in(&self.project.instance_at(&self.host_of(&newest["node"])).join("data/copies"));
        paths.retain(|path| path.metadata().is_ok_and(|about| about.len() > 0));
        paths.sort_by_cached_key(|path| {
            std::cmp::Reverse(path.metadata().and_then(|about| about.modified()).ok())
        });
        let path = &paths[self.below(paths.len().min(6))];
        println!("  {}", path.display());
        // The repository of a move may just be going.
        let Ok(mut bytes) = fs::read(path) else { return };
        let at = self.below(bytes.len());
        bytes[at] ^= 1;
        drop(if self.below(2) == 0 { fs::remove_file(path) } else { fs::write(path, bytes) });
        self.damaged_ms = newest["at_ms"].as_u64().expect("a time");
    }

    fn lose_node(&mut self) {
        let volume = self.volume();
        let host = self.host_of(&volume["node"]);
        // Without its program, the cluster cannot start the node again.
        let program = self.project.instance_at(&host).join("discod");
        fs::rename(&program, program.with_extension("away"))
            .expect("the instance has its own program");
        kill_together(&self.project.processes_of(&host));
        let is_lost = || text(&self.project.disco(&["volume", "ls"]).stdout).contains(" is lost");
        wait_until(SOON, "the node to be lost", is_lost, || self.project.tell());
        let newest_ms = self.copies.keys().last().copied();
        let mut all = volume["copies"].as_array().expect("a list").iter();
        self.restore(all.any(|copies| {
            copies["at_ms"].as_u64() == newest_ms && copies["node"] != volume["node"]
        }));
        fs::rename(program.with_extension("away"), &program)
            .expect("the instance has its own program");
        self.project.wait_for_managers(3, SOON);
    }

    fn step(&mut self, step: Step) {
        println!("{step:?}");
        match step {
            Step::Write => {
                let folder = folder_of(&self.project, &self.name);
                fs::write(folder.join(self.below(4).to_string()), noise(100 + self.below(50)))
                    .expect("the disk works");
                self.files = files_in(&folder);
            }
            Step::Copy => drop(self.project.ok(&["volume", "backup", &self.name])),
            Step::Damage => self.damage(),
            Step::Restore => self.restore(true),
            Step::Undo => {
                let Some((number, files)) = self.aside.take() else { return };
                let restored = format!("{}.{}", self.name, self.volume()["number"]);
                self.project.ok(&[
                    "volume",
                    "restore",
                    &format!("{}.{number}", self.name),
                    "--yes",
                ]);
                self.project.ok(&["volume", "rm", &restored, "--yes"]);
                self.files = files;
            }
            Step::Move => {
                let node = self.nodes().swap_remove(self.below(3));
                self.project.ok(&[
                    "volume",
                    "move",
                    &self.name,
                    node["name"].as_str().expect("a name"),
                    "--yes",
                ]);
            }
            Step::Rename => {
                let to = if self.name == "data" { "rows" } else { "data" };
                self.project.ok(&["volume", "rename", &self.name, to]);
                (self.name, self.aside) = (to.into(), None);
            }
            Step::Loss => self.lose_node(),
        }
        self.look();
    }
}

#[test]
fn the_last_copy_restores_exactly_or_its_damage_is_reported_and_healed() {
    use Step::*;
    let [seed, rounds] = ["DISCO_SEED", "DISCO_ROUNDS"]
        .map(|name| std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(1));
    println!("DISCO_SEED={seed}");
    let project = Project::new();
    let first = tempfile::tempdir().expect("a temporary folder");
    project.write("cluster.js", &SCRIPT.replace("cluster.service", "if (false) cluster.service"));
    project.ok(&["bootstrap", "--yes"]);
    project.wait_for_managers(3, SOON);
    fs::write(first.path().join("photo"), noise(700)).expect("the disk works");
    project.ok(&["volume", "import", "data", &first.path().display().to_string()]);
    let files = files_in(first.path());
    let mut play = Play {
        project,
        name: "data".into(),
        random: seed,
        files,
        copies: BTreeMap::new(),
        aside: None,
        damaged_ms: 0,
    };
    play.step(Copy);
    for _ in 0..rounds {
        let mut steps = vec![Write, Write, Copy, Copy, Damage, Restore, Undo, Move, Rename, Loss];
        while !steps.is_empty() {
            let step = steps.swap_remove(play.below(steps.len()));
            play.step(step);
        }
        [Write, Copy, Write, Restore, Undo].into_iter().for_each(|step| play.step(step));
    }
}
