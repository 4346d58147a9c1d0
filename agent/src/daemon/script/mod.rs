//! Runs the projects' scripts (cluster.js). A script declares services and volumes, and may
//! register callbacks (hooks) for timers and events.
//!
//! A script runs in a child process, the *executor*, which exits after a few idle seconds. Calls
//! wait in a *lane*, a queue that runs one call at a time. Each project has one lane for its hooks,
//! which may take minutes, and one for calls that a user waits for, such as `disco plan`.

mod images;
mod ops;
mod script_log;

use crate::drivers::{images::Images, inbox::ReplicaHandle};
use async_channel::{Receiver, Sender};
use disco_core::logic::held_images::HeldImages;
use disco_model::{
    base::ids::{ClusterId, NodeId},
    io::Input,
    projects::{
        permissions::{Permission, Permissions},
        project::ProjectName,
        script::{Declaration, Evaluation, ScriptCall, ScriptHook, ScriptReport},
    },
    volumes::local_files::FileList,
};
use disco_os::{helpers, user_namespace::is_rootless};
use disco_provider::aws::{AwsConfig, AwsProvider};
use disco_runner::container;
use disco_script::{Limits, Modules, ProjectContext, ScriptError, ScriptHost, ScriptOptions};
use futures_lite::future::or;
use images::Registries;
use ops::ScriptFunctions;
use script_log::ScriptLog;
use smol::LocalExecutor;
use std::{collections::BTreeMap, env, path::PathBuf, sync::Arc};

/// Environment variables of this process that scripts must not see: the join token, and the service
/// manager's socket.
const HIDDEN_VARIABLES: [&str; 2] = ["DISCO_TOKEN", "NOTIFY_SOCKET"];

/// The error of a call whose executor was ended because the node had too little memory.
const OUT_OF_MEMORY: &str = "the node has too little memory left, so it stopped the script";

/// The warning for a plan in which `fetch()` was denied a secret. The script may have caught that
/// error, and declared something else than it will with the secret.
const PLAN_LACKS_SECRETS: &str = "fetch() got no secret for this plan, so the apply runs the \
                                  script again, and its result may differ from the plan; for an \
                                  exact plan, use a certificate with the permission `run`";

enum LaneMessage {
    Call {
        id: u64,
        call: Box<ScriptCall>,
    },
    /// End the executor and cancel the running call.
    End,
    /// End the executor; the running call fails with `OUT_OF_MEMORY`.
    EndForMemory,
    /// End the executor if it is idle.
    EndIfIdle,
}

/// Identifies a lane: the project, and whether this is the lane for calls that a user waits for.
type LaneId = (ProjectName, bool);

/// The handle through which the main loop submits calls.
#[derive(Clone)]
pub(super) struct ScriptHandle(Sender<(Option<LaneId>, LaneMessage)>);

impl ScriptHandle {
    /// Submits a call. Its result is reported as `Input::ScriptFinished { id }`, unless `end`
    /// cancels the call first.
    pub(super) fn call(&self, id: u64, call: ScriptCall) {
        let is_interactive = is_plan(&call) || matches!(call.hook, ScriptHook::Eval { .. });
        // A closed channel means that the daemon is stopping.
        let _ = self.0.try_send((
            Some((call.project.clone(), is_interactive)),
            LaneMessage::Call { id, call: Box::new(call) },
        ));
    }

    /// Cancels the running calls and ends the executors, either of one project or of all projects.
    pub(super) fn end(&self, project: Option<ProjectName>) {
        match project {
            Some(project) => [false, true].into_iter().for_each(|is_interactive| {
                drop(self.0.try_send((Some((project.clone(), is_interactive)), LaneMessage::End)))
            }),
            None => drop(self.0.try_send((None, LaneMessage::End))),
        }
    }

    /// Ends the idle executors (script processes). Call this before the provider's script starts a
    /// process of its own.
    pub(super) fn end_idle(&self) {
        let _ = self.0.try_send((None, LaneMessage::EndIfIdle));
    }

