//! Builds the configuration that the replica gets at startup.

use super::{
    capacity,
    image::{ImageError, MachineImage},
};
use crate::daemon::{
    config::{Config, ProviderConfig},
    process::boot_record,
    saved_state::SavedState,
    upgrade::Program,
};
use disco_core::logic::{
    plan::ProviderPolling,
    replica,
    replica::{Genesis, Timings},
};
use disco_model::{
    base::limits, cluster::node::TaskUsers, io::Keyring,
    network::certificate::CertificateAuthority, query::ManagerAddress,
};
use disco_os::{machine, wall_clock, wall_clock::wall_ms};
use disco_pki::TlsTrust;
use disco_provider::unit;
use std::path::Path;

/// Builds the replica's configuration from the node's settings and saved state. The node's
/// certificate must already be installed in `trust`. `advertised` is the address at which other
/// nodes reach this node. Also records the machine's current boot in the data dir.
///
/// # Errors
/// This node originates a cluster from an image, and the image cannot be read.
pub(crate) fn replica_config(
    config: &Config,
    saved: &SavedState,
    trust: &TlsTrust,
    advertised: String,
    keyring: Option<Keyring>,
    program: &Program,
) -> Result<replica::Config, ImageError> {
    let identity = saved.identity();
    let seeds = config.seeds.iter().cloned().map(ManagerAddress::unknown);
    capacity::warn_of_labels(config);
    let offer = capacity::of(config);

    Ok(replica::Config {
        node: identity.node,
        is_device: identity.is_device,
        boot: u64::from_be_bytes(disco_pki::random_bytes()),
        name: config.name.clone().unwrap_or_else(|| identity.name.clone()),
        address: advertised,
        cpus: capacity::cpus(&offer),
        memory: capacity::memory(&offer),
        offer,
        labels: config.labels.clone(),
        instance: config.instance.clone(),
        public_key: trust.identity().expect("the caller installed it").public_key,
        keyring,
        originate: if identity.originating { Some(genesis(config, saved, trust)?) } else { None },
        seeds: saved.managers().iter().cloned().chain(seeds).collect(),
        assignment: saved.assignment(),
        on_stop: config.on_stop,
        has_provider: config.provider.is_some(),
        pace: match &config.provider {
            Some(ProviderConfig::Aws { .. }) => ProviderPolling::Cloud,
            Some(ProviderConfig::Script { .. }) => ProviderPolling::Script,
            Some(ProviderConfig::Local { .. }) | None => ProviderPolling::Free,
        },
        // The nodes of the `local` provider have loopback addresses, which no certificate authority
        // can reach.
        authority: match &config.provider {
            Some(ProviderConfig::Local { .. }) => None,
            _ => Some(CertificateAuthority::lets_encrypt()),
        },
        clients_max: limits::CLIENTS_MAX,
        piece_bytes: limits::PIECE_BYTES,
        timings: timings(config),
        build: program.build,
        rollback_feature_level: program.store.trial().map(|trial| trial.previous_level),
        task_users: task_users(config),
        lacks_memory_controller: machine::controllers()
            .is_some_and(|all| !all.split_whitespace().any(|name| name == "memory")),
        architecture: std::env::consts::ARCH.into(),
        hostname: machine::name(),
        machine_boot: boot_record::note_start(&config.data_dir),
        time_zone: wall_clock::zone_rule(),
        random: disco_pki::random_bytes,
        sign_deploy: |ca_key, ca, key, source, stamp_ms| {
            disco_pki::Authority::open(ca_key, ca)
                .ok()?
                .sign_deploy(key, &source.project(), Some(source.permissions()), stamp_ms)
                .ok()
        },
    })
}

/// Which Unix users this node's tasks run as. A runner can give each service its own user only if
/// it has root privileges. `disco` installs such a runner on each machine, but earlier releases of
/// `disco` did not.
fn task_users(config: &Config) -> TaskUsers {
    let is_installed = || {
        config.data_dir == Path::new(unit::DATA_DIR)
            && Path::new(unit::UNIT_FOLDER).join(unit::UNIT).exists()
    };
    match &config.runner {
        Some(_) => TaskUsers::Own,
        None if is_installed() => TaskUsers::Former,
        None => TaskUsers::Daemon,
    }
}

/// The first state of the cluster that this node originates.
fn genesis(config: &Config, saved: &SavedState, trust: &TlsTrust) -> Result<Genesis, ImageError> {
    let identity = saved.identity();
    let ca = trust.authorities().swap_remove(0).0;
    let tokens = MachineImage::from_config(config)?
        .map(|image| image.token_records(wall_ms()))
        .unwrap_or_default();
    Ok(Genesis { cluster: identity.cluster, name: identity.cluster_name.clone(), ca, tokens })
}

fn timings(config: &Config) -> Timings {
    Timings {
        heartbeat_ms: config.heartbeat_interval_ms,
        election_min_ms: config.election_timeout_min_ms,
        election_max_ms: config.election_timeout_max_ms,
        lost_after_ms: config.lost_after_ms,
        alone_after_ms: config.alone_after_ms,
        ..Timings::default()
    }
}
