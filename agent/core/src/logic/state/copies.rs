//! Copies of volumes: where they are stored, and which copies are due.
//!
//! A repository holds the copies of one volume, and refers to that volume by its number. The repository's *keeper*, which stores it, is
//! another node or a bucket. When a lost volume is restored from a copy, the restored volume takes over the repository. If a user brings
//! the old volume back, the repository returns to it. A repository is deleted together with the data of its volume.

use super::{State, apply::Outcome, events::bounded};
use disco_model::{
    backup::Backups,
    copies::{CopyRecord, CopySource, EarlierCopy, Keeper, Repository},
    ids::NodeId,
    limits::{
        COPIES_KEPT_MS, EARLIER_COPIES_MAX, EARLIER_COPIES_PER_REPOSITORY_MAX, EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX,
        REPOSITORIES_PER_VOLUME_MAX, VOLUME_KEPT_MS,
    },
    refusal::Reason,
    volume::{GivenUpVolume, VolumeRecord},
};

impl State {
    /// All repositories, by their numbers.
    pub fn repositories(&self) -> impl Iterator<Item = (u64, &Repository)> {
        self.volumes.iter().flat_map(|volumes| &volumes.repositories).map(|(number, repository)| (*number, repository))
    }

    pub fn repository(&self, number: u64) -> Option<&Repository> {
        self.volumes.as_ref()?.repositories.get(&number)
    }

    /// The repositories with copies of this volume.
    pub fn repositories_of(&self, volume: u64) -> impl Iterator<Item = (u64, &Repository)> {
        self.repositories().filter(move |(_, repository)| repository.volume == volume && !repository.is_over)
    }

    pub fn volume_by_number(&self, number: u64) -> Option<(&str, &VolumeRecord)> {
        self.volumes().find(|(_, volume)| volume.number == number)
    }

    fn change_repository(&mut self, number: u64) -> Option<&mut Repository> {
        self.volumes.as_mut()?.repositories.get_mut(&number)
    }

    /// Records that this volume, and the volumes of linked services, are due to be copied. The leader then tells the volumes' nodes to make
    /// the copies.
    pub(super) fn volume_copy(&mut self, name: &str, node: Option<NodeId>, is_planned: bool) -> Outcome {
        let repositories_max = self.capacity().repositories;
        let short = bounded(name, NAME_BYTES_MAX);
        if name.starts_with('/') {
            return Outcome::refused("invalid", format!("{short} is a folder of a node: the cluster copies only volumes"));
        }
        let Some(volume) = self.volume(name).cloned() else {
            return Outcome::because(Reason::NoVolume { volume: short.to_owned() });
        };
        let keeper = match node {
            Some(node) if node == volume.node => {
                return Outcome::refused("invalid", format!("volume {short} itself is on this node: a copy must be on another one"));
            }
            Some(node) if self.nodes.get(&node).is_some_and(|node| self.takes_tasks(node)) => Keeper::Node(node),
            Some(node) => return Outcome::refused("stale", format!("node {node} is not ready")),
            None => match self.keeper_for(name, &volume) {
                Some(keeper) => keeper,
                None => return Outcome::refused("no_place", format!("no other node is ready to get a copy of volume {short}")),
            },
        };
        if !self.has_repository_for(&volume, &keeper) {
            return Outcome::refused("limit", format!("there are copies in {repositories_max} places, the most a cluster keeps"));
        }
        let linked = self.copied_with(name);
        let first = linked.first().map_or(volume.number, |(_, first)| first.number);
        let place = linked.iter().position(|(other, _)| other == name).unwrap_or(0);
        self.make_due(name, &volume, keeper, is_planned, (first, place as u32));
        for (place, (other, record)) in (0..).zip(&linked).filter(|(_, (other, _))| other != name) {
            let is_asked_for = self.repositories_of(record.number).any(|(_, copies)| copies.is_due && !copies.is_planned);
            if let Some(keeper) = self.keeper_for(other, record).filter(|keeper| !is_asked_for && self.has_repository_for(record, keeper)) {
                self.make_due(other, record, keeper, true, (first, place));
            }
        }
        Outcome::Done
    }

