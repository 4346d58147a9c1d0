//! Runs *plays*: short scripts of events and expected results (`tests/raft_scripts`). They run in
//! the simulated world without random faults.
//!
//! Each line is one step. Every wait has a timeout in simulated time. The checkers observe a play
//! just as they observe a random history.
//!
//! A *history* is one run of the simulator with one seed.

use crate::{
    cluster::forks, counts::Counts, history, options::Options, rng::Rng, trace::Lines, world::World,
};
use disco_core::logic::raft::RaftNode;
use disco_model::{
    base::ids::RequestId,
    cluster::{
        node::{OnStop, Role},
        settings::SettingsChange,
    },
    command::Command,
    io::Input,
    query::{Answer, Query, QueryResult, Request, WriteOp},
};

pub const PLAYS: &[(&str, &str)] = &[
    (
        "a_deposed_leader_cannot_commit",
        include_str!("../raft_scripts/a_deposed_leader_cannot_commit.txt"),
    ),
    ("a_dead_voter_is_replaced", include_str!("../raft_scripts/a_dead_voter_is_replaced.txt")),
    ("a_learner_then_a_voter", include_str!("../raft_scripts/a_learner_then_a_voter.txt")),
    (
        "three_nodes_and_back_to_one",
        include_str!("../raft_scripts/three_nodes_and_back_to_one.txt"),
    ),
    (
        "the_leader_dies_in_a_joint_change",
        include_str!("../raft_scripts/the_leader_dies_in_a_joint_change.txt"),
    ),
    (
        "the_only_voter_vanishes_in_the_joint_change",
        include_str!("../raft_scripts/the_only_voter_vanishes_in_the_joint_change.txt"),
    ),
    (
        "two_nodes_are_a_voter_and_a_learner",
        include_str!("../raft_scripts/two_nodes_are_a_voter_and_a_learner.txt"),
    ),
    ("all_are_killed_at_once", include_str!("../raft_scripts/all_are_killed_at_once.txt")),
    (
        "a_survivor_goes_on_without_the_others",
        include_str!("../raft_scripts/a_survivor_goes_on_without_the_others.txt"),
    ),
    (
        "promotion_and_demotion_are_swaps",
        include_str!("../raft_scripts/promotion_and_demotion_are_swaps.txt"),
    ),
    (
        "five_die_one_after_the_other",
        include_str!("../raft_scripts/five_die_one_after_the_other.txt"),
    ),
    (
        "nodes_leave_in_turn_and_return",
        include_str!("../raft_scripts/nodes_leave_in_turn_and_return.txt"),
    ),
    ("nodes_come_and_go", include_str!("../raft_scripts/nodes_come_and_go.txt")),
    (
        "a_worker_inherits_from_all_managers",
        include_str!("../raft_scripts/a_worker_inherits_from_all_managers.txt"),
    ),
    (
        "nodes_that_need_each_other_are_cut_apart",
        include_str!("../raft_scripts/nodes_that_need_each_other_are_cut_apart.txt"),
    ),
    ("one_seven_one", include_str!("../raft_scripts/one_seven_one.txt")),
    (
        "tasks_and_nodes_follow_the_load",
        include_str!("../raft_scripts/tasks_and_nodes_follow_the_load.txt"),
    ),
    (
        "small_nodes_run_out_of_memory_only_by_a_leak",
        include_str!("../raft_scripts/small_nodes_run_out_of_memory_only_by_a_leak.txt"),
    ),
    (
        "a_voter_that_is_behind_votes_for_a_new_one",
        include_str!("../raft_scripts/a_voter_that_is_behind_votes_for_a_new_one.txt"),
    ),
    ("a_slow_disk_loses_no_node", include_str!("../raft_scripts/a_slow_disk_loses_no_node.txt")),
    ("a_removed_node_stays_out", include_str!("../raft_scripts/a_removed_node_stays_out.txt")),
    ("a_forked_log_is_set_aside", include_str!("../raft_scripts/a_forked_log_is_set_aside.txt")),
    (
        "a_damaged_state_is_set_aside",
        include_str!("../raft_scripts/a_damaged_state_is_set_aside.txt"),
    ),
    (
        "a_worker_misses_the_replacement_of_all_managers",
        include_str!("../raft_scripts/a_worker_misses_the_replacement_of_all_managers.txt"),
    ),
];

