//! Lets this project folder take over a cluster whose original project folder is lost.
//!
//! Anyone with root access to a manager's machine can get an administrator's certificate there, and
//! that is how `disco` gets one. But `disco` must never take over a cluster by mistake, so the user
//! has to confirm the takeover. `--yes` is accepted as a confirmation only together with
//! `--take-over` and the cluster's id.

use crate::{
    cluster::client::CONNECT_HINT,
    folder::{
        call::default_file,
        context::{ClusterFile, Context, JOURNAL},
        journal::{Journal, JournalEntryKind},
    },
    project::Project,
    terminal::{
        message::{Failure, FailureContext as _},
        out::now_ms,
        prompt::ask,
        text::plain,
    },
};
use disco_compose::OVERRIDES;
use disco_model::base::ids::ClusterId;
use std::io::{self, IsTerminal as _};

/// The step's name in the journal.
pub const STEP: &str = "take_over";

/// What the user has agreed to on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsentFlags {
    /// `--yes`
    pub yes: bool,
    /// `--take-over`: the id of a cluster.
    pub take_over: Option<String>,
}

/// A cluster that was found on the machines that client.js describes.
pub struct ForeignCluster {
    pub id: ClusterId,
    /// `None`: the machines do not report the name.
    pub name: Option<String>,
    /// The beginning of a sentence about the machines, like "host 10.0.0.1 is a node".
    pub machines: String,
}

enum Decision {
    /// `--yes` was given for exactly this cluster.
    Agreed,
    Ask,
    Refused,
}

/// Decides from the command line's flags whether the cluster `id` may be taken over. A plain
/// `--yes` never suffices: it needs `--take-over` with that id. Without `--yes`, the user must be
/// asked on a terminal.
fn decide(consent: &ConsentFlags, id: ClusterId, has_terminal: bool) -> Decision {
    match &consent.take_over {
        Some(given_id) if *given_id != id.to_string() => Decision::Refused,
        Some(_) if consent.yes => Decision::Agreed,
        _ if consent.yes || !has_terminal => Decision::Refused,
        _ => Decision::Ask,
    }
}

/// Returns advice for a user who probably does not want a takeover, but wants to run a second
/// website (a "site") on an existing cluster. Its commands connect this folder to that cluster, and
/// deploy it there as a new project.
///
/// `free_name` is a project name that the cluster does not use yet. Without one, the commands show
/// an invalid placeholder, so that pasting them cannot replace an existing project.
fn way_to_add_site(context: &Context, free_name: Option<&str>) -> String {
    let name = free_name.unwrap_or("<new-name>");
    let how_to_choose_name = match free_name {
        Some(_) => "",
        None => {
            ", with a <new-name> that `disco project ls` in the first site's folder does not list"
        }
    };

    // A file like `compose.override.yaml` usually has settings for development, which do not belong
    // on a server. It is merged by default, but not if `-f` names the main file.
    let has_override = OVERRIDES.iter().any(|file| context.folder.join(file).exists());
    let file_flag = match default_file(&context.folder) {
        Some(file) if has_override => format!(" -f {file}"),
        _ => String::new(),
    };
    // As long as the folder has client.js and cluster.js, it describes a cluster of its own. So the
    // advice is to move both away. If cluster.js sets the site's domain (`public`), the user must
    // copy that setting to the Compose file, under Disco's extension key `x-disco`.
    format!(
        "to add this folder to that cluster as another site, move client.js and cluster.js away, \
         and copy any `public` name to `x-disco` in the Compose file. Then run these \
         commands{how_to_choose_name}:\n  \
         disco --dir FOLDER_OF_FIRST_SITE ca issue - --name {name} | disco connect -\n  \
         disco{file_flag} up -d --project {name}"
    )
}

/// Returns the ways forward for a folder whose machines belong to the cluster `id`: first the
/// commands that add a site, and then the command that replaces a lost folder. `free_name` is a
/// name that no site of the cluster has, if the caller knows one.
pub fn ways_to_join(context: &Context, id: ClusterId, free_name: Option<&str>) -> String {
    format!(
        "{}\n\
         if the folder that made the cluster is lost, take the cluster over without downtime:\n  \
         disco bootstrap --yes --take-over {id}",
        way_to_add_site(context, free_name)
    )
}

