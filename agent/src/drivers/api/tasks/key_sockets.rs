//! Keeps a socket open for each task with the option `keys` (`disco_model::key_socket`). The socket alone says who is asking.

use super::key_requests::{Asker, Writers};
use crate::drivers::api::Api;
use async_io::{Async, Timer};
use disco_model::{
    key_socket::NAME,
    limits::VALUE_BYTES_MAX,
    project::Project,
    task::{TaskCall, TaskNumber, TaskOrder},
};
use disco_os::socket_path::SocketPath;
use proto::{http1, with_timeout};
use smol::lock::Semaphore;
use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::{
        fs::{DirBuilderExt, PermissionsExt},
        net::UnixListener,
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// For each task. Further callers wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 8;
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(30);

pub(crate) struct KeySockets {
    folder: PathBuf,
    open: BTreeMap<TaskNumber, smol::Task<()>>,
    writers: Writers,
}

impl KeySockets {
    pub(crate) fn new(folder: PathBuf) -> KeySockets {
        KeySockets { folder, open: BTreeMap::new(), writers: Writers::default() }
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

    /// Call this before the runner gets the call.
    pub(crate) fn follow(&mut self, api: &Arc<Api>, call: &TaskCall) {
        match call {
            TaskCall::Start { order, .. } => self.open(api, order),
            TaskCall::Forget { number } if self.open.remove(number).is_some() => drop(fs::remove_dir_all(self.folder_of(*number))),
            _ => {}
        }
    }

    fn folder_of(&self, task: TaskNumber) -> PathBuf {
        self.folder.join(task.0.to_string())
    }

    fn open(&mut self, api: &Arc<Api>, order: &TaskOrder) {
        let task = order.number;
        if order.spec.key_access().is_none() || self.open.contains_key(&task) {
            return;
        }
        match listen(&self.folder_of(task)) {
            Ok(listener) => {
                let asker = Asker { api: api.clone(), task, project: Project::of(&order.service), writers: self.writers.clone() };
                self.open.insert(task, api.peers.spawner().0.spawn(accept(listener, asker)));
            }
            Err(error) => log::error!("cannot make the socket for keys of task {}.{}: {error}", order.service, task.0),
        }
    }
}

/// Every user of the container may connect. On the node, the folder around this one keeps others out.
fn listen(folder: &Path) -> io::Result<Async<UnixListener>> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    let path = folder.join(NAME);
    let _ = fs::remove_file(&path);
    let listener = Async::<UnixListener>::bind(SocketPath::of(&path)?.as_path())?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

async fn accept(listener: Async<UnixListener>, asker: Asker) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = places.acquire_arc().await;
        let Ok((stream, _)) = listener.accept().await else {
            // No descriptor is free.
            Timer::after(Duration::from_secs(1)).await;
            continue;
        };
        let own = asker.clone();
        let serve = async move {
            with_timeout(CONNECTION_TIME_MAX, http1::serve(stream, VALUE_BYTES_MAX, move |head, body| own.clone().answer(head, body)))
                .await;
            drop(place);
        };
        asker.api.peers.spawner().0.spawn(serve).detach();
    }
}
