//! Gets the user's confirmation for a plan of changes, and then carries out exactly that plan by
//! storing a new version of the project in the cluster.
//!
//! The draft is the configuration that the user is about to deploy. A plan is stale if somebody
//! changes the project before the draft is stored. The command then plans again.

use super::{
    client_edits::ClientEdits,
    gather::{CANNOT_RETURN, Planner, anonymous_volumes},
    left_stopped::LeftStopped,
    origin, reads,
};
use crate::{
    cluster::{
        client::{CallError, Client},
        rollout::{scope, script_of},
        taken_over::{self, request as build_plan_request},
        variables, version,
    },
    commands::{
        projects::{deploy, history, selection},
        session::ClusterSession,
    },
    folder::{
        context::Context,
        modules::{Draft, Modules},
        origin::Origin,
    },
    provider::{self, host_changes::ListedHosts},
    review::{Caller, Command, Intent, Level, Plan, question, review},
    terminal::{
        message::{ErrorCode, Failure, FailureContext as _},
        out::Out,
    },
};
use disco_model::{
    projects::{project::ProjectName, variables::StoredVariables},
    refusal::RefusalReason,
    services::container::OverwriteConsent,
};
use proto::v1::{self, project_write::Change};

pub const CANNOT: &str = "cannot apply";
/// How often to try if the plan keeps becoming stale. Of several concurrent commands, one succeeds
/// in each round.
const ATTEMPTS_MAX: u32 = 20;

/// Runs `attempt`, and retries if its plan has become stale. Each attempt must read the folder
/// again, because the variables and the orphans depend on the deployed version.
pub async fn retry_while_stale<T>(
    out: Out,
    mut attempt: impl AsyncFnMut() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut attempts = 1;
    loop {
        match Box::pin(attempt()).await {
            Err(failure) if failure.is_stale_plan() && attempts < ATTEMPTS_MAX => attempts += 1,
            outcome => return outcome,
        }
        out.say("the project has changed meanwhile; planning again");
    }
}

/// A plan that is confirmed, or needs no confirmation. Only this type can store a version, and no
/// other module can create or change a value of it.
pub struct Settled {
    planner: Planner,
    plan: Plan,
}

/// A confirmed plan that has been carried out. Its rollout may still be under way.
pub struct Sent {
    settled: Settled,
    /// The Raft log index of the write that has stored the version, or `None` if the plan needs no
    /// version, as for `disco run`.
    pub index: Option<u64>,
    /// This deploy comes from git, and replaces the version of a commit whose deploy did not
    /// complete.
    pub(super) follows_incomplete_git_deploy: bool,
    /// The status in which the wait has found the services running, if there was a wait.
    pub final_status: Option<v1::Status>,
}

impl Planner {
    /// Builds a plan, shows it, and asks for any confirmation that it needs. Returns the confirmed
    /// plan (`Settled`), ready to be sent. Fails if the user declines.
    pub async fn settle(mut self, session: &mut ClusterSession) -> Result<Settled, Failure> {
        // hosts.js lists the cluster's machines, and client.js says who may access them. `disco
        // apply` and `disco up` do not apply edits to these settings, so warn if there are any.
        if matches!(self.intent.command, Command::Apply | Command::Up) {
            self.hosts = ListedHosts::read(&session.context);
            if let Some(edits) = Box::pin(ClientEdits::read(&session.context, session.out)).await {
                edits.warn_of_access(session.out);
            }
        }
        let declined_message = match self.intent.command {
            Command::Rollback => "nothing was changed",
            _ => "nothing was applied",
        };
        self.try_confirm(session).await?.ok_or_else(|| Failure::negative(declined_message))
    }

