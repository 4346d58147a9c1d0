//! A history of everyday commands: a user edits a small stack, and types `up`, `stop`, `start`,
//! `down`, `run` and `apply --rollback`, for all services or for one. Later the user also renames
//! and moves the database's volume. Leaders restart meanwhile.
//!
//! After each command the user waits as `disco` does, and compares with the machines' processes:
//! - A condition is true, and nothing is in progress for ever. A sound `up` makes its services ready.
//! - A command, and its undo, touch only what it names.
//! - After a stop only the declared version starts. No return leads to a program that has failed.
//! - A refused command has changed nothing.
//! - The database finds its marker (`volumes/content.rs`), unless the user has removed its volume.
//! - `after` holds after a power cut.
//! - Nothing interrupts the import of a new database (`volumes/imports.rs`).
//! - After an import that the user or a fault has interrupted, nothing starts on its volume.
//! - A version that answers with server errors replaces no working one (`services/responses.rs`).
//! - No task starts with a secret's value that its migration refuses, or restarts because of it.

use crate::{
    mutants::Mutant,
    projects::{secrets::MARK, start_quiet_cluster},
    services::{
        responses::{ERRORS, SITE},
        tasks::{BROKEN, TaskStep},
    },
    volumes::imports::{IMPORT_MS, Import, RunningImport},
    world::{Event, World},
};
use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    base::ids::RequestId,
    command::{Command, ProjectChange, Proposal},
    network::public::{PublicName, PublicSpec},
    problem::Problem,
    projects::{
        project::ProjectName,
        scope::{self, VersionScope},
        script::Declaration,
        secret::SecretValue,
        version::VersionDraft,
    },
    query::{Answer, Query, QueryResult, Request, WriteOp},
    services::{
        condition::{Condition, Phase},
        container::{ContainerSpec, Image, Mount, MountSource},
        health::{HealthCheck, HealthSpec, WaitCondition},
        migration::service_of_migration_job,
        service::{PortSpec, RestartPolicy, ServiceSpec},
        service_record::Rollout,
        task::{ProcessExit, TaskEvent, TaskNumber, TaskOrder, TaskState},
    },
    volumes::volume::VolumeChange,
};
use std::collections::{BTreeMap, BTreeSet};

/// Each of the first three comes after those before it.
const SERVICES: [&str; 4] = ["db", JOB, "web", "mailer"];
const JOB: &str = "migrate";
/// The secret of `SITE`, and the value with which its migration fails.
const KEY: &str = "site-key";
const WRONG: &str = "wrong";
const COMMANDS: usize = 14;
const VOLUME_COMMANDS: usize = 6;
const SITE_STEPS: usize = 5;
const USER: u64 = 3_100;
const DEADLINE_MS: u64 = 60_000;
/// A failed update and its undo may each take their deadline.
const WAIT_MS_MAX: u64 = 3 * DEADLINE_MS;

/// What has really happened on the machines.
#[derive(Default)]
pub struct StackFacts {
    /// The tasks that have ended with 0.
    pub finished: BTreeSet<TaskNumber>,
    /// The service and the image of each process that has started since the last command began.
    starts: Vec<(String, String)>,
    /// The power was cut while `db` ran.
    awaits_db: bool,
    /// The marker that `db` has found in its volume.
    marker: Option<u64>,
    pub import: Import,
}

/// One service, as the cluster and the machines have it.
#[derive(Clone, Debug, PartialEq)]
struct Seen {
    image: String,
    is_stopped: bool,
    condition: Condition,
    /// The image of each task that has a process.
    processes: BTreeMap<TaskNumber, String>,
}

type Stack = BTreeMap<&'static str, Seen>;

struct User<'a> {
    world: &'a mut World,
    /// The image of each service in the user's file.
    file: BTreeMap<&'static str, String>,
    /// The name of the database's volume, in the file and in the cluster.
    volume: String,
    stack: Stack,
    problems: Vec<Problem>,
    typed: Vec<String>,
}

