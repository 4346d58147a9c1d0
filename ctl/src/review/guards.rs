//! The safety checks that run before a deploy. These functions do no I/O.
//!
//! They read the `Draft` (the configuration to deploy), the `Plan` (the changes that a dry run has
//! found), and the `Intent` (the command and its flags). Each finding is reported under a `Guard`,
//! a category of risk. The guard and the command decide whether it becomes a note, a question or an
//! error.

use super::{
    concern::{Caller, Command, Concern, Guard, Message},
    plan::{Intent, Limit, Plan},
    secrets,
};
use crate::{
    folder::modules::{DO_WITHOUT, Draft},
    render::plan::service,
    terminal::{message::Failure, names::shown, text::plain},
};
use disco_model::projects::plan_line::PlannedChange;
use proto::wire::to_proto::planned;

pub const REFUSED: &str = "the cluster refuses this configuration";

/// The end of the warning for a folder that is probably not a version of the deployed project.
const AS_ANOTHER_SITE: &str = ". It removes all services of that version: to run this folder beside \
    them as another site, move its cluster.js away, and run `disco up -d --project NAME`";

/// Runs the safety checks (guards) on a plan, and returns everything that the user must see or
/// confirm before it is applied: notes, questions and refusals.
///
/// `draft` is the proposed version. The command in `intent` decides how severe each finding is, and
/// findings that it ignores are left out.
pub fn review(plan: &Plan, draft: &Draft, intent: &Intent) -> Vec<Concern> {
    let mut concerns = Vec::from_iter(failed_script(plan, intent));
    let mut add = |guard: Guard, message| concerns.extend(guard.concern(intent.command, message));

    review_services(plan, draft, intent, &mut add);
    if plan.stores_nothing(intent) {
        return concerns;
    }

    // The remaining checks apply only if a new version will be stored. Notices are general
    // information like prices, and warnings are about secrets, public ports and others' deploys.
    review_changes(plan, draft, intent, &mut add);
    add_notices(plan, draft, &mut add);
    add_warnings(plan, draft, &mut add);
    if let Some(failure) = &plan.firewall_overflow {
        add(Guard::FirewallFull, Message::Failure(failure.clone()));
    }
    // Make every rollback ask for confirmation. For other commands, `add` drops this finding. An
    // `Implied` message is not printed, because the prompt already says it.
    add(Guard::Rollback, Message::Implied("an earlier version is deployed"));
    concerns
}

/// Checks the services' data, security options, builds and files. Passes each finding to `add`.
///
/// The `Message` variant says how a finding is shown: a `Line` in the list of changes, a `Remark`
/// above that list, and an `Implied` one only through the confirmation prompt.
fn review_services(
    plan: &Plan,
    draft: &Draft,
    intent: &Intent,
    add: &mut impl FnMut(Guard, Message),
) {
    // Something else on a node already writes to a folder that a service would write to.
    if let Some(failure) = &plan.second_writer_error {
        add(Guard::SecondWriter, Message::Failure(failure.clone()));
    }

    // These services have a security option in their Compose file that Disco cannot enforce.
    for (name, reason) in draft.unprotected() {
        let mut additions = plan.lines.iter().filter(|line| line.shown.sign == "+");

        // Refuse if the service is about to start: the plan adds it (`+`), or `disco run` runs it.
        // Only warn about a service that is already running, since a refusal would not make it
        // safer.
        if intent.command == Command::Run
            || additions.any(|line| service(&line.shown).as_ref() == Some(name))
        {
            add(Guard::Unprotected, Message::Failure(unprotected(name, reason)));
        } else {
            add(Guard::Notice, Message::Warning(reason.clone()));
        }
    }

    if plan.awaits_build {
        add(Guard::NodeBuild, Message::Implied("a node builds an image, as root"));
    }
    for line in &plan.shared_folders {
        add(Guard::Notice, Message::Line(line.clone()));
    }
    for line in draft.file_notes.iter().chain(&plan.paths_not_uploaded) {
        add(Guard::Notice, Message::Remark(planned(line)));
    }
}

