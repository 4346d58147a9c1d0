//! Waits until the mirrors of volumes are in sync.

use super::{client::Client, status_watch::StatusWatch};
use crate::{
    render::volumes,
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
    },
};
use disco_model::volumes::mirror::MirrorState;
use proto::v1;
use std::time::{Duration, Instant};

/// A wait for a mirror fails if the mirror has not been catching up for this long. While it catches
/// up there is no limit, because one percent of a large volume can take longer.
pub const STILL_MAX: Duration = Duration::from_secs(120);

pub fn is_in(volume: &v1::Volume, state: MirrorState) -> bool {
    volume.mirror.as_ref().is_some_and(|mirror| mirror.state == state.as_str())
}

/// Whether the volume is mirrored, and this node is its writer or its mirror.
pub fn is_on(volume: &v1::Volume, node: &str) -> bool {
    volume.mirror.as_ref().is_some_and(|mirror| mirror.node == node || volume.node == node)
}

/// Prints a warning for each volume whose mirror cannot be set up yet, if `is_relevant` accepts the
/// volume's name.
pub fn warn_of_postponed(out: Out, status: &v1::Status, is_relevant: impl Fn(&str) -> bool) {
    for volume in status.volumes.iter().filter(|volume| is_relevant(&volume.name)) {
        if let Some(v1::Mirror { postponed: true, why: reason, .. }) = &volume.mirror {
            out.say(format!("warning: volume {} has no mirror: {reason}", volume.name));
        }
    }
}

/// If a mirrored volume of `service` is waiting and accepts no writes, returns the reason.
pub fn why_waiting(status: &v1::Status, service: &str) -> Option<String> {
    let waits = |volume: &&v1::Volume| {
        is_in(volume, MirrorState::Waiting) && volume.used_by.iter().any(|user| user == service)
    };
    let volume = status.volumes.iter().find(waits)?;
    Some(format!("volume {}: {}", volume.name, volume.mirror.as_ref()?.why))
}

/// Waits until every mirrored volume that `is_relevant` accepts is in sync with its mirror, the
/// live replica on a second node. Calls `report` when the state of the awaited mirror changes.
///
/// # Errors
/// A volume and its mirror have diverged, so that the user must choose one, or no awaited mirror
/// has been catching up for [`STILL_MAX`].
pub async fn until_in_step(
    client: &mut Client,
    is_relevant: impl Fn(&v1::Volume) -> bool,
    mut report: impl FnMut(&str),
) -> Result<(), Failure> {
    let mut watch = StatusWatch::default();
    let mut last_reported = String::new();
    let mut last_progress = Instant::now();
    loop {
        let status = watch.next(client).await.context("cannot check the volume mirrors")?;
        let is_behind =
            |one: &&v1::Volume| one.mirror.is_some() && !is_in(one, MirrorState::InSync);
        let Some(volume) = status.volumes.iter().filter(is_behind).find(|one| is_relevant(one))
        else {
            return Ok(());
        };

        let state = volumes::mirror(volume, status).unwrap_or_default();
        if volume.mirror.as_ref().is_some_and(|mirror| mirror.differs) {
            let summary = format!(
                "volume `{}` differs from its mirror, and waits for your choice of which to keep",
                volume.name
            );
            return Err(Failure::negative(summary).because(state));
        }
        if state != last_reported {
            report(&format!("waiting for volume {}: {state}", volume.name));
            last_reported = state;
        }

        if is_in(volume, MirrorState::CatchingUp) {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > STILL_MAX {
            return Err(Failure::negative(format!(
                "the mirror of volume `{}` is not in sync",
                volume.name
            ))
            .because(last_reported)
            .hint("fix the cause and try again, or remove `mirrors` from the volume"));
        }
    }
}
