//! The Rust functions behind the JavaScript API that users' scripts see, such as timers, `fetch`
//! and `run`. Disco's own JavaScript (the prelude) calls them as methods of an object `native`.
//! This code runs in a child process with the engine Boa; the parent process is called the host.
//!
//! For each asynchronous request, the script gets a promise, and `BindingState` stores it under a
//! new id. The result arrives later as an [`Event`] with the same id. So while a request is open,
//! no Rust future is pending and nothing borrows the engine.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    env,
    rc::Rc,
    sync::mpsc::Sender,
    time::{Duration, Instant},
};

use boa_engine::{
    Context, JsArgs, JsError, JsNativeError, JsResult, JsString, JsValue,
    builtins::promise::ResolvingFunctions,
    js_string,
    object::{
        JsObject,
        builtins::{JsFunction, JsPromise},
    },
};
use serde_json::Value;

use super::{
    channel::{Event, HostChannel},
    confinement::{Confinement, PrivatePorts},
    console,
    console::Console,
    exception::{PRELUDE_NAME, describe_exception},
    fetch,
    job_queue::JobQueue,
    jobs::{Jobs, TimerKind},
    loader::Loader,
    natives::{Native, object_with_functions, raw_string_argument, set_property, string_argument},
    prelude,
    replay::Replay,
    run, secrets, web,
};
use crate::frame::{ProjectContext, Response, ScriptMode, ToHost};
use disco_model::{
    base::{
        codec::fingerprint,
        duration::duration_ms,
        limits::{
            EVERY_MS_MIN, FETCHES_MAX, GENERATED_SECRET_BYTES_MAX, GENERATED_SECRET_BYTES_MIN,
            NODES_MAX, REGISTRATIONS_MAX, SCRIPT_REQUESTS_MAX, SCRIPT_VALUE_DEPTH_MAX, TASKS_MAX,
        },
    },
    event,
    projects::permissions::Permission,
};

/// The state that all native functions share. There is one per process, and it is stored in Boa's
/// context, where each function looks it up.
pub(super) struct BindingState {
    pub jobs: Rc<Jobs>,
    pub host_channel: HostChannel,
    pub mode: Cell<ScriptMode>,
    pub console: RefCell<Console>,
    events: Sender<Event>,
    /// The script's requests whose promises are not settled yet, by id.
    requests: RefCell<BTreeMap<u64, Request>>,
    last_request_id: Cell<u64>,
    pub fetches: JobQueue,
    pub commands: JobQueue,
    pub replay: RefCell<Replay>,
    dry_run: bool,
    confined: bool,
    pub project_context: Option<ProjectContext>,
    /// Whether `disco --local` runs the script on a local cluster, instead of the one that it
    /// names.
    pub is_local_run: bool,
    /// Whether values that JSON cannot represent are converted silently, as in earlier releases.
    pub legacy_value_conversion: bool,
    /// The warnings that were printed, so that each is printed only once.
    warned: RefCell<BTreeSet<String>>,
    started: Instant,
}

/// An asynchronous request of the script, such as a `fetch`, that has no result yet.
struct Request {
    /// The name of the call in error messages, for example `cluster.scale()` or `fetch()`.
    call_name: String,
    resolvers: ResolvingFunctions,
    promise: JsPromise,
    /// The step that follows when the host has answered.
    next_step: Option<Step>,
    /// The hash of the request's arguments, under which the host records the result to replay it in
    /// later runs. `None` if the result is not recorded.
    recording_key: Option<u64>,
}

/// The step with which a request continues once the host has supplied something that it needs.
enum Step {
    /// Prepare a `fetch`. The host supplies the values of the request's secrets.
    Fetch(fetch::Request),
    /// Route a `fetch`. The host supplies the proxy that leads to a service, or null if the URL's
    /// host name is not the name of a service.
    Connect(fetch::Prepared),
    /// Restrict a `fetch`. The host supplies the [`PrivatePorts`] that the request must not reach.
    Confine(fetch::Prepared),
    /// Compute an HMAC. The host supplies the values of the secrets in the key.
    Sign(web::Signing),
}

