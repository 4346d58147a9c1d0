//! The commands of `disco`, one file for each. Shared code is in `session.rs`.

pub mod cluster;
pub mod completion_names;
mod destination;
pub mod files;
mod fleet_key;
pub mod machines;
pub mod network;
mod node_name;
pub mod projects;
pub mod services;
pub mod session;
pub mod volumes;

use crate::{
    args::{Command, GlobalFlags, Invocation, completions, help, terminal_help},
    folder::context::Context,
    project::take_over::ConsentFlags,
    terminal::{
        compact,
        message::{Exit, Failure},
        out::Out,
        text::Paint,
    },
};
use proto::Spawner;
use session::ClusterSession;

/// Runs a parsed command line: determines the project and the cluster that it addresses, and calls
/// the command's implementation.
pub async fn run(invocation: Invocation, spawner: &Spawner) -> Result<Exit, Failure> {
    let Invocation { mut global, mut command } = invocation;
    let out = Out::new(global.json);
    let out = if global.no_color { Out { paint: Paint::off(), ..out } } else { out };

    // Find the project, and complete the flags from the environment.
    projects::everyday::search::find_project(&mut global, &mut command, out)?;
    let is_status = matches!(command, Command::Status { watch: false, .. });
    // Use brief output for `status`, and for the Compose-like ("everyday") commands such as `up`.
    if !global.json && !global.verbose && (is_everyday(&command) || is_status) {
        compact::turn_on();
    }
    projects::everyday::complete_flags(&mut global, &command);

    // Make sure that the command reaches the cluster that the user means.
    projects::everyday::search::check_user(&global, &command)?;
    destination::check_local_flag(&global, &command)?;
    destination::check_environment(&global, &command)?;
    destination::announce(&global, &command, out);

    // In a folder that was never started, commands like `down` and `ps` have nothing to do.
    if let Some(early_exit) = projects::everyday::before_first_up(&global, out, &command)? {
        return Ok(early_exit);
    }

    // With `--local`, services may write into the project folder. Disco tracks those writes, so as
    // not to upload them later as the user's edits. `before` resumes that tracking if the command
    // starts services, and `after` ends it if the command has stopped them all.
    let local_run = destination::LocalRunStep::of(&global, &command);
    local_run.before()?;
    let exit = dispatch(&global, out, spawner, command).await?;
    local_run.after().map(|()| exit)
}

