//! What the name server answers itself, and what it asks other servers.

pub(super) mod answers;
pub(super) mod resolver;
