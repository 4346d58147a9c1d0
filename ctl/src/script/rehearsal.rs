//! Implements `disco plan` when there is no cluster yet, as a dry run of client.js, the user's
//! script that creates the machines. A `Simulator` records the steps that the script requests,
//! instead of carrying them out.
//!
//! The script may ask questions, like "Add two more nodes?". A dry run usually assumes "yes", so
//! that the plan includes the cost of everything that the user might agree to. The script functions
//! `run` and `fetch` would have real effects, so each call to them fails with an error that names
//! the function.

use crate::{
    folder::context::Context,
    project::{intent::PlannedSteps, options::Options},
    provider::site_of,
    script::console,
    terminal::{
        message::{Exit, Failure},
        out::Out,
        text::plain,
    },
};
use disco_script::{Arg, HostOps, Modules, ScriptError, ScriptHost, ScriptOptions};
use serde_json::{Value, json};
use std::{
    cell::{Cell, RefCell},
    pin::Pin,
    time::Duration,
};

const FILE: &str = "client.js";
/// A placeholder address for the script, because there is no machine yet.
const NOWHERE: &str = "0.0.0.0";
/// The time limit for a dry run, in which a script may wait for something that never happens.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// A dry run assumes "yes" for at most this many questions, because a script may keep asking until
/// it gets a "no".
pub(super) const MAX_ASSUMED_YES_ANSWERS: usize = 8;

struct Simulator {
    /// This many of the first questions get a "yes", unless they are repeated.
    max_yes_answers: usize,
    /// The user's real answers. Each is given once, and its question is not added to `questions`.
    answers: RefCell<Vec<(String, bool)>>,
    questions: RefCell<Vec<String>>,
    /// How many `questions` there were when the script called `start_instance`.
    questions_before_machine: Cell<Option<usize>>,
    steps: RefCell<PlannedSteps>,
    /// `None`: nothing is printed.
    out: Option<Out>,
}

impl Simulator {
    fn new(max_yes_answers: usize, out: Option<Out>) -> Simulator {
        let (answers, questions, questions_before_machine, steps) = Default::default();
        Simulator { max_yes_answers, answers, questions, questions_before_machine, steps, out }
    }

    /// Returns a simulator that assumes "yes" for the script's questions, up to a limit that ends
    /// loops. `out`, if given, gets the script's output.
    fn answering_yes(out: Option<Out>) -> Simulator {
        Simulator::new(MAX_ASSUMED_YES_ANSWERS, out)
    }

    /// Returns a simulator that assumes "no" for every question. `out`, if given, gets the script's
    /// output.
    fn answering_no(out: Option<Out>) -> Simulator {
        Simulator::new(0, out)
    }

    /// Answers a yes-or-no `question` of client.js in a dry run. Uses the user's real answer if
    /// there is one, and otherwise assumes an answer.
    fn answer(&self, question: String) -> bool {
        let mut real_answers = self.answers.borrow_mut();
        if let Some(index) = real_answers.iter().position(|(answered, _)| *answered == question) {
            let (_question, agrees) = real_answers.remove(index);
            return agrees;
        }

        // Assume yes. But a script may ask "Add another node?" in a loop until it gets a no. To end
        // such a loop, say no to a repeated question, and to all questions beyond a limit.
        let mut earlier_questions = self.questions.borrow_mut();
        let is_within_limit = earlier_questions.len() < self.max_yes_answers;
        let agrees = is_within_limit && !earlier_questions.contains(&question);
        if let Some(out) = self.out {
            let answer = if agrees { "yes" } else { "no" };
            out.say(format!("{question} {answer} (assumed for this plan)"));
        }

        // Also record the first question beyond the limit, so that callers can see that the limit
        // was exceeded.
        if earlier_questions.len() <= self.max_yes_answers {
            earlier_questions.push(question);
        }
        agrees
    }

    /// Fails `SILENT_MAX` after the script's first question, and never completes otherwise. This
    /// ends a dry run in which an assumed answer makes the script wait for something that never
    /// happens.
    async fn fail_if_stalled(&self) -> Result<Options, Failure> {
        while self.questions.borrow().is_empty() {
            async_io::Timer::after(Duration::from_millis(100)).await;
        }
        async_io::Timer::after(SILENT_MAX).await;
        Err(Failure::negative("client.js keeps waiting"))
    }
}

