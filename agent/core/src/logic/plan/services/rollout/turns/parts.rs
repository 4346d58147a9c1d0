//! Puts one device's next turn together: which of its differences can go now, and how each is made.

use super::Fleets;
use crate::logic::{
    plan::{
        PlanInput,
        services::{placement::FreeCapacity, rollout::needs_stop_first},
    },
    state::{Assessor, Difference, Stage, State},
};
use disco_model::{
    base::limits::DEVICE_WATCH_MS,
    cluster::node::NodeRecord,
    projects::project::ProjectName,
    services::{
        service::Replicas,
        service_record::{Rollout, ServiceRecord},
        task::{
            HandOver, TaskRecord,
            turn::{NewTask, RestartCause, TurnPart, WayBack},
        },
    },
};
use std::collections::BTreeMap;

/// A turn that a device can get once it has the images, and enough other devices have finished.
pub(super) struct Turn<'a> {
    pub device: &'a NodeRecord,
    /// Never empty.
    pub differences: Vec<Difference<'a>>,
    /// The turn only restarts tasks at a user's request, and so waits for no other device.
    pub is_restart: bool,
}

/// Returns the next turn of `device` for each project that has one.
pub(super) fn next_turn<'a>(
    input: &PlanInput<'a>,
    fleets: &Fleets,
    device: &'a NodeRecord,
) -> Vec<Turn<'a>> {
    let state = input.state;
    let mut turns = BTreeMap::new();
    for (project, differences) in state.differences_on(device) {
        let (differences, _) = select(state, fleets, device, differences);
        let turn = Turn { device, differences, is_restart: false };
        let is_stopping = |it: &Difference| {
            let mut tasks =
                state.tasks.on(device.id).filter(|task| task.service == it.service.name);
            it.former.is_none() && tasks.any(|task| state.is_alive(task))
        };
        if !turn.differences.is_empty() && !turn.differences.iter().any(is_stopping) {
            turns.insert(project, turn);
        }
    }

    // A requested restart keeps the task's version. It waits only for an update that must move the
    // task's files into a volume.
    let mut restarts = BTreeMap::<_, Vec<_>>::new();
    let is_requested = |task: &&TaskRecord| {
        task.should_run
            && task.restart_cause == Some(RestartCause::Request)
            && task.files_for_successor != Some(HandOver::Volumes)
    };
    for task in state.tasks.on(device.id).filter(is_requested) {
        let project = ProjectName::from_full_name(&task.service);
        let Some(service) = state.services.get(&task.service).filter(|it| it.manual_stop.is_none())
        else {
            continue;
        };
        if !state.has_open_turn(device.id, &project) {
            restarts.entry(project).or_default().push(Difference {
                service,
                version: task.version,
                former: Some(task),
            });
        }
    }
    turns.extend(
        restarts.into_iter().map(|(project, differences)| {
            (project, Turn { device, differences, is_restart: true })
        }),
    );
    turns.into_values().collect()
}

/// Returns those `differences` of one project that `device` can get now, and the service that holds
/// the others back, if one does.
///
/// The services of a version come together or not at all. But a task that only restarts mixes no
/// versions, and a service that waits for another of these cannot come before it.
fn select<'a>(
    state: &'a State,
    fleets: &Fleets,
    device: &NodeRecord,
    mut differences: Vec<Difference<'a>>,
) -> (Vec<Difference<'a>>, Option<&'a ServiceRecord>) {
    let names = |differences: &[Difference<'a>]| {
        Vec::from_iter(differences.iter().map(|it| it.service.name.as_str()))
    };
    let all = names(&differences);
    let is_waiting = |difference: &Difference, together: &[&str]| {
        let is_in_turn = |name: &str| together.contains(&name);
        let (service, spec) = (difference.service, difference.spec());
        state.is_turn_waiting(service, is_in_turn)
            || state.missing_secret(&service.name, spec).is_some()
            || state
                .awaited_on_device(spec, device, difference.former.is_none(), is_in_turn)
                .is_some()
    };
    differences.retain(|difference| {
        let needs_another = || {
            state.needed_services(&difference.service.name).iter().any(|name| all.contains(name))
        };
        !(is_waiting(difference, &all) && needs_another())
    });

    let is_halted = |it: &Difference| {
        let tally =
            fleets.get(it.service.name.as_str()).map(|fleet| fleet.tally(it.service, it.version));
        matches!(it.service.rollout, Rollout::Stopped(_)) || tally.is_some_and(|it| it.is_halted())
    };
    let has_failed = |it: &Difference| it.service.has_failed_on(device.id);
    let together = names(&differences);
    let holder = differences
        .iter()
        .find(|it| is_halted(it) || is_waiting(it, &together))
        .map(|it| it.service);
    // The services that have failed on the device get another try with the next new version.
    let has_news = differences.iter().any(|it| !has_failed(it) && !only_restarts(state, it));
    if holder.is_some() || !has_news {
        differences.retain(|it| only_restarts(state, it) && !has_failed(it) && !is_halted(it));
        let together = names(&differences);
        differences.retain(|it| !is_waiting(it, &together));
    }
    (differences, holder)
}

/// Whether the new task has the spec and the deployed values of the former one.
fn only_restarts(state: &State, difference: &Difference) -> bool {
    let Some(former) = difference.former else { return false };
    difference.former_spec() == Some(difference.spec())
        && (former.version == difference.version
            || !state.versions_with_former_values(&former.service).contains(&former.version))
}

