//! Reports for devices how their turns go. The simulator and the supervisor's tests cover how a
//! device comes to these outcomes.

use super::cluster::Cluster;
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    network::table::NetworkAttachment,
    projects::project::ProjectName,
    services::task::{
        TaskNumber, TaskRecord, TaskReport, TaskState,
        turn::{TurnReport, TurnStage, WayBack},
    },
};
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq)]
pub enum Behaviour {
    Works,
    Crashes,
    Hangs,
}

impl Cluster {
    /// Lets the present devices report on their turns, in which each new task has this `behaviour`.
    /// A turn that has worked settles with the next report. Returns the new and the former tasks.
    pub fn report_turns(
        &mut self,
        behaviour: impl Fn(&Cluster, &TaskRecord) -> Behaviour,
    ) -> Vec<TaskNumber> {
        let mut turns = BTreeMap::<(NodeId, ProjectName), Vec<_>>::new();
        for task in self.state.tasks.values().filter(|it| it.should_run && it.turn.is_some()) {
            if self.state.nodes.get(&task.node).is_some_and(|it| it.state != NodeState::Lost) {
                let parts = turns
                    .entry((task.node, ProjectName::from_full_name(&task.service)))
                    .or_default();
                parts.push((task.clone(), behaviour(self, task)));
            }
        }
        let mut tasks = Vec::new();
        for parts in turns.into_values() {
            let stages = Vec::from_iter(parts.iter().map(|part| self.next_stage(part, &parts)));
            for ((task, behaviour), (stage, has_failed)) in parts.iter().zip(stages) {
                self.report_part(
                    task.number,
                    *behaviour,
                    TurnReport {
                        stage,
                        failure: has_failed.then(|| "did not stay up: exit code 1".into()),
                        is_disturbed: false,
                    },
                );
                tasks.push(task.number);
                tasks.extend(task.turn.as_ref().and_then(|part| part.replaces));
            }
        }
        tasks
    }

    /// Returns the stage of a part among these `parts`, and whether its own task has failed.
    fn next_stage(
        &self,
        own: &(TaskRecord, Behaviour),
        parts: &[(TaskRecord, Behaviour)],
    ) -> (TurnStage, bool) {
        let spec = |task: &TaskRecord| &self.service(&task.service).specs[&task.version];
        let counts = |task: &TaskRecord| task.turn.as_ref().is_some_and(|part| !part.was_down);
        let waits = |task: &TaskRecord| {
            let awaited = |other: &TaskRecord| {
                spec(task).after.iter().flatten().any(|it| *it.0 == other.service)
            };
            parts.iter().any(|(other, behaviour)| {
                *behaviour != Behaviour::Works && counts(other) && awaited(other)
            })
        };
        let fails = |(task, behaviour): &(TaskRecord, Behaviour)| {
            let is_late = self.now.wall >= task.placed_ms + spec(task).update_deadline_ms();
            counts(task)
                && !waits(task)
                && (*behaviour == Behaviour::Crashes || (*behaviour == Behaviour::Hangs && is_late))
        };
        let hangs = |(task, behaviour): &(TaskRecord, Behaviour)| {
            counts(task) && *behaviour == Behaviour::Hangs
        };
        let is_superseded = |(task, _): &(TaskRecord, Behaviour)| {
            let order =
                self.state.orders_of(task.node).into_iter().find(|it| it.number == task.number);
            task.open_part().is_some()
                && order.and_then(|it| it.turn).is_some_and(|it| it.is_superseded)
        };

        let task = &own.0;
        let stage = if parts.iter().any(fails) || parts.iter().any(is_superseded) {
            match task.turn.as_ref().expect("it is a part").way_back {
                WayBack::Closed if !waits(task) => TurnStage::Stayed,
                WayBack::IfItFails if !waits(task) && !fails(own) => TurnStage::Stayed,
                _ => TurnStage::Returned,
            }
        } else if waits(task) {
            TurnStage::Waiting
        } else if parts.iter().any(hangs) {
            if hangs(own) { TurnStage::Trying } else { TurnStage::Ready }
        } else if task.has_passed_turn.is_some() {
            TurnStage::Settled
        } else {
            TurnStage::Worked
        };
        (stage, fails(own))
    }

    /// Reports `turn` for the new task `number`, and the states that it and its former task have then.
    pub fn report_part(&mut self, number: TaskNumber, behaviour: Behaviour, turn: TurnReport) {
        use TaskState::{Exited, Failed, Held, Pending, Running, Starting};
        let part = **self.state.tasks[&number].turn.as_ref().expect("it is a part");
        let own = if behaviour == Behaviour::Works { Running } else { Starting };
        let (new, former) = match turn.stage {
            TurnStage::Waiting => (Pending, Running),
            TurnStage::Trying if !part.stops_first => (own, Running),
            TurnStage::Trying | TurnStage::Ready | TurnStage::Stayed => (own, Held),
            TurnStage::Worked | TurnStage::Settled => (own, Exited),
            TurnStage::Returned => (Failed, Running),
        };
        let is_down = new == Starting && behaviour == Behaviour::Crashes;
        let mut reports = vec![TaskReport {
            turn: Some(Box::new(turn)),
            down: is_down.then(|| "exit code 1".into()),
            ..self.report_with_state(number, new)
        }];
        let formers = part.replaces.filter(|it| self.state.tasks.contains_key(it));
        reports.extend(formers.map(|number| self.report_with_state(number, former)));

        let node = self.state.tasks[&number].node;
        let tasks = self.state.changed_task_reports(node, &reports);
        if !tasks.is_empty() {
            self.apply(disco_model::command::Command::TaskSeen { node, tasks });
        }
    }

    fn report_with_state(&self, number: TaskNumber, state: TaskState) -> TaskReport {
        let runs = matches!(state, TaskState::Running | TaskState::Starting);
        let attachment =
            self.state.tasks[&number].address.filter(|_| runs).map(|_| NetworkAttachment::Routed);
        TaskReport { state, pid: runs.into(), attachment, ..TaskReport::pending(number) }
    }
}