    /// How long a repository accepts new copies. After that time a new repository takes over. The old repository is deleted once the
    /// new one has also accepted copies for this long.
    fn kept_ms(&self, volume: &str) -> u64 {
        self.backups_of(volume).map_or(COPIES_KEPT_MS, Backups::kept_ms)
    }

    /// Returns the repository at this keeper that still accepts new copies of the volume.
    fn open_repository(&self, volume: &VolumeRecord, keeper: &Keeper) -> Option<u64> {
        let is_young = |copies: &Repository| self.stamp_ms < copies.made_ms.saturating_add(self.kept_ms(&copies.name));
        let is_open = |copies: &Repository| copies.origin.is_none() && copies.damaged_ms.is_none() && is_young(copies);
        self.repositories_of(volume.number)
            .filter(|(_, copies)| copies.keeper == *keeper && is_open(copies))
            .map(|(number, _)| number)
            .last()
    }

    /// Whether the keeper has a repository for the next copy, or the limit allows creating one.
    pub(crate) fn has_repository_for(&self, volume: &VolumeRecord, keeper: &Keeper) -> bool {
        let repositories_max = self.capacity().repositories;
        self.open_repository(volume, keeper).is_some() || self.repositories().count() < repositories_max
    }

    fn make_due(&mut self, name: &str, volume: &VolumeRecord, keeper: Keeper, is_planned: bool, turn: (u64, u32)) {
        let (now, known) = (self.stamp_ms, self.open_repository(volume, &keeper));
        let failures = self.last_tried(volume).map_or(0, |last| last.failures);
        let volumes = self.volumes.get_or_insert_default();
        let number = known.unwrap_or_else(|| {
            volumes.last += 1;
            volumes.last
        });
        // Cancel pending copies into the volume's other repositories, because their nodes may be lost or full.
        for (_, other) in volumes.repositories.iter_mut().filter(|(other, copies)| copies.volume == volume.number && **other != number) {
            other.is_due = false;
            other.is_over |= other.newest.is_none();
        }
        let copies = volumes.repositories.entry(number).or_insert_with(|| Repository::new(volume.number, name, keeper, now));
        (copies.is_due, copies.changed_ms, copies.is_planned) = (true, now, is_planned);
        (copies.failures, copies.is_full, copies.turn) = (failures, false, turn);
        copies.problem.clear();
    }

    /// The repositories that would survive the loss of the volume's node.
    pub(crate) fn copies_elsewhere(&self, volume: &VolumeRecord) -> impl Iterator<Item = &Repository> {
        self.repositories_of(volume.number).map(|(_, copies)| copies).filter(|copies| copies.node() != Some(volume.node))
    }

    /// The repository that was used in the most recent attempt to copy the volume.
    pub(crate) fn last_tried(&self, volume: &VolumeRecord) -> Option<&Repository> {
        self.copies_elsewhere(volume).max_by_key(|copies| (copies.is_due, copies.changed_ms))
    }

    /// Where the next copy goes. If the project has a bucket, the copy goes there. Otherwise it goes to the same node as last time, because
    /// then only changes are copied. If that node is full, it goes to the next node. The first copy goes to the node with the fewest
    /// repositories.
    pub(crate) fn keeper_for(&self, name: &str, volume: &VolumeRecord) -> Option<Keeper> {
        if let Some(bucket) = self.backups_of(name).and_then(|backups| backups.bucket.clone()) {
            return Some(Keeper::Bucket(Box::new(bucket)));
        }
        let nodes = || self.nodes.values().filter(|node| node.id != volume.node && self.takes_tasks(node)).map(|node| node.id);
        let known = self.copies_elsewhere(volume).filter(|copies| nodes().any(|node| copies.node() == Some(node)));
        let count = |node: &NodeId| self.repositories().filter(|(_, repository)| repository.node() == Some(*node)).count();
        let node = match known.max_by_key(|copies| (copies.is_due, copies.changed_ms)) {
            Some(last) if last.is_full => nodes().find(|node| Some(*node) > last.node()).or_else(|| nodes().next()),
            Some(last) => last.node(),
            None => nodes().min_by_key(count),
        };
        node.map(Keeper::Node)
    }