/// The maximum time for one step, in simulated milliseconds.
const PATIENCE_MS: u64 = 60_000;
/// How long a play waits after it has sent a write to a leader that is cut off. The leader must not
/// acknowledge the write in this time.
const CUT_OFF_MS: u64 = 6_000;
const LOOK_MS: u64 = 10;

struct Stage {
    world: World,
    /// The machine that the word `leader` most recently referred to, for example in a step that cut
    /// off or killed the leader. Later steps call this machine `old`.
    old: Option<usize>,
    sequence: u64,
}

/// # Panics
/// At the first line whose step fails.
pub fn perform(text: &str, seed: u64, lines: Lines) -> Counts {
    let mut world = World::with(Options::calm(), Rng::new(seed), lines, None);
    world.workload.quiet();
    let mut stage = Stage { world, old: None, sequence: 0 };
    for (number, line) in text
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'))
    {
        stage.world.note(30, number as u64, || format!("---- {line}"));
        let words: Vec<&str> = line.split_whitespace().collect();
        stage.step(&words).unwrap_or_else(|why| panic!("line {}: `{line}`: {why}", number + 1));
    }
    history::finish(&stage.world).counts
}

impl Stage {
    fn step(&mut self, words: &[&str]) -> Result<(), String> {
        match words {
            ["run", ms] => {
                let until = self.world.now + number(ms)?;
                self.world.run_until(until);
                Ok(())
            }
            ["scale", nodes] => {
                let nodes = number(nodes)? as u32;
                self.world.workload.target = nodes;
                self.write(WriteOp::Command(Command::Scale(nodes)))
            }
            ["managers", count] => {
                let managers = number(count)? as u32;
                (self.world.workload.managers, self.world.workload.managers_most) =
                    (managers, managers);
                self.write(WriteOp::Command(Command::Configure(SettingsChange {
                    managers: Some(managers),
                    ..SettingsChange::default()
                })))
            }
            // Sets the limit for launches per hour. The cluster stops launching machines when it
            // reaches this limit.
            ["launches", most] => {
                let most = number(most)? as u32;
                self.write(WriteOp::Command(Command::Configure(SettingsChange {
                    max_launches_per_hour: Some(most),
                    ..SettingsChange::default()
                })))
            }
            ["write", key, value] => self.write(set(key, value)),
            ["write", key, value, "at", "old", "expects", "no", "answer"] => {
                let old = self.old.ok_or("no node was cut off")?;
                match self.ask(Some(old), set(key, value), CUT_OFF_MS) {
                    Some(Answer::Written { .. }) => Err("the write was acknowledged".into()),
                    _ => Ok(()),
                }
            }
            ["read", key, "expects", value] => self.read(key, value),
            ["remove", who] => {
                let host = self.who(who)?;
                let node = self.world.machines[host].identity.node;
                self.write(WriteOp::NodeRemove(node.to_string()))
            }
            ["demote", who] => {
                let host = self.who(who)?;
                let node = self.world.machines[host].identity.node.to_string();
                self.write(WriteOp::NodePrefer { node, role: Role::Worker })
            }
            ["recover"] => {
                self.world.recover();
                Ok(())
            }
            ["kill", "all"] => {
                let hosts = self.world.hosts();
                hosts.into_iter().for_each(|host| self.world.stop_process(host));
                Ok(())
            }
            ["kill", who] => {
                let host = self.who(who)?;
                self.world.stop_process(host);
                Ok(())
            }
            ["start", "all"] => {
                self.world.start_all();
                Ok(())
            }
            // Takes effect when a process starts.
            ["on_stop", "leave"] => {
                self.world.machines.iter_mut().for_each(|machine| machine.on_stop = OnStop::Leave);
                Ok(())
            }
            ["stop", "all"] => self.stop(&self.world.hosts(), 0),
            ["stop", who] => self.who(who).and_then(|host| self.stop(&[host], 0)),
            ["unplug", who] => self.who(who).map(|host| self.unplug(host)),
            ["switch", "on", which @ ("all" | "others")] => {
                let left_out = if *which == "others" { self.old } else { None };
                self.world
                    .hosts()
                    .into_iter()
                    .filter(|host| Some(*host) != left_out)
                    .for_each(|host| self.switch_on(host));
                Ok(())
            }
            ["come", "and", "go", rounds] => {
                (0..number(rounds)?).try_for_each(|round| self.come_and_go(round))
            }
            ["replace", "managers", rounds] => {
                (0..number(rounds)?).try_for_each(|round| self.replace_managers(round))
            }
            ["expect", "no", "leader"] => {
                self.world.leader().map_or(Ok(()), |host| Err(format!("n{host} leads")))
            }
            ["vanish", who] => {
                let host = self.who(who)?;
                let id = self.world.machines[host]
                    .instance
                    .clone()
                    .ok_or("no provider made this machine")?;
                self.world.terminate_instance(&id);
                Ok(())
            }
            ["isolate", who] => {
                let host = self.who(who)?;
                let hosts = self.world.hosts();
                self.world.network.isolate(host, &hosts);
                Ok(())
            }
            ["isolate", who, "from", "later", "machines", "too"] => {
                let host = self.who(who)?;
                self.world.network.isolate(host, &Vec::from_iter(0..100));
                Ok(())
            }
            ["stall", "disk", "of", who, ms] => {
                let host = self.who(who)?;
                self.world.stall_disk(host, number(ms)?);
                Ok(())
            }
            ["expect", "no", "loss"] => {
                let leader = self.world.leader().and_then(|leader| self.world.replica(leader));
                let events = &leader.ok_or("no node leads")?.state().events;
                let loss = events.iter().find(|event| event.name == "node.lost");
                loss.map_or(Ok(()), |event| Err(format!("{event:?}")))
            }
            ["keep", "machines"] => self.write(WriteOp::Command(forks::keep_machines())),
            [fault @ ("fork" | "damage"), words @ ..] => {
                forks::perform(&mut self.world, fault, words);
                Ok(())
            }
            ["visitors"] => {
                crate::machines::load::play_in(&mut self.world);
                Ok(())
            }
            ["little", "memory"] => {
                crate::services::memory::play_in(&mut self.world);
                Ok(())
            }
            ["cut", "a", "pair"] => crate::cluster::cut_pairs::play_in(&mut self.world)
                .ok_or("no two nodes need each other".into()),
            ["heal"] => {
                self.world.network.heal();
                Ok(())
            }
            ["until", "new", "leader"] => {
                let old = self.old;
                self.until("another leader", |world| {
                    world.leader().is_some_and(|leader| Some(leader) != old)
                })
            }
            ["until", "leader"] => self.until("leader", |world| world.leader().is_some()),
            ["until", "joint"] => self.until("a joint configuration", |world| {
                let group = world
                    .leader()
                    .and_then(|leader| world.consensus(leader))
                    .map(RaftNode::membership);
                group.is_some_and(|group| group.is_joint())
            }),
            ["until", "voters", count] => {
                let count = number(count)? as usize;
                self.until("group of this size", |world| {
                    let group = world
                        .leader()
                        .and_then(|leader| world.consensus(leader))
                        .map(RaftNode::membership);
                    group.is_some_and(|group| !group.is_joint() && group.voters.len() == count)
                })
            }
            ["expect", "rest"] => {
                let mut missing = None;
                self.until("rest", |world| {
                    missing = world.missing();
                    missing.is_none()
                })
                .map_err(|why| format!("{why}: {}", missing.unwrap_or_default()))
            }
            ["expect", what, count] => self.expect(what, number(count)? as usize),
            _ => Err("unknown step".into()),
        }
    }

