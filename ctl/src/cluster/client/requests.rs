//! The requests that the cluster answers, one method for each.
//!
//! Each method returns an error if the request is refused, or if no node answers in time.

use super::{
    ATTEMPT_TIMEOUT, CallError, Client, ErrorCode, TimeLimits, mismatched, worth_another_try,
};
use disco_model::{base::limits::BACKUP_PIECE_BYTES, cluster::admin::AdminScope};
use flate2::{Compression, write::DeflateEncoder};
use futures_lite::{StreamExt as _, stream};
use proto::{
    Message as _, TransportError, tolerating_silence,
    v1::{self, read_reply, read_request, write_request},
    wire::refusal::RefusalCode,
};
use std::{io::Write as _, sync::Arc, time::Duration};
use tonic::{Code, Status, Streaming};

/// Limit for one attempt at a request that runs a script: a little more than the node's own limit.
const PLAN_MAX: Duration = Duration::from_secs(130);
/// Limit for a request that sends a program to a node.
const PROGRAM_UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Limit for a request that makes a node query an image registry.
const REGISTRY_MAX: Duration = Duration::from_secs(30);
/// Limit for a request that makes a node ask all devices for their usage.
const DEVICE_USAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit for a request that makes a node look for other containers that write to a folder.
const NEIGHBOURS_TIMEOUT: Duration = Duration::from_secs(10);
const EVAL_TIMEOUT: Duration = Duration::from_secs(310);
/// The slowest upload speed to allow for: a write gets one extra second for each this many bytes.
const WRITE_BYTES_PER_SECOND: usize = 96 * 1024;

/// Limit for a request that makes a node measure or checksum its files.
const COUNT_MAX: std::time::Duration = std::time::Duration::from_secs(610);

impl Client {
    /// Sends a write request. The cluster applies the change only once, even if the client repeats
    /// the request.
    pub async fn write(&mut self, op: write_request::Op) -> Result<v1::WriteReply, CallError> {
        self.sequence += 1;
        let request =
            v1::WriteRequest { client: self.client, sequence: self.sequence, op: Some(op) };

        // A large request, such as a new version of a project, needs more time on a slow
        // connection.
        let extra_seconds = (request.encoded_len() / WRITE_BYTES_PER_SECOND) as u64;
        let limit = if extra_seconds == 0 {
            ATTEMPT_TIMEOUT
        } else {
            // Start from the total time that the client normally spends on retrying a request
            // (`if_reachable`), and add the time for the transfer.
            TimeLimits::default().if_reachable + Duration::from_secs(extra_seconds)
        };
        self.call_with_timeout(limit, worth_another_try, |mut grpc| {
            // The connection's default timeout suits only small requests, so override it otherwise.
            let request = if extra_seconds == 0 {
                tonic::Request::new(request.clone())
            } else {
                request_with_timeout(request.clone(), limit)
            };
            async move { grpc.write(request).await }
        })
        .await
    }

    /// Sends a query about the cluster's state. With `stale`, the node answers from its own copy,
    /// which works without a leader but may be out of date.
    pub async fn read(
        &mut self,
        stale: bool,
        query: read_request::Query,
    ) -> Result<read_reply::Result, CallError> {
        let reply = self.reply_to(stale, query).await?;
        reply.result.ok_or_else(|| CallError::Refused {
            code: Code::Internal,
            why: "the node sent an empty answer".into(),
            coded: ErrorCode::own("internal"),
        })
    }

    pub async fn status(&mut self, stale: bool) -> Result<v1::Status, CallError> {
        match self.read(stale, read_request::Query::Status(v1::StatusQuery {})).await? {
            read_reply::Result::Status(status) => Ok(status),
            _ => Err(mismatched()),
        }
    }

    /// Forecasts the effect of losing `node`, or of losing each node if `node` is `None`.
    pub async fn losses(
        &mut self,
        node: Option<&v1::Node>,
    ) -> Result<Vec<disco_model::cluster::loss::LossForecast>, CallError> {
        let id = node.map(|node| node.id.clone()).unwrap_or_default();
        match self.read(false, read_request::Query::Losses(id)).await? {
            read_reply::Result::Losses(bytes) => {
                disco_model::base::codec::decode(&bytes).map_err(|_| mismatched())
            }
            _ => Err(mismatched()),
        }
    }

