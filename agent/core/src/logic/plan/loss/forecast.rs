//! Forecasts the outages that losing a node or a zone would cause, by simulating the loss on a copy
//! of the cluster's state.
//!
//! That is expensive, so the forecast is not part of the status, which waiting clients read after
//! each change.

use super::{Specs, dependencies, irreplaceable_constraints, rehearsal::LossSimulation};
use crate::logic::{
    plan::{
        PlanInput,
        cluster::manager_score::ZONE,
        services::placement::FreeCapacity,
        volumes::{on_loss, successors::takeover_candidates},
    },
    state::{LossRecovery, State},
};
use disco_model::{
    base::{
        ids::{MemberId, NodeId},
        limits::{FORECAST_NODES_MAX, FORECAST_TASKS_MAX},
        shell,
    },
    cluster::{
        condition::NodeCondition,
        loss::{LossForecast, ServiceOutage, VolumeLoss, VolumeOutcome, ZoneLoss},
        node::NodeRecord,
    },
    services::{service::service_of_one_off, service_record::ServiceRecord, task::TaskRecord},
    volumes::{
        lease::Lease,
        ties::{ConstraintKind, PlacementConstraint},
        volume::VolumeRecord,
    },
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

const NO_MAJORITY: &str = "no majority of the managers is left";

/// Forecasts the outages that the loss of `node` would cause. If `node` is `None`, returns one
/// forecast for each live node, sorted by name, as far as the limits allow.
pub fn forecasts(input: &PlanInput, node: Option<NodeId>) -> Vec<LossForecast> {
    let state = input.state;
    if let Some(node) = node {
        return Vec::from_iter(state.nodes.get(&node).map(|_| forecast(input, &[node])));
    }

    // Simulations are expensive. If not all nodes can be covered, prefer those with the most
    // volumes, and then members of the Raft group.
    let mut nodes: Vec<_> = state.servers().filter(|node| input.is_alive(node)).collect();
    nodes.sort_by_cached_key(|node| {
        (Reverse(state.volumes_on(node.id).count()), node.member.is_none())
    });
    nodes.truncate(FORECAST_NODES_MAX.min(FORECAST_TASKS_MAX / state.tasks.len().max(1)));
    nodes.sort_by_key(|node| &node.name);

    // The forecast for the loss of a whole zone is attached to the zone's first node.
    let mut zones = BTreeSet::new();
    let with_zone = |node: &NodeRecord| {
        let new_zone = node.labels.get(ZONE).filter(|zone| zones.insert(zone.to_string()));
        let zone = new_zone.and_then(|zone| zone_forecast(input, zone));
        LossForecast { zone, ..forecast(input, &[node.id]) }
    };
    nodes.into_iter().map(with_zone).collect()
}

/// Forecasts the loss of all live nodes in a zone. Returns `None` for a zone with only one, because
/// that node's own forecast says the same.
fn zone_forecast(input: &PlanInput, zone: &str) -> Option<Box<ZoneLoss>> {
    let is_in_zone =
        |node: &&NodeRecord| node.labels.get(ZONE).is_some_and(|node_zone| node_zone == zone);
    let alive = input.state.servers().filter(|node| input.is_alive(node));
    let lost: Vec<NodeId> = alive.filter(is_in_zone).map(|node| node.id).collect();
    (lost.len() > 1)
        .then(|| Box::new(ZoneLoss { name: zone.into(), forecast: forecast(input, &lost) }))
}

/// Forecasts the simultaneous loss of the nodes in `lost`, which must not be empty, by running the
/// real planner on a copy of the state. Returns which services stop and for how long, what happens
/// to the nodes' volumes, and whether a majority of the managers remains.
fn forecast(input: &PlanInput, lost: &[NodeId]) -> LossForecast {
    let state = input.state;
    let keeps_majority = keeps_majority(input, lost);
    let services_in_use: Vec<&ServiceRecord> = state
        .services
        .values()
        .filter(|service| counts_in_forecast(input, service, lost))
        .collect();

    let mut simulation = LossSimulation::new(input, lost);
    // `outages` says for each interrupted service when it recovers, if ever.
    let mut outages = simulate_outages(&mut simulation, &services_in_use, keeps_majority);
    let after = simulation.input();
    // Find the reasons for lasting harm. This also corrects `outages` where a service has restarted
    // in the simulation but has lost its files.
    let reasons =
        explain_outages(state, &after, lost, &services_in_use, keeps_majority, &mut outages);

    let specs: Specs =
        state.services.values().map(|record| (record.name.as_str(), record.spec())).collect();
    let services = services_in_use
        .iter()
        .filter_map(|service| outage(after.state, service, &specs, &outages, &reasons));

    // The public host names that would keep pointing at the lost nodes, because the cluster could
    // neither change their DNS records nor move its public IP address.
    let stuck_host_names = names_stuck_on_lost_nodes(input, keeps_majority);
    LossForecast {
        // If a whole zone is lost, its first node stands for the zone.
        node: lost[0],
        keeps_majority,
        services: services.collect(),
        volumes: lost
            .iter()
            .flat_map(|node| volumes(input, &after, *node, keeps_majority))
            .collect(),
        fixed_names: stuck_host_names,
        // The caller may attach a second forecast here, for the loss of the node's whole zone.
        zone: None,
    }
}

/// Returns the public host names that would keep pointing at the lost nodes. That is all of them,
/// unless a leader remains and can change their DNS records or move the public IP address.
fn names_stuck_on_lost_nodes(input: &PlanInput, has_leader: bool) -> Vec<String> {
    let has_movable_address = input.observed.attachment.address().is_some();
    if has_leader && (input.state.sets_dns() || has_movable_address) {
        return Vec::new();
    }
    input.state.public_hosts().into_iter().map(String::from).collect()
}

/// When a service that has stopped works again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recovery {
    /// This many milliseconds after the loss.
    AfterMs(u64),
    Never,
}

