//! A history of a user who updates, restarts, rolls back and stops the services of a few devices,
//! and changes their secret. Links and power fail at any step, and for good. A sensor breaks.
//!
//! The user compares each command with the devices' processes:
//! - A device that has power ends up with all services in one version, without any further message.
//!   Only a service with `rollback: false` or a healthy one with a volume may stay ahead.
//! - A device that is online ends up with the version in force.
//! - No stored order undoes a later stop or version.
//! - Two tasks never run on one volume (`services/containers.rs`).
//! - A fault of one device restarts no task on another.
//! - Devices without tasks change nothing for the server (`servers.rs`).

use super::{
    outages::{Outage, SERVER},
    project::{DB, Images, NO_ROLLBACK, PAGE, READER, SERVICES, TOKEN, image_of, modules},
};
use crate::{
    cluster::forks::{until, write},
    projects::secrets::MARK,
    services::tasks::BROKEN,
    world::World,
};
use disco_core::logic::state::State;
use disco_model::{
    base::{ids::RequestId, limits::DEVICE_WAY_BACK_MS},
    command::{Command, ProjectChange},
    projects::{project::ProjectName, secret::SecretValue, version::VersionDraft},
    query::{Answer, Request, WriteOp},
    services::{
        service_record::Rollout,
        task::{TaskOrder, turn::TurnStage},
    },
};
use std::collections::{BTreeMap, BTreeSet};

const COMMANDS: usize = 3;
const USER: u64 = 3_200;
/// An update of all services takes a device about this many steps (`outages.rs`).
const STEPS_OF_AN_UPDATE: u64 = 36;
const SETTLES_WITHIN_MS: u64 = 900_000;
const LOOK_EVERY_MS: u64 = 1_000;
const CALM_LOOKS: usize = 4;
/// The server's `timer_slack_ms`, and that while it only waits.
const SLACK_MS: u64 = 2_000;
pub(super) const WAITING_SLACK_MS: u64 = 10_000;

pub(super) struct User<'a> {
    pub world: &'a mut World,
    pub devices: Vec<usize>,
    /// The good images in the user's file.
    file: Images,
    /// Whether the cluster must have the `file` in force.
    is_file_in_force: bool,
    /// The last value of `TOKEN`.
    token: String,
    /// All versions that the user has deployed, the newest last.
    versions: Vec<Images>,
    /// For each device: the place in `versions` behind which it must not fall back.
    reached: BTreeMap<usize, usize>,
    /// The services that a device may lack, because it may not have heard that they run again.
    may_lack: BTreeSet<(usize, &'static str)>,
    /// The devices that were online and had the `file` when the user last looked.
    up_to_date: BTreeSet<usize>,
    typed: Vec<String>,
}

/// The services that a command restarts on each device. `None`: any, as in a failed update.
type Restarted = Option<Vec<&'static str>>;

pub fn play_in(world: &mut World) {
    world.workload.quiet();
    // Images arrive within a second.
    (world.workload.quiet, world.workload.patient) = (true, true);
    world.checks_log = world.rng.chance(100);
    write(world, Command::Scale(1));
    // Most of this history is waiting. A few histories have nearly punctual timers all the same.
    world.options.timer_slack_ms = if world.rng.chance(20) { 200 } else { SLACK_MS };
    let devices = if world.rng.chance(200) { 3 } else { 2 };
    let mut user = User {
        world,
        devices: Vec::new(),
        file: Images::new(),
        is_file_in_force: false,
        token: String::new(),
        versions: Vec::new(),
        reached: BTreeMap::new(),
        may_lack: BTreeSet::new(),
        up_to_date: BTreeSet::new(),
        typed: Vec::new(),
    };
    user.enrol_beside_server(devices);

    user.set_token(false);
    let count = if user.world.rng.chance(250) { 2 } else { 3 };
    user.up(&SERVICES[..count]);
    user.settle(None);
    for _ in 0..COMMANDS {
        user.take_a_step();
    }

    user.world.shops.broken_sensor = None;
    for host in user.devices.clone() {
        user.world.end_outages(host, true);
    }
    user.up(&[PAGE]);
    user.settle(None);
}

