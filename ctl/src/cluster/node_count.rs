//! Sets the number of nodes and waits until the cluster has that many. The cluster first commits
//! the new number to its log; then the leader starts or terminates instances.

use super::client::{CallError, Client};
use super::status_watch::STILL_MAX;
use super::status_watch::StatusWatch;
use crate::render::status::is_ready;
use crate::terminal::{compact, message::Failure};
use disco_model::{
    base::limits::SETUP_MS_MAX,
    machines::instance::{InstanceDesired, InstanceState},
};
use proto::v1::{self, write_request};
use std::time::{Duration, Instant};

/// How long to wait for the right number of voters once all nodes are ready. The wait needs a limit
/// because the cluster may never reach this number: some nodes are not allowed to become managers,
/// and only managers vote.
const VOTES_MAX: Duration = Duration::from_secs(15);
/// How long to wait for the next node while a machine boots. By default, the leader waits as long.
const BOOT_MAX: Duration = Duration::from_millis(SETUP_MS_MAX).saturating_add(STILL_MAX);

pub async fn set(client: &mut Client, nodes: u32) -> Result<v1::WriteReply, CallError> {
    client.write(write_request::Op::Scale(v1::ScaleRequest { nodes })).await
}

/// Why the wait ended before the nodes were ready.
pub enum NotReady {
    /// No node answers, or the cluster refuses a request.
    Call(CallError),
    /// There was no progress for [`STILL_MAX`], or no booting machine has joined in time.
    Still(Failure),
    /// In the meantime, the cluster was scaled to this number of nodes.
    Changed(u32),
}

impl NotReady {
    pub fn failure(self, nodes: u32) -> Failure {
        match self {
            NotReady::Call(error) => {
                error.failure(format!("the cluster has not reached {nodes} nodes"))
            }
            NotReady::Still(failure) => failure,
            NotReady::Changed(other) => Failure::negative(format!(
                "the cluster has not reached {nodes} nodes"
            ))
            .because(format!("another client changed the number of nodes to {other} meanwhile")),
        }
    }
}

/// Waits until the requested number of nodes are ready or stopped on purpose, and no surplus
/// instance exists. Then waits at most [`VOTES_MAX`] for the right number of voters. Passes
/// progress messages and new problems to `report`.
///
/// The caller must wait for [`set`] to return first. Until then, the leader may still report the
/// old number of nodes, which would look like a change by another client.
///
/// # Errors
/// There was no progress for two minutes (twelve while a machine boots), no node answers, or the
/// cluster was scaled to another number.
pub async fn until_ready(
    client: &mut Client,
    nodes: u32,
    mut report: impl FnMut(&str),
) -> Result<v1::Status, NotReady> {
    let mut last_line = String::new();
    let mut last_change = Instant::now();
    let mut most_ready = 0;
    let mut last_join = Instant::now();
    let mut ready_since: Option<Instant> = None;
    let mut problems: Vec<String> = Vec::new();
    let mut watch = StatusWatch::impatient();
    loop {
        let status = watch.next(client).await.map_err(NotReady::Call)?;
        client.learn(status);
        if status.desired_nodes != nodes {
            return Err(NotReady::Changed(status.desired_nodes));
        }

        let progress = Progress::of(status);
        if progress.ready > most_ready {
            (most_ready, last_join) = (progress.ready, Instant::now());
        }
        let awaits_boot = !progress.all_ready(nodes) && status.instances.iter().any(is_booting);
        let mut line = progress.line(nodes);
        if awaits_boot && last_join.elapsed() > STILL_MAX {
            line.push_str(", waiting for a new machine to boot and join");
        }
        if line != last_line {
            compact::step(&line, &mut report);
            last_line = line;
            last_change = Instant::now();
        }
        // A new problem restarts the timeout. It is printed only while nodes are still awaited.
        for problem in status.problems.iter().filter(|p| !problems.contains(p)) {
            last_change = Instant::now();
            if progress.all_ready(nodes) {
                continue;
            }
            report(problem);
        }
        problems.clone_from(&status.problems);

        if progress.all_ready(nodes) {
            let since = *ready_since.get_or_insert_with(Instant::now);
            if progress.votes_as_wanted(status.managers) || since.elapsed() > VOTES_MAX {
                if status.servers().any(|node| node.cannot_be_called) {
                    problems.iter().for_each(|problem| report(&format!("warning: {problem}")));
                }
                return Ok(status.clone());
            }
        } else {
            ready_since = None;
        }

        // While a machine boots, only a newly ready node restarts the timeout. Otherwise, replacing
        // machines that never join would look like progress for ever.
        let (since, limit) =
            if awaits_boot { (last_join, BOOT_MAX) } else { (last_change, STILL_MAX) };
        if since.elapsed() > limit {
            let failure = Failure::negative(format!("the cluster has not reached {nodes} nodes"))
                .because(format!("{last_line}; no progress for {} s", limit.as_secs()));
            let failure = problems.into_iter().fold(failure, Failure::because);
            return Err(NotReady::Still(
                failure.hint("the cluster keeps trying; `disco status` shows the progress"),
            ));
        }
    }
}

/// Whether the machine is starting or running, and its node has yet to join.
fn is_booting(instance: &v1::Instance) -> bool {
    instance.node.is_empty()
        && instance.problem.is_empty()
        && instance.should_be(InstanceDesired::Running)
        && (instance.is(InstanceState::Pending) || instance.is(InstanceState::Running))
}

