//! Sets up what `disco up`, `run` and `build` need in the user's project directory ("folder"): a
//! running cluster, and two scripts.
//!
//! client.js says which machines the cluster has, and runs on the user's machine. cluster.js
//! declares the services. It and the files that it imports are called the project's "modules".

use super::adopt;
use crate::{
    args::{GlobalFlags, table::ComposeFiles},
    cluster::client::{Client, TimeLimits},
    commands::{
        cluster::bootstrap,
        projects::{add, init},
        session::ClusterSession,
    },
    folder::{
        call::{default_file, files_of_env_file, no_file},
        context::Context,
        files::replace_file,
        guard::STATE_FOLDER,
        machine::{FOLLOWS_ENV_FILE, Machine, Owner},
        modules,
        modules::Modules,
    },
    project::{Project, admission, take_over::ConsentFlags},
    provider::{local, site_of},
    script::hooks::Script,
    terminal::{
        compact,
        message::{Failure, FailureContext as _},
        meter::ProgressBar,
        out::Out,
        prompt::ask,
    },
};
use disco_model::projects::project::ProjectName;
use proto::{Spawner, v1};
use std::{fs, io::IsTerminal as _, path::Path, time::Duration};

/// A folder's cluster after [`cluster`] or [`start`] has made sure that it runs.
#[derive(Default)]
pub struct Prepared {
    /// Whether this command has created the cluster.
    pub is_new: bool,
    /// The client that has found the cluster running, with its open connection.
    client: Option<Box<Client>>,
}

impl Prepared {
    /// Opens a session with the cluster, without a second handshake if there is a connection.
    /// `global` must select the cluster that was prepared.
    pub fn into_session(
        self,
        global: &GlobalFlags,
        out: Out,
        spawner: &Spawner,
    ) -> Result<ClusterSession, Failure> {
        match self.client {
            Some(client) => {
                Ok(ClusterSession { out, context: Context::new(global)?, client: *client })
            }
            None => ClusterSession::open(global, out, spawner),
        }
    }
}

/// Makes sure that the folder has a running cluster, for commands like `up`.
///
/// A plain Compose folder becomes a project on this machine's shared node, which is started if
/// necessary. Any other folder uses a cluster of its own. A folder without a cluster.js usually
/// gets one, which imports `compose_files`.
///
/// # Errors
/// The folder's files are invalid, its project's name belongs to another folder, or the cluster
/// cannot be started.
pub async fn cluster(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    compose_files: ComposeFiles,
    yes: bool,
) -> Result<Prepared, Failure> {
    // The steps below may leave a progress line on the terminal. Dropping this bar on return erases
    // it, before a build or a task writes there.
    let _meter = ProgressBar::default();
    let context = Context::new(global)?;
    if !context.uses_shared_node() {
        write_script(global, &context, out, compose_files, None)?;
        return start(Context::new(global)?, out, spawner, yes).await;
    }
    if global.project.is_some() && context.node.is_none() {
        return Err(Failure::negative("--project needs a cluster")
            .hint("run `disco connect` first, or leave it out for this machine's node"));
    }

    // The folder runs on the shared node. Validate its files before creating anything.
    let mut flags_with_files = global.clone();
    flags_with_files.compose.add(&compose_files);
    let requested = Context::new(&flags_with_files)?;
    validate_files(&requested, &mut flags_with_files)?;
    local::check_containers()?;

    let machine = Machine::of_user()?;
    let project = modules::project(&requested)?;
    let _lock = machine.lock()?;

    // Ask before taking the project over from another folder.
    if let Some(Owner { directory, .. }) = machine.owners().get(project.name())
        && Context::new(&flags_with_files).is_ok_and(|current| current.node.is_none())
    {
        confirm_take_over(&context, out, &project, directory).await?;
    }

    // If the machine already has a node, the project may exist there with data.
    let node_context = machine_folder(global, &machine)?;
    let mut is_new = None;
    if requested.node.is_none() && node_context.cluster()?.is_some() {
        is_new = Some(start(node_context.clone(), out, spawner, yes).await?.is_new);
        // If the project exists on the node but no folder owns it, it was restored from a backup.
        let is_restored = !machine.owners().contains_key(project.name());
        let wants_script = is_restored && !global.compose.has_file_or_name_flags();
        adopt::existing_project(
            &node_context.folder,
            &requested,
            out,
            spawner,
            &project,
            wants_script,
        )
        .await?;
    }

    write_script(
        global,
        &context,
        out,
        ComposeFiles { at_localhost: true, ..compose_files },
        Some(project.name()),
    )?;

    // Record that the project belongs to this folder.
    let directory = requested.call.directory.clone().unwrap_or_else(|| requested.folder.clone());
    let owner = Owner { folder: requested.folder, directory, is_local_run: requested.is_local_run };
    machine.claim(project.name(), &owner)?;

    if node_context.cluster()?.is_none() {
        announce_shared_node(out, &machine);
    }

    let is_new = match is_new {
        Some(is_new) => is_new,
        None => start(node_context, out, spawner, yes).await?.is_new,
    };
    Ok(Prepared { is_new, client: None })
}

