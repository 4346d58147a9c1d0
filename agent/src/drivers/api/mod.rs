//! The gRPC services.
//!
//! Each request is authorized, converted from protobuf, and sent to the *replica*, which is this
//! node's cluster logic. If only the leader can answer, the request is forwarded to the leader.

pub(crate) mod activity;
mod artifact;
pub mod authorizer;
pub mod backup;
mod build;
pub mod changes;
pub(crate) mod clients;
pub mod copies;
pub(crate) mod disk_use;
mod files;
mod image_lookup;
mod images;
mod leader_forwarding;
mod machine;
pub(crate) mod mirrors;
mod programs;
pub(crate) mod pruning;
mod push;
mod services;
pub(crate) mod tasks;
mod throttle;
pub(crate) mod transfer;
pub mod volumes;
mod watch;

pub(crate) use services::{before_join, health::NodeHealth};
pub(crate) use tasks::{history_store::History, key_sockets::KeySockets};

use self::clients::devices::{stock::ProgramStock, upgrade::ReleaseNews};
use self::{
    activity::Activity,
    authorizer::Authorizer,
    changes::StateWatchers,
    services::{device_upgrade::DeviceUpgradeService, disco, join, peer},
    throttle::Throttle,
};
use crate::drivers::runtime::Caches;
use crate::drivers::{
    artifacts::Artifacts,
    docker::DockerWatch,
    images::Images,
    inbox::ReplicaHandle,
    peers::Peers,
    programs::ProgramStore,
    runtime::{exec::RunnerHandle, residents::Renewals},
};
use disco_model::base::{
    ids::NodeId,
    limits::{ARTIFACT_FETCHES_MAX, IMAGE_FILES_SENT_MAX, TUNNELS_MAX},
};
use disco_model::{projects::secret::SecretValue, services::container::Image};
use disco_net::{ingress::Ingress, links::Links, renewal::ResidentProcesses};
use disco_pki::{CallerVerifier, PkiError, TlsTrust};
use disco_runner::task_logs::Logs;
use proto::{Routes, ServerLimits, wire::refusal::refuse};
use smol::lock::Mutex;
use std::{path::PathBuf, sync::Arc};

/// State that all services share.
pub struct Api {
    /// This node's id.
    pub node: NodeId,
    pub replica: ReplicaHandle,
    pub peers: Peers,
    pub authorizer: Authorizer,
    pub trust: Arc<TlsTrust>,
    pub changes: StateWatchers,
    pub activity: Activity,
    pub(crate) last_orders: services::health::LastOrders,
    /// Logs of this node's tasks.
    pub logs: Arc<Logs>,
    pub(crate) history: Arc<History>,
    runner: Arc<RunnerHandle>,
    images: Arc<Images>,
    caches: Arc<Caches>,
    prefetch: Prefetch,
    links: Links,
    pub(crate) ingress: Ingress,
    pub(crate) docker: Option<Arc<DockerWatch>>,
    pub renewals: Arc<Renewals>,
    /// On a manager: the programs for devices.
    pub(crate) stock: Arc<ProgramStock>,
    /// On a device: when to ask for its program.
    pub(crate) release_news: Arc<ReleaseNews>,
    /// Limits the number of `disco forward` connections.
    tunnels: Arc<smol::lock::Semaphore>,
    /// Limits how many image files are sent at once.
    image_files: Arc<smol::lock::Semaphore>,
    device_downloads: images::devices::Downloads,
    /// Locked while this node receives a snapshot, a program or a backup to restore. Each needs
    /// megabytes of memory, so the node receives only one at a time.
    large_upload_lock: Mutex<()>,
    throttle: Throttle,
    artifacts: Artifacts,
    programs: ProgramStore,
    /// The folder in which this node keeps backups of volumes.
    backups_dir: PathBuf,
    pub(crate) backup_rates: crate::drivers::copies::rate_limit::BackupRates,
    /// Limits how many programs are sent at once.
    fetches: Arc<smol::lock::Semaphore>,
}

/// Fetches images that no task needs yet, each with the login for its registry.
pub type Prefetch = Arc<dyn Fn(Vec<(Image, Option<SecretValue>)>) + Send + Sync>;

