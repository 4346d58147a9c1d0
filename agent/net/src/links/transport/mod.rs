//! How bytes and packets travel between nodes: TLS connections, their keys and their buffers.

pub(super) mod buffers;
pub(super) mod carrier;
pub(super) mod dialer;
pub(super) mod keys;
pub(super) mod lanes;
pub(super) mod packets;
pub(super) mod relay;
pub(super) mod tun;
