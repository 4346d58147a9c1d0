//! `disco apply`: sends cluster.js to the cluster, and waits until the declared services are
//! running.

use super::{history, overwritten_files, plan};
use crate::{
    cluster::{
        client::{CallError, Client},
        local_files::LocalFiles,
        local_images::send_changed_if,
        rollout, version,
    },
    commands::session::ClusterSession,
    folder::{context::Context, modules::Modules},
    provider,
    render::{json, plan as difference},
    terminal::{
        message::{Exit, Failure},
        out::Out,
        progress::Progress,
        prompt::ask,
        text::Paint,
    },
};
use disco_model::{
    problem::Problem,
    projects::{plan_line::PlannedChange, project::ProjectName},
    services::service::single_of,
};
use proto::v1::{self, project_write::Change, write_request::Op};
use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
};

const CANNOT: &str = "cannot apply";

pub async fn run(
    mut session: ClusterSession,
    yes: bool,
    waits: bool,
    overwrites: bool,
) -> Result<Exit, Failure> {
    let modules = Modules::collect(&session.context)?;
    run_with(&mut session, modules, ApplyStyle { waits, overwrites, ..ApplyStyle::default() }, yes)
        .await
        .map(|_| Exit::Done)
}

/// What differs between `disco apply` and the commands of Compose.
#[derive(Clone, Copy)]
pub struct ApplyStyle {
    /// Which changes need a question.
    pub asks: fn(&v1::PlannedChange) -> bool,
    /// An update that has stopped earlier gets another attempt, because its cause may be gone.
    pub retries: bool,
    pub waits: bool,
    pub overwrites: bool,
    /// It is a step of another command: it prints no document, and stores no version that changes
    /// nothing.
    pub is_step: bool,
}

impl Default for ApplyStyle {
    fn default() -> ApplyStyle {
        ApplyStyle {
            asks: |_| true,
            retries: false,
            waits: true,
            overwrites: false,
            is_step: false,
        }
    }
}

pub struct Applied {
    /// Of the version; 0: none was stored.
    pub index: u64,
    pub modules: Modules,
}

/// Like `is_weighty`, for a person who has asked to remove services.
pub fn loses_data(change: &v1::PlannedChange) -> bool {
    let read = change.coded.as_ref().and_then(|coded| PlannedChange::read(&coded.into()));
    difference::is_weighty(change)
        && !matches!(read, Some(PlannedChange::ServiceRemoved { lost: None, .. }))
}

