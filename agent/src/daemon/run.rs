//! The life cycle of `discod`, from parsing its command line to returning its exit code.
//!
//! The order of the steps matters. Lock the data dir before reading anything in it. Block signals
//! and detach the process before the first thread starts. Load or create the node's identity before
//! listening. Listen on all sockets before the replica sends anything.
//!
//! The *replica* is the node's decision logic, a state machine without I/O. The *runner* is the
//! separate process that runs the node's containers (tasks).

use super::{
    address,
    clock::Clock,
    config::{Config, ConfigError, Invocation, ProviderConfig, help, manual},
    data_dir::{DataDir, DataDirError, Identity},
    keys::{Keys, KeysError},
    load_shedding,
    main_loop::{LoopExit, MainLoop},
    memory_meter::MemoryMeter,
    process::{
        boot_record,
        detach::{Detached, detach},
        error_text, memory,
        service_manager::ServiceManager,
        signals,
        signals::{Signal, Signals},
        telemetry,
    },
    provider_calls::Provider,
    saved_state::SavedState,
    script,
    self_test::SelfTest,
    server::{ListenError, Server},
    startup::{
        first_node,
        first_node::CreateClusterError,
        formation,
        formation::FormationResult,
        image::{ImageError, MachineImage},
        join,
        join::{JoinApplicant, JoinError},
        replica_config::replica_config,
    },
    upgrade,
    upgrade::{Program, with_own_program},
};
use crate::drivers::{
    api::{Api, History, KeySockets, clients::first_apply},
    docker::DockerWatch,
    images,
    images::Images,
    inbox,
    inbox::ReplicaHandle,
    moved_folder,
    peers::Peers,
    programs::{ProgramInfo, ProgramStore},
    runtime::{RunnerLocation, TaskRuntime},
    store,
    store::{OpenMode, Store, StoreError},
};
use disco_core::logic::{
    replica,
    replica::{BuildFeatures, Replica},
    seal::SecretCipher,
};
use disco_model::{
    base::{
        error_chain::with_causes,
        ids::{ClusterId, NodeId},
    },
    cluster::{condition::NodeCondition, node::OnStop},
    io::{Input, Keyring, StoredState},
    problem::JOIN_AGAIN,
    services::runner::NodeInfo,
};
use disco_net::{ingress::Ingress, links, links::Links};
use disco_os::{helpers, machine, syscall, syscall::Resource};
use disco_pki::{CallerVerifier, FilesError, JoinToken, KeyFiles, PkiError, TlsTrust};
use disco_provider::{ProviderError, aws::AwsConfig};
use futures_lite::{
    FutureExt,
    future::{BoxedLocal, block_on, or, zip},
};
use proto::Spawner;
use std::{fs::File, io, pin::Pin, process::ExitCode, sync::Arc, time::Duration};

const STORE: &str = "store.redb";
/// Exit code: the daemon stopped as asked.
const EXIT_SUCCESS: u8 = 0;
/// Exit code: the daemon failed, or its configuration is invalid.
const FAILED: u8 = 2;
/// At the end of the process, wait this long for replies that are still being sent.
const LAST_REPLIES_WAIT: Duration = Duration::from_millis(100);

