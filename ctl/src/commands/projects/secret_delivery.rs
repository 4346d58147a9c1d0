//! Waits until a value from `disco secret set` has reached the services that use it.
//!
//! The cluster substitutes the value into every secret that refers to it. Any other use needs a new
//! deploy. A project from git is redeployed; for other projects, the command fails.

use super::deploy::{command::until_settled, requests};
use crate::{
    cluster::{
        client::{CallError, Client},
        rollout, variables,
    },
    commands::session::ClusterSession,
    terminal::{message::Failure, out::Out, progress::Progress},
};
use disco_compose::stored::{Manifest, Obstacle, Place};
use disco_model::{
    base::{codec, spelling::nearest},
    projects::{
        deploy::{APPLY_PREFIX, SERVICE_PREFIX},
        project::ProjectName,
        secret::REGISTRY,
    },
    services::service::ServiceSpec,
};
use proto::{
    states::Roll,
    v1::{self, deploy_change::Step, project_read::Query, read_reply},
};
use std::collections::{BTreeMap, BTreeSet};

/// Reports unused secrets and, with `wait`, waits for the services to get the new values. `names`
/// are the secrets that were just set, and `secrets` are all of the project's secrets.
///
/// # Errors
/// A running service does not get a value, or fails with it.
pub async fn follow(
    session: &mut ClusterSession,
    before: &v1::Status,
    secrets: &[v1::SecretInfo],
    names: &[String],
    wait: bool,
) -> Result<(), Failure> {
    let project = &session.project()?;
    let declared = session.declared().variables;
    let (client, out) = (&mut session.client, session.out);
    let set = || secrets.iter().filter(|secret| names.contains(&secret.name));

    // Find the values that the cluster cannot deliver without a new deploy.
    let mut unreached = unreached(client, project, before, secrets, names).await?;
    // If an earlier release has applied the project, only the folder tells which variables it has.
    if let Some(stored) = variables::stored(client, project).await.map_err(cannot)?
        && stored.has_version
        && Manifest::of(&stored).is_none_or(|manifest| !manifest.is_complete)
    {
        let is_variable = |name: &&String| {
            declared.unknown.contains(*name)
                || declared.entries.iter().any(|entry| entry.name == **name)
        };
        unreached
            .extend(names.iter().filter(is_variable).map(|name| (name.clone(), Obstacle::Unset)));
    }

    for secret in set().filter(|secret| secret.used_by.is_empty()) {
        if !secret.name.starts_with(REGISTRY)
            && unreached.iter().all(|(name, _)| *name != secret.name)
        {
            say_unused(client, out, project, &secret.name, secrets).await?;
        }
    }

    if !wait {
        return Ok(());
    }
    let users = set().flat_map(|secret| &secret.used_by).map(|name| project.full_name(name));
    let users: BTreeSet<String> = users.collect();
    until_replaced(client, out, before, &users, names).await?;

    // A deploy service may pass the secret on to the project that it deploys.
    for user in &users {
        if let Some(deployed) = user.strip_prefix(SERVICE_PREFIX).and_then(ProjectName::parse)
            && runs(before, &deployed)
            && needs_deploy(client, user, &deployed, names).await?
        {
            until_deployed(client, out, &deployed).await?;
        }
    }

    // Redeploy, or explain why a value has not been delivered.
    let worst = unreached.into_iter().max_by_key(|(_, obstacle)| *obstacle);
    match worst {
        Some((name, obstacle)) if runs(before, project) => {
            overcome(client, out, project, &name, obstacle).await
        }
        _ => Ok(()),
    }
}

/// Checks that each name stands for only one value in each stack.
///
/// # Errors
/// The files of one stack have several values under one of these names, like two passwords.
pub async fn check_unambiguous(
    client: &mut Client,
    project: &ProjectName,
    names: &[String],
) -> Result<(), Failure> {
    let entries = manifest(client, project).await?.unwrap_or_default().entries;
    let mut seen = BTreeMap::new();
    for entry in entries.iter().filter(|entry| names.contains(&entry.name)) {
        if let Place::Secret(secret) = &entry.place
            && let Some(other) = seen.insert((&entry.stack, &entry.name), secret)
            && other != secret
        {
            return Err(Failure::negative(format!(
                "{} has several values in this project",
                entry.name
            ))
            .hint(format!("edit its file, or set one of the secrets {other} and {secret}")));
        }
    }
    Ok(())
}

