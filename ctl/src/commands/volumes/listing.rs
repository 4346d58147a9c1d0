//! `disco volume backups [NAME]` and `disco backup list`: list the backups of volumes.

use super::lookup;
use crate::{
    commands::session::ClusterSession,
    render::volumes::{ListedBackup, copies as backups_of, copies_table},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
        text::plain,
    },
};
use proto::v1;
use serde_json::{Value, json};

/// Lists the backups of the volume `name`. Without a name, lists those of all volumes, including
/// removed volumes whose backups remain.
pub(super) async fn run(mut session: ClusterSession, name: Option<&str>) -> Result<Exit, Failure> {
    let status = session.client.status(false).await.with_context(|| match name {
        Some(name) => format!("cannot list the backups of volume `{name}`"),
        None => "cannot list the backups".to_owned(),
    })?;
    let removed_volumes = &status.left_copies;
    let volumes: Vec<&v1::Volume> = match name {
        Some(name) => vec![lookup::with_backups(&status, &session.project()?, name)?],
        None => status.volumes.iter().chain(removed_volumes).collect(),
    };

    let out = session.out;
    if out.json {
        let documents = volumes.iter().flat_map(|volume| {
            backups_of(volume).into_iter().map(|backup| document(&volume.name, &backup))
        });
        return out.document(&documents.collect()).map(|()| Exit::Done);
    }

    if volumes.is_empty() {
        out.say("there are no volumes, and no backups of volumes");
    }
    let section = |volume: &&v1::Volume| {
        let table = copies_table(volume, &status, now_ms(), out.paint);
        match name {
            Some(_) => table,
            None if backups_of(volume).is_empty() => {
                format!("{}: no backups\n", plain(&volume.name))
            }
            None => format!("{}:\n{table}", plain(&volume.name)),
        }
    };
    out.data(Vec::from_iter(volumes.iter().map(section)).join("\n")).map(|()| Exit::Done)
}

/// Describes one backup of `volume` for `--json`.
fn document(volume: &str, backup: &ListedBackup) -> Value {
    let repository = backup.place;
    let [node, bucket, folder] = [&repository.node, &repository.bucket, &repository.folder]
        .map(|text| Some(text).filter(|text| !text.is_empty()));
    json!({
        "volume": volume,
        "at_ms": backup.at_ms,
        "node": node,
        "bucket": bucket,
        "folder": folder,
        "snapshot": backup.snapshot,
        "damaged": repository.damaged,
        "unverified": backup.is_unverified(),
    })
}
