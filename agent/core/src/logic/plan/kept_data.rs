//! What `disco plan` says about the data that a service has without a declared volume: where it is kept, and what an update loses.

use crate::{
    logic::state::State,
    model::{
        container::{Filling, Mount, MountSource},
        image_volumes,
        project::Project,
        script::Declaration,
    },
};

/// The notes for one new or changed service of the declaration.
pub(super) fn notes(state: &State, project: &Project, declaration: &Declaration, name: &str) -> Vec<String> {
    let spec = &declaration.services[name];
    let Some(container) = &spec.container else { return Vec::new() };
    let before = state.services.get(name).and_then(|service| service.spec().container.as_ref());
    let before: &[Mount] = before.map_or(&[], |container| &container.mounts);
    let has = |mounts: &[Mount], volume: &str| mounts.iter().any(|mount| mount.source.volume() == Some(volume));
    let mut notes = Vec::new();
    let mut is_tied = false;
    for mount in &container.mounts {
        let Some(volume) = mount.source.volume().filter(|volume| !has(before, volume)).map(|volume| project.short_name(volume)) else {
            continue;
        };
        match (&mount.source, mount.part()) {
            _ if mount.filling == Some(Filling::Task) => {
                notes.push(format!("the image's VOLUME {} is the volume `{volume}` (`image_volumes: false` does without)", mount.path));
            }
            (MountSource::Local(files), Some(part)) if part.root != files.written_path() || mount.read_only => {
                notes
                    .push(format!("{} is in the volume `{volume}`, because it overlaps with files that are written", files.written_path()));
            }
            (MountSource::Local(files), Some(part)) if part.is_file => {
                notes.push(format!("{} is kept in the volume `{volume}` (`:ro` does without)", files.written_path()));
            }
            _ => continue,
        }
        is_tied = true;
    }
    match state.donor(name, spec).and_then(|(task, _)| state.nodes.get(&task.node)) {
        Some(node) => notes.push(format!("the running task's files move there first, and the service now stays on its node {}", node.name)),
        None if is_tied => notes.push("so the service stays on its node".into()),
        None => {}
    }
    let own_copies = container.mounts.iter().filter(|mount| !mount.read_only).filter_map(|mount| match &mount.source {
        MountSource::Local(files) if files.volume.is_none() && files.packed.is_some() => Some(mount.path.clone()),
        _ => None,
    });
    let unkept: Vec<String> = image_volumes::unkept(container).into_iter().chain(own_copies).collect();
    if !unkept.is_empty() {
        notes.push(format!("each task has its own {}, which an update loses", unkept.join(" and ")));
    }
    let is_implied = |mount: &&Mount| mount.filling == Some(Filling::Task) || mount.part().is_some_and(|part| part.is_file);
    let merges = state.merges_for(project, declaration);
    let is_left = |volume: &&str| !has(&container.mounts, volume) && !merges.iter().any(|merge| merge.from == *volume);
    for mount in before.iter().filter(is_implied) {
        if let Some(volume) = mount.source.volume().filter(is_left) {
            notes.push(format!("it no longer uses the volume `{}`, which has its {}", project.short_name(volume), mount.path));
        }
    }
    for folder in state.shared_folders(declaration, name).into_iter().filter(|folder| folder.is_apart) {
        let (path, writer) = (folder.path, project.short_name(folder.writer));
        notes.push(format!("it does not see what {writer} writes to {path}, because their data is on different nodes"));
    }
    notes
}
