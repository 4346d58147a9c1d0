//! Runs a user's script in Boa, the JavaScript engine: loads the module, calls its exported
//! functions (hooks), and reports errors with their source position. Before the script, the engine
//! runs the prelude, which is Disco's own JavaScript and defines the API for scripts.
//!
//! Boa cannot limit a script's memory and time, and never frees a loaded module. So each engine has
//! a child process of its own with a memory limit, and the parent process limits its time.

use std::{path::Path, rc::Rc};

use boa_engine::{
    Context, JsError, JsNativeError, JsResult, JsString, JsValue, Source,
    builtins::promise::PromiseState,
    context::ContextBuilder,
    js_string,
    object::{
        JsObject,
        builtins::{JsFunction, JsPromise},
    },
    property::PropertyKey,
};
use serde_json::Value;

use super::{
    bindings,
    bindings::BindingState,
    console,
    exception::{EXPRESSION_NAME, ScriptException, describe_exception, redact_and_truncate},
    jobs::RejectionTracker,
    loader::Loader,
    prelude::{self, expect_object},
    secrets, unexported,
};
use crate::frame::{Arg, CallTarget, Modules, ScriptMode, UnexportedConfigure};
use disco_model::base::limits::SCRIPT_PRINTED_BYTES_MAX;

/// The hooks that a script can set on the object `disco`, instead of exporting them.
const HOOKS: [&str; 6] = ["init", "configure", "leader", "follower", "bootstrap", "destroy"];

/// A Boa context with the prelude, and the script that is loaded into it.
pub(super) struct Engine {
    context: Context,
    api_state: Rc<BindingState>,
    loader: Rc<Loader>,
    prelude: Prelude,
    /// The name of the loaded module.
    file: String,
    /// The namespace of the loaded module.
    exports: Option<JsObject>,
    /// The cluster object that init() returned.
    cluster: Option<JsValue>,
}

/// The functions of the prelude that this engine calls. Scripts do not use them.
struct Prelude {
    cluster_options_json: JsFunction,
    to_json: JsFunction,
    declarations_json: JsFunction,
    registered: JsFunction,
    cluster_without_options: JsFunction,
    print: JsFunction,
    add_to_string: JsFunction,
    choose_hook: JsFunction,
}

/// The state of a load or a call.
pub(super) enum Progress {
    Running,
    Returned(JsValue),
    Failed(ScriptException),
}

impl Engine {
    /// Creates a JavaScript engine for a script whose files are `modules`, and runs the prelude in
    /// it. `api_state` is the state of the Rust functions that the prelude calls.
    ///
    /// # Errors
    /// The prelude has a bug (which the tests should catch).
    pub(super) fn new(api_state: Rc<BindingState>, modules: Modules) -> JsResult<Engine> {
        let loader = Rc::new(Loader::new(modules));
        let mut context = ContextBuilder::new()
            .job_executor(Rc::clone(&api_state.jobs))
            .host_hooks(Rc::new(RejectionTracker(Rc::clone(&api_state.jobs))))
            .module_loader(Rc::clone(&loader))
            .can_block(false)
            .build()?;
        context.insert_data(Rc::clone(&api_state));

        // Run the prelude, and make the built-in modules that it defines importable.
        let native = bindings::native(&mut context)?;
        let prelude_exports = prelude::run(native, &mut context)?;
        let built_ins = expect_object(&prelude_exports.get(js_string!("modules"), &mut context)?)?;
        for key in built_ins.own_property_keys(&mut context)? {
            let exports = expect_object(&built_ins.get(key.clone(), &mut context)?)?;
            loader.register(&key.to_string(), &exports, &mut context)?;
        }

        // Keep the functions of the prelude that are called later. The strings are their names in
        // JavaScript.
        let mut prelude_function =
            |name: &str| function(&prelude_exports.get(js_string!(name), &mut context)?);
        // The loader calls this function to create Node's modules, like `node:path`.
        loader.node_module.replace(Some(prelude_function("node_module")?));
        let prelude = Prelude {
            cluster_options_json: prelude_function("options_of")?,
            to_json: prelude_function("encode")?,
            declarations_json: prelude_function("declared")?,
            registered: prelude_function("registered")?,
            // Creates a `Cluster` object that has only a name.
            cluster_without_options: prelude_function("plain_cluster")?,
            print: prelude_function("print")?,
            // Gives a node object a `toString()` that returns its name.
            add_to_string: prelude_function("named")?,
            // Returns the script's function to call for a hook's name.
            choose_hook: prelude_function("hook")?,
        };
        Ok(Engine {
            context,
            api_state,
            loader,
            prelude,
            file: String::new(),
            exports: None,
            cluster: None,
        })
    }

