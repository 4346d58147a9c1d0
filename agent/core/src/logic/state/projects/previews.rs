//! Creates and removes *previews*: temporary projects that each run one git branch.
//!
//! A project that is deployed with `cluster.deploy()` has a *deploy service*, whose task polls the
//! repository and reports its branches. Each matching branch gets a preview with a deploy service
//! of its own, which runs a task only while there is a commit to deploy.
//!
//! At the limit `previews.max`, an idle preview is evicted for a newer branch. If it has volumes,
//! it is only *parked*: it loses its services, but keeps its data.

use super::{
    records::{PreviewInfo, ProjectRecord},
    secrets::SecretOrigin,
};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    problem::Problem,
    projects::{
        deploy::{
            APPLY_PREFIX, BranchRecord, DeploySource, LOGIN_VARIABLE, PREVIEW_PREFIX,
            PreviewOptions, PreviewSite, is_commit, service_of,
        },
        permissions::Permission,
        previews::{BRANCHES_MAX, is_branch, labels, matches},
        project::ProjectName,
        script::{Declaration, ScriptRecord},
        secret::SecretName,
    },
    services::{service::ServiceSpec, service_record::ServiceRecord},
    volumes::volume::VolumeChange,
};
use std::{cmp::Reverse, collections::BTreeMap};

/// The maximum number of concurrent preview deploys. Each takes several times the memory of an idle
/// node.
const DEPLOYS_AT_ONCE: usize = 2;

enum PreviewChange {
    Add(ProjectName, PreviewInfo),
    SetDeployService(ProjectName, Box<ServiceSpec>),
    Park(ProjectName),
    Remove(ProjectName),
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether this service deploys a preview. The cluster creates such services; the first project
    /// does not declare them.
    pub(crate) fn deploys_preview(&self, service: &str) -> bool {
        self.services
            .get(service)
            .is_some_and(|service| preview_site_of_deploy_service(service).is_some())
    }

    pub(crate) fn is_of_preview(&self, full_name: &str) -> bool {
        self.preview_info(&ProjectName::from_full_name(full_name)).is_some()
    }

    fn preview_options(&self, project: &ProjectName) -> Option<&PreviewOptions> {
        self.deploy_service_of(&self.preview_info(project)?.parent)?.1.previews.as_deref()
    }

    /// Returns the wildcard name, like `*.preview.example.com`, that stands for the hosts of a
    /// preview's service in certificates and DNS. Returns `None` if the service is not in a
    /// preview, or if there is neither a given certificate nor control over DNS.
    pub(crate) fn preview_wildcard(&self, service: &str) -> Option<&str> {
        let options = self.preview_options(&ProjectName::from_full_name(service))?;
        (options.certificate.is_some() || self.sets_dns()).then_some(&options.public)
    }

    /// Returns how many tasks (0 or 1) the deploy service of a preview should have, or `None` for
    /// any other service. It gets a task only while it has a commit to deploy, and only a few
    /// previews deploy at once.
    pub(in crate::logic::state) fn preview_tasks(&self, service: &ServiceRecord) -> Option<u32> {
        preview_site_of_deploy_service(service)?;
        let Some(own_key) = deploy_queue_key(service) else { return Some(0) };
        let queue = self.deploy_services().filter_map(|(other, _)| deploy_queue_key(other));
        let services_ahead = queue.filter(|key| *key < own_key).count();
        Some(if services_ahead < DEPLOYS_AT_ONCE { 1 } else { 0 })
    }

    /// Records the `branches` of the project's git repository, each with its newest commit, and
    /// creates or removes previews to match. `times` has the times of these commits, where known.
    /// The preview of a branch with a new commit polls git at once.
    pub(super) fn set_branches(
        &mut self,
        project: &ProjectName,
        branches: BTreeMap<String, String>,
        times: &BTreeMap<String, u64>,
    ) -> CommandOutcome {
        let is_valid = |(name, commit): (&String, &String)| is_branch(name) && is_commit(commit);
        if branches.len() > BRANCHES_MAX || !branches.iter().all(is_valid) {
            return CommandOutcome::refused(
                "invalid",
                "the list of branches is too long, or has an invalid name or commit".into(),
            );
        }
        let now = self.stamp_ms;
        let Some(record) = self.deploy_record_mut(project) else { return CommandOutcome::Done };
        let before = record.branches.take().unwrap_or_default();
        let mut with_new_commit = Vec::new();
        for (name, commit) in branches {
            let branch = match before.get(&name) {
                Some(recorded) if recorded.commit == commit => recorded.clone(),
                _ => {
                    with_new_commit.push(name.clone());
                    BranchRecord {
                        commit,
                        changed_ms: now,
                        committed_ms: times.get(&name).copied(),
                    }
                }
            };
            record.branches.get_or_insert_default().insert(name, branch);
        }
        self.request_preview_polls(project, &with_new_commit);
        self.update_previews()
    }