    /// Builds a plan, shows it, and asks for any confirmation that it needs. Returns `None` if the
    /// user declines.
    ///
    /// This may take several rounds, because an answer can change the plan: the user may allow a
    /// build on a node.
    ///
    /// # Errors
    /// Planning fails, a safety check refuses the plan, or somebody changes the project meanwhile.
    pub async fn try_confirm(
        mut self,
        session: &mut ClusterSession,
    ) -> Result<Option<Settled>, Failure> {
        let mut initial_fingerprint = None;
        loop {
            // `gather` asks the leader for the plan. It also builds the images, which can take
            // minutes.
            let plan = Box::pin(self.gather(session)).await;
            // Warn even if planning has failed, because a missing server may be the reason.
            if let Some(hosts) = self.hosts.take() {
                hosts.warn(&session.context, session.out, &self.before.nodes).await;
            }
            let plan = plan?;
            self.check_unchanged_during_builds(session, &plan).await?;

            // `base` is a fingerprint of the project's state. If it has changed since the first
            // round, the user's earlier answers no longer hold. That does not matter to a command
            // that deploys nothing, such as `disco build`.
            let fingerprint = plan.reply.base;
            let has_project_changed =
                *initial_fingerprint.get_or_insert(fingerprint) != fingerprint;
            if has_project_changed && !plan.stores_nothing(&self.intent) {
                return Err(stale(&self.project));
            }

            // Run the safety checks. If one forbids the plan, fail before asking anything.
            let concerns = review(&plan, &self.draft, &self.intent);
            self.consent.check_not_refused(&concerns)?;

            self.say_if_plan_is_empty(session.out, &plan);
            let prompt = question(&plan, &self.draft, &self.intent);
            let is_confirmed = self.consent.confirm_plan(concerns, &prompt).await?;
            if !is_confirmed {
                return Ok(None);
            }

            // If the user has just allowed a build, the next round runs it and completes the plan.
            if !plan.awaits_build {
                self.draft.scope.resets_options = plan.guarded_resets().is_some();
                return Ok(Some(Settled { planner: self, plan }));
            }
        }
    }

    /// Fails with a stale-plan error if somebody has changed the project while the images for
    /// `plan` were built, which can take minutes. In any case, drops the client's cached replies.
    async fn check_unchanged_during_builds(
        &mut self,
        session: &mut ClusterSession,
        plan: &Plan,
    ) -> Result<(), Failure> {
        // Some commands, such as `disco build`, store no version, so a change does not matter to
        // them.
        let will_deploy = !plan.stores_nothing(&self.intent);
        let builds_images = !plan.reply.local_images.is_empty();
        let mut result = Ok(());
        if will_deploy && builds_images {
            // Fetch the project's state into the client's cache (a "read group"), unless it is
            // there already. This is only an early check: the state is compared again just before
            // storing.
            session.client.ensure_read_group(reads::project_state(&self.project));
            result = self.compare_with_cluster(session).await;
        }

        // Drop the cache. The user may be asked next, and may take long to answer.
        session.client.end_read_group();
        result
    }

    /// Tells the user if `plan` is complete and valid but changes nothing. Otherwise such a plan
    /// would print nothing at all.
    fn say_if_plan_is_empty(&self, out: Out, plan: &Plan) {
        let will_deploy = !plan.stores_nothing(&self.intent);
        let is_complete = plan.reply.error.is_empty() && !plan.awaits_build;
        if !will_deploy || !is_complete || !plan.lines.is_empty() {
            return;
        }
        match self.intent.command {
            Command::Bootstrap | Command::FirstBootstrap => {}
            Command::Rollback => out.say("the declarations stay the same"),
            // Unless the command opts out, the leader runs even an unchanged cluster.js again.
            _ if self.intent.skips_reload => out.say("nothing to change"),
            _ => out.say("nothing to change; loading the script again"),
        }
    }

    /// Returns a plan that is ready to send, without building images, showing the plan or
    /// prompting. Returns `None` if any safety check raises more than a note, including a question
    /// that only a terminal user would be asked.
    pub async fn settle_unasked(
        mut self,
        session: &mut ClusterSession,
    ) -> Result<Option<Settled>, Failure> {
        let mut plan = self.with_files(session).await?;
        self.add_client_findings(session, &mut plan).await;

        let concerns = review(&plan, &self.draft, &self.intent);
        let is_harmless = concerns.iter().all(|concern| concern.level == Level::Note);
        Ok(is_harmless.then_some(Settled { planner: self, plan }))
    }

