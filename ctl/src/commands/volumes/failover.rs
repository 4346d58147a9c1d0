//! Commands for a failover, in which the volumes of a lost node are restored from their backups on
//! other nodes. That drops the writes since the last backup.
//!
//! `disco node restore` performs a failover. The cluster also does so by itself for volumes with
//! the option `on_loss`, and `disco volume accept --failover` acknowledges the writes lost that
//! way.

use super::{
    backup, replacement,
    ties::fresh_status,
    users::{Cause, until_running},
};
use crate::{
    commands::session::ClusterSession,
    render::volumes::{self, ListedBackup},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
        progress::Progress,
        prompt::ask,
        text::age,
    },
};
use disco_model::{
    base::{per_node, shell, units::rough_duration},
    problem::Problem,
    services::condition::Reason,
};
use proto::{
    states::NodeState,
    v1::{self, write_request::Op},
};
use std::collections::BTreeSet;

const WAYS_OUT: &str = "bring the node back, or fix the cause and repeat this command. `disco \
                        volume restore NAME` restores a volume even if an image is missing, \
                        `disco volume rm NAME` lets it begin empty, and `disco status` has the \
                        steps for a mirror";

/// `disco node restore`: restores a lost node's volumes from their backups on other nodes. It
/// handles only the volumes still assigned to that node, so an interrupted command can be repeated.
///
/// `to` is the node's replacement. Without it, the cluster chooses among the servers.
pub(in crate::commands) async fn restore(
    mut session: ClusterSession,
    status: &v1::Status,
    node: &v1::Node,
    to: Option<&v1::Node>,
    yes: bool,
) -> Result<Exit, Failure> {
    let name = &node.name;
    let error_summary = format!("cannot restore the volumes of node `{name}`");
    check_replacement(node, to, &error_summary)?;
    if !node.is(NodeState::Lost) {
        return Err(Failure::negative(error_summary)
            .because(format!("it is {}", node.state))
            .hint(format!(
                "`disco node drain {name} --volumes` moves the volumes without losing any writes"
            )));
    }

    if let Some(advice) = crate::render::restart_advice::for_node(status, name) {
        session.out.say(format!("{name} may not need a restore: {advice}"));
    }

    let Plan { restores, mut obstacles } = match to {
        Some(to) => plan_for_replacement(status, node, to, &error_summary)?,
        None => plan(&mut session, status, node, &error_summary).await?,
    };
    if restores.is_empty() && !obstacles.is_empty() {
        return Err(Failure::negative(error_summary).because(obstacles.join("; ")).hint(WAYS_OUT));
    }

    describe_plan(&session, status, &restores, &obstacles);
    let displaced = restores.iter().filter_map(|restore| {
        backup::displacement_notice(status, restore.volume, &restore.name, restore.target)
    });
    let displaced: String = displaced.collect();
    let later_writes = if status.nodes.iter().any(|it| it.id == node.id) {
        format!(
            "Later writes stay on {name}, and its services keep writing there unless its machine \
             is off."
        )
    } else {
        "What the removed device has written since is not in the backups.".to_owned()
    };
    let question = format!(
        "{displaced}{later_writes} Continue with these backups (or older ones, if they are \
         damaged)?"
    );
    if !restores.is_empty() && !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was changed"));
    }

    // The versions come first, so that no older image starts on the restored data.
    if let Some(to) = to.filter(|to| to.is_device() && node.is_device()) {
        replacement::inherit(&mut session, &node.id, to).await?;
    }
    let (reply, moved_services) =
        restore_each(&mut session, status, node, restores, &mut obstacles, &error_summary).await?;
    if !obstacles.is_empty() {
        return Err(Failure::negative(format!("not all volumes of node `{name}` are restored"))
            .because(obstacles.join("; "))
            .hint(WAYS_OUT));
    }
    let success_message = format!("no volume is left to restore from node {name}");

    // Wait for the services that had a task on the lost node, or that the restore affects. Those
    // tasks stay listed, so a repeated command waits for the same services.
    let current_status = session.client.status(false).await.context(&success_message)?;
    let is_awaited = |service: &&v1::Service| {
        let had_task = service.tasks.iter().any(|task| task.node == node.id);
        let migrates = migrates_or_restarts(service, &current_status);
        let mut on_replacement = to.iter().flat_map(|to| volumes::on(&current_status, &to.id));
        let had_task = had_task || on_replacement.any(|it| it.used_by.contains(&service.name));
        !service.stopped && (had_task || migrates || moved_services.contains(&service.name))
    };
    let services = status.services.iter().filter(is_awaited).map(|it| it.name.clone()).collect();
    let running = wait_for_unblocked_services(&mut session, status, services, name).await;
    running.with_context(|| format!("{success_message}, but not all services run as before"))?;
    session.changed(&reply, success_message)
}

