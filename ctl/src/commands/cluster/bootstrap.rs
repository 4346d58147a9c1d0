//! `disco bootstrap`: creates a cluster, or continues an interrupted bootstrap.
//!
//! The user's folder has two scripts. client.js runs on this machine and sets up the cluster's
//! machines through a provider, such as AWS or SSH. cluster.js declares the services.
//!
//! The command may be run again on an existing cluster. `disco restore` also uses this code, to
//! create a cluster that is then filled from a backup (`project.backup`).

use crate::args::GlobalFlags;
use crate::cluster::client::CONNECT_HINT;
use crate::commands::projects::apply;
use crate::folder::context::Context;
use crate::folder::modules::Modules;
use crate::project::Project;
use crate::project::admission;
use crate::project::take_over::ConsentFlags;
use crate::provider::site_of;
use crate::render::{json, status as screen};
use crate::script::hooks::Script;
use crate::script::ops::Ops;
use crate::script::rehearsal;
use crate::terminal::message::{Exit, Failure};
use crate::terminal::out::Out;
use crate::terminal::text::Paint;
use proto::Spawner;

/// Runs `disco bootstrap`: runs client.js to create the cluster or finish creating it, applies
/// cluster.js, and prints a summary of the status.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    consent: ConsentFlags,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    // Before creating anything, even the lock file, check that client.js exists.
    Script::must_be_there(&context)?;
    // `site_of` looks up a provider's implementation by its name.
    let mut project = Project::open(context, out, spawner, site_of)?;
    project.consent = consent;
    // `pushed` returns the digest of the cluster.js that this folder has last deployed. Without
    // one, the cluster counts as new.
    let is_new = project.context.pushed()?.is_none();
    // Run client.js to create the machines. The argument `true` also deploys cluster.js.
    let mut project = run_scripts(project, true).await?;
    let context = project.context.clone();
    if is_new && let Some(client) = project.client()? {
        super::backup_file::offer_passphrase(client, &context, out).await;
    }
    let exit = show(&mut project).await?;

    // The user may have agreed to firewall changes that lock this machine out. Close those address
    // ranges only now, because the steps above needed the access.
    let address_ranges = std::mem::take(&mut project.ranges_to_close_at_end);
    if !address_ranges.is_empty() {
        project.backend()?.close_access(&mut project, &address_ranges)?;
    }
    Ok(exit)
}

/// Runs client.js. If `applies_cluster_js` is true, also sends cluster.js to the cluster
/// afterwards.
///
/// If a step fails after a restore has already sent its backup, the failure is only printed and
/// stored in `failed_step`, so that the restore can continue. Any other failure is returned.
pub(in crate::commands) async fn run_scripts(
    project: Project,
    applies_cluster_js: bool,
) -> Result<Project, Failure> {
    let context = project.context.clone();
    let yes = project.consent.yes;
    let ops = Ops::new(project, yes);
    let outcome = work(&context, &ops, applies_cluster_js).await;
    let mut project = ops.into_project();
    // Address ranges that the user has agreed to close are closed only at the end of a successful
    // `disco bootstrap`. After a failure or in a restore they stay open, so warn.
    if (outcome.is_err() || !applies_cluster_js) && !project.ranges_to_close_at_end.is_empty() {
        project.progress.line(format!(
            "warning: the nodes' port stays open to {} until a `disco bootstrap` succeeds",
            project.ranges_to_close_at_end.join(", ")
        ));
    }
    if let Err(failure) = outcome {
        if project.restored.is_none() {
            project.leave_no_trace();
            return Err(failure);
        }
        project.progress.line(format!("warning: {}", failure.in_one_line()));
        project.failed_step = Some(failure);
    }
    Ok(project)
}

/// Prints the first line of the cluster's status, and what the loss of a node would break. With
/// `--json`, prints the whole status instead.
pub(in crate::commands) async fn show(project: &mut Project) -> Result<Exit, Failure> {
    let out = project.out;
    let Some(status) = project.status_if_any().await? else {
        project.progress.line("client.js finished without creating a cluster");
        return Ok(Exit::Done);
    };
    project.save_manager_addresses(&status)?;
    if out.json {
        out.document(&json::status(&status))?;
    } else {
        project.progress.line(screen::headline(&status, Paint::off()).trim_end());
        if let Some(client) = project.client()? {
            let notes = super::losses::notes(client, &status).await;
            for note in notes {
                project.progress.line(note);
            }
        }
    }
    Ok(Exit::Done)
}

