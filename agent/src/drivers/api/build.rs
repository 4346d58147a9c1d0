//! Builds a container image on a node, and returns the image's archive so that it can be stored in
//! the cluster (`disco_model::projects::builds`).
//!
//! A build runs as a temporary service, whose container runs the builder program `disco-build`.
//! This node streams the client's source files to the builder, and the builder's log to the client.

use super::{
    Api,
    authorizer::denied,
    tasks::{exec, logs::Replies},
};
use crate::drivers::images::{Blob, RegistryLogin};
use async_channel::Sender;
use async_io::Timer;
use disco_model::{
    base::codec,
    projects::{
        builds::{BUILD_RISK, BuildOrder, service_name},
        permissions::{Permission, Permissions},
        project::ProjectName,
        secret::REGISTRY,
    },
    query::{Answer, Principal, Query, QueryResult, Request},
    services::image::owner,
};
use futures_lite::{StreamExt, stream};
use proto::{
    v1::{
        self, exec_input::Input, exec_output::Output, push_progress::Progress, write_request::Op,
    },
    wire::{
        from_proto,
        refusal::{into_status, refuse},
    },
    with_timeout,
};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Status, Streaming};

/// The shortest and the longest pause between two checks of whether the build's task has started.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// After this long without output, check whether the build's service still exists.
const SILENCE: Duration = Duration::from_secs(5);
const PIECE: usize = 16 * 1024;

/// A running image build. Dropping this value removes the build's temporary service.
///
/// Once its task has started, a build continues even if the cluster has no leader. If the build
/// fails with the error code `unavailable`, the client may succeed by trying again.
///
/// A build reuses the base image's original gzip layers if 8 GiB or 40 % of the disk are free, and
/// otherwise compresses them again. The manager checks the layers that it already has against their
/// digests, unless it has checked the same unchanged files within an hour.
pub(super) struct Build {
    api: Arc<Api>,
    service: String,
    progress: Sender<Result<v1::PushProgress, Status>>,
}

impl Build {
    /// Checks that the caller may build the image `name` in the cluster, and returns the decoded
    /// build request. The caller must be an administrator, or hold a deploy certificate (a login
    /// that is limited to one project) that allows builds.
    ///
    /// # Errors
    /// The caller may not build, the request is malformed, or the image belongs to another project.
    pub(super) fn allowed(
        principal: &Principal,
        name: &str,
        start: &v1::BuildStart,
    ) -> Result<BuildOrder, Status> {
        let order = from_proto::build_order(start)?;
        match principal {
            _ if owner(name).as_ref() != Some(&order.project) => {
                Err(refuse("invalid", "the image to build must belong to the project of the build"))
            }
            Principal::Admin => Ok(order),
            // A certificate without any list of permissions may build too.
            Principal::Deploy(_, permissions) if permissions.is_none_or(Permissions::may_build) => {
                // Only an administrator may choose the build options. Drop the caller's, so that
                // the cluster's configured options apply.
                Ok(BuildOrder { options: None, ..order })
            }
            // The refusal names the missing permission, and says why builds need one.
            _ => Err(denied(Permission::Builds.missing(BUILD_RISK))),
        }
    }

    /// Starts an image build on a node, and returns the built image's archive as a stream, which
    /// ends with an error if the build fails. The build runs as a temporary service, so this first
    /// waits until the scheduler has started its task.
    ///
    /// `sources` is the client's build context, and `progress` receives the build's log. The
    /// archive omits the `known_layers`, which this manager has already. `sender` is the public key
    /// of the person who asked, for the event log.
    ///
    /// # Errors
    /// The build cannot begin.
    pub(super) async fn start(
        api: &Arc<Api>,
        sender: Option<&[u8]>,
        order: BuildOrder,
        known_layers: &[Blob],
        sources: Streaming<v1::ImagePiece>,
        progress: Sender<Result<v1::PushProgress, Status>>,
    ) -> Result<Replies<Vec<u8>>, Status> {
        // Create the build's service through the Raft log. The log entry's `index` is unique, so it
        // becomes part of the service's name.
        let start = Op::BuildStart(v1::BuildStart { order: codec::encode(&order) });
        let index = api.write_in_stream(&Principal::Admin, sender, start).await?;
        let build =
            Build { api: api.clone(), service: service_name(&order.project, index), progress };
        let (task, status) = build.until_started().await?;
        let node = status.nodes.iter().find(|node| node.id == task.node).ok_or_else(gone)?;
        build.log(format!("building on {} ({})\n", node.name, order.architecture).into()).await;

        // The builder's standard input starts with files that it needs, such as the registry logins
        // and the list of known layers.
        let preamble =
            api.images.files_for_build(logins(api, &order.project).await?, known_layers).await;
        let preamble: Vec<Vec<u8>> = preamble.chunks(PIECE).map(<[u8]>::to_vec).collect();

        // A broken upload just ends the input. The builder notices that the sources are incomplete.
        let data = stream::iter(preamble)
            .chain(sources.map_while(|piece| Some(piece.ok()?.data)))
            .map(Input::Data);

        // `Input::End` only closes the builder's stdin. Ending the input stream itself would count
        // as a disconnect, and end the builder. So append a channel that never gets a message, and
        // that stays open as long as the returned stream lives.
        let (keep_input_open, until_closed) = async_channel::bounded(1);
        let input = data
            .chain(stream::once(Input::End(v1::Done {})))
            .map(|input| v1::ExecInput { input: Some(input) })
            .chain(until_closed);

        // Talk to the builder through the same mechanism as `disco exec`.
        let start = v1::ExecStart { task: task.id, ..Default::default() };
        let outputs =
            exec::on_node(api, from_proto::node_id(&node.id)?, &node.address, start, input).await?;
        Ok(Box::pin(stream::try_unfold(
            (build, outputs, keep_input_open),
            |(build, mut outputs, keep_input_open)| async {
                Ok(build
                    .next(&mut outputs)
                    .await?
                    .map(|piece| (piece, (build, outputs, keep_input_open))))
            },
        )))
    }

