//! Runs the projects' scripts. Each call to a script runs in a child process, the *executor*. After
//! a call, the executor stays idle for a few seconds and then exits.
//!
//! A *lane* is a queue that runs one call at a time. Each project has two lanes: one for its hooks,
//! and one for calls that a user waits for (`disco plan` and `disco eval`). The lanes are separate
//! because a hook may take minutes, and the user should not have to wait for it. When a lane starts
//! a call, the idle executors of all other lanes exit. As a result, only one executor exists unless
//! calls overlap. The replica decides when calls may overlap.
//!
//! The main loop (`main_loop.rs`) sends calls and does not wait for their results. If this node
//! stops leading or the project's modules change, we cancel the running call and kill its executor,
//! because the replica no longer needs the result.

mod images;
mod ops;
mod script_log;

use crate::drivers::{images::Images, inbox::ReplicaHandle};
use async_channel::{Receiver, Sender};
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

/// What a script declares after it has caught that refusal is only its fallback.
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
type Key = (ProjectName, bool);

/// The handle through which the main loop submits calls.
#[derive(Clone)]
pub(super) struct ScriptHandle(Sender<(Option<Key>, LaneMessage)>);

impl ScriptHandle {
    /// Submits a call. Its result is reported as `Input::Scripted { id }`, unless `end` cancels the
    /// call first.
    pub(super) fn call(&self, id: u64, call: ScriptCall) {
        let asked = is_plan(&call) || matches!(call.hook, ScriptHook::Eval { .. });
        // A closed channel means that the daemon is stopping.
        let _ = self.0.try_send((
            Some((call.project.clone(), asked)),
            LaneMessage::Call { id, call: Box::new(call) },
        ));
    }

    /// Cancels the running calls and ends the executors, either of one project or of all projects.
    pub(super) fn end(&self, project: Option<ProjectName>) {
        match project {
            Some(project) => [false, true].into_iter().for_each(|asked| {
                drop(self.0.try_send((Some((project.clone(), asked)), LaneMessage::End)))
            }),
            None => drop(self.0.try_send((None, LaneMessage::End))),
        }
    }

