//! Tells the user which file edits `disco restart` has delivered, and which ones need `disco up`.
//!
//! A writable mount like `./data` is uploaded into a volume, to which the service writes too. In a
//! restart, the node withholds deletions, and changes that could destroy the service's data. It
//! lists them as `HeldFiles` in the service's status until `disco up` has applied them.

use crate::{
    commands::{services::changed_uploads::ChangedUploads, session::ClusterSession},
    terminal::{
        message::{Failure, FailureContext as _},
        names::shown,
        text::plain,
    },
};
use disco_model::volumes::local_part::RestartLimit;
use proto::v1;

/// Prints which edited files a restart has delivered to the services in `names`, and warns about
/// the changes that their nodes have withheld. `before` is the status from before the restart, and
/// `edited` lists the edits that the restart has sent.
pub async fn print(
    session: &mut ClusterSession,
    before: &v1::Status,
    names: &[String],
    mut edited: Vec<ChangedUploads>,
) -> Result<(), Failure> {
    let had_unapplied_changes = before.services.iter().flat_map(unapplied_changes).next().is_some();
    if edited.is_empty() && !had_unapplied_changes {
        return Ok(());
    }

    let allow_stale = false;
    let status = session.client.status(allow_stale).await.context("cannot list the services")?;
    for service in status.services.iter().filter(|service| names.contains(&service.name)) {
        let name = shown(&service.name).to_string();
        if let Some(changed) = edited.iter_mut().find(|entry| entry.service == service.name) {
            // An edit that the node has withheld was not delivered.
            let is_withheld = |path: &str| service.held_files.iter().any(|held| held.path == path);
            changed.uploads.retain(|upload| !is_withheld(upload.deployed.declared_path()));
            let paths = changed.paths();
            if !paths.is_empty() {
                session.out.say(plain(&format!("{name} gets your edits of {paths}")));
            }
        }
        // Warn about the withheld edits, and about deleted files that are still in the
        // volume.
        for change in unapplied_changes(service) {
            session.out.say(plain(&warning(&name, change)));
        }
    }
    Ok(())
}

/// Prints the changes that a failed restart has not applied to the services with these `names`. A
/// service keeps that report after its rollback. Prints nothing if the status cannot be read, so
/// that the restart's own failure is the one that the user sees.
pub async fn print_after_failure(session: &mut ClusterSession, names: &[String]) {
    let Ok(status) = session.client.status(false).await else { return };
    for service in status.services.iter().filter(|service| names.contains(&service.name)) {
        for held in unapplied_changes(service) {
            session.out.say(plain(&warning(&shown(&service.name).to_string(), held)));
        }
    }
}

/// Returns the edits that the service's node has withheld, and the deletions that it has skipped.
fn unapplied_changes(service: &v1::Service) -> impl Iterator<Item = &v1::HeldFiles> {
    service.held_files.iter().chain(&service.left_files)
}

/// Returns the warning for file changes that a restart has not applied to `service`: why the node
/// has withheld them, and which command applies them. `held` has the mounted path, the names of the
/// affected files, and a code for the reason.
fn warning(service: &str, held: &v1::HeldFiles) -> String {
    let v1::HeldFiles { path, files, restart_limit } = held;
    let reason = RestartLimit::from_code(restart_limit);
    let advice = match reason {
        // Only deletions were withheld. For every other reason, no change was applied.
        Some(RestartLimit::LeavesFiles) => {
            return format!(
                "warning: a restart deletes nothing, so {service} still has {files}; `disco up` \
                 applies your deletions"
            );
        }
        // The user has added files to a volume in which a service has written files of its own.
        Some(RestartLimit::AddsFiles) => {
            format!(
                "a service has written there, and you add {files}; `disco up` sends them, or asks if they conflict"
            )
        }
        // The changes need a deletion first, as when a folder takes the place of a file.
        Some(RestartLimit::NeedsDeletion) => {
            format!("a restart cannot delete {files}; `disco up` applies your changes")
        }
        // The runner is the node's privileged process that starts containers and fills volumes.
        Some(RestartLimit::OldRunner) => {
            "the node's runner is too old to protect the service's data; run `disco upgrade` and \
             restart again, or send them without that protection with `disco up`. If `disco \
             upgrade` cannot log in to the machine, run `discod runner --renew \
             /run/disco/runner.sock` there as root, with the new `discod`"
                .into()
        }
        Some(RestartLimit::Restored) => {
            format!(
                "the volume was restored or moved, and a restart cannot safely change {files}; \
                 `disco up` applies your changes, or asks if they conflict"
            )
        }
        Some(RestartLimit::Conflict) | None => {
            format!(
                "they would replace the service's own {files}; `disco up` asks before it does that"
            )
        }
    };
    format!(
        "warning: the files that {service} mounts from {path} differ from those in this folder: {advice}"
    )
}