fn cannot(error: CallError) -> Failure {
    error.failure("cannot read the cluster's progress")
}

fn runs(status: &v1::Status, project: &ProjectName) -> bool {
    let mut own = status.services.iter().filter(|service| project.owns(&service.name));
    own.any(|service| !service.stopped)
}

async fn manifest(client: &mut Client, project: &ProjectName) -> Result<Option<Manifest>, Failure> {
    Ok(variables::stored(client, project).await.map_err(cannot)?.as_ref().and_then(Manifest::of))
}

/// Returns those of `names` that a Compose file uses where the cluster cannot substitute them, each
/// with the reason.
async fn unreached(
    client: &mut Client,
    project: &ProjectName,
    status: &v1::Status,
    secrets: &[v1::SecretInfo],
    names: &[String],
) -> Result<Vec<(String, Obstacle)>, Failure> {
    let Some(stored) = variables::stored(client, project).await.map_err(cannot)? else {
        return Ok(Vec::new());
    };
    let manifest = Manifest::of(&stored);

    let mut found = Vec::new();
    for name in names.iter().filter(|name| stored.by_hand.contains_key(*name)) {
        // `STACK-NAME` has no variables if a person or an earlier release has set it.
        let is_plain_copy = |secret: &v1::SecretInfo| {
            let Some(stack) = secret.name.strip_suffix(name).filter(|rest| rest.ends_with('-'))
            else {
                return false;
            };
            let is_of_stack = |user: &String| {
                user.starts_with(stack)
                    && rollout::scope::find(status, &project.full_name(user))
                        .is_some_and(|service| service.of_compose)
            };
            !stored.composed.contains(&secret.name) && secret.used_by.iter().any(is_of_stack)
        };

        let is_variable = manifest
            .as_ref()
            .is_none_or(|manifest| manifest.entries.iter().any(|entry| entry.name == *name));
        if let Some(obstacle) = manifest.as_ref().and_then(|manifest| manifest.unreached.get(name))
        {
            found.push((name.clone(), *obstacle));
        } else if is_variable && secrets.iter().any(is_plain_copy) {
            found.push((name.clone(), Obstacle::Unset));
        }
    }
    Ok(found)
}

async fn say_unused(
    client: &mut Client,
    out: Out,
    project: &ProjectName,
    name: &str,
    secrets: &[v1::SecretInfo],
) -> Result<(), Failure> {
    let entries = manifest(client, project).await?.unwrap_or_default().entries;
    let used = secrets.iter().filter(|secret| !secret.used_by.is_empty());
    let others: Vec<String> = entries
        .into_iter()
        .map(|entry| entry.name)
        .chain(used.map(|secret| secret.name.clone()))
        .collect();
    // After `disco down`, the name is right.
    if others.iter().all(|other| other != name) {
        let near =
            nearest(name, others.into_iter()).map(|near| format!("; did you mean `{near}`?"));
        out.say(format!("note: no service uses `{name}` yet{}", near.unwrap_or_default()));
    }
    Ok(())
}

/// Waits until the `users` run with the new values.
async fn until_replaced(
    client: &mut Client,
    out: Out,
    before: &v1::Status,
    users: &BTreeSet<String>,
    names: &[String],
) -> Result<(), Failure> {
    let status = client.status(false).await.map_err(cannot)?;
    let lacks_something = |service: &v1::Service| {
        service
            .condition()
            .cause()
            .is_some_and(|cause| cause.reason.is_obstacle() && !cause.message.is_empty())
    };

    let is_awaited = |now: &&v1::Service| {
        let Some(old) = rollout::scope::find(before, &now.name) else { return false };
        // A service that does not run, and lacks another secret too, is no fault of this one.
        let is_excused = now.running == 0 && lacks_something(old) && lacks_something(now);
        users.contains(&now.name)
            && (old.version != now.version || now.roll() != Roll::Done)
            && !is_excused
    };
    let mut awaited: Vec<String> =
        status.services.iter().filter(is_awaited).map(|service| service.name.clone()).collect();
    if awaited.is_empty() {
        return Ok(());
    }
    awaited.extend(rollout::scope::restarted_with(&status, &awaited));

    let progress = Progress::new(out);
    let hint = format!(
        "if the previous value is not back yet, `disco secret rollback {}` brings it back",
        names.join(" ")
    );
    let status = rollout::until_rolled(client, &awaited, |words| progress.line(words))
        .await
        .map_err(|e| e.hint(&hint))?;

    // A service may have been rolled back before the wait began.
    let went_back = |service: &&v1::Service| {
        awaited.contains(&service.name) && !service.roll_problem.is_empty()
    };
    match status.services.iter().find(went_back) {
        Some(service) => {
            Err(Failure::negative(format!("the update of service `{}` has failed", service.name))
                .because(&service.roll_problem)
                .hint(hint))
        }
        None => Ok(()),
    }
}

