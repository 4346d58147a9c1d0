//! Volumes with a `disk`: the provider's side, the nodes' side, and the checks.
//!
//! The provider attaches and detaches slowly, sometimes does not finish a detach, and carries out
//! old calls again much later. The checks: no disk is detached or deleted while it is in use, two
//! machines never write to one, no volume gets a second disk or is formatted again, and at rest
//! each disk is where the state says, and none is left over.

use crate::{
    counts::Count,
    mutants::Mutant,
    rng::Rng,
    services::containers::VOLUMES,
    world::{Event, World},
};
use disco_core::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    io::{Input, ProviderResult},
    machines::instance::{InstanceObservation, InstanceState, parameter},
    projects::script::Declaration,
    services::{container::MountSource, task::TaskOrder},
    volumes::{
        backup_options::BackupOptions,
        disk::{DiskAnswer, DiskAttachment, DiskCall, DiskChange, DiskOrder, DiskStep},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The volumes that `ebs_ending.rs` uses.
pub const OWN: [&str; 2] = ["rows", "files"];
const CHANGE_MS: (u64, u64) = (0, 2_500);
/// A stuck detach ends only when all faults end.
const STUCK: u64 = u64::MAX;

/// The real state of the disks.
pub struct Ebs {
    pub rng: Rng,
    /// Set by `ebs_ending.rs` to inject disk faults after all other faults have ended.
    pub is_unreliable: bool,
    disks: BTreeMap<String, Disk>,
    /// The newest order that each machine has carried out, by machine and volume: the turn, and
    /// whether the disk is open.
    notes: BTreeMap<(usize, u64), (u64, bool)>,
    /// The calls and orders so far, any of which may arrive again.
    calls: Vec<DiskCall>,
    orders: Vec<(usize, DiskOrder)>,
    /// Each place at which a disk was ever attached, with that disk.
    used: BTreeMap<(String, String), String>,
}

#[derive(Default)]
struct Disk {
    number: u64,
    zone: String,
    at: Option<DiskAttachment>,
    is_detaching: bool,
    /// When the attach or detach is complete.
    done_at: u64,
    has_file_system: bool,
    is_deleted: bool,
}

impl Ebs {
    pub fn new(seed: u64) -> Ebs {
        Ebs {
            rng: Rng::new(seed),
            is_unreliable: false,
            disks: Default::default(),
            notes: Default::default(),
            calls: Default::default(),
            orders: Default::default(),
            used: Default::default(),
        }
    }
}

/// Declares a disk for each volume. If a service with a disk mounts the node's folder, no service
/// may write to that folder, so all its mounts become read-only.
pub fn declare(declaration: &mut Declaration) {
    let disks = VOLUMES[..2].iter().chain(&OWN).map(|name| (name.to_string(), 1)).collect();
    declaration.backups = Some(Box::new(BackupOptions { disks, ..BackupOptions::default() }));

    let is_folder = |source: &MountSource| matches!(source, MountSource::Node(_));
    let mut containers = declaration.services.values().filter_map(|spec| spec.container.as_ref());
    let is_used_with_disk = containers.any(|container| {
        container.volumes().next().is_some()
            && container.mounts.iter().any(|mount| is_folder(&mount.source))
    });
    if is_used_with_disk {
        let containers =
            declaration.services.values_mut().filter_map(|spec| spec.container.as_mut());
        for mount in containers.flat_map(|container| &mut container.mounts) {
            mount.read_only |= is_folder(&mount.source);
        }
    }
}

/// How many machines may stay because their zones have disks.
pub fn zones_with_disks(state: &State) -> usize {
    state
        .disk_volumes()
        .filter(|one| one.is_named)
        .map(|one| &one.disk.zone)
        .collect::<BTreeSet<_>>()
        .len()
}

fn changed(change: DiskChange) -> ProviderResult {
    ProviderResult::Disk(DiskAnswer::Changed(change))
}

fn waits(why: &str) -> ProviderResult {
    ProviderResult::Disk(DiskAnswer::Waits(why.into()))
}

fn failed(why: &str) -> ProviderResult {
    ProviderResult::Failed { reason: why.into(), final_: false }
}

impl World {
    fn has_disk_faults(&self) -> bool {
        !self.workload.patient || self.ebs.is_unreliable
    }

    /// A third of the machines are in a second zone, unless their launches name a zone.
    fn zone_of(&self, machine: &str) -> String {
        let instance = &self.cloud.instances[machine];
        let asked = instance.operation.and_then(|operation| {
            self.cloud.by_operation[&operation].1.parameters.get(parameter::ZONE)
        });
        asked.cloned().unwrap_or_else(|| if instance.host % 3 == 2 { "b" } else { "a" }.into())
    }

    pub fn add_zones(&self, seen: &mut [InstanceObservation]) {
        if self.options.ebs {
            for seen in seen {
                seen.zone = Some(self.zone_of(&seen.id));
            }
        }
    }

    /// The provider carries out a call. Before that, an old call or order may arrive again.
    pub fn disk_called(&mut self, call: DiskCall) -> ProviderResult {
        if self.has_disk_faults() && self.ebs.rng.chance(300) {
            self.counts.add(Count::DiskCallsLate);
            if let Some(old) = self.ebs.rng.pick(&self.ebs.calls).cloned() {
                self.provider_does(old);
            }
            if let Some((host, old)) =
                self.ebs.rng.pick(&self.ebs.orders).cloned().filter(|(host, _)| self.is_up(*host))
            {
                self.node_does(host, &old);
            }
        }
        if !self.ebs.calls.contains(&call) {
            self.ebs.calls.push(call.clone());
        }
        self.provider_does(call)
    }

    /// Completes the detaches that are due. A terminated machine frees its disks.
    fn finish_detaches(&mut self) {
        let has_faults = self.has_disk_faults();
        for disk in self.ebs.disks.values_mut() {
            let has_ended = disk.at.as_ref().is_some_and(|at| {
                self.cloud.instances[&at.machine].state == InstanceState::Terminated
            });
            let is_over = disk.done_at <= self.now || (disk.done_at == STUCK && !has_faults);
            if has_ended || (disk.is_detaching && is_over) {
                (disk.at, disk.is_detaching) = (None, false);
            }
        }
    }

    fn provider_does(&mut self, call: DiskCall) -> ProviderResult {
        self.finish_detaches();
        match call {
            DiskCall::Create { number, zone, .. } => {
                let known = self
                    .ebs
                    .disks
                    .iter()
                    .find(|(_, disk)| disk.number == number)
                    .map(|(id, _)| id.clone());
                let id = known
                    .filter(|_| self.mutant != Some(Mutant::DiskWithoutClientToken))
                    .unwrap_or_else(|| {
                        let id = format!("vol-{}", self.ebs.disks.len());
                        self.ebs.disks.insert(id.clone(), Disk { number, zone, ..Disk::default() });
                        self.counts.add(Count::DisksCreated);
                        id
                    });
                changed(DiskChange::Created(id))
            }
            DiskCall::Attach { id, at } => self.attach_disk(&id, at),
            DiskCall::Detach { id, at, is_closed } => self.detach_disk(&id, &at, is_closed),
            DiskCall::Delete { number } => {
                let is_kept = self
                    .checkers
                    .machines
                    .state()
                    .is_some_and(|state| state.volume_by_number(number).is_some());
                assert!(
                    !is_kept,
                    "violation: the disk of volume {number} is deleted while the cluster still \
                     has this volume"
                );
                for disk in self
                    .ebs
                    .disks
                    .values_mut()
                    .filter(|disk| disk.number == number && !disk.is_deleted)
                {
                    if let Some(at) = &disk.at {
                        return changed(DiskChange::Found(at.clone()));
                    }
                    disk.is_deleted = true;
                    self.counts.add(Count::DisksDeleted);
                }
                ProviderResult::Disk(DiskAnswer::Deleted)
            }
            DiskCall::List => {
                let billed = self.ebs.disks.iter().filter(|(_, disk)| !disk.is_deleted);
                ProviderResult::Disk(DiskAnswer::Listed(
                    billed.map(|(id, disk)| (disk.number, id.clone())).collect(),
                ))
            }
        }
    }

    fn attach_disk(&mut self, id: &str, at: DiskAttachment) -> ProviderResult {
        let zone = self.zone_of(&at.machine);
        let disk = self.ebs.disks.get_mut(id).expect("only the provider makes ids");
        assert!(
            disk.zone == zone,
            "violation: {id} in zone {} is being attached to {} in zone {zone}",
            disk.zone,
            at.machine
        );
        match &disk.at {
            Some(place) if *place != at => changed(DiskChange::Found(place.clone())),
            Some(_) if !disk.is_detaching && disk.done_at <= self.now => {
                changed(DiskChange::Attached)
            }
            Some(_) => waits("attaching"),
            None if disk.is_deleted
                || self.cloud.instances[&at.machine].state == InstanceState::Terminated =>
            {
                failed("it is gone")
            }
            None => {
                let first = self
                    .ebs
                    .used
                    .entry((at.machine.clone(), at.device.clone()))
                    .or_insert_with(|| id.to_owned());
                assert!(
                    first == id,
                    "violation: {id} is attached at {at:?}, which {first} has already used"
                );
                (disk.at, disk.done_at) =
                    (Some(at), self.now + self.ebs.rng.between(CHANGE_MS.0, CHANGE_MS.1));
                waits("attaching")
            }
        }
    }

    fn detach_disk(&mut self, id: &str, at: &DiskAttachment, is_closed: bool) -> ProviderResult {
        let disk = &self.ebs.disks[id];
        let instance = &self.cloud.instances[&at.machine];
        let number = disk.number;
        let host = instance.host;
        match &disk.at {
            None => return changed(DiskChange::Detached),
            Some(place) if place != at => return changed(DiskChange::Found(place.clone())),
            Some(_) if disk.is_detaching => return waits("detaching"),
            Some(_) if is_closed || self.mutant == Some(Mutant::DetachedBySilence) => {}
            // The simulated cloud reports a machine as stopped once its daemon has ended. EC2 does
            // so only when nothing runs there.
            Some(_) if instance.state == InstanceState::Stopped && !self.is_up(host) => {
                self.counts.add(Count::DisksTakenFromStopped);
                self.tasks_end(host);
            }
            Some(_) => return waits("the machine runs"),
        }
        let writers = self.writers_of(number);
        assert!(
            writers.is_empty(),
            "violation: {id} is detached from {}, while {writers:?} write to it",
            at.machine
        );
        let is_stuck = self.has_disk_faults() && self.ebs.rng.chance(150);
        self.counts.add(if is_stuck { Count::DetachesStuck } else { Count::DisksDetached });
        let done_at = if is_stuck {
            STUCK
        } else {
            self.now + self.ebs.rng.between(CHANGE_MS.0, CHANGE_MS.1)
        };
        self.ebs
            .disks
            .entry(id.to_owned())
            .and_modify(|disk| (disk.is_detaching, disk.done_at) = (true, done_at));
        waits("detaching")
    }

    /// The leader on `host` sends an order to a node. The order or its answer may get lost.
    pub fn order_disk(
        &mut self,
        host: usize,
        life: u64,
        id: u64,
        (node, address): (NodeId, String),
        order: DiskOrder,
    ) {
        let to = self
            .host_at(&address)
            .filter(|to| self.machines[*to].identity.node == node && self.is_up(*to));
        let is_lost = |world: &mut World| world.has_disk_faults() && world.ebs.rng.chance(100);
        self.ebs.orders.extend(to.map(|to| (to, order.clone())));
        let outcome = to
            .filter(|_| !is_lost(self))
            .map(|to| self.node_does(to, &order))
            .filter(|_| !is_lost(self));
        let input = Input::ProviderAnswered {
            id,
            outcome: outcome.unwrap_or_else(|| failed("the node does not answer")),
        };
        let takes = self.ebs.rng.between(1, 400);
        self.at(self.now + takes, Event::Tell { host, life: Some(life), input });
    }

    /// The id of the volume's disk, if this machine has its device.
    fn device_on(&self, host: usize, number: u64) -> Option<String> {
        let is_here = |disk: &Disk| {
            !disk.is_detaching
                && disk.at.as_ref().is_some_and(|at| self.cloud.instances[&at.machine].host == host)
        };
        self.ebs
            .disks
            .iter()
            .find(|(_, disk)| disk.number == number && is_here(disk))
            .map(|(id, _)| id.clone())
    }

    /// Simulates `storage::disk::open_or_close`.
    fn node_does(&mut self, host: usize, order: &DiskOrder) -> ProviderResult {
        let key = (host, order.number);
        let new = (order.generation, order.opens);
        let old = self.ebs.notes.get(&key).copied();
        let is_mounted = self.writers_of(order.number).iter().any(|(writer, _)| *writer == host);
        if old.is_some_and(|(turn, _)| turn > order.generation) {
            return failed("the order is outdated");
        }
        if !order.opens {
            self.ebs.notes.insert(key, new);
            return if is_mounted { failed("it is mounted") } else { changed(DiskChange::Closed) };
        }
        if old != Some(new) {
            if is_mounted {
                return failed("no unused device");
            }
            let Some(id) = self.device_on(host, order.number) else {
                return failed("no unused device");
            };
            let disk = self.ebs.disks.get_mut(&id).expect("it was just found");
            assert!(
                disk.has_file_system || order.may_format,
                "violation: {id} is recorded as formatted, but has no file system"
            );
            disk.has_file_system = true;
            self.ebs.notes.insert(key, new);
        }
        changed(DiskChange::Opened)
    }

    /// Whether a starting task can mount its disks. If so, it begins to write to them.
    pub fn mount_disks(&mut self, host: usize, order: &TaskOrder) -> bool {
        let is_open = |number: &u64| {
            self.ebs.notes.get(&(host, *number)).is_some_and(|(_, is_open)| *is_open)
        };
        let ids: Option<Vec<String>> = order
            .disks
            .iter()
            .map(|number| if is_open(number) { self.device_on(host, *number) } else { None })
            .collect();
        for id in ids.iter().flatten() {
            let number = self.ebs.disks[id].number;
            let other = self.writers_of(number).into_iter().find(|(writer, _)| *writer != host);
            assert!(
                other.is_none(),
                "violation: n{host} and {other:?} write to {id} at the same time"
            );
            // Otherwise a later order would allow a node to format the disk.
            let record = self
                .checkers
                .machines
                .state()
                .filter(|state| state.epoch == 0)
                .and_then(|state| state.disk(number));
            assert!(
                record.is_none_or(|disk| disk.is_formatted),
                "violation: a task writes to {id}, which is not recorded as formatted"
            );
            self.counts.add(Count::DisksMounted);
        }
        ids.is_some()
    }

    /// The first disk that is not at rest; `None` if all are.
    pub fn missing_disks(&self, state: &State) -> Option<String> {
        for (id, disk) in self.ebs.disks.iter().filter(|(_, disk)| !disk.is_deleted) {
            let record = state.disk(disk.number);
            let other = record.and_then(|record| record.id.as_ref()).filter(|own| *own != id);
            assert!(
                other.is_none(),
                "violation: volume {} has two disks, {id} and {other:?}",
                disk.number
            );
            // A recovery may lose the record. The status then names the disk.
            assert!(
                record.is_some() || state.epoch > 0,
                "violation: {id} costs money, but has no record"
            );
        }
        state.disk_volumes().find_map(|one| {
            let number = one.volume.number;
            let disk = one.disk;
            let has_node = state
                .machines()
                .filter_map(|machine| machine.id.as_ref())
                .any(|id| self.zone_of(id) == disk.zone);
            // A user can declare a service that uses disks in two zones. The status then says so.
            let is_split = || {
                state
                    .used_together(one.name)
                    .iter()
                    .any(|name| state.disk_of(name).is_some_and(|far| far.zone != disk.zone))
            };
            let is_at_rest = match disk.step {
                DiskStep::Ready if one.is_named => {
                    disk.moves_to.is_none()
                        && self
                            .host_of(one.volume.node)
                            .is_some_and(|host| self.device_on(host, number).is_some())
                }
                // A restore whose copy is gone waits until it times out.
                DiskStep::Ready => state.trashed_volumes().any(|new| {
                    new.record.number == number && new.import.is_some() && !new.is_expired
                }),
                DiskStep::Free if one.is_named => !has_node || is_split(),
                DiskStep::Free => state
                    .trashed_volumes()
                    .all(|old| old.record.number != number || !old.is_expired || disk.id.is_none()),
                _ => false,
            };
            (!is_at_rest)
                .then(|| format!("the disk of volume {} is not at rest: {disk:?}", one.name))
        })
    }
}
