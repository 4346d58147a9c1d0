//! Supports Compose stacks that the user has migrated from Docker to Disco. Such a stack keeps
//! using the host folders, ports and images that it had in Docker.
//!
//! The migration saves these in the cluster, in a record (`TakenOver`). Each later plan or apply
//! adjusts its `Draft`, the configuration that it is about to send, to that record.

use super::client::{CallError, Client};
use crate::{
    folder::{context::Context, guard, modules::Draft},
    terminal::message::{ErrorCode, Failure, FailureContext as _},
};
use disco_compose::{Stack, full_name, script};
pub use disco_core::logic::state::MovePhase as Phase;
use disco_model::volumes::local_files::FileList;
use disco_model::{
    projects::{plan_line::PlannedChange, project::ProjectName, scope::PullPolicy},
    services::{container::contains, docker::TAKEN_OVER_KEYS, image},
    volumes::local_files::PLACEHOLDERS,
};
use proto::v1::{self, project_read::Query, project_write::Change, read_reply};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TakenOver {
    pub stack: String,
    pub phase: Phase,
    /// A move back to Docker has begun, but Disco still has the newest data.
    pub is_returning: bool,
    pub docker_project: String,
    /// The id of the node on whose machine Docker ran the stack.
    pub node: String,
    /// Whether the node is on the same machine as the project folder, and is not reached with
    /// `--socket`.
    pub is_local: bool,
    /// The path of the project folder in which the move was begun.
    pub project_folder: String,
    pub at_ms: u64,
    /// When the last volume was copied from Docker, by the cluster's clock.
    pub filled_ms: u64,
    /// Maps each bind mount's source, with `~` for the home folder, to its path on the node.
    pub folders: BTreeMap<String, String>,
    /// Whether the `folders` that are mounted writable as `./` paths get backups, as volumes do.
    /// This is false for a local node, and in the records of release 5608299a.
    pub backs_up: bool,
    /// The moved services, by their names in the project.
    pub services: BTreeMap<String, TakenService>,
    pub volumes: Vec<CopiedVolume>,
    /// Docker's containers, in the order in which they start.
    pub containers: Vec<FormerContainer>,
    /// The Docker volumes in which a move back to Docker has saved the data that it replaces.
    pub saved: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TakenService {
    /// The name under which Docker's image was pushed.
    pub image: Option<String>,
    /// The tag that the Compose file named at the move. The service runs `image` for as long as the
    /// file names this tag. `None` if the service is built, or the tag was pulled or pushed since.
    pub stands_for: Option<String>,
    /// Mounts to add to the service's `volumes`, each as `SOURCE:TARGET`.
    pub mounts: Vec<String>,
    pub ports: Option<TakenPorts>,
}

/// A service's ports at the time of the move. `written` has the entries of `ports` in the Compose
/// file, and `declared` the same entries as options of the service. `opened` has the ports that
/// Docker had opened. They replace `declared` for as long as the file keeps all entries of
/// `written`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TakenPorts {
    pub written: Vec<Value>,
    pub declared: Vec<Value>,
    pub opened: Vec<Value>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedVolume {
    /// The name in the project.
    pub name: String,
    /// The name of Docker's volume. In a move back to Docker, this may be a path.
    pub in_docker: String,
    /// A service that mounts it, by its name in the project, and where.
    pub service: String,
    pub target: String,
}

/// A container of Docker as it was before the move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FormerContainer {
    pub id: String,
    /// The restart policy, in the form of Docker's `--restart`.
    pub restart: String,
    /// Whether to start the container when the stack moves back to Docker.
    pub runs: bool,
    pub started_at: String,
    /// The container's `Ports` as Docker reported them. Docker forgets them when it stops the
    /// container.
    pub ports: Value,
    /// Set by a move back to Docker, if the container did not exist at the first move, or was
    /// stopped then and is to start now.
    #[serde(default)]
    pub is_added: bool,
}

/// The query for the first page of a project's records.
pub fn first_page() -> v1::KvList {
    v1::KvList { prefix: TAKEN_OVER_KEYS.into(), ..Default::default() }
}

