//! Runs blocking work (starting processes, listing folders) on helper threads. The threads exit
//! when there is no more work.
//!
//! We do not use `smol::unblock`: it keeps its threads for ever, and each thread wakes up twice a
//! second to check for work. These wake-ups alone would use half of the wake-up budget of an idle
//! Raft follower.

use futures_lite::FutureExt;
use std::{
    collections::VecDeque,
    panic::{self, AssertUnwindSafe},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// Maximum number of threads. When all are busy, further work waits in the queue.
const THREADS_MAX: usize = 16;
/// The stack size of a helper thread. The unused part of a stack takes no physical memory.
const STACK_BYTES: usize = 512 * 1024;
/// How often to try again when the system cannot start a thread.
const RETRY: Duration = Duration::from_millis(500);

type Job = Box<dyn FnOnce() + Send>;

struct Pool {
    queue: VecDeque<Job>,
    threads: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { queue: VecDeque::new(), threads: 0 });

/// Runs `work` on a helper thread, even if the future is never polled. The work is delayed only if
/// all threads are busy or no thread can be started. It never runs on the calling thread, because
/// that would block everything else there.
///
/// # Panics
/// If `work` panics.
pub fn unblock<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    let (result_sender, outcome) = async_channel::bounded(1);
    let job = Box::new(move || {
        // This fails if the caller has dropped the future: then the result is not needed.
        let _ = result_sender.try_send(panic::catch_unwind(AssertUnwindSafe(work)));
    });

    let mut has_thread = queue_job(job);
    async move {
        let retry_spawning = async {
            // Start the timer only if no thread could be started: each timer wakes the reactor.
            while !has_thread {
                async_io::Timer::after(RETRY).await;
                has_thread = retry_start();
            }
            std::future::pending().await
        };
        match outcome
            .recv()
            .or(retry_spawning)
            .await
            .expect("each job is run, and a job always answers")
        {
            Ok(output) => output,
            Err(cause) => panic::resume_unwind(cause),
        }
    }
}

/// Queues a job. Returns whether a thread will run it.
fn queue_job(job: Job) -> bool {
    let mut pool = pool();
    pool.queue.push_back(job);
    pool.threads >= THREADS_MAX || start(pool)
}

/// Tries again to start a thread for the queued jobs. Returns whether a thread will run them.
fn retry_start() -> bool {
    let pool = pool();
    pool.threads > 0 || pool.queue.is_empty() || start(pool)
}

/// Starts another thread. Returns whether any thread will run the queued jobs.
fn start(mut pool: MutexGuard<'static, Pool>) -> bool {
    pool.threads += 1;
    drop(pool);
    let started =
        thread::Builder::new().name("helper".into()).stack_size(STACK_BYTES).spawn(run_jobs);
    if let Err(error) = started {
        log::warn!("cannot start a thread, so its work is delayed: {error}");
        let mut pool = self::pool();
        pool.threads -= 1;
        // A thread that is still running will take the job, because threads exit only when the
        // queue is empty.
        return pool.threads > 0;
    }
    true
}

/// The main function of a helper thread: runs queued jobs, and returns when there are none left.
fn run_jobs() {
    loop {
        let mut pool = pool();
        let Some(job) = pool.queue.pop_front() else {
            pool.threads -= 1;
            return;
        };
        drop(pool);
        job();
    }
}

fn pool() -> MutexGuard<'static, Pool> {
    // Jobs run outside the lock and their panics are caught, so the pool is always consistent.
    POOL.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;

    #[test]
    fn each_job_is_run_once_however_many_there_are() {
        let jobs: Vec<_> = (0..100u64).map(|number| unblock(move || number)).collect();
        let sum = block_on(async {
            let mut sum = 0;
            for job in jobs {
                sum += job.await;
            }
            sum
        });
        assert_eq!(sum, 4950);
    }

    #[test]
    fn a_panic_in_a_job_reaches_only_the_caller_that_waits_for_it() {
        let waiting = thread::spawn(|| block_on(unblock(|| panic!("the job's own words"))));
        assert_eq!(
            waiting.join().expect_err("the caller gets the panic").downcast_ref(),
            Some(&"the job's own words")
        );
        assert_eq!(block_on(unblock(|| 7)), 7);
    }
}