pub fn play_in(world: &mut World) {
    let nodes = start_quiet_cluster(world, 700);
    let file = SERVICES.map(|name| (name, "first".to_owned())).into();
    let mut user = User {
        world,
        file,
        volume: "data".into(),
        stack: Stack::new(),
        problems: Vec::new(),
        typed: Vec::new(),
    };
    if user.world.options.site_only {
        user.file.clear();
        return user.update_site(2 * SITE_STEPS);
    }
    user.up(None);
    for _ in 0..COMMANDS {
        let one = *user.world.rng.pick(&SERVICES).expect("not empty");
        let name = user.world.rng.chance(650).then_some(one);
        match user.world.rng.below(15) {
            0..5 => {
                user.edit(one);
                user.up(name);
            }
            5 => user.up(name),
            6 | 7 => user.change("stop", name, ProjectChange::ServicesStop),
            8 => user.change("start", name, ProjectChange::ServicesStart),
            9 => user.change("down", name, ProjectChange::ServicesRemove),
            10 => user.run(),
            11 | 12 => user.roll_back(),
            13 if nodes == 1 => user.cut_power(),
            _ => user.ask_too_much(one, nodes),
        }
    }
    user.file.values_mut().for_each(|image| *image = "last".into());
    user.up(None);
    for _ in 0..VOLUME_COMMANDS {
        user.change_volume(nodes);
    }
    user.import_into_new_database();
    user.interrupt_import();
    user.update_site(SITE_STEPS);
}

