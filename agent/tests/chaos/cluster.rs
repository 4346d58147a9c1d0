//! Starts the five daemons of the chaos test, injects faults, and detects when the cluster is
//! healthy again.

use crate::{
    NODES,
    ground::{Cuts, Ground},
    wire,
};
use proto::v1;
use std::{
    collections::BTreeSet,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};
use testkit::{daemon::Daemon, wait::until};

/// Time limit for the cluster to be healthy after the last repair: ten times what
/// docs/reference/figures.md reports for an idle machine.
pub const HEALTHY_WITHIN: Duration = Duration::from_secs(100);
/// Time limit for one request to one node. A healthy node on a quiet machine answers in
/// milliseconds.
const PATIENCE: Duration = Duration::from_secs(2);
/// Nodes that have their own small disk, which the test can fill.
pub const SMALL_DISKS: [usize; 2] = [1, 2];
const FILLER: &str = "filler";
/// Number of copies of the service `some`. The other service runs on every node.
const SOME: usize = 3;

/// Declares two services that only sleep. The argument of `sleep` contains our process id, so that
/// the test can find their processes.
fn cluster_js(managers: usize) -> String {
    let marker = marker();
    format!("export async function init() {{
            return new Cluster({{ name: 'chaos', provider: await LocalProvider.init({{ name: 'l' }}), managers: {managers} }});
        }}
        export function configure(cluster) {{
            cluster.service('everywhere', {{ command: ['sleep', '{marker}1'], replicas: 'every-node' }});
            cluster.service('some', {{ command: ['sleep', '{marker}2'], replicas: {SOME} }});
        }}")
}

fn marker() -> String {
    format!("{}", 10_000_000 + std::process::id())
}

/// Processes whose first argument begins with this text.
fn processes(argument: &str) -> BTreeSet<u32> {
    let entries = std::fs::read_dir("/proc").expect("/proc exists").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let has = |pid: &u32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0)
            .nth(1)
            .is_some_and(|word| word.starts_with(argument.as_bytes()))
    };
    pids.filter(has).collect()
}

pub struct Cluster {
    pub ground: Ground,
    /// Number of managers among the five nodes. The others are workers.
    managers: usize,
    nodes: Vec<Daemon>,
    stopped: Vec<bool>,
    mounted: Vec<PathBuf>,
}

impl Cluster {
    /// Starts five nodes, `managers` of which are managers, and waits until all tasks run.
    pub fn form(ground: Ground, managers: usize) -> Cluster {
        let mut cluster = Cluster {
            ground,
            managers,
            nodes: Vec::new(),
            stopped: vec![false; NODES],
            mounted: Vec::new(),
        };
        cluster.add("originate = true\ncluster_name = \"chaos\"\n");
        cluster.nodes[0].until("the node leads", |status| status.leader.is_some());
        let seats = v1::ConfigureRequest { managers: Some(managers as u32), ..Default::default() };
        cluster.nodes[0]
            .write(v1::write_request::Op::Configure(seats))
            .expect("the leader answers");
        for _ in 1..NODES {
            let token = cluster.nodes[0].token("manager");
            let seed = cluster.ground.advertised(0);
            cluster.add(&format!("token = \"{token}\"\nseeds = [\"{seed}\"]\n"));
        }
        let whole = |status: &v1::Status| {
            status.nodes.iter().filter(|n| n.state == "ready").count() == NODES
        };
        cluster.nodes[0].until("all managers vote", |status| {
            whole(status) && status.voters.len() == managers && status.learners.is_empty()
        });
        let files = [("cluster.js".to_owned(), cluster_js(managers))].into();
        cluster.nodes[0]
            .write(v1::write_request::Op::ModulesPut(v1::ModulesPut { files }))
            .expect("the leader answers");
        cluster.nodes[0].until("the tasks run", |status| {
            status.services.len() == 2 && status.services.iter().all(|s| s.running == s.desired)
        });
        cluster
    }

    /// Process ids of all tasks on all nodes.
    pub fn copies(&self) -> BTreeSet<u32> {
        processes(&marker())
    }

