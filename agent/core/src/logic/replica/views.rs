//! Builds the answers to read-only queries, such as `disco status`, from the cluster's state.

use super::{
    Replica,
    applied_log::AppliedLog,
    cluster::{own_seat::LocalRaft, stranded_nodes::stranded_notes},
    network::certificates::certificates_view,
    projects::{
        secret_encryption::{decrypt_secret_by_name, open_version},
        status::project_status,
    },
};
use crate::logic::{
    levels, plan,
    plan::UnplacedReplicas,
    state::{Assessor, SecretRecord, State},
};
use disco_model::{
    base::{
        ids::MemberId,
        ids::NodeId,
        limits::{EVENTS_KEPT, OLDER_EVENTS_KEPT},
        listing::some_of,
    },
    problem::Problem,
    projects::{project::ProjectName, secret::SecretName},
    query::{
        MemberView, ProjectView, Query, QueryResult, RotationView, SecretView, ServiceView,
        StatusView,
    },
    services::{
        image::{ImageView, PushedImage},
        service_record::ServiceRecord,
    },
    volumes::volume::{OrphanedBackups, VolumeRecord, VolumeView},
};

/// Number of events in a status, and maximum number of entries in a page.
const STATUS_EVENTS: usize = 20;
const PAGE_MAX: u32 = 512;
// `disco events` asks for one page.
const _: () = assert!(EVENTS_KEPT + OLDER_EVENTS_KEPT <= PAGE_MAX as usize);

impl Replica {
    /// Answers `Query::Containers`, with the tasks of `device` or else of all nodes.
    pub(super) fn containers_view(&self, device: Option<NodeId>) -> QueryResult {
        let decrypt = |key: &SecretName| decrypt_secret_by_name(key, &self.state, &self.config);
        QueryResult::Containers(self.state.containers(device, &decrypt))
    }

    /// Answers a read-only query from this node's copy of the state.
    pub(super) fn view(&self, query: &Query) -> QueryResult {
        match query {
            Query::Status => QueryResult::Status(Box::new(self.status())),
            // The status without its expensive parts, such as the list of problems.
            Query::Facts => QueryResult::Status(Box::new(self.facts())),
            Query::ProjectStatus(project) => {
                QueryResult::Status(Box::new(project_status(self.status(), project, &self.state)))
            }
            // These two queries name no project, so they read the default project's key-value
            // store.
            Query::KvGet(key) => key_view(&ProjectName::FIRST, key, &self.state),
            Query::KvList { prefix, after, limit } => {
                keys_view(&ProjectName::FIRST, prefix, after, *limit, &self.state)
            }
            Query::ProjectKey { project, key } => key_view(project, key, &self.state),
            Query::ProjectKeys { project, prefix, after, limit } => {
                keys_view(project, prefix, after, *limit, &self.state)
            }
            Query::Tokens => QueryResult::Tokens(self.state.tokens.values().cloned().collect()),
            Query::Fleet => QueryResult::Fleet(Box::new(self.state.fleet_view())),
            Query::Events { after, limit } => events_view(*after, *limit, &self.state),
            Query::Member => {
                QueryResult::Member(member_view(&self.state, &self.raft, &self.applied))
            }
            Query::Admins => QueryResult::Admins(self.state.admins.clone()),
            Query::History(project) => QueryResult::History(self.state.history(project)),
            Query::VersionFiles(project, number) => QueryResult::VersionFiles(
                open_version(project, *number, &self.state, &self.config).map(Box::new),
            ),
            // The spec names the uploads that its volumes have, whichever service has brought them.
            Query::ServiceSpec(name) => {
                QueryResult::ServiceSpec(self.state.services.get(name).map(|service| {
                    let wanted = self.state.with_wanted_uploads(name, service.spec(), None);
                    Box::new(wanted.unwrap_or_else(|| service.spec().clone()))
                }))
            }
            // Predicts what would happen if `node` failed. Only the leader has the data for that.
            Query::Losses(node) => QueryResult::Losses(
                self.with_plan_input(|input| plan::forecasts(input, *node)).unwrap_or_default(),
            ),
            Query::Containers => self.containers_view(None),
            Query::Deploy(project) => QueryResult::Deploy(self.state.deploy_view(project)),
            Query::Variables(project) => {
                let key = self.config.keyring.as_ref().map(|keyring| &keyring.secrets_key[..]);
                QueryResult::Variables(self.state.stored_variables(project, key))
            }
            Query::Secrets(project) => QueryResult::Secrets(secrets_view(project, &self.state)),
        }
    }

