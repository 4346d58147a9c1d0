//! Refuses a command on a cluster whose feature level is too low for this `disco`.

use crate::terminal::message::{ErrorCode, Failure};
use disco_model::cluster::program::{FEATURE_LEVEL_MIN, HOW_TO_UPGRADE};
use proto::v1;

/// Fails if the cluster still follows the rules of a release before 0.4.0. Its nodes may be newer,
/// because the rules change only when an upgrade is finished.
pub fn check(status: &v1::Status) -> Result<(), Failure> {
    if status.feature_level >= FEATURE_LEVEL_MIN {
        return Ok(());
    }
    Err(Failure::negative("the cluster has not finished an upgrade to Disco 0.4.0 or later")
        .coded(ErrorCode::own("too_old"))
        .hint(format!(
            "if all nodes run 0.4.0 or later, run `disco upgrade --finish`. Otherwise, \
             {HOW_TO_UPGRADE}"
        )))
}
