//! Runs cluster.js, the user's script whose `configure()` declares services and registers
//! callbacks. The script runs in a child process (the *executor*), and this code runs in the
//! parent.
//!
//! The child exits when it is idle, which loses the callbacks. The next call starts a new child,
//! and runs `configure()` again to get them back. It must register the same callbacks in the same
//! order, so the responses that it got from outside APIs are recorded and replayed.

use std::pin::Pin;

use serde_json::Value;

use super::{
    NoAnswer, ScriptHost,
    declarations::Declarations,
    executor::State,
    options::{HostOps, ScriptOptions},
};
use crate::{
    error::{ScriptError, ScriptLocation},
    frame::{Arg, CallTarget, ScriptMode},
};
use disco_model::projects::script::RegistrationKind;

pub(super) const FILE: &str = "cluster.js";

impl ScriptHost {
    /// Creates a host for cluster.js. Starts no process yet.
    pub fn for_cluster(options: ScriptOptions) -> ScriptHost {
        ScriptHost::new(options, Some(FILE.to_owned()))
    }

    /// Runs cluster.js up to the end of its `configure()`, and returns the cluster's name and
    /// everything that the script has declared. The callbacks that it registers replace all earlier
    /// ones. `ops` carries out the script's calls to the cluster.
    pub async fn configure(
        &mut self,
        ops: &dyn HostOps,
    ) -> Result<(String, Declarations), ScriptError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            match self.configure_or_replay(ops).await {
                Ok((cluster_name, declared)) => {
                    self.registrations = Some(declared.registrations.clone());
                    return Ok((cluster_name, declared));
                }
                // The child has just reached its idle timeout. Try once more with a new one.
                Err(NoAnswer::ExitedWhileIdle) if attempt == 1 => self.stop(),
                Err(NoAnswer::ExitedWhileIdle) => {
                    return Err(self.repeated_exit_error(Some("configure()".into())));
                }
                Err(NoAnswer::Error(e)) => return Err(e),
            }
        }
    }

    /// Runs a new version of cluster.js as `configure` does, and also checks its exports for
    /// mistakes such as a misspelt function name, which give a warning or an error. Versions that
    /// the cluster has already stored skip this check, because they must keep running as they are.
    pub async fn plan(&mut self, ops: &dyn HostOps) -> Result<(String, Declarations), ScriptError> {
        let (cluster_name, mut declared) = self.configure(ops).await?;
        let exports = self.exports.as_ref().expect("configure() has loaded the module");
        let has_services = !declared.declaration.services.is_empty();
        let warnings = exports.check(has_services).map_err(|message| ScriptError::Failed {
            place: self.error_location(None),
            message,
            stack: String::new(),
        })?;
        declared.warnings.extend(warnings);
        Ok((cluster_name, declared))
    }

    /// Whether the script exports `leader` or `follower`, the hooks for a change of the node's
    /// role. Also true if its exports are not known yet.
    pub fn has_role_hooks(&self) -> bool {
        self.exports.as_ref().is_none_or(|exports| exports.has("leader") || exports.has("follower"))
    }

    /// Calls an exported hook of cluster.js, such as `leader`, with the cluster object and
    /// `argument`. Does nothing if the script does not export it. `ops` carries out the script's
    /// calls to the cluster.
    pub async fn hook(
        &mut self,
        name: &str,
        argument: Value,
        ops: &dyn HostOps,
    ) -> Result<(), ScriptError> {
        if self.exports.as_ref().is_some_and(|exports| !exports.has(name)) {
            // The exports are known from the last load, so we need not start a process.
            return Ok(());
        }
        // `Arg::Handle` stands for the cluster object. `State::Configured` makes sure that
        // `configure()` has run in the child before the hook is called.
        let args = vec![Arg::Handle, Arg::Json(argument)];
        self.call_live(CallTarget::Hook(name.to_owned()), args, State::Configured, ops)
            .await
            .map(drop)
    }

    /// Calls the callback at position `number` among those that the script has registered. An event
    /// handler gets `argument`, and a timer's callback gets none. `ops` carries out the script's
    /// calls to the cluster.
    pub async fn registered(
        &mut self,
        number: u32,
        argument: Value,
        ops: &dyn HostOps,
    ) -> Result<(), ScriptError> {
        let is_timer = matches!(
            self.callback_kind(number),
            Some(RegistrationKind::Every { .. } | RegistrationKind::Schedule(_))
        );
        let args = if is_timer { Vec::new() } else { vec![Arg::Json(argument)] };
        self.call_live(CallTarget::Registered(number), args, State::Configured, ops).await.map(drop)
    }

    /// Implements `disco eval`: evaluates the JavaScript `text`, and returns its printed value. The
    /// code can use the cluster object that `init()` of cluster.js returns. If there is no
    /// cluster.js, it gets an object without options for the cluster named `cluster`.
    pub async fn evaluate(
        &mut self,
        text: &str,
        cluster: &str,
        ops: &dyn HostOps,
    ) -> Result<String, ScriptError> {
        let target = CallTarget::Expression { text: text.to_owned(), cluster: cluster.to_owned() };
        let needed = if self.options.modules.has(FILE) { State::Initialized } else { State::Fresh };
        let value = self.call_live(target, Vec::new(), needed, ops).await?;
        Ok(value.as_str().unwrap_or_default().to_owned())
    }

    /// Calls `target`, a function of cluster.js or an expression, and returns its result. It runs
    /// in `Live` mode: its calls to the cluster take effect at once, whereas `configure()` only
    /// declares.
    ///
    /// First, the child process is started if necessary, and brought to `required_state`: only
    /// started, script loaded, `init()` run, or `configure()` run.
    async fn call_live(
        &mut self,
        target: CallTarget,
        args: Vec<Arg>,
        required_state: State,
        ops: &dyn HostOps,
    ) -> Result<Value, ScriptError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let outcome = match self.ensure_state(required_state, ops).await {
                Ok(()) => {
                    self.call_target(target.clone(), args.clone(), ScriptMode::Live, ops).await
                }
                Err(no_answer) => Err(no_answer),
            };
            match outcome {
                // The child has just reached its idle timeout. Try once more with a new one.
                Err(NoAnswer::ExitedWhileIdle) if attempt == 1 => self.stop(),
                // The new child has also exited before it read the request, so give up.
                Err(NoAnswer::ExitedWhileIdle) => return Err(self.repeated_exit_error(None)),
                Err(NoAnswer::Error(e)) => return Err(e),
                Ok(value) => return Ok(value),
            }
        }
    }

    /// Makes sure that a child process is running and has run cluster.js at least up to
    /// `required_state`. The states are, in order: `Fresh` (only started), `Loaded`, `Initialized`
    /// (`init()` has run) and `Configured` (`configure()` has run).
    ///
    /// The script's console output is discarded meanwhile, because an earlier run has shown it.
    async fn ensure_state(
        &mut self,
        required_state: State,
        ops: &dyn HostOps,
    ) -> Result<(), NoAnswer> {
        let silent_ops = SilentConsole(ops);
        // If the future of an earlier call was cancelled, the child is still busy with it. Stop
        // that child.
        self.stop_if_call_was_dropped();

        // Only a process is needed.
        if required_state == State::Fresh {
            if self.executor.is_none() {
                self.spawn().await.map_err(NoAnswer::Error)?;
            }
            return Ok(());
        }
        if required_state < State::Configured {
            // Load the script, and run `init()` if required. The mode `Recording` means that calls
            // to the cluster are collected as declarations instead of taking effect.
            let prepared = self.prepare(required_state, ScriptMode::Recording, &silent_ops).await;
            return prepared.map_err(NoAnswer::Error);
        }
        if self.state() == Some(State::Configured) {
            return Ok(());
        }

        // Run `configure()` again, with real or replayed responses, so that the child has the
        // script's callbacks.
        let (_, declared) = self.configure_or_replay(&silent_ops).await?;
        self.check_same_callbacks(&declared)
    }

    /// Checks that a new run of `configure()` has registered the same callbacks as the earlier run,
    /// if there was one. Otherwise stops the child, because callbacks are called by their position,
    /// and the wrong one could run.
    fn check_same_callbacks(&mut self, declared: &Declarations) -> Result<(), NoAnswer> {
        let expected = self.registrations.get_or_insert_with(|| declared.registrations.clone());
        if *expected == declared.registrations {
            return Ok(());
        }
        self.stop();
        Err(configure_error(OTHER_REGISTRATIONS.to_owned()))
    }

    /// Loads cluster.js if necessary, and calls its `init()` and `configure()`. Returns the
    /// cluster's name and the validated declarations.
    pub(super) async fn configure_once(
        &mut self,
        ops: &dyn HostOps,
    ) -> Result<(String, Declarations), NoAnswer> {
        // In this mode, the script's declarations are only collected, and not yet applied.
        let mode = ScriptMode::Recording;
        self.prepare(State::Loaded, mode, ops).await.map_err(NoAnswer::Error)?;

        let init = CallTarget::Hook("init".to_owned());
        let cluster_options = self.call_target(init, Vec::new(), mode, ops).await?;

        // The argument of `configure()` is the cluster object that `init()` has returned.
        let args = vec![Arg::Handle];
        let declared_json = self.call_target(CallTarget::Configure, args, mode, ops).await?;

        let declared =
            Declarations::read(&declared_json, &cluster_options).map_err(configure_error)?;
        let cluster_name = cluster_options["name"].as_str().unwrap_or_default().to_owned();
        Ok((cluster_name, declared))
    }

    fn callback_kind(&self, number: u32) -> Option<&RegistrationKind> {
        self.registrations.as_ref()?.get(number as usize)?.as_ref()
    }

    /// Describes a registration as the script's author wrote it, for error messages.
    pub(super) fn callback_label(&self, number: u32) -> String {
        self.callback_kind(number)
            .map_or_else(|| format!("registration {number}"), ToString::to_string)
    }
}

/// Creates the error for a mistake in what `configure()` has declared.
fn configure_error(message: String) -> NoAnswer {
    let place = ScriptLocation { file: FILE.to_owned(), hook: Some("configure()".to_owned()) };
    NoAnswer::Error(ScriptError::Failed { place, message, stack: String::new() })
}

const OTHER_REGISTRATIONS: &str = "it registered different functions than last time (every, on): \
                                   the script executor has restarted, and Disco identifies these \
                                   functions by their order, so always register them in the same \
                                   order";

/// Discards console output. Used when a script is evaluated again to restore its registered
/// functions. The first evaluation has already printed the same output.
struct SilentConsole<'a>(&'a dyn HostOps);

impl HostOps for SilentConsole<'_> {
    fn call<'a>(
        &'a self,
        op: &'a str,
        args: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        self.0.call(op, args)
    }

    fn console(&self, _: &str, _: &str) {}
}
