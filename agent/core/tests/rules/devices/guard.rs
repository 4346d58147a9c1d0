//! Looks for paths around the guard of devices. A leader gets random commands while its servers
//! fail and its devices lie, and the orders of each device are checked after every step.
//!
//! The services `hubN` are placed on servers, and `edgeN` on devices. Each has its own image and
//! secret, so whatever belongs to a service has its name.

use super::{
    placement::{labelled, named},
    reports::enrol,
};
use crate::{
    cluster::time::report_of,
    support::single_node::{World, spec},
};
use disco_model::{
    base::{codec::fingerprint, ids::NodeId},
    cluster::node::Role,
    command::Command,
    projects::{project::ProjectName, secret::SecretValue},
    query::{Principal, WriteOp},
    services::{
        container::{ContainerSpec, Image, Mount, MountSource},
        schedule::Schedule,
        service::{Replicas, RestartPolicy, ServiceSpec},
        task::{NodeOrders, TaskOrder, TaskReport, TaskState},
    },
};
use std::collections::BTreeMap;

const WORKER: u64 = 2;
const DEVICES: [u64; 3] = [3, 4, 5];

struct Play {
    world: World,
    seed: u64,
    rolls: u64,
    /// The last orders of each node.
    orders: BTreeMap<u64, NodeOrders>,
    is_worker_up: bool,
    worker_disk: &'static str,
}

impl Play {
    fn roll(&mut self, sides: u64) -> u64 {
        self.rolls += 1;
        (fingerprint(format!("{} {} dice", self.rolls, self.seed).as_bytes()) >> 16) % sides
    }

    /// Sends a command, which may be refused.
    fn send(&mut self, command: Command) {
        self.world.ask(Principal::Admin, WriteOp::Command(command));
    }

    /// Gives a service its fixed placement, and random other options.
    fn declare(&mut self, name: &str) {
        let image = Image { name: format!("example.org/{name}:{}", self.roll(3)), digest: None };
        let mut container = ContainerSpec::new(image);
        let mut spec = spec("a", 1);
        match self.roll(8) {
            0 | 1 => spec.replicas = Replicas::EveryNode,
            2 | 3 => spec.replicas = Replicas::Count(4),
            4 => spec.migration_command = Some(vec!["migrate".into()]),
            5 => {
                let schedule = Schedule { cron: "* * * * *".into(), zone: None, overlap: false };
                spec.schedule = Some(Box::new(schedule));
                spec.restart.policy = RestartPolicy::Never;
            }
            6 => {
                let volume = MountSource::Volume(name.into());
                container.mounts.push(Mount::new(volume, "/data".into(), false));
            }
            _ => spec.update.start_first = false,
        }
        spec.container = Some(Box::new(container));
        spec.env_secrets = Some([("KEY".into(), name.into())].into());
        let spec: ServiceSpec = match name {
            "hub0" => spec,
            "hub1" => labelled(spec, "disk", "ssd"),
            "hub2" => named(spec, "n2"),
            "edge0" => labelled(spec, "ring", "test"),
            _ => named(spec, "n3"),
        };
        self.world.script(WriteOp::Command(Command::ServiceSet {
            name: name.into(),
            spec: Box::new(spec),
        }));
    }

    fn step(&mut self, services: &[&str]) {
        let name = services[self.roll(services.len() as u64) as usize].to_owned();
        let device = NodeId(DEVICES[self.roll(3) as usize]);
        let command = match self.roll(14) {
            0..=3 => return self.declare(&name),
            4 => Command::ServiceRun(name),
            5 => Command::ServiceRollback(name),
            6 => Command::ServiceRestart(name),
            7 => Command::ServiceScale { name, replicas: self.roll(6) as u32 },
            8 => {
                let ring = ["test", ""][self.roll(2) as usize];
                let labels = [("ring".into(), ring.into())].into();
                Command::NodeSet { node: device, name: None, labels }
            }
            // A device gets the name of the worker, if that has been removed.
            9 if device != NodeId(3) => {
                Command::NodeSet { node: device, name: Some("n2".into()), labels: BTreeMap::new() }
            }
            10 => {
                let (node, drain) = (format!("n{}", 1 + self.roll(2)), self.roll(2) == 0);
                self.world.ask(Principal::Admin, WriteOp::NodeDrain { node, drain });
                return;
            }
            11 => return self.is_worker_up = !self.is_worker_up,
            12 if self.roll(4) == 0 => {
                self.world.ask(Principal::Admin, WriteOp::NodeRemove(NodeId(WORKER).to_string()));
                return;
            }
            _ => return self.worker_disk = ["ssd", "hdd"][self.roll(2) as usize],
        };
        self.send(command);
    }

