//! Answers `fetch` and `run` with the responses of an earlier run.

use crate::frame::Response;
use serde_json::Value;

/// The recorded responses that are still unused, each with the id of the call that waits for it, if
/// any. They are replayed in the order in which they first arrived. In another order, the script
/// could register its callbacks in another order too, and the host identifies them by position.
#[derive(Default)]
pub(super) struct Replay(Vec<(Response, Option<u64>)>);

impl Replay {
    pub(super) fn new(responses: Vec<Response>) -> Replay {
        Replay(responses.into_iter().map(|response| (response, None)).collect())
    }

    /// Reserves a recorded response for the call `id`, whose arguments have the hash `request`.
    /// Returns false if no unused response matches, so that the call must really be made.
    pub(super) fn try_reserve(&mut self, request: u64, id: u64) -> bool {
        for (response, call) in &mut self.0 {
            if response.request == request && call.is_none() {
                *call = Some(id);
                return true;
            }
        }
        false
    }

    /// Removes the earliest response that a call has reserved. Returns the call's id and the
    /// result.
    pub(super) fn poll_answer(&mut self) -> Option<(u64, Result<Value, String>)> {
        let first = self.0.iter().position(|(_, call)| call.is_some())?;
        let (response, call) = self.0.remove(first);
        Some((call?, response.result))
    }
}