    /// Fails with a stale-plan error if the project's version, services or stored variables have
    /// changed since the draft was read. Otherwise, replaces `self.before` with the latest status.
    ///
    /// The leader's own check is not enough: it only detects changes since the latest plan, and
    /// leaders of earlier releases detect none.
    pub async fn check_current(&mut self, session: &mut ClusterSession) -> Result<(), Failure> {
        reads::refresh_project_state(&mut session.client, &self.project);
        let result = self.compare_with_cluster(session).await;
        session.client.end_read_group();
        result
    }

    /// Fails with a stale-plan error if the project's version, services or Compose variables have
    /// changed since planning began. Otherwise, replaces the status from that time, `self.before`,
    /// with the current one.
    async fn compare_with_cluster(&mut self, session: &mut ClusterSession) -> Result<(), Failure> {
        let project = &self.project;
        let status = session.client.status(false).await.context(CANNOT)?;
        if version_and_services(&status, project) != version_and_services(&self.before, project) {
            return Err(stale(project));
        }

        // Skip the variables if the deploy is one step of a larger command, because an earlier step
        // may have stored new values since the draft was read.
        let has_compose_files = self.draft.modules.has_stacks;
        if has_compose_files && !self.intent.is_step {
            let current = variables::stored(&mut session.client, project).await;
            let current = current.context(CANNOT)?.unwrap_or_default();
            let when_drafted = &self.draft.modules.known.cluster;
            if comparable_variables(current) != comparable_variables(when_drafted.clone()) {
                return Err(stale(project));
            }
        }
        self.before = status;
        Ok(())
    }
}

/// Returns the project's version, and for each of its services the name and whether it is stopped.
///
/// The version is its number in `disco history`, or its log index if the cluster reports no number.
fn version_and_services(status: &v1::Status, project: &ProjectName) -> (u64, Vec<(String, bool)>) {
    let services =
        scope::declared(status, project).map(|service| (service.name.clone(), service.stopped));
    let script = script_of(status, project);
    (script.number.map_or(script.version, u64::from), Vec::from_iter(services))
}

/// Removes the parts of `stored` that can change without making a plan stale.
fn comparable_variables(mut stored: StoredVariables) -> StoredVariables {
    // The command itself may have stored a registry login as a secret while planning.
    let secrets_set_by_users = &mut stored.by_hand;
    secrets_set_by_users.retain(|name, _| !name.starts_with("registry/"));

    // This field includes the cluster's current time, so it differs between any two reads.
    stored.comparison = None;
    stored
}

impl Settled {
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the services that the plan leaves stopped. The plan of a rollback does not say.
    pub fn left_stopped(&self) -> LeftStopped {
        let Planner { project, draft, before, intent, .. } = &self.planner;
        if intent.command == Command::Rollback {
            return LeftStopped::default();
        }
        LeftStopped::in_plan(&self.plan, draft, project, before)
    }

    /// Removes the named services from the cluster now, so that sending the plan creates them
    /// again. The plan is updated so that this removal does not make it stale.
    pub async fn without(
        mut self,
        session: &mut ClusterSession,
        names: &[String],
    ) -> Result<Settled, Failure> {
        if names.is_empty() {
            return Ok(self);
        }
        self.planner.check_current(session).await?;
        selection::change(session, names, Change::ServicesRemove).await?;
        self.planner.before.services.retain(|service| !names.contains(&service.name));
        self.refresh_fingerprint(session).await?;
        Ok(self)
    }

    /// Carries out the confirmed plan: uploads the folder's files, prepares resources at the cloud
    /// provider, and stores the new version. It does not wait for the rollout.
    ///
    /// If the plan needs no new version, as for `disco run`, only the files are uploaded.
    pub async fn send(self, session: &mut ClusterSession) -> Result<Sent, Failure> {
        // Replies from the time of the plan must not serve the last check, and the replies for that
        // check must not serve the caller.
        session.client.end_read_group();
        let result = Box::pin(self.upload_and_store(session)).await;
        session.client.end_read_group();
        result
    }

