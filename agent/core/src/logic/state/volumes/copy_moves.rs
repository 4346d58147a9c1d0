//! Moves a backup repository to another node, so that its backups survive the removal of the node
//! that stores them.
//!
//! The files are copied into a new repository, and meanwhile the old one gets no backups. A single
//! log entry then switches to the new repository, so a failed move needs no rollback.

use crate::logic::state::{State, apply::CommandOutcome, events::bounded};
use disco_model::{
    base::{ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    volumes::copies::{Repository, RepositoryLocation},
};

/// A repository whose backups are moving to another node.
pub(crate) struct BackupMove<'a> {
    pub number: u64,
    pub repository: &'a Repository,
    /// The number of the repository that receives the backups.
    pub successor: u64,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// The repositories that move.
    pub(crate) fn moving_backups(&self) -> impl Iterator<Item = BackupMove<'_>> {
        self.repositories().filter_map(|(number, repository)| {
            Some(BackupMove { number, repository, successor: repository.moves_to? })
        })
    }

    /// Begins to move the repository `number` to the node `to`, so that its backups outlive their
    /// current node. Creates an empty, nameless repository there, into which the leader has the
    /// files copied. Does nothing if the repository is already there or moving.
    pub(super) fn move_backups(&mut self, number: u64, to: NodeId) -> CommandOutcome {
        let movable = self
            .repository(number)
            .filter(|repository| !repository.is_obsolete && repository.newest.is_some());
        let Some((repository, from)) =
            movable.and_then(|repository| Some((repository, repository.node()?)))
        else {
            return CommandOutcome::refused(
                "not_found",
                format!("no node has backups with the number {number}"),
            );
        };
        if from == to || repository.moves_to.is_some() {
            return CommandOutcome::Done;
        }
        if !self.nodes.get(&to).is_some_and(|node| self.takes_backups(node)) {
            return CommandOutcome::refused(
                "no_place",
                format!("node {to} does not accept backups"),
            );
        }
        if self.repositories().count() >= self.capacity().repositories {
            let reason = "the cluster has as many repositories as it can keep; `disco volume forget` \
                       deletes old ones";
            return CommandOutcome::refused("limit", reason.into());
        }
        let location = match self.backup_folder_for(repository.volume_name()) {
            Some(folder) if repository.is_in_folder() => RepositoryLocation::Folder(to, folder),
            _ => RepositoryLocation::Node(to),
        };
        let volumes = self.volumes.get_or_insert_default();
        volumes.last += 1;
        let new_number = volumes.last;
        // Until the move is complete, the new repository belongs to no volume and has no name.
        volumes.repositories.insert(new_number, Repository::new(0, "", location, self.stamp_ms));
        volumes
            .repositories
            .entry(number)
            .and_modify(|repository| repository.moves_to = Some(new_number));
        CommandOutcome::Done
    }

    /// Records the result of copying a repository's files into the new repository with the number
    /// `to`. On success, the new repository takes over the old one's record, and the old one is
    /// deleted. A `problem` cancels the move.
    pub(super) fn backups_moved(&mut self, to: u64, problem: Option<&str>) -> CommandOutcome {
        let Some(moving) = self.moving_backups().find(|moving| moving.successor == to) else {
            return CommandOutcome::Done;
        };
        let (old_number, old) = (moving.number, moving.repository.clone());
        if let Some(reason) = problem {
            self.end_backup_move(old_number, reason);
            return CommandOutcome::Done;
        }
        let Some(new_location) = self.repository(to).map(|new| new.location.clone()) else {
            return CommandOutcome::Done;
        };

        // A restore that reads the old repository must not lose it. Ignore this result and leave
        // the move pending, so that a later result completes it.
        if self.is_needed_by_restore(old_number) {
            return CommandOutcome::Done;
        }

        // The new repository has the same backups, so it gets a copy of the old one's record.
        let repositories = &mut self.volumes.get_or_insert_default().repositories;
        let record = Repository { moves_to: None, ..old };
        repositories.insert(to, Repository { location: new_location, ..record.clone() });
        // Mark the old repository for deletion. Clear `last_before_data_loss`, which would protect
        // its backups.
        repositories.insert(
            old_number,
            Repository { is_obsolete: true, last_before_data_loss: None, ..record },
        );
        CommandOutcome::Done
    }

    /// Cancels the moves of backups whose old or new repository is gone. Then deletes the
    /// repositories that were created for a cancelled move, which have an empty name.
    pub(super) fn check_backup_moves(&mut self) {
        let broken = self.moving_backups().filter(|moving| {
            moving.repository.is_obsolete || self.repository(moving.successor).is_none()
        });
        for number in broken.map(|moving| moving.number).collect::<Vec<_>>() {
            self.end_backup_move(number, "they were deleted, or the new node was removed");
        }
        let awaited: Vec<u64> = self.moving_backups().map(|moving| moving.successor).collect();
        for (number, repository) in
            self.volumes.iter_mut().flat_map(|volumes| &mut volumes.repositories)
        {
            repository.is_obsolete |= repository.name.is_empty() && !awaited.contains(number);
        }
    }

    fn end_backup_move(&mut self, number: u64, reason: &str) {
        let Some(repository) = self.repository_mut(number) else { return };
        repository.moves_to = None;
        let name = repository.volume_name().to_owned();
        let reason =
            bounded(&format!("its backups have not moved: {reason}"), EVENT_TEXT_BYTES_MAX);
        self.event("volume.not_moved", &name, &reason);
    }
}
