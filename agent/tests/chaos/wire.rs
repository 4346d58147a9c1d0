//! Requests to a node over its control socket, each with its own time limit.

use proto::{
    Channel, ChannelLimits,
    v1::{self, read_reply::Result as Reply, read_request::Query},
};
use std::{path::Path, time::Duration};
use testkit::daemon::block_on;
use tonic::Status;

pub fn limits(within: Duration) -> ChannelLimits {
    ChannelLimits { request_timeout: within, ..ChannelLimits::default() }
}

fn read(socket: &Path, stale: bool, query: Query, within: Duration) -> Result<Reply, Status> {
    block_on(async |spawner| {
        let mut disco = Channel::unix(spawner, socket.to_owned(), limits(within)).admin_client();
        let reply = disco.read(v1::ReadRequest { stale, query: Some(query) }).await?.into_inner();
        reply.result.ok_or_else(|| Status::internal("an empty reply"))
    })
}

/// The cluster's status, confirmed by a majority.
pub fn status(socket: &Path, within: Duration) -> Result<v1::Status, Status> {
    match read(socket, false, Query::Status(v1::StatusQuery {}), within)? {
        Reply::Status(status) => Ok(status),
        other => panic!("asked for the status, got {other:?}"),
    }
}

/// The cluster's status as this node last knew it.
pub fn status_stale(socket: &Path, within: Duration) -> Result<v1::Status, Status> {
    match read(socket, true, Query::Status(v1::StatusQuery {}), within)? {
        Reply::Status(status) => Ok(status),
        other => panic!("asked for the status, got {other:?}"),
    }
}

/// The node's own position in Raft, and the digest of its state.
pub fn member(socket: &Path, within: Duration) -> Result<v1::Member, Status> {
    match read(socket, true, Query::Member(v1::MemberQuery {}), within)? {
        Reply::Member(member) => Ok(member),
        other => panic!("asked for the member's position, got {other:?}"),
    }
}

/// A key's value, confirmed by a majority.
pub fn value(socket: &Path, key: &str, within: Duration) -> Result<Option<Vec<u8>>, Status> {
    match read(socket, false, Query::KvGet(v1::KvGet { key: key.into() }), within)? {
        Reply::KvValue(found) => Ok(found.value),
        other => panic!("asked for a key, got {other:?}"),
    }
}

/// All keys with this prefix, confirmed by a majority. The keys are read page by page, so the
/// caller must ensure that no client writes during the call.
pub fn keys(
    socket: &Path,
    prefix: &str,
    within: Duration,
) -> Result<Vec<(String, Vec<u8>)>, Status> {
    let mut found: Vec<(String, Vec<u8>)> = Vec::new();
    loop {
        let after = found.last().map_or_else(String::new, |(key, _)| key.clone());
        match read(
            socket,
            false,
            Query::KvList(v1::KvList { prefix: prefix.into(), after, limit: 500 }),
            within,
        )? {
            Reply::KvPage(page) => {
                found.extend(page.entries.into_iter().map(|entry| (entry.key, entry.value)));
                if !page.more {
                    return Ok(found);
                }
            }
            other => panic!("asked for keys, got {other:?}"),
        }
    }
}