impl BindingState {
    /// Creates the state that the native functions of one script share.
    ///
    /// `host_channel` leads to the parent process, and `events` wakes this process's main thread.
    /// `project` is set for cluster.js. `commands_max` limits how many programs `run()` runs at
    /// once. With `rehearsal`, `fetch` and `run` are refused, so that the script has no effects.
    /// With `confined`, `run` is refused, and so is a `fetch` of addresses that only the node can
    /// reach.
    pub(super) fn new(
        jobs: Rc<Jobs>,
        host_channel: HostChannel,
        events: Sender<Event>,
        project: Option<ProjectContext>,
        commands_max: usize,
        rehearsal: bool,
        confined: bool,
    ) -> BindingState {
        BindingState {
            jobs,
            host_channel,
            mode: Cell::new(ScriptMode::Client),
            console: RefCell::default(),
            events,
            requests: RefCell::default(),
            last_request_id: Cell::new(0),
            fetches: JobQueue::new(FETCHES_MAX),
            commands: JobQueue::new(commands_max),
            replay: RefCell::default(),
            dry_run: rehearsal,
            confined,
            project_context: project,
            is_local_run: false,
            legacy_value_conversion: false,
            warned: RefCell::default(),
            started: Instant::now(),
        }
    }

    /// Whether the script is waiting for an answer from the host, or for the result of a `fetch` or
    /// `run`.
    pub(crate) fn has_open_requests(&self) -> bool {
        !self.requests.borrow().is_empty()
    }

    /// Resolves or rejects the promise of the script's request `id`, such as a `fetch`, with
    /// `result`. Does nothing if the request is no longer open.
    ///
    /// Some requests first need data from the parent process, such as the values of secrets. For
    /// those, `result` is that data, and the request continues with its next step.
    pub(super) fn settle(
        &self,
        id: u64,
        mut result: Result<Value, String>,
        context: &mut Context,
    ) -> JsResult<()> {
        if let Some(step) = self.take_next_step(id)
            && let Ok(data) = result
        {
            result = match self.continue_request(id, step, data) {
                // The request is still in progress.
                Ok(None) => return Ok(()),
                Ok(Some(value)) => Ok(value),
                Err(reason) => Err(reason),
            };
        }

        let Some(Request { resolvers, recording_key: recorded_as, .. }) =
            self.requests.borrow_mut().remove(&id)
        else {
            return Ok(());
        };
        if let Some(request) = recorded_as {
            // The parent records the result, to replay it in later runs of the script. If it is too
            // large to send, those runs make the request again.
            let _ = self
                .host_channel
                .try_send(&ToHost::Response(Response { request, result: result.clone() }));
        }

        let (resolve_or_reject, value) = match result {
            Ok(value) => (resolvers.resolve, JsValue::from_json(&value, context)?),
            Err(reason) => (resolvers.reject, JsString::from(reason.as_str()).into()),
        };
        resolve_or_reject.call(&JsValue::undefined(), &[value], context).map(|_| ())
    }

    /// Removes and returns the step with which request `id` continues, if it has one.
    fn take_next_step(&self, id: u64) -> Option<Step> {
        self.requests.borrow_mut().get_mut(&id)?.next_step.take()
    }

