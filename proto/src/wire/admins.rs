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

/// Converts a forwarded request to add an administrator into a write to the cluster's state. The
/// forwarding node has already checked the certificate request.
///
/// `issue` is the request to issue the certificate. Its field `by` identifies the requesting
/// client, and `scope` says what the new certificate allows. `sender` is the public key with which
/// that client has authenticated. It is `None` if the client is a node.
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

/// Converts the list of administrators to protobuf. `admins` is `None` if the cluster keeps no list
/// yet. In that case the cluster accepts administrators even though they are not listed, so
/// `unlisted_until_ms` has its maximum value.
pub fn listing(admins: Option<Admins>) -> v1::Admins {
    let Some(admins) = admins else {
        return v1::Admins { listed: Vec::new(), unlisted_until_ms: u64::MAX };
    };

    let listed = admins.listed.into_iter().map(|admin| {
        let (scope, project, allow) = match admin.scope {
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
