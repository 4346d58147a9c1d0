//! Finds the deploys and restarts of services in the cluster's events.

use proto::{v1, wire::history::minute_of};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MarkKind {
    /// A deploy is complete.
    Deploy,
    /// A deploy has begun or was rolled back, or the service was stopped, started or scaled.
    Update,
    Restart,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mark {
    pub at_ms: u64,
    pub service: String,
    pub kind: MarkKind,
    /// The version that was deployed, what was updated, or the task and how it ended.
    pub text: String,
}

/// Returns the deploys, updates and restarts in `events` as marks for the charts' time axis, oldest
/// first.
pub fn of(events: &[v1::Event]) -> Vec<Mark> {
    let mut marks = Vec::<Mark>::new();
    let mut latest_of_task = BTreeMap::<&str, &v1::Event>::new();
    for event in events {
        match event.name.as_str() {
            "service.updated" => marks.push(of_service(event, MarkKind::Update)),
            "service.deployed" => {
                // Show a deploy only once: drop the service's update marks from the same moment, or
                // from the same minute with the same text.
                marks.retain(|it| {
                    let is_same = it.at_ms == event.at_ms
                        || minute_of(it.at_ms) == minute_of(event.at_ms) && it.text == event.text;
                    !(it.kind == MarkKind::Update && it.service == event.subject && is_same)
                });
                marks.push(of_service(event, MarkKind::Deploy));
            }
            "task.started" | "task.exited" => {
                let Some(previous) = latest_of_task.insert(&event.subject, event) else { continue };
                if previous.name == "task.exited" {
                    // Any event after an exit proves that the task was restarted, and not stopped for good.
                    // Mark the exit, because its event tells the cause.
                    marks.extend(restart(previous));
                } else if event.name == "task.started" {
                    // Two starts in a row also mean a restart, whose exit was not recorded.
                    marks.extend(restart(event));
                }
            }
            _ => {}
        }
    }
    marks.sort_by_key(|mark| mark.at_ms);
    marks
}

fn of_service(event: &v1::Event, kind: MarkKind) -> Mark {
    Mark { at_ms: event.at_ms, service: event.subject.clone(), kind, text: event.text.clone() }
}

/// Makes a restart mark from an event of a task. The task `web.3` belongs to the service `web`.
fn restart(event: &v1::Event) -> Option<Mark> {
    let (service, _) = event.subject.rsplit_once('.')?;
    let text = format!("{} {}", event.subject, event.text);
    Some(Mark { at_ms: event.at_ms, service: service.into(), kind: MarkKind::Restart, text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_is_a_restart_and_a_deploy_has_one_mark() {
        let events = [
            ("service.updated", "web"),
            ("service.updated", "db"),
            ("task.started", "web.1"),
            ("task.started", "web.2"),
            ("task.exited", "web.1"),
            ("service.deployed", "web"),
            ("task.exited", "web.2"),
            ("task.started", "web.2"),
        ];
        let event = |((name, subject), at_ms): ((&str, &str), u64)| v1::Event {
            at_ms,
            name: name.into(),
            subject: subject.into(),
            ..Default::default()
        };
        let marks = of(&Vec::from_iter(events.into_iter().zip(0..).map(event)));
        let found = Vec::from_iter(marks.iter().map(|it| (it.at_ms, it.service.as_str(), it.kind)));
        let unfinished = (1, "db", MarkKind::Update);
        assert_eq!(
            found,
            [unfinished, (5, "web", MarkKind::Deploy), (6, "web", MarkKind::Restart)]
        );
    }
}
