//! Tests what the cluster does while a task is in its first start on a new volume. The node's part
//! is in `first_starts_on_a_node.rs`.

use super::moves::{done, move_to};
use crate::{
    services::failed_updates::{Site, database},
    support::cluster::{container, copy},
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    cluster::node::NodeState,
    command::Command,
    network::network_options::NetworkMode,
    projects::{change::ProjectChange, project::ProjectName},
    services::{
        condition::{Condition, Reason},
        health::{HealthSpec, WaitCondition},
        service::ServiceSpec,
        service_record::Rollout,
        task::{TaskNumber, TaskOrder, TaskRecord, TaskState},
    },
    volumes::{
        backup_options::{BackupOptions, NIGHTLY},
        copies::MoveStep,
        first_start::{FIRST_CHECK_DELAY_MS_MAX, FirstStart},
        volume::VolumeChange,
    },
};

const DEADLINE_MS: u64 = 300_000;

/// Runs the cluster for a moment. The wanted tasks of `db` do not get ready, and report `stage`.
fn settle(site: &mut Site, stage: Option<FirstStart>) {
    for _ in 0..20 {
        for task in site.cluster.state.tasks.values().cloned().collect::<Vec<TaskRecord>>() {
            let is_broken =
                site.cluster.state.spec_of(&task).is_some_and(|spec| spec.command == ["broken"]);
            if !task.should_run {
                site.cluster.report(task.number, TaskState::Exited, 0, "");
            } else if task.service == "db" {
                site.cluster.report_change(task.number, |seen| {
                    (seen.state, seen.pid, seen.first_start) = (TaskState::Starting, 1, stage)
                });
            } else if is_broken {
                site.cluster.report(task.number, TaskState::Starting, 5, "exit code 1");
            } else {
                site.cluster.report(task.number, TaskState::Running, 0, "");
            }
        }
        site.step();
    }
}

fn import(site: &mut Site) {
    settle(site, Some(FirstStart::Written));
}

/// Version 1 has only `web`. Version 2 changes `web` to this program, and adds `db`.
fn adding_db(web: &str, db: &ServiceSpec) -> Site {
    let mut site = Site::new(1);
    site.apply(&[("web", &container("old", 1))]);
    site.begin(&[("web", &container(web, 1)), ("db", db)]);
    site
}

fn db_task(site: &Site) -> Option<TaskNumber> {
    site.cluster.state.tasks_of("db").find(|task| task.should_run).map(|task| task.number)
}

fn db_order(site: &Site) -> TaskOrder {
    let task = site.cluster.newest("db");
    let mut orders = site.cluster.state.orders_of(task.node).into_iter();
    orders.find(|order| order.number == task.number).expect("the task has an order")
}

#[test]
fn a_rollback_leaves_an_import_alone_and_does_not_catch_up_later() {
    let mut db = database("db");
    db.restart_with = Some(vec!["web".into()]);
    let mut site = Site::new(1);
    site.apply(&[("web", &container("old", 1))]);
    let sizes = [("data".to_owned(), 1 << 30)].into();
    site.backups = Some(Box::new(BackupOptions { sizes, ..BackupOptions::default() }));
    site.begin(&[("web", &container("broken", 1)), ("db", &db)]);
    let task = db_task(&site);
    import(&mut site);
    assert_eq!((site.programs(), db_task(&site)), ("db old".into(), task));

    // The same `up` fails again. This time, its version has not changed `db`.
    site.begin(&[("web", &container("broken", 1)), ("db", &db)]);
    import(&mut site);
    assert_eq!((site.programs(), db_task(&site)), ("db old".into(), task));
    assert_eq!(site.cluster.state.not_restored(&ProjectName::FIRST), ["db"]);
    let problem = site.problem("version 3 failed").expect("the version has failed");
    assert!(!problem.contains("accept the rollback"), "{problem}");

    site.settle();
    assert_eq!((site.cluster.condition("db"), db_task(&site)), (Condition::Ready, task));
    let problem = site.problem("version 3 failed").expect("the version has still failed");
    assert!(!problem.contains("accept the rollback"), "that would remove db: {problem}");
    db.restart_with = None;
    site.apply(&[("web", &container("mended", 1)), ("db", &db)]);
    assert_eq!((site.programs(), db_task(&site)), ("db mended".into(), task));
    assert_eq!(site.problem("failed"), None);
}

