//! The last step of a bootstrap: sends this folder's modules (cluster.js and the files that it
//! imports) to the cluster, and waits until the declared services run.
//!
//! A second bootstrap must not undo a rollback or a change that an administrator made by hand. So
//! this step sends the modules only if the cluster has none yet, or if they have changed since this
//! folder last sent them. If the project has services, it asks first.

use crate::{
    cluster::{
        client::CallError, local_files::LocalFiles, local_images::send_changed, rollout,
        taken_over, variables, version,
    },
    folder::{modules, modules::Modules},
    project::{Project as Folder, bucket, disks, ports},
    render::plan as difference,
    terminal::{
        message::Failure,
        prompt::ask,
        text::{Paint, plain},
    },
};
use disco_model::projects::project::ProjectName;
use proto::v1;
use std::io::{self, IsTerminal as _};

const STEP: &str = "load cluster.js";
const KEEPS: &str = "the cluster keeps its services; `disco plan` shows what this folder's \
                     cluster.js would change, `disco apply` changes it";

/// # Errors
/// The script fails (the error names file and line), or a declared service does not run. The
/// cluster itself keeps running.
pub async fn run(folder: &mut Folder, modules: &Modules) -> Result<(), Failure> {
    let project = modules::project(&folder.context)?;
    let Some(status) =
        folder.status_if_any().await.map_err(|failure| failure.inside("cannot load cluster.js"))?
    else {
        return Ok(());
    };
    let context = folder.context.clone();
    let complete = variables::modules(folder.cluster_client()?, &context, &project).await;
    let modules = complete.as_ref().unwrap_or(modules);
    let runs_modules = rollout::script_of(&status, &project).version != 0;
    let pushed = folder.context.pushed()?;
    // After a takeover or a restore, the cluster runs services that this folder did not send. The
    // user must see the difference before `disco` replaces these services.
    let mut is_new = !runs_modules || pushed.as_deref() != Some(modules.digest().as_str());
    let must_ask = status.services.iter().any(|service| project.owns(&service.name));
    let cannot_ask = must_ask && !folder.consent.yes && !io::stdin().is_terminal();
    if (is_new && cannot_ask)
        || (runs_modules && pushed.is_none() && (folder.has_taken_over() || folder.is_restored()))
    {
        folder.progress.line(KEEPS);
        return Ok(());
    }
    if is_new {
        if let Err(failure) = &complete {
            return Err(failure.clone());
        }
        // The leader's word is not enough, because a compromised leader may claim that the cluster
        // has no modules.
        let is_first = pushed.is_none() && !folder.has_taken_over() && !has_modules(&status);
        folder.begin(STEP)?;
        let outcome = push(folder, &project, modules, is_first, must_ask).await;
        is_new = folder
            .end(STEP, outcome, |version| {
                version.map(|index| index.to_string()).unwrap_or_default()
            })?
            .is_some();
    }
    let loaded = wait(folder, &project, modules, is_new).await;
    loaded.map_err(|failure| {
        if folder.cluster_client().is_ok_and(|client| client.is_overloaded()) {
            return failure;
        }
        failure.hint("the cluster keeps running; remove this cause and run `disco apply`")
    })
}

/// Sends the local images and files that the script refers to. Adds the list of these files to
/// `modules`. Returns the plan.
///
/// # Errors
/// The script fails, or an image or a file is missing or refused.
pub async fn send_local(
    folder: &mut Folder,
    project: &ProjectName,
    modules: &mut Modules,
) -> Result<v1::PlanReply, Failure> {
    let context = folder.context.clone();
    let out = folder.out;
    let client = folder.cluster_client()?;
    let cannot = |error: CallError| error.failure("the cluster cannot run cluster.js");
    let request = taken_over::request(client, project, modules).await.map_err(cannot)?;
    let mut planned = client.plan(request).await.map_err(cannot)?;
    let is_complete = planned.local_images.is_empty() && planned.local_files.is_empty();
    let is_any_new = send_changed(client, &context, out, project, modules, &planned, true).await?;
    LocalFiles::pack(&context, out, &planned, modules).await?.send(client, out, project).await?;
    if !is_complete || is_any_new {
        let request = taken_over::request(client, project, modules).await.map_err(cannot)?;
        planned = client.plan(request).await.map_err(cannot)?;
    }
    Ok(planned)
}

