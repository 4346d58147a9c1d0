//! Gives devices their turns (`model::services::task::turn`).
//!
//! A turn covers all services of a project in which a device differs from what is meant for it. So
//! this is planned for all services together, and each service's own plan leaves such tasks alone.

mod outcomes;
mod parts;

pub(in crate::logic::plan::services) use parts::holder_of;

use self::parts::{Turn, next_turn};
use super::{ServicePlan, late_command, stop_first::backups_in_turn};
use crate::logic::{
    levels,
    plan::{PlanInput, services::placement::FreeCapacity},
    state::{Assessor, Difference, Fleet, Tally},
};
use disco_model::{
    base::{codec, ids::NodeId},
    cluster::node::NodeRecord,
    command::Command,
    services::{
        service_record::{LateStep, Rollout, ServiceRecord},
        task::{TaskRecord, turn::TurnChange},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// A plan tries to begin at most this many turns, because the time for each grows with the size of
/// the cluster.
const ATTEMPTS_PER_PLAN: usize = 32;

/// The fleet of each service that has one.
pub(in crate::logic::plan::services) type Fleets<'a> = BTreeMap<&'a str, Fleet<'a>>;

pub(in crate::logic::plan::services) fn fleets<'a>(
    assessor: &Assessor<'a>,
    input: &PlanInput<'a>,
) -> Fleets<'a> {
    let services = input.state.services.values();
    services.filter_map(|service| Some((service.name.as_str(), assessor.fleet(service)?))).collect()
}

/// What the plans of the services must know about the turns.
#[derive(Default)]
pub(super) struct PlannedTurns<'a> {
    pub commands: Vec<Command>,
    /// The services that `commands` concern. Their own plans wait until the state shows the result.
    pub changed: BTreeSet<&'a str>,
    /// For each service, why devices cannot begin their turns.
    pub obstacles: BTreeMap<&'a str, BTreeMap<NodeId, String>>,
}

struct Planner<'a, 'p> {
    input: &'p PlanInput<'a>,
    assessor: &'p Assessor<'a>,
    fleets: &'p Fleets<'a>,
    /// How many turns this plan has given, by service and by whether they are for its newest version.
    given: BTreeMap<(&'a str, bool), usize>,
    planned: PlannedTurns<'a>,
}

/// Records the outcomes that devices have reported, and begins the turns that are due.
pub(super) fn plan<'a>(
    input: &PlanInput<'a>,
    assessor: &Assessor<'a>,
    fleets: &Fleets<'a>,
    capacity: &FreeCapacity<'a>,
) -> PlannedTurns<'a> {
    let state = input.state;
    let mut planner = Planner {
        input,
        assessor,
        fleets,
        given: BTreeMap::new(),
        planned: PlannedTurns::default(),
    };
    if !state.allows(levels::TURNS) {
        return planner.planned;
    }
    for device in state.devices() {
        if planner.planned.commands.len() < 4 * ATTEMPTS_PER_PLAN {
            outcomes::record(input, fleets, device, &mut planner.planned);
        }
    }
    // An outcome may halt the update, or let more devices go at a time.
    if planner.planned.commands.is_empty() {
        let able = state.devices().filter(|it| state.takes_tasks(it) && state.can_take_turn(it));
        let turns = able.flat_map(|device| next_turn(input, fleets, device));
        planner.begin_turns(turns.collect(), capacity);
    }
    planner.planned
}

