//! Converts join tokens between protobuf and `model`, including the role that a token grants and
//! the labels that it allows.

use crate::v1;
use disco_model::{
    cluster::{
        node::Role,
        token::{TokenRecord, read_labels, write_labels},
    },
    query::WriteOp,
};

/// Parses a request to create a join token that grants `role`.
pub fn create(role: Role, create: &v1::TokenCreate) -> WriteOp {
    // `None` lets a joining node choose any labels.
    let labels = (!create.any_labels).then(|| read_labels(&create.labels));
    WriteOp::TokenCreate { role, ttl_ms: create.ttl_ms, uses: create.uses, labels }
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
        labels: token.labels.map(|labels| write_labels(&labels)).unwrap_or_default(),
    }
}
