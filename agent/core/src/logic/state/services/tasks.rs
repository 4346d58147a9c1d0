//! Creates and deletes the records of tasks. A task is one replica of a service on one node.
//!
//! The leader sends each node an *order* for each of its tasks, which says what to run or stop. The
//! node answers with a *report* of the task's status, which is stored as its `last_report`.
//!
//! All managers must compute the same state. So `allows(levels::X)` keeps a newer rule off until
//! the whole cluster has been upgraded to a release that has it.

use super::rolling_updates::Drain;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        cow_arc::CowArc,
        ids::NodeId,
        limits::{EVENT_TEXT_BYTES_MAX, LISTENING_PORTS_MAX, MOUNTS_MAX, TASKS_PER_NODE_MAX},
    },
    cluster::{node::NodeRecord, settings::BelowMin},
    event::Importance,
    projects::{deploy::DeployRecord, project::ProjectName},
    services::{
        container::Image,
        migration::awaits_program,
        service::{Replicas, Reservation, ServiceSpec},
        service_record::{LongRunning, Rollout, ServiceRecord},
        task::{
            HandOver, NextImage, ProcessExit, TaskHold, TaskNumber, TaskOrder, TaskRecord,
            TaskReport, TaskState, WithheldFiles, turn::TurnStage,
        },
        task_note::TaskNote,
    },
    volumes::neighbours::WrittenFolder,
};
use std::{borrow::Cow, collections::BTreeSet};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether the service was deployed with a release that had the option to let other programs
    /// write to its folders. A service from an older release may share a folder on purpose without
    /// saying so, and an upgrade must not keep its tasks from starting.
    fn could_allow_other_writers(&self, service: &str) -> bool {
        match self
            .script_of(&ProjectName::from_full_name(service))
            .and_then(|script| script.deployed())
        {
            Some(version) => version.feature_level >= Some(levels::ONLY_WRITER),
            None => self.allows(levels::ONLY_WRITER),
        }
    }

    /// Returns an order for each task that `node` must run or stop. A task that should run gets no
    /// order until the disks and mirrors of its volumes are usable.
    pub fn orders_of(&self, node: NodeId) -> Vec<TaskOrder> {
        let auth_ports = self.auth_ports();
        let order_if_due = |task: &TaskRecord| {
            let order = self.order_for_task(task, auth_ports.get(task.service.as_str()));
            let should_run = task.should_run && task.last_report.state != TaskState::Exited;
            if should_run && !order.volumes.iter().all(|volume| self.is_volume_usable(*volume)) {
                return None;
            }
            Some(order)
        };
        self.tasks.on(node).filter_map(order_if_due).collect()
    }

    /// Whether `spec` mounts a volume that once had another name.
    fn mounts_renamed_volume(&self, spec: &ServiceSpec) -> bool {
        spec.stateful_mounts()
            .filter_map(|volume| self.volume(volume))
            .any(|volume| volume.former_names.is_some())
    }

    /// Adapts the `declared` spec of a service to the order of its `task`. It is changed only where
    /// necessary, so that most orders share it with the service's record.
    fn spec_for_order(
        &self,
        task: &TaskRecord,
        declared: CowArc<ServiceSpec>,
    ) -> CowArc<ServiceSpec> {
        let wanted = self.with_wanted_uploads(&task.service, &declared, Some(task.node));
        let declared = wanted.map_or(declared, CowArc::from);
        let mut spec = match self.spec_on(&declared, task.node) {
            Cow::Borrowed(_) => declared.clone(),
            Cow::Owned(spec) => spec.into(),
        };
        // An older runner cannot read a range of replicas, and a node needs to know only that there
        // may be several tasks.
        if spec.replica_range().is_some() {
            spec.replicas = Replicas::Count(2);
        }
        // Nothing takes over from a device, so its tasks run on while it is offline.
        if self.is_device(task.node)
            && let Some(container) = &mut spec.container
        {
            container.lease_ms = None;
        }
        let restart = self.restart_for_order(task, &spec);
        if restart != spec.restart {
            spec.restart = restart;
        }
        spec
    }

    /// Collects everything that a node needs to know about `task`: its spec, its volumes, its
    /// address, and when it counts as ready.
    ///
    /// `auth_ports` are the ports on which the ingress asks this service to authenticate the
    /// clients of other services.
    fn order_for_task(&self, task: &TaskRecord, auth_ports: Option<&BTreeSet<u16>>) -> TaskOrder {
        let name = &task.service;
        let service = self.services.get(name);
        let node = self.nodes.get(&task.node);

        // The spec of a removed service no longer exists. Its tasks only have to stop, and the node
        // has stored how to stop them.
        let spec = service.and_then(|service| service.specs.get(&task.version));
        let wanted = (task.should_run || self.is_way_back(task)) && spec.is_some();
        let spec = self.spec_for_order(task, spec.cloned().unwrap_or_default());

        // Describe the task's volumes.
        let volumes = self.volume_numbers(&spec);
        let sizes = spec
            .stateful_mounts()
            .zip(&volumes)
            .filter_map(|(volume, number)| Some((*number, self.size_of(volume)?)))
            .collect();
        let disks = volumes.iter().copied().filter(|number| self.disk(*number).is_some()).collect();
        let writes_to_folder = !WrittenFolder::all_for_service(name, &spec).is_empty();

        // A first start on a new volume may take long, so its health check gets more time.
        let new_volumes = self.new_volumes(name, &spec);
        let has_new_volume = !new_volumes.is_empty();
        let start_period_ms =
            if has_new_volume { self.compose_start_period_ms(name) } else { None };
        let delays_first_check = has_new_volume && self.is_health_awaited(name);

        // A new task may have to open ports and answer requests before it counts as ready.
        let awaited_ports = self.awaited_ports(task, &spec, auth_ports);
        let response_watch =
            if awaited_ports.is_some() { self.response_watch(task).map(Box::new) } else { None };

        let drain = self.drain(task, auth_ports.is_some());

        // `deploy` is set only for a service that deploys a project from a git repository.
        let deploy = service.and_then(|service| service.deploy.as_deref());
        let is_reached = |version: &u64| *version <= task.version || !self.is_device(task.node);
        let rollback_spec =
            service.and_then(|it| it.specs.get(&it.rollback_target().filter(is_reached)?));

        TaskOrder {
            number: task.number,
            service: name.clone(),
            version: task.version,
            should_run: wanted,
            hold: self.hold_of(task),
            user: self.user_of(name),
            is_only_writer: writes_to_folder && self.could_allow_other_writers(name),
            awaits_poll: wanted && deploy.is_some_and(has_git_work),
            retries_until_ms: self.retries_until_ms(task),
            awaited_ports,
            response_watch,
            baseline_request: self.baseline_request(task).map(Box::new),
            volumes,
            link_ports: self.link_ports(&spec),
            address: task.address,
            shares_network_with: task.shares_network_with,
            stop_timeout_ms: task.stop_timeout_ms,
            drains_connections: drain.is_some(),
            has_short_drain: drain == Some(Drain::Short),
            sizes,
            disks,
            waits_for_dependents: self.must_outlive_dependents(task),
            inherits_files_from: self.predecessor_chain(task),
            hostname_suffix: task.hostname_suffix,
            merges: self.filled_merges_of(task),
            newer_uploads: self.newer_uploads(task),
            filled_volumes: self.filled_volumes(&spec),
            had_data: self.volumes_with_data(&spec),
            folders: self.folder_orders(&spec),
            new_volumes,
            start_period_ms,
            delays_first_check,
            notes_imports: self.notes_imports(name, &spec),
            ended_imports: self.ended_imports(&spec),
            has_renamed_volume: self.mounts_renamed_volume(&spec),
            port_in_use: self.port_in_use(task).cloned().map(Box::new),
            earlier_image: rollback_spec.and_then(|spec| spec.container.as_ref()?.image.digest),
            node_labels: node.map(|node| node.labels.clone()).unwrap_or_default(),
            device_name: node.filter(|node| node.is_device()).map(|node| node.name.clone()),
            turn: self.turn_order(task).map(Box::new),
            keeps_inputs: self.keeps_inputs(task),
            spec: self.permitted_spec(name, spec),
        }
    }

    /// Whether the old and the new task of a global service must not run together, because both
    /// would write to a folder of their node. That holds only once the upgrade to feature level 14
    /// is finished, because until then the node does not fetch the new image in advance.
    pub(crate) fn has_exclusive_folders(&self, spec: &ServiceSpec) -> bool {
        self.allows(levels::DEVICES) && spec.exclusive_folders().next().is_some()
    }

    /// Returns those of a node's task reports that differ from what the state has recorded, trimmed
    /// to what the state stores. Only these need to enter the Raft log.
    pub fn changed_task_reports(&self, node: NodeId, reports: &[TaskReport]) -> Vec<TaskReport> {
        let mut changed = Vec::new();
        for report in reports {
            let mut report = self.trim_task_report(report.clone());
            let Some(task) = self.tasks.get(&report.number) else { continue };
            if task.node != node || task.last_report == report {
                continue;
            }
            // Older releases cannot read the field that says how a task is attached to the network.
            if !self.all_members_support(levels::NETWORK) {
                report.attachment = None;
            }
            changed.push(report);
        }
        changed
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns what the node of `task` must prepare before an update may stop that task, or `None`
    /// if the update need not wait.
    ///
    /// Usually that is downloading and unpacking the new image and uploaded files, so that the
    /// service is not down meanwhile.
    ///
    /// The result can also ask the node to check its runner, the process that starts containers.
    /// After an upgrade of Disco, an old runner may be unable to start the new container
    /// (`needs_newer_runner`).
    pub fn next_image(&self, task: &TaskRecord) -> Option<NextImage> {
        let service = self.services.get(&task.service)?;
        let version = self.version_for(service, task.node)?;
        let new_spec = service.specs.get(&version)?;
        let new = new_spec.container.as_ref()?;
        let running_spec = service.specs.get(&task.version)?;

        // Counting the replicas of a service on every device takes long.
        let is_on_each_device =
            new_spec.replicas == Replicas::EveryNode && self.is_device(task.node);
        let is_being_replaced = task.should_run
            && task.version < version
            && service.rollout == Rollout::InProgress
            && !service.has_failed_on(task.node)
            && (is_on_each_device || self.desired_replicas(service) > 0);
        // A device gets nothing of a version that will run elsewhere.
        let is_excluded =
            |node: &NodeRecord| node.is_device() && !self.admits(node, &service.name, new_spec);
        if !is_being_replaced || self.nodes.get(&task.node).is_some_and(is_excluded) {
            return None;
        }

        let needs_newer_runner = may_need_runner_upgrade(task, running_spec, new_spec);
        let old = running_spec.container.as_ref();
        let has_same_image = old.is_some_and(|old| old.image == new.image);
        let is_new =
            |files: &Image| !old.is_some_and(|old| old.file_images().any(|it| it == *files));
        // The wait shows in the service's condition, from which managers record failed versions.
        let files = if self.allows(levels::EARLY_UPLOADS) {
            new.file_images().filter(is_new).collect()
        } else {
            Vec::new()
        };
        let download_causes_downtime = (!has_same_image || !files.is_empty())
            && self.may_stop_old_task_first(service, task.node);
        if !needs_newer_runner && !download_causes_downtime {
            return None;
        }
        Some(NextImage {
            task: task.number,
            version,
            image: new.image.clone(),
            needs_newer_runner,
            files,
            added: Vec::new(),
            deadline_ms: None,
        })
    }

    /// Whether an update of `service` may have to stop its old task on `node` before it starts the
    /// new task. If so, the new task usually runs on the same node, and it pays to download its
    /// image there in advance.
    fn may_stop_old_task_first(&self, service: &ServiceRecord, node: NodeId) -> bool {
        let spec = service.spec();
        // Two tasks must not write to one volume at the same time.
        let needs_volume_on_node = spec.stateful_mounts().any(|name| match self.volume(name) {
            Some(volume) => volume.node == node,
            // The volume does not exist yet. If another service uses it too, that service may
            // create it on this node at any moment.
            None => self.users_of_volume(name).any(|user| user != service.name),
        });
        // The new task may need the reserved resources or the public port that the old task holds.
        let reserves_resources =
            spec.reserved() != Reservation::default() || spec.has_public_port();

        // By default, a Compose service stops its old task first, as it does under Docker.
        let is_compose_default = !spec.update.start_first && spec.is_from_compose();
        let has_data_on_each_node = self.allows(levels::DEVICES) && spec.has_data_on_each_node();
        needs_volume_on_node
            || has_data_on_each_node
            || reserves_resources
            || is_compose_default
            || service.stops_first_for_memory()
    }

    /// Whether the service would be down until its node has fetched the image of the new version.
    /// Returns false if the task is not running, because the service is down already. A starting task
    /// on a late node or a device counts as running, because it may have just been switched on.
    pub(crate) fn lacks_next_image(&self, task: &TaskRecord) -> bool {
        let is_late = |service: &ServiceRecord| {
            service.late_node(task.node).is_some() || self.is_device(task.node)
        };
        let serves = match task.last_report.state {
            TaskState::Running => true,
            TaskState::Starting => {
                task.started && self.services.get(&task.service).is_some_and(is_late)
            }
            _ => false,
        };
        serves
            && self
                .next_image(task)
                .is_some_and(|next| task.last_report.prefetched_version != Some(next.version))
    }

    /// Whether tasks must stop or pause because too few nodes are alive; `None` if they may run
    /// normally.
    pub(crate) fn hold_for_too_few_nodes(&self) -> Option<TaskHold> {
        match self.settings.below_min {
            BelowMin::Stop if self.has_too_few_nodes => Some(TaskHold::Stop),
            BelowMin::Pause if self.has_too_few_nodes => Some(TaskHold::Pause),
            _ => None,
        }
    }

    /// Whether the commands and fields that were introduced at the feature level `level` can enter
    /// the log. They cannot until the upgrade is finished, or while a Raft member still runs an
    /// older program.
    pub(crate) fn all_members_support(&self, level: u32) -> bool {
        self.allows(level)
            && self.servers().all(|node| node.member.is_none() || node.feature_level >= level)
    }

    /// Trims a node's task report to the part that the state stores. Its size is bounded, and
    /// fields that a Raft member with an older release could not read are cleared.
    fn trim_task_report(&self, mut report: TaskReport) -> TaskReport {
        let task = self.tasks.get(&report.number);
        let spec = task.and_then(|task| self.services.get(&task.service)?.specs.get(&task.version));

        // A task that was stopped for being idle reports no ports, but must stay reachable.
        self.keep_ports_for_sleep(&mut report);
        let declared_ports: BTreeSet<u16> =
            spec.iter().flat_map(|spec| &spec.ports).map(|port| port.port).collect();
        report.ports.retain(|port, _| declared_ports.contains(port));

        truncate_report(&mut report);
        self.clear_unsupported_report_fields(&mut report);

        // `attachment` says whether the container's IP address is reached by routing or through a
        // proxy. If the report's value cannot be used, keep the stored one.
        if !self.accepts_reported_attachment(task, &report) {
            report.attachment = task.and_then(|task| task.last_report.attachment);
        }
        report
    }

    /// Whether to store what `report` says about how the task's container is attached to the
    /// cluster's network. If not, the previously recorded value stays.
    fn accepts_reported_attachment(&self, task: Option<&TaskRecord>, report: &TaskReport) -> bool {
        // The attachment describes how the task's own IP address is reached, so it needs such an
        // address.
        let has_address = task.is_some_and(|task| task.address.is_some());
        // A daemon that has just started does not know how an ended process was attached.
        let has_process = report.pid != 0;
        let node_knows_attachment = report.attachment.is_some() || has_process;
        // Managers with an older release could not store the field.
        has_address && node_knows_attachment && self.all_members_support(levels::NETWORK)
    }

    /// Clears the fields of a task's report that some Raft member may be too old to read.
    fn clear_unsupported_report_fields(&self, report: &mut TaskReport) {
        for files in report.held_files.iter_mut().flatten() {
            if !self.all_members_support(levels::SAFE_RESTARTS) {
                files.restart_limit = None;
            }
        }
        if report.lacks_data() && !self.all_members_support(levels::MISSING_DATA) {
            report.note = Some(TaskNote::NotStarted);
        }
        let has_new_fields = report.baseline.is_some() || report.has_server_error();
        if has_new_fields && !self.all_members_support(levels::BASELINES) {
            report.baseline = None;
            if report.has_server_error() {
                report.note = Some(TaskNote::NotHealthyYet);
            }
        }
        if report.has_answered.is_some() && !self.all_members_support(levels::FIRST_RESPONSES) {
            report.has_answered = None;
        }
        if !self.all_members_support(levels::CODES) {
            report.note = None;
        }
        if report.written_file.is_some() && !self.all_members_support(levels::SHARED_FILES) {
            report.written_file = None;
        }
        if report.first_start.is_some() && !self.all_members_support(levels::FIRST_STARTS) {
            report.first_start = None;
        }
        if report.imports.is_some() && !self.all_members_support(levels::FIRST_IMPORTS) {
            report.imports = None;
        }
        if report.is_long_running.is_some() && !self.all_members_support(levels::AUTO_RESTART) {
            report.is_long_running = None;
        }
        if report.has_device_fields()
            && !self.tasks.get(&report.number).is_some_and(|it| self.needs_turns(it.node))
        {
            (report.turn, report.down, report.stalled) = (None, None, None);
        }
    }

    /// Creates a task for this `version` of the service `name` on `node`, as the leader has
    /// planned. Also assigns the service's new volumes to that node, and gives the task its IP
    /// address.
    ///
    /// The state may have changed since the leader planned, so the placement is checked again, and
    /// refused if it is no longer possible.
    pub(in crate::logic::state) fn task_place(
        &mut self,
        name: String,
        version: u64,
        node: NodeId,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(&name) else {
            return CommandOutcome::refused("not_found", format!("no service `{name}`"));
        };
        if !self.may_place_version(service, version, node) {
            return CommandOutcome::refused(
                "stale",
                format!("service `{name}` is at version {}", service.version),
            );
        }
        if let Err(refused) = self.check_node_can_take_task(&name, node) {
            return refused;
        }
        let spec = &service.specs[&version];
        if self.is_device(node) && !self.admits(&self.nodes[&node], &name, spec) {
            let reason = format!("service `{name}` may not run on {}", self.nodes[&node].name);
            return CommandOutcome::refused("stale", reason);
        }
        if let Some(reason) = self.lacks_address(&name, spec) {
            return CommandOutcome::refused("limit", reason);
        }

        // A task that shares another service's network needs a task of that service on this node.
        let mut joins = None;
        if let Some(owner) = spec.network_owner() {
            joins = self.task_to_join(&name, owner, node);
            if joins.is_none() {
                return CommandOutcome::refused(
                    "stale",
                    format!("service `{owner}` does not run on node {node}"),
                );
            }
        }

        let spec = spec.clone();
        if let Err(refused) = self.place_volumes(&spec, node) {
            return refused;
        }
        // After a restart, the task takes over the files and host name of its predecessor.
        let inherited = self.inherit(&name, node);
        self.create_task(&name, version, node, inherited, joins);
        CommandOutcome::Done
    }

    /// Adds the record of a task whose placement the caller has checked. The pair is the result of
    /// `inherit`, and `joins` is the task whose network it shares.
    pub(in crate::logic::state) fn create_task(
        &mut self,
        name: &str,
        version: u64,
        node: NodeId,
        (predecessor, hostname_number): (Option<TaskNumber>, Option<u64>),
        joins: Option<TaskNumber>,
    ) -> TaskNumber {
        let spec = &self.services[name].specs[&version];
        // Check whether other volumes are waiting to be merged into the task's volumes.
        let has_pending_merges = self.merges_into(spec).next().is_some();
        let secrets_fingerprint =
            self.secrets_fingerprint(name, spec, self.is_device(node).then_some(version));
        self.last_task += 1;
        let number = TaskNumber(self.last_task);
        self.tasks.insert(TaskRecord {
            number,
            service: name.to_owned(),
            version,
            node,
            should_run: true,
            last_report: TaskReport::pending(number),
            placed_ms: self.stamp_ms,
            started: false,
            started_ms: None,
            secrets_fingerprint,
            stop_timeout_ms: None,
            files_for_successor: None,
            inherits_files_from: predecessor,
            hostname_suffix: hostname_number,
            removed: None,
            address: None,
            shares_network_with: joins,
            has_pending_merges: has_pending_merges.then_some(true),
            turn: None,
            has_passed_turn: None,
            down_since_ms: None,
            restart_cause: None,
        });
        self.assign_task_address(number);
        self.note_placement(name, version, node);
        self.note_task_for_last_passes(name, version);
        number
    }

    /// Whether a new task of `service` may have this `version`. Normally, only the newest version
    /// is allowed. But while an update has stopped or is waiting, missing replicas are started with
    /// the version from before the update. So is the task of a `node` on which the update has failed.
    fn may_place_version(&self, service: &ServiceRecord, version: u64, node: NodeId) -> bool {
        let is_update_paused = matches!(service.rollout, Rollout::Stopped(_))
            || service.has_failed_on(node)
            || self.is_update_waiting(service);
        // Each device has a version of its own.
        version == service.version
            || (is_update_paused && service.may_start(version))
            || (service.specs.contains_key(&version) && self.is_fleet(service))
    }

    /// Returns a refusal if `node` does not exist or accepts no new tasks, or if the node or the
    /// cluster has reached its limit of tasks. A task of `service` that takes the place of its
    /// predecessor adds nothing to those that run, so the limits do not apply to it.
    fn check_node_can_take_task(&self, service: &str, node: NodeId) -> Result<(), CommandOutcome> {
        let Some(record) = self.nodes.get(&node) else {
            return Err(CommandOutcome::refused("not_found", format!("no node {node}")));
        };
        if !self.takes_tasks(record) {
            return Err(CommandOutcome::refused(
                "stale",
                format!("node {} takes no tasks", record.name),
            ));
        }
        let tasks_max = self.capacity().tasks;
        let is_full =
            self.tasks.len() >= tasks_max || self.tasks.on(node).count() >= TASKS_PER_NODE_MAX;
        let inherits_place = || {
            self.allows(levels::INHERITED_PLACES)
                && self.predecessors(service).any(|task| task.node == node)
        };
        if is_full && !inherits_place() {
            let reason =
                format!("a cluster has at most {tasks_max} tasks, a node {TASKS_PER_NODE_MAX}");
            return Err(CommandOutcome::refused("limit", reason));
        }
        Ok(())
    }

    pub(in crate::logic::state) fn task_stop(&mut self, number: TaskNumber) -> CommandOutcome {
        let Some(service) = self.tasks.get(&number).map(|task| task.service.clone()) else {
            return CommandOutcome::refused("not_found", format!("no task {}", number.0));
        };
        self.mark_task_unwanted(number);
        self.update_health_of(Some(&service));
        CommandOutcome::Done
    }

    /// Marks a task as unwanted, so that its node stops it. If the task belongs to an unfinished
    /// run of a schedule, that run is recorded as failed.
    pub(in crate::logic::state) fn mark_task_unwanted(&mut self, number: TaskNumber) {
        let Some(task) = self.tasks.get_mut(&number) else { return };
        task.should_run = false;
        let service = task.service.clone();
        let node = task.node;
        self.fail_unfinished_run(&service, number, node);
    }

    /// Deletes the record of a task, and frees its address. Refuses unless the task is unwanted and
    /// has ended, or its node was removed.
    pub(in crate::logic::state) fn task_forget(&mut self, number: TaskNumber) -> CommandOutcome {
        let Some(task) = self.tasks.get(&number) else {
            return CommandOutcome::refused("not_found", format!("no task {}", number.0));
        };
        let is_node_removed = !self.nodes.contains_key(&task.node);
        if !is_node_removed && (task.should_run || !task.last_report.state.ended()) {
            return CommandOutcome::refused("stale", format!("task {} has not ended", number.0));
        }
        let service = task.service.clone();
        let node = task.node;

        // Remember where the service's bind mounts were used, so that its next task finds the
        // files.
        if self.allows(levels::HOST_PATHS) {
            let has_host_paths =
                self.spec_of(task).is_some_and(|spec| spec.host_paths().next().is_some());
            if let Some(service) = self.services.get_mut(&service) {
                service.last_node = has_host_paths.then_some(node);
            }
        }
        // Remember that the server may have the task's log.
        if self.allows(levels::FORMER_NODES)
            && !self.is_device(node)
            && let Some(service) = self.services.get_mut(&service)
        {
            let former = service.former_nodes.get_or_insert_default();
            former.retain(|other| *other != node);
            former.push(node);
            former.retain(|other| self.nodes.contains_key(other));
        }
        // If the task belongs to an unfinished run of a schedule, that run has failed.
        self.fail_unfinished_run(&service, number, node);

        // Save the task's host name in the service before the task is gone.
        self.pin_hostname_number(&service);
        self.release_task_address(number);
        self.tasks.remove(number);
        self.drop_unused_specs(&service);
        self.update_health_of(Some(&service));
        CommandOutcome::Done
    }

    /// Records the status reports that `node` has sent about its tasks, and reacts to the changes.
    /// Reports about tasks of other nodes are ignored.
    pub(in crate::logic::state) fn record_task_reports(
        &mut self,
        node: NodeId,
        reports: Vec<TaskReport>,
    ) -> CommandOutcome {
        // Older releases do not store the start times of processes.
        let records_start_time = self.all_members_support(levels::COMPOSE_RULES);
        for report in reports.into_iter().take(TASKS_PER_NODE_MAX) {
            let report = self.trim_task_report(report);
            if let Some(change) = self.store_task_report(node, report, records_start_time) {
                self.react_to_task_change(node, &change);
                self.add_task_events(node, &change);
            }
        }
        self.advance_last_passes();
        self.update_service_health();
        CommandOutcome::Done
    }

    /// Stores `report` in the record of its task, and returns what has changed. Returns `None` if
    /// `node` has no such task.
    ///
    /// `records_start_time` says whether to store when a new process appeared. It is false while
    /// some manager runs an older release, which would not store that time.
    fn store_task_report(
        &mut self,
        node: NodeId,
        report: TaskReport,
        records_start_time: bool,
    ) -> Option<TaskChange> {
        // A new process gets the current values of the secrets, unless its device keeps earlier ones.
        let task = self.tasks.get(&report.number)?;
        let has_other_secrets = report.pid != task.last_report.pid
            && task.secrets_fingerprint.is_some()
            && !(task.has_run() && self.keeps_inputs(task))
            && !self.has_current_secrets(task);

        let task = self.tasks.get_mut(&report.number).filter(|task| task.node == node)?;
        task.secrets_fingerprint.take_if(|_| has_other_secrets);
        let before = std::mem::replace(&mut task.last_report, report);
        if task.last_report.pid != before.pid {
            // The timeout of a `disco stop` applies only to the process that it stopped.
            task.stop_timeout_ms = None;
            if records_start_time && task.last_report.pid != 0 {
                // The task has a new process. Use the time of this log entry as its start time.
                task.started_ms = Some(self.stamp_ms);
            }
        }
        // A new task that waits for its turn is as down as the former one.
        let is_waiting =
            task.last_report.turn.as_ref().is_some_and(|it| it.stage == TurnStage::Waiting);
        if task.last_report.down.is_some() {
            task.down_since_ms.get_or_insert(self.stamp_ms);
        } else if !is_waiting {
            task.down_since_ms = None;
        }
        // Remember that the task has reached the state `Running` at least once.
        task.started |= task.last_report.state == TaskState::Running;
        Some(TaskChange {
            service: task.service.clone(),
            version: task.version,
            should_run: task.should_run,
            // The task's program has begun to execute, even if it never became `Running`.
            has_run: task.has_run(),
            before,
            current: task.last_report.clone(),
        })
    }

    /// Updates the records that depend on a task's status, after `node` has sent a new report about
    /// it. Each step checks for itself whether the report concerns it.
    fn react_to_task_change(&mut self, node: NodeId, change: &TaskChange) {
        let TaskChange { service, before, current, .. } = change;
        let number = current.number;

        // A deleted task's IP address is held back while the task might still run. A node stops
        // deleted tasks before it starts any that were created after the deletion. So a report
        // about such a later task frees the address.
        if let Some(addresses) = &mut self.addresses {
            addresses.release_quarantined(node, number);
        }

        // A new task may take over files from the container that it replaces, or from old volumes
        // that are merged into its own. The node copies them before the program starts. So once the
        // task has run, the old container and volumes are no longer needed.
        if change.has_run {
            self.finish_hand_over(number);
            self.finish_merges(number);
        }

        if change.should_run {
            self.update_service_from_report(change);
        }
        if let Some(baseline) = &current.baseline {
            self.record_baseline(service, baseline);
        }
        // If the task is a run of a cron job and has ended, record the result of that run.
        self.run_ended(service, current);

        // Record that the task's volumes now contain data, and whether it has finished initializing
        // them.
        self.mark_task_volumes_filled(number);
        self.note_missing_folders(number);
        self.note_finished_first_start(number);
        self.record_imports(node, before, current);
        // Record which image has run on the volumes, because that can make a rollback unsafe.
        self.record_image_run(number, before);
        self.note_device_version(number);
    }

    /// Updates a service's record with what one of its tasks has reported. Call it only for a task
    /// that is meant to run, not for one that is being stopped.
    fn update_service_from_report(&mut self, change: &TaskChange) {
        let TaskChange { service, before, current, .. } = change;

        // Record the uploaded files that the node did not copy into a volume, because they would
        // overwrite the service's data.
        self.record_unapplied_uploads(service, change.version, current);
        // If this task ran the command that precedes an update (`update.before`, such as a database
        // migration) and has succeeded, let that update continue.
        self.note_migration(service, current);
        // Record when a job has finished. A failover compares this time with that of the restored
        // backup, to decide whether the job must run again.
        let is_replaced = || {
            self.tasks.get(&current.number).is_some_and(|it| self.successor_in_turn(it).is_some())
        };
        if current.state == TaskState::Exited && before.state != TaskState::Exited && !is_replaced()
        {
            self.note_finished_task(service);
            self.record_migrated_volumes(service);
        }
        if current.is_long_running.is_some()
            && let Some(service) = self.services.get_mut(service)
        {
            service.long_running.get_or_insert(LongRunning::Reported);
        }
        // Record the published ports on which the task listens now, because the tasks of later
        // versions must open them too.
        self.note_served_ports(current.number, before);
    }

    /// Adds the events `task.exited` and `task.started` for a task on `node` that has exited or
    /// started.
    fn add_task_events(&mut self, node: NodeId, change: &TaskChange) {
        let TaskChange { service, before, current, .. } = change;
        let subject = format!("{service}.{}", current.number.0);
        let node_name =
            self.nodes.get(&node).map_or_else(|| node.to_string(), |it| it.name.clone());
        let spec = self.services.get(service).map(ServiceRecord::spec);

        // Cron jobs, `disco run` and image builds start and end all the time. Mark their events as
        // routine, so that they do not displace important ones. `None` is the default importance.
        let is_cron_job = spec.is_some_and(|spec| spec.schedule.is_some());
        let is_run_or_build = awaits_program(service);
        // So do the tasks of a fleet.
        let on_device = self.is_device(node).then_some(Importance::Routine);
        let normal_importance =
            (is_run_or_build || is_cron_job).then_some(Importance::Routine).or(on_device);

        if let Some((description, importance)) = exit_event(change, spec, normal_importance) {
            let text = format!("on {node_name}: {description}");
            self.event_with_importance(importance.or(on_device), "task.exited", &subject, &text);
        }
        if current.state == TaskState::Running && before.state != TaskState::Running {
            self.event_with_importance(
                normal_importance,
                "task.started",
                &subject,
                &format!("on {node_name}"),
            );
        }
    }
}

