//! The interface through which the rest of the program loads a script and calls its hooks (exported
//! functions). Each call returns a value or an error message for the user.
//!
//! The script runs in a child process, the executor. The executor may end at any time, because it
//! was idle, it was killed, or its script crashed it. A call uses the running process, or starts a
//! new one and evaluates the module again.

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
    clock::{Clock, TimeLimits, Verdict},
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
    file: Option<String>,
    /// What the last configure() of cluster.js has registered.
    registrations: Option<Vec<Option<RegistrationKind>>>,
    recording: Recording,
    /// The exports found by the last load.
    exports: Option<Exports>,
}

/// Why the executor has not answered a request.
enum NoAnswer {
    /// The executor reached its idle timeout and exited before it read the request.
    Idled,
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

    /// Evaluates the module `file` (a name inside the modules: `client.js`).
    ///
    /// # Errors
    /// Any [`ScriptError`]. The next call then starts a new executor.
    pub async fn load(&mut self, file: &str, ops: &dyn HostOps) -> Result<Exports, ScriptError> {
        self.file = Some(file.to_owned());
        self.make_fresh();
        self.load_again(ScriptMode::Client, ops).await
    }

    /// Calls the exported function `hook`. If the executor has ended since the last call, this
    /// function first evaluates the module again. If the hook takes the cluster as an argument,
    /// init() is then called again too. So scripts must keep their state in the cluster, not in
    /// variables.
    ///
    /// Returns the hook's result as JSON; for `init`, the options of the cluster that it returned.
    ///
    /// # Errors
    /// Any [`ScriptError`]. The next call then starts a new executor, except after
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
        let needed = if args.contains(&Arg::Handle) { State::Initialized } else { State::Loaded };
        let mut attempt = 0;
        loop {
            attempt += 1;
            self.prepare(needed, ScriptMode::Client, ops).await?;
            let target = CallTarget::Hook(hook.to_owned());
            match self.call_target(target, args.clone(), ScriptMode::Client, ops).await {
                Err(NoAnswer::Idled) if attempt == 1 => self.stop(),
                Err(NoAnswer::Idled) => return Err(self.gone_error(Some(format!("{hook}()")))),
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
    fn make_fresh(&mut self) {
        if self.state().is_some_and(|state| state != State::Fresh) {
            self.stop();
        }
    }

    /// Makes sure that an executor is running and has loaded the module. Also calls init() if
    /// `needed` requires it.
    async fn prepare(
        &mut self,
        needed: State,
        mode: ScriptMode,
        ops: &dyn HostOps,
    ) -> Result<(), ScriptError> {
        if self.state() == Some(State::Working) {
            self.stop();
        }
        if self.state().is_none_or(|state| state == State::Fresh) {
            self.load_again(mode, ops).await?;
        }
        if needed >= State::Initialized && self.state() == Some(State::Loaded) {
            match self.call_target(CallTarget::Hook("init".to_owned()), Vec::new(), mode, ops).await
            {
                Ok(_) => {}
                // The executor has just exited because it was idle. The next call notices this too,
                // and retries once.
                Err(NoAnswer::Idled) => {}
                Err(NoAnswer::Error(e)) => return Err(e),
            }
        }
        Ok(())
    }

    /// Evaluates the module, and starts an executor first if none is running. Retries once if the
    /// executor has just exited because it was idle.
    async fn load_again(
        &mut self,
        mode: ScriptMode,
        ops: &dyn HostOps,
    ) -> Result<Exports, ScriptError> {
        let file = self.file.clone().expect("load() or for_cluster() set it");
        let bounds = self.bounds(mode, Some(self.options.limits.init));
        let mut attempt = 0;
        loop {
            attempt += 1;
            if self.executor.is_none() {
                self.spawn().await?;
            }
            match self.exchange(ToChild::Load { file: file.clone(), mode }, bounds, None, ops).await
            {
                Ok(ToHost::Loaded { hooks, values, unexported }) => {
                    self.set_state(State::Loaded);
                    let exports = Exports { hooks, values, unexported };
                    self.exports = Some(exports.clone());
                    return Ok(exports);
                }
                Ok(_) => return Err(self.unexpected_answer(None)),
                Err(NoAnswer::Idled) if attempt == 1 => self.stop(),
                Err(NoAnswer::Idled) => return Err(self.gone_error(None)),
                Err(NoAnswer::Error(e)) => {
                    // A module that failed to evaluate cannot be evaluated again in the same
                    // context.
                    self.stop();
                    return Err(e);
                }
            }
        }
    }

    /// Calls `target` in the running executor, and updates the executor's state.
    async fn call_target(
        &mut self,
        target: CallTarget,
        args: Vec<Arg>,
        mode: ScriptMode,
        ops: &dyn HostOps,
    ) -> Result<Value, NoAnswer> {
        let label = match &target {
            CallTarget::Hook(name) => format!("{name}()"),
            CallTarget::Configure => "configure()".to_owned(),
            CallTarget::Registered(number) => self.label(*number),
            CallTarget::Expression { .. } => "eval".to_owned(),
        };

        // Choose the wall-time limit, and the state that a successful call leads to.
        let before = self.state().unwrap_or(State::Fresh);
        let (whole, after) = match (&target, mode) {
            (CallTarget::Hook(name), _) if name == "init" => {
                (Some(self.options.limits.init), State::Initialized)
            }
            (CallTarget::Configure, _) => (Some(self.options.limits.configure), State::Configured),
            (_, ScriptMode::Client) => (None, before),
            _ => (Some(self.options.limits.hook), before),
        };
        let bounds = self.bounds(mode, whole);
        match self
            .exchange(ToChild::Call { target, args, mode }, bounds, Some(label.clone()), ops)
            .await
        {
            Ok(ToHost::Done { value }) => {
                self.set_state(after);
                Ok(value)
            }
            Ok(_) => Err(NoAnswer::Error(self.unexpected_answer(Some(label)))),
            Err(NoAnswer::Error(e @ ScriptError::Failed { .. })) => {
                self.set_state(before);
                Err(NoAnswer::Error(e))
            }
            Err(other) => Err(other),
        }
    }

    /// Sends a request to the executor, and carries out the script's calls with `ops` until the
    /// executor answers or must be stopped.
    async fn exchange(
        &mut self,
        request: ToChild,
        bounds: TimeLimits,
        hook: Option<String>,
        ops: &dyn HostOps,
    ) -> Result<ToHost, NoAnswer> {
        let place = self.place(hook);
        let Some(executor) = self.executor.as_mut() else { return Err(NoAnswer::Idled) };
        executor.state = State::Working;
        let bounds = bounds.stretched(executor.start_cpu);
        let mut clock = Clock::new(bounds, executor.look());
        let ended = match executor.serve(&request, &mut clock, ops).await {
            Ok(ToHost::Failed { message, stack }) => {
                return Err(NoAnswer::Error(ScriptError::Failed { place, message, stack }));
            }
            Ok(answer) => return Ok(answer),
            Err(ended) => ended,
        };

        // The executor cannot be used any more. Kill it, and report why.
        let (status, words) = self.executor.take().map(Executor::reap).unwrap_or_default();
        Err(match ended {
            KillCause::Bound(Verdict::Hung) => {
                NoAnswer::Error(ScriptError::Hung { place, limit: bounds.busy })
            }
            KillCause::Bound(Verdict::Greedy) => {
                NoAnswer::Error(ScriptError::Greedy { place, limit: bounds.total })
            }
            KillCause::Bound(Verdict::TooLong) => NoAnswer::Error(ScriptError::TooLong {
                place,
                limit: bounds.whole.unwrap_or_default(),
            }),
            KillCause::Bound(Verdict::Starved) => {
                NoAnswer::Error(ScriptError::Overloaded { place })
            }
            KillCause::Talk(source) => NoAnswer::Error(ScriptError::Talk { place, source }),
            KillCause::Gone => exit_reason(place, status, words, self.options.limits.memory_bytes),
        })
    }

    /// Starts an executor, and waits until it is ready.
    async fn spawn(&mut self) -> Result<(), ScriptError> {
        let failed =
            |source| ScriptError::Start { exe: self.options.exe.display().to_string(), source };
        let limits = &self.options.limits;
        let start = ToChild::Start {
            modules: self.options.modules.clone(),
            home: self.options.home.clone(),
            memory_bytes: limits.memory_bytes,
            idle_ms: u64::try_from(limits.idle.as_millis()).unwrap_or(u64::MAX),
            commands_max: limits.commands_max,
            rehearsal: self.options.rehearsal,
            confined: self.options.confined,
            converts_values: self.options.converts_values,
        };
        let mut executor = Executor::spawn(&self.options).map_err(failed)?;
        if let Err(e) = executor.handshake(&start).await {
            let (status, words) = executor.reap();
            if e.kind() == io::ErrorKind::TimedOut {
                return Err(ScriptError::Overloaded { place: self.place(None) });
            }
            return Err(failed(io::Error::new(e.kind(), format!("{e} ({status}) {words}"))));
        }
        self.executor = Some(executor);
        Ok(())
    }

    fn bounds(&self, mode: ScriptMode, whole: Option<Duration>) -> TimeLimits {
        TimeLimits {
            busy: self.options.limits.busy,
            total: self.options.limits.total,
            whole,
            asking_counts: mode != ScriptMode::Client,
        }
    }

    fn set_state(&mut self, state: State) {
        if let Some(executor) = &mut self.executor {
            executor.state = state;
        }
    }

    fn place(&self, hook: Option<String>) -> ScriptLocation {
        ScriptLocation { file: self.file.clone().unwrap_or_default(), hook }
    }

    fn unexpected_answer(&mut self, hook: Option<String>) -> ScriptError {
        self.stop();
        ScriptError::Talk {
            place: self.place(hook),
            source: io::Error::new(io::ErrorKind::InvalidData, "it answered a different request"),
        }
    }

    /// Returns the error for an executor that has exited twice in a row before it read the request.
    fn gone_error(&mut self, hook: Option<String>) -> ScriptError {
        ScriptError::Talk {
            place: self.place(hook),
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

/// Turns a dead executor's exit status and its output on stderr into an error.
fn exit_reason(
    place: ScriptLocation,
    status: ExitStatus,
    words: String,
    limit_bytes: u64,
) -> NoAnswer {
    // Rust prints one of these texts when memory runs out. "capacity overflow" comes from a
    // collection that gets too large, and the other two come from the allocator.
    let out_of_memory = ["memory allocation of", "capacity overflow", "out of memory"]
        .iter()
        .any(|sign| words.contains(sign));
    NoAnswer::Error(match status.signal() {
        None if status.success() => return NoAnswer::Idled,
        _ if out_of_memory => ScriptError::Memory { place, limit_bytes },
        _ if words.contains("overflowed its stack") => ScriptError::Stack { place },
        Some(
            signal @ (syscall::SIGKILL | syscall::SIGTERM | syscall::SIGINT | syscall::SIGHUP),
        ) => ScriptError::Killed { place, signal },
        _ => ScriptError::Crashed {
            place,
            status,
            words: words.lines().last().unwrap_or("no error message").to_owned(),
        },
    })
}
