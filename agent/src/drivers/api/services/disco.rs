//! The gRPC service `Disco`, which the `disco` command calls. Each method first checks the caller's
//! certificate. Most accept only administrators and managers. Some also accept a deployer, who may
//! deploy and operate a single project, and some a reader, who may only monitor the cluster.
//!
//! Methods call `activity.note` so that the daemon releases unused memory after the request.

use crate::drivers::api::{
    Api,
    activity::ActivityKind,
    authorizer::denied,
    backup, image_lookup, images, machine, push, split_caller,
    tasks::{exec, history, logs, tunnel, usage},
    volumes, watch,
};
use disco_model::{
    projects::{deploy::service_of, permissions::only_deploys},
    query::{Answer, Principal, Query, QueryResult, Request as Ask},
};
use futures_lite::Stream;
use proto::{
    v1::{self, disco_server::Disco, forward_reply::Reply, forward_request::Request as Wire},
    wire::{
        from_proto, refusal,
        refusal::{refuse, wrong_reply},
        to_proto,
    },
};
use std::{pin::Pin, sync::Arc};
use tonic::{Request, Response, Status};

pub(crate) struct DiscoService(pub Arc<Api>);

#[tonic::async_trait]
impl Disco for DiscoService {
    /// Changes the cluster's state through the leader, and records which user asked for the change.
    async fn write(
        &self,
        request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteReply>, Status> {
        let principal =
            self.0.authorizer.admin_manager_or_deployer(&request, "change the cluster")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let (caller, mut write) = split_caller(request);
        let sender = self.0.authorizer.user_public_key(&caller);
        if let Some(v1::write_request::Op::Project(v1::ProjectWrite {
            change: Some(v1::project_write::Change::Apply(apply)),
            ..
        })) = &mut write.op
        {
            // Record the user's key as the author of this deployment. If the caller is not a user
            // but a manager that forwards the request, `sender` is `None`, and the key that the
            // manager has put into the request stays.
            apply.sender = sender.clone().unwrap_or(std::mem::take(&mut apply.sender));
        }
        match self
            .0
            .route_to_leader_with_sender(principal, sender.as_deref(), Wire::Write(write))
            .await?
        {
            Reply::Write(reply) => Ok(Response::new(reply)),
            _ => Err(wrong_reply()),
        }
    }

    /// Answers a query about the cluster's state.
    async fn read(
        &self,
        request: Request<v1::ReadRequest>,
    ) -> Result<Response<v1::ReadReply>, Status> {
        let principal =
            self.0.authorizer.any_user_or_manager(&request, "read the cluster's state")?;
        // A service that deploys a project from git polls its deployment's status all the time. If
        // that counted as activity, the daemon would never be idle, and never return memory.
        let is_deploy_poll = match &request.get_ref().query {
            Some(v1::read_request::Query::Project(read)) => {
                matches!(read.query, Some(v1::project_read::Query::Deploy(_)))
            }
            _ => false,
        };
        if !is_deploy_poll {
            self.0.activity.note(ActivityKind::ClientRequest);
        }
        match self.0.route_to_leader(principal, Wire::Read(request.into_inner())).await? {
            Reply::Read(reply) => Ok(Response::new(reply)),
            _ => Err(wrong_reply()),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::ReadReply, Status>> + Send>>;

    /// Streams the result of a query: once at the start, and then whenever it changes.
    async fn watch(
        &self,
        request: Request<v1::ReadRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.0.authorizer.any_user_or_manager(&request, watch::WHAT)?;
        let changes = self.0.changes.subscribe().ok_or_else(|| {
            refuse("busy", "this node already serves as many watchers as it can; use another node")
        })?;
        let (caller, question) = split_caller(request);
        let stream = watch::stream(self.0.clone(), caller, question, changes);
        Ok(Response::new(Box::pin(stream)))
    }

    /// Serves `disco plan`: has the leader compute what a deployment would change.
    async fn plan(
        &self,
        request: Request<v1::PlanRequest>,
    ) -> Result<Response<v1::PlanReply>, Status> {
        let principal = self.0.authorizer.admin_manager_or_deployer(&request, "plan changes")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let (caller, mut plan) = split_caller(request);
        // As in `write`. Whether a deploy starts a stopped service depends on who asks for it.
        if let Some(sender) = self.0.authorizer.user_public_key(&caller) {
            plan.sender = sender;
        }
        match self.0.route_to_leader(principal, Wire::Plan(plan)).await? {
            Reply::Plan(reply) => Ok(Response::new(reply)),
            _ => Err(wrong_reply()),
        }
    }

    /// Has the leader evaluate JavaScript in the context of the user's configuration script,
    /// cluster.js. With `lists_hooks`, the request runs none of the caller's code and only lists
    /// the script's event handlers (hooks), so a deployer may send it too.
    async fn eval(
        &self,
        request: Request<v1::EvalRequest>,
    ) -> Result<Response<v1::EvalReply>, Status> {
        let principal = if request.get_ref().lists_hooks {
            self.0.authorizer.admin_manager_or_deployer(&request, "list hooks")?
        } else {
            self.0.authorizer.admin_or_manager(&request, "evaluate expressions")?
        };
        self.0.activity.note(ActivityKind::ClientRequest);
        match self.0.route_to_leader(principal, Wire::Eval(request.into_inner())).await? {
            Reply::Eval(reply) => Ok(Response::new(reply)),
            _ => Err(wrong_reply()),
        }
    }

    /// Serves `disco recover`, which lets a cluster continue on this node after a majority of its
    /// managers is gone for good. `lost` lists those managers. If it is empty, nothing changes, and
    /// the reply only describes the situation.
    async fn recover(
        &self,
        request: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverReply>, Status> {
        self.0.authorizer.admin_or_manager(&request, "recover the cluster")?;
        let lost = request
            .into_inner()
            .lost
            .iter()
            .map(|id| from_proto::node_id(id))
            .collect::<Result<_, _>>()?;
        // `replica` is this node's decision logic.
        match self.0.replica.ask(Principal::Admin, Ask::Recover { lost }).await {
            // A preview: the unreachable managers, and the data from which this node would
            // continue.
            Answer::Recover(view) => Ok(Response::new(to_proto::recover_reply(*view))),
            // The recovery was carried out.
            Answer::Written { index, .. } => {
                Ok(Response::new(v1::RecoverReply { index, ..Default::default() }))
            }
            other => Err(refusal::into_status(other)),
        }
    }

    type BackupStream = logs::Replies<v1::BackupPiece>;

    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        self.0.authorizer.admin_or_manager(&request, "make a backup of the cluster")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        backup::make(&self.0, request.into_inner().index).await.map(Response::new)
    }

    async fn restore(
        &self,
        request: Request<tonic::Streaming<v1::BackupPiece>>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.authorizer.admin_or_manager(&request, "restore a backup")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        backup::restore(&self.0, request.into_inner()).await.map(Response::new)
    }

    type LogsStream = logs::Lines;

    /// Streams a service's logs, merged from all nodes, for as long as the caller keeps its access.
    async fn logs(
        &self,
        request: Request<v1::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let principal = self.0.authorizer.admin_manager_or_deployer(&request, "read logs")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let api = self.0.clone();
        let (caller, query) = split_caller(request);
        // Check that the caller may read this service's logs, and get the identity under which to
        // look up its tasks. That is normally the caller's own. For the service that deploys the
        // caller's project from git, it is an administrator's, because the caller cannot see that
        // service.
        let mut reader = principal.clone();
        for service in logs::services_of(&query) {
            if matches!(log_reader(&api, principal.clone(), service).await?, Principal::Admin) {
                reader = Principal::Admin;
            }
        }
        let check_access =
            move || api.authorizer.admin_manager_or_deployer(&caller, "read logs").map(drop);
        Ok(Response::new(logs::while_allowed(
            logs::merged(self.0.clone(), reader, query).await?,
            check_access,
        )))
    }

    /// Receives a new `discod` binary for an upgrade, and stores it on this node.
    async fn keep_program(
        &self,
        request: Request<tonic::Streaming<v1::ProgramPiece>>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.authorizer.admin_or_manager(&request, "send binaries to nodes")?;
        self.0.keep_program(request.into_inner()).await.map(Response::new)
    }

    /// Carries out one step of `disco upgrade` on the node that the request names.
    async fn program(
        &self,
        request: Request<v1::ProgramRequest>,
    ) -> Result<Response<v1::ProgramReply>, Status> {
        self.0.authorizer.admin_or_manager(&request, "choose the binary that a node runs")?;
        self.0.program(request.into_inner()).await.map(Response::new)
    }

    /// Returns facts about the machine of the node that the request names, asking that node if it
    /// is not this one. The rights that the caller needs depend on what it asks for.
    async fn machine(
        &self,
        request: Request<v1::MachineRequest>,
    ) -> Result<Response<v1::MachineReply>, Status> {
        let authorizer = &self.0.authorizer;
        let wants_folder_checksums = request.get_ref().folder.is_some();
        let wants_containers_writing_to_folders = !request.get_ref().neighbours.is_empty();
        if request.get_ref().delete_caches {
            authorizer.admin_or_manager(&request, "delete the caches of a node")?;
        }
        // These two queries reveal something about the host's files, so they are only for callers
        // who could mount those files anyway.
        if wants_folder_checksums {
            authorizer.require_host_file_access(&request, "compare a machine's folders")?;
        } else if wants_containers_writing_to_folders {
            authorizer
                .require_host_file_access(&request, "see who writes to a machine's folders")?;
        } else {
            authorizer
                .admin_manager_or_reader(&request, "see a machine's addresses and containers")?;
        }
        self.0.activity.note(ActivityKind::ClientRequest);
        machine::query_any_node(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn usage(
        &self,
        request: Request<v1::UsageRequest>,
    ) -> Result<Response<v1::UsageReply>, Status> {
        let authorizer = &self.0.authorizer;
        if request.get_ref().tries_containers {
            // A trial mounts file systems and loads kernel modules, as root and on every node.
            authorizer.admin_or_manager(&request, "try containers on the nodes")?;
        } else {
            authorizer
                .admin_manager_or_reader(&request, "see the resource usage of nodes and tasks")?;
        }
        self.0.activity.note(ActivityKind::ClientRequest);
        usage::everywhere(&self.0, request.into_inner()).await.map(Response::new)
    }

    type UsageHistoryStream = logs::Replies<v1::HistoryReply>;

    /// Streams the services' per-minute usage from all nodes, for as long as the caller keeps its
    /// access.
    async fn usage_history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<Self::UsageHistoryStream>, Status> {
        const WHAT: &str = "see the history of services";
        let principal = self.0.authorizer.any_user_or_manager(&request, WHAT)?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let api = self.0.clone();
        let (caller, query) = split_caller(request);
        let check_access = move || api.authorizer.any_user_or_manager(&caller, WHAT).map(drop);
        let replies = history::everywhere(&self.0, principal, query).await?;
        Ok(Response::new(logs::while_allowed(replies, check_access)))
    }

    async fn newest_image(
        &self,
        request: Request<v1::ServiceName>,
    ) -> Result<Response<v1::NewestImageReply>, Status> {
        let principal =
            self.0.authorizer.admin_manager_or_deployer(&request, "look for newer images")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        image_lookup::newest_image(&self.0, principal, &request.into_inner().name)
            .await
            .map(Response::new)
    }

    type PushImageStream = logs::Replies<v1::PushProgress>;

    /// Receives a container image that the caller uploads to the cluster, and streams the progress
    /// back.
    async fn push_image(
        &self,
        request: Request<tonic::Streaming<v1::ImagePiece>>,
    ) -> Result<Response<Self::PushImageStream>, Status> {
        let principal = self.0.authorizer.admin_manager_or_deployer(&request, "push images")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let api = self.0.clone();
        let (caller, pieces) = split_caller(request);
        // The user's key lets the event log name who pushed the image.
        let sender = api.authorizer.user_public_key(&caller);
        let progress = push::push(&self.0, principal, sender, pieces).await?;

        // Keep checking the caller's rights, and end the stream if its certificate is revoked.
        let check_access =
            move || api.authorizer.admin_manager_or_deployer(&caller, "push images").map(drop);
        Ok(Response::new(logs::while_allowed(progress, check_access)))
    }

    type ReadUploadStream = logs::Replies<v1::FilePiece>;

    /// Streams the listing or the files of a stored upload.
    async fn read_upload(
        &self,
        request: Request<v1::UploadRequest>,
    ) -> Result<Response<Self::ReadUploadStream>, Status> {
        let principal = self.0.authorizer.admin_manager_or_deployer(&request, "read uploads")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let api = self.0.clone();
        let (caller, request) = split_caller(request);
        let sender = api.authorizer.user_public_key(&caller);
        let pieces = images::uploads::read(&api, principal, sender, request).await?;

        // Keep checking the caller's rights, and end the stream if its certificate is revoked.
        let check_access =
            move || api.authorizer.admin_manager_or_deployer(&caller, "read uploads").map(drop);
        Ok(Response::new(logs::while_allowed(pieces, check_access)))
    }

    type VolumeStream = volumes::VolumeReplies;

    /// Serves a request about a volume's data, such as measuring it, copying files or importing an
    /// archive. The volume may be on any node.
    async fn volume(
        &self,
        request: Request<tonic::Streaming<v1::VolumeInput>>,
    ) -> Result<Response<Self::VolumeStream>, Status> {
        let principal = self.0.authorizer.admin_or_manager(&request, "read and write volumes")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let api = self.0.clone();
        let (caller, input) = split_caller(request);
        // The user's key lets the event log name who changed the volume.
        let sender = api.authorizer.user_public_key(&caller);
        let replies = volumes::serve_on_any_node(&self.0, principal, sender, input).await?;

        // Keep checking the caller's rights, and end the stream if its certificate is revoked.
        let check_access =
            move || api.authorizer.admin_or_manager(&caller, "read and write volumes").map(drop);
        Ok(Response::new(logs::while_allowed(replies, check_access)))
    }

    type ExecStream = exec::ExecReplies;

    /// Serves `disco exec`: runs a program in a task, on whichever node has the task, and streams
    /// its input and output.
    async fn exec(
        &self,
        request: Request<tonic::Streaming<v1::ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let principal =
            self.0.authorizer.admin_manager_or_deployer(&request, "run programs in tasks")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let api = self.0.clone();
        // How long the client allows its connection to stay silent before it counts as dead.
        let silence = proto::tolerated_silence(&request);
        // Keep the client's identity (`caller`), and check it again periodically. The stream then
        // ends if the client's certificate is revoked while the program runs.
        let (caller, input) = split_caller(request);
        let allowed = move || {
            api.authorizer.admin_manager_or_deployer(&caller, "run programs in tasks").map(drop)
        };
        let output = exec::serve_on_any_node(&self.0, principal, input, silence).await?;
        Ok(Response::new(logs::while_allowed(output, allowed)))
    }

    type TunnelStream = tunnel::TunnelStream;

    /// Opens a tunnel to a port of a task on any node, for `disco forward`. The caller's
    /// certificate is checked again regularly, so that revoking it closes the tunnel.
    async fn tunnel(
        &self,
        request: Request<tonic::Streaming<v1::TunnelPiece>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        let principal = self.0.authorizer.admin_or_manager(&request, "connect to tasks")?;
        self.0.activity.note(ActivityKind::ClientRequest);
        let api = self.0.clone();
        let (caller, input) = split_caller(request);
        let allowed =
            move || api.authorizer.admin_or_manager(&caller, "connect to tasks").map(drop);
        let output = tunnel::serve_on_any_node(&self.0, principal, input).await?;
        Ok(Response::new(logs::while_allowed(output, allowed)))
    }

    /// Issues an administrator's certificate. The reply also has what the client needs to connect
    /// later: the trusted CAs, the cluster's id and name, and the managers' addresses.
    async fn issue_admin(
        &self,
        request: Request<v1::IssueAdminRequest>,
    ) -> Result<Response<v1::IssueAdminReply>, Status> {
        let (name, certificate) = self.0.issue_admin(request).await?;
        let trusted_cas = self
            .0
            .trust
            .certificates()
            .map(|(trusted_cas, _)| trusted_cas.trusted)
            .unwrap_or_default();
        let authorities = trusted_cas.into_iter().map(|ca| ca.0).collect();
        let mut reply = v1::IssueAdminReply {
            certificate,
            // `ca` is the active CA, and `authorities` lists all CAs that the cluster trusts.
            ca: self.0.trust.ca(),
            authorities,
            name,
            ..Default::default()
        };

        // Read the rest from this node's own copy of the cluster's status.
        let read_status = Ask::Read { stale: true, query: Query::Facts };
        if let Answer::Read { view: QueryResult::Status(view), .. } =
            self.0.replica.ask(Principal::Admin, read_status).await
        {
            reply.cluster_id = view.cluster.to_string();
            reply.cluster = view.cluster_name;
            // The managers are the members of the Raft group.
            let managers = view.nodes.into_iter().filter(|node| node.member.is_some());
            (reply.managers, reply.addresses) =
                managers.map(|node| (node.id.to_string(), node.address)).unzip();
        }
        Ok(Response::new(reply))
    }
}

/// Checks that the caller may read the logs of `service`. Returns the identity under which to look
/// up the service's tasks, which is normally the caller's own.
///
/// A deployer may read only the logs of its project, and of the service that deploys that project
/// from git.
async fn log_reader(api: &Api, caller: Principal, service: &str) -> Result<Principal, Status> {
    let Principal::Deploy(project, _) = &caller else { return Ok(caller) };
    if !service.is_empty() && project.owns(service) {
        return Ok(caller);
    }

    // `service_of` names the service that deploys the project from git. Check that such a
    // deployment is really configured. That service lies outside the project, where the deployer
    // cannot see it, so its tasks must be looked up as an administrator.
    if service == service_of(project) {
        let deploy = Ask::Read { stale: true, query: Query::Deploy(project.clone()) };
        let answer = api.replica.ask(Principal::Admin, deploy).await;
        if let Answer::Read { view: QueryResult::Deploy(Some(_)), .. } = answer {
            return Ok(Principal::Admin);
        }
    }
    Err(denied(only_deploys(project)))
}
