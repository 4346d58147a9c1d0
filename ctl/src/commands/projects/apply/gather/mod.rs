//! Builds a plan: the list of changes that deploying the user's project folder would make.
//!
//! The cluster's leader computes most of the plan, by running the folder's script cluster.js, which
//! declares the services and the cluster's settings. This file uploads the images that the leader
//! needs for that, and adds what only the nodes, the cloud provider or the user's machine know.

pub(super) mod anonymous_volumes;
mod moved_tags;
mod refusal;

use super::{origin, reads, undeclared};
use crate::{
    cluster::{
        client::feature_level,
        docker_logins,
        local_files::{self, LocalFiles},
        local_images::{self, BuildPolicy, Outcome},
        neighbours, rollout,
        taken_over::{self, request as build_plan_request},
        version,
    },
    commands::session::ClusterSession,
    folder::{context::Context, modules::Draft},
    project::ports,
    provider::{self, host_changes::ListedHosts},
    review::{Command, Consent, Guard, Intent, Line, Plan, guards},
    terminal::{
        compact,
        message::{Failure, FailureContext as _},
        text::plain,
    },
};
use disco_model::projects::project::ProjectName;
use proto::v1::{self, project_write::Change};
use std::collections::BTreeSet;

pub const CANNOT_RETURN: &str = "cannot return to the previous modules";
const CANNOT: &str = "cannot plan";

/// Plans one deploy of a project, and gets the plan confirmed. `draft` is the configuration to
/// deploy, and `intent` is the running command with its flags.
pub struct Planner {
    pub project: ProjectName,
    pub draft: Draft,
    pub intent: Intent,
    pub consent: Consent,
    pub files: LocalFiles,
    /// The status from before the change.
    pub before: v1::Status,
    /// The anonymous volumes that `disco up -V` replaces with fresh ones, according to the last
    /// plan.
    pub(super) volumes_to_replace: Vec<anonymous_volumes::AnonymousVolume>,
    /// The servers in hosts.js, until the user has been warned of changes to them.
    pub(super) hosts: Option<ListedHosts>,
    /// What the script has printed for the last plan.
    last_script_output: String,
}

impl Planner {
    /// Prepares to plan the deployment of `draft`, the proposed version, and reads the cluster's
    /// status to compare it with. `intent` describes the command and its flags.
    ///
    /// # Errors
    /// The cluster does not answer, or runs a release of Disco that is too old for this command.
    pub async fn new(
        session: &mut ClusterSession,
        mut draft: Draft,
        mut intent: Intent,
    ) -> Result<Planner, Failure> {
        let project = session.project()?;
        let before = session.client.status(false).await.context(CANNOT)?;
        session.shorten_names(&before);
        feature_level::check(&before)?;

        intent.resets_options = session.context.call.flags.resets_options;

        // A version for the whole project removes what it lacks, but the files of `-f` may be only
        // some of the project's files. `disco up` has already chosen the orphans to keep.
        intent.has_file_flag |= !session.context.call.flags.files.is_empty();
        let orphans = undeclared::keep_unselected(session, &mut draft, &before).await?;
        if !intent.command.is_up() && draft.scope.only.is_empty() {
            if intent.has_file_flag {
                draft.scope.kept_if_undeclared.extend(orphans);
            }
            if intent.command == Command::Apply {
                draft.warn_of_kept_orphans(session.out);
            }
        }

        // `disco run` changes no route.
        draft.scope.adds_protection |= intent.command == Command::Run;
        draft.scope.is_only_planned |= intent.command == Command::Run;

        let consent = Consent::new(intent.caller, session.out);
        let draft = Draft { sent_paths: local_files::sent_paths(&session.context), ..draft };
        Ok(Planner {
            project,
            draft,
            intent,
            consent,
            before,
            files: LocalFiles::default(),
            volumes_to_replace: Vec::new(),
            hosts: None,
            last_script_output: String::new(),
        })
    }