    /// Does the work of [`Self::send`]. If there is nothing to upload or to store, all of its reads
    /// take one round trip.
    async fn upload_and_store(mut self, session: &mut ClusterSession) -> Result<Sent, Failure> {
        let Settled { planner, plan } = &mut self;
        let deployed = script_of(&planner.before, &planner.project);
        // If this deploy may only repeat the deployed version, the reads below include that
        // version's files, to compare them with the folder's.
        let may_repeat =
            planner.intent.skips_reload && plan.reply.same_as_version == Some(deployed.version);
        let repeated_version = if may_repeat { deployed.number } else { None };
        let last_reads =
            reads::before_storing(&planner.project, &planner.draft.modules, repeated_version);

        session.client.ensure_read_group(last_reads.clone());
        let files = std::mem::take(&mut planner.files);
        files.send(&mut session.client, &session.context, session.out, &planner.project).await?;
        if plan.stores_nothing(&planner.intent) {
            files.note_in_folder(&session.context)?;
            return Ok(Sent {
                settled: self,
                index: None,
                follows_incomplete_git_deploy: false,
                final_status: None,
            });
        }

        // Make sure that the plan still holds, and record which folder the version comes from.
        // An upload has ended the group of reads, so begin it again in that case.
        session.client.ensure_read_group(last_reads);
        planner.compare_with_cluster(session).await?;
        files.note_in_folder(&session.context)?;
        planner.draft.origin =
            origin::for_new_version(&session.context, &planner.draft, plan, &planner.before);

        let Planner { project, draft, intent, before, .. } = &*planner;
        let ClusterSession { client, context, out } = session;
        let follows_attempt =
            intent.caller == Caller::Commit && has_open_attempt(client, project, before).await?;
        prepare_cloud_resources(context, *out, plan, intent.command)?;

        // Store the version. If it would only repeat the deployed version and no reload is needed,
        // use the deployed version's log index instead.
        let index = if intent.command == Command::Rollback {
            let rollback_change = match intent.returns_to {
                Some(version) => Change::ReturnTo(v1::ReturnTo { version, base: plan.reply.base }),
                None => Change::ModulesRollback(v1::ModulesRollback {}),
            };
            client.change(project, rollback_change).await.context(CANNOT_RETURN)?.index
        } else if !planner.volumes_to_replace.is_empty() {
            Box::pin(self.store_with_new_volumes(session)).await?
        } else if intent.skips_reload
            && let Some(index) =
                version::repeated(client, project, draft, &plan.reply, &script_of(before, project))
                    .await
        {
            index
        } else {
            self.store(client).await.map_err(not_stored)?
        };

        self.record_deploy(session).await?;
        Ok(Sent {
            settled: self,
            index: Some(index),
            follows_incomplete_git_deploy: follows_attempt,
            final_status: None,
        })
    }

    /// Records that this folder has applied and seen the version, for the checks of later commands.
    async fn record_deploy(&self, session: &mut ClusterSession) -> Result<(), Failure> {
        let Planner { project, draft, intent, .. } = &self.planner;
        session.client.ensure_read_group(reads::after_storing(project));
        if intent.command != Command::Rollback {
            taken_over::note_applied(&mut session.client, project, draft).await?;
            session.note_pushed(draft);
        }
        version::note_seen(&mut session.client, &session.context, session.out, project, None).await;
        Ok(())
    }

    /// Stores the version for `disco up -V`, which gives services fresh anonymous volumes. Returns
    /// the version's log index.
    ///
    /// The old volumes go to the trash first, so that the new image cannot start on them. They are
    /// restored if the version was certainly not stored.
    async fn store_with_new_volumes(
        &mut self,
        session: &mut ClusterSession,
    ) -> Result<u64, Failure> {
        let old_volumes = &self.planner.volumes_to_replace;
        let trashed =
            anonymous_volumes::move_to_trash(session, &self.planner.before, old_volumes).await?;

        // `move_to_trash` also stops the services that mount the volumes. That change must not make
        // the plan stale, so make the same change in the status from which the plan was made.
        for service in &mut self.planner.before.services {
            service.stopped |= trashed.newly_stopped.contains(&service.name);
        }
        // That change has also altered the fingerprint by which the leader detects outdated plans.
        // Fetch the new one, and check that nobody else has changed the project.
        let recheck = async {
            self.refresh_fingerprint(session).await?;
            self.planner.check_current(session).await
        };

        let failure = match recheck.await {
            Ok(()) => match self.store(&mut session.client).await {
                Ok(index) => return Ok(index),
                // Without an answer, we cannot know whether the version was stored. The new image
                // may be starting, so report the error, but leave the old volumes in the trash.
                Err(error) if error.is_unanswered() => return Err(not_stored(error)),
                Err(error) => not_stored(error),
            },
            Err(failure) => failure,
        };

        // Restore the old volumes. If that fails too, report both errors, the original one first.
        if let Err(restore_failure) = trashed.bring_back(session).await {
            return Err(restore_failure.inside(failure.in_one_line()));
        }
        Err(failure)
    }