/// Checks that the user has named a working replacement `to` if `node` needs one. The cluster
/// cannot know in which shop a device stands, so it never chooses the replacement of a device.
fn check_replacement(
    node: &v1::Node,
    to: Option<&v1::Node>,
    error_summary: &str,
) -> Result<(), Failure> {
    let failure = Failure::negative(error_summary);
    match to {
        Some(to) if to.id == node.id => Err(failure
            .because("--to names the same node, and no earlier node of that name has volumes left")
            .hint("`disco volume ls` shows on which nodes the volumes are")),
        Some(to) if !backup::is_alive(to) => {
            Err(failure.because(format!("its replacement {} is {}", to.name, to.state)))
        }
        None if node.is_device() && node.is(NodeState::Lost) => {
            Err(failure.because("it is a device, whose replacement only you know").hint(format!(
                "enrol a replacement, and run `disco node restore {} --to NODE`",
                shell::word(&node.name)
            )))
        }
        _ => Ok(()),
    }
}

/// The restores that a failover will attempt.
struct Plan<'a> {
    restores: Vec<PlannedRestore<'a>>,
    /// A message for each volume that cannot be restored.
    obstacles: Vec<String>,
}

struct PlannedRestore<'a> {
    volume: &'a v1::Volume,
    /// The name of the restored volume. That of a per-node volume changes with its node.
    name: String,
    backup: ListedBackup<'a>,
    /// Whether exactly this backup is required. Otherwise an older one may replace a damaged one.
    is_exact: bool,
    target: &'a v1::Node,
}

/// Chooses a backup and a target node for each volume of the lost `node`. A volume that cannot be
/// restored is listed as an obstacle.
async fn plan<'a>(
    session: &mut ClusterSession,
    status: &'a v1::Status,
    node: &'a v1::Node,
    error_summary: &str,
) -> Result<Plan<'a>, Failure> {
    let name = &node.name;
    // Ask the leader what the loss of this node means for each volume, and where it can be
    // restored.
    let forecasts = session.client.losses(Some(node)).await.map_err(|error| {
        error.failure(error_summary).hint("`disco volume restore NAME` restores a single volume")
    })?;
    let mut restores = Vec::new();
    let mut obstacles = Vec::new();
    for loss in forecasts.iter().flat_map(|forecast| &forecast.volumes) {
        let Some(volume) = volumes::on(status, &node.id).find(|it| it.name == loss.volume) else {
            continue;
        };
        match &loss.restore_on {
            Ok(target) => {
                let target = backup::node_named(status, &target.to_string())?;
                // Without a time or a snapshot id, this chooses the newest suitable backup. Unless
                // `is_exact` is set, the cluster may fall back to an older one if that backup is
                // damaged.
                let (backup, is_exact) =
                    backup::choose(volume, status, (None, None), error_summary)?;
                let name = volume.name.clone();
                restores.push(PlannedRestore { volume, name, backup, is_exact, target });
            }
            Err(reason) => {
                obstacles.push(format!("volume {} stays on {name}: {reason}", volume.name))
            }
        }
    }
    Ok(Plan { restores, obstacles })
}