    /// Builds the complete plan, with everything that is needed to warn the user about risky
    /// changes. Except in a dry run, this also builds and uploads images.
    pub async fn gather(&mut self, session: &mut ClusterSession) -> Result<Plan, Failure> {
        let mut plan = self.upload_images_and_request_plan(session).await?;
        let is_up_command = self.intent.command.is_up();

        // When a service is renamed, `disco up` leaves the old one running as an orphan, like
        // Compose. Both would then use the same volume. With `--yes`, remove such orphans and ask
        // for a new plan. The images are uploaded already, so that step is not repeated.
        let orphans = Vec::from_iter(plan.lines.iter().filter_map(Line::orphan_sharing_volume));
        let would_remove = self.intent.caller.says_yes() || self.intent.removes_orphans;
        if would_remove && !plan.stores_nothing(&self.intent) {
            undeclared::check_none_is_unselected(&self.draft, &orphans)?;
        }
        if let (Some(orphan), true) = (orphans.first(), self.intent.caller.says_yes()) {
            // With `-f`, the orphan may as well be a service of another file, which must stay.
            if self.intent.has_file_flag && !plan.stores_nothing(&self.intent) {
                return Err(Failure::negative(format!(
                    "{orphan} is not in the files of -f, and writes to a volume of their services"
                ))
                .hint(
                    "to keep it, name its file with a further -f; if you have renamed it, run \
                     `disco up` with `--remove-orphans`",
                ));
            }
            if is_up_command {
                self.mark_for_removal(orphans);
                plan = self.request_plan(session).await?;
            }
        }

        // `disco up -V` replaces anonymous volumes with fresh ones. Show them in the plan, and
        // remember them for the step that applies it.
        if is_up_command {
            let is_local_cluster = is_own_machine(&session.context);
            self.volumes_to_replace = anonymous_volumes::add_to_plan(
                &self.project,
                &self.draft,
                &self.before,
                &mut plan,
                is_local_cluster,
            );
        }

        // Add what the leader does not know, such as prices and changes at the cloud provider.
        self.add_client_findings(session, &mut plan).await;
        Ok(plan)
    }

    /// Changes the proposed version so that it removes `orphans`, running services that the folder
    /// no longer declares. They are removed even if the command names only other services.
    fn mark_for_removal(&mut self, orphans: Vec<String>) {
        let orphans_to_keep = &mut self.draft.scope.kept_if_undeclared;
        orphans_to_keep.retain(|name| !orphans.contains(name));
        self.draft.scope.removed.extend(orphans);
    }

    /// Requests a plan that takes the folder's files and images into account. Builds and uploads
    /// changed images, except in a dry run. The files are only packed, to be uploaded later.
    ///
    /// If a build still needs the user's consent, the plan is incomplete and has `awaits_build`
    /// set.
    pub async fn upload_images_and_request_plan(
        &mut self,
        session: &mut ClusterSession,
    ) -> Result<Plan, Failure> {
        let mut plan = self.request_plan(session).await?;

        // `draft` holds the configuration to deploy. `intent` says which command is running, and
        // whether it is a dry run.
        let Planner { project, draft, intent, consent, .. } = self;
        let ClusterSession { client, context, out } = session;
        // A rollback returns to a version that the cluster has stored, so it needs no local files
        // or images.
        if intent.command == Command::Rollback {
            return Ok(plan);
        }

        // The first plan says which local files and images the configuration uses. `disco build`
        // needs only the images.
        let is_build_command = intent.command == Command::Build;
        let has_files = !plan.reply.local_files.is_empty() && !is_build_command;
        if has_files {
            self.files = LocalFiles::pack(
                context,
                *out,
                Some((&mut *client, &*project)),
                &plan.reply,
                draft,
            )
            .await?;
        }

        // An image is uploaded only if the cluster lacks it. A cached list of the cluster's images
        // could miss that a colleague has just replaced ours.
        if !plan.reply.local_images.is_empty() {
            reads::refresh_project_state(client, project);
        }

        // A dry run only finds out which images have changed. A real run builds and uploads them.
        let policy = build_policy(intent, consent, context);
        let Outcome { is_any_new, awaits_build, changes } = if intent.is_dry_run {
            local_images::changed(client, context, *out, project, draft, &plan.reply).await?
        } else {
            local_images::send_changed(client, context, *out, project, draft, &plan.reply, policy)
                .await?
        };

        // Plan again, so that the leader takes the packed files and new images into account.
        if has_files || (is_any_new && !is_build_command) {
            plan = self.request_plan(session).await?;
        }
        plan.lines.extend(changes.iter().map(Line::read));
        Ok(Plan { awaits_build, ..plan })
    }

