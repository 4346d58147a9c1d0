//! Returns memory to the kernel after the node has finished some work.

use crate::drivers::api::activity::{Activity, ActivityKind};
use disco_os::syscall;
use futures_lite::future::or;
use std::time::Duration;

/// How long the work that a request has caused may go on.
const BUSY_AFTER_REQUEST: Duration = Duration::from_secs(10);
/// How often memory is returned during that time. The steps of a deploy run different code.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// Return memory at least this often, because some work that uses memory is not reported to
/// `Activity`.
const TRIM_AT_LEAST_EVERY: Duration = Duration::from_secs(60);

/// Returns unused memory to the kernel after each burst of work. Without this function, the process
/// would stay at its peak size for two reasons. First, the allocator keeps the memory that the
/// burst needed. Second, code that ran only once, for example during startup or the join, stays
/// mapped.
pub(crate) async fn give_back(activity: Activity) {
    let mut activity_kind = ActivityKind::ClientRequest;
    loop {
        let (rounds, pause) = match activity_kind {
            ActivityKind::ClientRequest => {
                (BUSY_AFTER_REQUEST.as_millis() / BUSY_INTERVAL.as_millis(), BUSY_INTERVAL)
            }
            ActivityKind::Routine => (1, syscall::CODE_KEPT),
        };
        for _ in 0..rounds {
            async_io::Timer::after(pause).await;
            syscall::give_back_memory();
        }
        if let Err(error) = syscall::release_stack() {
            log::debug!("cannot give back the stack: {error}");
        }
        // Sleep until the next burst of work, but trim now and then even without one.
        activity_kind = or(activity.wait(), async {
            async_io::Timer::after(TRIM_AT_LEAST_EVERY).await;
            ActivityKind::Routine
        })
        .await;
    }
}
