//! The event loop's queues for a script: promise reactions, module loads and timers. This file also
//! tracks rejected promises that have no handler.
//!
//! Boa, the JavaScript engine, only enqueues these jobs, and its default executor busy-waits while
//! one is pending. Ours runs the jobs that are ready and then returns, so that the process can
//! sleep until the next timer or event. It never waits for a future: Boa uses futures only to load
//! modules, which completes at the first poll, and slow operations like `fetch` use promises.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    pin::pin,
    rc::Rc,
    task::{Context as TaskContext, Poll, Waker},
    time::{Duration, Instant},
};

use boa_engine::{
    Context, JsError, JsNativeError, JsResult, JsValue,
    builtins::promise::{OperationType, Promise, PromiseState},
    context::HostHooks,
    job::{GenericJob, Job, JobExecutor, NativeAsyncJob, PromiseJob},
    object::{
        JsObject,
        builtins::{JsFunction, JsPromise},
    },
};

use disco_model::base::limits::SCRIPT_TIMERS_MAX;

/// How many rejected promises we keep. We report only one of them, and a script that rejects
/// thousands of promises must not fill our memory.
const REJECTIONS_KEPT: usize = 64;

struct Timer {
    body: JsFunction,
    kind: TimerKind,
}

/// What becomes of a timer that is pending when its hook has returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TimerKind {
    /// The timer is dropped with a warning.
    DroppedWithWarning,
    /// The timer is dropped silently, because it is only a timeout for something else.
    Deadline,
    /// The hook continues until the timer has fired or is cleared, as a program does in Node.
    Awaited,
}

/// The queues of pending jobs. Boa uses this type as its job executor.
#[derive(Default)]
pub(super) struct Jobs {
    reactions: RefCell<VecDeque<PromiseJob>>,
    generic: RefCell<VecDeque<GenericJob>>,
    loads: RefCell<VecDeque<NativeAsyncJob>>,
    /// Sorted by time, then by the order in which they were set.
    timers: RefCell<BTreeMap<(Instant, u32), Timer>>,
    last_timer: Cell<u32>,
    rejections: RefCell<Vec<JsObject<Promise>>>,
}

impl JobExecutor for Jobs {
    fn enqueue_job(self: Rc<Self>, job: Job, _: &mut Context) {
        match job {
            Job::PromiseJob(job) => self.reactions.borrow_mut().push_back(job),
            Job::GenericJob(job) => self.generic.borrow_mut().push_back(job),
            Job::AsyncJob(job) => self.loads.borrow_mut().push_back(job),
            // Ignore all other kinds of jobs. Clean-up jobs never complete, and Boa itself creates
            // no timer jobs: scripts set timers with `set_timer`.
            _ => {}
        }
    }

    fn run_jobs(self: Rc<Self>, context: &mut Context) -> JsResult<()> {
        self.run_ready(context)
    }
}

impl Jobs {
    /// Runs until no job is left that can run now. With an endless promise chain, `run` never
    /// returns, and the host kills the process after a time limit.
    ///
    /// # Errors
    /// A timer's callback threw an exception. The script cannot catch such an exception outside the
    /// callback.
    pub(super) fn run(&self, context: &mut Context) -> JsResult<()> {
        loop {
            self.run_ready(context)?;
            let Some(due) = self.take_due() else { return Ok(()) };
            due.call(&JsValue::undefined(), &[], context)?;
        }
    }

    /// Runs all queued jobs, but no timers.
    fn run_ready(&self, context: &mut Context) -> JsResult<()> {
        loop {
            // Take the job out in a separate statement, so that the borrow of the queue ends before
            // the job runs: the job may enqueue more jobs.
            let reaction = self.reactions.borrow_mut().pop_front();
            if let Some(job) = reaction {
                job.call(context)?;
                continue;
            }
            let load = self.loads.borrow_mut().pop_front();
            if let Some(job) = load {
                poll_load(job, context)?;
                continue;
            }
            let generic = self.generic.borrow_mut().pop_front();
            if let Some(job) = generic {
                job.call(context)?;
                continue;
            }
            context.clear_kept_objects();
            return Ok(());
        }
    }

    // ---- timers

