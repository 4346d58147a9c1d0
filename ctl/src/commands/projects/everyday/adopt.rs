//! Lets a folder adopt a project that already exists on this machine's node, the single local node
//! that runs all of the user's Compose folders. That happens if the project was restored from a
//! backup, or was started from another folder. The project must keep its data and its backups.
//!
//! The node stores each project's configuration files, called "modules". The main one is the script
//! cluster.js, which declares the services and says where backups go.

use crate::{
    args::GlobalFlags,
    commands::{projects::fetch, session::ClusterSession},
    folder::{
        context::Context,
        modules::{self, ENTRY, Modules},
    },
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
        prompt::ask,
        text::plain,
    },
};
use disco_compose::plain_path;
use disco_model::{
    projects::project::ProjectName,
    volumes::local_files::{FileList, PLACEHOLDERS},
};
use proto::Spawner;
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind, IsTerminal as _},
    path::Path,
};

/// Prepares this folder to take over `project`, if this machine's node already has a project of
/// that name. `home` is the node's own folder.
///
/// With `wants_script`, a folder without a cluster.js gets the project's stored one, because it
/// says where backups go.
///
/// # Errors
/// The project has data in a bind mount of its previous folder, and the user does not agree to
/// leave it behind.
pub(super) async fn existing_project(
    home: &Path,
    context: &Context,
    out: Out,
    spawner: &Spawner,
    project: &ProjectName,
    wants_script: bool,
) -> Result<(), Failure> {
    let flags = GlobalFlags { dir: Some(home.into()), ..Default::default() };
    let mut session = ClusterSession::open(&flags, out, spawner)?;
    let status = session.client.status(false).await.context(fetch::CANNOT)?;
    // A project with version 0 has never been deployed, so there is nothing to take over.
    if !status.projects.iter().any(|listed| listed.name == project.name() && listed.version > 0) {
        return Ok(());
    }

    // Ask before leaving data behind in a bind mount of the previous folder, like `./data`.
    let stored_modules =
        BTreeMap::from_iter(fetch::read(&mut session, project, None).await?.modules);
    // The stored files record where each mount is on the node, as in `./data` → `/old/folder/data`.
    let relative_to_absolute_paths = FileList::from_modules(&stored_modules).on_node;
    for (path, old_path) in relative_to_absolute_paths {
        let new_path = plain_path(&context.folder.join(&path));
        if !has_data(Path::new(&old_path)) || has_data(&new_path) {
            continue;
        }
        let data_location =
            plain(&format!("{path} of project `{project}` has its data in {old_path}"));
        let question = format!(
            "{data_location}. Leave that data behind, and start with an EMPTY folder here?"
        );

        // Ask even with `--yes`: whoever passed that flag did not know about this data.
        if !io::stdin().is_terminal() || !ask(out, false, &question).await? {
            let advice = format!(
                "move that folder to {} first, or answer on a terminal to start with an empty \
                 folder",
                new_path.display()
            );
            return Err(Failure::negative(format!("nothing was changed: {data_location}"))
                .hint(plain(&advice)));
        }
    }

    // If the project's previous folder had a cluster.js (`has_own_script`) and this folder has none
    // (`Modules::are_there`), download it, along with the other stored files that are missing here.
    if wants_script && has_own_script(&stored_modules) && !Modules::are_there(context) {
        fetch::write_missing(&mut session, project, context).await?;
    }
    Ok(())
}

/// Returns whether the stored `files` of a version have a cluster.js like the one that `disco up`
/// writes into a folder. It is recognized by a Compose import that binds its ports to localhost.
pub fn has_own_script(files: &BTreeMap<String, String>) -> bool {
    files.get(ENTRY).is_some_and(|script| {
        modules::stacks_of(script).iter().any(|(_, reading)| reading.binds_ports_to_localhost)
    })
}

/// Returns whether `folder` holds anything but placeholder files, or cannot be read for lack of
/// permission.
fn has_data(folder: &Path) -> bool {
    match fs::read_dir(folder) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| PLACEHOLDERS.iter().all(|name| entry.file_name() != *name)),
        // A database makes its data folder unreadable for other users.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}