    /// The result of `facts`, plus the parts that need the leader's plan: the problems, and why
    /// tasks cannot be placed. The services are planned only once for both parts, because planning
    /// is expensive and a waiting client reads the status after each change.
    fn status(&self) -> StatusView {
        let mut status = self.facts();

        // Problems that affect only previews are shown as notes.
        let unplaced = self.with_plan_input(plan::unplaced).unwrap_or_default();
        let all = self.problems_with_previews(&unplaced).into_iter();
        let (of_previews, problems): (Vec<_>, _) =
            all.partition(|problem| self.state.concerns_only_previews(problem));
        status.problems = problems;
        status.notes.extend(of_previews.iter().map(Problem::to_string));
        status.problems.extend(self.webhook_failure());
        status.problems.extend(self.state.unfilled_secrets());

        // A slow disk is only a note while there is a leader. Without a leader it is a problem,
        // because it may be preventing the election.
        let slow = self.monitors.disks.slow_disks(
            &self.state,
            &self.config,
            &self.raft,
            self.leading.is_some(),
            self.now.mono,
        );
        if status.leader.is_some() {
            status.notes.extend(slow.iter().map(Problem::to_string))
        } else {
            status.problems.extend(slow)
        }

        if self.leading.as_ref().is_some_and(|leading| !leading.observed.old_dates.is_empty()) {
            status.notes.push(format!(
                "a node's clock shows an old date, so scheduled backups wait until it is set, for \
                 at most {}",
                disco_model::base::units::rough_duration(self.config.timings.old_date_wait_ms)
            ));
        }
        status.notes.extend(self.with_plan_input(plan::absent_device_notes).unwrap_or_default());
        status.notes.extend(self.with_plan_input(plan::upgrade_note).flatten());
        status.notes.extend(self.state.failed_upgrades_note());
        status.notes.extend(self.with_plan_input(plan::users_note).flatten());
        status.notes.extend(self.with_plan_input(plan::load_notes).unwrap_or_default());
        status.notes.extend(self.with_plan_input(plan::mirrors::notes).unwrap_or_default());
        status.notes.extend(
            self.leading
                .as_ref()
                .and_then(|leading| leading.old_data.note(&self.state, &self.raft, self.now.mono)),
        );
        status.notes.extend(self.state_notes());
        status.notes.extend(stranded_notes(&self.state, &self.config));
        status.notes.extend(self.state.drill_note());
        status.notes.extend(self.contact.provider_checks.note());
        status.notes.extend(self.memory_note());
        status.notes.extend(self.with_plan_input(plan::memory_notes).unwrap_or_default());
        status.notes.extend(plan::spreading_notes(&self.state));
        status.notes.extend(self.state.share_notes());
        status.notes.extend(self.state.folder_notes());
        status.notes.extend(self.state.deploy_notes());
        status.notes.extend(self.script.drift_notes());
        status.notes.extend(self.script.lost_call_notes());
        status.notes.extend(self.state.sharing_notes());
        status.notes.extend(self.backup_note());
        status.notes.extend(self.state.fleet_notes());
        status.notes.extend(self.with_plan_input(plan::backup_notes).unwrap_or_default());
        if let Some(leading) = &self.leading {
            status.notes.extend(leading.observed.conditions.image_notes(&self.state));
        }

        self.explain(&mut status.services, unplaced);
        status
    }