    /// Continues the request `id`, a `fetch` or an HMAC computation. Such a request needs
    /// information from the parent process, which it asks for one question at a time. `step` says
    /// which question was asked, and `answer` is the reply. Returns the request's result, or `None`
    /// if it is still in progress.
    fn continue_request(
        &self,
        id: u64,
        step: Step,
        answer: Value,
    ) -> Result<Option<Value>, String> {
        match step {
            // For `Sign` and `Fetch`, we asked for the values of the secrets that the request uses.
            Step::Sign(signing) => signing.sign(&answer).map(Some),
            Step::Fetch(request) => {
                let request = request.prepare(answer)?;
                // In cluster.js, a URL like `http://web/` may name a service. Ask for its proxy.
                if self.is_cluster_script()
                    && let Some((host, port)) = request.possible_service_address()
                {
                    let args = serde_json::json!({ "host": host, "port": port });
                    return self.ask_host(id, "fetch.service", args, Step::Connect(request));
                }
                // Start the fetch. If it must be kept from other projects' ports (confined), this
                // first asks for those, which leads to `Step::Confine`.
                self.confine_and_start_fetch(id, request)
            }
            // We asked for the URL of the service's proxy. It is null if there is no such service.
            Step::Connect(mut request) => {
                request.proxy = answer.as_str().map(str::to_owned);
                self.confine_and_start_fetch(id, request)
            }
            // We asked for the ports of other projects, which the request must not reach.
            Step::Confine(request) => {
                let private_ports =
                    serde_json::from_value(answer).map_err(|error| format!("fetch(): {error}"))?;
                self.start_fetch(id, request, private_ports);
                Ok(None)
            }
        }
    }

    /// Whether the script is a project's cluster.js, whose parent process knows the cluster.
    fn is_cluster_script(&self) -> bool {
        self.project_context.is_some()
    }

    /// Starts the `fetch` with this `id`. If the script's network access is restricted (confined),
    /// first asks the parent process which ports it must not reach. Returns `Ok(None)`, which means
    /// that the request is still in progress.
    fn confine_and_start_fetch(
        &self,
        id: u64,
        request: fetch::Prepared,
    ) -> Result<Option<Value>, String> {
        if self.confined && self.is_cluster_script() {
            return self.ask_host(id, "fetch.private_ports", Value::Null, Step::Confine(request));
        }
        self.start_fetch(id, request, PrivatePorts::default());
        Ok(None)
    }

    /// Queues the `fetch` with this `id` to run on its own thread. A confined script must reach
    /// neither `private_ports` nor the addresses that only this node can reach.
    fn start_fetch(&self, id: u64, mut request: fetch::Prepared, private_ports: PrivatePorts) {
        let events = self.events.clone();
        if self.confined {
            request.confinement =
                Some(Confinement { private: private_ports, events: events.clone() });
        }
        let on_done = move |result| drop(events.send(Event::Fetched { id, result }));
        self.fetches.start(id, Box::new(move || request.start(on_done)));
    }

    /// Asks the host (the parent process) to carry out the operation `op` for request `id`, and
    /// stores `next` as the step that will handle the answer. Returns `Ok(None)`, which means that
    /// the request is still in progress.
    fn ask_host(
        &self,
        id: u64,
        op: &str,
        args: Value,
        next: Step,
    ) -> Result<Option<Value>, String> {
        let message = ToHost::Operation { id, op: op.into(), args };
        self.host_channel.try_send(&message).map_err(|e| format!("{op}: {e}"))?;
        if let Some(request) = self.requests.borrow_mut().get_mut(&id) {
            request.next_step = Some(next);
        }
        Ok(None)
    }

    /// Prints a line on the script's console, with secrets redacted and within the rate limit.
    pub(super) fn print(&self, level: &'static str, text: String) {
        let text = secrets::redacted(text);
        let lines = self.console.borrow_mut().handle_line(level, text, Instant::now());
        self.send_console_lines(lines);
    }

    /// Forgets all open requests, so that `settle` ignores later answers to them.
    pub(crate) fn forget_requests(&self) {
        self.requests.take();
    }

    /// Sends console lines to the host.
    pub(super) fn send_console_lines(&self, lines: console::Lines) {
        for (level, text) in lines {
            self.host_channel.send(&ToHost::Console { level: level.to_owned(), text });
        }
    }