/// Like [`plan`], but all volumes go to the node `target`.
fn plan_for_replacement<'a>(
    status: &'a v1::Status,
    node: &'a v1::Node,
    target: &'a v1::Node,
    error_summary: &str,
) -> Result<Plan<'a>, Failure> {
    let mut plan = Plan { restores: Vec::new(), obstacles: Vec::new() };
    for volume in volumes::on(status, &node.id) {
        let obstacle = if volume.name.starts_with('/') {
            "the cluster never writes into a bind mount"
        } else if volume.mirror.as_ref().is_some_and(|mirror| !mirror.node.is_empty()) {
            "its mirror may have newer data"
        } else if volumes::newest_off_node_backup(volume).is_none() {
            "it has no backup that another node can read"
        } else {
            let (backup, is_exact) = backup::choose(volume, status, (None, None), error_summary)?;
            let name = match per_node::is_per_node(&volume.name) {
                true => per_node::name_on(&volume.name, &target.name),
                false => volume.name.clone(),
            };
            plan.restores.push(PlannedRestore { volume, name, backup, is_exact, target });
            continue;
        };
        plan.obstacles.push(format!("volume {} stays on {}: {obstacle}", volume.name, node.name));
    }
    Ok(plan)
}

/// Performs the `restores` of the volumes of the lost `node`, and adds a message to `obstacles` for
/// each volume that stays there. Returns the last reply, and the services whose volumes have moved.
async fn restore_each<'a>(
    session: &mut ClusterSession,
    status: &v1::Status,
    node: &v1::Node,
    restores: Vec<PlannedRestore<'a>>,
    obstacles: &mut Vec<String>,
    error_summary: &str,
) -> Result<(v1::WriteReply, BTreeSet<&'a String>), Failure> {
    let name = &node.name;
    let mut reply = v1::WriteReply::default();
    let mut moved_services: BTreeSet<&String> = BTreeSet::new();
    let mut failed_services: BTreeSet<&String> = BTreeSet::new();
    for PlannedRestore { volume, name: new_name, backup, is_exact, target } in restores {
        let current_status = session.client.status(false).await.context(error_summary)?;
        let is_back =
            current_status.nodes.iter().any(|it| it.id == node.id && !it.is(NodeState::Lost));

        // If the lost node has come back, it has newer data, so stop restoring. But a service needs
        // all its volumes on one node, so continue if another volume of the service has already
        // moved.
        let outcome = if is_back && !volume.used_by.iter().any(|user| moved_services.contains(user))
        {
            Err(format!("{name} is back, with newer data"))
        } else if volume.used_by.iter().any(|user| failed_services.contains(user)) {
            // For the same reason, skip this volume if another volume of the service has stayed
            // behind.
            Err("another volume of its services is not restored".into())
        } else {
            // Restore the backup. Unless `is_exact` is set, an older backup may replace a damaged
            // one. The final `true` marks the restore as a failover.
            let outcome =
                backup::fill(session, status, volume, (backup, is_exact), &new_name, target, true);
            outcome.await.map_err(|failure| failure.in_one_line())
        };
        match outcome {
            Ok((write_reply, message)) => {
                session.out.say(message);
                reply = write_reply;
                moved_services.extend(&volume.used_by);
            }
            Err(reason) => {
                obstacles.push(format!("volume {} stays on {name}: {reason}", volume.name));
                failed_services.extend(&volume.used_by);
            }
        }
    }
    Ok((reply, moved_services))
}