    /// Makes the previews of these `branches` of the project poll git at once.
    fn request_preview_polls(&mut self, project: &ProjectName, branches: &[String]) {
        let by_branch = self.previews_of(project);
        let previews: Vec<ProjectName> = branches
            .iter()
            .filter_map(|name| by_branch.get(name.as_str()).copied().cloned())
            .collect();
        for preview in previews {
            if let Some(record) = self.deploy_record_mut(&preview) {
                record.awaits_poll = true;
            }
        }
    }

    /// Creates, updates, parks and removes previews until they match the branches and options. A
    /// preview is a temporary project that runs one git branch. A parked preview has no services,
    /// but keeps its data.
    pub(super) fn update_previews(&mut self) -> CommandOutcome {
        while let Some(step) = self.next_preview_change(self.stamp_ms) {
            match step {
                PreviewChange::Add(project, mark) => {
                    self.event("preview.added", project.name(), &mark.branch);
                    let record = self.projects.get_or_insert_default().entry(project).or_default();
                    record.preview = Some(mark);
                }
                PreviewChange::SetDeployService(project, spec) => {
                    self.set_spec(service_of(&project), *spec);
                    if let Some(record) = self.deploy_record_mut(&project) {
                        record.awaits_poll = true;
                    }
                }
                PreviewChange::Park(project) => self.park_preview(&project),
                PreviewChange::Remove(project) => self.remove_preview(&project),
            }
        }
        CommandOutcome::Done
    }

    /// Returns the next change that brings the previews in line with the git branches and the
    /// options at `now_ms`, or `None` if nothing is due.
    fn next_preview_change(&self, now_ms: u64) -> Option<PreviewChange> {
        // Remove the previews that are no longer wanted, and update the deploy services of the
        // others.
        for (project, preview) in self.previews() {
            let Some(spec) = self.desired_deploy_spec(project, preview, now_ms) else {
                return Some(PreviewChange::Remove(project.clone()));
            };
            // `service_of` gives the name of the preview's deploy service. A parked preview has
            // none.
            let current = self.services.get(&service_of(project));
            if preview.is_parked.is_none() && current.is_none_or(|current| *current.spec() != spec)
            {
                return Some(PreviewChange::SetDeployService(project.clone(), spec.into()));
            }
        }
        // Give a preview to a branch that has none. At the limit, evict another preview first.
        for (service, source) in self.deploy_services() {
            if let Some(step) = self.change_for_waiting_branch(service, source, now_ms) {
                return Some(step);
            }
        }
        // Parked previews still take disk space, so remove those beyond `previews.max`.
        for (service, source) in self.deploy_services() {
            if let Some(project) = self.excess_parked_preview(service, source) {
                return Some(PreviewChange::Remove(project.clone()));
            }
        }
        None
    }

    /// Returns the spec that the deploy service of the preview `project` should have. Returns
    /// `None` if the preview should no longer exist, for example because its branch was deleted or
    /// expired.
    fn desired_deploy_spec(
        &self,
        project: &ProjectName,
        preview: &PreviewInfo,
        now_ms: u64,
    ) -> Option<ServiceSpec> {
        let (parent_service, _) = self.deploy_service_of(&preview.parent)?;
        // While git is not polled, a branch may have commits that we have not seen, so it must not
        // expire.
        const BEFORE_ANY_EXPIRY_MS: u64 = 0;
        let as_of_ms = if self.is_polling(parent_service) { now_ms } else { BEFORE_ANY_EXPIRY_MS };
        let is_wanted =
            wanted_branches(parent_service, as_of_ms).any(|(name, _)| *name == preview.branch);
        if !is_wanted {
            return None;
        }
        deploy_spec(parent_service.spec(), project, preview)
    }

