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

/// A wait for a mirror fails if nothing changes for this long. A hundredth of a large volume takes
/// longer, so one that is catching up has no limit.
pub const STILL_MAX: Duration = Duration::from_secs(120);

pub fn is_in(volume: &v1::Volume, state: MirrorState) -> bool {
    volume.mirror.as_ref().is_some_and(|mirror| mirror.state == state.as_str())
}

/// Whether the volume is mirrored, and this node is its writer or its mirror.
pub fn is_on(volume: &v1::Volume, node: &str) -> bool {
    volume.mirror.as_ref().is_some_and(|mirror| mirror.node == node || volume.node == node)
}

/// Warns of each volume for which `counts` is true, if its mirror cannot begin.
pub fn warn_of_postponed(out: Out, status: &v1::Status, counts: impl Fn(&str) -> bool) {
    for volume in status.volumes.iter().filter(|volume| counts(&volume.name)) {
        if let Some(v1::Mirror { postponed: true, why, .. }) = &volume.mirror {
            out.say(format!("warning: volume {} has no mirror: {why}", volume.name));
        }
    }
}

/// Why a mirrored volume of this service takes no writes.
pub fn why_waiting(status: &v1::Status, service: &str) -> Option<String> {
    let waits = |volume: &&v1::Volume| {
        is_in(volume, MirrorState::Waiting) && volume.used_by.iter().any(|user| user == service)
    };
    let volume = status.volumes.iter().find(waits)?;
    Some(format!("volume {}: {}", volume.name, volume.mirror.as_ref()?.why))
}

/// # Errors
/// A mirror for which `counts` is true does not catch up.
pub async fn until_in_step(
    client: &mut Client,
    counts: impl Fn(&v1::Volume) -> bool,
    mut tell: impl FnMut(&str),
) -> Result<(), Failure> {
    let mut watch = StatusWatch::default();
    let mut told = String::new();
    let mut moved = Instant::now();
    loop {
        let status = watch.next(client).await.context("cannot check the volume mirrors")?;
        let is_behind =
            |one: &&v1::Volume| one.mirror.is_some() && !is_in(one, MirrorState::InStep);
        let Some(volume) = status.volumes.iter().filter(is_behind).find(|one| counts(one)) else {
            return Ok(());
        };

        let state = volumes::mirror(volume, status).unwrap_or_default();
        if volume.mirror.as_ref().is_some_and(|mirror| mirror.differs) {
            let what = format!(
                "volume `{}` differs from its mirror, and waits for your choice of which to keep",
                volume.name
            );
            return Err(Failure::negative(what).because(state));
        }
        if state != told {
            tell(&format!("waiting for volume {}: {state}", volume.name));
            told = state;
        }

        if is_in(volume, MirrorState::CatchingUp) {
            moved = Instant::now();
        } else if moved.elapsed() > STILL_MAX {
            return Err(Failure::negative(format!(
                "the mirror of volume `{}` is not in sync",
                volume.name
            ))
            .because(told)
            .hint("fix the cause and try again, or remove `mirrors` from the volume"));
        }
    }
}
