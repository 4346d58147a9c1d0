//! Loads a user's JavaScript module and calls its exported functions (hooks). Each call returns a
//! value or an error message for the user.
//!
//! The script runs in a child process (the executor), which exits when it is idle, and may crash or
//! be killed. So a call may have to start a new child and evaluate the module again. While the
//! script runs, the caller's `HostOps` prints its output and carries out its calls to the cluster.

mod clock;
mod cluster;
mod declarations;
mod executor;
mod exports;
mod options;
mod provider;
mod recording;

pub use declarations::Declarations;
pub use exports::Exports;
pub use options::{HostOps, Limits, ScriptOptions};
pub use provider::{ProviderModule, ProviderScript, ProviderScriptError};

use std::{io, os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use serde_json::Value;

use self::{
    clock::{Clock, ExceededLimit, TimeLimits},
    executor::{Executor, KillCause, State},
    recording::Recording,
};
use super::{
    error::{ScriptError, ScriptLocation},
    frame::{Arg, CallTarget, ScriptMode, ToChild, ToHost},
};
use disco_model::projects::script::RegistrationKind;
use disco_os::syscall;

/// One script, and its executor process if one is running.
pub struct ScriptHost {
    options: ScriptOptions,
    executor: Option<Executor>,
    /// The name of the script's main module, once it is known.
    file: Option<String>,
    /// What triggers each callback that the last `configure()` of cluster.js has registered.
    registrations: Option<Vec<Option<RegistrationKind>>>,
    /// The responses to the `fetch` and `run` calls of `configure()`, to be replayed in later runs.
    recording: Recording,
    /// The exports found by the last load.
    exports: Option<Exports>,
}

/// Why the executor has not answered a request.
enum NoAnswer {
    /// The executor reached its idle timeout and exited before it read the request.
    ExitedWhileIdle,
    Error(ScriptError),
}

impl ScriptHost {
    fn new(options: ScriptOptions, file: Option<String>) -> ScriptHost {
        let recording = Recording::default();
        ScriptHost { options, executor: None, file, registrations: None, recording, exports: None }
    }

    /// Starts the executor, so that a binary that can't be executed is reported before anything
    /// else happens.
    ///
    /// # Errors
    /// [`ScriptError::Start`].
    pub async fn start(options: ScriptOptions) -> Result<ScriptHost, ScriptError> {
        let mut host = ScriptHost::new(options, None);
        host.spawn().await?;
        Ok(host)
    }

    /// Evaluates the module `file`, such as `client.js`, and returns its exports. Later calls go to
    /// this module. `ops` prints the script's output and carries out its operations.
    ///
    /// # Errors
    /// Any [`ScriptError`]. The next call then starts a new executor.
    pub async fn load(&mut self, file: &str, ops: &dyn HostOps) -> Result<Exports, ScriptError> {
        self.file = Some(file.to_owned());
        self.stop_if_loaded();
        self.load_main_module(ScriptMode::Client, ops).await
    }

    /// Calls the script's exported function `hook`, and returns its result as JSON. The hook `init`
    /// returns a cluster object, whose JSON consists of the cluster's options.
    ///
    /// If the child process has ended since the last call, a new one evaluates the module again. So
    /// scripts must keep their state in the cluster, not in variables.
    ///
    /// # Errors
    /// Any [`ScriptError`]. The next call then starts a new child, except after
    /// [`ScriptError::Failed`].
    ///
    /// # Panics
    /// If no module was loaded before.
    pub async fn call(
        &mut self,
        hook: &str,
        args: Vec<Arg>,
        ops: &dyn HostOps,
    ) -> Result<Value, ScriptError> {
        assert!(self.file.is_some(), "load() must be called before call()");
        // `Arg::Handle` stands for the cluster object, so `init()` must have run to create it.
        let needs_cluster_object = args.contains(&Arg::Handle);
        let required_state = if needs_cluster_object { State::Initialized } else { State::Loaded };
        let mut attempt = 0;
        loop {
            attempt += 1;
            self.prepare(required_state, ScriptMode::Client, ops).await?;
            let target = CallTarget::Hook(hook.to_owned());

            // The script's process exits when it is idle, and may have done so just now. In that
            // case, try once more with a new process.
            match self.call_target(target, args.clone(), ScriptMode::Client, ops).await {
                Err(NoAnswer::ExitedWhileIdle) if attempt == 1 => self.stop(),
                Err(NoAnswer::ExitedWhileIdle) => {
                    return Err(self.repeated_exit_error(Some(format!("{hook}()"))));
                }
                Err(NoAnswer::Error(e)) => return Err(e),
                Ok(value) => return Ok(value),
            }
        }
    }

    /// Returns the executor's process id, if an executor is running.
    pub fn pid(&self) -> Option<u32> {
        self.executor.as_ref().map(Executor::pid)
    }

    /// Resolves when the executor has exited (because it was idle) or was killed, and reaps it.
    /// Resolves at once if no executor is running.
    pub async fn gone(&mut self) {
        if let Some(executor) = &mut self.executor {
            executor.gone().await;
        }
        self.stop();
    }

    /// Kills the executor and the programs that it started.
    pub fn stop(&mut self) {
        if let Some(executor) = self.executor.take() {
            executor.reap();
        }
    }

    fn state(&self) -> Option<State> {
        self.executor.as_ref().map(|executor| executor.state)
    }

    /// Stops the executor if it has already loaded something, because an executor can load only one
    /// module graph.
    fn stop_if_loaded(&mut self) {
        if self.state().is_some_and(|state| state != State::Fresh) {
            self.stop();
        }
    }

    /// Stops the child if the future of its last call was dropped before the answer came. The child
    /// is then still working on that call, and cannot be used for another.
    fn stop_if_call_was_dropped(&mut self) {
        if self.state() == Some(State::Working) {
            self.stop();
        }
    }

    /// Makes sure that a child process is running and has loaded the script. If `required_state` is
    /// `Initialized` or later, also makes sure that the script's `init()` has run.
    async fn prepare(
        &mut self,
        required_state: State,
        mode: ScriptMode,
        ops: &dyn HostOps,
    ) -> Result<(), ScriptError> {
        self.stop_if_call_was_dropped();

        let needs_load = matches!(self.state(), None | Some(State::Fresh));
        if needs_load {
            self.load_main_module(mode, ops).await?;
        }

        let needs_init =
            required_state >= State::Initialized && self.state() == Some(State::Loaded);
        if needs_init {
            let init = CallTarget::Hook("init".to_owned());
            match self.call_target(init, Vec::new(), mode, ops).await {
                Ok(_) => {}
                // The child has just reached its idle timeout. The caller's next request fails in
                // the same way, and is then retried.
                Err(NoAnswer::ExitedWhileIdle) => {}
                Err(NoAnswer::Error(e)) => return Err(e),
            }
        }
        Ok(())
    }

    /// Evaluates the script's main module in the child process, which is started if necessary, and
    /// returns the module's exports.
    async fn load_main_module(
        &mut self,
        mode: ScriptMode,
        ops: &dyn HostOps,
    ) -> Result<Exports, ScriptError> {
        let file = self.file.clone().expect("load() or for_cluster() set it");
        let time_limits = self.time_limits(mode, Some(self.options.limits.init));
        let mut attempt = 0;
        loop {
            attempt += 1;
            if self.executor.is_none() {
                self.spawn().await?;
            }
            let request = ToChild::Load { file: file.clone(), mode };
            // The `None`s below mean that errors name no hook, because none is being called.
            match self.exchange(request, time_limits, None, ops).await {
                Ok(ToHost::Loaded { hooks, values, unexported }) => {
                    self.set_state(State::Loaded);
                    let exports = Exports { hooks, non_functions: values, unexported };
                    self.exports = Some(exports.clone());
                    return Ok(exports);
                }
                Ok(_) => return Err(self.unexpected_answer(None)),
                // The child has just reached its idle timeout. Try once more with a new one.
                Err(NoAnswer::ExitedWhileIdle) if attempt == 1 => self.stop(),
                Err(NoAnswer::ExitedWhileIdle) => return Err(self.repeated_exit_error(None)),
                Err(NoAnswer::Error(e)) => {
                    // A module that failed to evaluate cannot be evaluated again in the same
                    // context.
                    self.stop();
                    return Err(e);
                }
            }
        }
    }

    /// Calls `target`, a function of the script or an expression, in the running child process, and
    /// returns its result. Also tracks the child's state, which says whether the script's `init()`
    /// and `configure()` have run.
    async fn call_target(
        &mut self,
        target: CallTarget,
        args: Vec<Arg>,
        mode: ScriptMode,
        ops: &dyn HostOps,
    ) -> Result<Value, NoAnswer> {
        let name = self.name_in_errors(&target);
        let time_limits = self.time_limits(mode, self.wall_time_limit(&target, mode));
        let state_before = self.state().unwrap_or(State::Fresh);
        let state_after_success = match &target {
            CallTarget::Hook(hook) if hook == "init" => State::Initialized,
            CallTarget::Configure => State::Configured,
            _ => state_before,
        };

        let request = ToChild::Call { target, args, mode };
        match self.exchange(request, time_limits, Some(name.clone()), ops).await {
            Ok(ToHost::Done { value }) => {
                self.set_state(state_after_success);
                Ok(value)
            }
            Ok(_) => Err(NoAnswer::Error(self.unexpected_answer(Some(name)))),
            // The script has thrown an exception. The child can still be used.
            Err(NoAnswer::Error(e @ ScriptError::Failed { .. })) => {
                self.set_state(state_before);
                Err(NoAnswer::Error(e))
            }
            Err(other) => Err(other),
        }
    }

    /// Returns how error messages refer to `target`, like `leader()`.
    fn name_in_errors(&self, target: &CallTarget) -> String {
        match target {
            CallTarget::Hook(name) => format!("{name}()"),
            CallTarget::Configure => "configure()".to_owned(),
            CallTarget::Registered(number) => self.callback_label(*number),
            CallTarget::Expression { .. } => "eval".to_owned(),
        }
    }

    /// Returns how long a call of `target` may take from start to end, or `None` for no limit.
    fn wall_time_limit(&self, target: &CallTarget, mode: ScriptMode) -> Option<Duration> {
        let limits = &self.options.limits;
        match target {
            CallTarget::Hook(name) if name == "init" => Some(limits.init),
            CallTarget::Configure => Some(limits.configure),
            // client.js may wait for a long time, for example for machines to boot.
            _ if mode == ScriptMode::Client => None,
            _ => Some(limits.hook),
        }
    }

    /// Sends `request` to the child process, and returns its answer. `hook` names the called
    /// function in error messages.
    ///
    /// If the child exceeds `time_limits` or fails, it is killed, and the error says why.
    /// `NoAnswer::ExitedWhileIdle` means that it had already exited, so the caller can retry with a
    /// new one.
    async fn exchange(
        &mut self,
        request: ToChild,
        time_limits: TimeLimits,
        hook: Option<String>,
        ops: &dyn HostOps,
    ) -> Result<ToHost, NoAnswer> {
        let place = self.error_location(hook);
        let Some(executor) = self.executor.as_mut() else { return Err(NoAnswer::ExitedWhileIdle) };
        executor.state = State::Working;
        // A child that needed much CPU time to start is on a slow processor, and gets more time.
        let time_limits = time_limits.stretched(executor.start_cpu);
        let mut clock = Clock::new(time_limits, executor.sample_cpu_time());
        match executor.serve(&request, &mut clock, ops).await {
            // The script has thrown an exception.
            Ok(ToHost::Failed { message, stack }) => {
                Err(NoAnswer::Error(ScriptError::Failed { place, message, stack }))
            }
            Ok(answer) => Ok(answer),
            Err(cause) => Err(self.kill_and_explain(cause, place, time_limits)),
        }
    }

    /// Kills the child process, which cannot be used any more because of `cause`, and returns the
    /// reason to report. `place` names the script's file and function for the message.
    fn kill_and_explain(
        &mut self,
        cause: KillCause,
        place: ScriptLocation,
        limits: TimeLimits,
    ) -> NoAnswer {
        let (status, stderr) = self.executor.take().map(Executor::reap).unwrap_or_default();
        let error = match cause {
            KillCause::TimeLimit(exceeded) => match exceeded {
                ExceededLimit::CpuWithoutPause => {
                    ScriptError::Hung { place, limit: limits.cpu_without_pause }
                }
                ExceededLimit::CpuTotal => {
                    ScriptError::CpuTimeExceeded { place, limit: limits.cpu_total }
                }
                ExceededLimit::WallTime => {
                    ScriptError::TooLong { place, limit: limits.wall_time.unwrap_or_default() }
                }
                ExceededLimit::Starved => ScriptError::Overloaded { place },
            },
            KillCause::Communication(source) => ScriptError::Communication { place, source },
            KillCause::SocketClosed => {
                return exit_reason(place, status, stderr, self.options.limits.memory_bytes);
            }
        };
        NoAnswer::Error(error)
    }

    /// Starts the child process, sends it the script's modules and limits, and waits until it is
    /// ready. The script is not evaluated yet.
    async fn spawn(&mut self) -> Result<(), ScriptError> {
        let start_error =
            |source| ScriptError::Start { exe: self.options.exe.display().to_string(), source };
        let start_message = self.start_message();
        let mut executor = Executor::spawn(&self.options).map_err(start_error)?;
        if let Err(e) = executor.handshake(&start_message).await {
            let (status, stderr) = executor.reap();
            if e.kind() == io::ErrorKind::TimedOut {
                return Err(ScriptError::Overloaded { place: self.error_location(None) });
            }
            return Err(start_error(io::Error::new(e.kind(), format!("{e} ({status}) {stderr}"))));
        }
        self.executor = Some(executor);
        Ok(())
    }

    /// Builds the first message to the child, with those of the script's options that the child
    /// itself applies.
    fn start_message(&self) -> ToChild {
        let limits = &self.options.limits;
        ToChild::Start {
            modules: self.options.modules.clone(),
            home: self.options.project_context.clone(),
            memory_bytes: limits.memory_bytes,
            idle_ms: u64::try_from(limits.idle.as_millis()).unwrap_or(u64::MAX),
            commands_max: limits.commands_max,
            rehearsal: self.options.dry_run,
            confined: self.options.confined,
            converts_values: self.options.legacy_value_conversion,
        }
    }

    /// Returns the time limits for one load or call. `whole` is its wall-time limit, if it has one.
    fn time_limits(&self, mode: ScriptMode, whole: Option<Duration>) -> TimeLimits {
        TimeLimits {
            cpu_without_pause: self.options.limits.busy,
            cpu_total: self.options.limits.total,
            wall_time: whole,
            counts_waiting_for_host: mode != ScriptMode::Client,
        }
    }

    fn set_state(&mut self, state: State) {
        if let Some(executor) = &mut self.executor {
            executor.state = state;
        }
    }

    fn error_location(&self, hook: Option<String>) -> ScriptLocation {
        ScriptLocation { file: self.file.clone().unwrap_or_default(), hook }
    }

    /// Stops a child whose answer does not fit the request, and returns the error for that.
    fn unexpected_answer(&mut self, hook: Option<String>) -> ScriptError {
        self.stop();
        ScriptError::Communication {
            place: self.error_location(hook),
            source: io::Error::new(io::ErrorKind::InvalidData, "it answered a different request"),
        }
    }

    /// Returns the error for an executor that has exited twice in a row before it read the request.
    fn repeated_exit_error(&mut self, hook: Option<String>) -> ScriptError {
        ScriptError::Communication {
            place: self.error_location(hook),
            source: io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "it exits immediately after starting",
            ),
        }
    }
}

