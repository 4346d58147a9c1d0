//! Converts the list of administrators between protobuf and `model`.

use super::refusal::refuse;
use crate::v1;
use disco_model::{
    base::{codec, ids::RequestId},
    cluster::admin::{AdminScope, Admins, PublicKey},
    command::Command,
    query::{Request as Ask, WriteOp},
};
use tonic::Status;

/// Converts a forwarded request to add an administrator into an `Ask`, which is a request to the
/// cluster's state machine. The forwarding node has already checked the certificate request.
///
/// `issue.by` says who is adding the administrator, and `issue.scope` what the new certificate
/// allows. `sender` is the public key with which the requester has authenticated, or `None` for a
/// node.
///
/// # Errors
/// `invalid`: `by` or `scope` cannot be decoded.
pub fn question(issue: v1::AdminIssue, sender: Option<PublicKey>) -> Result<Ask, Status> {
    let by =
        codec::decode(&issue.by).map_err(|error| refuse("invalid", format!("`by`: {error}")))?;
    let scope = issue
        .scope
        .as_deref()
        .map(codec::decode)
        .transpose()
        .map_err(|error| refuse("invalid", format!("`scope`: {error}")))?;

    // These two numbers only identify the request, so that a retry is not applied twice.
    let id = RequestId { client: issue.client, sequence: issue.sequence };
    Ok(Ask::Write {
        id,
        op: WriteOp::Command(Command::AdminIssue {
            name: issue.name,
            key: PublicKey(issue.key),
            by,
            scope,
        }),
        sender,
    })
}

/// Converts the list of administrators to protobuf.
///
/// Certificates from before the list existed are accepted until `unlisted_until_ms`. `admins` is
/// `None` if the cluster has no list yet, so they are then accepted without a time limit.
pub fn listing(admins: Option<Admins>) -> v1::Admins {
    let Some(admins) = admins else {
        return v1::Admins { listed: Vec::new(), unlisted_until_ms: u64::MAX };
    };

    let listed = admins.listed.into_iter().map(|admin| {
        // Only a deploy certificate has a project, and a list of permissions (`allow`).
        let (scope, project, allow) = match admin.scope {
            // An earlier release recorded no scope, so all three stay empty.
            None => Default::default(),
            Some(AdminScope::Admin) => ("admin", String::new(), Vec::new()),
            Some(AdminScope::Deploy(project, permissions)) => {
                ("deploy", project.to_string(), permissions.words())
            }
            Some(AdminScope::Read) => ("read", String::new(), Vec::new()),
        };
        v1::Admin {
            name: admin.name,
            key: admin.key.0,
            issued_by: admin.issued_by,
            issued_ms: admin.issued_ms,
            renewed_ms: admin.renewed_ms,
            expires_ms: admin.expires_ms,
            scope: scope.into(),
            project,
            allow: allow.into_iter().map(String::from).collect(),
        }
    });
    v1::Admins { listed: listed.collect(), unlisted_until_ms: admins.unlisted_until_ms }
}
