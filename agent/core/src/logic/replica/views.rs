//! The answers to queries about the state.

use super::Replica;
use crate::logic::{plan, plan::Unplaced};
use disco_model::{
    ids::MemberId,
    image::{ImageView, PushedImage, owner},
    instance::parameter,
    notice::Problem,
    project::Project,
    query::{MemberView, ProjectView, Query, RotationView, SecretView, ServiceView, StatusView, View},
    service::ServiceRecord,
    volume::{VolumeRecord, VolumeView},
};

/// Number of events in a status, and maximum number of entries in a page.
const STATUS_EVENTS: usize = 20;
const PAGE_MAX: u32 = 512;

impl Replica {
    pub(super) fn view(&self, query: &Query) -> View {
        match query {
            Query::Status => View::Status(Box::new(self.status())),
            Query::Facts => View::Status(Box::new(self.facts())),
            Query::ProjectStatus(project) => View::Status(Box::new(self.status_for(project))),
            Query::KvGet(key) => self.key_view(&Project::FIRST, key),
            Query::KvList { prefix, after, limit } => self.keys_view(&Project::FIRST, prefix, after, *limit),
            Query::ProjectKey { project, key } => self.key_view(project, key),
            Query::ProjectKeys { project, prefix, after, limit } => self.keys_view(project, prefix, after, *limit),
            Query::Tokens => View::Tokens(self.state.tokens.values().cloned().collect()),
            Query::Events { after, limit } => {
                let new = self.state.events.iter().filter(|e| e.id > *after);
                View::Events(new.take(bounded(*limit)).cloned().collect())
            }
            Query::Member => View::Member(self.member_view()),
            Query::Admins => View::Admins(self.state.admins.clone()),
            Query::Secrets(project) => View::Secrets(self.secrets_view(project)),
        }
    }

    fn key_view(&self, project: &Project, key: &str) -> View {
        match self.state.key(project, key) {
            Some(record) => View::Kv { value: Some(record.value.clone()), version: record.version },
            None => View::Kv { value: None, version: 0 },
        }
    }

    fn keys_view(&self, project: &Project, prefix: &str, after: &str, limit: u32) -> View {
        let (entries, more) = self.state.kv_page(project, prefix, after, bounded(limit));
        View::KvPage { entries, more }
    }

    fn secrets_view(&self, project: &Project) -> Vec<SecretView> {
        let own = self.state.secrets.iter().flatten().filter(|(key, _)| key.project == *project);
        own.map(|(key, record)| SecretView {
            name: key.name.clone(),
            changed_ms: record.changed_ms,
            used_by: self.state.users_of_secret(key),
        })
        .collect()
    }

    fn projects(&self) -> Vec<ProjectView> {
        let view = |project: &Project| {
            let script = self.state.script_of(project)?;
            Some(ProjectView {
                project: project.clone(),
                version: script.version,
                applied: script.applied,
                error: script.error.clone(),
                keys: self.state.keys_of(project)?.len(),
            })
        };
        self.state.projects().filter_map(view).collect()
    }

    /// The result of `facts`, plus the parts that need the leader's plan: the problems, and why tasks cannot be placed. The services are
    /// planned only once for both parts, because planning is expensive and a waiting client reads the status after each change.
    fn status(&self) -> StatusView {
        let mut status = self.facts();
        let unplaced = self.with_plan_input(plan::unplaced).unwrap_or_default();
        status.problems = self.problems(&unplaced).into_iter().map(|problem| problem.text).collect();
        status.problems.extend(self.notices_fail());
        // A slow disk is only a note while there is a leader. Without a leader it is a problem, because it may be preventing the election.
        let slow = self.slow_disks();
        if status.leader.is_some() {
            status.notes.extend(slow)
        } else {
            status.problems.extend(slow)
        }
        status.notes.extend(self.with_plan_input(plan::upgrade_note).flatten());
        status.notes.extend(self.with_plan_input(plan::users_note).flatten());
        status.notes.extend(self.old_data_note());
        status.notes.extend(self.backup_note());
        status.notes.extend(self.with_plan_input(plan::copies_notes).unwrap_or_default());
        explain(&mut status.services, unplaced);
        status
    }

    /// All problems known to this node. `unplaced`: the result of `plan::unplaced`.
    pub(super) fn problems(&self, unplaced: &Unplaced) -> Vec<Problem> {
        let leaderless = || self.leaderless().map(|text| Problem::new("leader", text)).into_iter().collect();
        let mut problems = self.with_plan_input(|input| plan::problems(input, unplaced)).unwrap_or_else(leaderless);
        problems.extend(self.clock_problems());
        problems.extend(self.label_problems());
        problems.extend(self.full_disks());
        problems.extend(self.backup_problem());
        problems.extend(self.old_data_problems());
        problems.extend(self.doubled_nodes());
        problems
    }

