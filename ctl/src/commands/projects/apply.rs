//! `disco apply`: sends cluster.js to the cluster, and waits until the declared services are
//! running.

use super::{deploy, history, overwritten_files, plan, selection};
use crate::{
    cluster::{
        client::{CallError, Client},
        local_files::LocalFiles,
        local_images::send_changed_if,
        rollout::{self, Wait, scope},
        taken_over, version,
    },
    commands::{cluster::backup_file, session::ClusterSession},
    compose::script::OPTIONS_OF_KIND_10,
    folder::{context::Context, modules::Modules},
    provider,
    render::{json, plan as difference},
    terminal::{
        message::{Exit, Failure},
        out::Out,
        progress::Progress,
        prompt::ask,
        text::Paint,
    },
};
use disco_model::{
    base::codec,
    problem::Problem,
    projects::{
        builds::PlannedBuilds, plan_line::PlannedChange, project::ProjectName, scope::PullPolicy,
    },
};
use proto::v1::{self, project_write::Change};
use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _},
};

const CANNOT: &str = "cannot apply";

pub async fn run(
    mut session: ClusterSession,
    yes: bool,
    waits: bool,
    overwrites: bool,
) -> Result<Exit, Failure> {
    let modules = session.modules().await?;
    run_with(&mut session, modules, ApplyStyle { waits, overwrites, ..ApplyStyle::default() }, yes)
        .await
        .map(|_| Exit::Done)
}

/// What differs between `disco apply` and the commands of Compose.
pub struct ApplyStyle {
    /// The command waits for these services and for those that they need, beside what it changes.
    /// `None`: for all that the modules concern.
    pub named: Option<Vec<String>>,
    /// Which changes need a question.
    pub asks: fn(&v1::PlannedChange) -> bool,
    /// Whether failed services that this apply leaves unchanged get one more attempt.
    pub retries: bool,
    pub waits: bool,
    pub overwrites: bool,
    /// The script is loaded again even if nothing has changed.
    pub reloads: bool,
    /// It is a step of another command: it prints no document, and stores no version that changes
    /// nothing.
    pub is_step: bool,
}

impl Default for ApplyStyle {
    fn default() -> ApplyStyle {
        ApplyStyle {
            named: None,
            asks: |_| true,
            retries: false,
            waits: true,
            overwrites: false,
            reloads: true,
            is_step: false,
        }
    }
}

pub struct Applied {
    /// Of the version; 0: none was stored.
    pub index: u64,
    pub modules: Modules,
}

/// Like `is_weighty`, for a person who has asked to remove services.
pub fn loses_data(change: &v1::PlannedChange) -> bool {
    let read = change.coded.as_ref().and_then(|coded| PlannedChange::read(&coded.into()));
    difference::is_weighty(change)
        && !matches!(read, Some(PlannedChange::ServiceRemoved { lost: None, .. }))
}

pub async fn run_with(
    session: &mut ClusterSession,
    modules: Modules,
    style: ApplyStyle,
    yes: bool,
) -> Result<Applied, Failure> {
    let mut apply = Apply::plan(session, modules, style, yes).await?;
    apply.ask(session, yes).await?;
    let sent = apply.send(session).await?;
    apply.wait(session, sent).await
}

/// One apply, from its plan on.
pub struct Apply {
    project: ProjectName,
    modules: Modules,
    style: ApplyStyle,
    planned: v1::PlanReply,
    files: LocalFiles,
    /// The plan to which the person has agreed along with a build.
    agreed: Option<Vec<v1::PlannedChange>>,
    /// The lines that the person has seen, and the one among them that changes the nodes' role.
    shown: Vec<v1::PlannedChange>,
    role: Option<v1::PlannedChange>,
}

pub struct Sent {
    /// `None`: no version was stored.
    pub index: Option<u64>,
    before: v1::Status,
    /// This is a commit, and the version in force was that of one which has not been deployed.
    follows_attempt: bool,
}