/// Calls the implementation of `command`.
async fn dispatch(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    command: Command,
) -> Result<Exit, Failure> {
    let session = || ClusterSession::open(global, out, spawner);
    match command {
        Command::Help(words) => out.data(terminal_help::text(&words)).map(|()| Exit::Done),
        Command::Version => {
            out.data(format!("disco {}\n", env!("DISCO_VERSION"))).map(|()| Exit::Done)
        }
        Command::Manual => out.data(help::manual()).map(|()| Exit::Done),
        Command::Up(args) => projects::everyday::up::run(global, out, spawner, args).await,
        Command::Build(args) => projects::everyday::build::run(global, out, spawner, args).await,
        Command::Pull { services, is_quiet } => {
            projects::everyday::pull::run(global, out, spawner, &services, is_quiet).await
        }
        Command::Ls => projects::everyday::ls::run(out, spawner).await,
        Command::Config(args) => projects::everyday::config::run(global, out, args),
        Command::Autostart(args) => {
            projects::everyday::autostart::run(global, out, spawner, args).await
        }
        Command::Everyday(command) => projects::everyday::run(session()?, command).await,
        Command::LogsOfMany(services, wanted) => {
            projects::everyday::all_logs::run(session()?, &services, wanted).await
        }
        Command::Completions(shell) => out.data(completions::script(shell)).map(|()| Exit::Done),
        Command::InitHost(args) => projects::init_host::run(global, out, spawner, args).await,
        Command::InitImage(args) => machines::node_image::run(global, out, &args).await,
        Command::Init { compose: Some(files), provider, eject, .. } => {
            projects::add::init(global, out, &provider, &files, eject)
        }
        Command::Init { provider, .. } => {
            projects::init_host::without_file(global, out, spawner, provider).await
        }
        Command::Add { docker_run, .. } if !docker_run.is_empty() => {
            projects::add::docker_run::run(global, out, &docker_run)
        }
        Command::Add { files, eject, .. } => projects::add::run(global, out, &files, eject),
        // With `--local`, or in a folder that runs on this machine's shared node, there are no
        // machines to set up, so `bootstrap` acts like `up -d`.
        Command::Bootstrap { yes, .. } if global.local || Context::new(global)?.node.is_some() => {
            projects::everyday::up::run(
                global,
                out,
                spawner,
                crate::args::table::UpArgs { detach: true, yes, ..Default::default() },
            )
            .await
        }
        Command::Bootstrap { yes, take_over } => {
            cluster::bootstrap::run(global, out, spawner, ConsentFlags { yes, take_over }).await
        }
        Command::Backup(file) => cluster::backup_file::run(session()?, file.as_deref()).await,
        Command::Restore(args) => cluster::restore::run(global, out, spawner, &args).await,
        Command::Destroy { yes } => {
            if let Ok(mut session) = session() {
                projects::from_docker::warn_of_older_data(&mut session).await;
            }
            // A folder that runs on this machine's shared node removes its projects from there, and
            // the node too if nothing else uses it. For any other folder the list is empty, and its
            // cluster is destroyed.
            match &projects::destroy_projects::of(&Context::new(global)?)[..] {
                [] => cluster::destroy::run(global, out, spawner, yes).await,
                projects => {
                    projects::destroy_projects::run(global, out, spawner, projects, yes).await
                }
            }
        }
        Command::Status { watch, stale } => {
            cluster::status::run(session()?, spawner, watch, stale).await
        }
        Command::Doctor => cluster::doctor::run(global, out, spawner).await,
        Command::Scale { nodes, yes } => {
            machines::scale::run(global, out, spawner, nodes, yes).await
        }
        Command::Node(command) => cluster::node::run(session()?, command).await,
        // Exit code 2 of `disco plan` means "there are changes", so its errors exit with 1.
        Command::Plan => {
            projects::plan::before_or_after(global, out, spawner).await.map_err(Failure::into_no)
        }
        Command::Apply { yes, rollback: true, version, wait, .. } => {
            projects::apply::rollback(session()?, version, yes, wait).await
        }
        Command::History { stale } => projects::history::run(session()?, stale).await,
        Command::Apply { yes, rollback: false, wait, overwrite, .. } => {
            projects::apply::run(session()?, yes, wait, overwrite).await
        }
        Command::Image(command) => services::image::run(session()?, command).await,
        Command::Volume(command @ crate::args::table::VolumeCommand::Import { .. }) => {
            let context = Context::new(global)?;
            // A Compose folder may import a volume before its first `disco up`, so start this
            // machine's shared node if necessary.
            if context.uses_shared_node() && context.call.directory.is_some() {
                let files = Default::default();
                projects::everyday::prepare::cluster(global, out, spawner, files, false).await?;
            }
            volumes::volume::run(session()?, command).await
        }
        Command::Volume(command @ crate::args::table::VolumeCommand::Create { yes, .. }) => {
            // An `external` volume must exist before the first `disco up`.
            let context = Context::new(global)?;
            let needs_cluster = if context.uses_shared_node() {
                context.call.directory.is_some()
            } else {
                context.socket.is_none() && context.cluster()?.is_none()
            };
            if needs_cluster {
                let files = Default::default();
                projects::everyday::prepare::cluster(global, out, spawner, files, yes).await?;
            }
            volumes::volume::run(session()?, command).await
        }
        Command::Volume(command) => volumes::volume::run(session()?, command).await,
        Command::Project(command) => projects::project::run(session()?, command).await,
        Command::Service(command) => services::service::run(session()?, command).await,
        Command::Logs(wanted) => services::logs::run(session()?, wanted).await,
        Command::BuildLogs(wanted) => services::logs::of_deploys(session()?, wanted).await,
        Command::Deploy { request, wait } => {
            projects::deploy::command::run(session()?, request, wait).await
        }
        Command::Link(command) => network::link::run(session()?, command).await,
        Command::List { name, stale } => {
            services::list::run(session()?, name.as_deref(), stale).await
        }
        Command::NodeId(name) => cluster::node::id(global, out, spawner, name.as_deref()).await,
        Command::Top { node } => cluster::top::run(session()?, node).await,
        Command::TopHistory(wanted) => cluster::top::history::run(session()?, wanted).await,
        Command::Metrics { listen, health } => {
            cluster::metrics::run(session()?, spawner, listen, health).await
        }
        Command::Ui { port, open } => cluster::ui::run(session()?, spawner, port, open).await,
        Command::Copy { from, to, options } => {
            files::cp::run(session()?, &from, &to, options).await
        }
        Command::Export { name, to, backup } => {
            files::cp::export(session()?, name, &to, backup).await
        }
        Command::ListFiles { name, path, backup } => {
            files::list::run(session()?, name, &path, backup).await
        }
        Command::Forward { service, port, local } => {
            network::forward::run(session()?, spawner, &service, port, local).await
        }
        Command::Exec(args) => services::exec::run(session()?, args).await,
        Command::Run(args) => {
            let name = args.service.clone();
            let outcome = services::run::run(global, out, spawner, args).await;
            outcome.map_err(|failure| {
                projects::add::docker_run::hint_at_images(global, &name, failure)
            })
        }
        Command::Eval(expression) => projects::eval::run(session()?, &expression).await,
        Command::Hook(command) => projects::hook::run(session()?, command).await,
        Command::Repl => projects::repl::run(session()?).await,
        Command::Names(kind) => completion_names::run(session()?, &kind).await,
        Command::Instance(command) => machines::instance::run(global, out, spawner, command).await,
        Command::Token(command) => cluster::token::run(session()?, command).await,
        Command::Connect(file) => cluster::connect::run(global, out, spawner, &file).await,
        Command::Ca(command) => cluster::ca::run(session()?, spawner, command).await,
        Command::Upgrade(args) => cluster::upgrade::run(session()?, args).await,
        Command::UpgradeFinish { yes } => cluster::upgrade::finish(session()?, yes).await,
        Command::Recover { consent } => cluster::recover::run(session()?, spawner, consent).await,
        Command::Kv(command) => projects::kv::run(session()?, command).await,
        Command::Secret(command) => projects::secret::run(session()?, command).await,
        Command::Events { all, follow, stale } => {
            cluster::events::run(session()?, all, follow, stale).await
        }
    }
}

/// Whether the command works on the services of one folder, as opposed to the cluster itself or
/// several projects.
fn is_everyday(command: &Command) -> bool {
    use Command::*;
    matches!(command, Up(_) | Plan | Apply { .. } | Build(_) | Pull { .. } | Run(_) | Everyday(_))
        || matches!(command, Logs(_) | LogsOfMany(..) | Exec(_) | Copy { .. } | Forward { .. })
}