impl User<'_> {
    fn take_a_step(&mut self) {
        self.plan_outages();
        let mut restarted = self.type_a_command();
        if self.world.rng.chance(250) {
            let later = self.world.now + self.world.rng.below(12_000);
            self.world.run_until(later);
            self.type_a_command();
            restarted = None;
        }
        if self.world.rng.chance(80) {
            let later = self.world.now + self.world.rng.below(12_000);
            self.world.run_until(later);
            self.typed.push("(the leader restarts)".into());
            self.world.stop_process(SERVER);
            self.world.boot_later(SERVER);
            until(self.world, "the server does not lead again", |world| world.leader().is_some());
        }
        self.settle(restarted);

        let host = self.any_device();
        if self.world.shops.broken_sensor.is_none() && self.world.rng.chance(200) {
            self.break_sensor(host);
        } else if self.world.rng.chance(250) {
            self.typed.push(format!("(n{host} boots without its link)"));
            self.world.begin_outage(host, Outage::Power);
            self.world.end_outages(host, false);
            self.settle(Some(Vec::new()));
        }
        let mut absent = Vec::from_iter(self.devices.iter().copied());
        absent.retain(|host| !self.is_online(*host) && self.world.rng.chance(600));
        if !absent.is_empty() {
            self.plan_outages();
            for host in absent {
                let with_link = self.world.rng.chance(800);
                self.typed.push(format!("(n{host} has power, and its link: {with_link})"));
                self.world.end_outages(host, with_link);
            }
            self.settle(Some(Vec::new()));
        }
    }

    fn plan_outages(&mut self) {
        use Outage::{Daemon, Link, Power, Reboot};
        let kinds: [&[Outage]; 7] = [
            &[Link],
            &[Link, Reboot],
            &[Link, Reboot, Reboot],
            &[Link, Power],
            &[Power],
            &[Reboot],
            &[Daemon, Link],
        ];
        for host in self.devices.clone() {
            let rng = &mut self.world.rng;
            if rng.chance(450) {
                let outages = rng.pick(&kinds).expect("not empty");
                let steps = STEPS_OF_AN_UPDATE / outages.len() as u64;
                let planned = outages.iter().map(|outage| (rng.below(steps), *outage)).collect();
                self.world.shops.planned.insert(host, planned);
            }
        }
    }

    fn type_a_command(&mut self) -> Restarted {
        let names = Vec::from_iter(self.file.keys().copied());
        let one = *self.world.rng.pick(&names).expect("the file has services");
        let mut some = Vec::from(SERVICES);
        some.retain(|name| *name == one || self.world.rng.chance(600));
        match self.world.rng.below(16) {
            0..5 => return self.up(&some),
            5..9 => self.up_with_crash(&some, one),
            9 => return self.set_token(false),
            10 => _ = self.set_token(true),
            11 => {
                self.typed.push(format!("restart {one}"));
                // This also starts a stopped service, and those that it needs.
                self.world.shops.forget_stops();
                self.send(WriteOp::Command(Command::ServiceRestart(one.into())));
                return self.is_file_in_force.then(|| vec![one]);
            }
            12 => {
                let host = self.any_device();
                self.typed.push(format!("restart {one} on n{host}"));
                self.world.shops.disturbed.insert(host);
                let node = self.world.machines[host].identity.node;
                self.send(WriteOp::Command(Command::ServiceRestartOn { name: one.into(), node }));
                return Some(Vec::new());
            }
            13 => self.roll_back(),
            _ => return self.stop(one),
        }
        None
    }

    /// Deploys the file, with new images for the `changed` services.
    fn up(&mut self, changed: &[&'static str]) -> Restarted {
        let is_plain = self.is_file_in_force;
        if self.token.contains(BROKEN) {
            self.set_token(false);
        }
        // Nobody knows of a broken sensor on a device that has no reader.
        let has_reader = |host: usize| {
            let node = self.world.machines[host].identity.node;
            self.state().tasks_of(READER).any(|task| task.node == node && task.should_run)
        };
        if let Some(host) = self.world.shops.broken_sensor.filter(|host| !has_reader(*host)) {
            self.world.shops.disturbed.insert(host);
        }
        self.file = self.edited(changed);
        self.deploy(self.file.clone());
        self.retry();
        self.is_file_in_force = true;
        is_plain.then(|| changed.to_vec())
    }

    /// Gives the services that have failed another attempt, as `disco up` does.
    fn retry(&mut self) {
        let (state, mut commands) = (self.state(), Vec::new());
        for service in state.services.values() {
            let name = &service.name;
            match service.rollout {
                Rollout::Stopped(_) => commands.push(Command::ServiceRestart(name.clone())),
                Rollout::InProgress => {}
                Rollout::Done => commands.extend(
                    state
                        .tasks_of(name)
                        .filter(|task| task.should_run && task.down_since_ms.is_some())
                        .map(|task| Command::ServiceRestartOn {
                            name: name.clone(),
                            node: task.node,
                        }),
                ),
            }
        }
        for command in commands {
            self.send(WriteOp::Command(command));
        }
    }

    /// Deploys new images for the `changed` services, of which `broken` exits at once.
    fn up_with_crash(&mut self, changed: &[&'static str], broken: &'static str) {
        let mut images = self.edited(changed);
        images.retain(|name, _| self.file.contains_key(name));
        images.insert(broken, format!("{BROKEN}{}", self.typed.len()));
        self.deploy(images);
        self.is_file_in_force = false;
    }

    fn edited(&mut self, changed: &[&'static str]) -> Images {
        let mut images = self.file.clone();
        for name in changed {
            let stays = *name == READER && self.world.rng.chance(150);
            let suffix = if stays { NO_ROLLBACK } else { "" };
            images.insert(name, format!("{name}{}{suffix}", self.typed.len()));
        }
        images
    }

    fn deploy(&mut self, images: Images) {
        self.world.shops.forget_stops();
        self.versions.push(images.clone());
        self.apply(&images);
    }

    pub(super) fn apply(&mut self, images: &Images) {
        self.typed.push(format!("up {:?}", Vec::from_iter(images.values())));
        let draft = Box::new(VersionDraft { files: modules(images), ..VersionDraft::default() });
        let index = self.send(WriteOp::Apply { project: ProjectName::FIRST, draft });
        self.check(index.is_some(), "the version is refused");
        self.await_declaration();
    }

    fn await_declaration(&mut self) {
        until(self.world, "the version is not loaded", |world| {
            world.leader_state().is_some_and(|state| state.script.applied == state.script.version)
        });
    }

    fn set_token(&mut self, is_broken: bool) -> Restarted {
        let value = format!("{}{}", if is_broken { BROKEN } else { "good" }, self.typed.len());
        self.typed.push(format!("secret set {value}"));
        self.token = format!("{MARK} {TOKEN} {value}");
        let (project, value) = (ProjectName::FIRST, SecretValue::new(self.token.clone().into()));
        let index = self.send(WriteOp::SecretSet { project, name: TOKEN.into(), value });
        self.check(index.is_some(), "the secret is refused");
        self.is_file_in_force &= !is_broken;
        self.is_file_in_force.then(|| vec![PAGE, READER])
    }

    fn roll_back(&mut self) {
        // The version before the first of the devices is that of the server.
        if self.versions.len() < 2 || !self.is_file_in_force {
            return;
        }
        self.typed.push("rollback".into());
        self.world.shops.forget_stops();
        if self.send(WriteOp::Command(Command::ModulesRollback)).is_some() {
            self.await_declaration();
            let image =
                |name| Some((name, image_of(self.state().services.get(name)?.spec()).into()));
            self.versions.push(SERVICES.into_iter().filter_map(image).collect());
            self.is_file_in_force = false;
        }
    }

    /// Stops or removes one service that no other needs, or all services.
    fn stop(&mut self, one: &'static str) -> Restarted {
        let names = if one == DB { self.file.keys().copied().collect() } else { vec![one] };
        let removes = self.world.rng.chance(250);
        self.typed.push(format!("{} {names:?}", if removes { "down" } else { "stop" }));
        let change =
            if removes { ProjectChange::ServicesRemove } else { ProjectChange::ServicesStop };
        let change = change(names.iter().map(|name| name.to_string()).collect());
        let command = Command::within(ProjectName::FIRST, change);
        if let Some(index) = self.send(WriteOp::Command(command)) {
            for name in names {
                self.world.shops.stopped.entry(name).or_insert(index);
                self.may_lack.extend(self.devices.iter().map(|host| (*host, name)));
            }
        }
        std::mem::take(&mut self.is_file_in_force).then(Vec::new)
    }

    /// Breaks a sensor while the device can still return to its former tasks, or later. Then the user
    /// tries `up` again.
    fn break_sensor(&mut self, host: usize) {
        if self.world.rng.chance(300) {
            let slack_ms = std::mem::replace(&mut self.world.options.timer_slack_ms, 60_000);
            self.world.run_until(self.world.now + DEVICE_WAY_BACK_MS);
            self.world.options.timer_slack_ms = slack_ms;
        }
        self.typed.push(format!("(the sensor of n{host} breaks)"));
        self.world.break_sensor(host);
        self.reached.remove(&host);
        self.world.run_until(self.world.now + 20_000);
        self.settle(Some(Vec::new()));
        if self.is_file_in_force {
            let restarted = self.up(&[]);
            self.settle(restarted);
        }
    }

    /// Returns the log index of the write, unless the cluster refuses it.
    pub(super) fn send(&mut self, op: WriteOp) -> Option<u64> {
        let id = RequestId { client: USER, sequence: self.world.id() };
        let end = self.world.now + SETTLES_WITHIN_MS;
        loop {
            match self.world.ask(None, Request::Write { id, op: op.clone(), sender: None }, 3_000) {
                Some(Answer::Written { index, .. }) => return Some(index),
                Some(Answer::Refused { .. }) => return None,
                _ => self.check(self.world.now < end, "the cluster does not answer"),
            }
            self.world.run_until(self.world.now + 200);
        }
    }

    /// Waits until each device that has power is as it should be. Then checks that the devices
    /// without faults have started each `restarted` service at most once, and no other.
    fn settle(&mut self, restarted: Restarted) {
        let end = self.world.now + SETTLES_WITHIN_MS;
        let mut calm_looks = 0;
        while calm_looks < CALM_LOOKS {
            self.world.run_until(self.world.now + LOOK_EVERY_MS);
            self.make_allowances();
            let missing = self.missing();
            calm_looks = if missing.is_none() { calm_looks + 1 } else { 0 };
            if let Some(missing) = missing {
                self.check(self.world.now < end, &missing);
            }
        }
        self.world.shops.planned.clear();

        let disturbed = std::mem::take(&mut self.world.shops.disturbed);
        let starts = std::mem::take(&mut self.world.shops.starts);
        if let Some(restarted) = restarted.filter(|_| self.is_file_in_force) {
            for host in self.up_to_date.difference(&disturbed) {
                for name in SERVICES {
                    let count = starts.iter().filter(|(at, it)| at == host && it == name).count();
                    let is_needless = count > usize::from(restarted.contains(&name));
                    self.check(!is_needless, &format!("n{host} restarts {name} without a reason"));
                }
            }
        }

        self.up_to_date.clear();
        for host in self.devices.clone() {
            if self.is_file_in_force && self.is_online(host) && self.has_sensor(host) {
                self.up_to_date.insert(host);
                self.may_lack.retain(|(at, _)| *at != host);
                self.reached.insert(host, self.versions.len() - 1);
            }
        }
    }

    /// Lowers the user's expectations after what rightly changes the version in force.
    fn make_allowances(&mut self) {
        // A task that starts after a boot is not known to be down, so it may fail a good version.
        if let Some(host) = self.world.shops.broken_sensor
            && self.world.shops.disturbed.contains(&host)
            && !self.up_to_date.iter().any(|other| *other != host && self.has_file(*other))
        {
            self.is_file_in_force = false;
        }
        for name in SERVICES {
            if !self.state().services.contains_key(name) {
                self.may_lack.extend(self.devices.iter().map(|host| (*host, name)));
            }
        }
    }

    fn has_file(&self, host: usize) -> bool {
        self.file.iter().all(|(name, image)| {
            self.processes(host, name).any(|order| image_of(&order.spec) == image)
        })
    }

    /// Returns the first reason why the devices are not at rest.
    fn missing(&self) -> Option<String> {
        let mut powered =
            self.devices.iter().filter(|it| !self.world.machines[**it].is_switched_off);
        let on_device = powered.find_map(|host| Some(format!("n{host} {}", self.flaw(*host)?)));
        on_device.or_else(|| {
            let state = self.state();
            if state.script.applied != state.script.version {
                return Some("the version is not loaded".into());
            }
            let online = self.devices.iter().filter(|host| self.is_online(**host));
            let mut nodes = online.map(|host| self.world.machines[*host].identity.node);
            if nodes.clone().any(|node| state.is_lost(node)) {
                return Some("a device that is online stays lost".into());
            }
            let updating =
                state.services.values().find(|it| it.is_updating() && !it.is_suspended());
            // An update that has stopped holds back those of the other services.
            let is_held =
                state.services.values().any(|it| matches!(it.rollout, Rollout::Stopped(_)));
            let updating = updating.filter(|_| nodes.next().is_some() && !is_held)?;
            Some(format!("the update of {} does not end", updating.name))
        })
    }

    /// Returns how a device that has power differs from what it must end up with.
    fn flaw(&self, host: usize) -> Option<String> {
        let (shops, runtime) = (&self.world.shops, &self.world.machines[host].runtime);
        let mut parts = runtime.assignment.iter().flat_map(|orders| orders.turns.values());
        if !self.world.is_up(host) || parts.any(|part| part.report.stage < TurnStage::Worked) {
            return Some("does not finish its turn".into());
        }

        let mut images = Images::new();
        let mut tokens = BTreeSet::new();
        for name in SERVICES {
            let processes = Vec::from_iter(self.processes(host, name));
            let is_stopped = shops.stopped.contains_key(name)
                && (self.is_online(host) || shops.heard_stops.contains(&(host, name)));
            let order = match processes[..] {
                [] => continue,
                _ if is_stopped => return Some(format!("runs {name} after its stop")),
                [_] if self.cannot_run(host, name) => continue,
                [order] => order,
                _ => return Some(format!("runs {name} twice")),
            };
            let token = self.world.token_of(host, order.number);
            if order.spec.command[0] == BROKEN || token.is_some_and(|it| it.contains(BROKEN)) {
                return Some(format!("keeps a {name} that crashes"));
            }
            images.insert(name, image_of(&order.spec).into());
            tokens.extend(token.filter(|_| order.spec.update.rollback));
        }

        if self.is_file_in_force && self.is_online(host) && self.has_sensor(host) {
            let is_current = images == self.file && tokens.iter().all(|it| *it == self.token);
            return (!is_current)
                .then(|| format!("is not updated: it runs {images:?}, {tokens:?}"));
        }
        let is_version = |(place, version): &(usize, &Images)| {
            SERVICES.into_iter().all(|name| match (images.get(name), version.get(name)) {
                (None, None) => true,
                (None, Some(_)) => {
                    self.cannot_run(host, name) || self.may_lack.contains(&(host, name))
                }
                (Some(image), wanted) => {
                    Some(image) == wanted || self.may_stay_ahead(host, name, image, *place)
                }
            })
        };
        let Some((place, _)) = self.versions.iter().enumerate().rfind(is_version) else {
            return Some(format!("is left with a mixture: {images:?}"));
        };
        if tokens.len() > 1 {
            return Some(format!("is left with a mixture: {tokens:?}"));
        }
        let has_fallen_back = self.has_sensor(host) && Some(&place) < self.reached.get(&host);
        has_fallen_back.then(|| format!("has fallen back to {images:?}"))
    }

    /// Whether no turn can keep the service from crashing: it lacks its sensor, or has got a broken
    /// token and has `rollback: false`.
    fn cannot_run(&self, host: usize, name: &str) -> bool {
        let is_stuck = |order: &TaskOrder| {
            !order.spec.update.rollback
                && self.world.token_of(host, order.number).is_some_and(|it| it.contains(BROKEN))
        };
        (name == READER && !self.has_sensor(host))
            || self.world.shops.last_started.get(&(host, name.into())).is_some_and(is_stuck)
    }

    /// Whether a service may run `image` on a device whose other services have the version at `place`.
    fn may_stay_ahead(&self, host: usize, name: &str, image: &String, place: usize) -> bool {
        (name == DB || image.ends_with(NO_ROLLBACK))
            && self.world.shops.kept_images.contains(&(host, image.clone()))
            && self.versions[place..].iter().any(|later| later.get(name) == Some(image))
    }

    fn processes(&self, host: usize, name: &str) -> impl Iterator<Item = &TaskOrder> {
        let runtime = &self.world.machines[host].runtime;
        let orders = runtime.running.keys().map(|task| &runtime.records[task]);
        orders.filter(move |order| order.service == name)
    }

    fn is_online(&self, host: usize) -> bool {
        !self.world.machines[host].is_switched_off && !self.world.shops.cut_off.contains(&host)
    }

    fn has_sensor(&self, host: usize) -> bool {
        self.world.shops.broken_sensor != Some(host)
    }

    fn any_device(&mut self) -> usize {
        *self.world.rng.pick(&self.devices).expect("there are devices")
    }

    pub(super) fn wait(&mut self, otherwise: &str, is_done: impl Fn(&User) -> bool) {
        let end = self.world.now + SETTLES_WITHIN_MS;
        while !is_done(self) {
            self.check(self.world.now < end, otherwise);
            self.world.run_until(self.world.now + LOOK_EVERY_MS);
        }
    }

    pub(super) fn state(&self) -> &State {
        self.world.replica(SERVER).expect("the server runs").state()
    }

    pub(super) fn check(&self, holds: bool, otherwise: &str) {
        assert!(holds, "violation: {otherwise}, after: {}\n{}", self.typed.join(", "), self.dump());
    }

    /// Describes the newest events, and the services with their tasks.
    fn dump(&self) -> String {
        let state = self.state();
        let events = state.events.iter().skip(state.events.len().saturating_sub(10));
        let mut lines = Vec::from_iter(events.map(|event| format!("{event:?}")));
        for service in state.services.values() {
            let (name, version, image) = (&service.name, service.version, image_of(service.spec()));
            lines.push(format!(
                "{name} v{version} {image}: {:?}, {:?}",
                service.rollout, service.late_update
            ));
            for task in state.tasks_of(name) {
                let report = &task.last_report;
                lines.push(format!(
                    "  task {} v{} on n{}, wanted: {}, {:?}, down: {:?}, {:?}",
                    task.number.0,
                    task.version,
                    self.world.host_of(task.node).expect("each node has a machine"),
                    task.should_run,
                    report.state,
                    report.down,
                    report.turn
                ));
            }
        }
        lines.join("\n")
    }
}