    /// Registers a new asynchronous request of the script, and returns its id and the promise that
    /// the script gets. `call`, like `fetch()`, appears in error messages. Throws a `RangeError` if
    /// too many requests are open.
    fn open_request(&self, call: String, context: &mut Context) -> JsResult<(u64, JsPromise)> {
        let mut requests = self.requests.borrow_mut();
        if requests.len() == SCRIPT_REQUESTS_MAX {
            let oldest = requests.values().next().map_or("", |pending| pending.call_name.as_str());
            return Err(JsNativeError::range()
                .with_message(format!(
                    "{call}: too many calls at once: {SCRIPT_REQUESTS_MAX} others still wait for \
                     their result (the first is {oldest})"
                ))
                .into());
        }
        let (promise, resolvers) = JsPromise::new_pending(context);
        let id = self.last_request_id.get() + 1;
        self.last_request_id.set(id);
        let request = Request {
            call_name: call,
            resolvers,
            promise: promise.clone(),
            next_step: None,
            recording_key: None,
        };
        requests.insert(id, request);
        Ok((id, promise))
    }
}

/// Returns the shared state that is stored in Boa's context.
fn binding_state(context: &Context) -> Rc<BindingState> {
    context
        .get_data::<Rc<BindingState>>()
        .expect("engine.rs inserts the bridge before any script runs")
        .clone()
}

/// Creates the JavaScript object `native`, with the Rust functions, limits and settings from which
/// the prelude builds the API for scripts. The prelude is Disco's own JavaScript, which runs before
/// the user's script.
pub(super) fn native(context: &mut Context) -> JsResult<JsObject> {
    let native_functions: [(&str, Native); _] = [
        // Sends a request to the parent process.
        ("host", host),
        ("fetch", fetch_url),
        ("cancel", cancel),
        // Computes an HMAC.
        ("sign", sign),
        ("run", run_program),
        ("set_timer", set_timer),
        // Sets whether a pending timer keeps the script's current function running, as in Node.
        ("set_timer_kind", set_timer_kind),
        ("clear_timer", clear_timer),
        ("now", now),
        ("console", console),
        ("warn", warn),
        ("env", environment),
        // Returns how the script is run: `client`, `recording` or `live`.
        ("mode", mode),
        ("load", load),
        // Returns an object with the helpers for the web APIs.
        ("web", web::web),
        // A mark is the placeholder that stands for a secret inside a string. `expect_marks` turns
        // on the search for them.
        ("expect_marks", expect_marks),
        ("has_mark", has_mark),
        ("is_called_by_prelude", is_called_by_prelude),
        // Searches the script's files for a text.
        ("is_in_source", is_in_source),
        ("check_service", check_service),
        ("check_key", check_key),
        ("check_builds", check_builds),
        ("check_backups", check_backups),
        ("check_deploy", check_deploy),
        ("check_schedule", check_schedule),
        ("parse_json", super::json::parse),
        ("is_plain_json", super::json::is_plain_json),
        ("display", display),
        ("duration_ms", duration),
    ];
    let native = object_with_functions(&native_functions, context)?;

    add_constants(&native, context)?;
    add_script_settings(&native, context)?;
    Ok(native)
}

/// Adds Disco's limits and lists of valid names to the object `native`, so that the prelude
/// needs no copy of them.
fn add_constants(native: &JsObject, context: &mut Context) -> JsResult<()> {
    for (name, limit) in [
        ("nodes_max", NODES_MAX),
        ("tasks_max", TASKS_MAX),
        ("registrations_max", REGISTRATIONS_MAX),
        ("generated_min", GENERATED_SECRET_BYTES_MIN),
        ("generated_max", GENERATED_SECRET_BYTES_MAX),
    ] {
        let limit = i32::try_from(limit).expect("limits.rs keeps it small");
        set_property(native, name, limit, context)?;
    }
    set_property(native, "every_ms_min", EVERY_MS_MIN, context)?;
    set_property(native, "events", JsString::from(event::NAMES), context)?;
    let service_options = JsString::from(disco_spec::options().join(" ").as_str());
    set_property(native, "service_options", service_options, context)?;
    // These are the globals whose code is compiled only at their first use.
    set_property(native, "on_demand", JsString::from(prelude::GLOBALS_ON_DEMAND), context)
}

