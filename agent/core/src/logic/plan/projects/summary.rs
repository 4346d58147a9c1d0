//! The short form of a service's line in a plan, which `disco` shows on a terminal.
//!
//! Pipes and JSON get the full form instead, whose wording must not change between releases.

use disco_model::services::{
    container::{ContainerSpec, Mount, MountSource},
    image,
    service::ServiceSpec,
};

/// A remark on a service's line, in both forms.
#[derive(PartialEq, Eq)]
pub(in crate::logic::plan) struct Note {
    pub full: String,
    /// `None`: a terminal leaves it out.
    pub short: Option<String>,
}

impl Note {
    pub(super) fn new(full: String, short: String) -> Note {
        Note { full, short: Some(short) }
    }

    pub(super) fn only_in_full(full: String) -> Note {
        Note { full, short: None }
    }
}

impl From<String> for Note {
    fn from(text: String) -> Note {
        Note::new(text.clone(), text)
    }
}

/// Describes the change of one option without digests and unchanged parts. Returns `None` if the
/// option has no short form.
pub(super) fn short_change(option: &str, old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let (old, new) = (old.container.as_deref()?, new.container.as_deref()?);
    match option {
        "image" if old.image.name != new.image.name => {
            Some(format!("image {} -> {}", old.image.name, new.image.name))
        }
        "image" if old.image.digest == new.image.digest => None,
        "image" if image::owner(&new.image.name).is_some() => Some("its build has changed".into()),
        "image" => Some(format!("image {} has changed", new.image.name)),
        "volumes" => changed_mounts(old, new),
        _ => None,
    }
}

/// Describes the mounts that are added, changed or removed, matched by their path in the container.
/// Uploaded files whose content changes are named without their digests. Returns `None` if no such
/// difference is found.
fn changed_mounts(old: &ContainerSpec, new: &ContainerSpec) -> Option<String> {
    let mut changes = Vec::new();
    for mount in &new.mounts {
        let shown = without_digest(mount);
        match old.mounts.iter().find(|old| old.path == mount.path) {
            None => changes.push(format!("+mount {shown}")),
            Some(old) if without_digest(old) != shown => {
                changes.push(format!("mount {} -> {shown}", without_digest(old)))
            }
            Some(old) => {
                // The texts are equal without digests. If they differ with digests, the content of
                // the uploaded files has changed.
                if let MountSource::Local(files) = &mount.source
                    && old.to_string() != mount.to_string()
                {
                    changes.push(format!("{} has changed", files.declared_path()));
                }
            }
        }
    }

    let removed = old.mounts.iter().filter(|old| new.mounts.iter().all(|new| new.path != old.path));
    changes.extend(removed.map(|mount| format!("-mount {}", without_digest(mount))));
    (!changes.is_empty()).then(|| changes.join(", "))
}

fn without_digest(mount: &Mount) -> String {
    let mut mount = mount.clone();
    if let MountSource::Local(files) = &mut mount.source {
        files.path = files.declared_path().to_owned();
        files.packed = None;
    }
    mount.to_string()
}
