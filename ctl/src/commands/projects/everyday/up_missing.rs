//! `disco up --no-recreate`: adds the missing services, and starts the others as they are.

use super::start_stop;
use crate::{
    args::table::UpArgs,
    commands::{
        projects::{
            apply::{Apply, ApplyStyle},
            plan, selection,
        },
        session::ClusterSession,
    },
    folder::modules::Modules,
    terminal::{message::Failure, prompt::ask},
};
use disco_model::projects::plan_line::PlannedChange;
use proto::v1::{self, project_write::Change, write_request::Op};

/// `before`: the project's services.
pub async fn run(
    mut session: ClusterSession,
    modules: &Modules,
    style: ApplyStyle,
    args: &UpArgs,
    before: &v1::Status,
) -> Result<(), Failure> {
    let project = session.project()?;
    let mut modules = modules.clone();
    modules.warn(session.out);
    modules.scope.keeps_images = true;
    // Only the plan knows the services of cluster.js.
    let whole = plan::ask_with_logins(&mut session.client, session.out, &project, &modules).await?;
    plan::check_writers(&mut session, &whole).await?;
    let mut missing = Vec::new();
    let mut orphans = Vec::new();
    for change in read(&whole.changes) {
        match change {
            PlannedChange::ServiceAdded { service, .. } => missing.push(service),
            PlannedChange::ServiceRemoved { service, lost, .. } if args.removes_orphans => {
                let question =
                    format!("Remove {service}, with what it has written outside of volumes?");
                if lost.is_some() && !ask(session.out, args.yes, &question).await? {
                    return Err(Failure::negative("nothing was applied"));
                }
                orphans.push(service);
            }
            PlannedChange::ServiceRemoved { service, .. } => _ = modules.scope.stay.insert(service),
            _ => {}
        }
    }
    let full = |names: &[String]| Vec::from_iter(names.iter().map(|name| project.full_name(name)));
    let mut existing = selection::names(before);
    existing.retain(|name| {
        modules.concerns(&project.short_name(name)) && !full(&orphans).contains(name)
    });
    let mut writes = selection::writes(&existing, Change::ServicesStart);
    for (typed, replicas) in &args.scale {
        let name = project.full_name(&modules.service(typed)?);
        if existing.contains(&name) {
            writes.push(Op::ServiceScale(v1::ServiceScale { name, replicas: *replicas }));
        }
    }
    let mut addition = None;
    if missing.is_empty() {
        writes.extend(selection::writes(&full(&orphans), Change::ServicesRemove));
    } else {
        modules.choose(missing.clone(), false);
        modules.scope.ignores_order = args.no_deps;
        modules.scope.removed = orphans.into_iter().collect();
        let style = ApplyStyle { is_step: true, ..style };
        let mut apply = Apply::plan(&mut session, modules, style, args.yes).await?;
        refuse_restarts(apply.changes())?;
        apply.ask(&mut session, args.yes).await?;
        let sent = apply.send(&mut session).await?;
        addition = Some((apply, sent));
    }
    session.client.write_all(writes).await.map_err(|e| e.failure("cannot start the services"))?;
    if let Some((apply, sent)) = addition {
        apply.wait(&mut session, sent).await?;
    }
    let all =
        Vec::from_iter(existing.into_iter().chain(full(&missing)).map(|name| format!("/{name}")));
    start_stop::start(session, &all, true).await.map(drop)
}

pub fn read(changes: &[v1::PlannedChange]) -> impl Iterator<Item = PlannedChange> {
    changes.iter().filter_map(|change| PlannedChange::read(&change.coded.as_ref()?.into()))
}

/// A new service may share an edited variable or mount with one that exists.
pub fn refuse_restarts(changes: &[v1::PlannedChange]) -> Result<(), Failure> {
    let restarted = read(changes).find_map(|change| match change {
        PlannedChange::ServiceChanged { service, options, .. } if !options.is_empty() => {
            Some(service)
        }
        PlannedChange::SecretsChanged { mut restarts, .. } => restarts.pop(),
        _ => None,
    });
    let Some(service) = restarted else { return Ok(()) };
    let failure = Failure::negative(format!(
        "nothing was applied: the new services would change {service} too"
    ));
    Err(failure.hint("leave out --no-recreate; `disco plan` shows the changes"))
}