/// Fails if the `requested` folder has no project files, or invalid ones. If no file is selected,
/// adds the folder's default Compose file to `flags`.
fn validate_files(requested: &Context, flags: &mut GlobalFlags) -> Result<(), Failure> {
    // No Compose file is selected, and the folder has no cluster.js.
    if requested.call.directory.is_none() && !Modules::are_there(requested) {
        // Select the default file as if with `-f`. Then build a context from the new flags, only to
        // report any error in that file.
        flags
            .compose
            .files
            .push(default_file(&requested.folder).ok_or_else(|| no_file(&requested.folder))?);
        Context::new(flags)?;
    }

    // If the folder already runs on the shared node, read only the names in its files (`outline`),
    // which works without `.env`. Otherwise read the files in full.
    if requested.node.is_some() {
        Modules::outline(requested)?;
    } else {
        Modules::collect(requested)?;
    }
    Ok(())
}

/// Asks whether this folder should take `project` over from the folder `owner`. Fails if the user
/// declines, or cannot be asked.
async fn confirm_take_over(
    context: &Context,
    out: Out,
    project: &ProjectName,
    owner: &Path,
) -> Result<(), Failure> {
    let ownership = format!("project `{project}` belongs to {}", owner.display());

    // Ask even with `--yes` (hence `false`). That flag covers only this folder's own services.
    if std::io::stdin().is_terminal() {
        let question = format!("The {ownership}. Take it over, with its services and volumes?");
        if ask(out, false, &question).await? {
            return Ok(());
        }
    }

    // The advice differs if a folder that was set up for servers is being run with `--local`.
    if context.is_local_run {
        return Err(Failure::negative(format!("nothing was changed: the {ownership}"))
            .hint("use `disco --local -p NAME …`; on a terminal, you can take it over"));
    }
    let name_setting = if Modules::are_there(context) {
        "`project` in cluster.js"
    } else {
        "`name:` in the Compose file"
    };
    let advice = format!(
        "give this project another name: {name_setting}, or -p NAME; on a terminal, you \
         can take it over"
    );
    Err(Failure::negative(format!("nothing was changed: the {ownership}")).hint(advice))
}

/// Tells the user that this machine's shared node is about to be created, and how to remove it.
fn announce_shared_node(out: Out, machine: &Machine) {
    if compact::is_on() {
        out.say("one node runs all your Compose folders; the last `disco destroy` removes it");
    } else {
        out.say(format!(
            "a node starts in {}, for all your Compose folders; `disco destroy` in the last \
                 one removes it",
            machine.folder.display()
        ));
    }
}

