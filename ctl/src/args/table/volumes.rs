//! The commands for volumes.

use super::{Command, STALE, Spec, YES};
use crate::args::{
    spec::{Switch, Valued, command, may_have, needs, switch, valued},
    units::{Since, optional_time},
};
use crate::terminal::message::Failure;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeCommand {
    Accept {
        name: String,
    },
    AcceptFailover,
    Ls {
        stale: bool,
    },
    Inspect {
        name: String,
    },
    Create {
        name: String,
        node: Option<String>,
        yes: bool,
    },
    /// `from`: a folder, `docker:VOLUME`, `ebs:DISK_ID`, or `-` for a tar archive on standard
    /// input.
    Import {
        name: String,
        from: String,
        node: Option<String>,
    },
    Rm {
        name: String,
        yes: bool,
    },
    Backup {
        name: String,
        to: Option<String>,
        accept: bool,
    },
    Promote {
        name: String,
        node: String,
        yes: bool,
    },
    Rename {
        name: String,
        to: String,
        yes: bool,
    },
    Forget {
        name: String,
        yes: bool,
    },
    /// `name`: `None` for all volumes.
    Copies {
        name: Option<String>,
    },
    Password {
        name: String,
        saved: bool,
    },
    Move {
        name: String,
        node: String,
        yes: bool,
    },
    /// `disco volume restore --from`: replaces the volume's data with the files of a local folder,
    /// a Docker volume or an EBS disk.
    Refill {
        name: String,
        from: String,
        to: Option<String>,
        yes: bool,
    },
    /// `to`, `new_name`, `at` and `snapshot` apply only when the volume is restored from a backup.
    Restore {
        name: String,
        to: Option<String>,
        new_name: Option<String>,
        at: Option<Since>,
        snapshot: Option<String>,
        yes: bool,
    },
}

/// Which backup of a volume is meant. With neither field, the newest one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupChoice {
    pub at: Option<Since>,
    pub snapshot: Option<String>,
}

impl BackupChoice {
    pub(super) fn parse(at: Option<String>, snapshot: Option<String>) -> Result<Self, Failure> {
        let at = optional_time(at)?;
        if at.is_some() && snapshot.is_some() {
            return Err(Failure::error("--at and --snapshot both choose a backup")
                .hint("leave out one of them"));
        }
        Ok(BackupChoice { at, snapshot })
    }

    /// Returns the backup that `--backup`, `--at` or `--snapshot` selects, or `None` if none of
    /// these flags is given.
    fn if_asked(
        newest: bool,
        at: Option<String>,
        snapshot: Option<String>,
    ) -> Result<Option<Self>, Failure> {
        let choice = BackupChoice::parse(at, snapshot)?;
        Ok((newest || choice != BackupChoice::default()).then_some(choice))
    }
}

