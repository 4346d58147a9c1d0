//! Support for rootless containers. Their network is the same as with root, except for
//! `network::relay`.

pub(super) mod check;
pub(super) mod differences;
pub(super) mod id_map;