/// Whether a process of the task has ended between two reports. A task that ends while it is still
/// pending does not count, because it had no process.
fn has_ended(before: &TaskReport, current: &TaskReport) -> bool {
    current.restarts > before.restarts
        || (current.state.ended() && !before.state.ended() && before.state != TaskState::Pending)
}

/// Returns the importance of the event for a task's end, which decides how long the event is kept.
/// A task that has finished its work gets `normal_importance`, and any other unrequested end is a
/// failure.
fn importance_of_exit(
    change: &TaskChange,
    normal_importance: Option<Importance>,
) -> Option<Importance> {
    // The cluster itself has stopped the task, which needs no special mark.
    if !change.should_run {
        return None;
    }
    let was_restarted = change.current.restarts != change.before.restarts;
    let has_finished = change.current.state == TaskState::Exited && !was_restarted;
    if has_finished { normal_importance } else { Some(Importance::Failure) }
}

/// Describes a task's end for an event, like `exit code 1`.
fn describe_exit(report: &TaskReport, should_run: bool) -> String {
    match report.exit {
        _ if !should_run => "stopped".into(),
        _ if !report.error.is_empty() => report.error.clone(),
        Some(ProcessExit::Code(code)) => format!("exit code {code}"),
        Some(ProcessExit::Signal(signal)) => format!("signal {signal}"),
        Some(ProcessExit::Unknown) | None => "ended".into(),
    }
}

