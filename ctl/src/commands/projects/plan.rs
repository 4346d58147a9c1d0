//! `disco plan`: shows what `disco apply` would change.

use crate::{
    args::GlobalFlags,
    cluster::{
        client::Client, docker_logins, local_files::LocalFiles, local_images, neighbours,
        taken_over,
    },
    commands::session::ClusterSession,
    folder::{context::Context, modules::Modules},
    provider,
    render::{json, plan as difference},
    script::{hooks::Script, rehearsal},
    terminal::{
        message::{ErrorCode, Exit, Failure},
        out::Out,
        prompt,
        text::{Paint, plain},
    },
};
use disco_model::projects::{plan_line::PlannedChange, project::ProjectName};
use proto::{Spawner, v1};
use std::{collections::BTreeSet, io::IsTerminal as _};

/// In a plan, this sign marks a change that happens later rather than during `disco apply`, such as
/// a change of a service's Unix user.
pub const LATER: &str = "!";
const NO_SCOPES: &str = "too_old";

/// Shows what `disco apply` would change. If there is no cluster yet, shows what `disco bootstrap`
/// would create.
pub async fn before_or_after(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    if context.socket.is_none() && context.cluster()?.is_none() && Script::is_there(&context) {
        return rehearsal::run(&context, out).await;
    }
    run(ClusterSession::open(global, out, spawner)?).await
}

async fn run(mut session: ClusterSession) -> Result<Exit, Failure> {
    let project = session.project()?;
    let mut modules = session.modules().await?;
    modules.warn(session.out);
    let mut reply = ask_for_all(&mut session.client, &project, &modules).await?;
    if !reply.local_files.is_empty() {
        LocalFiles::pack(&session.context, session.out, &reply, &mut modules)
            .await
            .map_err(Failure::into_no)?;
        reply = ask_for_all(&mut session.client, &project, &modules).await?;
    }
    modules.check_protections(session.out, |service| !is_added(&reply.changes, service))?;
    let sources = local_images::changed(
        &mut session.client,
        &session.context,
        session.out,
        &project,
        &modules,
        &reply,
    )
    .await;
    reply.changes.extend(sources.map_err(Failure::into_no)?);
    warn(session.out, &reply);
    let shared = neighbours::check_plan(&mut session.client, &session.context, &reply).await?;
    let price = provider::say_highest_price(&session.context, session.out, &reply);
    let v1::PlanReply { changes: all, open_ports, disks, .. } = reply;
    let (later, mut changes): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|change| change.sign == LATER);
    changes.extend(provider::port_changes_or_warning(
        &session.context,
        session.out,
        open_ports.as_ref(),
    ));
    changes.extend(provider::disk_change_or_warning(&session.context, session.out, disks));
    let drift = provider::drift_or_warning(&session.context, session.out);
    say_other_machines(&session.context, session.out).await;
    if session.out.json {
        let drift = drift.iter().map(|line| json::drift(line));
        session.out.document(
            &changes
                .iter()
                .chain(&later)
                .chain(&shared)
                .chain(&price)
                .chain(&reads(&modules))
                .map(json::planned)
                .chain(drift)
                .collect(),
        )?;
    } else {
        session.out.data(difference::lines(&changes, session.out.paint))?;
        session.out.data(difference::lines(&shared, session.out.paint))?;
        say_reads(session.out, &modules);
        later.iter().for_each(|change| {
            session.out.say(format!("later: {} {}", plain(&change.subject), plain(&change.detail)))
        });
        drift.iter().for_each(|line| session.out.say(format!("drift: {line}")));
    }
    if changes.is_empty() && drift.is_empty() {
        session.out.say("nothing to change");
        return Ok(Exit::Done);
    }
    if !changes.is_empty() {
        session.out.say(difference::summary(&changes));
    }
    Ok(Exit::Changes)
}

/// Asks the leader what these modules would change in a project.
///
/// # Errors
/// The script fails, or no leader answers.
pub async fn ask(
    client: &mut Client,
    project: &ProjectName,
    modules: &Modules,
) -> Result<v1::PlanReply, Failure> {
    let mut reply = ask_for_all(client, project, modules).await?;
    reply.changes.retain(|change| change.sign != LATER);
    Ok(reply)
}

/// Like [`ask`]. If an image needs a login that Docker has on this machine, offers to store that in
/// the cluster. `--yes` does not answer this: a script may have a personal login, or one that ends
/// in an hour.
pub async fn ask_with_logins(
    client: &mut Client,
    out: Out,
    project: &ProjectName,
    modules: &Modules,
) -> Result<v1::PlanReply, Failure> {
    let mut offered = BTreeSet::from([String::new()]);
    loop {
        let mut reply = send(client, project, modules).await?;
        let registry = reply.registry_without_login.clone();
        let login =
            offered.insert(registry.clone()).then(|| docker_logins::find(&registry)).flatten();
        if let Some((login, (user, _))) =
            login.as_ref().and_then(|login| Some((login, login.split_once(':')?)))
        {
            if !std::io::stdin().is_terminal() {
                out.say(plain(&format!(
                    "on a terminal, `disco` offers to give the cluster your `docker login` as \
                     {user} at {registry}"
                )));
            } else if prompt::ask(
                out,
                false,
                &format!(
                    "An image of {registry} cannot be read. Give the cluster your `docker login` \
                     as {user}?"
                ),
            )
            .await?
            {
                let set = v1::SecretSet {
                    name: format!("registry/{registry}"),
                    value: login.clone().into_bytes(),
                };
                client
                    .change(project, v1::project_write::Change::SecretSet(set))
                    .await
                    .map_err(|e| e.failure("cannot store the login"))?;
                continue;
            }
        }
        reply.changes.retain(|change| change.sign != LATER);
        return checked(reply, modules);
    }
}