    /// Polls the leader until the build's task is running, and returns the task with the cluster
    /// status that showed it. Meanwhile, tells the client what the build is waiting for. Fails if
    /// the build's service disappears.
    async fn until_started(&self) -> Result<(v1::Task, v1::Status), Status> {
        let started_at = Instant::now();
        let mut last_message = String::new();
        loop {
            // Poll less often the longer the wait lasts.
            Timer::after((started_at.elapsed() / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX))
                .await;
            let status = self.api.leaders_status(Principal::Admin).await?;
            let service = status
                .services
                .iter()
                .find(|service| service.name == self.service)
                .ok_or_else(|| not_started(&self.service, &status.events))?;
            let message = match service.tasks.first() {
                Some(task) if task.pid != 0 => return Ok((task.clone(), status)),
                // `fetched` is the progress of a pull that is still going on.
                Some(v1::Task { fetched: Some(_), .. }) => {
                    "the node is pulling the builder image".into()
                }
                Some(task) => task.last_error.clone(),
                // There is no task yet. `unplaced` says why no node can run it.
                None => service.unplaced.concat(),
            };
            if !message.is_empty() && message != last_message {
                self.log(format!("{message}\n").into()).await;
                last_message = message;
            }
        }
    }

    /// Returns the next piece of the image archive from the builder's standard output, or `None`
    /// once the builder has exited successfully. Forwards its standard error to the client as the
    /// build log.
    async fn next(&self, outputs: &mut exec::ExecReplies) -> Result<Option<Vec<u8>>, Status> {
        loop {
            let Some(next) = with_timeout(SILENCE, outputs.next()).await else {
                // A dead node sends no error. The cluster then removes the temporary service that
                // runs this build, so stop waiting once that service is gone.
                let status = self.api.leaders_status(Principal::Admin).await;
                if status.is_ok_and(|status| {
                    status.services.iter().all(|service| service.name != self.service)
                }) {
                    return Err(gone());
                }
                continue;
            };
            match next.and_then(|next| next.ok()?.output) {
                Some(Output::Out(piece)) => return Ok(Some(piece)),
                Some(Output::Err(text)) => self.log(text).await,
                Some(Output::ExitCode(0)) => return Ok(None),
                Some(Output::ExitCode(code)) => {
                    return Err(refuse(
                        "invalid",
                        format!("the build failed with exit code {code}"),
                    ));
                }
                Some(Output::ExitSignal(_)) | None => return Err(gone()),
            }
        }
    }

    async fn log(&self, text: Vec<u8>) {
        // If this fails, the client has gone, and the work is cancelled.
        let _ =
            self.progress.send(Ok(v1::PushProgress { progress: Some(Progress::Log(text)) })).await;
    }
}

impl Drop for Build {
    fn drop(&mut self) {
        // Remove the build's service. If that fails, the node still ends the task when the builder
        // exits, or after a minute if the builder was never started.
        let api = self.api.clone();
        let remove = Op::ServiceRemove(v1::ServiceName { name: self.service.clone() });
        self.api
            .peers
            .spawner()
            .0
            .spawn(async move { api.write_in_stream(&Principal::Admin, None, remove).await })
            .detach();
    }
}

/// Returns the error for a build whose `service` disappeared before its task was seen running.
/// Quotes the task's exit from the cluster's `events`, if it is there.
fn not_started(service: &str, events: &[v1::Event]) -> Status {
    let task = format!("{service}.");
    let end =
        events.iter().find(|event| event.name == "task.exited" && event.subject.starts_with(&task));
    end.map_or_else(gone, |end| {
        refuse("unavailable", format!("the builder did not start {}", end.text))
    })
}

fn gone() -> Status {
    refuse("unavailable", "the build's task or its node is gone; `disco events` says why")
}

/// Returns the registry logins that the project's services would use, each with its registry's
/// host. A login is stored as a secret with a name like `registry/ghcr.io`.
async fn logins(api: &Api, project: &ProjectName) -> Result<Vec<(String, RegistryLogin)>, Status> {
    let mut logins = Vec::new();
    // A project without its own login for a registry uses that of the cluster's default project
    // (`FIRST`), so look for hosts in both.
    for secret_owner in [&ProjectName::FIRST, project] {
        let read = Request::Read { stale: true, query: Query::Secrets(secret_owner.clone()) };
        let Answer::Read { view: QueryResult::Secrets(secrets), .. } =
            api.replica.ask(Principal::Admin, read).await
        else {
            continue;
        };
        for host in secrets.iter().filter_map(|secret| secret.name.strip_prefix(REGISTRY)) {
            let login = api.replica.registry_login(project, host).await.map_err(into_status)?;
            logins.extend(
                login.as_ref().and_then(RegistryLogin::of).map(|login| (host.to_owned(), login)),
            );
        }
    }
    Ok(logins)
}