    /// Returns the next change that helps a branch without a preview to get one: adding the preview
    /// or, at the limit, evicting another. `service` polls the repository that `source` describes.
    fn change_for_waiting_branch(
        &self,
        service: &ServiceRecord,
        source: &DeploySource,
        now_ms: u64,
    ) -> Option<PreviewChange> {
        let waiting = self.branches_awaiting_preview(service, source, now_ms);
        let newest = *waiting.first()?;
        let is_at_limit = self.check_preview_limit(source).is_err();
        if is_at_limit {
            let idle = self.preview_to_evict(service, source, newest)?;
            // Evict nothing if the waiting branch could not get a preview anyway.
            self.choose_preview_name(source, newest).ok()?;
            let has_data = self.volumes().any(|(name, _)| idle.owns(name));
            return Some(if has_data {
                PreviewChange::Park(idle)
            } else {
                PreviewChange::Remove(idle)
            });
        }
        for branch in waiting {
            if let Ok(project) = self.choose_preview_name(source, branch) {
                let preview = PreviewInfo {
                    parent: source.project(),
                    branch: branch.clone(),
                    is_parked: None,
                };
                return Some(PreviewChange::Add(project, preview));
            }
        }
        None
    }

    /// Chooses the preview to evict so that `waiting_branch` can get one: the unused preview whose
    /// branch has the oldest push, provided that this is older than the push of `waiting_branch`.
    /// `service` polls the repository that `source` describes.
    fn preview_to_evict(
        &self,
        service: &ServiceRecord,
        source: &DeploySource,
        waiting_branch: &str,
    ) -> Option<ProjectName> {
        // Eviction is off until the whole cluster is upgraded to a release that has it. It also
        // pauses while git is not polled, because the times of the pushes may be outdated.
        if !self.allows(levels::ENVIRONMENTS) || !self.is_polling(service) {
            return None;
        }
        let branches = service.deploy.as_ref()?.branches.as_ref()?;
        let last_push = |branch: &str| branches.get(branch).map(last_push_order);
        let candidates =
            self.previews_of(&source.project()).into_iter().filter(|(branch, project)| {
                last_push(branch) < last_push(waiting_branch) && !self.is_preview_in_use(project)
            });
        let (_, oldest) = candidates.min_by_key(|(branch, _)| last_push(branch))?;
        Some(oldest.clone())
    }

    /// Returns a parked preview of `source` to remove, if there are more than `previews.max`. A
    /// parked preview has no services but keeps its volumes, which are on production's disks, so
    /// their number is limited too. Those with the newest branches stay.
    fn excess_parked_preview(
        &self,
        service: &ServiceRecord,
        source: &DeploySource,
    ) -> Option<&ProjectName> {
        let branches = service.deploy.as_ref()?.branches.as_ref()?;
        let is_parked_here =
            |mark: &PreviewInfo| mark.is_parked.is_some() && mark.parent == source.project();
        let mut parked = Vec::from_iter(self.previews().filter(|(_, mark)| is_parked_here(mark)));
        parked.sort_by_key(|(_, mark)| Reverse(branches.get(&mark.branch).map(last_push_order)));
        let max = source.previews.as_ref()?.max as usize;
        let (first_beyond_limit, _) = parked.get(max)?;
        Some(*first_beyond_limit)
    }

    /// Parks a preview to make way for a newer branch: removes its services and versions, but keeps
    /// its volumes and secrets, so that it can return with its data.
    fn park_preview(&mut self, project: &ProjectName) {
        let app_services = self.services_of(project).map(|service| service.name.clone());
        let deploy_service = service_of(project);
        let services: Vec<_> = app_services.chain([deploy_service]).collect();
        self.remove_services(&services);
        let Some(ProjectRecord { script, preview: Some(preview), .. }) =
            self.projects.as_mut().and_then(|projects| projects.get_mut(project))
        else {
            return;
        };
        // Forget the stored versions, or the leader would run the script and recreate the services.
        // Keep only the settings that concern the volumes, which stay.
        *script = ScriptRecord {
            backups: script.backups.take(),
            local_volumes: script.local_volumes.take(),
            ..ScriptRecord::default()
        };
        preview.is_parked = Some(true);
        let branch = preview.branch.clone();
        self.event("preview.removed", project.name(), &branch);
    }

    /// Whether this service of `cluster.deploy` is successfully polling git: its last poll has not
    /// failed, and it is neither stopped nor scaled to zero.
    fn is_polling(&self, service: &ServiceRecord) -> bool {
        let record = service.deploy.as_ref();
        record.is_some_and(|record| record.git_error.is_none())
            && service.manual_stop.is_none()
            && service.manual_replicas != Some(0)
    }

