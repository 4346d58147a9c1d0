//! Carries out the functions that a running script calls, for example `cluster.nodes()`. Each write
//! contains the Raft term in which the script was started, so the cluster refuses the write if
//! another node has become the leader in the meantime.

use super::{
    NodeFacts,
    images::{self, Registries},
    is_plan, lacks_run_permission,
    script_log::ScriptLog,
};
use crate::{
    daemon::process::telemetry,
    drivers::{
        api::{
            Api,
            tasks::{exec, script_proxy::ServiceProxy, script_queries},
        },
        images::Images,
        inbox::ReplicaHandle,
    },
};
use disco_core::logic::held_images::HeldImages;
use disco_model::{
    base::{
        ids::{NodeId, RequestId},
        limits::SCRIPT_PRINTED_BYTES_MAX,
    },
    cluster::node::NodeState,
    command::{Command, ProjectChange},
    network::open_port::{OpenPort, open_ports},
    projects::{
        permissions::{Permission, Permissions, SCALES},
        project::ProjectName,
        script::{KnownImages, ScriptCall, ScriptHook},
        secret::SecretName,
    },
    query::{Answer, Principal, ProjectView, Query, QueryResult, Request, StatusView, WriteOp},
    volumes::local_files::FileList,
};
use disco_script::{HostOps, ScriptError};
use disco_spec::read_service;
use proto::wire::{json, refusal::code_of, to_proto};
use serde_json::Value;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, btree_map::Entry},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

/// How long `scale` waits before it counts the ready nodes again.
const SCALE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How many times to try sending a request if the node's queue is full.
const BUSY_TRIES_MAX: u32 = 20;
const BUSY_PAUSE: Duration = Duration::from_millis(50);

/// Carries out the functions that the script calls during one run.
pub(super) struct ScriptFunctions {
    api: Arc<Api>,
    replica: ReplicaHandle,
    node: NodeId,
    term: u64,
    project: ProjectName,
    /// The version of the modules; 0 in a plan.
    version: u64,
    has_provider: bool,
    /// Whether the script's `configure()` is running. `configure()` may read the cluster's state,
    /// but must not change it.
    in_configure: bool,
    /// A person has typed the code, in `disco eval` or `disco repl`.
    is_interactive: bool,
    /// What the script may do; `None` allows everything. The cluster checks each write too, but by
    /// then an administrator may have deployed another script with more permissions.
    permissions: Option<Permissions>,
    /// Whether `fetch()` gets no secrets. This is set in a plan without the permission `run`,
    /// because CI pipelines make plans for changes that nobody has reviewed yet.
    hides_secrets: bool,
    has_hidden_secrets: Cell<bool>,
    /// The first call that was refused for lack of a permission. It is reported even if the script
    /// catches the error.
    refusal: RefCell<Option<String>>,
    /// Says how the script last got output of a task, like "it read the log of `web`".
    output_source: RefCell<Option<String>>,
    images: Arc<Images>,
    known_images: KnownImages,
    files: FileList,
    request_client: u64,
    sequence: Cell<u64>,
    stopped_timers: RefCell<Vec<u32>>,
    /// The script's log, and the hook's name in it. `None` for plans and for `disco eval`.
    log: Option<(ScriptLog, String)>,
    /// What the script has printed. `None` unless a user is waiting for the call.
    output: Option<RefCell<String>>,
    /// The proxies through which the script reaches services, by service and port.
    proxies: RefCell<BTreeMap<(String, u32), ServiceProxy>>,
}

