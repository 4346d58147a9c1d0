//! Tests what the cluster takes back when an update fails, and what it leaves to a person.

use crate::{
    support::cluster::{Cluster, container, copy},
    volumes::placement::with,
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    command::Command,
    projects::{
        change::ProjectChange, project::ProjectName, scope, script::Declaration,
        version::ProjectVersion,
    },
    services::{
        service::{Replicas, ServiceSpec},
        service_record::Rollout,
        task::{TaskReport, TaskState},
    },
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        volume::VolumeChange,
    },
};
use std::collections::BTreeMap;

/// A cluster whose versions declare what was given for them, as the leader's runs of their scripts
/// would.
pub struct Site {
    pub cluster: Cluster,
    versions: Vec<Declaration>,
    pub backups: Option<Box<BackupOptions>>,
}

impl Site {
    pub fn new(nodes: u64) -> Site {
        Site { cluster: Cluster::new(nodes), versions: Vec::new(), backups: None }
    }

    pub fn change(&mut self, change: ProjectChange) {
        self.cluster.advance(1_000);
        assert_eq!(
            self.cluster.apply(Command::within(ProjectName::FIRST, change)),
            CommandOutcome::Done
        );
    }

    pub fn begin(&mut self, services: &[(&str, &ServiceSpec)]) {
        self.begin_in(String::new(), services);
    }

    /// `disco up NAME`.
    pub fn up(&mut self, name: &str, spec: &ServiceSpec) {
        self.begin_in(format!("only {name}"), &[(name, spec)]);
        self.settle();
    }

    pub fn begin_in(&mut self, scope: String, services: &[(&str, &ServiceSpec)]) {
        let services =
            services.iter().map(|(name, spec)| ((*name).to_owned(), (*spec).clone())).collect();
        let backups = self.backups.clone();
        self.versions.push(Declaration { services, backups, ..Declaration::default() });
        let files = BTreeMap::from([
            ("cluster.js".into(), self.versions.len().to_string()),
            (scope::MODULE.into(), scope),
        ]);
        self.change(ProjectChange::Apply(Box::new(ProjectVersion {
            files,
            ..ProjectVersion::default()
        })));
        self.step();
    }

    pub fn apply(&mut self, services: &[(&str, &ServiceSpec)]) {
        self.begin(services);
        self.settle();
    }

    /// Runs the script if it is due, makes the copies and fetches the images that updates wait for,
    /// and plans once.
    pub fn step(&mut self) {
        let script = &self.cluster.state.script;
        if script.applied != script.version
            && let Some(set) = script.current()
        {
            let mut declaration =
                Box::new(self.versions[set.number.expect("it has a number") as usize - 1].clone());
            if !set.scope().only.is_empty() {
                self.cluster.state.complete_version(
                    &ProjectName::FIRST,
                    set,
                    None,
                    &mut declaration,
                );
            }
            self.change(ProjectChange::Declare { version: set.version, declaration });
        }
        let due: Vec<u64> = self
            .cluster
            .state
            .repositories()
            .filter(|(_, copies)| copies.is_due)
            .map(|(number, _)| number)
            .collect();
        for repository in due {
            self.cluster.apply(Command::Volume(VolumeChange::Copied {
                repository,
                backup: copy(self.cluster.state.stamp_ms),
            }));
        }
        self.cluster.advance(10);
        for task in self.cluster.state.tasks.values().cloned().collect::<Vec<_>>() {
            let Some(next) = self.cluster.state.next_image(&task) else { continue };
            self.cluster.apply(Command::TaskSeen {
                node: task.node,
                tasks: vec![TaskReport {
                    prefetched_version: Some(next.version),
                    ..task.last_report
                }],
            });
        }
        self.cluster.plan();
    }

    pub fn settle(&mut self) {
        for _ in 0..20 {
            self.cluster.run_orders();
            self.step();
        }
    }

    pub fn set_secret(&mut self, value: u8) {
        self.change(ProjectChange::SecretSet { name: "key".into(), sealed: vec![value] });
    }

    fn secret(&self) -> u8 {
        self.cluster.state.secrets.iter().flatten().next().expect("it is set").1.sealed[0]
    }

    /// The program of each wanted task.
    pub fn programs(&self) -> String {
        let tasks = self.cluster.state.services.keys().flat_map(|name| self.cluster.tasks(name));
        tasks.map(|task| task[2..].to_owned()).collect::<Vec<_>>().join(" ")
    }