#[test]
fn a_rollback_can_be_accepted_while_an_unchanged_service_is_in_its_first_start() {
    let mut site = Site::new(1);
    for web in ["old", "broken"] {
        site.begin(&[("web", &container(web, 1)), ("db", &database("db"))]);
        import(&mut site);
    }
    let problem = site.problem("version 2 failed").expect("the version has failed");
    assert!(problem.contains("accept the rollback"), "{problem}");
}

#[test]
fn restart_with_passes_on_a_users_change_but_no_retry() {
    let mut db = database("db");
    db.restart_with = Some(vec!["web".into()]);
    for (web, next, restarts_db) in [
        ("old", None, true),
        ("old", Some("new"), true),
        ("broken", None, false),
        ("broken", Some("mended"), true),
    ] {
        let mut site = Site::new(1);
        site.begin(&[("web", &container(web, 1)), ("db", &db)]);
        import(&mut site);
        let version = site.cluster.service("db").version;
        match next {
            Some(next) => site.begin(&[("web", &container(next, 1)), ("db", &db)]),
            None => _ = site.cluster.apply(Command::ServiceRestart("web".into())),
        }
        assert_eq!(site.cluster.service("db").version > version, restarts_db, "{web}, {next:?}");
    }
}

#[test]
fn a_sidecar_that_starts_first_leaves_the_volume_new() {
    let mut site = Site::new(1);
    site.begin(&[("backup", &database("backup")), ("db", &database("db"))]);
    settle(&mut site, None);
    assert_eq!(site.cluster.newest("backup").last_report.state, TaskState::Running);
    assert_eq!(db_order(&site).new_volumes.len(), 1);
    site.settle();
    assert!(db_order(&site).new_volumes.is_empty());
}

#[test]
fn a_failed_service_is_not_retried_while_an_import_shares_its_network() {
    let mut db = database("db");
    let around =
        db.container.as_mut().expect("it is a container").extra_options.get_or_insert_default();
    around.network.get_or_insert_default().mode = Some(NetworkMode::Service("vpn".into()));
    for (stage, reason) in
        [(Some(FirstStart::Written), Reason::FirstStart), (None, Reason::UpdateStopped)]
    {
        let mut site = Site::new(1);
        site.apply(&[("vpn", &container("vpn", 1))]);
        site.begin(&[("vpn", &container("vpn", 1)), ("db", &db)]);
        settle(&mut site, stage);
        assert!(site.cluster.newest("db").shares_network_with.is_some());
        let vpn = site.cluster.state.services.get_mut("vpn").expect("it exists");
        vpn.rollout = Rollout::Stopped("it has failed".into());
        let Condition::Failed(cause) = site.cluster.condition("vpn") else { panic!("vpn failed") };
        assert_eq!(cause.reason, reason);
        assert_eq!(site.problem("service vpn is still in its first start"), None);
    }
}

#[test]
fn a_rollback_removes_a_service_that_has_written_to_no_new_volume() {
    // `None` is also what a node with an older runner reports.
    for (stage, waits) in [(None, false), (Some(FirstStart::Unwritten), true)] {
        let mut site = adding_db("broken", &database("db"));
        settle(&mut site, stage);
        assert_eq!(db_task(&site).is_some(), waits, "only a new volume gets time for a write");
        site.cluster.advance(3_000);
        settle(&mut site, stage);
        assert_eq!(site.programs(), "old");
    }
}

#[test]
fn a_first_check_is_delayed_outside_the_deadline_only_for_a_dependent_on_a_new_volume() {
    let mut db = database("db");
    db.health = Some(HealthSpec { every_ms: Some(20_000), ..HealthSpec::default() });
    for (condition, is_delayed) in [(WaitCondition::Healthy, true), (WaitCondition::Started, false)]
    {
        let mut site = Site::new(1);
        let mut web = container("web", 1);
        web.after = Some([("db".to_owned(), condition)].into());
        site.begin(&[("web", &web), ("db", &db)]);
        assert_eq!(db_order(&site).delays_first_check, is_delayed);

        import(&mut site);
        for (wait_ms, is_late) in [(DEADLINE_MS + 10_000, !is_delayed), (20_000, true)] {
            site.cluster.advance(wait_ms);
            import(&mut site);
            assert_eq!(matches!(site.cluster.condition("db"), Condition::Failed(_)), is_late);
        }

        site.settle();
        assert_eq!(site.cluster.condition("db"), Condition::Ready);
        assert!(!db_order(&site).delays_first_check, "later starts keep the fast checks");
    }
}

