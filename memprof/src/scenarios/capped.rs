//! Runs one node in a control group with a memory limit of 16 MB. The node gets a memory-hungry
//! script, and more connections than it can serve. The node must refuse some connections and
//! survive.
//!
//! This scenario makes a control group, so it needs cgroup v2 and the right to create groups, as in
//! the virtual machine of `scripts/measuring/footprint`.

use super::{Outcome, ScenarioError, file_error};
use crate::{
    Measured, Sampler,
    cluster::Cluster,
    load::{self, Plan},
};
use std::{
    fs,
    path::{Path, PathBuf},
};

pub(super) const PHASE: &str = "node-capped-at-16-mb";

const CAP_BYTES: u64 = 16_000_000;
const TOP: &str = "/sys/fs/cgroup";
/// A node accepts only sixteen connections while memory is short, so 64 are too many. The scenario
/// does not check the rate of the requests, because an emulated machine may be too slow to reach
/// it.
const PLAN: Plan = Plan {
    connections: 64,
    requests_per_second: 200,
    one_write_in: 4,
    value_bytes: 64,
    seconds: 20,
};

/// The node must answer at least this many of the plan's 4,000 requests. To reach this number, the
/// node has to raise its connection limit again as soon as memory is free. With a limit of 15 MB
/// instead of 16 MB, the node answers too few requests.
const ANSWERED_MIN: u64 = 1_800;

/// A script that never ends and keeps allocating memory: it would use far more than the limit
/// allows.
const GREEDY_JS: &str = r#"
export function configure(cluster) {
    const kept = [];
    every(500, () => { for (let i = 0; i < 20000; i++) kept.push({ i, text: `entry ${i}` }); });
}
"#;

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let group = Group::make()?;
    // One node only: other nodes would share the group's memory.
    let cluster = Cluster::init_for_one(bin_dir)?;
    // `disco bootstrap` starts the node. A process inherits the group of the process that starts
    // it, so the node's memory is charged to this group.
    group.inside(|| cluster.disco(&["bootstrap", "--yes"]))??;
    let status = cluster.wait_for("its one node", |status| {
        status.leader_node().is_some_and(|node| node.state == "ready")
    })?;
    let node = status.leader_node().expect("just seen").clone();
    let pid = cluster.process_of(&node)?;
    group.cap()?;
    // Ignore an error here, because the node may have too little memory to run the script at all.
    // This happens if the project folder is in memory (tmpfs), where its files take half of the
    // memory limit.
    let _ = cluster.apply(GREEDY_JS);

    let [ca, certificate, key] = cluster.admin_files()?;
    let sampler = Sampler::start(pid);
    let report = load::run(&node.address, &load::Identity { ca, certificate, key }, &PLAN)?;
    let measured = Measured::of(&sampler.finish());

    if cluster.process_of(&node).ok() != Some(pid) || fs::metadata(format!("/proc/{pid}")).is_err()
    {
        return Err(ScenarioError::WrongState(format!(
            "the node was killed at its memory limit: {}",
            group.counters()?
        )));
    }
    cluster.disco(&["kv", "set", "after", "the load"])?;
    // The node logs when it begins to refuse connections. If the node never refused a connection,
    // it had enough memory, and this run proves nothing.
    let log = cluster
        .dir()
        .join(".disco/instances")
        .join(node.instance.as_deref().unwrap_or_default())
        .join("discod.log");
    let text = fs::read_to_string(&log).map_err(|error| file_error("read", &log, &error))?;
    let changes = text.lines().filter(|line| line.contains("bytes of memory are in use")).count();
    if changes == 0 {
        return Err(ScenarioError::WrongState(format!(
            "the node was never short of memory: {report}; {}",
            group.counters()?
        )));
    }
    if report.answered < ANSWERED_MIN {
        return Err(ScenarioError::WrongState(format!(
            "the node stayed in its reduced mode: fewer than {ANSWERED_MIN} requests were \
             answered: {report}; {}",
            group.counters()?
        )));
    }
    let note =
        format!("{report}; {}; the node changed its limits {changes} times", group.counters()?);
    Ok(vec![Outcome { phase: PHASE, who: node.instance.unwrap_or_default(), measured, note }])
}

/// The control group. Dropping this value moves the group's remaining processes to the top group,
/// and then removes the group.
struct Group(PathBuf);

impl Group {
    fn make() -> Result<Group, ScenarioError> {
        let controllers = Path::new(TOP).join("cgroup.subtree_control");
        fs::write(&controllers, "+memory")
            .map_err(|error| file_error("enable the memory controller in", &controllers, &error))?;
        let group = Group(Path::new(TOP).join(format!("memprof-{}", std::process::id())));
        fs::create_dir(&group.0).map_err(|error| file_error("make", &group.0, &error))?;
        Ok(group)
    }

    fn write(&self, file: &str, text: &str) -> Result<(), ScenarioError> {
        let path = self.0.join(file);
        fs::write(&path, text).map_err(|error| file_error("write", &path, &error))
    }

    /// Moves this process into the group while `work` runs, so that the processes that `work`
    /// starts are in the group too.
    fn inside<T>(&self, work: impl FnOnce() -> T) -> Result<T, ScenarioError> {
        // In this file, 0 means the process that writes to it.
        self.write("cgroup.procs", "0")?;
        let done = work();
        let top = Path::new(TOP).join("cgroup.procs");
        fs::write(&top, "0").map_err(|error| file_error("return to", &top, &error))?;
        Ok(done)
    }

    fn cap(&self) -> Result<(), ScenarioError> {
        // The file is missing if the kernel has no swap. Then there is nothing to limit.
        let _ = fs::write(self.0.join("memory.swap.max"), "0");
        self.write("memory.max", &CAP_BYTES.to_string())
    }

    /// Formats the kernel's counters as text: how often the group reached its limit, and how many
    /// of its processes were killed as a result.
    fn counters(&self) -> Result<String, ScenarioError> {
        let path = self.0.join("memory.events");
        let events =
            fs::read_to_string(&path).map_err(|error| file_error("read", &path, &error))?;
        let count = |name: &str| {
            events
                .lines()
                .find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
                .unwrap_or(0)
        };
        Ok(format!(
            "{} times at the limit, {} processes killed (scripts)",
            count("max "),
            count("oom_kill ")
        ))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        for pid in fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default().lines() {
            let _ = fs::write(Path::new(TOP).join("cgroup.procs"), pid);
        }
        let _ = fs::remove_dir(&self.0);
    }
}
