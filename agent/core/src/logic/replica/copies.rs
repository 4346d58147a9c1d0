//! Runs on the leader: orders nodes to copy, restore and move volumes, and records the results.

use super::{Config, Replica, sealed::open_named, time::Time};
use crate::logic::{
    kinds,
    plan::CallKey,
    seal::derived_key,
    state::{State, bounded},
};
use disco_model::{
    backup::{Backup, NIGHTLY},
    command::Command,
    copies::{Access, BucketAccess, CopyOrder, CopyOutcome, CopyRecord, Keeper, MoveStep},
    ids::{NodeId, Ticket},
    io::Effect,
    limits::{COPY_RATE, EVENT_TEXT_BYTES_MAX},
    project::Project,
    query::Answer,
    secret::{SecretName, SecretValue},
    task::TaskState,
    volume::VolumeChange,
};

/// How often a copy is verified by reading it back, which transfers all of its data.
const PROVED_EVERY_MS: u64 = 7 * 24 * 3_600_000;
/// A copy that a user asks for is read back if the last copy had at most this size. At the default rate, that takes 26 seconds.
const ALWAYS_PROVED_BYTES_MAX: u64 = 512 << 20;

impl Replica {
    /// Starts the copy, restore or move of this volume. Returns `None` if the state has changed since the plan was made and there is
    /// nothing left to do.
    pub(super) fn copy_volume(&mut self, repository: u64, volume: u64) -> Option<()> {
        let keeper = match self.state.repository(repository)?.keeper {
            Keeper::Node(node) => Ok(Access::Node(with_address(node, &self.state)?)),
            Keeper::Bucket(_) => bucket_access(repository, &self.state, &self.config)?.map(Access::Bucket),
        };
        let order = match keeper {
            Ok(keeper) => Ok(copy_order(repository, volume, keeper, &self.state, &self.config, &self.time, self.now.mono)?),
            Err(why) => Err(why),
        };
        self.leading.as_mut()?.observed.begin(CallKey::CopyVolume(volume), self.now.mono);
        match order {
            Ok(order) => self.outbox.push(Effect::CopyVolume(Box::new(order))),
            Err(why) => self.handle_copied(repository, volume, None, CopyOutcome::Failed(why)),
        }
        Some(())
    }

    pub(super) fn delete_from_bucket(&mut self, repository: u64) {
        let (Some(access), Some(leading)) = (bucket_access(repository, &self.state, &self.config), &mut self.leading) else { return };
        let key = CallKey::DeleteVolume(repository);
        leading.observed.begin(key, self.now.mono);
        let never_worked = self.state.repository(repository).is_some_and(|copies| copies.newest.is_none() && copies.failures > 0);
        let is_own = self.state.repository(repository).is_some_and(|copies| copies.origin.is_none());
        match access {
            Ok(access) if is_own && !never_worked => self.outbox.push(Effect::DeleteFromBucket(repository, Box::new(access))),
            // The files are left in the bucket in three cases: the access key was removed, no copy ever succeeded (so the bucket may not
            // exist), or the files belong to an earlier cluster. Report success anyway, so that the record does not stay in the state for
            // ever.
            _ => self.handle_node_answer(key, true),
        }
    }

    pub(super) fn handle_copies_secret(&mut self, ticket: Ticket, repository: u64) {
        let secret = secret_of_copies(repository, &self.state, &self.config);
        self.outbox.reply(ticket, Answer::CopiesSecret(secret));
    }

    /// Handles the outcome of a `CopyOrder`. `volume` and `step` have the values from that order.
    pub(super) fn handle_copied(&mut self, repository: u64, volume: u64, step: Option<(u64, MoveStep)>, outcome: CopyOutcome) {
        let key = CallKey::CopyVolume(step.map_or(volume, |(new, _)| new));
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.observed.is_under_way(key)) else { return };
        leading.observed.end_key(key);
        if matches!(outcome, CopyOutcome::Copied(_) | CopyOutcome::Filled) {
            leading.observed.succeeded(key);
        }
        // Back off even after a success, so that the plan does not start this work again before the entry below is applied.
        leading.observed.back_off(key, self.now.mono);
        let is_new = self.state.given_up_volumes().any(|new| new.record.number == volume && new.import.is_some());
        let failed = |why: &str, is_full: bool| {
            let why = bounded(why, EVENT_TEXT_BYTES_MAX);
            match step {
                Some(_) => VolumeChange::MoveFailed { repository, why, is_final: is_full },
                None => VolumeChange::CopyFailed { repository, volume: is_new.then_some(volume), why, is_full },
            }
        };
        let change = match (outcome, step) {
            (CopyOutcome::Copied(copy), _) if copy.snapshot.len() != 64 || !copy.snapshot.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                failed("the volume's node reported an invalid snapshot id", false)
            }
            (CopyOutcome::Copied(copy), Some((_, step))) => VolumeChange::Moved { repository, step, snapshot: copy.snapshot },
            (CopyOutcome::Filled, Some((_, step))) => VolumeChange::Moved { repository, step, snapshot: String::new() },
            (CopyOutcome::Copied(copy), None) => {
                let at_ms = copy.at_ms.min(self.time.reading(self.now.mono));
                VolumeChange::Copied { repository, copy: CopyRecord { at_ms, facts: None, ..copy } }
            }
            (CopyOutcome::Filled, None) => VolumeChange::Filled(volume),
            (CopyOutcome::Damaged { why, is_filled }, None) if self.state.allows(kinds::DAMAGED_COPIES) => {
                VolumeChange::Damaged { repository, volume: is_new.then_some(volume), why: bounded(&why, EVENT_TEXT_BYTES_MAX), is_filled }
            }
            // Another attempt of a move would use the same repository.
            (CopyOutcome::Damaged { why, .. }, _) => failed(&why, step.is_some()),
            (CopyOutcome::Failed(why), _) => failed(&why, false),
            (CopyOutcome::Full(why), _) => failed(&why, true),
            (CopyOutcome::Busy | CopyOutcome::Ready, _) => return,
        };
        self.propose_soon(Command::Volume(change));
    }
}

