//! Decides when the nodes may create disks: only while a project declares a disk, or a volume has
//! one.

pub use super::backend::Mode;
use super::backend::ProviderBackend;
use crate::{folder::context::Context, terminal::message::Failure};
use proto::v1;

/// Updates the nodes' permissions at the cloud provider, so that they may create `declared_disks`
/// but no larger ones, and passes a change to `report`. A failure is only a warning, because
/// services without disks run anyway, and the cluster's status names each disk that waits for a
/// permission.
pub fn permit(
    backend: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    declared_disks: v1::WantedDisks,
    report: impl FnOnce(String),
) {
    match backend.and_then(|backend| backend.permit_disks(context, declared_disks, Mode::Apply)) {
        Ok(Some(change)) => report(format!("the {} now {}", change.subject, change.detail)),
        Ok(None) => {}
        Err(failure) => report(format!("warning: {}", failure.in_one_line())),
    }
}

/// Passes a warning to `report` if the nodes' permissions at the cloud provider do not let them
/// create `declared_disks`. Changes nothing.
pub fn check(
    backend: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    declared_disks: v1::WantedDisks,
    report: impl FnOnce(String),
) {
    // `Mode::Check` only returns the change of permissions that would be needed, if any.
    match backend.and_then(|backend| backend.permit_disks(context, declared_disks, Mode::Check)) {
        Ok(Some(_)) => report(format!(
            "warning: the nodes may not create disks of {} GiB until you run `disco apply`",
            declared_disks.largest_gib
        )),
        Ok(None) => {}
        Err(failure) => report(format!("warning: {}", failure.in_one_line())),
    }
}
