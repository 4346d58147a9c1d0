//! Tests which services restart after a failover, so that a migration in their entrypoint runs on
//! the restored database.

use crate::{
    support::cluster::{Cluster, container},
    volumes::{
        failover::{back_up, calling_db, fail_over, fill, migrated, run_jobs, stack},
        placement::with,
    },
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::ids::NodeId,
    command::Command,
    projects::{change::ProjectChange, project::ProjectName},
    services::{
        condition::{Condition, Phase},
        health::WaitCondition,
        schedule::Schedule,
        service::{Replicas, RestartPolicy, ServiceSpec},
        task::TaskState,
    },
    volumes::volume::VolumeChange::FromCopy,
};
use std::collections::BTreeMap;

fn after(service: &str, until: WaitCondition) -> ServiceSpec {
    ServiceSpec { after: Some([(service.to_owned(), until)].into()), ..container("a", 1) }
}

/// A stack whose service `web` was deployed after the backup.
fn deployed() -> Cluster {
    let mut cluster = stack(1024);
    cluster.run("web", calling_db());
    cluster
}

fn stop(cluster: &mut Cluster, service: &str) {
    let stop = ProjectChange::ServicesStop(vec![service.into()]);
    assert_eq!(cluster.apply(Command::within(ProjectName::FIRST, stop)), CommandOutcome::Done);
}

fn versions(cluster: &Cluster) -> BTreeMap<String, u64> {
    cluster.state.services.values().map(|service| (service.name.clone(), service.version)).collect()
}

/// Returns the name of a service once for each restart since `before`.
fn restarts_since(cluster: &Cluster, before: &BTreeMap<String, u64>) -> Vec<String> {
    let restarts = |(name, version): (&String, &u64)| {
        vec![name.clone(); (cluster.service(name).version - version) as usize]
    };
    before.iter().flat_map(restarts).collect()
}

/// Lets ten minutes pass, in which all tasks start and all jobs succeed.
fn recover(cluster: &mut Cluster) {
    for _ in 0..10 {
        run_jobs(cluster, "");
        cluster.advance(60_000);
    }
}

fn restarts_of_a_failover(cluster: &mut Cluster) -> Vec<String> {
    let before = versions(cluster);
    fail_over(cluster);
    recover(cluster);
    restarts_since(cluster, &before)
}

/// Fails over, and lets all tasks run except that of `db`.
fn fail_over_to_a_slow_database(cluster: &mut Cluster) {
    fail_over(cluster);
    for _ in 0..5 {
        cluster.plan();
        for task in Vec::from_iter(cluster.state.tasks.values().cloned()) {
            if task.service != "db" && !cluster.state.is_lost(task.node) {
                let state = if task.should_run { TaskState::Running } else { TaskState::Exited };
                cluster.report(task.number, state, 0, "");
            }
        }
    }
}

fn let_database_listen(cluster: &mut Cluster, ports: &[u16]) {
    cluster.report_change(cluster.newest("db").number, |seen| {
        (seen.state, seen.pid, seen.listening) = (TaskState::Running, 1, Some(ports.to_vec()));
    });
    cluster.plan();
}

#[test]
fn a_failover_restarts_once_each_caller_that_was_deployed_after_the_backup() {
    let mut cluster = stack(1024);
    cluster.run("updated", calling_db());
    back_up(&mut cluster);
    cluster.run("updated", ServiceSpec { command: vec!["b".into()], ..calling_db() });
    cluster.run("linked", ServiceSpec { replicas: Replicas::Count(2), ..calling_db() });
    cluster.run("ordered", after("db", WaitCondition::Started));

    assert_eq!(restarts_of_a_failover(&mut cluster), ["linked", "ordered", "updated"]);
    for name in ["linked", "ordered", "updated"] {
        assert_eq!(cluster.condition(name), Condition::Ready);
    }
}

#[test]
fn an_update_that_ends_after_the_backup_or_never_ends_counts_as_deployed_after_it() {
    for is_complete in [true, false] {
        let mut cluster = deployed();
        let replicas = Replicas::Count(2);
        cluster.set("web", ServiceSpec { command: vec!["b".into()], replicas, ..calling_db() });
        back_up(&mut cluster);
        if is_complete {
            cluster.settle();
        } else {
            cluster.plan();
            cluster.report(cluster.newest("web").number, TaskState::Running, 0, "");
        }
        assert_eq!(restarts_of_a_failover(&mut cluster), ["web"], "{is_complete}");
    }
}