impl Apply {
    /// Also builds and sends the images, without which the plan is not complete.
    pub async fn plan(
        session: &mut ClusterSession,
        mut modules: Modules,
        style: ApplyStyle,
        yes: bool,
    ) -> Result<Apply, Failure> {
        let project = session.project()?;
        if session.context.is_local_run {
            // An earlier release would follow what the script says about the server.
            let status = session.client.status(true).await.map_err(|e| e.failure(CANNOT))?;
            selection::must_know(&status, "--local").map_err(|failure| {
                failure.hint("run `disco --local upgrade`, and then the same with --finish")
            })?;
        }
        if !style.is_step {
            modules.warn(session.out);
            warn_of_old_cluster(session, &modules).await;
        }
        let mut planned =
            plan::ask_with_logins(&mut session.client, session.out, &project, &modules).await?;
        let files = LocalFiles::pack(&session.context, session.out, &planned, &mut modules).await?;
        let (context, out) = (&session.context, session.out);
        let mut agreed = None;
        let may_build = async |client: &mut Client| {
            if yes {
                return Ok(true);
            }
            let planned = plan::ask(client, &project, &modules).await?;
            let (shown, _) = review(context, out, &modules, &planned)?;
            let what = if shown.is_empty() {
                "the new image".to_owned()
            } else {
                out.say(difference::lines(&shown, Paint::stderr()).trim_end());
                difference::summary(&shown)
            };
            agreed = Some(shown);
            if context.remote_cluster().is_some() {
                say_opened_ports(client, out, &planned).await?;
            }
            ask(out, false, &format!("Build on a node, and apply {what}?")).await
        };
        let client = &mut session.client;
        if send_changed_if(client, context, out, &project, &modules, &planned, may_build).await?
            || !planned.local_files.is_empty()
        {
            planned = plan::ask(client, &project, &modules).await?;
        }
        // `--yes` removes the orphan of a renamed service, also if the command names services.
        let orphans: Vec<String> =
            planned.changes.iter().filter_map(plan::sharing_orphan).collect();
        if yes && !orphans.is_empty() {
            modules.scope.stay.retain(|name| !orphans.contains(name));
            modules.scope.removed.extend(orphans);
            planned = plan::ask(client, &project, &modules).await?;
        }
        Ok(Apply { project, modules, style, planned, files, agreed, shown: Vec::new(), role: None })
    }

    /// Whether an administrator changes where backups go.
    fn names_place(&self) -> bool {
        let builds = codec::decode::<PlannedBuilds>(&self.planned.node_builds);
        let mut changes = self
            .planned
            .changes
            .iter()
            .filter_map(|change| PlannedChange::read(&change.coded.as_ref()?.into()));
        builds.is_ok_and(|builds| builds.is_admin)
            && changes.any(|change| matches!(change, PlannedChange::CopiesChanged { .. }))
    }

    pub fn changes(&self) -> &[v1::PlannedChange] {
        &self.planned.changes
    }

    /// A new image may migrate data for good. After a no, the rest is applied without it.
    pub async fn ask_about_tags(&mut self, session: &mut ClusterSession) -> Result<(), Failure> {
        let mut users = BTreeMap::<String, Vec<String>>::new();
        for (service, tag) in BTreeMap::from_iter(self.planned.moved_tags.clone()) {
            users.entry(tag).or_default().push(service);
        }
        for (tag, services) in users {
            let services = services.join(" and ");
            let question = format!("{tag} is a newer image now. Run it on the data of {services}?");
            if !ask(session.out, false, &question).await? {
                session.out.say(
                    "it stays as it is; with `pull_policy: missing`, only `disco pull` moves it",
                );
                self.modules.scope.pull_policies.insert(tag, PullPolicy::Never);
                self.planned = plan::ask(&mut session.client, &self.project, &self.modules).await?;
            }
        }
        Ok(())
    }

    fn stores_nothing(&self) -> bool {
        self.style.is_step && self.planned.changes.is_empty()
    }