    /// Requests a plan that includes the folder's files, without building images.
    pub async fn with_files(&mut self, session: &mut ClusterSession) -> Result<Plan, Failure> {
        let plan = self.request_plan(session).await?;
        if plan.reply.local_files.is_empty() {
            return Ok(plan);
        }
        let ClusterSession { client, context, out } = session;
        let cluster = Some((client, &self.project));
        self.files = LocalFiles::pack(context, *out, cluster, &plan.reply, &mut self.draft).await?;
        self.request_plan(session).await
    }

    /// Returns `names` and their dependencies, without the project's prefix. This requests a plan,
    /// because only the leader can run cluster.js to find the dependencies. Fails if the cluster
    /// would refuse any of these services.
    pub async fn dependencies(
        mut self,
        session: &mut ClusterSession,
        names: Vec<String>,
    ) -> Result<Vec<String>, Failure> {
        self.draft.choose(names, true);
        self.draft.scope.adds_dependencies = true;
        let chosen = self.request_plan(session).await?.reply.chosen;
        Ok(chosen.keys().map(|name| self.project.short_name(name).into_owned()).collect())
    }

    /// Adds to the plan what the leader does not know, such as folders shared with other programs,
    /// newly opened ports, prices, and changes at the cloud provider.
    ///
    /// This only collects facts. A later step decides whether to warn, ask or refuse.
    pub async fn add_client_findings(&self, session: &mut ClusterSession, plan: &mut Plan) {
        let Planner { project, draft, intent, before: current_status, .. } = self;
        self.add_bind_mount_findings(session, plan).await;

        // The rest matters only if a new version is deployed, which `disco build` never does.
        let will_deploy = !plan.stores_nothing(intent) && plan.reply.error.is_empty();
        if !will_deploy {
            return;
        }

        // The cluster cannot tell which of its earlier options have come from client.js.
        if !plan.kept_options.is_empty() {
            let client = std::fs::read_to_string(session.context.folder.join("client.js"));
            let client = client.unwrap_or_default();
            let words = || client.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
            plan.kept_options.retain(|option| !words().any(|word| word == format!("{option}:")));
        }
        plan.is_remote = session.context.remote_cluster().is_some();
        plan.opened_ports = origin::opened_ports(draft, &plan.reply, current_status);
        // Note if the plan replaces a version that this folder has never seen, such as a
        // colleague's.
        plan.unseen_version_warning = self.unseen_version_warning(session, plan).await;

        // Note if the plan replaces every service that the project has now.
        let deployed_services =
            rollout::scope::declared(current_status, project).map(|service| service.name.as_str());
        plan.replaces_all_services = plan.replaces(deployed_services);
        plan.price =
            plan.reply.nodes_max.map(|nodes| provider::highest_price(&session.context, nodes));

        // A firewall that is too full already must not block a deploy that opens no further port.
        let wanted_ports = plan.reply.open_ports.as_ref();
        if !ports::wanted(wanted_ports)
            .is_subset(&ports::wanted(current_status.open_ports.as_ref()))
        {
            plan.firewall_overflow = provider::firewall_overflow(&session.context, wanted_ports);
        }

        // `disco bootstrap`, which sets the machines up, handles the provider's changes itself.
        let is_bootstrap = matches!(intent.command, Command::Bootstrap | Command::FirstBootstrap);
        if !is_bootstrap {
            add_provider_changes(session, plan);
        }
    }

    /// Records in the plan what the user should know about the folders that the services would
    /// bind-mount on the nodes.
    async fn add_bind_mount_findings(&self, session: &mut ClusterSession, plan: &mut Plan) {
        let ClusterSession { client, context, .. } = session;

        // Ask the nodes whether other programs use these folders. A second writer could destroy the
        // data, which is an error. Store it instead of failing, because some commands ignore it.
        match neighbours::check_plan(client, context, &self.before, &plan.reply).await {
            Ok(harmless_sharing) => plan.shared_folders = harmless_sharing,
            Err(failure) => plan.second_writer_error = Some(failure),
        }

        // A service that was migrated from Docker still mounts the folder that Docker used on the
        // node. List those paths, because the user's local edits to them are not uploaded.
        plan.paths_not_uploaded =
            taken_over::kept_paths(client, context, &self.project, &self.draft).await;
    }

