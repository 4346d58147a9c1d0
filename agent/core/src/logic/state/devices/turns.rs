//! Records the turns of devices (`model::services::task::turn`), and builds their orders.
//!
//! While a turn is *open*, both its new and its former tasks are wanted, and the device decides which
//! of them run. Once it has worked, the former tasks are unwanted, but are kept as the way back.

use crate::logic::{
    levels,
    state::{Assessor, State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    cluster::node::NodeRecord,
    projects::project::ProjectName,
    services::{
        service_record::LateNode,
        task::{
            HandOver, TaskNumber, TaskRecord,
            turn::{NewTask, PartOutcome, RestartCause, Setback, TurnChange, TurnOrder, TurnStage},
        },
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether `node` is a device that is updated only in turns.
    pub(crate) fn needs_turns(&self, node: NodeId) -> bool {
        self.allows(levels::TURNS) && self.is_device(node)
    }

    /// Whether `node` needs turns, but runs a release that cannot carry them out.
    pub(crate) fn is_too_old_for_turns(&self, node: &NodeRecord) -> bool {
        self.needs_turns(node.id) && node.feature_level < levels::TURNS
    }

    /// Returns the wanted task that replaces `former` in a turn, while the way back is kept.
    pub(crate) fn successor_in_turn(&self, former: &TaskRecord) -> Option<&TaskRecord> {
        if !self.needs_turns(former.node) {
            return None;
        }
        self.tasks.on(former.node).find(|task| {
            task.should_run
                && task.turn.as_ref().is_some_and(|part| part.replaces == Some(former.number))
                && (former.should_run || task.has_passed_turn.is_some())
        })
    }

    /// Whether `task` is unwanted, but kept because its device may still return to it.
    pub(crate) fn is_way_back(&self, task: &TaskRecord) -> bool {
        !task.should_run && self.successor_in_turn(task).is_some()
    }

    /// Whether `task` is a new or a former task of an open turn.
    pub(crate) fn is_in_open_turn(&self, task: &TaskRecord) -> bool {
        task.open_part().is_some() || (task.should_run && self.successor_in_turn(task).is_some())
    }

    /// Returns why the download has stalled that the device of `task` makes for the version which is
    /// meant for it.
    pub(crate) fn stalled_download<'a>(&self, task: &'a TaskRecord) -> Option<&'a str> {
        let stalled = task.last_report.stalled.as_deref().filter(|_| task.should_run)?;
        let meant = self.version_for(self.services.get(&task.service)?, task.node);
        (Some(stalled.version) >= meant).then_some(&stalled.why)
    }

    /// See `TaskOrder::keeps_inputs`.
    pub(in crate::logic::state) fn keeps_inputs(&self, task: &TaskRecord) -> bool {
        let Some(service) = self.services.get(&task.service) else { return false };
        self.needs_turns(task.node)
            && (self.successor_in_turn(task).is_some() || self.is_outdated(service, task))
    }

    /// Carries out a `change` to a turn of the device `node`.
    pub(in crate::logic::state) fn change_turn(
        &mut self,
        node: NodeId,
        change: TurnChange,
    ) -> CommandOutcome {
        let is_part = |state: &State, number: &TaskNumber| {
            state
                .tasks
                .get(number)
                .is_some_and(|task| task.node == node && task.should_run && task.turn.is_some())
        };
        match change {
            TurnChange::Begin(tasks) => {
                if let Err(refused) = self.begin_turn(node, tasks) {
                    return refused;
                }
            }
            TurnChange::Worked(tasks) => {
                for number in tasks {
                    if is_part(self, &number) {
                        self.pass_part(number);
                    }
                }
            }
            TurnChange::End(outcomes) => {
                for outcome in outcomes {
                    if is_part(self, &outcome.task) {
                        self.end_part(outcome);
                    }
                }
            }
        }
        self.update_service_health();
        CommandOutcome::Done
    }

    /// Places the new `tasks` of a turn. Refuses if the state has changed since the leader's plan.
    fn begin_turn(&mut self, node: NodeId, tasks: Vec<NewTask>) -> Result<(), CommandOutcome> {
        let is_current = |new: &NewTask| {
            let Some(service) = self.services.get(&new.service) else { return false };
            let former = new.part.replaces.map(|number| self.tasks.get(&number));
            let is_replaceable = |former: &TaskRecord| {
                former.should_run
                    && former.node == node
                    && former.service == new.service
                    && !self.is_in_open_turn(former)
            };
            let has_version = former.flatten().is_some_and(|it| it.version == new.version)
                || self.version_for(service, node) == Some(new.version);
            has_version
                && service
                    .specs
                    .get(&new.version)
                    .is_some_and(|it| self.lacks_address(&new.service, it).is_none())
                && former.is_none_or(|former| former.is_some_and(is_replaceable))
        };
        let takes_tasks =
            self.nodes.get(&node).is_some_and(|it| it.is_device() && self.takes_tasks(it));
        let Some(first) = tasks.first().filter(|_| takes_tasks && tasks.iter().all(is_current))
        else {
            return Err(CommandOutcome::refused("stale", "the turn is outdated".into()));
        };
        let project = ProjectName::from_full_name(&first.service);
        for new in &tasks {
            let spec = self.services[&new.service].specs[&new.version].clone();
            self.place_volumes(&spec, node)?;
        }

        let earlier =
            self.tasks.on(node).filter(|it| it.turn.is_some() && project.owns(&it.service));
        for number in Vec::from_iter(earlier.map(|task| task.number)) {
            self.task_mut(number).turn = None;
        }
        for new in tasks {
            self.place_part(node, new);
        }
        Ok(())
    }

    fn place_part(&mut self, node: NodeId, NewTask { service, version, part }: NewTask) {
        let mut hostname_suffix = self.pin_hostname_number(&service);
        let (mut predecessor, mut down_since_ms) = (None, None);
        if let Some(former) = part.replaces.map(|number| self.task_mut(number)) {
            former.restart_cause.take_if(|cause| *cause == RestartCause::Request);
            if part.takes_files {
                former.files_for_successor = Some(HandOver::All);
            }
            if former.files_for_successor.is_some() {
                predecessor = Some(former.number);
                hostname_suffix = Some(former.hostname_suffix.unwrap_or(former.number.0));
            }
            down_since_ms = if part.was_down { former.down_since_ms } else { None };
        }
        // An owner that is in the same turn has been placed already, and is the newest task.
        let owner = self.services[&service].specs[&version].network_owner();
        let owners = self.tasks.on(node).filter(|it| it.should_run && Some(&*it.service) == owner);
        let joins = owners.last().map(|task| task.number);

        let number =
            self.create_task(&service, version, node, (predecessor, hostname_suffix), joins);
        let task = self.task_mut(number);
        (task.turn, task.down_since_ms) = (Some(Box::new(part)), down_since_ms);
        if !part.is_restart
            && let Some(late) = self.late_node_mut(&service, node)
        {
            (late.failure, late.excuse) = (None, None);
        }
    }

    /// Records that the turn of the new task `number` has worked.
    fn pass_part(&mut self, number: TaskNumber) {
        self.keep_new_task(number);
        let TaskRecord { service, node, turn, .. } = self.tasks[&number].clone();
        let is_update = turn.is_some_and(|part| !part.is_restart);
        if is_update
            && let Some(late) =
                self.services.get_mut(&service).and_then(|it| it.late_update.as_mut())
        {
            late.nodes.remove(&node);
        }
        self.note_device_version(number);
    }

    /// Lets the new task `number` take the place of its former one.
    fn keep_new_task(&mut self, number: TaskNumber) {
        let task = self.task_mut(number);
        task.has_passed_turn = Some(true);
        if let Some(former) = task.turn.as_ref().and_then(|part| part.replaces) {
            self.switch_tasks(former, number);
        }
    }

    /// Makes the task `loser` unwanted, and lets those that share its network join `winner`.
    fn switch_tasks(&mut self, loser: TaskNumber, winner: TaskNumber) {
        self.mark_task_unwanted(loser);
        let guests = self.tasks.on(self.tasks[&winner].node);
        let guests = guests.filter(|task| task.shares_network_with == Some(loser));
        for guest in Vec::from_iter(guests.map(|task| task.number)) {
            self.task_mut(guest).shares_network_with = Some(winner);
        }
    }

    fn end_part(&mut self, PartOutcome { task: number, has_returned, setback }: PartOutcome) {
        let task = self.tasks[&number].clone();
        let part = **task.turn.as_ref().expect("the caller has found the part");
        let former = part.replaces.and_then(|number| self.tasks.get(&number));
        let former = former
            .filter(|it| self.successor_in_turn(it).is_some())
            .map(|it| (it.number, it.version));
        if !has_returned {
            self.keep_new_task(number);
        } else if let Some((former, _)) = former {
            self.return_to(former, &task);
        } else {
            self.mark_task_unwanted(number);
        }
        self.task_mut(number).turn = None;

        let Some(service) = self.services.get(&task.service) else { return };
        let is_meant = self.version_for(service, task.node) <= Some(task.version);
        if let Some(setback) = setback.filter(|_| is_meant) {
            self.record_setback(&task, former.map(|(_, version)| version), setback);
        }
        if !has_returned {
            self.note_device_version(number);
        } else if part.replaces.is_some() || task.has_passed_turn.is_some() {
            self.set_device_version(&task.service, task.node, former.map(|(_, version)| version));
        }
    }

    /// Makes the task `former` wanted again in place of `failed`, whose files and volumes it has got
    /// back.
    fn return_to(&mut self, former: TaskNumber, failed: &TaskRecord) {
        let part = failed.turn.as_deref().copied().unwrap_or_default();
        let service = self.services.get(&failed.service);
        let is_meant =
            service.is_some_and(|it| self.version_for(it, failed.node) <= Some(failed.version));
        let task = self.task_mut(former);
        task.should_run = true;
        // Only another attempt with the same version takes the files again.
        if part.is_restart {
            task.files_for_successor.take_if(|it| *it == HandOver::All);
        } else if part.takes_files && is_meant {
            task.files_for_successor = Some(HandOver::All);
        }
        self.forget_image_run(failed, former);
        let task = self.task_mut(failed.number);
        (task.inherits_files_from, task.files_for_successor) = (None, None);
        self.switch_tasks(failed.number, former);
    }

    fn record_setback(&mut self, task: &TaskRecord, old_version: Option<u64>, setback: Setback) {
        let Some(service) = self.services.get_mut(&task.service) else { return };
        let late = service.late_update.get_or_insert_default().nodes.entry(task.node).or_default();
        (late.old_version, late.turn_ms) = (old_version.or(late.old_version), None);
        match setback {
            Setback::Repeat => late.is_repeated = Some(true),
            Setback::Failure(reason, excuse) => {
                let reason = bounded(&reason, 2 * EVENT_TEXT_BYTES_MAX);
                let text = format!("the update failed on a node: {reason}");
                (late.failure, late.excuse) = (Some(reason), excuse);
                self.event("service.updated", &task.service, &text);
            }
        }
    }

    /// Lets the device `node` restart its tasks of the service `name` in a turn. If the service's
    /// update has failed there, the device tries that again.
    pub(in crate::logic::state) fn request_restart_in_turn(&mut self, name: &str, node: NodeId) {
        let wanted = self.tasks_on(&self.services[name], node).filter(|task| task.should_run);
        for number in Vec::from_iter(wanted.map(|task| task.number)) {
            self.task_mut(number).restart_cause.get_or_insert(RestartCause::Request);
        }
        if let Some(late) = self.late_node_mut(name, node) {
            late.forget_attempts();
        }
    }

    fn late_node_mut(&mut self, service: &str, node: NodeId) -> Option<&mut LateNode> {
        self.services.get_mut(service)?.late_update.as_mut()?.nodes.get_mut(&node)
    }

    fn task_mut(&mut self, number: TaskNumber) -> &mut TaskRecord {
        self.tasks.get_mut(&number).expect("the caller has found the task")
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the value of `TaskOrder::turn`.
    pub(in crate::logic::state) fn turn_order(&self, task: &TaskRecord) -> Option<TurnOrder> {
        let part = **task.turn.as_ref().filter(|_| task.should_run)?;
        let service = self.services.get(&task.service)?;
        let assessor = Assessor::new(self);
        Some(TurnOrder {
            part,
            deadline_ms: assessor.deadline_ms(service),
            is_job: assessor.is_job(service),
            ports: self.ports_to_serve(service, task),
            is_superseded: !part.is_restart
                && self.version_for(service, task.node) > Some(task.version),
            reported: task.last_report.turn.as_deref().cloned().unwrap_or_default(),
        })
    }

    /// Whether the new task of a turn serves in place of `former` by now.
    pub(in crate::logic::state) fn is_replaced_in_turn(&self, former: &TaskRecord) -> bool {
        let report = self.successor_in_turn(former).and_then(|it| it.last_report.turn.as_ref());
        report.is_some_and(|report| matches!(report.stage, TurnStage::Ready | TurnStage::Worked))
    }
}