    pub(super) fn volume_copied(&mut self, number: u64, copy: CopyRecord) -> Outcome {
        let now = self.stamp_ms;
        let kept_ms = self.repository(number).map_or(0, |copies| self.kept_ms(&copies.name));
        let listed_max = (EARLIER_COPIES_MAX / self.repositories().count().max(1)).min(EARLIER_COPIES_PER_REPOSITORY_MAX);
        // A restore may have found damage while this copy was being made.
        let sound = self.change_repository(number).filter(|repository| !repository.is_over && repository.damaged_ms.is_none());
        let Some(repository) = sound else { return Outcome::Done };
        if copy.is_proved {
            repository.proved_ms = Some(copy.at_ms);
        }
        // A request that arrived while this copy was being made asks for newer data, so in that case another copy is still due.
        repository.is_due &= copy.at_ms < repository.changed_ms;
        repository.earlier.extend(repository.newest.as_ref().and_then(EarlierCopy::of));
        (repository.changed_ms, repository.newest, repository.failures) = (now, Some(copy), 0);
        repository.problem.clear();
        let volume = repository.volume;
        let all = self.volumes.iter_mut().flat_map(|volumes| volumes.repositories.values_mut());
        all.for_each(|copies| thin_out(&mut copies.earlier, listed_max, now));
        // If the volume now has too many repositories, the least useful one is deleted. Copies on the volume's own node are the least
        // useful. A restored volume may have such copies.
        let own = self.volume_by_number(volume).map(|(_, volume)| Keeper::Node(volume.node));
        // A damaged repository does not push out a sound one, nor the other way round: most of its files are still readable.
        let filled = self.repositories_of(volume).filter(|(_, copies)| copies.newest.is_some());
        let (damaged, sound): (Vec<_>, Vec<_>) = filled.partition(|(_, copies)| copies.damaged_ms.is_some());
        // If two repositories both have recent copies, the older repository is kept. Otherwise, changing the keeper twice in a short time
        // would delete all history.
        let worth = |(other, copies): &(u64, &Repository)| {
            // Do not use `changed_ms`, because a restore from an old repository also updates that field.
            let at_ms = copies.at_ms().unwrap_or_default();
            let is_recent = now < at_ms.saturating_add(kept_ms.min(VOLUME_KEPT_MS));
            (Some(&copies.keeper) != own.as_ref(), is_recent, if is_recent { u64::MAX - other } else { at_ms })
        };
        let surplus = |all: &[(u64, &Repository)], max: usize| {
            let oldest = all.iter().copied().filter(|(other, _)| *other != number).min_by_key(worth);
            oldest.filter(|_| all.len() > max).map(|(oldest, _)| oldest)
        };
        let expired = damaged.iter().find(|(_, copies)| now >= copies.at_ms().unwrap_or_default().saturating_add(kept_ms));
        let over = [surplus(&sound, REPOSITORIES_PER_VOLUME_MAX), expired.map(|(expired, _)| *expired).or(surplus(&damaged, 1))];
        for over in over.into_iter().flatten() {
            if let Some(over) = self.change_repository(over) {
                over.is_over = true;
            }
        }
        Outcome::Done
    }

