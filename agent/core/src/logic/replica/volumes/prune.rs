//! Runs on the leader: orders the pruning or the move of a repository, and records the result.

use super::copies::repository_secret;
use crate::logic::{plan::CallKey, replica::Replica, state::bounded};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    command::Command,
    io::Effect,
    volumes::{
        copies::{PruneError, PruneOrder, TransferOrder},
        volume::VolumeChange,
    },
};

impl Replica {
    pub(in crate::logic::replica) fn prune(&mut self, repository: u64) -> Option<()> {
        let backups = self.state.repository(repository)?;
        if let Some(to) = backups.moves_to {
            let access = |number| Some((number, self.keeper_access(number)?.ok()?));
            let order = TransferOrder { from: access(repository)?, to: access(to)? };
            self.leading.as_mut()?.observed.begin(CallKey::Prune(repository), self.now.mono);
            self.outbox.push(Effect::Transfer(Box::new(order)));
            return Some(());
        }
        let round = backups.pruning?.round;
        let retention = self.state.retention(backups);
        let keeper = self.keeper_access(repository)?;
        let secret = repository_secret(repository, &self.state, &self.config)?;
        self.leading.as_mut()?.observed.begin(CallKey::Prune(repository), self.now.mono);
        match keeper {
            Ok(keeper) => self.outbox.push(Effect::Prune(Box::new(PruneOrder {
                repository,
                round,
                keeper,
                secret,
                retention,
            }))),
            Err(why) => {
                self.handle_pruned(repository, round, Err(PruneError { why, is_damage: false }))
            }
        }
        Some(())
    }

    pub(in crate::logic::replica) fn handle_transferred(
        &mut self,
        from: u64,
        to: u64,
        problem: Option<String>,
    ) {
        let now = self.now.mono;
        if self.leading.as_mut().is_some_and(|leading| leading.observed.pruned(from, None, now)) {
            let problem = problem.map(|why| bounded(&why, EVENT_TEXT_BYTES_MAX));
            self.propose_soon(Command::Volume(VolumeChange::CopiesMoved { to, problem }));
        }
    }

    pub(in crate::logic::replica) fn handle_pruned(
        &mut self,
        repository: u64,
        round: u64,
        outcome: Result<(), PruneError>,
    ) {
        let Some(leading) = &mut self.leading else { return };
        let outcome = outcome.map_err(|error| PruneError {
            why: bounded(&error.why, EVENT_TEXT_BYTES_MAX),
            ..error
        });
        let failure =
            outcome.as_ref().err().filter(|error| !error.is_damage).map(|error| error.why.clone());
        if !leading.observed.pruned(repository, failure, self.now.mono) {
            return;
        }
        let change = match outcome {
            Ok(()) => VolumeChange::Pruned { repository, round },
            Err(PruneError { why, is_damage: true }) => {
                VolumeChange::Damaged { repository, volume: None, why, is_filled: false }
            }
            Err(_) => return,
        };
        self.propose_soon(Command::Volume(change));
    }
}
