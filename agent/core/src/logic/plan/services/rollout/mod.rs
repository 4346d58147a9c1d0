//! Services: places tasks on nodes as declared, and replaces an old version with a new one.
//!
//! Nothing is stored between two plans. Each plan derives everything from the records: which tasks
//! stay, which must be replaced, how many may be replaced now, and whether the new version works.
//! So a new leader continues where the last one stopped.
//! - A task *stays* if it has the desired version and is allowed to remain on its node.
//! - A task *leaves* if its version is being replaced or it must move off its node. It still counts
//!   as one of the service's replicas until its replacement is up.
//! - A task is *up* if `TaskRecord::is_up` returns true, which means that it needs no replacement.
//! - A task with a volume can run only where the volume is. So it stays on a drained node. If its
//!   node is lost, the task waits for the node to return.
//!   So does one with another firm tie (`state/services/ties/`).
//! - A task in another task's network stops with that task. The volumes of each tie both to their
//!   node.
//! - A task moves off a node that cannot start it (`cluster/conditions.rs`, `failed_starts.rs`),
//!   and off a crowded one (`rebalance.rs`).
//! - A task that hands its files over (`state/services/hand_over.rs`) stops first, and its
//!   successor gets its node.
//! - An update stops first if the measured memory is too little for both tasks (`memory.rs`).

mod memory;

