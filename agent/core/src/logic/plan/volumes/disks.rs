//! Manages the volumes that are on cloud block devices ("disks"), such as EBS.
//!
//! A disk's steps are `Create`, `Attach`, `Open` (mount) and `Ready`, in which a node *holds* it,
//! and then `Close` (unmount), `Detach` and `Free`. Disks that services use together form a
//! *group*, which must be on one node.

use super::trash::is_used_by_stopping_task;
use crate::logic::{
    plan::{CallKey, Decision, PlanInput, PlannedCall, services::placement::FreeCapacity},
    state::{DiskVolume, State},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    command::Command,
    machines::instance::{InstanceRecord, InstanceState, parameter},
    problem::Problem,
    services::{service::service_of_one_off, service_record::ServiceRecord},
    volumes::{
        disk::{DEVICES_MAX, DiskCall, DiskChange, DiskOrder, DiskStep},
        volume::VolumeChange,
    },
};
use std::collections::BTreeSet;

/// A step that takes longer than this is a problem. EC2 usually attaches or detaches a disk within
/// seconds.
pub const DISK_SLOW_MS: u64 = 60_000;
/// A stopped machine with disks is started again only after this long, so that the plan can begin
/// to move the disks first.
const LEAVES_WITHIN_MS: u64 = 2_000;
/// After the provider has refused a launch in a zone, machines may be launched elsewhere for this
/// long.
pub(in crate::logic::plan) const ZONE_REFUSED_FOR_MS: u64 = 600_000;

/// Plans the volumes that are on block devices of the provider, such as EBS. For each disk, either
/// proposes a change of its record or makes the call for its current step. Also lists the
/// provider's disks from time to time.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let state = input.state;
    if state.destroying {
        return;
    }

    // The list finds disks that have lost their record, so it is also needed after the last volume
    // is gone.
    let has_sites = state.instances.values().any(|instance| instance.site.is_some());
    if has_sites
        && input.observed.disks.is_list_due(input.now.mono)
        && input.observed.may_call(CallKey::Disks, input.now.mono)
    {
        decisions.push(Decision::Call(PlannedCall::Disk(CallKey::Disks, DiskCall::List)));
    }
    if !state.needs_disks() {
        return;
    }

    record_machine_zones(input, decisions);

    for disk_volume in state.disk_volumes() {
        let number = disk_volume.volume.number;
        let turn = disk_volume.disk.generation;
        if let Some(change) = change(input, disk_volume) {
            // `turn` is the record's revision, so that an outdated change has no effect.
            let change = VolumeChange::Disk { number, generation: turn, change };
            decisions.push(Decision::Propose(Command::Volume(change)));
        } else if let Some(call) = call(input, disk_volume)
            && input.observed.may_call(call.key(), input.now.mono)
        {
            decisions.push(Decision::Call(call));
        }
    }
}

/// Proposes to record the zone of each machine that has none recorded yet, from the
/// provider's list of machines. A disk can be attached only within its zone.
fn record_machine_zones(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for machine in input.state.machines().filter(|machine| machine.site.is_none()) {
        // A machine is identified by the operation that launched it.
        let operation = machine.operation;
        if let Some(listed) = input.observed.found(operation)
            && let Some(zone) = listed.zone.clone()
        {
            decisions.push(Decision::Propose(Command::Volume(VolumeChange::Located {
                operation,
                zone,
            })));
        }
    }
}