    /// Sends SIGTERM to each, up to `apart_ms` after the one before, and waits for their ends.
    fn stop(&mut self, hosts: &[usize], apart_ms: u64) -> Result<(), String> {
        for host in hosts {
            self.world.machines[*host].is_switched_off = true;
            self.world.input(*host, Input::Shutdown);
            let pause_ms = self.world.rng.below(apart_ms + 1);
            self.world.run_until(self.world.now + pause_ms);
        }
        let began = self.world.now;
        self.until("end", |world| !hosts.iter().any(|host| world.is_up(*host)))?;
        if self.world.now > began + 10_000 {
            Err(format!("Docker would have killed one of {hosts:?}"))
        } else {
            Ok(())
        }
    }

    fn unplug(&mut self, host: usize) {
        self.world.machines[host].is_switched_off = true;
        self.world.stop_process(host);
    }

    fn switch_on(&mut self, host: usize) {
        self.world.machines[host].is_switched_off = false;
        self.world.boot_later(host);
    }

    /// Some nodes stop in turn, and the rest must go on. Then those stop or die at nearly the same
    /// time, and all return in any order.
    fn come_and_go(&mut self, round: u64) -> Result<(), String> {
        let mut hosts = self.world.hosts();
        hosts.sort_by_cached_key(|_| self.world.rng.next());
        let (in_turn, rest) =
            hosts.split_at(1 + self.world.rng.below(hosts.len() as u64 - 1) as usize);
        let mut value = String::new();
        for host in in_turn {
            value = format!("{round}.{host}");
            self.stop(&[*host], 0)?;
            self.write(set("k", &value))?;
        }
        let (killed, stopped) = rest.split_at(self.world.rng.below(2) as usize);
        for host in killed {
            self.world.machines[*host].is_switched_off = true;
            self.world.input(*host, Input::Shutdown);
            let grace_ms = self.world.rng.below(1_000);
            self.world.run_until(self.world.now + grace_ms);
            self.unplug(*host);
        }
        self.stop(stopped, 1_000)?;
        hosts.sort_by_cached_key(|_| self.world.rng.next());
        for host in hosts {
            self.switch_on(host);
            let pause_ms = self.world.rng.below(8_000);
            self.world.run_until(self.world.now + pause_ms);
        }
        self.read("k", &value)?;
        self.step(&["expect", "rest"])
    }