    /// Returns the project's previews by branch, leaving out the parked ones, which have no
    /// services.
    pub(super) fn previews_of(&self, project: &ProjectName) -> BTreeMap<&str, &ProjectName> {
        let active =
            self.previews().filter(|(_, mark)| mark.parent == *project && mark.is_parked.is_none());
        active.map(|(preview, mark)| (mark.branch.as_str(), preview)).collect()
    }

    /// The branches that wait for a preview, the one with the latest push first.
    fn branches_awaiting_preview<'a>(
        &self,
        service: &'a ServiceRecord,
        source: &DeploySource,
        now_ms: u64,
    ) -> Vec<&'a String> {
        let previews = self.previews_of(&source.project());
        let mut waiting: Vec<_> = wanted_branches(service, now_ms)
            .filter(|(name, _)| !previews.contains_key(name.as_str()))
            .collect();
        waiting.sort_by_key(|(_, branch)| Reverse(last_push_order(branch)));
        waiting.into_iter().map(|(name, _)| name).collect()
    }

    fn check_preview_limit(&self, source: &DeploySource) -> Result<(), String> {
        let max = source.previews.as_ref().map_or(0, |options| options.max) as usize;
        if self.previews_of(&source.project()).len() >= max {
            return Err(format!(
                "`previews.max` is {max}, and each preview is in use or has a newer push"
            ));
        }
        Ok(())
    }

    /// Returns the project name for a preview of `branch`. A parked preview of that branch keeps
    /// its name. Otherwise, this is the first candidate whose name and public hosts are both free.
    ///
    /// # Errors
    /// Returns a message if the cluster has too many projects or services, or all candidates are
    /// taken.
    fn choose_preview_name(
        &self,
        source: &DeploySource,
        branch: &str,
    ) -> Result<ProjectName, String> {
        let parent = source.project();
        let parked = self
            .previews()
            .find(|(_, preview)| preview.parent == parent && preview.branch == branch);
        let limits = self.capacity();
        let exceeds_project_limit = parked.is_none() && self.projects().count() >= limits.projects;
        if exceeds_project_limit || self.services.len() >= limits.services {
            return Err("the cluster has reached its limit of projects or services".into());
        }
        if let Some((project, _)) = parked {
            return Ok(project.clone());
        }

        // Try the DNS labels that can be derived from the branch's name.
        for label in labels(&parent, branch).iter() {
            if !self.is_preview_label_taken(source, label)
                && let Some(project) = ProjectName::parse(&format!("{parent}-{label}"))
                && self.is_project_name_unused(&project)
            {
                return Ok(project);
            }
        }
        Err("all possible names for the preview are taken by other projects; rename the branch"
            .into())
    }

    /// Whether a preview already uses this DNS `label` in the domain that `source` has for its
    /// previews. Several repositories may share a domain.
    fn is_preview_label_taken(&self, source: &DeploySource, label: &str) -> bool {
        let domain = source.previews.as_ref().map(|options| &options.public);
        let mut sites = self
            .deploy_services()
            .filter_map(|(service, _)| preview_site_of_deploy_service(service));
        sites.any(|site| site.label == label && Some(&site.public) == domain)
    }

    /// Whether nothing in the cluster belongs to a project of this name. A removed project leaves
    /// its volumes, backups and secrets behind, and a preview must not inherit them.
    fn is_project_name_unused(&self, project: &ProjectName) -> bool {
        let volumes = self.volumes().map(|(name, _)| name);
        let backed_up = self.repositories().map(|(_, repository)| repository.volume_name());
        self.script_of(project).is_none()
            && !self.services.contains_key(&service_of(project))
            && !volumes.chain(backed_up).any(|name| project.owns(name))
            && !self.has_leftover_secrets(project)
    }

    /// Whether a removed project has left secrets that a preview of the same name could read.
    /// Generated secrets do not count, so that a removed preview returns under its own name.
    fn has_leftover_secrets(&self, project: &ProjectName) -> bool {
        let mut origins = self.secrets_of(project).map(|(_, record)| &record.set_by);
        self.allows(levels::KEPT_SECRETS)
            && origins.any(|origin| *origin != Some(SecretOrigin::Generated))
    }

    /// Removes a preview's project and the service that deploys it. Its volumes go into the trash,
    /// and are deleted at once if its git branch was deleted.
    fn remove_preview(&mut self, project: &ProjectName) {
        let Some(PreviewInfo { parent, branch, is_parked }) = self.preview_info(project).cloned()
        else {
            return;
        };

        // Delete the data for good only if the branch is gone. A preview is also removed when it
        // expires or no longer matches the options. A wrong clock or a typo can cause that, so in
        // those cases its volumes stay in the trash.
        let is_branch_deleted = self.is_branch_deleted(&parent, &branch);
        // Remove the deploy service, and then the project.
        self.remove_services(&[service_of(project)]);
        self.remove_project(project);
        let own_volumes = self.volumes().filter(|(name, _)| project.owns(name));
        let own_volumes: Vec<_> =
            own_volumes.map(|(name, volume)| (name.to_owned(), volume.number)).collect();
        for (name, number) in own_volumes {
            // Move the volume to the trash. It stays if another project uses it, or if the trash is
            // full.
            let even_if_in_use = false;
            self.change_volume(VolumeChange::Remove { name, used: even_if_in_use });
            if is_branch_deleted {
                let skip_retention_period = true;
                self.change_volume(VolumeChange::Delete { number, early: skip_retention_period });
            }
        }
        // If the preview was parked, the event was emitted at that time.
        let was_reported = is_parked.is_some();
        if !was_reported {
            self.event("preview.removed", project.name(), &branch);
        }
    }

    /// Whether `branch` was deleted from the repository of `project`: it matches the patterns for
    /// previews, but was not among the branches that were last reported.
    fn is_branch_deleted(&self, project: &ProjectName, branch: &str) -> bool {
        let Some((service, source)) = self.deploy_service_of(project) else { return false };
        let Some(options) = &source.previews else { return false };
        let reported = service.deploy.as_ref().and_then(|record| record.branches.as_ref());
        let is_reported = reported.is_some_and(|branches| branches.contains_key(branch));
        matches(&options.branches, branch) && !is_reported
    }

    /// Checks that `project` is not the preview of a git branch.
    ///
    /// # Errors
    /// Returns a message that names the branch, and ends with `refusal_end`.
    pub(super) fn check_is_no_preview(
        &self,
        project: &ProjectName,
        refusal_end: &str,
    ) -> Result<(), String> {
        self.preview_info(project).map_or(Ok(()), |PreviewInfo { branch, .. }| {
            Err(format!("`{project}` is the preview of the branch {branch}, {refusal_end}"))
        })
    }

    /// Refuses a `cluster.deploy()` for a project whose name an existing preview has taken.
    fn check_takes_no_preview_name(&self, declaration: &Declaration) -> Result<(), String> {
        for (preview, _) in self.previews() {
            // Each `cluster.deploy()` declares a deploy service that is named after its project.
            if declaration.services.contains_key(&service_of(preview)) {
                // This call always fails, with a message that names the preview's branch.
                let advice = "so that name is taken: choose another one, or delete the branch";
                return self.check_is_no_preview(preview, advice);
            }
        }
        Ok(())
    }

    /// Checks the services that `project` declares against the rules for previews. No project may
    /// take a preview's name. A preview's own services must stay within its permissions, and away
    /// from production's external addresses.
    pub(super) fn check_previews(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        self.check_takes_no_preview_name(declaration)?;

        // The rest applies only if this project is a preview itself.
        let Some(preview) = self.preview_info(project) else { return Ok(()) };
        let Some((_, deploy_options)) = self.deploy_service_of(project) else { return Ok(()) };
        for (name, spec) in &declaration.services {
            if let Err(reason) =
                self.check_service_of_preview(project, &preview.parent, deploy_options, name, spec)
            {
                // `reason` says what the service does that is forbidden. The message advises the
                // user to turn that off in previews, which their files can detect by the variable
                // `DISCO_PREVIEW`.
                return Err(format!(
                    "{reason}, which a preview may not; change that if `DISCO_PREVIEW` is not empty"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the service `name` of a `preview` stays within the permissions in `source`, and
    /// does not point to an external address that `production` uses, such as that of its database.
    fn check_service_of_preview(
        &self,
        preview: &ProjectName,
        production: &ProjectName,
        source: &DeploySource,
        name: &str,
        spec: &ServiceSpec,
    ) -> Result<(), String> {
        source.permissions().check_service(name, spec, None).map_err(|error| error.what)?;
        let Some(address) = &spec.external else { return Ok(()) };
        if self.services_of(production).any(|other| other.spec().external.as_ref() == Some(address))
        {
            return Err(format!(
                "service `{}` leads to production's {address}",
                preview.short_name(name)
            ));
        }
        Ok(())
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    pub(in crate::logic::state) fn preview_site(
        &self,
        project: &ProjectName,
    ) -> Option<&PreviewSite> {
        self.preview_info(project)?;
        preview_site_of_deploy_service(self.services.get(&service_of(project))?)
    }

    /// The secret with the logins for a service of a preview.
    pub(in crate::logic::state) fn preview_password(&self, service: &str) -> Option<SecretName> {
        let name =
            self.preview_options(&ProjectName::from_full_name(service))?.password.as_ref()?;
        Some(SecretName::new(ProjectName::FIRST, name))
    }

    /// Returns the secret with the certificate that a user has provided for the previews' wildcard
    /// `host`.
    pub(in crate::logic::state) fn preview_certificate(&self, host: &str) -> Option<SecretName> {
        let all_options =
            self.deploy_services().filter_map(|(_, source)| source.previews.as_deref());
        let mut names = all_options
            .filter(|options| options.public == host)
            .flat_map(|options| &options.certificate);
        names.next().map(|name| SecretName::new(ProjectName::FIRST, name))
    }

    /// Whether `update_previews` would change something at that time.
    pub(crate) fn previews_are_due(&self, now_ms: u64) -> bool {
        self.next_preview_change(now_ms).is_some()
    }

    /// Removes all previews from a restored cluster, which lacks their data. They are recreated
    /// empty.
    pub(in crate::logic::state) fn remove_previews(&mut self) {
        let previews: Vec<_> = self.previews().map(|(project, _)| project.clone()).collect();
        previews.iter().for_each(|project| self.remove_preview(project));
    }

    /// Returns a warning for each preview that would be removed if `project` deployed
    /// `declaration`.
    pub(crate) fn preview_removal_warnings(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Vec<String> {
        // All previews are configured in the script of the cluster's default project.
        let is_default_project = project.is_first();
        if !is_default_project {
            return Vec::new();
        }
        self.previews()
            .filter(|(_, preview)| !self.declaration_keeps_preview(declaration, preview))
            .map(|(name, _)| {
                format!("the preview `{name}` will be removed; its volumes go to the trash")
            })
            .collect()
    }

    /// Whether the branch of `preview` would still get a preview with the options in `declaration`.
    fn declaration_keeps_preview(&self, declaration: &Declaration, preview: &PreviewInfo) -> bool {
        let deploy_service = service_of(&preview.parent);
        let new_spec = declaration.services.get(&deploy_service);
        let Some(options) = new_spec.and_then(|spec| spec.deploy.as_ref()?.previews.as_ref())
        else {
            return false;
        };
        let record = self.services.get(&deploy_service).and_then(|service| service.deploy.as_ref());
        let Some(branch) = record.and_then(|record| record.branches.as_ref()?.get(&preview.branch))
        else {
            return false;
        };
        is_wanted(options, (&preview.branch, branch), self.stamp_ms)
    }

    /// Returns a problem for each repository with branches that should have a preview but cannot
    /// get one, because a limit is reached or no name is free.
    pub(super) fn preview_problems(&self) -> impl Iterator<Item = Problem> {
        self.deploy_services().filter_map(|(service, source)| {
            let waiting = self.branches_awaiting_preview(service, source, self.stamp_ms);
            let newest = waiting.first()?;
            let reason = self
                .check_preview_limit(source)
                .and_then(|()| self.choose_preview_name(source, newest))
                .err()?;
            let branches = waiting.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
            let branches = bounded(&branches, EVENT_TEXT_BYTES_MAX);
            Some(Problem::PreviewsRefused {
                project: source.project.clone(),
                branches,
                why: reason,
            })
        })
    }
}

fn preview_site_of_deploy_service(service: &ServiceRecord) -> Option<&PreviewSite> {
    service.spec().deploy.as_ref()?.preview.as_deref()
}

/// Returns the key by which the deploy services of previews are queued, lowest first. Returns
/// `None` if `service` deploys no preview, has nothing to do, or was stopped by a user.
fn deploy_queue_key(service: &ServiceRecord) -> Option<(bool, bool, &str)> {
    let record = service.deploy.as_ref()?;
    if !record.has_work()
        || preview_site_of_deploy_service(service).is_none()
        || service.manual_stop.is_some()
    {
        return None;
    }
    // A running deploy comes first. Of the others, a branch for which git fails comes last, so
    // that it does not block the queue.
    let is_waiting = record.current_attempt.is_none();
    let has_git_error = record.git_error.is_some();
    Some((is_waiting, has_git_error, &service.name))
}

/// Returns a key that sorts branches by their last push, and then by the time of their commit.
fn last_push_order(branch: &BranchRecord) -> (u64, Option<u64>) {
    (branch.changed_ms, branch.committed_ms)
}

/// Returns the branches that should have a preview, limits permitting: those that match the options
/// of the deploying `service`, and have had a recent enough push.
fn wanted_branches(
    service: &ServiceRecord,
    now_ms: u64,
) -> impl Iterator<Item = (&String, &BranchRecord)> {
    let options = service.spec().deploy.as_ref().and_then(|source| source.previews.as_deref());
    let branches = service.deploy.iter().flat_map(|record| &record.branches).flatten();
    branches
        .filter(move |branch| options.is_some_and(|options| is_wanted(options, *branch, now_ms)))
}

fn is_wanted(
    options: &PreviewOptions,
    (name, branch): (&String, &BranchRecord),
    now_ms: u64,
) -> bool {
    matches(&options.branches, name) && now_ms.saturating_sub(branch.changed_ms) < options.keep_ms
}

/// Derives the environment of a preview's deploy service from the `variables` of production's. The
/// variables that were declared for previews take the place of production's. Of the rest, only
/// the git login is passed on.
fn variables_for_preview(variables: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut for_preview = BTreeMap::new();
    for (name, value) in variables {
        if let Some(rest) = name.strip_prefix(PREVIEW_PREFIX) {
            for_preview.insert(format!("{APPLY_PREFIX}{rest}"), value.clone());
        } else if name == LOGIN_VARIABLE {
            for_preview.insert(name.clone(), value.clone());
        }
    }
    for_preview
}

/// Derives the `cluster.deploy()` options of the preview `project` from those of `production`.
/// Returns `None` if production has no previews.
fn deploy_source_of_preview(
    production: &DeploySource,
    project: &ProjectName,
    preview: &PreviewInfo,
) -> Option<DeploySource> {
    let options = production.previews.as_deref()?;
    // The domain under which all previews get their host names.
    let wildcard_domain = &options.public;

    // The preview `shop-fix` of the project `shop` has the label `fix` in its host names.
    let label = project.name().get(production.project.len() + 1..)?;
    let site = PreviewSite {
        label: label.into(),
        public: wildcard_domain.clone(),
        sleep_ms: options.sleep_ms,
        has_password: options.password.is_some(),
    };
    Some(DeploySource {
        project: project.name().into(),
        // Follow this one branch, even if production follows git tags.
        branch: preview.branch.clone(),
        tag: None,
        // A branch may build images, but gets none of production's other permissions.
        allow: Permission::Builds.as_str().into(),
        // Share no hosts, paths or volumes with the app's other environments.
        share: None,
        public: Some(wildcard_domain.clone()),
        // `preview` says that the project is a preview itself. `previews` would let it create
        // further ones.
        preview: Some(site.into()),
        previews: None,
        ..production.clone()
    })
}

/// Returns the spec of the service that deploys the preview `project`, derived from `parent`, the
/// service that deploys production. Returns `None` if `parent` has no previews.
///
/// A branch is less trusted than production. So the service gets only the permission to build
/// images. Of production's secrets it gets only the git login, which it uses to fetch the branch
/// and does not pass on to the branch's code.
fn deploy_spec(
    parent: &ServiceSpec,
    project: &ProjectName,
    preview: &PreviewInfo,
) -> Option<ServiceSpec> {
    let source = deploy_source_of_preview(parent.deploy.as_deref()?, project, preview)?;
    Some(ServiceSpec {
        // Drop production's variables and secrets, except for the git login. Those that the user
        // has declared for previews take their place.
        env: variables_for_preview(&parent.env),
        env_secrets: parent
            .env_secrets
            .as_ref()
            .map(variables_for_preview)
            .filter(|secrets| !secrets.is_empty()),
        // Unlike the app, the deploy service itself needs no port or public host name.
        ports: Vec::new(),
        public: None,
        deploy: Some(source.into()),
        ..parent.clone()
    })
}