    /// Returns a warning if `plan` would replace a version that this folder has never seen, such as
    /// one that a colleague has deployed.
    async fn unseen_version_warning(
        &self,
        session: &mut ClusterSession,
        plan: &Plan,
    ) -> Option<String> {
        let Planner { project, draft, before, .. } = self;
        let ClusterSession { client, context, .. } = session;
        let has_changes = !plan.lines.is_empty();
        let warning =
            version::unseen(client, context, project, &draft.modules, has_changes).await?;

        // Nothing is lost if git shows that the folder includes the deployed version, as after
        // `git pull`.
        if !origin::folder_includes_deployed_version(context, draft) {
            return Some(warning);
        }

        // That comparison used the version that is in effect. If the cluster has received a newer
        // one that is not in effect yet, the folder may still lack it.
        let script = rollout::script_of(before, project);
        let is_newer_version_pending = script.applied != script.version;
        if is_newer_version_pending { Some(warning) } else { None }
    }

    /// Asks the leader what the draft would change, and returns its answer as a plan.
    ///
    /// If the leader cannot read an image for lack of a valid login, offers to store the user's
    /// Docker login in the cluster, and asks again.
    pub async fn request_plan(&mut self, session: &mut ClusterSession) -> Result<Plan, Failure> {
        let mut offered_registries = BTreeSet::new();
        loop {
            let request = build_plan_request(&mut session.client, &self.project, &self.draft).await;
            let mut request = request.context(CANNOT)?;
            request.rollback = self.intent.command == Command::Rollback;
            request.version = self.intent.returns_to;
            let error_context = if request.rollback { CANNOT_RETURN } else { CANNOT };
            let reply = session.client.plan(request).await.map_err(|error| {
                refusal::explain(error, error_context, &self.project, &self.draft.modules)
            })?;

            // One command requests several plans, so print the script's output only when it
            // changes.
            if reply.output != self.last_script_output {
                crate::commands::projects::eval::show_output(session.out, &reply.output);
                self.last_script_output.clone_from(&reply.output);
            }

            let is_rollback = self.intent.command == Command::Rollback;
            if !is_rollback && moved_tags::hold(&mut self.draft, &reply, session.out) {
                continue;
            }

            // Offer each missing login only once, and plan again only if it was stored.
            let registry = &reply.registry_without_login;
            let should_offer = !registry.is_empty() && offered_registries.insert(registry.clone());
            let has_stored_login = should_offer && self.offer_login(session, registry).await?;
            if !has_stored_login {
                return self.validate_reply(reply);
            }
        }
    }

    /// Offers to store this machine's Docker login for `registry` as a secret in the cluster, so
    /// that the nodes can pull private images. Returns whether it was stored.
    ///
    /// Nothing is offered in a dry run, or if this machine has no such login that lasts.
    async fn offer_login(
        &mut self,
        session: &mut ClusterSession,
        registry: &str,
    ) -> Result<bool, Failure> {
        let login = if self.intent.is_dry_run { None } else { docker_logins::find(registry) };
        let login = login.unwrap_or_default();
        let Some((user, password)) = login.split_once(':') else { return Ok(false) };
        if docker_logins::is_short_lived(user, password) {
            session.out.say(plain(&format!(
                "your `docker login` at {registry} expires within hours, so the cluster needs \
                 another one, such as a service account's key or a personal access token"
            )));
            return Ok(false);
        }
        // Build the question for the user. Some commands, such as a rollback, never ask it.
        let Some(question) = guards::login(registry, user, &self.intent) else { return Ok(false) };

        // The client caches the cluster's replies in a "read group". End it, because the user may
        // take long to answer, and the replies would be outdated by then.
        session.client.end_read_group();
        if !self.consent.accepts(&question).await? {
            // The user has declined, or there is no terminal on which to ask. The message is meant
            // for the second case, but is printed in both.
            session.out.say(plain(&format!(
                "on a terminal, `disco` offers to give the cluster your `docker login` as {user} at \
                 {registry}"
            )));
            return Ok(false);
        }
        let secret =
            v1::SecretSet { name: format!("registry/{registry}"), value: login.into_bytes() };
        let result = session.client.change(&self.project, Change::SecretSet(secret)).await;
        result.map(|_| true).context("cannot store the login")
    }

