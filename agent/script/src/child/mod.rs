//! The main loop of the child process that runs a user's script. This process is called the
//! *executor*, and its parent process the *host*. The host asks it to load the script or to call
//! one of its functions, one such task at a time. The executor exits when it is idle.

mod bindings;
mod channel;
mod confinement;
mod console;
mod engine;
mod exception;
mod fetch;
mod job_queue;
mod jobs;
mod json;
mod loader;
mod natives;
mod prelude;
mod replay;
mod run;
mod secrets;
mod unexported;
mod web;

pub(crate) use prelude::GLOBALS_ON_DEMAND;

use std::{
    io,
    os::unix::net::UnixStream,
    panic, process,
    rc::Rc,
    sync::mpsc::{self, Receiver, RecvTimeoutError, Sender},
    thread,
    time::{Duration, Instant},
};

use boa_engine::{JsValue, object::builtins::JsPromise};

use self::{
    bindings::BindingState,
    channel::{Event, HostChannel, THREAD_STACK_BYTES, kill_session_and_exit},
    engine::{Engine, Progress},
    exception::ScriptException,
    jobs::{Jobs, TimerKind},
    replay::Replay,
};
use crate::{
    frame,
    frame::{CallTarget, ScriptMode, ToChild, ToHost},
};
use disco_model::base::limits::SCRIPT_HOOK_MS_MAX;
use disco_os::{syscall, syscall::Resource};

/// When a script has waited this long, the executor releases memory. Such a script may wait much
/// longer, for example for a machine to boot or for the user to answer a question.
const FREE_MEMORY_AFTER: Duration = Duration::from_millis(300);
/// A script that is called frequently never waits as long as `FREE_MEMORY_AFTER`. So the executor
/// also releases memory after a call, but at most once in this interval.
const PAGE_RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// How much CPU time may pass between two garbage collections, as a multiple of the time that the
/// last collection took. Boa by itself would collect only after more than 2 MB of garbage.
const WORK_PER_COLLECTION: u32 = 3;
/// Scripts have a lower priority than normal processes (nice(2)).
const NICE: i32 = 10;

const PENDING_TIMER_WARNING: &str = "warning: a delay() or setTimeout() was still pending at the end, so \
                             what follows it does not run; is an `await` or a clearTimeout() missing?";
const LATE_TIMER_ERROR: &str = "a timer would fire only after the time limit of a hook: clear it, or \
    store the time in a key and check that key in every()";

/// The main function of the child process. Both the command-line client and the node daemon start
/// that process by running their own executable with the argument `__script`.
///
/// The main thread runs the script, and otherwise sleeps on a queue of events. A second thread
/// reads the socket, and ends the process when the host exits, even during an endless loop. The
/// process limits its memory and lowers its priority before it runs a script.
///
/// It never returns. The process exits with 0 when it is idle or its host has ended, with 1 if the
/// executor cannot start, and with 2 if no host started it. Otherwise it ends only by a signal,
/// which the host turns into an error message.
pub fn child_main() -> ! {
    let Some(descriptor) = syscall::take_descriptor_3() else {
        eprintln!(
            "error: `__script` is an internal command: disco and discod use it to start their \
             script executor"
        );
        process::exit(2);
    };

    // Use only one malloc arena. A separate arena for the second thread would reserve 64 MiB of the
    // address space that we are about to limit.
    syscall::tune_memory();
    panic::set_hook(Box::new(|info| {
        // The host reads this text after this process has died.
        eprintln!("panic: {info}");
        process::abort();
    }));
    // Close stray descriptors, disable core dumps, and become the OOM killer's first choice.
    isolate_from_machine();

    let socket = UnixStream::from(descriptor);
    match Executor::start(socket) {
        Ok(executor) => executor.run(),
        Err(e) => {
            eprintln!("cannot start the script executor: {e}");
            process::exit(1)
        }
    }
}

/// Closes stray descriptors, makes this process the first victim of the OOM killer, and disables
/// core dumps. Failures are ignored, because scripts also run without these settings.
/// `Executor::start` sets the limits that matter.
fn isolate_from_machine() {
    let _ = syscall::close_descriptors_from(4);
    let _ = syscall::set_oom_score(1000);
    let _ = syscall::set_soft_limit(Resource::Core, Some(0));
}

