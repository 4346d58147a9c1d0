//! Besides the daemon, a node has long-running helper processes: the runner (which runs the tasks),
//! `discod links` and `discod ingress`. After an upgrade, the daemon restarts ("renews") them with
//! the new binary. This module waits for that, and reports the helpers that still run an old
//! binary.

use super::program_status;
use crate::{
    cluster::client::Client,
    render::old_processes,
    terminal::{message::Failure, progress::Progress},
};
use disco_model::services::runner::OldProcessCause;
use proto::{v1, wire::from_proto};
use std::time::{Duration, Instant};

const RENEWED_WITHIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// After an upgrade or a rollback, waits while the `nodes` restart their helper processes, such as
/// `discod ingress`. Then prints the processes that still run an old binary.
///
/// A node's `bool` is true if its previous release could restart helpers by itself.
pub async fn await_renewal(client: &mut Client, progress: &Progress, nodes: &[(&v1::Node, bool)]) {
    let began = Instant::now();
    let mut outdated = Vec::new();
    let mut not_renewing = Vec::new();
    for (node, could_renew_before) in nodes {
        let mut report = match report_after_renewal(client, node, began).await {
            Ok(report) => report,
            Err(failure) => {
                progress.line(failure.in_one_line());
                continue;
            }
        };
        // Only a release that can restart helpers reports `is_renewing` at all.
        let can_renew = report.is_renewing.is_some();
        if *could_renew_before && !can_renew {
            // The node has gone back to an older release, as with `disco upgrade --back`. That
            // release does not restart helpers, so the user must stop them.
            not_renewing.push(node.name.as_str());
            continue;
        }
        // Leave out the processes that only root can replace. An earlier step of the command has
        // already reported them.
        let needs_root = |process: &_| {
            from_proto::old_process(process)
                .is_some_and(|it| it.reason == OldProcessCause::NeedsRoot)
        };
        report.old_processes.retain(|process| !needs_root(process));
        outdated.push((node.name.as_str(), report.old_processes));
    }
    for line in
        old_processes::lines(outdated.iter().map(|(node, processes)| (*node, &processes[..])))
    {
        progress.line(line);
    }
    if !not_renewing.is_empty() {
        progress.line(format!(
            "this release does not restart `discod ingress` and `discod links`; where they run on \
             {}, they keep their current binary until you stop them there",
            not_renewing.join(", ")
        ));
    }
}

/// Polls `node` until it has finished restarting its helpers, and returns its last report. Stops
/// waiting once `RENEWED_WITHIN` has passed since `began`.
async fn report_after_renewal(
    client: &mut Client,
    node: &v1::Node,
    began: Instant,
) -> Result<v1::ProgramReply, Failure> {
    loop {
        let report = program_status(client, node, "").await?;
        if report.is_renewing != Some(true) || began.elapsed() >= RENEWED_WITHIN {
            return Ok(report);
        }
        async_io::Timer::after(POLL_INTERVAL).await;
    }
}
