//! Serves the HTTP API through which a task (a running container) uses its project's key-value
//! store. The leader decides whether the task may do each read or write.

use crate::drivers::api::{Api, activity::ActivityKind};
use bytes::Bytes;
use disco_model::{
    base::limits::VALUE_BYTES_MAX, projects::project::ProjectName, query::Principal,
    services::task::TaskNumber,
};
use http::{HeaderValue, Response, StatusCode, header::CONTENT_TYPE, request::Parts};
use proto::{
    v1::{
        self, forward_reply::Reply, forward_request::Request as Wire, project_read::Query,
        project_write::Change, read_reply::Result as Found,
    },
    wire::refusal::{code_of, invalid, refuse, wrong_reply},
};
use serde_json::{Value, json};
use smol::lock::Mutex;
use std::sync::Arc;
use tonic::Status;

const USAGE: &str =
    "this socket answers GET, PUT and DELETE of /keys/NAME, and GET of /keys?prefix=TEXT";

/// The client ids that no write is using, each with its next sequence number. The cluster
/// recognizes a retried write by this pair. It remembers only a limited number of clients, so ids
/// are reused.
pub(super) type ClientIdPool = Arc<Mutex<Vec<(u64, u64)>>>;

#[derive(Clone)]
pub(super) struct RequestingTask {
    pub api: Arc<Api>,
    pub task: TaskNumber,
    pub project: ProjectName,
    pub writers: ClientIdPool,
}

impl RequestingTask {
    /// Answers a task's HTTP request. `body` is `None` if the body was too long.
    pub(super) async fn answer(self, head: Parts, body: Option<Bytes>) -> Response<Bytes> {
        self.api.activity.note(ActivityKind::Routine);
        self.carry_out(&head, body).await.unwrap_or_else(|refusal| {
            let (status, code) = match code_of(&refusal) {
                code @ "invalid" => (StatusCode::BAD_REQUEST, code),
                code @ "denied" => (StatusCode::FORBIDDEN, code),
                code @ "not_found" => (StatusCode::NOT_FOUND, code),
                code @ "limit" => (StatusCode::PAYLOAD_TOO_LARGE, code),
                _ => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            };
            as_json(status, &json!({ "error": { "code": code, "message": refusal.message() } }))
        })
    }

    /// Handles a task's HTTP request to its project's key-value store: `GET`, `PUT` or `DELETE` of
    /// `/keys/NAME`, or `GET /keys?prefix=TEXT`. `body` is `None` if it was too long.
    async fn carry_out(
        &self,
        head: &Parts,
        body: Option<Bytes>,
    ) -> Result<Response<Bytes>, Status> {
        let usage_error = || refuse("invalid", USAGE);
        let key = if head.uri.path() == "/keys" {
            ""
        } else {
            head.uri.path().strip_prefix("/keys/").ok_or_else(usage_error)?
        };
        let key = unescape(key).ok_or_else(|| invalid("key", key))?;

        match (head.method.as_str(), key.is_empty(), head.uri.query()) {
            ("GET", true, query) => {
                let prefix = query
                    .map_or(Some(""), |query| query.strip_prefix("prefix="))
                    .filter(|rest| !rest.contains('&'));
                self.list(
                    prefix
                        .and_then(|prefix| unescape(&prefix.replace('+', " ")))
                        .ok_or_else(usage_error)?,
                )
                .await
            }
            ("GET", false, None) => match self.read(Query::KvGet(v1::KvGet { key })).await? {
                Found::KvValue(entry) => Ok(Response::new(
                    entry.value.ok_or_else(|| refuse("not_found", "there is no such key"))?.into(),
                )),
                _ => Err(wrong_reply()),
            },
            ("PUT", false, None) => {
                let value = body
                    .ok_or_else(|| {
                        refuse("limit", format!("a value has at most {VALUE_BYTES_MAX} bytes"))
                    })?
                    .into();
                self.write(Change::KvSet(v1::KvSet { key, value })).await
            }
            ("DELETE", false, None) => self.write(Change::KvDelete(v1::KvDelete { key })).await,
            _ => Err(usage_error()),
        }
    }

    /// Returns the names of all keys that start with `prefix` as a JSON array, reading page by
    /// page.
    async fn list(&self, prefix: String) -> Result<Response<Bytes>, Status> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let list = v1::KvList {
                prefix: prefix.clone(),
                after: names.last().cloned().unwrap_or_default(),
                limit: 0,
            };
            let Found::KvPage(page) = self.read(Query::KvList(list)).await? else {
                return Err(wrong_reply());
            };
            names.extend(page.entries.into_iter().map(|entry| entry.key));
            if !page.more {
                return Ok(as_json(StatusCode::OK, &names.into()));
            }
        }
    }

    /// Has the leader answer a query about the keys of the task's project.
    async fn read(&self, query: Query) -> Result<Found, Status> {
        let query = v1::read_request::Query::Project(v1::ProjectRead {
            project: self.project.name().into(),
            query: Some(query),
        });
        match self.settle(Wire::Read(v1::ReadRequest { stale: false, query: Some(query) })).await? {
            Reply::Read(v1::ReadReply { result: Some(result), .. }) => Ok(result),
            _ => Err(wrong_reply()),
        }
    }

    /// Has the leader apply a change to the keys of the task's project, and waits for the result.
    async fn write(&self, change: Change) -> Result<Response<Bytes>, Status> {
        let op = v1::write_request::Op::Project(v1::ProjectWrite {
            project: self.project.name().into(),
            change: Some(change),
        });
        let requester = self.clone();
        let (outcome_sender, outcome) = async_channel::bounded(1);

        // Each write carries a client id and a sequence number, so that a retry is applied only
        // once. The cluster remembers only a limited number of ids, so borrow one from the pool
        // `writers`. Run in the background, so that the id is returned even if the HTTP client
        // disconnects.
        let write = async move {
            let (client, sequence) = requester
                .writers
                .lock()
                .await
                .pop()
                .unwrap_or_else(|| (u64::from_be_bytes(disco_pki::random_bytes()), 1));
            // Send the write to the leader, and wait for its answer.
            let written = requester
                .settle(Wire::Write(v1::WriteRequest { client, sequence, op: Some(op) }))
                .await;
            requester.writers.lock().await.push((client, sequence + 1));
            let _ = outcome_sender.try_send(written.map(drop));
        };
        self.api.peers.spawner().0.spawn(write).detach();
        // Wait for the background job. A successful write gets an empty HTTP response.
        outcome.recv().await.map_err(|_| wrong_reply())?.map(|()| Response::default())
    }

    /// Has the leader answer `request` with the rights of the task.
    async fn settle(&self, request: Wire) -> Result<Reply, Status> {
        self.api.route_to_leader(Principal::Task(self.api.node, self.task), request).await
    }
}

fn as_json(status: StatusCode, value: &Value) -> Response<Bytes> {
    let mut response = Response::new(format!("{value}\n").into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Decodes percent-encoding (RFC 3986, section 2.1).
pub(super) fn unescape(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.extend(hex::decode(digits).ok()?.into_iter().chain(rest.bytes()));
    }
    String::from_utf8(bytes).ok()
}