    /// Asks a manager to continue without the managers in `lost`, after the cluster has lost its
    /// majority. If `lost` is empty, the manager only reports the state from which it would
    /// continue. After a successful recovery the manager has a leader again, so it refuses a
    /// repeated request.
    pub async fn recover(&mut self, lost: Vec<String>) -> Result<v1::RecoverReply, CallError> {
        self.call(|mut grpc| {
            let request = v1::RecoverRequest { lost: lost.clone() };
            async move { grpc.recover(request).await }
        })
        .await
    }

    /// Opens a stream with a backup of the cluster's state. The backup includes the log entry
    /// `index`.
    pub async fn backup(&mut self, index: u64) -> Result<Streaming<v1::BackupPiece>, CallError> {
        self.call(|mut grpc| async move { grpc.backup(v1::BackupRequest { index }).await }).await
    }

    /// Sends the content of a backup to a new cluster. `nodes` is the size that the cluster shall
    /// have. The request is safe to repeat.
    pub async fn restore(&mut self, content: &[u8], nodes: u32) -> Result<(), CallError> {
        let pieces: Vec<_> = content
            .chunks(BACKUP_PIECE_BYTES)
            .map(|data| v1::BackupPiece { data: data.to_vec(), nodes })
            .collect();
        self.call_with_timeout(PROGRAM_UPLOAD_TIMEOUT, worth_another_try, |mut grpc| {
            let pieces = stream::iter(pieces.clone());
            async move { grpc.restore(request_with_timeout(pieces, PROGRAM_UPLOAD_TIMEOUT)).await }
        })
        .await
        .map(drop)
    }

    /// Opens a stream on which the node sends the answer to `query` now and after each change.
    pub async fn watch(
        &mut self,
        stale: bool,
        query: read_request::Query,
    ) -> Result<Streaming<v1::ReadReply>, CallError> {
        let request = v1::ReadRequest { stale, query: Some(query) };
        self.call(|mut grpc| {
            let request = request.clone();
            async move { grpc.watch(request).await }
        })
        .await
    }

    /// Asks what would change if the cluster applied these modules, or rolled back to the previous
    /// ones. The request changes nothing, so the client can repeat it.
    pub async fn plan(&mut self, arguments: v1::PlanRequest) -> Result<v1::PlanReply, CallError> {
        // A plan does not outdate the saved replies of reads, so keep them.
        let read_group = std::mem::take(&mut self.read_group);
        let reply = self.call_with_timeout(PLAN_MAX, worth_another_try, |mut grpc| {
            let request = request_with_timeout(arguments.clone(), PLAN_MAX);
            async move { grpc.plan(request).await }
        });
        let reply = reply.await?;
        self.read_group = read_group;
        Ok(reply)
    }

    /// Evaluates an expression on the leader. The expression may change something, so the client
    /// does not repeat the request if the leader may have evaluated it.
    pub async fn eval(&mut self, arguments: v1::EvalRequest) -> Result<v1::EvalReply, CallError> {
        self.call_with_timeout(EVAL_TIMEOUT, was_not_taken, |mut grpc| {
            let request = request_with_timeout(arguments.clone(), EVAL_TIMEOUT);
            async move { grpc.eval(request).await }
        })
        .await
    }

    /// Opens a stream of a service's log lines.
    pub async fn logs(
        &mut self,
        request: &v1::LogsRequest,
    ) -> Result<Streaming<v1::LogLine>, CallError> {
        self.logs_tolerating(request, None).await
    }

    /// Like `logs`. `silence`, if given, is how long the connection may be silent before it counts
    /// as broken.
    pub async fn logs_tolerating(
        &mut self,
        request: &v1::LogsRequest,
        silence: Option<Duration>,
    ) -> Result<Streaming<v1::LogLine>, CallError> {
        self.call(|mut grpc| {
            let request = tolerating_silence(request.clone(), silence);
            async move { grpc.logs(request).await }
        })
        .await
    }

