//! Converts join tokens between protobuf and `model`, including the role that a token grants and
//! the labels that it allows.

use super::refusal::refuse;
use crate::v1;
use disco_model::{
    cluster::{
        node::{DEVICE_PORT, Role},
        token::{TokenRecord, read_labels, write_labels},
    },
    query::WriteOp,
};
use tonic::Status;

/// Parses a request to create a join token that grants `role`.
///
/// # Errors
/// The request names a port that cannot be opened for devices.
pub fn create(role: Role, create: &v1::TokenCreate) -> Result<WriteOp, Status> {
    let opens_device_port = create.port == u32::from(DEVICE_PORT);
    if create.port != 0 && !opens_device_port {
        return Err(refuse("invalid", format!("a token can open only port {DEVICE_PORT}")));
    }
    // `None` lets a joining node choose any labels.
    let labels = (!create.any_labels).then(|| read_labels(&create.labels));
    Ok(WriteOp::TokenCreate {
        role,
        ttl_ms: create.ttl_ms,
        uses: create.uses,
        labels,
        opens_device_port,
    })
}

/// Describes a token. The result does not include the token's secret, because the cluster does not
/// store it.
pub fn info(token: TokenRecord) -> v1::TokenInfo {
    v1::TokenInfo {
        id: token.id,
        role: token.role.as_str().into(),
        expires_ms: token.expires_ms,
        uses_left: token.uses_left,
        created_ms: token.created_ms,
        any_labels: token.labels.is_none(),
        port: if token.opens_device_port.is_some() { DEVICE_PORT.into() } else { 0 },
        labels: token.labels.map(|labels| write_labels(&labels)).unwrap_or_default(),
    }
}