    /// Schedules `callback` for `delay` after `now`, and returns an id with which the timer can be
    /// cancelled. With `reused_id`, the new timer replaces the timer with that id. `kind` says
    /// whether the script's current call waits for the timer, or drops it when it returns.
    ///
    /// # Errors
    /// A `RangeError` if too many timers are pending.
    pub(super) fn set_timer(
        &self,
        callback: JsFunction,
        kind: TimerKind,
        delay: Duration,
        now: Instant,
        reused_id: Option<u32>,
    ) -> JsResult<u32> {
        if let Some(id) = reused_id {
            self.clear_timer(id);
        }
        let mut timers = self.timers.borrow_mut();
        if timers.len() == SCRIPT_TIMERS_MAX {
            return Err(JsNativeError::range()
                .with_message(format!("more than {SCRIPT_TIMERS_MAX} timers are pending"))
                .into());
        }
        self.last_timer.set(self.last_timer.get().wrapping_add(1));
        let id = reused_id.unwrap_or(self.last_timer.get());
        timers.insert((now + delay, id), Timer { body: callback, kind });
        Ok(id)
    }

    pub(crate) fn clear_timer(&self, id: u32) {
        self.timers.borrow_mut().retain(|(_, timer_id), _| *timer_id != id);
    }

    pub(super) fn set_timer_kind(&self, id: u32, kind: TimerKind) {
        for ((_, timer_id), timer) in self.timers.borrow_mut().iter_mut() {
            if *timer_id == id {
                timer.kind = kind;
            }
        }
    }

    /// Returns when the next timer of this kind is due.
    pub(super) fn next_timer(&self, kind: TimerKind) -> Option<Instant> {
        self.timers.borrow().iter().find(|(_, timer)| timer.kind == kind).map(|((at, _), _)| *at)
    }

    /// Returns when the next timer of any kind is due.
    pub(super) fn poll_deadline(&self) -> Option<Instant> {
        self.timers.borrow().keys().next().map(|(at, _)| *at)
    }

    /// Removes the earliest timer if it is due, and returns its callback.
    fn take_due(&self) -> Option<JsFunction> {
        let mut timers = self.timers.borrow_mut();
        let first = timers.first_entry()?;
        (first.key().0 <= Instant::now()).then(|| first.remove().body)
    }

    // ---- rejections

    /// Returns the reason of the first promise that was rejected without a handler, and forgets all
    /// such promises. Call this only when no pending job could still add a handler.
    ///
    /// `main_promise`, the promise of the current load or call, is skipped, because the caller
    /// handles its rejection.
    pub(crate) fn take_unhandled_rejection(
        &self,
        main_promise: Option<&JsPromise>,
    ) -> Option<JsValue> {
        for object in self.rejections.take() {
            let Ok(promise) = JsPromise::from_object(object.upcast()) else { continue };
            let is_main = main_promise.is_some_and(|main| JsObject::equals(main, &promise));
            if !is_main && let PromiseState::Rejected(reason) = promise.state() {
                return Some(reason);
            }
        }
        None
    }

    /// Deletes all jobs. Called when a load or a call has ended, so that none of its jobs runs
    /// during the next one.
    pub(super) fn clear(&self) {
        self.reactions.take();
        self.generic.take();
        self.loads.take();
        self.timers.take();
        self.rejections.take();
    }
}

/// Runs a job that loads a module. Modules are read synchronously, so the job's future completes at
/// its first poll.
fn poll_load(job: NativeAsyncJob, context: &mut Context) -> JsResult<()> {
    let context = RefCell::new(context);
    let future = pin!(job.call(&context));
    match future.poll(&mut TaskContext::from_waker(Waker::noop())) {
        Poll::Ready(result) => result.map(|_| ()),
        Poll::Pending => Err(JsError::from(
            JsNativeError::error().with_message("a module load did not complete immediately"),
        )),
    }
}

/// Tells [`Jobs`] about rejected promises. If a handler is added later, the promise is removed from
/// the list of rejections.
pub(crate) struct RejectionTracker(pub Rc<Jobs>);

impl HostHooks for RejectionTracker {
    /// Keeps the list of rejected promises without a handler up to date. Boa calls this when such a
    /// promise is rejected, and again if it gets a handler later. The list has a limited size,
    /// because only one rejection is reported.
    fn promise_rejection_tracker(
        &self,
        promise: &JsObject<Promise>,
        operation: OperationType,
        _: &mut Context,
    ) {
        let mut rejections = self.0.rejections.borrow_mut();
        match operation {
            OperationType::Handle => {
                rejections.retain(|rejected| !JsObject::equals(rejected, promise))
            }
            OperationType::Reject if rejections.len() < REJECTIONS_KEPT => {
                rejections.push(promise.clone())
            }
            OperationType::Reject => {}
        }
    }
}