impl User<'_> {
    /// Renames or moves the volume, or returns to a version with an earlier name for it.
    fn change_volume(&mut self, nodes: u32) {
        let name = self.volume.clone();
        match self.world.rng.below(8) {
            0..3 => {
                self.volume = format!("rows{}", self.typed.len());
                self.typed.push(format!("volume rename {name} {}", self.volume));
                let rename = VolumeChange::Rename { name, to: self.volume.clone(), replace: false };
                let is_renamed = self.send(WriteOp::Command(Command::Volume(rename)));
                self.check(is_renamed, "the volume is not renamed");
                // If `web` is broken, the cluster returns to the old name by itself.
                self.edit("web");
                self.up(None);
                self.file.insert("web", "last".into());
            }
            3 | 4 if nodes > 1 => {
                self.typed.push(format!("volume move {name}"));
                let ids = Vec::from_iter(self.state().nodes.ids_of_servers_and_devices().copied());
                let node = *self.world.rng.pick(&ids).expect("a leader is a node");
                self.send(WriteOp::Command(Command::Volume(VolumeChange::Move { name, node })));
                self.wait(&SERVICES);
            }
            5 => {
                self.change("down", None, ProjectChange::ServicesRemove);
                self.up(None);
            }
            _ => self.roll_back(),
        }
        let is_blocked = |db: &Seen| db.condition.phase() == Phase::Blocked;
        self.check(!self.stack.get("db").is_some_and(is_blocked), "db does not get its volume");
    }

    fn remove_database(&mut self) {
        for name in ["web", JOB, "db"] {
            if self.stack.contains_key(name) {
                self.change("down", Some(name), ProjectChange::ServicesRemove);
            }
        }
        self.typed.push(format!("volume rm {}", self.volume));
        let remove = VolumeChange::Remove { name: self.volume.clone(), used: true };
        let is_removed = self.send(WriteOp::Command(Command::Volume(remove)));
        self.check(is_removed, "the volume is not removed");
        self.world.stack.marker = None;
    }

    /// Brings up a new `db` in a version that fails at `web`, and restarts the daemon of its node.
    fn import_into_new_database(&mut self) {
        self.remove_database();
        self.world.stack.import = Import::Due;
        self.file.extend([("web", BROKEN.to_owned()), ("mailer", "next".to_owned())]);
        self.apply(None);
        self.world.run_until(self.world.now + 10_000);
        let later = self.world.now + self.world.rng.below(40_000);
        self.world.run_until(later);
        if let Import::Begun(import) = self.world.stack.import
            && self.world.is_up(import.host)
        {
            self.world.stop_process(import.host);
            self.world.boot_later(import.host);
        }
        self.world.run_until(self.world.now + IMPORT_MS.1 + 10_000);
        self.wait(&SERVICES);
        let is_over = matches!(self.world.stack.import, Import::Begun(it) if !it.is_first_start);
        self.check(is_over, "the first start has not begun, or never ends");

        self.file.insert("web", "mended".into());
        self.up(None);
    }

    /// Ends the import of a new `db` early, tries to start `db` again, and then accepts or removes
    /// its volume.
    fn interrupt_import(&mut self) {
        self.remove_database();
        self.world.stack.import = Import::Due;
        self.apply(Some("db"));
        let end = self.world.now + WAIT_MS_MAX;
        while !matches!(self.world.stack.import, Import::Begun(_)) {
            self.check(self.world.now < end, "the import does not begin");
            self.world.run_until(self.world.now + 100);
        }
        self.import().may_be_stopped = true;
        let later = self.world.now + self.world.rng.below(3_000);
        self.world.run_until(later);

        let RunningImport { host, task, .. } = *self.import();
        match self.world.rng.below(3) {
            0 => {
                self.typed.push("(an SQL error)".into());
                let pid = self.world.machines[host].runtime.running[&task];
                self.world.task_steps(host, TaskStep::Ends(task, pid, ProcessExit::Code(3)));
            }
            1 if self.world.is_up(host) => {
                self.typed.push("power cut".into());
                self.world.stop_process(host);
                self.world.tasks_end(host);
                self.world.boot_later(host);
            }
            _ => {
                self.edit("db");
                self.apply(Some("db"));
            }
        }
        self.world.run_until(self.world.now + WAIT_MS_MAX);
        self.wait(&SERVICES);
        // The import may have finished while the new image was being fetched.
        if !self.import().is_partial {
            return self.up(None);
        }

        self.import().has_marker = self.world.rng.chance(500);
        self.change("down", Some("db"), ProjectChange::ServicesRemove);
        self.apply(Some("db"));
        self.wait(&SERVICES);
        self.check(self.has_unfinished_import(), "the status lacks the unfinished import");

        if self.world.rng.chance(500) {
            self.remove_database();
        } else {
            self.typed.push(format!("volume accept {}", self.volume));
            self.import().is_partial = false;
            self.send(WriteOp::Command(Command::Volume(VolumeChange::Accept(self.volume.clone()))));
            self.world.run_until(self.world.now + WAIT_MS_MAX);
        }
        self.up(None);
        self.check(!self.has_unfinished_import(), "the import is still a problem");
    }

    /// Deploys a public service with a migration, and gives it good and bad versions and secrets.
    fn update_site(&mut self, steps: usize) {
        let order = if self.world.rng.chance(500) { "stop-first" } else { "start-first" };
        self.set_key("first");
        for step in 0..steps {
            let is_bad = step > 0 && self.world.rng.chance(500);
            // After a rollback, a new value runs no migration.
            if step > 0 && self.state().script.failed.is_none() && self.world.rng.chance(600) {
                self.set_key(&if is_bad { WRONG.into() } else { format!("key{step}") });
                self.until_site_works();
                let has_restarted = self.world.stack.starts.iter().any(|(name, _)| name == SITE);
                self.check(has_restarted != is_bad, "only a good key may replace the site's task");
            } else {
                let image = format!("{}{step}-{order}", if is_bad { ERRORS } else { "v" });
                self.typed.push(format!("{SITE}={image}"));
                self.file.insert(SITE, image.clone());
                self.apply(None);
                self.until_site_works();
                let is_deployed = image_of(self.state().services[SITE].spec()) == image;
                self.check(is_deployed != is_bad, "the site has the wrong version");
            }
        }
    }

    fn set_key(&mut self, value: &str) {
        self.typed.push(format!("secret set {value}"));
        let (project, value) =
            (ProjectName::FIRST, SecretValue::new(format!("{MARK} {KEY} {value}").into()));
        let is_set = self.send(WriteOp::SecretSet { project, name: KEY.into(), value });
        self.check(is_set, "the secret is refused");
    }

    fn until_site_works(&mut self) {
        let end = self.world.now + 2 * WAIT_MS_MAX;
        loop {
            let is_done = self.look() && self.state().services[SITE].rollout == Rollout::Done;
            if is_done && self.world.site_statuses() == [200] {
                return;
            }
            let statuses = self.world.site_statuses();
            self.check(self.world.now < end, &format!("the site answers {statuses:?}"));
            self.world.run_until(self.world.now + 1_000);
        }
    }

    fn import(&mut self) -> &mut RunningImport {
        let Import::Begun(import) = &mut self.world.stack.import else { panic!("none has begun") };
        import
    }

    fn has_unfinished_import(&self) -> bool {
        self.problems.iter().any(|problem| matches!(problem, Problem::ImportUnfinished { .. }))
    }

    fn edit(&mut self, name: &'static str) {
        let is_broken = ["web", "mailer"].contains(&name) && self.world.rng.chance(450);
        let image = format!("{}{}", if is_broken { BROKEN } else { "v" }, self.typed.len());
        self.typed.push(format!("{name}={image}"));
        self.file.insert(name, image);
    }

    /// Sends the version of an `up`, and returns the services that it names.
    fn apply(&mut self, name: Option<&'static str>) -> Vec<&'static str> {
        self.typed.push(format!("up {}", name.unwrap_or("all")));
        let named = with_dependencies(name);
        let mut scope = VersionScope::default();
        if name.is_some() {
            scope.only = named.iter().map(|name| name.to_string()).collect();
        }
        let mut script: String =
            self.file.iter().map(|(name, image)| format!("#{name} {image};")).collect();
        script += &format!("#@{};", self.volume);
        let files =
            [("cluster.js".into(), script), (scope::MODULE.into(), scope.serialize())].into();
        let draft = Box::new(VersionDraft { files, ..VersionDraft::default() });
        let is_stored = self.send(WriteOp::Apply { project: ProjectName::FIRST, draft });
        self.check(is_stored, "the version is refused");
        named
    }

    fn up(&mut self, name: Option<&'static str>) {
        let named = self.apply(name);
        let before = self.wait(&named);
        let is_sound = named.iter().all(|name| !self.file[name].starts_with(BROKEN));
        for name in named {
            let now = self.stack.get(name);
            if is_sound {
                let runs =
                    |now: &Seen| now.condition == Condition::Ready && now.image == self.file[name];
                self.check(now.is_some_and(runs), &format!("{name} is not ready"));
            } else if self.state().script.failed.is_some()
                && let Some(old) = before.get(name).filter(|old| old.condition == Condition::Ready)
            {
                // Its new image may have changed its volume.
                let is_back = |now: &Seen| now.image == old.image || name == "db";
                self.check(now.is_some_and(is_back), &format!("the undo misses {name}"));
            }
        }
    }

    fn change(
        &mut self,
        verb: &str,
        name: Option<&'static str>,
        change: fn(Vec<String>) -> ProjectChange,
    ) {
        self.typed.push(format!("{verb} {}", name.unwrap_or("all")));
        let names = name.map_or_else(|| self.stack.keys().copied().collect(), |name| vec![name]);
        let change = change(names.iter().map(|name| name.to_string()).collect());
        let starts = matches!(change, ProjectChange::ServicesStart(_));
        if !self.send(WriteOp::Command(Command::within(ProjectName::FIRST, change))) {
            self.wait(&[]);
            return;
        }
        self.wait(&if starts { with_dependencies(name) } else { names.clone() });
        for name in names {
            let may_run = self.stack.get(name).is_some_and(|now| !now.is_stopped);
            self.check(may_run == starts, &format!("`{verb}` misses {name}"));
        }
    }

    /// `disco run web` first starts what `web` depends on.
    fn run(&mut self) {
        self.up(Some(JOB));
        self.typed.push("run web".into());
        self.send(WriteOp::Command(Command::ServiceRun("web".into())));
        self.wait(&[]);
    }

    fn roll_back(&mut self) {
        self.typed.push("rollback".into());
        let only_accepts = self.state().script.failed.is_some();
        let before = match self.send(WriteOp::Command(Command::ModulesRollback)) {
            false => self.wait(&[]),
            true if only_accepts => self.wait(&["db"]),
            true => self.wait(&SERVICES),
        };
        for (name, now) in self.stack.iter().filter(|(_, now)| now.image.starts_with(BROKEN)) {
            let was_there = before.get(name).is_some_and(|old| old.image == now.image);
            self.check(was_there, &format!("the rollback deploys a {name} that has failed"));
        }
    }

    /// Sends a command of several writes, whose last one cannot succeed.
    fn ask_too_much(&mut self, name: &str, nodes: u32) {
        let remove = |name: &str| {
            WriteOp::Command(Command::Volume(VolumeChange::Remove {
                name: name.into(),
                used: true,
            }))
        };
        let writes = if nodes == 1 && self.world.rng.chance(300) {
            self.typed.push("node rm".into());
            vec![remove("data"), WriteOp::NodeRemove(self.world.machines[0].name())]
        } else {
            self.typed.push(format!("down -v {name}"));
            let down = ProjectChange::ServicesRemove(vec![name.into()]);
            vec![WriteOp::Command(Command::within(ProjectName::FIRST, down)), remove("gone")]
        };
        let volume = |user: &User| user.state().volume("data").map(|volume| volume.number);
        let before = volume(self);
        let is_done = self.send(WriteOp::Batch(writes));
        self.wait(&[]);
        self.check(!is_done && volume(self) == before, "it is not refused as a whole");
    }

    fn cut_power(&mut self) {
        self.typed.push("power cut".into());
        self.world.stack.starts.clear();
        self.world.stack.awaits_db =
            self.stack.get("db").is_some_and(|db| !db.processes.is_empty());
        self.world.stop_process(0);
        self.world.tasks_end(0);
        self.world.boot_later(0);
        self.world.run_until(self.world.now + 5_000);
        self.wait(&[]);
        self.world.stack.awaits_db = false;
    }

    /// Returns whether the cluster has taken the write.
    fn send(&mut self, op: WriteOp) -> bool {
        self.world.stack.starts.clear();
        let id = RequestId { client: USER, sequence: self.world.id() };
        let is_taken = matches!(
            self.ask(|| Request::Write { id, op: op.clone(), sender: None }),
            Answer::Written { .. }
        );
        if self.world.rng.chance(200) {
            let later = self.world.now + self.world.rng.below(4_000);
            self.world.run_until(later);
            // A migration that is interrupted at its start is never repeated, and fails a good update.
            if let Some(leader) = self.world.leader()
                && !self.world.has_migration_without_process(leader)
            {
                self.typed.push("(the leader restarts)".into());
                self.world.stop_process(leader);
                self.world.boot_later(leader);
            }
        }
        is_taken
    }

    fn ask(&mut self, request: impl Fn() -> Request) -> Answer {
        let end = self.world.now + WAIT_MS_MAX;
        loop {
            match self.world.ask(None, request(), 3_000) {
                Some(
                    answer
                    @ (Answer::Written { .. } | Answer::Refused { .. } | Answer::Read { .. }),
                ) => return answer,
                _ => self.check(self.world.now < end, "the cluster does not answer"),
            }
            self.world.run_until(self.world.now + 200);
        }
    }

    /// Waits until nothing is in progress, and checks what holds after each command. Returns the
    /// stack from before the command.
    fn wait(&mut self, named: &[&str]) -> Stack {
        let before = self.stack.clone();
        let end = self.world.now + WAIT_MS_MAX;
        while !self.look() {
            self.check(self.world.now < end, "it does not come to rest");
            self.world.run_until(self.world.now + 1_000);
        }
        for name in SERVICES {
            let (old, now) = (before.get(name), self.stack.get(name));
            if let Some(now) = now.filter(|now| now.condition == Condition::Ready && name != JOB) {
                let is_true = now.processes.values().eq([&now.image]);
                self.check(is_true, &format!("{name} counts as ready, but is not"));
            }
            if !named.contains(&name) {
                let is_same = match (old, now) {
                    (Some(old), Some(now)) if old.condition.is_as_desired() => old == now,
                    (Some(old), Some(now)) => old.image == now.image && !now.is_stopped,
                    _ => old == now,
                };
                self.check(is_same, &format!("{name} was not named, but is no longer {old:?}"));
            }
            if old.is_some_and(|old| old.is_stopped) {
                for (_, image) in self.world.stack.starts.iter().filter(|(of, _)| of == name) {
                    let is_declared =
                        *image == self.file[name] || now.is_some_and(|now| now.image == *image);
                    self.check(is_declared, &format!("{name} starts with {image} after a stop"));
                }
            }
        }
        before
    }

    /// Reads the status. Returns whether the last command has had all of its effects.
    fn look(&mut self) -> bool {
        let is_loaded = |world: &World| {
            let script = &world.leader_state()?.script;
            (script.applied == script.version).then_some(script.version)
        };
        let version = is_loaded(self.world);
        let answer = self.ask(|| Request::Read { stale: false, query: Query::Status });
        let Answer::Read { view: QueryResult::Status(status), .. } = answer else {
            panic!("violation: the status is {answer:?}")
        };
        let mut is_at_rest = version.is_some() && version == is_loaded(self.world);
        is_at_rest &= self.world.leader_state().is_some_and(|state| state.moving().is_none());
        self.stack.clear();
        self.problems.clone_from(&status.problems);
        for name in SERVICES {
            let runtimes = self.world.machines.iter().map(|machine| &machine.runtime);
            let processes: BTreeMap<_, _> = runtimes
                .flat_map(|runtime| runtime.running.keys().map(|task| &runtime.records[task]))
                .filter(|order| order.service == name)
                .map(|order| (order.number, image_of(&order.spec)))
                .collect();
            let Some(view) = status.services.iter().find(|view| view.record.name == name) else {
                is_at_rest &= processes.is_empty();
                continue;
            };
            let condition = view.condition.clone();
            if name == JOB && condition == Condition::Ready {
                let finished = &self.world.stack.finished;
                let has_ended = view.tasks.iter().any(|task| finished.contains(&task.number));
                // As in Compose, it is an ordinary service while no other waits for its end.
                let is_awaited = status.services.iter().any(|view| view.record.name == "web");
                self.check(has_ended || !is_awaited, "the job counts as ready before its end");
                is_at_rest &= has_ended;
            }
            let is_stopped = condition == Condition::Stopped;
            let is_ending =
                !processes.is_empty() || view.tasks.iter().any(|task| task.last_report.pid != 0);
            is_at_rest &= condition.phase() != Phase::Progressing && !(is_stopped && is_ending);
            let image = image_of(view.record.spec());
            self.stack.insert(name, Seen { image, is_stopped, condition, processes });
        }
        is_at_rest
    }

    fn state(&self) -> &State {
        self.world.leader_state().expect("a leader has just answered")
    }

    fn check(&self, holds: bool, otherwise: &str) {
        assert!(
            holds,
            "violation: {otherwise}, after: {}\n{:#?}",
            self.typed.join(", "),
            self.stack
        );
    }
}

