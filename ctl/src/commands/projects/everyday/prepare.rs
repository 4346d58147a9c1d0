//! Gives a folder the scripts and the running cluster that `up`, `run` and `build` need.

use super::adopt;
use crate::{
    args::{GlobalFlags, table::ComposeFiles},
    cluster::client::{Client, TimeLimits},
    commands::{
        cluster::bootstrap,
        projects::{add, init},
    },
    folder::{
        call::{default_file, files_of_env_file, no_file},
        context::Context,
        files::replace_file,
        guard::OWN,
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
use proto::Spawner;
use std::{fs, io::IsTerminal as _, time::Duration};

/// Makes sure that the folder has a running cluster, and returns whether the cluster is new. If a
/// cluster.js is written, it imports the files in `remembered`.
pub async fn cluster(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    remembered: ComposeFiles,
    yes: bool,
) -> Result<bool, Failure> {
    // Dropping the bar erases its last step, before a builder or a task writes to the terminal.
    let _meter = ProgressBar::default();
    let context = Context::new(global)?;
    if !context.is_for_machine() {
        write_script(global, &context, out, remembered, None)?;
        return start(Context::new(global)?, out, spawner, yes).await;
    }
    if global.project.is_some() && context.node.is_none() {
        return Err(Failure::negative("--project needs a cluster")
            .hint("run `disco connect` first, or leave it out for this machine's node"));
    }

    let mut chosen = global.clone();
    chosen.compose.add(&remembered);
    let wanted = Context::new(&chosen)?;
    if wanted.call.directory.is_none() && !Modules::are_there(&wanted) {
        // Pass the file as a flag, so that an error in it is reported.
        chosen
            .compose
            .files
            .push(default_file(&wanted.folder).ok_or_else(|| no_file(&wanted.folder))?);
        Context::new(&chosen)?;
    }

    // Validate the files before creating anything.
    if wanted.node.is_some() {
        Modules::outline(&wanted)?;
    } else {
        Modules::collect(&wanted)?;
    }
    local::check_containers()?;

    let machine = Machine::of_user()?;
    let project = modules::project(&wanted)?;
    let _lock = machine.lock()?;

    // Ask before taking the project over from another folder.
    if let Some(Owner { directory, .. }) = machine.owners().get(project.name())
        && Context::new(&chosen).is_ok_and(|now| now.node.is_none())
    {
        let taken = format!("project `{project}` belongs to {}", directory.display());
        // Whoever types `--yes` means this folder's services.
        if !std::io::stdin().is_terminal()
            || !ask(
                out,
                false,
                &format!("The {taken}. Take it over, with its services and volumes?"),
            )
            .await?
        {
            if context.is_local_run {
                return Err(Failure::negative(format!("nothing was changed: the {taken}"))
                    .hint("use `disco --local -p NAME …`; on a terminal, you can take it over"));
            }
            let place = if Modules::are_there(&context) {
                "`project` in cluster.js"
            } else {
                "`name:` in the Compose file"
            };
            let way = format!(
                "give this project another name: {place}, or -p NAME; on a terminal, you can take \
                 it over"
            );
            return Err(Failure::negative(format!("nothing was changed: the {taken}")).hint(way));
        }
    }

    // If the machine already has a node, the project may exist there with data.
    let home = machine_folder(global, &machine)?;
    let mut is_new = None;
    if wanted.node.is_none() && home.cluster()?.is_some() {
        is_new = Some(start(home.clone(), out, spawner, yes).await?);
        // Only a restore leaves a project without a folder.
        let is_restored = !machine.owners().contains_key(project.name());
        let wants_script = is_restored && !global.compose.choose_files();
        adopt::project(&home.folder, &wanted, out, spawner, &project, wants_script).await?;
    }

    write_script(
        global,
        &context,
        out,
        ComposeFiles { at_localhost: true, ..remembered },
        Some(project.name()),
    )?;
    let directory = wanted.call.directory.clone().unwrap_or_else(|| wanted.folder.clone());
    let owner = Owner { folder: wanted.folder, directory, is_local_run: wanted.is_local_run };
    machine.claim(project.name(), &owner)?;

    if home.cluster()?.is_none() {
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

    match is_new {
        Some(is_new) => Ok(is_new),
        None => start(home, out, spawner, yes).await,
    }
}

/// Returns the folder of the machine's node, and writes its client.js if that is missing. The
/// caller must hold the machine's lock.
pub fn machine_folder(global: &GlobalFlags, machine: &Machine) -> Result<Context, Failure> {
    let home = GlobalFlags {
        dir: Some(machine.folder.clone()),
        compose: Default::default(),
        project: None,
        ..global.clone()
    };
    if !machine.folder.join("client.js").exists() {
        let (files, _) = init::files(&home, "local")?;
        let text = files
            .into_iter()
            .find(|(name, _)| *name == "client.js")
            .map(|(_, text)| text)
            .unwrap_or_default();
        let text = text
            .replace("three nodes. It starts the other two itself", "this number of nodes")
            .replace("scale(3)", "scale(1)");
        let written = replace_file(
            &machine.folder.join("client.js"),
            text.replace("\"example\"", "\"local\"").as_bytes(),
            0o644,
        );
        written.with_context(|| format!("cannot write to {}", machine.folder.display()))?;
    }
    Context::new(&home)
}

/// Writes a cluster.js for the Compose file if the folder has none. `on_machine` is the project's
/// name if it runs on the machine's node.
fn write_script(
    global: &GlobalFlags,
    context: &Context,
    out: Out,
    mut given: ComposeFiles,
    on_machine: Option<&str>,
) -> Result<(), Failure> {
    if Modules::are_there(context) {
        return Ok(());
    }

    let names_file = !given.first.is_empty() || !global.compose.files.is_empty();
    let of_env_file = if names_file { None } else { files_of_env_file(&context.folder) };
    // The cluster.js of a local run would hold for the server too.
    if global.compose.choose_files() || context.is_local_run {
        if of_env_file.is_some() {
            // A folder that cannot be written gets no mark of a run either.
            let own = context.folder.join(OWN);
            let _ =
                fs::create_dir_all(&own).and_then(|()| fs::write(own.join(FOLLOWS_ENV_FILE), ""));
        }
        return Ok(());
    }

    if let Some(files) = of_env_file {
        let env_files = if given.env_files.is_empty() { files.env_files } else { given.env_files };
        given = ComposeFiles { at_localhost: given.at_localhost, env_files, ..files };
    }
    if given.first.is_empty() {
        given.first = default_file(&context.folder).ok_or_else(|| no_file(&context.folder))?;
    }

    let global = GlobalFlags {
        project: on_machine.map(str::to_owned).or(global.project.clone()),
        ..global.clone()
    };
    if global.project.is_none() {
        // It would replace the services of the first project.
        let failure = Failure::negative("this folder has a cluster, but no cluster.js");
        return Err(failure.hint("name a project for it: `disco up --project NAME`"));
    }
    add::write_with_stack(
        &global,
        out,
        init::files(&global, "local")?.0,
        "the services start",
        &given,
        false,
    )
    .map(drop)
}

/// Creates the cluster of this folder, or starts it again, if it needs that. Returns whether it is
/// new.
pub async fn start(
    context: Context,
    out: Out,
    spawner: &Spawner,
    yes: bool,
) -> Result<bool, Failure> {
    if !needs_bootstrap(&context, spawner).await? {
        return Ok(false);
    }
    if Modules::are_there(&context) {
        // A faulty file must create nothing.
        bootstrap::modules(&context)?;
    }
    let is_unused = context.pushed()?.is_none() || context.cluster()?.is_none();
    let mut project = Project::open(context, out, spawner, site_of)?;
    project.consent = ConsentFlags { yes, take_over: None };
    if is_unused && !project.has_taken_over() && !project.is_restored() {
        return Ok(!bootstrap::run_scripts(project, false).await?.has_taken_over());
    }
    // client.js would undo a later `disco scale`.
    admission::regain(&mut project).await.map(|()| false)
}

/// Whether the cluster is missing, is only partly set up, or has local nodes that are down.
async fn needs_bootstrap(context: &Context, spawner: &Spawner) -> Result<bool, Failure> {
    if context.socket.is_some() || !Script::is_there(context) {
        return Ok(false);
    }
    let Some(cluster) = context.own_cluster()? else { return Ok(context.cluster()?.is_none()) };
    if local::is_down(context) {
        return Ok(true);
    }
    let Ok(mut client) = Client::open(context, spawner) else { return Ok(true) };
    client.set_time_limits(TimeLimits {
        answered: Duration::from_secs(15),
        unreached: Duration::from_secs(2),
    });
    let is_unused = context.pushed()?.is_none();
    Ok(match client.status(true).await {
        Ok(status) => is_unused && status.projects.iter().all(|project| project.version == 0),
        Err(_) => is_unused || cluster.provider == "local",
    })
}