#[test]
fn a_failover_restarts_no_other_service() {
    let mut cluster = stack(1024);
    for name in ["older", "restarted", "scaled"] {
        cluster.run(name, calling_db());
    }
    back_up(&mut cluster);
    cluster.apply(Command::ServiceRestart("restarted".into()));
    cluster.run("scaled", ServiceSpec { replicas: Replicas::Count(2), ..calling_db() });

    let ending = |policy| {
        let mut spec = calling_db();
        spec.restart.policy = policy;
        spec
    };
    let schedule =
        Some(Box::new(Schedule { cron: "0 3 * * *".into(), zone: None, overlap: false }));
    let on_n2 = [("disk".to_owned(), "n2".to_owned())].into();
    cluster.label(2, "disk", "n2");
    for (name, spec) in [
        ("unrelated", container("a", 1)),
        ("indirect", after("older", WaitCondition::Started)),
        (
            "stateful",
            ServiceSpec { links: calling_db().links, labels: on_n2, ..with("a", &["own"]) },
        ),
        ("scheduled", ServiceSpec { schedule, ..ending(RestartPolicy::Never) }),
        ("importing", ending(RestartPolicy::Never)),
        ("awaited", ending(RestartPolicy::OnFailure)),
        ("awaiting", after("awaited", WaitCondition::Done)),
        ("job", ending(RestartPolicy::OnFailure)),
        ("stopped", calling_db()),
        ("none", ServiceSpec { replicas: Replicas::Count(0), ..calling_db() }),
    ] {
        cluster.set(name, spec);
    }
    run_jobs(&mut cluster, "");
    stop(&mut cluster, "stopped");

    assert_eq!(restarts_of_a_failover(&mut cluster), [""; 0]);
    assert_eq!(cluster.condition("stopped"), Condition::Stopped);
}

#[test]
fn neither_volume_restore_nor_a_cluster_amid_its_upgrade_restarts_a_caller() {
    let mut cluster = deployed();
    let before = versions(&cluster);
    cluster.mark_lost(1);
    let (repository, _) = cluster.state.repositories_of(1).next().expect("it has a backup");
    cluster.apply(Command::Volume(FromCopy {
        name: "rows".into(),
        node: NodeId(3),
        repository,
        import: 7,
        at_ms: None,
        is_failover: None,
    }));
    fill(&mut cluster, 10_000);
    recover(&mut cluster);
    assert_eq!(cluster.tasks("db"), ["3:a"]);
    assert_eq!(restarts_since(&cluster, &before), [""; 0]);

    let mut cluster = deployed();
    cluster.state.feature_level = Some(12);
    assert_eq!(restarts_of_a_failover(&mut cluster), [""; 0]);
}

#[test]
fn a_service_of_an_earlier_release_counts_as_deployed_at_the_upgrade() {
    for (has_newer_backup, restarts) in [(false, 1), (true, 0)] {
        let mut cluster = stack(1024);
        cluster.state.feature_level = Some(12);
        cluster.run("web", calling_db());
        cluster.apply(Command::FeatureLevelRaise(13));
        if has_newer_backup {
            back_up(&mut cluster);
        }
        assert_eq!(restarts_of_a_failover(&mut cluster).len(), restarts);
    }
}

#[test]
fn the_restart_waits_until_the_database_listens_and_survives_new_leaders() {
    let mut cluster = deployed();
    let before = versions(&cluster);
    fail_over_to_a_slow_database(&mut cluster);
    let condition = cluster.condition("web");
    assert_eq!(condition.phase(), Phase::Progressing);
    assert_eq!(condition.cause().map(|cause| cause.service.as_str()), Some("db"));
    assert!(cluster.problems().concat().contains("must restart"), "{:?}", cluster.problems());

    cluster.change_leader(0);
    let_database_listen(&mut cluster, &[]);
    assert_eq!(restarts_since(&cluster, &before), [""; 0]);
    let_database_listen(&mut cluster, &[5432]);
    assert_eq!(restarts_since(&cluster, &before), ["web"]);

    // The old leader's proposal arrives a second time.
    cluster.change_leader(0);
    cluster.apply(Command::ServiceRerun("web".into()));
    recover(&mut cluster);
    assert_eq!(restarts_since(&cluster, &before), ["web"]);
    assert_eq!(cluster.condition("web"), Condition::Ready);
}

