//! Anonymous volumes: an entry of `volumes` with only a path, or a `VOLUME` of an image. `up` keeps
//! them, and `up -V` recreates them.

use crate::{
    commands::{projects::selection, session::ClusterSession},
    folder::modules::Draft,
    review::{Line, Plan},
    terminal::message::{Failure, FailureContext as _},
};
use disco_compose::mounts_of;
use disco_model::{
    base::limits::NAME_BYTES_MAX,
    projects::{plan_line::PlannedChange, project::ProjectName},
};
use proto::{
    v1::{self, project_write::Change, write_request::Op},
    wire::to_proto::planned,
};

/// An existing anonymous volume and its service, both named without the project's prefix.
pub struct Found {
    service: String,
    volume: String,
}

/// Adds a plan line for each anonymous volume that will be recreated, and returns those volumes.
/// Warns if a volume that is kept hides the files of a new image.
pub fn add_to_plan(
    project: &ProjectName,
    draft: &Draft,
    status: &v1::Status,
    plan: &mut Plan,
    is_own_machine: bool,
) -> Vec<Found> {
    let mut renewed = Vec::new();
    for record in status.volumes.iter().filter(|it| project.owns(&it.name)) {
        let volume = project.short_name(&record.name).into_owned();
        // After `down`, no service uses the volume, and only the plan knows which one will.
        let mut returning = plan.reply.reused_volumes.iter().filter(|it| it.volume == record.name);
        let users = record.used_by.iter().chain(returning.clone().map(|it| &it.service));
        let users = users.map(|user| project.short_name(user).into_owned());
        let Some((service, hidden)) = owner_of(draft, &volume, users) else { continue };

        let gets_image = |change: &PlannedChange| {
            matches!(change, PlannedChange::ServiceChanged { service: changed, options, .. }
                if *changed == service && options.iter().any(|option| option == "image"))
        };
        let has_new_image = plan.changes().any(gets_image)
            || returning.any(|it| it.has_new_image && it.service == project.full_name(&service));

        if draft.renewed.contains(&service) {
            plan.lines.push(line(&service, &volume, is_own_machine));
            renewed.push(Found { service, volume });
        } else if let Some(hidden) = hidden
            && has_new_image
        {
            plan.reply.warnings.push(format!(
                "{service} keeps its anonymous volume {volume}, which hides {hidden} of the new \
                 image; `disco up -V {service}` moves it to the trash, and fills a new one"
            ));
        }
    }
    renewed
}

/// Returns the service that owns this anonymous volume, and what the volume hides of the service's
/// image. The latter is omitted for the `VOLUME` of a pulled image, which usually holds a database.
fn owner_of(
    draft: &Draft,
    volume: &str,
    mut users: impl Iterator<Item = String>,
) -> Option<(String, Option<String>)> {
    let modules = &draft.modules;
    // `data: { name: shop-web-data }` may give a volume the name that `/data` of `web` gets.
    let services = modules.stacks.iter().flat_map(|stack| &stack.services);
    let mounts = services.flat_map(|(_, options)| mounts_of(options));
    let mounted = mounts.filter(|(source, _)| *source == volume).count();
    if mounted > 1 || modules.private_volumes.iter().any(|name| name == volume) {
        return None;
    }
    let mut declared = modules.stacks.iter().flat_map(|stack| &stack.anonymous_volumes);
    if let Some(anonymous) = declared.find(|it| it.name == volume) {
        return Some((anonymous.service.clone(), anonymous.filled_from.clone()));
    }
    // See `image_volumes::volume_name`, which ends a long name with a digest.
    let service = users.find(|user| {
        let start = format!("{user}--");
        mounted == 0 && volume.starts_with(&start[..start.len().min(NAME_BYTES_MAX - 9)])
    })?;
    let hidden = draft.is_built(&service).then(|| "a `VOLUME`".to_owned());
    Some((service, hidden))
}

fn line(service: &str, volume: &str, is_own_machine: bool) -> Line {
    let left = PlannedChange::VolumeLeft {
        volume: volume.into(),
        service: service.into(),
        new: volume.into(),
        is_rename: Some(false),
    };
    let detail = format!("goes to the TRASH for 7 days, and {service} starts with a new volume");
    let shown = v1::PlannedChange { detail, ..planned(&left) };
    if !is_own_machine {
        return Line { shown, change: Some(left) };
    }
    // There the flag is consent enough, so the line weighs as much as any new container.
    let restart = PlannedChange::ServiceChanged {
        service: service.into(),
        options: Vec::new(),
        changes: Vec::new(),
        notes: Vec::new(),
        lost: None,
    };
    Line { shown, change: Some(restart) }
}

/// Moves the volumes to the trash. Their services are stopped until the next version starts them:
/// the old image would fill the new volumes otherwise.
pub async fn move_to_trash(
    session: &mut ClusterSession,
    status: &v1::Status,
    renewed: &[Found],
) -> Result<Trashed, Failure> {
    let project = session.project()?;
    let mut services = selection::names(status);
    services.retain(|name| renewed.iter().any(|it| project.full_name(&it.service) == *name));
    let mut writes = selection::writes(&services, Change::ServicesStop);
    writes.extend(renewed.iter().map(|it| {
        Op::VolumeRemove(v1::VolumeRemove { name: project.full_name(&it.volume), used: true })
    }));
    let written = session.client.write_all(writes).await;
    written.context("cannot renew the anonymous volumes")?;
    let mut numbers = Vec::new();
    for record in &status.volumes {
        if renewed.iter().any(|it| project.full_name(&it.volume) == record.name) {
            session.out.say(format!(
                "removed volume {}; for 7 days, `disco volume restore {}` brings it back",
                record.name,
                crate::render::volumes::numbered(record)
            ));
            numbers.push(record.number);
        }
    }
    services.retain(|name| status.services.iter().any(|it| it.name == *name && !it.stopped));
    Ok(Trashed { numbers, stopped: services })
}

/// What [`move_to_trash`] has changed.
pub struct Trashed {
    numbers: Vec<u64>,
    /// The full names of the services that were not stopped before.
    pub stopped: Vec<String>,
}

impl Trashed {
    pub async fn bring_back(self, session: &mut ClusterSession) -> Result<(), Failure> {
        for number in self.numbers {
            // Even a stopped service gets a new volume at once.
            let restore = v1::VolumeRestore { number, replace: true, import: None };
            session.client.write(Op::VolumeRestore(restore)).await.map_err(|error| {
                error.failure("cannot bring the anonymous volumes back").hint(
                    "`disco up` starts their services on new ones; to keep the old ones, first \
                     run the `disco volume restore` commands above",
                )
            })?;
        }
        session.out.say("the anonymous volumes are back");
        selection::change(session, &self.stopped, Change::ServicesStart).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::review::{Caller, Command, Guard, Intent};

    #[test]
    fn only_a_server_asks_before_a_volume_is_renewed() {
        let intent = Intent::new(Command::Up, Caller::Script);
        let guard = |is_own| line("web", "web-modules", is_own).guard(&intent, !is_own);
        assert_eq!([guard(true), guard(false)], [Guard::Update, Guard::DataAtRisk]);
    }
}
