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
//! A request passes through `accept`, `connection` and `proxy`. `proxy` asks `routing` for the
//! route and `capacity` for admission. Then `call` sends the request over a connection from the
//! pool in `tasks`. Below these modules, `protocol` implements HTTP, and `wire` sockets and TLS.
//! One thread does all of this. `control` receives the daemon's messages, and `handle` is the
//! daemon's side.
//!
//! The process also runs while the cluster admits devices at port 443 (`accept::devices`).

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

pub use accept::device_channel::DeviceConnection;
pub use handle::{Ingress, IngressStatus, RequestFeed};
pub(crate) use handle::{send_links_connection, send_listener, send_table};
pub use messages::{Message, ReceivedSockets};
pub use requests::{
    MinuteTraffic, RequestBatch, RequestCount, RequestFilter, RequestPage, RequestRecord,
    ServiceTraffic,
};