    /// Opens the stream of the per-minute history of services on all nodes.
    pub async fn usage_history(
        &mut self,
        request: &v1::HistoryRequest,
    ) -> Result<Streaming<v1::HistoryReply>, CallError> {
        self.call(|mut grpc| {
            let request = request.clone();
            async move { grpc.usage_history(request).await }
        })
        .await
    }

    /// Requests information about a node's machine. `node` is an id, or empty for the node that
    /// answers. With `containers_after`, the reply includes a page of the machine's Docker
    /// containers, starting after that name.
    pub async fn machine(
        &mut self,
        node: &str,
        containers_after: Option<String>,
    ) -> Result<v1::MachineReply, CallError> {
        let request =
            &v1::MachineRequest { node: node.to_owned(), containers_after, ..Default::default() };
        self.call(|mut grpc| async move { grpc.machine(request.clone()).await }).await
    }

    /// Asks the node with this id whether it can admit devices at port 443.
    pub async fn device_port(&mut self, node: &str) -> Result<v1::MachineReply, CallError> {
        let request =
            &v1::MachineRequest { node: node.to_owned(), device_port: true, ..Default::default() };
        self.call(|mut grpc| async move { grpc.machine(request.clone()).await }).await
    }

    /// Asks the node with this id which other containers on its machine write to certain folders.
    /// `query` is an encoded `NeighbourQuery`.
    pub async fn neighbours(
        &mut self,
        node: &str,
        query: Vec<u8>,
    ) -> Result<v1::MachineReply, CallError> {
        let request =
            &v1::MachineRequest { node: node.to_owned(), neighbours: query, ..Default::default() };
        self.call_with_timeout(NEIGHBOURS_TIMEOUT, worth_another_try, |mut grpc| async move {
            grpc.machine(request.clone()).await
        })
        .await
    }

    /// Requests the disk usage of the node with this id.
    pub async fn disk_use(&mut self, node: &str) -> Result<v1::MachineReply, CallError> {
        let request =
            &v1::MachineRequest { node: node.to_owned(), disk_use: true, ..Default::default() };
        self.call_with_timeout(COUNT_MAX, super::worth_another_try, |mut grpc| async move {
            grpc.machine(request.clone()).await
        })
        .await
    }

    /// Has the node with this id delete its caches. Returns how many bytes that has freed, or `None`
    /// if the node has not done it.
    pub async fn delete_caches(&mut self, node: &str) -> Result<Option<u64>, CallError> {
        let request = &v1::MachineRequest {
            node: node.to_owned(),
            delete_caches: true,
            ..Default::default()
        };
        let call =
            self.call_with_timeout(COUNT_MAX, super::worth_another_try, |mut grpc| async move {
                grpc.machine(request.clone()).await
            });
        call.await.map(|reply: v1::MachineReply| reply.freed_bytes)
    }

    /// Requests the checksums and the size of a folder on the node with this id.
    pub async fn folder_sums(
        &mut self,
        node: &str,
        query: v1::FolderQuery,
    ) -> Result<v1::MachineReply, CallError> {
        let request = &v1::MachineRequest {
            node: node.to_owned(),
            folder: Some(query),
            ..Default::default()
        };
        // Reading a large folder is slow, so allow the node about ten minutes to count its files.
        self.call_with_timeout(COUNT_MAX, worth_another_try, |mut grpc| async move {
            grpc.machine(request.clone()).await
        })
        .await
    }

    /// How much memory and processor time the servers and their tasks use.
    pub async fn usage(&mut self) -> Result<v1::UsageReply, CallError> {
        self.call(|mut grpc| async move { grpc.usage(v1::UsageRequest::default()).await }).await
    }

    /// Like `usage`, but also asks the devices, which costs their traffic and may take long. `node`
    /// is the id of the only node to ask, or empty.
    pub async fn usage_with_devices(&mut self, node: &str) -> Result<v1::UsageReply, CallError> {
        let node = node.to_owned();
        self.slow_usage(v1::UsageRequest { with_devices: true, node, tries_containers: false })
            .await
    }

    /// Like `usage_with_devices` for all nodes, each of which also tries whether containers can run.
    pub async fn usage_with_trials(&mut self) -> Result<v1::UsageReply, CallError> {
        let node = String::new();
        self.slow_usage(v1::UsageRequest { with_devices: true, node, tries_containers: true }).await
    }

