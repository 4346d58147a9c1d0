//! `disco hook`: lists the functions that cluster.js has registered, and calls one.

use super::eval::show_output;
use crate::{
    args::table::HookCommand,
    commands::session::ClusterSession,
    terminal::{
        local_time,
        message::{Exit, Failure, FailureContext as _},
        table::Table,
        text::plain,
    },
};
use disco_model::{
    base::codec,
    projects::hook::{HookResult, HookView},
};
use proto::v1::EvalRequest;
use serde_json::{Value, json};

const CANNOT: &str = "cannot list the hooks";

/// Runs `disco hook`: lists the hooks that cluster.js has registered with `every()` and `on()`, or
/// runs one of them on the leader and prints its output.
pub async fn run(mut session: ClusterSession, command: HookCommand) -> Result<Exit, Failure> {
    let base_request =
        EvalRequest { project: session.project()?.name().into(), ..Default::default() };
    let list = EvalRequest { lists_hooks: true, ..base_request.clone() };
    let reply = session.client.eval(list).await.context(CANNOT)?;
    let hooks: Option<Vec<HookView>> = reply.hooks.and_then(|bytes| codec::decode(&bytes).ok());
    let hooks = hooks.ok_or_else(|| {
        let failure =
            Failure::negative(CANNOT).because("the cluster runs an older release of Disco");
        failure.hint("run `disco upgrade`")
    })?;

    let out = session.out;
    match command {
        HookCommand::Ls if out.json => out.document(&(1..).zip(&hooks).map(document).collect())?,
        HookCommand::Ls if hooks.is_empty() => out.say("cluster.js calls neither every() nor on()"),
        HookCommand::Ls => {
            out.data(table(&hooks).render(|text| out.paint.bold(text), |_, text| text.into()))?
        }
        HookCommand::Run { hook, subject } => {
            let name = &find(&hooks, &hook)?.name;
            let call = EvalRequest { run_hook: name.clone(), subject, ..base_request };
            let reply = session.client.eval(call).await;
            let reply = reply.context("cannot run the hook")?;
            show_output(out, &reply.output);
            if !reply.error.is_empty() {
                return Err(
                    Failure::negative(format!("{} failed", plain(name))).because(reply.error)
                );
            }
            if out.json {
                out.document(&json!({ "hook": name }))?;
            } else {
                out.say(format!("{} has succeeded", plain(name)));
            }
        }
    }
    Ok(Exit::Done)
}

/// Returns the one hook that `query` names: by its number in `disco hook ls`, its name, or its
/// function's name. Fails if no hook matches, or several do.
fn find<'a>(hooks: &'a [HookView], query: &str) -> Result<&'a HookView, Failure> {
    let matches = |(number, hook): &(usize, &HookView)| {
        query.parse() == Ok(*number)
            || hook.name == query
            || !query.is_empty() && hook.function == query
    };
    let problem = match (1..).zip(hooks).filter(matches).collect::<Vec<_>>()[..] {
        [(_, only)] => return Ok(only),
        [] => "there is no hook",
        _ => "several hooks have the function",
    };
    let failure = Failure::negative(format!("{problem} `{}`", plain(query)));
    Err(failure.hint("take its number from `disco hook ls`"))
}

/// Returns the label to show for the result of a hook's run, and its error if it has failed.
fn words(result: &HookResult) -> (&'static str, Option<&str>) {
    match result {
        HookResult::Running => ("running", None),
        HookResult::Succeeded => ("succeeded", None),
        HookResult::Failed(error) => ("failed", Some(error)),
        HookResult::Interrupted => ("cut off", None),
    }
}

/// Builds the table of `disco hook ls`, with each hook's last result and its next run, or the
/// number of runs that are waiting.
fn table(hooks: &[HookView]) -> Table {
    let time =
        |ms: Option<u64>| ms.map_or("-".into(), |ms| local_time::written(ms, local_time::zone(ms)));
    let mut table = Table::new(&["#", "HOOK", "FUNCTION", "LAST RUN", "NEXT RUN", "RESULT"]);
    for (number, hook) in (1_usize..).zip(hooks) {
        let result = match hook.last_run.as_ref().map(|run| words(&run.result)) {
            Some((word, Some(error))) => format!("{word}: {error}"),
            Some((word, None)) => word.into(),
            None => "-".into(),
        };
        let last = time(hook.last_run.as_ref().map(|run| run.began_ms));
        let next = match hook.waiting {
            0 => time(hook.next_ms),
            waiting => format!("{waiting} waiting"),
        };
        let function = if hook.function.is_empty() { "-" } else { &hook.function };
        table.row(&[&number.to_string(), &hook.name, function, &last, &next, &result]);
    }
    table
}

fn document((number, hook): (usize, &HookView)) -> Value {
    let last_run = hook.last_run.as_ref().map(|run| {
        let (result, error) = words(&run.result);
        json!({ "began_ms": run.began_ms, "result": result.replace(' ', "_"), "error": error })
    });
    let function = (!hook.function.is_empty()).then_some(&hook.function);
    json!({ "number": number, "name": hook.name, "function": function, "last_run": last_run, "next_run_ms": hook.next_ms, "waiting": hook.waiting })
}
