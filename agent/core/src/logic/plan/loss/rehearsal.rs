//! Simulates the loss of nodes on a clone of the cluster's state, to forecast its consequences.
//!
//! The leader's real planning code decides what to do, and its commands are applied to the clone.
//! This file only plays the remaining nodes and the cloud provider, and lets all their work succeed
//! at once.

use crate::logic::{
    clock::ClusterClock,
    plan::{
        Decision, LeaderObservations, PlanInput,
        cluster::min_nodes,
        services::rollout::{self, TASKS_MOVE_AFTER_MS},
        volumes::{disks, mirrors, on_loss},
    },
    state::{CommandOutcome, State},
};
use disco_model::{
    base::{
        ids::{NodeId, Now},
        limits::PLANNED_ABSENCE_MS,
    },
    cluster::node::NodeState,
    command::{Command, Proposal},
    machines::instance::InstanceState,
    services::task::{TaskReport, TaskState},
    volumes::{
        disk::{DiskChange, DiskStep},
        lease::Lease,
        mirror::MIRROR_LEASE_MS,
        volume::VolumeChange,
    },
};
use std::collections::BTreeSet;

/// The maximum number of planning rounds: enough to move a disk and start its tasks. Each restore
/// adds one round.
const ROUNDS_MAX: usize = 12;

pub(super) struct LossSimulation<'a> {
    real: &'a PlanInput<'a>,
    lost: &'a [NodeId],
    state: Box<State>,
    observed: Box<LeaderObservations>,
    clock: ClusterClock,
    now: Now,
}

impl<'a> LossSimulation<'a> {
    /// Starts a simulation (a "rehearsal") in which the machines of the nodes in `lost` have just
    /// been switched off. `real` is the actual cluster, which stays unchanged.
    pub(super) fn new(real: &'a PlanInput<'a>, lost: &'a [NodeId]) -> LossSimulation<'a> {
        let mut rehearsal = LossSimulation {
            real,
            lost,
            state: Box::new(real.state.clone()),
            observed: Box::new(real.observed.clone()),
            clock: real.clock.clone(),
            now: real.now,
        };
        // Disable timeouts, so that no update misses its deadline as simulated time passes.
        rehearsal.observed.stop_timers();
        for &node in lost {
            // Count the node's silence from now, so that leases expire as they would after a crash.
            rehearsal.observed.hear(node, real.now.mono);
            rehearsal.apply(Command::NodeState {
                node,
                state: NodeState::Lost,
                reason: String::new(),
            });
            if let Some(machine) =
                rehearsal.state.instances.values_mut().find(|it| it.node == Some(node))
            {
                machine.state = InstanceState::Stopped;
            }
        }
        rehearsal
    }

    pub(super) fn input(&self) -> PlanInput<'_> {
        PlanInput {
            state: &self.state,
            observed: &self.observed,
            clock: &self.clock,
            now: self.now,
            ..*self.real
        }
    }

    /// Returns the times, in milliseconds after the loss, at which a timeout expires and the
    /// planner may move something off a lost node. The simulation visits them in order, because
    /// whatever moves first takes the free capacity.
    pub(super) fn moments_ms(&self) -> BTreeSet<u64> {
        let before_loss = self.real.state;

        // Ordinary tasks move shortly after their node is declared lost.
        let mut moments = BTreeSet::from([self.real.lost_after_ms + TASKS_MOVE_AFTER_MS]);
        for &node in self.lost {
            // A task whose volumes can fail over holds a lease, a time-limited permission to run.
            // The task and its volumes move only after the lease has expired, so that it never runs
            // twice.
            let tasks = before_loss.tasks.on(node);
            let task_leases = tasks.filter_map(|task| Lease::for_spec(before_loss.spec_of(task)?));
            moments.extend(task_leases.map(|Lease(duration_ms)| duration_ms));
            for volume in before_loss.volumes_on(node) {
                moments.extend(before_loss.volume_backup_options(volume).lease_ms());
            }

            // A node that was drained or shut down on purpose gets extra time to return. That
            // depends on the state of its machine, which the simulation changes, so ask the
            // simulated state.
            if self.state.is_absence_planned(node) {
                moments.insert(PLANNED_ABSENCE_MS);
            }
        }
        moments
    }

