//! `disco down --to-docker`, for one stack.
//!
//! Disco has the data until all of it is in Docker's volumes, so a repeated command copies it again.

use super::{
    docker,
    inventory::{Container, Inventory, Origin, is_plain, text},
    steps::{self, Move, check_room, confirm, shown_volume},
    survey::{Differences, anchor, check_may_stop, in_start_order},
};
use crate::{
    cluster::taken_over::{Phase, TakenOver, list, mounts, tag_of},
    commands::{projects::selection, volumes::volume::look},
    compose::{Stack, full_name},
    terminal::message::Failure,
};
use disco_model::{
    base::codec::fingerprint, projects::project::ProjectName, services::service::is_detached,
};
use proto::v1;
use std::collections::BTreeSet;

const CREATE: &str = "`docker compose create` there makes one, and starts nothing";

/// A volume of the cluster, the one of Docker that gets its files, and where that one is saved.
struct Return<'a> {
    from: &'a v1::Volume,
    to: &'a str,
    saved: String,
}

pub async fn run(mut moving: Move<'_>, mut record: TakenOver) -> Result<(), Failure> {
    let mut found = docker::inventory(&moving.host, &record.containers).await?;
    for Container { former, .. } in &mut found.containers {
        // It has taken the place of a container that was removed.
        former.runs |= former.started_at.starts_with("0001-")
            && record.containers.iter().all(|known| known.id != former.id);
    }
    let groups = in_start_order(moving.stack, found.of_project(&record.docker_project));
    if groups.is_empty() {
        return Err(Failure::negative("nothing was moved: Docker has no containers of the stack")
            .hint(format!("run `docker compose create` on {}", moving.host.node.name)));
    }
    // Those that have come since the move must stay stopped too.
    for (name, _) in &moving.stack.services {
        record.services.entry(name.clone()).or_default();
    }
    let have_both_run = steps::has_run_since(&record, &found);
    record.containers = groups.iter().flatten().map(|it| it.former.clone()).collect();
    if record.has_data() {
        copy(&mut moving, &mut record, &found, &groups, have_both_run).await?;
    }
    steps::stop_services(moving.session, moving.modules, moving.stack).await?;
    moving.progress.line("starting Docker's containers");
    let resumed = steps::resume_docker(moving.session, &moving.host, &mut record).await;
    resumed.map_err(|failure| {
        failure.hint(
            "Docker has all data; correct this, and repeat it. `disco down` frees the ports 80 and \
             443 of a public name",
        )
    })
}

async fn copy(
    moving: &mut Move<'_>,
    record: &mut TakenOver,
    found: &Inventory,
    groups: &[Vec<&Container>],
    have_both_run: bool,
) -> Result<(), Failure> {
    let Move { session, host, modules, stack, args, yes, progress } = moving;
    let project = session.project()?;
    let mut status = steps::services_of(session, modules, stack).await?;
    for mount in stack.services.iter().flat_map(|(_, options)| list(options.get("shared_tmpfs"))) {
        let in_memory = text(mount).split(':').next().map(|name| project.full_name(name));
        status.volumes.retain(|volume| Some(&volume.name) != in_memory.as_ref());
    }
    let runs = steps::runs_of(session, &selection::names(&status)).await?;
    if let Some(run) = runs.iter().find(|run| !is_detached(run)) {
        return Err(
            Failure::negative(format!("nothing was moved: {run} is at work")).hint("let it end")
        );
    }
    let containers = groups.concat();
    containers.iter().try_for_each(|container| check_may_stop(container))?;
    let (returns, mut differences) = compare(&project, stack, &status, record, found, &containers);
    if have_both_run && !returns.is_empty() {
        let what = "Docker has run the stack since its move, so its volumes may be newer";
        differences.add("overwrite", what.into());
    }
    for (path, uid) in steps::shifted_owners(host, record) {
        differences
            .add("owners", format!("Docker would see files in {path} as those of user {uid}"));
    }

    let mut lines = BTreeSet::new();
    let (sizes, room) =
        docker::sizes(host, &Vec::from_iter(returns.iter().map(|it| it.to))).await?;
    let mut needed = 0;
    for (Return { from, to, saved }, in_docker) in returns.iter().zip(sizes) {
        if !record.saved.contains(saved) {
            needed += look(session, from).await?.bytes.max(in_docker);
        }
        let fate = format!("is copied to {}, whose files are kept in {saved}", shown_volume(to));
        lines.insert((format!("volume {}", project.short_name(&from.name)), fate));
    }
    if needed > 0 {
        lines.insert(check_room(needed, room, "Docker")?);
    }
    for service in &status.services {
        let fate = "stays stopped; its files outside of volumes are not copied".into();
        lines.insert((format!("service {}", project.short_name(&service.name)), fate));
    }
    for container in &containers {
        let fate = if container.former.runs { "starts again" } else { "stays stopped, as it was" };
        lines.insert((format!("container {}", container.name()), fate.into()));
    }
    let question = format!("Give `{}` back to Docker on {}?", record.stack, host.node.name);
    if !confirm(session.out, &lines, &differences, args, *yes, &question).await? {
        return Err(Failure::negative("nothing was moved"));
    }

    let copied = async {
        record.write(&mut session.client, &project, record.phase).await?;
        docker::stop(host, groups).await?;
        for Return { to, saved, .. } in &returns {
            if !record.saved.contains(saved) {
                progress.line(format!("saving Docker's volume {}", shown_volume(to)));
                docker::save(host, to, saved).await?;
                record.saved.insert(saved.clone());
                record.write(&mut session.client, &project, record.phase).await?;
            }
        }
        progress.line("stopping the services");
        steps::stop_services(session, modules, stack).await?;
        for Return { from, to, .. } in &returns {
            progress.line(format!("copying volume {}", project.short_name(&from.name)));
            docker::copy_back(host, from, to).await?;
        }
        if steps::services_of(session, modules, stack).await?.services.iter().any(|it| !it.stopped)
        {
            return Err(Failure::negative("another command has started the services again"));
        }
        record.write(&mut session.client, &project, Phase::Between).await
    };
    copied.await.map_err(|failure| {
        failure.hint("do not start Docker's containers yet: repeat this, or stay with `disco up`")
    })
}