/// Returns the change to the disk's record that is due now: to leave its node, to go to a node, or
/// to cancel a requested move that is impossible. Returns `None` if the disk should go on with its
/// current step.
fn change(input: &PlanInput, disk_volume: DiskVolume) -> Option<DiskChange> {
    let state = input.state;
    let node = disk_volume.volume.node;
    let step = disk_volume.disk.step;
    let is_node_removed_or_leaving =
        state.nodes.get(&node).is_none_or(|node| state.is_leaving(node));

    // A volume has its name (`is_named`) only while services can use it: not after it was deleted,
    // and not while its data is still being imported. Release the disk of a deleted volume, and
    // leave an import alone.
    if !disk_volume.is_named {
        let is_deleted = !is_being_imported(state, disk_volume.volume.number);
        return if step.is_held() && is_deleted { Some(DiskChange::Leave) } else { None };
    }

    // A silent node may still be writing to the disk. So a move is safe only if the disk is still
    // being created, the node can confirm that it has closed the disk, or the machine is off.
    let can_leave =
        step == DiskStep::Create || input.is_node_alive(node) || is_machine_off(state, node);
    let group = VolumeGroup::of(input, disk_volume.name);
    // Cancel a move that a user has requested, if the target is unsuitable or the disk cannot
    // leave.
    if let Some(target) = disk_volume.disk.moves_to {
        let services_must_fit = true;
        if let Err(reason) = group.check(target, services_must_fit) {
            return Some(DiskChange::NotMoved(reason));
        }
        let is_stuck = step.is_held() && node != target && !can_leave;
        if is_stuck {
            let reason = format!(
                "its disk is on {}, and may still be in use",
                state.describe_unavailable_node(node)
            );
            return Some(DiskChange::NotMoved(reason));
        }
    }

    // A node that is removed from the cluster, or is about to be, must give up the disk even if it
    // is silent. Any other node gives it up only if the move is safe and the group belongs
    // elsewhere.
    match step {
        DiskStep::Free => group.best_node().ok().map(DiskChange::Assign),
        DiskStep::Close | DiskStep::Detach => None,
        _ if is_node_removed_or_leaving => Some(DiskChange::Leave),
        _ if can_leave && group.best_node().is_ok_and(|best| best != node) => {
            Some(DiskChange::Leave)
        }
        _ => None,
    }
}

/// Returns whether data is still being imported into the volume `number`. Such a volume has no name
/// yet, so the state keeps it in the same list as the deleted volumes in the trash.
fn is_being_imported(state: &State, number: u64) -> bool {
    state.trashed_volumes().any(|unnamed| {
        unnamed.record.number == number && unnamed.import.is_some() && !unnamed.is_expired
    })
}

/// Whether the provider has reported that the node's machine does not run, or the node has been
/// removed from the cluster. The provider checks the machine again before it detaches a disk.
fn is_machine_off(state: &State, node: NodeId) -> bool {
    let has_stopped =
        |machine: &InstanceRecord| machine.state == InstanceState::Stopped || machine.ended();
    !state.nodes.contains_key(&node) || state.instance_of(node).is_some_and(has_stopped)
}

/// Returns the call to the provider or to the disk's node that performs the disk's current step.
/// Returns `None` if there is nothing to do, or if the step must wait.
fn call(input: &PlanInput, disk_volume: DiskVolume) -> Option<PlannedCall> {
    let DiskVolume { name, volume, disk, .. } = disk_volume;
    let node = volume.node;
    let number = volume.number;
    let key = CallKey::Disk(number, disk.generation);

    // The node opens (mounts) or closes (unmounts) a disk. All other steps go to the provider.
    let order = |opens: bool| {
        let name = name.to_owned();
        let may_format = opens && !disk.is_formatted;
        Some(PlannedCall::OrderDisk(
            node,
            DiskOrder {
                name,
                number,
                id: disk.id.clone()?,
                generation: disk.generation,
                opens,
                may_format,
            },
        ))
    };
    let detach = |is_closed: bool| {
        Some(PlannedCall::Disk(
            key,
            DiskCall::Detach { id: disk.id.clone()?, at: disk.attachment.clone(), is_closed },
        ))
    };

    match disk.step {
        DiskStep::Create => Some(PlannedCall::Disk(
            key,
            DiskCall::Create {
                number,
                name: name.to_owned(),
                gib: disk.gib,
                zone: disk.zone.clone(),
            },
        )),
        DiskStep::Attach => Some(PlannedCall::Disk(
            key,
            DiskCall::Attach { id: disk.id.clone()?, at: disk.attachment.clone() },
        )),
        DiskStep::Open if input.is_node_alive(node) => order(true),
        DiskStep::Close if input.is_node_alive(node) => {
            if is_used_by_stopping_task(input, name, node) { None } else { order(false) }
        }
        // The provider detaches the disk only if the machine does not run.
        DiskStep::Close => detach(false),
        DiskStep::Detach => detach(true),
        DiskStep::Free => {
            // Delete a detached disk once its volume has expired from the trash.
            let is_over = input
                .state
                .trashed_volumes()
                .any(|old| old.record.number == number && old.is_expired);

            // If the disk has no id yet, wait a while, because an unanswered call may still create
            // it.
            let is_settled = disk.id.is_some() || input.waited_ms(disk.since_ms) >= DISK_SLOW_MS;
            (is_over && is_settled).then_some(PlannedCall::Disk(key, DiskCall::Delete { number }))
        }
        DiskStep::Open | DiskStep::Ready => None,
    }
}