/// Why the daemon could not start, or had to end.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(
        "this node belongs to no cluster yet (there is no identity in {0}), and its configuration \
         neither starts one nor says how to join one"
    )]
    NoCluster(String),
    #[error("cannot join the cluster")]
    Join(#[from] JoinError),
    #[error("cannot create the cluster")]
    Origin(#[from] CreateClusterError),
    #[error("cannot use the node image")]
    Image(#[from] ImageError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error("node.key, node.crt and ca.crt in {0} cannot be used together")]
    Certificate(String, #[source] PkiError),
    #[error(
        "node.crt is for {shown} of cluster {in_cluster}, but identity.toml says node {node} of \
         cluster {cluster}"
    )]
    Mixed { shown: disco_pki::Subject, in_cluster: ClusterId, node: NodeId, cluster: ClusterId },
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("cannot use the provider")]
    Provider(#[from] ProviderError),
    #[error("cannot use the stored state in {}", .0)]
    Replica(String, #[source] replica::StartError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("cannot determine which discod binary to run")]
    Programs(#[source] io::Error),
    #[error("cannot read the records of tasks in {0}")]
    Tasks(String, #[source] io::Error),
    #[error("cannot {0}")]
    System(&'static str, #[source] io::Error),
    #[error("{0}")]
    Ended(String),
}

impl RunError {
    fn hint(&self) -> Option<String> {
        match self {
            RunError::Config(error) => error.hint(),
            RunError::DataDir(DataDirError::InUse { .. }) => {
                Some("stop the other discod first, or use a different --data-dir".into())
            }
            RunError::NoCluster(_) => Some(
                "set `originate = true`, or `seeds` and `token` (from `disco token create`)".into(),
            ),
            RunError::Origin(CreateClusterError::Store(StoreError::Unexpected { .. }))
            | RunError::Join(JoinError::Store(StoreError::Unexpected { .. })) => {
                Some(format!("put this node's identity.toml back. Or {JOIN_AGAIN}"))
            }
            RunError::Join(JoinError::Refused { .. } | JoinError::OtherCluster { .. }) => {
                Some("make a new token with `disco token create` and set it as `token`".into())
            }
            RunError::Store(error) if error.is_damage() => Some(format!(
                "do not use an older copy of the store: the cluster could lose writes. Instead, \
                 {JOIN_AGAIN}"
            )),
            RunError::Files(FilesError::Missing(_) | FilesError::Damaged { .. })
            | RunError::DataDir(DataDirError::Damaged { .. })
            | RunError::Certificate(..)
            | RunError::Mixed { .. } => {
                Some(format!("restore only this file from a backup. Or {JOIN_AGAIN}"))
            }
            _ => None,
        }
    }
}

/// Parses the command line, and either prints the requested information or runs the daemon until it
/// stops. `build` says which versions of Raft log entries this binary can apply; tests vary it to
/// simulate other releases.
pub fn main(build: BuildFeatures) -> ExitCode {
    syscall::tune_memory();
    // A core dump would contain the cluster's keys and the tasks' secrets. A process may always
    // lower its own limit.
    let _ = syscall::set_soft_limit(Resource::Core, Some(0));
    let config = match Config::parse(std::env::args_os().skip(1), |name| std::env::var_os(name)) {
        Ok(Invocation::Run(config)) => *config,
        Ok(Invocation::Help) => {
            print!("{}", help());
            return ExitCode::from(EXIT_SUCCESS);
        }
        Ok(Invocation::Manual) => {
            print!("{}", manual());
            return ExitCode::from(EXIT_SUCCESS);
        }
        Ok(Invocation::Version) => {
            println!("discod {}", crate::VERSION);
            return ExitCode::from(EXIT_SUCCESS);
        }
        // Before an upgrade, a new binary is asked for its release and the log version it supports.
        Ok(Invocation::Check) => {
            print!(
                "{}",
                ProgramInfo {
                    version: crate::VERSION.into(),
                    commands_known: build.newest_log_version
                }
                .text()
            );
            return ExitCode::from(EXIT_SUCCESS);
        }
        Err(error) => return print_error(&error.into()),
    };
    let ended = run_daemon(config, build);
    log::logger().flush();
    match ended {
        Ok(()) => ExitCode::from(EXIT_SUCCESS),
        Err(error) => print_error(&error),
    }
}

fn print_error(error: &RunError) -> ExitCode {
    eprint!("{}", error_text::text(error, error.hint().as_deref()));
    ExitCode::from(FAILED)
}

/// Sets up the daemon's process (data dir lock, background mode, log and signals), and runs the
/// node until it stops. If an upgrade has chosen another binary, the process switches to it, before
/// the node starts or after it stops.
#[allow(clippy::disallowed_methods, reason = "opens the data dir before the node serves")]
fn run_daemon(config: Config, build: BuildFeatures) -> Result<(), RunError> {
    // The first process of a container must reap orphans, such as a runner that has ended.
    if std::process::id() == 1
        && let syscall::Fork::Parent { child } =
            syscall::fork().map_err(|error| RunError::System("fork", error))?
    {
        return Err(RunError::System("become the container's init", syscall::become_init(child)));
    }

    // Lock the data dir before the fork. If another daemon holds the lock, the foreground process
    // can still report the error to its caller. The child inherits the lock.
    let mut data_dir = DataDir::open(&config.data_dir)?;
    if config.detach {
        match detach(config.await_record, config.file.as_deref())
            .map_err(|error| RunError::System("continue in the background", error))?
        {
            Detached::Background => {}
            Detached::Done | Detached::StarterGone => return Ok(()),
        }
    }

    // Keep resident memory small: unmap this binary's code, and have later page faults map it back
    // in small blocks. That helps most before much code has run.
    syscall::give_back_memory();
    data_dir.write_pid()?;
    telemetry::start(config.log.clone());
    if matches!(config.provider, Some(ProviderConfig::Local { .. })) {
        // A local node's data dir is in the user's project folder. Remember its location, so that
        // the daemon can exit if that folder is renamed.
        moved_folder::watch(data_dir.path());
    }

    // If an upgrade has selected another binary, exec that one now.
    let programs = ProgramStore::open(data_dir.path(), build.newest_log_version)
        .map_err(RunError::Programs)?;
    upgrade::become_chosen(&programs).map_err(RunError::Programs)?;

    // The database library panics on some corrupt files, so verify the database in a child process.
    let store_check = Store::try_in_child(&data_dir.file(STORE));
    let signals_fd =
        signals::block_signals().map_err(|error| RunError::System("block signals", error))?;

    // Threads may start from here on. Make logging asynchronous, so that a slow disk cannot block
    // it.
    telemetry::stop_waiting_for_disk();

    let executor = Arc::new(smol::Executor::new());
    let spawner = Spawner(executor.clone());
    // Do not use `smol::block_on`. It makes this thread compete with the reactor's thread for
    // polling the kernel, which wakes the reactor's thread ten times per event. With the `block_on`
    // of `futures_lite`, an event wakes each of the two threads only once.
    let exit = block_on(executor.run(node(
        config,
        (data_dir, store_check),
        signals_fd,
        spawner,
        Program { store: programs.clone(), build },
    )))?;

    if !exit.failed {
        upgrade::become_next(&programs)
            .map_err(|error| RunError::System("start the next discod binary", error))?;
    }
    if exit.failed { Err(RunError::Ended(exit.why)) } else { Ok(()) }
}

/// Loads the node's identity, or obtains one by joining or creating a cluster, and then runs the
/// node until it stops. A stop signal also interrupts the joining. `store_check` is the result of
/// opening the store in a child process as a test.
#[allow(clippy::disallowed_methods, reason = "opens the data dir before the node serves")]
async fn node(
    config: Config,
    (data_dir, store_check): (DataDir, Result<(), StoreError>),
    signals_fd: File,
    spawner: Spawner,
    program: Program,
) -> Result<LoopExit, RunError> {
    // The store is the database file with the Raft log, and opening a damaged one can crash the
    // process. Joining a cluster opens the store, so a node that has yet to join must fail now. A
    // node that has joined may be able to run without its store.
    let has_identity = data_dir.identity()?.is_some();
    let store_check = match store_check {
        Err(damage) if !has_identity => return Err(damage.into()),
        result => result,
    };
    let signals =
        Signals::new(signals_fd).map_err(|error| RunError::System("read signals", error))?;
    let advertised = config.advertised(config.listen)?;
    // Box this future to save memory. Otherwise each poll of `node` would reserve stack space for
    // it, even long after it has finished.
    let obtain_identity: Pin<Box<dyn Future<Output = _>>> = Box::pin(async {
        identity_or_new(&data_dir, &config, advertised.clone(), spawner.clone()).await.map(Some)
    });
    let stop = async {
        signals.stop().await;
        Ok(None)
    };
    match or(obtain_identity, stop).await? {
        Some(identity) => Ok(start_node(
            config,
            (data_dir, store_check),
            identity,
            advertised,
            signals,
            spawner,
            program,
        )?
        .run_until_stopped()
        .await),
        None => Ok(LoopExit { failed: false, why: "asked to stop".into() }),
    }
}

/// Reads the node's identity from disk. If there is none yet, joins a cluster or creates
/// (originates) one. `advertised` is the address at which other nodes reach this node.
#[allow(clippy::disallowed_methods, reason = "opens the data dir before the node serves")]
async fn identity_or_new(
    data_dir: &DataDir,
    config: &Config,
    advertised: String,
    spawner: Spawner,
) -> Result<Identity, RunError> {
    if let Some(identity) = data_dir.identity()? {
        return Ok(identity);
    }
    let name = config.name.clone().unwrap_or_else(machine::name);
    // A prebuilt machine image may include the future cluster's CA and a join token.
    let machine_image = MachineImage::from_config(config)?;

    // Seeds are the addresses of nodes to join. Without any, there is no existing cluster to look
    // for.
    if config.originate && config.seeds.is_empty() {
        return Ok(first_node::originate(data_dir, config, machine_image.as_ref(), name)?);
    }
    let token =
        config.join_token()?.map(|token| token.expose().parse().expect("the config checked it"));
    let token: Option<JoinToken> =
        token.or_else(|| machine_image.as_ref().map(|image| image.token.clone()));
    let can_join_or_create = token.is_some() || config.originate;
    if config.seeds.is_empty() || !can_join_or_create {
        return Err(RunError::NoCluster(data_dir.path().display().to_string()));
    }
    let applicant =
        JoinApplicant::new(data_dir, config, token, name.clone(), advertised, spawner.clone())?;
    if !config.originate {
        return Ok(join::join(applicant, &config.seeds).await?);
    }

    // With both `originate` and seeds, ask the seeds first, because a cluster may exist already.
    match formation::look_around(applicant, config, machine_image.as_ref(), spawner).await? {
        FormationResult::Joined(identity) => Ok(*identity),
        FormationResult::Originate => {
            Ok(first_node::originate(data_dir, config, machine_image.as_ref(), name)?)
        }
    }
}

/// A node that belongs to a cluster. It runs until the process ends.
///
/// To save stack memory, the parts are boxed and are created in a separate function (`start_node`).
/// Each poll of a future reserves stack space for all its locals, even for those that it needs only
/// at its start, and touches every page of that space. This used to cost 0.3 MB that was never
/// returned to the kernel.
struct RunningNode {
    ended: BoxedLocal<LoopExit>,
    background: [smol::Task<()>; 5],
    history: Arc<History>,
}

impl RunningNode {
    async fn run_until_stopped(self) -> LoopExit {
        let ended = self.ended.await;
        log::info!("the node is stopping: {}", ended.why);
        zip(self.history.save(), async_io::Timer::after(LAST_REPLIES_WAIT)).await;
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
fn start_node(
    config: Config,
    (data_dir, store_check): (DataDir, Result<(), StoreError>),
    mut identity: Identity,
    advertised: String,
    signals: Signals,
    spawner: Spawner,
    program: Program,
) -> Result<RunningNode, RunError> {
    let files = KeyFiles::new(data_dir.path());
    let keys = Keys::new(files.clone(), TlsTrust::new());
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
    if identity.originating && restored.member.is_some() {
        identity.originating = false;
        data_dir.save_identity(&identity)?;
    }
    let keyring = if store.is_some() {
        keyring_of(&keys, &restored, identity.originating)?
    } else {
        // The keyring may be the only one, so it stays. With it, `disco` believes this node when it
        // says what is wrong.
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
    let callers =
        CallerVerifier::new(identity.cluster, keys.trust.clone(), syscall::effective_uid());
    let images = open_images(&config, &data_dir, &handle, &peers)?;
    let runtime =
        runtime(&data_dir, &identity, &advertised, &config, images.clone(), &spawner, &handle)?;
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
        &data_dir,
        &keys.trust,
        &api,
        load_shedding::free_memory_check(script.clone()),
        links.clone(),
    )?;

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
        fetches: runtime.fetches.clone(),
        images: images.clone(),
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
    super::process::old_date::continue_wait(&mut replica, &config.data_dir, &spawner);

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

    // An administrator may have replaced the program while the node was not running, or an earlier
    // daemon may have left a renewal undone.
    let replica_handle = handle.clone();
    let report = move |old| replica_handle.report(Input::OldProcesses(old));
    spawner
        .0
        .spawn(api.renewals.clone().run(runtime.runner.clone(), program.store.clone(), report))
        .detach();
    spawn_proxy_watchers(&links, &ingress, &handle, &spawner);
    handle.report(Input::CertificateStatus(keys.trust.certificate_status()));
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
    // These futures hold values that must stay on one thread. If they were combined, each event
    // would poll all of them, and try to accept a connection.
    let ended = async move {
        let local = smol::LocalExecutor::new();
        let parts = [looping, served, scripted, applied].map(|part| local.spawn(part));
        let [looping, served, scripted, applied] = parts;
        local.run(or(or(looping, served), or(scripted, applied))).await
    }
    .boxed_local();
    Ok(RunningNode { ended, background, history })
}

/// Returns the store if it could be `opened`. If it is damaged and the node `can_run_without` it,
/// prints the error and returns the damage instead.
fn store_or_damage(
    opened: Result<Store, StoreError>,
    can_run_without: impl FnOnce() -> bool,
) -> Result<(Option<Store>, Option<NodeCondition>), RunError> {
    match opened {
        Ok(store) => Ok((Some(store), None)),
        // Its tasks need no store, so the node goes on like a worker.
        Err(error) if error.is_damage() && can_run_without() => {
            let damage = NodeCondition::StoreDamaged(error.to_string());
            print_error(&error.into());
            Ok((None, Some(damage)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Opens the node's store of images, which can fetch images from registries and from other nodes.
fn open_images(
    config: &Config,
    data_dir: &DataDir,
    handle: &ReplicaHandle,
    peers: &Peers,
) -> Result<Arc<Images>, RunError> {
    let mirrors = config.registry_mirrors.clone();
    let setting = images::ImageSettings {
        folder: data_dir.file("images"),
        program: "/proc/self/exe".into(),
        authorities: None,
        patience: None,
        mirrors,
    };
    let neighbours = images::Neighbours { replica: handle.clone(), peers: peers.clone() };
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
        aws: match config.provider.clone() {
            Some(ProviderConfig::Aws { region, endpoint }) => {
                Some((AwsConfig { region, endpoint, credentials_profile: None }, identity.cluster))
            }
            _ => None,
        },
        images: images.clone(),
        local_cluster_tasks_dir: match (&config.provider, &config.runner) {
            (Some(ProviderConfig::Local { .. }), None) => Some(data_dir.file("tasks")),
            _ => None,
        },
    }
}

/// Starts the background jobs that report the problems of the two proxy processes to the replica.
fn spawn_proxy_watchers(
    links: &Links,
    ingress: &Ingress,
    handle: &ReplicaHandle,
    spawner: &Spawner,
) {
    let replica_handle = handle.clone();
    spawner
        .0
        .spawn(
            links
                .clone()
                .watch_limits(move |limits| replica_handle.report(Input::NetworkLimits(limits))),
        )
        .detach();
    let replica_handle = handle.clone();
    let sites_handle = handle.clone();
    let troubles = ingress.clone().watch_troubles(
        move |list| replica_handle.report(Input::VisitorTroubles(list)),
        move |list| sites_handle.report(Input::FailingSites(list)),
    );
    spawner.0.spawn(troubles).detach();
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
        // Tells the runner that this daemon understands the event `TaskEvent::Exiting`.
        knows_exiting: true,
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

/// Handles the daemon's signals. The first stop signal begins a graceful shutdown, and a second one
/// exits at once. A reload signal (SIGHUP) rereads the configuration and reruns the projects'
/// scripts.
#[allow(
    clippy::disallowed_methods,
    reason = "`stay` writes only during a trial, on a helper thread"
)]
async fn handle_signals(
    signals: Signals,
    handle: ReplicaHandle,
    config: Config,
    programs: ProgramStore,
    images: Arc<Images>,
    history: Arc<History>,
) {
    let mut is_stopping = false;
    loop {
        match signals.next().await {
            // A second stop signal skips the graceful shutdown.
            Ok(Signal::Stop) if is_stopping => std::process::exit(i32::from(FAILED)),
            Ok(Signal::Stop) => {
                is_stopping = true;
                // An upgrade may have arranged for the daemon to execute another binary instead of
                // exiting, so cancel that. If a new binary is on trial, this writes to disk, and
                // needs a helper thread.
                let is_upgrading = programs.record().trial.is_some();
                if is_upgrading {
                    let programs = programs.clone();
                    helpers::unblock(move || programs.cancel_pending_restart()).await;
                } else {
                    programs.cancel_pending_restart();
                }
                // Record on disk that the daemon was asked to stop.
                boot_record::note_stop(config.data_dir.clone()).await;
                if config.on_stop == OnStop::Leave {
                    // This node is configured to leave the Raft group when it stops. Start a
                    // background check for images that only this node stores. The replica delays
                    // the shutdown while the check reports that another manager still needs one.
                    images.watch_handover();
                }
                handle.report(Input::Shutdown);
                // Save the tasks' resource usage now, while they still run and can be measured. The
                // daemon may also be killed before it finishes stopping.
                history.clone().save().await;
            }
            Ok(Signal::Reload) => {
                let config = config.clone();
                // Read the configuration file on a helper thread. The path comes from the user and
                // may be a FIFO or an endless file. Reading such a file must not block the daemon.
                drop(helpers::unblock(move || reload(&config)));
                handle.report(Input::ReloadScript);
            }
            Err(error) => return log::error!("cannot read signals any more: {error}"),
        }
    }
}

/// Reads the configuration again, and applies its log filter. If anything else differs from
/// `at_start`, logs that this needs a restart.
fn reload(at_start: &Config) {
    match Config::parse(std::env::args_os().skip(1), |name| std::env::var_os(name)) {
        Ok(Invocation::Run(config)) => {
            telemetry::set_filter(config.log.clone());
            let same = Config { log: at_start.log.clone(), ..*config } == *at_start;
            log::info!(
                "the log filter was reloaded{}",
                if same { "" } else { "; other changes take effect at the next start" }
            );
        }
        Ok(_) => {}
        Err(error) => log::error!("the log filter was not reloaded: {error}"),
    }
}
