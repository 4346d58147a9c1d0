//! What is decided differently for containers on a node without root. Their network is the same,
//! up to `network::relay`.

pub(super) mod check;
pub(super) mod differences;
pub(super) mod id_map;
