//! Which copies of volumes go: those that are older than `keep`, and the oldest ones on a node
//! without room.
//!
//! A copy first leaves the state's list, so that no restore can choose it. Then the leader prunes
//! its repository.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::units::utc,
    volumes::copies::{EarlierCopy, PruneState, Repository, RepositoryLocation, Retention},
};
use std::collections::BTreeSet;

const DAY_MS: u64 = 24 * 3_600_000;
/// One step for room takes this part of a repository's listed copies, or one.
const PART_FOR_ROOM: usize = 8;

/// The copies of one volume that always stay.
struct Protected {
    /// By their times.
    named: BTreeSet<u64>,
    /// This one and all older ones.
    held_ms: Option<u64>,
}

impl Protected {
    fn has(&self, copy: &EarlierCopy) -> bool {
        self.named.contains(&copy.at_ms) || Some(copy.at_ms) <= self.held_ms
    }
}

impl State {
    /// The times of the copies from before updates.
    pub(super) fn update_copy_times(&self) -> impl Iterator<Item = u64> {
        let updates = self.services.values().flat_map(|service| service.copies().0);
        updates.flat_map(|update| [update.copy, update.earlier]).flatten().map(|copy| copy.at_ms)
    }

    /// The time of the volume's newest copy that was read back.
    pub(super) fn verified_ms(&self, volume: u64) -> Option<u64> {
        let sound = self
            .repositories_of(volume)
            .map(|(_, copies)| copies)
            .filter(|copies| copies.damaged_ms.is_none());
        let verified = |copies: &Repository| {
            // Each copy reads back what it has stored, long before a whole round ends.
            let facts = copies.newest.as_ref()?.facts.unwrap_or_default();
            if self.allows(kinds::PLACES) && facts.is_share_read && copies.unverified_ms.is_none() {
                return copies.at_ms();
            }
            copies
                .listed()
                .map(|copy| copy.at_ms)
                .filter(|at_ms| Some(*at_ms) <= copies.proved_ms)
                .max()
        };
        sound.filter_map(verified).max()
    }

    /// If the volume's newest copy is not verified: the time of the first copy that is not.
    pub(crate) fn unverified_since_ms(&self, volume: u64) -> Option<u64> {
        let (_, newest) = self.repositories_of(volume).max_by_key(|(_, copies)| copies.at_ms())?;
        newest.unverified_ms.map(|(first_ms, _)| first_ms)
    }

    /// All copies up to this time stay, because the later ones lack most of the data, or are not
    /// verified.
    fn held_until_ms(&self, volume: u64) -> Option<u64> {
        let verified_ms = self.unverified_since_ms(volume).map(|ms| ms.saturating_sub(1));
        self.held_copy(volume).map(|held| held.at_ms).max(verified_ms)
    }

    fn protected(&self, volume: u64) -> Protected {
        let all = || self.repositories_of(volume).map(|(_, copies)| copies);
        let newest = all().filter_map(Repository::at_ms).max();
        let sound =
            all().filter(|copies| copies.damaged_ms.is_none()).filter_map(Repository::at_ms).max();
        let current = self.current_copy(volume).map(|(_, copy)| copy.at_ms);
        let unpacked = self.standby_of(volume).and_then(|standby| standby.snapshot.as_deref());
        let unpacked = all()
            .flat_map(Repository::listed)
            .find(|copy| unpacked.is_some_and(|id| id.starts_with(&copy.snapshot())));
        // Newer copies on the volume's own disk do not replace this one.
        let regular = self.volume_by_number(volume).and_then(|(name, volume)| {
            self.regular_copies(name, volume).filter_map(Repository::at_ms).max()
        });
        let own = [
            newest,
            sound,
            current,
            regular,
            self.verified_ms(volume),
            unpacked.map(|copy| copy.at_ms),
        ]
        .into_iter()
        .flatten();
        Protected {
            named: own.chain(self.update_copy_times()).collect(),
            held_ms: self.held_until_ms(volume),
        }
    }

    /// The copies that may leave the repository, the oldest first. If its newest one is among them,
    /// the whole repository may.
    fn unprotected(&self, number: u64, copies: &Repository) -> Vec<EarlierCopy> {
        let is_moved = self
            .moving()
            .is_some_and(|moving| moving.parts.iter().any(|part| part.repository == number));
        if copies.is_over || copies.origin.is_some() || is_moved || self.is_read(number) {
            return Vec::new();
        }
        let protected = self.protected(copies.volume);
        let spare: Vec<EarlierCopy> = copies.listed().filter(|copy| !protected.has(copy)).collect();
        match spare.len() > copies.earlier.len() && !copies.is_due {
            true => spare,
            // Nothing is written to a damaged repository.
            false if copies.damaged_ms.is_some() => Vec::new(),
            false => spare.into_iter().filter(|copy| Some(copy.at_ms) != copies.at_ms()).collect(),
        }
    }