#[test]
fn a_service_that_stops_or_sleeps_before_the_database_is_ready_does_not_restart() {
    let mut cluster = deployed();
    cluster.run("idle", ServiceSpec { sleep_ms: Some(60_000), ..calling_db() });
    let before = versions(&cluster);
    fail_over_to_a_slow_database(&mut cluster);
    cluster.advance(200_000);
    cluster.plan();

    stop(&mut cluster, "web");
    cluster.report_change(cluster.newest("idle").number, |seen| seen.pid = 0);
    let_database_listen(&mut cluster, &[5432]);
    assert_eq!(cluster.condition("idle"), Condition::Ready);
    recover(&mut cluster);
    assert_eq!(restarts_since(&cluster, &before), [""; 0]);
}

#[test]
fn a_service_restarts_once_despite_its_own_migration_and_two_restored_volumes() {
    let mut cluster = migrated();
    let links = Some(["db", "files"].map(|name| (name.to_owned(), name.to_owned())).into());
    cluster.set("worker", ServiceSpec { links, ..after("job", WaitCondition::Done) });
    run_jobs(&mut cluster, "");
    assert_eq!(restarts_of_a_failover(&mut cluster), ["job", "web", "worker"]);
}

#[test]
fn services_that_restart_with_a_caller_do_so_once_unless_they_are_jobs() {
    let mut cluster = stack(1024);
    let with_web = |spec| ServiceSpec { restart_with: Some(vec!["web".into()]), ..spec };
    let mut job = container("a", 1);
    job.restart.policy = RestartPolicy::OnFailure;
    cluster.set("web", calling_db());
    cluster.set("job", with_web(job));
    cluster.set("proxy", with_web(container("a", 1)));
    for name in ["api", "worker"] {
        cluster.set(name, with_web(calling_db()));
    }
    run_jobs(&mut cluster, "");
    assert_eq!(restarts_of_a_failover(&mut cluster), ["api", "proxy", "web", "worker"]);
}

#[test]
fn a_restarted_service_may_crash_until_its_deadline_while_the_database_recovers() {
    for (recovers, phase) in [(true, Phase::Ready), (false, Phase::Failed)] {
        let mut cluster = stack(1024);
        cluster.run("web", ServiceSpec { replicas: Replicas::Count(2), ..calling_db() });
        let before = versions(&cluster);
        fail_over_to_a_slow_database(&mut cluster);
        let_database_listen(&mut cluster, &[5432]);
        for _ in 0..3 {
            cluster.plan();
            let old = cluster.state.tasks_of("web").filter(|task| !task.should_run);
            for number in Vec::from_iter(old.map(|task| task.number)) {
                cluster.report(number, TaskState::Exited, 0, "");
            }
        }

        cluster.report(cluster.newest("web").number, TaskState::Starting, 5, "exit code 1");
        cluster.plan();
        assert!(cluster.problems().concat().contains("exit code 1"), "{:?}", cluster.problems());
        assert_eq!(cluster.condition("web").phase(), Phase::Progressing);

        if recovers {
            cluster.settle();
        }
        cluster.advance(cluster.service("web").spec().update_deadline_ms() + 1);
        cluster.plan();
        assert_eq!(cluster.condition("web").phase(), phase);
        assert_eq!(restarts_since(&cluster, &before), ["web"]);
    }
}

#[test]
fn a_running_job_is_not_restarted() {
    let mut cluster = deployed();
    let mut job = calling_db();
    job.restart.policy = RestartPolicy::OnFailure;
    cluster.run("import", job);
    let before = versions(&cluster);
    fail_over_to_a_slow_database(&mut cluster);
    let_database_listen(&mut cluster, &[5432]);
    assert_eq!(restarts_since(&cluster, &before), ["web"]);
}

#[test]
fn a_deploy_after_the_database_is_ready_replaces_the_restart() {
    let mut cluster = deployed();
    fail_over_to_a_slow_database(&mut cluster);
    cluster.report_change(cluster.newest("db").number, |seen| {
        (seen.state, seen.pid, seen.listening) = (TaskState::Running, 1, Some(vec![5432]));
    });
    cluster.set("web", ServiceSpec { command: vec!["b".into()], ..calling_db() });
    let before = versions(&cluster);
    recover(&mut cluster);
    assert_eq!(restarts_since(&cluster, &before), [""; 0]);
    assert_eq!(cluster.condition("web"), Condition::Ready);
}