    /// Returns a note that names the nodes on which memory limits have no effect, because the
    /// kernel's memory controller is off. A node that does not lead knows only about itself.
    fn memory_note(&self) -> Option<String> {
        let lacks_controller = |node| match node == self.config.node {
            true => self.config.lacks_memory_controller,
            false => self
                .leading
                .as_ref()
                .is_some_and(|leading| leading.without_memory_limits.contains(&node)),
        };
        let names: Vec<&str> = self
            .state
            .nodes
            .servers_and_devices()
            .filter(|node| lacks_controller(node.id))
            .map(|node| node.name.as_str())
            .collect();
        let remedy = disco_model::cluster::node::ENABLE_MEMORY;
        (!names.is_empty()).then(|| {
            format!(
                "`memory` is not enforced on {}: the memory controller is off; {remedy}",
                some_of(&names)
            )
        })
    }

    /// Returns the problems known to this node, except those that concern only previews. `unplaced`
    /// is the result of `plan::unplaced`.
    pub(super) fn problems(&self, unplaced: &UnplacedReplicas) -> Vec<Problem> {
        let mut problems = self.problems_with_previews(unplaced);
        problems.retain(|problem| !self.state.concerns_only_previews(problem));
        problems
    }

    /// Collects all problems known to this node, for the status. That includes the problems of
    /// previews (temporary deployments of Git branches), which the caller may filter out.
    /// `unplaced` lists the replicas for which the scheduler finds no node.
    fn problems_with_previews(&self, unplaced: &UnplacedReplicas) -> Vec<Problem> {
        // Only the leader can compare the desired state with what the nodes report. Any other node
        // starts with an empty list, or with the problem that the cluster has no leader.
        let leaderless = || {
            self.leaderless().map(|reason| Problem::NoLeader { why: reason }).into_iter().collect()
        };
        let mut problems = self
            .with_plan_input(|input| plan::problems(input, unplaced))
            .unwrap_or_else(leaderless);
        problems.extend(self.time.clock_problems(
            &self.state,
            &self.config,
            &self.raft,
            self.leading.is_some(),
            self.now,
        ));
        // Managers whose copy of the state differs from the majority's.
        problems.extend(self.state_problems());
        problems.extend(self.heartbeat_problem());
        // Nodes that are configured with labels that are not allowed.
        problems.extend(self.label_problems());
        // Nodes that have used up the disk space that the cluster may take on their machine.
        problems.extend(self.state.share_problems());
        problems.extend(self.state.deploy_problems());
        problems.extend(self.network_problems());
        problems.extend(self.state.docker_problems());
        // The findings of this node's self-test.
        problems.extend(self.own_problems());
        // A failed check of this node's access to the cloud provider.
        problems.extend(self.contact.provider_checks.problem(&self.config.name));
        if let Some(leading) = &self.leading {
            // Failed uploads of the cluster's backup, and nodes that run with outdated Raft data.
            problems.extend(leading.uploads.problems(&self.state));
            problems.extend(leading.old_data.problems(&self.state, &self.raft, self.now.mono));
        }
        // Nodes that run twice, for example because a data folder was copied to another machine.
        problems
            .extend(self.monitors.duplicate_processes.doubled_nodes(&self.state, self.now.mono));
        self.state.drop_problems_of_absent_devices(&mut problems);
        problems
    }