/// Returns the context for the folder of this machine's shared node, which runs all of the user's
/// Compose folders. If that folder has no client.js yet, writes one for a single local node. The
/// caller must hold the machine's lock.
pub fn machine_folder(global: &GlobalFlags, machine: &Machine) -> Result<Context, Failure> {
    let node_flags = GlobalFlags {
        dir: Some(machine.folder.clone()),
        compose: Default::default(),
        project: None,
        ..global.clone()
    };
    if !machine.folder.join("client.js").exists() {
        // Start from the client.js that `disco init` generates for the provider `local`.
        let (files, _) = init::files(&node_flags, "local")?;
        let text = files
            .into_iter()
            .find(|(name, _)| *name == "client.js")
            .map(|(_, text)| text)
            .unwrap_or_default();
        // That template describes a cluster named "example" with three nodes. Change it to one
        // node, reword its comment to match, and name the cluster "local".
        let text = text
            .replace("three nodes. It starts the other two itself", "this number of nodes")
            .replace("scale(3)", "scale(1)");
        let result = replace_file(
            &machine.folder.join("client.js"),
            text.replace("\"example\"", "\"local\"").as_bytes(),
            0o644,
        );
        result.with_context(|| format!("cannot write to {}", machine.folder.display()))?;
    }
    Context::new(&node_flags)
}

/// Writes a cluster.js that imports `compose_files`, or else the folder's default Compose file.
/// `shared_node_project` is the project's name if it runs on this machine's shared node.
///
/// Nothing is written if the folder has a cluster.js already, or if this call's choice of files or
/// cluster should not become permanent.
fn write_script(
    global: &GlobalFlags,
    context: &Context,
    out: Out,
    mut compose_files: ComposeFiles,
    shared_node_project: Option<&str>,
) -> Result<(), Failure> {
    if Modules::are_there(context) {
        return Ok(());
    }

    // Without `-f`, the folder's `.env` may name the Compose files.
    let names_file = !compose_files.first.is_empty() || !global.compose.files.is_empty();
    let files_from_env = if names_file { None } else { files_of_env_file(&context.folder) };

    // Global Compose flags hold only for this call. And a cluster.js written for a `--local` run
    // would apply to the server too.
    if global.compose.has_file_or_name_flags() || context.is_local_run {
        if files_from_env.is_some() {
            // Leave a marker that the folder follows its `.env`. Ignore errors, because the folder
            // may be read-only.
            let state_folder = context.folder.join(STATE_FOLDER);
            let _ = fs::create_dir_all(&state_folder)
                .and_then(|()| fs::write(state_folder.join(FOLLOWS_ENV_FILE), ""));
        }
        return Ok(());
    }

    if let Some(files) = files_from_env {
        let env_files = if compose_files.env_files.is_empty() {
            files.env_files
        } else {
            compose_files.env_files
        };
        compose_files =
            ComposeFiles { at_localhost: compose_files.at_localhost, env_files, ..files };
    }
    if compose_files.first.is_empty() {
        compose_files.first =
            default_file(&context.folder).ok_or_else(|| no_file(&context.folder))?;
    }

    let global = GlobalFlags {
        project: shared_node_project.map(str::to_owned).or(global.project.clone()),
        ..global.clone()
    };
    if global.project.is_none() {
        // Without a project name, this folder would replace the services of the cluster's first
        // project.
        let failure = Failure::negative("this folder has a cluster, but no cluster.js");
        return Err(failure.hint("name a project for it: `disco up --project NAME`"));
    }
    add::write_with_stack(
        &global,
        out,
        init::files(&global, "local")?.0,
        "the services start",
        &compose_files,
        false,
    )
    .map(drop)
}

