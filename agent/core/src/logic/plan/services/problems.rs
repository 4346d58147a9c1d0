//! The problems of services, as `disco status` lists them.

use super::{
    conditions::conditions,
    device_problems::{self, has_own_problem},
    rollout::UnplacedReplicas,
    schedules,
    task_status::{has_finished_for_good, reason_pinned_to_node},
};
use crate::logic::{plan::PlanInput, state::State};
use disco_model::{
    cluster::node::NodeState,
    problem::Problem,
    services::{
        condition::{Cause, Condition, Reason},
        migration::{Migration, migration_name, service_of_migration_job},
        service::{Replicas, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{TaskRecord, TaskState},
        task_note::TaskNote,
    },
    volumes::local_part::RestartLimit,
};

/// Adds a problem for each way in which a service does not run as declared. `unplaced` has the
/// scheduler's reasons why replicas find no node.
pub(in crate::logic::plan) fn problems(
    input: &PlanInput,
    unplaced: &UnplacedReplicas,
    problems: &mut Vec<Problem>,
) {
    let state = input.state;
    problems.extend(state.port_problems());
    problems.extend(state.rollback_problems());
    problems.extend(state.move_problems());
    problems.extend(state.diverging_folder_problems());
    problems.extend(state.incomplete_folders());
    problems.extend(state.unfinished_imports());
    problems.extend(device_problems::problems(state));

    let conditions = conditions(input, unplaced);
    for service in state.services.values() {
        // Skip one-off services, such as those of `disco run`, which reports their problems itself.
        let is_one_off = service_of_one_off(&service.name).is_some();
        let condition = &conditions[&service.name];
        if !is_one_off {
            add_service_problems(state, service, condition, unplaced, problems);
        } else if let Some(owner) = service_of_migration_job(&service.name)
            && let Condition::Failed(Cause { reason: Reason::Migrating, message, .. }) = condition
        {
            // The migration may outlive its update, so it has a problem of its own.
            problems.push(Problem::MigrationLate { service: owner.into(), why: message.clone() });
        }
    }
}

/// Adds to `problems` what `disco status` should report about one service, such as a failed update
/// or missing replicas. `condition` says whether the service is ready, failed, stopped and so on.
/// `unplaced` has the scheduler's reasons for the replicas that found no node.
fn add_service_problems(
    state: &State,
    service: &ServiceRecord,
    condition: &Condition,
    unplaced: &UnplacedReplicas,
    problems: &mut Vec<Problem>,
) {
    let name = &service.name;
    let is_stopped = *condition == Condition::Stopped;

    // A rolling update has failed and was halted.
    if !is_stopped && let Rollout::Stopped(detail) = &service.rollout {
        problems.push(Problem::UpdateStopped {
            service: name.clone(),
            version: service.version,
            why: detail.clone(),
        });
    }

    // A database image typically loads a dump when it first starts on an empty volume. While it
    // does, the service is not ready, with the reason `FirstStart`. Report it if this has outlasted
    // the update's time limit, which makes the condition `Failed`.
    if let Condition::Failed(cause) = condition
        && cause.reason == Reason::FirstStart
        && state.importing_task(name).is_some()
    {
        problems
            .push(Problem::FirstStartLate { service: name.clone(), why: cause.message.clone() });
    }

    // After the cluster was restored from a backup, a service may be unable to start, for example
    // until its data is back. The status has a separate report on the restore, so add nothing here.
    // The exception is a service that is kept from starting because the restore is only a test (a
    // drill).
    if let Some((reason, detail)) = state.restore_obstacle(name, service.spec()) {
        if reason == Reason::Drill && !is_stopped {
            let reason = reason.as_str().into();
            problems.push(Problem::ServiceNotReady { service: name.clone(), reason, why: detail });
        }
        return;
    }

    // A cron job has no permanent replicas, so it has its own checks.
    if service.spec().schedule.is_some() {
        schedules::problems(state, service, first_unplaced_reason(unplaced, name), problems);
        return;
    }

    let up = count_tasks_up(state, service);
    if !is_stopped {
        problems.extend(readiness_problem(state, service, condition, up, unplaced));
    }

    // The service cannot leave an unreachable node, for example because its volume is there.
    problems.extend(pinned_to_lost_node(state, name));

    // Files that the user has edited were not copied into the service's folder, so as not to
    // overwrite its data.
    problems.extend(postponed_file_update(service));
    problems.extend(split_file(state, name));

    // A task has an error that none of the above shows, such as lost log output.
    problems.extend(unreported_task_error(state, service, up));
}

fn first_unplaced_reason<'a>(unplaced: &'a UnplacedReplicas, service: &str) -> Option<&'a str> {
    unplaced.get(service)?.first().map(String::as_str)
}

