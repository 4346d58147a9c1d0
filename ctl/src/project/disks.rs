//! Decides when the nodes may create disks: only while a project declares a disk, or a volume has
//! one.

use crate::folder::context::Context;
use crate::project::ProviderBackend;
use crate::terminal::message::Failure;
use proto::v1;

/// Whether a change is only shown, or carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Plan,
    /// Like `Plan`, but only a limit that is too small counts as a change.
    Check,
    Apply,
}

/// Gives the nodes the permissions for these disks and for no larger ones, and reports a change
/// with `say`. A failure is only a warning, because services without disks run anyway, and the
/// cluster's status names each disk that waits for a permission.
pub fn permit(
    site: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    wanted: v1::WantedDisks,
    say: impl FnOnce(String),
) {
    match site.and_then(|site| site.permit_disks(context, wanted, Mode::Apply)) {
        Ok(Some(change)) => say(format!("the {} now {}", change.subject, change.detail)),
        Ok(None) => {}
        Err(failure) => say(format!("warning: {}", failure.in_one_line())),
    }
}

/// Changes nothing. Warns with `say` if the nodes may not create these disks.
pub fn check(
    site: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    wanted: v1::WantedDisks,
    say: impl FnOnce(String),
) {
    match site.and_then(|site| site.permit_disks(context, wanted, Mode::Check)) {
        Ok(Some(_)) => say(format!(
            "warning: the nodes may not create disks of {} GiB until you run `disco apply`",
            wanted.largest_gib
        )),
        Ok(None) => {}
        Err(failure) => say(format!("warning: {}", failure.in_one_line())),
    }
}