pub async fn run_with(
    session: &mut ClusterSession,
    mut modules: Modules,
    manner: ApplyStyle,
    yes: bool,
) -> Result<Applied, Failure> {
    let project = session.project()?;
    let ApplyStyle { asks, retries, waits: wait, overwrites: overwrite, is_step } = manner;
    if !is_step {
        modules.warn(session.out);
    }
    let mut planned =
        plan::ask_with_logins(&mut session.client, session.out, &project, &modules).await?;
    let files = LocalFiles::pack(&session.context, session.out, &planned, &mut modules).await?;
    let (context, out) = (&session.context, session.out);
    // The plan to which the person has agreed along with a build.
    let mut agreed = None;
    let may_build = async |client: &mut Client| {
        if yes {
            return Ok(true);
        }
        let planned = plan::ask(client, &project, &modules).await?;
        let (shown, _) = review(context, out, &modules, &planned)?;
        let what = if shown.is_empty() {
            "the new image".to_owned()
        } else {
            out.say(difference::lines(&shown, Paint::stderr()).trim_end());
            difference::summary(&shown)
        };
        agreed = Some(shown);
        ask(out, false, &format!("Build on a node, and apply {what}?")).await
    };
    let client = &mut session.client;
    if send_changed_if(client, context, out, &project, &modules, &planned, may_build).await?
        || !planned.local_files.is_empty()
    {
        planned = plan::ask(client, &project, &modules).await?;
    }
    if is_step && planned.changes.is_empty() {
        return Ok(Applied { index: 0, modules });
    }
    let (shown, role) = review(context, out, &modules, &planned)?;
    let changes = std::mem::take(&mut planned.changes);
    let ports = planned.open_ports.as_ref();
    // An earlier release does not compare secrets.
    let has_unseen_secrets = !planned.knows_versions && !modules.secrets.is_empty();
    if has_unseen_secrets {
        let names = modules.secrets.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        session.out.say(format!(
            "this sets the secrets of the Compose files: {names}; a service restarts if one of \
             its secrets changes"
        ));
    }
    let question = if shown.is_empty() {
        session.out.say("nothing to change; loading the script again");
        if has_unseen_secrets { "Set these secrets?" } else { "Apply this folder?" }.to_owned()
    } else {
        session.out.say(difference::lines(&shown, Paint::stderr()).trim_end());
        format!("Apply {}?", difference::summary(&shown))
    };
    let is_open = |change| asks(change) && !agreed.as_ref().is_some_and(|it| covers(it, change));
    let mut must_ask = shown.iter().any(is_open) || shown.is_empty() && has_unseen_secrets;
    let has_changes = !changes.is_empty();
    if let Some(unseen) =
        version::unseen(&mut session.client, &session.context, &project, &modules, has_changes)
            .await
    {
        session.out.say(format!("warning: {unseen}"));
        // A script often runs in a new checkout, which has seen nothing.
        must_ask |= io::stdin().is_terminal();
    }
    if must_ask && !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was applied"));
    }
    // Give only the permissions that the user has seen. Give them first, because IAM needs some
    // seconds to spread them.
    provider::make_bucket(&session.context, session.out, &changes)?;
    if let Some(disks) = role.and(planned.disks) {
        provider::permit_disks(&session.context, session.out, disks);
    }
    files.send(&mut session.client, session.out, &project).await?;
    let index = version::send(&mut session.client, &project, &modules, &planned)
        .await
        .map_err(not_stored)?;
    session.note_pushed(&modules);
    version::note_seen(&mut session.client, &session.context, session.out, &project, None).await;
    let document = serde_json::json!({ "index": index, "changes": shown.iter().map(json::planned).collect::<Vec<_>>() });
    // Nobody reads the warnings of a commit, or answers its questions. Files that are held back are
    // a problem in the status.
    let is_commit = std::env::var_os(version::COMMIT_VARIABLE).is_some();
    if !wait {
        if !is_commit && let Ok(status) = session.client.status(false).await {
            retry_ports(session, &project, &status).await?;
        }
        provider::change_ports(&session.context, session.out, ports);
        provider::repair_or_warning(&session.context, session.out);
        return done(session, &document, &format!("sent {} to the cluster", modules.summary()))
            .map(|_| Applied { index, modules });
    }
    let progress = Progress::new(session.out);
    let status = rollout::until_loaded(&mut session.client, &project, index).await?;
    session.remember(&status).await;
    progress.line(format!("loaded {}", modules.summary()));
    provider::change_ports(&session.context, session.out, status.open_ports.as_ref());
    let is_concerned = |name: &String| modules.concerns(&project.short_name(name));
    let mut names = awaited(&project, &changes, &status);
    names.retain(|name| !changes.is_empty() || is_concerned(name));
    names.extend(
        unfinished(&project, &status)
            .into_iter()
            .filter(|name| is_commit && !names.contains(name))
            .collect::<Vec<_>>(),
    );
    for name in stalled(&project, &changes, &status)
        .into_iter()
        .filter(|name| retries && is_concerned(name))
    {
        progress.line(format!("trying the update of {name} again"));
        session
            .client
            .write(Op::ServiceRestart(v1::ServiceName { name: name.clone() }))
            .await
            .map_err(|e| e.failure(CANNOT))?;
        names.extend(Some(name).filter(|name| !names.contains(name)));
    }
    if !is_commit {
        let retried = retry_ports(session, &project, &status).await?;
        names.extend(
            retried.into_iter().filter(|name| !names.contains(name)).collect::<BTreeSet<_>>(),
        );
    }
    let rolled =
        rollout::until_applied(&mut session.client, Some((&project, index)), &names, |words| {
            progress.line(words)
        })
        .await;
    // Repair the provider's resources after the rollout of the services. Do so even if the rollout
    // has failed.
    provider::repair_or_warning(&session.context, session.out);
    // A service may fail just because it lacks its new files.
    let status = match &rolled {
        Ok(status) => Some(status.clone()),
        Err(_) => session.client.status(false).await.ok(),
    };
    if let Some(status) =
        status.as_ref().filter(|status| rollout::script_of(status, &project).failed.is_some())
    {
        provider::change_ports(&session.context, session.out, status.open_ports.as_ref());
    }
    let mut held =
        status.map(|status| overwritten_files::of(&project, &status)).unwrap_or_default();
    if is_commit {
        held.drain(..).for_each(|held| {
            session.out.say(format!("warning: {}", overwritten_files::describe(&held)))
        });
    }
    if let Some(failure) = rolled.as_ref().err().filter(|_| !held.is_empty()) {
        session.out.say(format!("warning: {}", failure.in_one_line()));
    }
    let status = if held.is_empty() {
        rolled?
    } else {
        overwritten_files::settle(session, &project, &mut modules, &planned, held, overwrite)
            .await?
    };
    crate::cluster::mirrors::warn_of_postponed(session.out, &status, |name| project.owns(name));
    ports_in_use(&project, &status)
        .for_each(|problem| session.out.say(format!("warning: {problem}")));
    let names = unfinished(&project, &status);
    if !names.is_empty() {
        let names = names.join(", ");
        session.out.say(format!(
            "warning: other services do not run as declared: {names}; see `disco status`"
        ));
    }
    if !is_step {
        done(session, &document, "applied")?;
    }
    Ok(Applied { index, modules })
}

