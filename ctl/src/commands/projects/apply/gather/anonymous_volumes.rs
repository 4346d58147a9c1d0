//! Plans what `disco up` does with anonymous volumes: those from a `volumes` entry with only a
//! path, or from a `VOLUME` of an image. Disco generates their names, like `shop-web-data`.
//!
//! `up` keeps these volumes. `up -V` renews them: the services get fresh volumes, and the old ones
//! go to the trash, from which they can be restored for 7 days.

use crate::{
    commands::{projects::selection, session::ClusterSession},
    folder::modules::Draft,
    review::{Line, Plan},
    terminal::message::{Failure, FailureContext as _},
};
use disco_compose::mounts_of;
use disco_model::{
    base::{limits::NAME_BYTES_MAX, per_node, shell},
    projects::{plan_line::PlannedChange, project::ProjectName},
};
use proto::{
    v1::{self, project_write::Change, write_request::Op},
    wire::to_proto::planned,
};

/// An existing anonymous volume and its service, both named without the project's prefix.
pub struct AnonymousVolume {
    service: String,
    volume: String,
}

/// Adds to the plan what `disco up` does with the project's existing anonymous volumes. Returns the
/// volumes that `-V` will replace with fresh ones.
///
/// A volume gets the image's files only when it is created. So a volume that stays hides the files
/// of a newer image, which causes a warning.
pub fn add_to_plan(
    project: &ProjectName,
    draft: &Draft,
    status: &v1::Status,
    plan: &mut Plan,
    is_local_cluster: bool,
) -> Vec<AnonymousVolume> {
    let mut to_replace = Vec::new();
    for record in status.volumes.iter().filter(|entry| project.owns(&entry.name)) {
        let volume = project.short_name(&record.name).into_owned();
        let users = services_mounting(project, record, plan);
        let Some(Owner { service, hidden_files }) =
            owner_of(draft, per_node::declared_name(&volume), users)
        else {
            // This is a named volume.
            continue;
        };

        // `draft.renewed` lists the services to which `-V` applies.
        if draft.renewed.contains(&service) {
            plan.lines.push(renewal_line(&service, &volume, is_local_cluster));
            to_replace.push(AnonymousVolume { service, volume });
        } else if let Some(hidden_files) = hidden_files
            && gets_new_image(project, &service, record, plan)
        {
            plan.reply.warnings.push(format!(
                "{service} keeps its anonymous volume {volume}, which hides {hidden_files} of the \
                 new image; `disco up -V {service}` moves it to the trash, and fills a new one"
            ));
        }
    }
    to_replace
}

/// Returns the short names of the services that mount `volume` now, and of those that `plan` brings
/// back onto it after `disco down`.
fn services_mounting<'a>(
    project: &'a ProjectName,
    volume: &'a v1::Volume,
    plan: &'a Plan,
) -> impl Iterator<Item = String> + 'a {
    let reuses = plan.reply.reused_volumes.iter().filter(|reuse| reuse.volume == volume.name);
    let services = volume.used_by.iter().chain(reuses.map(|reuse| &reuse.service));
    services.map(|service| project.short_name(service).into_owned())
}

/// Returns whether `plan` changes the image of `service` (a short name), or brings the service back
/// onto `volume` with another image after `disco down`.
fn gets_new_image(project: &ProjectName, service: &str, volume: &v1::Volume, plan: &Plan) -> bool {
    let changes_image = |change: &PlannedChange| {
        matches!(change, PlannedChange::ServiceChanged { service: changed, options, .. }
            if changed == service && options.iter().any(|option| option == "image"))
    };
    let mut reuses = plan.reply.reused_volumes.iter().filter(|reuse| reuse.volume == volume.name);
    plan.changes().any(changes_image)
        || reuses.any(|reuse| reuse.has_new_image && reuse.service == project.full_name(service))
}

/// The service that an anonymous volume belongs to.
struct Owner {
    service: String,
    /// How a warning names the image's files that the volume hides, or `None` for no warning.
    hidden_files: Option<String>,
}

/// Returns the service that owns the anonymous `volume`, or `None` if it is a named volume. `users`
/// are the services that mount it.
///
/// An old volume hides the files that a new image has at the same path. The result's `hidden_files`
/// is the text that names those files in a warning, or `None` if no warning is needed.
fn owner_of(draft: &Draft, volume: &str, mut users: impl Iterator<Item = String>) -> Option<Owner> {
    // Count how often the Compose files mount this volume.
    let stacks = &draft.modules.stacks;
    let services = stacks.iter().flat_map(|stack| &stack.services);
    let mounts = services.flat_map(|(_, options)| mounts_of(options));
    let mount_count = mounts.filter(|(source, _)| *source == volume).count();

    // Rule out named volumes whose name merely looks generated. An anonymous volume is never shared
    // between mounts, and is never listed in a Compose file's top-level `volumes`.
    let top_level_volumes = &draft.modules.private_volumes;
    if mount_count > 1 || top_level_volumes.iter().any(|name| name == volume) {
        return None;
    }

    // The first kind of anonymous volume is an entry of a service's `volumes` with only a path.
    let mut declared = stacks.iter().flat_map(|stack| &stack.anonymous_volumes);
    if let Some(anonymous) = declared.find(|candidate| candidate.name == volume) {
        // This is the path from which the volume gets its first files, or `None` with `nocopy`.
        let hidden_files = anonymous.filled_from.clone();
        return Some(Owner { service: anonymous.service.clone(), hidden_files });
    }

    // The second kind comes from an image's `VOLUME`. Compose files do not mention those, so any
    // volume that they do mount is a named one.
    if mount_count > 0 {
        return None;
    }
    let service = users.find(|user| is_named_like_image_volume(volume, user))?;

    // Request the warning only for an image that the user builds. In a pulled image, a `VOLUME`
    // usually holds a database rather than files from the image.
    let hidden_files = if draft.is_built(&service) { Some("a `VOLUME`".to_owned()) } else { None };
    Some(Owner { service, hidden_files })
}

