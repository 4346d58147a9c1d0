//! Gives each task of `cluster.deploy` a deploy certificate of its own.
//!
//! The private key is stored nowhere: managers derive it from the key for tokens, which is in no
//! backup and changes with the CA.

use crate::logic::{kinds, replica::Config, seal::derived_key, state::State, token::key_of_hash};
use disco_model::{
    base::{codec, limits::ADMIN_CERTIFICATE_TTL_MS},
    cluster::authority::CaCertificate,
    command::{Command, ProjectChange},
    projects::{
        deploy::{BRIEFING_VARIABLE, DeployCertificate, DeployOrder},
        project::ProjectName,
        secret::{NodeSecrets, SecretName, SecretValue},
    },
    services::task::{TaskNumber, TaskOrder},
};

/// What precedes the seed of an ed25519 key in PKCS#8 (RFC 8410, 10.3).
const BEFORE_SEED: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Issues deploy certificates (passes) for new tasks, and replaces the tasks whose certificates are
/// old or from an earlier CA.
pub(in crate::logic::replica) fn pass_changes(
    state: &State,
    config: &Config,
) -> impl Iterator<Item = Command> {
    state.deploys().filter_map(|(service, source)| {
        let task = state
            .tasks_of(&service.name)
            .filter(|task| task.wanted && task.version == service.version)
            .last()?;
        let (ca_key, seed) = keys(state, config, task.number)?;
        let key = key_of_hash(&seed)?.0;
        if let Some((pass, _)) = state.pass_of(service).filter(|(pass, _)| pass.task == task.number)
        {
            let is_old = state.stamp_ms > task.placed_ms + ADMIN_CERTIFICATE_TTL_MS / 2;
            return (is_old || pass.key != key).then_some(Command::TaskStop(task.number));
        }
        let certificate = (config.sign_deploy)(ca_key, &state.ca, &key, source, state.stamp_ms)?;
        let change =
            ProjectChange::DeployPass(DeployCertificate { task: task.number, key, certificate });
        Some(Command::Project { project: source.project(), change })
    })
}

/// Adds the briefings to the orders of a node. A task gets no order before it has its pass.
pub(super) fn add_briefings(
    orders: &mut Vec<TaskOrder>,
    secrets: &mut NodeSecrets,
    state: &State,
    config: &Config,
) {
    orders.retain_mut(|order| {
        if order.spec.deploy.is_none() {
            return true;
        }
        // No script can name a secret with a space.
        let name = format!("disco {}.{}", order.service, order.number.0);
        order
            .spec
            .env_secrets
            .get_or_insert_default()
            .insert(BRIEFING_VARIABLE.into(), name.clone());
        let Some(briefing) = briefing(order, state, config) else {
            return !order.wanted
                || state.tasks.get(&order.number).is_some_and(|task| task.started);
        };
        secrets.insert(
            SecretName { project: ProjectName::FIRST, name },
            SecretValue::new(hex::encode(codec::encode(&briefing)).into()),
        );
        true
    });
}

fn briefing(order: &TaskOrder, state: &State, config: &Config) -> Option<DeployOrder> {
    let service = state.services.get(&order.service)?;
    let (pass, _) = state.pass_of(service).filter(|(pass, _)| pass.task == order.number)?;
    Some(DeployOrder {
        source: state.source_for_task(service)?,
        is_signalled: state.allows(kinds::POLL_SIGNALS),
        cluster: (state.cluster, state.name.clone()),
        managers: state
            .nodes
            .values()
            .filter(|node| node.member.is_some())
            .map(|node| (node.id, node.address.clone()))
            .collect(),
        authorities: state.authorities().trusted,
        certificate: CaCertificate(pass.certificate.clone()),
        key: SecretValue::new([&BEFORE_SEED[..], &keys(state, config, pass.task)?.1].concat()),
    })
}

/// The key of the CA in force, and the seed of the task's key.
fn keys<'a>(state: &State, config: &'a Config, task: TaskNumber) -> Option<(&'a [u8], [u8; 32])> {
    let keyring = config.keyring.as_ref()?;
    let next = keyring.next.as_ref().filter(|next| next.ca == state.ca);
    let (ca_key, join_key) =
        next.map_or((&keyring.ca_key, &keyring.join_key), |next| (&next.ca_key, &next.join_key));
    Some((
        ca_key,
        derived_key(join_key, &format!("deploy {} {} {}", state.cluster, state.epoch, task.0)),
    ))
}