    /// Records that a copy, or the restore into the new volume `volume`, has found damage. A copy that is due goes into a new repository.
    pub(super) fn copies_damaged(&mut self, number: u64, volume: Option<u64>, why: String, is_filled: bool) -> Outcome {
        let now = self.stamp_ms;
        let Some(copies) = self.change_repository(number) else { return self.volume_copy_failed(number, volume, why, false) };
        let before = copies.clone();
        (copies.damaged_ms, copies.is_due) = (before.damaged_ms.or(Some(now)), false);
        if let Some(new) = volume.filter(|_| is_filled) {
            self.volume_filled(new);
        }
        // If the new volume has got its name, this only records what it lacks.
        self.volume_copy_failed(number, volume, why, false);
        // If already the first copy of a repository is damaged, the keeper may be broken. So wait, as after any other failure.
        let of = self.volume_by_number(before.volume).map(|(name, of)| (name.to_owned(), of.clone()));
        if let Some((name, of)) = of.filter(|_| before.is_due && before.newest.is_some() && !before.is_over)
            && self.has_repository_for(&of, &before.keeper)
        {
            self.make_due(&name, &of, before.keeper, before.is_planned, before.turn);
        }
        Outcome::Done
    }

    /// Prepares a new volume that is restored from this repository. The volume is filled from the copy that was made at `at_ms`, or by
    /// default the newest copy.
    pub(super) fn volume_from_copy(&mut self, name: String, node: NodeId, repository: u64, import: u64, at_ms: Option<u64>) -> Outcome {
        let Some(source) = self.repository(repository).filter(|source| !source.is_over) else {
            return Outcome::refused("not_found", format!("there are no copies with the number {repository}"));
        };
        let Some(snapshot) = source.snapshot(at_ms) else {
            let why =
                if at_ms.is_some() { "this volume has no copy of that time" } else { "the first copy of this volume is not ready yet" };
            return Outcome::refused("not_found", why.into());
        };
        if let Some(keeper) = source.node().filter(|keeper| !self.is_present(*keeper)) {
            return Outcome::refused("stale", format!("the copy is on {}", self.why_not_there(keeper)));
        }
        let present = self.volume(&name).map_or(0, |volume| volume.number);
        if present != 0 && present != source.volume {
            let name = bounded(&name, NAME_BYTES_MAX);
            return Outcome::refused("taken", format!("there is another volume {name}; `disco volume rm` gives it up"));
        }
        let now = self.stamp_ms;
        if let Some(source) = self.change_repository(repository) {
            source.problem.clear();
            source.changed_ms = now;
        }
        match self.new_volume(name, node, import) {
            Ok(new) => {
                new.copy = Some(CopySource { repository, snapshot, replaces: present, together: Vec::new(), is_filled: false });
                Outcome::Done
            }
            Err(refused) => refused,
        }
    }

    /// Called when a restored volume is complete. The new volume gets its name, and the volume that had this name becomes a given-up volume
    /// (see `given_up.rs`). The old volume's data may be newer than the copy, so that data stays until a user deletes it.
    pub(super) fn replace_by_copy(&mut self, number: u64) -> Outcome {
        let given_up = |state: &State| state.volumes.as_ref().and_then(|volumes| volumes.given_up.get(&number)).cloned();
        let Some(GivenUpVolume { name, import, copy: Some(source), is_over: false, .. }) = given_up(self) else { return Outcome::Done };
        let present = self.volume(&name).map_or(0, |volume| volume.number);
        let refused = if present == 0 || present == source.replaces {
            self.volume_restore(number, true, import)
        } else {
            Outcome::refused("taken", format!("there is another volume {} now", bounded(&name, NAME_BYTES_MAX)))
        };
        if let Outcome::Refused { why, .. } = refused {
            return self.volume_copy_failed(source.repository, Some(number), why, false);
        }
        if let Some(volumes) = self.volumes.as_mut().filter(|_| present != 0) {
            volumes.given_up.entry(present).and_modify(|old| old.stays = true);
            // The new volume takes over the old volume's repositories, so the old copies stay until new copies exist on another node.
            volumes.repositories.values_mut().filter(|copies| copies.volume == present).for_each(|copies| copies.volume = number);
        }
        Outcome::Done
    }