/// Volumes that must be on one node, because services use them together.
struct VolumeGroup<'a> {
    state: &'a State,
    memory: &'a crate::logic::plan::MemoryObservations,
    names: BTreeSet<&'a str>,
    disks: Vec<DiskVolume<'a>>,
}

impl<'a> VolumeGroup<'a> {
    fn of(input: &PlanInput<'a>, name: &'a str) -> VolumeGroup<'a> {
        let state = input.state;
        let names = input.state.used_together(name);
        let disks =
            names.iter().filter_map(|name| state.disk_volume(state.volume(name)?.number)).collect();
        VolumeGroup { state, memory: &input.observed.memory, names, disks }
    }

    /// Returns the node on which this group's disks should be. The choices are, in order:
    /// - The node that the user requested, or else the current one, if the services fit there.
    /// - Another node in the disks' zone on which the services fit.
    /// - If they fit nowhere: the current node, or for detached disks any node that can attach
    ///   them.
    ///
    /// # Errors
    /// No node can take the disks. The message is meant for the user.
    fn best_node(&self) -> Result<NodeId, String> {
        let state = self.state;
        let requested = self.disks.iter().filter_map(|member| member.disk.moves_to);
        let current_nodes = self
            .disks
            .iter()
            .filter(|member| member.disk.step.is_held())
            .map(|member| member.volume.node);
        let mut preferred = requested.chain(current_nodes.clone());
        let services_must_fit = true;
        if let Some(node) = preferred.find(|node| self.check(*node, services_must_fit).is_ok()) {
            return Ok(node);
        }

        // Try the nodes in the disks' zone. Prefer those with enough free memory for the services
        // that use this group's volumes, and then those with few tasks.
        let zone = self.disks.first().map_or("", |member| member.disk.zone.as_str());
        let is_in_zone = |node: &NodeId| {
            state.takes_tasks(&state.nodes[node]) && state.disk_zone(*node) == Some(zone)
        };
        let mut nodes_in_zone: Vec<NodeId> = state.server_ids().filter(is_in_zone).collect();
        nodes_in_zone.sort_by_cached_key(|node| {
            let is_moved = |name: &str| self.names.contains(name);
            let is_short = self.memory.lacks_memory_for_users(state, &state.nodes[node], is_moved);
            (is_short, state.tasks.on(*node).count())
        });
        let mut reason = format!("no node in zone {zone} is available to run tasks");
        for &node in &nodes_in_zone {
            match self.check(node, services_must_fit) {
                Ok(()) => return Ok(node),
                Err(obstacle) => reason = obstacle,
            }
        }

        // The services fit nowhere, so from here on check only whether a node can take the disks.
        // Attached disks stay: moving them would stop the services and gain nothing.
        let services_must_fit = false;
        let is_attached = current_nodes.clone().next().is_some();
        if is_attached {
            return current_nodes
                .clone()
                .find(|node| self.check(*node, services_must_fit).is_ok())
                .ok_or(reason);
        }
        for &node in &nodes_in_zone {
            match self.check(node, services_must_fit) {
                Ok(()) => return Ok(node),
                Err(obstacle) => reason = obstacle,
            }
        }
        Err(reason)
    }

    /// Two of the disks that are in different zones. No node can then have them all.
    fn in_two_zones(&self) -> Option<[DiskVolume<'a>; 2]> {
        let first = *self.disks.first()?;
        Some([first, *self.disks.iter().find(|other| other.disk.zone != first.disk.zone)?])
    }

    /// Checks that all disks of this group can be attached to `node`. With `services_must_fit`,
    /// also checks that the services which use them can run there.
    ///
    /// # Errors
    /// Why the node is unsuitable, as a message for the user.
    fn check(&self, node: NodeId, services_must_fit: bool) -> Result<(), String> {
        let state = self.state;
        // A group can also contain ordinary volumes, which are stored on a node's own file system
        // instead of a cloud disk. They cannot follow the disks, so they must be on `node` already.
        let is_local_elsewhere = |name: &&&str| {
            state
                .volume(name)
                .is_some_and(|volume| volume.node != node && state.disk(volume.number).is_none())
        };
        if let Some(name) = self.names.iter().find(is_local_elsewhere) {
            return Err(format!("its services also use {name}, which has no disk"));
        }
        self.disks.iter().try_for_each(|member| state.check_disk_can_move_to(member.disk, node))?;
        // A machine can attach only a limited number of disks. Count those that `node` does not
        // have yet.
        let arriving_disks = self
            .disks
            .iter()
            .filter(|member| member.volume.node != node || !member.disk.step.is_held())
            .count();
        if arriving_disks > 0 {
            state.check_takes_disks(node, arriving_disks)?;
        }

        if services_must_fit { self.check_services_fit(node) } else { Ok(()) }
    }

    /// Checks that `node` has the capacity to run all services that use this group's volumes. The
    /// error names a service that does not fit, and says why.
    fn check_services_fit(&self, node: NodeId) -> Result<(), String> {
        let state = self.state;

        // The free capacity is computed only when the first service needs it. Each service then
        // reserves its share, so that all of them must fit together.
        let mut capacity = None;
        for service in state.services.values() {
            if !self.would_start_on(node, service) {
                continue;
            }
            let capacity = capacity
                .get_or_insert_with(|| FreeCapacity::new(state).after_stopping_tasks_exit());
            if let Err(reason) =
                capacity.reserve(&service.name, service.version, service.spec(), node)
            {
                let node_name = &state.nodes[&node].name;
                return Err(format!(
                    "service {} cannot run on {node_name}: {reason}",
                    service.name
                ));
            }
        }
        Ok(())
    }

    /// Returns whether `service` would need a new, long-running task on `node` if this group's
    /// volumes were there.
    fn would_start_on(&self, node: NodeId, service: &ServiceRecord) -> bool {
        let state = self.state;
        let mounts_group = service.spec().stateful_mounts().any(|name| self.names.contains(name));
        if !mounts_group {
            return false;
        }

        // A short run is no reason to move a disk, so `disco run` and schedules do not count.
        let is_long_running = service_of_one_off(&service.name).is_none()
            && service.spec().schedule.is_none()
            && state.desired_replicas(service) > 0;
        if !is_long_running {
            return false;
        }
        let already_runs_there =
            state.tasks_of(&service.name).any(|task| task.should_run && task.node == node);
        !already_runs_there
    }
}