/// Reads the migration records of `project`. They are in the cluster's key-value store, so that
/// every checkout finds the same ones.
pub async fn read_all(
    client: &mut Client,
    project: &ProjectName,
) -> Result<Vec<TakenOver>, CallError> {
    let mut records: Vec<TakenOver> = Vec::new();
    let mut list = first_page();
    loop {
        // Read one page of records. `false` means that the answer must not be stale.
        let page = match client.look_up(false, project, Query::KvList(list.clone())).await {
            Ok(read_reply::Result::KvPage(page)) => page,
            // An earlier release denies this read to logins that may only deploy. It has no such
            // records anyway.
            Ok(_) | Err(CallError::Refused { code: tonic::Code::PermissionDenied, .. }) => break,
            Err(error) => return Err(error),
        };
        for entry in page.entries {
            records.push(serde_json::from_slice(&entry.value).map_err(|error| {
                CallError::Refused {
                    code: tonic::Code::DataLoss,
                    why: format!("the key {} is damaged: {error}", entry.key),
                    coded: ErrorCode::own("invalid"),
                }
            })?);
            list.after = entry.key;
        }
        if !page.more {
            break;
        }
    }

    // A migrated service keeps the image that it had in Docker only until the user pushes a new
    // image under the same tag. Adjust the returned records for such pushes.
    for record in &mut records {
        let mut pushed_later = client.status(false).await?.images;
        pushed_later.retain(|image| image.pushed_ms > record.at_ms);
        stop_using_docker_images(record, |tag| {
            pushed_later.iter().any(|image| image.name == image::full_name(tag))
        });
    }
    Ok(records)
}

/// Makes the services in `record` use their image tags again, for the tags that `is_updated`
/// selects. After a migration, a service with `image: postgres:16` runs a copy of Docker's image
/// instead, for as long as its `stands_for` holds that tag.
fn stop_using_docker_images(record: &mut TakenOver, is_updated: impl Fn(&str) -> bool) {
    for service in record.services.values_mut() {
        service.stands_for.take_if(|tag| is_updated(tag));
    }
}

/// Returns the request that plans or applies `draft`. A stack that was migrated from Docker is
/// first adjusted to use the folders, ports and images in its migration record.
///
/// # Errors
/// The request would start a service of a stack whose newest data is in Docker.
pub async fn request(
    client: &mut Client,
    project: &ProjectName,
    draft: &Draft,
) -> Result<v1::PlanRequest, CallError> {
    if !draft.modules.has_stacks {
        return Ok(draft.request(project));
    }
    let mut adjusted = draft.clone();
    for record in read_all(client, project).await? {
        // The migration command adjusts its own draft, which must not be adjusted twice.
        let is_already_adjusted = draft.taken_over.contains(&record.stack);
        if is_already_adjusted {
            continue;
        }
        let mut services = draft.modules.stack_services.iter();
        let deploys_this_stack =
            services.any(|(name, stack)| *stack == record.stack && draft.concerns(name));
        if deploys_this_stack {
            // Refuse if Docker has newer data than this cluster.
            record.check_has_data()?;
        }
        let is_migration_itself = false;
        record.adjust_draft(&mut adjusted, is_migration_itself);
    }
    Ok(adjusted.request(project))
}

/// Whether `draft` belongs to the migration itself, and not to a later plan or apply. Only the
/// migration adjusts its draft in place; other commands adjust a temporary copy.
fn is_migration_command(draft: &Draft) -> bool {
    !draft.taken_over.is_empty()
}