    /// The part of the status that can be built without running the plan: everything except
    /// `problems`, `notes` and `unplaced`.
    fn facts(&self) -> StatusView {
        let group = self.raft.group();
        let events = &self.state.events;
        let specs = self.state.tasks.values().filter_map(|task| self.state.spec_of(task));

        StatusView {
            finishing_opens: self.state.ports_without_ipv6(),
            is_device_port_open: self.state.is_device_port_open(),
            cluster: self.state.cluster,
            seeds: self.state.settings.seeds.as_ref().map(|seeds| seeds.at.clone()),
            cluster_name: self.state.name.clone(),
            leader: self.leader_address().map(|(id, _)| id),
            desired_nodes: self.state.desired_nodes,
            node_range: self.state.settings.nodes,
            managers: self.state.settings.managers,
            nodes: self.state.nodes.servers_and_devices().cloned().collect(),
            instances: self.state.instances.values().cloned().collect(),
            provider: self.with_plan_input(plan::provider_view).unwrap_or_default(),
            events: events
                .iter()
                .skip(events.len().saturating_sub(STATUS_EVENTS))
                .cloned()
                .collect(),
            term: self.raft.consensus().map_or(0, |c| c.term()),
            problems: Vec::new(),
            notes: Vec::new(),
            bucket_lacks_images: self
                .leading
                .as_ref()
                .is_some_and(|leading| leading.uploads.lacks_images(&self.state)),
            cluster_backup: self
                .leading
                .as_ref()
                .map(|leading| leading.uploads.progress(&self.state))
                .unwrap_or_default(),
            answered_by: self.config.node,
            // Until the group leaves a joint configuration, it cannot decide anything without the
            // old voters.
            voters: if group.is_joint() { group.outgoing } else { group.voters },
            learners: group.learners,
            services: services(&self.state),
            ending_tasks: self
                .state
                .tasks
                .values()
                .filter(|task| task.removed.is_some() && self.state.is_alive(task))
                .map(|task| task.service.clone())
                .collect(),
            stop_timeout_ms: specs
                .map(|spec| spec.stop_timeout_ms)
                .chain(self.state.tasks.values().filter_map(|task| task.stop_timeout_ms))
                .max()
                .unwrap_or(0),
            feature_level: self.state.feature_level(),
            running_backups: self.copying(),
            projects: projects(&self.state),
            wrong_clocks: self.time.wrong_clocks(
                &self.state,
                &self.config,
                &self.raft,
                self.leading.is_some(),
                self.now,
            ),
            volumes: self
                .with_plan_input(|input| volumes(input.state, Some(input)))
                .unwrap_or_else(|| volumes(&self.state, None)),
            trashed_volumes: self.state.trashed_volumes().cloned().collect(),
            orphaned_backups: orphaned_backups(&self.state),
            volume_sizes: self.state.volume_sizes(),
            disks: self
                .state
                .volumes
                .as_ref()
                .map(|volumes| volumes.disks.clone())
                .unwrap_or_default(),
            task_users: self
                .with_plan_input(|input| input.observed.task_users().clone())
                .unwrap_or_default(),
            old_processes: (self.leading.iter().flat_map(|leading| leading.old_processes.clone()))
                .chain([(self.config.node, self.contact.old_processes.list().to_vec())])
                .collect(),
            unreachable: self.with_plan_input(plan::unreachable).unwrap_or_default(),
            images: pushed_images(&self.state),
            certificates: certificates_view(&self.state, &self.config, &self.time, self.now.mono),
            rotation: self.state.rotation.as_ref().map(|r| RotationView {
                stage: r.stage,
                waits_for: self.state.not_ready_for_next_ca_stage(),
                devices_behind: self.state.behind_in_ca_rotation(self.state.devices()),
            }),
        }
    }

    /// Adds to each service what only the leader's plan knows: why replicas cannot be placed, and
    /// the service's resulting condition.
    fn explain(&self, services: &mut [ServiceView], mut unplaced: UnplacedReplicas) {
        let mut conditions =
            self.with_plan_input(|input| plan::conditions(input, &unplaced)).unwrap_or_default();
        for service in services {
            service.unplaced = unplaced.remove(&service.record.name).unwrap_or_default();
            if let Some(condition) = conditions.remove(&service.record.name) {
                service.condition = condition;
            }
        }
    }
}

fn bounded(limit: u32) -> usize {
    (if limit == 0 { PAGE_MAX } else { limit.min(PAGE_MAX) }) as usize
}

/// Describes this node's Raft role and log position, with a digest of its state by which managers
/// can be compared. On a node outside the Raft group, the role is `none`.
fn member_view(state: &State, raft: &LocalRaft, applied: &AppliedLog) -> MemberView {
    let Some(consensus) = raft.consensus() else {
        return MemberView { role: "none", ..MemberView::default() };
    };
    MemberView {
        member: consensus.member().0,
        term: consensus.term(),
        commit: consensus.commit_index(),
        applied: applied.index(),
        digest: state.digest(),
        role: consensus.role(),
        leader_member: consensus.leader().map_or(0, |m: MemberId| m.0),
        // The log index and digest at the last `StateCheck` entry. That entry makes all managers
        // hash their state at the same index.
        checked: applied.checked(),
        // The newest version of log commands that the cluster may use. Finishing an upgrade raises
        // it.
        feature_level: state.feature_level(),
    }
}

