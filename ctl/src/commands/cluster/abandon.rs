//! Keeps `disco node rm` from discarding data by surprise. Volumes and bind-mounted host folders
//! are lost together with their node, so the user confirms each such loss with `--abandon NAME`.

use crate::{
    cluster::client::Client,
    project::folder_copies::{Folders, has_own_files},
    render::volumes,
    terminal::{message::Failure, text::plain},
};
use disco_model::{
    base::shell,
    volumes::{host_paths::PathKind, ties::ConstraintKind},
};
use proto::v1::{self, write_request::Op};

/// Checks that the volumes and folders named with `--abandon` (`abandoned`) match the data that
/// would be lost with `node`.
///
/// `removal` is the list of writes that would remove the node. It is used only for dry runs.
///
/// # Errors
/// The node has files that `abandoned` does not name, or `abandoned` names files that are not
/// there.
pub(super) async fn check(
    client: &mut Client,
    status: &v1::Status,
    node: &v1::Node,
    abandoned: &[String],
    removal: &[Op],
) -> Result<(), Failure> {
    for name in abandoned {
        check_exists_on_node(client, status, node, name, removal).await?;
    }

    // The remaining checks list the node's files, so they need a node that still answers.
    if !node.is_alive() {
        return Ok(());
    }
    // Fail if services use data here that the user has not listed with `--abandon`.
    check_used_data_is_named(client, status, node, abandoned).await?;

    // The services of a bind-mounted folder may continue on another node's copy of that folder.
    // Unless the folder is abandoned, check that the copy lacks none of this node's files.
    let folders_to_keep = Folders::on(status, node).except(abandoned);
    folders_to_keep.check(client).await
}

/// Fails unless the `--abandon` argument `name` refers to a volume or folder on `node`, which
/// catches typing errors. `removal` is the list of writes that removes the node.
async fn check_exists_on_node(
    client: &mut Client,
    status: &v1::Status,
    node: &v1::Node,
    name: &str,
    removal: &[Op],
) -> Result<(), Failure> {
    // A folder that a service uses appears as a placement constraint, which is named by its path.
    let is_used_by_service =
        placement_constraints_on(status, node).any(|constraint| constraint.name == name);
    if is_used_by_service || volumes::on(status, &node.id).any(|volume| volume.name == name) {
        return Ok(());
    }

    // The status does not list the folders of removed services. But the cluster refuses a removal
    // that would lose such a folder. So make a dry run (`check_all`) without this `--abandon`.
    let mut remaining_writes = removal.to_vec();
    remaining_writes.retain(|op| !matches!(op, Op::PathAbandon(item) if item.path == name));
    let is_flag_unnecessary = client.check_all(&remaining_writes).await.is_ok();
    if is_flag_unnecessary {
        let reason = format!("no service has files in `{}` there", plain(name));
        return Err(Failure::negative(reason).hint("correct this --abandon, or leave it out"));
    }
    Ok(())
}

/// Fails if removing `node` would lose data that services use, and the user has not listed that
/// data with `--abandon` (`abandoned`).
async fn check_used_data_is_named(
    client: &mut Client,
    status: &v1::Status,
    node: &v1::Node,
    abandoned: &[String],
) -> Result<(), Failure> {
    let mut loses_bind_mount = false;
    // The volumes and folders that are in use, but are not listed with `--abandon`.
    let mut unnamed = Vec::new();
    for volume in used_volumes(status, node).filter(|item| !abandoned.contains(&item.name)) {
        let is_bind_mount = volume.name.starts_with('/');
        if is_bind_mount {
            // A folder that is known to be empty, or to be a network share, loses nothing.
            if has_own_files(client, node, &volume.name).await == Some(false) {
                continue;
            }
            loses_bind_mount = true;
        }
        unnamed.push(volume.name.as_str());
    }

    // If the user has given no `--abandon` at all and no bind mount is lost, the command's ordinary
    // confirmation is enough. Users' scripts rely on that when they pass only `--yes`.
    let is_confirmation_enough = abandoned.is_empty() && !loses_bind_mount;
    if unnamed.is_empty() || is_confirmation_enough {
        return Ok(());
    }
    let reason = format!("it has the current data of {}, which services use", unnamed.join(", "));
    Err(Failure::negative(reason).hint(format!(
        "`disco node drain {} --volumes` moves that data; to lose it, add `{}`",
        node.name,
        shell::flags("--abandon", &unnamed)
    )))
}

/// Returns warnings for the prompt that confirms the removal of `node`. A service with a bind mount
/// on that node will move to another node, where the same path may hold outdated files.
pub(super) async fn outdated_files_warnings(
    client: &mut Client,
    status: &v1::Status,
    node: &v1::Node,
) -> String {
    let mut text = String::new();
    for volume in used_volumes(status, node).filter(|volume| volume.name.starts_with('/')) {
        for other in status.servers().filter(|other| other.id != node.id && other.is_alive()) {
            // Ask whether that node has files at the path on its local disk. Warn too if it cannot
            // tell (`None`).
            let may_have_files = has_own_files(client, other, &volume.name).await.unwrap_or(true);
            if may_have_files {
                text += &format!(
                    " {} can then start on the files in {} on {}, which may be an old copy.",
                    volume.used_by.join(", "),
                    volume.name,
                    other.name
                );
            }
        }
    }
    text
}

/// Returns the data volumes and bind mounts on `node` that bind some service to that node.
fn used_volumes<'a>(
    status: &'a v1::Status,
    node: &'a v1::Node,
) -> impl Iterator<Item = &'a v1::Volume> {
    volumes::on(status, &node.id).filter(move |volume| {
        PathKind::classify(&volume.name) == PathKind::Data
            && placement_constraints_on(status, node)
                .any(|tie| tie.kind == ConstraintKind::Volume.as_str() && tie.name == volume.name)
    })
}

fn placement_constraints_on<'a>(
    status: &'a v1::Status,
    node: &'a v1::Node,
) -> impl Iterator<Item = &'a v1::Tie> {
    let all = status.services.iter().flat_map(|service| &service.ties);
    all.filter(move |tie| tie.nodes.contains(&node.id))
}