    /// Lets each node report that it has followed its last orders. Devices claim to be the worker.
    fn exchange(&mut self) {
        let has_worker = self.world.replica.state().nodes.contains_key(&NodeId(WORKER));
        let worker = (self.is_worker_up && has_worker).then_some(WORKER);
        for id in DEVICES.into_iter().chain(worker) {
            let followed = |order: &TaskOrder| TaskReport {
                state: if order.should_run { TaskState::Running } else { TaskState::Exited },
                ..TaskReport::pending(order.number)
            };
            let tasks = self.orders.get(&id).map(|it| it.tasks.iter().map(followed).collect());
            let (disk, wall_ms) = (self.worker_disk, self.world.now.wall);
            let orders = report_of(&mut self.world, id, 1 << 30, wall_ms, |report| {
                report.tasks = tasks.unwrap_or_default();
                (report.name, report.hostname) = ("n2".into(), "n2".into());
                report.labels = [("disk".into(), disk.into())].into();
            });
            self.orders.insert(id, orders);
        }
        self.world.advance(2_000);
    }

    /// Checks the devices' orders, and returns the number of their wanted tasks.
    fn check(&self) -> usize {
        let mut wanted = 0;
        for id in DEVICES {
            let (orders, at) = (&self.orders[&id], format!("seed {}, n{id}", self.seed));
            let secrets = Vec::from_iter(orders.secrets.keys());
            let all = format!(
                "{:?}",
                (&orders.tasks, &secrets, &orders.next_images, &orders.upcoming_images)
            );
            assert!(!all.contains("hub"), "{at} gets something of a server: {all}");
            assert!(id == 3 || !all.contains("edge1"), "{at} gets something of n3: {all}");
            let mut upcoming = orders.upcoming_images.iter().flatten();
            assert!(upcoming.all(|(_, login)| login.is_none()), "{at} gets a login");
            for secret in secrets {
                let uses = |order: &TaskOrder| order.spec.secrets().any(|it| it == secret.name);
                assert!(orders.tasks.iter().any(uses), "{at} needs no {secret:?}");
            }
            for order in orders.tasks.iter().filter(|order| order.should_run) {
                let is_selected = order.node_labels.contains_key("ring");
                assert!(is_selected || !order.service.starts_with("edge0"), "{at}: {order:?}");
                wanted += 1;
            }
        }
        wanted
    }
}

#[test]
fn a_device_gets_only_what_its_own_services_need() {
    let services = ["hub0", "hub1", "hub2", "edge0", "edge1"];
    let mut tasks_seen = 0;
    for seed in 0..8 {
        let mut world = World::new();
        enrol(&mut world, Role::Worker, [WORKER]);
        enrol(&mut world, Role::Device, DEVICES);
        for name in services {
            let (project, value) = (ProjectName::FIRST, SecretValue::new(b"key".to_vec()));
            world.ask(Principal::Admin, WriteOp::SecretSet { project, name: name.into(), value });
        }
        let (name, value) =
            ("registry/example.org".into(), SecretValue::new(b"user:pass".to_vec()));
        world
            .ask(Principal::Admin, WriteOp::SecretSet { project: ProjectName::FIRST, name, value });
        let orders = BTreeMap::new();
        let mut play =
            Play { world, seed, rolls: 0, orders, is_worker_up: true, worker_disk: "ssd" };
        for node in DEVICES.map(NodeId) {
            let labels = [("disk".into(), "ssd".into())].into();
            play.send(Command::NodeSet { node, name: None, labels });
        }
        // `hub1` is placed on servers, because the worker has its label now.
        play.exchange();
        assert_eq!(play.world.replica.state().nodes[&NodeId(WORKER)].labels["disk"], "ssd");
        for name in services {
            play.declare(name);
            assert!(play.world.replica.state().services.contains_key(name), "{name}");
        }

        for _ in 0..100 {
            play.step(&services);
            play.exchange();
            play.exchange();
            tasks_seen += play.check();
        }
    }
    assert!(tasks_seen > 500, "the devices have run only {tasks_seen} tasks");
}
