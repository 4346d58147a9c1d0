//! Parses the messages of nodes that send no codes: nodes of the releases 69c97c8 and f15b0fb3. No
//! other code may decide on a message's text. These releases do not change any more, so neither do
//! the texts here.

use crate::v1;
use disco_model::base::ids::NodeId;

/// Returns the name of the service that a line of a plan adds or changes, if any.
pub fn planned_service(change: &v1::PlannedChange) -> Option<&str> {
    if change.sign == "-" { None } else { change.subject.strip_prefix("service ") }
}

/// Whether a problem of the status is about the disk of this volume.
pub fn is_about_disk(problem: &str, volume: &str) -> bool {
    problem.starts_with(&format!("the disk of volume {volume} "))
}

/// Extracts the node's id from the message of the refusal `unformed`.
pub fn unformed_id(message: &str) -> Option<NodeId> {
    message.split(' ').nth(1)?.parse().ok()
}

/// Whether a recovery was refused because the cluster has a leader.
pub fn has_leader(message: &str) -> bool {
    message.contains("nothing to recover")
}

/// Whether a request was refused because the node does not know its protobuf field.
pub fn is_unknown_request(message: &str) -> bool {
    message.ends_with("cannot be `missing`")
}