/// Whether a service that deploys from git has been asked to poll, or has a commit to deploy that
/// it has not begun yet.
fn has_git_work(deploy: &DeployRecord) -> bool {
    deploy.awaits_poll || (deploy.current_attempt.is_none() && deploy.next().is_some())
}

/// If the task has ended, returns the description and the importance of the event `task.exited`.
/// The importance decides how long the event is kept, and `None` means the default.
///
/// `spec` is that of the task's service. `normal_importance` applies unless the task has failed.
fn exit_event(
    change: &TaskChange,
    spec: Option<&ServiceSpec>,
    normal_importance: Option<Importance>,
) -> Option<(String, Option<Importance>)> {
    let TaskChange { service, before, current, .. } = change;
    // Only the temporary service of an image build has `builds_on`, the node on which it builds.
    let is_image_build = spec.is_some_and(|spec| spec.builds_on.is_some());
    // A build that cannot start is removed at once, so only the event keeps the reason.
    let build_did_not_start =
        is_image_build && before.state == TaskState::Pending && current.state == TaskState::Failed;
    if !has_ended(before, current) && !build_did_not_start {
        return None;
    }

    // The exit status of a `disco run` or an image build is of no interest, unless a build has
    // failed.
    let is_run_or_build = awaits_program(service);
    let is_failed_build = is_image_build && has_build_failed(change);
    if is_run_or_build && !is_failed_build {
        return Some(("its program has ended".into(), normal_importance));
    }
    Some((describe_exit(current, change.should_run), importance_of_exit(change, normal_importance)))
}