use super::{
    first_starts, migrations, one_off_tasks,
    placement::FreeCapacity,
    rebalance, schedules,
    task_status::{bound, fails_slowly, has_failed, is_over, keeps_ending, rival},
};
use crate::logic::{
    kinds,
    plan::{Decision, PlanInput},
    state::{Assessor, State, bounded, is_out_of_tries},
};
use disco_model::{
    base::{ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    services::{
        migration::migrated_by,
        service::{Replicas, ServiceSpec, single_of},
        service_record::{Rollout, ServiceRecord},
        task::{TaskRecord, TaskState},
        task_note::TaskNote,
    },
    volumes::ties::TieKind,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// Tasks move away from a node that has been lost for longer than this. If the node returns
/// earlier, it keeps its tasks.
pub(crate) const TASKS_MOVE_AFTER_MS: u64 = 5_000;

/// A plan ends after about this many commands, and the next one goes on. Managers send no
/// heartbeats while they apply them.
const COMMANDS_PER_PLAN: usize = 256;

const ENDING: &str = "the task that it replaces has not stopped yet";

/// For each service, why some of its replicas cannot be placed.
pub type UnplacedReplicas = BTreeMap<String, Vec<String>>;

pub(in crate::logic::plan) fn decide(
    input: &PlanInput,
    decisions: &mut Vec<Decision>,
) -> UnplacedReplicas {
    plan_services(input, decisions)
}

/// Returns, for each service, why some of its replicas cannot be placed. This runs the whole plan
/// for services, which is expensive.
pub fn unplaced(input: &PlanInput) -> UnplacedReplicas {
    plan_services(input, &mut Vec::new())
}

fn plan_services(input: &PlanInput, decisions: &mut Vec<Decision>) -> UnplacedReplicas {
    let full = decisions.len() + COMMANDS_PER_PLAN;
    forget_old_tasks(input, decisions);
    decisions.truncate(full);

    // Stop these tasks together. Otherwise each update would wait for the other tasks to stop.
    for tasks in input
        .state
        .tasks_before_merges()
        .filter(|tasks| !tasks.iter().any(|task| input.state.lacks_next_image(task)))
    {
        decisions.extend(
            tasks.into_iter().map(|task| Decision::Propose(Command::TaskStop(task.number))),
        );
    }

    let assessor = Assessor::new(input.state);
    let mut room = FreeCapacity::observed(input);
    let mut unplaced = UnplacedReplicas::new();
    // The services of which this plan stops a task.
    let mut taken_out = BTreeSet::new();
    if input.state.destroying {
        return unplaced;
    }

    // Rebalance one task in the cluster at a time, and only while no task is starting or stopping.
    let is_changing = |task: &TaskRecord| {
        if task.wanted {
            !task.started && task.seen.error.is_empty() && !task.is_up()
        } else {
            !task.seen.state.ended()
        }
    };
    let mut may_spread = !input.state.tasks.values().any(|task| {
        is_changing(task)
            && input.has_alive(task.node)
            && !input.observed.conditions.is_broken(task.node)
    });

    for service in input.state.services.values() {
        if decisions.len() >= full {
            break;
        }

        // One-off services, such as runs and migrations, get one task and are then removed.
        if single_of(&service.name).is_some() {
            let is_migration = migrated_by(&service.name).is_some();
            let is_over = if is_migration { migrations::is_over } else { one_off_tasks::is_over };
            if is_over(input, service) {
                decisions.push(Decision::Propose(Command::ServiceRemove(service.name.clone())));
                continue;
            }
            // `disco run` is connected to this task, so the task never moves.
            if input.state.tasks_of(&service.name).next().is_some()
                || (is_migration && migrations::end_of(input, service).is_some())
            {
                continue;
            }
            if let Some(why) = input.state.waits_for_build(service) {
                unplaced.insert(service.name.clone(), vec![why]);
                continue;
            }
        }

        if service.spec().schedule.is_some() {
            let mut commands = Vec::new();
            let waits = schedules::plan(input, service, &mut room, &mut commands);
            decisions.extend(commands.into_iter().map(Decision::Propose));
            unplaced.extend(waits.map(|why| (service.name.clone(), vec![why])));
            continue;
        }

        let mut look = ServicePlan::new(input, &assessor, service, &room);
        if !look.leaves.is_empty() {
            look.member_out = member_out(input.state, service, &taken_out);
        }
        look.unplaced.extend(
            input
                .state
                .waits_for_others(service)
                .or_else(|| input.state.migration_out_of_reach(service)),
        );
        look.unplaced.extend(migrations::of_another(input.state, service));
        look.commands.extend(
            input.state.may_migrate(service).then(|| Command::ServiceMigrate(service.name.clone())),
        );
        match (
            input.state.missing_secret(&service.name, &service.specs[&look.target]),
            service.spec().replicas,
        ) {
            // New tasks would be unable to start, so keep the running ones.
            (Some(why), _) => look.unplaced.push(why),
            // The update waits, and there is no older version that could run meanwhile.
            (None, _) if input.state.is_held_back(service) && look.target == service.version => {}
            (None, Replicas::Count(_) | Replicas::Range(_)) => look.plan_count(&mut room),
            (None, Replicas::EveryNode) => look.plan_every_node(&mut room),
        }
        may_spread = may_spread && !look.spread(&mut room);
        if service.roll == Rollout::Done {
            look.unplaced.extend(input.state.waits_to_start(service).map(|(_, why)| why));
        }

        // Do not judge a rollout while its tasks are deliberately not running.
        if service.halt.is_none()
            && !crate::logic::plan::mirrors::is_about_to_restart(input, service.spec())
            && (input.state.hold().is_some()
                || !look.stays.iter().any(|task| task.seen.state == TaskState::Held))
        {
            look.check_rollout();
        }

        taken_out.extend(
            look.commands
                .iter()
                .any(|command| matches!(command, Command::TaskStop(_)))
                .then_some(service.name.as_str()),
        );
        decisions.extend(look.commands.into_iter().map(Decision::Propose));
        if !look.unplaced.is_empty() {
            unplaced.insert(service.name.clone(), look.unplaced);
        }
    }
    unplaced
}

/// Returns why the service's update must wait, if stopping its task would take down more members of
/// a quorum than `update.parallel` allows.
fn member_out(
    state: &State,
    service: &ServiceRecord,
    taken_out: &BTreeSet<&str>,
) -> Option<String> {
    let members = Some(service)
        .filter(|service| service.roll == Rollout::InProgress)
        .into_iter()
        .flat_map(|service| state.members(service));
    // A member that takes over a volume of this service cannot come back before the old task has
    // stopped.
    let released = || {
        let old = state
            .tasks_of(&service.name)
            .filter_map(|task| state.spec_of(task))
            .flat_map(ServiceSpec::data);
        old.filter(|volume| !service.spec().data().any(|kept| kept == *volume))
    };
    let members = members.filter(|member| {
        !released().any(|volume| member.spec().data().any(|wanted| wanted == volume))
    });
    let mut out =
        members.filter(|member| state.is_out(member) || taken_out.contains(member.name.as_str()));
    let last = out.nth(service.spec().update.parallel.max(1) as usize - 1)?;
    Some(format!(
        "it waits for the update of {}, which has the same image and may be in a quorum with it",
        last.name
    ))
}

/// Forgets unwanted tasks that have ended, and marks the tasks of lost nodes as unwanted, so that
/// they are replaced.
fn forget_old_tasks(input: &PlanInput, decisions: &mut Vec<Decision>) {
    // Keep the tasks that `disco run` started. Otherwise their service would have no task, and the
    // plan would start a new task.
    let stays = |task: &&TaskRecord| {
        single_of(&task.service).is_some() && input.state.services.contains_key(&task.service)
    };
    for task in input.state.tasks.values().filter(|task| !stays(task)) {
        let command = match input.state.nodes.get(&task.node) {
            // A finished task does not run again, even if its node is gone.
            None if task.wanted && is_over(input.state, task) => continue,
            None => Command::TaskForget(task.number),
            Some(_) if !task.wanted && input.state.is_kept_for_successor(task) => continue,
            Some(_) if !task.wanted && task.seen.state.ended() => Command::TaskForget(task.number),
            Some(node)
                if task.wanted
                    && input.is_given_up(node)
                    && !is_over(input.state, task)
                    && bound(input.state, task).is_none() =>
            {
                Command::TaskStop(task.number)
            }
            Some(_)
                if task.wanted
                    && input.state.has_lost_its_owner(task)
                    && !is_over(input.state, task) =>
            {
                Command::TaskStop(task.number)
            }
            Some(_) => continue,
        };
        decisions.push(Decision::Propose(command));
    }
}

impl PlanInput<'_> {
    /// Whether the node has been lost for so long that its tasks must move.
    fn is_given_up(&self, node: &NodeRecord) -> bool {
        node.state == NodeState::Lost && self.in_state_ms(node) >= TASKS_MOVE_AFTER_MS
    }
}

struct ServicePlan<'a> {
    input: &'a PlanInput<'a>,
    assessor: &'a Assessor<'a>,
    service: &'a ServiceRecord,
    /// The version to use when starting missing replicas.
    target: u64,
    stays: Vec<&'a TaskRecord>,
    leaves: Vec<&'a TaskRecord>,
    commands: Vec<Command>,
    unplaced: Vec<String>,
    desired: usize,
    start_first: bool,
    /// The stopped tasks that must end before their successors are placed.
    ending: Vec<&'a TaskRecord>,
    /// The ended tasks whose successors get their files, and so their nodes.
    predecessors: Vec<&'a TaskRecord>,
    member_out: Option<String>,
}

