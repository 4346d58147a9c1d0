//! Finds a volume in the cluster's status by the name that the user has typed.

use crate::terminal::message::Failure;
use disco_model::{
    base::{per_node, shell, spelling::nearest},
    projects::project::ProjectName,
    refusal::RefusalReason,
};
use proto::v1;

/// Returns the error for a name that no volume has, with a hint at what the user may have meant.
pub fn unknown(status: &v1::Status, name: &str) -> Failure {
    let failure = Failure::negative(format!("there is no volume `{name}`"))
        .not_found(Some(RefusalReason::NoVolume { volume: name.into() }));
    // `left_copies` lists the removed volumes whose backups still exist.
    let removed_with_backups = &status.left_copies;
    if removed_with_backups.iter().any(|removed| removed.name == name) {
        return failure.hint(format!(
            "`disco volume restore {}` brings it back, and `disco volume forget {}` \
             deletes its backups",
            shell::word(&name),
            shell::word(&name)
        ));
    }
    let is_of_one_node = |volume: &&v1::Volume| {
        let declared = per_node::declared_name(&volume.name);
        declared != volume.name && (declared == name || declared.ends_with(&format!("/{name}")))
    };
    if let Some(example) = status.volumes.iter().find(is_of_one_node) {
        return failure.hint(format!("each node has its own: name one, like `{}`", example.name));
    }
    // A volume may have exactly this name and still not be found, because it belongs to another
    // project. Do not suggest the very name that the user has typed.
    let others =
        status.volumes.iter().map(|volume| volume.name.clone()).filter(|other| other != name);

    // The user may have left out the stack's prefix, or made a typo.
    match others
        .clone()
        .find(|other| other.ends_with(&format!("-{name}")))
        .or_else(|| nearest(name, others))
    {
        Some(suggestion) => failure.hint(format!("did you mean `{suggestion}`?")),
        None => failure.hint("`disco volume ls` lists them"),
    }
}

/// Finds a volume by the short name that this project uses for it, or by its full name. A short
/// name never matches another project's volume, because otherwise a command could delete the wrong
/// data. For a bind-mounted folder, the name is its absolute path.
pub fn find<'a>(
    volumes: &'a [v1::Volume],
    project: &ProjectName,
    name: &str,
) -> Option<&'a v1::Volume> {
    let full = project.volume_name(name);
    volumes.iter().find(|volume| volume.name == full)
}

/// Finds the volume whose backups the user means by `name`. For a removed volume whose backups
/// remain, the result has no node. `NAME.NUMBER`, a volume in the trash, means the backups of
/// `NAME`.
pub fn with_backups<'a>(
    status: &'a v1::Status,
    project: &ProjectName,
    name: &str,
) -> Result<&'a v1::Volume, Failure> {
    let full_name = find_trashed(&status.given_up_volumes, project, name)
        .map_or_else(|| project.volume_name(name), |trashed| trashed.name.clone());
    status
        .volumes
        .iter()
        .chain(&status.left_copies)
        .find(|volume| volume.name == full_name)
        .ok_or_else(|| unknown(status, name))
}

/// Finds a volume in the trash, where removed volumes keep their data for a while, by
/// `NAME.NUMBER`. Without a number, finds the most recently removed volume of that name.
pub fn find_trashed<'a>(
    volumes: &'a [v1::Volume],
    project: &ProjectName,
    name: &str,
) -> Option<&'a v1::Volume> {
    // The node's name in `NAME@NODE` may have dots too.
    let (name, number) = match name.rsplit_once('.').map(|(name, end)| (name, end.parse::<u64>())) {
        Some((name, Ok(number))) => (name, Some(number)),
        _ => (name, None),
    };
    let full_name = project.full_name(name);

    // The list also has volumes whose data is still arriving (`import`). They are not trash.
    let named = volumes.iter().filter(|volume| volume.name == full_name && volume.import.is_none());
    // `deleted_ms` is the future time at which the data will be deleted, or 0 for never.
    let is_meant = |volume: &&v1::Volume| match number {
        Some(number) => volume.number == number,
        // Only a volume that a user has removed, and not the old data of a move or a restore.
        None => volume.deleted_ms > 0 && !volume.replaced,
    };
    // The volume that will be deleted last was removed last.
    named.filter(is_meant).max_by_key(|volume| volume.deleted_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_of_another_project_needs_its_full_name() {
        let volumes = ["/mnt/photos", "data", "logs", "shop/data"]
            .map(|name| v1::Volume { name: name.into(), ..Default::default() });
        let shop = ProjectName::from_full_name("shop/web");
        let cases = [
            (&ProjectName::FIRST, "data", Some("data")),
            (&ProjectName::FIRST, "shop/data", Some("shop/data")),
            (&shop, "data", Some("shop/data")),
            (&shop, "logs", None),
            (&shop, "/mnt/photos", Some("/mnt/photos")),
        ];
        for (project, name, expected) in cases {
            assert_eq!(
                find(&volumes, project, name).map(|volume| volume.name.as_str()),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn a_trashed_volume_is_the_newest_of_its_name_or_the_one_with_the_number() {
        let volume = |name: &str, number, deleted_ms| v1::Volume {
            name: name.into(),
            number,
            deleted_ms,
            ..Default::default()
        };
        let arriving = v1::Volume { import: Some(7), ..volume("data", 9, 90) };
        let volumes = [
            volume("data", 3, 50),
            volume("data", 5, 40),
            volume("shop/data", 6, 60),
            arriving,
            v1::Volume { replaced: true, ..volume("data", 8, 80) },
        ];
        for (name, expected) in [
            ("data", Some(3)),
            ("data.5", Some(5)),
            ("data.6", None),
            ("data.8", Some(8)),
            ("data.x", None),
            ("data.9", None),
            ("logs", None),
        ] {
            assert_eq!(
                find_trashed(&volumes, &ProjectName::FIRST, name).map(|volume| volume.number),
                expected,
                "{name}"
            );
        }
        assert_eq!(
            find_trashed(&volumes, &ProjectName::from_full_name("shop/web"), "data")
                .map(|volume| volume.number),
            Some(6)
        );
    }
}
