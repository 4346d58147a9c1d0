//! The life cycle of `discod`, from parsing its command line to returning its exit code.
//!
//! The order of the steps matters. Lock the data dir before reading anything in it. Block signals
//! and detach the process before the first thread starts. Load or create the node's identity before
//! listening. Listen on all sockets before the replica sends anything.
//!
//! The *replica* is the node's decision logic, a state machine without I/O. The *runner* is the
//! separate process that runs the node's containers (tasks).

mod assembly;
mod signal_handler;

use super::{
    address,
    config::{Config, ConfigError, Invocation, ProviderConfig, help, manual},
    data_dir::{DataDir, DataDirError, Identity},
    keys::KeysError,
    main_loop::LoopExit,
    process::{
        detach::{Detached, detach},
        error_text,
        service_manager::ServiceManager,
        signals,
        signals::Signals,
        telemetry,
    },
    server::ListenError,
    startup::{
        enrolment, first_node,
        first_node::CreateClusterError,
        formation,
        formation::FormationResult,
        image::{ImageError, MachineImage},
        join,
        join::{JoinApplicant, JoinError},
        old_processes,
    },
    upgrade,
    upgrade::Program,
};
use crate::drivers::{
    moved_folder,
    programs::{ProgramInfo, ProgramStore},
    store::{Store, StoreError},
};
use assembly::start_node;
use disco_core::logic::{replica, replica::BuildFeatures};
use disco_model::{
    base::ids::{ClusterId, NodeId},
    cluster::program::HOW_TO_UPGRADE,
    problem::JOIN_AGAIN,
};
use disco_os::{machine, syscall, syscall::Resource};
use disco_pki::{FilesError, JoinToken, PkiError};
use disco_provider::ProviderError;
use futures_lite::future::{block_on, or};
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
    #[error("{0} of a release before 0.2.0 still runs: {HOW_TO_UPGRADE}")]
    OldProcess(String),
    #[error("cannot {0}")]
    System(&'static str, #[source] io::Error),
    #[error("{0}")]
    Ended(String),
}

impl RunError {
    /// Returns advice on how to fix this startup error, if there is any.
    fn hint(&self) -> Option<String> {
        match self {
            RunError::Config(error) => error.hint(),
            RunError::DataDir(DataDirError::InUse { .. }) => {
                Some("stop the other discod first, or use a different --data-dir".into())
            }
            RunError::NoCluster(_) => Some(
                "set `originate = true`, or `seeds` and `token` (from `disco token create`)".into(),
            ),
            // The node was about to create (`Origin`) or join a cluster, but it already has a
            // store. So it was a member before, and has lost its identity file.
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
            // One of the node's files is missing, is damaged, or does not match the others
            // (`Mixed`).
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
        // Before an upgrade, a new binary is asked for its release and its feature level.
        Ok(Invocation::Check) => {
            print!(
                "{}",
                ProgramInfo { version: crate::VERSION.into(), feature_level: build.feature_level }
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
    let programs =
        ProgramStore::open(data_dir.path(), build.feature_level).map_err(RunError::Programs)?;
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
    mut config: Config,
    (data_dir, store_check): (DataDir, Result<(), StoreError>),
    signals_fd: File,
    spawner: Spawner,
    program: Program,
) -> Result<LoopExit, RunError> {
    let old_process = Box::pin(old_processes::find(data_dir.path(), config.runner.is_some()));
    if let Some(error) = old_process.await.map(RunError::OldProcess) {
        // The previous binary starts next, and tells `disco upgrade` this reason.
        if program.store.trial().is_some() {
            program.store.give_up(&error.to_string()).map_err(RunError::Programs)?;
        }
        return Err(error);
    }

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
    // Box this future to save memory. Otherwise each poll of `node` would reserve stack space for
    // it, even long after it has finished.
    let obtain_identity: Pin<Box<dyn Future<Output = _>>> = Box::pin(async {
        let identity = address_and_identity(&data_dir, &mut config, has_identity, spawner.clone());
        // `or` polls the second future only if the first one has to wait for a network or for other
        // nodes. So a node that has an identity, or creates a cluster at once, counts as started
        // when it listens.
        or(identity, ServiceManager::serve_while_joining()).await.map(Some)
    });
    let stop = async {
        signals.stop().await;
        Ok(None)
    };
    match or(obtain_identity, stop).await? {
        Some((advertised, identity)) => Ok(start_node(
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

/// Returns the address at which other nodes reach this node, and the node's identity. A device that
/// has yet to join waits for an address, because it may boot before its router.
async fn address_and_identity(
    data_dir: &DataDir,
    config: &mut Config,
    has_identity: bool,
    spawner: Spawner,
) -> Result<(String, Identity), RunError> {
    let advertised = if !has_identity && enrolment::token(data_dir).is_some() {
        address::await_first(config, data_dir).await
    } else {
        address::at_start(config, data_dir, has_identity)?
    };
    let identity = identity_or_new(data_dir, config, advertised.clone(), spawner).await?;
    Ok((advertised, identity))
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
        // A power cut may have come between saving the identity and deleting the token.
        enrolment::delete_token(data_dir);
        return Ok(identity);
    }
    if let Some(token) = enrolment::token(data_dir) {
        return Ok(enrolment::enrol(data_dir, config, token, advertised, spawner).await?);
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