/// Returns a plan entry for each local path that has files but is not uploaded, because its stack
/// was migrated from Docker and still mounts the folder that Docker used on the node. Without the
/// entry, the user would expect local edits to arrive.
pub async fn kept_paths(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
    draft: &Draft,
) -> Vec<PlannedChange> {
    let mut plan_entries = Vec::new();
    if !draft.modules.has_stacks || is_migration_command(draft) {
        return plan_entries;
    }

    // Ignore a read error: planning has read the same records, and has reported it.
    for mut record in read_all(client, project).await.unwrap_or_default() {
        // With `--send-files PATH`, the user asks to upload a path after all, so it needs no entry.
        record.forget_folders_in(&draft.sent_paths);
        let stacks = draft.modules.stacks.iter().filter(|stack| stack.name == record.stack);
        let services = stacks.flat_map(|stack| &stack.services);
        let declared_mounts = Vec::from_iter(services.flat_map(|(_, options)| mounts(options)));
        for path in record.folders.keys().filter(|path| path.starts_with("./")) {
            let mounts_inside =
                || declared_mounts.iter().filter(|mount| contains(path, mount.source));
            let local_path = context.folder.join(path);
            let Some(node_path) = record.folder_for(path) else { continue };
            let is_mounted = mounts_inside().next().is_some();
            // If the node is on this machine (`is_local`) and mounts this very folder, edits do
            // arrive.
            let is_same_folder = record.is_local && node_path == local_path;
            if is_mounted && has_files(&local_path) && !is_same_folder {
                plan_entries.push(PlannedChange::PathKept {
                    path: path.clone(),
                    on_node: node_path.display().to_string(),
                    is_written: mounts_inside().any(|mount| mount.is_writable),
                });
            }
        }
    }
    plan_entries
}

/// Whether `path` is a file, or a folder with more in it than placeholders like `.gitkeep`.
fn has_files(path: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(path) else { return path.exists() };
    let is_placeholder =
        |entry: &std::fs::DirEntry| PLACEHOLDERS.iter().any(|name| entry.file_name() == *name);
    entries.flatten().any(|entry| !is_placeholder(&entry))
}

/// Updates the migration records after `draft` has been applied, and marks an unfinished migration
/// as complete.
///
/// A record lists the paths that use Docker's folders on the node instead of being uploaded. With
/// `--send-files PATH`, the user switches a path to uploading. This function makes that permanent,
/// by removing the path from the record.
pub async fn note_applied(
    client: &mut Client,
    project: &ProjectName,
    draft: &Draft,
) -> Result<(), Failure> {
    // The migration commands update the record themselves.
    if !draft.modules.has_stacks || is_migration_command(draft) {
        return Ok(());
    }
    // A read error matters only if there are paths of `--send-files` to record.
    let records = match read_all(client, project).await {
        Err(_) if draft.sent_paths.is_empty() => Vec::new(),
        read => read.context("cannot record which paths are uploaded")?,
    };

    for before in records {
        if draft.modules.stacks.iter().all(|stack| stack.name != before.stack) {
            continue;
        }
        let mut record = before.clone();
        let has_removed_paths = record.forget_folders_in(&draft.sent_paths);

        // The stack now runs in Disco (`AtDisco`) if the apply covered all services, and the newest
        // data is in this cluster rather than in Docker (`has_data`). That also cancels any return
        // to Docker that was begun.
        let applies_all_services = draft.scope.only.is_empty();
        if applies_all_services && record.has_data() {
            record.phase = Phase::AtDisco;
            record.is_returning = false;
        }
        if record != before {
            let write_result = record.write(client, project, record.phase).await;
            // The user's certificate may allow deploying but not writing the record. Report a
            // failed write only if paths were removed, because the other changes merely affect what
            // the status shows.
            if has_removed_paths {
                write_result?;
            }
        }
    }
    Ok(())
}

/// Checks that the stopped services among `names`, which are full names, may start.
///
/// # Errors
/// One of them belongs to a stack that is migrated from or to Docker, and Docker has its newest
/// data.
pub async fn check_services(
    client: &mut Client,
    status: &v1::Status,
    names: &[String],
) -> Result<(), Failure> {
    let to_failure = |error: CallError| error.failure("nothing was started");
    let stopped = status.services.iter().filter(|it| it.stopped && names.contains(&it.name));
    for project in
        BTreeSet::from_iter(stopped.map(|service| ProjectName::from_full_name(&service.name)))
    {
        for record in read_all(client, &project).await.map_err(to_failure)? {
            if record.services.keys().any(|name| names.contains(&project.full_name(name))) {
                record.check_has_data().map_err(to_failure)?;
            }
        }
    }
    Ok(())
}