impl Project {
    /// Asks the user whether this folder should take over `foreign`, a cluster that already runs on
    /// the machines that client.js describes. That is meant for the case that the cluster's own
    /// folder is lost. Returns the new content of `cluster.json`.
    ///
    /// # Errors
    /// The user does not agree, this is a restore or a drill, or client.js gives the cluster
    /// another name.
    pub async fn agree_to_take_over(
        &mut self,
        foreign: &ForeignCluster,
    ) -> Result<ClusterFile, Failure> {
        let id = foreign.id;
        let folder_cluster = self.settled()?.cluster.clone();
        let name = foreign.name.clone().unwrap_or_else(|| folder_cluster.name.clone());
        let label = format!("`{}` ({id})", plain(&name));
        let failure =
            Failure::negative(format!("{} of another cluster, {label}", foreign.machines));

        // A drill, a restore or a different cluster name rules out a takeover.
        if self.drill.is_some() {
            return Err(failure.hint(
                "a drill needs machines of its own; to run it on this machine, use a folder \
                 without client.js",
            ));
        }
        if self.backup.is_some() {
            return Err(failure
                .because(
                    "a restore needs new machines, and the services of that cluster must not run \
                     twice",
                )
                .hint(
                    "its machines may have newer data than the backups, so restore onto other \
                     machines if you can. Otherwise save the folders of its volumes, then wipe or \
                     terminate the machines. To use that cluster again, run `disco bootstrap` in \
                     a new folder",
                ));
        }
        if name != folder_cluster.name {
            return Err(failure
                .because(format!("client.js describes the cluster `{}`", folder_cluster.name))
                .hint(format!(
                    "{}\nif the found cluster is yours and its project folder is lost, write its \
                     name in client.js to take it over; otherwise list other machines",
                    way_to_add_site(&self.context, None)
                )));
        }

        let question = format!(
            "{} of cluster {label}, which another folder has made. Take the cluster over?",
            foreign.machines
        );
        let agreed = match decide(&self.consent, id, io::stdin().is_terminal()) {
            Decision::Agreed => ask(self.out, true, &question).await?,
            Decision::Ask => {
                self.out.say(format!(
                    "{}\ntake over only if the cluster's project folder is lost; {CONNECT_HINT}",
                    way_to_add_site(&self.context, None)
                ));
                ask(self.out, false, &question).await?
            }
            Decision::Refused => false,
        };

        if !agreed {
            let failure = match &self.consent.take_over {
                Some(given_id) if *given_id != id.to_string() => failure
                    .because(format!("--take-over specifies another id, `{}`", plain(given_id))),
                Some(_) if !io::stdin().is_terminal() => {
                    failure.because("without a terminal, --take-over needs --yes too")
                }
                _ => failure,
            };
            let ways = ways_to_join(&self.context, id, None);
            return Err(failure.hint(format!("{ways}\n{CONNECT_HINT}")));
        }
        Ok(ClusterFile { id: id.to_string(), name, provider: folder_cluster.provider })
    }

    /// Assigns a different cluster to this folder, and replaces the folder's journal. Call this
    /// only if the folder has no running cluster.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn take_over(&mut self, cluster: ClusterFile) -> Result<(), Failure> {
        let id = cluster.cluster_id().expect("`agree_to_take_over` has written a valid id");
        let first = JournalEntryKind::Cluster {
            id: cluster.id.clone(),
            name: cluster.name.clone(),
            provider: cluster.provider.clone(),
        };
        let records =
            vec![first, JournalEntryKind::Done { step: STEP.to_owned(), result: String::new() }];
        let journal = Journal::begin_anew(&self.context.file(JOURNAL), now_ms(), records);
        let journal = journal.context("cannot take the cluster over")?;
        self.adopt_cluster(id, cluster, journal)
    }

    /// Whether this folder has taken over its cluster from another folder.
    pub fn has_taken_over(&self) -> bool {
        self.settled.as_ref().is_some_and(|settled| settled.journal.has_done(STEP))
    }

    /// Warns the user that the lost folder's certificate is still valid. Call this once this folder
    /// has its own certificate.
    pub fn warn_that_old_certificate_is_valid(&self) {
        self.progress.line(
            "the lost folder's certificate is still valid: `disco ca ls` lists all \
             administrators, and `disco ca revoke NAME` removes one",
        );
        self.progress.line("`disco project fetch` writes cluster.js and the Compose files again");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_takes_over_only_the_cluster_that_it_names() {
        let own = ClusterId(7);
        let consent = |yes, take_over: Option<ClusterId>| ConsentFlags {
            yes,
            take_over: take_over.map(|id| id.to_string()),
        };
        for (consent, has_terminal, wanted) in [
            (consent(true, Some(own)), false, "agreed"),
            (consent(true, None), false, "refused"),
            (consent(true, None), true, "refused"),
            (consent(true, Some(ClusterId(8))), true, "refused"),
            (consent(false, Some(ClusterId(8))), true, "refused"),
            (consent(false, Some(own)), false, "refused"),
            (consent(false, Some(own)), true, "ask"),
            (consent(false, None), true, "ask"),
            (consent(false, None), false, "refused"),
        ] {
            let decision = match decide(&consent, own, has_terminal) {
                Decision::Agreed => "agreed",
                Decision::Ask => "ask",
                Decision::Refused => "refused",
            };
            assert_eq!(decision, wanted, "{consent:?}, terminal: {has_terminal}");
        }
    }
}