/// Passes each planned change to `add`, as its printable line (`shown`) with its category of risk.
fn review_changes(
    plan: &Plan,
    draft: &Draft,
    intent: &Intent,
    add: &mut impl FnMut(Guard, Message),
) {
    // `up` treats a routine change of a secret as a plain update.
    let is_up = matches!(intent.command, Command::Up | Command::FirstUp);
    for line in &plan.lines {
        let guard = match line.guard(intent, plan.is_remote) {
            Guard::SecretChanged if is_up && secrets::risks(plan, draft).is_empty() => {
                Guard::Update
            }
            guard => guard,
        };
        add(guard, Message::Line(line.shown.clone()));
    }

    if let Some(options) = plan.guarded_resets()
        && !intent.resets_options
    {
        let text = format!("cluster.js no longer sets {}", options.join(", "));
        // Without a terminal, the change also needs the confirmation that any apply needs.
        let is_at_terminal = matches!(intent.caller, Caller::Terminal | Caller::YesAtTerminal);
        let hint = format!(
            "declare a value, like `to: \"node\"` for backups, or confirm the reset with \
             `disco apply --reset-options{}`",
            if is_at_terminal { "" } else { " --yes" }
        );
        let (guard, message) = if intent.is_dry_run {
            (Guard::Notice, Message::Warning(format!("{text}: {hint}")))
        } else if is_at_terminal {
            (Guard::OptionsReset, Message::Question(format!("{text}. Reset to the default?")))
        } else {
            (Guard::OptionsReset, Message::Failure(Failure::negative(text).hint(hint)))
        };
        add(guard, message);
    }

    // `intent.limit` restricts what the command may change, if it is set. With `--no-recreate`, for
    // example, no service may restart. Refuse the first change that breaks the limit.
    if let Some(failure) = plan.changes().find_map(|change| side_effect(change, intent.limit?)) {
        add(Guard::SideEffect, Message::Failure(failure));
    }
}

/// Passes to `add` the plan's general information, such as backups, prices and drift.
fn add_notices(plan: &Plan, draft: &Draft, add: &mut impl FnMut(Guard, Message)) {
    if let Some(backups) = &plan.backups {
        add(Guard::Notice, Message::Remark(backups.clone()));
    }
    let services = Vec::from_iter(plan.lines.iter().filter_map(|line| service(&line.shown)));
    for warning in &plan.reply.warnings {
        // The cluster sends a warning as finished text, in which it quotes the names of services.
        let warning = services.iter().fold(warning.clone(), |text, name| {
            text.replace(&format!("`{name}`"), &format!("`{}`", shown(name)))
        });
        add(Guard::Notice, Message::Warning(warning));
    }
    for (tag, service) in &plan.reply.held_images {
        add(Guard::Notice, Message::Note(held_image(tag, service)));
    }
    if !plan.kept_options.is_empty() {
        let options = plan.kept_options.clone();
        add(Guard::Notice, Message::Remark(planned(&PlannedChange::OptionsKept { options })));
    }
    let drift =
        plan.drift.iter().map(|description| PlannedChange::Drift { what: description.clone() });
    for remark in plan.price.clone().into_iter().chain(reads(draft)).chain(drift) {
        add(Guard::Notice, Message::Remark(planned(&remark)));
    }
}

/// Passes to `add` the warnings about secrets, public ports and overwriting another user's deploy.
fn add_warnings(plan: &Plan, draft: &Draft, add: &mut impl FnMut(Guard, Message)) {
    if plan.is_remote && !plan.opened_ports.is_empty() {
        let text = format!("this opens {} to everybody", plan.opened_ports.join(", "));
        add(Guard::PublicPort, Message::Warning(text));
    }
    for name in &draft.modules.variables.emptied {
        let text = format!(
            "the empty line `{name}=` clears the stored value; remove the line to keep the value"
        );
        add(Guard::VariableCleared, Message::Warning(text));
    }
    // The deployed version is new to this folder, so it may be a colleague's work. If the deploy
    // would remove all its services, also explain how to run this folder as a separate project.
    if let Some(unseen) = &plan.unseen_version_warning {
        let advice = if plan.replaces_all_services { AS_ANOTHER_SITE } else { "" };
        add(Guard::UnseenVersion, Message::Warning(format!("{unseen}{advice}")));
    }
}