/// Says what a person must know beside the lines of a plan. Returns those lines, and the one among
/// them that changes the nodes' role.
fn review(
    context: &Context,
    out: Out,
    modules: &Modules,
    planned: &v1::PlanReply,
) -> Result<(Vec<v1::PlannedChange>, Option<v1::PlannedChange>), Failure> {
    plan::warn(out, planned);
    modules.check_protections(out, |service| !plan::is_added(&planned.changes, service))?;
    let role = provider::disk_change_or_warning(context, out, planned.disks);
    let ports = provider::port_changes_or_warning(context, out, planned.open_ports.as_ref());
    let drift = provider::drift_or_warning(context, out);
    drift.iter().for_each(|line| out.say(format!("drift: {line}")));
    plan::say_reads(out, modules);
    provider::say_highest_price(context, out, planned);
    Ok(([&planned.changes[..], &ports, role.as_slice()].concat(), role))
}

/// Whether a yes to the plan before a build holds for this line of the plan after it. The new image
/// changes the lines of its services, but it may also lose data, like that of a `VOLUME`.
fn covers(agreed: &[v1::PlannedChange], change: &v1::PlannedChange) -> bool {
    agreed.contains(change) || !difference::is_weighty(change)
}

fn ports_in_use(project: &ProjectName, status: &v1::Status) -> impl Iterator<Item = Problem> {
    let problems = status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()));
    problems.filter(
        |problem| matches!(problem, Problem::PortInUse { service, .. } if project.owns(service)),
    )
}

/// A node that has found a public port in use tries it again only when a person asks. Returns the
/// services with such ports.
async fn retry_ports(
    session: &mut ClusterSession,
    project: &ProjectName,
    status: &v1::Status,
) -> Result<Vec<String>, Failure> {
    let service = |problem| {
        if let Problem::PortInUse { service, .. } = problem { Some(service) } else { None }
    };
    let services: Vec<String> = ports_in_use(project, status).filter_map(service).collect();
    if !services.is_empty() {
        session
            .out
            .say("trying the public ports again that were in use; `disco status` shows the result");
        session
            .client
            .change(project, Change::PortsRetry(v1::Done {}))
            .await
            .map_err(|e| e.failure(CANNOT))?;
    }
    Ok(services)
}

fn not_stored(error: CallError) -> Failure {
    let is_open = error.is_unanswered();
    let failure = error.failure(CANNOT);
    if is_open {
        failure.because(
            "the cluster may have got this version nevertheless; `disco history` shows that",
        )
    } else {
        failure
    }
}