#[test]
fn a_late_first_start_is_a_problem_and_its_update_completes_when_it_is_over() {
    let mut site = Site::new(1);
    site.apply(&[("web", &container("old", 1))]);
    let mut web = container("new", 1);
    web.after = Some([("db".to_owned(), WaitCondition::Healthy)].into());
    let db = database("db");
    site.begin(&[("web", &web), ("db", &db)]);
    import(&mut site);
    let task = db_task(&site);
    assert!(matches!(site.cluster.condition("db"), Condition::Progressing(_)));
    assert_eq!(site.problem("first start"), None);

    for is_new_leader in [false, true] {
        if is_new_leader {
            site.cluster.change_leader(0);
            site.begin(&[("web", &web), ("db", &db)]);
        }
        import(&mut site);
        site.cluster.advance(DEADLINE_MS + FIRST_CHECK_DELAY_MS_MAX + 3_000);
        import(&mut site);
        assert_eq!((site.programs(), db_task(&site)), ("db old".into(), task));
        let Condition::Failed(cause) = site.cluster.condition("db") else { panic!("db is late") };
        assert_eq!(cause.reason, Reason::FirstStart);
        assert!(matches!(site.cluster.condition("web"), Condition::Blocked(_)));
        assert!(site.problem("service db is still in its first start").is_some());
    }

    site.settle();
    assert_eq!((site.programs(), db_task(&site)), ("db new".into(), task));
    assert_eq!(site.problem("service "), None);
}

#[test]
fn the_deadline_rolls_back_once_the_first_start_has_ended_without_success() {
    let mut site = adding_db("new", &database("db"));
    import(&mut site);
    site.cluster.advance(DEADLINE_MS + 3_000);
    import(&mut site);
    assert_eq!(site.cluster.service("db").rollout, Rollout::InProgress);
    settle(&mut site, None);
    assert_eq!(site.programs(), "old");
}

#[test]
fn a_user_still_stops_a_first_start() {
    let db = || vec!["db".to_owned()];
    let mut changed = database("db");
    changed.env.insert("A".into(), "b".into());
    type Action<'a> = &'a dyn Fn(&mut Site);
    let actions: [(&str, Action); 5] = [
        ("stop", &|site| site.change(ProjectChange::ServicesStop(db()))),
        ("down", &|site| site.change(ProjectChange::ServicesRemove(db()))),
        ("rollback", &|site| site.change(ProjectChange::ModulesRollback)),
        ("restart", &|site| _ = site.cluster.apply(Command::ServiceRestart("db".into()))),
        ("change", &|site| site.begin(&[("web", &container("old", 1)), ("db", &changed)])),
    ];
    for (web, is_repeated) in [("new", false), ("broken", false), ("broken", true)] {
        for (name, action) in actions {
            let mut site = adding_db(web, &database("db"));
            import(&mut site);
            if is_repeated {
                site.begin(&[("web", &container(web, 1)), ("db", &database("db"))]);
                import(&mut site);
            }
            let task = db_task(&site);
            assert!(task.is_some());
            action(&mut site);
            import(&mut site);
            let goes_on = db_task(&site) == task && db_order(&site).hold.is_none();
            assert!(!goes_on, "{name}, after a {web} web (repeated: {is_repeated})");
        }
    }
}

#[test]
fn a_drain_treats_a_first_start_like_any_other_task_with_a_volume() {
    let after_drain = |stage| {
        let mut site = Site::new(2);
        site.begin(&[("db", &database("db"))]);
        settle(&mut site, stage);
        let node = site.cluster.newest("db").node;
        site.cluster.state.nodes.get_mut(&node).expect("it exists").state = NodeState::Draining;
        settle(&mut site, stage);
        (site.cluster.tasks("db"), site.cluster.unplaced())
    };
    assert_eq!(after_drain(Some(FirstStart::Written)), after_drain(None));
}

