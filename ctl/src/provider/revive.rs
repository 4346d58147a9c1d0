//! Starts a cluster's instances again when no leader answers, for example after a reboot.
//!
//! A leader repairs the cluster by itself, so `disco` starts instances only if there is no leader.
//! If an administrator has stopped an instance on purpose, `disco` starts that instance only if the
//! cluster needs it for a majority.

use crate::{
    cluster::client::{TimeLimits, all_lost_hint},
    project::Project,
    terminal::message::Failure,
};
use disco_model::machines::instance::{InstanceObservation, InstanceState};
use std::time::Duration;

/// Long enough for an election, and short enough not to delay the command much.
const PROBE_LIMITS: TimeLimits =
    TimeLimits { if_reachable: Duration::from_secs(4), if_unreachable: Duration::from_millis(300) };
/// The provider-specific settings for [`run`].
pub struct ReviveOptions {
    /// How long to wait for a leader's answer after instances were started.
    pub answers_within: Duration,
    /// Tells the user where to look for the cause if no leader answers.
    pub hint: &'static str,
}

/// How long to wait for a leader's answer if no instance had to be started.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// If some instances are not running and no leader answers, starts them with `start`, and waits for
/// a leader. Instances that an administrator has stopped on purpose are started only if the others
/// do not suffice.
///
/// # Errors
/// An instance does not start, or no leader answers even though all instances are running.
pub async fn run(
    project: &mut Project,
    options: ReviveOptions,
    start: impl AsyncFn(&mut Project, &[InstanceObservation]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let instances = project.list_instances()?;
    // Do nothing if all instances run, or if there is no client because the user has no certificate
    // for the cluster yet.
    if instances.iter().all(|i| i.state == InstanceState::Running) || project.client()?.is_none() {
        return Ok(());
    }
    // Ask whether there is a leader. Even if no instance runs, the cluster may have nodes outside
    // of this provider. In that case, try just once.
    let runs_any = instances.iter().any(|i| i.state == InstanceState::Running);
    let probe_limits = if runs_any {
        PROBE_LIMITS
    } else {
        TimeLimits { if_unreachable: Duration::ZERO, ..PROBE_LIMITS }
    };
    if project.status(probe_limits).await?.is_some() {
        return Ok(());
    }
    // The ids of the instances that an administrator has stopped on purpose.
    let stopped = project.context.wanted_stopped()?;
    let (stopped_on_purpose, should_run): (Vec<_>, Vec<_>) = instances
        .into_iter()
        .filter(|i| i.state != InstanceState::Running)
        .partition(|i| stopped.contains(&i.id));
    for round in [should_run, stopped_on_purpose] {
        start(project, &round).await?;
        // Instances that were just started need time to boot. If there were none, wait only for an
        // election.
        let time_limits = if round.is_empty() { ELECTION_TIMEOUT } else { options.answers_within };
        // Wait that long for a leader, whether or not any node can be reached at first.
        if let Some(status) = project.status(TimeLimits::both(time_limits)).await? {
            let leader =
                status.nodes.iter().find(|n| n.leader).map_or("nobody", |n| n.name.as_str());
            project.progress.step(format!("the cluster answers; the leader is {leader}"));
            return project.save_manager_addresses(&status);
        }
    }
    // Prepare advice for the case that all nodes are lost. `silence_hint` gives other advice if
    // some node appears to be running.
    let if_lost = format!("{}; {}", options.hint, all_lost_hint(&project.context));
    Err(Failure::negative("the instances run, but the cluster does not answer")
        .because("timed out waiting for a leader")
        .hint(project.silence_hint(if_lost)))
}