/// Like [`ask`], but also returns the changes that happen later ([`LATER`]).
async fn ask_for_all(
    client: &mut Client,
    project: &ProjectName,
    modules: &Modules,
) -> Result<v1::PlanReply, Failure> {
    checked(send(client, project, modules).await?, modules)
}

async fn send(
    client: &mut Client,
    project: &ProjectName,
    modules: &Modules,
) -> Result<v1::PlanReply, Failure> {
    client.must_know(project).await.map_err(|e| e.failure("cannot plan").into_no())?;
    // Exit code 2 means "there are changes", so a failed plan must exit with 1.
    let planned = async {
        let request = taken_over::request(client, project, modules).await?;
        client.plan(request).await
    };
    planned.await.map_err(|e| e.failure("cannot plan").into_no())
}

/// These services and those that they need, by their names in the project. Fails if the cluster
/// would refuse one of them.
pub async fn with_dependencies(
    session: &mut ClusterSession,
    modules: &Modules,
    names: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let project = session.project()?;
    let mut modules = modules.clone();
    modules.choose(names, true);
    modules.scope.adds_dependencies = true;
    let planned = ask_with_logins(&mut session.client, session.out, &project, &modules).await?;
    Ok(planned.chosen.keys().map(|name| project.short_name(name).into_owned()).collect())
}

/// The orphan on whose volume this line starts another service.
pub fn sharing_orphan(change: &v1::PlannedChange) -> Option<String> {
    match PlannedChange::read(&change.coded.as_ref()?.into())? {
        PlannedChange::VolumeShared { orphan, .. } => Some(orphan),
        _ => None,
    }
}

fn checked(mut reply: v1::PlanReply, modules: &Modules) -> Result<v1::PlanReply, Failure> {
    // The cluster does not see the other profiles of a Compose file, whose services are no orphans.
    reply.changes.retain(|change| {
        sharing_orphan(change).is_none_or(|orphan| !modules.stack_services.contains_key(&orphan))
    });
    if !modules.scope.only.is_empty() && !reply.knows_scopes {
        let failure = Failure::negative("this cluster takes only all services at once")
            .coded(ErrorCode::own(NO_SCOPES));
        return Err(failure.hint("name none, or run `disco upgrade` and `disco upgrade --finish`"));
    }
    if reply.error.is_empty() {
        let is_unknown = |name: &&String| {
            !reply.chosen.keys().any(|full| ProjectName::of(full).short_name(full) == **name)
        };
        return modules
            .scope
            .only
            .iter()
            .find(is_unknown)
            .map_or(Ok(()), |name| Err(modules.no_service(name)))
            .map(|()| reply);
    }
    let failure = Failure::negative("the script failed").because(reply.error);
    // An earlier release does not know the options into which Compose files are turned.
    let is_older = modules.has_stacks && !reply.knows_compose;
    Err(failure.hint(if is_older {
        "Compose files need the cluster on this release: run `disco upgrade`"
    } else {
        "nothing was changed"
    }))
}

/// Says if client.js asks for other machines than the cluster launches.
async fn say_other_machines(context: &Context, out: Out) {
    let Some(site) = provider::of_folder(context)
        .ok()
        .filter(|site| site.launches_machines() && Script::is_there(context))
    else {
        return;
    };
    if let (Some(options), intent) = rehearsal::without_consent(context).await
        && !intent.instance_args.is_null()
        && site.wants_other_machines(context, &options, &intent.instance_args)
    {
        out.say(format!(
            "warning: client.js asks for other machines: `disco bootstrap` chooses them for new \
             launches, and {}",
            provider::REPLACE
        ));
    }
}

/// Says which bind mounts of the plan are shared with containers outside of the cluster.
///
/// # Errors
/// A service would be a second writer.
pub async fn check_writers(
    session: &mut ClusterSession,
    planned: &v1::PlanReply,
) -> Result<(), Failure> {
    let shared = neighbours::check_plan(&mut session.client, &session.context, planned).await?;
    difference::lines(&shared, Paint::stderr()).lines().for_each(|line| session.out.say(line));
    Ok(())
}

pub fn warn(out: Out, planned: &v1::PlanReply) {
    planned.warnings.iter().for_each(|warning| out.say(format!("warning: {}", plain(warning))));
}

/// What the modules take from outside of the project folder.
fn reads(modules: &Modules) -> Vec<v1::PlannedChange> {
    let variables: Vec<String> = modules.shell_variables.iter().cloned().collect();
    let shell = (!variables.is_empty()).then_some(PlannedChange::ShellRead { variables });
    let files = modules
        .outside_files
        .iter()
        .map(|path| PlannedChange::FileRead { path: path.display().to_string() });
    shell
        .into_iter()
        .chain(modules.variables.notes())
        .chain(files)
        .map(|read| proto::wire::to_proto::planned(&read))
        .collect()
}

pub fn say_reads(out: Out, modules: &Modules) {
    reads(modules)
        .iter()
        .for_each(|read| out.say(format!("{}: {}", read.subject, plain(&read.detail))));
}

/// Whether the plan adds this service.
pub fn is_added(changes: &[v1::PlannedChange], service: &str) -> bool {
    changes
        .iter()
        .any(|change| change.sign == "+" && difference::service(change).as_deref() == Some(service))
}