    /// Shows the plan, and asks if it needs a yes.
    pub async fn ask(&mut self, session: &mut ClusterSession, yes: bool) -> Result<(), Failure> {
        plan::check_writers(session, &self.planned).await?;
        if self.stores_nothing() {
            return Ok(());
        }
        (self.shown, self.role) =
            review(&session.context, session.out, &self.modules, &self.planned)?;
        let Apply { project, modules, style, planned, agreed, shown, .. } = &*self;
        // An earlier release does not compare secrets.
        let has_unseen_secrets = !planned.knows_versions && !modules.secrets.is_empty();
        if has_unseen_secrets {
            let names = modules.secrets.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
            session.out.say(format!(
                "this sets the secrets of the Compose files: {names}; a service restarts if one of \
                 its secrets changes"
            ));
        }
        let question = if shown.is_empty() {
            let reload = if style.reloads { "; loading the script again" } else { "" };
            session.out.say(format!("nothing to change{reload}"));
            if has_unseen_secrets { "Set these secrets?" } else { "Apply this folder?" }.to_owned()
        } else {
            session.out.say(difference::lines(shown, Paint::stderr()).trim_end());
            format!("Apply {}?", difference::summary(shown))
        };
        let is_open =
            |change| (style.asks)(change) && !agreed.as_ref().is_some_and(|it| covers(it, change));
        let mut must_ask = shown.iter().any(is_open) || shown.is_empty() && has_unseen_secrets;
        if !yes && agreed.is_none() && session.is_remote_at_terminal() {
            must_ask |= say_opened_ports(&mut session.client, session.out, planned).await?;
            must_ask |= shown.iter().any(difference::changes_secret);
        }
        for name in &modules.variables.emptied {
            session.out.say(format!(
                "warning: the empty line `{name}=` clears the stored value; without it, that stays"
            ));
            must_ask = true;
        }
        let has_changes = !planned.changes.is_empty();
        if let Some(unseen) =
            version::unseen(&mut session.client, &session.context, project, modules, has_changes)
                .await
        {
            session.out.say(format!("warning: {unseen}"));
            // A script often runs in a new checkout, which has seen nothing.
            must_ask |= io::stdin().is_terminal();
        }
        if must_ask && !ask(session.out, yes, &question).await? {
            return Err(Failure::negative("nothing was applied"));
        }
        Ok(())
    }

    pub async fn send(&mut self, session: &mut ClusterSession) -> Result<Sent, Failure> {
        let before = session.client.status(false).await.map_err(|e| e.failure(CANNOT))?;
        let follows_attempt =
            is_commit() && has_open_attempt(&mut session.client, &self.project, &before).await?;
        if self.stores_nothing() {
            return Ok(Sent { index: None, before, follows_attempt });
        }
        let Apply { project, modules, planned, files, role, .. } = self;
        // Give only the permissions that the user has seen. Give them first, because IAM needs some
        // seconds to spread them.
        provider::make_bucket(&session.context, session.out, &planned.changes)?;
        if let Some(disks) = role.as_ref().and(planned.disks) {
            provider::permit_disks(&session.context, session.out, disks);
        }
        std::mem::take(files).send(&mut session.client, session.out, project).await?;
        let client = &mut session.client;
        let mut repeated = None;
        if !self.style.reloads {
            let script = rollout::script_of(&before, project);
            repeated = version::repeated(client, project, modules, planned, &script).await;
        }
        let index = match repeated {
            Some(index) => index,
            None => version::send(client, project, modules, planned).await.map_err(not_stored)?,
        };
        session.note_pushed(modules);
        version::note_seen(&mut session.client, &session.context, session.out, project, None).await;
        Ok(Sent { index: Some(index), before, follows_attempt })
    }

    /// Waits as far as the command asks for it, and says the result.
    pub async fn wait(
        mut self,
        session: &mut ClusterSession,
        sent: Sent,
    ) -> Result<Applied, Failure> {
        let words = if self.style.waits {
            self.until_running(session, &sent).await?;
            "applied".to_owned()
        } else {
            retry_ports(session, &self.project, &sent.before).await?;
            provider::change_ports(&session.context, session.out, self.planned.open_ports.as_ref());
            provider::repair_or_warning(&session.context, session.out);
            format!("sent {} to the cluster", self.modules.summary())
        };
        let index = sent.index.unwrap_or(0);
        if !self.style.is_step {
            let changes: Vec<_> = self.shown.iter().map(json::planned).collect();
            done(session, &serde_json::json!({ "index": index, "changes": changes }), &words)?;
        }
        Ok(Applied { index, modules: self.modules })
    }