    /// Ends all executors because the node needs their memory. Any running calls fail.
    pub(crate) fn shed(&self) {
        if self.0.is_empty() {
            let _ = self.0.try_send((None, LaneMessage::EndForMemory));
        }
    }
}

/// Whether `call` only previews a deployment. The script then has no stored version yet, so its
/// version number is 0.
fn is_plan(call: &ScriptCall) -> bool {
    call.hook == ScriptHook::Configure && call.modules.version == 0
}

fn lacks_run_permission(call: &ScriptCall) -> bool {
    call.modules.permissions.is_some_and(|permissions| !permissions.has(Permission::Run))
}

/// The facts about this node and its cluster that scripts need.
#[derive(Clone)]
pub(super) struct NodeFacts {
    pub api: Arc<crate::drivers::api::Api>,
    pub node: NodeId,
    /// Name of the cluster.
    pub cluster: String,
    /// How many external programs a script may run at the same time with the function `run`.
    pub commands_max: usize,
    /// Whether this node can create and delete machines.
    pub has_provider: bool,
    /// Set if the cluster is on AWS, where it can have disks and a bucket of its own.
    pub aws: Option<(AwsConfig, ClusterId)>,
    pub images: Arc<Images>,
    /// The folder with this node's tasks. Set only if all nodes are processes of the same user on
    /// this machine. In that case, either all nodes can run containers or none can, so a check on
    /// this node is enough.
    pub local_cluster_tasks_dir: Option<PathBuf>,
}

impl NodeFacts {
    /// Fills in the name and the address of the backup bucket if the script declared `to: "s3"`,
    /// which means the cluster's own bucket on AWS. Fails if the cluster is not on AWS.
    fn complete_bucket(&self, declaration: &mut Declaration) -> Result<(), String> {
        let bucket = declaration.backups.as_mut().and_then(|backups| backups.bucket.as_mut());
        let Some(bucket) = bucket.filter(|bucket| bucket.uses_role()) else { return Ok(()) };
        let not_on_aws = "cluster.backups(): `to: \"s3\"` needs a cluster on AWS; make a bucket \
                         yourself, and write \"s3://BUCKET\"";
        let (config, id) = self.aws.as_ref().ok_or(not_on_aws)?;
        let aws = AwsProvider::new(config, *id, self.cluster.clone())
            .map_err(|error| error.to_string())?;
        *bucket = aws.bucket(Some(bucket.path.as_str()).filter(|name| !name.is_empty()));
        Ok(())
    }
}

/// The receiving end of one lane: it runs the calls.
struct LaneWorker {
    messages: Receiver<LaneMessage>,
    replica: ReplicaHandle,
    node_facts: NodeFacts,
    /// The client id of this lane's writes to the cluster. Together with `sequence`, it lets the
    /// cluster recognize a retried write.
    client: u64,
    sequence: u64,
    loaded: Option<LoadedScript>,
    log: Option<ScriptLog>,
}

/// The script host for the current modules. The host outlives its executor process, because it
/// holds the list of functions that the script has registered.
struct LoadedScript {
    /// The version of the modules, and their rights.
    version: (u64, Option<Permissions>),
    host: ScriptHost,
}

/// Returns the handle for the main loop, and a future that runs the scripts for the lifetime of the
/// daemon.
pub(super) fn open<T>(
    replica: ReplicaHandle,
    node_facts: NodeFacts,
) -> (ScriptHandle, impl Future<Output = T>) {
    let (sender, messages) = async_channel::unbounded();
    let lanes = LocalExecutor::new();
    (ScriptHandle(sender), async move {
        lanes.run(dispatch(&lanes, &messages, &replica, &node_facts)).await
    })
}