fn key_view(project: &ProjectName, key: &str, state: &State) -> QueryResult {
    match state.key(project, key) {
        Some(record) => {
            QueryResult::Kv { value: Some(record.value.clone()), version: record.version }
        }
        None => QueryResult::Kv { value: None, version: 0 },
    }
}

fn keys_view(
    project: &ProjectName,
    prefix: &str,
    after: &str,
    limit: u32,
    state: &State,
) -> QueryResult {
    let (entries, more) = state.kv_page(project, prefix, after, bounded(limit));
    QueryResult::KvPage { entries, more }
}

/// Lists the project's secrets without their values, each with what uses it, directly or through a
/// Compose variable.
fn secrets_view(project: &ProjectName, state: &State) -> Vec<SecretView> {
    let mut users = state.users_of_secrets(project);
    let mut through_variables = state.users_of_variables(project, |_use, _secret| {
        // Do not filter: every use counts.
        true
    });
    // A name that starts with `/` is a folder on a node, not a named volume.
    let volume_label = |name: &str| {
        let shown = if name.starts_with('/') { name.into() } else { project.short_name(name) };
        format!("volume:{shown}")
    };
    let view = |(name, record): (&str, &SecretRecord)| {
        let mut used_by = users.remove(name).unwrap_or_default();
        let mut indirect_users = through_variables.remove(name).unwrap_or_default();
        indirect_users.retain(|user| !used_by.contains(user));
        used_by.extend(indirect_users);

        // An unused secret is retained while data exists that may need it, such as a database
        // that was created with this password. Name the volumes that hold such data.
        if used_by.is_empty() {
            let of_compose_stack =
                state.stack_volumes_needing_secret(project, record).map(String::as_str);
            let of_removed_project = state.volumes_needing_retained_secret(project, record);
            used_by.extend(of_compose_stack.chain(of_removed_project).map(volume_label));
        }
        SecretView { name: name.into(), changed_ms: record.changed_ms, used_by }
    };
    state.secrets_of(project).map(view).collect()
}

/// Returns up to `limit` events whose ids are greater than `after`, oldest first.
fn events_view(after: u64, limit: u32, state: &State) -> QueryResult {
    // Earlier releases stored at most `EVENTS_KEPT` events, so their clients ask for that many to
    // get all of them. The state now also has older ones. Skip those, or such a client would miss
    // the newest events.
    let is_old_client = after == 0 && limit as usize == EVENTS_KEPT;
    let older_count = state.events.len().saturating_sub(EVENTS_KEPT);
    let events = state.events.iter().skip(if is_old_client { older_count } else { 0 });
    let newer_events = events.filter(|event| event.id > after);
    QueryResult::Events(newer_events.take(bounded(limit)).cloned().collect())
}

/// Summarizes each project that has a script, for the status.
fn projects(state: &State) -> Vec<ProjectView> {
    let view = |project: &ProjectName| {
        let script = state.script_of(project)?;
        Some(ProjectView {
            project: project.clone(),
            // The internal ids of two versions of the script: the one that should be deployed, and
            // the one that is. They differ until a new version's `configure` has succeeded.
            version: script.version,
            applied: script.applied,
            // Why the script's last run has failed, or empty.
            error: script.error.clone(),
            // The number of entries in the project's key-value store.
            keys: state.keys_of(project)?.len(),
            // The number under which `disco history` shows the deployed version.
            number: script.shown_number(),
            // A version whose deployment has failed, and that the cluster has rolled back.
            failed: script.failed.clone(),
            // The services that a rollback could not return to their earlier settings.
            not_restored: state.not_restored(project),
            // Set if the project is a temporary deployment of a Git branch.
            preview: state.preview_view(project),
        })
    };
    state.projects().filter_map(view).collect()
}

