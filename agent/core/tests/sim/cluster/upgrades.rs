//! Simulates an upgrade, during which two builds run in one cluster. The machines get the newer
//! build one after the other. Meanwhile the log must not contain commands that the older build
//! cannot read. A new program is *on trial* until it is confirmed.

use crate::{
    cluster::stale_data::names,
    counts::Count,
    world::{Event, World, node::Trial},
};
use disco_core::logic::state::State;
use disco_model::{
    cluster::node::{NodeRecord, NodeState},
    command::{FEATURE_LEVEL_IMPLICIT, FEATURE_LEVEL_MAX},
    io::Input,
};

/// The time between the end of one program and the start of the next.
const DOWN_MS: (u64, u64) = (10, 400);
/// The time from the start of the new program until it is confirmed.
const TRIAL_MS: (u64, u64) = (500, 5_000);

impl World {
    /// Returns the program that a new machine gets: the newest one that runs in the cluster. A
    /// program is identified by its feature level.
    pub fn newest_program(&self) -> u32 {
        let first =
            if self.options.older_build { FEATURE_LEVEL_IMPLICIT } else { FEATURE_LEVEL_MAX };
        let running = (0..self.machines.len())
            .filter(|host| self.is_up(*host))
            .map(|host| self.machines[host].feature_level);
        running.max().unwrap_or(first)
    }

    pub fn upgrade(&mut self, host: usize) {
        if self.machines[host].feature_level == FEATURE_LEVEL_MAX || !self.is_up(host) {
            return;
        }
        self.counts.add(Count::ProgramsReplaced);
        self.note(21, host as u64, || format!("n{host} gets a newer program"));
        let machine = &mut self.machines[host];
        machine.trial = Some(Trial { before: machine.feature_level, begun: false });
        machine.feature_level = FEATURE_LEVEL_MAX;
        self.stop_process(host);
        self.later(DOWN_MS, Event::Boot { host });
    }

    /// Chooses which program a machine runs when it boots. A program on trial is started only once.
    /// At the next start, the previous program runs again.
    pub fn choose_program(&mut self, host: usize, life: u64) {
        let machine = &mut self.machines[host];
        match &mut machine.trial {
            None => {}
            Some(trial) if !trial.begun => {
                trial.begun = true;
                self.later(TRIAL_MS, Event::Confirm { host, life });
            }
            Some(trial) => {
                machine.feature_level = trial.before;
                machine.trial = None;
                self.counts.add(Count::ProgramsReturned);
            }
        }
    }

    /// Confirms the program on trial.
    pub fn confirm(&mut self, host: usize) {
        self.machines[host].trial = None;
        self.input(host, Input::Confirmed);
    }

    /// Simulates a user who upgrades the nodes that have missed an upgrade. The user upgrades a
    /// node only if the status reports it as outdated.
    pub fn upgrade_named_nodes(&mut self) {
        let Some(node) = self.leader().and_then(|leader| outdated(self.replica(leader)?.state()))
        else {
            return;
        };
        let words = format!("node {} runs an older Disco release", node.name);
        let host = self.host_of(node.id);
        if let (Some(leader), Some(host)) = (self.leader(), host)
            && names(self, leader, &words)
        {
            self.upgrade(host);
        }
    }

    /// Returns the reason why the upgrade is not complete, if there is one. Either a node has
    /// missed the upgrade, or every node runs the newer build but the feature level has not been
    /// raised.
    pub fn missing_upgrade(&self, leader: usize) -> Option<String> {
        let state = self.replica(leader)?.state();
        if let Some(node) = outdated(state) {
            return Some(format!("node {} has missed the upgrade", node.id));
        }
        let all_new =
            state.nodes.servers_and_devices().all(|node| node.feature_level == FEATURE_LEVEL_MAX);
        (all_new && state.feature_level() < FEATURE_LEVEL_MAX)
            .then(|| "every node runs the newer build, but the upgrade is not finished".into())
    }
}

fn outdated(state: &State) -> Option<&NodeRecord> {
    state
        .nodes
        .servers_and_devices()
        .find(|node| node.state != NodeState::Lost && node.feature_level < state.feature_level())
}