    /// All machines restart with each other's addresses, as containers do. Then the managers stop
    /// in turn, and a worker must go on.
    fn replace_managers(&mut self, round: u64) -> Result<(), String> {
        let mut hosts = self.world.hosts();
        let mut addresses: Vec<String> =
            hosts.iter().map(|host| self.world.machines[*host].present_address().clone()).collect();
        addresses.sort_by_cached_key(|_| self.world.rng.next());
        self.world.network.has_moved = true;
        for (host, address) in hosts.iter().zip(addresses) {
            self.unplug(*host);
            self.world.machines[*host].moved_to = Some(address);
        }
        // In every second round, the leader's calls to the worker fail until the last manager is
        // asked to stop.
        if round % 2 == 1 {
            let workers =
                hosts.iter().filter(|host| self.world.machines[**host].disk.keyring.is_none());
            self.world.network.hidden.extend(workers);
        }
        self.step(&["switch", "on", "all"])?;
        self.step(&["expect", "rest"])?;
        self.until("record of the new addresses", |world| {
            let state = world
                .leader()
                .and_then(|leader| world.replica(leader))
                .map(|replica| replica.state());
            state.is_some_and(|state| {
                state
                    .nodes
                    .servers_and_devices()
                    .all(|node| world.host_at(&node.address) == world.host_of(node.id))
            })
        })?;
        // The worker comes last. It may have become a member meanwhile, while a manager seemed
        // unreachable.
        hosts.sort_by_cached_key(|host| {
            (self.world.consensus(*host).is_none(), self.world.rng.next())
        });
        hosts.pop();
        while let Some(host) = hosts.pop() {
            let pause_ms = self.world.rng.below(500);
            self.world.run_until(self.world.now + pause_ms);
            if hosts.is_empty() {
                self.world.network.heal();
            }
            self.stop(&[host], 0).map_err(|why| format!("round {round}: {why}"))?;
        }
        self.write(set("k", &round.to_string())).map_err(|why| format!("round {round}: {why}"))?;
        self.step(&["switch", "on", "all"])?;
        self.step(&["expect", "rest"])
    }