/// Updates the migration records after a pull, so that services use the pulled tags instead of the
/// images that were copied from Docker. `pulled` holds the results of the pull.
pub async fn release_images(
    client: &mut Client,
    project: &ProjectName,
    pulled: &BTreeMap<String, v1::NewestImageReply>,
) -> Result<(), Failure> {
    for before in read_all(client, project).await.context("cannot pull")? {
        let mut record = before.clone();
        stop_using_docker_images(&mut record, |tag| {
            pulled.values().any(|newest| newest.name == tag)
        });
        if record != before {
            // The migration's progress (`phase`) stays the same.
            record.write(client, project, before.phase).await?;
        }
    }
    Ok(())
}

impl TakenOver {
    /// Sets the migration's `phase`, and stores this record in the cluster.
    pub async fn write(
        &mut self,
        client: &mut Client,
        project: &ProjectName,
        phase: Phase,
    ) -> Result<(), Failure> {
        self.phase = phase;
        let set = v1::KvSet { key: self.key(), value: json!(self).to_string().into_bytes() };
        let written = client.change(project, Change::KvSet(set)).await;
        written.map(drop).context("cannot record where the stack runs")
    }

    fn key(&self) -> String {
        format!("{TAKEN_OVER_KEYS}{}", self.stack)
    }

    pub fn container(&self, id: &str) -> Option<&FormerContainer> {
        self.containers.iter().find(|container| container.id == id)
    }

    /// Returns a service's migration record. A service added since the migration may be a renamed
    /// service with the same data, so it gets the image recorded for its `tag`.
    pub fn service(&self, name: &str, tag: Option<&str>) -> TakenService {
        if let Some(recorded) = self.services.get(name) {
            return recorded.clone();
        }
        match self.services.values().find(|it| tag.is_some() && it.stands_for.as_deref() == tag) {
            Some(same_image) => {
                TakenService { mounts: Vec::new(), ports: None, ..same_image.clone() }
            }
            None => TakenService::default(),
        }
    }

    /// Whether this cluster, and not Docker, has the stack's newest data.
    pub fn has_data(&self) -> bool {
        self.phase.is_at_disco()
    }

    /// Removes the recorded folders that are at or below one of `paths`, so that they are uploaded
    /// like any other mount. Returns whether any was removed.
    fn forget_folders_in(&mut self, paths: &[String]) -> bool {
        let before = self.folders.len();
        self.folders.retain(|source, _| !paths.iter().any(|path| contains(path, source)));
        self.folders.len() < before
    }

    /// Fails unless this cluster has the stack's newest data, because its services would otherwise
    /// start with stale data. The error names the command that resolves the problem.
    pub fn check_has_data(&self) -> Result<(), CallError> {
        let stack = &self.stack;
        let reason = match self.phase {
            // The data has been moved, and the services are starting or running in Disco.
            Phase::Starting | Phase::AtDisco => return Ok(()),
            Phase::Between => format!(
                "the move of `{stack}` was interrupted: `disco up --from-docker` runs it here, and \
                 `disco down --to-docker` in Docker"
            ),
            Phase::AtDocker => format!(
                "Docker has the newest data of `{stack}`: `disco up --from-docker` takes it over"
            ),
        };
        let coded = ErrorCode::own("at_docker");
        Err(CallError::Refused { code: tonic::Code::FailedPrecondition, why: reason, coded })
    }

