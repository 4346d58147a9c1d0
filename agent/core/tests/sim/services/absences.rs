//! A history of deploys to workers that are cut off or switched off, for up to several hours. Old
//! tasks may take longer to stop than `update.deadline` allows for a start.
//!
//! The user compares each deploy with the state and with the machines' processes:
//! - A version whose tasks can be fetched and placed, and become ready in time, is never rolled back.
//! - No node is left without a task that it ran before a bad version. Every service here allows a
//!   rollback, and only services without data get bad versions.
//! - A worker that is only cut off keeps its processes, unless their services have changed.

use crate::{
    cluster::forks::{self, try_write_op, write},
    services::tasks::BROKEN,
    world::World,
};
use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    cluster::{
        node::{NodeState, Role},
        settings::SettingsChange,
    },
    command::{Command, Proposal},
    projects::{project::ProjectName, script::Declaration, version::VersionDraft},
    query::WriteOp,
    services::{
        container::{ContainerSpec, Image, Mount, MountSource},
        health::{HealthCheck, HealthSpec, WaitCondition},
        service::{Replicas, ServiceSpec},
        service_record::{LateStep, Rollout},
        task::TaskNumber,
    },
    volumes::ties::Placement,
};
use std::collections::{BTreeMap, BTreeSet};

/// `page` runs on every node. The next two each name a worker, and `web` depends on `db`.
const SERVICES: [&str; 4] = ["page", "collector", "db", "web"];
const STEPS: usize = 12;
const DEADLINE_MS: u64 = 40_000;
/// The stop timeout of `web`, whose tasks may use all of it.
pub const SLOW_STOP_MS: u64 = 2 * DEADLINE_MS;
const HOUR_MS: u64 = 3_600_000;
const SETTLES_WITHIN_MS: u64 = 600_000;
/// The longest `timer_slack_ms` with which a present worker still reports in time.
const SLACK_MS_MAX: u64 = 3_000;
/// `timer_slack_ms` while all workers are absent.
const NIGHT_SLACK_MS: u64 = 300_000;
const LOOK_EVERY_MS: u64 = 1_000;

type Images = BTreeMap<&'static str, String>;

struct User<'a> {
    world: &'a mut World,
    workers: Vec<usize>,
    /// The first line of the modules, which says where the services run.
    placement: String,
    /// The good images that the cluster must keep deployed.
    in_force: Images,
    absent: BTreeSet<usize>,
    /// The services of the workers, each with a machine on which it has run.
    served: BTreeSet<(String, usize)>,
    typed: Vec<String>,
}

pub fn play_in(world: &mut World) {
    let workers = start_fleet(world);
    // Most of this history is waiting. A few histories have nearly punctual timers all the same.
    world.options.timer_slack_ms = if world.rng.chance(50) { 200 } else { SLACK_MS_MAX };
    let name = |worker: usize| world.machines[workers[worker]].name();
    let zone_of = |host: usize| world.machines[host].labels().remove("zone");
    // If `page` is limited to a zone without the manager, all of its nodes can be absent.
    let zone =
        workers.iter().filter_map(|host| zone_of(*host)).find(|it| Some(it) != zone_of(0).as_ref());
    let mut placement = format!("#@ {} {}", name(0), name(1));
    if let Some(zone) = zone.filter(|_| world.rng.chance(600)) {
        placement += &format!(" {zone}");
    }
    let mut user = User {
        world,
        workers,
        placement,
        in_force: Images::new(),
        absent: BTreeSet::new(),
        served: BTreeSet::new(),
        typed: Vec::new(),
    };
    user.deploy(None);
    user.settle();
    user.have_a_short_outage();
    for _ in 0..STEPS {
        user.take_a_step();
    }

    user.have_a_night();
    user.deploy(None);
    user.settle();
    let is_updated =
        |(service, _, image): &(String, usize, String)| *image == user.in_force[&**service];
    user.check(user.processes().values().all(is_updated), "a node has not caught up");
}

