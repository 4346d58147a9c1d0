//! After a cluster was restored from a backup, some services may wait for data that is missing,
//! such as a volume that had no backup. This module lists what is missing, and asks the user
//! whether those services may start with empty data.

use super::CANNOT;
use crate::{
    project::Project,
    render::volumes::newest_off_node_backup,
    review::Caller,
    terminal::{
        message::{Failure, FailureContext as _},
        prompt::ask,
        text::plain,
    },
};
use disco_model::{problem::Problem, services::condition::Reason};
use proto::v1::{self, write_request::Op};
use std::time::{Duration, Instant};

/// How long to wait for the leader to find host paths that are reported as missing. It checks them
/// every two seconds.
const PATHS_FOUND_WITHIN: Duration = Duration::from_secs(4);
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Something that a restored cluster still lacks, such as a volume, a host path or an image.
/// `services` are those that wait for it, and `why` is the explanation for the user.
pub(super) struct ListedItem {
    pub reason: Reason,
    pub name: String,
    pub services: Vec<String>,
    pub why: String,
}

/// Returns what a restored cluster still lacks, such as volumes, host paths and images. The cluster
/// reports these items among the problems in its status.
pub(super) fn list(status: &v1::Status) -> Vec<ListedItem> {
    let read = |coded: &v1::Coded| match Problem::read(&coded.into())? {
        Problem::Restoring { reason, name, services, why } => {
            let reason = Reason::parse(&reason).unwrap_or(Reason::Other);
            Some(ListedItem { reason, name, services, why })
        }
        _ => None,
    };
    status.problem_codes.iter().filter_map(read).collect()
}

/// Whether a restored cluster still lacks the data of the volume or host path `name`.
pub(in crate::commands) fn lacks_data(status: &v1::Status, name: &str) -> bool {
    list(status).iter().any(|item| item.name == name && item.reason != Reason::ImageMissing)
}

/// Asks the user, for each missing volume and host path without a backup, whether its services may
/// start without that data. Asks only on a terminal, and never in a drill (a trial restore).
/// `--yes` does not count as an answer, because it names no particular data.
pub(super) async fn ask_to_start_without_data(project: &mut Project) -> Result<(), Failure> {
    let out = project.out;
    let may_ask =
        Caller::detect(project.consent.yes) == Caller::Terminal && project.drill.is_none();
    let client = project.cluster_client()?;

    // Just after a restore, a host path may be reported as missing only because the leader has not
    // found it yet. So poll for a while. `list` returns the data that services are waiting for.
    let began = Instant::now();
    let status = loop {
        let status = client.status(false).await.context(CANNOT)?;
        let lacks_path = list(&status).iter().any(|item| item.reason == Reason::PathMissing);
        if !lacks_path || began.elapsed() > PATHS_FOUND_WITHIN {
            break status;
        }
        async_io::Timer::after(LOOK_AGAIN).await;
    };

    if !may_ask {
        return Ok(());
    }
    for ListedItem { reason, name, .. } in list(&status) {
        if status
            .volumes
            .iter()
            .any(|volume| volume.name == name && newest_off_node_backup(volume).is_some())
        {
            continue;
        }
        // Removing the missing volume makes its services start with a new, empty one. `used: true`
        // permits the removal although services use the volume.
        let (question, write) = match reason {
            Reason::VolumeMissing => (
                format!("Volume {name} has no backup. Let it begin EMPTY?"),
                Op::VolumeRemove(v1::VolumeRemove { name: name.clone(), used: true }),
            ),
            Reason::PathMissing => (
                format!(
                    "{name} has no backup. Continue with what is there now, even if it is EMPTY?"
                ),
                Op::VolumeAccept(v1::VolumeAccept { name: name.clone() }),
            ),
            _ => continue,
        };

        // `false` makes `ask` ignore `--yes`.
        if !ask(out, false, &question).await? {
            continue;
        }
        // The data may have arrived while the user was answering, and must then not be discarded.
        let current_status = client.status(false).await.context(CANNOT)?;
        if lacks_data(&current_status, &name) {
            client.write(write).await.context(CANNOT)?;
        }
    }
    Ok(())
}

/// Returns an error that lists the missing data, or `None` if nothing is missing.
pub(super) fn failure(status: &v1::Status) -> Option<Failure> {
    let items = list(status);
    if items.is_empty() {
        return None;
    }
    let failure = Failure::negative("the cluster is restored, but not all of its data");
    Some(items.iter().fold(failure, |failure, item| failure.because(plain(&item.why))).hint(
        "only the services that need it wait; `disco status` keeps this list, and the same command tries again",
    ))
}
