//! A bucket or folder for backups can hold the backups of several clusters. This module reads and
//! describes them, and picks the one that the user wants `disco restore` to use.

use super::access::OpenLocation;
use crate::{
    commands::cluster::backup_file::{self, Unreadable},
    terminal::{
        local_time,
        message::Failure,
        out::{Out, now_ms},
        text::{age, counted, host_of, plain, size},
    },
};
use disco_core::logic::state::ClusterBackup;
use disco_model::{
    base::ids::ClusterId,
    volumes::{backup_options::FILE, copies::LATEST},
};
use std::{collections::BTreeMap, io::ErrorKind};

/// A cluster backup, and the encrypted file from which it was read.
pub(super) struct BackupFile {
    pub backup: ClusterBackup,
    pub bytes: Vec<u8>,
}

/// For each cluster that has a cluster backup: the newest one, or why none can be used.
pub(super) type Clusters = BTreeMap<ClusterId, Result<BackupFile, Unreadable>>;

impl BackupFile {
    pub fn open(bytes: Vec<u8>, passphrase: &[u8]) -> Result<BackupFile, Unreadable> {
        let backup = backup_file::open(&bytes, passphrase)?;
        Ok(BackupFile { backup, bytes })
    }
}

/// Reads and decrypts the backup of each cluster in the `locations`: the newest one, or with
/// `at_ms` the daily backup for that time. A cluster whose backup cannot be used gets an error as
/// its entry. Skips `new_cluster`, which an interrupted run of this restore has created.
pub(super) fn read(
    locations: &[OpenLocation],
    passphrase: &[u8],
    new_cluster: Option<ClusterId>,
    at_ms: Option<u64>,
) -> Clusters {
    let mut clusters = Clusters::new();
    for location in locations {
        for id in location.clusters.iter().filter(|id| Some(**id) != new_cluster) {
            let bytes = match at_ms {
                Some(at_ms) => location.storage.daily_backup(*id, at_ms),
                None => location.storage.read(&format!("{id}/{FILE}")),
            };
            let file = match bytes {
                Ok(bytes) => BackupFile::open(bytes, passphrase),
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => Err(Unreadable::Other(error.to_string())),
            };

            // If the passphrase opens the newest backup but not the daily one, it was changed in
            // between. That gets its own error message.
            let opens_newest = || {
                let newest = location.storage.read(&format!("{id}/{FILE}"));
                newest.is_ok_and(|bytes| backup_file::open(&bytes, passphrase).is_ok())
            };
            let file = file.map_err(|cause| match cause {
                Unreadable::Passphrase if at_ms.is_some() && opens_newest() => {
                    Unreadable::LaterPassphrase
                }
                other => other,
            });
            let file = file.and_then(|file| match file.backup.state.cluster {
                other if other != *id => {
                    Err(Unreadable::Other(format!("its folder has the backup of cluster {other}")))
                }
                _ => Ok(file),
            });

            // If several locations have the cluster, keep the newest readable backup.
            let index = |file: &Result<BackupFile, Unreadable>| {
                file.as_ref().ok().map(|file| file.backup.index)
            };
            if clusters.get(id).is_none_or(|best| index(best) < index(&file)) {
                clusters.insert(*id, file);
            }
        }
    }
    clusters
}