/// Whether an administrator has stopped the instance of this node on purpose.
fn is_stopped_on_purpose(status: &v1::Status, node: &v1::Node) -> bool {
    status.instances.iter().any(|i| i.node == node.id && i.should_be(InstanceDesired::Stopped))
}

/// Whether there is a leader and all wanted nodes are ready. Nodes that were stopped on purpose do
/// not have to be ready.
pub fn is_whole(status: &v1::Status) -> bool {
    status.leader.is_some()
        && status.desired_nodes > 0
        && Progress::of(status).all_ready(status.desired_nodes)
}

/// The numbers that decide whether the wait is over.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    ready: u32,
    /// Nodes that are not ready because an administrator has stopped their instances. The wait
    /// treats these nodes as ready.
    stopped_on_purpose: u32,
    /// Instances that the cluster wants to keep.
    machines: u32,
    /// Instances that the cluster wants to terminate, but that still exist.
    ending: u32,
    voters: u32,
}

impl Progress {
    /// Counts the nodes and instances in `status` that decide whether scaling has finished.
    fn of(status: &v1::Status) -> Progress {
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let (ending, staying): (Vec<_>, Vec<_>) = status
            .instances
            .iter()
            .filter(|i| !i.is_over())
            .partition(|i| i.should_be(InstanceDesired::Terminated));
        Progress {
            ready: count(status.servers().filter(|n| is_ready(n)).count()),
            stopped_on_purpose: count(
                status
                    .servers()
                    .filter(|n| !is_ready(n) && is_stopped_on_purpose(status, n))
                    .count(),
            ),
            machines: count(staying.len()),
            ending: count(ending.len()),
            voters: count(status.voters.len()),
        }
    }

    fn all_ready(&self, nodes: u32) -> bool {
        self.ready + self.stopped_on_purpose >= nodes && self.leaving(nodes) == 0
    }

    /// Returns the number of surplus instances that still exist, given a target of `nodes` nodes.
    fn leaving(&self, nodes: u32) -> u32 {
        self.machines.saturating_sub(nodes).max(self.ending)
    }

    /// Whether the cluster has the expected number of voters. That number is always odd. For
    /// example, a cluster of two nodes has one voter and one learner.
    fn votes_as_wanted(&self, managers: u32) -> bool {
        let most = (self.ready + self.stopped_on_purpose).min(managers).max(1);
        self.voters == most - (1 - most % 2)
    }

    /// Formats the progress towards `nodes` nodes, like `2 of 3 nodes ready, 1 vote`. The "votes"
    /// are the number of Raft voters. Nodes that an administrator has stopped, and nodes that are
    /// being removed, are mentioned if there are any.
    fn line(&self, nodes: u32) -> String {
        let plural = if self.voters == 1 { "" } else { "s" };
        let leaving = match self.leaving(nodes) {
            0 => String::new(),
            count => format!(", {count} still leaving"),
        };
        let resting = match self.stopped_on_purpose {
            0 => String::new(),
            count => format!(", {count} stopped on purpose"),
        };
        format!(
            "{} of {nodes} nodes ready, {} vote{plural}{resting}{leaving}",
            self.ready.min(nodes),
            self.voters
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(ready: u32, voters: u32) -> Progress {
        Progress { ready, stopped_on_purpose: 0, machines: ready, ending: 0, voters }
    }

    #[test]
    fn the_wanted_number_of_votes_is_odd_and_at_most_the_managers() {
        for (nodes, managers, voters) in
            [(1, 3, 1), (2, 3, 1), (3, 3, 3), (4, 3, 3), (4, 5, 3), (5, 5, 5), (3, 1, 1), (7, 7, 7)]
        {
            assert!(
                progress(nodes, voters).votes_as_wanted(managers),
                "{nodes} nodes, {managers} managers"
            );
            assert!(
                !progress(nodes, voters + 1).votes_as_wanted(managers),
                "{nodes} nodes, {managers} managers"
            );
        }
    }

    #[test]
    fn a_machine_that_is_still_ending_is_waited_for() {
        let mut status = crate::render::samples::status();
        status.instances.push(v1::Instance {
            id: "i-1".into(),
            state: "running".into(),
            desired: "running".into(),
            ..Default::default()
        });
        assert_eq!(
            Progress::of(&status),
            Progress { ready: 1, stopped_on_purpose: 0, machines: 2, ending: 0, voters: 2 }
        );
        assert!(
            !Progress::of(&status).all_ready(1),
            "a surplus instance that still runs must delay readiness"
        );
        status.instances[0].desired = "stopped".into();
        assert!(Progress::of(&status).all_ready(2));
        assert_eq!(
            Progress::of(&status).line(2),
            "1 of 2 nodes ready, 2 votes, 1 stopped on purpose"
        );
        status.nodes.retain(|n| n.is(proto::states::NodeState::Ready));
        status.instances[0].desired = "terminated".into();
        assert!(!Progress::of(&status).all_ready(1));
        status.instances[0].state = "terminated".into();
        assert!(Progress::of(&status).all_ready(1));
        assert_eq!(Progress::of(&status).line(1), "1 of 1 nodes ready, 2 votes");
    }
}
