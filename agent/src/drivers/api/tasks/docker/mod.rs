//! Answers the calls of Docker's API that only read
//! (<https://docs.docker.com/reference/api/engine/version/v1.44/>), for a task that mounts Docker's
//! socket. The leader decides whether the task may ask.

mod container;
mod documents;
mod filters;
mod streams;

use super::{key_requests::unescape, usage};
use crate::drivers::{api::Api, images::ImageMetadata};
use bytes::Bytes;
use container::{Container, digest_of, id_of, short_name};
use disco_model::{
    base::{codec, digest::Digest},
    query::Principal,
    services::{docker_api::ContainerView, image::full_name, task::TaskNumber},
};
use filters::Filters;
use futures_lite::stream;
use http::{HeaderValue, Method, Response, StatusCode, header::CONTENT_TYPE, request::Parts};
use proto::{
    http1::Chunks,
    v1::{
        self, forward_reply::Reply, forward_request::Request as Wire, read_reply::Result as Found,
        read_request::Query,
    },
    wire::refusal::{code_of, refuse, wrong_reply},
};
use serde_json::{Value, json};
use smol::lock::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};
use tonic::Status;

const VERSION: &str = "1.44";
const ONLY_READS: &str = "this socket is Disco's: it only lists and inspects containers, with \
                          their networks, images, events, logs and stats; `disco` changes them";
/// How long the leader's list of containers is cached. Clients inspect each container right after
/// listing, and the cache saves asking the leader each time.
const FRESH: Duration = Duration::from_millis(500);

type Parameters = BTreeMap<String, String>;
type Listed = Arc<Vec<Container>>;

#[derive(Clone)]
pub(super) struct DockerApi {
    pub api: Arc<Api>,
    task: TaskNumber,
    last: Arc<Mutex<LastList>>,
}

#[derive(Default)]
struct LastList {
    containers: Weak<Vec<Container>>,
    images: BTreeMap<Digest, Arc<ImageMetadata>>,
}

impl DockerApi {
    pub(super) fn new(api: Arc<Api>, task: TaskNumber) -> DockerApi {
        DockerApi { api, task, last: Arc::default() }
    }

