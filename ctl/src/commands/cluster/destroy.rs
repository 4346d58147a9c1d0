//! `disco destroy`: deletes the cluster, even if no node answers any more.

use crate::args::GlobalFlags;
use crate::cluster::client::TimeLimits;
use crate::folder::context::Context;
use crate::project::Project;
use crate::project::steps;
use crate::provider::site_of;
use crate::render::volumes;
use crate::script::hooks::Script;
use crate::script::ops::Ops;
use crate::terminal::message::{Exit, Failure};
use crate::terminal::out::Out;
use crate::terminal::prompt::ask;
use crate::terminal::text::plain;
use proto::{Spawner, states::NodeState, v1};
use std::time::Duration;

/// Runs `disco destroy`: after confirmation, calls the `destroy` hook in client.js, shuts down the
/// machines that this folder has set up, and removes the cluster from the folder. Ends by naming
/// whatever could not be removed.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    yes: bool,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    // The folder has no cluster of its own if it lacks `.disco/`, or if it only runs a project on
    // this machine's shared node (`context.node`).
    if !context.disco().exists() || context.node.is_some() {
        out.say(format!("there is no cluster in {}: nothing to destroy", context.folder.display()));
        return Ok(Exit::Done);
    }

    // A local cluster may have a systemd unit from `disco autostart`. Find its path now, while the
    // folder still has the cluster's files, so that the unit can be removed at the end.
    let unit = crate::commands::projects::everyday::autostart::unit_of(&context);
    let mut project = Project::open(context.clone(), out, spawner, site_of)?;
    // `settled` is `None` if no cluster was ever created in this folder.
    let name = project.settled.as_ref().map(|site| site.cluster.name.clone());

    // Messages about what will survive, such as nodes that were installed from another folder.
    let mut leftovers = Vec::new();
    if let Some(name) = &name {
        leftovers = confirm(&mut project, &context, out, name, yes).await?;
    }

    // Run the hook in client.js while the machines still exist.
    let ops = Ops::new(project, yes);
    if name.is_some() {
        let mut project = ops.project().await;
        // Fail if the provider does not list the machines, as with another account's credentials.
        project.backend()?.check_is_visible(&mut project).await?;
        drop(project);
        run_hook(&context, &ops).await?;
    }
    leftovers.extend(steps::destroy(&mut *ops.project().await).await?);

    let project = ops.into_project();
    let progress = project.progress;
    project.remove()?;
    if let Some(Err(failure)) =
        unit.as_deref().map(crate::commands::projects::everyday::autostart::remove)
    {
        out.say(format!("warning: {}", failure.in_one_line()));
    }

    let Some(name) = name else { return Ok(Exit::Done) };
    if leftovers.is_empty() {
        progress.line(format!("cluster {name} is destroyed"));
    } else {
        leftovers.iter().for_each(|line| progress.line(line));
        progress.line(format!(
            "`disco` has shut down the machines of this folder, and removed cluster {name} from \
             the folder"
        ));
    }
    Ok(Exit::Done)
}

/// Shows what destroying the cluster `name` deletes, and asks for confirmation unless `yes` is set.
/// Returns a message for each node that will keep running.
async fn confirm(
    project: &mut Project,
    context: &Context,
    out: Out,
    name: &str,
    yes: bool,
) -> Result<Vec<String>, Failure> {
    let status = project
        .status(TimeLimits {
            if_reachable: Duration::from_secs(5),
            if_unreachable: Duration::from_secs(1),
        })
        .await;
    // Continue without a status if necessary: there may be no leader, or this folder may never
    // have received a certificate.
    let status = status.ok().flatten();
    let data = status.as_ref().map_or_else(
        || {
            "all data, with all volumes (the cluster does not answer, so their names are \
             unknown)"
                .into()
        },
        all_data,
    );

    let leftovers = nodes_left_running(project, status.as_ref())?;
    leftovers.iter().for_each(|line| out.say(line));
    if let Some(status) = status.as_ref().filter(|status| status.bucket_lacks_images) {
        let names: Vec<&str> = status.images.iter().map(|image| image.name.as_str()).collect();
        out.say(format!(
            "warning: the backup destination may lack these images and files, so keep their \
             sources for a restore: {}",
            plain(&names.join(", "))
        ));
        if !yes {
            out.say("answer no and run `disco status` to see why they are not stored yet");
        }
    }

    let disks = project.backend()?.data_disks(context)?.join(", ");
    let disks = if disks.is_empty() { disks } else { format!(", including the data on {disks}") };
    let question = format!(
        "Destroy cluster `{name}` in {}, every instance and {data}{disks}?",
        context.folder.display()
    );
    if !ask(out, yes, &question).await? {
        return Err(Failure::negative("nothing was destroyed"));
    }
    Ok(leftovers)
}

