//! Serves the public names of the cluster's services: HTTP and HTTPS for visitors from outside.
//! `agent/model/src/network/ingress.rs` defines the table of these names.
//!
//! A separate process, `discod ingress`, does this work. The process keeps running while the node
//! serves public names. If the node runs as root, the process runs as a dedicated Unix user. It
//! needs no files and no privileges, because the daemon sends it the table (including the
//! certificates' private keys) and the listening sockets. It reaches the tasks through the
//! `discod links` process on the same node, which can connect to tasks on all nodes. Requests never
//! pass through the daemon, so visitors are not affected if the daemon restarts or hangs.
//!
//! A request passes `accept`, `connection` and `proxy`. That asks `routing` where it leads and
//! `room` whether it fits, and `call` sends it over a connection from `tasks`. Below them,
//! `protocol` has HTTP, and `wire` has sockets and TLS. One thread does all of this. `control`
//! listens to the daemon, whose side is `handle`.

mod accept;
mod call;
mod capacity;
mod connection;
mod control;
mod handle;
mod headers;
mod htpasswd;
mod links;
mod logins;
mod messages;
mod ports;
pub mod process;
mod protocol;
mod proxy;
mod reply;
mod requests;
mod routing;
mod state;
mod table;
mod tasks;
mod tls;
mod watch;
mod wire;

pub use handle::{Ingress, IngressStatus};
pub(crate) use handle::{give_links, give_listener, give_table};
pub use messages::{Message, ReceivedSockets};
pub(crate) use ports::listen;
pub use requests::{RequestCount, RequestFilter, RequestPage, RequestRecord};