/// Prints which backup will be restored where, with any warnings.
fn describe_plan(
    session: &ClusterSession,
    status: &v1::Status,
    restores: &[PlannedRestore<'_>],
    obstacles: &[String],
) {
    for PlannedRestore { volume, backup, is_exact, target, .. } in restores {
        let backup_age = age(now_ms(), backup.at_ms);
        session.out.say(format!(
            "{}: its backup is {backup_age} old, and will be restored on {}",
            volume.name, target.name
        ));
        // Unless one exact backup was chosen, warn if the newest backup may be the wrong one. For
        // example, the volume may have lost most of its data just before it.
        if !is_exact && let Some(warning) = volumes::doubt(volume) {
            session.out.say(warning);
        }
        backup::warn_of_failed_jobs(session.out, volume, status);
    }
    for obstacle in obstacles {
        session.out.say(format!("warning: {obstacle}"));
    }
}

/// Whether a service repeats a migration or restarts because of a restore. `before` is its status
/// from before the restore. Nodes of release 0.2.0 show this only through the service's version and
/// condition.
fn migrates_or_restarts(before: &v1::Service, status: &v1::Status) -> bool {
    status.services.iter().filter(|current| current.name == before.name).any(|current| {
        current.catching_up
            || current.version != before.version
            || current.condition().cause().is_some_and(|cause| cause.reason == Reason::Migrating)
    })
}

/// After a failover, waits for those of `services` that can run without the lost `node`. Then fails
/// if any of the others still needs data on that node. `before` is the status from before the
/// failover.
async fn wait_for_unblocked_services(
    session: &mut ClusterSession,
    before: &v1::Status,
    mut services: Vec<String>,
    node: &str,
) -> Result<(), Failure> {
    let status = session.client.status(false).await.context("cannot check the services")?;
    let mut blocked_reasons = Vec::new();
    for problem in status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into())) {
        if let Problem::ServiceWaitsForVolume { service, .. } = &problem
            && services.contains(service)
        {
            services.retain(|name| name != service);
            blocked_reasons.push(problem.to_string());
        }
    }

    let progress = Progress::new(session.out);
    until_running(session, progress, before, services.clone(), Cause::Failover).await?;
    if blocked_reasons.is_empty() {
        // A failover does not restore bind mounts, so check that no service has started on a host
        // folder with different or missing files.
        return check_folders(session, &services).await;
    }
    Err(Failure::negative(blocked_reasons.join("; ")).hint(format!(
        "once another node has what they need, `disco node rm {node}` lets them start there"
    )))
}

/// Fails if one of these services has a split or incomplete bind mount. A failover does not restore
/// bind mounts, so the service may have started on another node's files.
async fn check_folders(session: &mut ClusterSession, services: &[String]) -> Result<(), Failure> {
    let status = fresh_status(&mut session.client).await.context("cannot check the services")?;
    for problem in status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into())) {
        if let Problem::FolderSplit { service, .. } | Problem::FolderIncomplete { service, .. } =
            &problem
            && services.contains(service)
        {
            return Err(Failure::negative(problem.to_string()));
        }
    }
    Ok(())
}

/// Runs `disco volume accept --failover`. After an automatic failover, the cluster reports each
/// volume whose newest writes were dropped because it was restored from a backup. This acknowledges
/// all of those losses.
pub(super) async fn accept(mut session: ClusterSession) -> Result<Exit, Failure> {
    let error_summary = "cannot accept the failover";
    let status = session.client.status(false).await.context(error_summary)?;
    let mut writes = Vec::new();
    let mut accepted = Vec::new();
    for problem in status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into())) {
        let Problem::VolumeWritesDropped { volume: name, copy_age_ms, .. } = problem else {
            continue;
        };

        // A volume may have a second, unrelated loss: if most of its data has suddenly disappeared,
        // the cluster protects the last backup from before that. `VolumeAccept` would accept both
        // losses and let that backup expire, so the user must do this explicitly.
        let has_protected_backup = status
            .volumes
            .iter()
            .any(|it| it.name == name && volumes::backup_before_data_loss(it).is_some());
        if has_protected_backup {
            return Err(Failure::negative(error_summary)
                .because(format!("volume {name} has also lost other data, as `disco status` says"))
                .hint(format!(
                    "`disco volume accept {}` accepts both; then repeat this command",
                    shell::word(&name)
                )));
        }
        accepted.push(format!("{name} ({})", rough_duration(copy_age_ms)));
        writes.push(Op::VolumeAccept(v1::VolumeAccept { name }));
    }
    let reply = session.client.write_all(writes).await.context(error_summary)?;
    if accepted.is_empty() {
        return session.changed(&reply, "no failover has dropped writes");
    }
    session.changed(&reply, format!("the dropped writes are accepted: {}", accepted.join(", ")))
}