impl<'a> Planner<'a, '_> {
    fn begin_turns(&mut self, mut turns: Vec<Turn<'a>>, capacity: &FreeCapacity<'a>) {
        // A device whose task is down cannot prove a version, so it does not go before a healthy one.
        // Nor does one whose task is starting, which may turn out to be down.
        let healthy =
            turns.iter().filter(|turn| turn.is_healthy() && !turn.is_stalled(self.input.state));
        let with_healthy =
            BTreeSet::from_iter(healthy.flat_map(|it| &it.differences).map(|it| &it.service.name));
        turns.retain(|turn| {
            let awaits_healthy =
                |it: &Difference| self.is_first(it) && with_healthy.contains(&it.service.name);
            // A device that already has the slot would keep the healthy one from going.
            let must_wait = !turn.is_restart
                && !turn.is_healthy()
                && !self.has_slots(turn)
                && turn.differences.iter().any(awaits_healthy);
            !must_wait && turn.has_images(self.input.state)
        });
        // Each version has another order, so that one broken device cannot fail them all.
        turns.sort_by_cached_key(|turn| {
            (
                !self.has_slots(turn),
                !turn.is_healthy(),
                shuffled(turn.device.id, turn.differences[0].version),
            )
        });

        let mut attempts = 0;
        for turn in &turns {
            if attempts == ATTEMPTS_PER_PLAN {
                break;
            }
            if turn.is_restart
                || turn
                    .differences
                    .iter()
                    .all(|it| self.has_slot(it, turn.device) || self.free_slots(it) > 0)
            {
                attempts += 1;
                self.try_begin(turn, capacity);
            }
        }
    }

    fn tally(&self, difference: &Difference) -> Option<Tally> {
        let fleet = self.fleets.get(difference.service.name.as_str())?;
        Some(fleet.tally(difference.service, difference.version))
    }

    /// Whether the version has yet to work on a device of its fleet.
    fn is_first(&self, difference: &Difference) -> bool {
        self.tally(difference).is_some_and(|tally| tally.proven == 0)
    }

    /// Whether `device` counts among those whose turn it is, while its volumes are backed up.
    fn has_slot(&self, difference: &Difference, device: &NodeRecord) -> bool {
        difference
            .service
            .late_node(device.id)
            .is_some_and(|it| it.turn_ms >= Some(device.since_ms))
    }

    fn has_slots(&self, turn: &Turn) -> bool {
        turn.differences.iter().any(|it| self.has_slot(it, turn.device))
    }

    /// Returns how many more devices may begin to update the service.
    fn free_slots(&self, difference: &Difference<'a>) -> usize {
        let service = difference.service;
        let parallel = service.spec().update.parallel.max(1) as usize;
        let free = match self.tally(difference) {
            Some(tally) => tally.free_turns(parallel, true),
            None => {
                let state = self.input.state;
                let is_open =
                    |task: &&TaskRecord| task.open_part().is_some() && state.is_present(task.node);
                parallel.saturating_sub(state.tasks_of(&service.name).filter(is_open).count())
            }
        };
        free.saturating_sub(self.given.get(&slot_key(difference)).copied().unwrap_or(0))
    }

    /// Begins `turn`, unless its tasks do not fit, or its volumes must be backed up first.
    fn try_begin(&mut self, turn: &Turn<'a>, capacity: &FreeCapacity<'a>) {
        let node = turn.device.id;
        let is_first = !turn.is_restart && turn.differences.iter().any(|it| self.is_first(it));
        let tasks = match turn.new_tasks(self.input.state, self.assessor, capacity, is_first) {
            Ok(tasks) => tasks,
            Err(reason) => {
                for Difference { service, .. } in &turn.differences {
                    let obstacles = self.planned.obstacles.entry(&service.name).or_default();
                    obstacles.insert(node, reason.clone());
                }
                return;
            }
        };
        if !turn.is_restart {
            for difference in turn
                .differences
                .iter()
                .filter(|it| !self.has_slot(it, turn.device))
                .collect::<Vec<_>>()
            {
                *self.given.entry(slot_key(difference)).or_default() += 1;
            }
        }

        let mut commands = Vec::new();
        let mut waits = false;
        for Difference { service, version, former } in &turn.differences {
            let wait = backups_in_turn(
                self.input,
                self.assessor,
                service,
                *version,
                node,
                *former,
                &mut commands,
            );
            waits |= wait.is_some();
        }
        if waits {
            let lacking = turn
                .differences
                .iter()
                .filter(|it| self.tally(it).is_some() && !self.has_slot(it, turn.device));
            commands.extend(lacking.map(|it| late_command(it.service, LateStep::Turn(vec![node]))));
        } else {
            commands.push(Command::DeviceTurn { node, change: TurnChange::Begin(tasks) });
        }
        if !commands.is_empty() {
            self.planned.changed.extend(turn.differences.iter().map(|it| it.service.name.as_str()));
            self.planned.commands.extend(commands);
        }
    }
}

fn slot_key<'a>(difference: &Difference<'a>) -> (&'a str, bool) {
    (&difference.service.name, difference.version == difference.service.version)
}

/// Returns the place of `node` in the order of the update to `version`.
pub(super) fn shuffled(node: NodeId, version: u64) -> u64 {
    let hash = codec::fingerprint(&(node.0 ^ version.rotate_left(32)).to_le_bytes());
    (hash ^ (hash >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
}

impl<'a> ServicePlan<'a> {
    /// For a service with a number of replicas: returns true if `task` takes no part in the ordinary
    /// plan, because its device replaces it in a turn.
    pub(super) fn try_leave_to_turn(&mut self, task: &'a TaskRecord) -> bool {
        let (state, service) = (self.input.state, self.service);
        let Some(node) = state.nodes.get(&task.node).filter(|it| state.needs_turns(it.id)) else {
            return false;
        };
        // The former task stands for the replica.
        let former = task.open_part().and_then(|part| state.tasks.get(&part.replaces?));
        if former.is_some_and(|former| former.should_run) {
            return true;
        }
        let is_due =
            || state.is_outdated(service, task) && state.is_updated_in_turns(service, node);
        let is_left = state.takes_tasks(node) && (state.is_in_open_turn(task) || is_due());
        if is_left {
            self.tasks_in_turns.push(task);
            self.desired = self.desired.saturating_sub(1);
        }
        is_left
    }

    /// Stops the update of a service with a number of replicas if one of its devices has returned to
    /// the former task. Returns whether the update is up to the devices, which judge it themselves.
    pub(super) fn follow_turns(&mut self) -> bool {
        let service: &ServiceRecord = self.service;
        let mut failures =
            self.tasks_in_turns.iter().filter_map(|it| service.late_node(it.node)?.failure.clone());
        if let Some(reason) = failures.next() {
            self.end_rollout(Rollout::Stopped(reason));
        }
        !self.tasks_in_turns.is_empty()
    }
}