impl World {
    /// Called when a process has started.
    pub fn stack_starts(&mut self, host: usize, order: &TaskOrder, pid: u32) {
        if !self.options.everyday {
            return;
        }
        self.stack.starts.push((order.service.clone(), image_of(&order.spec)));
        if order.service == "db" {
            let found = self.checkers.machines.filled.marker(order.volumes[0]);
            let marker = *self.stack.marker.get_or_insert(found);
            assert!(found == marker, "violation: db starts on the data {found}, not {marker}");
        }
        if order.service == JOB {
            // It has no health check.
            self.checkers.machines.health.services.insert(JOB.into());
            let step = TaskStep::Ends(order.number, pid, ProcessExit::Code(0));
            self.later((100, 9_000), Event::Task { host, step });
        }
        if order.service == SITE {
            let has_wrong_key = self.has_wrong_key(host, order);
            assert!(!has_wrong_key, "violation: the site starts with a key that was not tried");
        }
        if order.service == "web" && self.stack.awaits_db {
            let works = self.machines[host].runtime.patients.values().any(|db| db.passed);
            assert!(works, "violation: after a power cut, web starts before db is healthy");
        }
    }

    fn has_migration_without_process(&self, host: usize) -> bool {
        let runtime = &self.machines[host].runtime;
        runtime.records.values().any(|order| {
            service_of_migration_job(&order.service).is_some()
                && !runtime.running.contains_key(&order.number)
        })
    }