impl HostOps for Simulator {
    /// Simulates an operation that client.js requests in a dry run. Records what the plan needs,
    /// such as the number of nodes, and returns a placeholder result, as if no cluster existed yet.
    fn call<'a>(
        &'a self,
        op: &'a str,
        args: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        let mut steps = self.steps.borrow_mut();
        let answer = match op {
            "ask" => self.answer(plain(args["question"].as_str().unwrap_or_default())).into(),
            "cluster.healthy" => Value::Bool(false),
            "cluster.start_instance" => {
                steps.instance_args = args.clone();
                self.questions_before_machine.set(Some(self.questions.borrow().len()));
                steps.nodes = steps.nodes.max(1);
                json!({ "id": "(new)", "address": NOWHERE, "private_address": NOWHERE, "state": "pending" })
            }
            "cluster.set_key_pair" => {
                let text = |name: &str| args[name].as_str().unwrap_or_default().to_owned();
                steps.key_pair = Some((text("private"), text("public")));
                Value::Null
            }
            "cluster.attach_ip" | "cluster.primary_ip" => {
                steps.has_address |= op == "cluster.attach_ip";
                NOWHERE.into()
            }
            "cluster.scale" => {
                steps.nodes =
                    args["nodes"].as_u64().and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
                Value::Null
            }
            "cluster.nodes" | "cluster.services" | "cluster.usage" => json!([]),
            _ => Value::Null,
        };
        Box::pin(std::future::ready(Ok(answer)))
    }

    fn console(&self, level: &str, text: &str) {
        if let Some(out) = self.out {
            console::show(out, level, text);
        }
    }
}

fn failed(error: ScriptError) -> Failure {
    Failure::negative("cannot plan").caused_by(&error)
}

/// Starts client.js as a dry run, in which `simulator` answers its operations, and calls its
/// `init()`. Returns the running script and the cluster's options.
async fn run_init(
    context: &Context,
    simulator: &Simulator,
) -> Result<(ScriptHost, Options), Failure> {
    let options = ScriptOptions {
        dry_run: true,
        ..ScriptOptions::new(Modules::Folder(context.folder.clone()))
    };
    let mut host = ScriptHost::start(options).await.map_err(failed)?;
    host.load(FILE, simulator).await.map_err(failed)?;
    let value = host.call("init", Vec::new(), simulator).await.map_err(failed)?;
    let options = Options::read(&value).ok_or_else(|| {
        Failure::negative("cannot plan").because("init() of client.js returned no cluster")
    })?;
    Ok((host, options))
}

/// Runs all of client.js as a dry run: `init()`, which returns the cluster's options, and then
/// `bootstrap()`, which requests the machines. Returns the options.
async fn run_init_and_bootstrap(
    context: &Context,
    simulator: &Simulator,
) -> Result<Options, Failure> {
    let (mut host, options) = run_init(context, simulator).await?;
    options.setup(context)?;
    host.call("bootstrap", vec![Arg::Handle], simulator).await.map_err(failed)?;
    Ok(options)
}

/// Returns `nodes.max` from a dry run of `init()` in cluster.js. Returns `None` if it is not set,
/// or on any error; the cluster reports errors when it loads the file.
async fn nodes_max(context: &Context) -> Option<u32> {
    let files = crate::folder::modules::Modules::collect(context).ok()?.texts;
    let simulator = Simulator::answering_no(None);
    let mut host = ScriptHost::start(ScriptOptions {
        dry_run: true,
        ..ScriptOptions::new(Modules::Memory(files))
    })
    .await
    .ok()?;
    host.load("cluster.js", &simulator).await.ok()?;
    host.call("init", Vec::new(), &simulator).await.ok()?["nodes"]["max"].as_u64()?.try_into().ok()
}