/// Whether the disk has been in the step `Close` for less than `DISK_SLOW_MS`.
fn is_closing(input: &PlanInput, disk_volume: &DiskVolume) -> bool {
    disk_volume.disk.step == DiskStep::Close
        && input.waited_ms(disk_volume.disk.since_ms) < DISK_SLOW_MS
}

/// Returns whether a stopped machine must not be started yet, because its disks are being detached
/// or may be about to move. Once the machine runs, the provider no longer detaches them.
pub(in crate::logic::plan) fn delays_start(input: &PlanInput, machine: &InstanceRecord) -> bool {
    let may_leave = |disk_volume: &DiskVolume| {
        disk_volume.disk.step.is_held() && input.waited_ms(machine.since_ms) < LEAVES_WITHIN_MS
    };
    input.state.disk_volumes().any(|disk_volume| {
        Some(disk_volume.volume.node) == machine.node
            && (is_closing(input, &disk_volume) || may_leave(&disk_volume))
    })
}

/// Whether a leaving node must stay until its tasks have ended and it has closed its disks.
pub(in crate::logic::plan) fn delays_removal(input: &PlanInput, node: NodeId) -> bool {
    let will_leave = |disk_volume: &DiskVolume| {
        disk_volume.is_named && disk_volume.disk.step.is_held() && !input.state.destroying
    };
    input.state.disk_volumes().any(|disk_volume| {
        disk_volume.volume.node == node
            && (is_closing(input, &disk_volume) || will_leave(&disk_volume))
    })
}

/// The zones of the disks whose volumes have a name (`DiskVolume::is_named`).
fn zones_with_disks(state: &State) -> BTreeSet<&str> {
    state
        .disk_volumes()
        .filter(|disk_volume| disk_volume.is_named)
        .map(|disk_volume| disk_volume.disk.zone.as_str())
        .collect()
}

