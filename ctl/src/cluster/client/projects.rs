//! Requests about one of the projects that share a cluster.
//!
//! Requests about the first project use the message types that have no project field.

use super::{CallError, Client, ErrorCode};
use disco_model::{projects::project::ProjectName, refusal::RefusalReason};
use proto::v1::{
    self, project_read::Query, project_write::Change, read_reply, read_request, write_request::Op,
};

const TOO_OLD: &str =
    "the cluster's nodes run an older release, which cannot do this; upgrade them first";

impl Client {
    /// Sends a write that concerns one project, such as setting a key or storing new modules.
    pub async fn change(
        &mut self,
        project: &ProjectName,
        change: Change,
    ) -> Result<v1::WriteReply, CallError> {
        let op = write_of(project, change);
        let of_project = matches!(op, Op::Project(_));
        self.write(op).await.map_err(|error| if of_project { explained(error) } else { error })
    }

    /// Sends a query that concerns one project. With `stale`, the node answers from its own copy of
    /// the state.
    pub async fn look_up(
        &mut self,
        stale: bool,
        project: &ProjectName,
        asked: Query,
    ) -> Result<read_reply::Result, CallError> {
        let answer = self.read(stale, query(project, asked)).await;
        answer.map_err(explained)
    }
}

pub fn write_of(project: &ProjectName, change: Change) -> Op {
    match change {
        Change::KvSet(set) if project.is_first() => Op::KvSet(set),
        Change::KvDelete(delete) if project.is_first() => Op::KvDelete(delete),
        Change::ModulesPut(put) if project.is_first() => Op::ModulesPut(put),
        Change::ModulesRollback(back) if project.is_first() => Op::ModulesRollback(back),
        change => Op::Project(v1::ProjectWrite {
            project: project.name().to_owned(),
            change: Some(change),
        }),
    }
}

pub fn query(project: &ProjectName, asked: Query) -> read_request::Query {
    match asked {
        Query::KvGet(get) if project.is_first() => read_request::Query::KvGet(get),
        Query::KvList(list) if project.is_first() => read_request::Query::KvList(list),
        asked => read_request::Query::Project(v1::ProjectRead {
            project: project.name().to_owned(),
            query: Some(asked),
        }),
    }
}

/// Replaces an older node's confusing refusal with one that says that its release is too old. Such
/// a node does not know the protobuf field that holds the request, so it reports the request as
/// missing. Other errors are returned unchanged.
pub(super) fn explained(error: CallError) -> CallError {
    // `code` is the gRPC status code. `coded` has Disco's own, more specific error code and reason.
    let CallError::Refused { code, coded, .. } = &error else { return error };
    let is_request_missing = matches!(
        coded.reason.as_ref().and_then(RefusalReason::read),
        Some(RefusalReason::BadField { value, .. }) if value == "missing"
    );
    if !is_request_missing {
        return error;
    }
    CallError::Refused { code: *code, why: TOO_OLD.into(), coded: ErrorCode::own("too_old") }
}