impl Drop for ScriptHost {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Explains why the script's process has exited without an answer, from its exit `status` and its
/// `error_output`. A successful exit means that the process was idle, which is no error. `location`
/// names the file and hook, and `limit_bytes` is the memory limit, both for the message.
fn exit_reason(
    location: ScriptLocation,
    status: ExitStatus,
    error_output: String,
    limit_bytes: u64,
) -> NoAnswer {
    // Rust prints one of these texts when memory runs out. "capacity overflow" comes from a
    // collection that gets too large, and the other two come from the allocator.
    let out_of_memory = ["memory allocation of", "capacity overflow", "out of memory"]
        .iter()
        .any(|pattern| error_output.contains(pattern));
    NoAnswer::Error(match status.signal() {
        None if status.success() => return NoAnswer::ExitedWhileIdle,
        _ if out_of_memory => ScriptError::Memory { place: location, limit_bytes },
        _ if error_output.contains("overflowed its stack") => {
            ScriptError::Stack { place: location }
        }
        Some(
            signal @ (syscall::SIGKILL | syscall::SIGTERM | syscall::SIGINT | syscall::SIGHUP),
        ) => ScriptError::Killed { place: location, signal },
        _ => ScriptError::Crashed {
            place: location,
            status,
            last_error_line: error_output.lines().last().unwrap_or("no error message").to_owned(),
        },
    })
}