/// Reads the folder's modules: cluster.js and the files that it imports.
///
/// If that fails only because variables are not set, and the folder has no cluster, it may be a
/// fresh clone of a project that is already deployed. The error then suggests `disco connect`.
pub(in crate::commands) fn modules(context: &Context) -> Result<Modules, Failure> {
    Modules::collect(context).map_err(|failure| {
        let may_be_clone = context.cluster() == Ok(None) && Modules::outline(context).is_ok();
        if !may_be_clone {
            return failure;
        }
        failure.hint(format!(
            "{CONNECT_HINT}. If the cluster's folder is lost, move cluster.js aside while `disco \
             bootstrap` takes the cluster over"
        ))
    })
}

/// Runs the `bootstrap()` function of client.js, which sets up the machines. Then deploys
/// cluster.js, if `applies_cluster_js` is true.
///
/// The scripts are read and checked before anything is created, so that a faulty script changes
/// nothing. `ops.project()` gives access to the state of the user's folder and its cluster.
async fn work(context: &Context, ops: &Ops, applies_cluster_js: bool) -> Result<(), Failure> {
    let modules = if applies_cluster_js && Modules::are_there(context) {
        Some(modules(context)?)
    } else {
        None
    };
    if let Some(modules) = &modules {
        modules.warn(ops.project().await.out);
    }

    let mut script = Script::load(context, ops).await?;
    script.require("bootstrap", "export async function bootstrap(cluster) { … }")?;

    // The script's `init()` returns the cluster's options, such as its name and provider.
    let options = script.init(ops).await?;

    {
        // When restoring, the options must suit the backup. For example, the names must match.
        let mut project = ops.project().await;
        project.check_restored_options(&options)?;

        // Look up the provider by its name. It stores the options, and recovers from an interrupted
        // earlier run.
        let provider = site_of(&options.provider)?;
        provider.pick_up(&mut project, &options).await?;

        // Stop if this folder has just adopted an existing cluster. Its newly written client.js may
        // ask for fewer machines, and running it would terminate the others.
        if project.skips_steps {
            return Ok(());
        }

        // When restoring, record on disk that the restore has begun. A plain bootstrap fails here
        // if it finds an unfinished restore, because services would start with empty volumes.
        project.begin_restore()?;
        // If the cluster exists already, start its nodes and renew our certificate as needed.
        admission::regain(&mut project).await?;

        // On an existing cloud cluster, pick up changes to the machine type in client.js.
        // `client()` returns an API client only once this folder has a certificate from its
        // cluster.
        let is_restore = project.backup.is_some();
        if project.backend()?.launches_machines() && !is_restore && project.client()?.is_some() {
            ops.machine_choice.begin(&mut project, &options).await?;
        }

        // Send the cluster the setup script for new machines, if that has changed.
        crate::project::steps::send_setup(&mut project).await?;

        // Some providers check the account's quotas before they create a cluster. Tell them which
        // machines client.js is going to ask for (`intent`), as found by a dry run of the script.
        if project.backend()?.checks_intent() && project.client()?.is_none() {
            project.intent = rehearsal::foresee(context).await;
        }
    }

    // Call the script's `bootstrap()`, and then deploy cluster.js if it was read above.
    let outcome = steps(&mut script, ops, modules.as_ref()).await;
    if outcome.is_err() {
        warn_of_billed_resources(&mut *ops.project().await);
    }
    outcome
}

/// After a failed bootstrap, names the provider's resources that still exist and cost money.
fn warn_of_billed_resources(project: &mut Project) {
    let billed = project.backend().map(|site| site.billed(project)).unwrap_or_default();
    if !billed.is_empty() {
        let advice =
            "`disco bootstrap` continues the setup, `disco destroy` deletes these resources";
        project
            .progress
            .line(format!("this stays and costs money: {}; {advice}", billed.join(", ")));
    }
}

/// Calls `bootstrap()` in client.js, and then deploys `modules` (cluster.js and its imports), if
/// given.
async fn steps(script: &mut Script, ops: &Ops, modules: Option<&Modules>) -> Result<(), Failure> {
    script.call("bootstrap", ops).await?;
    // On an existing cluster, the script may have skipped its `start_instance()` call. Still apply
    // the arguments of that call, so that future machines use them.
    ops.machine_choice.apply_skipped(&mut *ops.project().await).await?;
    match modules {
        Some(modules) => apply::bootstrap::run(&mut *ops.project().await, modules).await,
        None => Ok(()),
    }
}