    fn has_wrong_key(&self, host: usize, order: &TaskOrder) -> bool {
        let secrets = self.machines[host].runtime.secrets.get(&order.number);
        secrets
            .and_then(|it| it.get(KEY))
            .is_some_and(|key| key.as_bytes().ends_with(WRONG.as_bytes()))
    }

    /// How a migration, a scheduled run or the task of `disco run` ends.
    pub fn exit_of_job(&self, host: usize, order: &TaskOrder) -> ProcessExit {
        let fails = self.has_wrong_key(host, order) && self.mutant != Some(Mutant::SecretNotTried);
        ProcessExit::Code(i32::from(fails))
    }

    /// What the runner says about a task without a process, until it has recorded its end.
    pub fn found_dead(&self) -> Option<TaskEvent> {
        if self.mutant == Some(Mutant::DeadTaskIsUp) {
            let ports = BTreeMap::new();
            return Some(TaskEvent::Up {
                pid: 1,
                ports,
                ready: true,
                limits: None,
                attachment: None,
            });
        }
        (self.options.everyday || self.options.turns).then_some(TaskEvent::Building)
    }
}

/// What the modules of `User::up` declare.
pub fn declaration(text: &str) -> Declaration {
    let mut declared = Declaration::default();
    let volume = text.split(';').find_map(|line| line.strip_prefix("#@"));
    for (name, image) in text.split(';').filter_map(|line| line.strip_prefix('#')?.split_once(' '))
    {
        let program = if image.starts_with(BROKEN) { BROKEN } else { name };
        let mut spec = ServiceSpec { command: vec![program.into()], ..ServiceSpec::default() };
        let mut container = ContainerSpec::new(Image { name: image.into(), digest: None });
        let db = ("db".to_owned(), WaitCondition::Healthy);
        match name {
            "db" => {
                let source = MountSource::Volume(volume.unwrap_or("data").into());
                container.mounts.push(Mount {
                    path: "/data".into(),
                    read_only: false,
                    source,
                    initial_content: None,
                    subpath: None,
                    tmpfs: None,
                });
                let check = Some(HealthCheck::Tcp(80));
                spec.health = Some(HealthSpec { check, ..HealthSpec::default() });
            }
            JOB => {
                spec.restart.policy = RestartPolicy::OnFailure;
                spec.after = Some([db].into());
            }
            "web" => spec.after = Some([db, (JOB.into(), WaitCondition::Done)].into()),
            SITE => {
                let names = vec![PublicName::of_nodes()];
                spec.public = Some(PublicSpec { names, ..PublicSpec::default() }.into());
                spec.ports =
                    vec![PortSpec { port: 80, public: None, udp: false, at: None, scope: None }];
                spec.env_secrets = Some([("KEY".into(), KEY.into())].into());
                spec.migration_command = Some(vec!["migrate".into()]);
                spec.update.start_first = image.ends_with("start-first");
            }
            // Its failure takes nothing back, as with a service of Compose that has no check.
            _ => spec.update.written_rollback = Some(false),
        }
        spec.update.deadline_ms = DEADLINE_MS;
        spec.container = Some(Box::new(container));
        declared.services.insert(name.into(), spec);
    }
    declared
}