    /// Ends the idle executors, because the provider's script is about to start one.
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

fn is_plan(call: &ScriptCall) -> bool {
    call.hook == ScriptHook::Configure && call.modules.version == 0
}

fn is_confined(call: &ScriptCall) -> bool {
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
    pub tasks_of_all: Option<PathBuf>,
}

impl NodeFacts {
    /// Gives the bucket of `to: "s3"` its name and its address.
    fn complete_bucket(&self, declaration: &mut Declaration) -> Result<(), String> {
        let bucket = declaration.backups.as_mut().and_then(|backups| backups.bucket.as_mut());
        let Some(bucket) = bucket.filter(|bucket| bucket.uses_role()) else { return Ok(()) };
        let elsewhere = "cluster.backups(): `to: \"s3\"` needs a cluster on AWS; make a bucket \
                         yourself, and write \"s3://BUCKET\"";
        let (config, id) = self.aws.as_ref().ok_or(elsewhere)?;
        let aws = AwsProvider::new(config, *id, self.cluster.clone())
            .map_err(|error| error.to_string())?;
        *bucket = aws.bucket(Some(bucket.path.as_str()).filter(|name| !name.is_empty()));
        Ok(())
    }
}

/// The receiving end of one lane: it runs the calls.
struct Runner {
    words: Receiver<LaneMessage>,
    replica: ReplicaHandle,
    node_facts: NodeFacts,
    /// The client part of this lane's request ids.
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
    let (sender, words) = async_channel::unbounded();
    let lanes = LocalExecutor::new();
    (ScriptHandle(sender), async move {
        lanes.run(dispatch(&lanes, &words, &replica, &node_facts)).await
    })
}

/// Passes each message to its lane. A lane is created when its first call arrives.
async fn dispatch<T>(
    executor: &LocalExecutor<'_>,
    words: &Receiver<(Option<Key>, LaneMessage)>,
    replica: &ReplicaHandle,
    node_facts: &NodeFacts,
) -> T {
    let mut lanes: BTreeMap<Key, Sender<LaneMessage>> = BTreeMap::new();
    loop {
        match words.recv().await {
            Ok((Some(key), call @ LaneMessage::Call { .. })) => {
                for (_, other) in lanes.iter().filter(|(other, _)| **other != key) {
                    let _ = other.try_send(LaneMessage::EndIfIdle);
                }
                let lane = lanes.entry(key).or_insert_with(|| {
                    let (lane, words) = async_channel::unbounded();
                    executor
                        .spawn(Runner::new(words, replica.clone(), node_facts.clone()).run())
                        .detach();
                    lane
                });
                let _ = lane.try_send(call);
            }
            // The project's modules have changed, or the project is gone. Dropping the sender shuts
            // the lane down.
            Ok((Some(key), _)) => drop(lanes.remove(&key)),
            Ok((None, message)) => {
                for lane in lanes.values() {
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

impl Runner {
    fn new(words: Receiver<LaneMessage>, replica: ReplicaHandle, node_facts: NodeFacts) -> Runner {
        Runner {
            words,
            replica,
            node_facts,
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
                // Each project has a lane, which would keep the memory of a call while it waits.
                LaneMessage::Call { id, call } => Box::pin(self.call(id, &call)).await,
                LaneMessage::End | LaneMessage::EndForMemory | LaneMessage::EndIfIdle => {
                    self.stop()
                }
            }
        }
        self.stop();
    }

    /// Waits for the next message. Meanwhile, reaps the executor process if it exits after being
    /// idle.
    async fn next_message(&mut self) -> Option<LaneMessage> {
        loop {
            let message = async { Some(self.words.recv().await.ok()) };
            match self
                .loaded
                .as_mut()
                .map(|loaded| &mut loaded.host)
                .filter(|host| host.pid().is_some())
            {
                None => return self.words.recv().await.ok(),
                Some(host) => {
                    let executor_ended = async {
                        host.gone().await;
                        None
                    };
                    if let Some(message) = or(message, executor_ended).await {
                        return message;
                    }
                }
            }
        }
    }

    fn stop(&mut self) {
        if let Some(loaded) = &mut self.loaded {
            loaded.host.stop();
        }
    }

    async fn call(&mut self, id: u64, call: &ScriptCall) {
        let new_log = || ScriptLog::new(self.node_facts.api.clone(), call.project.clone());
        let log = self.log.get_or_insert_with(new_log).clone();
        let ops = ScriptFunctions::new(
            self.replica.clone(),
            &self.node_facts,
            call,
            log,
            self.client,
            self.sequence,
        );

        // Run the call until it finishes, or until the lane is told to stop.
        let replica = self.replica.clone();
        let words = self.words.clone();
        let interrupted = async {
            loop {
                match words.recv().await {
                    Ok(LaneMessage::End) | Err(_) => return Err(LaneMessage::End),
                    Ok(LaneMessage::EndForMemory) => return Err(LaneMessage::EndForMemory),
                    Ok(LaneMessage::EndIfIdle) => {}
                    Ok(LaneMessage::Call { id, .. }) => {
                        replica.report(Input::Scripted {
                            id,
                            outcome: Err("another call of this script has not finished yet".into()),
                        });
                    }
                }
            }
        };
        let outcome = or(async { Ok(self.carry_out(call, &ops).await) }, interrupted).await;
        self.sequence = ops.last_sequence();

        let mut outcome = match outcome {
            Ok(outcome) => outcome,
            Err(LaneMessage::EndForMemory) => {
                self.stop();
                Err(OUT_OF_MEMORY.to_owned())
            }
            Err(_) => {
                if let ScriptHook::Registered { .. } = call.hook {
                    ops.log(
                        "this call was interrupted by a new version or a change of leader, and is \
                         not retried",
                    );
                }
                return self.stop();
            }
        };

        if let Err(error) = &outcome {
            ops.log(error);
        }
        let output = ops.take_output();
        if !output.is_empty() {
            let failed = |error| ScriptReport { error: Some(error), ..ScriptReport::default() };
            outcome = Ok(ScriptReport { output, ..outcome.unwrap_or_else(failed) });
        }
        self.replica.report(Input::Scripted { id, outcome: outcome.map(Box::new) });
    }

    async fn carry_out(
        &mut self,
        call: &ScriptCall,
        ops: &ScriptFunctions,
    ) -> Result<ScriptReport, String> {
        if is_plan(call) {
            // End this lane's executor first, so that only one process runs at a time.
            self.stop();
            let mut host = self.host_of(call);
            return self
                .once(&mut host, call, ops)
                .await
                .map_err(|error| error.in_words())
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

        let mut outcome = self.once(&mut loaded.host, call, ops).await;
        // The functions of `every` and `on` may not be safe to repeat.
        if matches!(outcome, Err(ScriptError::Killed { .. }))
            && !matches!(call.hook, ScriptHook::Registered { .. })
        {
            // Another process or the kernel has killed the executor. Repeat the call once, because
            // the script may not be the cause. If the executor is killed again, report the error,
            // because the script may be using too much memory.
            log::warn!(
                "another process or the kernel killed the script executor; retrying the call"
            );
            outcome = self.once(&mut loaded.host, call, ops).await;
        }

        self.loaded = Some(loaded);
        outcome.map_err(|error| ops.storable_error(&error))?
    }

    /// Makes one attempt to run the call's hook. The outer error comes from the script or its
    /// executor. The inner error says why the script's declaration cannot be used.
    async fn once(
        &self,
        host: &mut ScriptHost,
        call: &ScriptCall,
        ops: &ScriptFunctions,
    ) -> Result<Result<ScriptReport, String>, ScriptError> {
        let mut report = ScriptReport::default();
        match &call.hook {
            ScriptHook::Configure => {
                let mut declaration = match &call.evaluation {
                    Some(stored) => {
                        load_hooks(host, call, stored, ops, &mut report).await;
                        report.warnings = stored.warnings.clone();
                        stored.declaration.clone()
                    }
                    None => {
                        let (name, declared) = if is_plan(call) {
                            host.plan(ops).await?
                        } else {
                            host.configure(ops).await?
                        };
                        if name != self.node_facts.cluster {
                            let own = &self.node_facts.cluster;
                            return Ok(Err(format!(
                                "cluster.js: init() returned the cluster `{name}`, but this one \
                                 is `{own}`"
                            )));
                        }
                        if ops.has_hidden_secrets() {
                            report.warnings.push(PLAN_LACKS_SECRETS.into());
                        } else {
                            report.evaluation = Some(Box::new(host.evaluation(&declared)));
                        }
                        report.registrations = declared.to_be_called();
                        report.warnings.extend(declared.warnings);
                        report.builds = declared.builds;
                        declared.declaration
                    }
                };

                // Its memory would add to that of the look-ups, downloads and starts that follow.
                if is_plan(call) || report.registrations.is_empty() && !host.has_role_hooks() {
                    host.stop();
                }

                let scope = call.modules.scope();
                report.left_out = scope.narrow(&mut declaration.services);
                if let Some(name) = declaration
                    .backups
                    .iter()
                    .flat_map(|all| all.disks.keys())
                    .find(|_| self.node_facts.aws.is_none())
                {
                    return Ok(Err(format!(
                        "volume `{name}`: `disk` needs a cluster on AWS; leave it out, or limit \
                         the volume with `size`"
                    )));
                }
                if let Err(why) = self.node_facts.complete_bucket(&mut declaration) {
                    return Ok(Err(why));
                }

                let is_plan = is_plan(call);
                let files = FileList::of(&call.modules.files);
                if let Some(options) = &mut declaration.backups {
                    files.resolve_options(options);
                }
                if (is_plan || !call.images.stay)
                    && let Err(why) = self.can_run_containers(&declaration).await
                {
                    return Ok(Err(why));
                }

                let registries = Registries {
                    images: &self.node_facts.images,
                    replica: &self.replica,
                    project: &call.project,
                    is_plan,
                    scope: &scope,
                    without_login: Default::default(),
                };
                match images::resolve(
                    &registries,
                    &call.images,
                    &files,
                    declaration.backups.as_deref(),
                    declaration.services.iter_mut(),
                )
                .await
                {
                    Ok(findings) => {
                        report.warnings.extend(findings.warnings);
                        report.moved_tags = findings.moved_tags;
                    }
                    Err(why) => {
                        return Ok(match registries.without_login.into_inner() {
                            Some(registry) if is_plan => Ok(ScriptReport {
                                unresolved: Some((registry, why)),
                                ..ScriptReport::default()
                            }),
                            _ => Err(why),
                        });
                    }
                }

                if is_plan {
                    match self.rootless_warnings(&declaration).await {
                        Ok(warnings) => report.warnings.extend(warnings),
                        Err(why) => return Ok(Err(why)),
                    }
                }
                report.declared = Some(declaration);
            }
            ScriptHook::Leader => host.hook("leader", ops.this_node().await, ops).await?,
            ScriptHook::Follower => host.hook("follower", ops.this_node().await, ops).await?,
            ScriptHook::Registered { number, argument } => {
                let argument = serde_json::from_str(argument).unwrap_or_default();
                host.registered(*number, argument, ops).await?;
            }
            ScriptHook::Eval { expression } => {
                report.value = host.evaluate(expression, &self.node_facts.cluster, ops).await?
            }
        }

        report.has_drifted = host.has_drifted();
        report.stopped = ops.take_stopped_timers();
        report.refusal = ops.take_refusal();
        Ok(Ok(report))
    }

    /// Fails if the declaration has containers but this machine cannot run containers. This gives
    /// the user the error at once, rather than later when a task fails.
    async fn can_run_containers(&self, declaration: &Declaration) -> Result<(), String> {
        let first = declaration.services.iter().find(|(_, spec)| spec.container.is_some());
        let (Some((service, _)), Some(tasks)) = (first, self.node_facts.tasks_of_all.clone())
        else {
            return Ok(());
        };
        helpers::unblock(move || container::check(&tasks))
            .await
            .map_err(|why| format!("service `{service}`: {why}"))
    }

    /// Returns warnings about how each service behaves differently if the nodes run without root.
    /// Fails if a service cannot work without root.
    async fn rootless_warnings(&self, declaration: &Declaration) -> Result<Vec<String>, String> {
        if self.node_facts.tasks_of_all.is_none() || !is_rootless() {
            return Ok(Vec::new());
        }
        if let Some(name) = declaration.backups.iter().flat_map(|all| all.sizes.keys()).next() {
            return Err(format!(
                "volume `{name}`: `size` needs root: leave it out, or run Disco with `sudo`"
            ));
        }
        let node = self.node_facts.node;
        let services = declaration.services.clone();
        helpers::unblock(move || {
            let mut warnings = Vec::new();
            for (name, spec) in &services {
                let named = |text| format!("service `{name}`: {text}");
                warnings.extend(
                    container::differences(spec, &services, node)
                        .map_err(named)?
                        .into_iter()
                        .map(named),
                );
            }
            Ok(warnings)
        })
        .await
    }

    fn host_of(&self, call: &ScriptCall) -> ScriptHost {
        // The daemon's variables may hold the credentials of a cloud.
        let confined = is_confined(call);
        let variables = env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let environment: BTreeMap<String, String> = variables
            .filter(|(name, _)| !confined && !HIDDEN_VARIABLES.contains(&name.as_str()))
            .collect();
        ScriptHost::for_cluster(ScriptOptions {
            confined,
            converts_values: call.converts_values,
            environment: Some(environment),
            home: Some(ProjectContext {
                cluster: self.node_facts.cluster.clone(),
                project: call.project.name().to_owned(),
            }),
            limits: Limits { commands_max: self.node_facts.commands_max, ..Limits::default() },
            ..ScriptOptions::new(Modules::Memory(call.modules.files.clone()))
        })
    }
}

/// Runs the script of a version whose declaration is stored: for its hooks, and after an election
/// to see whether it has drifted.
async fn load_hooks(
    host: &mut ScriptHost,
    call: &ScriptCall,
    stored: &Evaluation,
    ops: &ScriptFunctions,
    report: &mut ScriptReport,
) {
    host.repeat(stored, call.modules.was_in_force.is_none());
    let is_in_force = call.images.stay;
    if is_plan(call) || !stored.has_hooks && !is_in_force {
        return;
    }
    match host.configure(ops).await {
        Ok((_, declared)) if stored.has_hooks => report.registrations = declared.to_be_called(),
        Ok(_) => {}
        Err(error) => report.hooks_error = Some(error.in_words()),
    }
}