    pub fn problem(&self, words: &str) -> Option<String> {
        self.cluster.problems().into_iter().find(|problem| problem.contains(words))
    }

    pub fn restore(&mut self, volume: &str, snapshot_of: &str) {
        let state = &self.cluster.state;
        let listed = state
            .repositories()
            .flat_map(|(number, copies)| copies.listed().map(move |copy| (number, copy)));
        let (repository, at_ms) = listed
            .filter(|(_, copy)| snapshot_of.contains(&copy.snapshot()[..8]))
            .map(|(number, copy)| (number, copy.at_ms))
            .min()
            .unwrap();
        let node = state.volume(volume).expect("it exists").node;
        let from_copy = VolumeChange::FromCopy {
            name: volume.into(),
            node,
            repository,
            import: 7,
            at_ms: Some(at_ms),
            is_failover: None,
        };
        assert_eq!(self.cluster.apply(Command::Volume(from_copy)), CommandOutcome::Done);
        let new = self
            .cluster
            .state
            .trashed_volumes()
            .find(|new| new.import.is_some())
            .expect("it arrives")
            .record
            .number;
        assert_eq!(
            self.cluster.apply(Command::Volume(VolumeChange::Filled(new))),
            CommandOutcome::Done
        );
    }
}

/// Its image has the name of its program.
pub fn database(program: &str) -> ServiceSpec {
    let mut spec = with(program, &["data"]);
    spec.container.iter_mut().for_each(|container| container.image.name = program.into());
    spec
}

#[test]
fn a_failed_version_is_taken_back_as_a_whole_and_only_once() {
    let mut site = Site::new(1);
    site.apply(&[("web", &container("first", 1))]);
    site.apply(&[
        ("gone", &container("gone", 1)),
        ("web", &container("a", 2)),
        ("worker", &container("a", 1)),
    ]);
    let kept: Vec<_> = site.cluster.state.tasks_of("web").map(|task| task.number).collect();
    site.apply(&[
        ("new", &container("new", 1)),
        ("web", &container("broken", 2)),
        ("worker", &container("b", 1)),
    ]);
    assert_eq!(site.programs(), "gone a a a");
    assert_eq!(
        site.cluster.state.tasks_of("web").map(|task| task.number).collect::<Vec<_>>(),
        kept
    );
    assert!(
        site.problem(
            "version 3 failed, so the cluster rolled back to version 2: service web: task web."
        )
        .is_some()
    );
    assert!(site.cluster.state.script.with_number(3).is_some_and(|set| set.failure.is_some()));
    site.change(ProjectChange::ModulesRollback);
    site.settle();
    assert_eq!((site.programs(), site.cluster.problems()), ("gone a a a".into(), vec![]));
    site.change(ProjectChange::ModulesRollback);
    site.settle();
    assert_eq!(site.programs(), "first");
}

#[test]
fn a_version_keeps_its_failed_task_and_the_rollbacks_to_it() {
    let mut site = Site::new(1);
    site.apply(&[("web", &container("first", 1))]);
    site.apply(&[("web", &container("a", 1))]);
    site.apply(&[("new", &container("new", 1)), ("web", &container("broken", 1))]);
    site.change(ProjectChange::ReturnTo(1));
    site.settle();

    let versions = site.cluster.state.script.versions.iter().map(|version| {
        let failed = version.failed_tasks.iter().flatten().map(|(service, _)| service.as_str());
        let rollbacks = version.rollbacks.iter().flatten().map(|it| (it.from, it.is_automatic));
        (Vec::from_iter(failed), Vec::from_iter(rollbacks))
    });
    let expected =
        [(vec![], vec![(Some(2), false)]), (vec![], vec![(Some(3), true)]), (vec!["web"], vec![])];
    assert_eq!(Vec::from_iter(versions), expected);
}

#[test]
fn an_event_says_which_kind_of_update_it_begins_from_level_14_on() {
    use disco_model::event::UpdateKind::{Deploy, Restart, Rollback};
    for (feature_level, expected) in
        [(13, vec![]), (14, vec![Deploy, Deploy, Restart, Rollback, Deploy, Rollback])]
    {
        let mut site = Site::new(1);
        site.cluster.state.feature_level = Some(feature_level);
        site.apply(&[("web", &container("first", 1))]);
        site.apply(&[("web", &container("a", 1))]);
        site.cluster.apply(Command::ServiceRestart("web".into()));
        site.settle();
        site.change(ProjectChange::ModulesRollback);
        site.settle();
        site.apply(&[("web", &container("broken", 1))]);

        let state = &site.cluster.state;
        assert_eq!(Vec::from_iter(state.events.iter().filter_map(|it| it.begins)), expected);
        let has_records = (state.script.versions.iter())
            .any(|version| version.rollbacks.is_some() || version.failed_tasks.is_some());
        assert_eq!(has_records, feature_level == 14);
    }
}