/// Adds the settings of the current script, such as the name of its project, to the object
/// `native`, where the prelude reads them.
fn add_script_settings(native: &JsObject, context: &mut Context) -> JsResult<()> {
    let state = binding_state(context);
    // A value that JSON cannot represent is now an error in a declaration, but earlier releases
    // silently converted or dropped it. Scripts that they deployed keep that behaviour.
    set_property(native, "converts_values", state.legacy_value_conversion, context)?;
    // `project_context` names the project and the cluster to which the script is applied.
    let project =
        state.project_context.as_ref().map_or("", |applied_to| applied_to.project.as_str());
    set_property(native, "project", JsString::from(project), context)?;

    // With `disco --local`, the user tries the script on a cluster on their own machine, instead of
    // the one that the script names. Give the prelude that local cluster's name.
    if let Some(applied_to) = &state.project_context
        && state.is_local_run
    {
        let cluster = JsString::from(applied_to.cluster.as_str());
        set_property(native, "local_cluster", cluster, context)?;
    }
    Ok(())
}

/// `host(op, JSON of the arguments)`: returns a promise of the host's answer.
fn host(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let op = string_argument(args, 0, context)?;
    let state = binding_state(context);
    let args = json(args, 1, context)?;
    let (id, promise) = state.open_request(format!("{op}()"), context)?;
    if let Err(e) = state.host_channel.try_send(&ToHost::Operation { id, op: op.clone(), args }) {
        state.settle(id, Err(format!("{op}(): {e}")), context)?;
    }
    Ok(promise.into())
}

/// Opens a request for a `fetch` or a `run`, which affect the outside world, and returns the
/// promise of its result. `args[0]` is the JSON that describes the request. `start` begins the real
/// work, given the request's id, unless the result is replayed or this is a dry run.
fn start_external_request(
    call_name: &str,
    args: &[JsValue],
    context: &mut Context,
    start: impl FnOnce(&BindingState, u64) -> Result<(), String>,
) -> JsResult<JsValue> {
    let state = binding_state(context);
    let (id, promise) = state.open_request(call_name.to_owned(), context)?;

    // While the script declares its services, it must get the same responses in each run. So replay
    // the recorded response to an equal request, or else have this response recorded.
    let is_declaring = state.mode.get() == ScriptMode::Recording;
    if is_declaring {
        let request_hash = fingerprint(string_argument(args, 0, context)?.as_bytes());
        let will_be_replayed = state.replay.borrow_mut().try_reserve(request_hash, id);
        if will_be_replayed {
            return Ok(promise.into());
        }
        if let Some(request) = state.requests.borrow_mut().get_mut(&id) {
            request.recording_key = Some(request_hash);
        }
    }

    let started = if state.dry_run {
        Err(format!("{call_name} does not run in `disco plan`, because it could change something"))
    } else {
        start(&state, id)
    };
    if let Err(reason) = started {
        state.settle(id, Err(reason), context)?;
    }
    Ok(promise.into())
}

/// Implements `native.fetch(json)`, where the argument is a `fetch::Request`. Returns a promise of
/// the response. If the request contains secrets, their values are first requested from the parent
/// process, because the script itself never has them.
fn fetch_url(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let request: fetch::Request = serde_json::from_value(json(args, 0, context)?)
        .map_err(|e| JsNativeError::typ().with_message(format!("fetch(): {e}")))?;
    start_external_request("fetch()", args, context, |state, id| {
        let secret_names = request.secrets();
        let result = if secret_names.is_empty() {
            // Continue at once, with null in place of the secrets' values.
            state.continue_request(id, Step::Fetch(request), Value::Null)
        } else {
            // Continue when the parent has sent the values.
            let args = serde_json::json!({ "names": secret_names });
            state.ask_host(id, "fetch.secrets", args, Step::Fetch(request))
        };
        result.map(drop)
    })
}