    /// Fetches the project's current fingerprint (`base`) into the plan. The leader refuses a
    /// version whose fingerprint is outdated, so this is needed after the command itself has
    /// changed the project. The caller must check that nobody else has changed it too.
    async fn refresh_fingerprint(&mut self, session: &mut ClusterSession) -> Result<(), Failure> {
        let Planner { project, draft, .. } = &self.planner;
        let request = build_plan_request(&mut session.client, project, draft).await;
        let reply = session.client.plan(request.context(CANNOT)?).await;
        self.plan.reply.base = reply.context(CANNOT)?.base.or(self.plan.reply.base);
        Ok(())
    }

    /// Writes the new version to the cluster: the modules (cluster.js and its imports), their
    /// secrets, and the images that the plan has chosen. Returns the version's log index.
    async fn store(&self, client: &mut Client) -> Result<u64, CallError> {
        let Planner { project, draft, .. } = &self.planner;
        let plan_reply = &self.plan.reply;
        // Send the same files and secrets as for planning.
        let v1::PlanRequest { files, secrets, .. } =
            build_plan_request(client, project, draft).await?;

        let [commit, commit_author, commit_subject] =
            [version::COMMIT_VARIABLE, version::AUTHOR_VARIABLE, version::SUBJECT_VARIABLE]
                .map(|name| std::env::var(name).ok());
        // The cluster keeps this JSON for later `disco` commands. It lists the Compose
        // variables that were used, and where the version came from, such as its git checkout.
        let mut metadata = serde_json::json!(draft.manifest());
        metadata[Origin::KEY] = serde_json::json!(draft.origin);

        let apply = v1::Apply {
            files,
            secrets,
            images: plan_reply.images.clone(),
            // `files` are what the leader runs. These are the originals, such as Compose files.
            sources: draft.modules.sources.packed().unwrap_or_default(),
            commit,
            commit_author,
            commit_subject,
            // The receiving node fills this in from the client's certificate.
            sender: Vec::new(),
            // Despite its name, this field carries all of the metadata.
            variables: Some(metadata.to_string()),
            // The leader refuses the write if the project no longer has this fingerprint.
            base: plan_reply.base,
            // This lets the leader reuse the run of cluster.js that it made for the plan.
            evaluation: plan_reply.evaluation.clone(),
        };
        Ok(client.change(project, Change::Apply(apply)).await?.index)
    }
}

impl Sent {
    pub(super) fn left_stopped(&self) -> LeftStopped {
        self.settled.left_stopped()
    }

    pub fn planner(&self) -> &Planner {
        &self.settled.planner
    }

    pub fn plan(&self) -> &Plan {
        &self.settled.plan
    }

    /// Updates the plan's fingerprint of the project, so that the leader will accept
    /// [`Self::overwrite`] although this command has already stored a version.
    ///
    /// If `status` shows that somebody else has stored a version since, the old fingerprint stays,
    /// so that the leader refuses the overwrite.
    pub(super) async fn prepare_overwrite(
        &mut self,
        session: &mut ClusterSession,
        status: &v1::Status,
    ) -> Result<(), Failure> {
        let script = script_of(status, &self.planner().project);

        // If the cluster has rolled back a version, that version is the last one that anybody sent.
        if Some(script.failed.map_or(script.version, |failed| failed.version)) == self.index {
            self.settled.refresh_fingerprint(session).await?;
        }
        Ok(())
    }