/// The services to wait for: those that change now, and those whose volume is resized. If nothing
/// changes, returns the services that an earlier apply left unfinished. Otherwise a second apply
/// would report success even though an update has stopped partway.
fn awaited(
    project: &ProjectName,
    changes: &[v1::PlannedChange],
    status: &v1::Status,
) -> Vec<String> {
    if changes.is_empty() {
        return unfinished(project, status);
    }
    let resized: Vec<String> = changes
        .iter()
        .filter_map(difference::resized_volume)
        .map(|name| project.full_name(&name))
        .collect();
    let users = status
        .volumes
        .iter()
        .filter(|volume| resized.contains(&volume.name))
        .flat_map(|volume| volume.used_by.clone());
    let mut names: Vec<String> =
        difference::services(changes).iter().map(|name| project.full_name(name)).collect();
    // Services with `restart.with` restart without a change of their own.
    let restarted = rollout::restarted_with(status, &names);
    for user in users.chain(restarted) {
        if !names.contains(&user) && single_of(&user).is_none() {
            names.push(user);
        }
    }
    names
}

/// The project's services whose update has stopped, and that do not change now.
fn stalled(
    project: &ProjectName,
    changes: &[v1::PlannedChange],
    status: &v1::Status,
) -> Vec<String> {
    let changed: Vec<String> =
        difference::services(changes).iter().map(|name| project.full_name(name)).collect();
    let has_stopped = |name: &String| {
        status.services.iter().any(|service| service.name == *name && service.roll == "stopped")
    };
    unfinished(project, status)
        .into_iter()
        .filter(|name| has_stopped(name) && !changed.contains(name))
        .collect()
}

/// The project's services whose last update is not complete.
fn unfinished(project: &ProjectName, status: &v1::Status) -> Vec<String> {
    let own = status
        .services
        .iter()
        .filter(|service| project.owns(&service.name) && single_of(&service.name).is_none());
    own.filter(|service| service.roll != "done").map(|service| service.name.clone()).collect()
}

