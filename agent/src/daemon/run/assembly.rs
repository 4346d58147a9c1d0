//! Builds the parts of a node that belongs to a cluster, and connects them.
//!
//! The *replica* is the node's decision logic, a state machine without I/O. The *runner* is the
//! separate process that runs the node's containers (tasks).

use super::{LAST_REPLIES_WAIT, RunError, STORE, print_error, signal_handler::handle_signals};
use crate::{
    daemon::{
        address,
        clock::Clock,
        config::{Config, ProviderConfig},
        data_dir::{DataDir, Identity},
        keys::{CatchUp, FleetMember, Keys, KeysError},
        load_shedding,
        main_loop::{LoopExit, MainLoop},
        memory_meter::MemoryMeter,
        process::{memory, service_manager::ServiceManager, signals::Signals},
        provider_calls::Provider,
        saved_state::SavedState,
        script,
        self_test::SelfTest,
        server::Server,
        startup::replica_config::replica_config,
        upgrade::{Program, with_own_program},
    },
    drivers::{
        api::{
            Api, History, KeySockets,
            clients::{devices::upgrade::DeviceUpgrade, first_apply},
        },
        docker::DockerWatch,
        images,
        images::Images,
        inbox,
        inbox::ReplicaHandle,
        peers::Peers,
        request_store::RequestStore,
        runtime::{RunnerLocation, TaskRuntime},
        store,
        store::{OpenMode, Store, StoreError},
    },
};
use disco_core::logic::{replica::Replica, seal::SecretCipher};
use disco_model::{
    base::error_chain::with_causes,
    cluster::{condition::NodeCondition, node::OnStop},
    io::{Input, Keyring, StoredState},
    query::ManagerAddress,
    services::runner::NodeInfo,
    trouble::TroubleSource,
};
use disco_net::{ingress::Ingress, links, links::Links};
use disco_os::syscall;
use disco_pki::{CallerVerifier, KeyFiles, TlsTrust};
use disco_provider::aws::AwsConfig;
use futures_lite::{
    FutureExt,
    future::{BoxedLocal, or, zip},
};
use proto::Spawner;
use std::sync::Arc;

/// A node that belongs to a cluster. It runs until the process ends.
///
/// To save stack memory, the parts are boxed and are created in a separate function (`start_node`).
/// Each poll of a future reserves stack space for all its locals, even for those that it needs only
/// at its start, and touches every page of that space. Without this, 0.3 MB would never be
/// returned to the kernel.
pub(super) struct RunningNode {
    ended: BoxedLocal<LoopExit>,
    background: [smol::Task<()>; 5],
    history: Arc<History>,
    requests: RequestStore,
}

impl RunningNode {
    /// Runs the main loop until it ends. Then saves the usage history and the requests, gives the
    /// last replies a moment to be sent, and cancels the background jobs.
    pub(super) async fn run_until_stopped(self) -> LoopExit {
        let ended = self.ended.await;
        log::info!("the node is stopping: {}", ended.why);
        let saved = zip(self.history.save(), self.requests.save());
        zip(saved, async_io::Timer::after(LAST_REPLIES_WAIT)).await;
        for task in self.background {
            task.cancel().await;
        }
        ended
    }
}