impl Recovery {
    fn after_ms(self) -> Option<u64> {
        match self {
            Recovery::AfterMs(ms) => Some(ms),
            Recovery::Never => None,
        }
    }
}

/// The services that stop working, by name.
type Outages<'a> = BTreeMap<&'a str, Recovery>;

/// Runs the `simulation` to its end, and records which of `services` stop working, and for how
/// long. Without a leader, nothing recovers.
fn simulate_outages<'a>(
    simulation: &mut LossSimulation,
    services: &[&'a ServiceRecord],
    has_leader: bool,
) -> Outages<'a> {
    let mut outages = Outages::new();
    let mut record_outages = |simulated: &PlanInput, elapsed_ms: u64| {
        for service in services {
            let name = service.name.as_str();
            if !works(simulated, name, has_leader) {
                outages.insert(name, Recovery::Never);
            } else if outages.get(name) == Some(&Recovery::Never) {
                // The service was down until now.
                outages.insert(name, Recovery::AfterMs(elapsed_ms));
            }
        }
    };
    record_outages(&simulation.input(), 0);
    if has_leader {
        for elapsed_ms in simulation.moments_ms() {
            simulation.advance_to(elapsed_ms);
            record_outages(&simulation.input(), elapsed_ms);
        }
    }
    outages
}

/// Explains, by service name, the lasting harm that the simulated loss of the nodes in `lost` does
/// to `services`. `before` and `after` are the cluster at the start and the end of the simulation.
/// `has_leader` says that a majority of the managers survives.
///
/// Suppose that `web` bind-mounts a folder that only a lost node has. The simulation may restart
/// `web` elsewhere, but its files are gone. So this function names the folder as the reason, and
/// corrects `outages` to say that `web` never recovers.
fn explain_outages<'a>(
    before: &State,
    after: &PlanInput,
    lost: &[NodeId],
    services: &[&'a ServiceRecord],
    has_leader: bool,
    outages: &mut Outages<'a>,
) -> BTreeMap<&'a str, String> {
    let mut reasons = BTreeMap::new();
    for service in services {
        let name = service.name.as_str();
        // `outages` lists only the services that have stopped, each with when it recovers.
        let has_stopped = outages.contains_key(name);
        let recovery = outages.get(name).copied();
        // What ties the service to a lost node, such as a bind-mounted folder or a device.
        let mut ties = needs_on_lost_nodes(before, service, lost);

        // If the service has restarted on an outdated copy of its folder, only warn about that.
        if let Some(Recovery::AfterMs(_)) = recovery
            && let Some(warning) = outdated_files(after.state, service)
        {
            ties.retain(|tie| tie.kind != ConstraintKind::Folder);
            reasons.insert(name, warning);
        }

        // A tie is fatal if the service has stopped. It is also fatal if each replica writes its
        // own files: the lost node's files are gone even though other replicas run.
        if let Some(tie) = ties.first()
            && (has_stopped || has_unique_files_on_each_node(tie))
        {
            outages.insert(name, Recovery::Never);
            reasons.insert(name, before.describe_placement_constraint(tie));
        } else if recovery == Some(Recovery::Never) {
            let reason = if has_leader { why_down(after, name) } else { NO_MAJORITY.into() };
            reasons.insert(name, reason);
        }
    }
    reasons
}