/// Implements `native.cancel(promise)`, which aborts the `fetch` that has returned this promise,
/// and rejects the promise. The request's thread cannot be stopped, so it keeps running, at most
/// until its timeout.
fn cancel(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let promise = args.get_or_undefined(0);
    let state = binding_state(context);
    let has_promise = |(_, request): &(&u64, &Request)| {
        JsValue::from(request.promise.clone()).strict_equals(promise)
    };
    let id = state.requests.borrow().iter().find(has_promise).map(|(id, _)| *id);
    if let Some(id) = id {
        state.fetches.finish(id);
        state.settle(id, Err("the request was aborted".into()), context)?;
    }
    Ok(JsValue::undefined())
}

/// Implements `native.sign(json)`, where the argument is a `web::Signing`. Returns a promise of the
/// HMAC. The key contains secrets, which the script never sees, so their values are first requested
/// from the parent process.
fn sign(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let signing: web::Signing = serde_json::from_value(json(args, 0, context)?)
        .map_err(|e| JsNativeError::typ().with_message(format!("sign(): {e}")))?;
    let state = binding_state(context);
    let (id, promise) = state.open_request("crypto.subtle.sign()".into(), context)?;
    let args = serde_json::json!({ "names": Vec::from_iter(signing.key.secrets()) });
    if let Err(reason) = state.ask_host(id, "fetch.secrets", args, Step::Sign(signing)) {
        state.settle(id, Err(reason), context)?;
    }
    Ok(promise.into())
}

/// Implements `native.run(json)`: starts a program, or queues it if too many are running, and
/// returns a promise of its result. A script without the permission `run` gets a rejected promise.
/// The parent process is told about that too, because the script may catch the error.
fn run_program(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let request = json(args, 0, context)?;
    start_external_request("run()", args, context, |state, id| {
        let lacks_permission = state.confined;
        if lacks_permission {
            let reason = Permission::Run.missing("run() starts a program on the leader");
            state.host_channel.send(&ToHost::Refused(reason.clone()));
            return Err(reason);
        }
        let events = state.events.clone();
        let on_done = move |result| drop(events.send(Event::Ran { id, result }));
        state.commands.start(id, Box::new(move || run::start(request, on_done)));
        Ok(())
    })
}

/// Implements `native.set_timer(callback, ms, kind, id)`, and returns the timer's id. `kind` says
/// whether the script's current call waits for the timer, or drops it when it returns. The optional
/// `id` is that of a timer which this one replaces.
fn set_timer(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let callback = args.get_or_undefined(0).as_object().and_then(JsFunction::from_object);
    let callback = callback.ok_or_else(|| {
        JsNativeError::typ().with_message("the first argument of a timer must be a function")
    })?;
    let ms = args.get_or_undefined(1).to_number(context)?;
    // NaN and negative numbers mean "now", as in browsers. The longest delay is a year.
    let delay = Duration::from_secs_f64((ms / 1000.0).clamp(0.0, 366.0 * 86_400.0).max(0.0));
    let kind = timer_kind(&raw_string_argument(args, 2, context)?);
    let reused_id = args.get_or_undefined(3).as_number().map(|id| id as u32);
    binding_state(context)
        .jobs
        .set_timer(callback, kind, delay, Instant::now(), reused_id)
        .map(JsValue::from)
}

/// `set_timer_kind(id, kind)`: changes whether the script's current call waits for a timer. This
/// implements Node's `ref()` and `unref()`.
fn set_timer_kind(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let id = args.get_or_undefined(0).to_u32(context)?;
    let kind = timer_kind(&raw_string_argument(args, 1, context)?);
    binding_state(context).jobs.set_timer_kind(id, kind);
    Ok(JsValue::undefined())
}

fn timer_kind(name: &str) -> TimerKind {
    match name {
        "deadline" => TimerKind::Deadline,
        "awaited" => TimerKind::Awaited,
        _ => TimerKind::DroppedWithWarning,
    }
}

fn clear_timer(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let id = args.get_or_undefined(0).to_u32(context)?;
    binding_state(context).jobs.clear_timer(id);
    Ok(JsValue::undefined())
}

/// Returns the milliseconds since the process started, from a monotonic clock.
fn now(_: &JsValue, _: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    Ok(JsValue::from(binding_state(context).started.elapsed().as_secs_f64() * 1000.0))
}