    /// Moves the simulated clock to `ms` after the loss, and alternates between planning and
    /// simulated replies until nothing changes any more, or a limit of rounds is reached.
    pub(super) fn advance_to(&mut self, ms: u64) {
        let Now { mono, wall } = self.real.now;
        self.now = Now { mono: mono.saturating_add(ms), wall: wall.saturating_add(ms) };

        // A volume with a live replica on another node fails over to it after a fixed wait.
        if ms >= MIRROR_LEASE_MS {
            self.fail_over_to_mirrors();
        }

        // A round begins at most one restore from a backup, so allow an extra round per volume.
        let lost_volumes =
            self.lost.iter().flat_map(|node| self.real.state.volumes_on(*node)).count();
        for _ in 0..ROUNDS_MAX + lost_volumes {
            let has_planned = self.apply_all(self.plan());
            let has_answers = self.apply_all(self.simulated_replies());
            if !has_planned && !has_answers {
                return;
            }
        }
    }

    /// Lets the live replicas ("mirrors") of the lost nodes' volumes take over.
    ///
    /// Only a mirror that has just reported being in sync may do so. The simulated nodes send no
    /// such reports, so this uses those of the real cluster.
    fn fail_over_to_mirrors(&mut self) {
        for &node in self.lost {
            self.apply_all(proposed(mirrors::takeovers(self.real, node)));
        }
    }

    /// Returns the commands that the leader would propose now, from the parts of the planner that
    /// react to a lost node.
    fn plan(&self) -> Vec<Command> {
        let input = self.input();
        let mut decisions = Vec::new();
        min_nodes::decide(&input, &mut decisions);
        rollout::decide(&input, &mut decisions);
        disks::decide(&input, &mut decisions);
        on_loss::decide(&input, &mut decisions);
        let mut commands = proposed(decisions);

        // Start no scheduled runs, because they would never end here and would keep their
        // resources.
        commands.retain(|command| !matches!(command, Command::ServiceDue { .. }));
        commands
    }

    /// Returns the commands that the remaining nodes and the provider would cause if all their
    /// pending work succeeded: tasks start or stop, restores finish, and disks are attached or
    /// detached.
    fn simulated_replies(&self) -> Vec<Command> {
        let state = &self.state;
        let mut commands = Vec::new();
        for node in state.nodes.servers_and_devices().filter(|node| state.is_present(node.id)) {
            let mut tasks = Vec::new();
            for task in state.tasks.on(node.id) {
                if task.should_run && task.is_starting_on(Some(node.state)) {
                    tasks.push(TaskReport {
                        state: TaskState::Running,
                        pid: 1,
                        ..task.last_report.clone()
                    });
                } else if !task.should_run && !task.last_report.state.ended() {
                    tasks.push(TaskReport {
                        state: TaskState::Exited,
                        pid: 0,
                        ..task.last_report.clone()
                    });
                }
            }
            if !tasks.is_empty() {
                commands.push(Command::TaskSeen { node: node.id, tasks });
            }
        }

        // A volume that is being restored is listed among the trashed volumes until it is filled.
        for volume in state.trashed_volumes() {
            let is_arriving = !volume.is_expired
                && volume.restore_source.as_ref().is_some_and(|it| !it.is_filled);
            if is_arriving && state.is_present(volume.record.node) {
                commands.push(Command::Volume(VolumeChange::Filled(volume.record.number)));
            }
        }

        for disk_volume in state.disk_volumes() {
            let change = match disk_volume.disk.step {
                DiskStep::Close | DiskStep::Detach => DiskChange::Detached,
                DiskStep::Attach => DiskChange::Attached,
                DiskStep::Open => DiskChange::Opened,
                DiskStep::Create | DiskStep::Ready | DiskStep::Free => continue,
            };
            let (number, generation) = (disk_volume.volume.number, disk_volume.disk.generation);
            commands.push(Command::Volume(VolumeChange::Disk { number, generation, change }));
        }
        commands
    }

    /// Applies the commands, and returns whether the state has accepted any of them.
    fn apply_all(&mut self, commands: Vec<Command>) -> bool {
        let mut has_changed = false;
        for command in commands {
            has_changed |= self.apply(command) == CommandOutcome::Done;
        }
        has_changed
    }

    fn apply(&mut self, command: Command) -> CommandOutcome {
        let stamp_ms = self.clock.cluster_time_ms(self.now.mono);
        let proposal =
            Proposal { stamp_ms, term: 0, request: None, command, fence: None, author: None };
        let (index, outcome) = self.state.apply(0, 0, proposal);
        self.clock.applied(index, self.state.stamp_ms, self.now.mono);
        outcome
    }
}

fn proposed(decisions: Vec<Decision>) -> Vec<Command> {
    let commands = decisions.into_iter().filter_map(|decision| match decision {
        Decision::Propose(command) => Some(command),
        _ => None,
    });
    commands.collect()
}