/// Returns whether `volume` has the kind of name that Disco gives to a `VOLUME` of the image of
/// `service`. Such a name begins with the service's name and `--`.
fn is_named_like_image_volume(volume: &str, service: &str) -> bool {
    // A name that would be too long is cut short, and its last 9 bytes become a hash suffix.
    let max_prefix_length = NAME_BYTES_MAX - 9;
    let prefix = format!("{service}--");
    volume.starts_with(&prefix[..prefix.len().min(max_prefix_length)])
}

/// Returns the plan line which says that `volume` goes to the trash and `service` gets a fresh one.
///
/// A line has a text to show, and a `change` from which the safety checks decide whether to ask the
/// user. On a server, the change is a loss of data. On the user's own machine, `-V` is consent
/// enough, so the change is an ordinary update.
fn renewal_line(service: &str, volume: &str, is_local_cluster: bool) -> Line {
    // The service leaves its volume for a new one that has the same name.
    let data_loss = PlannedChange::VolumeLeft {
        volume: volume.into(),
        service: service.into(),
        new: volume.into(),
        is_rename: Some(false),
        needs_dump: None,
    };
    let detail = format!("goes to the TRASH for 7 days, and {service} starts with a new volume");
    let shown = v1::PlannedChange { detail, ..planned(&data_loss) };
    let change = if is_local_cluster { ordinary_update(service) } else { data_loss };
    Line { shown, change: Some(change) }
}

/// Returns a change of `service` that carries no risk.
fn ordinary_update(service: &str) -> PlannedChange {
    PlannedChange::ServiceChanged {
        service: service.into(),
        options: Vec::new(),
        changes: Vec::new(),
        notes: Vec::new(),
        lost: None,
    }
}

/// Moves `old_volumes` to the trash, and returns what is needed to undo that.
///
/// Their services are stopped first, and stay stopped until the next version starts them. Otherwise
/// the old image would fill the fresh volumes.
pub async fn move_to_trash(
    session: &mut ClusterSession,
    status: &v1::Status,
    old_volumes: &[AnonymousVolume],
) -> Result<Trashed, Failure> {
    let project = session.project()?;
    let mut services = selection::names(status);
    services.retain(|name| old_volumes.iter().any(|old| project.full_name(&old.service) == *name));
    let mut writes = selection::writes(&services, Change::ServicesStop);
    writes.extend(old_volumes.iter().map(|old| {
        // `used` allows the removal although a service still mounts the volume.
        Op::VolumeRemove(v1::VolumeRemove { name: project.full_name(&old.volume), used: true })
    }));
    let result = session.client.write_all(writes).await;
    result.context("cannot renew the anonymous volumes")?;

    // Volumes in the trash can share a name, so a restore identifies each by its number.
    let mut volume_numbers = Vec::new();
    for record in &status.volumes {
        if old_volumes.iter().any(|old| project.full_name(&old.volume) == record.name) {
            session.out.say(format!(
                "removed volume {}; for 7 days, `disco volume restore {}` brings it back",
                record.name,
                shell::word(&crate::render::volumes::numbered(record))
            ));
            volume_numbers.push(record.number);
        }
    }

    // An undo must start only the services that this function has stopped.
    let was_running =
        |name: &String| status.services.iter().any(|entry| entry.name == *name && !entry.stopped);
    services.retain(was_running);
    Ok(Trashed { volume_numbers, newly_stopped: services })
}

/// What [`move_to_trash`] has changed.
pub struct Trashed {
    volume_numbers: Vec<u64>,
    /// The full names of the services that were not stopped before.
    pub newly_stopped: Vec<String>,
}

impl Trashed {
    /// Undoes [`move_to_trash`]: restores the volumes, and starts the services that it stopped.
    pub async fn bring_back(self, session: &mut ClusterSession) -> Result<(), Failure> {
        for number in self.volume_numbers {
            // The cluster has already created a fresh volume with the same name, so replace that.
            let restore = v1::VolumeRestore { number, replace: true, import: None };
            session.client.write(Op::VolumeRestore(restore)).await.map_err(|error| {
                error.failure("cannot bring the anonymous volumes back").hint(
                    "`disco up` starts their services on new ones; to keep the old ones, first \
                     run the `disco volume restore` commands above",
                )
            })?;
        }
        session.out.say("the anonymous volumes are back");
        selection::change(session, &self.newly_stopped, Change::ServicesStart).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::review::{Caller, Command, Guard, Intent};

    #[test]
    fn only_a_server_asks_before_a_volume_is_renewed() {
        let intent = Intent::new(Command::Up, Caller::Script);
        let guard = |is_own| renewal_line("web", "web-modules", is_own).guard(&intent, !is_own);
        assert_eq!([guard(true), guard(false)], [Guard::Update, Guard::DataAtRisk]);
    }
}