#[test]
fn a_version_that_was_overtaken_is_nothing_to_go_back_to() {
    let mut site = Site::new(1);
    site.apply(&[("web", &container("a", 1))]);
    site.begin(&[("web", &container("never ready", 1))]);
    site.apply(&[("web", &container("broken", 1))]);
    assert_eq!((site.programs(), site.cluster.state.script.deployed_number), ("a".into(), Some(1)));
}

#[test]
fn a_version_stays_if_it_only_waits_or_adds_or_refuses_rollbacks() {
    let web = container("a", 1);
    let mut stays = container("broken", 1);
    let mut large = container("b", 1);
    (stays.update.written_rollback, large.memory) = (Some(false), Some(1 << 40));
    for services in [
        [("web", &stays), ("new", &web)],
        [("web", &large), ("new", &web)],
        [("web", &web), ("new", &container("broken", 1))],
    ] {
        let mut site = Site::new(1);
        site.apply(&[("web", &web)]);
        site.apply(&services);
        site.cluster.advance(400_000);
        site.settle();
        assert!(site.problem("the update stopped").is_some(), "{:?}", site.cluster.problems());
        assert_eq!(
            (site.cluster.state.script.deployed_number, site.cluster.tasks("web")),
            (Some(2), vec!["1:a".into()])
        );
    }
}

#[test]
fn no_worker_starts_new_code_before_its_migration_has_succeeded() {
    let mut site = Site::new(1);
    site.apply(&[("web", &container("a", 1)), ("worker", &container("a", 1))]);
    let web = ServiceSpec {
        migration_command: Some(vec!["migrate".into()]),
        links: Some([("db".into(), "db".into())].into()),
        ..container("b", 1)
    };
    site.apply(&[("db", &container("db", 1)), ("web", &web), ("worker", &container("b", 1))]);
    assert_eq!(site.programs(), "db a migrate a");
    let last_task = site.cluster.state.last_task;
    site.cluster.report(
        site.cluster.newest("web~before").number,
        TaskState::Failed,
        0,
        "exit code 1",
    );
    site.step();
    site.step();
    site.settle();
    assert_eq!((site.programs(), site.cluster.state.last_task), ("a a".into(), last_task));
}

#[test]
fn old_code_starts_on_changed_data_only_if_a_person_says_so() {
    let failed = |every_ms, written_rollback| {
        let mut site = Site::new(1);
        let volumes = [("data".into(), VolumeBackupOptions { every_ms, ..NIGHTLY.clone() })].into();
        site.backups = Some(Box::new(BackupOptions { volumes, ..BackupOptions::default() }));
        let mut broken = database("broken");
        (broken.update.written_rollback, broken.update.rollback) =
            (written_rollback, written_rollback == Some(true));
        site.apply(&[("db", &database("a"))]);
        site.apply(&[("db", &broken)]);
        site
    };
    assert_eq!(failed(None, Some(true)).programs(), "a");
    assert_eq!(failed(None, Some(false)).programs(), "broken");

    let mut alone = failed(None, None);
    let problem = alone.problem("was not rolled back").expect("it is a problem");
    assert!(
        problem.contains("no backup")
            && problem.contains("on the current data: `disco apply --rollback 1`"),
        "{problem}"
    );
    alone.cluster.apply(Command::ServiceRestart("db".into()));
    alone.settle();
    assert_eq!(alone.programs(), "broken");
    alone.change(ProjectChange::ReturnTo(1));
    alone.settle();
    assert_eq!((alone.programs(), alone.cluster.problems()), ("a".into(), vec![]));
    let mut same_image = database("a");
    same_image.command = vec!["broken".into()];
    alone.apply(&[("db", &same_image)]);
    assert_eq!(alone.programs(), "a", "the person has accepted the data for this image");

    let mut copied = failed(NIGHTLY.every_ms, None);
    let problem = copied.problem("Roll back with the backup").expect("it is a problem");
    copied.restore("data", &problem);
    copied.settle();
    assert_eq!((copied.programs(), copied.problem("was not rolled back")), ("a".into(), None));
}