/// Implements `native.console(level, ...values)`: prints the values on one line, separated by
/// spaces. An unknown level counts as `log`.
fn console(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let level = match string_argument(args, 0, context)?.as_str() {
        "info" => "info",
        "warn" => "warn",
        "error" => "error",
        "debug" => "debug",
        _ => "log",
    };
    let state = binding_state(context);
    let formatted: Vec<String> =
        args.iter().skip(1).map(|value| format_console_argument(value, context)).collect();
    state.print(level, formatted.join(" "));
    Ok(JsValue::undefined())
}

/// `warn(text, error)`: prints a warning, prefixed with the script's line at which `error` was
/// created. The same warning is printed only once.
fn warn(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let stack =
        describe_exception(JsError::from_opaque(args.get_or_undefined(1).clone()), context).stack;
    let position = crate::error::top_frame_position(&stack);
    let colon = if position.is_empty() { "" } else { ": " };
    let text = format!("warning: {position}{colon}{}", raw_string_argument(args, 0, context)?);
    let state = binding_state(context);
    if state.warned.borrow_mut().insert(text.clone()) {
        state.print("warn", text);
    }
    Ok(JsValue::undefined())
}

/// `load(name)`: compiles a file in `prelude/on_demand/`, and returns the function that it defines.
fn load(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    prelude::compile(&string_argument(args, 0, context)?, context)
}

/// Turns on the search for marks, the placeholders that stand for secrets in a script's strings.
/// Returns the word that each mark contains, from which the prelude builds them.
fn expect_marks(_: &JsValue, _: &[JsValue], _: &mut Context) -> JsResult<JsValue> {
    secrets::expect_marks();
    Ok(JsString::from(secrets::WORD).into())
}

/// `has_mark(text)`: returns whether the text contains the placeholder for a secret.
fn has_mark(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    Ok(secrets::contains_placeholder(&raw_string_argument(args, 0, context)?).into())
}

/// Returns whether the calling function was itself called by the prelude. String methods use this
/// to let Disco's own JavaScript, but not the user's, take apart a text that contains a secret.
fn is_called_by_prelude(_: &JsValue, _: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let caller = context.stack_trace().nth(1).map(|frame| frame.position().path.to_string());
    Ok((caller.as_deref() == Some(PRELUDE_NAME)).into())
}

/// `is_in_source(text)`: returns whether one of the script's loaded files contains the text. The
/// prelude uses this to tell an accidental `[object Object]` from one that the author has written.
fn is_in_source(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let text = string_argument(args, 0, context)?;
    Ok(context
        .downcast_module_loader::<Loader>()
        .is_some_and(|loader| loader.contains(&text))
        .into())
}

/// Formats one argument of `console.log`. An error is shown with its stack.
fn format_console_argument(value: &JsValue, context: &mut Context) -> String {
    if let Some(text) = value.as_string() {
        return text.to_std_string_lossy();
    }
    if value.as_object().is_some_and(|object| object.is::<boa_engine::builtins::error::Error>()) {
        let exception = describe_exception(JsError::from_opaque(value.clone()), context);
        return if exception.stack.is_empty() {
            exception.message
        } else {
            format!("{}\n{}", exception.message, exception.stack)
        };
    }
    value.display().to_string()
}

/// `env()`: returns the environment variables of this process as an object.
fn environment(_: &JsValue, _: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let variables = JsObject::with_object_proto(context.intrinsics());
    for (name, value) in env::vars_os() {
        // Skip variables whose name or value is not valid UTF-8.
        if let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) {
            variables.create_data_property(
                JsString::from(name.as_str()),
                JsString::from(value.as_str()),
                context,
            )?;
        }
    }
    Ok(variables.into())
}

/// `mode()`: returns `client`, `recording` or `live`.
fn mode(_: &JsValue, _: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let mode = match binding_state(context).mode.get() {
        ScriptMode::Client => js_string!("client"),
        ScriptMode::Recording => js_string!("recording"),
        ScriptMode::Live => js_string!("live"),
    };
    Ok(mode.into())
}