/// Runs client.js as a dry run, and returns the cluster's options and the steps that the script
/// would take. The script's `init()` returns the options, and its `bootstrap()` requests the steps.
/// `out`, if given, gets the script's output.
///
/// # Errors
/// client.js fails, or returns no cluster.
pub async fn rehearse(
    context: &Context,
    out: Option<Out>,
) -> Result<(Options, PlannedSteps), Failure> {
    // First assume yes for the script's questions. Stop if that makes the script wait forever.
    let simulator = Simulator::answering_yes(out);
    let result =
        smol::future::or(run_init_and_bootstrap(context, &simulator), simulator.fail_if_stalled())
            .await;
    let steps = simulator.steps.into_inner();
    let has_assumed_answers = !simulator.questions.into_inner().is_empty();
    let has_requested_nodes = steps.nodes > 0;

    // If the script asked nothing, this is its only possible result. If it asked, accept the result
    // if the script succeeded and requested nodes. The remaining cases try to recover.
    if !has_assumed_answers || (result.is_ok() && has_requested_nodes) {
        return Ok((result?, steps));
    }
    if let (Some(out), Err(failure)) = (out, result) {
        out.say(format!("warning: this plan may lack later steps: {}", failure.in_one_line()));
    }

    // The script failed after it had requested nodes. Keep the steps so far, and get the options by
    // running only `init()` again, without output.
    if has_requested_nodes {
        let (_, options) = run_init(context, &Simulator::answering_yes(None)).await?;
        return Ok((options, steps));
    }

    // The script requested no nodes, so "yes" was probably the wrong guess. The question may have
    // been "Stop here?". Or the answer led to a call of `run`, which a dry run refuses. Run the
    // script again, and answer "no" to everything.
    let simulator = Simulator::answering_no(out);
    let options = run_init_and_bootstrap(context, &simulator).await?;
    Ok((options, simulator.steps.into_inner()))
}

/// Runs client.js as a silent dry run, and returns the cluster's options and the steps that the
/// script would take. Only `init()` must succeed. If `bootstrap()` fails or times out, returns the
/// steps that it has requested until then.
pub async fn machines(context: &Context) -> Result<(Options, PlannedSteps), Failure> {
    let simulator = Simulator::answering_yes(None);
    let (mut host, options) = run_init(context, &simulator).await?;
    proto::with_timeout(SILENT_MAX, host.call("bootstrap", vec![Arg::Handle], &simulator)).await;
    Ok((options, simulator.steps.into_inner()))
}

/// The options that `init()` of client.js returns, if it succeeds in a dry run.
pub async fn options(context: &Context) -> Option<Options> {
    let simulator = Simulator::answering_yes(None);
    let (_, options) =
        proto::with_timeout(SILENT_MAX, run_init(context, &simulator)).await?.ok()?;
    Some(options)
}

/// Runs client.js as a dry run, and returns whether it has succeeded within the time limit. Prints
/// nothing, because the real run reports the script's errors.
async fn run_silently(context: &Context, simulator: &Simulator) -> bool {
    matches!(
        proto::with_timeout(SILENT_MAX, run_init_and_bootstrap(context, simulator)).await,
        Some(Ok(_))
    )
}

/// What dry runs have found out about the call of `start_instance` in client.js.
#[derive(Default)]
pub struct MachineRequest {
    /// The arguments of the call. If they depend on unanswered questions, there may be several.
    pub choices: Vec<Value>,
    /// The first unanswered question on the way to the call.
    pub question: Option<String>,
    /// Whether a dry run has failed or timed out.
    pub has_failed: bool,
}

/// Finds the arguments that client.js would pass to `start_instance`, by dry runs. The script gets
/// the user's real `answers`, and assumed answers for its other questions. With two such questions,
/// the runs assume no/no, then yes/no, and then yes/yes.
///
/// Returns the arguments that each run has found (`choices`). Also returns the first `question`
/// before `start_instance` for which an answer had to be assumed.
pub async fn machine_request(context: &Context, answers: &[(String, bool)]) -> MachineRequest {
    let mut request = MachineRequest::default();
    for max_yes_answers in 0..=MAX_ASSUMED_YES_ANSWERS {
        let simulator = Simulator {
            answers: RefCell::new(answers.to_vec()),
            ..Simulator::new(max_yes_answers, None)
        };
        request.has_failed |= !run_silently(context, &simulator).await;
        let args = simulator.steps.into_inner().instance_args;
        if !args.is_null() {
            request.choices.push(args);
        }

        // Ignore the questions after the call of `start_instance`, which cannot affect its
        // arguments. If this run has said yes to all the others, a further run would be the same.
        let mut questions = simulator.questions.into_inner();
        questions.truncate(simulator.questions_before_machine.get().unwrap_or(usize::MAX));
        request.question = questions.first().cloned();
        if questions.len() <= max_yes_answers {
            break;
        }
    }
    request
}

