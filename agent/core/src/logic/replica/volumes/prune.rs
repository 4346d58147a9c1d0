//! Runs on the leader: tells a node to prune a backup repository or to move it to another node, and
//! records the result. Pruning deletes the data that no backup needs any more.

use super::copies::repository_secret;
use crate::logic::{plan::CallKey, replica::Replica, state::bounded};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    cluster::disk_space::{MeasurementId, RepositorySizes},
    command::Command,
    io::Effect,
    volumes::{
        copies::{PruneError, PruneOrder, Retention, TransferOrder},
        volume::VolumeChange,
    },
};

impl Replica {
    /// Starts the maintenance of a backup repository: copies its files to another repository if it
    /// is being moved, and otherwise deletes the data that no backup needs any more. Returns `None`
    /// if there is nothing to do, or if the work cannot be started now.
    pub(in crate::logic::replica) fn prune(&mut self, repository: u64) -> Option<()> {
        let record = self.state.repository(repository)?;
        if let Some(destination) = record.moves_to {
            let access_of = |number| Some((number, self.repository_access(number)?.ok()?));
            let order = TransferOrder { from: access_of(repository)?, to: access_of(destination)? };
            self.leading.as_mut()?.observed.begin(CallKey::Prune(repository), self.now.mono);
            self.outbox.push(Effect::Transfer(Box::new(order)));
            return Some(());
        }
        let round = record.pruning?.round;
        let retention = self.state.retention(record);
        let access_result = self.repository_access(repository)?;
        let secret = repository_secret(repository, &self.state, &self.config)?;
        self.leading.as_mut()?.observed.begin(CallKey::Prune(repository), self.now.mono);
        match access_result {
            Ok(access_result) => self.outbox.push(Effect::Prune(Box::new(PruneOrder {
                repository,
                round,
                storage: access_result,
                secret,
                retention,
            }))),
            Err(reason) => {
                self.handle_pruned(repository, round, Err(PruneError { reason, is_damage: false }))
            }
        }
        Some(())
    }

    /// Starts to measure how much these prunings would free. Each has the number of its repository.
    pub(in crate::logic::replica) fn measure_backups(
        &mut self,
        id: MeasurementId,
        retentions: &[(u64, Retention)],
    ) {
        let order = |(repository, retention): &(u64, Retention)| {
            Some(PruneOrder {
                repository: *repository,
                round: 0,
                storage: self.repository_access(*repository)?.ok()?,
                secret: repository_secret(*repository, &self.state, &self.config)?,
                retention: retention.clone(),
            })
        };
        let orders = retentions.iter().filter_map(order).collect();
        let Some(leading) = &mut self.leading else { return };
        leading.observed.begin(CallKey::MeasureBackups, self.now.mono);
        self.outbox.push(Effect::MeasureBackups { id, orders });
    }

    /// Records the result of `measure_backups`, if this leader is waiting for one.
    pub(in crate::logic::replica) fn handle_backups_measured(
        &mut self,
        id: MeasurementId,
        sizes: RepositorySizes,
    ) {
        if let Some(leading) = &mut self.leading
            && leading.observed.end_call(CallKey::MeasureBackups)
        {
            leading.observed.disk_cleanups.measured(id, sizes, self.now.mono);
            self.plan_soon();
        }
    }

    /// Handles the end of copying the files of the backup repository `from` into the repository
    /// `to`, and proposes to record the result. `problem` says why it failed. The result is ignored
    /// unless this leader is waiting for it.
    pub(in crate::logic::replica) fn handle_transferred(
        &mut self,
        from: u64,
        to: u64,
        problem: Option<String>,
    ) {
        let now = self.now.mono;
        if self.leading.as_mut().is_some_and(|leading| leading.observed.pruned(from, None, now)) {
            let problem = problem.map(|reason| bounded(&reason, EVENT_TEXT_BYTES_MAX));
            self.propose_soon(Command::Volume(VolumeChange::CopiesMoved { to, problem }));
        }
    }

    /// Handles the end of pruning a backup repository. `round` identifies the pruning request. A
    /// success or a finding of damage is proposed for the log. Any other failure stays in the
    /// leader's memory, and the pruning is retried later.
    pub(in crate::logic::replica) fn handle_pruned(
        &mut self,
        repository: u64,
        round: u64,
        outcome: Result<(), PruneError>,
    ) {
        let Some(leading) = &mut self.leading else { return };
        let outcome = outcome.map_err(|error| PruneError {
            reason: bounded(&error.reason, EVENT_TEXT_BYTES_MAX),
            ..error
        });
        let failure = outcome
            .as_ref()
            .err()
            .filter(|error| !error.is_damage)
            .map(|error| error.reason.clone());
        if !leading.observed.pruned(repository, failure, self.now.mono) {
            return;
        }
        let change = match outcome {
            Ok(()) => VolumeChange::Pruned { repository, round },
            Err(PruneError { reason, is_damage: true }) => {
                VolumeChange::Damaged { repository, volume: None, reason, is_filled: false }
            }
            Err(_) => return,
        };
        self.propose_soon(Command::Volume(change));
    }
}