    /// Rewrites this record's stack in `draft`, so that its services use the folders, ports and
    /// images that they had in Docker.
    ///
    /// `is_move` is true during the migration itself. Even a service with `build` then runs the
    /// image that it had in Docker, instead of being built again.
    pub fn adjust_draft(&self, draft: &mut Draft, is_move: bool) {
        let Some(stack) = draft.modules.stacks.iter_mut().find(|stack| stack.name == self.stack)
        else {
            return;
        };
        let original = stack.clone();

        // The paths of `--send-files` are uploaded, and no longer use Docker's folders.
        let mut effective = self.clone();
        effective.forget_folders_in(&draft.sent_paths);
        for (name, options) in &mut stack.services {
            // Exclude the service's bind mounts from the upload, and point them to Docker's
            // folders.
            effective.list_docker_folders(options, &mut draft.files);
            effective.move_folders(options);

            // `tag` is the registry image that the Compose file names, like `postgres:16`, or
            // `None` if the service is built. Pull it only if the cluster lacks it.
            let tag = tag_of(&original, name);
            if let Some(tag) = tag
                && !draft.scope.always_pulled.contains(name)
                && !draft.scope.pull_policies.contains_key(tag)
            {
                draft.scope.pull_policies.insert(tag.into(), PullPolicy::Missing);
                draft.scope.implied_policies.insert(tag.into());
            }
            // Look up what the migration has recorded for this service.
            let service = self.service(name, tag);
            let keeps_image = match tag {
                // `stands_for` is the tag that the Compose file named at the migration. Keep
                // Docker's image until the user changes that tag.
                Some(tag) => service.stands_for.as_deref() == Some(tag),
                // A built service uses Docker's image only during the migration itself.
                None => is_move,
            };
            let ports_in_file = written_ports(&original, name);
            service.adjust_options(options, ports_in_file, keeps_image);
        }

        // The cluster receives the stack as a generated JavaScript module, so generate it again.
        // Find the old module by its text, because with `disco -f FILE` it is not named after the
        // file.
        let old_text = script::module(&original);
        for text in draft.modules.texts.values_mut().filter(|text| **text == old_text) {
            *text = script::module(stack);
        }
        draft.taken_over.insert(self.stack.clone());
    }

    /// Records in `files` which folder Docker used for each `./` mount in a service's `options`, so
    /// that these paths are not uploaded.
    fn list_docker_folders(&self, options: &Map<String, Value>, files: &mut FileList) {
        let relative_mounts = mounts(options).filter(|mount| mount.source.starts_with("./"));
        for DeclaredMount { source, is_writable, .. } in relative_mounts {
            let Some(node_path) = self.folder_for(source) else { continue };
            let node_path = node_path.display().to_string();
            // Writable folders get backups as volumes do, if the migration has enabled that.
            if is_writable && self.backs_up {
                files.backed_up.insert(node_path.clone());
            }
            files.moved.insert(source.into(), node_path);
        }
    }

    /// Rewrites the bind mounts in a service's `options` to the folders that Docker used on the
    /// node.
    ///
    /// Such a folder may be a project folder on this machine, with the cluster's keys in its
    /// subfolder `.disco`. A tmpfs is then mounted over that subfolder, to hide the keys.
    fn move_folders(&self, options: &mut Map<String, Value>) {
        let mut hidden = Vec::new();
        for mount in options.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten()
        {
            let Some((source, rest)) = mount.as_str().and_then(|it| it.split_once(':')) else {
                continue;
            };
            let Some(node_path) = self.folder_for(source) else { continue };
            if self.is_local && node_path.join(guard::STATE_FOLDER).is_dir() {
                let target = rest.split(':').next().unwrap_or(rest);
                hidden.push(json!(format!("{target}/{}", guard::STATE_FOLDER)));
            }
            *mount = json!(format!("{}:{rest}", node_path.display()));
        }
        extend(options, "tmpfs", hidden);
    }

    /// Returns the path on the node for the bind mount `source`, if the migration has recorded that
    /// source or a folder that contains it. For example, if `./data` was `/srv/app/data` in Docker,
    /// then `./data/db` gives `/srv/app/data/db`.
    pub fn folder_for(&self, source: &str) -> Option<PathBuf> {
        // The record writes the home folder as `~`, because it differs between users.
        let source = portable(source);
        // The map is sorted, so in reverse `./data/db` comes before `./data`.
        let mut longest_first = self.folders.iter().rev();
        let (node_path, subpath) = longest_first.find_map(|(recorded_source, node_path)| {
            let subpath = Path::new(&source).strip_prefix(recorded_source).ok()?;
            // A source like `./../x` begins with `./`, but is not inside that folder.
            (!subpath.starts_with("..")).then_some((Path::new(node_path), subpath))
        })?;
        let is_gone = |path: &Path| path.try_exists().is_ok_and(|exists| !exists);

        // If the node is this machine, and both the recorded path and the original project folder
        // are gone, the user has moved the project, and the record no longer applies. If only the
        // recorded path is gone, it may be on a disk that is not mounted, so keep it.
        let has_moved_with_project =
            self.is_local && is_gone(node_path) && is_gone(self.project_folder.as_ref());
        if has_moved_with_project {
            return None;
        }
        Some(node_path.join(subpath).components().collect())
    }
}