/// `status` has only the stack's services.
fn compare<'a>(
    project: &ProjectName,
    stack: &Stack,
    status: &'a v1::Status,
    record: &TakenOver,
    found: &'a Inventory,
    containers: &[&'a Container],
) -> (Vec<Return<'a>>, Differences) {
    let container_of = |service: &str| {
        containers.iter().find(|it| full_name(&record.stack, it.label("service")) == service)
    };
    // Docker's volumes have other files after each run of its containers.
    let starts: String = containers.iter().map(|it| it.former.started_at.as_str()).collect();
    let run = fingerprint(format!("{}{starts}", record.at_ms).as_bytes()) as u32;
    let mut differences = Differences::default();
    let mut returns = Vec::new();
    let partner =
        |service: &str, target: &str| match found.mounts(container_of(service)?).get(target) {
            Some(&Origin::Volume(to)) if found.volume(to).is_some_and(is_plain) => Some(to),
            _ => None,
        };
    let pair =
        |from, to| Return { from, to, saved: format!("{}-before-{run:08x}", shown_volume(to)) };
    for copied in &record.volumes {
        let name = &copied.name;
        let Some(from) = steps::volume(status, &project.full_name(name)) else {
            differences
                .add("data", format!("volume {name} is gone, so Docker keeps its old files"));
            continue;
        };
        if from.made_ms > record.filled_ms {
            differences.add("overwrite", format!("volume {name} was made anew since the move"));
        }
        match partner(&copied.service, &copied.target) {
            Some(to) => returns.push(pair(from, to)),
            None => differences.add("data", format!("Docker no longer mounts a volume for {name}")),
        }
    }
    for (service, options) in &stack.services {
        for (name, target, _) in mounts(options) {
            if let Some(from) = steps::volume(status, &project.full_name(name))
                && let Some(to) = partner(service, target)
                && from.made_ms > record.filled_ms
                && returns.iter().all(|known| known.from.name != from.name && known.to != to)
            {
                returns.push(pair(from, to));
            }
        }
    }
    for other in found.containers.iter().filter(|it| it.label("project") != record.docker_project) {
        let mounts = found.mounts(other);
        let is_shared = |one: &&Return| mounts.values().any(|it| *it == Origin::Volume(one.to));
        // A helper of an interrupted command does not count.
        if let Some(Return { to, .. }) = returns.iter().find(is_shared)
            && other.is_active()
            && !other.name().starts_with(docker::HELPER)
        {
            differences
                .add("data", format!("{} uses {to}, whose files are replaced", other.name()));
        }
    }
    for volume in &status.volumes {
        let name = project.short_volume_name(&volume.name);
        let is_in_docker = returns.iter().any(|it| it.from.name == volume.name)
            || name.starts_with('/')
            || name == anchor(&record.stack);
        let is_used = status.services.iter().any(|it| volume.used_by.contains(&it.name))
            || stack.own_volumes().any(|own| own == name);
        if is_used && !is_in_docker {
            differences.add("data", format!("volume {name} is new: {CREATE}"));
        }
    }
    for service in &status.services {
        let name = project.short_name(&service.name);
        let mut images = record.services.values().flat_map(|known| &known.image);
        if container_of(&name).is_none() {
            differences.add("services", format!("Docker has no container for {name}: {CREATE}"));
        } else if images.all(|image| *image != service.image_name)
            && status.volumes.iter().any(|volume| volume.used_by.contains(&service.name))
        {
            let what =
                format!("{name} may have another image now, whose data Docker's may not read");
            differences.add("images", what);
        }
    }
    // After `disco down`, only the file tells which image has run last.
    for (name, known) in &record.services {
        let is_removed = status.services.iter().all(|it| it.name != project.full_name(name));
        let counts = stack.services.iter().any(|(own, _)| own == name)
            || record.volumes.iter().any(|copied| copied.service == *name);
        if is_removed
            && counts
            && known.image.is_some()
            && tag_of(stack, name) != known.stands_for.as_deref()
        {
            differences.add("images", format!("{name} may have run a newer image than Docker's"));
        }
    }
    (returns, differences)
}
