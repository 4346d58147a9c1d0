//! Waits until the nodes have renewed their runner, `discod links` and `discod ingress`, and names
//! what still runs another program.

use super::look;
use crate::{cluster::client::Client, render::old_processes, terminal::progress::Progress};
use disco_model::services::runner::OldProcessCause;
use proto::{v1, wire::from_proto};
use std::time::{Duration, Instant};

const RENEWED_WITHIN: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(200);

/// Waits for the nodes to renew their processes, and reports the old ones that remain. Each node's
/// flag says whether its previous release renewed these processes.
pub async fn await_renewal(client: &mut Client, progress: &Progress, nodes: &[(&v1::Node, bool)]) {
    let began = Instant::now();
    let mut old = Vec::new();
    let mut unaware = Vec::new();
    for (node, did_renew) in nodes {
        loop {
            match look(client, node, "").await {
                Ok(seen) if seen.is_renewing == Some(true) && began.elapsed() < RENEWED_WITHIN => {
                    async_io::Timer::after(LOOK).await;
                    continue;
                }
                Ok(seen) if seen.is_renewing.is_none() && *did_renew => {
                    unaware.push(node.name.as_str())
                }
                Ok(mut seen) => {
                    // `runner::renew` has said what such a runner needs.
                    seen.old_processes.retain(|old| {
                        from_proto::old_process(old)
                            .is_none_or(|old| old.why != OldProcessCause::NeedsRoot)
                    });
                    old.push((node.name.as_str(), seen.old_processes));
                }
                Err(failure) => progress.line(failure.in_one_line()),
            }
            break;
        }
    }

    for line in old_processes::lines(old.iter().map(|(node, all)| (*node, &all[..]))) {
        progress.line(line);
    }
    if !unaware.is_empty() {
        progress.line(format!(
            "this release does not restart `discod ingress` and `discod links`; where they run on \
             {}, they keep their current binary until you stop them there",
            unaware.join(", ")
        ));
    }
}