impl ScriptFunctions {
    /// Creates the functions that a script can use during one call.
    ///
    /// The script writes to the cluster like any client. Each write carries a client id
    /// (`request_client`) and a sequence number, so that a retry is applied only once. `sequence`
    /// is the number of the previous write.
    pub(super) fn new(
        replica: ReplicaHandle,
        node_facts: &NodeFacts,
        call: &ScriptCall,
        log: ScriptLog,
        request_client: u64,
        sequence: u64,
    ) -> ScriptFunctions {
        // A person has typed the code, in `disco eval` or `disco repl`. This becomes
        // `is_interactive`.
        let is_by_hand = matches!(call.hook, ScriptHook::Eval { .. });
        // With `disco plan`, a client can run any script without leaving a trace in the log. So
        // hide the secrets from the script, unless the client may run arbitrary code anyway.
        let hides_secrets = is_plan(call) && lacks_run_permission(call);
        let is_logged = !is_by_hand && !is_plan(call);
        ScriptFunctions {
            replica,
            node: node_facts.node,
            api: node_facts.api.clone(),
            term: call.term,
            project: call.project.clone(),
            version: call.modules.version,
            has_provider: node_facts.has_provider,
            in_configure: call.hook == ScriptHook::Configure,
            is_interactive: is_by_hand,
            permissions: call.modules.permissions,
            hides_secrets,
            // Set when a `fetch()` fails because of `hides_secrets`.
            has_hidden_secrets: Cell::new(false),
            // Set when the script does something for which it lacks a permission.
            refusal: RefCell::default(),
            // Describes the call through which the script has read a task's output, if any. If the
            // script then throws, this text is stored in place of the error, which could quote
            // secrets.
            output_source: RefCell::default(),
            images: node_facts.images.clone(),
            // Image names keep the digests that they have, and are not looked up at a registry
            // again.
            known_images: KnownImages { keeps_digests: true, ..call.images.clone() },
            files: FileList {
                names: call.images.folder_names.clone(),
                ..FileList::from_modules(&call.modules.files)
            },
            request_client,
            sequence: Cell::new(sequence),
            stopped_timers: RefCell::default(),
            log: is_logged.then(|| (log, call.name.clone())),
            // Collect what the script prints only if a user is waiting to see it.
            output: call.is_awaited.then(RefCell::default),
            proxies: RefCell::default(),
        }
    }

    /// Adds to the script's log.
    pub(super) fn log(&self, text: &str) {
        if let Some((log, hook)) = &self.log {
            log.write(hook, text);
        }
    }

    pub(super) fn take_output(&self) -> String {
        self.output.as_ref().map(RefCell::take).unwrap_or_default()
    }

    /// Returns a failed call's error in a form that the cluster may store. If the hook has read a
    /// task's output, its exception may contain secrets from that output. The full text then goes
    /// only to the script's log, and to a user who waits for the call.
    pub(super) fn storable_error(&self, error: &ScriptError) -> String {
        let message = error.user_message();
        match (error, self.output_source.take()) {
            (ScriptError::Failed { place: position, .. }, Some(source)) if !self.is_interactive => {
                self.log(&message);
                self.print(&message);
                format!("{position} failed after {source}; `disco logs cluster.js` has the error")
            }
            _ => message,
        }
    }

    /// Adds to the output for a person who waits for the call.
    fn print(&self, text: &str) {
        if let Some(mut output) = self.output.as_ref().map(RefCell::borrow_mut)
            && output.len() <= SCRIPT_PRINTED_BYTES_MAX
        {
            *output += &format!("{text}\n");
            if output.len() > SCRIPT_PRINTED_BYTES_MAX {
                *output += "… the rest of the output is omitted\n";
            }
        }
    }

    pub(super) fn take_refusal(&self) -> Option<String> {
        self.refusal.take()
    }

    pub(crate) fn last_sequence(&self) -> u64 {
        self.sequence.get()
    }

    /// Whether a `fetch` has failed only because this is a plan.
    pub(super) fn has_hidden_secrets(&self) -> bool {
        self.has_hidden_secrets.get()
    }

    /// Numbers of the `every` timers that the script has stopped during this call.
    pub(crate) fn take_stopped_timers(&self) -> Vec<u32> {
        self.stopped_timers.take()
    }

    /// This node as scripts see it; null if the cluster's state does not contain it.
    pub(crate) async fn this_node(&self) -> Value {
        let Ok(status) = self.status().await else { return Value::Null };
        let nodes = json::nodes(&to_proto::status(status));
        let id = self.node.to_string();
        nodes.into_iter().find(|node| node["id"] == id).unwrap_or_default()
    }

