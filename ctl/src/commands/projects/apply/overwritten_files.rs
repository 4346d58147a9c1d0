//! Asks before `disco apply` replaces files that a service has written. `--yes` does not answer
//! this question.
//!
//! Only the node can compare the uploaded files with the service's, which it does when a task
//! starts. If they conflict, it starts the task without the upload, and lists the withheld files in
//! the service's status.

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
use disco_model::{
    projects::project::ProjectName, services::container::OverwriteConsent,
    volumes::local_part::REPLACED,
};
use disco_pki::random_bytes;
use proto::v1;

/// Returns the uploads that nodes have withheld from the project's services because they would
/// replace files that a service has written. Each path is listed once.
fn of(project: &ProjectName, status: &v1::Status) -> Vec<v1::HeldFiles> {
    let services = status.services.iter().filter(|service| project.owns(&service.name));
    let mut held: Vec<v1::HeldFiles> =
        services.flat_map(|service| service.held_files.clone()).collect();

    // Skip the uploads of `disco restart`: they concern only services that this apply leaves
    // unchanged.
    held.retain(|held| held.restart_limit.is_empty());
    held.sort_by(|left, right| left.path.cmp(&right.path));
    held.dedup_by(|left, right| left.path == right.path);
    held
}

fn describe(held: &v1::HeldFiles) -> String {
    plain(&format!(
        "your changes in {} are held back: they would replace or delete the service's own {}",
        held.path, held.files
    ))
    .to_string()
}

/// Handles the uploads that nodes have withheld during a rollout, because they would replace files
/// that a service has written. Asks about each path, stores the version again with permission to
/// overwrite the accepted paths, and waits for that second rollout. Returns the final status.
///
/// `first_wait` describes the first rollout, `rollout_result` is its outcome, and `status` was read
/// after it. If nothing was withheld, or this command only warns, returns `rollout_result`.
///
/// # Errors
/// The user declines any path, somebody else has changed the project, or a service fails.
pub async fn settle(
    session: &mut ClusterSession,
    sent: &mut Sent,
    status: v1::Status,
    rollout_result: Result<v1::Status, Failure>,
    first_wait: &Wait<'_>,
    deadline: &mut Deadline,
) -> Result<v1::Status, Failure> {
    let project = &sent.planner().project.clone();
    let intent = sent.planner().intent;
    let held = of(project, &status);
    let (Some(concern), false) = (guards::overwritten_files(&intent), held.is_empty()) else {
        held.iter().for_each(|held| session.out.say(format!("warning: {}", describe(held))));
        return rollout_result;
    };

    // Only warn about a failed rollout: a service may have failed just because it lacks its new
    // files.
    if let Err(failure) = rollout_result {
        session.out.say(format!("warning: {}", failure.in_one_line()));
    }

    sent.prepare_overwrite(session, &status).await?;
    let mut accepted_paths = Vec::new();
    let mut declined_paths = Vec::new();
    for held in held {
        session.out.say(describe(&held));
        if intent.overwrites || Consent::new(intent.caller, session.out).accepts(&concern).await? {
            accepted_paths.push(held.path);
        } else {
            declined_paths.push(held.path);
        }
    }

    let refusal = Failure::negative(format!(
        "your changes in {} have not reached the services",
        plain(&declined_paths.join(", "))
    ))
    .hint(
        "undo your change, or delete your local folder (the services keep their files); `disco \
         apply --overwrite` replaces the services' files",
    );
    if accepted_paths.is_empty() {
        return Err(refusal);
    }

    // Somebody else may have applied a version while the user was answering.
    let before = session.client.status(false).await.context("cannot replace the files")?;
    if rollout::script_of(&before, project).version != rollout::script_of(&status, project).version
    {
        return Err(stale(project));
    }

    session.out.say(format!(
        "the service's versions are kept, and `disco cp VOLUME@volume:/{REPLACED} .` fetches them; \
         for a file without a volume, the service's log names the place"
    ));

    // The consent covers only the volumes that exist now. A volume that is restored later has files
    // that the user has not seen.
    let newest_volume = before.volumes.iter().map(|volume| volume.number).max().unwrap_or(0);
    let consent = OverwriteConsent { id: u64::from_le_bytes(random_bytes()), newest_volume };
    let index = sent
        .overwrite(&mut session.client, accepted_paths, consent)
        .await
        .context("cannot replace the files")?;
    version::note_seen(&mut session.client, &session.context, session.out, project, None).await;

    let status = deadline.limit(rollout::until_loaded(&mut session.client, project, index)).await?;
    let wait = Wait::after_change(project, &before, &status, first_wait.names().cloned().collect());
    let wait = Wait { version: Some((project, index)), ..wait };
    let progress = Progress::new(session.out);
    let status = deadline
        .limit(rollout::until_settled(&mut session.client, &wait, |message| progress.line(message)))
        .await?;
    if declined_paths.is_empty() { Ok(status) } else { Err(refusal) }
}
