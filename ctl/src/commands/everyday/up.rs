//! `disco up`: does what is left of `disco init`, `disco bootstrap` and `disco apply`.

use super::{all_logs, ps};
use crate::{
    args::{
        Global,
        table::{ComposeFiles, Logs, Up},
    },
    cluster::client::{Client, TimeLimits},
    commands::{add, apply, bootstrap, init, session::ClusterSession},
    compose::DEFAULTS,
    folder::{context::Context, modules::Modules},
    project::{Project, take_over::Consent},
    provider::{local, site_of},
    render::plan::is_weighty,
    script::hooks::Script,
    terminal::{
        message::{Exit, Failure},
        out::Out,
    },
};
use proto::Spawner;
use std::{io::IsTerminal as _, time::Duration};

/// How many earlier lines of each task the logs begin with.
const LOG_LINES: u32 = 100;

pub async fn run(global: &Global, out: Out, spawner: &Spawner, wish: Up) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    prepare_folder(global, &context, out, wish.files)?;
    let mut is_new = false;
    if needs_bootstrap(&context, spawner).await? {
        // A faulty file must create nothing.
        Modules::collect(&context)?;
        let is_unused = context.pushed()?.is_none() || context.cluster()?.is_none();
        let mut project = Project::open(context, out, spawner, site_of)?;
        project.consent = Consent { yes: wish.yes, take_over: None };
        if is_unused && !project.has_taken_over() && !project.is_restored() {
            is_new = !bootstrap::run_scripts(project, false).await?.has_taken_over();
        } else {
            // client.js would undo a later `disco scale`.
            project.kind()?.revive(&mut project).await?;
        }
    }
    let mut session = ClusterSession::open(global, out, spawner)?;
    // As with `disco bootstrap`, the first services of a cluster need no question.
    let is_empty =
        is_new && session.client.status(false).await.is_ok_and(|status| status.projects.iter().all(|project| project.version == 0));
    let manner = apply::Manner { asks: if is_empty { |_| false } else { is_weighty }, retries: true };
    apply::run_with(session, manner, wish.yes || is_empty, true, false).await?;
    if out.json {
        return Ok(Exit::Done);
    }
    let mut session = ClusterSession::open(global, out, spawner)?;
    ps::run(&mut session, &[], false, false).await?;
    if !wish.detach && std::io::stdout().is_terminal() {
        out.say("following the logs; Ctrl-C leaves the services running, and `disco stop` stops them");
        let wanted =
            Logs { service: String::new(), task: None, follow: true, since: None, tail: Some(LOG_LINES), times: false, requests: false };
        if let Err(failure) = all_logs::run(session, spawner, &[], wanted).await {
            out.say(format!("warning: {}", failure.in_one_line()));
        }
    }
    Ok(Exit::Done)
}

/// Writes the scripts for the Compose file if the folder has none.
fn prepare_folder(global: &Global, context: &Context, out: Out, mut given: ComposeFiles) -> Result<(), Failure> {
    let has_script = Modules::are_there(context);
    if has_script && given.first.is_empty() && given.env_files.is_empty() {
        return Ok(());
    }
    if given.first.is_empty() {
        let listed = std::env::var("COMPOSE_FILE").unwrap_or_default();
        let found = listed.split(':').take(1).chain(DEFAULTS).map(|name| context.folder.join(name)).find(|path| path.is_file());
        let missing = Failure::negative(format!("there is no compose.yaml in {}", context.folder.display()));
        given.first = found.ok_or(missing.hint("name the file with -f, or let `disco init` write an example"))?.display().to_string();
    }
    if has_script {
        let other = Failure::negative("cluster.js imports other files than -f and --env-file name");
        let other = other.hint("leave the flags out, change the import in cluster.js, or add a stack with `disco add`");
        return if add::is_declared(context, &given)? { Ok(()) } else { Err(other) };
    }
    match (context.socket.is_some() || context.cluster()?.is_some(), &global.project) {
        // It would replace the services of the first project.
        (true, None) => {
            return Err(
                Failure::negative("this folder has a cluster, but no cluster.js").hint("name a project for it: `disco up --project NAME`")
            );
        }
        (false, Some(_)) => {
            return Err(Failure::negative("--project needs a cluster").hint("run `disco connect` first, or leave it out for a new cluster"));
        }
        _ => {}
    }
    let (mut files, _) = init::files(global, "local")?;
    for (_, text) in &mut files {
        *text = text.replace("three nodes. It starts the other two itself", "this number of nodes").replace("scale(3)", "scale(1)");
    }
    let next = if global.project.is_some() {
        "the services start"
    } else {
        local::check_containers()?;
        given.at_localhost = true;
        "a node starts on this machine; `disco destroy` ends it and deletes its data"
    };
    add::write_with_stack(global, out, files, next, &given, false).map(drop)
}

/// Whether the cluster is missing or unfinished, or has ended with this machine.
async fn needs_bootstrap(context: &Context, spawner: &Spawner) -> Result<bool, Failure> {
    if context.socket.is_some() || !Script::is_there(context) {
        return Ok(false);
    }
    let Some(cluster) = context.own_cluster()? else { return Ok(context.cluster()?.is_none()) };
    let Ok(mut client) = Client::open(context, spawner) else { return Ok(true) };
    client.set_time_limits(TimeLimits { answered: Duration::from_secs(15), unreached: Duration::from_secs(2) });
    let is_unused = context.pushed()?.is_none();
    Ok(match client.status(true).await {
        Ok(status) => is_unused && status.projects.iter().all(|project| project.version == 0),
        Err(_) => is_unused || cluster.provider == "local",
    })
}