    async fn until_running(
        &mut self,
        session: &mut ClusterSession,
        sent: &Sent,
    ) -> Result<(), Failure> {
        let project = &self.project.clone();
        let progress = Progress::new(session.out);
        let tell = |words: &str| progress.line(words);
        let Some(index) = sent.index else {
            let wait = self.awaited(sent, &sent.before);
            return rollout::until_settled(&mut session.client, &wait, tell).await.map(drop);
        };
        let status = rollout::until_loaded(&mut session.client, project, index).await?;
        session.remember(&status).await;
        progress.line(format!("loaded {}", self.modules.summary()));
        provider::change_ports(&session.context, session.out, status.open_ports.as_ref());
        retry_ports(session, project, &status).await?;
        if self.names_place() {
            backup_file::offer_passphrase(&mut session.client, session.out).await;
        }
        let wait = Wait { version: Some((project, index)), ..self.awaited(sent, &status) };
        let mut rolled = rollout::until_settled(&mut session.client, &wait, tell).await;
        // Repair the provider's resources after the rollout, even if that has failed.
        provider::repair_or_warning(&session.context, session.out);
        let status = match &rolled {
            Ok(status) => status.clone(),
            Err(failure) => session.client.status(false).await.map_err(|_| failure.clone())?,
        };
        if rollout::script_of(&status, project).failed.is_some() {
            provider::change_ports(&session.context, session.out, status.open_ports.as_ref());
        }
        let held = overwritten_files::of(project, &status);
        if is_commit() || held.is_empty() {
            for held in &held {
                session.out.say(format!("warning: {}", overwritten_files::describe(held)));
            }
        } else {
            // A service may have failed just because it lacks its new files.
            if let Err(failure) = &rolled {
                session.out.say(format!("warning: {}", failure.in_one_line()));
            }
            let Apply { modules, planned, style, .. } = self;
            rolled = overwritten_files::settle(
                session,
                project,
                modules,
                planned,
                held,
                style.overwrites,
                &wait,
            )
            .await;
        }
        let status = rolled?;
        warn_of_the_rest(session.out, project, &status);
        until_removed(session, project, &sent.before, &status).await
    }

    /// `status`: with the new version in force.
    fn awaited(&self, sent: &Sent, status: &v1::Status) -> Wait<'static> {
        let Apply { project, modules, style, .. } = self;
        let mut names = match &style.named {
            _ if is_commit() => unfinished(project, &sent.before, sent.follows_attempt),
            Some(named) => {
                let named: Vec<String> = named.iter().map(|name| project.full_name(name)).collect();
                scope::with_needed(status, &named)
            }
            None => scope::of_project(status, project),
        };
        names.retain(|name| modules.concerns(&project.short_name(name)));
        let mut wait = Wait::after_change(project, &sent.before, status, names.clone());
        if style.named.is_some() && status.knows_conditions {
            let is_optional = |name: &&String| {
                modules.concerns(&project.short_name(name)) && !names.contains(name)
            };
            wait.optional = wait.changed.iter().filter(is_optional).cloned().collect();
        }
        Wait { retries: style.retries, ..wait }
    }
}

/// Returns whether the plan opens any.
async fn say_opened_ports(
    client: &mut Client,
    out: Out,
    planned: &v1::PlanReply,
) -> Result<bool, Failure> {
    let status = client.status(true).await.map_err(|e| e.failure(CANNOT))?;
    let opened = difference::opened_ports(&status, planned);
    if !opened.is_empty() {
        out.say(format!("this opens {} to everybody", opened.join(", ")));
    }
    Ok(!opened.is_empty())
}

