//! Asks before `disco apply` replaces files that a service has written. `--yes` does not answer
//! this question.
//!
//! Only the node can compare the files, which it does when a task starts. So it starts the task
//! without the changes, and reports them.

use super::settle::{Sent, stale};
use crate::{
    cluster::{
        rollout::{self, Deadline, Wait},
        version,
    },
    commands::session::ClusterSession,
    review::{Consent, guards},
    terminal::{
        message::{Failure, FailureContext as _},
        progress::Progress,
        text::plain,
    },
};
use disco_core::logic::kinds;
use disco_model::{
    projects::project::ProjectName, services::container::OverwriteConsent,
    volumes::local_part::REPLACED,
};
use disco_pki::random_bytes;
use proto::v1;

/// Returns the changed files that nodes have withheld from the project's services, once for each
/// path. What a restart has held back concerns only services that this apply leaves unchanged.
fn of(project: &ProjectName, status: &v1::Status) -> Vec<v1::HeldFiles> {
    let services = status.services.iter().filter(|service| project.owns(&service.name));
    let mut held: Vec<v1::HeldFiles> =
        services.flat_map(|service| service.held_files.clone()).collect();
    held.retain(|held| held.restart_limit.is_empty());
    held.sort_by(|one, other| one.path.cmp(&other.path));
    held.dedup_by(|one, other| one.path == other.path);
    held
}

fn describe(held: &v1::HeldFiles) -> String {
    plain(&format!(
        "your changes in {} are held back: they would replace or delete the service's own {}",
        held.path, held.files
    ))
    .to_string()
}

/// Asks whether to overwrite each withheld path, and applies the version again with the answers.
/// `rolled` and `status` are the outcome of the earlier wait, `first`. Returns the final status.
///
/// # Errors
/// The user keeps some of the service's files, or a service fails.
pub async fn settle(
    session: &mut ClusterSession,
    sent: &mut Sent,
    status: v1::Status,
    rolled: Result<v1::Status, Failure>,
    first: &Wait<'_>,
    deadline: &mut Deadline,
) -> Result<v1::Status, Failure> {
    let project = &sent.planner().project.clone();
    let intent = sent.planner().intent;
    let held = of(project, &status);
    let (Some(concern), false) = (guards::overwritten_files(&intent), held.is_empty()) else {
        held.iter().for_each(|held| session.out.say(format!("warning: {}", describe(held))));
        return rolled;
    };

    // A service may have failed just because it lacks its new files.
    if let Err(failure) = rolled {
        session.out.say(format!("warning: {}", failure.in_one_line()));
    }

    sent.prepare_overwrite(session, &status).await?;
    let mut agreed = Vec::new();
    let mut kept = Vec::new();
    for held in held {
        session.out.say(describe(&held));
        if intent.overwrites || Consent::new(intent.caller, session.out).accepts(&concern).await? {
            agreed.push(held.path);
        } else {
            kept.push(held.path);
        }
    }

    let refusal = Failure::negative(format!(
        "your changes in {} have not reached the services",
        plain(&kept.join(", "))
    ))
    .hint(
        "undo your change, or delete your local folder (the services keep their files); `disco \
         apply --overwrite` replaces the services' files",
    );
    if agreed.is_empty() {
        return Err(refusal);
    }

    let before = session.client.status(false).await.context("cannot replace the files")?;
    if rollout::script_of(&before, project).version != rollout::script_of(&status, project).version
    {
        return Err(stale(project));
    }

    session.out.say(if before.kinds_allowed >= kinds::WITHDRAWN_UPLOADS {
        format!("the service's versions stay in {REPLACED}/, at the top of their volume")
    } else {
        "warning: before `disco upgrade`, the node keeps no copy of the service's versions".into()
    });
    let newest_volume = before.volumes.iter().map(|volume| volume.number).max().unwrap_or(0);
    let consent = OverwriteConsent { id: u64::from_le_bytes(random_bytes()), newest_volume };
    let index = sent
        .overwrite(&mut session.client, agreed, consent)
        .await
        .context("cannot replace the files")?;
    version::note_seen(&mut session.client, &session.context, session.out, project, None).await;

    let status = deadline.limit(rollout::until_loaded(&mut session.client, project, index)).await?;
    let wait = Wait::after_change(project, &before, &status, first.names().cloned().collect());
    let wait = Wait { version: Some((project, index)), ..wait };
    let progress = Progress::new(session.out);
    let status = deadline
        .limit(rollout::until_settled(&mut session.client, &wait, |words| progress.line(words)))
        .await?;
    if kept.is_empty() { Ok(status) } else { Err(refusal) }
}