/// Predicts the steps of client.js by dry runs, saying yes to only as many questions as it takes
/// until the script asks for a machine. This keeps a quota check from stopping a bootstrap because
/// of further machines that the user might decline.
pub async fn foresee(context: &Context) -> PlannedSteps {
    for max_yes_answers in 0..=MAX_ASSUMED_YES_ANSWERS {
        let simulator = Simulator::new(max_yes_answers, None);
        run_silently(context, &simulator).await;
        let steps = simulator.steps.into_inner();
        if steps.nodes > 0 || simulator.questions.into_inner().len() <= max_yes_answers {
            return steps;
        }
    }
    PlannedSteps::default()
}

/// Implements `disco plan` for a project that has no cluster yet. Runs client.js as a dry run, and
/// prints what `disco bootstrap` would create, what that costs, and what would stop it. Returns
/// `Exit::Changes`.
///
/// # Errors
/// client.js fails, or returns no cluster.
pub async fn run(context: &Context, out: Out) -> Result<Exit, Failure> {
    let (options, steps) = rehearse(context, Some(out)).await?;
    let provider = site_of(&options.provider)?;
    let report = provider.examine(context, &options, &steps).await;
    for finding in &report.findings {
        out.say(format!(
            "warning: {}{}",
            if finding.stops { "`disco bootstrap` would stop: " } else { "" },
            finding.line()
        ));
    }

    let max_nodes = proto::with_timeout(SILENT_MAX, nodes_max(context)).await.flatten();
    if out.json {
        let findings = report.findings.iter().map(|finding| {
            let message = finding.failure.in_one_line();
            let hint = finding.failure.remedy();
            json!({ "code": finding.code, "stops": finding.stops, "message": message, "hint": hint })
        });
        let mut plan =
            json!({ "cluster": options.name, "provider": options.provider, "nodes": steps.nodes });
        if report.region.is_some() || report.bill.is_some() || !report.findings.is_empty() {
            (plan["account"], plan["region"], plan["findings"]) =
                (json!(report.account), json!(report.region), findings.collect());
        }
        if let Some(max_nodes) = max_nodes {
            plan["nodes_max"] = max_nodes.into();
        }
        return out.document(&plan).map(|()| Exit::Changes);
    }

    out.say(format!(
        "there is no cluster yet; `disco bootstrap` would create `{}`:",
        plain(&options.name)
    ));
    if let Some(region) = &report.region {
        out.data(format!(
            "  in account {}, region {}\n",
            report.account.as_deref().unwrap_or("(unknown)"),
            plain(region)
        ))?;
    }

    // Prefer the price that the provider's examination found, then its estimate, or else say that
    // the nodes are free.
    let bill = |provider_bill: Option<String>, nodes| {
        provider_bill.or_else(|| provider.bill(&steps.instance_args, nodes)).unwrap_or_else(|| {
            format!("+ {nodes} nodes on the {} provider, at no cost\n", options.provider)
        })
    };
    if steps.nodes == 0 && provider.launches_machines() {
        out.data("  the price is unknown: client.js has asked for no machine in this plan\n")?;
        return Ok(Exit::Changes);
    }
    out.data(bill(report.bill.clone(), steps.nodes))?;

    // Also show what the cluster costs if it grows to its limit.
    if let Some(nodes) = max_nodes {
        let provider_bill = if report.bill.is_some() {
            provider.examine(context, &options, &PlannedSteps { nodes, ..steps.clone() }).await.bill
        } else {
            None
        };
        out.data(format!("highest price, at `nodes.max`:\n{}", bill(provider_bill, nodes)))?;
    }
    Ok(Exit::Changes)
}