/// Returns the other service of its project that keeps all due devices from updating `service`.
pub(in crate::logic::plan::services) fn holder_of<'a>(
    state: &'a State,
    fleets: &Fleets<'a>,
    service: &'a ServiceRecord,
) -> Option<&'a ServiceRecord> {
    let mut tasks = state.tasks_of(&service.name);
    if tasks.any(|task| task.open_part().is_some() && state.is_present(task.node)) {
        return None;
    }
    let is_done = |device: &NodeRecord| {
        let fleet = fleets.get(service.name.as_str());
        let entry = fleet.and_then(|it| it.device(device.id));
        entry.is_some_and(|it| matches!(it.stage, Stage::Failed | Stage::Stalled))
    };
    let (project, mut holder) = (ProjectName::from_full_name(&service.name), None);
    for device in state.devices().filter(|it| state.takes_tasks(it) && !is_done(it)) {
        let differences = state.differences_on(device).remove(&project).unwrap_or_default();
        let has_service = |differences: &[Difference]| {
            differences.iter().any(|it| it.service.name == service.name)
        };
        if has_service(&differences) {
            let (selected, other) = select(state, fleets, device, differences);
            if has_service(&selected) {
                return None;
            }
            holder = other.filter(|it| it.name != service.name).or(holder);
        }
    }
    holder
}

impl<'a> Turn<'a> {
    pub(super) fn formers(&self) -> impl Iterator<Item = &'a TaskRecord> {
        self.differences.iter().filter_map(|difference| difference.former)
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.formers().all(|task| task.is_up() && task.down_since_ms.is_none())
    }

    pub(super) fn is_stalled(&self, state: &State) -> bool {
        self.formers().any(|task| state.stalled_download(task).is_some())
    }

    pub(super) fn has_images(&self, state: &State) -> bool {
        let mut downloads = state.downloads(self.device.id, &self.differences).into_iter();
        downloads.all(|next| {
            state.tasks[&next.task].last_report.prefetched_version == Some(next.version)
        })
    }

    /// Decides the part of each new task. `is_first` says that the device must watch them.
    ///
    /// # Errors
    /// A new task does not fit even without the former tasks.
    pub(super) fn new_tasks(
        &self,
        state: &'a State,
        assessor: &Assessor,
        capacity: &FreeCapacity<'a>,
        is_first: bool,
    ) -> Result<Vec<NewTask>, String> {
        let node = self.device.id;
        // The owner of a network is placed before the tasks that share it.
        let mut differences = self.differences.clone();
        differences.sort_by_key(|it| it.spec().network_owner().is_some());

        let mut beside = capacity.for_turn(node);
        let mut instead = beside.clone();
        self.formers().for_each(|task| instead.release_task(task));
        let mut tasks = Vec::new();
        for difference in &differences {
            let (name, version, spec) =
                (difference.service.name.as_str(), difference.version, difference.spec());
            let is_owner_added =
                differences.iter().any(|it| Some(&*it.service.name) == spec.network_owner());
            // A task that only restarts has its place already.
            if !is_owner_added && !self.is_restart {
                instead.place(name, version, spec, Some(node))?;
            }
            let has_memory = spec.update.insists_on_start_first()
                || !beside.measured_memory.lacks_memory_for_task(name, spec, node);
            let mut part = self.part(state, assessor, difference, is_first);
            part.stops_first = part.stops_first
                || !has_memory
                || beside.place(name, version, spec, Some(node)).is_err();
            tasks.push(NewTask { service: name.into(), version, part });
        }
        Ok(tasks)
    }

    fn part(
        &self,
        state: &State,
        assessor: &Assessor,
        difference: &Difference,
        is_first: bool,
    ) -> TurnPart {
        let Difference { service, version, former } = *difference;
        let spec = difference.spec();
        let hand_over = former.and_then(|task| task.files_for_successor);
        let takes_files = hand_over == Some(HandOver::All)
            || self.is_restart
            || former
                .is_some_and(|task| task.version == version && state.awaits_restart(service, task));
        let has_same_values = || {
            former.is_some_and(|it| {
                it.secrets_fingerprint
                    == state.secrets_fingerprint(&service.name, spec, Some(version))
            })
        };
        let is_unchanged = difference.former_spec() == Some(spec) && has_same_values();
        let is_watched = is_first && !is_unchanged && !assessor.is_job(service);
        TurnPart {
            replaces: former.map(|task| task.number),
            stops_first: takes_files
                || hand_over.is_some()
                || needs_stop_first(state, service, spec)
                || !spec.may_start_first(),
            takes_files,
            way_back: way_back(difference),
            watch_ms: if is_watched {
                spec.update.monitor_ms.unwrap_or(DEVICE_WATCH_MS)
            } else {
                0
            },
            was_down: former.is_some_and(|it| it.down_since_ms.is_some())
                && !is_down_everywhere(state, service),
            is_restart: self.is_restart,
        }
    }
}

/// Decides whether the former task may start again after the new one has run.
fn way_back(difference: &Difference) -> WayBack {
    let spec = difference.spec();
    let moves_files =
        difference.former.is_some_and(|it| it.files_for_successor == Some(HandOver::Volumes));
    if spec.refuses_rollback() || moves_files {
        return WayBack::Closed;
    }
    let may_change_data = difference.former_spec().is_some_and(|former| {
        former.image_fingerprint() != spec.image_fingerprint()
            && former.stateful_mounts().any(|volume| spec.writable_mounts().contains(volume))
    });
    match spec.replicas {
        _ if !may_change_data || spec.update.written_rollback == Some(true) => WayBack::Open,
        // A device must get back to a working version without a visit or a restore.
        Replicas::EveryNode => WayBack::IfItFails,
        _ => WayBack::Closed,
    }
}

/// Whether all tasks of `service` are down. A new version must then prove itself on them.
fn is_down_everywhere(state: &State, service: &ServiceRecord) -> bool {
    state
        .tasks_of(&service.name)
        .filter(|task| task.should_run)
        .all(|it| it.down_since_ms.is_some())
}