    /// Starts to evaluate the module `file`, and returns a promise that settles when its top-level
    /// code has finished. Call `progress` with the promise until then. Afterwards, `exported_names`
    /// lists the module's exports.
    ///
    /// # Errors
    /// The file cannot be read or parsed, or a timer's function has thrown an exception.
    pub(super) fn load(&mut self, file: &str) -> Result<JsPromise, ScriptException> {
        let module = self
            .loader
            .load(file, &mut self.context)
            .map_err(|e| describe_exception(e, &mut self.context))?;
        let promise = module.load_link_evaluate(&mut self.context);
        file.clone_into(&mut self.file);
        self.exports = None;
        self.cluster = None;
        self.run_jobs()?;
        // Keep the module's exports, unless its top-level code has already failed.
        if matches!(promise.state(), PromiseState::Fulfilled(_) | PromiseState::Pending) {
            self.exports = Some(module.namespace(&mut self.context));
        }
        Ok(promise)
    }

    /// Checks that the `project` exported by cluster.js names the project to which the script was
    /// applied. Several projects can share a cluster, and a script that is applied to the wrong one
    /// would replace that project's services.
    ///
    /// A script for `shop` may also be applied to an environment of it, like `shop-staging`.
    ///
    /// # Errors
    /// The exported `project` is not a string, or names another project.
    pub(crate) fn check_project(&mut self) -> Result<(), ScriptException> {
        // `disco --local` runs a script that was written for another cluster, so do not check it.
        if self.api_state.is_local_run {
            return Ok(());
        }
        let (Some(applied_to), Some(exports)) = (&self.api_state.project_context, &self.exports)
        else {
            return Ok(());
        };

        let exported = exported_project(exports, &mut self.context)?;
        if is_project_or_its_environment(&applied_to.project, &exported) {
            return Ok(());
        }
        Err(project_mismatch(&exported, &applied_to.project))
    }

    /// Returns the names of the loaded module's functions, and the names of its other exports.
    pub(super) fn exported_names(&mut self) -> (Vec<String>, Vec<String>) {
        let Some(exports) = self.exports.clone() else { return Default::default() };
        let mut functions = Vec::new();
        let mut other_exports = Vec::new();
        for key in exports.own_property_keys(&mut self.context).unwrap_or_default() {
            if !matches!(key, PropertyKey::String(_)) {
                continue;
            }
            let name = key.to_string();
            if exports.get(key, &mut self.context).is_ok_and(|value| value.is_callable()) {
                functions.push(name);
            } else {
                other_exports.push(name);
            }
        }

        // Instead of exporting a hook, a script may set it on the global object `disco`.
        for name in HOOKS.map(String::from) {
            if !functions.contains(&name) && matches!(self.find_hook(&name), Ok(Some(_))) {
                functions.push(name);
            }
        }
        (functions, other_exports)
    }

    /// Searches cluster.js for a function `configure` that it declares but does not export. Returns
    /// `None` for other scripts, which have no such hook.
    pub(super) fn find_unexported_configure(&self) -> Option<UnexportedConfigure> {
        if self.api_state.mode.get() == ScriptMode::Client {
            return None;
        }
        unexported::find(&self.loader, &self.file)
    }

    /// Starts to call `target`, a function of the script or an expression, and returns a promise of
    /// its result. If an optional function is missing, the result is `undefined`.
    ///
    /// Call `progress` with the promise until it settles, and then pass its value to
    /// `result_to_json`.
    ///
    /// # Errors
    /// A required function is missing, the expression cannot be parsed, or a function that is not
    /// `async` has thrown an exception. Or an argument stands for the cluster object, which the
    /// script's `init()` has not returned yet.
    pub(super) fn call(
        &mut self,
        target: &CallTarget,
        args: Vec<Arg>,
        mode: ScriptMode,
    ) -> Result<JsPromise, ScriptException> {
        let function = match target {
            CallTarget::Hook(name) => {
                let hook = self.find_hook(name)?;
                // A cluster can run several projects, each with its own script. Only the one that
                // the cluster was created with sets its options in `init()`, so the others need
                // none.
                if hook.is_none() && name == "init" && self.is_not_first_project() {
                    return self.default_init_result();
                }
                // In cluster.js, which runs in the cluster, all other hooks are optional. In
                // client.js, which runs on the user's machine (`ScriptMode::Client`), none is.
                let is_required = name == "init" || mode == ScriptMode::Client;
                if hook.is_none() && is_required {
                    return Err(ScriptException::new(format!(
                        "there is no exported function {name}()"
                    )));
                }
                hook
            }
            CallTarget::Configure => self.find_hook("configure")?,
            CallTarget::Registered(number) => Some(self.registered_callback(*number)?),
            CallTarget::Expression { text, cluster } => return self.evaluate(text, cluster),
        };

        let mut js_args = Vec::new();
        for arg in args {
            js_args.push(self.argument_to_js(arg)?);
        }
        let context = &mut self.context;
        let returned = match function {
            Some(function) => call_function(&function, &js_args, context)?,
            None => JsValue::undefined(),
        };
        JsPromise::resolve(returned, context).map_err(|e| describe_exception(e, context))
    }