    /// The part of the status that can be built without running the plan: everything except `problems`, `notes` and `unplaced`.
    fn facts(&self) -> StatusView {
        let group = self.consensus.as_ref().map(|c| c.membership()).unwrap_or_default();
        let events = &self.state.events;
        StatusView {
            cluster: self.state.cluster,
            cluster_name: self.state.name.clone(),
            leader: self.leader_address().map(|(id, _)| id),
            desired_nodes: self.state.desired_nodes,
            managers: self.state.settings.managers,
            nodes: self.state.nodes.values().cloned().collect(),
            instances: self.state.instances.values().cloned().collect(),
            provider: self.with_plan_input(plan::provider_view).unwrap_or_default(),
            events: events.iter().skip(events.len().saturating_sub(STATUS_EVENTS)).cloned().collect(),
            term: self.consensus.as_ref().map_or(0, |c| c.term()),
            problems: Vec::new(),
            notes: Vec::new(),
            answered_by: self.config.node,
            // Until the group leaves a joint configuration, it cannot decide anything without the old voters.
            voters: if group.is_joint() { group.outgoing } else { group.voters },
            learners: group.learners,
            services: self.services(),
            ending_tasks: self.state.tasks.values().filter(|task| task.removed.is_some() && self.state.is_alive(task)).count() as u32,
            projects: self.projects(),
            wrong_clocks: self.wrong_clocks(),
            volumes: self.volumes(),
            given_up_volumes: self.state.given_up_volumes().cloned().collect(),
            volume_sizes: self.state.volume_sizes(),
            disks: self.state.volumes.as_ref().map(|volumes| volumes.disks.clone()).unwrap_or_default(),
            task_users: self.with_plan_input(|input| input.observed.task_users().clone()).unwrap_or_default(),
            unreachable: self.with_plan_input(plan::unreachable).unwrap_or_default(),
            images: self.pushed_images(),
            certificates: self.certificates_view(),
            rotation: self.state.rotation.as_ref().map(|r| RotationView { stage: r.stage, waits_for: self.state.ca_waits_for() }),
        }
    }

    /// The status for a client whose access is limited to this project.
    fn status_for(&self, project: &Project) -> StatusView {
        let mut status = self.facts();
        explain(&mut status.services, self.with_plan_input(plan::unplaced).unwrap_or_default());
        status.services.retain(|service| project.owns(&service.record.name));
        status.volumes.retain(|volume| project.owns(&volume.name));
        status.given_up_volumes.retain(|volume| project.owns(&volume.name));
        status.events.retain(|event| event.project().is_none_or(|of| of == *project));
        // Keep a blank entry for the first project, so that the client can see that other projects may exist.
        status.projects.retain(|known| known.project == *project || known.project.is_first());
        status.projects.iter_mut().filter(|known| known.project != *project).for_each(|other| *other = ProjectView::default());
        status.images.retain(|image| owner(&image.name).as_ref() == Some(project));
        let own = self.state.services.values().filter(|service| project.owns(&service.name));
        let hosts: Vec<&str> = own.flat_map(|service| service.spec().public_hosts()).collect();
        status.certificates.retain(|certificate| hosts.contains(&certificate.name.as_str()));
        status.provider.launch.retain(|name, _| name == parameter::ADDRESS);
        StatusView { instances: Vec::new(), ..status }
    }

    fn services(&self) -> Vec<ServiceView> {
        let view = |record: &ServiceRecord| ServiceView {
            record: record.clone(),
            desired: self.state.desired(record),
            tasks: self.state.tasks_of(&record.name).cloned().collect(),
            unplaced: Vec::new(),
        };
        self.state.services.values().map(view).collect()
    }

    fn volumes(&self) -> Vec<VolumeView> {
        let view = |(name, record): (&str, &VolumeRecord)| VolumeView {
            name: name.to_owned(),
            record: record.clone(),
            used_by: self.state.users_of_volume(name).map(str::to_owned).collect(),
            copies: self.state.repositories_of(record.number).map(|(number, copies)| (number, copies.clone())).collect(),
            moves: self.state.moving().filter(|moving| moving.has(name)).map(|moving| (moving.to, moving.step)),
        };
        self.state.volumes().map(view).collect()
    }

    fn pushed_images(&self) -> Vec<ImageView> {
        let view = |(name, record): (&str, &PushedImage)| ImageView {
            name: name.to_owned(),
            record: record.clone(),
            used_by: self.state.users_of_image(name),
        };
        self.state.pushed_images().map(view).collect()
    }

    fn member_view(&self) -> MemberView {
        let Some(consensus) = &self.consensus else {
            return MemberView { role: "none", ..MemberView::default() };
        };
        MemberView {
            member: consensus.member().0,
            term: consensus.term(),
            commit: consensus.commit_index(),
            applied: self.applied,
            digest: self.state.digest(),
            role: consensus.role(),
            leader_member: consensus.leader().map_or(0, |m: MemberId| m.0),
            checked: self.checked,
            kinds_allowed: self.state.kinds_allowed(),
        }
    }
}

fn explain(services: &mut [ServiceView], mut unplaced: Unplaced) {
    for service in services {
        service.unplaced = unplaced.remove(&service.record.name).unwrap_or_default();
    }
}

fn bounded(limit: u32) -> usize {
    (if limit == 0 { PAGE_MAX } else { limit.min(PAGE_MAX) }) as usize
}