/// Starts three workers beside the first machine, which stays the only manager.
fn start_fleet(world: &mut World) -> Vec<usize> {
    world.workload.quiet();
    (world.workload.quiet, world.workload.target) = (true, 4);
    let settings = SettingsChange {
        managers: Some(1),
        replace_after_ms: Some(0),
        ..SettingsChange::default()
    };
    write(world, Command::Configure(settings));
    let node = world.machines[0].identity.node.to_string();
    forks::until(world, "the first node is not preferred", |world| {
        try_write_op(world, WriteOp::NodePrefer { node: node.clone(), role: Role::Manager })
    });
    write(world, Command::Scale(4));
    forks::until(world, "the workers do not come", |world| {
        let nodes =
            world.leader_state().into_iter().flat_map(|state| state.nodes.servers_and_devices());
        nodes.filter(|node| node.state == NodeState::Ready).count() == 4
    });
    world.hosts().into_iter().filter(|host| *host != 0).collect()
}

impl User<'_> {
    fn take_a_step(&mut self) {
        let host = *self.world.rng.pick(&self.workers).expect("there are workers");
        match self.world.rng.below(8) {
            0..2 => self.deploy(None),
            2 => self.deploy_a_bad_version("page"),
            3 => self.deploy_a_bad_version("collector"),
            _ if self.absent.contains(&host) => self.come_back(host),
            _ => self.leave(host),
        }
        let pause_ms = self.world.rng.below(DEADLINE_MS / 2);
        self.pass(pause_ms);
    }

    /// All workers leave for hours, and miss a good version and then a bad one.
    fn have_a_night(&mut self) {
        for host in self.workers.clone() {
            self.leave(host);
        }
        self.deploy(None);
        let broken = if self.world.rng.chance(700) { "collector" } else { "page" };
        self.deploy_a_bad_version(broken);

        let slack_ms = std::mem::replace(&mut self.world.options.timer_slack_ms, NIGHT_SLACK_MS);
        let night_ms = self.world.rng.between(HOUR_MS, 8 * HOUR_MS);
        self.pass(night_ms);
        // The timers that are already set may still be late.
        self.world.options.timer_slack_ms = slack_ms;
        self.pass(NIGHT_SLACK_MS - self.world.now % NIGHT_SLACK_MS);

        for host in self.workers.clone() {
            self.come_back(host);
            let pause_ms = self.world.rng.below(DEADLINE_MS / 2);
            self.pass(pause_ms);
        }
        self.settle();
    }

    fn have_a_short_outage(&mut self) {
        let host = self.workers[0];
        let kept = |user: &User| {
            let mut processes = user.processes();
            processes.retain(|_, (service, at, _)| *at == host && service != "web");
            processes
        };
        let before = kept(self);
        self.absent.insert(host);
        self.cut_off_absent_workers();
        self.pass(DEADLINE_MS);
        self.come_back(host);
        self.settle();
        self.check(kept(self) == before, "an outage has replaced a process");
    }

    fn leave(&mut self, host: usize) {
        if !self.absent.insert(host) {
            return;
        }
        self.typed.push(format!("n{host} leaves"));
        self.cut_off_absent_workers();
        if self.world.rng.chance(400) {
            self.world.machines[host].is_switched_off = true;
            self.world.stop_process(host);
            self.world.tasks_end(host);
        }
    }

    fn come_back(&mut self, host: usize) {
        self.typed.push(format!("n{host} returns"));
        self.absent.remove(&host);
        self.cut_off_absent_workers();
        if std::mem::take(&mut self.world.machines[host].is_switched_off) {
            self.world.boot_later(host);
        }
    }

    fn cut_off_absent_workers(&mut self) {
        let hosts = self.world.hosts();
        self.world.network.heal();
        for host in &self.absent {
            self.world.network.isolate(*host, &hosts);
        }
    }

    /// Gives every service a new image, and `broken` one whose program exits at once. Such a deploy
    /// leaves `db` as it is, because the rules for data could forbid its return.
    fn deploy(&mut self, broken: Option<&'static str>) {
        let image = |name| {
            let prefix = if broken == Some(name) { BROKEN } else { name };
            (name, format!("{prefix}{}", self.typed.len()))
        };
        let mut images: Images = SERVICES.map(image).into();
        if broken.is_some() {
            let state = self.world.leader_state().expect("the only manager leads");
            images.insert("db", image_of(state.services["db"].spec()).to_owned());
        }
        self.typed.push(format!("up {images:?}"));
        let lines: String =
            images.iter().map(|(name, image)| format!("#{name} {image};")).collect();
        let files = [("cluster.js".into(), format!("{};{lines}", self.placement))].into();
        let draft = Box::new(VersionDraft { files, ..VersionDraft::default() });
        forks::until(self.world, "the version is refused", |world| {
            try_write_op(
                world,
                WriteOp::Apply { project: ProjectName::FIRST, draft: draft.clone() },
            )
        });
        forks::until(self.world, "the version is not loaded", |world| {
            world.leader_state().is_some_and(|state| state.script.applied == state.script.version)
        });
        self.in_force = images;
        self.in_force.retain(|name, _| broken != Some(*name));
    }

    /// Only a failure on a node that is present during the deploy may roll back other services.
    fn deploy_a_bad_version(&mut self, service: &'static str) {
        self.settle();
        let is_tried =
            self.served.iter().any(|(it, host)| it == service && !self.absent.contains(host));
        self.deploy(Some(service));
        if is_tried {
            self.in_force.clear();
        }
        self.settle();
    }

    /// Waits until the cluster has noticed each absence, no update has anything left to do, and each
    /// present worker runs a good version of its services.
    fn settle(&mut self) {
        let end = self.world.now + SETTLES_WITHIN_MS;
        let mut calm_looks = 0;
        while calm_looks < 6 {
            self.pass(LOOK_EVERY_MS);
            let missing = self.missing();
            calm_looks = if missing.is_none() { calm_looks + 1 } else { 0 };
            if let Some(missing) = missing {
                self.check(self.world.now < end, &missing);
            }
        }
        let processes = self.processes().into_values().filter(|(service, ..)| service != "web");
        self.served.extend(processes.map(|(service, host, _)| (service, host)));
    }

    fn missing(&self) -> Option<String> {
        let Some(state) = self.world.leader_state() else { return Some("no node leads".into()) };
        let processes = self.processes();
        for (service, host) in self.served.iter().filter(|(_, host)| !self.absent.contains(host)) {
            let mut own = processes.values().filter(|(it, at, _)| it == service && at == host);
            if !own.any(|(.., image)| !image.starts_with(BROKEN)) {
                return Some(format!("n{host} is left without its task of {service}"));
            }
        }
        let is_noticed = |host: &usize| {
            state.is_lost(self.world.machines[*host].identity.node) == self.absent.contains(host)
        };
        if !self.workers.iter().all(is_noticed) || state.script.applied != state.script.version {
            return Some("the leader is behind".into());
        }
        let updating = state.services.values().find(|it| it.is_updating() && !it.is_suspended())?;
        Some(format!("the update of {} does not end", updating.name))
    }

    /// Lets time pass, and checks meanwhile that no good version fails.
    fn pass(&mut self, ms: u64) {
        let end = self.world.now + ms;
        while self.world.now < end {
            let pause_ms = LOOK_EVERY_MS.max(self.world.options.timer_slack_ms / 3);
            self.world.run_until(end.min(self.world.now + pause_ms));
            let Some(state) = self.world.leader_state() else { continue };
            for (name, image) in &self.in_force {
                let service = &state.services[*name];
                let is_kept = image_of(service.spec()) == image
                    && !matches!(service.rollout, Rollout::Stopped(_))
                    && service.node_failures().next().is_none();
                self.check(is_kept, "a good version is rolled back");
            }
        }
    }

    /// The service, the machine and the image of each process, by its task and its process id.
    fn processes(&self) -> BTreeMap<(TaskNumber, u32), (String, usize, String)> {
        let mut processes = BTreeMap::new();
        for (host, machine) in self.world.machines.iter().enumerate() {
            for (task, pid) in &machine.runtime.running {
                let order = &machine.runtime.records[task];
                let image = image_of(&order.spec).to_owned();
                processes.insert((*task, *pid), (order.service.clone(), host, image));
            }
        }
        processes
    }

    fn check(&self, holds: bool, otherwise: &str) {
        let events = || {
            self.world.leader_state().map(|state| Vec::from_iter(state.events.iter().rev().take(8)))
        };
        assert!(holds, "violation: {otherwise}, after: {}\n{:#?}", self.typed.join(", "), events());
    }
}

