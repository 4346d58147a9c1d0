//! The mirrors of volumes (`model::volumes::mirror`): which node writes, and whether the other one
//! may take over.
//!
//! Each change names the turn that its author saw, fails on another, and raises it. So of a writer
//! that wants to go on alone and a mirror that wants to take over, only one succeeds.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX, units::size},
    cluster::node::NodeRecord,
    projects::script::Declaration,
    refusal::RefusalReason,
    services::{
        service::ServiceSpec,
        task::{TaskRecord, TaskState},
    },
    volumes::{
        mirror::{MirrorChange, MirrorComparison, MirrorRecord, MirrorStage},
        mirror_support::check_support,
        volume::VolumeRecord,
    },
};

impl State {
    /// All records, by the volumes' numbers.
    pub fn mirrors(&self) -> impl Iterator<Item = (u64, &MirrorRecord)> {
        let all = self.volumes.iter().flat_map(|volumes| volumes.mirrors.iter().flatten());
        all.map(|(number, record)| (*number, record))
    }

    pub(crate) fn mirror_record(&self, number: u64) -> Option<&MirrorRecord> {
        self.volumes.as_ref()?.mirrors.as_ref()?.get(&number)
    }

    /// The mirror of the volume with this number, unless it is off or postponed.
    pub fn mirror(&self, number: u64) -> Option<&MirrorRecord> {
        let record = self.mirror_record(number);
        record.filter(|record| !matches!(record.stage, MirrorStage::Off | MirrorStage::Postponed))
    }

    pub(crate) fn is_mirror_postponed(&self, number: u64) -> bool {
        self.mirror_record(number).is_some_and(|record| record.stage == MirrorStage::Postponed)
    }

    /// The volume with this number. It may be a given-up one, unless its data is being deleted.
    pub(crate) fn mirrored_volume(&self, number: u64) -> Option<&VolumeRecord> {
        let named = self.volume_by_number(number).map(|(_, volume)| volume);
        named.or_else(|| Some(&self.trashed_volume(number).ok()?.record))
    }

    /// The volume's size, if cluster.js declares a mirror for it.
    pub fn declared_mirror(&self, name: &str) -> Option<u64> {
        self.backup_of(name).mirrors.and_then(|_| self.size_of(name))
    }

    /// The numbers of this mirrored volume and of those that change roles together with it.
    pub(crate) fn mirrored_with(&self, number: u64) -> Vec<u64> {
        self.numbers_used_with(number, |other| self.mirror(other).is_some())
    }

    /// The numbers of this volume and of those whose postponed mirrors begin together with its own.
    pub(crate) fn postponed_with(&self, number: u64) -> Vec<u64> {
        self.numbers_used_with(number, |other| self.is_mirror_postponed(other))
    }

    /// Whether this volume differs from its mirror, or one that changes roles together with it.
    pub(crate) fn mirror_differs(&self, number: u64) -> bool {
        let all = self.mirrored_with(number).into_iter();
        all.filter_map(|number| self.mirror(number)).any(MirrorRecord::differs)
    }

    /// Whether either file may have the damage of release 88f832cc.
    pub(crate) fn is_unproven(&self, record: &MirrorRecord) -> bool {
        record.mirror.is_some()
            && (record.comparison.is_some() || !self.allows(kinds::COMPARED_MIRRORS))
    }

    /// Whether the node has a file that may be the good one, and no person has given it up.
    pub(super) fn has_unproven_mirror(&self, node: NodeId) -> bool {
        self.mirrors().any(|(_, record)| record.mirror == Some(node) && self.is_unproven(record))
            && self.nodes.get(&node).is_some_and(|node| !self.is_leaving(node))
    }