/// Whether `service` passes one of these secrets to a variable that only a deploy reaches.
async fn needs_deploy(
    client: &mut Client,
    service: &str,
    project: &ProjectName,
    names: &[String],
) -> Result<bool, Failure> {
    let spec = match client
        .look_up(false, &ProjectName::FIRST, Query::ServiceSpec(service.into()))
        .await
    {
        Ok(read_reply::Result::ServiceSpec(bytes)) => codec::decode::<ServiceSpec>(&bytes).ok(),
        // An earlier release does not show it.
        Ok(_) | Err(CallError::Refused { .. }) => None,
        Err(error) => return Err(cannot(error)),
    };
    let manifest = manifest(client, project).await?;
    let passed = spec.iter().flat_map(|spec| &spec.env_secrets).flatten();
    let mut variables = passed
        .filter(|(_, secret)| names.contains(secret))
        .filter_map(|(variable, _)| variable.strip_prefix(APPLY_PREFIX));
    Ok(variables
        .any(|name| manifest.as_ref().is_none_or(|manifest| manifest.unreached.contains_key(name))))
}

async fn until_deployed(
    client: &mut Client,
    out: Out,
    project: &ProjectName,
) -> Result<(), Failure> {
    out.say(format!("project `{project}` gets the value with a deploy"));
    let deploy = until_settled(client, project, None).await?;
    let (why, flag) = if let Some(number) = deploy.pinned_version {
        (format!("a rollback has pinned version {number}"), "--unpin")
    } else if let Some(why) = deploy.git_error.or(deploy.fault.map(|fault| fault.why)) {
        (why, "--retry")
    } else if deploy.deployed != deploy.wanted || deploy.awaits_poll || deploy.next.is_some() {
        ("its commit was not deployed again".to_owned(), "--retry")
    } else {
        return Ok(());
    };
    Err(Failure::negative(format!(
        "the value is stored, but project `{project}` still uses the old one"
    ))
    .because(why)
    .hint(format!("`disco deploy {flag} --project {project}` deploys it")))
}

/// Redeploys a project from git if that delivers the value. Otherwise fails with a hint on what to
/// do.
async fn overcome(
    client: &mut Client,
    out: Out,
    project: &ProjectName,
    name: &str,
    obstacle: Obstacle,
) -> Result<(), Failure> {
    let deploy = requests::read(client, project, false).await.map_err(cannot)?;
    if obstacle != Obstacle::NoSecret && deploy.deployed.is_some() {
        if deploy.pinned_version.is_none() {
            requests::send(client, project, Step::Retry(v1::Done {})).await.map_err(cannot)?;
        }
        return until_deployed(client, out, project).await;
    }
    let (why, hint) = match obstacle {
        Obstacle::Unset => ("the running version does not refer to this secret", "run `disco up`"),
        Obstacle::Nested => (
            "a file with variables builds another value from it",
            "run `disco up` in a folder that has this file",
        ),
        Obstacle::NoSecret => (
            "it is used where secrets are not supported, such as an image, a port or a build",
            "change it where the deploy reads it, as in .env, and deploy again",
        ),
    };
    Err(Failure::negative(format!(
        "{name} is stored, but has not reached all services that use it"
    ))
    .because(why)
    .hint(hint))
}