/// `disco apply --rollback`: brings back the version with this number, or else the one that was in
/// force before the present one.
pub async fn rollback(
    mut session: ClusterSession,
    number: Option<u32>,
    yes: bool,
    wait: bool,
) -> Result<Exit, Failure> {
    let what = "cannot return to the previous modules";
    let project = session.project()?;
    let before = rollout::script_of(
        &session.client.status(false).await.map_err(|e| e.failure(what))?,
        &project,
    )
    .version;
    if before == 0 {
        return Err(Failure::negative(what)
            .because(format!("no modules were ever applied to project `{project}`")));
    }
    let asked = v1::PlanRequest {
        rollback: true,
        version: number,
        project: project.name().to_owned(),
        ..Default::default()
    };
    let mut reply = session.client.plan(asked).await.map_err(|e| e.failure(what).into_no())?;
    reply.changes.retain(|change| change.sign != plan::LATER);
    // The write names the version, so that an apply in the meantime does not change where it leads.
    let number = match number {
        Some(_) if !reply.knows_versions => {
            return Err(Failure::negative(what).because(history::TOO_OLD));
        }
        None if reply.knows_versions => {
            history::previous(&history::read(&mut session.client, &project, false).await?)
        }
        number => number,
    };
    plan::warn(session.out, &reply);
    provider::say_highest_price(&session.context, session.out, &reply);
    let role = provider::disk_change_or_warning(
        &session.context,
        session.out,
        reply.disks.filter(|_| reply.error.is_empty()),
    );
    if reply.error.is_empty() {
        reply.changes.extend(role.clone());
        reply.changes.extend(provider::port_changes_or_warning(
            &session.context,
            session.out,
            reply.open_ports.as_ref(),
        ));
        session.out.say(match reply.changes.is_empty() {
            true => "the declarations stay the same".to_owned(),
            false => difference::lines(&reply.changes, Paint::stderr()).trim_end().to_owned(),
        });
    } else {
        // Only warn that the plan has failed. A user who asks for a rollback is already in trouble,
        // and must be able to roll back without a plan.
        session.out.say(format!(
            "warning: cannot find out what would change: {}",
            crate::terminal::text::plain(&reply.error)
        ));
    }
    let question = number.map_or("Return to the previous modules?".to_owned(), |number| {
        format!("Return to version {number}?")
    });
    let words = number.map_or("the previous modules are in force again".to_owned(), |number| {
        format!("version {number} is in force again")
    });
    if !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was changed"));
    }
    // The bucket of an earlier version usually exists, and the role keeps its permission.
    if reply.error.is_empty()
        && let Err(failure) = provider::make_bucket(&session.context, session.out, &reply.changes)
    {
        session.out.say(format!("warning: {}", failure.in_one_line()));
    }
    if let Some(disks) = role.and(reply.disks) {
        provider::permit_disks(&session.context, session.out, disks);
    }
    let back = number.map_or(Change::ModulesRollback(v1::ModulesRollback {}), |version| {
        Change::ReturnTo(v1::ReturnTo { version })
    });
    let written = session.client.change(&project, back).await.map_err(|e| e.failure(what))?;
    version::note_seen(&mut session.client, &session.context, session.out, &project, None).await;
    let document = serde_json::json!({ "index": written.index, "changes": reply.changes.iter().map(json::planned).collect::<Vec<_>>() });
    if !wait {
        // A failed plan has no list of open ports, so leave the ports unchanged in that case.
        if reply.error.is_empty() {
            provider::change_ports(&session.context, session.out, reply.open_ports.as_ref());
        }
        return done(&session, &document, &words);
    }
    let progress = Progress::new(session.out);
    let version = rollout::script_of(
        &session.client.status(false).await.map_err(|e| e.failure(what))?,
        &project,
    )
    .version;
    let status = rollout::until_loaded(&mut session.client, &project, version).await?;
    progress.line(number.map_or("loaded the previous modules".to_owned(), |number| {
        format!("loaded version {number} again")
    }));
    provider::change_ports(&session.context, session.out, status.open_ports.as_ref());
    let names: Vec<String> = status
        .services
        .into_iter()
        .map(|s| s.name)
        .filter(|name| project.owns(name) && single_of(name).is_none())
        .collect();
    let status =
        rollout::until_rolled(&mut session.client, &names, |words| progress.line(words)).await?;
    overwritten_files::of(&project, &status).iter().for_each(|held| {
        session.out.say(format!("warning: {}", overwritten_files::describe(held)))
    });
    done(&session, &document, &words)
}

fn done(
    session: &ClusterSession,
    document: &serde_json::Value,
    words: &str,
) -> Result<Exit, Failure> {
    if session.out.json {
        session.out.document(document)?;
    } else {
        session.out.say(words);
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_yes_before_a_build_covers_its_image_but_no_loss_that_was_not_shown() {
        let changed = |lost: Option<&str>| {
            proto::wire::to_proto::planned(&PlannedChange::ServiceChanged {
                service: "web".into(),
                options: vec!["image".into()],
                changes: Vec::new(),
                notes: Vec::new(),
                lost: lost.map(str::to_owned),
            })
        };
        assert!(covers(&[], &changed(None)));
        assert!(!covers(&[changed(None)], &changed(Some("/data"))));
        assert!(covers(&[changed(Some("/data"))], &changed(Some("/data"))));
    }

    #[test]
    fn a_failing_service_does_not_delay_the_apply_of_another_one() {
        let flapping = samples::service("flapping", 1, "going", &[("starting", 1, true)]);
        let status = v1::Status {
            services: vec![flapping, samples::service("web", 1, "going", &[])],
            ..samples::status()
        };
        let change = |subject: &str| v1::PlannedChange {
            sign: "~".into(),
            subject: subject.into(),
            ..Default::default()
        };
        assert_eq!(awaited(&ProjectName::FIRST, &[change("service web")], &status), ["web"]);
        assert_eq!(
            awaited(&ProjectName::FIRST, &[], &status),
            ["flapping", "web"],
            "a second apply must not report success"
        );
        assert!(awaited(&ProjectName::FIRST, &[change("key motd")], &status).is_empty());
    }
}