/// Returns the concern for a plan that could not be made, because cluster.js failed or the cluster
/// refused its result. Returns `None` if the plan has no error.
pub fn failed_script(plan: &Plan, intent: &Intent) -> Option<Concern> {
    if plan.reply.error.is_empty() {
        return None;
    }
    let summary = match intent.command {
        Command::Rollback => "cannot find out what would change",
        _ if plan.reply.is_refused => REFUSED,
        _ => "the script failed",
    };

    let hint = if intent.command == Command::Bootstrap {
        // A bootstrap has already created or changed machines and ports, so "nothing was changed"
        // would be false. Only the changes of cluster.js were not applied.
        "its changes to services and volumes were not applied; correct it and run `disco apply`"
    } else {
        "nothing was changed"
    };
    let failure = Failure::negative(summary).because(&plan.reply.error).hint(hint);
    Guard::ScriptFailed.concern(intent.command, Message::Failure(failure))
}

/// Fails if any service of the draft asks for a protection that it would not get. This is for
/// commands that start all of these services and have no plan to review yet.
pub fn check_protections(draft: &Draft) -> Result<(), Failure> {
    draft.unprotected().next().map_or(Ok(()), |(name, reason)| Err(unprotected(name, reason)))
}

fn unprotected(service: &str, reason: &str) -> Failure {
    let summary = format!("service `{service}` would run without a protection that it asks for");
    Failure::negative(summary).because(reason).hint(DO_WITHOUT)
}

/// Returns an error if the planned `change` breaks `limit`, a command's promise to leave something
/// alone.
///
/// For example, `disco up --no-recreate` promises to restart nothing. But if a new service shares
/// an edited variable with a running one, deploying it would restart that one too.
fn side_effect(change: &PlannedChange, limit: Limit) -> Option<Failure> {
    match limit {
        // A repeated `disco bootstrap` must not create an S3 bucket that nobody has reviewed.
        Limit::NoBucket => {
            let PlannedChange::BucketAdded { bucket } = change else { return None };
            let failure = Failure::negative(format!("cluster.js adds bucket {bucket}"));
            Some(failure.hint("run `disco apply` to review the change and create the bucket"))
        }
        Limit::NoRestarts => {
            let failure = restart_error(change)?;
            Some(failure.hint("leave out --no-recreate; `disco plan` shows the changes"))
        }
        // `disco run` may start missing dependencies, but must change nothing that exists.
        Limit::OnlyNewServices => {
            let failure = restart_error(change).or_else(|| other_change_error(change))?;
            Some(
                failure.hint(
                    "`disco up` deploys the folder; `disco run --no-deps` starts nothing else",
                ),
            )
        }
    }
}

/// Returns an error if `change` alters an existing service's options, or restarts it for a new
/// secret. This is for commands that should only add services.
fn restart_error(change: &PlannedChange) -> Option<Failure> {
    let service = match change {
        PlannedChange::ServiceChanged { service, options, .. } if !options.is_empty() => service,
        PlannedChange::SecretsChanged { restarts, .. } => restarts.last()?,
        _ => return None,
    };
    Some(Failure::negative(format!(
        "nothing was applied: the new services would change {service} too"
    )))
}

