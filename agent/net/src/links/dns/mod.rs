//! The two halves of the containers' name server: `answers` resolves the cluster's own names, and
//! `resolver` forwards other queries to upstream servers.
//!
//! For one second after a container looks up the IPv6 address of a service such as `api`, it gets
//! no IPv6 address for outside names such as `api.example.org`. Disco assumes that the resolver is
//! retrying `api` with its search domains.

pub(super) mod answers;
pub(super) mod resolver;