impl<'a> ServicePlan<'a> {
    fn new(
        input: &'a PlanInput<'a>,
        assessor: &'a Assessor<'a>,
        service: &'a ServiceRecord,
        room: &FreeCapacity<'a>,
    ) -> ServicePlan<'a> {
        let state = input.state;

        // Choose the version for new tasks. An update that waits for another service is treated
        // like a stopped update: replicas of the old version keep running, and lost replicas are
        // replaced with the old version.
        let stopped = matches!(service.roll, Rollout::Stopped(_)) || state.is_held_back(service);
        let tasks: Vec<&TaskRecord> = state.tasks_of(&service.name).filter(|t| t.wanted).collect();
        let older = tasks.iter().map(|t| t.version).filter(|v| *v != service.version).max();
        let may_start_again = |_: &u64| {
            service
                .completed_spec()
                .is_some_and(|old| state.changed_volumes(&service.name, old).is_empty())
        };

        // Do not fall back for a job, whose earlier version has done its work. Nor fall back after
        // a failed restart: the earlier version is no better, and the update completes as soon as a
        // new task runs.
        let has_fallback = || {
            let is_failed_restart = service.has_worked() && !state.is_held_back(service);
            !assessor.is_job(service) && !is_failed_restart
        };
        let earlier = || {
            older.or_else(|| {
                service.last_completed.filter(|last| has_fallback() && may_start_again(last))
            })
        };
        let target = if stopped { earlier().filter(|v| service.may_start(*v)) } else { None };
        let target = target.unwrap_or(service.version);

        // Two tasks in one network would need the same ports.
        let stops_first = !service.spec().update.start_first
            || service.stops_first_for_memory()
            || service.spec().network_owner().is_some()
            || service.spec().update.shares_data.is_none()
                && service.spec().data().any(|name| state.is_on_each_node(name))
            || state.tasks_of(&service.name).any(|task| state.is_kept_for_successor(task));
        let holds_needed_memory = |task: &TaskRecord| {
            task.version != target
                && room.measured.is_short(&service.name, &service.specs[&target], task.node)
                && !input.observed.conditions.is_broken(task.node)
        };

        let mut look = ServicePlan {
            input,
            assessor,
            service,
            target,
            stays: vec![],
            leaves: vec![],
            commands: vec![],
            unplaced: vec![],
            desired: state.desired(service) as usize,
            start_first: !stops_first && service.spec().may_start_first(),
            ending: state
                .tasks_of(&service.name)
                .filter(|task| !task.wanted && state.is_alive(task))
                .filter(|task| stops_first || holds_needed_memory(task))
                .collect(),
            predecessors: state.predecessors(&service.name).collect(),
            member_out: None,
        };

