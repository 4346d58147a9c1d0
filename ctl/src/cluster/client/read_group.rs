//! Saves round trips by sending several reads at once.
//!
//! A command announces the reads that it will need as a group. The first of these reads fetches the
//! whole group, and the later ones get the saved replies.

use super::{CallError, Client, join_all};
use futures_lite::future::zip;
use proto::v1::{self, read_request::Query};
use std::time::{Duration, Instant};

/// Limits how long replies are used if a step between two reads is slow, such as a build.
const REPLY_AGE_MAX: Duration = Duration::from_secs(10);

/// The reads that a command has announced, or their saved replies.
///
/// A saved reply must not hide a change. The client therefore discards the replies:
/// - if they do not all describe the same state of the cluster;
/// - before any request that may change the cluster, which is every request but a read or a plan.
///   Requests of other clients, including forks of this one, do not count;
/// - when the command calls [`Client::end_read_group`], as it must before it waits for a person or
///   checks for changes;
/// - after [`REPLY_AGE_MAX`].
#[derive(Default)]
pub(super) enum ReadGroup {
    /// Each read goes to the cluster by itself.
    #[default]
    None,
    /// These queries will be sent together when the first of them is read.
    Planned(Vec<Query>),
    Fetched {
        replies: Vec<(Query, v1::ReadReply)>,
        requested_at: Instant,
    },
}

impl ReadGroup {
    /// Returns the saved replies, unless they are too old.
    fn usable_replies(&self) -> &[(Query, v1::ReadReply)] {
        match self {
            ReadGroup::Fetched { replies, requested_at }
                if requested_at.elapsed() < REPLY_AGE_MAX =>
            {
                replies
            }
            _ => &[],
        }
    }
}

impl Client {
    /// Makes the next read of one of these queries fetch all of them, and save the replies for the
    /// reads that follow. Does nothing while the replies of an earlier group are still usable.
    pub fn ensure_read_group(&mut self, queries: Vec<Query>) {
        if self.read_group.usable_replies().is_empty() {
            self.read_group = ReadGroup::Planned(queries);
        }
    }

    /// Discards the saved replies, so that the next read shows the cluster's current state.
    pub fn end_read_group(&mut self) {
        self.read_group = ReadGroup::None;
    }

    /// Returns the reply to `query`, which is a saved one if the current group has it. With
    /// `stale`, a node may answer from its own copy of the state.
    pub(super) async fn reply_to(
        &mut self,
        stale: bool,
        query: Query,
    ) -> Result<v1::ReadReply, CallError> {
        let saved = self.read_group.usable_replies().iter().find(|(saved, _)| *saved == query);
        if let Some((_, reply)) = saved {
            return Ok(reply.clone());
        }

        // Sending any request clears `self.read_group`, so take the group out first.
        match std::mem::take(&mut self.read_group) {
            ReadGroup::Planned(mut others) if !stale && others.contains(&query) => {
                others.retain(|other| *other != query);
                Box::pin(self.fetch_group(query, others)).await
            }
            unrelated_group => {
                let request = &v1::ReadRequest { stale, query: Some(query) };
                let reply = self.call(|mut grpc| async move { grpc.read(request.clone()).await });
                let reply = reply.await?;
                // A read changes nothing, so the group is still valid.
                self.read_group = unrelated_group;
                Ok(reply)
            }
        }
    }

    /// Sends `query` and the `others` at once, and saves all replies. Returns the reply for
    /// `query`.
    ///
    /// If one of the others fails, it is left out. A later read then sends it again, and reports
    /// the error in its own context.
    async fn fetch_group(
        &mut self,
        query: Query,
        others: Vec<Query>,
    ) -> Result<v1::ReadReply, CallError> {
        let requested_at = Instant::now();
        let fetch = self.call(|grpc| {
            let read = |query: &Query| {
                let request = v1::ReadRequest { stale: false, query: Some(query.clone()) };
                let mut grpc = grpc.clone();
                async move { grpc.read(request).await }
            };
            let all_reads = zip(read(&query), join_all(Vec::from_iter(others.iter().map(read))));
            async move {
                let (response, other_results) = all_reads.await;
                Ok(response?.map(|reply| (reply, other_results)))
            }
        });
        let (reply, other_results) = fetch.await?;

        let mut replies = vec![(query, reply.clone())];
        for (other, result) in others.into_iter().zip(other_results) {
            if let Ok(response) = result {
                replies.push((other, response.into_inner()));
            }
        }

        // The node answers the reads in any order. If a write came between them, a history could
        // lack the version that the status shows, for example.
        let is_one_state = replies.iter().all(|(_, other)| other.index == reply.index);
        if is_one_state {
            self.read_group = ReadGroup::Fetched { replies, requested_at };
        }
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        client::tests::{FalseNode, with_node},
        status_watch::StatusWatch,
    };

    fn group() -> Vec<Query> {
        vec![Query::Status(v1::StatusQuery {}), Query::Admins(v1::AdminList {})]
    }

    /// Gives the node a status with this Raft term, and returns the term that the client then
    /// reads.
    async fn read_after_change(client: &mut Client, node: &FalseNode, term: u64) -> u64 {
        *node.status.lock().unwrap() = Some(v1::Status { term, ..Default::default() });
        client.status(false).await.unwrap().term
    }

    /// Fetches the group in term 1, and runs `step`. Returns whether the client then still uses the
    /// saved status.
    fn is_saved_after(step: impl AsyncFnOnce(&mut Client)) -> bool {
        with_node(vec![Ok(7)], async |client, node| {
            client.ensure_read_group(group());
            assert_eq!(read_after_change(client, node, 1).await, 1);
            step(client).await;
            read_after_change(client, node, 2).await == 1
        })
    }

    #[test]
    fn the_first_read_fetches_the_whole_group() {
        with_node(vec![], async |client, node| {
            *node.status.lock().unwrap() = Some(v1::Status { term: 1, ..Default::default() });
            client.ensure_read_group(group());
            client.read(false, Query::Admins(v1::AdminList {})).await.unwrap();
            assert_eq!(read_after_change(client, node, 2).await, 1);
        });
    }

    #[test]
    fn saved_replies_end_with_a_write_a_wait_or_their_age() {
        let other_read = Query::Losses(String::new());
        assert!(is_saved_after(async |client| drop(client.read(false, other_read).await)));

        let write = v1::write_request::Op::Scale(v1::ScaleRequest { nodes: 3 });
        assert!(!is_saved_after(async |client| drop(client.write(write).await)));
        assert!(!is_saved_after(async |client| client.end_read_group()));
        assert!(!is_saved_after(async |client| drop(StatusWatch::default().next(client).await)));
        assert!(!is_saved_after(async |client| {
            if let ReadGroup::Fetched { requested_at, .. } = &mut client.read_group {
                *requested_at -= REPLY_AGE_MAX;
            }
        }));
    }

    #[test]
    fn replies_from_different_states_are_not_saved() {
        with_node(vec![], async |client, node| {
            *node.read_indexes.lock().unwrap() = [1, 2].into();
            client.ensure_read_group(group());
            assert_eq!(read_after_change(client, node, 1).await, 1);
            assert_eq!(read_after_change(client, node, 2).await, 2);
        });
    }
}
