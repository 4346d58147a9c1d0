//! `disco image push | ls | rm | prune`: images that the cluster stores itself, without a registry.

use crate::{
    args::table::ImageCommand,
    cluster::{archive::Archive, taken_over},
    commands::session::ClusterSession,
    render::json,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
        prompt::ask,
        table::Table,
        text::{age, size},
    },
};
use disco_model::{
    projects::{builds::BUILDER, project::ProjectName},
    services::image::{full_name, owner},
    volumes::local_files,
};
use proto::{
    states::NodeState,
    v1::{self, write_reply, write_request},
};

pub async fn run(session: ClusterSession, command: ImageCommand) -> Result<Exit, Failure> {
    match command {
        ImageCommand::Push { name, file } => push(session, &name, file.as_deref()).await,
        ImageCommand::Ls { stale } => list(session, stale).await,
        ImageCommand::Rm(name) => remove(session, &name).await,
        ImageCommand::Prune { all, yes } => prune(session, all, yes).await,
    }
}

/// Runs `disco image push`: uploads the archive in `file`, or on standard input, as the image
/// `name`, and reports which managers have stored it.
async fn push(
    mut session: ClusterSession,
    name: &str,
    file: Option<&str>,
) -> Result<Exit, Failure> {
    let archive = Archive::open(name, file).await?;
    let pushed = archive.send(&mut session.client, session.out, name).await?;
    let short_digest = pushed
        .digest
        .strip_prefix("sha256:")
        .and_then(|digits| digits.get(..12))
        .unwrap_or_default();

    if session.out.json {
        let v1::ImagePushed { name, digest, bytes, managers, missing, index } = pushed;
        let document = serde_json::json!({
            "index": index, "name": name, "digest": digest, "bytes": bytes, "managers": managers, "missing": missing,
        });
        session.out.document(&document)?;
        return Ok(Exit::Done);
    }

    let managers = match pushed.managers.len() {
        1 => format!("1 manager: {}", pushed.managers[0]),
        count => format!("{count} managers: {}", pushed.managers.join(", ")),
    };
    session.out.say(format!(
        "image {} ({short_digest}, {}) is on {managers}",
        pushed.name,
        size(pushed.bytes)
    ));
    for reason in &pushed.missing {
        session.out.say(format!("warning: {reason}; this manager gets the image later by itself"));
    }
    Ok(Exit::Done)
}

/// Runs `disco image ls`. With `stale`, the node answers from its own copy of the cluster's state,
/// which may be outdated.
async fn list(mut session: ClusterSession, stale: bool) -> Result<Exit, Failure> {
    let status = session.client.status(stale).await.context("cannot list the images")?;
    // As in other commands, save the managers' addresses and renew our certificate if it is due.
    session.remember(&status).await;
    if session.out.json {
        session.out.document(&status.images.iter().map(json::image).collect())?;
        return Ok(Exit::Done);
    }
    let mut table = Table::new(&["IMAGE", "DIGEST", "SIZE", "PUSHED", "USED BY"]);
    for image in &status.images {
        let digest = image
            .digest
            .strip_prefix("sha256:")
            .and_then(|digits| digits.get(..12))
            .unwrap_or_default();
        let pushed = format!("{} ago", age(now_ms(), image.pushed_ms));
        table.row(&[&image.name, digest, &size(image.bytes), &pushed, &image.used_by.join(" ")]);
    }
    session
        .out
        .data(table.render(|heading| session.out.paint.dim(heading), |_, cell| cell.to_owned()))?;
    Ok(Exit::Done)
}

async fn remove(mut session: ClusterSession, name: &str) -> Result<Exit, Failure> {
    let name = full_name(name);
    let op = write_request::Op::ImageRemove(v1::ImageRemove { name: name.clone() });
    let reply =
        session.client.write(op).await.with_context(|| format!("cannot remove image `{name}`"))?;
    if let Some(write_reply::Result::Existed(v1::Existed { existed: false })) = reply.result {
        return Err(Failure::negative(format!("there is no image `{name}`"))
            .hint("`disco image ls` lists them"));
    }
    session.changed(&reply, format!("image {name} is removed"))
}