    /// Waits until each service runs exactly as many copies as declared.
    ///
    /// # Errors
    /// The number of copies is still wrong after [`HEALTHY_WITHIN`].
    pub fn until_each_task_runs_once(&self) -> Result<(), String> {
        let began = Instant::now();
        loop {
            let everywhere = processes(&format!("{}1", marker())).len();
            let some = processes(&format!("{}2", marker())).len();
            if (everywhere, some) == (NODES, SOME) {
                return Ok(());
            }
            if began.elapsed() > HEALTHY_WITHIN {
                return Err(format!(
                    "{HEALTHY_WITHIN:?} after the cluster became healthy, {everywhere} of {NODES} \
                     and {some} of {SOME} tasks are running"
                ));
            }
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }

    fn add(&mut self, config: &str) {
        let node = self.nodes.len();
        let address = self.ground.address(node);
        let advertised = self.ground.advertised(node);
        let config = format!("name = \"{}\"\n{config}", Cluster::name(node));
        let mut daemon =
            Daemon::placed(&address, &advertised, Some(self.ground.namespace(node)), &config);
        if SMALL_DISKS.contains(&node) {
            std::fs::create_dir(daemon.data()).expect("the folder is new");
            self.ground.mount_disk(&daemon.data());
            self.mounted.push(daemon.data());
        }
        daemon.start();
        self.nodes.push(daemon);
    }

    pub fn managers(&self) -> usize {
        self.managers
    }

    pub fn name(node: usize) -> String {
        format!("n{}", node + 1)
    }

    /// The path of the node's control socket. This socket works during a network partition too,
    /// because it does not use the network.
    pub fn socket(&self, node: usize) -> PathBuf {
        self.nodes[node].data().join("control.sock")
    }

    pub fn log(&self, node: usize) -> String {
        self.nodes[node].log()
    }

    /// Waits until a node reports a leader that a majority has confirmed.
    pub fn leader(&self) -> usize {
        until("a leader", HEALTHY_WITHIN, || (0..NODES).find_map(|node| self.leader_by(node)))
    }

    /// The leader that this node reports, if a majority has confirmed it.
    pub fn leader_by(&self, node: usize) -> Option<usize> {
        let status = wire::status(&self.socket(node), PATIENCE).ok()?;
        let leader = status.nodes.iter().find(|n| n.leader)?;
        (0..NODES).find(|node| Cluster::name(*node) == leader.name)
    }

    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    pub fn write(&self, node: usize, op: v1::write_request::Op) {
        self.nodes[node].write(op).expect("a majority answers");
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub fn ask_to_end(&mut self, node: usize) {
        let status = self.nodes[node].stop();
        assert!(
            status.success(),
            "{} did not stop cleanly ({status}):\n{}",
            Cluster::name(node),
            self.log(node)
        );
    }

    pub fn is_running(&mut self, node: usize) -> bool {
        self.nodes[node].is_running()
    }

    /// Sends SIGSTOP. [`Cluster::resume`] sends SIGCONT.
    pub fn stop(&mut self, node: usize) {
        self.signal(node, "-STOP");
        self.stopped[node] = true;
    }

    pub fn resume(&mut self, node: usize) {
        if std::mem::take(&mut self.stopped[node]) {
            self.signal(node, "-CONT");
        }
    }

    fn signal(&self, node: usize, signal: &str) {
        let status = Command::new("kill")
            .args([signal, &self.nodes[node].pid().to_string()])
            .status()
            .expect("kill(1) exists");
        assert!(status.success(), "`kill {signal}` failed");
    }

    /// Fills the node's disk to the last byte.
    pub fn fill_disk(&self, node: usize) {
        use std::io::Write;
        let mut filler = std::fs::File::create(self.nodes[node].data().join(FILLER))
            .expect("a file name needs no space on a tmpfs");
        for block in [64 * 1024, 512, 1] {
            while filler.write_all(&vec![7; block]).is_ok() {}
        }
    }

    pub fn free_disk(&self, node: usize) {
        // Ignore an error: the file does not exist if the test has not filled the disk.
        let _ = std::fs::remove_file(self.nodes[node].data().join(FILLER));
    }

    /// Starts the node if its process has ended, as the machine's service manager would.
    pub fn start(&mut self, node: usize) {
        if !self.nodes[node].is_running() {
            self.nodes[node].kill();
            self.nodes[node].start();
        }
    }

    /// Repairs all faults. The time that the cluster takes to become healthy is measured from the
    /// end of this call.
    pub fn heal(&mut self) {
        self.ground.cut(&Cuts::new());
        for node in self.ground.relayed() {
            self.ground.delay(node, 0);
        }
        for node in 0..NODES {
            self.free_disk(node);
            self.resume(node);
            self.start(node);
        }
    }

    /// Waits until the cluster is healthy and returns how long that took. Healthy means that every
    /// manager reaches a majority, all nodes are ready, all managers vote, and there are no
    /// problems.
    ///
    /// # Errors
    /// The cluster is not healthy within [`HEALTHY_WITHIN`].
    pub fn until_healthy(&mut self) -> Result<Duration, String> {
        let began = Instant::now();
        for node in 0..NODES {
            while let Err(why) = self.is_well(node) {
                // A node whose disk was full may have begun to stop before the repair, and may end
                // only now. Start it again.
                (0..NODES).for_each(|ended| self.start(ended));
                if began.elapsed() > HEALTHY_WITHIN {
                    return Err(format!(
                        "not healthy {HEALTHY_WITHIN:?} after the last repair: {} says {why}",
                        Cluster::name(node)
                    ));
                }
                std::thread::park_timeout(Duration::from_millis(20));
            }
        }
        Ok(began.elapsed())
    }

    fn is_well(&self, node: usize) -> Result<(), String> {
        let status = match wire::status(&self.socket(node), PATIENCE) {
            Ok(status) => status,
            // This refusal shows that the worker runs and knows the leader. Whether the worker is
            // ready is checked in the managers' status.
            Err(refused)
                if self.managers < NODES
                    && refused.message().contains("this node is a worker; ask the leader") =>
            {
                return Ok(());
            }
            Err(refused) => return Err(refused.to_string()),
        };
        let unready: Vec<String> = status
            .nodes
            .iter()
            .filter(|n| n.state != "ready")
            .map(|n| format!("{} is {}", n.name, n.state))
            .collect();
        if status.leader.is_none() || !unready.is_empty() || !status.problems.is_empty() {
            return Err(format!("leader {:?}, {unready:?}, {:?}", status.leader, status.problems));
        }
        if status.nodes.len() != NODES
            || status.voters.len() != self.managers
            || !status.learners.is_empty()
        {
            return Err(format!(
                "{} nodes, {} voters, {} learners",
                status.nodes.len(),
                status.voters.len(),
                status.learners.len()
            ));
        }
        Ok(())
    }

    /// Waits until all managers have applied the same entries, and compares their states. The
    /// caller must ensure that no client writes during the call.
    ///
    /// # Errors
    /// Two managers have different states at the same index, or the managers do not all reach the
    /// same index within [`HEALTHY_WITHIN`].
    pub fn agree(&self) -> Result<(), String> {
        let began = Instant::now();
        loop {
            let members: Vec<v1::Member> = (0..NODES)
                .filter_map(|node| wire::member(&self.socket(node), PATIENCE).ok())
                .filter(|member| member.role != "none")
                .collect();
            let at = |m: &v1::Member| (m.applied, m.digest);
            for (this, that) in members.iter().zip(members.iter().skip(1)) {
                if this.applied == that.applied && this.digest != that.digest {
                    return Err(format!(
                        "the managers' states differ at index {}: {members:?}",
                        this.applied
                    ));
                }
            }
            if members.len() == self.managers
                && members.iter().all(|member| at(member) == at(&members[0]))
            {
                return Ok(());
            }
            if began.elapsed() > HEALTHY_WITHIN {
                return Err(format!("no common index within {HEALTHY_WITHIN:?}: {members:?}"));
            }
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for daemon in &mut self.nodes {
            daemon.kill();
        }
        for disk in &self.mounted {
            self.ground.unmount_disk(disk);
        }
    }
}