    /// Stores the same version again, with the user's consent to replace what services have written
    /// at these paths. Returns the version's log index.
    pub(super) async fn overwrite(
        &mut self,
        client: &mut Client,
        consents: Vec<(String, OverwriteConsent)>,
    ) -> Result<u64, CallError> {
        let files = &mut self.settled.planner.draft.files;
        files.overwrite.extend(consents);
        self.settled.store(client).await
    }
}

/// Creates the bucket and grants the disk permissions that `plan` needs at the cloud provider.
fn prepare_cloud_resources(
    context: &Context,
    out: Out,
    plan: &Plan,
    command: Command,
) -> Result<(), Failure> {
    match provider::make_bucket(context, out, plan.changes()) {
        // Do not let this block a rollback. The earlier version's bucket usually still exists, and
        // the nodes still have permission to use it.
        Err(failure) if command == Command::Rollback => {
            out.say(format!("warning: {}", failure.in_one_line()))
        }
        result => result?,
    }
    if let Some(disks) = plan.disks {
        provider::permit_disks(context, out, disks);
    }
    Ok(())
}

/// Stops the leader from retrying a version whose script, cluster.js, has failed.
///
/// The leader runs only the newest version, so this stores the project files in `modules` as a
/// newer one. That version must change nothing. It is therefore limited to one service that does
/// not exist, `unused_service_name`, as if the user had run `disco up no-such-service`.
pub async fn cancel_failed_version(
    session: &mut ClusterSession,
    modules: Modules,
    unused_service_name: String,
) -> Result<(), Failure> {
    // An empty selection would mean all services, which is why a made-up name is needed. The value
    // of `with_dependencies` makes no difference for it.
    let mut draft = Draft::new(modules);
    let with_dependencies = true;
    draft.choose([unused_service_name], with_dependencies);
    let planner = Planner::new(session, draft, Intent::default()).await?;

    // Only a confirmed plan (`Settled`) can be stored. Nothing changes, so make up an empty one.
    let plan = Plan::new(v1::PlanReply::default());
    let mut settled = Settled { planner, plan };

    // The leader accepts a version only with a fingerprint of the project's current state. That
    // normally comes with the plan, so here it must be fetched separately.
    settled.refresh_fingerprint(session).await?;

    let ClusterSession { client, context, out } = session;
    settled.store(client).await.context("cannot roll back the version")?;

    // A deploy warns before it overwrites a version that this folder has not seen. So mark the
    // versions as seen. `None` means all of them, rather than those up to a certain number.
    let no_version_limit = None;
    version::note_seen(client, context, *out, &settled.planner.project, no_version_limit).await;
    Ok(())
}

/// Returns whether the project's current version comes from a git commit whose deploy has not
/// completed. The next deploy from git must then also wait for the services that this commit has
/// left unfinished.
async fn has_open_attempt(
    client: &mut Client,
    project: &ProjectName,
    status: &v1::Status,
) -> Result<bool, Failure> {
    let Some(number) = script_of(status, project).number else { return Ok(false) };
    let deploy = deploy::requests::read(client, project, false).await.context(CANNOT)?;
    let versions = history::read(client, project, false).await?;
    let commit = versions
        .into_iter()
        .find(|version| version.number == number)
        .and_then(|version| version.commit);
    Ok(commit.is_some() && commit != deploy.deployed)
}

/// Converts the error from storing a version. If the cluster did not answer, the message warns that
/// the version may have been stored anyway.
fn not_stored(error: CallError) -> Failure {
    let may_be_stored = error.is_unanswered();
    let failure = error.failure(CANNOT);
    if may_be_stored {
        failure.because(
            "the cluster may have received this version anyway; check with `disco history`",
        )
    } else {
        failure
    }
}

/// Returns the error for a plan whose project has changed meanwhile. [`retry_while_stale`] retries
/// on it.
pub fn stale(project: &ProjectName) -> Failure {
    let reason = RefusalReason::StalePlan { project: project.to_string() };
    let code = ErrorCode { reason: Some(reason.coded()), ..ErrorCode::own("stale") };
    Failure::negative(CANNOT).because(reason.to_string()).coded(code)
}