fn copy_order(repository: u64, volume: u64, keeper: Access, state: &State, config: &Config, time: &Time, now: u64) -> Option<CopyOrder> {
    let new = state.given_up_volumes().find(|new| new.record.number == volume);
    let (name, record) = new.map(|new| (new.name.as_str(), &new.record)).or_else(|| state.volume_by_number(volume))?;
    let at_ms = time.reading(now);
    // These defaults are for moves and restores, which skip no files and have no rate limit.
    let plain = CopyOrder {
        repository,
        keeper,
        secret: secret_of_copies(repository, state, config)?,
        name: name.to_owned(),
        volume,
        holder: with_address(record.node, state)?,
        at_ms,
        fill_from: None,
        is_planned: false,
        is_to_prove: false,
        share: None,
        parent: None,
        is_standby: false,
        reports_damage: state.allows(kinds::DAMAGED_COPIES),
        may_lack_files: false,
        is_first: false,
        size: state.size_of(name),
        how: Backup { pause_ms: 0, ..NIGHTLY.clone() },
        task: None,
        rate: None,
        step: None,
    };
    if let Some(moving) = state.moving()
        && let Some(part) = moving.next_part().filter(|part| part.new == volume)
    {
        let step = Some((volume, moving.step));
        return Some(match moving.step {
            MoveStep::Early | MoveStep::Last => CopyOrder { step, volume: part.old, holder: with_address(moving.from, state)?, ..plain },
            MoveStep::Fill => CopyOrder { step, fill_from: Some(part.snapshot.clone()), ..plain },
        });
    }
    if let Some(new) = new {
        // An incomplete copy never takes the place of its volume. It is restored only under another name.
        let may_lack_files = plain.reports_damage && state.repository(repository)?.name != name;
        return Some(CopyOrder { fill_from: Some(new.copy.as_ref()?.snapshot.clone()), may_lack_files, ..plain });
    }
    let (copies, how) = (state.repository(repository)?, state.backup_of(name).clone());
    let running = state.tasks.values().filter(|task| task.wanted && task.seen.state == TaskState::Running && task.node == record.node);
    let users = running.filter(|task| !how.before.is_empty() && state.users_of_volume(name).any(|user| user == task.service));
    let is_small = copies.newest.as_ref().is_none_or(|copy| copy.bytes <= ALWAYS_PROVED_BYTES_MAX);
    let is_unproved = copies.proved_ms.is_none_or(|proved| at_ms >= proved.saturating_add(PROVED_EVERY_MS));
    Some(CopyOrder {
        is_planned: copies.is_planned,
        is_to_prove: is_unproved || (is_small && !copies.is_planned),
        is_first: state.repositories_of(volume).all(|(_, copies)| copies.newest.is_none()),
        task: users
            .min_by_key(|task| (state.rank_of(&task.service), &task.service))
            .map(|task| format!("{}.{}", task.service, task.number.0)),
        rate: Some(state.backups_of(name).and_then(|backups| backups.rate).unwrap_or(COPY_RATE)),
        how,
        ..plain
    })
}

/// Every manager can derive the secret of each repository, so no log entry contains it.
fn secret_of_copies(repository: u64, state: &State, config: &Config) -> Option<SecretValue> {
    let (keyring, name) = (config.keyring.as_ref()?, &state.repository(repository)?.name);
    Some(SecretValue::new(derived_key(&keyring.secrets_key, &format!("disco copies {name}")).to_vec()))
}

/// Returns the location and the access key for a repository in a bucket, or `None` if the repository is on a node. Returns an error if
/// the secret with the access key is missing.
fn bucket_access(number: u64, state: &State, config: &Config) -> Option<Result<BucketAccess, String>> {
    let repository = state.repository(number)?;
    let folder = repository.folder(state.cluster, number)?;
    let name = SecretName::new(Project::of(&repository.name), &folder.key);
    let key = open_named(&name, state, config);
    Some(key.map(|key| BucketAccess { folder, key }).ok_or_else(|| name.missing()))
}

fn with_address(node: NodeId, state: &State) -> Option<(NodeId, String)> {
    Some((node, state.nodes.get(&node)?.address.clone()))
}