/// Whether replacing `task` needs features that its node's runner may lack. The runner is the
/// process that starts containers. It can still be from an old Disco release after the node's
/// daemon is upgraded.
fn may_need_runner_upgrade(
    task: &TaskRecord,
    running_spec: &ServiceSpec,
    new_spec: &ServiceSpec,
) -> bool {
    // If the running task already uses new container options, the runner is new enough.
    if running_spec.needs_newer_runner() {
        return false;
    }
    // An old runner also cannot copy the container's files into a volume that the update adds.
    let copies_files_into_volumes = task.files_for_successor == Some(HandOver::Volumes);
    new_spec.needs_newer_runner() || copies_files_into_volumes
}

/// Whether an image build has failed, given the `change` that ended its task. Disco kills that task
/// once it has done its work, so an end by a signal is the normal one.
fn has_build_failed(change: &TaskChange) -> bool {
    !matches!(change.current.exit, Some(ProcessExit::Signal(_)))
}

/// Truncates the lists and texts of a report, because a node could send any amount of data.
fn truncate_report(report: &mut TaskReport) {
    if let Some(baseline) = &mut report.baseline {
        baseline.statuses.truncate(LISTENING_PORTS_MAX);
    }
    if let Some(ports) = report.listening.take() {
        report.listening = Some(ports.into_iter().take(LISTENING_PORTS_MAX).collect());
    }
    report.error = bounded(&report.error, EVENT_TEXT_BYTES_MAX);
    let of_turn = report.turn.iter_mut().flat_map(|turn| &mut turn.failure);
    let of_download = report.stalled.iter_mut().map(|stalled| &mut stalled.why);
    let texts = [&mut report.unhealthy, &mut report.written_file, &mut report.down];
    for text in texts.into_iter().flatten().chain(of_turn).chain(of_download) {
        *text = bounded(text, EVENT_TEXT_BYTES_MAX);
    }
    if let Some(imports) = &mut report.imports {
        *imports = std::mem::take(imports).into_iter().take(MOUNTS_MAX).collect();
        for import in imports.values_mut() {
            import.service = bounded(&import.service, EVENT_TEXT_BYTES_MAX);
        }
    }
    // For each mount, `held_files` names the uploaded files that the node has withheld from the
    // volume, because they would overwrite data.
    if let Some(mounts) = &mut report.held_files {
        mounts.truncate(MOUNTS_MAX);
        for mount in mounts {
            mount.path = bounded(&mount.path, EVENT_TEXT_BYTES_MAX);
            mount.names.truncate(WithheldFiles::NAMES_MAX);
            for name in &mut mount.names {
                *name = bounded(name, EVENT_TEXT_BYTES_MAX);
            }
        }
    }
}

/// A task's previous and new report, and a copy of those fields of its record that are needed to
/// react to the difference.
struct TaskChange {
    service: String,
    version: u64,
    should_run: bool,
    has_run: bool,
    before: TaskReport,
    current: TaskReport,
}