    /// Answers one HTTP request that a task has sent to its emulated Docker socket. A refusal
    /// becomes a JSON error in Docker's format.
    pub(super) async fn answer(self, head: Parts) -> Response<Chunks> {
        let mut response = self.carry_out(&head).await.unwrap_or_else(|refusal| {
            let mut response = document(&json!({ "message": refusal.message() }));
            *response.status_mut() = match code_of(&refusal) {
                "invalid" => StatusCode::BAD_REQUEST,
                "denied" => StatusCode::FORBIDDEN,
                "not_found" => StatusCode::NOT_FOUND,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            response
        });
        for (name, value) in
            [("api-version", VERSION), ("ostype", "linux"), ("docker-experimental", "false")]
        {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    /// Routes a request of Docker's API to its handler. Only requests that read are supported.
    async fn carry_out(self, head: &Parts) -> Result<Response<Chunks>, Status> {
        // The path may start with an API version, such as `/v1.44`, which is ignored.
        let is_version = |part: &&str| {
            part.is_empty()
                || part.strip_prefix('v').is_some_and(|number| number.parse::<f32>().is_ok())
        };
        let path: Vec<&str> = head.uri.path().split('/').skip_while(is_version).collect();
        let parse_pair = |text: &str| {
            text.split_once('=')
                .and_then(|(name, value)| Some((name.into(), unescape(&value.replace('+', " "))?)))
        };
        let parameters: Parameters =
            head.uri.query().unwrap_or_default().split('&').filter_map(parse_pair).collect();
        if ![Method::GET, Method::HEAD].contains(&head.method) {
            return Err(refuse("denied", ONLY_READS));
        }

        match path[..] {
            ["_ping"] => {
                Ok(respond("text/plain", Box::pin(stream::once(Bytes::from_static(b"OK")))))
            }
            ["version"] => Ok(document(&documents::version(VERSION))),
            ["info"] => Ok(document(&documents::info(
                &self.containers().await?,
                &usage::here(&self.api).await?,
                self.api.node,
            ))),
            ["containers", "json"] => self.list_containers(&parameters).await,
            ["containers", name, "json"] => Ok(document(&self.container(name).await?.details())),
            ["containers", name, "logs"] => {
                streams::logs(&self.api, &self.container(name).await?, &parameters).await
            }
            ["containers", name, "stats"] => {
                Ok(streams::stats(self.api.clone(), self.container(name).await?, &parameters))
            }
            ["networks"] | ["networks", ""] => self.list_networks(&parameters).await,
            ["networks", name_or_id] => self.inspect_network(name_or_id).await,
            ["images", "json"] => self.list_images(&parameters).await,
            ["images", ref name @ .., "json"] => self.inspect_image(name).await,
            ["events"] => streams::events(self, &parameters).await,
            _ => Err(refuse("denied", ONLY_READS)),
        }
    }

    /// Answers `docker ps`. Stopped containers are listed only with `all` or a `status` filter.
    async fn list_containers(&self, parameters: &Parameters) -> Result<Response<Chunks>, Status> {
        let filters =
            Filters::read(parameters, &["id", "name", "label", "status", "health", "network"])?;
        let is_listed = |container: &&Container| {
            container.runs() || is_set(parameters, "all") || filters.has("status")
        };
        let containers = self.containers().await?;
        let listed = containers
            .iter()
            .rev()
            .filter(is_listed)
            .filter(|container| filters.pass(container, ""));
        Ok(document(&listed.map(Container::summary).collect()))
    }

    /// Answers `docker network ls`.
    async fn list_networks(&self, parameters: &Parameters) -> Result<Response<Chunks>, Status> {
        let filters = Filters::read(parameters, &["id", "name", "scope", "label"])?;
        let mut names = networks(&self.containers().await?);
        names.retain(|name| filters.pass_network(name));
        Ok(document(&names.iter().map(|name| documents::network(name, &[])).collect()))
    }

    /// Answers `docker network inspect`. As in Docker, a name takes precedence over a prefix of an
    /// id. A network's id is the digest of its name.
    async fn inspect_network(&self, name_or_id: &str) -> Result<Response<Chunks>, Status> {
        let containers = self.containers().await?;
        let names = networks(&containers);
        let by_name = names.iter().find(|name| short_name(name) == name_or_id);
        let by_id = || names.iter().find(|name| digest_of(name).starts_with(name_or_id));
        match by_name.or_else(by_id) {
            Some(name) => Ok(document(&documents::network(name, &containers))),
            None => Err(refuse("not_found", format!("network {name_or_id} not found"))),
        }
    }

    /// Answers `docker image ls` with the images that the containers use. No filter is supported.
    async fn list_images(&self, parameters: &Parameters) -> Result<Response<Chunks>, Status> {
        Filters::read(parameters, &[])?;
        let containers = self.containers().await?;
        let container_by_image: BTreeMap<_, _> =
            containers.iter().map(|container| (container.image_id(), container)).collect();
        let images = container_by_image.values().map(|container| container.image_document(true));
        Ok(document(&images.collect()))
    }

    /// Answers `docker image inspect` for an image that a container uses. `name_parts` is the
    /// image's name or id, split at slashes. A name takes precedence over a prefix of an id.
    async fn inspect_image(&self, name_parts: &[&str]) -> Result<Response<Chunks>, Status> {
        let name = unescape(&name_parts.join("/")).unwrap_or_default();
        let id = format!("sha256:{}", name.trim_start_matches("sha256:"));
        let containers = self.containers().await?;
        let by_name = containers
            .iter()
            .rfind(|container| full_name(&container.view.image.name) == full_name(&name));
        let by_id = || containers.iter().find(|container| container.image_id().starts_with(&id));
        match by_name.or_else(by_id) {
            Some(container) => Ok(document(&container.image_document(false))),
            None => Err(refuse("not_found", format!("No such image: {name}"))),
        }
    }

    /// Returns the tasks that the calling task may see, as Docker containers. The list comes from
    /// the leader and is cached for `FRESH`, because clients inspect each container right after
    /// listing.
    async fn containers(&self) -> Result<Listed, Status> {
        let mut cache = self.last.lock().await;
        if let Some(containers) = cache.containers.upgrade() {
            return Ok(containers);
        }

        let read = v1::ReadRequest { stale: false, query: Some(Query::Containers(v1::Done {})) };
        let requested_at = Instant::now();
        let reply = self
            .api
            .route_to_leader(Principal::Task(self.api.node, self.task), Wire::Read(read))
            .await?;
        let Reply::Read(v1::ReadReply { result: Some(Found::Containers(bytes)), .. }) = reply
        else {
            return Err(wrong_reply());
        };
        let views: Vec<ContainerView> = codec::decode(&bytes).map_err(|_| wrong_reply())?;

        let images = &mut cache.images;
        update_image_metadata(&self.api, images, &views).await;

        let ids: BTreeMap<_, _> =
            views.iter().map(|view| (view.last_report.number, id_of(view))).collect();
        let container = |view: ContainerView| {
            let image = view.image.digest.and_then(|digest| images.get(&digest).cloned());
            // A task may share another task's network namespace, like `network_mode: container:ID`.
            let network_owner_id =
                view.settings.shares_network_with.and_then(|task| ids.get(&task));
            Container::new(view, image, network_owner_id)
        };
        let containers: Listed = Arc::new(views.into_iter().map(container).collect());

        // The cache holds only a weak reference. A timer keeps the list alive while it is fresh.
        cache.containers = Arc::downgrade(&containers);
        let strong_reference = containers.clone();
        let expire = async move {
            async_io::Timer::at(requested_at + FRESH).await;
            drop(strong_reference);
        };
        self.api.peers.spawner().0.spawn(expire).detach();
        Ok(containers)
    }

    /// Finds a container by its name, preferring a running one, or else by a prefix of its id.
    async fn container(&self, name: &str) -> Result<Container, Status> {
        let containers = self.containers().await?;
        let named = containers
            .iter()
            .filter(|container| container.name == name)
            .max_by_key(|container| container.runs());
        let found = named.or_else(|| {
            containers.iter().find(|container| !name.is_empty() && container.id.starts_with(name))
        });
        found.cloned().ok_or_else(|| refuse("not_found", format!("No such container: {name}")))
    }
}

/// Makes the cache `images` hold the metadata of the images that the tasks in `views` use, and of
/// no others. Missing metadata comes from the local image store, or else from a node that runs the
/// image. An image stays absent if neither has it.
async fn update_image_metadata(
    api: &Api,
    images: &mut BTreeMap<Digest, Arc<ImageMetadata>>,
    views: &[ContainerView],
) {
    images.retain(|digest, _| views.iter().any(|view| view.image.digest == Some(*digest)));

    // This node need not ask itself, and a node that has failed once is not asked again.
    let mut skipped_nodes = BTreeSet::from([api.node]);
    for view in views {
        let Some(digest) = view.image.digest.filter(|it| !images.contains_key(it)) else {
            continue;
        };
        // A node is likely to answer and to have the image only if the task is running there.
        // `should_run` is false once the task is being removed or its node is lost.
        let is_running = view.should_run && view.last_report.pid != 0;
        let can_ask = is_running
            && !api.authorizer.is_device(view.node)
            && !skipped_nodes.contains(&view.node);
        let node_to_ask = can_ask.then(|| (view.node, view.node_address.clone()));
        match api.images.metadata(digest, node_to_ask).await {
            Some(metadata) => _ = images.insert(digest, Arc::new(metadata)),
            None if can_ask => _ = skipped_nodes.insert(view.node),
            None => {}
        }
    }
}

/// The full names of the networks that have a container.
fn networks(all: &[Container]) -> BTreeSet<String> {
    all.iter().flat_map(|one| one.networks().into_keys()).collect()
}

/// Returns whether the query parameter `name` is true, by Docker's rules for booleans.
fn is_set(parameters: &Parameters, name: &str) -> bool {
    parameters.get(name).is_some_and(|value| {
        !["", "0", "no", "false", "none"].contains(&value.to_ascii_lowercase().as_str())
    })
}

fn line(value: &Value) -> Bytes {
    format!("{value}\n").into()
}

fn document(value: &Value) -> Response<Chunks> {
    respond("application/json", Box::pin(stream::once(line(value))))
}

fn respond(kind: &'static str, body: Chunks) -> Response<Chunks> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
