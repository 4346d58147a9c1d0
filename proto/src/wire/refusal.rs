//! How a node reports a refusal: a gRPC status, a message for the user, and a stable,
//! machine-readable code in the `disco-code` metadata. The details of the status may also hold a
//! `RefusalReason`, whose fields let a program read, for example, which limit was exceeded.

use crate::v1;
use disco_model::{
    base::{codes::CodeWithFields, ids::NodeId},
    query::Answer,
    refusal::{CODES, RefusalReason},
    worded,
};
use prost::Message as _;
use tonic::{
    Code, Status,
    metadata::{MetadataMap, MetadataValue},
};

/// Metadata key of the machine-readable code.
pub(crate) const CODE: &str = "disco-code";

/// Builds a refusal. `code` must stay the same in later versions, because programs rely on it.
pub fn refuse(code: &'static str, why: impl Into<String>) -> Status {
    with_details(code, why.into(), Vec::new())
}

/// Builds a refusal from a structured reason. The reason's fields, such as a name or a limit, go
/// into the details of the status, where `reason_of` finds them.
pub fn because(reason: &RefusalReason) -> Status {
    with_details(
        reason.refusal_code(),
        reason.to_string(),
        v1::Coded::from(reason.coded()).encode_to_vec(),
    )
}

fn with_details(code: &'static str, why: String, details: Vec<u8>) -> Status {
    debug_assert!(CODES.contains(&code), "`{code}` is missing in CODES");
    let mut metadata = MetadataMap::new();
    metadata.insert(CODE, MetadataValue::from_static(code));
    Status::with_details_and_metadata(grpc_code(code), why, details.into(), metadata)
}

/// Decodes the structured reason that `because` has put into a refusal: a code with named fields.
/// Returns `None` if the status has none.
pub fn reason_of(status: &Status) -> Option<CodeWithFields> {
    v1::Coded::decode(status.details())
        .ok()
        .filter(|coded| !coded.code.is_empty())
        .map(|coded| CodeWithFields::from(&coded))
}

/// Builds the refusal for a request field that has an invalid value. The message names the field
/// and the value.
pub fn invalid(field: &str, value: &str) -> Status {
    let shown: String = value.chars().take(64).collect();
    because(&RefusalReason::BadField { field: field.into(), value: shown })
}

/// Builds the refusal to send when the cluster's state machine returns an answer of the wrong type
/// for the request. Only a bug can cause such an answer.
pub fn wrong_reply() -> Status {
    refuse("internal", "internal error: the answer belongs to another request")
}

/// Builds the refusal that a node returns until it has joined or created a cluster.
pub fn unformed(node: NodeId) -> Status {
    because(&RefusalReason::Unformed { node: node.to_string() })
}

/// Returns the id of the node that has refused a request because it is not part of a cluster yet
/// (see `unformed`).
pub fn unformed_id(status: &Status) -> Option<NodeId> {
    let coded = reason_of(status)?;
    if let RefusalReason::Unformed { node } = RefusalReason::read(&coded)? {
        node.parse().ok()
    } else {
        None
    }
}

/// Returns the `disco-code` of a status. The result is empty if the status has no such code. In
/// that case, the status comes from the transport layer.
pub fn code_of(status: &Status) -> &str {
    status.metadata().get(CODE).and_then(|value| value.to_str().ok()).unwrap_or("")
}

worded! {
    /// Those of the refusal [`CODES`] on which a client acts. It only reports the others.
    pub enum RefusalCode {
        Busy = "busy",
        Elsewhere = "elsewhere",
        Invalid = "invalid",
        Limit = "limit",
        NotAManager = "not_a_manager",
        NotFound = "not_found",
        Stale = "stale",
        Taken = "taken",
        TooOld = "too_old",
        Unavailable = "unavailable",
        Unlisted = "unlisted",
    }
}

impl RefusalCode {
    /// Whether `status` is a refusal with this code.
    pub fn is_in(self, status: &Status) -> bool {
        code_of(status) == self.as_str()
    }
}