#[test]
fn a_healthy_service_keeps_the_new_image_that_has_run_on_its_volume() {
    for name in ["db", "renamed"] {
        let mut site = Site::new(1);
        site.apply(&[("db", &database("a")), ("web", &container("a", 1))]);
        site.begin(&[
            (name, &database("b")),
            (
                "web",
                &ServiceSpec {
                    after: Some(
                        [(name.into(), disco_model::services::health::WaitCondition::Healthy)]
                            .into(),
                    ),
                    ..container("broken", 1)
                },
            ),
        ]);
        site.settle();
        assert_eq!(
            (site.programs(), &site.cluster.service(name).rollout),
            ("b a".into(), &Rollout::Done)
        );
        assert!(
            site.problem(&format!("service {name} was not rolled back")).is_some(),
            "{:?}",
            site.cluster.problems()
        );
        site.apply(&[(name, &database("b")), ("web", &container("b", 1))]);
        assert_eq!((site.programs(), site.cluster.problems()), ("b b".into(), vec![]));
    }
}

#[test]
fn what_has_not_gone_back_is_known_after_any_number_of_failures() {
    let not_restored = |site: &Site| site.cluster.state.not_restored(&ProjectName::FIRST);
    let mut site = Site::new(1);
    let after = Some([("db".into(), disco_model::services::health::WaitCondition::Healthy)].into());
    let broken = ServiceSpec { after, ..container("broken", 1) };
    site.apply(&[("db", &database("a")), ("web", &container("a", 1))]);
    site.apply(&[("db", &database("a")), ("web", &broken)]);
    assert_eq!((site.programs(), not_restored(&site)), ("a a".into(), vec![]));
    let update = [("db", &database("b")), ("web", &broken)];
    for _ in 0..2 {
        site.apply(&update);
        assert_eq!((site.programs(), not_restored(&site)), ("b a".into(), vec!["db".into()]));
    }
    site.apply(&[("db", &database("b")), ("web", &container("b", 1))]);
    assert!(not_restored(&site).is_empty());
}

#[test]
fn a_service_that_has_not_run_yet_stays_with_the_image_that_has_changed_their_volume() {
    let mut site = Site::new(1);
    let idle = |program| ServiceSpec { replicas: Replicas::Count(0), ..database(program) };
    site.apply(&[("db", &database("a")), ("job", &idle("a"))]);
    site.apply(&[("db", &database("broken")), ("job", &idle("broken"))]);
    assert!(
        site.problem("service job was not rolled back").is_some(),
        "{:?}",
        site.cluster.problems()
    );
    // The script declares something else when it runs again.
    site.versions[0].keys.insert("day".into(), "2".into());
    site.change(ProjectChange::Declare {
        version: site.cluster.state.script.version,
        declaration: site.versions[0].clone().into(),
    });
    site.settle();
    assert_eq!(site.programs(), "broken");
}

#[test]
fn a_wrong_secret_is_taken_back_and_a_retry_starts_first() {
    for stays in [false, true] {
        let mut site = Site::new(1);
        let mut web = ServiceSpec {
            env_secrets: Some([("KEY".into(), "key".into())].into()),
            ..container("a", 1)
        };
        web.update.written_rollback = stays.then_some(false);
        site.set_secret(1);
        site.apply(&[("web", &web)]);
        let old = site.cluster.newest("web").number;
        for wrong in [2, 3] {
            site.set_secret(wrong);
            site.step();
            site.cluster.report(
                site.cluster.newest("web").number,
                TaskState::Starting,
                5,
                "exit code 1",
            );
            site.step();
            assert_eq!(site.secret(), if stays { wrong } else { 1 });
        }
        if stays {
            site.cluster.apply(Command::ServiceRestart("web".into()));
            site.step();
            site.change(ProjectChange::SecretsRollback(vec!["key".into()]));
        }
        assert!(site.cluster.state.tasks[&old].should_run);
        site.settle();
        assert_eq!(
            (site.secret(), site.problem("has its previous value again").is_none()),
            (1, stays)
        );
    }
}

#[test]
fn a_long_start_period_extends_the_deadline() {
    let mut cluster = Cluster::new(1);
    let health = disco_model::services::health::HealthSpec {
        grace_ms: Some(1_800_000),
        ..Default::default()
    };
    cluster.set("db", ServiceSpec { health: Some(health), ..container("a", 1) });
    for (ms, has_stopped) in [(0, false), (1_700_000, false), (200_000, true)] {
        cluster.advance(ms);
        cluster.plan();
        assert_eq!(cluster.service("db").rollout != Rollout::InProgress, has_stopped);
    }
}
