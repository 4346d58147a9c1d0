//! Moves a repository to another node, so that a volume's history outlives the node that has kept
//! it.
//!
//! The files go into a new repository without a name. Meanwhile the old one gets no backups. One
//! log entry then gives its record to the new one, so a failed move needs no rollback.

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

impl State {
    /// The repositories that move.
    pub(crate) fn moving_backups(&self) -> impl Iterator<Item = BackupMove<'_>> {
        self.repositories().filter_map(|(number, repository)| {
            Some(BackupMove { number, repository, successor: repository.moves_to? })
        })
    }

    pub(super) fn move_backups(&mut self, number: u64, to: NodeId) -> CommandOutcome {
        let there = self
            .repository(number)
            .filter(|repository| !repository.is_over && repository.newest.is_some());
        let Some((repository, from)) =
            there.and_then(|repository| Some((repository, repository.node()?)))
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
            let why = "the cluster has as many repositories as it can keep; `disco volume forget` \
                       deletes old ones";
            return CommandOutcome::refused("limit", why.into());
        }
        let keeper = match self.folder_for(repository.volume_name()) {
            Some(folder) if repository.is_in_folder() => RepositoryLocation::Folder(to, folder),
            _ => RepositoryLocation::Node(to),
        };
        let volumes = self.volumes.get_or_insert_default();
        volumes.last += 1;
        let new = volumes.last;
        volumes.repositories.insert(new, Repository::new(0, "", keeper, self.stamp_ms));
        volumes.repositories.entry(number).and_modify(|repository| repository.moves_to = Some(new));
        CommandOutcome::Done
    }

    pub(super) fn backups_moved(&mut self, to: u64, problem: Option<&str>) -> CommandOutcome {
        let source = self.moving_backups().find(|moving| moving.successor == to);
        let Some((number, old)) = source.map(|moving| (moving.number, moving.repository.clone()))
        else {
            return CommandOutcome::Done;
        };
        match (problem, self.repository(to).map(|new| new.keeper.clone())) {
            (Some(why), _) => self.end_backup_move(number, why),
            // If a restore has begun to read the old one, the move is completed after it.
            (None, Some(keeper)) if !self.is_read(number) => {
                let repositories = &mut self.volumes.get_or_insert_default().repositories;
                let moved = Repository { moves_to: None, ..old };
                repositories.insert(to, Repository { keeper, ..moved.clone() });
                repositories.insert(number, Repository { is_over: true, held: None, ..moved });
            }
            (None, _) => {}
        }
        CommandOutcome::Done
    }

    /// Cancels the moves that have lost one of their repositories.
    pub(super) fn check_backup_moves(&mut self) {
        let broken = self.moving_backups().filter(|moving| {
            moving.repository.is_over || self.repository(moving.successor).is_none()
        });
        for number in broken.map(|moving| moving.number).collect::<Vec<_>>() {
            self.end_backup_move(number, "they were deleted, or the new node was removed");
        }
        let awaited: Vec<u64> = self.moving_backups().map(|moving| moving.successor).collect();
        for (number, repository) in self.volumes.iter_mut().flat_map(|all| &mut all.repositories) {
            repository.is_over |= repository.name.is_empty() && !awaited.contains(number);
        }
    }

    fn end_backup_move(&mut self, number: u64, why: &str) {
        let Some(repository) = self.change_repository(number) else { return };
        repository.moves_to = None;
        let name = repository.volume_name().to_owned();
        let why = bounded(&format!("its backups have not moved: {why}"), EVENT_TEXT_BYTES_MAX);
        self.event("volume.not_moved", &name, &why);
    }
}