/// An earlier release skips these parts of a Compose file.
async fn warn_of_old_cluster(session: &mut ClusterSession, modules: &Modules) {
    let mut services = modules.stacks.iter().flat_map(|stack| &stack.services);
    let is_concerned = modules.concerned_images().any(|image| image.policy.is_some())
        || !modules.scope.published.is_empty()
        || services
            .any(|(_, options)| OPTIONS_OF_KIND_10.iter().any(|it| options.contains_key(*it)));
    if is_concerned
        && let Ok(status) = session.client.status(true).await
        && let Err(failure) =
            selection::must_know(&status, "`pull_policy`, a shared tmpfs, or unsetting a variable")
    {
        session.out.say(format!("warning: {}; `disco upgrade` mends that", failure.what()));
    }
}

/// Waits for the end of the services that the project has lost between the two statuses.
async fn until_removed(
    session: &mut ClusterSession,
    project: &ProjectName,
    before: &v1::Status,
    status: &v1::Status,
) -> Result<(), Failure> {
    let ending = scope::declared(before, project)
        .filter(|service| status.ending_services.contains(&service.name));
    let removed = v1::Status { services: ending.cloned().collect(), ..Default::default() };
    if removed.services.is_empty() {
        return Ok(());
    }
    let left = |status: &v1::Status| {
        selection::ending_tasks(status, |name| scope::find(&removed, name).is_some())
    };
    selection::until_ended(session, &removed, left).await
}

/// Whether the task of `cluster.deploy` runs this command. Nobody answers its questions, and its
/// failure takes the commit back.
fn is_commit() -> bool {
    std::env::var_os(version::COMMIT_VARIABLE).is_some()
}

async fn has_open_attempt(
    client: &mut Client,
    project: &ProjectName,
    status: &v1::Status,
) -> Result<bool, Failure> {
    let Some(number) = rollout::script_of(status, project).number else { return Ok(false) };
    let deploy =
        deploy::requests::read(client, project, false).await.map_err(|e| e.failure(CANNOT))?;
    let versions = history::read(client, project, false).await?;
    let commit = versions
        .into_iter()
        .find(|version| version.number == number)
        .and_then(|version| version.commit);
    Ok(commit.is_some() && commit != deploy.deployed)
}

/// What a commit answers for beside its changes: what a commit that has failed or was cut short has
/// left behind. Any other service that was broken before is not its fault.
fn unfinished(project: &ProjectName, before: &v1::Status, follows_attempt: bool) -> Vec<String> {
    let in_force = rollout::script_of(before, project).number;
    // After an undo, a service may have stayed at the failed version.
    let unproven = scope::declared(before, project).filter(|service| {
        !service.has_worked && (follows_attempt || service.project_version != in_force)
    });
    unproven.map(|service| service.name.clone()).collect()
}

/// Names the project's troubles that have not made the command fail.
fn warn_of_the_rest(out: Out, project: &ProjectName, status: &v1::Status) {
    crate::cluster::mirrors::warn_of_postponed(out, status, |name| project.owns(name));
    for problem in ports_in_use(project, status) {
        out.say(format!("warning: {problem}"));
    }
    let troubled =
        scope::declared(status, project).filter(|service| service.condition().trouble().is_some());
    let names: Vec<&str> = troubled.map(|service| service.name.as_str()).collect();
    if !names.is_empty() {
        let names = names.join(", ");
        out.say(format!(
            "warning: other services do not run as declared: {names}; see `disco status`"
        ));
    }
}

/// Says what a person must know beside the lines of a plan. Returns those lines, and the one among
/// them that changes the nodes' role.
fn review(
    context: &Context,
    out: Out,
    modules: &Modules,
    planned: &v1::PlanReply,
) -> Result<(Vec<v1::PlannedChange>, Option<v1::PlannedChange>), Failure> {
    plan::warn(out, planned);
    modules.check_protections(out, |service| !plan::is_added(&planned.changes, service))?;
    let role = provider::disk_change_or_warning(context, out, planned.disks);
    let ports = provider::port_changes_or_warning(context, out, planned.open_ports.as_ref());
    let drift = provider::drift_or_warning(context, out);
    drift.iter().for_each(|line| out.say(format!("drift: {line}")));
    plan::say_reads(out, modules);
    provider::say_highest_price(context, out, planned);
    Ok(([&planned.changes[..], &ports, role.as_slice()].concat(), role))
}

