//! Turns what a device reports about its turn into commands, and decides whom a failure concerns.

use super::{Fleets, PlannedTurns};
use crate::logic::{
    plan::PlanInput,
    state::{Fleet, State, bounded},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    cluster::node::NodeRecord,
    command::Command,
    projects::project::ProjectName,
    services::{
        service_record::{Rollout, ServiceRecord},
        task::{
            TaskRecord,
            turn::{Excuse, PartOutcome, Setback, TurnChange, TurnReport, TurnStage},
        },
    },
};
use std::collections::BTreeMap;

/// A new task of a turn, with its device's report.
struct Part<'a> {
    task: &'a TaskRecord,
    service: &'a ServiceRecord,
    report: TurnReport,
}

impl Part<'_> {
    fn is_restart(&self) -> bool {
        self.task.turn.as_ref().is_some_and(|part| part.is_restart)
    }
}

/// Adds to `planned` the commands that record the outcomes of the turns of `device`.
pub(super) fn record<'a>(
    input: &PlanInput<'a>,
    fleets: &Fleets,
    device: &NodeRecord,
    planned: &mut PlannedTurns<'a>,
) {
    let state = input.state;
    let mut by_project = BTreeMap::<_, Vec<_>>::new();
    for task in state.tasks.on(device.id).filter(|task| task.should_run && task.turn.is_some()) {
        let Some(service) = state.services.get(&task.service) else { continue };
        let report = task.last_report.turn.as_deref().cloned().unwrap_or_default();
        by_project.entry(ProjectName::from_full_name(&task.service)).or_default().push(Part {
            task,
            service,
            report,
        });
    }

    for parts in by_project.into_values() {
        let all = |test: fn(TurnStage) -> bool| parts.iter().all(|part| test(part.report.stage));
        let change = if all(TurnStage::has_failed) {
            failure(state, fleets, device, &parts, &mut planned.commands)
        } else if all(TurnStage::has_worked) && parts.iter().any(|it| it.task.open_part().is_some())
        {
            TurnChange::Worked(parts.iter().map(|part| part.task.number).collect())
        } else if all(|stage| stage == TurnStage::Settled) {
            let outcome = |part: &Part| PartOutcome {
                task: part.task.number,
                has_returned: false,
                setback: None,
            };
            TurnChange::End(parts.iter().map(outcome).collect())
        } else {
            continue;
        };
        planned.commands.push(Command::DeviceTurn { node: device.id, change });
        planned.changed.extend(parts.iter().map(|part| part.service.name.as_str()));
    }
}

/// Returns the end of a turn whose `parts` have all returned or stayed. If the failure is that of a
/// whole update, adds the command that stops it to `commands`.
fn failure(
    state: &State,
    fleets: &Fleets,
    device: &NodeRecord,
    parts: &[Part],
    commands: &mut Vec<Command>,
) -> TurnChange {
    let has_returned = |part: &Part| part.report.stage == TurnStage::Returned;
    let culprits = || parts.iter().filter(|part| part.report.failure.is_some());
    let is_disturbed = parts.iter().any(|part| part.report.is_disturbed);
    let was_repeated =
        |part: &Part| part.service.late_node(device.id).is_some_and(|it| it.is_repeated.is_some());
    let is_repeated = is_disturbed && culprits().all(|it| has_returned(it) && !was_repeated(it));

    let mut outcomes = Vec::new();
    for part in parts {
        // Without a culprit, a later version has ended the turn.
        let culprit = part.report.failure.is_some().then_some(part).or(culprits().next());
        let setback = match culprit.filter(|_| !part.is_restart()) {
            None => None,
            Some(_) if is_repeated => has_returned(part).then_some(Setback::Repeat),
            Some(culprit) if culprit.task.number != part.task.number => {
                let reason = format!(
                    "its update belongs to that of {}, which has failed there",
                    culprit.service.name
                );
                has_returned(part).then_some(Setback::Failure(reason, Some(Excuse::OtherService)))
            }
            Some(_) => {
                let reason = describe(part, parts, device, is_disturbed);
                if !is_disturbed && fails_version(fleets, part) {
                    let roll = Rollout::Stopped(
                        bounded(&reason, EVENT_TEXT_BYTES_MAX)
                            + &state.restore_advice(part.service),
                    );
                    commands.push(Command::RolloutEnded {
                        service: part.service.name.clone(),
                        version: part.service.version,
                        roll,
                    });
                }
                Some(Setback::Failure(reason, is_disturbed.then_some(Excuse::Disturbed)))
            }
        };
        outcomes.push(PartOutcome {
            task: part.task.number,
            has_returned: has_returned(part),
            setback,
        });
    }
    TurnChange::End(outcomes)
}

/// Whether the failure of `part` fails its whole version, which may then be rolled back. It does
/// while the command that has deployed it still waits, and no device has succeeded.
fn fails_version(fleets: &Fleets, part: &Part) -> bool {
    let service = part.service;
    let is_alone = |fleet: &Fleet| fleet.newest.updated == 0 && fleet.newest.failed == 0;
    service.rollout == Rollout::InProgress
        && part.task.version == service.version
        && !service.has_resumed_rollout()
        && fleets.get(service.name.as_str()).is_none_or(is_alone)
}

/// Tells the user why the `culprit` has failed, and which `parts` keep their new version.
fn describe(culprit: &Part, parts: &[Part], device: &NodeRecord, is_disturbed: bool) -> String {
    let (task, why) = (culprit.task, culprit.report.failure.as_deref().unwrap_or_default());
    let mut text = format!("task {}.{} on {} {why}", task.service, task.number.0, device.name);
    if is_disturbed {
        text += " (the device had lost its power or its link)";
    }
    let project = ProjectName::from_full_name(&task.service);
    let staying = parts.iter().filter(|part| part.report.stage == TurnStage::Stayed);
    let staying = Vec::from_iter(staying.map(|part| project.short_name(&part.service.name)));
    if !staying.is_empty() {
        text += &format!(
            "; not rolled back, because of `rollback: false` or their data: {}",
            staying.join(", ")
        );
    }
    text
}