/// Returns one message for each node that will keep running after `disco destroy`, because it was
/// not installed from this folder. Without a `status`, the list is empty.
fn nodes_left_running(
    project: &mut Project,
    status: Option<&v1::Status>,
) -> Result<Vec<String>, Failure> {
    let provider = project.backend()?;
    let mut messages = Vec::new();
    let may_run = |node: &&v1::Node| !(node.is(NodeState::Left) || node.is(NodeState::Lost));
    for node in status.into_iter().flat_map(|status| &status.nodes).filter(may_run) {
        // `ends` returns whether `disco destroy` would shut this node down.
        if !provider.ends(&project.context, node)? {
            messages.push(format!(
                "node {} at {} keeps running: it was not installed from this folder",
                node.name, node.address
            ));
        }
    }
    Ok(messages)
}

/// Describes the data that will be deleted, for the confirmation question. The user must see the
/// names of the volumes.
fn all_data(status: &v1::Status) -> String {
    // A volume whose name begins with `/` is a folder of the node's machine (a bind mount).
    // `disco destroy` does not delete such folders.
    let volumes = status.volumes.iter().filter(|volume| !volume.name.starts_with('/'));
    let disks = status.given_up_volumes.iter().filter(|old| old.disk.is_some());
    let disks = disks.map(|old| {
        format!("{} on {} (in the trash)", volumes::numbered(old), volumes::place_of(old, status))
    });
    let named: Vec<String> =
        volumes.map(|volume| volumes::describe_for_prompt(volume, status)).chain(disks).collect();
    if named.is_empty() { "all data".into() } else { format!("all data: {}", named.join(", ")) }
}

/// Calls the `destroy(cluster)` hook in client.js, if there is one. The hook runs before `disco`
/// terminates any machine, so that after a failure of the hook, the next `disco destroy` can call
/// it again.
async fn run_hook(context: &Context, ops: &Ops) -> Result<(), Failure> {
    // Skip the hook in a drill (a trial restore). Its client.js may be a copy of the real
    // cluster's, so the hook could delete resources of that cluster.
    if !Script::is_there(context) || context.is_drill() {
        return Ok(());
    }
    let hint = "correct it, or rename client.js to destroy the cluster without its hook";
    let mut script = Script::load(context, ops).await.map_err(|f| f.hint(hint))?;
    if !script.has("destroy") {
        return Ok(());
    }
    script.init(ops).await.map_err(|f| f.hint(hint))?;
    script.call("destroy", ops).await.map_err(|f| f.hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_names_the_volumes_that_are_deleted() {
        let volume = |name: &str, used_by: &[&str]| v1::Volume {
            name: name.into(),
            node: "n1".into(),
            used_by: used_by.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        };
        let mut status = v1::Status::default();
        assert_eq!(all_data(&status), "all data");
        status.volumes =
            vec![volume("/mnt/photos", &["web"]), volume("data", &["db"]), volume("old", &[])];
        assert_eq!(
            all_data(&status),
            "all data: volume data on n1 (used by db), volume old on n1 (not used)"
        );
    }
}