/// Limits this process to `memory_bytes` more than it uses now, and lowers its priority.
///
/// Call this after the engine has been created. The engine's memory must not count against the
/// script, and on a busy machine, starting at low priority could exceed the parent's timeout.
fn restrict_resources(memory_bytes: u64) -> io::Result<()> {
    syscall::limit_growth(memory_bytes)?;
    // Unmap the code pages, because much of the code that created the engine will not run again.
    syscall::give_back_memory();
    // Ignore a failure, because the script also works at normal priority.
    let _ = syscall::lower_priority(NICE);
    Ok(())
}

/// Starts the thread that reads the parent's messages from `socket`, and sends them to `events`.
fn spawn_reader_thread(socket: UnixStream, events: Sender<Event>) -> io::Result<()> {
    thread::Builder::new()
        .stack_size(THREAD_STACK_BYTES)
        .spawn(move || read_frames(&socket, &events))?;
    Ok(())
}

/// Forwards the host's frames to the main thread. Exits the process when the socket is closed.
fn read_frames(socket: &UnixStream, events: &Sender<Event>) -> ! {
    while let Ok(Some(frame)) = frame::read(socket) {
        if events.send(Event::Frame(frame)).is_err() {
            break;
        }
    }
    kill_session_and_exit()
}

/// The state of the main thread's event loop.
struct Executor {
    engine: Engine,
    api_state: Rc<BindingState>,
    events: Receiver<Event>,
    /// The load or call in progress, and its promise.
    current_task: Option<(Task, JsPromise)>,
    /// How long the executor waits for the next request before it exits.
    idle_timeout: Duration,
    /// When memory was last released after a call.
    last_page_release: Instant,
    /// Once the process has used this much CPU time, the end of a call triggers a garbage
    /// collection.
    next_collection_cpu_time: Duration,
    /// Whether the last call was to configure().
    is_configuring: bool,
}

/// What the host has asked the executor to do.
enum Task {
    Load,
    Call { target: CallTarget, mode: ScriptMode },
}

