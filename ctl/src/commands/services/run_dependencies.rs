//! Starts the services that `disco run` needs.
//!
//! On this machine they follow the file, as in Compose. On a remote cluster, the folder may be a
//! developer's, so a service that exists stays as it was deployed.

use crate::{
    cluster::{local_files::LocalFiles, rollout},
    commands::{
        projects::{
            apply::{self, Apply, ApplyStyle},
            everyday::up_missing::refuse_restarts,
            plan, selection,
        },
        session::ClusterSession,
    },
    folder::modules::Modules,
    render::plan::is_weighty,
    terminal::{message::Failure, progress::Progress, text::plain},
};
use disco_model::projects::plan_line::PlannedChange;
use proto::v1::{self, project_write::Change};

/// `modules`: narrowed to those services. `required`: the ones that must work.
pub async fn start(
    session: &mut ClusterSession,
    mut modules: Modules,
    required: Vec<String>,
    yes: bool,
) -> Result<(), Failure> {
    let style = ApplyStyle {
        named: Some(required.clone()),
        asks: is_weighty,
        retries: true,
        is_step: true,
        ..ApplyStyle::default()
    };
    if session.context.remote_cluster().is_none() {
        return apply::run_with(session, modules, style, yes).await.map(drop);
    }
    say_differences(session, modules.clone()).await?;
    let project = session.project()?;
    let status = selection::status(session, &[], false).await?;
    let mut missing = Vec::new();
    let mut stopped = Vec::new();
    for name in &modules.scope.only {
        match rollout::scope::find(&status, &project.full_name(name)) {
            None => missing.push(name.clone()),
            Some(service) if service.stopped => stopped.push(service.name.clone()),
            Some(_) => {}
        }
    }
    let mut addition = None;
    if !missing.is_empty() {
        modules.choose(missing, false);
        modules.scope.ignores_order = false;
        let mut apply = Apply::plan(session, modules, style, yes).await?;
        refuse_restarts(apply.changes()).and(refuse_side_effects(apply.changes())).map_err(
            |failure| {
                failure.hint(
                    "`disco up` deploys the folder; `disco run --no-deps` starts nothing else",
                )
            },
        )?;
        apply.ask(session, yes).await?;
        let sent = apply.send(session).await?;
        addition = Some((apply, sent));
    }
    selection::change(session, &stopped, Change::ServicesStart).await?;
    if let Some((apply, sent)) = addition {
        apply.wait(session, sent).await?;
    }
    let required = required.iter().map(|name| project.full_name(name)).collect();
    let wait = rollout::Wait { unchanged: required, ..Default::default() };
    let progress = Progress::new(session.out);
    rollout::until_settled(&mut session.client, &wait, |words| progress.line(words)).await.map(drop)
}

/// A version also carries the folder's options for the cluster, and `--yes` would let a renamed
/// service take the place of the old one.
fn refuse_side_effects(changes: &[v1::PlannedChange]) -> Result<(), Failure> {
    use PlannedChange::*;
    for coded in changes.iter().filter_map(|change| change.coded.as_ref()) {
        if let Some(
            change @ (ServiceRemoved { .. }
            | VolumeShared { .. }
            | VolumeResized { restarts: true, .. }
            | ClusterChanged { .. }
            | CopiesChanged { .. }
            | KeyChanged { .. }),
        ) = PlannedChange::read(&coded.into())
        {
            return Err(Failure::negative(
                "nothing was applied: more than new services would change",
            )
            .because(format!(
                "{} {}  {}",
                change.sign(),
                change.subject(),
                change.detail()
            )));
        }
    }
    Ok(())
}

async fn say_differences(
    session: &mut ClusterSession,
    mut modules: Modules,
) -> Result<(), Failure> {
    let project = session.project()?;
    let mut planned = plan::ask(&mut session.client, &project, &modules).await?;
    if !planned.local_files.is_empty() {
        LocalFiles::pack(&session.context, session.out, &planned, &mut modules).await?;
        planned = plan::ask(&mut session.client, &project, &modules).await?;
    }
    for (service, difference) in differences(&planned) {
        session.out.say(format!("{service} stays as it is; the file differs: {difference}"));
    }
    Ok(())
}

/// Each existing service that the plan would change, and how.
pub fn differences(planned: &v1::PlanReply) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for coded in planned.changes.iter().filter_map(|change| change.coded.as_ref()) {
        match PlannedChange::read(&coded.into()) {
            Some(PlannedChange::ServiceChanged { service, options, changes, .. }) => {
                // The plan of a run leaves out what the service waits for, and a stop is no edit.
                let is_edit = |option: &str| !option.starts_with("after.") && option != "stopped";
                let real = options.iter().zip(changes).filter(|(option, _)| is_edit(option));
                let texts = Vec::from_iter(real.map(|(_, text)| text));
                if !texts.is_empty() {
                    found.push((service, plain(&texts.join(", "))));
                }
            }
            Some(PlannedChange::SecretsChanged { restarts, .. }) => {
                found.extend(restarts.into_iter().map(|it| (it, "the value of a secret".into())));
            }
            _ => {}
        }
    }
    found
}