/// Builds all parts of a node that has an identity: loads its keys and its store, starts the
/// drivers and background tasks, and opens the listening sockets. The main loop starts when the
/// returned node is awaited with `run_until_stopped`.
///
/// `store_check` is the result of opening the store in a child process as a test. A node with a
/// damaged store still starts if it has saved tasks, so that they keep running.
#[inline(never)]
#[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
pub(super) fn start_node(
    config: Config,
    (data_dir, store_check): (DataDir, Result<(), StoreError>),
    mut identity: Identity,
    advertised: String,
    signals: Signals,
    spawner: Spawner,
    program: Program,
) -> Result<RunningNode, RunError> {
    let files = KeyFiles::new(data_dir.path());
    let fleet = FleetMember::open(&files, &data_dir, &mut identity)?;
    let keys = Keys::new(files.clone(), TlsTrust::new(), fleet);
    let key = files.key()?;
    let (certificates, trusted_cas) = files.all_certificates()?;
    let unusable = |error| RunError::Certificate(data_dir.path().display().to_string(), error);
    keys.trust.install_all(&certificates, &key, trusted_cas).map_err(unusable)?;
    check_certificate(&keys.trust, &identity)?;
    // Opening the store writes to it, so we read the key and the certificates first. If they are
    // damaged, the store stays untouched.
    let store_path = data_dir.file(STORE);
    let has_tasks = || {
        let saved_orders = data_dir.assignment(&SecretCipher::new(&key));
        matches!(saved_orders, Ok(Some(orders)) if !orders.tasks.is_empty())
    };
    let opened = store_check.and_then(|()| Store::open(&store_path, OpenMode::Existing));
    let (mut store, damage) = store_or_damage(opened, || !identity.originating && has_tasks())?;
    let restored = store.as_mut().map(Store::load).unwrap_or_default();
    // The new cluster's first state was stored, but the daemon stopped before it had noted that in
    // the identity file.
    if identity.originating && restored.member.is_some() {
        identity.originating = false;
        data_dir.save_identity(&identity)?;
    }
    let keyring = if store.is_some() {
        keyring_of(&keys, &restored, identity.originating)?
    } else {
        // The store is damaged. Keep the keyring, because it may be the cluster's only copy. With
        // it, the `disco` command still trusts this node, and can show the node's error.
        keys.trust.set_keyring(keys.files.keyring()?.as_ref()).map_err(KeysError::Keyring)?;
        None
    };

    // Create the drivers. They report to the replica, the decision logic, through `handle`.
    let (handle, inbox) = inbox::open();
    damage.iter().for_each(|damage| handle.report(Input::Conditions(vec![damage.clone()])));
    let trust = keys.trust.clone();
    let peers = Peers::new(
        spawner.clone(),
        handle.clone(),
        Box::new(move |expected| trust.client_tls(expected)),
    );
    if identity.is_device {
        peers.keep_to_enrolled_route(&config.seeds);
    }
    let callers =
        CallerVerifier::new(identity.cluster, keys.trust.clone(), syscall::effective_uid());
    let images = open_images(&config, &data_dir, &identity, &handle, &peers)?;
    // The runner knows a device by the cluster that has enrolled it, also after a take-over.
    let cluster = keys.fleet.as_ref().map_or(identity.cluster, FleetMember::first_cluster);
    let enrolled = Identity { cluster, ..identity.clone() };
    let runtime =
        runtime(&data_dir, &enrolled, &advertised, &config, images.clone(), &spawner, &handle)?;
    let process_setup = links::ProcessSetup {
        node: identity.node,
        host: host_of(&advertised),
        folder: data_dir.path().to_owned(),
        runner: runtime.runner.socket().to_owned(),
        is_under_systemd: config.runner.is_some(),
    };
    let links = Links::new(process_setup, &spawner);
    let ingress = Ingress::new(links.clone(), &spawner);
    let docker = config.docker.clone().map(|socket| {
        DockerWatch::new(socket, config.runner.clone(), links.clone(), handle.clone())
    });
    match &docker {
        Some(docker) => spawner.0.spawn(docker.clone().run()).detach(),
        None => handle.report(Input::Docker(Box::default())),
    }
    let api = Api::new(
        identity.node,
        handle.clone(),
        peers.clone(),
        keys.trust.clone(),
        callers,
        crate::drivers::api::Drivers {
            prefetch: {
                let fetches = runtime.fetches.clone();
                Arc::new(move |images| fetches.prefetch(images))
            },
            docker,
            logs: runtime.logs.clone(),
            runner: runtime.runner.clone(),
            images: images.clone(),
            caches: runtime.caches.clone(),
            links: links.clone(),
            ingress: ingress.clone(),
            programs: program.store.clone(),
            copies: data_dir.file("copies"),
        },
    );

    let node_facts = facts_for_scripts(&config, &data_dir, &identity, &api, &images);
    let (script, scripted) = script::open(handle.clone(), node_facts);
    let server = Server::listen(
        &config,
        identity.is_device,
        &data_dir,
        &keys.trust,
        &api,
        load_shedding::free_memory_check(script.clone()),
        links.clone(),
    )?;

    // Without its store, the node does not know which images users have pushed, so it must not
    // delete any.
    if damage.is_some() {
        runtime.fetches.keep_all();
    }
    let (task_started, task_starts) = smol::channel::bounded(1);
    let history = api.history.clone();
    let self_test = SelfTest {
        history: history.clone(),
        memory: MemoryMeter::new(runtime.runner.clone(), handle.clone(), task_starts),
        data_dir: data_dir.path().to_owned(),
        runner: runtime.runner.clone(),
        links: links.clone(),
        ingress: ingress.clone(),
        caches: runtime.caches.clone(),
        images: images.clone(),
        logs: runtime.logs.clone(),
        replica: handle.clone(),
        spawner: spawner.clone(),
        lasting: damage,
    };

    // Start the store's thread, which tells the replica when a write is durable or has failed.
    let replica_handle = handle.clone();
    let completion = move |result: Result<u64, store::StoreError>| {
        replica_handle.report(result.map_or_else(
            |error| Input::StoreFailed { reason: with_causes(&error) },
            |number| Input::Persisted { number },
        ));
    };
    let store = store::spawn(store, Box::new(completion));
    let store = store.map_err(|error| RunError::System("start the store's thread", error))?;
    let disk = store.queue();
    let sockets_folder = data_dir.file(disco_model::projects::key_socket::FOLDER);
    let key_sockets = KeySockets::new(sockets_folder, store.task_queue(), runtime.calls());
    let saved = SavedState::open(data_dir, identity, &key, &store, handle.clone())?;

    // Create the replica from the stored state.
    let own_address = advertised.clone();
    let setup = replica_config(&config, &saved, &keys.trust, advertised, keyring, &program)?;
    let clock = Clock::start();
    let seed = u64::from_be_bytes(disco_pki::random_bytes());
    let mut replica = Replica::new(setup, restored, seed, clock.now())
        .map_err(|error| RunError::Replica(store_path.display().to_string(), error))?;
    crate::daemon::process::old_date::continue_wait(&mut replica, &config.data_dir, &spawner);

    let identity = saved.identity();
    let provider = match &config.provider {
        Some(kind) => Some(Provider::of(
            &with_own_program(kind, &program.store),
            identity.cluster,
            identity.cluster_name.clone(),
            spawner.clone(),
            handle.clone(),
        )?),
        None => None,
    };

    // Start the job that upgrades the helper processes (the runner and the proxies) to this binary.
    // They may be outdated even now: an administrator may have replaced the binary while the node
    // was not running, or an earlier daemon may have left their upgrade undone.
    let replica_handle = handle.clone();
    let report = move |old| replica_handle.report(Input::OldProcesses(old));
    spawner
        .0
        .spawn(api.renewals.clone().run(runtime.runner.clone(), program.store.clone(), report))
        .detach();
    if identity.is_device {
        let seeds = config.seeds.iter().cloned().map(ManagerAddress::unknown);
        let upgrade = DeviceUpgrade {
            news: api.release_news.clone(),
            peers: peers.clone(),
            replica: handle.clone(),
            programs: program.store.clone(),
            renewals: api.renewals.clone(),
            servers: seeds.chain(saved.managers().iter().cloned()).collect(),
        };
        spawner.0.spawn(upgrade.run()).detach();
    } else {
        let stock = api.stock.clone().run(handle.clone(), peers.clone(), program.store.clone());
        spawner.0.spawn(stock).detach();
    }
    spawn_proxy_watchers(&links, &ingress, &handle, &spawner);
    let requests = RequestStore { ingress: ingress.clone(), logs: runtime.logs.clone() };
    spawner.0.spawn(requests.clone().run(spawner.clone())).detach();
    handle.report(Input::CertificateStatus(keys.trust.certificate_status()));
    if let Some(member) = keys.fleet.clone() {
        let catch_up = CatchUp {
            member,
            keys: keys.clone(),
            api: api.clone(),
            disk: disk.clone(),
            programs: program.store.clone(),
            runner: runtime.runner.clone(),
            saved: saved.files(),
            seeds: config.seeds.clone(),
            key,
        };
        spawner.0.spawn(catch_up.run()).detach();
    }
    let background = [
        spawner.0.spawn(address::follow(
            config.clone(),
            own_address,
            handle.clone(),
            program.store.clone(),
        )),
        spawner.0.spawn(keys.clone().renew_when_due(api.clone(), disk.clone())),
        spawner.0.spawn(self_test.run()),
        spawner.0.spawn(memory::give_back(api.activity.clone())),
        spawner.0.spawn(handle_signals(
            signals,
            handle.clone(),
            config.clone(),
            program.store.clone(),
            images.clone(),
            history.clone(),
        )),
    ];
    log::info!(
        "node {} ({}) of cluster {} listens on {}",
        identity.node,
        identity.name,
        identity.cluster,
        config.listen
    );
    // Deploy the project that the machine image includes, if any. The node stops when any of the
    // futures below ends, so this one stays pending afterwards.
    let applied = first_apply::run(
        identity.node,
        config.image.clone(),
        config.data_dir.join("control.sock"),
        spawner.clone(),
    )
    .boxed_local();
    let applied = async {
        applied.await;
        std::future::pending().await
    }
    .boxed_local();
    let served = server.serve(spawner).boxed_local();
    let service_manager = ServiceManager::find(clock.now().mono);
    let main_loop = MainLoop {
        sleep: None,
        replica,
        clock,
        inbox,
        drains: crate::drivers::drains::Drains::new(
            api.logs.clone(),
            ingress.clone(),
            handle.clone(),
        ),
        handle,
        peers,
        store,
        disk,
        keeps_tasks: config.on_stop == OnStop::Keep,
        bucket_backups: Vec::new(),
        pruning: None,
        polls: None,
        provider,
        runtime,
        links,
        ingress,
        script,
        api,
        saved,
        keys,
        key_sockets,
        task_started,
        service_manager,
    };
    let (looping, scripted) = (main_loop.run().boxed_local(), scripted.boxed_local());
    // Run these futures as separate tasks. If they were combined into one, each event would poll
    // all of them, and try to accept a connection. They need a `LocalExecutor`, because they hold
    // values that must stay on one thread.
    let ended = async move {
        let local = smol::LocalExecutor::new();
        let parts = [looping, served, scripted, applied].map(|part| local.spawn(part));
        let [looping, served, scripted, applied] = parts;
        local.run(or(or(looping, served), or(scripted, applied))).await
    }
    .boxed_local();
    Ok(RunningNode { ended, background, history, requests })
}

