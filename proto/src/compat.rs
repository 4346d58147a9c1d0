//! Extracts facts from the human-readable messages of old nodes (releases 69c97c8 and f15b0fb3),
//! which send no machine-readable codes. Only this module may base a decision on a message's text.
//! That is safe here, because the texts of a past release cannot change.

use crate::v1;
use disco_model::base::ids::NodeId;

/// Returns the name of the service that a line of a deployment plan adds or changes. Returns `None`
/// for a removal (the sign `-`), and for a line about anything but a service.
pub fn planned_service(change: &v1::PlannedChange) -> Option<&str> {
    if change.sign == "-" { None } else { change.subject.strip_prefix("service ") }
}

/// Whether `problem`, a message from the cluster's status, is about the cloud disk of `volume`.
pub fn is_about_disk(problem: &str, volume: &str) -> bool {
    problem.starts_with(&format!("the disk of volume {volume} "))
}

/// Extracts the node's id from the message of an `unformed` refusal, with which a node says that it
/// is not part of a cluster yet. The id is the second word.
pub fn unformed_id(message: &str) -> Option<NodeId> {
    message.split(' ').nth(1)?.parse().ok()
}

/// Whether `message` says that a request to recover the cluster was refused because the cluster
/// still has a leader.
pub fn has_leader(message: &str) -> bool {
    message.contains("nothing to recover")
}

/// Whether `message` says that the node does not know the requested operation. Protobuf skips
/// unknown fields, so an old node reports a newer operation as missing.
pub fn is_unknown_request(message: &str) -> bool {
    message.ends_with("cannot be `missing`")
}