/// Returns an error if `change` removes a service, or affects existing volumes or the cluster's
/// settings. This is for `disco run`, which should only add services. The caller checks for
/// restarts separately.
fn other_change_error(change: &PlannedChange) -> Option<Failure> {
    use PlannedChange::*;
    let is_forbidden = match change {
        // If the user renames a service, the new name looks like an added service. But the old
        // service would be removed, or would share its volume with the new one.
        ServiceRemoved { .. } | VolumeShared { .. } => true,
        // Resizing a volume is harmless, unless it restarts the services that use the volume.
        VolumeResized { restarts, .. } => *restarts,
        // The user has also edited the cluster's options, its backup settings (`CopiesChanged`) or
        // its key-value entries. A deploy would apply such edits too.
        ClusterChanged { .. } | CopiesChanged { .. } | KeyChanged { .. } => true,
        _ => false,
    };
    if !is_forbidden {
        return None;
    }
    let failure =
        Failure::negative("nothing was applied: the changes go beyond adding new services");
    Some(failure.because(format!("{} {}  {}", change.sign(), change.subject(), change.detail())))
}

/// Returns remarks about the variables and files that the modules read from outside the project
/// folder.
fn reads(draft: &Draft) -> impl Iterator<Item = PlannedChange> {
    let modules = &draft.modules;
    let variables = Vec::from_iter(modules.shell_variables.iter().cloned());
    let shell = (!variables.is_empty()).then_some(PlannedChange::ShellRead { variables });
    let files = modules.outside_files.iter().map(|path| path.display().to_string());
    let files = files.map(|path| PlannedChange::FileRead { path });
    shell.into_iter().chain(draft.variables().notes()).chain(files)
}

/// Returns the plan's line for a `tag` that is not looked up, because `service` has data.
pub fn held_image(tag: &str, service: &str) -> String {
    plain(&format!(
        "image {tag}: held for the data of {} until you pull it; Compose's `pull_policy: always` \
         follows the tag, and `missing` silences this line",
        shown(service)
    ))
}

/// Returns the question whether to give the user's registry login to the cluster. `--yes` does not
/// answer it, because a script's login may be personal or short-lived.
pub fn login(registry: &str, user: &str, intent: &Intent) -> Option<Concern> {
    let text = format!(
        "An image of {registry} cannot be read. Give the cluster your `docker login` as {user}?"
    );
    Guard::RegistryLogin.concern(intent.command, Message::Question(text))
}

/// Returns the question to ask before an upload replaces files that a service has written. Returns
/// `None` if the command only warns. A deploy from git always only warns, because a failure would
/// roll it back.
pub fn overwritten_files(intent: &Intent) -> Option<Concern> {
    if intent.caller == Caller::Commit {
        return None;
    }
    let text = "Overwrite the service's version of these files?".to_owned();
    Guard::FilesOverwritten.concern(intent.command, Message::Question(text))
}

/// Returns the question to ask before a run deploys the edits in `paths`, which it shares with the
/// services `users`.
pub fn undeployed_files(paths: &str, users: &str, intent: &Intent) -> Option<Concern> {
    let text = format!(
        "The run shares {paths} with {users}, and you have undeployed edits there. Deploy them first?"
    );
    Guard::UndeployedFiles.concern(intent.command, Message::Question(text))
}

/// Returns what the user must see or confirm before a cluster is restored from a backup.
///
/// `older_images` lists the services whose data may have been written by a newer image than the
/// backup's. `sets_dns` means that the restored cluster will update public DNS records.
pub fn restore(older_images: &[String], sets_dns: bool) -> Vec<Concern> {
    let mut concerns = Vec::new();
    // `guard.concern` gives the message the severity that this guard has in a restore. It returns
    // `None` for a guard that restores ignore.
    let mut add = |guard: Guard, message| concerns.extend(guard.concern(Command::Restore, message));
    if !older_images.is_empty() {
        let text = format!(
            "The data of {} may have been written by a newer image than the one in this backup, \
             and an older image can damage it. Run the backup's images on this data?",
            older_images.join(", ")
        );
        add(Guard::OlderImage, Message::Question(text));
    }
    if sets_dns {
        let text =
            "the new cluster immediately points the DNS records of all public names to itself";
        add(Guard::Notice, Message::Warning(text.to_owned()));
    }
    // Every restore must be confirmed. An `Implied` message is not printed, because the
    // confirmation prompt already says as much.
    add(Guard::Restore, Message::Implied("all data is restored into a new cluster"));
    concerns
}
