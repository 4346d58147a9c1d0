//! The commands of `disco`, one file for each. Shared code is in `session.rs`.

pub mod add;
pub mod admins;
pub mod apply;
mod backup;
mod backup_file;
pub mod bootstrap;
pub mod ca;
mod compat;
pub mod connect;
pub mod copy;
mod deploy;
pub mod destroy;
mod destroy_projects;
mod doctor;
mod doctor_ports;
pub mod eval;
pub mod events;
mod everyday;
pub mod exec;
pub mod forward;
mod health;
mod held_files;
pub mod history;
pub mod image;
mod import;
pub mod init;
pub mod instance;
mod instance_replace;
pub mod kv;
pub mod link;
mod link_start;
mod list;
mod logs;
pub mod metrics;
pub mod names;
pub mod node;
mod node_df;
mod node_image;
pub mod plan;
pub mod project;
pub mod recover;
pub mod repl;
mod restore;
pub mod run;
pub mod scale;
pub mod secret;
pub mod service;
pub mod session;
pub mod status;
pub mod token;
pub mod top;
pub mod ui;
pub mod update;
pub mod upgrade;
pub mod volume;

use crate::{
    args::{Command, Invocation, completions, help},
    folder::context::Context,
    project::take_over::Consent,
    terminal::{
        message::{Exit, Failure},
        out::Out,
        text::Paint,
    },
};
use proto::Spawner;
use session::ClusterSession;

pub async fn run(invocation: Invocation, spawner: &Spawner) -> Result<Exit, Failure> {
    let Invocation { mut global, command } = invocation;
    everyday::complete_flags(&mut global, &command);
    let out = Out::new(global.json);
    let out = if global.no_color { Out { paint: Paint::off(), ..out } } else { out };
    let session = || ClusterSession::open(&global, out, spawner);
    if let Some(done) = everyday::before_first_up(&global, out, &command)? {
        return Ok(done);
    }
    match command {
        Command::Help(words) => out.data(help::text(&words)).map(|()| Exit::Done),
        Command::Version => out.data(format!("disco {}\n", env!("DISCO_VERSION"))).map(|()| Exit::Done),
        Command::Manual => out.data(help::manual()).map(|()| Exit::Done),
        Command::Up(wish) => everyday::up::run(&global, out, spawner, wish).await,
        Command::Build(wish) => everyday::build::run(&global, out, spawner, wish).await,
        Command::Config(wish) => everyday::config::run(&global, out, wish),
        Command::Autostart(wish) => everyday::autostart::run(&global, out, spawner, wish).await,
        Command::Everyday(command) => everyday::run(session()?, command).await,
        Command::LogsOfMany(services, wanted) => everyday::all_logs::run(session()?, spawner, &services, wanted).await,
        Command::Completions(shell) => out.data(completions::script(shell)).map(|()| Exit::Done),
        Command::InitImage(wish) => node_image::run(&global, out, &wish).await,
        Command::Init { compose: Some(files), provider, eject, .. } => add::init(&global, out, &provider, &files, eject),
        Command::Init { provider, .. } => init::run(&global, out, &provider),
        Command::Add { files, eject } => add::run(&global, out, &files, eject),
        Command::Bootstrap { yes, .. } if Context::new(&global)?.node.is_some() => {
            everyday::up::run(&global, out, spawner, crate::args::table::Up { detach: true, yes, ..Default::default() }).await
        }
        Command::Bootstrap { yes, take_over } => bootstrap::run(&global, out, spawner, Consent { yes, take_over }).await,
        Command::Backup(file) => backup_file::run(session()?, &file).await,
        Command::Restore { file, yes } => restore::run(&global, out, spawner, &file, yes).await,
        Command::Destroy { yes } => match &destroy_projects::of(&Context::new(&global)?)[..] {
            [] => destroy::run(&global, out, spawner, yes).await,
            projects => destroy_projects::run(&global, out, spawner, projects, yes).await,
        },
        Command::Status { watch, stale } => status::run(session()?, spawner, watch, stale).await,
        Command::Doctor => doctor::run(&global, out, spawner).await,
        Command::Scale { nodes, yes } => scale::run(&global, out, spawner, nodes, yes).await,
        Command::Node(command) => node::run(session()?, command).await,
        // Exit code 2 of `disco plan` means "there are changes", so its errors exit with 1.
        Command::Plan => plan::before_or_after(&global, out, spawner).await.map_err(Failure::into_no),
        Command::Apply { yes, rollback: true, version, wait, .. } => apply::rollback(session()?, version, yes, wait).await,
        Command::History { stale } => history::run(session()?, stale).await,
        Command::Apply { yes, rollback: false, wait, overwrite, .. } => apply::run(session()?, yes, wait, overwrite).await,
        Command::Image(command) => image::run(session()?, command).await,
        Command::Volume(command) => volume::run(session()?, command).await,
        Command::Project(command) => project::run(session()?, command).await,
        Command::Service(command) => service::run(session()?, command).await,
        Command::Logs(wanted) => logs::run(session()?, wanted).await,
        Command::BuildLogs(wanted) => logs::of_deploys(session()?, wanted).await,
        Command::Deploy { wish, wait } => deploy::command::run(session()?, wish, wait).await,
        Command::DeployTask => deploy::task::run(out, spawner).await,
        Command::Link(command) => link::run(session()?, command).await,
        Command::List { name, stale } => list::run(session()?, name.as_deref(), stale).await,
        Command::NodeId(name) => node::id(&global, out, spawner, name.as_deref()).await,
        Command::Top => top::run(session()?).await,
        Command::Metrics { listen, health } => metrics::run(session()?, spawner, listen, health).await,
        Command::Ui { port, open } => ui::run(session()?, spawner, port, open).await,
        Command::Copy { from, to } => copy::run(session()?, &from, &to).await,
        Command::Forward { service, port, local } => forward::run(session()?, spawner, &service, port, local).await,
        Command::Exec { task, command, terminal, user } => exec::run(session()?, &task, command, terminal, user).await,
        Command::Run(wish) => run::run(&global, out, spawner, wish).await,
        Command::Eval(expression) => eval::run(session()?, &expression).await,
        Command::Repl => repl::run(session()?).await,
        Command::Names(kind) => names::run(session()?, &kind).await,
        Command::Instance(command) => instance::run(&global, out, spawner, command).await,
        Command::Token(command) => token::run(session()?, command).await,
        Command::Connect(file) => connect::run(&global, out, spawner, &file).await,
        Command::Ca(command) => ca::run(session()?, spawner, command).await,
        Command::Upgrade(wish) => upgrade::run(session()?, wish).await,
        Command::UpgradeFinish { yes } => upgrade::finish(session()?, yes).await,
        Command::Recover { consent } => recover::run(session()?, spawner, consent).await,
        Command::Kv(command) => kv::run(session()?, command).await,
        Command::Secret(command) => secret::run(session()?, command).await,
        Command::Events { all, follow, stale } => events::run(session()?, all, follow, stale).await,
    }
}