/// Whether a yes to the plan before a build holds for this line of the plan after it. The new image
/// changes the lines of its services, but it may also lose data, like that of a `VOLUME`.
fn covers(agreed: &[v1::PlannedChange], change: &v1::PlannedChange) -> bool {
    agreed.contains(change) || !difference::is_weighty(change)
}

fn ports_in_use(project: &ProjectName, status: &v1::Status) -> impl Iterator<Item = Problem> {
    let problems = status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()));
    problems.filter(
        |problem| matches!(problem, Problem::PortInUse { service, .. } if project.owns(service)),
    )
}

/// A node that has found a public port in use tries it again only when a person asks.
async fn retry_ports(
    session: &mut ClusterSession,
    project: &ProjectName,
    status: &v1::Status,
) -> Result<(), Failure> {
    if !is_commit() && ports_in_use(project, status).next().is_some() {
        session
            .out
            .say("trying the public ports again that were in use; `disco status` shows the result");
        session
            .client
            .change(project, Change::PortsRetry(v1::Done {}))
            .await
            .map_err(|e| e.failure(CANNOT))?;
    }
    Ok(())
}

fn not_stored(error: CallError) -> Failure {
    let is_open = error.is_unanswered();
    let failure = error.failure(CANNOT);
    if is_open {
        failure.because(
            "the cluster may have got this version nevertheless; `disco history` shows that",
        )
    } else {
        failure
    }
}

/// `disco apply --rollback`: brings back the version with this number, or else the one that was in
/// force before the present one.
pub async fn rollback(
    mut session: ClusterSession,
    number: Option<u32>,
    yes: bool,
    wait: bool,
) -> Result<Exit, Failure> {
    let what = "cannot return to the previous modules";
    let project = session.project()?;
    let before = rollout::script_of(
        &session.client.status(false).await.map_err(|e| e.failure(what))?,
        &project,
    )
    .version;
    if before == 0 {
        return Err(Failure::negative(what)
            .because(format!("no modules were ever applied to project `{project}`")));
    }
    let asked = v1::PlanRequest {
        rollback: true,
        version: number,
        project: project.name().to_owned(),
        ..Default::default()
    };
    let mut reply = session.client.plan(asked).await.map_err(|e| e.failure(what).into_no())?;
    reply.changes.retain(|change| change.sign != plan::LATER);
    // The write names the version, so that an apply in the meantime does not change where it leads.
    let number = match number {
        Some(_) if !reply.knows_versions => {
            return Err(Failure::negative(what).because(history::TOO_OLD));
        }
        None if reply.knows_versions => {
            history::previous(&history::read(&mut session.client, &project, false).await?)
        }
        number => number,
    };
    for record in taken_over::read_all(&mut session.client, &project).await.unwrap_or_default() {
        record.check_has_data().map_err(|e| e.failure(what))?;
    }
    plan::check_writers(&mut session, &reply).await?;
    plan::warn(session.out, &reply);
    provider::say_highest_price(&session.context, session.out, &reply);
    let role = provider::disk_change_or_warning(
        &session.context,
        session.out,
        if reply.error.is_empty() { reply.disks } else { None },
    );
    if reply.error.is_empty() {
        reply.changes.extend(role.clone());
        reply.changes.extend(provider::port_changes_or_warning(
            &session.context,
            session.out,
            reply.open_ports.as_ref(),
        ));
        session.out.say(match reply.changes.is_empty() {
            true => "the declarations stay the same".to_owned(),
            false => difference::lines(&reply.changes, Paint::stderr()).trim_end().to_owned(),
        });
    } else {
        // Only warn that the plan has failed. A user who asks for a rollback is already in trouble,
        // and must be able to roll back without a plan.
        session.out.say(format!(
            "warning: cannot find out what would change: {}",
            crate::terminal::text::plain(&reply.error)
        ));
    }
    let question = number.map_or("Return to the previous modules?".to_owned(), |number| {
        format!("Return to version {number}?")
    });
    let words = number.map_or("the previous modules are in force again".to_owned(), |number| {
        format!("version {number} is in force again")
    });
    if !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was changed"));
    }
    // The bucket of an earlier version usually exists, and the role keeps its permission.
    if reply.error.is_empty()
        && let Err(failure) = provider::make_bucket(&session.context, session.out, &reply.changes)
    {
        session.out.say(format!("warning: {}", failure.in_one_line()));
    }
    if let Some(disks) = role.and(reply.disks) {
        provider::permit_disks(&session.context, session.out, disks);
    }
    let back = number.map_or(Change::ModulesRollback(v1::ModulesRollback {}), |version| {
        Change::ReturnTo(v1::ReturnTo { version, base: None })
    });
    let earlier = session.client.status(false).await.map_err(|e| e.failure(what))?;
    let written = session.client.change(&project, back).await.map_err(|e| e.failure(what))?;
    version::note_seen(&mut session.client, &session.context, session.out, &project, None).await;
    let document = serde_json::json!({ "index": written.index, "changes": reply.changes.iter().map(json::planned).collect::<Vec<_>>() });
    if !wait {
        // A failed plan has no list of open ports, so leave the ports unchanged in that case.
        if reply.error.is_empty() {
            provider::change_ports(&session.context, session.out, reply.open_ports.as_ref());
        }
        return done(&session, &document, &words);
    }
    let progress = Progress::new(session.out);
    let version = rollout::script_of(
        &session.client.status(false).await.map_err(|e| e.failure(what))?,
        &project,
    )
    .version;
    let status = rollout::until_loaded(&mut session.client, &project, version).await?;
    progress.line(number.map_or("loaded the previous modules".to_owned(), |number| {
        format!("loaded version {number} again")
    }));
    provider::change_ports(&session.context, session.out, status.open_ports.as_ref());
    let wait = Wait {
        version: Some((&project, version)),
        ..Wait::after_change(&project, &earlier, &status, scope::of_project(&status, &project))
    };
    let status =
        rollout::until_settled(&mut session.client, &wait, |words| progress.line(words)).await?;
    overwritten_files::of(&project, &status).iter().for_each(|held| {
        session.out.say(format!("warning: {}", overwritten_files::describe(held)))
    });
    done(&session, &document, &(words + &rollout::restored::exceptions(&status, &project)))
}