/// Makes sure that the folder has a running cluster. The first `disco up` creates one. A later one,
/// such as after a reboot, starts the cluster's nodes on this machine again if they are down.
///
/// The result says whether the cluster `is_new`. It includes an open connection (`client`) only if
/// the cluster was running already.
pub async fn start(
    context: Context,
    out: Out,
    spawner: &Spawner,
    yes: bool,
) -> Result<Prepared, Failure> {
    // Return if there is nothing to create or restart. `client` is `None` if no node has answered.
    if let ClusterState::Usable(client) = examine(&context, spawner).await? {
        return Ok(Prepared { is_new: false, client });
    }
    // If the folder has a cluster.js, read it and its imports first, so that an invalid file fails
    // the command before any machine is created.
    if Modules::are_there(&context) {
        bootstrap::modules(&context)?;
    }

    // `pushed` returns the digest of this folder's last deploy. Ignore it if the folder no longer
    // has a cluster.
    let last_deployed_digest = context.pushed()?;
    let has_never_deployed = last_deployed_digest.is_none() || context.cluster()?.is_none();

    // `Project` manages the cluster's machines through a provider, which `site_of` looks up.
    let mut project = Project::open(context, out, spawner, site_of)?;
    project.consent = ConsentFlags { yes, take_over: None };

    // A cluster that comes from another folder or from a backup must not be created anew.
    if has_never_deployed && !project.has_taken_over() && !project.is_restored() {
        // Run client.js to create the machines. It may instead find an existing cluster and take it
        // over, which then is not new.
        let project = bootstrap::run_scripts(project, /* deploy */ false).await?;
        return Ok(Prepared { is_new: !project.has_taken_over(), client: None });
    }

    // The cluster has been used before. `regain` restarts its stopped local nodes, and restores
    // this folder's access to them. Do not run client.js again, which would undo a later `disco
    // scale`.
    admission::regain(&mut project).await?;

    // The cluster is not new, and there is no open connection to pass on.
    Ok(Prepared::default())
}

enum ClusterState {
    /// The cluster is missing, is only partly set up, or has local nodes that are down.
    NeedsBootstrap,
    /// A bootstrap is not needed, or would not help. Has the client if a node has answered it.
    Usable(Option<Box<Client>>),
}

/// Finds out whether the folder's cluster needs a bootstrap, which creates its machines or starts
/// them again.
///
/// `Usable(Some(client))` means that the cluster has answered. `Usable(None)` means that a
/// bootstrap would not help, so the caller should just try the cluster, which may be unreachable.
async fn examine(context: &Context, spawner: &Spawner) -> Result<ClusterState, Failure> {
    use ClusterState::{NeedsBootstrap, Usable};

    // There is nothing to bootstrap if `--socket` selects an existing node, or without client.js.
    if context.socket.is_some() || !Script::is_there(context) {
        return Ok(Usable(None));
    }

    // `own_cluster` is a cluster whose machines this folder manages. `cluster` also includes one to
    // which the folder merely has access, and such a cluster is left alone.
    let managed_cluster = context.own_cluster()?;
    let Some(cluster) = managed_cluster else {
        let has_access_to_cluster = context.cluster()?.is_some();
        return Ok(if has_access_to_cluster { Usable(None) } else { NeedsBootstrap });
    };
    if local::is_down(context) {
        return Ok(NeedsBootstrap);
    }
    let Ok(mut client) = Client::open(context, spawner) else { return Ok(NeedsBootstrap) };
    client.set_time_limits(TimeLimits {
        if_reachable: Duration::from_secs(15),
        if_unreachable: Duration::from_secs(2),
    });

    // If this folder has never deployed anything, an earlier bootstrap may have been interrupted.
    // Otherwise, an unreachable cluster can be restarted from here only if it is local.
    let last_deployed_digest = context.pushed()?;
    let has_never_deployed = last_deployed_digest.is_none();
    let is_empty = |status: &v1::Status| status.projects.iter().all(|project| project.version == 0);
    let allow_stale = true;
    Ok(match client.status(allow_stale).await {
        Ok(status) if has_never_deployed && is_empty(&status) => NeedsBootstrap,
        Ok(_) => Usable(Some(Box::new(client.with_time_limits(TimeLimits::default())))),
        Err(_) if has_never_deployed || cluster.provider == "local" => NeedsBootstrap,
        Err(_) => Usable(None),
    })
}
