//! Loads client.js and calls the functions that it exports (its hooks). A child process runs them.

use crate::{
    folder::context::Context, project::options::Options, script::ops::Ops,
    terminal::message::Failure,
};
use disco_os::syscall;
use disco_script::{Arg, Exports, Modules, ScriptError, ScriptHost, ScriptOptions};
use futures_lite::future::or;

const FILE: &str = "client.js";

pub struct Script {
    host: ScriptHost,
    exports: Exports,
}

impl Script {
    /// Whether this command should use a client.js: the folder has one, and the command is not a
    /// local run, as with `--local`.
    pub fn is_there(context: &Context) -> bool {
        !context.is_local_run && context.folder.join(FILE).exists()
    }

    /// # Errors
    /// There is no client.js.
    pub fn must_be_there(context: &Context) -> Result<(), Failure> {
        if Script::is_there(context) {
            return Ok(());
        }
        Err(Failure::error(format!("there is no client.js in {}", context.folder.display()))
            .hint("`disco init` writes the files of a new project; use `--dir` for another folder"))
    }

    /// Starts a child process, and loads client.js in it. `ops` carries out the operations that the
    /// script requests.
    ///
    /// # Errors
    /// There is no client.js, or it does not load.
    pub async fn load(context: &Context, ops: &Ops) -> Result<Script, Failure> {
        Script::must_be_there(context)?;
        let mut host =
            ScriptHost::start(ScriptOptions::new(Modules::Folder(context.folder.clone())))
                .await
                .map_err(|e| broke(&e))?;
        let exports = host.load(FILE, ops).await.map_err(|e| broke(&e))?;
        Ok(Script { host, exports })
    }

    pub fn has(&self, hook: &str) -> bool {
        self.exports.has(hook)
    }

    /// # Errors
    /// client.js does not export this function.
    pub fn require(&self, hook: &str, example: &str) -> Result<(), Failure> {
        if self.has(hook) {
            return Ok(());
        }
        Err(Failure::error(format!("client.js does not export `{hook}`"))
            .hint(format!("it needs `{example}`")))
    }

    /// Calls `init()`, which returns the cluster's options.
    ///
    /// # Errors
    /// `init()` throws, exceeds a limit, or returns no cluster.
    pub async fn init(&mut self, ops: &Ops) -> Result<Options, Failure> {
        self.require(
            "init",
            "export async function init() { … return new Cluster({ name, provider }); }",
        )?;
        let value = self.host.call("init", Vec::new(), ops).await.map_err(|e| broke(&e))?;
        Options::read(&value).ok_or_else(|| {
            Failure::error("init() of client.js returned no cluster")
                .hint("it has to `return new Cluster({ name, provider })`")
        })
    }

    /// Calls `hook`, a function that client.js exports, with the cluster that `init()` returned.
    /// `ops` carries out the operations that the script requests.
    ///
    /// # Errors
    /// The hook throws or exceeds a limit.
    pub async fn call(&mut self, hook: &str, ops: &Ops) -> Result<(), Failure> {
        let result = or(self.host.call(hook, vec![Arg::Handle], ops), give_memory_back()).await;
        result.map(drop).map_err(|e| {
            // Exceptions leave the engine only as text. Report the last failed operation's detailed
            // error only if the exception quotes it, because the script may have caught that error
            // and thrown another.
            ops.take_failure()
                .filter(|failure| matches!(&e, ScriptError::Failed { message, .. } if message.contains(failure.what())))
                .map_or_else(|| broke(&e), |failure| in_script(failure, &e))
        })
    }
}

/// Returns memory to the system while a hook waits, because a hook may wait for minutes. Releases
/// code pages that are no longer in use, and stack pages left over from earlier deep calls. This
/// function never returns.
async fn give_memory_back<T>() -> T {
    loop {
        async_io::Timer::after(syscall::CODE_KEPT).await;
        // This only saves memory, so errors do not matter.
        let _ = syscall::release_stack();
        syscall::give_back_memory();
    }
}

/// Converts an error of the script engine into a failure, with the stack trace if the script threw
/// an exception.
fn broke(error: &ScriptError) -> Failure {
    match error {
        ScriptError::Failed { place: location, message, stack } => {
            let failure = Failure::error(format!("{location} failed"));
            failure.because(format!("{message}\n{}", unindented(stack)))
        }
        other => Failure::error(other.to_string())
            .caused_by(std::error::Error::source(other).unwrap_or(other)),
    }
}

/// Builds the error for a failed step whose exception the script did not catch. Uses the step's own
/// `failure`, which has more detail than the exception's text.
fn in_script(failure: Failure, error: &ScriptError) -> Failure {
    match error {
        ScriptError::Failed { stack, .. } if !stack.trim().is_empty() => {
            failure.because(format!("client.js asked for this step {}", unindented(stack)))
        }
        _ => failure,
    }
}

fn unindented(stack: &str) -> String {
    stack.lines().map(str::trim).collect::<Vec<_>>().join("\n")
}
