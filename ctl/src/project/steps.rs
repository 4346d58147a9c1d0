//! Implements those steps of a bootstrap that are the same for all providers. The steps are the
//! calls, like `cluster.scale(3)`, with which the user's script client.js creates a cluster.

use crate::{
    cluster::{client::TimeLimits, node_count},
    folder::setup,
    project::{Project, options::Options, scale_down},
    terminal::message::Failure,
};
use disco_model::machines::instance::parameter::SETUP;
use proto::v1::{self, write_request};
use std::time::Duration;

/// The step's name in the journal.
const SCALE: &str = "scale";
/// How long a cluster in a cloud may take to answer before it is scaled.
const LEADER_MAX: Duration = Duration::from_secs(20);
/// Short time limits, for checking on a cluster that may be down.
pub const BRIEFLY: TimeLimits =
    TimeLimits { if_reachable: Duration::from_secs(3), if_unreachable: Duration::from_millis(500) };

/// `cluster.healthy()`: whether a leader answers and all desired nodes are ready.
pub async fn healthy(project: &mut Project) -> Result<bool, Failure> {
    let Some(status) = project.status(BRIEFLY).await? else { return Ok(false) };
    Ok(node_count::is_whole(&status))
}

/// Implements `cluster.scale(requested)` of client.js: sends the settings and the number of nodes
/// to the cluster, and waits until that many nodes are ready. During a restore, first sends the
/// backup. Asks before removing nodes or backups, unless `yes` is set.
pub async fn scale(
    project: &mut Project,
    options: &Options,
    requested: u32,
    yes: bool,
) -> Result<(), Failure> {
    let mut nodes = requested;
    // This does nothing unless a restore is in progress.
    project.send_backup(nodes).await?;
    if let Some(status) = status_before_scaling(project).await? {
        // If the cluster scales itself within a range, a repeated bootstrap must not take away the
        // machines that the load needs.
        if let Some(range) = status.node_range {
            nodes = nodes.max(status.desired_nodes).max(range.min).min(range.max);
            project.progress.line(format!(
                "cluster.js asks for {} to {} nodes, so the cluster keeps {nodes}",
                range.min, range.max
            ));
        } else {
            nodes = project.confirm_rescale(SCALE, requested, status.desired_nodes, yes).await?;
        }
        // Fail if removing machines would lose files in bind mounts. Then find the nodes that may
        // be removed although they hold backups, and ask the user about them.
        scale_down::check_folders(project.cluster_client()?, &status, nodes).await?;
        let leaving_with_backups =
            project.backend()?.endangered(&project.context, &status, nodes)?;
        scale_down::confirm(project.out, yes, &status, &leaving_with_backups).await?;
    }
    // Record the count that client.js has requested, so that the next run can tell whether the user
    // has edited it.
    project.record_scale(requested)?;
    // The name of this step does not contain the number of nodes. If it did, an interrupted step
    // "scale to 3" would stay unfinished in the journal, even after a later step "scale to 2" had
    // succeeded.
    project.begin(SCALE)?;
    let outcome = project.backend()?.scale(project, Some(options), nodes).await.map(drop);
    project.end(SCALE, outcome, |()| nodes.to_string())
}

/// Returns the status for the safety checks before a scaling, or `None` if the cluster does not
/// exist yet or does not answer.
///
/// In a cloud, where the leader terminates machines, this waits longer, and fails if the cluster
/// stays silent. Returning `None` there would skip the checks, and a leader that is elected a
/// moment later could then terminate machines with data.
async fn status_before_scaling(project: &mut Project) -> Result<Option<v1::Status>, Failure> {
    if !project.backend()?.launches_machines() || project.client()?.is_none() {
        return project.status(BRIEFLY).await;
    }
    if let Some(status) = project.status(TimeLimits::both(LEADER_MAX)).await? {
        return Ok(Some(status));
    }
    let hint = project.silence_hint(
        "if a machine runs but hangs, stop it in the provider's console and run `disco bootstrap` \
         again, which keeps all data; if client.js has `allow`, it must include this machine"
            .to_owned(),
    );
    Err(Failure::negative("the cluster does not answer")
        .because(format!("no leader within {} s", LEADER_MAX.as_secs()))
        .hint(hint))
}

/// Sends the cluster the user's `setup` script if it has changed. That shell script prepares each
/// new machine, and is one of the launch parameters with which the leader starts machines.
///
/// This runs separately from the steps, because client.js usually skips its steps if the cluster is
/// healthy.
pub async fn send_setup(project: &mut Project) -> Result<(), Failure> {
    if !setup::was_ever_set(&project.context) {
        return Ok(());
    }
    // Give the cluster ten seconds to answer, and otherwise skip the update.
    let Some(status) = project.status(TimeLimits::both(Duration::from_secs(10))).await? else {
        return Ok(());
    };
    let launches_machines = !status.launch.is_empty();
    if !launches_machines {
        return Ok(());
    }
    // Compare the cluster's script with the copy that this bootstrap has saved in `.disco`.
    let saved_script = setup::kept(&project.context)?;
    if status.launch.get(SETUP) == saved_script.as_ref() {
        return Ok(());
    }

    // The launch parameters are sent as a whole, so the others are needed too. `launches_with`
    // returns them, after recording any new `discod` binaries. There are none here.
    let new_binaries = &[];
    let Some(parameters) = project.backend()?.launches_with(&project.context, new_binaries)? else {
        return Ok(());
    };

    let configure = v1::ConfigureRequest {
        launch: setup::added_to(&project.context, parameters)?,
        ..Default::default()
    };
    if let Err(error) =
        project.cluster_client()?.write(write_request::Op::Configure(configure)).await
    {
        // A cluster that has no script yet may be too old to accept one, and the user must run
        // `disco upgrade`. But an upgrade also sends the saved copy, and would be refused for the
        // same reason. So delete the saved copy, by saving `None`.
        if !status.launch.contains_key(SETUP) {
            setup::keep(&project.context, None)?;
        }
        return Err(error
            .failure("cannot send the `setup` script to the cluster")
            .hint("a cluster of an earlier release needs `disco upgrade` first"));
    }

    project
        .progress
        .line("`setup` has changed for new machines; the existing ones stay as they are");
    Ok(())
}

/// `cluster.destroy()`: ends every instance. If the cluster answers, `disco` tells the cluster
/// first. Without that notice, the leader would replace the terminated instances.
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

/// Terminates the cluster's machines, after telling the cluster not to replace them. Goes ahead
/// even if the cluster does not answer. Returns a message for each thing that is left running.
async fn end_all(project: &mut Project) -> Result<Vec<String>, Failure> {
    let progress = project.progress;
    let backend = project.backend()?;
    if backend.is_gone(project)? {
        return Ok(Vec::new());
    }
    if let Some(client) = project.client()? {
        client.set_time_limits(TimeLimits {
            if_reachable: Duration::from_secs(5),
            if_unreachable: Duration::from_millis(300),
        });
        match client.write(write_request::Op::Destroy(v1::Destroy {})).await {
            Ok(_) => progress.line("the cluster no longer launches or repairs machines"),
            Err(error) => progress.line(format!(
                "the cluster does not answer ({}); terminating its instances anyway",
                error.failure("no answer").in_one_line()
            )),
        }
    }
    backend.destroy(project).await
}
