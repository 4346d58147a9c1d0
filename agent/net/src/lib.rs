//! The two processes that carry the traffic of services, `discod links` and `discod ingress`, and
//! the daemon's handles to them.

#![warn(unreachable_pub)]

pub mod ingress;
pub mod lifecycle;
pub mod links;
pub mod renewal;
mod share;