/// Counts the tasks of `service` that work on a reachable node, or have finished successfully and
/// so need no node. A device's task that has a problem of its own counts too.
fn count_tasks_up(state: &State, service: &ServiceRecord) -> usize {
    let is_up = |task: &TaskRecord| {
        let node_state = state.nodes.get(&task.node).map(|node| node.state);
        task.last_report.state == TaskState::Exited
            || task.is_up_on(node_state)
            || has_own_problem(state, task)
    };
    // An absent node's finished task does not make up for a missing one on another node.
    let is_per_node = service.spec().replicas == Replicas::EveryNode;
    let is_counted = |task: &TaskRecord| {
        state.is_present(task.node) || (!is_per_node && !state.is_device(task.node))
    };
    // In a turn, the former task stands for the replica.
    let is_second = |task: &TaskRecord| task.open_part().is_some_and(|it| it.replaces.is_some());
    let wanted = state.tasks_of(&service.name).filter(|task| task.should_run && !is_second(task));
    wanted.filter(|task| is_up(task) && is_counted(task)).count()
}

/// Returns the most important reason why a service with `up` working tasks is not ready: it lacks
/// replicas, its start or update is waiting, or its `condition` shows other trouble.
fn readiness_problem(
    state: &State,
    service: &ServiceRecord,
    condition: &Condition,
    up: usize,
    unplaced: &UnplacedReplicas,
) -> Option<Problem> {
    let name = &service.name;
    let desired = state.expected_replicas(service);
    if up < desired as usize {
        let is_failed_job = |task: &&TaskRecord| task.should_run && state.is_failed_job(task);
        if let Some(task) = state.tasks_of(name).find(is_failed_job) {
            let why = task.problem().map(String::from);
            return Some(Problem::JobFailed { service: name.clone(), why });
        }
        let will_not_restart = |task: &TaskRecord| {
            task.should_run
                && task.last_report.state == TaskState::Failed
                && has_finished_for_good(state, task)
        };
        // Tell the user if waiting will not help, because a failed task is not restarted.
        let is_final = state.tasks_of(name).any(will_not_restart);
        let why = why_tasks_are_missing(state, service, unplaced);
        return Some(Problem::TasksMissing { service: name.clone(), up, desired, why, is_final });
    }
    // `disco start` has started the service, but it still waits for a dependency. None of its tasks
    // counts as working until then, whatever `up` says.
    if let Some((_dependency, detail)) = state.waits_to_start(service) {
        return Some(Problem::TasksMissing {
            service: name.clone(),
            up: 0,
            desired,
            why: Some(detail),
            is_final: false,
        });
    }
    if let Some(why) = why_update_waits(state, service, unplaced) {
        return Some(Problem::UpdateWaits { service: name.clone(), version: service.version, why });
    }

    // A failed update is reported separately.
    if matches!(service.rollout, Rollout::Stopped(_)) {
        None
    } else {
        not_ready(service, condition)
    }
}

/// Returns the best explanation of why a service has fewer working tasks than desired.
fn why_tasks_are_missing(
    state: &State,
    service: &ServiceRecord,
    unplaced: &UnplacedReplicas,
) -> Option<String> {
    // An update may wait for a backup of the service's volumes.
    if let Some(backup_message) = service.backups_before_update().waiting_note() {
        return Some(backup_message);
    }
    if let Some(reason) = first_unplaced_reason(unplaced, &service.name) {
        return Some(reason.to_owned());
    }
    let mut tasks_not_up = state
        .tasks_of(&service.name)
        .filter(|task| task.should_run && !task.is_up() && !state.is_absent_device(task.node));
    if let Some(error) = tasks_not_up.find_map(TaskRecord::problem) {
        return Some(error.to_owned());
    }
    if let Some(reason) = migration_obstacle(state, service, unplaced) {
        return Some(reason);
    }
    let is_migrating = service.migration == Some(Migration::Running);
    is_migrating.then(|| "`update.before` runs first".to_owned())
}

/// Returns what the service's update is waiting for: another service, a database migration that
/// cannot go on, or a missing secret.
fn why_update_waits(
    state: &State,
    service: &ServiceRecord,
    unplaced: &UnplacedReplicas,
) -> Option<String> {
    if let Some(reason) = state.waits_for_others(service) {
        return Some(reason);
    }
    if let Some(reason) = migration_obstacle(state, service, unplaced) {
        return Some(reason);
    }
    let needs_new_tasks =
        service.rollout == Rollout::InProgress && state.desired_replicas(service) > 0;
    if needs_new_tasks { state.missing_secret(&service.name, service.spec()) } else { None }
}

/// Returns why the database migration that precedes the service's update (`update.before`) is
/// stuck: its job finds no node, or it may still be running on a lost node.
fn migration_obstacle(
    state: &State,
    service: &ServiceRecord,
    unplaced: &UnplacedReplicas,
) -> Option<String> {
    if service.migration.is_some()
        && let Some(detail) = first_unplaced_reason(unplaced, &migration_name(&service.name))
    {
        return Some(format!("`update.before` cannot start: {detail}"));
    }
    state.migration_out_of_reach(service)
}