/// Returns the machines in `zone` that can take tasks and one more disk, or that will once they
/// have started.
fn machines_in<'a>(state: &'a State, zone: &'a str) -> impl Iterator<Item = &'a InstanceRecord> {
    state.machines().filter(move |machine| {
        // `site` has the machine's zone, once that is known. Until then, use the zone that was
        // requested when the machine was launched.
        let is_in_zone = machine
            .site
            .as_ref()
            .map(|site| &site.zone)
            .or(machine.parameters.get(parameter::ZONE))
            .is_some_and(|machine_zone| machine_zone == zone);
        // Each attachment of a disk uses up one of the machine's device names for good, because
        // reusing a name can get stuck in EC2.
        let has_free_device_name =
            machine.site.as_ref().is_none_or(|site| site.devices_used < DEVICES_MAX);
        is_in_zone
            && has_free_device_name
            && machine
                .node
                .and_then(|node| state.nodes.get(&node))
                .is_none_or(|node| node.state != NodeState::Lost && !node.drained)
    })
}

/// The number of zones that have no machine, although a detached disk there waits for one.
pub(in crate::logic::plan) fn zones_without_machine(state: &State) -> usize {
    let waits = |zone: &&str| {
        state.disk_volumes().any(|disk_volume| {
            disk_volume.is_named
                && disk_volume.disk.step == DiskStep::Free
                && disk_volume.disk.zone == *zone
        })
    };
    zones_with_disks(state)
        .into_iter()
        .filter(waits)
        .filter(|zone| machines_in(state, zone).next().is_none())
        .count()
}

/// Returns the zone in which the next machine should be launched for the sake of disks, or `None`
/// if any zone will do. A zone with a disk should have two machines, so that the disk has somewhere
/// to move. The zone with the fewest machines comes first.
///
/// `is_last` says that this is the only machine that the cluster still lacks.
pub(in crate::logic::plan) fn zone_to_launch_in<'a>(
    input: &PlanInput<'a>,
    is_last: bool,
) -> Option<&'a str> {
    let state = input.state;
    let was_refused = |zone: &str| {
        let is_recent = |launch: &&InstanceRecord| {
            launch.state == InstanceState::Failed
                && !input.observed.failed_in_all_zones(launch.operation)
                && launch.since_ms + ZONE_REFUSED_FOR_MS > input.cluster_time_ms()
        };
        state.instances.values().filter(is_recent).any(|launch| {
            launch.parameters.get(parameter::ZONE).is_some_and(|launch_zone| launch_zone == zone)
        })
    };

    // Do not count the machine that is being replaced.
    let stays = |machine: &&InstanceRecord| {
        state.replaced_node.is_none() || machine.node != state.replaced_node
    };
    let counted = zones_with_disks(state)
        .into_iter()
        .map(|zone| (machines_in(state, zone).filter(stays).count(), zone));

    let needs_launch = |&(machines, zone): &(usize, &str)| {
        // Skip a zone that has recently refused a launch, so that the cluster can still grow.
        // But reserve the last launch for a zone that has no machine at all.
        let is_last_chance = machines == 0 && is_last;
        machines < 2 && (is_last_chance || !was_refused(zone))
    };
    let (_machines, zone) = counted.filter(needs_launch).min()?;
    Some(zone)
}

/// Returns whether `machine` must not be terminated, because its zone has a disk and no other
/// machine that could take it. The machines in `ending` are about to be terminated, and do not
/// count.
pub(in crate::logic::plan) fn is_last_in_zone(
    state: &State,
    machine: &InstanceRecord,
    ending: &[&InstanceRecord],
) -> bool {
    let is_other = |other: &InstanceRecord| {
        other.operation != machine.operation
            && ending.iter().all(|ending_machine| ending_machine.operation != other.operation)
    };
    let is_lost = machine.node.is_some_and(|node| state.is_lost(node));
    let has_disk = || {
        state.disk_volumes().any(|disk_volume| {
            disk_volume.disk.step.is_held() && Some(disk_volume.volume.node) == machine.node
        })
    };

    let Some(location) = &machine.site else { return false };
    // A machine that has no disk and has used up its device names is of no use to a disk.
    let can_hold_disk = location.devices_used < DEVICES_MAX || has_disk();
    if is_lost || !can_hold_disk {
        return false;
    }
    let zone_has_disks = zones_with_disks(state).contains(location.zone.as_str());
    zone_has_disks && !machines_in(state, &location.zone).any(is_other)
}

pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    problems
        .extend(input.state.disk_volumes().filter_map(|disk_volume| problem(input, disk_volume)));
    for id in input.observed.disks.strays() {
        problems.push(Problem::DiskStray { disk: id.to_owned() });
    }
}

/// Returns the problem of a disk, if it has one: it is stuck on a lost node whose machine may still
/// run, no node can take it, or its current step has lasted `DISK_SLOW_MS` or longer.
fn problem(input: &PlanInput, disk_volume: DiskVolume) -> Option<Problem> {
    // Choose a label for the volume. If it is deleted or still being imported (not `is_named`),
    // another volume may be using its name, so add its number.
    let volume = if disk_volume.is_named {
        disk_volume.name.to_owned()
    } else {
        format!("{}.{}", disk_volume.name, disk_volume.volume.number)
    };
    let state = input.state;
    let node = disk_volume.volume.node;
    let disk = disk_volume.disk;
    let node_name =
        state.nodes.get(&node).map_or(disk.attachment.machine.as_str(), |node| node.name.as_str());

    // A lost node whose machine is on may still write to a mounted disk.
    let is_unmounted = matches!(disk.step, DiskStep::Create | DiskStep::Detach | DiskStep::Free);
    if state.is_lost(node) && !is_machine_off(state, node) && !is_unmounted {
        return Some(Problem::DiskOnLostNode { volume, node: node_name.into() });
    }

    // A disk needs a new node if it is detached, or if its node takes no tasks. Deleted and
    // unfinished volumes are exempt, because no service uses them.
    let needs_node = disk.step == DiskStep::Free
        || (disk.step.is_held()
            && !state.nodes.get(&node).is_some_and(|node| state.takes_tasks(node)));
    if disk_volume.is_named && needs_node {
        let group = VolumeGroup::of(input, disk_volume.name);
        // If some node can take the disk, there is no problem, so return `None`.
        let reason = group.best_node().err()?;
        // A disk can be attached only within its zone, so no node can take a group that spans two.
        if let Some(pair) = group.in_two_zones() {
            let (volumes, zones) = pair
                .iter()
                .map(|disk_volume| (disk_volume.name.to_owned(), disk_volume.disk.zone.clone()))
                .unzip();
            return Some(Problem::DisksInTwoZones { volume, volumes, zones });
        }
        return Some(Problem::DiskHasNoNode { volume, why: reason, nodes: state.desired_nodes });
    }

    slow_step_problem(input, disk_volume, volume, node_name)
}

/// Returns a problem if the disk's current step, such as attaching it, has lasted
/// `DISK_SLOW_MS` or longer. `volume` and `node_name` are the texts that the message shows for the
/// volume and its node.
fn slow_step_problem(
    input: &PlanInput,
    disk_volume: DiskVolume,
    volume: String,
    node_name: &str,
) -> Option<Problem> {
    let state = input.state;
    let node = disk_volume.volume.node;
    let disk = disk_volume.disk;
    let reason = input
        .observed
        .disks
        .obstacle(disk_volume.volume.number, disk.generation)
        .map(str::to_owned);
    // Measure with the cluster's replicated clock. A timer kept by the leader would begin again
    // when the leader changes, which would hide the problem.
    let took_ms = input.cluster_time_ms().saturating_sub(disk.since_ms);
    match disk.step {
        _ if took_ms < DISK_SLOW_MS => None,
        DiskStep::Ready => None,
        // A disk may stay detached for any length of time. In this step, the leader calls the
        // provider only to delete the disk, so any error is from a failed deletion.
        DiskStep::Free => reason.map(|reason| Problem::DiskNotDeleted { volume, why: reason }),
        DiskStep::Create => Some(Problem::DiskNotCreated { volume, took_ms, why: reason }),
        DiskStep::Attach | DiskStep::Open => Some(Problem::DiskNotAttached {
            volume,
            name: disk_volume.name.into(),
            node: node_name.into(),
            took_ms,
            why: reason,
        }),
        DiskStep::Close | DiskStep::Detach => Some(Problem::DiskNotDetached {
            volume,
            node: node_name.into(),
            took_ms,
            why: reason,
            is_off: is_machine_off(state, node),
        }),
    }
}
