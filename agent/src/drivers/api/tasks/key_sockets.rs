//! Keeps the sockets of tasks open: for the option `keys` (`disco_model::projects::key_socket`),
//! and in place of Docker's (`disco_model::services::docker_api`). The socket alone says who is
//! asking.

use super::{
    docker::DockerApi,
    key_requests::{ClientIdPool, RequestingTask},
};
use crate::drivers::api::Api;
use async_io::{Async, Timer};
use disco_model::{
    base::limits::VALUE_BYTES_MAX,
    projects::{key_socket, project::ProjectName},
    services::{
        docker_api,
        task::{TaskCall, TaskNumber, TaskOrder},
    },
};
use disco_os::socket_path::SocketPath;
use proto::{Spawner, http1, with_timeout};
use smol::lock::Semaphore;
use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::{
        fs::{DirBuilderExt, PermissionsExt},
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// For each task. Further callers wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 8;
/// A viewer of logs keeps two open for each container.
const DOCKER_CONNECTIONS_MAX: usize = 256;
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(30);

pub(crate) struct KeySockets {
    folder: PathBuf,
    open: BTreeMap<TaskNumber, Vec<smol::Task<()>>>,
    writers: ClientIdPool,
}

impl KeySockets {
    pub(crate) fn new(folder: PathBuf) -> KeySockets {
        KeySockets { folder, open: BTreeMap::new(), writers: ClientIdPool::default() }
    }

    /// Serves the tasks of an earlier daemon.
    pub(crate) fn adopt(&mut self, api: &Arc<Api>, orders: &[TaskOrder]) {
        orders.iter().for_each(|order| self.open(api, order));
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            if !orders.iter().any(|order| entry.path() == self.folder_of(order.number)) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }

    /// Opens a task's sockets when it starts, and removes them when the task is forgotten. Call
    /// this before the runner gets the call.
    pub(crate) fn follow(&mut self, api: &Arc<Api>, call: &TaskCall) {
        match call {
            TaskCall::Start { order, .. } => self.open(api, order),
            TaskCall::Forget { number } if self.open.remove(number).is_some() => {
                drop(fs::remove_dir_all(self.folder_of(*number)))
            }
            _ => {}
        }
    }

    fn folder_of(&self, task: TaskNumber) -> PathBuf {
        self.folder.join(task.0.to_string())
    }

    fn open(&mut self, api: &Arc<Api>, order: &TaskOrder) {
        let task = order.number;
        if self.open.contains_key(&task) {
            return;
        }

        let folder = self.folder_of(task);
        let spawner = api.peers.spawner().clone();
        let listen = |name: &str| {
            listen(&folder, name)
                .inspect_err(|error| {
                    log::error!(
                        "cannot create {name}, so task {}.{} cannot use the key-value store: \
                         {error}",
                        order.service,
                        task.0
                    )
                })
                .ok()
        };

        if let Some(listener) = order.spec.key_access().and_then(|_| listen(key_socket::NAME)) {
            let asker = RequestingTask {
                api: api.clone(),
                task,
                project: ProjectName::of(&order.service),
                writers: self.writers.clone(),
            };
            let serve = move |stream| {
                let own = asker.clone();
                let served = http1::serve(stream, VALUE_BYTES_MAX, move |head, body| {
                    own.clone().answer(head, body)
                });
                async { with_timeout(CONNECTION_TIME_MAX, served).await.unwrap_or_default() }
            };
            self.open.entry(task).or_default().push(spawner.0.spawn(accept(
                listener,
                CONNECTIONS_MAX,
                spawner.clone(),
                serve,
            )));
        }

        let stands_in = order.spec.mounts_docker_socket()
            && (api.docker.is_none() || order.spec.chooses_docker_api());
        if let Some(listener) = stands_in.then(|| listen(docker_api::NAME)).flatten() {
            let docker = DockerApi::new(api.clone(), task);
            let serve = move |stream| {
                let own = docker.clone();
                http1::serve_streams(stream, move |head| own.clone().answer(head))
            };
            self.open.entry(task).or_default().push(spawner.0.spawn(accept(
                listener,
                DOCKER_CONNECTIONS_MAX,
                spawner.clone(),
                serve,
            )));
        }
    }
}

/// Creates a Unix socket to which every user in the container may connect. On the node, the parent
/// of `folder` keeps other users out.
fn listen(folder: &Path, name: &str) -> io::Result<Async<UnixListener>> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    let path = folder.join(name);
    let _ = fs::remove_file(&path);
    let listener = Async::<UnixListener>::bind(SocketPath::of(&path)?.as_path())?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

async fn accept<F>(
    listener: Async<UnixListener>,
    most: usize,
    spawner: Spawner,
    serve: impl Fn(Async<UnixStream>) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let places = Arc::new(Semaphore::new(most));
    loop {
        let place = places.acquire_arc().await;
        let Ok((stream, _)) = listener.accept().await else {
            // No descriptor is free.
            Timer::after(Duration::from_secs(1)).await;
            continue;
        };
        let served = serve(stream);
        let serve = async move {
            served.await;
            drop(place);
        };
        spawner.0.spawn(serve).detach();
    }
}