    /// Converts an argument that the parent process has sent into the value that the script gets.
    fn argument_to_js(&mut self, arg: Arg) -> Result<JsValue, ScriptException> {
        let context = &mut self.context;
        match arg {
            Arg::Json(json) => {
                let value = JsValue::from_json(&json, context)
                    .map_err(|e| describe_exception(e, context))?;
                // Give an object, such as a node, a `toString()` that returns its name.
                call_function(&self.prelude.add_to_string, &[value], context)
            }
            // This placeholder stands for the cluster object that `init()` has returned.
            Arg::Handle => self
                .cluster
                .clone()
                .ok_or_else(|| ScriptException::new("init() has not returned a cluster yet")),
        }
    }

    /// Returns whether the script belongs to a project other than the cluster's first.
    fn is_not_first_project(&self) -> bool {
        self.api_state.project_context.as_ref().is_some_and(|home| !home.project.is_empty())
    }

    /// Returns a promise of a cluster object without options, as the result of a missing `init()`.
    /// Only the cluster's first project may set the cluster's options, so the others may omit it.
    fn default_init_result(&mut self) -> Result<JsPromise, ScriptException> {
        let name = self
            .api_state
            .project_context
            .as_ref()
            .map_or("", |applied_to| applied_to.cluster.as_str());
        let context = &mut self.context;
        let cluster = call_function(
            &self.prelude.cluster_without_options,
            &[JsString::from(name).into()],
            context,
        )?;
        JsPromise::resolve(cluster, context).map_err(|e| describe_exception(e, context))
    }

    /// Returns the script's function with this `name`, which the script has either exported or set
    /// on the global object `disco`. Returns `None` if there is no such function.
    fn find_hook(&mut self, name: &str) -> Result<Option<JsFunction>, ScriptException> {
        let exports =
            self.exports.clone().ok_or_else(|| ScriptException::new("no module is loaded"))?;
        let context = &mut self.context;
        let export = exports.get(js_string!(name), context).unwrap_or_default();
        // The prelude knows the object `disco`, and chooses between the two.
        let chosen = call_function(
            &self.prelude.choose_hook,
            &[JsString::from(name).into(), export],
            context,
        )?;
        Ok(chosen.as_object().and_then(JsFunction::from_object))
    }

    /// Returns the callback at position `number` among those that the script has registered.
    fn registered_callback(&mut self, number: u32) -> Result<JsFunction, ScriptException> {
        let callback =
            call_function(&self.prelude.registered, &[number.into()], &mut self.context)?;
        function(&callback)
            .map_err(|_| ScriptException::new("the script registers fewer functions than before"))
    }

    /// Starts to evaluate `text`, the code of `disco eval`, and returns a promise of its value. The
    /// code can use the loaded module's exports and the variable `cluster`.
    fn evaluate(&mut self, text: &str, cluster_name: &str) -> Result<JsPromise, ScriptException> {
        let context = &mut self.context;
        let cluster = match &self.cluster {
            Some(cluster) => cluster.clone(),
            // The script's `init()` has not returned a cluster object, so create one without
            // options.
            None => call_function(
                &self.prelude.cluster_without_options,
                &[JsString::from(cluster_name).into()],
                context,
            )?,
        };

        // The code becomes the body of a function, and its variables become the parameters.
        let mut parameters = vec!["cluster".to_owned()];
        let mut arguments = vec![cluster];
        if let Some(exports) = &self.exports {
            for key in
                exports.own_property_keys(context).map_err(|e| describe_exception(e, context))?
            {
                let PropertyKey::String(name) = &key else { continue };
                let name = name.to_std_string_lossy();
                if name != "cluster" && is_valid_parameter_name(&name, context) {
                    arguments.push(
                        exports.get(key, context).map_err(|e| describe_exception(e, context))?,
                    );
                    parameters.push(name);
                }
            }
        }

        let function = compile_async_function(&parameters.join(", "), text, context)?;
        let returned = call_function(&function, &arguments, context)?;
        JsPromise::resolve(returned, context).map_err(|e| describe_exception(e, context))
    }