/// Returns what `service` needs from the nodes in `lost` that no failover brings along, such as a
/// bind mount or a device.
fn needs_on_lost_nodes(
    state: &State,
    service: &ServiceRecord,
    lost: &[NodeId],
) -> Vec<PlacementConstraint> {
    let mut needs = irreplaceable_constraints(state, &service.name, service.spec());
    needs.retain(|need| {
        let is_on_lost_node = need.nodes.iter().any(|node| lost.contains(node));
        is_on_lost_node && !need.kind.moves_with_volumes()
    });
    needs
}

/// Returns whether `need` is a folder to which each replica writes its own files. The files on a
/// lost node are then gone, even if the other replicas keep running.
fn has_unique_files_on_each_node(need: &PlacementConstraint) -> bool {
    need.kind == ConstraintKind::WrittenFolder
}

/// Returns whether the cluster could still elect a leader without the nodes in `lost`: some
/// remaining voter and a majority of the voters must be able to reach each other.
fn keeps_majority(input: &PlanInput, lost: &[NodeId]) -> bool {
    let remaining = |member: &MemberId| {
        let node = input.state.node_of_member(*member)?;
        (!lost.contains(&node.id) && input.is_alive_and_reachable(node)).then_some(node.id)
    };
    let reaches = |from: NodeId, to: NodeId| {
        !input.observed.conditions.of(from).contains(&NodeCondition::CannotReach(to))
    };
    input.membership.voters.iter().filter_map(remaining).any(|leader| {
        input.membership.is_majority(|member| {
            remaining(member).is_some_and(|node| reaches(node, leader) && reaches(leader, node))
        })
    })
}

/// Whether the service counts in the forecast. A service that is already down does not, unless it
/// is restarting on one of the lost nodes.
fn counts_in_forecast(input: &PlanInput, service: &ServiceRecord, lost: &[NodeId]) -> bool {
    let is_here = |task: &TaskRecord| {
        lost.contains(&task.node) && task.should_run && !task.last_report.state.ended()
    };
    let is_only_on_devices = !input.state.tasks_of(&service.name).any(is_here)
        && input.state.has_devices_for(&service.name, service.spec());
    service_of_one_off(&service.name).is_none()
        && service.manual_stop.is_none()
        && !is_only_on_devices
        && (service.spec().schedule.is_some()
            || input.state.tasks_of(&service.name).any(is_here)
            || works(input, &service.name, true))
}

/// Returns whether the service `name` works: one of its tasks takes connections, or its next
/// scheduled run could begin. `has_leader` says whether the cluster still has a Raft leader,
/// without which no scheduled run begins.
fn works(input: &PlanInput, name: &str, has_leader: bool) -> bool {
    let state = input.state;
    let Some(service) = state.services.get(name) else { return false };

    // A service may only be a proxy for a container that Docker runs on one node. It works as long
    // as that node is alive.
    if let Some((node, _)) = state.docker_container(service.spec()) {
        return input.is_alive(node);
    }
    // A task whose volumes can fail over may run only while the leader keeps renewing its lease, so
    // that it never runs on two nodes at once. Without a leader, such a task stops.
    let answers = |task: &TaskRecord| {
        let node = state.nodes.get(&task.node).map(|node| node.state);
        task.takes_connections(node)
            && (has_leader || state.spec_of(task).and_then(Lease::for_spec).is_none())
    };
    // Users can configure the cluster to stop or pause all tasks while it has fewer nodes than its
    // minimum.
    let are_all_tasks_suspended = state.hold_for_too_few_nodes().is_some();
    if are_all_tasks_suspended {
        false
    } else if service.spec().schedule.is_some() {
        has_leader && (state.tasks_of(name).any(answers) || place(input, service).is_ok())
    } else {
        state.tasks_of(name).any(answers)
    }
}

fn place<'a>(input: &PlanInput<'a>, service: &'a ServiceRecord) -> Result<NodeId, String> {
    FreeCapacity::observed(input).place(&service.name, service.version, service.spec(), None)
}