impl Executor {
    /// Sets up this process to run a script for its parent process (the host), which is at the
    /// other end of `socket`. Reads the script's modules and limits from the first message, creates
    /// the JavaScript engine, applies the limits, and then reports `Ready`.
    fn start(socket: UnixStream) -> io::Result<Executor> {
        let first_frame = frame::read(&socket)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        let ToChild::Start {
            modules,
            // The project and the cluster to which the script is applied.
            home,
            memory_bytes,
            idle_ms,
            commands_max,
            // A dry run: the script's `fetch` and `run` calls are refused.
            rehearsal,
            // Whether the script is barred from running programs and reaching local addresses.
            confined,
            // Whether invalid values are silently converted, as in earlier releases.
            converts_values,
        } = first_frame
        else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the first frame is not `start`",
            ));
        };

        let (sender, events) = mpsc::channel();
        spawn_reader_thread(socket.try_clone()?, sender.clone())?;

        // Create the engine, and the state that the Rust functions behind the script's API share.
        let host_channel = HostChannel::new(socket);
        let mut api_state = BindingState::new(
            Rc::new(Jobs::default()),
            host_channel,
            sender,
            home,
            commands_max,
            rehearsal,
            confined,
        );
        // `disco --local` marks its runs by adding an empty module with this name.
        api_state.is_local_run = modules.has(crate::LOCAL_RUN);
        api_state.legacy_value_conversion = converts_values;
        let api_state = Rc::new(api_state);
        let engine = Engine::new(Rc::clone(&api_state), modules)
            .map_err(|e| io::Error::other(e.to_string()))?;

        restrict_resources(memory_bytes)?;
        api_state.host_channel.send(&ToHost::Ready);
        Ok(Executor {
            engine,
            api_state,
            events,
            current_task: None,
            idle_timeout: Duration::from_millis(idle_ms),
            last_page_release: Instant::now(),
            // No garbage collection is due yet.
            next_collection_cpu_time: Duration::MAX,
            is_configuring: false,
        })
    }

    /// Runs the event loop: lets the current task run as far as it can, and then waits for the next
    /// event. Exits the process when no task has arrived for the idle timeout.
    fn run(mut self) -> ! {
        loop {
            // Run the pending JavaScript. `advance` then sends the task's result to the host if its
            // promise has settled, and otherwise makes it the current task again.
            if let Some((task, promise)) = self.current_task.take() {
                let progress = self.engine.progress(&promise);
                self.advance(task, promise, progress);
            }
            // When a script is run again, its `fetch` and `run` calls may be answered from a
            // recording of the earlier run. Such an answer needs no waiting.
            if self.deliver_replayed_response() {
                continue;
            }

            match self.wait() {
                Some(event) => self.handle_event(event),
                // The idle timeout has expired.
                None if self.current_task.is_none() && !self.api_state.host_channel.is_busy() => {
                    process::exit(0)
                }
                // A timer is due, which the next round runs.
                None => {}
            }
        }
    }

    /// Answers one of the script's `fetch` or `run` calls with the response that an earlier run of
    /// the script has recorded, as if it had just arrived. Returns false if no call is waiting for
    /// such a response.
    fn deliver_replayed_response(&mut self) -> bool {
        let replayed = self.api_state.replay.borrow_mut().poll_answer();
        let Some((id, result)) = replayed else { return false };
        // The parent limits how long a script runs without a pause. The recorded run paused here to
        // wait for the response, so report a pause too.
        if self.current_task.is_some() {
            self.api_state.host_channel.set_busy(false);
            self.api_state.host_channel.set_busy(true);
        }
        self.handle_event(Event::Frame(ToChild::Answer { id, result }));
        true
    }

    /// Handles one event: starts the load or call that the parent process asks for, or passes the
    /// result of an asynchronous request to the script. If passing it on throws an exception, the
    /// current load or call fails.
    fn handle_event(&mut self, event: Event) {
        let settled = match event {
            Event::Frame(ToChild::Load { file, mode }) => {
                self.api_state.mode.set(mode);
                let started = self.engine.load(&file);
                return self.begin(Task::Load, started);
            }
            Event::Frame(ToChild::Call { target, args, mode }) => {
                self.api_state.mode.set(mode);
                self.is_configuring = matches!(target, CallTarget::Configure);
                let started = self.engine.call(&target, args, mode);
                return self.begin(Task::Call { target, mode }, started);
            }
            Event::Frame(ToChild::Answer { id, result }) => self.engine.settle(id, result),
            Event::Frame(ToChild::Start { .. }) => Ok(()),
            // These are the recorded results of the `fetch` and `run` calls of an earlier run.
            Event::Frame(ToChild::Replay(responses)) => {
                self.api_state.replay.replace(Replay::new(responses));
                Ok(())
            }
            Event::Fetched { id, result } => {
                self.api_state.fetches.finish(id);
                self.engine.settle(id, result)
            }
            // A `fetch` has tried to reach an address that the script has no permission for.
            Event::Refused(reason) => {
                self.api_state.host_channel.send(&ToHost::Refused(secrets::redacted(reason)));
                Ok(())
            }
            // A program that the script has started with `run()` has exited.
            Event::Ran { id, result } => {
                self.api_state.commands.finish(id);
                self.engine.settle(id, result)
            }
        };
        if let Err(exception) = settled {
            self.finish(Err(exception));
        }
    }

    /// Makes `task` the current task, or reports its error if it could not start.
    fn begin(&mut self, task: Task, started: Result<JsPromise, ScriptException>) {
        match started {
            Ok(promise) => self.current_task = Some((task, promise)),
            Err(exception) => self.finish(Err(exception)),
        }
    }

    /// Decides from the `progress` of its `promise` whether `task` is over. If so, reports its
    /// result to the parent process. Otherwise makes it the current task again.
    fn advance(&mut self, task: Task, promise: JsPromise, progress: Progress) {
        // As in Node.js, only some timers (`Awaited`) keep a task alive after its function has
        // returned. But any timer may resolve a promise that the function still waits for.
        let has_pending_work = self.api_state.has_open_requests()
            || self.api_state.jobs.next_timer(TimerKind::Awaited).is_some();
        let has_any_timer = self.api_state.jobs.poll_deadline().is_some();

        match progress {
            Progress::Failed(exception) => self.finish(Err(exception)),
            // Only timers are left, and the next is due after the time limit. So fail at once.
            Progress::Returned(_) if self.would_time_out_on_timer() => {
                self.finish(Err(ScriptException::new(LATE_TIMER_ERROR)))
            }
            // Even after the function has returned, wait for its requests and timers. This ensures
            // that a call like `cluster.scale(3)` is carried out even without `await`.
            Progress::Returned(_) if has_pending_work => self.current_task = Some((task, promise)),
            Progress::Returned(value) => {
                let answer = self.build_answer(&task, value);
                self.finish(answer);
            }
            Progress::Running if has_pending_work || has_any_timer => {
                self.current_task = Some((task, promise))
            }
            Progress::Running => self.finish(Err(ScriptException::new(
                "it waits for a promise that never resolves: no timer and no request is pending",
            ))),
        }
    }

    /// Whether the current call waits only for timers, and the next of them is due after the call's
    /// time limit. That limit applies in `Live` mode, which is cluster.js after its `configure()`.
    fn would_time_out_on_timer(&self) -> bool {
        if self.api_state.mode.get() != ScriptMode::Live || self.api_state.has_open_requests() {
            return false;
        }
        let Some(due) = self.api_state.jobs.next_timer(TimerKind::Awaited) else { return false };
        due > Instant::now() + Duration::from_millis(SCRIPT_HOOK_MS_MAX)
    }

    /// Builds the message that reports a finished load or call to the parent process: the module's
    /// exports after a load, or the returned `value` after a call.
    fn build_answer(&mut self, task: &Task, value: JsValue) -> Result<ToHost, ScriptException> {
        match task {
            Task::Load => {
                // Refuse a script that says it belongs to another project.
                self.engine.check_project()?;
                let (hooks, non_functions) = self.engine.exported_names();

                // A script that exports no `configure` removes all services. So check whether the
                // user has only forgotten the keyword `export`.
                let has_configure = hooks.iter().any(|hook| hook == "configure");
                let unexported =
                    if has_configure { None } else { self.engine.find_unexported_configure() };
                Ok(ToHost::Loaded { hooks, values: non_functions, unexported })
            }
            Task::Call { target, mode } => {
                Ok(ToHost::Done { value: self.engine.result_to_json(target, value, *mode)? })
            }
        }
    }

    /// Ends the current task, sends its result or error to the parent process, and frees memory.
    fn finish(&mut self, answer: Result<ToHost, ScriptException>) {
        let has_finished_configure =
            self.is_configuring && matches!(answer, Ok(ToHost::Done { .. }));
        self.current_task = None;

        if answer.is_ok() {
            self.warn_about_pending_timer();
        }
        self.discard_pending_work();
        let final_lines = self.api_state.console.borrow_mut().finish();
        self.api_state.send_console_lines(final_lines);

        let answer = match answer {
            Ok(answer) => answer,
            Err(ScriptException { message, stack }) => ToHost::Failed { message, stack },
        };
        self.send_answer(&answer);

        // After the script's `configure()`, the node starts the declared services, and needs the
        // memory for them.
        let should_release_pages =
            has_finished_configure || self.last_page_release.elapsed() >= PAGE_RELEASE_INTERVAL;
        self.free_memory(should_release_pages);
    }

    /// Warns the author of a cluster.js about a timer that will never fire, because its call is
    /// over.
    fn warn_about_pending_timer(&self) {
        let is_cluster_script = self.api_state.mode.get() != ScriptMode::Client;
        if is_cluster_script
            && self.api_state.jobs.next_timer(TimerKind::DroppedWithWarning).is_some()
        {
            self.api_state.print("warn", PENDING_TIMER_WARNING.into());
        }
    }

    /// Drops the script's remaining timers and requests, so that none runs during the next task.
    fn discard_pending_work(&self) {
        self.api_state.jobs.clear();
        self.api_state.forget_requests();
        self.api_state.fetches.clear();
        self.api_state.commands.clear();
    }

    /// Sends the `answer` of a task to the parent process, or an error if it is too large.
    fn send_answer(&self, answer: &ToHost) {
        if let Err(e) = self.api_state.host_channel.try_send(answer) {
            self.api_state.host_channel.send(&ToHost::Failed {
                message: format!("the result is too large: {e}"),
                stack: String::new(),
            });
        }
        // The parent stops timing the script when it gets the answer, so it needs no message that
        // the script has paused.
        self.api_state.host_channel.set_busy_silently(false);
    }

    /// Collects the script's garbage, if enough CPU time has passed since the last collection. With
    /// `should_release_pages`, always collects, and then returns unused memory to the kernel.
    fn free_memory(&mut self, should_release_pages: bool) {
        let cpu_time = || syscall::processor_time(process::id()).unwrap_or_default();
        let cpu_before = cpu_time();
        let is_collection_due = cpu_before >= self.next_collection_cpu_time;
        if !should_release_pages && !is_collection_due {
            return;
        }
        boa_gc::force_collect();
        let collection_time = cpu_time().saturating_sub(cpu_before);
        if should_release_pages {
            self.last_page_release = Instant::now();
            release_pages();
        }

        // Let the script work for a multiple of the collection's time before the next one, which
        // bounds the share of CPU time that goes into collections. The time for releasing pages is
        // left out, because it would delay the next collection and let more garbage pile up.
        self.next_collection_cpu_time = cpu_time() + collection_time * WORK_PER_COLLECTION;
    }

    /// Sleeps until an event arrives, and returns it. Returns `None` if a deadline comes first: a
    /// timer is due, the idle timeout has expired, or the rate-limited console must report how many
    /// lines it has dropped.
    fn wait(&mut self) -> Option<Event> {
        // The host limits how long the script computes. `set_busy` sends the host a message that
        // stops or restarts its clock, so that waiting does not count.
        let deadline = match self.current_task {
            None => Some(Instant::now() + self.idle_timeout),
            Some(_) => {
                self.api_state.host_channel.set_busy(false);
                let next_console_report = self.api_state.console.borrow().poll_deadline();
                let next_timer = self.api_state.jobs.poll_deadline();
                [next_timer, next_console_report].into_iter().flatten().min()
            }
        };

        let event = self.receive(deadline);
        if self.current_task.is_some() {
            self.api_state.host_channel.set_busy(true);
            let lines = self.api_state.console.borrow_mut().handle_tick(Instant::now());
            self.api_state.send_console_lines(lines);
        } else {
            // An event now means a new task. The host started its clock when it sent that task, so
            // only record the state, and send no message.
            self.api_state.host_channel.set_busy_silently(event.is_ok());
        }
        match event {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            // Does not happen in practice: the reader thread ends the whole process instead of
            // dropping its sender.
            Err(RecvTimeoutError::Disconnected) => kill_session_and_exit(),
        }
    }

    /// Waits for an event until `deadline`, or for ever if there is none. If the wait lasts longer
    /// than `FREE_MEMORY_AFTER`, frees memory meanwhile, because the script may then wait much longer.
    fn receive(&self, deadline: Option<Instant>) -> Result<Event, RecvTimeoutError> {
        let release_at = Instant::now() + FREE_MEMORY_AFTER;
        if deadline.is_none_or(|deadline_time| deadline_time > release_at) {
            match self.events.recv_timeout(FREE_MEMORY_AFTER) {
                Err(RecvTimeoutError::Timeout) => {
                    boa_gc::force_collect();
                    release_pages();
                }
                other => return other,
            }
        }
        match deadline {
            None => self.events.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(deadline_time) => {
                self.events.recv_timeout(deadline_time.saturating_duration_since(Instant::now()))
            }
        }
    }
}

/// Releases memory that a waiting script does not need: free heap memory, stack pages that only
/// deep calls needed, and pages of the interpreter's code.
fn release_pages() {
    // Ignore a failure: then the process only uses more memory.
    let _ = syscall::release_stack();
    syscall::give_back_memory();
}