        // Decide for each task whether it stops now, is replaced, or stays. `moved` is the capacity
        // that remains after reserving resources for the tasks that must move.
        let mut moved = None;
        for task in tasks {
            let over = is_over(state, task);
            let bound = bound(state, task);
            let may_leave = bound.is_none() && look.spec().replicas != Replicas::EveryNode;
            let is_broken =
                may_leave && input.observed.conditions.is_given_up(task.node, input.now.mono);
            let emptied = match state.nodes.get(&task.node) {
                _ if over => false,
                Some(node) if bound.is_some() || !input.is_given_up(node) => {
                    node.state == NodeState::Draining || state.is_leaving(node) || is_broken
                }
                _ => continue,
            };
            let is_astray = !over
                && room
                    .node_of_guests(&service.name, target, look.spec())
                    .is_some_and(|node| node != task.node);
            let must_move = bound.is_none()
                && (emptied
                    || is_astray
                    || !over
                        && (look.belongs_elsewhere(task, room)
                            || look.returns_to_original(task, room)));
            if emptied {
                look.unplaced.extend(bound);
            }

            let failed_update = stopped
                && target != service.version
                && task.version == service.version
                && has_failed(task)
                && state.importing_task(&service.name).is_none();
            // Stop the task now. It is not up, so its replacement does not have to start first.
            let keeps_files = task.started && rebalance::has_data(state, look.spec());
            let is_stuck = may_leave
                && !over
                && !keeps_files
                && input.observed.failed_starts.is_stuck(task, input.now.mono)
                && look.has_better_node(room);
            // A failed task is nothing to fall back on if its successor runs the same.
            let is_retried = !stopped
                && task.version != service.version
                && is_out_of_tries(task)
                && state.spec_of(task).is_some_and(|runs| task.outlasts(runs, service.spec()));

            if failed_update
                || is_stuck
                || is_retried
                || (must_move
                    && !task.is_up()
                    && look.fits(moved.get_or_insert_with(|| room.clone())))
            {
                look.stop(task);
                if state.is_alive(task) && holds_needed_memory(task) {
                    look.ending.push(task);
                }
            } else if must_move || (!stopped && task.version != service.version) {
                look.leaves.push(task);
            } else {
                look.stays.push(task);
            }
        }
        look
    }

    /// Whether the task goes to the node of `place.node` now, or back to its home.
    fn belongs_elsewhere(&self, task: &TaskRecord, room: &FreeCapacity<'a>) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        let name = &self.service.name;
        let spec = self.spec();
        let ties = if spec.named_node().is_some() { state.ties(name, spec) } else { Vec::new() };
        let home = match ties.iter().find(|tie| tie.kind == TieKind::NamedNode) {
            Some(tie) if tie.nodes.contains(&task.node) => None,
            Some(tie) if tie.is_firm => return true,
            Some(tie) if self.desired == 1 => tie.nodes.first().copied(),
            _ => rebalance::way_home(state, self.service, task),
        };
        let Some(home) = home.filter(|home| state.takes_tasks(&state.nodes[home])) else {
            return false;
        };
        if let Some(successor) =
            state.tasks_of(name).find(|other| other.wanted && other.node == home)
        {
            return successor.is_up() || self.is_coming(successor);
        }
        task.seen.state == TaskState::Running
            && !self.assessor.is_job(self.service)
            && observed.steadiness.is_steady(home, now.mono)
            && observed.steadiness.may_try(name)
            && room.clone().place(name, self.target, spec, None) == Ok(home)
    }

    /// Whether the task has failed over to an outdated copy of a folder, and moves now because a
    /// node with the right files is back.
    fn returns_to_original(&self, task: &TaskRecord, room: &FreeCapacity<'a>) -> bool {
        let PlanInput { state, observed, now, .. } = *self.input;
        let name = &self.service.name;
        let spec = self.spec();
        if state.outdated_folder(spec, task.node).is_none()
            || spec.replicas == Replicas::EveryNode
            || self.assessor.is_job(self.service)
            || !rebalance::may_move(state, self.service)
        {
            return false;
        }

        let is_back = |node: NodeId| {
            state.nodes.get(&node).is_some_and(|node| node.since_ms > task.placed_ms)
                && observed.steadiness.is_steady(node, now.mono)
                && state.outdated_folder(spec, node).is_none()
        };

        // A surplus task is the successor of a move that has begun.
        let mut wanted = state.tasks_of(name).filter(|other| other.wanted);
        if let Some(successor) = wanted.nth(self.desired) {
            return is_back(successor.node) && (successor.is_up() || self.is_coming(successor));
        }
        observed.steadiness.may_try(name)
            && room.clone().place(name, self.target, spec, None).is_ok_and(is_back)
    }

    /// Whether a task that is not up yet may still get there.
    fn is_coming(&self, task: &TaskRecord) -> bool {
        !has_failed(task)
            && self.input.waited_ms(task.placed_ms) <= self.spec().update_deadline_ms()
    }

    fn stop(&mut self, task: &TaskRecord) {
        self.commands.push(Command::TaskStop(task.number));
    }

    /// Returns the spec with which missing replicas are started.
    fn spec(&self) -> &'a ServiceSpec {
        &self.service.specs[&self.target]
    }

    fn place(&mut self, room: &mut FreeCapacity<'a>, among: Option<NodeId>) -> bool {
        if let Some(why) = rival(self.input, self.service) {
            self.unplaced.push(why);
            return false;
        }
        let mut place = |among| room.place(&self.service.name, self.target, self.spec(), among);
        let before = self
            .predecessors
            .iter()
            .map(|task| task.node)
            .find(|node| among.is_none_or(|among| among == *node));
        // If another service has taken the room meanwhile, the replica starts afresh elsewhere.
        // Volumes would tie it to its node.
        match before.and_then(|node| place(Some(node)).ok()).map_or_else(|| place(among), Ok) {
            Ok(node) => {
                if let Some(at) = self.predecessors.iter().position(|task| task.node == node) {
                    self.predecessors.remove(at);
                }
                self.commands.push(Command::TaskPlace {
                    service: self.service.name.clone(),
                    version: self.target,
                    node,
                });
                true
            }
            Err(why) => {
                self.unplaced.push(why);
                false
            }
        }
    }

    /// Whether one more replica fits. If so, reserves its resources in `room`.
    fn fits(&self, room: &mut FreeCapacity<'a>) -> bool {
        room.place(&self.service.name, self.target, self.spec(), None).is_ok()
    }

    fn has_better_node(&self, room: &FreeCapacity<'a>) -> bool {
        room.clone()
            .place(&self.service.name, self.target, self.spec(), None)
            .is_ok_and(|node| !room.is_doubtful(&self.service.name, node))
    }

    /// Rebalances an otherwise idle service by starting an extra task on a node that has too few.
    /// Returns whether it placed a task.
    fn spread(&mut self, room: &mut FreeCapacity<'a>) -> bool {
        let input = self.input;
        let name = &self.service.name;
        let is_at_rest =
            self.commands.is_empty() && self.leaves.is_empty() && self.stays.len() == self.desired;
        if !is_at_rest
            || rebalance::crowded(input.state, self.service, None).is_none()
            || !rebalance::may_move(input.state, self.service)
        {
            return false;
        }

        let is_running = |task: &&TaskRecord| {
            task.seen.state == TaskState::Running && input.has_alive(task.node)
        };
        let mut steady = room.clone();
        input
            .state
            .nodes
            .keys()
            .filter(|node| !input.observed.steadiness.is_steady(**node, input.now.mono))
            .for_each(|node| steady.close(*node));
        let Ok(node) = steady.place(name, self.target, self.spec(), None) else { return false };

        // Each move lessens the difference between two nodes, so the moves come to an end.
        let on = |node: NodeId| self.stays.iter().filter(|task| task.node == node).count();
        let gains = self
            .most_dispensable(&self.stays, Some(node))
            .is_some_and(|at| on(self.stays[at].node) >= on(node) + 2);
        gains
            && self.stays.iter().all(is_running)
            && !room.is_doubtful(name, node)
            && input.state.ties(name, self.spec()).iter().all(|tie| tie.nodes.contains(&node))
            && !room.measured.is_short(name, self.spec(), node)
            && input.observed.steadiness.may_try(name)
            && self.place(room, Some(node))
    }

    /// The task that `spread` has started, while it is not up.
    fn newcomer(&self) -> Option<&'a TaskRecord> {
        let new = *self
            .stays
            .iter()
            .max_by_key(|task| task.number)
            .filter(|task| !task.started && !task.is_up())?;
        let is_alone = self.stays.len() == self.desired + 1
            && self.stays.iter().all(|task| task.number == new.number || task.is_up());
        (is_alone
            && self.service.roll == Rollout::Done
            && rebalance::crowded(self.input.state, self.service, Some(new)).is_some())
        .then_some(new)
    }

    /// Whether a new replica will fit beside the old replicas once all stopping tasks have exited.
    /// If so, no old replica needs to stop first.
    fn fits_soon(&self, room: &FreeCapacity<'a>, among: Option<NodeId>) -> bool {
        self.start_first
            && room.after_ends().place(&self.service.name, self.target, self.spec(), among).is_ok()
    }

    /// Stops old tasks if there is no room to run their successors alongside them. A task that is
    /// up is stopped only if the stop frees enough room for its successor.
    ///
    /// `slots`: how many tasks may be replaced now. `idle`: whether one more task may be replaced,
    /// provided that it is not up.
    fn make_room(
        &mut self,
        tasks: &[&'a TaskRecord],
        slots: usize,
        idle: bool,
        room: &FreeCapacity<'a>,
    ) {
        // Most services have nothing to replace, and a copy of `room` is as large as the cluster.
        if tasks.is_empty() {
            return;
        }

        let mut room = room.clone();
        let mut stopped = 0;
        for task in tasks {
            if stopped >= slots + usize::from(idle && !task.is_up()) {
                break;
            }
            let among = (self.service.spec().replicas == Replicas::EveryNode).then_some(task.node);
            let mut then = room.clone();
            then.without(task);
            then.without_old_ports(task.node, &self.service.name);
            match then.place(&self.service.name, self.target, self.spec(), among) {
                // There is no room for the successor, but stopping the task does no harm: the task
                // is not up, and its version is being replaced.
                Err(_) if !task.is_up() && task.version != self.target => {
                    self.stop(task);
                    stopped += 1;
                }
                Err(why) => self.stays(task, &why),
                Ok(_) if task.is_up() && self.member_out.is_some() => {
                    self.unplaced.extend(self.member_out.clone())
                }
                Ok(_) if self.input.state.lacks_next_image(task) => {
                    self.stays(task, "its node does not have the new image yet")
                }
                Ok(_) => {
                    self.stop(task);
                    (room, stopped) = (then, stopped + 1);
                }
            }
        }
    }

    /// Records why a task is not being replaced now.
    fn stays(&mut self, task: &TaskRecord, why: &str) {
        let node =
            self.input.state.nodes.get(&task.node).filter(|node| node.state == NodeState::Draining);
        match node {
            Some(node) => self.unplaced.push(format!(
                "node {} is draining, but task {}.{} cannot move to another node: {why}",
                node.name, task.service, task.number.0
            )),
            // Record only the first reason, because the reasons for the other tasks are similar.
            None if self.unplaced.is_empty() => self.unplaced.push(why.to_owned()),
            None => {}
        }
    }

    fn parallel(&self) -> usize {
        self.service.spec().update.parallel.max(1) as usize
    }

    /// Plans a service with a fixed number of replicas, which may run on any suitable node.
    fn plan_count(&mut self, room: &mut FreeCapacity<'a>) {
        let up = self.stays.iter().filter(|t| t.is_up()).count();
        let stays = self.stays.len();

        // If no update is in progress, tasks are replaced only to move them off a node. A task that
        // keeps crashing on another node must not block these moves, so it is not counted as a
        // replica that is still starting (`coming`).
        let crashing = self
            .stays
            .iter()
            .filter(|t| self.service.roll != Rollout::InProgress && keeps_ending(t))
            .count();
        let mut coming = stays - up - crashing;

        // Place all missing replicas immediately, regardless of the limit on parallel replacements.
        let missing = self.desired.saturating_sub(stays + self.leaves.len());
        let awaited = missing.min(self.ending.len());
        if awaited > 0 {
            self.unplaced.push(ENDING.into());
        }
        let mut placed = true;
        for _ in awaited..missing {
            if self.commands.len() >= COMMANDS_PER_PLAN {
                return;
            }
            placed = self.place(room, None);
            if !placed {
                break;
            }
            coming += 1;
        }
        if !placed {
            // If a missing replica is merely waiting for an old task to end, count that replica as
            // `coming`. Otherwise, the plan would stop the next old task too early.
            coming += self
                .input
                .state
                .tasks_of(&self.service.name)
                .filter(|task| !task.wanted && !task.seen.state.ended())
                .count();
        }
        if placed {
            coming += awaited;
        }

        // After a failed update, keep both the old task and the importing one. `drop_surplus` would
        // stop the importing task, because it is not ready.
        let keeps_first_start = matches!(self.service.roll, Rollout::Stopped(_))
            && self.input.state.importing_task(&self.service.name).is_some();
        if stays > self.desired
            && !keeps_first_start
            && !self.newcomer().is_some_and(|task| self.is_coming(task))
        {
            self.drop_surplus();
        }

        // First replace the tasks that are not up, then the newest tasks. A task on the node that
        // has the service's volumes is replaced last, because it must keep running until that node
        // has the new image.
        let state = self.input.state;
        self.leaves
            .sort_by_key(|t| (t.is_up(), state.next_image(t).is_some(), u64::MAX - t.number.0));
        let leaves = self.leaves.clone();
        let spare = (up + crashing + leaves.len()).saturating_sub(self.desired).min(leaves.len());
        let taken_over = |t: &&TaskRecord| self.stays.iter().any(|s| s.node == t.node && s.is_up());

        // First stop the tasks whose replacement runs on the same node, so that the replicas stay
        // spread over the nodes.
        let (beside, elsewhere): (Vec<&TaskRecord>, Vec<&TaskRecord>) =
            leaves.into_iter().partition(taken_over);
        let ordered: Vec<&TaskRecord> = beside.into_iter().chain(elsewhere).collect();
        for task in ordered.iter().take(spare) {
            self.stop(task);
        }

        // Replace the remaining old tasks, up to `update.parallel` at a time.
        let remaining = &ordered[spare..];
        let slots = self.parallel().saturating_sub(coming);
        let mut new = 0;
        if self.start_first {
            // Never place more replicas than wanted: surplus replicas would be stopped, placed and
            // stopped again.
            let most = slots.min(remaining.len()).min(self.desired.saturating_sub(stays + missing));
            while placed && new < most {
                if self.hold_back_for_memory(room, None) {
                    return;
                }
                placed = self.fits(&mut room.clone()) && self.place(room, None);
                new += usize::from(placed);
            }
        }

        // The tasks that this plan stops free resources, too. The next plan will see how much they
        // free.
        if !self.start_first || (!placed && spare == 0 && !self.fits_soon(room, None)) {
            self.make_room(remaining, slots - new, !placed && slots == new, room);
        }
    }

    fn drop_surplus(&mut self) {
        let mut left = self.stays.clone();
        while left.len() > self.desired && self.commands.len() < COMMANDS_PER_PLAN {
            let Some(at) = self.most_dispensable(&left, None) else { return };
            self.stop(left.remove(at));
        }
    }

    /// Returns the index of the task to stop first: a task that is not up, or else the newest task
    /// in the fullest zone and node. `added` is the node of an extra task to count.
    fn most_dispensable(&self, tasks: &[&TaskRecord], added: Option<NodeId>) -> Option<usize> {
        let counts_zones = self.service.spec().spread_zones == Some(true);
        let zone = |node: NodeId| {
            if !counts_zones {
                return None;
            }
            self.input
                .state
                .nodes
                .get(&node)?
                .labels
                .get(crate::logic::plan::cluster::manager_score::ZONE)
        };
        let mut on = BTreeMap::new();
        let mut in_zone = BTreeMap::new();
        for node in tasks.iter().map(|task| task.node).chain(added) {
            *on.entry(node).or_insert(0) += 1;
            *in_zone.entry(zone(node)).or_insert(0) += 1;
        }
        let homes = self.input.state.homes(&self.service.name, self.spec());
        let rank = |t: &TaskRecord| {
            let stays_home = self.desired == 1 && homes.contains(&t.node);
            (
                t.is_up(),
                Reverse(in_zone[&zone(t.node)]),
                Reverse(on[&t.node]),
                stays_home,
                Reverse(t.number),
            )
        };
        (0..tasks.len()).min_by_key(|at| rank(tasks[*at]))
    }

    /// Plans a service that runs one replica on each eligible node.
    fn plan_every_node(&mut self, room: &mut FreeCapacity<'a>) {
        let state = self.input.state;
        let service = self.service;
        let open: Vec<&NodeRecord> = state
            .nodes
            .values()
            .filter(|n| state.takes_tasks(n) && state.is_eligible(n, self.service.spec()))
            .collect();
        let mut stays = self.stays.clone();
        let mut leaves = self.leaves.clone();

        // Stop the tasks on nodes that are not eligible. Lost nodes are an exception, because they
        // may return with their tasks.
        let keeps = |t: &&TaskRecord| {
            open.binary_search_by_key(&t.node, |n| n.id).is_ok()
                || state.nodes.get(&t.node).is_some_and(|n| n.state == NodeState::Lost)
        };
        for task in stays.iter().chain(&leaves).filter(|t| !keeps(t)) {
            self.stop(task);
        }

        stays.sort_by_key(|t| t.node);
        leaves.sort_by_key(|t| t.node);
        let on = |tasks: &[&'a TaskRecord], node: NodeId| {
            tasks[tasks.partition_point(|t| t.node < node)
                ..tasks.partition_point(|t| t.node <= node)]
                .to_vec()
        };

        // Give each node one task of the target version. `coming` counts the replacements in
        // progress.
        let mut coming = stays.iter().filter(|t| !t.is_up()).count()
            + self.ending.len()
            + self.predecessors.len();
        for node in &open {
            let new = on(&stays, node.id);
            let old = on(&leaves, node.id);
            for surplus in new.iter().skip(1) {
                self.stop(surplus);
            }
            match (new.first(), old.first()) {
                (None, None) if self.ending.iter().any(|task| task.node == node.id) => {
                    self.unplaced.push(ENDING.into())
                }
                (None, None) => {
                    coming += 1;
                    self.place(room, Some(node.id));
                }
                (Some(new), _) if new.is_up() => old.iter().for_each(|task| self.stop(task)),
                (Some(_), _) => {}
                (None, Some(_)) if coming >= self.parallel() => {}
                (None, Some(first)) => {
                    coming += 1;
                    if self.start_first && self.hold_back_for_memory(room, Some(node.id)) {
                        continue;
                    }
                    let mut then = room.clone();
                    let beside = self.start_first
                        && then
                            .place(&service.name, self.target, self.spec(), Some(node.id))
                            .is_ok();
                    if beside {
                        self.place(room, Some(node.id));
                    } else if !self.fits_soon(room, Some(node.id)) {
                        self.make_room(&[*first], 1, false, room);
                    }
                }
            }
        }
    }

    /// Decides whether the roll-out of the newest version has succeeded or failed.
    fn check_rollout(&mut self) {
        let service = self.service;

        // Autoscaling may ask for more tasks than fit. That is not a failure of the new version.
        let is_full = !self.unplaced.is_empty()
            && self.commands.is_empty()
            && self.input.state.tasks_of(&service.name).all(|task| task.wanted);
        let least = match service.spec().replica_range() {
            Some(range) if is_full => self.desired.min(range.min as usize),
            _ => self.desired,
        };
        let all_up = self.leaves.is_empty()
            && (least..=self.desired).contains(&self.stays.len())
            && self.stays.iter().all(|t| t.is_up());
        let done = all_up
            && service.migration.is_none()
            && self.stays.iter().all(|t| t.version == service.version)
            && self.assessor.does_its_work(service);

        match &service.roll {
            Rollout::Done => {}
            Rollout::InProgress | Rollout::Stopped(_) if done => self.end_rollout(Rollout::Done),
            Rollout::Stopped(_) => {}
            Rollout::InProgress => {
                if let Some(why) = service
                    .copies()
                    .broken_promise()
                    .or_else(|| migrations::failure(self.input, service))
                    .or_else(|| self.failure())
                    && !first_starts::postpones_failure(self.input, service)
                {
                    // Start no more tasks for an update that failed.
                    self.commands.retain(|c| {
                        !matches!(c, Command::TaskPlace { .. } | Command::ServiceMigrate(_))
                    });
                    self.end_rollout(Rollout::Stopped(
                        bounded(&why, EVENT_TEXT_BYTES_MAX) + &service.copies().way_back(),
                    ));
                    // If the update only changed the size of a volume, the current spec is already
                    // known to work. A rollback to an older spec would not help.
                    let is_new = service.completed_spec() != Some(service.spec());
                    // Otherwise the state itself goes back (`state/services/failed_updates.rs`).
                    let is_mid_upgrade = !self.input.state.allows(kinds::FAILED_UPDATES);
                    if is_mid_upgrade
                        && service.spec().update.rollback
                        && is_new
                        && service.rollback_target().is_some()
                    {
                        self.commands.push(Command::ServiceRollback(service.name.clone()));
                    }
                }
            }
        }
    }

    fn failure(&self) -> Option<String> {
        // Older tasks are kept while the update waits for another service. They may have failed
        // long ago, so check only the tasks of the new version.
        let new = || self.stays.iter().filter(|t| t.version == self.service.version);
        // Measure with this leader's own monotonic clock. With time stamps, a leader whose clock is
        // ahead would stop an update that has just begun.
        let began = self
            .input
            .observed
            .rolling_since(&self.service.name, self.service.version)
            .unwrap_or(self.input.now.mono);
        let took_ms = self.input.now.mono.saturating_sub(began);
        let deadline_ms = self.assessor.deadline_ms(self.service);

        let may_hurry = self.service.last_completed.is_some() && self.service.spec().goes_back();
        // A job or a server may count as running for a while in each try, without ever doing its work.
        let has_work = self.assessor.is_job(self.service) || self.service.served_ports.is_some();
        // After a failover, a program may crash for as long as its database recovers.
        let may_crash = self.service.failover_restart.as_ref().is_some_and(|it| it.has_begun);
        let is_retried = |task: &TaskRecord| may_crash && !task.seen.state.ended();
        if let Some(task) = new().filter(|task| !is_retried(task)).find(|t| {
            has_failed(t)
                || (has_work && is_out_of_tries(t))
                || (may_hurry && fails_slowly(t, took_ms.min(self.input.waited_ms(t.placed_ms))))
        }) {
            let node = self.input.state.nodes.get(&task.node).map_or("a node", |n| n.name.as_str());
            let why =
                if task.seen.error.is_empty() { "it exited" } else { task.seen.error.as_str() };
            return Some(format!(
                "task {}.{} on {node} did not stay up: {why}",
                task.service, task.number.0
            ));
        }

        // No task has failed, but the update may have missed its deadline.
        (took_ms > deadline_ms).then(|| {
            let unhealthy = || new().filter(|t| !t.is_up()).find_map(|t| t.trouble());
            let is_next_image = |t: &&&TaskRecord| {
                matches!(t.seen.note, Some(TaskNote::NextImageNotFetched { .. }))
            };
            let unfetched = self.leaves.iter().find(is_next_image).and_then(|t| t.trouble());
            let closed = self.input.state.closed_port(self.service);
            let why = unfetched
                .or(self.unplaced.first().map(String::as_str))
                .or_else(unhealthy)
                .or(closed.as_deref())
                .map(|why| format!(": {why}"))
                .unwrap_or_default();
            format!("it was not complete after {} s (`update.deadline`){why}", deadline_ms / 1000)
        })
    }

    fn end_rollout(&mut self, roll: Rollout) {
        self.commands.push(Command::RolloutEnded {
            service: self.service.name.clone(),
            version: self.service.version,
            roll,
        });
    }
}