/// Returns the outage that users of `service` would see, which is the longest among its own and
/// those of the services it depends on. Returns `None` if it is not affected.
///
/// `state` is the state after the simulated loss. `reasons` has the explanations of `outages`.
fn outage<'a>(
    state: &State,
    service: &'a ServiceRecord,
    specs: &Specs<'a>,
    outages: &Outages,
    reasons: &BTreeMap<&str, String>,
) -> Option<ServiceOutage> {
    let mut outage = ServiceOutage {
        service: service.name.clone(),
        names: service.spec().public_hosts().map(String::from).collect(),
        back_after_ms: None,
        needs: None,
        reason: None,
    };
    let takes_visitors =
        |node: &NodeId| state.is_present(*node) && state.serves_public_names(*node);
    if service.spec().public.is_some()
        && !state.nodes.ids_of_servers_and_devices().any(takes_visitors)
    {
        outage.reason = Some("no other node serves public traffic".into());
        return Some(outage);
    }
    let needed = dependencies(service.spec(), specs);
    let relevant_services = needed.into_iter().chain([service.name.as_str()]);
    let relevant_outages = relevant_services.filter_map(|name| Some((name, *outages.get(name)?)));
    // An outage without an end is the longest.
    let (cause, recovery) =
        relevant_outages.max_by_key(|(_, recovery)| recovery.after_ms().unwrap_or(u64::MAX))?;
    outage.back_after_ms = recovery.after_ms();
    if cause != service.name {
        outage.needs = Some(cause.into());
    }
    outage.reason = reasons.get(cause).cloned();
    Some(outage)
}

/// Returns a warning if a task of the service has started on an outdated copy of a folder.
fn outdated_files(after: &State, service: &ServiceRecord) -> Option<String> {
    after.tasks_of(&service.name).filter(|task| task.should_run).find_map(|task| {
        let path = after.outdated_folder(service.spec(), task.node)?;
        let node = &after.nodes.get(&task.node)?.name;
        Some(format!("the copy of {path} on {node} is unfinished or outdated"))
    })
}

fn why_down(after: &PlanInput, name: &str) -> String {
    if after.state.hold_for_too_few_nodes().is_some() {
        return "fewer than `min_nodes` nodes are left".into();
    }
    let refusal = after.state.services.get(name).and_then(|service| place(after, service).err());
    refusal.unwrap_or_else(|| "it does not start on another node".into())
}

/// Describes what happens to each volume of the lost `node`, by comparing the real `input` with the
/// simulation's result `after`: it moves, is restored from a backup, or stays. Also says why a
/// volume that should fail over does not, and where a user could restore it.
fn volumes(
    input: &PlanInput,
    after: &PlanInput,
    node: NodeId,
    has_leader: bool,
) -> Vec<VolumeLoss> {
    let state = input.state;
    // Skip the paths of which every node has its own instance. They never need to move.
    let volumes_on_node = || {
        state
            .volumes()
            .filter(move |(name, volume)| volume.node == node && !state.is_on_each_node(name))
    };

    // Suggest one node for all the volumes if they fit, so that their services keep depending on a
    // single node.
    let movable = volumes_on_node().map(|(name, _)| name).filter(|name| state.may_fail_over(name));
    let node_for_all = best_restore_node(input, movable, node).ok();

    let describe = |(name, volume): (&str, &VolumeRecord)| {
        let outcome = volume_outcome(after.state, name, volume);
        let reason = if outcome == VolumeOutcome::Stays {
            why_no_failover(state, after, name, volume, has_leader)
        } else {
            None
        };

        VolumeLoss {
            volume: name.into(),
            outcome,
            backup_age_ms: on_loss::backup_age_ms(input, volume),
            reason,
            restore_on: restore_on(input, name, node, node_for_all),
        }
    };
    volumes_on_node().map(describe).collect()
}

/// Returns what has become of the volume `name` in `after`, the state at the end of the simulation.
/// `old` is the volume's record from before its node was lost.
fn volume_outcome(after: &State, name: &str, old: &VolumeRecord) -> VolumeOutcome {
    let Some(new) = after.volume(name) else { return VolumeOutcome::Stays };
    let has_moved = new.node != old.node;

    // If a whole zone is lost, the volume may have failed over to another lost node.
    if has_moved && after.is_lost(new.node) {
        return VolumeOutcome::Stays;
    }
    // A restore creates a volume with the same name and a new number.
    if new.number != old.number {
        return VolumeOutcome::Restored;
    }
    if has_moved { VolumeOutcome::Moves } else { VolumeOutcome::Stays }
}