    /// Handles a script's call to a built-in function, such as `service.scale`.
    async fn answer(&self, function: &str, args: &Value) -> Result<Value, String> {
        let text_argument = |name: &str| args[name].as_str().unwrap_or_default().to_owned();
        let service = || self.project.full_name(&text_argument("name"));
        let number_argument = |name: &str| {
            args[name].as_u64().and_then(|number| u32::try_from(number).ok()).unwrap_or(0)
        };

        match function {
            "cluster.healthy" => {
                self.status().await.map(|status| status.problems.is_empty().into())
            }
            "cluster.nodes" => Ok(json::nodes(&to_proto::status(self.status().await?)).into()),
            "cluster.leader" => Ok(json::leader(&to_proto::status(self.status().await?))),
            "cluster.services" => self.services().await.map(Value::from),
            "cluster.usage" | "service.logs" if self.in_configure => Err(format!(
                "{function}() does not work in configure(), which must give the same result each \
                 time: call it in every()"
            )),
            "cluster.usage" => script_queries::usage(&self.api, &self.project).await,
            "service.logs" => {
                let source = format!("it read the log of `{}`", text_argument("name"));
                self.output_source.replace(Some(source));
                script_queries::logs(&self.api, self.principal(), &self.project, args).await
            }
            "service.status" => {
                let services = self.services().await?;
                let name = text_argument("name");
                services
                    .into_iter()
                    .find(|service| service["name"] == name)
                    .ok_or_else(|| format!("there is no service `{name}`"))
            }
            "key.get" => self.read_key(args["key"].as_str().unwrap_or_default()).await,
            "every.stop" => {
                self.stopped_timers.borrow_mut().push(number_argument("number"));
                Ok(Value::Null)
            }
            "fetch.secrets" if self.hides_secrets => {
                self.has_hidden_secrets.set(true);
                Err(Permission::Run.missing("fetch() sends a secret while the plan is made"))
            }
            "fetch.secrets" => self.secrets(&args["names"]).await,
            "fetch.private_ports" => self.private_ports().await,
            "fetch.service" => {
                self.proxy_for(&text_argument("host"), number_argument("port")).await
            }
            "ask" => Err("ask() works only in client.js: cluster.js runs on a node, where no \
                          user can answer"
                .into()),
            _ if self.in_configure => {
                Err(format!("{function} changes the cluster, so it does not work in configure()"))
            }
            "cluster.scale" if !self.has(Permission::Cluster) => {
                Err(self.refuse(Permission::Cluster.missing(SCALES)))
            }
            // Only a node with a provider can create machines. Without a provider, the call would
            // wait until the hook times out.
            "cluster.scale" if !self.has_provider => {
                Err("cluster.scale() does not work in this cluster, because its nodes cannot \
                     create machines; run `disco scale` on your own machine instead"
                    .into())
            }
            "cluster.scale" => self.scale(number_argument("nodes")).await,
            "key.set" => {
                self.change(ProjectChange::KvSet {
                    key: text_argument("key"),
                    value: text_argument("value").into_bytes(),
                })
                .await
            }
            "key.delete" => self.change(ProjectChange::KvDelete(text_argument("key"))).await,
            "service.set" => self.set_service(text_argument("name"), &args["spec"]).await,
            "service.scale" => {
                self.write(Command::ServiceScale {
                    name: service(),
                    replicas: number_argument("replicas"),
                })
                .await
            }
            "service.exec" if !self.project.owns(&service()) => {
                Err(format!("service `{}` belongs to another project", service()))
            }
            "service.exec" => self.exec(&service(), args).await,
            "service.restart" => self.write(Command::ServiceRestart(service())).await,
            "service.rollback" if self.is_interactive => {
                self.write(Command::ServiceRollback(service())).await
            }
            "service.rollback" => self.change(ProjectChange::ServiceReject(service())).await,
            "service.remove" => self.write(Command::ServiceRemove(service())).await,
            other => Err(format!("{other} does not work in cluster.js")),
        }
    }

    /// Implements `service.exec()`: checks the script's permission, and runs a command in a task of
    /// `service`.
    async fn exec(&self, service: &str, args: &Value) -> Result<Value, String> {
        // This text is only used in the error message if the permission is missing.
        let action = "exec() runs a program in a task";
        let principal = self.principal_for_tasks(service, action).await?;
        let result = script_queries::exec(&self.api, principal, service, args).await?;

        // The output may contain secrets. If the script throws later, its error message could quote
        // them, and errors are stored in the cluster's state. So put a harmless description of this
        // call in `output_source`. It will be stored in place of the script's error message.
        if result["stdout"] != "" || result["stderr"] != "" {
            let exit_description = match result["status"].as_i64() {
                Some(code) => format!("exit code {code}"),
                None => format!("signal {}", result["signal"]),
            };
            let name = self.project.short_name(service);
            self.output_source
                .replace(Some(format!("exec() in `{name}` finished with {exit_description}")));
        }
        Ok(result)
    }

