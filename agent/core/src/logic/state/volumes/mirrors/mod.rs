//! Mirrored volumes. DRBD replicates such a volume from its own node (the *writer*) to a second
//! node (the *mirror*), which can take over while it is in sync. A `MirrorRecord` tracks this for
//! one volume.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

mod checks;
mod lifecycle;
mod moves;
mod transitions;

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    services::{service::ServiceSpec, task::TaskState},
    volumes::{
        mirror::{MirrorRecord, MirrorStage},
        volume::VolumeRecord,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the mirror record of each volume that has one, with the volume's number.
    pub fn mirrors(&self) -> impl Iterator<Item = (u64, &MirrorRecord)> {
        let records = self.volumes.iter().flat_map(|volumes| volumes.mirrors.iter().flatten());
        records.map(|(number, record)| (*number, record))
    }

    pub(crate) fn mirror_record(&self, number: u64) -> Option<&MirrorRecord> {
        self.volumes.as_ref()?.mirrors.as_ref()?.get(&number)
    }

    /// The mirror of the volume with this number, unless it is off or postponed.
    pub fn mirror(&self, number: u64) -> Option<&MirrorRecord> {
        let record = self.mirror_record(number);
        record.filter(|record| !matches!(record.stage, MirrorStage::Off | MirrorStage::Postponed))
    }

    /// Returns the volume with this number. It may be in the trash, unless its data is being
    /// deleted.
    pub(crate) fn mirrored_volume(&self, number: u64) -> Option<&VolumeRecord> {
        let named = self.volume_by_number(number).map(|(_, volume)| volume);
        named.or_else(|| Some(&self.trashed_volume(number).ok()?.record))
    }

    /// The volume's size, if cluster.js declares a mirror for it.
    pub fn declared_mirror(&self, name: &str) -> Option<u64> {
        self.volume_backup_options(name).mirrors?;
        if self.may_fail_over(name) { self.size_of(name) } else { None }
    }

    /// The numbers of this mirrored volume and of those that change roles together with it.
    pub(crate) fn mirror_group_of(&self, number: u64) -> Vec<u64> {
        self.numbers_used_with(number, |other| self.mirror(other).is_some())
    }

    /// Whether a comparison has found that this volume, or one that fails over together with it,
    /// differs from its mirror.
    pub(crate) fn mirror_differs(&self, number: u64) -> bool {
        let group = self.mirror_group_of(number).into_iter();
        group.filter_map(|number| self.mirror(number)).any(MirrorRecord::differs)
    }

    /// Returns a message that tells the user why the mirror of the volume `number` cannot be
    /// changed yet: it differs from the volume, or the two have not been compared.
    pub(crate) fn reason_mirror_cannot_change(&self, number: u64) -> &'static str {
        if self.mirror_differs(number) {
            "it differs from its mirror; `disco status` shows how to choose which data to keep"
        } else if self.allows(levels::COMPARED_MIRRORS) {
            "it must first be compared with its mirror; `disco status` shows the progress"
        } else {
            "it must first be compared with its mirror, which starts after you run `disco upgrade \
             --finish`"
        }
    }

    /// Returns the numbers of the volumes that services use together with the volume `number`,
    /// including itself, as far as they pass `is_included`. A volume in the trash is always alone.
    fn numbers_used_with(&self, number: u64, is_included: impl Fn(u64) -> bool) -> Vec<u64> {
        let Some((name, volume)) = self.volume_by_number(number) else { return vec![number] };
        let numbers =
            self.volumes_used_with(name, volume.node).into_iter().map(|(_, other)| other.number);
        numbers.filter(|number| is_included(*number)).collect()
    }

    /// Whether the spec uses a volume whose declared mirror has not begun. The declaration already
    /// gives the spec a lease (a time-limited permission to run). No task is replaced for that
    /// lease alone, because all are replaced when the mirror begins, and that may never happen.
    pub(in crate::logic::state) fn has_early_lease(&self, spec: &ServiceSpec) -> bool {
        let has_pending_mirror = |name: &str| {
            self.declared_mirror(name).is_some()
                && self.volume(name).is_some_and(|volume| self.mirror(volume.number).is_none())
        };
        self.allows(levels::POSTPONED_MIRRORS) && spec.stateful_mounts().any(has_pending_mirror)
    }

    /// Returns the volumes whose mirror is on `node`, and therefore prevents the node's removal. A
    /// mirror on an offline node does not count once the volume's own node has continued without
    /// it, unless the mirror may have better data.
    pub(crate) fn mirrors_on(&self, node: NodeId) -> impl Iterator<Item = &str> {
        let on_node = self.mirrors().filter(move |(_, record)| record.mirror == Some(node));
        on_node.filter_map(move |(number, record)| {
            let (name, volume) = self.volume_by_number(number)?;
            let is_mirror_offline = !self.is_present(node);
            let writer_continues_alone = self.is_present(volume.node) && !is_in_sync(record);
            let may_have_better_data = || record.may_lack_writes || self.mirror_differs(number);
            let is_dispensable =
                is_mirror_offline && writer_continues_alone && !may_have_better_data();
            if is_dispensable { None } else { Some(name) }
        })
    }

    /// Returns a message if no task with this spec may be placed now, because one of its volumes is
    /// switching over to the node of its mirror.
    pub(super) fn waits_for_mirror(&self, spec: &ServiceSpec) -> Option<String> {
        let yields = |name: &&str| {
            self.volume(name)
                .and_then(|volume| self.mirror(volume.number))
                .is_some_and(|mirror| mirror.is_switching_roles)
        };
        spec.stateful_mounts()
            .find(yields)
            .map(|name| format!("its volume {name} is moving to its mirror"))
    }

    /// Replaces the tasks of a volume that stays the same, so a finished job does not run again.
    fn restart_users_of(&mut self, name: &str) {
        self.stop_users_if(name, |task| task.last_report.state != TaskState::Exited);
    }

    /// Applies `change` to the mirror record of the volume `number`. Raises the record's revision
    /// number, `generation`, so that of two conflicting requests only the first succeeds.
    fn edit_mirror_record(&mut self, number: u64, change: impl FnOnce(&mut MirrorRecord)) {
        let now_ms = self.stamp_ms;
        let mirrors = self.volumes.as_mut().and_then(|volumes| volumes.mirrors.as_mut());
        let Some(record) = mirrors.and_then(|mirrors| mirrors.get_mut(&number)) else { return };
        let was_in_sync = is_in_sync(record);
        // A comparison of the two copies looks for damage. It has its answer once it has found a
        // difference.
        let was_looking_for_damage = record.comparison.is_some() && !record.differs();
        let old_pairing = record.pairing;

        record.generation += 1;
        // `released` allows the writer to go on writing although the mirror does not answer. Any
        // change of the record withdraws that permission.
        record.released = None;
        change(record);
        update_sync_fields(record, was_in_sync, now_ms);

        // `pairing` identifies the combination of writer and mirror. A new value makes DRBD
        // overwrite the whole mirror, so there is nothing left to compare.
        let needs_full_resync = record.pairing != old_pairing;
        if was_looking_for_damage && needs_full_resync {
            self.report_cancelled_comparison(number);
        }
    }

    /// Tells the user that a full resync has cut short the comparison of the volume `number` with
    /// its mirror.
    fn report_cancelled_comparison(&mut self, number: u64) {
        if let Some(name) = self.volume_by_number(number).map(|(name, _)| name.to_owned()) {
            self.event(
                "volume.not_compared",
                &name,
                "the volume and its mirror were not compared: the data of one replaces the other's",
            );
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    pub(crate) fn is_mirror_postponed(&self, number: u64) -> bool {
        self.mirror_record(number).is_some_and(|record| record.stage == MirrorStage::Postponed)
    }

    /// The numbers of this volume and of those whose postponed mirrors begin together with its own.
    pub(crate) fn postponed_with(&self, number: u64) -> Vec<u64> {
        self.numbers_used_with(number, |other| self.is_mirror_postponed(other))
    }

    /// Whether the volume and its mirror have yet to be proved identical. A bug in release 88f832cc
    /// may have damaged either file, so neither may be discarded until they are compared.
    pub(crate) fn needs_mirror_comparison(&self, record: &MirrorRecord) -> bool {
        record.mirror.is_some()
            && (record.comparison.is_some() || !self.allows(levels::COMPARED_MIRRORS))
    }

    /// Whether the node has a mirror that is yet to be proved identical to its volume, and so may
    /// be the only undamaged copy. A node that is already leaving does not count.
    pub(super) fn has_uncompared_mirror(&self, node: NodeId) -> bool {
        self.mirrors()
            .any(|(_, record)| record.mirror == Some(node) && self.needs_mirror_comparison(record))
            && self.nodes.get(&node).is_some_and(|node| !self.is_leaving(node))
    }
}

/// Whether the mirror has every write that the writer has acknowledged.
fn is_in_sync(record: &MirrorRecord) -> bool {
    record.synced_attachment.is_some()
}

/// Updates the fields that follow from whether the mirror is in sync.
fn update_sync_fields(record: &mut MirrorRecord, was_in_sync: bool, now_ms: u64) {
    if is_in_sync(record) != was_in_sync {
        record.behind_since_ms = if was_in_sync { Some(now_ms) } else { None };
    }
    // A planned handover to the mirror is possible only while it is in sync.
    if !is_in_sync(record) {
        record.is_switching_roles = false;
    }
}

/// Makes DRBD copy the whole volume to its mirror again, by treating the two nodes as a new pair.
fn force_full_resync(record: &mut MirrorRecord) {
    assign_mirror_node(record, record.mirror);
}

/// Makes `node` the mirror, or removes the mirror for `None`. A new pairing begins, in which the
/// mirror has yet to catch up. A replaced mirror is listed in `former_mirrors`, so that it deletes
/// its files.
fn assign_mirror_node(record: &mut MirrorRecord, node: Option<NodeId>) {
    if record.mirror != node {
        record.former_mirrors.extend(record.mirror);
        record.former_mirrors.retain(|former| Some(*former) != node);
        record.behind_since_ms = None;
    }
    (record.mirror, record.pairing) = (node, record.generation);
    (record.synced_attachment, record.is_moving) = (None, false);
    record.comparison = None;
}