    /// Why an unproven pair cannot end, for the user.
    pub(crate) fn why_mirror_stays(&self, number: u64) -> &'static str {
        if self.mirror_differs(number) {
            "it differs from its mirror; `disco status` shows how to choose which data to keep"
        } else if self.allows(kinds::COMPARED_MIRRORS) {
            "it must first be compared with its mirror; `disco status` shows the progress"
        } else {
            "it must first be compared with its mirror, which starts after you run `disco upgrade \
             --finish`"
        }
    }

    /// Checks that the declared sizes are safe for existing mirrors. Only a plan runs this check,
    /// because earlier releases apply such a declaration.
    ///
    /// # Errors
    /// A new size would let one file of an unproven pair replace the other.
    pub(crate) fn check_sizes_of_mirrors(&self, declaration: &Declaration) -> Result<(), String> {
        let Some(all) = &declaration.backups else { return Ok(()) };
        for (name, bytes) in all.sizes.iter().filter(|(name, _)| all.of(name).mirrors.is_some()) {
            if let Some(volume) = self.volume(name)
                && let Some(record) = self.mirror(volume.number)
                && self.is_unproven(record)
                && record.bytes != *bytes
                && self.size_of(name) != Some(*bytes)
            {
                let why = self.why_mirror_stays(volume.number);
                return Err(format!("volume `{name}` cannot change its size yet: {why}"));
            }
        }
        Ok(())
    }

    fn numbers_used_with(&self, number: u64, counts: impl Fn(u64) -> bool) -> Vec<u64> {
        let Some((name, volume)) = self.volume_by_number(number) else { return vec![number] };
        let all = self.used_with(name, volume.node).into_iter().map(|(_, other)| other.number);
        all.filter(|number| counts(*number)).collect()
    }

    /// # Errors
    /// Why the volume's own node cannot begin a mirror now.
    pub(crate) fn check_writer(&self, number: u64) -> Result<(), String> {
        let (name, volume) = self.volume_by_number(number).ok_or("it was removed")?;
        if self.moving().is_some_and(|moving| moving.has(name)) {
            return Err("the volume is being moved to another node".into());
        }
        check_support(self.nodes.get(&volume.node).ok_or("its node was removed")?)
    }

    /// Whether the spec has its lease for a mirror that has not begun. No task is replaced for that
    /// lease alone, because all are when the mirror begins, and that may never happen.
    pub(in crate::logic::state) fn has_early_lease(&self, spec: &ServiceSpec) -> bool {
        let is_to_come = |name: &str| {
            self.declared_mirror(name).is_some()
                && self.volume(name).is_some_and(|volume| self.mirror(volume.number).is_none())
        };
        self.allows(kinds::POSTPONED_MIRRORS) && spec.data().any(is_to_come)
    }

    /// The names of the volumes whose mirror keeps this node in the cluster. The mirror on a lost
    /// node does not, once the writer has gone on without it.
    pub(crate) fn mirrors_on(&self, node: NodeId) -> impl Iterator<Item = &str> {
        let here = self.mirrors().filter(move |(_, record)| record.mirror == Some(node));
        here.filter_map(move |(number, record)| {
            let (name, volume) = self.volume_by_number(number)?;
            let is_left = !self.is_present(node)
                && self.is_present(volume.node)
                && record.in_step.is_none()
                && !record.is_doubted
                && !self.mirror_differs(number);
            (!is_left).then_some(name)
        })
    }

    /// # Errors
    /// The node's disk is too small for `bytes` beside its other volumes and mirrors. `is_new` says
    /// which names `bytes` stands for.
    pub(crate) fn check_room_for_mirror(
        &self,
        node: &NodeRecord,
        bytes: u64,
        is_new: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let others = self.volumes_on(node.id).chain(self.mirrors_on(node.id));
        let booked: u64 = others.filter(|name| !is_new(name)).flat_map(|n| self.size_of(n)).sum();
        match (booked + bytes).saturating_sub(node.offer().room.disk.unwrap_or(u64::MAX)) {
            0 => Ok(()),
            lack => Err(format!("the disk of {} lacks {}", node.name, size(lack))),
        }
    }

    /// Why no task with this spec may be placed now.
    pub(super) fn waits_for_mirror(&self, spec: &ServiceSpec) -> Option<String> {
        let yields = |name: &&str| {
            self.volume(name).and_then(|one| self.mirror(one.number)).is_some_and(|m| m.is_yielding)
        };
        spec.data().find(yields).map(|name| format!("its volume {name} is moving to its mirror"))
    }

    /// Checks a declaration whose volumes have their full names.
    ///
    /// # Errors
    /// A service mixes volumes with and without a mirror.
    pub(crate) fn check_mirrors(&self, declaration: &Declaration) -> Result<(), String> {
        let Some(backups) = &declaration.backups else { return Ok(()) };
        let has = |name: &&str| backups.of(name).mirrors.is_some();
        let mut mixed = Vec::new();
        for (service, spec) in &declaration.services {
            let without: Vec<&str> = self
                .tying_data(spec)
                .filter(|name| !has(name) && !spec.is_on_each_node(name))
                .collect();
            if let Some(with) = spec.data().find(has)
                && !without.is_empty()
            {
                mixed.push(format!(
                    "service `{service}` could not follow the mirror of volume `{with}` without `{}`",
                    without.join("`, `")
                ));
            }
        }
        if mixed.is_empty() {
            return Ok(());
        }
        Err(mixed.join("; ")
            + ": give all volumes `mirrors`, and turn written bind mounts into volumes")
    }

    /// Replaces the tasks of a volume that stays the same, so a finished job does not run again.
    fn restart_users_of(&mut self, name: &str) {
        self.stop_users_if(name, |task| task.seen.state != TaskState::Exited);
    }

    /// Changes a record, and raises its turn.
    fn turn_mirror(&mut self, number: u64, change: impl FnOnce(&mut MirrorRecord)) {
        let now_ms = self.stamp_ms;
        let all = self.volumes.as_mut().and_then(|volumes| volumes.mirrors.as_mut());
        let Some(record) = all.and_then(|all| all.get_mut(&number)) else { return };
        let was_in_step = record.in_step.is_some();
        let was_uncompared = record.comparison.is_some() && !record.differs();
        let pairing = record.pairing;
        (record.turn, record.released) = (record.turn + 1, None);
        change(record);
        if was_in_step != record.in_step.is_some() {
            record.behind_since_ms = was_in_step.then_some(now_ms);
        }
        record.is_yielding &= record.in_step.is_some();
        if was_uncompared
            && record.pairing != pairing
            && let Some(name) = self.volume_by_number(number).map(|(name, _)| name.to_owned())
        {
            self.event(
                "volume.not_compared",
                &name,
                "the volume and its mirror were not compared: the data of one replaces the other's",
            );
        }
    }

    /// Begins and ends mirrors as the declarations, the volumes and the nodes demand.
    pub(in crate::logic::state) fn update_mirrors(&mut self) {
        for number in self.mirrors().map(|(number, _)| number).collect::<Vec<_>>() {
            self.update_mirror(number);
        }
        let begins = |(name, volume): (&str, &VolumeRecord)| {
            let bytes = self.declared_mirror(name)?;
            Some((name.to_owned(), volume.number, bytes, self.first_stage(name, volume)?))
        };
        for (name, number, bytes, stage) in self.volumes().filter_map(begins).collect::<Vec<_>>() {
            if stage == MirrorStage::Starting {
                self.restart_users_of(&name);
            }
            let all = self.volumes.get_or_insert_default().mirrors.get_or_insert_default();
            let (turn, former) =
                all.remove(&number).map(|m| (m.turn, m.former)).unwrap_or_default();
            let record = MirrorRecord {
                name,
                stage,
                turn: turn + 1,
                bytes,
                mirror: None,
                pairing: turn + 1,
                in_step: None,
                released: None,
                behind_since_ms: None,
                is_moving: false,
                is_yielding: false,
                is_doubted: false,
                former,
                comparison: None,
            };
            all.insert(number, record);
        }
    }

    /// How a declared mirror begins. `None`: not now, or it has begun.
    fn first_stage(&self, name: &str, volume: &VolumeRecord) -> Option<MirrorStage> {
        if self.mirror_record(volume.number).is_some_and(|old| old.stage != MirrorStage::Off) {
            return None;
        }
        let is_able = self.check_writer(volume.number).is_ok();
        if !self.allows(kinds::POSTPONED_MIRRORS) {
            return is_able.then_some(MirrorStage::Starting);
        }
        let would_stop = |task: &TaskRecord| {
            let uses = self.spec_of(task).is_some_and(|spec| spec.data().any(|used| used == name));
            uses && task.wanted && task.has_run() && !task.seen.state.ended()
        };
        // Tasks that are yet to start wait for the writer's module, which spares them a restart.
        let begins = is_able && !self.tasks.on(volume.node).any(would_stop);
        Some(if begins { MirrorStage::Starting } else { MirrorStage::Postponed })
    }

    fn update_mirror(&mut self, number: u64) {
        let Some(record) = self.mirror_record(number) else { return };
        let is_gone = |node: &NodeId| !self.nodes.contains_key(node);
        let former: Vec<NodeId> = record.former.iter().copied().filter(|n| !is_gone(n)).collect();
        let name = self.volume_by_number(number).map(|(name, _)| name.to_owned());
        // After a rename, cluster.js may still have the old name.
        let declared = self.volume_by_number(number).and_then(|(name, volume)| {
            let former = volume.former_names.iter().flatten().map(String::as_str);
            [name].into_iter().chain(former).find_map(|name| self.declared_mirror(name))
        });
        let awaits_comparison = |one| self.mirror(one).is_some_and(|it| it.comparison.is_some());
        let is_deleted = self.mirrored_volume(number).is_none();

        // Make the first change that is due, then call this function again for the next.
        if record.mirror.as_ref().is_some_and(is_gone) || former != record.former {
            let mirror = record.mirror.filter(|node| !is_gone(node));
            self.turn_mirror(number, |record| {
                record.former = former;
                if record.mirror != mirror {
                    record.mirror = None;
                    pair(record, None);
                }
            });
        } else if record.stage == MirrorStage::Postponed && declared != Some(record.bytes) {
            self.turn_mirror(number, |record| record.stage = MirrorStage::Off);
            // `on_loss` relies on the lease, and the tasks may have started without it.
            if let Some(name) = name.filter(|name| self.backup_of(name).restore_after_ms.is_some())
            {
                self.restart_users_of(&name);
            }
        } else if is_deleted && record.stage != MirrorStage::Off {
            let trashed = self.trashed_volumes().find(|old| old.record.number == number);
            let writer = trashed.map(|old| old.record.node);
            self.turn_mirror(number, |record| {
                pair(record, None);
                record.stage = MirrorStage::Off;
                record.former.extend(writer);
            });
        } else if is_deleted && former.is_empty() {
            let all = &mut self.volumes.get_or_insert_default().mirrors;
            all.iter_mut().for_each(|all| _ = all.remove(&number));
            all.take_if(|all| all.is_empty());
            return;
        } else if matches!(record.stage, MirrorStage::Starting | MirrorStage::Active)
            && declared != Some(record.bytes)
            // The end would delete the mirror's file, which may be the good one. So the trash
            // keeps both files, too.
            && !self.mirrored_with(number).into_iter().any(awaits_comparison)
        {
            // Another size ends the mirror too: the writer resizes its file, and begins again.
            self.turn_mirror(number, |record| {
                record.stage = MirrorStage::Ending;
                (record.is_moving, record.is_yielding) = (false, false);
            });
            name.iter().for_each(|name| self.restart_users_of(name));
        } else {
            return;
        }
        self.update_mirror(number);
    }

    /// Applies a change to a group of mirrors, unless it is stale for any of them. `parts` has the
    /// number and the turn of each volume.
    pub(super) fn change_mirrors(
        &mut self,
        parts: &[(u64, u64)],
        change: MirrorChange,
    ) -> CommandOutcome {
        let is_current = |(number, turn): &(u64, u64)| {
            let is_whole = || self.mirrored_with(*number).iter().eq(parts.iter().map(|p| &p.0));
            self.mirrors().any(|(other, record)| {
                (other, record.turn) == (*number, *turn)
                    && match change {
                        MirrorChange::Takeover | MirrorChange::Yield => {
                            record.in_step.is_some() && is_whole()
                        }
                        MirrorChange::InStep(_) => record.mirror.is_some(),
                        MirrorChange::Compared(_) => record.comparison.is_some(),
                        MirrorChange::Loaded => {
                            record.stage == MirrorStage::Postponed
                                && self.check_writer(*number).is_ok()
                        }
                        MirrorChange::Started | MirrorChange::Postpone => {
                            record.stage == MirrorStage::Starting
                        }
                        MirrorChange::Ended => record.stage == MirrorStage::Ending,
                        MirrorChange::Assign(node) => {
                            self.nodes.contains_key(&node)
                                && self.mirrored_volume(*number).is_some_and(|v| v.node != node)
                        }
                        MirrorChange::Alone(_) | MirrorChange::Doubt | MirrorChange::Deleted(_) => {
                            true
                        }
                    }
            })
        };

        if !parts.iter().all(is_current) {
            return CommandOutcome::refused(
                "stale",
                "the mirror's state has changed since this request was made".into(),
            );
        }
        parts.iter().for_each(|(number, _)| self.change_mirror(*number, change));
        CommandOutcome::Done
    }

    fn change_mirror(&mut self, number: u64, change: MirrorChange) {
        let was_in_step = self.mirror(number).is_some_and(|record| record.in_step.is_some());
        self.turn_mirror(number, |record| match change {
            MirrorChange::Alone(stamp) => {
                (record.in_step, record.released, record.is_doubted) = (None, Some(stamp), false)
            }
            MirrorChange::InStep(attachment) => record.in_step = Some(attachment),
            MirrorChange::Takeover => {}
            MirrorChange::Loaded => record.stage = MirrorStage::Starting,
            MirrorChange::Postpone => record.stage = MirrorStage::Postponed,
            MirrorChange::Started => record.stage = MirrorStage::Active,
            MirrorChange::Ended => {
                pair(record, None);
                record.stage = MirrorStage::Off;
            }
            MirrorChange::Assign(node) => pair(record, Some(node)),
            MirrorChange::Yield => record.is_yielding = true,
            MirrorChange::Doubt => record.is_doubted = true,
            MirrorChange::Compared(found) => {
                let is_sound = found.offset >= record.bytes && found.differing == 0;
                record.comparison = if is_sound { None } else { Some(found) };
            }
            MirrorChange::Deleted(node) => record.former.retain(|former| *former != node),
        });

        let name = self.volume_by_number(number).map(|(name, _)| name.to_owned());
        match (change, name) {
            (MirrorChange::Takeover, _) => self.change_roles(number, "its mirror"),
            (MirrorChange::Yield | MirrorChange::Loaded, Some(name)) => {
                self.restart_users_of(&name)
            }
            (MirrorChange::Alone(_), Some(name)) if was_in_step => {
                self.event("volume.alone", &name, "")
            }
            (MirrorChange::InStep(_), Some(name)) if !was_in_step => {
                self.event("volume.in_step", &name, "")
            }
            _ => {}
        }
    }

    /// Swaps the roles of a volume's writer and its mirror. `how` is text for the event.
    fn change_roles(&mut self, number: u64, how: &str) {
        let mirror = self.mirror(number).and_then(|record| record.mirror);
        let (Some(to), Some(from)) = (mirror, self.mirrored_volume(number).map(|one| one.node))
        else {
            return;
        };
        self.turn_mirror(number, |record| {
            (record.mirror, record.in_step) = (Some(from), None);
            (record.is_moving, record.is_doubted) = (false, false);
        });
        self.set_node_of_volume(number, to);
        if let Some(name) = self.volume_by_number(number).map(|(name, _)| name.to_owned()) {
            self.restart_users_of(&name);
            let to = self.nodes.get(&to).map(|node| format!("to {}, {how}", node.name));
            self.event("volume.moved", &name, &to.unwrap_or_default());
        }
    }

    /// The numbers of the mirrored volume with this name, and of those that are used with it.
    pub(crate) fn mirrored_by_name(&self, name: &str) -> Result<Vec<u64>, CommandOutcome> {
        let volume = bounded(name, NAME_BYTES_MAX);
        match self.volume(name).map(|volume| self.mirrored_with(volume.number)) {
            None => Err(CommandOutcome::because(RefusalReason::NoVolume { volume })),
            Some(all) if all.is_empty() => {
                Err(CommandOutcome::refused("invalid", format!("volume {volume} has no mirror")))
            }
            Some(all) => Ok(all),
        }
    }

    /// Makes the node that a user has chosen the writer. The leader has checked that no other node
    /// writes.
    pub(super) fn promote_mirror(&mut self, name: &str, node: NodeId) -> CommandOutcome {
        let all = match self.mirrored_by_name(name) {
            Ok(all) => all,
            Err(refused) => return refused,
        };
        let is_writer = self.volume(name).is_some_and(|volume| volume.node == node);
        let has = |number: &u64| self.mirror(*number).is_some_and(|one| one.has_file_on(node));
        if !is_writer && !all.iter().all(has) {
            return CommandOutcome::refused(
                "invalid",
                "the chosen node does not have the volume's mirror".into(),
            );
        }
        for number in all {
            if is_writer {
                // Restart the volume's services now, because their restart back-off has grown long.
                let name = self.volume_by_number(number).map(|(name, _)| name.to_owned());
                name.iter().for_each(|name| self.restart_users_of(name));
            } else {
                self.turn_mirror(number, |record| pair(record, Some(node)));
                self.change_roles(number, "as chosen by a user");
            }
            // The other node may have writes of which DRBD knows nothing, so compare all blocks.
            self.turn_mirror(number, |record| {
                pair(record, record.mirror);
                record.is_doubted = false;
            });
        }
        CommandOutcome::Done
    }

    /// Moves the mirror to this node. With `writes`, that node becomes the writer once it is in
    /// sync, and naming the current writer cancels a move.
    pub(super) fn move_mirror(&mut self, name: &str, to: NodeId, writes: bool) -> CommandOutcome {
        let all = match self.mirrored_by_name(name) {
            Ok(all) => all,
            Err(refused) => return refused,
        };
        let writer = self.volume(name).map_or(to, |volume| volume.node);
        if writes && to == writer {
            for number in all {
                self.turn_mirror(number, |one| (one.is_moving, one.is_yielding) = (false, false));
            }
            return CommandOutcome::Done;
        }

        let records = || all.iter().filter_map(|number| self.mirror(*number));
        let is_busy = |one: &MirrorRecord| {
            one.stage != MirrorStage::Active
                || one.is_doubted
                || one.is_yielding && one.mirror != Some(to)
        };
        let ends_comparison = |one: &MirrorRecord| {
            one.comparison.is_some() && one.in_step.is_some() && one.mirror != Some(to)
        };
        let checked = match self.nodes.get(&to).filter(|node| self.takes_tasks(node)) {
            None => Err(format!("it cannot move to {}", self.why_not_there(to))),
            Some(node) if to == writer => Err(format!(
                "the volume itself is on {}, so its mirror must be on another node",
                node.name
            )),
            Some(_) if records().any(|one| one.differs() || ends_comparison(one)) => {
                Err(self.why_mirror_stays(all[0]).into())
            }
            Some(_) if !self.is_present(writer) || records().any(is_busy) => {
                Err("no node writes to it now; `disco status` says why".into())
            }
            Some(node) => check_support(node),
        };
        if let Err(why) = checked {
            return CommandOutcome::refused("invalid", why);
        }

        for number in all {
            self.turn_mirror(number, |record| {
                if record.mirror != Some(to) {
                    pair(record, Some(to));
                }
                record.is_moving = writes;
            });
        }
        CommandOutcome::Done
    }

    /// Hands the trashed volumes of a removed node over to their mirrors, which may lack recent
    /// writes.
    pub(super) fn keep_trashed_mirrors(&mut self, removed: NodeId) {
        let here = self.trashed_volumes().filter(|old| old.record.node == removed);
        for number in here.map(|old| old.record.number).collect::<Vec<_>>() {
            self.change_roles(number, "its mirror");
            self.turn_mirror(number, |record| record.is_doubted = true);
        }
    }

    /// Schedules a comparison of all mirrors, if raising the allowed kind to `ceiling` enables
    /// comparisons.
    pub(in crate::logic::state) fn mark_older_mirrors(&mut self, ceiling: u32) {
        if self.allows(kinds::COMPARED_MIRRORS) || ceiling < kinds::COMPARED_MIRRORS {
            return;
        }
        let all = self.volumes.iter_mut().flat_map(|volumes| volumes.mirrors.iter_mut().flatten());
        for (_, record) in all.filter(|(_, record)| record.mirror.is_some()) {
            record.comparison = Some(MirrorComparison::default());
        }
    }

    /// Marks the roles of all mirrors as uncertain after a recovery, because the lost log entries
    /// may have changed them.
    pub(in crate::logic::state) fn recover_mirrors(&mut self, jump: u64) {
        for number in self.mirrors().map(|(number, _)| number).collect::<Vec<_>>() {
            self.turn_mirror(number, |record| {
                record.turn += jump;
                (record.in_step, record.is_doubted) = (None, record.mirror.is_some());
                // One of them may have become the writer since.
                record.former.clear();
            });
        }
    }
}

/// Makes this node the mirror, which has yet to catch up.
fn pair(record: &mut MirrorRecord, node: Option<NodeId>) {
    if record.mirror != node {
        record.former.extend(record.mirror);
        record.former.retain(|former| Some(*former) != node);
        record.behind_since_ms = None;
    }
    (record.mirror, record.pairing) = (node, record.turn);
    (record.in_step, record.is_moving) = (None, false);
    record.comparison = None;
}