    /// Checks that the script may run commands in or connect to the tasks of `service`, and returns
    /// the identity under which to do so. `action` describes the call in a refusal.
    async fn principal_for_tasks(&self, service: &str, action: &str) -> Result<Principal, String> {
        if self.has(Permission::Run) {
            return Ok(self.principal());
        }

        // A script without the permission `run`, such as one from a CI pipeline, still gets limited
        // access: only from its callbacks (hooks), and only while this version is deployed. Refuse
        // it in `configure()`, which also runs in `disco plan` for changes that nobody has
        // reviewed.
        let is_deployed =
            |view: &ProjectView| view.project == self.project && view.applied == self.version;
        if self.in_configure || !self.cluster_status().await?.projects.iter().any(is_deployed) {
            let action = format!("{action} outside of a hook of the deployed version");
            // `missing` builds the message that the action needs this permission.
            return Err(self.refuse(Permission::Run.missing(&action)));
        }

        // Act with the rights of the client that deployed the script. Report only a denial here:
        // the actual call looks up the service again, and reports all other errors.
        let principal = Principal::Deploy(self.project.clone(), self.permissions);
        match exec::find(&self.api, principal.clone(), service).await {
            Err(status) if code_of(&status) == "denied" => {
                Err(self.refuse(format!("{action}, but {}", status.message())))
            }
            _ => Ok(principal),
        }
    }

    fn has(&self, permission: Permission) -> bool {
        self.permissions.is_none_or(|permissions| permissions.has(permission))
    }

    /// Records that a call lacks a permission, and returns the error for the script.
    fn refuse(&self, reason: String) -> String {
        self.refused(&reason);
        reason
    }

    /// Returns the text that the project's key-value store has for `key`, or null.
    async fn read_key(&self, key: &str) -> Result<Value, String> {
        let query = Query::ProjectKey { project: self.project.clone(), key: key.to_owned() };
        match self.read(query).await? {
            QueryResult::Kv { value: Some(bytes), .. } => String::from_utf8(bytes)
                .map(Value::from)
                .map_err(|_| format!("the value of key `{key}` is not valid UTF-8 text")),
            _ => Ok(Value::Null),
        }
    }

    /// Creates or updates the project's service `name` from its JSON `declaration`. Resolves the
    /// service's image, and checks that the script has the permissions that the service needs.
    async fn set_service(&self, name: String, declaration: &Value) -> Result<Value, String> {
        let mut spec = Box::new(read_service(&name, declaration)?);
        // Resolve the image to a digest, as a real deployment of this one service would.
        // `Registries` looks up images with the project's registry logins.
        let scope = Default::default();
        let held = HeldImages::decide(&self.project, &self.known_images, &scope, [(&name, &*spec)]);
        let registries = Registries {
            images: &self.images,
            replica: &self.replica,
            project: &self.project,
            is_plan: false,
            scope: &scope,
            held,
            without_login: Default::default(),
        };
        let services = [(&name, &mut *spec)].into_iter();
        // `None` stands for the project's backup settings, which are not considered here.
        images::resolve(&registries, &self.known_images, &self.files, None, services).await?;

        self.project.use_full_names(&mut spec);
        let full_name = self.project.full_name(&name);
        // The last argument of `check_service` is an `external` address that needs no permission.
        // Passing the service's own skips that check here. The cluster makes it when it applies the
        // change, because it knows the deployed address.
        if let Some(permissions) = self.permissions {
            permissions
                .check_service(&full_name, &spec, spec.external.as_deref())
                .map_err(|error| self.refuse(error.into()))?;
        }
        self.change(ProjectChange::ServiceSet { name: full_name, spec }).await
    }

