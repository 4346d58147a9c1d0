//! Sets the cluster's time back when most voters' clocks agree on an earlier time.
//!
//! The cluster's time is the time stamp in the Raft log. If a wrong clock has pushed it ahead, the
//! stored time stamps are ahead too. A `ClockSetBack` describes the step back, and its method
//! `correct` moves one time stamp back by that step, if the stamp now lies in the future.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, volumes::records::Volumes},
};
use disco_model::{
    base::units::rough_duration,
    cluster::{admin::Admins, token::TokenRecord},
    services::service_record::ServiceRecord,
    volumes::{
        copies::Repository,
        update_copy::{LastPass, UpdateBackupStep},
        volume::TrashedVolume,
    },
};

/// The cluster's time goes back from `from` to `to`.
#[derive(Clone, Copy, Debug)]
pub struct ClockSetBack {
    pub from: u64,
    pub to: u64,
}

impl ClockSetBack {
    /// Corrects one time stamp. A stamp later than `to` was made while the cluster's time was
    /// wrong, so it is moved back by the same amount as the cluster's time. As a result, no record
    /// seems older than it did before.
    pub fn correct(self, stamp_ms: &mut u64) {
        if *stamp_ms > self.to {
            *stamp_ms = stamp_ms.saturating_sub(self.from - self.to);
        }
    }

    /// Corrects the time at which something expires. If it has expired already, it stays expired.
    /// Otherwise it keeps its full lifetime, counted from `began_ms`.
    fn correct_expiry(self, began_ms: u64, expires_ms: &mut u64) {
        if *expires_ms <= self.from {
            *expires_ms = (*expires_ms).min(self.to);
        } else if began_ms > self.to {
            *expires_ms -= self.from - self.to;
        }
    }

    fn correct_token(self, token: &mut TokenRecord) {
        self.correct_expiry(token.created_ms, &mut token.expires_ms);
        self.correct(&mut token.created_ms);
    }

    fn correct_admins(self, admins: &mut Admins) {
        self.correct_expiry(0, &mut admins.unlisted_until_ms);
        for admin in &mut admins.listed {
            self.correct_expiry(admin.renewed_ms, &mut admin.expires_ms);
            self.correct(&mut admin.issued_ms);
            self.correct(&mut admin.renewed_ms);
        }
    }

    /// Moves a service's time stamps back along with the cluster's time: those of its scheduled
    /// runs, its completion, its deploys and failovers, and the backups that were made before its
    /// updates.
    fn correct_service(self, service: &mut ServiceRecord) {
        if let Some(runs) = &mut service.runs {
            self.correct_runs(runs);
        }
        service.finished_ms.iter_mut().for_each(|at| self.correct(at));
        service.rerun.iter_mut().for_each(|rerun| self.correct(&mut rerun.since_ms));
        service.deployed_ms.iter_mut().for_each(|at| self.correct(at));
        service.failover_restart.iter_mut().for_each(|restart| self.correct(&mut restart.since_ms));

        let branches = service.deploy.iter_mut().flat_map(|record| &mut record.branches).flatten();
        branches.for_each(|(_, branch)| self.correct(&mut branch.changed_ms));

        for update in service.update_backups.iter_mut().flatten() {
            // There may be one backup from before this update, and one from before an earlier,
            // failed update.
            let backups = update.before_update.iter_mut().chain(&mut update.before_earlier_update);
            backups.for_each(|backup| self.correct(&mut backup.at_ms));
            if let UpdateBackupStep::Requested(at) = &mut update.step {
                self.correct(at);
            }
            if let Some(LastPass::Running { since_ms, requested_ms }) = &mut update.last_pass {
                requested_ms.iter_mut().chain([since_ms]).for_each(|at| self.correct(at));
            }
        }
    }

    /// Moves the time stamps of volumes and their backups back along with the cluster's time.
    ///
    /// Older releases did not correct `restored_ms` of volumes outside the trash. All managers must
    /// compute the same state, so `corrects_restores` is false until the whole cluster is upgraded.
    fn correct_volumes(self, volumes: &mut Volumes, corrects_restores: bool) {
        volumes
            .standbys
            .iter_mut()
            .flatten()
            .for_each(|(_, standby)| self.correct(&mut standby.changed_ms));
        volumes.by_name.values_mut().for_each(|volume| self.correct(&mut volume.created_ms));
        if corrects_restores {
            // `restored_ms` is the time of the backup from which the volume was restored. That
            // backup's own time is corrected below, and the two must stay equal.
            for volume in volumes.by_name.values_mut() {
                volume.restored_ms.iter_mut().for_each(|at| self.correct(at));
            }
        }
        let writers =
            volumes.by_name.values_mut().flat_map(|volume| volume.writers.iter_mut().flatten());
        writers.for_each(|writer| self.correct(&mut writer.since_ms));
        let in_turn =
            volumes.by_name.values_mut().flat_map(|it| it.backups_in_turn.iter_mut().flatten());
        in_turn.for_each(|backup| self.correct(&mut backup.since_ms));
        volumes.disks.values_mut().for_each(|disk| self.correct(&mut disk.since_ms));
        let mirrors = volumes.mirrors.iter_mut().flat_map(|it| it.values_mut());
        mirrors
            .filter_map(|mirror| mirror.behind_since_ms.as_mut())
            .for_each(|at| self.correct(at));
        for TrashedVolume { record, since_ms, .. } in volumes.trashed.values_mut() {
            self.correct(&mut record.created_ms);
            record.restored_ms.iter_mut().for_each(|at| self.correct(at));
            self.correct(since_ms);
        }

        volumes.repositories.values_mut().for_each(|it| self.correct_repository(it));
    }