    /// Runs everything that can run now, then reports the state of `promise`, the promise of the
    /// current load or call. Also reports `Failed` if another promise was rejected and has no
    /// handler.
    pub(super) fn progress(&mut self, promise: &JsPromise) -> Progress {
        if let Err(exception) = self.run_jobs() {
            return Progress::Failed(exception);
        }
        if let Some(reason) = self.api_state.jobs.take_unhandled_rejection(Some(promise)) {
            let mut exception = describe_exception(JsError::from_opaque(reason), &mut self.context);
            exception.message = format!(
                "a promise was rejected and nothing handles it (is an `await` missing?): {}",
                exception.message
            );
            return Progress::Failed(exception);
        }
        match promise.state() {
            PromiseState::Pending => Progress::Running,
            PromiseState::Fulfilled(value) => Progress::Returned(value),
            PromiseState::Rejected(reason) => Progress::Failed(describe_exception(
                JsError::from_opaque(reason),
                &mut self.context,
            )),
        }
    }

    /// Converts the `value` that the script's function or expression `target` has returned into the
    /// JSON for the parent process.
    ///
    /// The hook `init()` is special: it must return `new Cluster(options)`. That object is saved in
    /// `self.cluster` for later calls, and the parent gets its options.
    ///
    /// # Errors
    /// `init()` has not returned a cluster, or the value cannot be written as JSON.
    pub(super) fn result_to_json(
        &mut self,
        target: &CallTarget,
        value: JsValue,
        mode: ScriptMode,
    ) -> Result<Value, ScriptException> {
        let is_init = matches!(target, CallTarget::Hook(name) if name == "init");
        // Choose the function of the prelude that produces the result as a string.
        let serializer = match target {
            CallTarget::Hook(_) if is_init => &self.prelude.cluster_options_json,
            // A hook of client.js, the script that the command-line client runs.
            CallTarget::Hook(_) if mode == ScriptMode::Client => &self.prelude.to_json,
            // The result of `configure()` is what it has declared, not what it returns.
            CallTarget::Configure => &self.prelude.declarations_json,
            CallTarget::Expression { .. } => &self.prelude.print,
            // Nothing uses the results of the other hooks and callbacks of cluster.js.
            CallTarget::Hook(_) | CallTarget::Registered(_) => return Ok(Value::Null),
        };
        let serialized =
            call_function(serializer, std::slice::from_ref(&value), &mut self.context)?;
        let text = serialized.as_string().map(|text| text.to_std_string_lossy());

        // The result of `disco eval` is text for the user to read.
        if let CallTarget::Expression { .. } = target {
            let mut printed = secrets::redacted(text.unwrap_or_default());
            console::truncate(&mut printed, SCRIPT_PRINTED_BYTES_MAX);
            return Ok(printed.into());
        }

        // Check and save the `Cluster` object.
        if is_init {
            // `cluster_options_json` returns a string only for a cluster object.
            let is_cluster = text.is_some();
            if !is_cluster {
                return Err(ScriptException::new(format!(
                    "init() must return a Cluster, not {}",
                    redact_and_truncate(value.display().to_string())
                )));
            }
            self.cluster = Some(value);
        }
        parse_result(text.as_deref().unwrap_or("null"))
    }

    /// Resolves or rejects the promise of the script's asynchronous request `id`, such as a
    /// `fetch`.
    pub(super) fn settle(
        &mut self,
        id: u64,
        result: Result<Value, String>,
    ) -> Result<(), ScriptException> {
        let api_state = Rc::clone(&self.api_state);
        api_state
            .settle(id, result, &mut self.context)
            .map_err(|e| describe_exception(e, &mut self.context))
    }

    fn run_jobs(&mut self) -> Result<(), ScriptException> {
        let jobs = Rc::clone(&self.api_state.jobs);
        jobs.run(&mut self.context).map_err(|e| describe_exception(e, &mut self.context))
    }
}

/// Calls a JavaScript function without `this`, and converts an exception for the user.
fn call_function(
    function: &JsFunction,
    args: &[JsValue],
    context: &mut Context,
) -> Result<JsValue, ScriptException> {
    function.call(&JsValue::undefined(), args, context).map_err(|e| describe_exception(e, context))
}

/// Parses the JSON `text` that a script's function has produced, and checks that it may be sent to
/// the parent process.
fn parse_result(text: &str) -> Result<Value, ScriptException> {
    // In a script's strings, placeholders stand for secrets. Nothing would replace one here.
    if secrets::contains_placeholder(text) {
        return Err(ScriptException::new(secrets::MISPLACED_SECRET_ERROR));
    }
    let json: Value = serde_json::from_str(text).map_err(|e| {
        ScriptException::new(format!("the result cannot be converted to JSON: {e}"))
    })?;
    let root_depth = 0;
    bindings::check_depth(&json, root_depth).map_err(ScriptException::new)?;
    Ok(json)
}