    /// Tells the script's `fetch()` which addresses to refuse, so that it cannot reach other
    /// projects' private services. Returns a JSON object with two lists:
    ///
    /// - `ports`: the non-public ports of other projects' tasks. Empty if the script has the
    ///   permission `projects`.
    /// - `hosts`: the addresses of all nodes.
    async fn private_ports(&self) -> Result<Value, String> {
        let status = self.cluster_status().await?;
        let public =
            open_ports(status.services.iter().map(|it| (it.record.spec(), it.is_on_devices)));

        let is_off_limits =
            |name: &str| !self.project.owns(name) && !self.has(Permission::Projects);
        let other_services =
            status.services.iter().filter(|service| is_off_limits(&service.record.name));
        let ports: Vec<u16> = other_services
            .flat_map(|service| &service.tasks)
            .flat_map(|task| task.last_report.ports.values().copied())
            .filter(|port| !public.contains(&OpenPort::tcp(*port)))
            .collect();

        let hosts: Vec<&str> = (status.nodes.iter())
            .filter_map(|node| Some(node.address.rsplit_once(':')?.0.trim_matches(['[', ']'])))
            .chain(status.provider.node_addresses.values().map(String::as_str))
            .collect();
        Ok(serde_json::json!({ "ports": ports, "hosts": hosts }))
    }

    /// Returns the URL of a local proxy through which the script's `fetch` reaches `port` of the
    /// project's service named `host`, or null if there is no such service. The proxy is reused for
    /// the rest of the call.
    async fn proxy_for(&self, host: &str, port: u32) -> Result<Value, String> {
        let Some(service) = self.service_at(host).await? else { return Ok(Value::Null) };
        let action = "fetch() connects to a service by its name";
        let principal = self.principal_for_tasks(&service, action).await?;

        let mut proxies = self.proxies.borrow_mut();
        let proxy = match proxies.entry((service.clone(), port)) {
            Entry::Occupied(existing) => existing.into_mut(),
            Entry::Vacant(vacant) => {
                let proxy = ServiceProxy::open(&self.api, principal, service, port);
                vacant.insert(proxy.map_err(|error| format!("cannot fetch from {host}: {error}"))?)
            }
        };
        Ok(proxy.url.as_str().into())
    }

    /// Returns the full name of the project's service that has the host name `host`, if any. A
    /// service from a Compose file, named `STACK-NAME`, also matches `NAME` if that is one of its
    /// network aliases. Fails if several match that way.
    async fn service_at(&self, host: &str) -> Result<Option<String>, String> {
        let suffix = format!("-{host}");
        let mut candidates = Vec::new();
        for service in self.services().await? {
            let name = service["name"].as_str().unwrap_or_default();
            // The host of a URL is in lower case.
            if name.eq_ignore_ascii_case(host) {
                return Ok(Some(self.project.full_name(name)));
            } else if name.to_lowercase().ends_with(&suffix) {
                candidates.push(self.project.full_name(name));
            }
        }
        let mut matches = Vec::new();
        for name in candidates {
            if let QueryResult::ServiceSpec(Some(spec)) =
                self.read(Query::ServiceSpec(name.clone())).await?
                && let Some(networks) = &spec.networks
                && networks.values().flatten().any(|alias| alias.eq_ignore_ascii_case(host))
            {
                matches.push(self.project.short_name(&name).into_owned());
            }
        }
        match &matches[..] {
            [] => Ok(None),
            [only] => Ok(Some(self.project.full_name(only))),
            _ => Err(format!(
                "cannot fetch from {host}: several services have that host name; write {}",
                matches.join(" or ")
            )),
        }
    }

    /// The values of secrets by their names, for a `fetch` or an HMAC.
    async fn secrets(&self, names: &Value) -> Result<Value, String> {
        let mut values = serde_json::Map::new();
        for name in names.as_array().into_iter().flatten().filter_map(Value::as_str) {
            let value = match self.ask(Request::ScriptSecret(name.to_owned())).await {
                Answer::ScriptSecret(value) => {
                    value.ok_or_else(|| SecretName::new(self.project.clone(), name).missing())?
                }
                other => return Err(refusal(other)),
            };
            let text = value.as_text().ok_or_else(|| {
                format!("the secret `{name}` is not text, so a script cannot use it")
            })?;
            values.insert(name.to_owned(), text.into());
        }
        Ok(values.into())
    }

    /// Implements `cluster.scale()`: sets the number of nodes, and waits until exactly `nodes` are
    /// ready. There is no timeout here: the hook's own time limit applies.
    async fn scale(&self, nodes: u32) -> Result<Value, String> {
        self.write(Command::Scale(nodes)).await?;
        loop {
            let status = self.status().await?;
            let servers = status.nodes.iter().filter(|node| !node.is_device());
            let ready = servers.filter(|node| node.state == NodeState::Ready).count();
            if ready == nodes as usize {
                return Ok(Value::Null);
            }
            async_io::Timer::after(SCALE_CHECK_INTERVAL).await;
        }
    }