/// Explains why the volume `name` has stayed on its lost node in the simulation. `before` is the
/// cluster before the loss, and `after` is the cluster at the end of the simulation.
///
/// Returns `None` if the volume is not meant to fail over. A volume can fail over in three ways:
/// its cloud disk is attached to another machine, a live replica takes over (the option `mirrors`),
/// or its backup is restored on another node (the option `on_loss`).
fn why_no_failover(
    before: &State,
    after: &PlanInput,
    name: &str,
    volume: &VolumeRecord,
    has_leader: bool,
) -> Option<String> {
    let has_cloud_disk = before.disk(volume.number).is_some();
    let has_mirrors_or_on_loss = fails_over_by_option(before, name);
    if !has_cloud_disk && !has_mirrors_or_on_loss {
        None
    } else if !has_leader {
        Some(NO_MAJORITY.into())
    } else if has_cloud_disk {
        Some("its disk waits for a machine in its zone that can run its services".into())
    } else if before.declared_mirror(name).is_some() {
        Some("it has no mirror that is in sync".into())
    } else {
        // This call only plans a restore, and changes nothing. Its error says why none can begin.
        on_loss::restore(after, name, volume.node).err()
    }
}

/// Returns whether the volume `name` has one of the two failover options, `mirrors` or `on_loss`.
fn fails_over_by_option(state: &State, name: &str) -> bool {
    // `lease_ms` is how long a failover waits for a silent node. Only these two options set it.
    state.volume_backup_options(name).lease_ms().is_some() && state.may_fail_over(name)
}

/// Suggests a node on which a user could restore the volume `name` of the node `lost`, together
/// with the other volumes of its services. A service needs all its volumes on one node.
///
/// Returns the node that already has some of these volumes, else `preferred`, else the node that an
/// automatic failover would choose.
///
/// # Errors
/// One of the volumes cannot be restored from a backup, or no node can take them.
fn restore_on(
    input: &PlanInput,
    name: &str,
    lost: NodeId,
    preferred: Option<NodeId>,
) -> Result<NodeId, String> {
    let state = input.state;
    if !state.may_fail_over(name) {
        return Err("only a replacement of its node can use it, which `--to NODE` names".into());
    }
    let group = state.used_together(name);
    let mut restored_on = None;
    for (name, volume) in group.iter().filter_map(|name| Some((*name, state.volume(name)?))) {
        if volume.node == lost {
            check_restorable(state, name, volume)?;
            if on_loss::backup_age_ms(input, volume).is_none() {
                return Err(format!("{name} has no backup that another node can read"));
            }
        } else if state.is_present(volume.node) {
            restored_on = Some(volume.node);
        }
    }
    match restored_on.or(preferred) {
        Some(node) => Ok(node),
        None => best_restore_node(input, group.into_iter(), lost),
    }
}

/// Checks that restoring a backup is the right way to recover this volume from a lost node.
///
/// # Errors
/// The volume is a bind mount, or newer data may have survived: in a live replica on another node
/// (a mirror), or on a cloud disk, such as EBS, that another machine can attach. The message is
/// meant for the user.
fn check_restorable(state: &State, name: &str, volume: &VolumeRecord) -> Result<(), String> {
    if name.starts_with('/') {
        Err(format!(
            "{name} is a bind mount, into which the cluster never writes: put its files on another \
             node (`disco cp {}@backup:/ FOLDER` fetches a backup), and then run `disco volume \
             rm {}`",
            shell::word(&name),
            shell::word(&name)
        ))
    } else if state.mirror(volume.number).is_some() {
        Err(format!("{name} has a mirror, which may be newer than its backup"))
    } else if state.disk(volume.number).is_some() {
        Err(format!("{name} has a disk, which outlives its node"))
    } else {
        Ok(())
    }
}

/// Returns the node on which an automatic failover (`on_loss`) would restore the volumes `names`.
fn best_restore_node<'a>(
    input: &PlanInput,
    names: impl Iterator<Item = &'a str>,
    lost: NodeId,
) -> Result<NodeId, String> {
    let repository = |name: &str| Some(input.state.backup_for_loss(input.state.volume(name)?)?.0);
    let parts = names.map(|name| (name.to_owned(), repository(name).unwrap_or(0))).collect();
    Ok(takeover_candidates(input, &LossRecovery { after_ms: 0, parts }, lost)?[0])
}
