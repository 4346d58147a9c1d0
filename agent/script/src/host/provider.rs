//! Runs a provider script: a JavaScript module through which Disco creates and deletes machines at
//! a cloud. Both the command `disco` and the cluster's leader call it.
//!
//! It gets the cloud's API token, so it runs in a process of its own, apart from cluster.js, which
//! anyone who may deploy can change. This also lets Disco replace machines while cluster.js is
//! broken.

use std::{
    collections::BTreeMap,
    env,
    path::PathBuf,
    pin::Pin,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures_lite::future::or;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{HostOps, ScriptHost, ScriptOptions};
use crate::{
    error::format_duration,
    frame::{Arg, Modules},
};

/// The characters that JavaScript's `encodeURIComponent` encodes.
const URI_COMPONENT: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'!')
    .remove(b'~')
    .remove(b'*')
    .remove(b'\'')
    .remove(b'(')
    .remove(b')');

/// The time limit of a call. It is shorter than the three minutes after which the leader repeats a
/// call.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Everything that is needed to run a provider script, including the cloud's API token. The cluster
/// stores it as JSON in the secret `secret::PROVIDER`. It has no `Debug`, because of the token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProviderModule {
    /// The module's name in messages, like `hetzner.js`.
    pub file: String,
    pub text: String,
    /// The cluster's id.
    pub cluster: String,
    /// `options` of `ScriptProvider.init`.
    pub options: Value,
    pub token: String,
}

/// A provider's script. The first call starts an executor, which exits when it is idle, and is
/// killed when this value is dropped.
pub struct ProviderScript {
    module: ProviderModule,
    host: Mutex<ScriptHost>,
    console: fn(&str),
}

/// Why a function of a provider's script has no result.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProviderScriptError {
    /// The script does not load, throws or exceeds a limit. The cause is not kept, because it may
    /// quote the token.
    #[error("{0}")]
    Failed(String),
    #[error("{file}: {function}() must not return the token")]
    ReturnsToken { file: String, function: String },
}

impl ProviderScript {
    /// Prepares the script, but starts no process yet. `console` gets the lines that the script
    /// prints.
    pub fn new(module: ProviderModule, console: fn(&str)) -> ProviderScript {
        ProviderScript::run_by(ScriptOptions::this_binary(), module, console)
    }

    /// Prepares a provider's script to be run by the program `exe`, but starts no process yet.
    /// `console` gets the lines that the script prints.
    pub fn run_by(exe: PathBuf, module: ProviderModule, console: fn(&str)) -> ProviderScript {
        let modules = Modules::Memory(BTreeMap::from([(module.file.clone(), module.text.clone())]));
        let environment = Some(script_environment());
        let options = ScriptOptions { exe, environment, ..ScriptOptions::new(modules) };
        let host = ScriptHost::new(options, None);
        ProviderScript { module, host: Mutex::new(host), console }
    }

    /// Calls `function(cloud, ...args)` in the script, and blocks until it has returned. `cloud` is
    /// an object with the cluster's id, the provider's options and the API token. Returns `None` if
    /// the script does not export the function.
    ///
    /// # Errors
    /// The script does not load, throws, exceeds a limit, or returns the token. The message is for
    /// the user, and does not contain the token.
    pub fn call(
        &self,
        function: &str,
        args: Vec<Value>,
    ) -> Result<Option<Value>, ProviderScriptError> {
        let ProviderModule { file, cluster, options, token, .. } = &self.module;
        let cloud = json!({ "cluster": cluster, "options": options, "token": token });
        let args = [cloud].into_iter().chain(args).map(Arg::Json).collect();
        let returned = self.with_loaded_script(async |script| {
            let is_exported = script.exports.as_ref().is_some_and(|exports| exports.has(function));
            if !is_exported {
                return Ok(None);
            }
            let value =
                script.call(function, args, self).await.map_err(|error| error.user_message())?;
            Ok(Some(value))
        })?;
        let Some(value) = returned else { return Ok(None) };

        // Results go into the Raft log and into the user data of new machines, so they must not
        // contain the API token.
        let text = value.to_string();
        let contains_token = self.without_token(&text) != text;
        if contains_token {
            return Err(ProviderScriptError::ReturnsToken {
                file: file.clone(),
                function: function.into(),
            });
        }
        Ok(Some(value))
    }

    /// Whether the script exports this function.
    ///
    /// # Errors
    /// The script does not load.
    pub fn has(&self, function: &str) -> Result<bool, ProviderScriptError> {
        self.with_loaded_script(async |host| {
            Ok(host.exports.as_ref().is_some_and(|exports| exports.has(function)))
        })
    }

    /// Loads the provider's script if necessary, runs `work` with it, and blocks for at most
    /// `CALL_TIMEOUT`. An error is reduced to its first line, with the cloud's API token redacted.
    fn with_loaded_script<T>(
        &self,
        work: impl AsyncFnOnce(&mut ScriptHost) -> Result<T, String>,
    ) -> Result<T, ProviderScriptError> {
        let host = &mut *self.host.lock().unwrap_or_else(PoisonError::into_inner);
        let file = &self.module.file;
        let result = async {
            if host.exports.is_none() {
                host.load(file, self).await.map_err(|error| error.user_message())?;
            }
            work(host).await
        };
        let timeout = async {
            async_io::Timer::after(CALL_TIMEOUT).await;
            Err(format!("{file} did not answer within {}", format_duration(CALL_TIMEOUT)))
        };
        let first_line = |message: String| {
            self.without_token(&message).lines().next().unwrap_or_default().to_owned()
        };
        async_io::block_on(or(result, timeout))
            .map_err(|message| ProviderScriptError::Failed(first_line(message)))
    }

    /// Redacts the token from a text, in its plain and its percent-encoded form.
    fn without_token(&self, text: &str) -> String {
        let token = &self.module.token;
        let in_url = utf8_percent_encode(token, URI_COMPONENT).to_string();
        if token.is_empty() {
            text.to_owned()
        } else {
            text.replace(token, "(the token)").replace(&in_url, "(the token)")
        }
    }
}

/// Returns the environment variables that a provider's script may see: `PATH` and the proxy
/// settings. The others are hidden, because the script must behave the same on the user's machine
/// and on the leader.
fn script_environment() -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for (name, value) in env::vars_os() {
        let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) else { continue };
        if name == "PATH" || name.to_ascii_lowercase().ends_with("_proxy") {
            variables.insert(name, value);
        }
    }
    variables
}

impl HostOps for ProviderScript {
    fn call<'a>(
        &'a self,
        op: &'a str,
        _: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        Box::pin(std::future::ready(Err(format!("{op} does not work in a provider's script"))))
    }

    fn console(&self, _: &str, text: &str) {
        self.without_token(text).lines().for_each(self.console);
    }
}