/// The drivers and the folders with which the API carries out requests.
pub struct Drivers {
    pub logs: Arc<Logs>,
    pub runner: Arc<RunnerHandle>,
    pub images: Arc<Images>,
    pub caches: Arc<Caches>,
    pub prefetch: Prefetch,
    pub links: Links,
    pub ingress: Ingress,
    pub docker: Option<Arc<DockerWatch>>,
    pub programs: ProgramStore,
    /// The folder of the backups that this node keeps.
    pub copies: PathBuf,
}

impl Api {
    /// Creates the state that all gRPC services of this node share. The locks and semaphores limit
    /// how many tunnels, downloads and uploads the node serves at once.
    pub fn new(
        node: NodeId,
        replica: ReplicaHandle,
        peers: Peers,
        trust: Arc<TlsTrust>,
        callers: CallerVerifier,
        drivers: Drivers,
    ) -> Arc<Api> {
        let Drivers {
            logs,
            runner,
            images,
            caches,
            prefetch,
            links,
            ingress,
            docker,
            programs,
            copies,
        } = drivers;
        let history_folder = programs.data_dir().join("history");

        Arc::new(Api {
            node,
            replica,
            peers,
            authorizer: Authorizer::new(callers),
            trust,
            changes: StateWatchers::default(),
            activity: Activity::default(),
            // When the leader last sent this node its instructions.
            last_orders: Default::default(),
            history: History::new(history_folder, logs.clone(), runner.clone(), ingress.clone()),
            logs,
            runner,
            images,
            caches,
            prefetch,
            // Restarts the long-running helper processes (the two proxies and the runner) with the
            // new binary after an upgrade of the daemon.
            renewals: Arc::new(Renewals::new(ResidentProcesses::new(
                links.clone(),
                ingress.clone(),
            ))),
            links,
            ingress,
            docker,
            stock: Arc::default(),
            release_news: Arc::default(),
            tunnels: Arc::new(smol::lock::Semaphore::new(TUNNELS_MAX)),
            image_files: Arc::new(smol::lock::Semaphore::new(IMAGE_FILES_SENT_MAX)),
            device_downloads: Default::default(),
            large_upload_lock: Mutex::new(()),
            // Rate limits for join requests.
            throttle: Throttle::default(),
            // The daemon's binaries that other machines may download.
            artifacts: programs.artifacts(),
            programs,
            backups_dir: copies,
            backup_rates: Default::default(),
            // Limits how many of those binaries are sent at once.
            fetches: Arc::new(smol::lock::Semaphore::new(ARTIFACT_FETCHES_MAX)),
        })
    }

    /// The routes of the gRPC services and of the program download. Both the TCP port and
    /// `control.sock` have them.
    pub fn routes(self: &Arc<Api>, limits: &ServerLimits) -> Routes {
        let api = self.clone();
        self.node_routes(limits)
            .disco(Arc::new(disco::DiscoService(self.clone())))
            .plain(artifact::PATH, move |request| artifact::serve(api.clone(), request))
    }

    /// The part of `routes` that nodes call. The port for devices has only these.
    pub(crate) fn node_routes(self: &Arc<Api>, limits: &ServerLimits) -> Routes {
        let api_for_check = self.clone();
        Routes::new(limits)
            // Callers that may deploy get a higher limit on the size of a request, because a
            // deployment has all the files of a project's script.
            .versions_from(move |caller| {
                let request = tonic::Request::from_parts(Default::default(), caller.clone(), ());
                api_for_check.authorizer.admin_manager_or_deployer(&request, "apply").is_ok()
            })
            .join(Arc::new(join::JoinService(self.clone())))
            .fleet(Arc::new(services::fleet::FleetService(self.clone())))
            .peer(Arc::new(peer::PeerService(self.clone())))
            .device_upgrade(Arc::new(DeviceUpgradeService(self.clone())))
    }
}

/// Splits a request into its caller information and its message. A stream keeps the caller
/// information, so that it can check the caller's rights again later.
fn split_caller<T>(request: tonic::Request<T>) -> (tonic::Request<()>, T) {
    let (metadata, extensions, message) = request.into_parts();
    (tonic::Request::from_parts(metadata, extensions, ()), message)
}

/// Converts a certificate-signing error to a gRPC status. Either the request is invalid, or this
/// node is unable to sign.
fn signing_error(error: PkiError) -> tonic::Status {
    match error {
        PkiError::NoKeyring | PkiError::NoCluster => {
            refuse("unavailable", format!("{error}; ask a manager"))
        }
        bad => refuse("invalid", bad.to_string()),
    }
}
