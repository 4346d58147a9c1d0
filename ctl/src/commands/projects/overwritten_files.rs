//! The question of `disco apply` about changed files that would replace what a service has written.
//! `--yes` does not answer it.
//!
//! Only the node can compare the files, which it does when a task starts. So it starts the task
//! without the changes, and reports them.

use crate::{
    cluster::{
        rollout::{self, Wait},
        version,
    },
    commands::session::ClusterSession,
    folder::modules::Modules,
    terminal::{message::Failure, progress::Progress, prompt::ask, text::plain},
};
use disco_model::{projects::project::ProjectName, services::container::OverwriteConsent};
use disco_pki::random_bytes;
use proto::v1;
use std::io::{self, IsTerminal as _};

/// What the project's services lack.
pub fn of(project: &ProjectName, status: &v1::Status) -> Vec<v1::HeldFiles> {
    let services = status.services.iter().filter(|service| project.owns(&service.name));
    let mut held: Vec<v1::HeldFiles> =
        services.flat_map(|service| service.held_files.clone()).collect();
    held.sort_by(|one, other| one.path.cmp(&other.path));
    held.dedup_by(|one, other| one.path == other.path);
    held
}

pub fn describe(held: &v1::HeldFiles) -> String {
    plain(&format!(
        "your changes in {} are held back: they would replace or delete the service's own {}",
        held.path, held.files
    ))
    .to_string()
}

/// Asks for each path, and applies the modules again with the answers. `overwrite`: `--overwrite`
/// has answered. `first`: the wait of the first apply. Returns the final status.
///
/// # Errors
/// The user keeps some of the service's files, or a service fails.
pub async fn settle(
    session: &mut ClusterSession,
    project: &ProjectName,
    modules: &mut Modules,
    planned: &v1::PlanReply,
    held: Vec<v1::HeldFiles>,
    overwrite: bool,
    first: &Wait<'_>,
) -> Result<v1::Status, Failure> {
    let mut agreed = Vec::new();
    for held in &held {
        session.out.say(describe(held));
        if overwrite
            || (io::stdin().is_terminal()
                && ask(session.out, false, "Give up the service's version of these files?").await?)
        {
            agreed.push(held.path.clone());
        }
    }
    let kept: Vec<&str> = held
        .iter()
        .map(|held| held.path.as_str())
        .filter(|path| !agreed.iter().any(|agreed| agreed == path))
        .collect();
    let refusal = Failure::negative(format!(
        "your changes in {} have not reached the services",
        plain(&kept.join(", "))
    ))
    .hint(
        "`disco apply --overwrite` replaces their files; to keep them, first fetch them with \
         `disco cp`, or undo your change",
    );
    if agreed.is_empty() {
        return Err(refusal);
    }
    let before =
        session.client.status(false).await.map_err(|e| e.failure("cannot replace the files"))?;
    let newest_volume = before.volumes.iter().map(|volume| volume.number).max().unwrap_or(0);
    modules.overwrite(
        agreed,
        OverwriteConsent { id: u64::from_le_bytes(random_bytes()), newest_volume },
    );
    let index = version::send(&mut session.client, project, modules, planned)
        .await
        .map_err(|e| e.failure("cannot replace the files"))?;
    version::note_seen(&mut session.client, &session.context, session.out, project, None).await;
    let status = rollout::until_loaded(&mut session.client, project, index).await?;
    let wait = Wait::after_change(project, &before, &status, first.names().cloned().collect());
    let wait = Wait { version: Some((project, index)), ..wait };
    let progress = Progress::new(session.out);
    let status =
        rollout::until_settled(&mut session.client, &wait, |words| progress.line(words)).await?;
    if kept.is_empty() { Ok(status) } else { Err(refusal) }
}
