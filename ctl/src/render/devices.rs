//! Summarizes devices, of which a cluster may have too many to list.

use crate::terminal::{
    names::shown,
    text::{counted, plain},
};
use disco_model::base::listing;
use proto::{states::NodeState, v1};

/// Overviews list the devices, or their tasks, only if there are at most this many.
pub const LISTED_MAX: usize = 10;

/// Returns a line like `120 devices: 97 online, 23 absent, 5 behind`, or an empty text without
/// devices.
pub fn summary(status: &v1::Status) -> String {
    let devices = || status.nodes.iter().filter(|node| node.is_device());
    let all = devices().count();
    if all == 0 {
        return String::new();
    }
    let absent = devices().filter(|node| node.is(NodeState::Lost)).count();
    let behind = devices().filter(|node| !what_is_behind(node).is_empty()).count();
    let parts = nonzero(&[(absent, "absent"), (behind, "behind")]);
    let pointer = if all > LISTED_MAX { "; `disco node ls` lists them" } else { "" };
    format!("{}: {} online{parts}{pointer}\n", counted(all, "device"), all - absent)
}

/// Returns the names of what the device has in an old version: services, and `disco` itself.
pub fn what_is_behind(node: &v1::Node) -> Vec<String> {
    let mut names = Vec::from_iter(node.behind.iter().map(|name| plain(name)));
    if node.is_release_behind {
        let failure =
            if node.upgrade_failure.is_empty() { "" } else { " (its upgrade has failed)" };
        names.push(plain(format!("disco {}", node.release).trim_end()) + failure);
    }
    names
}

/// Returns a note on the devices that lack the newest version of `service`, if there are any.
pub fn lag(service: &v1::Service) -> Option<String> {
    let devices = service.devices.as_ref().filter(|devices| devices.behind > 0)?;
    let without_label = format!("without {}", plain(&devices.only));
    let parts = nonzero(&[
        (devices.absent as usize, "absent"),
        (devices.failed.len(), "failed"),
        (devices.stalled.len(), "stalled"),
        (devices.excluded as usize, without_label.as_str()),
    ]);
    let detail = parts.strip_prefix(", ").map(|it| format!(" ({it})")).unwrap_or_default();
    Some(format!("{} behind{detail}", counted(devices.behind as usize, "device")))
}

/// Returns the lines with which a command that has updated `service` reports the devices that lack
/// its version.
pub fn left_behind(service: &v1::Service) -> Vec<String> {
    let Some(devices) = &service.devices else { return Vec::new() };
    let name = shown(&service.name);
    let mut lines = Vec::new();
    if devices.absent > 0 {
        let absent = counted(devices.absent as usize, "absent device");
        lines.push(format!("{name}: {absent} will update later"));
    }
    if devices.excluded > 0 {
        let excluded = counted(devices.excluded as usize, "device");
        let label = plain(&devices.only);
        lines
            .push(format!("{name}: `update.only` leaves out {excluded} without the label {label}"));
    }
    let faults = [
        (&devices.failed, format!("the update of {name} has failed")),
        (&devices.stalled, format!("the update of {name} has stalled")),
        (&devices.down, format!("{name} is down")),
    ];
    for (names, what) in faults.iter().filter(|(names, _)| !names.is_empty()) {
        lines.push(format!("warning: {what} on {}; `disco status` says why", some_of(names)));
    }
    lines
}

/// Joins the first few `names`, and counts the others. The result is safe for a terminal.
pub fn some_of(names: &[String]) -> String {
    plain(&listing::some_of(names))
}

/// Takes the tasks of each service that runs on many devices out of `services`, and returns a line
/// that counts them instead.
pub fn summarize_tasks(services: &mut Vec<v1::Service>) -> String {
    let is_large = |it: &mut v1::Service| it.devices.is_some() && it.tasks.len() > LISTED_MAX;
    let line = |service: v1::Service| {
        let lag = lag(&service).map(|lag| format!("; {lag}")).unwrap_or_default();
        let name = plain(&shown(&service.name));
        let online = counted(service.desired as usize, "online device");
        format!("{name} runs on {} of {online}{lag}\n", service.running)
    };
    services.extract_if(.., is_large).map(line).collect()
}

/// Returns a text like `, 2 absent, 1 behind`, without the counts that are 0.
fn nonzero(counts: &[(usize, &str)]) -> String {
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    counts.map(|(count, what)| format!(", {count} {what}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        render::{public::PublicSection, samples, status},
        terminal::text::Paint,
    };

    #[test]
    fn the_status_of_hundreds_of_devices_fits_on_a_screen() {
        let mut cluster = samples::status();
        assert_eq!(summary(&cluster), "");
        for number in 0..300 {
            cluster.nodes.push(v1::Node {
                id: format!("d{number}"),
                name: format!("shop{number}"),
                role: "device".into(),
                state: if number < 100 { "lost" } else { "ready" }.into(),
                behind: Vec::from_iter((number < 7).then(|| "web".to_owned())),
                ..Default::default()
            });
        }
        let text =
            status::blocks(&cluster, &PublicSection::default(), None, 0, Paint::off()).concat();
        assert!(text.contains("300 devices: 200 online, 100 absent, 7 behind"), "{text}");
        assert!(text.lines().count() < 40 && !text.contains("shop"), "{text}");
        let listed = status::nodes(&cluster, true, 0, Paint::off());
        assert_eq!(listed.lines().filter(|line| line.contains("web")).count(), 7);
    }
}
