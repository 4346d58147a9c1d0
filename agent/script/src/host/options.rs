//! The options for running a script: its modules, its limits, and the functions that it may call.

use std::{collections::BTreeMap, path::PathBuf, pin::Pin, time::Duration};

use serde_json::Value;

use crate::frame::{Modules, ProjectContext};
use disco_model::base::limits::{
    EXTERNAL_COMMANDS_MAX, SCRIPT_BUSY_MS_MAX, SCRIPT_CONFIGURE_MS_MAX, SCRIPT_HOOK_MS_MAX,
    SCRIPT_IDLE_MS, SCRIPT_INIT_MS_MAX, SCRIPT_MEMORY_BYTES_MAX, SCRIPT_TIME_MS_MAX,
};

/// The functions that the caller provides for the script.
pub trait HostOps {
    /// Carries out an operation for the script. `op` is its name, like `cluster.scale`, `key.get`
    /// or `ask`. `args` is an object with the operation's arguments, in which the field `cluster`
    /// has the cluster's options. The text of an error becomes the message of the script's
    /// exception.
    fn call<'a>(
        &'a self,
        op: &'a str,
        args: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>>;
    /// Prints a line of the script's console; `level`: log, info, warn, error, debug.
    fn console(&self, level: &str, text: &str);
    /// Reports a call that was refused for lack of a permission. The script gets an exception too,
    /// but may catch it.
    fn refused(&self, _why: &str) {}
}

/// What to run, and within which limits.
#[derive(Clone, Debug)]
pub struct ScriptOptions {
    /// The binary to execute as `exe __script`; usually `ScriptOptions::this_binary`.
    pub exe: PathBuf,
    pub modules: Modules,
    /// The cluster and project of a cluster.js; `None` for client.js.
    pub project_context: Option<ProjectContext>,
    /// The script's `ENV`; `None`: the environment of this process.
    pub environment: Option<BTreeMap<String, String>>,
    pub limits: Limits,
    /// Run the script only to collect its declarations. Refuse `run` and `fetch`, because they
    /// would have real effects.
    pub dry_run: bool,
    /// Isolate the script from the machine that runs it: refuse `run`, and refuse `fetch` for the
    /// addresses that only this machine can reach.
    pub confined: bool,
    /// Set for a script that an earlier release has stored, so that it behaves as it did then. A
    /// secret inside a string becomes `[object Object]`, and values that JSON cannot represent are
    /// dropped silently.
    pub legacy_value_conversion: bool,
}

impl ScriptOptions {
    pub fn new(modules: Modules) -> ScriptOptions {
        ScriptOptions {
            exe: Self::this_binary(),
            modules,
            project_context: None,
            environment: None,
            limits: Limits::default(),
            dry_run: false,
            confined: false,
            legacy_value_conversion: false,
        }
    }

    /// Returns the path of this process's own binary. It works even after an upgrade has replaced
    /// the file.
    pub(crate) fn this_binary() -> PathBuf {
        disco_os::syscall::this_program()
    }
}

/// The limits of a script; the defaults are in `agent/model/src/base/limits.rs`.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How much memory the script may use, in addition to what the executor (the process that runs
    /// it) needs without a script.
    pub memory_bytes: u64,
    /// How much CPU time the script may use without a pause.
    pub busy: Duration,
    /// How much CPU time one hook may use in total.
    pub total: Duration,
    /// The wall-time limit for loading the module. The same limit applies to init(). In client.js,
    /// time in which the script waits for the host does not count.
    pub init: Duration,
    /// The wall-time limit for configure() in cluster.js.
    pub configure: Duration,
    /// The wall-time limit for each of the other hooks in cluster.js.
    pub hook: Duration,
    /// The executor exits after this long without work.
    pub idle: Duration,
    /// How many programs started with `run()` may be running at the same time.
    pub commands_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            memory_bytes: SCRIPT_MEMORY_BYTES_MAX,
            busy: Duration::from_millis(SCRIPT_BUSY_MS_MAX),
            total: Duration::from_millis(SCRIPT_TIME_MS_MAX),
            init: Duration::from_millis(SCRIPT_INIT_MS_MAX),
            configure: Duration::from_millis(SCRIPT_CONFIGURE_MS_MAX),
            hook: Duration::from_millis(SCRIPT_HOOK_MS_MAX),
            idle: Duration::from_millis(SCRIPT_IDLE_MS),
            commands_max: EXTERNAL_COMMANDS_MAX,
        }
    }
}