    /// Called when a given-up volume has got its name back, in place of the volume with the number `replaced`. A restore or a move has
    /// handed its repositories to a successor, and they must not be deleted with that one. A volume that still has its own copies takes no
    /// others: it was removed, and its successor has another history.
    pub(super) fn take_back_copies(&mut self, name: &str, replaced: Option<u64>) {
        let has_copies = |state: &State, number| state.repositories_of(number).any(|(_, copies)| copies.newest.is_some());
        let Some(volume) = self.volume(name).filter(|volume| !has_copies(self, volume.number)).cloned() else { return };
        let others = self.given_up_volumes().filter(|other| other.name == name && other.import.is_none() && !other.is_over);
        let others: Vec<u64> = others.map(|other| other.record.number).chain(replaced).collect();
        let all = self.volumes.iter_mut().flat_map(|volumes| volumes.repositories.values_mut());
        for copies in all.filter(|copies| others.contains(&copies.volume)) {
            copies.volume = volume.number;
            copies.is_due &= copies.node() != Some(volume.node);
        }
        // The newest copy may have the successor's data, which `on_loss` would restore. If no node takes a copy now, the plan asks later.
        if has_copies(self, volume.number) && self.backup_of(name).every_ms.is_some() {
            self.volume_copy(name, None, true);
        }
    }

    /// Records that a copy or a restore failed. For a restore, `volume` is the number of the incomplete new volume, whose data is then
    /// deleted.
    pub(super) fn volume_copy_failed(&mut self, number: u64, volume: Option<u64>, why: String, is_full: bool) -> Outcome {
        let now = self.stamp_ms;
        let why = bounded(&why, EVENT_TEXT_BYTES_MAX);
        let unfilled = volume.and_then(|volume| self.volumes.as_mut()?.given_up.get_mut(&volume)).filter(|new| new.copy.is_some());
        let mut name = unfilled.map(|new| {
            new.is_over = true;
            new.name.clone()
        });
        if let Some(repository) = self.change_repository(number) {
            (repository.problem, repository.changed_ms) = (why.clone(), now);
            if volume.is_none() {
                (repository.is_due, repository.is_full, repository.failures) = (false, is_full, repository.failures.saturating_add(1));
            }
            let of = repository.volume;
            name = name.or_else(|| Some(self.volume_by_number(of)?.0.to_owned()));
        }
        let event = if volume.is_some() { "volume.not_restored" } else { "volume.not_copied" };
        self.event(event, &name.unwrap_or_default(), &why);
        Outcome::Done
    }

    /// The volumes on lost nodes whose newest copy is stored on `node`.
    pub(super) fn last_copies_on(&self, node: NodeId) -> impl Iterator<Item = &str> {
        let newest = |volume: u64| {
            let copied = self.repositories_of(volume).filter(|(_, copies)| copies.newest.is_some());
            copied.max_by_key(|(_, copies)| copies.at_ms()).and_then(|(_, copies)| copies.node())
        };
        let lost = self.volumes().filter(move |(_, volume)| volume.node != node && !self.is_present(volume.node));
        lost.filter(move |(_, volume)| newest(volume.number) == Some(node)).map(|(name, _)| name)
    }

    /// Marks a volume's repositories for deletion, because its copies are deleted together with its data.
    pub(super) fn end_copies_of(&mut self, volume: u64) {
        let repositories = self.volumes.iter_mut().flat_map(|volumes| volumes.repositories.values_mut());
        repositories.filter(|repository| repository.volume == volume).for_each(|repository| repository.is_over = true);
    }
}

/// Drops copies from the list until `max` are left. Each round drops the copy whose removal leaves the smallest gap, relative to the age of
/// that gap. The first and last copies are always kept.
fn thin_out(copies: &mut Vec<EarlierCopy>, max: usize, now: u64) {
    while copies.len() > max {
        let gap = |at: &usize| {
            let (before, after) = (copies[at - 1].at_ms, copies[at + 1].at_ms);
            (u128::from(after.saturating_sub(before)) << 20) / u128::from(now.saturating_sub(before).max(1))
        };
        let Some(at) = (1..copies.len() - 1).min_by_key(gap) else { return };
        copies.remove(at);
    }
}
