//! Lets drivers call the DNS functions defined in cluster.js. The driver waits for the result on a
//! helper thread.

use crate::drivers::inbox::ReplicaHandle;
use disco_model::{
    projects::project::ProjectName,
    query::{Answer, Principal, Request},
};
use futures_lite::future::block_on;
use proto::{wire::refusal, with_timeout};
use std::time::Duration;

/// The time limit for a call. It is shorter than the three minutes after which the leader stops
/// waiting for the driver's result.
const ANSWER_MAX: Duration = Duration::from_secs(120);

/// Evaluates an expression in the cluster.js of the cluster's default project (`FIRST`). Blocks its
/// thread.
///
/// # Errors
/// The JavaScript function has failed, or no answer came in time. The error is a message for the
/// user.
pub(super) fn evaluate(replica: &ReplicaHandle, expression: String) -> Result<(), String> {
    let request = Request::Eval { project: ProjectName::FIRST, expression };
    match block_on(with_timeout(ANSWER_MAX, replica.ask(Principal::Admin, request))) {
        Some(Answer::Evaluated { error, .. }) if error.is_empty() => Ok(()),
        Some(Answer::Evaluated { error, .. }) => {
            Err(error.lines().next().unwrap_or_default().to_owned())
        }
        Some(other) => Err(refusal::into_status(other).message().to_owned()),
        None => {
            Err(format!("the call to cluster.js did not finish within {} s", ANSWER_MAX.as_secs()))
        }
    }
}
