//! `disco ls`: the tasks of all nodes on this machine, whichever folder or user has started them.

use super::ps::state_of;
use crate::{
    args::GlobalFlags,
    cluster::client::{Client, TimeLimits},
    folder::{
        context::Context,
        machine::Machine,
        other_nodes::{self, LocalCluster, user_name},
    },
    render::services::ports,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        table::Table,
    },
};
use disco_model::projects::project::ProjectName;
use disco_os::syscall::effective_uid;
use disco_provider::unit::DATA_DIR;
use proto::{Spawner, v1};
use serde_json::json;
use std::{path::Path, time::Duration};

/// Runs `disco ls`: lists the tasks of all nodes on this machine, whichever folder or user has
/// started them. A node that cannot be read causes a warning and a failing exit code.
pub async fn run(out: Out, spawner: &Spawner) -> Result<Exit, Failure> {
    // Besides the users' local clusters, there may be a node that is installed system-wide.
    let mut clusters = other_nodes::running();
    if Path::new(DATA_DIR).exists() {
        clusters.insert(LocalCluster { uid: 0, folder: DATA_DIR.into() });
    }

    let mut table = Table::new(&["TASK", "IMAGE", "STATE", "PORTS", "USER", "FOLDER"]);
    let mut document = Vec::new();
    let mut exit = Exit::Done;
    for cluster in clusters {
        let user = user_name(cluster.uid);
        let services = services_here(&cluster, spawner).await.unwrap_or_else(|failure| {
            let (folder, reason) = (cluster.folder.display(), failure.in_one_line());
            out.say(format!("warning: the tasks of {user} in {folder} are missing: {reason}"));
            exit = Exit::No;
            Vec::new()
        });

        // Several project folders may share one node. Show the folder that owns each project.
        let owners = Machine { folder: cluster.folder.clone() }.owners();
        for service in &services {
            let owner = owners.get(ProjectName::from_full_name(&service.name).name());
            let folder = owner.map_or(&cluster.folder, |owner| &owner.folder).display().to_string();
            for task in &service.tasks {
                let (image, state) = (&service.image_name, state_of(task));
                table.row(&[&task.id, image, state, &ports(task), &user, &folder]);
                document.push(json!({ "task": task.id, "image": image, "state": state, "ports": task.ports, "user": user, "folder": folder }));
            }
        }
    }

    if out.json {
        out.document(&document.into())?;
    } else {
        out.data(table.render(|heading| out.paint.dim(heading), |_, cell| cell.to_owned()))?;
    }
    Ok(exit)
}

/// Returns the cluster's services, with their tasks on this machine. Writes nothing to the
/// cluster's folder, which may belong to another user.
async fn services_here(
    cluster: &LocalCluster,
    spawner: &Spawner,
) -> Result<Vec<v1::Service>, Failure> {
    const CANNOT: &str = "its node does not answer";
    // Only root and the cluster's owner may list its services.
    if ![0, cluster.uid].contains(&effective_uid()) {
        return Err(Failure::negative("`sudo disco ls` shows them"));
    }
    // A node is either installed system-wide, and then reached through its control socket, or
    // belongs to a cluster that a user runs from a folder, entirely on this machine.
    let is_installed = cluster.folder == Path::new(DATA_DIR);
    let socket = is_installed.then(|| cluster.folder.join("control.sock"));
    let flags = GlobalFlags { dir: Some(cluster.folder.clone()), socket, ..Default::default() };
    let mut client = Client::open(&Context::new(&flags)?, spawner)?;
    client.set_time_limits(TimeLimits {
        if_reachable: Duration::from_secs(15),
        if_unreachable: Duration::from_secs(2),
    });

    // With `allow_stale`, the node answers from its own state, without asking the cluster's leader.
    // That is enough for a cluster that runs entirely on this machine.
    let allow_stale = !is_installed;
    let mut services = client.status(allow_stale).await.context(CANNOT)?.services;

    // An installed node may be part of a cluster of several machines, so keep only its own tasks.
    if is_installed {
        // Ask the node for its own id. An empty id in the request means the node that answers.
        let node = client.machine("", None).await.context(CANNOT)?.node;
        for service in &mut services {
            service.tasks.retain(|task| task.node == node);
        }
    }
    Ok(services)
}