fn image_of(spec: &ServiceSpec) -> &str {
    spec.container.as_ref().map_or("", |container| &container.image.name)
}

/// What the modules of `User::deploy` declare.
pub fn declaration(text: &str) -> Declaration {
    let mut declared = Declaration::default();
    let mut lines = text.split(';').filter_map(|line| line.strip_prefix('#')?.split_once(' '));
    let Some((_, placement)) = lines.next() else { return declared };
    let placement: Vec<&str> = placement.split(' ').collect();
    let on =
        |node: &str| Some(Box::new(Placement { node: Some(node.into()), ..Placement::default() }));
    for (name, image) in lines {
        let program = if image.starts_with(BROKEN) { BROKEN } else { name };
        let mut spec = ServiceSpec { command: vec![program.into()], ..ServiceSpec::default() };
        (spec.update.start_first, spec.update.rollback) = (false, true);
        spec.update.deadline_ms = DEADLINE_MS;
        let mut container = ContainerSpec::new(Image { name: image.into(), digest: None });
        container.extra_options.get_or_insert_default().compose = true;
        match name {
            "page" => {
                spec.replicas = Replicas::EveryNode;
                spec.labels
                    .extend(placement.get(2).map(|zone| ("zone".to_owned(), (*zone).to_owned())));
            }
            "collector" => spec.placement = on(placement[0]),
            "db" => {
                spec.placement = on(placement[1]);
                let check = Some(HealthCheck::Tcp(80));
                spec.health = Some(HealthSpec { check, ..HealthSpec::default() });
                container.mounts.push(Mount::new(
                    MountSource::Volume("data".into()),
                    "/data".into(),
                    false,
                ));
            }
            _ => {
                spec.after = Some([("db".to_owned(), WaitCondition::Healthy)].into());
                spec.stop_timeout_ms = SLOW_STOP_MS;
            }
        }
        spec.container = Some(Box::new(container));
        declared.services.insert(name.into(), spec);
    }
    declared
}

type Applied = (u64, CommandOutcome);

/// `Mutant::AbsenceFailsVersion`.
pub fn apply_and_time_out(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> Applied {
    if let Command::ServiceLateUpdate { service, version, step: LateStep::Suspend } =
        &proposal.command
    {
        let roll = Rollout::Stopped("its node is lost".into());
        proposal.command =
            Command::RolloutEnded { service: service.clone(), version: *version, roll };
    }
    state.apply(index, term, proposal)
}

/// `Mutant::LateNodeForgetsItsVersion`.
pub fn apply_and_forget_old_versions(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> Applied {
    let applied = state.apply(index, term, proposal);
    for service in state.services.values_mut() {
        let Some(late) = &mut service.late_update else { continue };
        late.nodes.values_mut().for_each(|node| node.old_version = None);
        if late.is_suspended {
            service.last_completed = None;
        }
    }
    applied
}