/// Removes from `names` the images that were copied from Docker when a Compose stack was migrated
/// to Disco. After `disco down` nothing uses them, but they may be the last copies.
async fn exclude_migrated(
    session: &mut ClusterSession,
    projects: &[v1::Project],
    names: &mut Vec<String>,
    error_summary: &str,
) -> Result<(), Failure> {
    for project in projects.iter().filter_map(|project| ProjectName::parse(&project.name)) {
        let migrations =
            taken_over::read_all(&mut session.client, &project).await.context(error_summary)?;
        for service in migrations.iter().flat_map(|migration| migration.services.values()) {
            // The copied image replaces the tag in `stands_for`. A rebuild or a pull clears that
            // field, and the copy is then no longer needed.
            let is_still_current = service.stands_for.is_some();
            if is_still_current && let Some(image) = &service.image {
                names.retain(|name| *name != full_name(image));
            }
        }
    }
    Ok(())
}

/// Runs `disco image prune`: removes the images that no service uses, after asking unless `yes` is
/// set. Without `all`, removes only those that `disco apply` has made from a project's files. Then has
/// the nodes delete their caches.
async fn prune(mut session: ClusterSession, all: bool, yes: bool) -> Result<Exit, Failure> {
    let error_summary = "cannot remove the unused images";
    let status = session.client.status(false).await.context(error_summary)?;
    let unused = status.images.into_iter().filter(|image| image.used_by.is_empty());
    let mut names: Vec<String> = unused.map(|image| image.name).collect();
    names.retain(|name| {
        // An image from a project's files has a name like `blog/./app.tar`, with an owning project.
        let is_made_from_project_files = owner(name).is_some();
        // Internal images always stay: the one that runs builds, and those that store mounted
        // files.
        let is_internal = name == BUILDER || local_files::is_image_name(name);
        (all || is_made_from_project_files) && !is_internal
    });

    // Keep the images that `disco up --from-docker` has copied, because they may be the last
    // copies.
    exclude_migrated(&mut session, &status.projects, &mut names, error_summary).await?;
    let mut reply = v1::WriteReply::default();
    let mut removed = "there is no built or pushed image to remove".to_owned();
    if !names.is_empty() {
        let listed = names.join(", ");
        if !ask(session.out, yes, &format!("Remove the images {listed}?")).await? {
            return Err(Failure::negative("nothing was removed"));
        }
        let writes =
            names.into_iter().map(|name| write_request::Op::ImageRemove(v1::ImageRemove { name }));
        reply = session.client.write_all(writes.collect()).await.context(error_summary)?;
        removed = format!("removed {listed}");
    }
    let freed = size(delete_caches(&mut session, &status.nodes).await);
    session.changed(
        &reply,
        format!("{removed}\nfreed {freed} of unused images, layers and build caches"),
    )
}

/// Has the `nodes` delete their caches, and returns how many bytes that has freed. Warns about the
/// nodes that keep theirs.
async fn delete_caches(session: &mut ClusterSession, nodes: &[v1::Node]) -> u64 {
    let (mut freed_bytes, mut skipped) = (0, Vec::new());
    for node in nodes {
        let freed = match node.is(NodeState::Lost) {
            true => Ok(None),
            false => session.client.delete_caches(&node.id).await,
        };
        match freed {
            Ok(Some(bytes)) => freed_bytes += bytes,
            Ok(None) => skipped.push(node.name.as_str()),
            Err(error) => {
                session.out.say(format!("warning: cannot delete the nodes' caches: {error}"));
                return freed_bytes;
            }
        }
    }
    if let Some(first) = skipped.first() {
        let others = if skipped.len() > 1 {
            format!(" and {} more", skipped.len() - 1)
        } else {
            String::new()
        };
        session.out.say(format!(
            "warning: the caches of {first}{others} stay: the node does not answer, or runs an earlier release"
        ));
    }
    freed_bytes
}
