//! Tells the user which of the folder's values a deploy has left unsent, because the folder had
//! them before it first deployed to an existing project.

use crate::{
    cluster::variables,
    commands::session::ClusterSession,
    folder::{context::Context, modules::Modules},
    review::Caller,
    terminal::{message::Failure, text::plain},
};
use disco_model::base::shell;

/// Names the unedited values that differ from the project's, and the command that sends them. Does
/// so once for each value, after `modules` have been deployed.
///
/// # Errors
/// There are such values, and no terminal. A script may have meant to deploy them.
pub fn report_left_values(
    session: &ClusterSession,
    modules: &Modules,
    caller: Caller,
) -> Result<(), Failure> {
    let names = Vec::from_iter(modules.variables.unreported.iter().map(String::as_str));
    if names.is_empty() {
        return Ok(());
    }
    if let Err(failure) = variables::note_reported(&session.context, &session.project()?) {
        session.out.say(format!("warning: {}", failure.in_one_line()));
    }

    let summary = format!("deployed without this folder's values of {}", names.join(", "));
    let reason = "they differ from the project's, and only what you edit from now on is sent";
    let command = up_command(&session.context, modules);
    let hint = format!("`{command} --send-var {}` sends them", shell::word(&names.join(",")));
    if matches!(caller, Caller::Terminal | Caller::YesAtTerminal) {
        session.out.say(plain(&format!("warning: {summary}: {reason}; {hint}")));
        return Ok(());
    }
    Err(Failure::negative(summary).because(reason).hint(hint))
}

/// Returns the `disco up -d` that deploys the same project from the same files as this command.
fn up_command(context: &Context, modules: &Modules) -> String {
    let flags = &context.call.flags;
    let is_elsewhere = std::env::current_dir().is_ok_and(|here| here != context.folder);

    // The command names no services, so it must turn on the profiles of those that were named.
    let mut profiles = Vec::from_iter(flags.adjustments.profiles.iter().map(String::as_str));
    for stack in &modules.stacks {
        for service in &flags.adjustments.named {
            let listed = stack.document["services"][service]["profiles"].as_array();
            profiles.extend(listed.into_iter().flatten().filter_map(|profile| profile.as_str()));
        }
    }
    let words = [
        "disco".to_owned(),
        shell::flags("--dir", is_elsewhere.then(|| context.folder.display())),
        shell::flags("--project", &context.project),
        shell::flags("-p", &flags.name),
        shell::flags("-f", &flags.files),
        shell::flags("--env-file", &flags.env_files),
        shell::flags("--profile", profiles),
        "up -d".to_owned(),
    ];
    Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" ")
}
