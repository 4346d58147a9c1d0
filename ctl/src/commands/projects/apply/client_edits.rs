//! Finds edits of client.js, the user's script that sets up the cluster's machines and firewall.
//!
//! Only `disco bootstrap` runs that script. `disco plan`, `apply` and `up` report such edits, so
//! that the user does not think that they were applied.

use crate::{
    folder::context::Context,
    project::{ProviderBackend, access::AccessChanges, options::Options},
    provider,
    script::{hooks::Script, rehearsal},
    terminal::out::Out,
};
use proto::v1;

/// The options in client.js of a folder that has made a cluster in a cloud.
pub struct ClientEdits<'a> {
    context: &'a Context,
    provider: &'static dyn ProviderBackend,
    options: Options,
}

impl<'a> ClientEdits<'a> {
    /// Reads the cluster options from the folder's client.js, by a dry run of its `init()`.
    ///
    /// Returns `None` if the folder has no client.js, or its provider launches no machines. Also
    /// returns `None`, after a warning, if the dry run fails.
    pub async fn read(context: &'a Context, out: Out) -> Option<ClientEdits<'a>> {
        let backend = provider::backend_of_folder(context).ok()?;
        if !backend.launches_machines() || !Script::is_there(context) {
            return None;
        }
        let Some(options) = rehearsal::options(context).await else {
            out.say(
                "warning: edits of client.js are not shown, because its init() fails in a dry run, \
                 which allows neither `run` nor `fetch`; `disco bootstrap` carries them out",
            );
            return None;
        };
        Some(ClientEdits { context, provider: backend, options })
    }

    /// Compares the option `allow` in client.js, which says who may access the machines, with the
    /// provider's firewall. If that fails, prints a warning and returns no changes.
    fn firewall_changes(&self, out: Out) -> AccessChanges {
        self.provider.access_changes(self.context, &self.options).unwrap_or_else(|failure| {
            out.say(format!("warning: {}", failure.in_one_line()));
            AccessChanges::default()
        })
    }

    /// Warns if the option `allow` in client.js differs from the firewall. This is for `disco
    /// apply` and `disco up`, which do not carry out such an edit.
    pub fn warn_of_access(&self, out: Out) {
        for line in self.firewall_changes(out).lines() {
            out.say(format!(
                "warning: this command does not change {}: {}",
                line.subject, line.detail
            ));
        }
    }

    /// Reports, for `disco plan`, the edits of client.js that only `disco bootstrap` carries out.
    /// Returns the firewall changes as plan lines, and prints a warning if client.js asks for
    /// different machines.
    pub async fn plan(&self, out: Out) -> Vec<v1::PlannedChange> {
        if self.asks_for_other_machines().await {
            // A bootstrap applies the edit only to machines that are launched afterwards.
            out.say(format!(
                "warning: client.js asks for other machines: `disco bootstrap` chooses them for new \
                 launches, and {}",
                provider::HOW_TO_REPLACE_MACHINES
            ));
        }

        // Warn about firewall rules that somebody has added outside of Disco, because they stay.
        let firewall_changes = self.firewall_changes(out);
        if let Some(warning) = firewall_changes.warning_about_unmanaged_rules() {
            out.say(warning);
        }
        firewall_changes.lines()
    }

    /// Returns whether client.js now asks for another kind of machine than the cluster launches,
    /// whichever way the user answers the script's questions.
    async fn asks_for_other_machines(&self) -> bool {
        // Dry runs with different assumed answers find the arguments that the script may pass to
        // `start_instance()`.
        let users_answers = [];
        let possible_arguments =
            rehearsal::machine_request(self.context, &users_answers).await.choices;
        let differs_from_current =
            |args| self.provider.wants_other_machines(self.context, &self.options, args);
        !possible_arguments.is_empty() && possible_arguments.iter().all(differs_from_current)
    }
}
