//! Advises a restart for a lost node whose machine still exists. A restart keeps all data, whereas
//! restoring or removing the node gives up the newest writes.

use disco_model::{
    machines::instance::{InstanceDesired, InstanceState},
    problem::Problem,
};
use proto::{states::NodeState, v1};

/// Returns how to bring back the node with this name, if it is lost although its instance runs, or
/// because a user has stopped the instance.
pub fn for_node(status: &v1::Status, name: &str) -> Option<String> {
    let node = status.nodes.iter().find(|node| node.name == name && node.is(NodeState::Lost))?;
    let instance = status.instances.iter().find(|instance| instance.node == node.id)?;
    let id = &instance.id;
    if instance.should_be(InstanceDesired::Running) && instance.is(InstanceState::Running) {
        Some(format!(
            "its machine may hang, so first restart it, which keeps all data: `disco instance stop \
             {id}`, and once `disco instance ls` shows it as stopped, `disco instance start {id}`"
        ))
    } else if !instance.should_be(InstanceDesired::Stopped) || instance.is_over() {
        None
    } else if instance.is(InstanceState::Stopped) {
        Some(format!("`disco instance start {id}` brings it back with all data"))
    } else {
        Some(format!(
            "its machine has not stopped yet; if it never does, force it off or reboot it in the \
             provider's console, and then run `disco instance start {id}`"
        ))
    }
}

/// Returns the text of the problem at `index`. For a lost node, the advice to restart comes right
/// after the reason, before any advice that loses data.
pub fn problem_text(status: &v1::Status, index: usize) -> String {
    let mut problem =
        status.problem_codes.get(index).and_then(|coded| Problem::read(&coded.into()));
    if let Some(Problem::NodeLost { node, why: reason, .. }) = &mut problem
        && let Some(advice) = for_node(status, node)
    {
        *reason = format!("{reason}; {advice}");
        return problem.map(|problem| problem.to_string()).unwrap_or_default();
    }
    status.problems[index].clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_advised_only_for_a_lost_node_whose_machine_can_come_back() {
        let mut status = crate::render::samples::status();
        for (state, desired, expected) in [
            ("running", "running", Some("`disco instance stop i-2`")),
            ("running", "stopped", Some("force it off")),
            ("stopped", "stopped", Some("`disco instance start i-2` brings")),
            ("stopped", "running", None),
            ("terminated", "stopped", None),
            ("running", "terminated", None),
        ] {
            (status.instances[0].state, status.instances[0].desired) =
                (state.into(), desired.into());
            let advice = for_node(&status, "n2");
            assert_eq!(advice.is_some(), expected.is_some(), "{state} {desired}");
            assert!(advice.unwrap_or_default().contains(expected.unwrap_or_default()));
        }
        (status.instances[0].desired, status.nodes[1].state) = ("running".into(), "ready".into());
        assert_eq!(for_node(&status, "n2"), None);
    }
}
