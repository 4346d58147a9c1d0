//! Measures how long an idle cluster takes to start a task: from the request until the task's
//! program runs.
//!
//! The request is sent over a connection that is already open, and the task's program prints the
//! time at which it began. The result therefore includes every step in between: three nodes
//! replicate the write, the leader plans the task and sends it to a node, and that node records the
//! task on disk, forks and executes the program.

use crate::{
    cluster::{Cluster, ClusterError},
    load::{self, Identity, LoadError},
};
use proto::{
    Channel, ChannelLimits, Spawner,
    v1::{ServiceScale, WriteRequest, disco_client::DiscoClient, write_request::Op},
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// The task is `date` itself, without a shell, so that it reads the clock as soon as it runs.
const STAMP_JS: &str = r#"
export function configure(cluster) {
    cluster.service("stamp", { command: ["date", "+%s%N"], replicas: 0, restart: { policy: "never" } });
}
"#;

/// Like `STAMP_JS`, but runs `date` in a container.
const STAMP_IN_IMAGE_JS: &str = r#"
export function configure(cluster) {
    const image = { image: "./image.tar", entrypoint: ["date", "+%s%N"] };
    cluster.service("stamp", { ...image, replicas: 0, restart: { policy: "never" } });
}
"#;

const WAIT_MAX: Duration = Duration::from_secs(30);
/// The wait before each start, so that the cluster is idle again.
const PAUSE: Duration = Duration::from_millis(1500);

/// Why starts could not be measured.
#[derive(Debug, thiserror::Error)]
pub enum StartsError {
    /// The cluster failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The administrator's files cannot be used.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// A request was refused, or had no effect.
    #[error("{0}")]
    Failed(String),
}

/// Starts a task `count` times. Returns the sorted times from the request until the task runs, in
/// milliseconds. If `image` names the archive of an image, each task is a container of that image.
/// The image needs a `date` program that supports `%N`. With an image, one extra start comes first
/// and is not counted, because it also unpacks the image.
///
/// # Errors
/// The cluster cannot be made, or a task does not start within 30 s.
pub fn measure(
    bin_dir: &Path,
    image: Option<&Path>,
    count: usize,
) -> Result<Vec<f64>, StartsError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    match image {
        Some(image) => {
            cluster.add_file(image, "image.tar").and_then(|()| cluster.apply(STAMP_IN_IMAGE_JS))?
        }
        None => cluster.apply(STAMP_JS)?,
    }
    let leader = cluster.leader()?;
    let [ca, certificate, key] = cluster.admin_files()?;
    let tls = load::tls(&Identity { ca, certificate, key })?;
    let executor = Arc::new(smol::Executor::new());
    let channel = Channel::tcp(
        Spawner(executor.clone()),
        leader.address.clone(),
        tls,
        ChannelLimits::default(),
    );
    let mut client = DiscoClient::new(channel);
    let mut sequence = 0;
    let mut scale = |replicas: u32| {
        sequence += 1;
        let op = Some(Op::ServiceScale(ServiceScale { name: "stamp".into(), replicas }));
        let request = WriteRequest { client: u64::from(std::process::id()), sequence, op };
        let asked = smol::block_on(executor.run(client.write(request)));
        asked.map(drop).map_err(|status| {
            StartsError::Failed(format!("the cluster refuses to scale: {status}"))
        })
    };
    let mut took = Vec::new();
    let unpacks = usize::from(image.is_some());
    for start in 0..count + unpacks {
        thread::sleep(PAUSE);
        let asked_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        scale(1)?;
        let began_at = wait_for("the task did not begin", || {
            stamps(&cluster).into_iter().find(|at| *at > asked_at)
        })?;
        if start >= unpacks {
            took.push((began_at - asked_at).as_secs_f64() * 1000.0);
        }
        scale(0)?;
        wait_for("the nodes did not forget the ended task", || {
            recorded(&cluster).is_empty().then_some(())
        })?;
    }
    took.sort_by(f64::total_cmp);
    Ok(took)
}

/// The timestamps that tasks wrote to their logs. Each is the time since 1970 on the clock of the
/// task's machine.
fn stamps(cluster: &Cluster) -> Vec<Duration> {
    let stamp = |log: PathBuf| {
        fs::read_to_string(log.join("log")).ok()?.trim().parse().ok().map(Duration::from_nanos)
    };
    inside(cluster, "data/logs").into_iter().filter_map(stamp).collect()
}

/// The folders of the tasks that the nodes have recorded on disk.
fn recorded(cluster: &Cluster) -> Vec<PathBuf> {
    let is_number = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().parse::<u64>().is_ok())
    };
    inside(cluster, "data/tasks").into_iter().filter(is_number).collect()
}

/// Lists the entries of `folder`, a path relative to an instance's folder, for all instances.
fn inside(cluster: &Cluster, folder: &str) -> Vec<PathBuf> {
    let entries = |path: PathBuf| {
        fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    entries(cluster.dir().join(".disco/instances"))
        .flat_map(|instance| entries(instance.join(folder)))
        .collect()
}

fn wait_for<T>(failure: &str, mut wanted: impl FnMut() -> Option<T>) -> Result<T, StartsError> {
    let until = Instant::now() + WAIT_MAX;
    loop {
        if let Some(found) = wanted() {
            return Ok(found);
        }
        if Instant::now() > until {
            return Err(StartsError::Failed(format!("{failure} within {} s", WAIT_MAX.as_secs())));
        }
        thread::sleep(Duration::from_millis(1));
    }
}
