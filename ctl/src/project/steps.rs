//! The steps of client.js that are the same for all providers.

use crate::cluster::client::TimeLimits;
use crate::cluster::ready;
use crate::project::options::Options;
use crate::project::{Project, shrinking};
use crate::terminal::message::Failure;
use proto::v1::{self, write_request};
use std::time::Duration;

/// The step's name in the journal.
const SCALE: &str = "scale";
/// For a look at a cluster that may be down.
pub const BRIEFLY: TimeLimits = TimeLimits { answered: Duration::from_secs(3), unreached: Duration::from_millis(500) };

/// `cluster.healthy()`: whether a leader answers and all desired nodes are ready.
pub async fn healthy(project: &mut Project) -> Result<bool, Failure> {
    let Some(status) = project.status(BRIEFLY).await? else { return Ok(false) };
    Ok(ready::is_whole(&status))
}

/// `cluster.scale(nodes)`: sends the settings and the wanted number of nodes to the cluster, and waits until that many nodes are ready.
pub async fn scale(project: &mut Project, options: &Options, mut nodes: u32, yes: bool) -> Result<(), Failure> {
    project.send_backup(nodes).await?;
    if let Some(status) = project.status(BRIEFLY).await? {
        // A repeated bootstrap must not take away the machines that the load needs.
        if let Some(range) = status.node_range {
            nodes = nodes.max(status.desired_nodes).max(range.min).min(range.max);
            project.progress.line(format!("cluster.js asks for {} to {} nodes, so the cluster keeps {nodes}", range.min, range.max));
        }
        shrinking::confirm(project.out, yes, &status, &project.kind()?.endangered(&project.context, &status, nodes)?).await?;
    }
    // The name of this step does not contain the number of nodes. If it did, an interrupted step "scale to 3" would stay unfinished in the
    // journal, even after a later step "scale to 2" had succeeded.
    project.begin(SCALE)?;
    let outcome = project.kind()?.scale(project, Some(options), nodes).await.map(drop);
    project.end(SCALE, outcome, |()| nodes.to_string())
}

/// `cluster.destroy()`: ends every instance. If the cluster answers, `disco` tells the cluster first. Without that notice, the leader would
/// replace the terminated instances.
///
/// Returns one message for each machine that keeps running.
pub async fn destroy(project: &mut Project) -> Result<Vec<String>, Failure> {
    if project.settled.is_none() {
        return Ok(Vec::new());
    }
    project.begin("destroy")?;
    let outcome = end_all(project).await;
    project.end("destroy", outcome, |left| left.join("; "))
}

async fn end_all(project: &mut Project) -> Result<Vec<String>, Failure> {
    let (progress, kind) = (project.progress, project.kind()?);
    if kind.is_gone(project)? {
        return Ok(Vec::new());
    }
    if let Some(client) = project.client()? {
        client.set_time_limits(TimeLimits { answered: Duration::from_secs(5), unreached: Duration::from_millis(300) });
        match client.write(write_request::Op::Destroy(v1::Destroy {})).await {
            Ok(_) => progress.line("the cluster no longer launches or repairs machines"),
            Err(error) => progress.line(format!(
                "the cluster does not answer ({}); terminating its instances anyway",
                error.failure("no answer").in_one_line()
            )),
        }
    }
    kind.destroy(project).await
}