    /// Corrects the time stamps of a backup repository, and of the backups that it lists.
    fn correct_repository(self, repository: &mut Repository) {
        self.correct(&mut repository.changed_ms);
        self.correct(&mut repository.created_ms);
        if let Some((first_ms, last_ms)) = &mut repository.unverified_ms {
            self.correct(first_ms);
            self.correct(last_ms);
        }
        repository.verified_ms.iter_mut().for_each(|at| self.correct(at));
        // `read_until_ms` marks how far the periodic verification of the repository has come.
        [&mut repository.damaged_ms, &mut repository.read_until_ms]
            .into_iter()
            .flatten()
            .for_each(|at| self.correct(at));
        repository
            .newest
            .iter_mut()
            .chain(&mut repository.last_before_data_loss)
            .for_each(|backup| self.correct(&mut backup.at_ms));
        // A backup's `round_ms` is the time at which the schedule requested it.
        let rounds = repository.older_backups.iter_mut().map(|backup| &mut backup.round_ms);
        rounds
            .chain([&mut repository.newest_round_ms, &mut repository.due_round_ms])
            .flatten()
            .for_each(|at| self.correct(at));
        // A pending cleanup has its own record of the newest backup that it will delete.
        let being_pruned = repository.pruning.iter_mut().flat_map(|pruning| &mut pruning.up_to);
        repository
            .older_backups
            .iter_mut()
            .chain(being_pruned)
            .for_each(|backup| self.correct(&mut backup.at_ms));
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Sets the cluster's time back to `to`, after a wrong clock has moved it into the future. Also
    /// corrects the time stamps in the state, because timeouts and expiries would otherwise wait
    /// until the real time has caught up. Does nothing unless `to` is earlier than the cluster's
    /// time.
    ///
    /// The code lists every field of the state on purpose. If a field is added, this function fails
    /// to compile until the author decides whether the field contains times.
    pub(in crate::logic::state) fn clock_set_back(&mut self, to: u64) -> CommandOutcome {
        let set_back = ClockSetBack { from: self.stamp_ms, to };
        if to >= set_back.from {
            return CommandOutcome::Done;
        }
        let corrects_restores = self.allows(levels::CORRECTED_RESTORE_TIMES);
        #[rustfmt::skip]
        let State {
            stamp_ms, nodes, instances, launches, tokens, events, tasks, script, projects, admins, volumes, secrets, images, services,
            certificates, cluster: _, name: _, ca: _, epoch: _, settings: _, desired_nodes: _, removed: _, next_member: _, next_ordinal: _, kv: _,
            kv_bytes: _, clients: _, next_event: _, destroying: _, feature_level_in_use: _, last_task: _, has_too_few_nodes: _,
            rotation: _, ca_version: _, launch: _, feature_level: _, users: _, noticed: _, dns_names: _, pieces: _, origin: _,
            fleet: _, removed_devices: _,
            lineage, lost_before: _, addresses: _, retiring: _, drill: _, isolates_builds: _, kept_manifests: _, replaced_node: _,
            device_release: _,
        } = self;

        *stamp_ms = to;
        lineage
            .iter_mut()
            .flat_map(|lineage| lineage.divergences.values_mut())
            .for_each(|(at, _)| set_back.correct(at));
        nodes
            .servers_and_devices_mut()
            .flat_map(|node| [&mut node.joined_ms, &mut node.since_ms])
            .for_each(|at| set_back.correct(at));
        instances
            .values_mut()
            .flat_map(|instance| [&mut instance.launched_ms, &mut instance.since_ms])
            .for_each(|at| set_back.correct(at));
        launches.iter_mut().for_each(|at| set_back.correct(at));
        tokens.values_mut().for_each(|token| set_back.correct_token(token));
        events.iter_mut().for_each(|event| set_back.correct(&mut event.at_ms));
        for task in tasks.values_mut() {
            set_back.correct(&mut task.placed_ms);
            task.down_since_ms.iter_mut().for_each(|ms| set_back.correct(ms));
        }
        admins.iter_mut().for_each(|admins| set_back.correct_admins(admins));

        services.values_mut().for_each(|service| set_back.correct_service(service));
        if let Some(volumes) = volumes {
            set_back.correct_volumes(volumes, corrects_restores);
        }

        secrets
            .iter_mut()
            .flat_map(|secrets| secrets.values_mut())
            .for_each(|secret| set_back.correct(&mut secret.changed_ms));
        images
            .iter_mut()
            .flat_map(|images| images.values_mut())
            .for_each(|image| set_back.correct(&mut image.pushed_ms));
        let certificates =
            certificates.iter_mut().flat_map(|certificates| certificates.by_name.values_mut());
        certificates.for_each(|certificate| set_back.correct_certificate(certificate));
        let other_scripts = projects
            .iter_mut()
            .flat_map(|projects| projects.values_mut())
            .map(|project| &mut project.script);
        other_scripts.chain([script]).flat_map(|script| &mut script.versions).for_each(|set| {
            set_back.correct(&mut set.pushed_ms);
            set.rollbacks.iter_mut().flatten().for_each(|it| set_back.correct(&mut it.at_ms));
        });

        let text =
            format!("it was {} ahead of most managers' clocks", rough_duration(set_back.from - to));
        self.event("cluster.clock", "", &format!("the cluster's time was set back: {text}"));
        CommandOutcome::Done
    }
}