    async fn slow_usage(&mut self, request: v1::UsageRequest) -> Result<v1::UsageReply, CallError> {
        self.call_with_timeout(DEVICE_USAGE_TIMEOUT, worth_another_try, |mut grpc| {
            let request = request.clone();
            async move { grpc.usage(request_with_timeout(request, DEVICE_USAGE_TIMEOUT)).await }
        })
        .await
    }

    /// Asks a node to resolve the service's image name in the registry, to find the newest image
    /// with that name.
    pub async fn newest_image(&mut self, service: &str) -> Result<v1::NewestImageReply, CallError> {
        self.call_with_timeout(REGISTRY_MAX, worth_another_try, |mut grpc| {
            let request =
                request_with_timeout(v1::ServiceName { name: service.to_owned() }, REGISTRY_MAX);
            async move { grpc.newest_image(request).await }
        })
        .await
    }

    /// Reads the listing of a stored upload, or parts of its layer.
    pub async fn read_upload(
        &mut self,
        request: &v1::UploadRequest,
    ) -> Result<Streaming<v1::FilePiece>, CallError> {
        // The manager may first have to copy the upload from another one.
        self.call_with_timeout(PLAN_MAX, worth_another_try, |mut grpc| {
            let request = request.clone();
            async move { grpc.read_upload(request).await }
        })
        .await
    }

    /// Runs a program in the environment of a task. `inputs`: the messages after `start`. The
    /// program ends when `inputs` ends.
    pub async fn exec(
        &mut self,
        start: v1::exec_input::Input,
        inputs: async_channel::Receiver<v1::exec_input::Input>,
    ) -> Result<Streaming<v1::ExecOutput>, CallError> {
        self.start_exec(start, inputs, None).await
    }

    /// Like `exec`, for a user's program, which the node must not kill during a network outage.
    pub async fn exec_through_outages(
        &mut self,
        start: v1::exec_input::Input,
        inputs: async_channel::Receiver<v1::exec_input::Input>,
    ) -> Result<Streaming<v1::ExecOutput>, CallError> {
        self.start_exec(start, inputs, Some(proto::SILENCE_MAX)).await
    }

    /// Runs a program in a task: sends `start` and then `inputs`, and returns the stream of output.
    /// `silence` is how long the connection may be silent before it counts as broken.
    async fn start_exec(
        &mut self,
        start: v1::exec_input::Input,
        inputs: async_channel::Receiver<v1::exec_input::Input>,
        silence: Option<Duration>,
    ) -> Result<Streaming<v1::ExecOutput>, CallError> {
        // The program may already be running when the connection breaks. So repeat the request only
        // if it is certain that the node has not started the program.
        self.call_with_timeout(EVAL_TIMEOUT, was_not_taken, |mut grpc| {
            let first = stream::once(start.clone());
            let all = first.chain(inputs.clone()).map(|input| v1::ExecInput { input: Some(input) });
            async move { grpc.exec(tolerating_silence(all, silence)).await }
        })
        .await
    }

    /// Opens a connection to a port of a task. `start` names the task and the port. Put nothing
    /// into `pieces` before the first reply, because the client may repeat the request until then.
    pub async fn tunnel(
        &mut self,
        start: &v1::TunnelPiece,
        pieces: async_channel::Receiver<v1::TunnelPiece>,
    ) -> Result<Streaming<v1::TunnelPiece>, CallError> {
        self.call(|mut grpc| {
            let all = stream::once(start.clone()).chain(pieces.clone());
            async move { grpc.tunnel(all).await }
        })
        .await
    }

    /// Inspects or changes the data of a volume, as `ask` specifies. Put nothing into `inputs`
    /// before the first reply, because the client may repeat the request until then.
    pub async fn volume(
        &mut self,
        ask: v1::VolumeAsk,
        inputs: async_channel::Receiver<v1::volume_input::Input>,
    ) -> Result<Streaming<v1::VolumeOutput>, CallError> {
        self.call(|mut grpc| {
            let first = stream::once(v1::volume_input::Input::Ask(ask.clone()));
            let all =
                first.chain(inputs.clone()).map(|input| v1::VolumeInput { input: Some(input) });
            async move { grpc.volume(all).await }
        })
        .await
    }

