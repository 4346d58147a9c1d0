//! The relay connects the switch of a rootless node to the machine's network.
//!
//! An ordinary user may make networks and connect them with each other, but not with the machine's.
//! So the switch leads to a further network, the `edge`, which plays the machine. One process, the
//! relay, has sockets there and on the machine, and copies between them: what containers send out,
//! and what arrives at their ports. Traffic between containers never passes it.
//!
//! The relay outlives the runner, and keeps both networks alive meanwhile.

mod connections;
mod edge;
mod handle;
mod pings;
mod process;
mod routes;

pub(super) use edge::catch_outgoing;
pub(crate) use handle::until_changed;
pub(super) use handle::{Relay, end};
pub(in crate::container) use pings::can_ping;
pub(in crate::container) use process::run;