    /// Called when the volume has got a copy, so a volume whose copies fail keeps what it has.
    pub(super) fn expire_copies(&mut self, volume: u64) {
        let numbers: Vec<u64> = self.repositories_of(volume).map(|(number, _)| number).collect();
        let Some(name) = numbers
            .last()
            .and_then(|number| self.repository(*number))
            .map(|copies| copies.volume_name().to_owned())
        else {
            return;
        };
        let kept_ms = self.kept_ms(&name);
        let gap_ms = self
            .backup_of(&name)
            .every_ms
            .map_or(kept_ms, |every_ms| every_ms.saturating_mul(2).max(kept_ms / 4));
        let times: BTreeSet<u64> = self
            .repositories_of(volume)
            .flat_map(|(_, copies)| copies.listed())
            .map(|copy| copy.at_ms)
            .collect();
        // Pruning reads all copies, so frequent ones go in batches.
        let [expired, overdue] = [kept_ms, kept_ms + (kept_ms / 16).min(DAY_MS)]
            .map(|age_ms| newest_of_age(&times, age_ms, gap_ms));
        for number in numbers {
            let mut spare = self
                .repository(number)
                .map(|copies| self.unprotected(number, copies))
                .unwrap_or_default();
            spare.retain(|copy| Some(copy.at_ms) <= expired);
            if spare.first().is_some_and(|copy| Some(copy.at_ms) <= overdue) {
                self.unlist(number, &spare);
            }
        }
    }

    /// The repository in this place with the oldest copy that may go for room, and the copies that
    /// go in one step.
    pub(crate) fn spare_copies(
        &self,
        keeper: &RepositoryLocation,
    ) -> Option<(u64, Vec<EarlierCopy>)> {
        // The newest copy of a displaced repository is the last one of its data.
        let there = self.repositories().filter(|(_, copies)| copies.keeper == *keeper);
        let steps = there.filter_map(|(number, copies)| {
            let mut spare = self.unprotected(number, copies);
            spare
                .retain(|copy| copies.is_displaced.is_none() || Some(copy.at_ms) != copies.at_ms());
            if copies.damaged_ms.is_none() {
                spare.truncate((copies.earlier.len() / PART_FOR_ROOM).max(1));
            }
            let is_possible = copies.damaged_ms.is_none() || spare.len() > copies.earlier.len();
            (is_possible && !spare.is_empty()).then_some((number, spare))
        });
        steps.min_by_key(|(_, spare)| spare[0].at_ms)
    }

    pub(super) fn delete_copies_for_room(&mut self, keeper: &RepositoryLocation) -> CommandOutcome {
        let Some((number, spare)) = self.spare_copies(keeper) else {
            return CommandOutcome::refused("stale", "no backup may be deleted".into());
        };
        let name = self
            .repository(number)
            .map(|copies| copies.volume_name().to_owned())
            .unwrap_or_default();
        let place: &str = match keeper {
            RepositoryLocation::Node(node) => self.nodes.get(node).map_or("", |node| &node.name),
            RepositoryLocation::Folder(_, path) | RepositoryLocation::Mounted(path) => path,
            RepositoryLocation::Bucket(bucket) => &bucket.path,
        };
        let newest = utc(spare[spare.len() - 1].at_ms);
        let text = format!("those up to {newest}, because the disk of {place} is short of room");
        self.unlist(number, &spare);
        self.event("volume.copies_deleted", &name, &text);
        CommandOutcome::Done
    }

    fn unlist(&mut self, number: u64, spare: &[EarlierCopy]) {
        let Some(copies) = self.change_repository(number) else { return };
        if spare.len() > copies.earlier.len() {
            copies.is_over = true;
        } else if copies.damaged_ms.is_none() {
            copies.earlier.retain(|copy| !spare.contains(copy));
            ask_for_pruning(copies, spare.last().copied());
        }
    }

    pub(super) fn pruned(&mut self, number: u64, round: u64) -> CommandOutcome {
        self.change_repository(number)
            .and_then(|copies| copies.pruning.take_if(|pruning| pruning.round == round));
        CommandOutcome::Done
    }

    /// What the pruning of this repository deletes.
    pub(crate) fn retention(&self, copies: &Repository) -> Retention {
        let held_ms = self.held_until_ms(copies.volume);
        Retention {
            up_to: copies.pruning.and_then(|pruning| pruning.up_to).map(|copy| copy.snapshot()),
            held: copies
                .listed()
                .filter(|copy| Some(copy.at_ms) <= held_ms)
                .last()
                .map(|copy| copy.snapshot()),
            kept: copies.listed().map(|copy| copy.snapshot()).collect(),
        }
    }
}

/// `None`: only the data that no copy needs goes, such as that of a failed one.
pub(super) fn ask_for_pruning(copies: &mut Repository, up_to: Option<EarlierCopy>) {
    let before = copies.pruning.unwrap_or_default();
    copies.pruning = Some(PruneState {
        round: before.round + 1,
        up_to: up_to.into_iter().chain(before.up_to).max_by_key(|copy| copy.at_ms),
    });
}

/// The newest of these times that lies `age_ms` before the last one. A gap counts as at most
/// `gap_ms`, so that neither a long time without copies nor a jump of the clock ends a whole
/// history.
fn newest_of_age(times: &BTreeSet<u64>, age_ms: u64, gap_ms: u64) -> Option<u64> {
    let mut age = 0;
    let (_, time) = times.iter().rev().zip(times.iter().rev().skip(1)).find(|(later, time)| {
        age += (*later - *time).min(gap_ms);
        age >= age_ms
    })?;
    Some(*time)
}