    /// Pushes an image to the cluster. The archive may come from a pipe, which can be read only
    /// once. So do not put anything into `pieces` before the first reply: until then, the client
    /// may repeat the request.
    pub async fn push_image(
        &mut self,
        first: &v1::ImagePiece,
        pieces: async_channel::Receiver<Vec<u8>>,
    ) -> Result<Streaming<v1::PushProgress>, CallError> {
        self.call(|mut grpc| {
            let first = stream::once(first.clone());
            let all = first
                .chain(pieces.clone().map(|data| v1::ImagePiece { data, ..Default::default() }));
            async move { grpc.push_image(all).await }
        })
        .await
    }

    /// Uploads a discod binary to a manager, which passes it on to the nodes during an upgrade.
    pub async fn keep_program(&mut self, sha256: &str, bytes: &[u8]) -> Result<(), CallError> {
        const PIECE_BYTES: usize = 32 * 1024;
        let first = v1::ProgramPiece {
            sha256: sha256.to_owned(),
            total: bytes.len() as u64,
            ..Default::default()
        };
        let rest = bytes.chunks(PIECE_BYTES).map(|piece| v1::ProgramPiece {
            data: deflate(piece),
            is_deflated: true,
            ..Default::default()
        });
        let pieces: Arc<Vec<v1::ProgramPiece>> =
            Arc::new(std::iter::once(first).chain(rest).collect());
        self.call_with_timeout(PROGRAM_UPLOAD_TIMEOUT, worth_another_try, |mut grpc| {
            let (pieces, count) = (pieces.clone(), pieces.len());
            let pieces = stream::iter((0..count).map(move |index| pieces[index].clone()));
            async move { grpc.keep_program(request_with_timeout(pieces, PROGRAM_UPLOAD_TIMEOUT)).await }
        })
        .await
        .map(drop)
    }

    /// Asks which program a node runs, or tells the node to take a step of an upgrade.
    pub async fn program(
        &mut self,
        arguments: v1::ProgramRequest,
    ) -> Result<v1::ProgramReply, CallError> {
        // The step `look` only reads, so it is quick. Before any other step, a manager may have to
        // send a program to the node.
        let limit = if arguments.step == "look" { ATTEMPT_TIMEOUT } else { PROGRAM_UPLOAD_TIMEOUT };
        self.call_with_timeout(limit, worth_another_try, |mut grpc| {
            let request = request_with_timeout(arguments.clone(), limit);
            async move { grpc.program(request).await }
        })
        .await
    }

    /// Gets a certificate for the key in the certificate signing request `csr`. `name` is the name
    /// of a new administrator. `scope` says whether the certificate allows everything, only
    /// reading, or deploying one project.
    pub async fn issue_admin(
        &mut self,
        csr: Vec<u8>,
        name: &str,
        scope: &AdminScope,
    ) -> Result<v1::IssueAdminReply, CallError> {
        // The client id and the sequence number let the cluster recognize a repeated request.
        self.sequence += 1;
        let (deploy_project, permissions) = match scope {
            AdminScope::Deploy(project, permissions) => {
                (Some(project.name().to_owned()), permissions.to_string())
            }
            AdminScope::Admin | AdminScope::Read => (None, String::new()),
        };
        let name = name.to_owned();
        let read = *scope == AdminScope::Read;
        let request = v1::IssueAdminRequest {
            csr,
            name,
            client: self.client,
            sequence: self.sequence,
            deploy: deploy_project,
            allow: permissions,
            read,
        };
        self.call(|mut grpc| {
            let request = request.clone();
            async move { grpc.issue_admin(request).await }
        })
        .await
    }
}

/// Whether it is certain that the node did not start to carry out the request.
fn was_not_taken(status: &Status) -> bool {
    let sent_on = [RefusalCode::Busy, RefusalCode::Elsewhere, RefusalCode::NotAManager]
        .iter()
        .any(|code| code.is_in(status));
    TransportError::of(status).is_some_and(|error| error.is_unsent) || sent_on
}

/// A request with its own time limit, for requests that take longer than others.
fn request_with_timeout<T>(message: T, limit: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(limit);
    request
}

fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("writing to memory cannot fail")
}
