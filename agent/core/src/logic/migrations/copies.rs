//! How long backups stay until an upgrade to feature level 8 is finished.

use crate::logic::state::State;
use disco_model::{
    base::limits::VOLUME_KEPT_MS,
    volumes::copies::{Repository, RepositoryLocation},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// A volume keeps two repositories: `newest`, and the most useful other one.
    ///
    /// For f15b0fb3.
    pub(in crate::logic) fn end_third_repository(&mut self, volume: u64, newest: u64) {
        let kept_ms = self
            .repository(newest)
            .map_or(0, |repository| self.backup_retention_ms(&repository.name));
        let own =
            self.volume_by_number(volume).map(|(_, volume)| RepositoryLocation::Node(volume.node));
        let worth = |(number, repository): &(u64, &Repository)| {
            let at_ms = repository.at_ms().unwrap_or_default();
            let is_recent = self.stamp_ms < at_ms.saturating_add(kept_ms.min(VOLUME_KEPT_MS));
            (
                Some(&repository.location) != own.as_ref(),
                is_recent,
                if is_recent { u64::MAX - number } else { at_ms },
            )
        };
        let others = || {
            self.repositories_of(volume)
                .filter(|(number, repository)| *number != newest && repository.newest.is_some())
        };
        let surplus = if others().count() > 1 {
            others().min_by_key(worth).map(|(number, _)| number)
        } else {
            None
        };
        if let Some(repository) = surplus.and_then(|number| self.repository_mut(number)) {
            repository.is_obsolete = true;
        }
    }
}