/// The disks that a script declares, if any.
fn wanted_disks(planned: &v1::PlanReply) -> Option<v1::WantedDisks> {
    planned.disks.filter(|wanted| planned.error.is_empty() && wanted.largest_gib > 0)
}

/// Whether any project has sent modules to the cluster.
fn has_modules(status: &v1::Status) -> bool {
    status.script_version != 0 || status.projects.iter().any(|project| project.version != 0)
}

/// Returns the log index of the version, unless the user has refused it.
async fn push(
    folder: &mut Folder,
    project: &ProjectName,
    modules: &Modules,
    is_first: bool,
    must_ask: bool,
) -> Result<Option<u64>, Failure> {
    let mut modules = modules.clone();
    let context = folder.context.clone();
    let out = folder.out;
    let status = folder
        .cluster_client()?
        .status(false)
        .await
        .map_err(|e| e.failure("cannot read the cluster's status"))?;
    modules.check_protections(folder.out, |name| {
        status.services.iter().any(|service| service.name == project.full_name(name))
    })?;
    let planned = send_local(folder, project, &mut modules).await?;
    planned
        .warnings
        .iter()
        .for_each(|warning| folder.progress.line(format!("warning: {}", plain(warning))));
    if let Some(highest) = super::price::highest(folder.kind(), &folder.context, &planned) {
        folder.progress.line(super::price::line(&highest));
    }
    if must_ask && !planned.changes.is_empty() {
        folder.out.say(difference::lines(&planned.changes, Paint::stderr()).trim_end());
        let client = folder.cluster_client()?;
        if let Some(unseen) = version::unseen(client, &context, project, &modules, true).await {
            out.say(format!("warning: {unseen}"));
        }
        if !ask(
            folder.out,
            folder.consent.yes,
            &format!("Also apply cluster.js: {}?", difference::summary(&planned.changes)),
        )
        .await?
        {
            folder.progress.line(KEEPS);
            return Ok(None);
        }
    }
    if let Some(wanted) = wanted_disks(&planned) {
        // The leader names the size of the disks, and a bootstrap shows no plan. So the nodes' role
        // changes only for the cluster's first modules: until then, the leader has run only the
        // scripts of this folder.
        let permit_or_check = if is_first { disks::permit } else { disks::check };
        permit_or_check(folder.kind(), &folder.context, wanted, |line| folder.progress.line(line));
    }
    if let Some(name) = bucket::added(&planned.changes)
        && planned.error.is_empty()
    {
        // The leader names the bucket, too.
        if !is_first {
            return Err(Failure::negative(format!("cluster.js adds bucket {}", plain(&name)))
                .hint("`disco apply` shows and makes it"));
        }
        bucket::make(folder.kind()?, &folder.context, &name, |line| folder.progress.line(line))?;
    }
    let sent = version::send(folder.cluster_client()?, project, &modules, &planned).await;
    let index = sent.map_err(|e| e.failure("the cluster does not accept cluster.js"))?;
    folder.context.write_pushed(&modules.digest())?;
    variables::remember(&context, project, &modules)?;
    version::note_seen(folder.cluster_client()?, &context, out, project, None).await;
    Ok(Some(index))
}

/// If `new` is true, the modules were just sent, and a service that does not run is an error.
/// Otherwise `disco` only prints a line about such a service.
async fn wait(
    folder: &mut Folder,
    project: &ProjectName,
    modules: &Modules,
    new: bool,
) -> Result<(), Failure> {
    let progress = folder.progress;
    let client = folder.cluster_client()?;
    let status =
        client.status(false).await.map_err(|e| e.failure("cannot read the cluster's status"))?;
    let version = rollout::script_of(&status, project).version;
    let status = rollout::until_loaded(client, project, version).await?;
    if new {
        progress.line(format!("loaded {}", modules.summary()));
    }
    ports::change(folder.kind(), &folder.context, status.open_ports.as_ref(), |line| {
        progress.line(line)
    });
    let client = folder.cluster_client()?;
    let awaited = rollout::scope::declared(&status, project)
        .filter(|service| new || service.condition().trouble().is_none());
    let changed = awaited.map(|service| service.name.clone()).collect();
    let wait = rollout::Wait { version: Some((project, version)), changed, ..Default::default() };
    match rollout::until_settled(client, &wait, |words| progress.line(words)).await {
        Err(failure) if !new => progress.line(failure.in_one_line()),
        rolled => drop(rolled?),
    }
    Ok(())
}
