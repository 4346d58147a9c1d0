//! Saves the leader from sending the same reply to a worker's status report every second.
//!
//! Usually only one field of the reply changes: the lease, which lets the worker's tasks run on. So
//! the worker sends a fingerprint (the *edition*) of its last reply. If the new reply has the same
//! fingerprint, the leader answers "unchanged", and the worker reuses its cached reply. The leader
//! stores nothing for this.

use crate::v1::ReportReply;
use disco_model::base::codec;
use prost::Message as _;
use std::sync::{Arc, Mutex, MutexGuard};
use tonic::Status;

/// Shortens the leader's reply to a node's report if the node already has its content. The edition
/// is a fingerprint of the reply without its lease, which changes each time. If it equals
/// `known_edition`, only the lease is returned; otherwise the whole reply, with its edition.
pub fn abridge(reply: ReportReply, known_edition: u64) -> ReportReply {
    let lease = reply.lease;
    let reply = ReportReply { lease: None, ..reply };
    let edition = codec::fingerprint(&reply.encode_to_vec());
    if edition == known_edition {
        return ReportReply { is_unchanged: true, lease, ..ReportReply::default() };
    }
    ReportReply { edition: Some(edition), lease, ..reply }
}

/// The last reply that had an edition, and the manager that sent it.
pub struct LastReply<Manager>(Mutex<Option<(Manager, Arc<ReportReply>)>>);

impl<Manager> Default for LastReply<Manager> {
    fn default() -> Self {
        LastReply(Mutex::default())
    }
}

impl<Manager: Clone + PartialEq> LastReply<Manager> {
    /// Sends a report to `target` with `send`, and returns the complete reply. `send` gets the
    /// edition (fingerprint) of that manager's last reply, or 0. If the manager answers
    /// "unchanged", the cached reply is returned with the new lease.
    ///
    /// # Errors
    /// `send` fails, or the manager refers to a reply that this node does not have.
    pub async fn exchange<F: Future<Output = Result<ReportReply, Status>>>(
        &self,
        target: &Manager,
        send: impl FnOnce(u64) -> F,
    ) -> Result<ReportReply, Status> {
        // Take the cached reply now, because a concurrent call may replace it during `send`.
        let cached = match &*self.lock() {
            Some((sender, reply)) if sender == target => Some(Arc::clone(reply)),
            _ => None,
        };
        let reply = send(cached.as_ref().and_then(|cached| cached.edition).unwrap_or(0)).await?;

        if reply.is_unchanged {
            let cached = cached.ok_or_else(|| Status::internal("there is no reply to repeat"))?;
            return Ok(ReportReply { lease: reply.lease, ..ReportReply::clone(&cached) });
        }
        *self.lock() = reply.edition.map(|_| (target.clone(), Arc::new(reply.clone())));
        Ok(reply)
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Manager, Arc<ReportReply>)>> {
        self.0.lock().expect("no code that holds this lock can panic")
    }
}
