//! The steps of installing the first machine that are the same on AWS and in a scripted cloud.
//!
//! `disco` launches the first machine with an initial host key in its user data, so that it can
//! recognize the machine at the first SSH login. Every program on the machine can read the user
//! data, so that login replaces the key. Then `disco` installs the node that creates the cluster.
//!
//! Launching the machine and opening its port 22 differ between the clouds; see
//! `aws/first_machine.rs` and `script/first_machine.rs`.

use crate::{
    folder::context::Context,
    install::{
        error::SshError,
        machine::{InstallResult, Machine},
        target::{Keys, SshClient, SshTarget},
        trust::HostKeySource,
    },
    terminal::message::{Failure, FailureContext as _},
};
use std::{path::PathBuf, time::Duration};

/// A provider's file in `.disco/` that stores the host keys of the first machine.
pub trait HostKeyRecord: Sized {
    /// Reads the record, changes it and stores it again.
    fn update(context: &Context, change: impl FnOnce(&mut Self)) -> Result<(), Failure>;

    /// The host keys that `disco` accepts from the first machine.
    fn pinned_keys(&mut self) -> &mut Vec<String>;

    /// Removes the key pair that the machine has received in its user data.
    fn forget_initial_key(&mut self);
}

/// What `disco` needs to log in to the first machine.
pub struct Login {
    pub host: String,
    pub user: String,
    /// The file with the private key of the cluster's key pair.
    pub key_file: Option<PathBuf>,
    /// The host keys that `disco` accepts.
    pub pinned: Vec<String>,
    /// Whether the initial host key has not been replaced yet.
    pub has_initial_key: bool,
}

impl Login {
    /// Logs in to the machine over SSH. If it still has its initial host key, it may be booting, so
    /// this function retries after a refused login. It calls `on_first_refusal` for the first one.
    ///
    /// # Errors
    /// No login has succeeded within `time_limit`. `explain` can add a cause or a hint.
    pub async fn connect(
        self,
        time_limit: Duration,
        on_first_refusal: impl FnOnce(&SshError),
        explain: impl FnOnce(Failure, &SshError) -> Failure,
    ) -> Result<Machine, Failure> {
        let target = SshTarget {
            host: self.host,
            port: 22,
            user: self.user,
            trust: HostKeySource::Given(self.pinned),
            keys: Keys::of_this_user(self.key_file),
            client: SshClient::BuiltIn,
        };
        let what = format!("cannot log in to {}", target.shown());

        let connected = if self.has_initial_key {
            Machine::connect_to_new(target, time_limit, on_first_refusal).await
        } else {
            Machine::connect(target, time_limit).await
        };
        connected.map_err(|error| explain(error.failure(what), &error))
    }
}

/// Replaces the initial host key with one that is generated on the machine. `disco` accepts both
/// keys until the exchange is complete, because an interruption may leave either one in place.
pub async fn exchange_host_key<Record: HostKeyRecord>(
    context: &Context,
    machine: &Machine,
) -> Result<(), Failure> {
    let accept_too = |new_key: &String| {
        Record::update(context, |record| {
            let pinned = record.pinned_keys();
            if !pinned.contains(new_key) {
                pinned.push(new_key.clone());
            }
        })
    };
    let new_key = machine.exchange_host_key(accept_too).await?;

    Record::update(context, |record| {
        *record.pinned_keys() = vec![new_key];
        record.forget_initial_key();
    })
}

/// Installs and starts the node. `config` is the text of `disco.toml`. A machine that already
/// belongs to a cluster keeps its own file.
pub async fn install_node(
    context: &Context,
    machine: &Machine,
    config: String,
) -> Result<InstallResult, Failure> {
    let existing = machine.look().await.context("cannot find out what is installed")?;
    machine.install(context, &existing, existing.cluster.is_none().then_some(config)).await
}

/// The failure of `cluster.ssh_install()` if client.js has launched no machine.
pub fn not_started() -> Failure {
    Failure::error("no instance was started yet")
        .hint("call `await cluster.start_instance()` first")
}
