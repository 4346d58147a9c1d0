//! Lets a folder adopt a project that already exists on this machine's node, after a restore or
//! from another folder. The project must keep its data and its backups.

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

/// Prepares the folder to adopt `project`. `home` is the folder of the machine's node. With
/// `wants_script`, a folder without a cluster.js gets the project's, which says where backups go.
pub(super) async fn project(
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
    if !status.projects.iter().any(|known| known.name == project.name() && known.version > 0) {
        return Ok(());
    }

    // Ask before leaving data behind in a bind mount of the previous folder.
    let stored = BTreeMap::from_iter(fetch::read(&mut session, project, None).await?.modules);
    for (path, old) in FileList::of(&stored).on_node {
        let new = plain_path(&context.folder.join(&path));
        if !has_data(Path::new(&old)) || has_data(&new) {
            continue;
        }
        let left = plain(&format!("{path} of project `{project}` has its data in {old}"));
        let question =
            format!("{left}. Leave that data behind, and start with an EMPTY folder here?");
        // `--yes` is no answer, because it does not name the folder.
        if !io::stdin().is_terminal() || !ask(out, false, &question).await? {
            let way = format!(
                "move that folder to {} first, or answer on a terminal to start with an empty \
                 folder",
                new.display()
            );
            return Err(Failure::negative(format!("nothing was changed: {left}")).hint(plain(&way)));
        }
    }

    if wants_script && has_own_script(&stored) && !Modules::are_there(context) {
        fetch::write_missing(&mut session, project, context).await?;
    }
    Ok(())
}

/// Whether the modules of a version came from a cluster.js that `disco up` had put into the folder.
pub fn has_own_script(files: &BTreeMap<String, String>) -> bool {
    files.get(ENTRY).is_some_and(|script| {
        modules::stacks_of(script).iter().any(|(_, reading)| reading.at_localhost)
    })
}

fn has_data(folder: &Path) -> bool {
    match fs::read_dir(folder) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| PLACEHOLDERS.iter().all(|name| entry.file_name() != *name)),
        // A database keeps others out of its folder.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}