/// Returns each service with its tasks, for the status. The leader later adds why replicas cannot
/// be placed.
fn services<'a>(state: &'a State) -> Vec<ServiceView> {
    let assessor = Assessor::new(state);
    let view = |record: &'a ServiceRecord| ServiceView {
        devices: assessor.device_progress(record),
        condition: assessor.condition(record, &|_, condition| condition),
        record: record.clone(),
        project_version: state.followed_version(&record.name),
        desired: state.desired_replicas(record),
        is_on_devices: state.is_device_service(&record.name, record.spec()),
        // What restricts the service to certain nodes, such as a volume or a mounted socket.
        ties: state.ties(&record.name, record.spec()),
        first_check_delay_ms: state.first_check_delay_ms(record),
        keeps_image: state.policy_keeps_image(record),
        rolled_back_image: state.rolled_back_image(record),
        tasks: state
            .tasks_of(&record.name)
            .filter(|it| !state.is_way_back(it) || state.is_alive(it))
            .cloned()
            .collect(),
        unplaced: Vec::new(),
    };
    state.services.values().map(view).collect()
}

/// Returns each volume with its users, backups and any move in progress, for the status. `input` is
/// what the leader has observed about the nodes, or `None` on any other node.
fn volumes(state: &State, input: Option<&plan::PlanInput>) -> Vec<VolumeView> {
    // Backups outlive their volume only once the whole cluster runs a release that supports it.
    let backups_outlive_volumes = state.allows(levels::HISTORY);
    let users = state.users_by_volume();
    let view = |(name, record): (&str, &VolumeRecord)| {
        let backup_repositories = state.repositories_of(record.number);
        let current_move = state.moving().filter(|moving| moving.has(name));
        let has_no_backup_schedule = state.volume_backup_options(name).every_ms.is_none();
        let backup_retention_ms =
            if backups_outlive_volumes { state.backup_retention_ms(name) } else { 0 };
        VolumeView {
            name: name.to_owned(),
            record: record.clone(),
            used_by: users.get(name).into_iter().flatten().map(|&user| user.to_owned()).collect(),
            repositories: backup_repositories
                .map(|(number, repository)| (number, repository.clone()))
                .collect(),
            moves: current_move.map(|moving| (moving.to, moving.step)),
            has_no_backup_schedule,
            retention_ms: backup_retention_ms,
            // A volume can fail over to a restored backup (a standby) or a DRBD replica (a mirror).
            standby: standby_status(state, record),
            mirror: plan::mirrors::view(state, input, name, record),
        }
    };
    state.volumes().map(view).collect()
}

/// Returns the node that keeps a backup of `volume` unpacked in order to take over after a failure,
/// and whether that node is ready: it has the newest backup and all images that it needs.
fn standby_status(state: &State, volume: &VolumeRecord) -> Option<(NodeId, bool)> {
    let standby = state.standby_of(volume.number)?.active();
    let is_ready = standby.snapshot.is_some() && state.backup_to_unpack(standby).is_none();
    Some((standby.node, is_ready))
}

/// Returns the backups that deleted volumes have left behind, grouped by the volume's name.
fn orphaned_backups(state: &State) -> Vec<OrphanedBackups> {
    let mut by_volume = std::collections::BTreeMap::new();
    for (number, repository) in state.orphaned_repositories() {
        let name = repository.volume_name();
        let orphaned = by_volume.entry(name).or_insert_with(|| OrphanedBackups {
            name: name.to_owned(),
            repositories: Vec::new(),
            deleted_ms: 0,
        });
        let retention_ms = state.backup_retention_ms(&repository.name);
        // The retention period counts from the last change, normally the volume's removal.
        let expires_at_ms = repository.changed_ms.saturating_add(retention_ms);
        // `deleted_ms` is the future time at which the last of these backups will be deleted.
        orphaned.deleted_ms = orphaned.deleted_ms.max(expires_at_ms);
        orphaned.repositories.push((number, repository.clone()));
    }
    by_volume.into_values().collect()
}

fn pushed_images(state: &State) -> Vec<ImageView> {
    let mut users = state.users_of_images();
    let view = |(name, record): (&str, &PushedImage)| ImageView {
        name: name.to_owned(),
        record: record.clone(),
        used_by: users.remove(name).unwrap_or_default().into_iter().collect(),
    };
    state.pushed_images().map(view).collect()
}
