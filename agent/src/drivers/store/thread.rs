//! The store has its own thread, so that a slow disk does not delay heartbeats.

use super::{Store, StoreError};
use disco_model::io::StorageBatch;
use std::{
    io,
    sync::mpsc::{SyncSender, sync_channel},
    thread::{Builder, JoinHandle},
};

/// How many batches may wait while one is written. The replica has one outstanding batch at a time.
/// With one slot in the queue, it can send the next batch without blocking.
const WAITING_MAX: usize = 1;
/// This stack size is enough, because redb's trees are only a few levels deep. Unused stack takes
/// no memory.
const STACK_BYTES: usize = 512 * 1024;

/// Sends batches to the store's thread. Dropping the handle waits until all sent batches are
/// written, and closes the store.
pub struct StoreHandle {
    jobs: Option<SyncSender<(u64, StorageBatch)>>,
    thread: Option<JoinHandle<()>>,
}

/// Starts the store's thread. The thread calls `completion` with the number of each batch, in
/// order, as soon as the batch is durable. After an error, the thread calls `completion` one last
/// time with the reason, and ends.
///
/// # Errors
/// The thread cannot be started.
pub fn spawn(
    mut store: Store,
    completion: Box<dyn Fn(Result<u64, StoreError>) + Send>,
) -> io::Result<StoreHandle> {
    let (jobs, incoming) = sync_channel::<(u64, StorageBatch)>(WAITING_MAX);
    let work = move || {
        for (number, batch) in incoming {
            match store.write(&batch) {
                Ok(()) => completion(Ok(number)),
                Err(error) => return completion(Err(error)),
            }
        }
    };
    let thread = Builder::new().name("store".into()).stack_size(STACK_BYTES).spawn(work)?;
    Ok(StoreHandle { jobs: Some(jobs), thread: Some(thread) })
}

impl StoreHandle {
    /// Sends a batch to the store. Waits only if two batches are already outstanding. After a
    /// failure, batches are ignored: `completion` has already reported the failure.
    pub fn persist(&self, number: u64, batch: StorageBatch) {
        if let Some(jobs) = &self.jobs {
            // Sending fails only if the thread has ended, and the thread reports its failure before
            // it ends.
            let _ = jobs.send((number, batch));
        }
    }
}

impl Drop for StoreHandle {
    fn drop(&mut self) {
        drop(self.jobs.take());
        if let Some(thread) = self.thread.take() {
            // The thread ends when it has no more batches. If it panicked, the message has already
            // been printed.
            let _ = thread.join();
        }
    }
}