/// Metadata key for refusals of forwarded requests. If the key is present, the request was refused
/// only because the node that forwarded it is no longer a manager. The original caller is not at
/// fault, and can ask another node.
const OF_FORWARDING_NODE: &str = "disco-messenger";

/// Marks a refusal as caused by the forwarding node, not by the original caller.
pub fn of_forwarding_node(mut status: Status) -> Status {
    status.metadata_mut().insert(OF_FORWARDING_NODE, MetadataValue::from_static("refused"));
    status
}

pub fn is_of_forwarding_node(status: &Status) -> bool {
    status.metadata().contains_key(OF_FORWARDING_NODE)
}

/// Converts an unexpected answer of the cluster's state machine into a gRPC error. A refusal keeps
/// its code and reason. A successful answer of the wrong type becomes an internal error.
pub fn into_status(answer: Answer) -> Status {
    match answer {
        Answer::Refused { reason: Some(reason), .. } => because(&reason),
        Answer::Refused { code, why, .. } => refuse(code, why),
        Answer::Busy => refuse("busy", "this node is too busy now; nothing was changed"),
        Answer::Unavailable { reason: why } => refuse("unavailable", why),
        Answer::AskLeader { leader, address } => {
            refuse("elsewhere", format!("node {leader} at {address} is the leader"))
        }
        Answer::Written { .. }
        | Answer::Read { .. }
        | Answer::Joined(_)
        | Answer::Reported { .. }
        | Answer::Leaderless { .. }
        | Answer::Planned(_)
        | Answer::Evaluated { .. }
        | Answer::Hooks(_)
        | Answer::Recover(_)
        | Answer::Backup(_)
        | Answer::Allowed
        | Answer::TaskSecrets(_)
        | Answer::RegistryLogin(_)
        | Answer::SecretMask(_)
        | Answer::ScriptSecret(_)
        | Answer::RepositorySecret(_)
        | Answer::RepositoryAccess(_)
        | Answer::DeviceImages(_)
        | Answer::Uploads { .. }
        | Answer::DeviceArchitectures(_)
        | Answer::MovedStacks(_)
        | Answer::DeviceProgram(_)
        | Answer::ProgramStock(_)
        | Answer::ProjectFingerprints(_)
        | Answer::SpareImages(_)
        | Answer::ImageSources(_) => {
            refuse("internal", "internal error: the answer belongs to another request")
        }
    }
}

/// Maps one of Disco's refusal codes to the gRPC status code that generic clients see.
fn grpc_code(code: &str) -> Code {
    match code {
        "invalid" => Code::InvalidArgument,
        "not_found" => Code::NotFound,
        "exists" => Code::AlreadyExists,
        "unauthenticated" | "revoked" => Code::Unauthenticated,
        "busy" | "limit" => Code::ResourceExhausted,
        // Another node may be able to answer: on `Unavailable`, clients try the next address.
        "unavailable" | "elsewhere" | "not_a_manager" | "unlisted" => Code::Unavailable,
        "internal" => Code::Internal,
        code if code == "denied" || code.starts_with("token_") => Code::PermissionDenied,
        _ => Code::FailedPrecondition,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_act_only_on_codes_that_exist() {
        assert!(RefusalCode::ALL.iter().all(|code| CODES.contains(&code.as_str())));
    }

    #[test]
    fn each_refusal_keeps_its_code_and_words() {
        for (code, grpc) in [
            ("not_found", Code::NotFound),
            ("token_expired", Code::PermissionDenied),
            ("denied", Code::PermissionDenied),
            ("limit", Code::ResourceExhausted),
            ("elsewhere", Code::Unavailable),
            ("removed", Code::FailedPrecondition),
        ] {
            let status = into_status(Answer::Refused { code, why: "because".into(), reason: None });
            assert_eq!(
                (code_of(&status), status.code(), status.message()),
                (code, grpc, "because")
            );
        }
    }
}