fn done(
    session: &ClusterSession,
    document: &serde_json::Value,
    words: &str,
) -> Result<Exit, Failure> {
    if session.out.json {
        session.out.document(document)?;
    } else {
        session.out.say(words);
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_yes_before_a_build_covers_its_image_but_no_loss_that_was_not_shown() {
        let changed = |lost: Option<&str>| {
            proto::wire::to_proto::planned(&PlannedChange::ServiceChanged {
                service: "web".into(),
                options: vec!["image".into()],
                changes: Vec::new(),
                notes: Vec::new(),
                lost: lost.map(str::to_owned),
            })
        };
        assert!(covers(&[], &changed(None)));
        assert!(!covers(&[changed(None)], &changed(Some("/data"))));
        assert!(covers(&[changed(Some("/data"))], &changed(Some("/data"))));
    }

    #[test]
    fn a_commit_answers_for_what_it_changes_and_for_what_a_failed_one_has_left() {
        let project = ProjectName::FIRST;
        let service = |name, has_worked| v1::Service {
            has_worked,
            project_version: None,
            ..samples::service(name, 1, "stopped", &[])
        };
        let services = vec![
            service("web", false),
            service("broke", true),
            service("never", false),
            service("other/web", false),
        ];
        let before = v1::Status { services, ..samples::status() };
        let mut status = before.clone();
        status.services[0].version += 1;
        let wait =
            Wait::after_change(&project, &before, &status, unfinished(&project, &before, true));
        assert_eq!(wait.changed, ["web"]);
        assert_eq!(wait.unchanged, ["never"]);
        assert!(unfinished(&project, &before, false).is_empty());
    }
}