/// Removes from `clusters`, and returns, the backup of the only cluster that matches `selector` (an
/// id prefix or a name). If there is no unique match, lists all clusters and fails. `has_at_flag`
/// says that the user has asked for an earlier backup with `--at`, and affects only a hint.
pub(super) fn choose(
    out: Out,
    clusters: &mut Clusters,
    selector: Option<&str>,
    has_at_flag: bool,
) -> Result<BackupFile, Failure> {
    // A cluster backs itself up only once it has a passphrase. So the location may hold nothing but
    // volume backups, which the tool restic can read.
    if clusters.is_empty() {
        return Err(Failure::negative("this location has no cluster backup").hint(
            "give the same location as in `cluster.backups()`, including its folder. If no \
             passphrase was ever set, only restic with a volume's password reads it \
             (docs/reference/backups.md)",
        ));
    }

    // Without a selector, even backups that the passphrase cannot decrypt are candidates. Ignoring
    // them could silently restore an outdated cluster instead of its successor.
    let matching = clusters.iter().filter(|(id, file)| {
        let Some(selector) = selector else { return true };
        let has_name = matches!(file, Ok(file) if file.backup.state.name == selector);
        id.to_string().starts_with(selector) || has_name
    });
    let matching: Vec<ClusterId> = matching.map(|(id, _)| *id).collect();
    if let [id] = matching[..]
        && let Some(file) = clusters.remove(&id)
    {
        return file.map_err(|error| {
            let failure = Failure::negative(format!("cannot use the backup of cluster {id}"))
                .because(plain(&error.to_string()));
            // The passphrase does not fit. It may have been changed since the time given in `--at`.
            match error {
                Unreadable::Passphrase | Unreadable::LaterPassphrase if has_at_flag => failure.hint(
                    "with --at, enter the passphrase that the cluster had at that time; without \
                     --at, the newest one",
                ),
                _ => failure,
            }
        });
    }

    // There is no unique match, so list the candidates.
    for (id, file) in clusters {
        match file {
            Ok(file) => describe(out, &file.backup, None),
            Err(error) => {
                out.say(format!("{id}: its backup cannot be read: {}", plain(&error.to_string())))
            }
        }
    }
    let what = if matching.is_empty() {
        "this location has no such cluster"
    } else {
        "this location has several clusters"
    };
    Err(Failure::negative(what).hint("choose one with --cluster and the beginning of its id"))
}

/// Returns a line with the size and age of the backup from which the volume `name` is restored: the
/// newest one, or the last one up to `until_ms`.
fn describe_volume(backup: &ClusterBackup, name: &str, until_ms: Option<u64>) -> String {
    let no_backup = || format!("  volume {name}: no backup");
    let Some(repository) = backup.source_of(name) else { return no_backup() };
    let Some(newest) = &repository.newest else { return no_backup() };
    if let Some(until_ms) = until_ms {
        let Some((_, at_ms)) = backup.state.restorable_backup_until(name, until_ms) else {
            return format!("  volume {name}: no backup up to that time, so it will be missing");
        };
        let time = local_time::written(at_ms, local_time::zone(at_ms));
        return format!("  volume {name}: the backup of {time}, {} old", age(now_ms(), at_ms));
    }
    let age = age(now_ms(), newest.at_ms);
    let caveat = if repository.unverified_ms.is_some() { ", not verified" } else { "" };
    // The id `LATEST` stands for whichever snapshot is the newest at the time of the restore. So
    // its size is unknown, and the recorded age is only an upper bound.
    if newest.snapshot == LATEST {
        format!("  volume {name}: at most {age} old{caveat}")
    } else {
        format!("  volume {name}: {}, {age} old{caveat}", size(newest.bytes))
    }
}

/// Prints a backup's age, contents and servers, so that the user can recognise the cluster. Also
/// names the backup that each volume gets: the newest one, or the last one up to `data_until_ms`.
pub(super) fn describe(out: Out, backup: &ClusterBackup, data_until_ms: Option<u64>) {
    let state = &backup.state;
    let servers: Vec<String> =
        state.servers().map(|node| format!("{} ({})", node.name, host_of(&node.address))).collect();
    let mut lines = vec![
        format!(
            "{}: the backup is {} old, and has {}",
            state.cluster,
            age(now_ms(), backup.at_ms),
            backup_file::summary(backup)
        ),
        format!("  servers: {}", servers.join(", ")),
    ];
    lines.extend(
        state.origin.as_ref().map(|origin| format!("  restored from cluster {}", origin.cluster)),
    );

    let devices = state.devices().count();
    if devices > 0 {
        lines.push(format!("  {}, whose volumes stay as they are", counted(devices, "device")));
    }
    let of_servers = state.volumes().filter(|(_, volume)| !state.is_on_device(volume));
    lines.extend(of_servers.map(|(name, _)| describe_volume(backup, name, data_until_ms)));
    lines.iter().for_each(|line| out.say(plain(line)));
}