/// Returns a problem if a task of `service` cannot move off a lost node, for example because its
/// volume is there.
fn pinned_to_lost_node(state: &State, service: &str) -> Option<Problem> {
    let is_on_lost_node = |task: &TaskRecord| {
        state
            .nodes
            .get(&task.node)
            .is_some_and(|node| node.state == NodeState::Lost && !node.is_device())
    };
    let mut stranded =
        state.tasks_of(service).filter(|task| task.should_run && is_on_lost_node(task));
    let why = stranded.find_map(|task| reason_pinned_to_node(state, task))?;
    Some(Problem::ServiceWaitsForVolume { service: service.into(), why })
}

/// Returns a problem if edited files that were uploaded for the service are being withheld from its
/// folder.
fn postponed_file_update(service: &ServiceRecord) -> Option<Problem> {
    let mut folders = service.withheld_files.iter().flatten();
    let held =
        folders.find(|it| matches!(it.restart_limit, None | Some(RestartLimit::Restored)))?;
    Some(Problem::FilesHeldBack {
        service: service.name.clone(),
        path: held.path.clone(),
        files: held.list(),
    })
}

/// Returns a problem if a task of `service` has a shared file that was written to, while tasks on
/// other nodes use their own copies of that file.
fn split_file(state: &State, service: &str) -> Option<Problem> {
    let runs = |task: &&TaskRecord| {
        task.should_run
            && !task.last_report.state.ended()
            && service_of_one_off(&task.service).is_none()
    };
    state.tasks_of(service).filter(runs).find_map(|writer| {
        let path = writer.last_report.written_file.as_ref()?;
        let elsewhere = state.tasks.values().filter(runs).filter(|task| task.node != writer.node);
        let file = elsewhere
            .filter_map(|task| state.spec_of(task)?.container.as_ref())
            .flat_map(|container| &container.mounts)
            .filter_map(|mount| mount.shared_file())
            .find(|file| file.path == *path)?;
        Some(Problem::FileSplit {
            service: service.into(),
            path: file.declared_path().into(),
            node: state.nodes.get(&writer.node)?.name.clone(),
        })
    })
}

/// Returns a problem for an error of a task that no other problem shows. `up` is the number of the
/// service's working tasks.
fn unreported_task_error(state: &State, service: &ServiceRecord, up: usize) -> Option<Problem> {
    let name = &service.name;
    let has_enough_tasks = up >= state.expected_replicas(service) as usize;
    // A device's download is a problem only once it has stalled.
    let is_downloading = |task: &TaskRecord| {
        state.needs_turns(task.node)
            && matches!(
                task.last_report.note,
                Some(TaskNote::ImageNotFetched | TaskNote::NextImageNotFetched { .. })
            )
    };
    let is_judged = |task: &&TaskRecord| {
        task.should_run && !state.is_absent_device(task.node) && !is_downloading(task)
    };
    let task = state.judged_tasks(service).filter(is_judged).find(|task| {
        // A running task can have an error that does not stop it. For example, some of its log
        // output was lost, or its node cannot download the image for the next update. This is never
        // an old error, because errors are cleared when a task starts to run.
        let runs_with_error =
            task.last_report.state == TaskState::Running && !task.last_report.error.is_empty();
        // If too few tasks are up, another problem reports that, with its cause. But while enough
        // old tasks still run, a new task that cannot download its image would go unnoticed.
        let lacks_image = task.last_report.note == Some(TaskNote::ImageNotFetched);
        runs_with_error || (has_enough_tasks && lacks_image)
    })?;
    Some(Problem::TaskTroubled {
        service: name.clone(),
        task: format!("{name}.{}", task.number.0),
        why: task.last_report.error.clone(),
    })
}

/// Returns the problem to show for a service that has enough tasks but is not ready. Returns `None`
/// if the service is just making normal progress, or if another problem already reports the cause.
fn not_ready(service: &ServiceRecord, condition: &Condition) -> Option<Problem> {
    let cause = condition.cause()?;
    let should_report = match cause.reason {
        // The service's program does not listen on a published port, so clients cannot connect.
        Reason::NotListening => true,
        // Other code reports these, so do not list them twice.
        Reason::UpdateStopped
        | Reason::FirstStart
        | Reason::TooFewNodes
        | Reason::IngressClosed => false,
        Reason::Migrating if cause.service != service.name && !service.is_catching_up() => false,
        // Report a service that is blocked or has failed. Also report one that is catching up after
        // a failover: its database was restored from an older backup, so the service must still
        // repeat its schema migration or restart.
        _ => condition.blocking_cause().is_some() || service.is_catching_up(),
    };
    should_report.then(|| Problem::ServiceNotReady {
        service: service.name.clone(),
        reason: cause.reason.as_str().into(),
        why: cause.message.clone(),
    })
}