/// Handles the result of opening the store, a manager's database of the cluster's state.
///
/// Returns `(Some(store), None)` on success. If the store is damaged and the node `can_run_without`
/// it, prints the error and returns `(None, Some(damage))`.
fn store_or_damage(
    opened: Result<Store, StoreError>,
    can_run_without: impl FnOnce() -> bool,
) -> Result<(Option<Store>, Option<NodeCondition>), RunError> {
    match opened {
        Ok(store) => Ok((Some(store), None)),
        // Running containers needs no store, so the node carries on like a worker.
        Err(error) if error.is_damage() && can_run_without() => {
            let damage = NodeCondition::StoreDamaged(error.to_string());
            let _ = print_error(&error.into());
            Ok((None, Some(damage)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Opens the node's store of images, which can fetch images from registries and from other nodes.
fn open_images(
    config: &Config,
    data_dir: &DataDir,
    identity: &Identity,
    handle: &ReplicaHandle,
    peers: &Peers,
) -> Result<Arc<Images>, RunError> {
    let mirrors = config.registry_mirrors.clone();
    let setting = images::ImageSettings {
        folder: data_dir.file("images"),
        program: "/proc/self/exe".into(),
        // Trust the CA certificates that are installed on this machine.
        authorities: None,
        // Retry an unresponsive registry for the default time.
        patience: None,
        mirrors,
    };
    // To fetch from other nodes, the store needs the cluster's state and connections to them.
    let neighbours = images::Neighbours {
        replica: handle.clone(),
        peers: peers.clone(),
        is_device: identity.is_device,
    };
    Images::open_with_peers(setting, Some(neighbours))
        .map_err(|error| RunError::System("make the folder for images", error))
}

/// Collects what the projects' scripts (cluster.js) need to know about this node and its cluster.
fn facts_for_scripts(
    config: &Config,
    data_dir: &DataDir,
    identity: &Identity,
    api: &Arc<Api>,
    images: &Arc<Images>,
) -> script::NodeFacts {
    script::NodeFacts {
        api: api.clone(),
        node: identity.node,
        cluster: identity.cluster_name.clone(),
        commands_max: config.external_commands_max as usize,
        has_provider: config.provider.is_some(),
        // On AWS: the API's settings, and the cluster's id (not its name).
        aws: match config.provider.clone() {
            Some(ProviderConfig::Aws { region, endpoint }) => {
                Some((AwsConfig { region, endpoint, credentials_profile: None }, identity.cluster))
            }
            _ => None,
        },
        images: images.clone(),
        // Set only if all nodes are processes of one user on this machine. A check in this folder
        // then shows whether any of them can run containers.
        local_cluster_tasks_dir: match (&config.provider, &config.runner) {
            (Some(ProviderConfig::Local { .. }), None) => Some(data_dir.file("tasks")),
            _ => None,
        },
    }
}

/// Starts the background jobs that report the proxies' problems to the replica. `links` is the
/// proxy between services, and `ingress` is the HTTP proxy for visitors (outside clients).
fn spawn_proxy_watchers(
    links: &Links,
    ingress: &Ingress,
    handle: &ReplicaHandle,
    spawner: &Spawner,
) {
    let reporter = |source: TroubleSource| {
        let handle = handle.clone();
        move |troubles| handle.report(Input::Troubles(source.clone(), troubles))
    };
    spawner.0.spawn(links.clone().watch_limits(reporter(TroubleSource::Links))).detach();
    spawner.0.spawn(ingress.clone().watch_troubles(reporter(TroubleSource::Ingress))).detach();
}

/// Starts the connection to the runner. The returned runtime reports the tasks that this node
/// already has, and accepts new ones.
fn runtime(
    data_dir: &DataDir,
    identity: &Identity,
    advertised: &str,
    config: &Config,
    images: Arc<Images>,
    spawner: &Spawner,
    handle: &ReplicaHandle,
) -> Result<TaskRuntime, RunError> {
    let folder = data_dir.file("tasks");
    let name = identity.name.clone();
    let volumes_device = config.volumes_device.as_ref().map(|path| path.display().to_string());
    let node_info = NodeInfo {
        node: identity.node,
        name,
        host: host_of(advertised),
        cluster: identity.cluster,
        volumes_device,
        // Whether the runner stops the largest task when the machine runs out of memory.
        has_memory_guard: config.has_memory_guard,
        // Tells the runner that this daemon understands these events.
        knows_exiting: true,
        knows_written_files: true,
        // The part of the machine's resources that all tasks together may use.
        share: config.share,
    };
    // Use /proc/self/exe, not the program's path: another program may have replaced the file before
    // the first task starts.
    let location = RunnerLocation {
        tasks: folder.clone(),
        logs: data_dir.file("logs"),
        program: "/proc/self/exe".into(),
        service: config.runner.clone(),
    };
    let replica_handle = handle.clone();
    let report = Arc::new(move |input| replica_handle.report(input));
    TaskRuntime::start(location, node_info, images, spawner, report)
        .map_err(|error| RunError::Tasks(folder.display().to_string(), error))
}

/// Returns the host of an address that has the form `host:port`.
fn host_of(advertised: &str) -> String {
    advertised.rsplit_once(':').map_or(advertised, |(host, _)| host).to_owned()
}

/// Loads the keyring, which holds the cluster's secret keys. Only a member of the Raft group, or a
/// node that is creating the cluster (`originating`), may have one, and for these a missing keyring
/// is an error.
///
/// If any other node has a keyring, a crash has interrupted a change of its membership. The keyring
/// is then deleted, because the leader sends it again if necessary.
#[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
fn keyring_of(
    keys: &Keys,
    restored: &StoredState,
    originating: bool,
) -> Result<Option<Keyring>, RunError> {
    let keyring = keys.files.keyring()?;
    let entitled = restored.member.is_some() || originating;
    if keyring.is_some() && !entitled {
        keys.files.save_keyring(None)?;
        return Ok(None);
    }
    if keyring.is_none() && entitled {
        return Err(keys.files.keyring_missing().into());
    }
    keys.trust.set_keyring(keyring.as_ref()).map_err(KeysError::Keyring)?;
    Ok(keyring)
}

/// Checks that the certificate and `identity.toml` belong to the same node. Otherwise this node
/// would have one identity in TLS and another identity in the cluster's state.
fn check_certificate(trust: &TlsTrust, identity: &Identity) -> Result<(), RunError> {
    let shown = trust.identity().expect("the certificate was just installed");
    if (shown.cluster, &shown.subject)
        == (identity.cluster, &disco_pki::Subject::Node(identity.node))
    {
        return Ok(());
    }
    Err(RunError::Mixed {
        shown: shown.subject,
        in_cluster: shown.cluster,
        node: identity.node,
        cluster: identity.cluster,
    })
}