    /// Resolves a word in the script to a machine. `leader` is the current leader, and `follower`
    /// is the first running machine other than the leader, and `worker` the first without a seat.
    /// `n0` is the first machine, `n1` the
    /// second, and so on.
    fn who(&mut self, who: &str) -> Result<usize, String> {
        if let Some(host) = who.strip_prefix('n') {
            return Ok(number(host)? as usize);
        }
        let leader = self.world.leader().ok_or("no node leads")?;
        if who == "leader" {
            self.old = Some(leader);
            return Ok(leader);
        }
        if who == "worker" {
            let is_worker = |host: &usize| self.world.consensus(*host).is_none();
            return self
                .world
                .hosts()
                .into_iter()
                .find(is_worker)
                .ok_or("there is no worker".into());
        }
        let other = |host: &usize| *host != leader && self.world.machines[*host].process.is_some();
        self.world.hosts().into_iter().find(other).ok_or("there is no follower".into())
    }

    fn until(&mut self, what: &str, mut is: impl FnMut(&mut World) -> bool) -> Result<(), String> {
        let end = self.world.now + PATIENCE_MS;
        while self.world.now < end {
            self.world.run_until(self.world.now + LOOK_MS);
            if is(&mut self.world) {
                return Ok(());
            }
        }
        Err(format!("no {what} within {} s", PATIENCE_MS / 1000))
    }

    /// Sends a write once, to the machine `host`, or to the leader if `host` is `None`.
    fn ask(&mut self, host: Option<usize>, op: WriteOp, patience_ms: u64) -> Option<Answer> {
        let id = RequestId { client: 7, sequence: self.sequence };
        self.world.ask(host, Request::Write { id, op, sender: None }, patience_ms)
    }

    fn write(&mut self, op: WriteOp) -> Result<(), String> {
        self.sequence += 1;
        let end = self.world.now + PATIENCE_MS;
        while self.world.now < end {
            match self.ask(None, op.clone(), 4_000) {
                Some(Answer::Written { .. }) => return Ok(()),
                Some(Answer::Refused { code, why, .. }) => {
                    return Err(format!("refused: {code}: {why}"));
                }
                _ => self.world.run_until(self.world.now + 100),
            }
        }
        Err("no answer".into())
    }

    fn read(&mut self, key: &str, expected: &str) -> Result<(), String> {
        let end = self.world.now + PATIENCE_MS;
        while self.world.now < end {
            let request = Request::Read { stale: false, query: Query::KvGet(key.into()) };
            if let Some(Answer::Read { view: QueryResult::Kv { value, .. }, .. }) =
                self.world.ask(None, request, 4_000)
            {
                let value = value.map(|value| String::from_utf8_lossy(&value).into_owned());
                return if value.as_deref() == Some(expected) {
                    Ok(())
                } else {
                    Err(format!("it is {value:?}"))
                };
            }
            self.world.run_until(self.world.now + 100);
        }
        Err("no answer".into())
    }

    fn expect(&mut self, what: &str, count: usize) -> Result<(), String> {
        let leader = self.world.leader().ok_or("no node leads")?;
        let group = self.world.consensus(leader).ok_or("the leader has no seat")?.membership();
        let found = match what {
            "voters" => group.voters.len(),
            "learners" => group.learners.len(),
            "instances" => self.world.cloud.instances.len(),
            _ => return Err(format!("`expect` does not know `{what}`")),
        };
        if found == count { Ok(()) } else { Err(format!("{found} {what}: {group:?}")) }
    }
}

fn set(key: &str, value: &str) -> WriteOp {
    WriteOp::Command(Command::KvSet { key: key.into(), value: value.into() })
}

fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("`{word}` is not a number"))
}