#[test]
fn neither_a_secret_nor_a_hook_is_rolled_back_under_an_import() {
    let with_key = |mut spec: ServiceSpec| {
        spec.env_secrets = Some([("KEY".to_owned(), "key".to_owned())].into());
        spec
    };
    let mut site = Site::new(1);
    site.set_secret(1);
    site.apply(&[("web", &with_key(container("web", 1))), ("db", &container("stateless", 1))]);
    site.begin(&[("web", &with_key(container("web", 1))), ("db", &with_key(database("db")))]);
    settle(&mut site, None);
    site.set_secret(2);
    site.step();
    site.cluster.report(site.cluster.newest("web").number, TaskState::Starting, 0, "");
    let failing = site.cluster.newest("web").number;
    let old = site.cluster.state.tasks_of("db").map(|task| task.number).collect::<Vec<_>>();
    old.into_iter().for_each(|task| site.cluster.report(task, TaskState::Exited, 0, ""));
    (0..4).for_each(|_| site.step());
    let task = site.cluster.newest("db").number;
    site.cluster.report_change(task, |seen| {
        (seen.state, seen.pid, seen.first_start) =
            (TaskState::Starting, 1, Some(FirstStart::Written))
    });
    assert_eq!(site.cluster.newest("db").version, site.cluster.service("db").version);

    site.cluster.report(failing, TaskState::Starting, 5, "exit code 1");
    site.step();
    assert!(matches!(site.cluster.service("web").rollout, Rollout::Stopped(_)));
    let reject = Command::within(ProjectName::FIRST, ProjectChange::ServiceReject("db".into()));
    assert_ne!(site.cluster.apply(reject), CommandOutcome::Done);
    import(&mut site);
    assert_eq!(db_task(&site), Some(task));
}

#[test]
fn a_volume_is_new_until_a_task_has_finished_its_first_start() {
    let mut site = Site::new(1);
    let db = database("db");
    site.begin_in("describe db {\"start_period_ms\":20000}".into(), &[("db", &db)]);
    let order = db_order(&site);
    assert_eq!((&order.new_volumes, order.start_period_ms), (&order.volumes, Some(20_000)));
    assert_eq!(*site.cluster.service("db").spec(), db, "the start period is no part of the spec");

    // A program that exits for lack of a password has its first start still to come.
    site.cluster.report(order.number, TaskState::Starting, 1, "exit code 1");
    site.cluster.report_change(order.number, |seen| {
        (seen.state, seen.first_start) = (TaskState::Running, Some(FirstStart::Written))
    });
    assert_eq!(db_order(&site).new_volumes, order.volumes);

    site.settle();
    site.cluster.apply(Command::ServiceRestart("db".into()));
    settle(&mut site, None);
    assert_ne!(db_task(&site), Some(order.number));
    assert!(db_order(&site).new_volumes.is_empty(), "a second start is no first start");
}

#[test]
fn a_restored_or_moved_volume_is_not_new() {
    for is_moved in [false, true] {
        let mut site = Site::new(2);
        let volumes = [("data".to_owned(), NIGHTLY.clone())].into();
        site.backups = Some(Box::new(BackupOptions { volumes, ..BackupOptions::default() }));
        site.begin(&[("db", &database("db"))]);
        import(&mut site);
        site.cluster.advance(2 * 86_400_000);
        import(&mut site);
        let before = site.cluster.state.volume("data").expect("it exists").clone();
        assert_eq!(before.is_new, Some(true));
        site.change(ProjectChange::ServicesRemove(vec!["db".into()]));
        import(&mut site);
        if is_moved {
            move_to(&mut site.cluster, 3 - before.node.0);
            for step in [MoveStep::Early, MoveStep::Last, MoveStep::Fill] {
                done(&mut site.cluster, step);
            }
        } else {
            let (repository, _) = site.cluster.state.repositories().next().expect("it has one");
            let copy = copy(site.cluster.state.stamp_ms);
            let snapshot = copy.snapshot.clone();
            site.cluster.apply(Command::Volume(VolumeChange::Copied { repository, backup: copy }));
            site.restore("data", &snapshot);
        }
        let after = site.cluster.state.volume("data").expect("it exists");
        assert_eq!((after.number == before.number, after.is_new), (false, None));
    }
}

#[test]
fn an_upgrade_makes_no_volume_new_and_an_unchanged_apply_restarts_nothing() {
    let mut site = Site::new(1);
    site.cluster.state.feature_level = Some(12);
    let db = database("db");
    let described = || "describe db {\"start_period_ms\":20000}".to_owned();
    site.begin_in(described(), &[("db", &db)]);
    import(&mut site);
    assert!(db_order(&site).new_volumes.is_empty());
    assert_eq!(site.cluster.newest("db").last_report.first_start, None, "level 12 cannot carry it");
    site.settle();
    let before = db_order(&site);

    assert_eq!(site.cluster.apply(Command::FeatureLevelRaise(13)), CommandOutcome::Done);
    site.begin_in(described(), &[("db", &db)]);
    site.settle();
    assert_eq!(db_order(&site), before);
}