const BACKUP: Switch = switch("backup", "use the newest backup, and not the volume itself");
pub(super) const AT: Valued = valued(
    "at",
    "TIME",
    "use the last backup made at or before TIME: 3d (3 days ago), 14:30 or '2026-12-22 14:30'",
);
pub(super) const SNAPSHOT: Valued = valued(
    "snapshot",
    "ID",
    "use the backup with this id, as `disco volume backups` or restic shows it, or `latest`",
);

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["volume", "ls"],
        flags: [stale = STALE],
        summary: "list the volumes, with their nodes and services",
        about: "A volume is a folder with data on one node. The services that use it run there.",
        parse: Ok(Command::Volume(VolumeCommand::Ls { stale })),
    },
    command! {
        words: ["volume", "inspect"],
        operands: [name = needs("NAME")],
        summary: "show where a volume is, how much data it has, and who uses it",
        parse: Ok(Command::Volume(VolumeCommand::Inspect { name })),
    },
    command! {
        words: ["volume", "create"],
        operands: [name = needs("NAME")],
        flags: [
            node = valued("node", "NODE", "the node that gets the volume (default: the cluster chooses)"),
            yes = YES,
        ],
        summary: "create an empty volume",
        about: "Use it for a volume that a Compose file declares as `external`. Other volumes are created when their service first starts.
The volume gets the image's files when a service first mounts it. If the volume exists, nothing changes.

Like `disco up`, this command creates the folder's cluster if there is none yet.",
        parse: Ok(Command::Volume(VolumeCommand::Create { name, node, yes })),
    },
    command! {
        words: ["volume", "import"],
        operands: [name = needs("NAME"), from = needs("FROM")],
        flags: [
            node = valued(
                "node",
                "NODE",
                "the node that gets the data (default: the cluster chooses)",
            ),
        ],
        summary: "fill a new volume from a folder, a Docker volume or an archive",
        about: "disco volume import data ./data          # fill the volume `data` from a local folder
disco volume import data docker:app_data # from the Docker volume `app_data`
disco volume import data - < data.tar    # from a tar archive on standard input, plain or gzipped
disco volume import old ebs:vol-0a1b     # fill `old` from an AWS disk of a lost cluster, to inspect it

Import the data before the volume's service starts for the first time, and first stop the program that has used the data so far.
NAME may be the volume's name in the Compose file. To move a whole stack from Docker, use `disco up --from-docker` instead.

An import preserves numeric owners, file modes and links. It also preserves ACLs and `user.*` attributes, unless the source is a
Docker volume. To read files of other users, run the command as root.",
        parse: Ok(Command::Volume(VolumeCommand::Import { name, from, node })),
    },
    command! {
        words: ["volume", "export"],
        operands: [name = needs("NAME"), to = needs("TO")],
        flags: [newest = BACKUP, at = AT, snapshot = SNAPSHOT],
        summary: "write all files of a volume or of a backup into a new folder or an archive",
        about: "disco volume export data ./data          # write the volume `data` into a new local folder
disco volume export data - > data.tar    # write it as a tar archive

Services keep running during an export, so the files of a database may not be consistent. Stop the database first, or export its
backup with --backup.

An export to a folder keeps owners and extended attributes only if you run the command as root. `disco volume import` can read
both the folder and the archive.",
        parse: {
            let backup = BackupChoice::if_asked(newest, at, snapshot)?;
            Ok(Command::Export { name, to, backup })
        },
    },
    command! {
        words: ["volume", "files"],
        operands: [name = needs("NAME"), path = may_have("PATH")],
        flags: [newest = BACKUP, at = AT, snapshot = SNAPSHOT],
        summary: "list the files of a volume or of a backup",
        about: "With PATH, the command lists only the files below that path. To fetch one file from the newest backup, run
`disco cp NAME@backup:PATH .`.",
        parse: {
            let backup = BackupChoice::if_asked(newest, at, snapshot)?;
            Ok(Command::ListFiles { name, path: path.unwrap_or_default(), backup })
        },
    },
    command! {
        words: ["volume", "rm"],
        operands: [name = needs("NAME")],
        flags: [yes = YES],
        summary: "put a volume into the trash; its data is deleted after 7 days",
        about: "A service that uses the volume restarts with an empty one. To undo the removal, run `disco volume restore`, which works
as long as the volume's data or backups exist.

To delete the data of a volume in the trash at once, give its name as NAME.NUMBER, as `disco volume ls` shows it.

Volumes also matter when you scale down: to protect your data, the cluster does not remove a node by itself while a volume is
stored on it.

A volume with the option `disk` is stored on a separate AWS disk, so it does not keep the cluster from removing a node. Removing
such a volume does not end the disk's cost: AWS charges for the disk until the volume's data is deleted from the trash.",
        parse: Ok(Command::Volume(VolumeCommand::Rm { name, yes })),
    },
    command! {
        words: ["volume", "restore"],
        operands: [name = needs("NAME")],
        flags: [
            to = valued(
                "to",
                "NODE",
                "the node that gets the backup (default: the volume's node; if that node is lost, \
                 the one with the backup)",
            ),
            new_name = valued("as", "NEW", "restore the backup as a separate volume with this name"),
            at = AT,
            snapshot = SNAPSHOT,
            from = valued("from", "FROM", "instead of a backup: a local folder, docker:VOLUME, or ebs:DISK_ID"),
            yes = YES,
        ],
        summary: "bring back a volume from the trash, or restore it from a backup",
        about: "disco volume restore data --to n3        # restore onto the node n3, if the volume's node is lost
disco volume restore data --as old       # as a second volume, to compare the two
disco volume restore data --at 3d        # from 3 days ago; `disco volume backups data` lists the times
disco volume restore data --from ./saved # from a local folder instead of a backup

If a volume called NAME was removed and is still in the trash, the command brings it back with its data. Otherwise it restores the
newest backup that is not damaged. It also uses a backup if you choose a node (--to), a new name (--as), or a particular backup
(--at or --snapshot), or if the volume's node is lost and a backup is elsewhere.

To bring back other data in the trash, such as what a restore or a move has replaced, give its name as NAME.NUMBER, as
`disco volume ls` shows it.

If you restore over an existing volume, its old data goes into the trash on its node. After a restore from a backup, the old data
stays there until you delete it. After an import with --from, such as from a local folder, it stays for 7 days.",
        parse: {
            let at = optional_time(at)?;
            if snapshot.is_some() && (at.is_some() || from.is_some()) {
                return Err(Failure::error(
                    "--snapshot chooses a backup, so it goes with neither --at nor --from",
                )
                .hint("leave out one of them"));
            }
            if at.is_some() && from.is_some() {
                return Err(Failure::error("--at chooses a backup, but --from takes a folder")
                    .hint("leave out one of them"));
            }
            Ok(Command::Volume(match from {
                Some(from) => {
                    VolumeCommand::Refill { name: new_name.unwrap_or(name), from, to, yes }
                }
                None => VolumeCommand::Restore { name, to, new_name, at, snapshot, yes },
            }))
        },
    },
    command! {
        words: ["volume", "move"],
        operands: [name = needs("NAME"), node = needs("NODE")],
        flags: [yes = YES],
        summary: "move a volume and its services to another node",
        about: "The services stop until the new node has all data, so no write is lost. Their other volumes move too. If the move fails,
the services continue on the old node. If it succeeds, the old data is deleted after 7 days.

The cluster completes a move even if you interrupt the command. To cancel a move, run the command again with the volume's current
node as NODE.

A volume on a cloud disk of its own (the option `disk`) is not copied. Its disk is attached to the new node, which must be in the
same zone.

A volume with the option `mirrors` has a mirror on a second node. To move such a volume, Disco first makes NODE
the mirror in place of that second node, while the services run. When NODE has caught up, the roles are swapped: the services
restart on NODE, and the node that they left holds the mirror.",
        parse: Ok(Command::Volume(VolumeCommand::Move { name, node, yes })),
    },
    command! {
        words: ["volume", "promote"],
        operands: [name = needs("NAME"), node = needs("NODE")],
        flags: [yes = YES],
        summary: "choose which node's data of a mirrored volume to keep",
        about: "A mirrored volume has its data on two nodes. If the cluster cannot tell that either node has all writes, the volume waits.
This command continues with the data on NODE, which must be one of the two, and loses the writes that only the other node has. To
lose nothing, bring both nodes back instead.

You can also use the command if the two nodes of a mirrored volume have different data. The volume's services then restart on
NODE, and the data on NODE replaces that on the other node.",
        parse: Ok(Command::Volume(VolumeCommand::Promote { name, node, yes })),
    },
    command! {
        words: ["volume", "rename"],
        operands: [name = needs("NAME"), to = needs("NEW")],
        flags: [yes = YES],
        summary: "give a volume and its backups another name",
        about: "No data is transferred. Services that use the old name stop, and wait until you have changed the name in your
configuration and run `disco apply`. If another volume is already called NEW, that volume goes into the trash, as with
`disco volume rm`.",
        parse: Ok(Command::Volume(VolumeCommand::Rename { name, to, yes })),
    },
    command! {
        words: ["volume", "forget"],
        operands: [name = needs("NAME")],
        flags: [yes = YES],
        summary: "delete old backups of a volume before they expire",
        about: "If you have removed the volume, the command deletes all its backups. It asks for confirmation, because this cannot be
undone.

A volume's backups are stored in repositories, which are folders on a node or in a bucket. A volume usually has one, and gets
another if that one is damaged or the backups' destination changes. If the volume still exists, the command makes a new backup,
keeps the whole repository with the newest intact backup, and deletes the older repositories.",
        parse: Ok(Command::Volume(VolumeCommand::Forget { name, yes })),
    },
    command! {
        words: ["volume", "backups"],
        operands: [name = may_have("NAME")],
        summary: "list the backups of a volume, or of all volumes, the oldest first",
        about: "The times are in this machine's time zone. To restore one of the backups, run `disco volume restore NAME --at TIME`.

`disco backup list` and `disco volume copies` are other names for this command.",
        parse: Ok(Command::Volume(VolumeCommand::Copies { name })),
    },
    command! {
        words: ["volume", "password"],
        operands: [name = needs("NAME")],
        flags: [
            saved = switch("saved", "confirm that you have saved the password elsewhere, so that `disco status` stops warning"),
        ],
        summary: "show the password of a volume's backups, for the program `restic`",
        about: "With this password, restic can read the volume's backups even if the cluster is lost (docs/reference/backups.md). You
need to save it only once, because it stays the same for all later backups of the volume.

The backups are in a bucket, in a backup folder that you have configured, or in the folder copies/NUMBER of a node's data directory.",
        parse: Ok(Command::Volume(VolumeCommand::Password { name, saved })),
    },
    command! {
        words: ["volume", "accept"],
        operands: [name = may_have("NAME")],
        flags: [
            failover = switch("failover", "in place of NAME: all volumes that an automatic failover (`on_loss`) has restored"),
        ],
        summary: "acknowledge that a volume or a host path has lost data",
        about: "When a volume loses data, `disco status` reports a problem until you run this command. If the volume has shrunk
suddenly, Disco also keeps its earlier backups from expiring until then.

If a database's first import did not finish, nothing starts on its volume or folder. This command lets tasks use the partial data.

An automatic failover (the option `on_loss`) replaces a volume with a backup, and puts the original, which has the later writes,
into the trash. Acknowledging that loss does not delete the original.

A service waits if the disk of a host path that it mounts is not mounted, or if `disco restore` has not restored the path. Give
that path as NAME to start the service with whatever files are at the path now.

If a folder that services mount read-only has different files on different nodes, give its path as NAME to let tasks use those
files as they are.",
        parse: match (name, failover) {
            (Some(name), false) => Ok(Command::Volume(VolumeCommand::Accept { name })),
            (None, true) => Ok(Command::Volume(VolumeCommand::AcceptFailover)),
            _ => Err(Failure::error("`disco volume accept` needs either NAME or --failover")),
        },
    },
    command! {
        words: ["volume", "backup"],
        operands: [name = needs("NAME")],
        flags: [
            to = valued("to", "NODE", "the node that gets the backup (default: the cluster chooses)"),
            accept = switch(
                "accept",
                "the volume has lost its data on purpose: let the older backups expire",
            ),
        ],
        summary: "back up a volume now, to its destination",
        about: "Use this command for an extra backup, for example before a risky change. NAME may also be the path of a bind mount, like
/mnt/photos.

Disco backs up each volume every night by default. If a volume has more than 10 GiB and cluster.js names no bucket or folder for
backups, you must start its first backup yourself.

The services that use the volume are paused for a moment, so that the saved files are consistent. The volumes of linked services,
such as an application's database, are backed up too. After the first backup, only changes are transferred.",
        parse: Ok(Command::Volume(VolumeCommand::Backup { name, to, accept })),
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    #[test]
    fn each_line_means_its_command() {
        each_line_means([
            ("volume ls", Command::Volume(VolumeCommand::Ls { stale: false })),
            (
                "volume inspect data",
                Command::Volume(VolumeCommand::Inspect { name: "data".into() }),
            ),
            (
                "volume import data ./old --node n2",
                Command::Volume(VolumeCommand::Import {
                    name: "data".into(),
                    from: "./old".into(),
                    node: Some("n2".into()),
                }),
            ),
            (
                "volume restore data.3",
                Command::Volume(VolumeCommand::Restore {
                    name: "data.3".into(),
                    to: None,
                    new_name: None,
                    at: None,
                    snapshot: None,
                    yes: false,
                }),
            ),
            (
                "volume restore data --to n3 --as old --at 2s --yes",
                Command::Volume(VolumeCommand::Restore {
                    name: "data".into(),
                    to: Some("n3".into()),
                    new_name: Some("old".into()),
                    at: Some(Since::Ago(2_000)),
                    snapshot: None,
                    yes: true,
                }),
            ),
            (
                "volume move data n2",
                Command::Volume(VolumeCommand::Move {
                    name: "data".into(),
                    node: "n2".into(),
                    yes: false,
                }),
            ),
            (
                "volume restore data --from old",
                Command::Volume(VolumeCommand::Refill {
                    name: "data".into(),
                    from: "old".into(),
                    to: None,
                    yes: false,
                }),
            ),
            (
                "volume copies data",
                Command::Volume(VolumeCommand::Copies { name: Some("data".into()) }),
            ),
            (
                "volume backups data",
                Command::Volume(VolumeCommand::Copies { name: Some("data".into()) }),
            ),
            (
                "backup list data",
                Command::Volume(VolumeCommand::Copies { name: Some("data".into()) }),
            ),
            ("help backup list", Command::Help(vec!["backup".into(), "list".into()])),
            ("backup ls --help", Command::Help(vec!["backup".into(), "ls".into()])),
            ("volume backups", Command::Volume(VolumeCommand::Copies { name: None })),
            (
                "volume password data",
                Command::Volume(VolumeCommand::Password { name: "data".into(), saved: false }),
            ),
            ("volume accept --failover", Command::Volume(VolumeCommand::AcceptFailover)),
            ("volume accept data", Command::Volume(VolumeCommand::Accept { name: "data".into() })),
            (
                "volume backup data",
                Command::Volume(VolumeCommand::Backup {
                    name: "data".into(),
                    to: None,
                    accept: false,
                }),
            ),
            (
                "volume create data --node n2",
                Command::Volume(VolumeCommand::Create {
                    name: "data".into(),
                    node: Some("n2".into()),
                    yes: false,
                }),
            ),
            (
                "volume rename data rows",
                Command::Volume(VolumeCommand::Rename {
                    name: "data".into(),
                    to: "rows".into(),
                    yes: false,
                }),
            ),
            (
                "volume forget data",
                Command::Volume(VolumeCommand::Forget { name: "data".into(), yes: false }),
            ),
            (
                "volume rm data --yes",
                Command::Volume(VolumeCommand::Rm { name: "data".into(), yes: true }),
            ),
        ]);
    }
}
