//! Simulates images and volumes: how long it takes to fetch an image, and which machine really has
//! which data.
//!
//! The replicated state says where volumes should be, and the checks compare that with the
//! machines. Two machines must never have the same volume. Two tasks of one service must never
//! write to a volume at the same time. A machine with a volume must not be terminated before a user
//! has given up the volume (`disco volume rm`).
//!
//! A *history* is one run of the simulator with one seed.

use crate::{
    counts::Count,
    mutants::Mutant,
    services::{changes::is_ready_for_older, tasks::TaskStep},
    volumes::leases::Restores,
    world::{Event, World},
};
use disco_core::logic::{levels::HISTORY, state::State};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
    command::{Command, ProjectChange},
    io::Input,
    query::WriteOp,
    services::{
        container::Image,
        service_record::Rollout,
        task::{ImageFetchEvent, TaskEvent, TaskNumber, TaskOrder, TaskRecord, TaskState},
    },
    volumes::{
        copies::{BackupOrder, BackupOutcome, BackupRecord, Repository, RepositoryAccess},
        volume::VolumeChange,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The names that services use for their volumes. The last one is a folder of the node.
pub const VOLUMES: [&str; 3] = ["data", "more", "/mnt"];
const QUICK_MS: (u64, u64) = (1, 400);
const SLOW_MS: (u64, u64) = (1_000, 25_000);
/// The maximum time from when the leader decides on a command until the command enters the log.
const PLANNED_WITHIN_MS: u64 = 200;
const CUT_OFF_AFTER_MS: u64 = 30_000;

/// A machine's images and volumes. They outlive the daemon's process.
#[derive(Default)]
pub struct Stock {
    images: BTreeSet<String>,
    /// The images that tasks still need: each task's own image and the images of later versions of
    /// its service. A task needs them until the daemon forgets the task. All other images are
    /// deleted.
    needed: BTreeSet<(TaskNumber, String)>,
    /// The numbers of the volumes that were ever used here.
    volumes: BTreeSet<u64>,
    /// The numbers of the volumes whose data was deleted here.
    deleted: BTreeSet<u64>,
}

/// What the committed entries say about the volumes.
#[derive(Default)]
pub struct Volumes {
    /// For each volume that has begun to move: the number of its successor.
    successors: BTreeMap<u64, u64>,
    /// The service of each placed task, and the numbers of its volumes.
    users: BTreeMap<TaskNumber, (String, Vec<u64>)>,
    given_up: BTreeSet<u64>,
    /// The volumes that users want to replace with copies.
    replaced_by_copies: BTreeSet<u64>,
    pub restores: Restores,
    /// The names that have copies.
    copied: BTreeSet<String>,
    /// For each volume, how many times a process has begun to use it. The simulation has no real
    /// data, so this counter represents the volume's content.
    writers: BTreeMap<u64, u64>,
    /// The content that each new volume has received from a move. See `World::data_of`.
    arrived: BTreeMap<u64, String>,
    /// The time stamp of the newest declaration.
    declared_ms: u64,
    /// Running tasks that have volumes and that the plan has stopped for an update. The value is
    /// the new image.
    replaced: BTreeMap<TaskNumber, String>,
    /// The checks start afresh after they have missed log entries, for example because the entries
    /// were lost with a majority. `begin` is the highest volume number at that moment. Of the
    /// volumes up to this number, only those in `kept` still exist.
    begin: u64,
    kept: BTreeSet<u64>,
}

fn numbers(state: &State) -> BTreeSet<u64> {
    state.volumes().map(|(_, volume)| volume.number).collect()
}

impl Volumes {
    pub fn begins(&mut self, state: &State) {
        (self.begin, self.kept) =
            (state.volumes.as_ref().map_or(0, |volumes| volumes.last), numbers(state));
        self.users.clear();
        self.copied.clear();
        self.restores = Restores::default();
    }

    /// Checks a log entry. `before` has the numbers of the volumes before the entry, and `after` is
    /// the state after it. `asked` is true if a user or a script requested the command.
    pub fn changed(
        &mut self,
        before: &BTreeSet<u64>,
        after: &State,
        command: &Command,
        asked: bool,
    ) {
        let left = numbers(after);
        self.restores.changed(after, command, &left);
        self.check_history(after, command);
        let parts = after.moving().into_iter().flat_map(|moving| &moving.volumes);
        self.successors.extend(parts.map(|part| (part.old, part.new)));
        for number in before.difference(&left) {
            // A volume may disappear only for these reasons. `Restore` is among them, because the
            // restored volume replaces the current one.
            let may = match command {
                Command::Volume(
                    VolumeChange::Remove { .. } | VolumeChange::Restore { replace: true, .. },
                ) => asked,
                Command::Volume(VolumeChange::Filled(_)) => {
                    self.replaced_by_copies.contains(number) || self.restores.has_replaced(*number)
                }
                Command::Volume(VolumeChange::Moved { .. }) => {
                    let old = after.trashed_volumes().find(|old| old.record.number == *number);
                    // The old folder of a bind mount stays outside of the trash.
                    let new = after.volumes().find(|(name, new)| match old {
                        Some(old) => old.name == *name,
                        None => {
                            name.starts_with('/')
                                && self.successors.get(number) == Some(&new.number)
                        }
                    });
                    let arrived = new.and_then(|(_, new)| self.arrived.get(&new.number));
                    assert!(
                        arrived == Some(&self.data_at_rest(*number)),
                        "violation: the move of volume {number} loses writes"
                    );
                    true
                }
                _ => false,
            };
            assert!(may, "violation: volume {number} is in the trash by {command:?}");
            // If a restored copy has replaced a volume, the old volume does not count as given up.
            // Its data may be newer than the copy, so its machine must stay until a user deletes
            // the data.
            if !matches!(command, Command::Volume(VolumeChange::Filled(_))) {
                self.given_up.insert(*number);
            }
        }
        if let (true, Command::Volume(VolumeChange::Delete { number, .. })) = (asked, command) {
            self.given_up.extend((!left.contains(number)).then_some(*number));
        }
        for number in left.difference(before) {
            self.given_up.remove(number);
            self.kept.insert(*number);
        }
        if matches!(command, Command::Volume(_)) {
            let is_wanted =
                |number: &TaskNumber| after.tasks.get(number).is_some_and(|task| task.should_run);
            let writer = self.users.iter().find(|(number, (_, volumes))| {
                is_wanted(number) && volumes.iter().any(|used| !left.contains(used))
            });
            assert!(
                writer.is_none(),
                "violation: task {writer:?} still uses a volume that has been replaced"
            );
        }
        if let (true, Command::Volume(VolumeChange::FromCopy { name, .. })) = (asked, command) {
            self.replaced_by_copies.extend(after.volume(name).map(|volume| volume.number));
        }
        if matches!(
            command,
            Command::Declare { .. }
                | Command::Project { change: ProjectChange::Declare { .. }, .. }
        ) {
            self.declared_ms = after.stamp_ms;
        }
        if let Command::TaskPlace { service, version, .. } = command
            && let Some(task) = after
                .tasks
                .get(&TaskNumber(after.last_task))
                .filter(|task| task.service == *service && task.version == *version)
            && !self.users.contains_key(&task.number)
        {
            let spec = &after.services[service].specs[version];
            let volumes: Vec<u64> = spec
                .stateful_mounts()
                .filter_map(|name| after.volume(name))
                .map(|volume| volume.number)
                .collect();
            // Skip the check just after a declaration. The leader may have planned this task before
            // the declaration, when this service and another service were still allowed to share
            // the volume.
            if after.stamp_ms > self.declared_ms + PLANNED_WITHIN_MS {
                self.check_others(after, task, &volumes);
            }
            self.users.insert(task.number, (service.clone(), volumes));
        }
        self.users.retain(|number, _| after.tasks.contains_key(number));
        self.replaced.retain(|number, _| after.tasks.contains_key(number));
        if let Command::TaskStop(number) = command
            && let Some(image) = new_image(after, *number)
            // The leader may have planned the stop just before the newest declaration, when the
            // node had the image that was wanted then.
            && !(after.stamp_ms <= self.declared_ms + PLANNED_WITHIN_MS && is_ready_for_older(after, *number))
        {
            self.replaced.entry(*number).or_insert(image);
        }
    }

    /// Checks that copies stay with their name, and follow a rename. No history is as long as
    /// `keep`, so only the removal of their node may end them.
    fn check_history(&mut self, after: &State, command: &Command) {
        let kept = after
            .repositories()
            .map(|(_, copies)| copies)
            .filter(|copies| copies.newest.is_some() && !copies.is_obsolete);
        let found = kept.filter(|copies| {
            after.volume(copies.volume_name()).is_none_or(|volume| volume.number == copies.volume)
        });
        let names: BTreeSet<String> = found
            .filter(|_| after.allows(HISTORY))
            .map(|copies| copies.volume_name().to_owned())
            .collect();
        if let Command::Volume(VolumeChange::Rename { name, to, .. }) = command
            && after.volume(name).is_none()
            && self.copied.remove(name)
        {
            self.copied.insert(to.clone());
        }
        let lost = if matches!(command, Command::NodeRemove(_)) {
            None
        } else {
            self.copied.difference(&names).next()
        };
        assert!(lost.is_none(), "violation: {command:?} takes all copies from volume {lost:?}");
        self.copied = names;
    }

    /// Checks that a new task shares a volume only with tasks of other services, and only if those
    /// services still declare the volume.
    fn check_others(&self, state: &State, new: &TaskRecord, volumes: &[u64]) {
        if volumes.is_empty() {
            return;
        }
        let service = &new.service;
        for (number, (user, used)) in self.users.iter().filter(|(number, _)| {
            state.tasks.get(number).is_some_and(|t| !t.last_report.state.ended())
        }) {
            let declared = if user == service { None } else { state.services.get(user) };
            let declared: Vec<u64> = declared
                .iter()
                .flat_map(|s| s.spec().stateful_mounts())
                .filter_map(|name| Some(state.volume(name)?.number))
                .collect();
            // A stopped machine does not report the end of its tasks. `volumes/ebs.rs` checks that
            // they do not write to a detached disk.
            let has_left = |volume: u64| {
                (state.disk(volume).is_some() || state.mirrors().any(|(of, _)| of == volume))
                    && state.tasks[number].node != new.node
            };
            let taken = volumes.iter().find(|volume| {
                used.contains(volume) && !declared.contains(volume) && !has_left(**volume)
            });
            assert!(
                taken.is_none(),
                "violation: {service} gets volume {taken:?}, which task {} of {user} still uses",
                number.0
            );
        }
    }

    fn data_at_rest(&self, volume: u64) -> String {
        format!("{:064x}", self.writers.get(&volume).unwrap_or(&0))
    }

    /// The image that must be on the machine before this task stops.
    fn image_before_stop(&self, number: TaskNumber) -> Option<&String> {
        self.replaced.get(&number)
    }

    fn is_given_up(&self, number: u64) -> bool {
        self.given_up.contains(&number) || (number <= self.begin && !self.kept.contains(&number))
    }
}

/// If an update stops this running task, returns the new image that the task's node must already
/// have. Returns `None` if the task stops for another reason, or if its replacement is free to run
/// on another node. `state` is the state after the leader has stopped the task.
fn new_image(state: &State, number: TaskNumber) -> Option<String> {
    let task = state
        .tasks
        .get(&number)
        .filter(|task| task.last_report.state == TaskState::Running && !state.is_lost(task.node))?;
    let others = state
        .tasks_of(&task.service)
        .filter(|other| other.should_run && other.last_report.state == TaskState::Running)
        .count();
    // The task stops because the service has too many copies, so it gets no replacement.
    if state
        .services
        .get(&task.service)
        .is_some_and(|service| others >= state.desired_replicas(service) as usize)
    {
        return None;
    }
    let service = state.services.get(&task.service).filter(|service| {
        service.rollout == Rollout::InProgress && state.desired_replicas(service) > 0
    })?;
    let stays = service
        .spec()
        .stateful_mounts()
        .any(|name| state.volume(name).is_some_and(|volume| volume.node == task.node));
    if !stays || service.version == task.version {
        return None;
    }
    let image = &service.spec().container.as_ref()?.image;
    Some(image.name.clone())
}

fn check_tasks_have_their_volumes(state: &State) {
    for task in state.tasks.values().filter(|task| task.should_run) {
        let spec =
            state.services.get(&task.service).and_then(|service| service.specs.get(&task.version));
        let away = spec.and_then(|spec| {
            spec.stateful_mounts()
                .find(|name| state.volume(name).is_some_and(|volume| volume.node != task.node))
        });
        assert!(
            away.is_none(),
            "violation: task {} continues, although its volume {away:?} is on another node",
            task.number.0
        );
    }
}

/// How many machines must stay because they have volumes.
pub fn machines_with_data(state: &State) -> usize {
    state
        .machines()
        .filter(|machine| machine.node.is_some_and(|node| state.describe_data_on(node).is_some()))
        .count()
        + crate::volumes::ebs::zones_with_disks(state)
}

fn event(version: Option<u64>, news: ImageFetchEvent) -> TaskEvent {
    match (version, news) {
        (Some(version), image) => TaskEvent::Next { version, image },
        (None, ImageFetchEvent::Percent(percent)) => TaskEvent::Fetching(percent),
        (None, ImageFetchEvent::Present) => TaskEvent::Fetched,
        (None, ImageFetchEvent::Failed(why)) => TaskEvent::NotFetched { reason: why },
    }
}

impl World {
    // ---- images

    /// Fetches a task's local files, which come from the folder that contains cluster.js. They are
    /// small, so they arrive at once.
    pub fn fetch_files(&mut self, host: usize, number: TaskNumber, files: Vec<Image>) {
        if self.mutant != Some(Mutant::FilesForgotten) {
            let stock = &mut self.machines[host].runtime.stock;
            stock.needed.extend(files.iter().map(|image| (number, image.name.clone())));
            stock.images.extend(files.into_iter().map(|image| image.name));
        }
    }

    /// Starts the download of an image. If `version` is set, the image is for that future version
    /// of the task's service rather than for the task itself.
    pub fn fetch(
        &mut self,
        host: usize,
        life: u64,
        number: TaskNumber,
        image: Image,
        version: Option<u64>,
    ) {
        let stock = &mut self.machines[host].runtime.stock;
        stock.needed.insert((number, image.name.clone()));
        let tell = |news| Event::Tell {
            host,
            life: Some(life),
            input: Input::Task { number, event: event(version, news) },
        };
        if stock.images.contains(&image.name) {
            return self.later((1, 20), tell(ImageFetchEvent::Present));
        }
        let too_early =
            if version.is_some() { Mutant::NextImageTooEarly } else { Mutant::ImageTooEarly };
        if self.mutant == Some(too_early) {
            self.at(self.now, tell(ImageFetchEvent::Present));
        }
        let slow = !self.workload.patient && self.rng.chance(300);
        let (low, high) = if slow { SLOW_MS } else { QUICK_MS };
        let takes = self.rng.between(low, high);
        self.at(self.now + takes / 2, tell(ImageFetchEvent::Percent(50)));
        self.at(
            self.now + takes,
            Event::Task { host, step: TaskStep::Fetched(life, number, image.name, version) },
        );
    }

    /// Ends the download of an image, either successfully or with a registry error. Returns the
    /// event for the daemon.
    pub fn fetched(
        &mut self,
        host: usize,
        life: u64,
        number: TaskNumber,
        image: String,
        version: Option<u64>,
    ) -> Option<TaskEvent> {
        // The daemon has ended meanwhile, so its download has ended, too.
        if life != self.machines[host].life || !self.is_up(host) {
            return None;
        }
        let is_away = self.now < self.workload.registry_back_at;
        if !self.workload.patient && (is_away || self.rng.chance(self.options.task_trouble)) {
            self.counts.add(if is_away { Count::RegistryAway } else { Count::FetchesFailed });
            return Some(event(
                version,
                ImageFetchEvent::Failed("the registry does not answer".into()),
            ));
        }
        self.counts.add(if version.is_some() {
            Count::NextImagesFetched
        } else {
            Count::ImagesFetched
        });
        let stock = &mut self.machines[host].runtime.stock;
        if stock.needed.contains(&(number, image.clone())) {
            stock.images.insert(image);
        }
        Some(event(version, ImageFetchEvent::Present))
    }

    pub fn image_forgotten(&mut self, host: usize, number: TaskNumber) {
        let stock = &mut self.machines[host].runtime.stock;
        stock.needed.retain(|(task, _)| *task != number);
        stock.images.retain(|image| stock.needed.iter().any(|(_, needed)| needed == image));
    }

    /// Checks that an update stops a task with a volume only after the node has the new image.
    /// Otherwise the service would be down during the whole download.
    pub fn check_next_image(&self, host: usize, number: TaskNumber) {
        let Some(image) = self.checkers.machines.volumes.image_before_stop(number) else { return };
        let is_there = self.machines[host].runtime.stock.images.contains(image);
        assert!(
            is_there,
            "violation: task {} stops on n{host}, which does not have the new image {image}",
            number.0
        );
    }

    pub fn check_image(&self, host: usize, order: &TaskOrder) {
        let Some(container) = &order.spec.container else { return };
        let stock = &self.machines[host].runtime.stock;
        let missing = container
            .file_images()
            .chain([container.image.clone()])
            .find(|image| !stock.images.contains(&image.name));
        assert!(
            missing.is_none(),
            "violation: task {} starts on n{host} without its image {missing:?}",
            order.number.0
        );
    }

    // ---- volumes

    /// Records that a task's process begins to use its volumes, and checks that it may do so.
    pub fn open_volumes(&mut self, host: usize, order: &TaskOrder) {
        assert!(
            !order.volumes.contains(&0),
            "violation: task {} uses a volume that has no record",
            order.number.0
        );
        let runtime = &mut self.machines[host].runtime;
        let shares = |other: &&TaskOrder| {
            other.service == order.service
                && other.volumes.iter().any(|number| order.volumes.contains(number))
        };
        let other = runtime
            .running
            .keys()
            .filter(|number| **number != order.number)
            .filter_map(|number| runtime.records.get(number))
            .find(shares);
        if let Some(other) = other {
            panic!(
                "violation: tasks {} and {} of {} use one volume at the same time",
                other.number.0, order.number.0, order.service
            );
        }
        let lost = order.volumes.iter().find(|number| runtime.stock.deleted.contains(number));
        assert!(
            lost.is_none(),
            "violation: task {} uses volume {lost:?}, whose data was deleted",
            order.number.0
        );
        // `volumes/ebs.rs` checks the volumes with disks, and `volumes/drbd.rs` those with mirrors.
        let has_mirrors = self.options.mirrors;
        let folders =
            || order.volumes.iter().filter(|number| !order.disks.contains(number) && !has_mirrors);
        runtime.stock.volumes.extend(folders());
        for number in folders() {
            *self.checkers.machines.volumes.writers.entry(*number).or_default() += 1;
            let has =
                |machine: &usize| self.machines[*machine].runtime.stock.volumes.contains(number);
            let places: Vec<usize> = (0..self.machines.len()).filter(has).collect();
            assert!(
                places.len() == 1,
                "violation: volume {number} is on several machines: {places:?}"
            );
        }
        self.counts.add_many(Count::VolumesUsed, order.volumes.len() as u64);
        // Sometimes request a move right now. The other random changes rarely happen while a volume
        // is in use, so they would not cover this case.
        if let Some(name) = order.spec.stateful_mounts().next()
            && !self.workload.patient
            && self.options.whim_every_ms > 0
            && self.rng.chance(400)
        {
            let node =
                self.machines[self.rng.below(self.machines.len() as u64) as usize].identity.node;
            self.workload.admin.todo.push_front(WriteOp::Command(Command::Volume(
                VolumeChange::Move { name: name.into(), node },
            )));
        }
    }

    /// Simulates the leader's request that a node delete the data of a given-up volume. The request
    /// may get lost. Returns whether the data was deleted.
    pub fn delete_volume(&mut self, to: Option<usize>, number: u64) -> bool {
        let Some(host) = to.filter(|host| self.is_up(*host) && self.rng.chance(800)) else {
            return false;
        };
        let state = self.checkers.machines.state();
        let is_used =
            state.is_some_and(|state| state.volumes().any(|(_, volume)| volume.number == number));
        assert!(
            !is_used,
            "violation: the data of volume {number} is deleted, although the cluster still has \
             this volume"
        );
        let stock = &mut self.machines[host].runtime.stock;
        stock.volumes.remove(&number);
        stock.deleted.insert(number);
        self.counts.add(Count::VolumesDeleted);
        true
    }

    /// Simulates the leader's order to copy a volume between two nodes. The copy may fail at
    /// random, and fails if one of the nodes is down.
    pub fn copy_volume(&mut self, host: usize, life: u64, order: BackupOrder) {
        let is_up = |world: &World, (node, address): &(NodeId, String)| {
            world.host_at(address).is_some_and(|host| {
                world.machines[host].identity.node == *node && world.is_up(host)
            })
        };
        let RepositoryAccess::Node(keeper, _) = &order.storage else {
            unreachable!("no simulated script names a bucket")
        };
        // Once the faults have ended, the steps of a move no longer fail at random, because
        // services wait until the move is complete. Nor does the copy before an update, which would
        // stop the update.
        let is_awaited =
            self.replica(host).is_some_and(|replica| !replica.state().awaited_volumes().is_empty());
        // A forecast assumes that backups can be restored.
        let must_succeed = order.step.is_some() || is_awaited || self.options.losses;
        // The users of these histories expect each sound update to work.
        let expects_success = self.options.everyday || self.options.absences || self.has_devices();
        let is_spared = (self.workload.patient && must_succeed) || expects_success;
        let luck = if is_spared { 9 } else { self.rng.below(10) };
        // Each restore leads to a new copy, so users must stop restoring before the cluster can
        // come to rest.
        let is_ending = self.workload.quiet || (self.options.on_loss && self.workload.patient);
        let outcome = match (luck, &order.restore_from) {
            (0, _) => BackupOutcome::Busy,
            (2, _) if order.step.is_none() => {
                BackupOutcome::Damaged { reason: "a pack is missing".into(), is_filled: false }
            }
            (1 | 2, _) => BackupOutcome::Failed("the disk is full".into()),
            _ if !is_up(self, keeper) || !is_up(self, &order.volume_node) => {
                BackupOutcome::Failed("a node does not answer".into())
            }
            _ if order.is_standby => BackupOutcome::Ready,
            (3, None) if order.reports_large => BackupOutcome::Large,
            (_, Some(data)) => {
                self.checkers
                    .machines
                    .volumes
                    .arrived
                    .entry(order.volume)
                    .or_insert_with(|| data.clone());
                BackupOutcome::Restored
            }
            (_, None) => BackupOutcome::BackedUp(BackupRecord {
                snapshot: self.data_of(order.volume),
                at_ms: order.at_ms,
                bytes: 7,
                is_verified: order.verifies,
                details: None,
            }),
        };
        self.counts.add(match &outcome {
            BackupOutcome::BackedUp(_) => Count::VolumesCopied,
            BackupOutcome::Restored if order.step.is_some() => Count::VolumesMoved,
            BackupOutcome::Restored | BackupOutcome::Ready => Count::VolumesFromCopies,
            BackupOutcome::Failed(_)
            | BackupOutcome::Full(_)
            | BackupOutcome::Busy
            | BackupOutcome::Large
            | BackupOutcome::Damaged { .. } => Count::CopiesFailed,
        });
        if matches!(outcome, BackupOutcome::BackedUp(_))
            && order.step.is_none()
            && !is_ending
            && self.rng.chance(500)
        {
            self.go_on_with_copy(order.repository, order.volume);
        }
        let input = Input::BackupFinished {
            repository: order.repository,
            volume: order.volume,
            step: order.step,
            outcome,
        };
        self.later(
            (1, if order.step.is_some() { 500 } else { 3_000 }),
            Event::Tell { host, life: Some(life), input },
        );
    }

    /// The content that a copy of the volume would have now. If a process is using the volume, the
    /// copy misses its later writes. The result is then a marker that never equals the volume's
    /// content.
    fn data_of(&self, volume: u64) -> String {
        if self.writers_of(volume).is_empty() {
            self.checkers.machines.volumes.data_at_rest(volume)
        } else {
            "f".repeat(64)
        }
    }

    /// Simulates a user who restores a volume from its new copy. The user sends the request several
    /// times, because the cluster may not know yet that the copy is complete.
    fn go_on_with_copy(&mut self, repository: u64, volume: u64) {
        let Some(state) =
            self.leader().and_then(|leader| self.replica(leader)).map(|replica| replica.state())
        else {
            return;
        };
        let name = state.volume_by_number(volume).map(|(name, _)| name.to_owned());
        let nodes: Vec<NodeId> = state.nodes.ids_of_servers_and_devices().copied().collect();
        if let (Some(name), Some(node)) = (name, self.rng.pick(&nodes).copied()) {
            let change = VolumeChange::FromCopy {
                name,
                node,
                repository,
                import: repository,
                at_ms: None,
                is_failover: None,
            };
            self.workload.admin.todo.extend(vec![WriteOp::Command(Command::Volume(change)); 4]);
        }
    }

    /// Returns random changes of the volumes, as a user would make them. Some users delete the data
    /// of a removed volume at once. The result is empty if there are no volumes yet, and sometimes
    /// by chance.
    pub fn change_volumes(&mut self) -> Vec<VolumeChange> {
        let Some(state) =
            self.leader().and_then(|leader| self.replica(leader)).map(|replica| replica.state())
        else {
            return Vec::new();
        };
        check_tasks_have_their_volumes(state);
        let given_up: Vec<u64> =
            state.trashed_volumes().map(|volume| volume.record.number).collect();
        let kept: Vec<(String, u64)> =
            state.volumes().map(|(name, volume)| (name.to_string(), volume.number)).collect();
        let nodes: Vec<NodeId> = state.nodes.ids_of_servers_and_devices().copied().collect();
        let of = |copies: &Repository| Some(state.volume_by_number(copies.volume)?.0.to_owned());
        let copies: Vec<(u64, String)> = state
            .repositories()
            .filter_map(|(number, copies)| Some((number, of(copies)?)))
            .collect();
        let is_moving = state.moving().is_some();
        if !self.options.containers
            || (given_up.is_empty() && kept.is_empty())
            || self.rng.chance(300)
        {
            return Vec::new();
        }
        // Usually change nothing during a move. Most other changes would cancel the move, and some
        // moves must complete.
        if is_moving && self.rng.chance(850) {
            return Vec::new();
        }
        if let (true, Some(node), Some((name, _))) =
            (self.rng.chance(300), self.rng.pick(&nodes), self.rng.pick(&kept))
        {
            return vec![VolumeChange::Move { name: name.clone(), node: *node }];
        }
        let sure = self.rng.chance(500);
        if self.rng.chance(500) {
            return match (
                self.rng.pick(&copies).cloned(),
                self.rng.pick(&nodes).copied(),
                self.rng.pick(&kept).cloned(),
            ) {
                // Few histories have copies of volumes. So if there is a copy, restore from it with
                // a high probability.
                (Some((repository, name)), Some(node), _) if self.rng.chance(800) => {
                    vec![VolumeChange::FromCopy {
                        name,
                        node,
                        repository,
                        import: repository,
                        at_ms: None,
                        is_failover: None,
                    }]
                }
                (_, _, Some((name, _))) => {
                    vec![VolumeChange::Copy { name, node: None, is_automatic: false }]
                }
                _ => Vec::new(),
            };
        }
        match (self.rng.pick(&given_up).copied(), self.rng.pick(&kept).cloned()) {
            (Some(number), _) if self.rng.chance(700) => vec![match self.rng.chance(500) {
                true => VolumeChange::Restore { number, replace: sure, import: None },
                false => VolumeChange::Delete { number, early: true },
            }],
            (_, Some((name, number))) if self.rng.chance(700) => {
                vec![
                    VolumeChange::Remove { name, used: true },
                    VolumeChange::Delete { number, early: true },
                ]
            }
            (_, Some((name, _))) => vec![VolumeChange::Remove { name, used: sure }],
            _ => Vec::new(),
        }
    }

    /// Checks that a user has given up all volumes on this machine. Called when the cluster
    /// terminates a machine or removes its node, but not when a simulated fault destroys the
    /// machine.
    pub fn check_data_is_given_up(&self, host: usize, what: &str) {
        let is_given_up = |number: &&u64| self.checkers.machines.volumes.is_given_up(**number);
        let kept: Vec<&u64> = self.machines[host]
            .runtime
            .stock
            .volumes
            .iter()
            .filter(|number| !is_given_up(number))
            .collect();
        assert!(
            kept.is_empty(),
            "violation: n{host} {what}, although no person gave up its volumes {kept:?}"
        );
    }

    /// Simulates a user who gives up the volumes of permanently lost machines. The leader then
    /// replaces these machines, if a provider made them.
    ///
    /// Even a running machine can count as permanently lost. After the loss of a majority, its node
    /// might not know any of the remaining managers. Such a node can never reach the cluster again.
    pub fn give_up_lost_data(&mut self) {
        let Some(state) =
            self.leader().and_then(|leader| self.replica(leader)).map(|replica| replica.state())
        else {
            return;
        };
        check_tasks_have_their_volumes(state);
        if !self.workload.admin_is_idle() {
            return;
        }
        let mut todo = Vec::new();
        let is_cut_off = |node: &NodeRecord| {
            node.state == NodeState::Lost && node.since_ms + CUT_OFF_AFTER_MS < state.stamp_ms
        };
        for (_, machine) in
            self.machines.iter().enumerate().filter(|(host, _)| !self.is_copy(*host))
        {
            let node = machine.identity.node;
            let is_gone =
                machine.gone || (state.epoch > 0 && state.nodes.get(&node).is_some_and(is_cut_off));
            if !is_gone {
                continue;
            }
            todo.extend(state.volumes_on(node).map(|name| {
                WriteOp::Command(Command::Volume(VolumeChange::Remove {
                    name: name.into(),
                    used: true,
                }))
            }));
            let aside = || {
                state
                    .trashed_volumes()
                    .filter(|old| old.record.node == node && old.never_expires && !old.is_expired)
            };
            todo.extend(aside().map(|old| {
                WriteOp::Command(Command::Volume(VolumeChange::Delete {
                    number: old.record.number,
                    early: true,
                }))
            }));
            if machine.instance.is_none() && state.volumes_on(node).count() + aside().count() > 0 {
                todo.push(WriteOp::NodeRemove(node.to_string()));
            }
        }
        self.workload.admin.todo.extend(todo);
    }

    /// Called when the cluster has refused to shrink because its machines have volumes. The
    /// simulated user then settles for the cluster's current size.
    pub fn keep_machines(&mut self) {
        // If another request to scale is queued, that request determines the size.
        if self
            .workload
            .admin
            .todo
            .iter()
            .any(|op| matches!(op, WriteOp::Command(Command::Scale(_))))
        {
            return;
        }
        match self.leader().and_then(|leader| self.replica(leader)) {
            Some(replica) => self.workload.target = replica.state().desired_nodes,
            None => self
                .workload
                .admin
                .todo
                .push_front(WriteOp::Command(Command::Scale(self.workload.target))),
        }
    }
}
