//! The two threads that write the store (the Raft log on disk) and the daemon's small files, so
//! that a slow disk delays neither heartbeats nor the API. Each runs its jobs first in, first out.
//!
//! One thread writes batches of Raft changes, and files that must be written in order with them,
//! such as the keys. The other writes the files that describe this node's tasks. They are separate
//! because a leader sends no heartbeat while its batch waits, which could cause an election.
//!
//! Queueing never waits, so each sender must limit its own jobs. For example, the node's cluster
//! logic queues only one batch and one list of tasks at a time.

use super::{Store, StoreError};
use disco_model::io::StorageBatch;
use std::{
    io,
    ops::ControlFlow,
    sync::mpsc::{Sender, channel},
    thread::{Builder, JoinHandle},
};

/// This stack size is enough, because redb's trees are only a few levels deep. Unused stack takes
/// no memory.
const STACK_BYTES: usize = 512 * 1024;

enum Job {
    Batch(u64, StorageBatch),
    Files(Box<dyn FnOnce() -> ControlFlow<()> + Send>),
}

/// Queues work on files for one of the two threads.
#[derive(Clone)]
pub(crate) struct DiskQueue(Sender<Job>);

impl DiskQueue {
    /// Runs `work` after all earlier jobs. If the thread has ended, `work` is dropped.
    pub(crate) fn push(&self, work: impl FnOnce() + Send + 'static) {
        self.push_essential(move || {
            work();
            ControlFlow::Continue(())
        });
    }

    /// Like `push`, for a write on which later writes depend. If `work` returns `Break`, the thread
    /// ends without writing anything else.
    pub(crate) fn push_essential(&self, work: impl FnOnce() -> ControlFlow<()> + Send + 'static) {
        let _ = self.0.send(Job::Files(Box::new(work)));
    }

    /// Like `push`, and returns the result of `work`, or `None` if the thread has ended. The work is
    /// queued at once, even if the future is never polled.
    pub(crate) fn run<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = Option<T>> + Send + use<T, W> {
        let (done, result) = async_channel::bounded(1);
        self.push(move || drop(done.try_send(work())));
        async move { result.recv().await.ok() }
    }
}

/// A thread that carries out the jobs of a queue. Dropping it waits until all queued jobs are done.
struct DiskThread {
    queue: DiskQueue,
    thread: Option<JoinHandle<()>>,
}

impl DiskThread {
    /// Starts a thread that runs disk jobs in order. It passes each batch of Raft changes to
    /// `write_batch`, and runs each `Job::Files` closure. The thread ends as soon as a job returns
    /// `Break`.
    fn spawn(
        name: &str,
        mut write_batch: impl FnMut(u64, StorageBatch) -> ControlFlow<()> + Send + 'static,
    ) -> io::Result<DiskThread> {
        let (jobs, incoming) = channel();
        let run_jobs = move || {
            for job in incoming {
                let next = match job {
                    Job::Batch(number, batch) => write_batch(number, batch),
                    Job::Files(work) => work(),
                };
                if next.is_break() {
                    return;
                }
            }
        };
        let thread = Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(run_jobs)?;
        Ok(DiskThread { queue: DiskQueue(jobs), thread: Some(thread) })
    }
}

impl Drop for DiskThread {
    fn drop(&mut self) {
        self.queue.push_essential(|| ControlFlow::Break(()));
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the message has already been printed.
            let _ = thread.join();
        }
    }
}

/// Sends batches to the store's thread. Dropping the handle waits until the jobs of both threads are
/// done, and closes the store.
pub struct StoreHandle {
    store: DiskThread,
    task_files: DiskThread,
}

/// Starts both threads. The store's thread calls `completion` with the number of each batch, in
/// order, as soon as the batch is durable. After an error, it calls `completion` one last time with
/// the reason, and ends. Without a `store`, files can still be written, but any batch is an error.
///
/// # Errors
/// A thread cannot be started.
pub fn spawn(
    mut store: Option<Store>,
    completion: Box<dyn Fn(Result<u64, StoreError>) + Send>,
) -> io::Result<StoreHandle> {
    let write_batch = move |number, batch: StorageBatch| {
        let result = match &mut store {
            Some(store) => store.write(&batch),
            None => Err(StoreError::NotOpen),
        };
        let next = if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        completion(result.map(|()| number));
        next
    };
    Ok(StoreHandle {
        store: DiskThread::spawn("store", write_batch)?,
        task_files: DiskThread::spawn("task-files", |_, _| {
            unreachable!("only the store's thread gets batches")
        })?,
    })
}

impl StoreHandle {
    /// Queues a batch for the store. After a failure, batches are ignored: the thread has reported
    /// the failure before it ended.
    pub fn persist(&self, number: u64, batch: StorageBatch) {
        let _ = self.store.queue.0.send(Job::Batch(number, batch));
    }

    /// The queue for files that must reach the disk in order with Raft's batches.
    pub(crate) fn queue(&self) -> DiskQueue {
        self.store.queue.clone()
    }

    /// The queue for the files of tasks, on which no batch depends.
    pub(crate) fn task_queue(&self) -> DiskQueue {
        self.task_files.queue.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::OpenMode, *};
    use std::time::Duration;

    /// Queues a batch while a write of a task's file hangs, and returns the batch's result.
    fn persist_beside_a_hanging_file(store: Option<Store>) -> Result<u64, StoreError> {
        let (complete, completed) = channel();
        let handle = spawn(store, Box::new(move |result| drop(complete.send(result))))
            .expect("the threads start");
        let (_release, released) = channel::<()>();
        handle.task_queue().push(move || _ = released.recv());

        handle.persist(7, StorageBatch::default());
        completed.recv_timeout(Duration::from_secs(60)).expect("the batch must not wait")
    }

    #[test]
    fn a_batch_does_not_wait_for_the_files_of_tasks_and_fails_without_a_store() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let store = Store::open(&folder.path().join("store"), OpenMode::New).expect("it opens");
        assert!(matches!(persist_beside_a_hanging_file(Some(store)), Ok(7)));
        assert!(matches!(persist_beside_a_hanging_file(None), Err(StoreError::NotOpen)));
    }
}
