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
    base::listing::{NAMED_MAX, some_of},
    projects::project::ProjectName,
    services::container::OverwriteConsent,
    volumes::local_part::{DeviceConflict, REPLACED},
};
use disco_pki::random_bytes;
use proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// An upload that nodes have withheld, and what the question about it says.
struct HeldUpload {
    path: String,
    /// The files that it would replace, as a list for people.
    files: String,
    /// The names of the devices that have these files.
    devices: Vec<String>,
    /// See `OverwriteConsent::on_devices`.
    on_devices: Option<BTreeSet<DeviceConflict>>,
}

/// Returns the uploads that nodes have withheld from the project's services because they would
/// replace files that a service has written. Each path is listed once.
fn of(project: &ProjectName, status: &v1::Status) -> Vec<HeldUpload> {
    let services = || status.services.iter().filter(|service| project.owns(&service.name));
    let mut by_path: BTreeMap<&str, Vec<&v1::NodeConflict>> = BTreeMap::new();
    for conflict in services().flat_map(|service| &service.conflicts) {
        by_path.entry(&conflict.path).or_default().push(conflict);
    }
    let mut uploads = Vec::from_iter(
        by_path.iter().map(|(path, conflicts)| with_devices(path, conflicts, &status.nodes)),
    );

    for held in services().flat_map(|service| &service.held_files) {
        // Skip the uploads of `disco restart`: they concern only services that this apply leaves
        // unchanged.
        if held.restart_limit.is_empty() && uploads.iter().all(|it| it.path != held.path) {
            let (path, files) = (held.path.clone(), held.files.clone());
            uploads.push(HeldUpload { path, files, devices: Vec::new(), on_devices: None });
        }
    }
    uploads.sort_by(|left, right| left.path.cmp(&right.path));
    uploads
}

/// Combines the nodes' `conflicts` with the upload of `path` into one question. It has at most
/// `NAMED_MAX` different lists of files. The devices with other lists remain for the next apply.
fn with_devices(path: &str, conflicts: &[&v1::NodeConflict], nodes: &[v1::Node]) -> HeldUpload {
    let lists = BTreeSet::from_iter(conflicts.iter().map(|it| it.files.as_str()));
    let lists = Vec::from_iter(lists.into_iter().take(NAMED_MAX));
    let (mut names, mut on_devices) = (BTreeSet::new(), BTreeSet::new());
    for conflict in conflicts.iter().filter(|it| lists.contains(&it.files.as_str())) {
        if let Some(device) = nodes.iter().find(|it| it.id == conflict.node && it.is_device()) {
            names.insert(device.name.clone());
            on_devices.insert(DeviceConflict::new(&device.name, conflict.fingerprint));
        }
    }
    HeldUpload {
        path: path.to_owned(),
        files: lists.join("; "),
        devices: names.into_iter().collect(),
        on_devices: Some(on_devices),
    }
}

fn describe(held: &HeldUpload) -> String {
    let mut text = format!(
        "your changes in {} are held back: they would replace or delete the service's own {}",
        held.path, held.files
    );
    if !held.devices.is_empty() {
        text += &format!(" on {}", some_of(&held.devices));
    }
    plain(&text)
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
    let mut accepted = Vec::new();
    let mut declined_paths = Vec::new();
    for held in held {
        session.out.say(describe(&held));
        if intent.overwrites || Consent::new(intent.caller, session.out).accepts(&concern).await? {
            accepted.push(held);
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
    if accepted.is_empty() {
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
    let id = u64::from_le_bytes(random_bytes());
    let consents = accepted.into_iter().map(|held| {
        (held.path, OverwriteConsent { id, newest_volume, on_devices: held.on_devices })
    });
    let index = sent
        .overwrite(&mut session.client, consents.collect())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_names_ten_devices_and_the_consent_covers_those_that_it_counts() {
        let nodes = Vec::from_iter((10..23).map(|number| v1::Node {
            id: number.to_string(),
            name: format!("shop{number}"),
            role: "device".into(),
            ..Default::default()
        }));
        let conflicts = Vec::from_iter(nodes[..12].iter().map(|node| v1::NodeConflict {
            node: node.id.clone(),
            files: if node.id == "10" { "./c/users" } else { "./c/acl" }.into(),
            ..Default::default()
        }));
        let held = with_devices("./c", &Vec::from_iter(&conflicts), &nodes);
        let text = describe(&held);
        assert!(text.contains("./c/acl; ./c/users on shop10, "), "{text}");
        assert!(text.ends_with("shop19 and 2 more"), "{text}");
        let covered = held.on_devices.expect("devices are concerned");
        assert!(covered.contains(&DeviceConflict::new("shop21", 0)));
        assert!(!covered.contains(&DeviceConflict::new("shop22", 0)));
    }
}
