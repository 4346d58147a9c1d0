//! The project of the devices' history, and the mutants that change its state.

use crate::{cluster::fleet::SHOP_ZONE, services::tasks::BROKEN};
use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    cluster::node::NodeState,
    command::{Command, Proposal},
    network::public::{PublicName, PublicSpec},
    projects::script::Declaration,
    services::{
        container::{ContainerSpec, Image, Mount, MountSource},
        health::{HealthCheck, HealthSpec, WaitCondition},
        service::{PortSpec, Replicas, ServiceSpec},
        task::turn::{NewTask, RestartCause, TurnChange, WayBack},
    },
};
use std::collections::BTreeMap;

/// Stops first, and has a volume and a health check.
pub const DB: &str = "db";
/// Starts first, comes after `DB`, and needs `TOKEN`.
pub const PAGE: &str = "page";
/// Stops first, and needs `TOKEN` and its device's sensor.
pub const READER: &str = "reader";
/// The services that run on each device.
pub const SERVICES: [&str; 3] = [DB, PAGE, READER];
/// The name of the secret.
pub const TOKEN: &str = "token";
/// An image whose name ends like this is declared with `rollback: false`.
pub const NO_ROLLBACK: &str = "-for-good";

const DEADLINE_MS: u64 = 120_000;
const MONITOR_MS: u64 = 6_000;

/// The image of each service.
pub type Images = BTreeMap<&'static str, String>;

pub fn modules(images: &Images) -> BTreeMap<String, String> {
    let lines = images.iter().map(|(name, image)| format!("#{name} {image};"));
    [("cluster.js".into(), lines.collect())].into()
}

/// What `modules` declare. Names other than `SERVICES` are services of the server.
pub fn declaration(text: &str) -> Declaration {
    let mut declared = Declaration::default();
    for (name, image) in text.split(';').filter_map(|line| line.strip_prefix('#')?.split_once(' '))
    {
        let program = if image.starts_with(BROKEN) { BROKEN } else { name };
        let mut spec = ServiceSpec { command: vec![program.into()], ..ServiceSpec::default() };
        let mut container = ContainerSpec::new(Image { name: image.into(), digest: None });
        spec.update.start_first = name == PAGE;
        spec.update.rollback = !image.ends_with(NO_ROLLBACK);
        spec.update.written_rollback = (!spec.update.rollback).then_some(false);
        (spec.update.deadline_ms, spec.update.monitor_ms) = (DEADLINE_MS, Some(MONITOR_MS));
        if SERVICES.contains(&name) {
            spec.replicas = Replicas::EveryNode;
            spec.labels.insert("zone".into(), SHOP_ZONE.into());
        }
        if [PAGE, READER].contains(&name) {
            spec.env_secrets = Some([("TOKEN".into(), TOKEN.into())].into());
        }
        match name {
            DB => {
                let check = Some(HealthCheck::Tcp(80));
                spec.health = Some(HealthSpec { check, ..HealthSpec::default() });
                let volume = MountSource::Volume("data".into());
                container.mounts.push(Mount::new(volume, "/data".into(), false));
            }
            PAGE => spec.after = Some([(DB.to_owned(), WaitCondition::Healthy)].into()),
            "agent" => spec.replicas = Replicas::EveryNode,
            "site" => {
                let names = vec![PublicName::of_nodes()];
                spec.public = Some(PublicSpec { names, ..PublicSpec::default() }.into());
                spec.ports =
                    vec![PortSpec { port: 80, public: None, udp: false, at: None, scope: None }];
            }
            _ => {}
        }
        spec.container = Some(Box::new(container));
        declared.services.insert(name.into(), spec);
    }
    declared
}

pub fn image_of(spec: &ServiceSpec) -> &str {
    &spec.container.as_ref().expect("all are containers").image.name
}

type Applied = (u64, CommandOutcome);

fn new_tasks(proposal: &mut Proposal) -> Option<&mut Vec<NewTask>> {
    match &mut proposal.command {
        Command::DeviceTurn { change: TurnChange::Begin(tasks), .. } => Some(tasks),
        _ => None,
    }
}

/// `Mutant::TurnWithoutWayBack`.
pub fn apply_without_way_back(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> Applied {
    for task in new_tasks(&mut proposal).into_iter().flatten() {
        task.part.way_back = WayBack::Closed;
    }
    state.apply(index, term, proposal)
}

/// `Mutant::TurnOfOneService`.
pub fn apply_for_one_service(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> Applied {
    if let Some(tasks) = new_tasks(&mut proposal) {
        tasks.truncate(1);
    }
    state.apply(index, term, proposal)
}

/// `Mutant::TurnStartsFirst`.
pub fn apply_and_start_first(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> Applied {
    for task in new_tasks(&mut proposal).into_iter().flatten() {
        task.part.stops_first = false;
    }
    state.apply(index, term, proposal)
}

/// `Mutant::RetryOnAllDevices`.
pub fn apply_and_retry_everywhere(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> Applied {
    let is_retry = matches!(proposal.command, Command::ServiceRestartOn { .. });
    let applied = state.apply(index, term, proposal);
    let is_down = state.tasks_of(READER).any(|task| task.down_since_ms.is_some());
    if is_retry && is_down {
        for task in state.tasks.values_mut().filter(|it| it.service == READER && it.should_run) {
            task.restart_cause = Some(RestartCause::Request);
        }
    }
    applied
}

/// `Mutant::LostDeviceIsServer`.
pub fn apply_and_count_as_server(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> Applied {
    if let Command::NodeState { node, state: NodeState::Lost, .. } = &proposal.command
        && state.is_device(*node)
    {
        state.desired_nodes += 1;
    }
    state.apply(index, term, proposal)
}