    /// Converts the leader's reply into a plan, and checks that the command can continue with it.
    ///
    /// # Errors
    /// cluster.js has failed, or a service on the command line does not exist.
    fn validate_reply(&self, mut reply: v1::PlanReply) -> Result<Plan, Failure> {
        // An orphan is a running service that the folder no longer declares. The leader mistakes
        // the services of inactive Compose profiles for orphans, so remove its warnings about
        // those.
        self.drop_false_orphan_lines(&mut reply);

        let mut plan = Plan::new(reply);
        // Commands like `disco up` use brief output by default.
        if compact::is_on() {
            plan.shorten();
        }

        // If cluster.js has thrown an error, `script_error` is `Some`. `check_not_refused` then
        // fails for most commands, but lets an emergency rollback continue.
        let script_error = guards::failed_script(&plan, &self.intent);
        self.consent.check_not_refused(script_error.as_slice())?;

        self.check_selected_services_exist(&plan)?;
        Ok(plan)
    }

    /// Removes the lines that wrongly warn of a volume shared with an orphan, a running service
    /// that the folder no longer declares. The leader does not see a Compose file's inactive
    /// profiles, so it mistakes their services for orphans.
    fn drop_false_orphan_lines(&self, reply: &mut v1::PlanReply) {
        let services_of_all_profiles = &self.draft.modules.stack_services;
        reply.changes.retain(|change| match Line::read(change).orphan_sharing_volume() {
            Some(supposed_orphan) => !services_of_all_profiles.contains_key(&supposed_orphan),
            None => true,
        });
    }

    /// Fails if the user has named a service that is not in the plan.
    fn check_selected_services_exist(&self, plan: &Plan) -> Result<(), Failure> {
        let is_planned = |name: &str| {
            plan.reply.chosen.keys().any(|full_name| self.project.short_name(full_name) == name)
        };
        match self.draft.scope.only.iter().find(|name| !is_planned(name)) {
            Some(name) => Err(self.draft.modules.no_service(name)),
            None => Ok(()),
        }
    }
}

/// Adds to the plan what must change at the cloud provider: the firewall's open ports, and the
/// largest disk that the nodes may create. Also records drift, that is, changes that were made to
/// the provider's resources outside of Disco. If the provider does not answer, this only warns.
fn add_provider_changes(session: &ClusterSession, plan: &mut Plan) {
    let (context, out) = (&session.context, session.out);
    let required_disks = plan.reply.disks;
    let disk_change = provider::disk_change_or_warning(context, out, required_disks);
    let port_changes =
        provider::port_changes_or_warning(context, out, plan.reply.open_ports.as_ref());
    plan.lines.extend(port_changes.iter().chain(&disk_change).map(Line::read));
    plan.disks = if disk_change.is_some() { required_disks } else { None };
    plan.drift = provider::drift_or_warning(context, out);
}

/// Decides whether images may be built, and whether the user must agree before a node builds one.
/// That needs consent only if the node would run the build as root.
fn build_policy(intent: &Intent, consent: &Consent, context: &Context) -> BuildPolicy {
    if intent.skips_builds {
        return BuildPolicy::Never;
    }

    // A `Guard` is a safety check, and has a `level` only for the commands that it applies to. For
    // example, `disco bootstrap` never asks about builds.
    let command_asks_about_builds = Guard::NodeBuild.level(intent.command).is_some();
    if consent.allows_build() || !command_asks_about_builds {
        return BuildPolicy::Anywhere;
    }

    // Do not interrupt the user just to ask about a build on their own machine. `disco apply` asks
    // for confirmation anyway, so it can include the build in that question.
    if is_own_machine(context) && intent.command != Command::Apply {
        return BuildPolicy::Anywhere;
    }
    BuildPolicy::AskForNodes
}

/// Returns whether the cluster's nodes run on the user's own machine. A node that is reached with
/// `--socket` does not count, because it may be a server.
fn is_own_machine(context: &Context) -> bool {
    context.socket.is_none() && context.remote_cluster().is_none()
}