fn with_dependencies(name: Option<&'static str>) -> Vec<&'static str> {
    match SERVICES.iter().position(|known| Some(*known) == name) {
        Some(at @ 0..3) => SERVICES[..=at].into(),
        Some(at) => vec![SERVICES[at]],
        None => SERVICES.into(),
    }
}

fn image_of(spec: &ServiceSpec) -> String {
    spec.container.as_ref().expect("all are containers").image.name.clone()
}

type Applied = (u64, CommandOutcome);

/// `Mutant::RunningJobIsReady`.
pub fn apply_and_finish_jobs(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> Applied {
    if let Command::TaskSeen { tasks, .. } = &mut proposal.command {
        for seen in tasks.iter_mut().filter(|seen| seen.state == TaskState::Running) {
            if state.tasks.get(&seen.number).is_some_and(|task| task.service == JOB) {
                (seen.state, seen.exit) = (TaskState::Exited, Some(ProcessExit::Code(0)));
            }
        }
    }
    state.apply(index, term, proposal)
}

/// `Mutant::UndoTakesWholeVersion`.
pub fn apply_and_forget_scope(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> Applied {
    state.script.rollback_scope = None;
    state.apply(index, term, proposal)
}

/// `Mutant::OldVersionAfterStop`.
pub fn apply_and_forget_stop(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> Applied {
    let applied = state.apply(index, term, proposal);
    state.services.values_mut().for_each(|service| service.resumed_version = None);
    applied
}

/// `Mutant::RefusedHalfway`.
pub fn apply_one_by_one(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> Applied {
    if let Command::Batch(commands) = proposal.command.clone()
        && let Some((last, earlier)) = commands.split_last()
    {
        for command in earlier.iter().cloned() {
            state.apply(index, term, Proposal { command, request: None, ..proposal.clone() });
        }
        proposal.command = last.clone();
    }
    state.apply(index, term, proposal)
}