/// Distributes the main loop's messages to the lanes. A lane is created at its first call, as an
/// async task on `async_tasks`. Never returns.
///
/// Each message comes with the id of its lane, or with `None` if it is for all lanes. The lanes
/// send their results to `replica`, the node's decision logic.
async fn dispatch<T>(
    async_tasks: &LocalExecutor<'_>,
    messages: &Receiver<(Option<LaneId>, LaneMessage)>,
    replica: &ReplicaHandle,
    node_facts: &NodeFacts,
) -> T {
    let mut lanes: BTreeMap<LaneId, Sender<LaneMessage>> = BTreeMap::new();
    loop {
        match messages.recv().await {
            // A call for the lane `key`.
            Ok((Some(key), call @ LaneMessage::Call { .. })) => {
                // Stop the idle script processes of the other lanes, to save memory.
                for (_, other) in lanes.iter().filter(|(other, _)| **other != key) {
                    let _ = other.try_send(LaneMessage::EndIfIdle);
                }
                let lane = lanes.entry(key).or_insert_with(|| {
                    let (lane, messages) = async_channel::unbounded();
                    async_tasks
                        .spawn(LaneWorker::new(messages, replica.clone(), node_facts.clone()).run())
                        .detach();
                    lane
                });
                let _ = lane.try_send(call);
            }
            // A request to end one lane, because its project's script has changed or is gone.
            // Dropping the sender makes the lane cancel its running call and kill its executor.
            Ok((Some(key), _)) => drop(lanes.remove(&key)),
            // A message for all lanes.
            Ok((None, message)) => {
                for lane in lanes.values() {
                    // Make a copy for each lane. A `Call` always names its lane, so only the three
                    // requests to end the executor arrive here.
                    let _ = lane.try_send(match message {
                        LaneMessage::EndForMemory => LaneMessage::EndForMemory,
                        LaneMessage::EndIfIdle => LaneMessage::EndIfIdle,
                        _ => LaneMessage::End,
                    });
                }
            }
            // The main loop has stopped, so the daemon is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Why a script's declaration cannot be completed. The texts are messages for the user.
enum CompletionError {
    Invalid(String),
    /// A plan failed at a registry for which the project has no login.
    NeedsLogin {
        registry: String,
        reason: String,
    },
}

impl LaneWorker {
    /// Creates the worker that runs the calls of one lane, which arrive as `messages`. Results go
    /// to `replica`, the node's decision logic. `node_facts` describes this node and its cluster.
    fn new(
        messages: Receiver<LaneMessage>,
        replica: ReplicaHandle,
        node_facts: NodeFacts,
    ) -> LaneWorker {
        LaneWorker {
            messages,
            replica,
            node_facts,
            // A script's writes to the cluster are identified by this client id and a sequence
            // number, so that a retried write is applied only once.
            client: u64::from_be_bytes(disco_pki::random_bytes()),
            sequence: 0,
            loaded: None,
            log: None,
        }
    }

    /// Handles one message after the other until the lane is closed.
    async fn run(mut self) {
        while let Some(message) = self.next_message().await {
            match message {
                // Box the future, so that an idle lane does not keep the memory of a call.
                LaneMessage::Call { id, call } => Box::pin(self.call(id, &call)).await,
                LaneMessage::End | LaneMessage::EndForMemory | LaneMessage::EndIfIdle => {
                    self.stop()
                }
            }
        }
        self.stop();
    }

    /// Waits for the lane's next message, and returns `None` once the lane is closed. Meanwhile,
    /// reaps the executor (the child process that runs the script) if it exits after being idle.
    async fn next_message(&mut self) -> Option<LaneMessage> {
        loop {
            let host = self.loaded.as_mut().map(|loaded| &mut loaded.host);
            let Some(host) = host.filter(|host| host.pid().is_some()) else {
                // No executor is running, so there is nothing to reap.
                return self.messages.recv().await.ok();
            };

            // Wait for a message (`Some`) or for the executor's exit (`None`), whichever is first.
            let received = async { Some(self.messages.recv().await) };
            let executor_ended = async {
                // This waits for the process to exit, and reaps it.
                host.gone().await;
                None
            };
            if let Some(received) = or(received, executor_ended).await {
                return received.ok();
            }
        }
    }

    fn stop(&mut self) {
        if let Some(loaded) = &mut self.loaded {
            loaded.host.stop();
        }
    }

    /// Runs one call of a project's script, and reports the outcome to this node's cluster logic as
    /// `ScriptFinished`, under the same `id`. If the call is cancelled, nothing is reported. If it
    /// is stopped for lack of memory, it fails.
    async fn call(&mut self, id: u64, call: &ScriptCall) {
        let new_log = || ScriptLog::new(self.node_facts.api.clone(), call.project.clone());
        let log = self.log.get_or_insert_with(new_log).clone();
        let functions = ScriptFunctions::new(
            self.replica.clone(),
            &self.node_facts,
            call,
            log,
            self.client,
            self.sequence,
        );

        // Run the call until it finishes, or until the lane is told to stop.
        let replica = self.replica.clone();
        let messages = self.messages.clone();
        let interrupted = async {
            loop {
                match messages.recv().await {
                    Ok(LaneMessage::End) | Err(_) => return Err(LaneMessage::End),
                    Ok(LaneMessage::EndForMemory) => return Err(LaneMessage::EndForMemory),
                    Ok(LaneMessage::EndIfIdle) => {}
                    Ok(LaneMessage::Call { id, .. }) => {
                        replica.report(Input::ScriptFinished {
                            id,
                            outcome: Err("another call of this script has not finished yet".into()),
                        });
                    }
                }
            }
        };
        let outcome = or(async { Ok(self.carry_out(call, &functions).await) }, interrupted).await;
        self.sequence = functions.last_sequence();

        let mut outcome = match outcome {
            Ok(outcome) => outcome,
            Err(LaneMessage::EndForMemory) => {
                self.stop();
                Err(OUT_OF_MEMORY.to_owned())
            }
            Err(_) => {
                if let ScriptHook::Registered { .. } = call.hook {
                    functions.log(
                        "this call was interrupted by a new version or a change of leader, and is \
                         not retried",
                    );
                }
                return self.stop();
            }
        };

        if let Err(error) = &outcome {
            functions.log(error);
        }

        // A user who waits for the call gets its printed output even if it failed.
        let output = functions.take_output();
        if !output.is_empty() {
            let error_report =
                |error| ScriptReport { error: Some(error), ..ScriptReport::default() };
            outcome = Ok(ScriptReport { output, ..outcome.unwrap_or_else(error_report) });
        }
        self.replica.report(Input::ScriptFinished { id, outcome: outcome.map(Box::new) });
    }

    /// Runs `call` in an executor, the child process that runs the script. A plan gets a fresh one;
    /// other calls reuse the loaded script if they can. An error is a message for the user.
    ///
    /// A `host` is the daemon's handle for an executor. `functions` implements the cluster API that
    /// the script calls.
    async fn carry_out(
        &mut self,
        call: &ScriptCall,
        functions: &ScriptFunctions,
    ) -> Result<ScriptReport, String> {
        if is_plan(call) {
            // End this lane's executor first, so that only one process runs at a time.
            self.stop();
            let mut host = self.host_of(call);
            return self
                .try_call(&mut host, call, functions)
                .await
                .map_err(|error| error.user_message())
                .and_then(|outcome| outcome);
        }

        // Reuse the loaded script, unless its version or permissions have changed, or the call is
        // `Configure`.
        let version = (call.modules.version, call.modules.permissions);
        let mut loaded = match self.loaded.take() {
            Some(loaded) if loaded.version == version && call.hook != ScriptHook::Configure => {
                loaded
            }
            _ => LoadedScript { version, host: self.host_of(call) },
        };

        let mut outcome = self.try_call(&mut loaded.host, call, functions).await;

        // Never repeat an expression, or a function that the script registered with `every` or
        // `on`: that may not be safe.
        if matches!(outcome, Err(ScriptError::Killed { .. }))
            && !matches!(call.hook, ScriptHook::Registered { .. } | ScriptHook::Eval { .. })
        {
            // Another process or the kernel has killed the executor. Repeat the call once, because
            // the script may not be the cause. If the executor is killed again, report the error,
            // because the script may be using too much memory.
            log::warn!(
                "another process or the kernel killed the script executor; retrying the call"
            );
            outcome = self.try_call(&mut loaded.host, call, functions).await;
        }

        self.loaded = Some(loaded);
        // `outcome` is a nested result. Its inner error is already a message, and is returned as it
        // is. Its outer error was thrown by the script, and could quote a task's secret output. The
        // cluster stores errors, so `storable_error` replaces such a text.
        outcome.map_err(|error| functions.storable_error(&error))?
    }

    /// Makes one attempt to run `call` through `host`, the handle for the script's process.
    ///
    /// Returns `Err` if the script or its process fails, and `Ok(Err(_))` if the script runs but
    /// declares something that cannot be used.
    async fn try_call(
        &self,
        host: &mut ScriptHost,
        call: &ScriptCall,
        functions: &ScriptFunctions,
    ) -> Result<Result<ScriptReport, String>, ScriptError> {
        let mut report = ScriptReport::default();
        match &call.hook {
            ScriptHook::Configure => {
                let declaration = match self.declare(host, call, functions, &mut report).await? {
                    Ok(declaration) => declaration,
                    Err(reason) => return Ok(Err(reason)),
                };
                // Stop the script's process after a plan, or if it has no hooks to run (timers,
                // event handlers, or the role hooks `leader` and `follower`). Its memory then does
                // not add to that of the lookups, downloads and starts that follow.
                if is_plan(call) || report.registrations.is_empty() && !host.has_role_hooks() {
                    host.stop();
                }
                // Validate the declaration, and resolve its images and files.
                match self.complete(call, declaration, &mut report).await {
                    Ok(()) => {}
                    Err(CompletionError::Invalid(reason)) => return Ok(Err(reason)),
                    // A missing registry login is not returned as an error. The report names the
                    // registry instead, so that the client can supply a login.
                    Err(CompletionError::NeedsLogin { registry, reason }) => {
                        let unresolved = Some((registry, reason));
                        return Ok(Ok(ScriptReport { unresolved, ..ScriptReport::default() }));
                    }
                }
            }
            ScriptHook::Leader => {
                host.hook("leader", functions.this_node().await, functions).await?
            }
            ScriptHook::Follower => {
                host.hook("follower", functions.this_node().await, functions).await?
            }
            ScriptHook::Registered { number, argument } => {
                let argument = serde_json::from_str(argument).unwrap_or_default();
                host.registered(*number, argument, functions).await?;
            }
            ScriptHook::Eval { expression } => {
                report.value =
                    host.evaluate(expression, &self.node_facts.cluster, functions).await?
            }
        }

        // `has_drifted`: the script now declares something else than what is deployed. `refusal`:
        // it has tried something for which it lacks a permission.
        report.has_drifted = host.has_drifted();
        report.stopped = functions.take_stopped_timers();
        report.refusal = functions.take_refusal();
        Ok(Ok(report))
    }

    /// Returns the script's declaration of services, and adds its hooks, builds and warnings to
    /// `report`. Uses the declaration that was stored with the version, if any, and otherwise runs
    /// the script.
    ///
    /// The outer error comes from the script or its process. The inner error says that the script
    /// is for another cluster.
    async fn declare(
        &self,
        host: &mut ScriptHost,
        call: &ScriptCall,
        functions: &ScriptFunctions,
        report: &mut ScriptReport,
    ) -> Result<Result<Declaration, String>, ScriptError> {
        // An `evaluation` is the saved result of an earlier run of this version of the script.
        if let Some(stored) = &call.evaluation {
            load_hooks(host, call, stored, functions, report).await;
            report.warnings = stored.warnings.clone();
            return Ok(Ok(stored.declaration.clone()));
        }

        let (name, declared) = if is_plan(call) {
            host.plan(functions).await?
        } else {
            host.configure(functions).await?
        };
        if name != self.node_facts.cluster {
            let actual_name = &self.node_facts.cluster;
            return Ok(Err(format!(
                "cluster.js: init() returned the cluster `{name}`, but this one is `{actual_name}`"
            )));
        }
        // Save this run's result for reuse, unless the run was denied secrets and may thus be
        // wrong.
        if functions.has_hidden_secrets() {
            report.warnings.push(PLAN_LACKS_SECRETS.into());
        } else {
            report.evaluation = Some(Box::new(host.evaluation(&declared)));
        }
        // The hooks that the script has registered and not cancelled.
        report.registrations = declared.to_be_called();
        report.warnings.extend(declared.warnings);
        report.builds = declared.builds;
        Ok(Ok(declared.declaration))
    }

    /// Checks a script's `declaration` against this cluster, resolves its images and local files,
    /// and puts the completed declaration in `report`.
    async fn complete(
        &self,
        call: &ScriptCall,
        mut declaration: Declaration,
        report: &mut ScriptReport,
    ) -> Result<(), CompletionError> {
        use CompletionError::{Invalid, NeedsLogin};

        // An apply may be limited to some of the services.
        let scope = call.modules.scope();
        let held = HeldImages::decide(&call.project, &call.images, &scope, &declaration.services);
        report.left_out = scope.retain_selected(&mut declaration.services);
        self.check_cloud_disks(&declaration).map_err(Invalid)?;
        // Replace the backup target `to: "s3"` with the cluster's own bucket.
        self.node_facts.complete_bucket(&mut declaration).map_err(Invalid)?;

        let is_plan = is_plan(call);
        let mut files = FileList::from_modules(&call.modules.files);
        files.names = call.images.folder_names.clone();
        if let Some(options) = &mut declaration.backups {
            files.resolve_options(options);
        }
        // Check that containers can run here. Skip that if an already deployed version merely runs
        // again, which is when `keeps_digests` is set.
        if is_plan || !call.images.keeps_digests {
            self.can_run_containers(&declaration).await.map_err(Invalid)?;
        }

        let registries = Registries {
            images: &self.node_facts.images,
            replica: &self.replica,
            project: &call.project,
            is_plan,
            scope: &scope,
            held,
            // If an image lookup fails and its registry has no login, `resolve` stores the registry
            // here.
            without_login: Default::default(),
        };
        let findings = images::resolve(
            &registries,
            &call.images,
            &files,
            declaration.backups.as_deref(),
            declaration.services.iter_mut(),
        )
        .await
        .map_err(|reason| match registries.without_login.into_inner() {
            Some(registry) if is_plan => NeedsLogin { registry, reason },
            _ => Invalid(reason),
        })?;
        report.warnings.extend(findings.warnings);
        report.held_images = findings.held_images;
        report.unchecked_images = findings.unchecked_images;

        if is_plan {
            let warnings = self.rootless_warnings(&declaration).await.map_err(Invalid)?;
            report.warnings.extend(warnings);
        }
        report.declared = Some(declaration);
        Ok(())
    }

    /// Refuses a volume with the option `disk`, unless the cluster is on AWS.
    fn check_cloud_disks(&self, declaration: &Declaration) -> Result<(), String> {
        if self.node_facts.aws.is_some() {
            return Ok(());
        }
        match declaration.backups.iter().flat_map(|backups| backups.disks.keys()).next() {
            Some(name) => Err(format!(
                "volume `{name}`: `disk` needs a cluster on AWS; leave it out, or limit the volume \
                 with `size`"
            )),
            None => Ok(()),
        }
    }

    /// Fails if the declaration has containers but this machine cannot run containers. This gives
    /// the user the error at once, rather than later when a task fails.
    ///
    /// Checks only if all nodes run on this machine; otherwise this machine says nothing about
    /// them.
    async fn can_run_containers(&self, declaration: &Declaration) -> Result<(), String> {
        let first_container =
            declaration.services.iter().find(|(_, spec)| spec.container.is_some());
        let (Some((service, _)), Some(tasks)) =
            (first_container, self.node_facts.local_cluster_tasks_dir.clone())
        else {
            return Ok(());
        };
        helpers::unblock(move || container::check(&tasks))
            .await
            .map_err(|reason| format!("service `{service}`: {reason}"))
    }

    /// Returns warnings about how each service behaves differently if the nodes run without root.
    /// Fails if a service cannot work without root.
    async fn rootless_warnings(&self, declaration: &Declaration) -> Result<Vec<String>, String> {
        // We can check only this node's own privileges. They apply to the other nodes only in a
        // local cluster, where all nodes are processes of the same user on this machine.
        let is_local_cluster = self.node_facts.local_cluster_tasks_dir.is_some();
        if !is_local_cluster || !is_rootless() {
            return Ok(Vec::new());
        }

        // The volumes' size limits are stored together with the backup options.
        if let Some(volume_options) = &declaration.backups
            && let Some(name) = volume_options.sizes.keys().next()
        {
            return Err(format!(
                "volume `{name}`: `size` needs root: leave it out, or run Disco with `sudo`"
            ));
        }
        let node = self.node_facts.node;
        let services = declaration.services.clone();
        helpers::unblock(move || {
            let mut warnings = Vec::new();
            for (name, spec) in &services {
                let with_service_name = |text| format!("service `{name}`: {text}");
                warnings.extend(
                    container::differences(spec, &services, node)
                        .map_err(with_service_name)?
                        .into_iter()
                        .map(with_service_name),
                );
            }
            Ok(warnings)
        })
        .await
    }

    /// Creates the `ScriptHost` for `call`: the handle that starts the executor and talks to it. A
    /// script without the permission `run` is confined, and gets no environment variables, because
    /// they may hold cloud credentials.
    fn host_of(&self, call: &ScriptCall) -> ScriptHost {
        // Even an unconfined script must not see `HIDDEN_VARIABLES`.
        let confined = lacks_run_permission(call);
        let variables = env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let environment: BTreeMap<String, String> = variables
            .filter(|(name, _)| !confined && !HIDDEN_VARIABLES.contains(&name.as_str()))
            .collect();
        ScriptHost::for_cluster(ScriptOptions {
            confined,
            // A script that an old release deployed keeps that release's lax conversion of values.
            legacy_value_conversion: call.converts_values,
            environment: Some(environment),
            project_context: Some(ProjectContext {
                cluster: self.node_facts.cluster.clone(),
                project: call.project.name().to_owned(),
            }),
            // `commands_max` limits how many programs the script may run at once with `run()`.
            limits: Limits { commands_max: self.node_facts.commands_max, ..Limits::default() },
            ..ScriptOptions::new(Modules::Memory(call.modules.files.clone()))
        })
    }
}

/// Runs a script again to get its hooks back, for example on a new leader. `host` is the handle for
/// the script's process. Puts the hooks or the error in `report`.
///
/// `stored` is the result of the script's first run. It lacks the hooks, because JavaScript
/// functions cannot be stored. The stored services stay valid even if this run fails.
async fn load_hooks(
    host: &mut ScriptHost,
    call: &ScriptCall,
    stored: &Evaluation,
    functions: &ScriptFunctions,
    report: &mut ScriptReport,
) {
    // The first run recorded the results of `fetch()` and `run()`. This run replays them, and
    // `host` refreshes them later. A version that has never been deployed is being applied right
    // now, so its recording is still fresh.
    let is_recording_fresh = call.modules.was_deployed.is_none();
    host.restore_recording(stored, is_recording_fresh);

    // Run the script if it has hooks. Run the deployed version even without hooks, to detect
    // whether it now declares something else. Only the deployed version must keep its image
    // digests, so `keeps_digests` identifies it.
    let is_current_version = call.images.keeps_digests;
    let must_run = stored.has_hooks || is_current_version;
    if is_plan(call) || !must_run {
        return;
    }
    match host.configure(functions).await {
        Ok((_, declared)) if stored.has_hooks => {
            // Report the hooks that the script has registered and not cancelled.
            report.registrations = declared.to_be_called();
        }
        Ok(_) => {}
        Err(error) => report.hooks_error = Some(error.user_message()),
    }
}