/// `check_service(name, JSON of the spec)`: throws if the spec is wrong. The check happens while
/// the script's call is still on the stack, so that the exception points to the script's line.
/// Returns a normalized text, which is identical for equivalent specs.
fn check_service(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let name = string_argument(args, 0, context)?;
    let spec = json(args, 1, context)?;
    let spec = disco_spec::read_service(&name, &spec)
        .map_err(|error| JsNativeError::typ().with_message(error.to_string()))?;
    Ok(JsString::from(format!("{spec:?}").as_str()).into())
}

/// `check_builds(JSON)`: throws if the options of `cluster.builds()` are wrong.
fn check_builds(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    disco_spec::builds::read(&json(args, 0, context)?)
        .map_err(|error| JsNativeError::typ().with_message(error))?;
    Ok(JsValue::undefined())
}

/// `check_backups(JSON)`: throws if the options of `cluster.volume()` or `cluster.backups()` are
/// wrong.
fn check_backups(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    disco_spec::backups::read(&json(args, 0, context)?)
        .map_err(|error| JsNativeError::typ().with_message(error))?;
    Ok(JsValue::undefined())
}

/// `check_deploy(project, JSON)`: throws if the arguments of `cluster.deploy()` are wrong.
fn check_deploy(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    disco_spec::deploy::read(&string_argument(args, 0, context)?, &json(args, 1, context)?)
        .map_err(|error| JsNativeError::typ().with_message(error))?;
    Ok(JsValue::undefined())
}

/// `check_schedule(JSON)`: throws if the schedule of `every()` is wrong.
fn check_schedule(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    disco_spec::schedule::of_timer(&json(args, 0, context)?)
        .map_err(|error| JsNativeError::typ().with_message(error))?;
    Ok(JsValue::undefined())
}

/// `check_key(key)`, `check_key(key, value)`: throws if the key or the value is not allowed.
fn check_key(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let key = string_argument(args, 0, context)?;
    let checked = match args.get(1) {
        Some(_) => disco_spec::check_value(&key, &string_argument(args, 1, context)?),
        None => disco_spec::check_key(&key),
    };
    checked.map_err(|error| JsNativeError::range().with_message(error))?;
    Ok(JsValue::undefined())
}

/// Formats a value as the console shows it.
fn display(_: &JsValue, args: &[JsValue], _: &mut Context) -> JsResult<JsValue> {
    Ok(JsString::from(args.get_or_undefined(0).display().to_string().as_str()).into())
}

/// `duration_ms(text)`: `undefined` if the text is not a duration.
fn duration(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    Ok(duration_ms(&string_argument(args, 0, context)?)
        .map_or_else(JsValue::undefined, JsValue::from))
}

/// Parses an argument that is JSON text. The nesting depth is checked here, before the value is
/// sent, so that the script gets an exception that it can catch.
fn json(args: &[JsValue], index: usize, context: &mut Context) -> JsResult<Value> {
    let text = string_argument(args, index, context)?;
    let value = serde_json::from_str(&text).map_err(|e| {
        JsNativeError::typ().with_message(format!("cannot pass these arguments: {e}"))
    })?;
    check_depth(&value, 0).map_err(|error| JsNativeError::range().with_message(error))?;
    Ok(value)
}

/// Checks how deeply a value is nested. `depth` is the depth of the value itself, 0 at the top.
///
/// # Errors
/// The value is nested deeper than [`SCRIPT_VALUE_DEPTH_MAX`].
pub(crate) fn check_depth(value: &Value, depth: usize) -> Result<(), String> {
    if depth > SCRIPT_VALUE_DEPTH_MAX {
        return Err(format!("a value is nested deeper than {SCRIPT_VALUE_DEPTH_MAX} levels"));
    }
    match value {
        Value::Array(items) => items.iter().try_for_each(|item| check_depth(item, depth + 1)),
        Value::Object(fields) => fields.values().try_for_each(|item| check_depth(item, depth + 1)),
        _ => Ok(()),
    }
}