impl TakenService {
    /// Applies this service's migration record to its `options`: Docker's image if `keeps_image` is
    /// set, the extra mounts, and the ports that Docker had opened. `ports_in_file` is the
    /// service's current `ports` in the Compose file.
    fn adjust_options(
        &self,
        options: &mut Map<String, Value>,
        ports_in_file: &[Value],
        keeps_image: bool,
    ) {
        if let Some(image) = &self.image
            && keeps_image
        {
            options.remove("build");
            options.insert("image".into(), json!(image));
        }
        let is_target_unused = |mount: &&String| {
            // A mount has the form `SOURCE:TARGET`.
            let target = mount.split(':').nth(1);
            mounts(options).all(|declared| target != Some(declared.target))
        };
        let extra_mounts =
            self.mounts.iter().filter(is_target_unused).map(|mount| json!(mount)).collect();
        extend(options, "volumes", extra_mounts);

        self.keep_docker_ports(options, ports_in_file);
    }

    /// Sets the `ports` in `options` to those that Docker had opened, plus any that the user has
    /// added since. Does nothing once the user has changed or removed one of the old entries.
    fn keep_docker_ports(&self, options: &mut Map<String, Value>, ports_in_file: &[Value]) {
        let Some(old) = &self.ports else { return };
        let has_all_old_entries = old.written.iter().all(|entry| ports_in_file.contains(entry));
        if !has_all_old_entries {
            return;
        }
        // `declared` holds the old entries, converted from Compose's syntax to that of `options`.
        let is_added = |port: &&Value| !old.declared.contains(port) && !old.opened.contains(port);
        let added = list(options.get("ports")).iter().filter(is_added);
        let merged_ports = old.opened.iter().chain(added).cloned().collect();
        options.insert("ports".into(), merged_ports);
    }
}

/// The source of a mount, with `~` for the home folder, which differs between checkouts.
pub fn portable(source: &str) -> String {
    let home = std::env::home_dir().filter(|home| home.parent().is_some());
    match home.and_then(|home| Path::new(source).strip_prefix(home).ok()) {
        Some(below) => format!("~/{}", below.display()),
        None => source.into(),
    }
}

/// A volume or a bind mount in a service's options.
#[derive(Clone, Copy, Debug)]
pub struct DeclaredMount<'a> {
    /// The name of the volume, or the path of the folder.
    pub source: &'a str,
    /// The path in the container.
    pub target: &'a str,
    pub is_writable: bool,
}

/// The volumes and bind mounts in a service's options.
pub fn mounts(options: &Map<String, Value>) -> impl Iterator<Item = DeclaredMount<'_>> {
    list(options.get("volumes")).iter().filter_map(|mount| {
        let mut parts = mount.as_str()?.split(':');
        let source = parts.next()?;
        let target = parts.next()?.trim_end_matches('/');
        let is_writable = parts.flat_map(|flags| flags.split(',')).all(|flag| flag != "ro");
        Some(DeclaredMount { source, target, is_writable })
    })
}

/// The image that the service would get from a registry. `None`: it is built.
pub fn tag_of<'a>(stack: &'a Stack, service: &str) -> Option<&'a str> {
    let (_, options) = stack.services.iter().find(|(name, _)| name == service)?;
    let published =
        stack.images.iter().find(|it| it.service == service && it.prefers_registry_image);
    options.get("image").and_then(Value::as_str).or_else(|| published?.name.as_deref())
}

/// Returns a service's `ports` as written in the Compose file. `service` is its name in the Disco
/// project.
pub fn written_ports<'a>(stack: &'a Stack, service: &str) -> &'a [Value] {
    let mut services = stack.document["services"].as_object().into_iter().flatten();
    let found = services.find(|(name, _)| full_name(&stack.name, name) == service);
    list(found.map(|(_, fields)| &fields["ports"]))
}

pub fn list(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn extend(options: &mut Map<String, Value>, option: &str, more: Vec<Value>) {
    if !more.is_empty() {
        let all = [list(options.get(option)), &more].concat();
        options.insert(option.into(), all.into());
    }
}