/// Returns the name in the script's `export const project`, or an empty string if it has none.
fn exported_project(exports: &JsObject, context: &mut Context) -> Result<String, ScriptException> {
    let exported =
        exports.get(js_string!("project"), context).map_err(|e| describe_exception(e, context))?;
    match exported.as_string() {
        Some(project) => Ok(project.to_std_string_lossy()),
        None if exported.is_undefined() => Ok(String::new()),
        None => Err(ScriptException::new(
            "`project` must be a string, like `export const project = \"blog\";`",
        )),
    }
}

/// Whether `name` is `project` itself, or one of its environments, as `shop-staging` is of `shop`.
/// The cluster's first project has an empty name, and no environments.
fn is_project_or_its_environment(name: &str, project: &str) -> bool {
    let Some(suffix) = name.strip_prefix(project) else { return false };
    let is_environment = !project.is_empty() && suffix.starts_with('-');
    suffix.is_empty() || is_environment
}

/// Creates the error for a cluster.js that names the project `exported`, but was applied to the
/// project `applied_to`. An empty name stands for the cluster's first project.
fn project_mismatch(exported: &str, applied_to: &str) -> ScriptException {
    let export_text = if exported.is_empty() {
        "exports no `project`".to_owned()
    } else {
        format!("exports the project `{exported}`")
    };
    let target_text = if applied_to.is_empty() {
        "the cluster's first project".to_owned()
    } else {
        format!("project `{applied_to}`")
    };
    let hint = if exported.is_empty() {
        format!("; add `export const project = \"{applied_to}\";`")
    } else if applied_to.is_empty() {
        String::new()
    } else {
        format!("; for another environment, use a project name like `{exported}-staging`")
    };
    ScriptException::new(format!(
        "cluster.js {export_text}, but it was applied to {target_text}{hint}"
    ))
}

/// Whether a function's parameter can have this name. An export may have a name that it cannot, as
/// in `export { x as class }`.
fn is_valid_parameter_name(name: &str, context: &mut Context) -> bool {
    context.eval(Source::from_bytes(&format!("(async ({name}) => 0)"))).is_ok()
}

/// Compiles the code of `disco eval` into an async function with these `parameters`. The code is
/// tried as an expression first, and then as statements whose `return` gives the value.
fn compile_async_function(
    parameters: &str,
    code: &str,
    context: &mut Context,
) -> Result<JsFunction, ScriptException> {
    let mut compile = |source: String| {
        context.eval(Source::from_bytes(&source).with_path(Path::new(EXPRESSION_NAME)))
    };
    let compiled = match compile(format!("(async ({parameters}) => (\n{code}\n))")) {
        Ok(expression) => Ok(expression),
        Err(_) => compile(format!("(async ({parameters}) => {{\n{code}\n}})")),
    };
    match compiled {
        Ok(compiled) => function(&compiled).map_err(|e| describe_exception(e, context)),
        Err(e) => Err(correct_error_position(describe_exception(e, context), code)),
    }
}

/// Corrects the position in a syntax error in the `code` of `disco eval`. The code was compiled
/// inside a function, which adds one line before it and one after it. An error without a position
/// is returned unchanged.
fn correct_error_position(exception: ScriptException, code: &str) -> ScriptException {
    let Some((message, line_in_function, column)) = split_position(&exception.message) else {
        return exception;
    };
    let Some(line) = line_in_function.checked_sub(1) else { return exception };

    let is_after_code = line > code.lines().count();
    if is_after_code {
        ScriptException::new("SyntaxError: the expression is not complete")
    } else if line == 1 {
        ScriptException::new(format!("{message} (column {column})"))
    } else {
        ScriptException::new(format!("{message} (line {line}, column {column})"))
    }
}

/// Splits an error like `unexpected token at line 2, col 7` into its message, line and column.
fn split_position(error: &str) -> Option<(&str, usize, &str)> {
    let (message, position) = error.rsplit_once(" at line ")?;
    let (line, column) = position.split_once(", col ")?;
    Some((message.trim_end_matches(','), line.parse().ok()?, column))
}

fn function(value: &JsValue) -> JsResult<JsFunction> {
    expect_object(value).and_then(|f| {
        JsFunction::from_object(f).ok_or_else(|| {
            JsNativeError::typ().with_message("the prelude: a function was expected").into()
        })
    })
}
