//! Gives each deploy task a client certificate with which it may deploy one project.
//!
//! A deploy task is what `cluster.deploy(...)` in `cluster.js` starts: a process that polls a Git
//! repository, and applies new commits through the cluster's API. The certificate's private key is
//! not stored in the replicated state. Managers derive it from a cluster secret, `join_key`.

use crate::logic::{levels, replica::Config, seal::derived_key, state::State, token::key_of_hash};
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
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Returns the commands that give each deploy task a valid deploy certificate. Such a task follows
/// a repository for `cluster.deploy`, and applies its commits with that certificate.
///
/// A new task gets a certificate. A task whose certificate has passed half of its lifetime, or is
/// from an earlier CA, is stopped, so that its replacement gets a new one.
pub(in crate::logic::replica) fn deploy_certificate_commands(
    state: &State,
    config: &Config,
) -> impl Iterator<Item = Command> {
    state.deploy_services().filter_map(|(service, source)| {
        let task = state
            .tasks_of(&service.name)
            .filter(|task| task.should_run && task.version == service.version)
            .last()?;
        let (ca_key, seed) = ca_key_and_task_seed(state, config, task.number)?;
        let key = key_of_hash(&seed)?.0;

        // Check whether this task has a certificate already. Its key changes with the CA.
        if let Some((issued, _task)) = state.valid_deploy_certificate(service)
            && issued.task == task.number
        {
            let is_old = state.stamp_ms > task.placed_ms + ADMIN_CERTIFICATE_TTL_MS / 2;
            return (is_old || issued.key != key).then_some(Command::TaskStop(task.number));
        }
        let certificate = (config.sign_deploy)(ca_key, &state.ca, &key, source, state.stamp_ms)?;
        let change =
            ProjectChange::DeployPass(DeployCertificate { task: task.number, key, certificate });
        Some(Command::Project { project: source.project(), change })
    })
}

/// Gives each deploy task among a node's tasks (`orders`) its configuration: the repository to
/// poll, and the certificate and key with which it calls the cluster. The configuration is added to
/// the node's `secrets`, and reaches the task in an environment variable.
///
/// A new deploy task is removed from the list while it has no certificate, so that it starts later.
pub(super) fn add_deploy_task_configs(
    orders: &mut Vec<TaskOrder>,
    secrets: &mut NodeSecrets,
    state: &State,
    config: &Config,
) {
    orders.retain_mut(|order| {
        let is_deploy_task = order.spec.deploy.is_some();
        if !is_deploy_task {
            return true;
        }

        // The name contains a space, so no user's script can refer to this secret.
        let name = format!("disco {}.{}", order.service, order.number.0);
        // The task finds its configuration (its "briefing") in this environment variable.
        let env_secrets = order.spec.env_secrets.get_or_insert_default();
        env_secrets.insert(BRIEFING_VARIABLE.into(), name.clone());

        let Some(task_config) = deploy_task_config(order, state, config) else {
            // There is no certificate. Keep only a task that has started already or must stop.
            let has_started = state.tasks.get(&order.number).is_some_and(|task| task.started);
            let must_stop = !order.should_run;
            return must_stop || has_started;
        };

        // Every secret belongs to a project. This one goes into the cluster's default project.
        secrets.insert(
            SecretName { project: ProjectName::FIRST, name },
            SecretValue::new(hex::encode(codec::encode(&task_config)).into()),
        );
        true
    });
}

/// Builds what a deploy task needs to know: the repository to poll, how to reach the managers, and
/// its certificate and private key. Returns `None` if the task has no certificate yet.
fn deploy_task_config(order: &TaskOrder, state: &State, config: &Config) -> Option<DeployOrder> {
    let service = state.services.get(&order.service)?;

    // The service has one valid certificate, which may have been issued to another of its tasks.
    let (issued, _task) = state.valid_deploy_certificate(service)?;
    if issued.task != order.number {
        return None;
    }
    let source = state.source_for_task(service)?;
    let (_ca_key, seed) = ca_key_and_task_seed(state, config, issued.task)?;
    let private_key_pkcs8 = [&ED25519_PKCS8_PREFIX[..], &seed].concat();

    // Once the whole cluster runs a release that can do so, the task's node sends it a Unix signal
    // whenever it must poll at once.
    let gets_poll_signals = state.allows(levels::POLL_SIGNALS);
    let raft_members = state.servers().filter(|node| node.member.is_some());
    Some(DeployOrder {
        source,
        is_signalled: gets_poll_signals,
        cluster: (state.cluster, state.name.clone()),
        managers: raft_members.map(|node| (node.id, node.address.clone())).collect(),
        authorities: state.authorities().trusted,
        certificate: CaCertificate(issued.certificate.clone()),
        key: SecretValue::new(private_key_pkcs8),
    })
}

/// Returns the private key of the current CA, and the seed of a deploy task's private key. The seed
/// is derived from a cluster key, so every manager can compute it, and it is stored nowhere.
fn ca_key_and_task_seed<'a>(
    state: &State,
    config: &'a Config,
    task: TaskNumber,
) -> Option<(&'a [u8], [u8; 32])> {
    let keyring = config.keyring.as_ref()?;

    // During a CA rotation, the new CA may be in effect before the keyring has switched to it.
    let next = keyring.next.as_ref().filter(|next| next.ca == state.ca);
    let (ca_key, join_key) =
        next.map_or((&keyring.ca_key, &keyring.join_key), |next| (&next.ca_key, &next.join_key));
    Some((
        ca_key,
        derived_key(join_key, &format!("deploy {} {} {}", state.cluster, state.epoch, task.0)),
    ))
}
