//! Runs users' scripts (`client.js` for `disco`, `cluster.js` for `discod`) in a child process with
//! limits, so that a faulty script cannot harm `disco` or `discod`.
//!
//! Scripts run in Boa, a JavaScript interpreter that cannot limit a script's resources: a string of
//! 2 GB aborts the process, an endless loop or a bad regular expression never returns, and the
//! memory of a loaded module is never freed. So a script runs in a child process, which is our own
//! binary executed again as `<self> __script`. The kernel limits its memory, and the parent process
//! (the host) limits its time. The child starts when a script must run and exits when it is idle.
//! Its memory therefore adds to the daemon's 10 MB only briefly.
//!
//! ```text
//!   host/   the parent's side: calls, spawning, time limits, errors ── frames on a socketpair (frame.rs) ──
//!   child/  the child's side, and the only one that knows Boa: memory limits, the engine, what scripts see (prelude/)
//! ```
//!
//! Both sides validate what a script declares, with the crate `disco_spec`.
//!
//! The child runs our code, but it may end at any instruction, for example when it reaches a limit.
//! The caller then gets an error that names the file and the hook, and the next call starts a new
//! child.

#![warn(unreachable_pub)]

mod child;
mod error;
mod frame;
mod globals;
mod host;
mod modules;

pub use child::child_main;
pub use error::ScriptError;
pub use frame::{Arg, Modules, ProjectContext};
pub use globals::globals;
pub use host::{
    Declarations, Exports, HostOps, Limits, ProviderModule, ProviderScript, ProviderScriptError,
    ScriptHost, ScriptOptions,
};
pub use modules::{
    CALLERS_ENV, LOCAL_RUN, ModuleError, check_names, data_type, is_built_in, read_file, resolve,
};