    async fn services(&self) -> Result<Vec<Value>, String> {
        Ok(json::services_of(&to_proto::status(self.status().await?), &self.project))
    }

    async fn status(&self) -> Result<StatusView, String> {
        self.read_status(Query::Status).await
    }

    async fn cluster_status(&self) -> Result<StatusView, String> {
        self.read_status(Query::Facts).await
    }

    async fn read_status(&self, query: Query) -> Result<StatusView, String> {
        match self.read(query).await? {
            QueryResult::Status(status) => Ok(*status),
            _ => Err("internal error: the node sent an answer of the wrong type".into()),
        }
    }

    /// Reads the leader's state. If this node is not the leader, or no leader can answer, reads
    /// this node's own copy, which may be stale.
    async fn read(&self, query: Query) -> Result<QueryResult, String> {
        match self.ask(Request::Read { stale: false, query: query.clone() }).await {
            Answer::Read { view, .. } => Ok(view),
            Answer::AskLeader { .. } | Answer::Unavailable { .. } => {
                match self.ask(Request::Read { stale: true, query }).await {
                    Answer::Read { view, .. } => Ok(view),
                    other => Err(refusal(other)),
                }
            }
            other => Err(refusal(other)),
        }
    }

    async fn change(&self, change: ProjectChange) -> Result<Value, String> {
        self.write(Command::Project { project: self.project.clone(), change }).await
    }

    /// Applies `command` to the cluster on behalf of the script. It is refused if this node is no
    /// longer the leader that started the script.
    async fn write(&self, command: Command) -> Result<Value, String> {
        self.sequence.set(self.sequence.get() + 1);
        let id = RequestId { client: self.request_client, sequence: self.sequence.get() };
        match self.ask(Request::Write { id, op: WriteOp::Command(command), sender: None }).await {
            Answer::Written { .. } => Ok(Value::Null),
            Answer::Refused { code: "denied", why: reason, .. } if self.permissions.is_some() => {
                Err(self.refuse(reason))
            }
            other => Err(refusal(other)),
        }
    }

    fn principal(&self) -> Principal {
        Principal::Script { term: self.term, project: self.project.clone() }
    }

    /// Sends `request` to this node's cluster logic with the script's identity, retrying briefly
    /// while its queue is full.
    async fn ask(&self, request: Request) -> Answer {
        for _ in 0..BUSY_TRIES_MAX {
            match self.replica.ask(self.principal(), request.clone()).await {
                Answer::Busy => async_io::Timer::after(BUSY_PAUSE).await,
                answer => return answer,
            };
        }
        Answer::Busy
    }
}

impl HostOps for ScriptFunctions {
    fn call<'a>(
        &'a self,
        function: &'a str,
        args: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        Box::pin(async move { self.answer(function, &args).await })
    }

    /// Records that a call of the script lacked a permission. Only the first refusal is logged and
    /// reported.
    fn refused(&self, reason: &str) {
        // One line is enough for a script that retries in a loop.
        if self.refusal.borrow().is_none() {
            let text = format!("a call was refused: {reason}");
            self.log(&text);
            self.refusal.replace(Some(text));
        }
    }

    /// Handles the script's `console` output: writes it to the script's log, to the user who waits
    /// for the call, and to the daemon's log.
    fn console(&self, level: &str, text: &str) {
        self.log(text);
        self.print(text);

        let level = match level {
            "error" => log::Level::Error,
            "warn" => log::Level::Warn,
            "debug" => log::Level::Debug,
            _ => log::Level::Info,
        };
        for line in text.lines() {
            log::log!(target: telemetry::SCRIPT, level, "{line}");
        }
    }
}

fn refusal(answer: Answer) -> String {
    match answer {
        Answer::Refused { why, .. } | Answer::Unavailable { reason: why } => why,
        Answer::AskLeader { .. } => "this node is no longer the leader".into(),
        Answer::Busy => "the node is busy; nothing was changed".into(),
        _ => "internal error: the node sent an answer of the wrong type".into(),
    }
}
