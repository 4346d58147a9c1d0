//! A command's connection to the cluster, and the reply handling that all commands share.

use crate::{
    args::GlobalFlags,
    cluster::client::{CallError, Client, ManagerList},
    cluster::variables,
    folder::{
        context::Context,
        modules,
        modules::{Draft, Modules},
        upload_history::UploadHistory,
    },
    terminal::{
        compact,
        message::{Exit, Failure, FailureContext as _},
        names,
        out::Out,
    },
};
use disco_model::projects::project::ProjectName;
use proto::{Spawner, v1};

pub struct ClusterSession {
    pub out: Out,
    pub context: Context,
    pub client: Client,
}

impl ClusterSession {
    /// Opens a session with the cluster that the global flags select.
    ///
    /// # Errors
    /// The folder does not exist, or has no cluster.
    pub fn open(
        global: &GlobalFlags,
        out: Out,
        spawner: &Spawner,
    ) -> Result<ClusterSession, Failure> {
        let context = Context::new(global)?;
        let client = Client::open(&context, spawner)?;
        Ok(ClusterSession { out, context, client })
    }

    /// Returns a second session that shares this one's connections. See [`Client::fork`].
    pub fn fork(&self) -> ClusterSession {
        ClusterSession { out: self.out, context: self.context.clone(), client: self.client.fork() }
    }

    /// The project to which unqualified names such as `web` belong.
    ///
    /// # Errors
    /// The project's name is invalid, or cluster.js cannot be read.
    pub fn project(&self) -> Result<ProjectName, Failure> {
        modules::project(&self.context)
    }

    /// Reads the folder's modules, using the variables stored in the cluster. See
    /// [`variables::modules`].
    pub async fn modules(&mut self) -> Result<Modules, Failure> {
        // If the project cannot be determined, prefer the error from reading all of cluster.js,
        // which is more precise.
        let project = self
            .project()
            .map_err(|error| Modules::outline(&self.context).err().unwrap_or(error))?;
        self.context.call.say_remembered_env_files(self.out);
        variables::modules(&mut self.client, &self.context, &project).await
    }

    /// Reads the folder's modules as a `Draft`, which a command can adjust before it deploys them.
    pub async fn draft(&mut self) -> Result<Draft, Failure> {
        self.modules().await.map(Draft::new)
    }

    /// Returns what this folder's files declare for the command's project. The result is empty if
    /// the command acts on another project, or if the files cannot be read, because most commands
    /// must work while a file is broken.
    pub fn declared(&self) -> Modules {
        match Modules::outline(&self.context) {
            Ok(modules) if self.is_about_folder() => modules,
            _ => Modules::default(),
        }
    }

    /// Returns the error that [`Self::declared`] ignores, if the folder has files for the command's
    /// project.
    pub fn reason_files_are_unreadable(&self) -> Option<Failure> {
        let has_files =
            Modules::are_there(&self.context) || self.context.call.replacement.is_some();
        if has_files && self.is_about_folder() {
            Modules::outline(&self.context).err()
        } else {
            None
        }
    }

    /// Makes later compact output use the short service names from the project's files.
    pub fn shorten_names(&self, status: &v1::Status) {
        if compact::is_on()
            && let Ok(project) = self.project()
        {
            names::learn(self.declared().short_names(&project, &status.services));
        }
    }

    /// Whether the command acts on the folder's own project. False if `--project` names another
    /// one.
    pub fn is_about_folder(&self) -> bool {
        let mut folder = self.context.clone();
        folder.project = None;
        // A project that Compose's `-f` or `-p` selects counts as the folder's own. Otherwise
        // compare with the project that the folder would have without `--project`.
        self.context.call.flags.has_file_or_name_flags() && self.context.call.project.is_some()
            || modules::project(&folder) == self.project()
    }

    /// Resolves a service or task name that the user typed to its full name in the cluster. A
    /// Compose service is named after its stack (Compose's project), so `web` also matches
    /// `blog-web`, or a `container_name`, unless a service has exactly the typed name.
    ///
    /// # Errors
    /// Several stacks have such a service, or no node answers.
    pub async fn service_name(&mut self, typed: &str) -> Result<String, Failure> {
        self.service_name_in(None, typed).await
    }

    /// Like [`Self::service_name`], but saves a request if the caller has just read the cluster's
    /// status, and passes it as `known_status`.
    pub async fn service_name_in(
        &mut self,
        known_status: Option<&v1::Status>,
        typed: &str,
    ) -> Result<String, Failure> {
        let project = self.project()?;
        let declared = self.declared();

        // Strip the number from a task name such as `web.1`.
        let service = typed
            .rsplit_once('.')
            .filter(|(_, number)| number.parse::<u64>().is_ok())
            .map_or(typed, |(service, _)| service);
        // A `container_name` may itself end in a dot and a number, so keep such a name whole.
        let service = if declared.service_of_container(typed).is_some() { typed } else { service };

        // Collect the Compose services that the name could refer to.
        let candidates = declared
            .stack_services
            .iter()
            .filter(|(name, stack)| **name == disco_compose::full_name(stack, service));
        let candidates =
            candidates.map(|(name, _)| name).chain(declared.service_of_container(service));
        let candidates: Vec<&str> = candidates.map(String::as_str).collect();

        // Without the project's Compose files, infer the stack from the deployed services. A name
        // with `/`, like `prod/web`, names its project explicitly, so this folder's files are not
        // used for it. Below, `typed[service.len()..]` is the task's number with its dot, if there
        // is one.
        let full_name = project.full_name(service);
        let lacks_files = typed.contains('/') || declared.stack_services.is_empty();
        if lacks_files && !ProjectName::from_full_name(&full_name).is_first() {
            let status = self.status_to_find(service, known_status).await?;
            return Ok(in_only_stack(&status.services, &full_name).unwrap_or(full_name)
                + &typed[service.len()..]);
        }

        if declared.stack_services.is_empty()
            || typed.contains('/')
            || declared.stack_services.contains_key(service) && candidates.is_empty()
        {
            return Ok(project.full_name(typed));
        }

        // An exact match in the cluster takes precedence over a Compose service.
        let status = self.status_to_find(service, known_status).await?;
        self.shorten_names(&status);
        match candidates[..] {
            _ if status
                .services
                .iter()
                .any(|deployed| deployed.name == project.full_name(service)) =>
            {
                Ok(project.full_name(typed))
            }
            [only] => Ok(project.full_name(only) + &typed[service.len()..]),
            // The Compose files do not declare the service, but it may have been deployed with
            // additional files. Look for it in each stack.
            [] => {
                let mut possible_names = declared
                    .stack_services
                    .values()
                    .map(|stack| project.full_name(&disco_compose::full_name(stack, service)));
                let existing = possible_names
                    .find(|name| status.services.iter().any(|deployed| deployed.name == *name));
                Ok(existing.map_or_else(
                    || project.full_name(typed),
                    |name| name + &typed[service.len()..],
                ))
            }
            _ => Err(Failure::negative(format!("several stacks have a service `{service}`"))
                .hint(format!("name one: {}", candidates.join(", ")))),
        }
    }

    /// Returns the status in which to look for `service`: `known_status`, or else a node's copy.
    async fn status_to_find(
        &mut self,
        service: &str,
        known_status: Option<&v1::Status>,
    ) -> Result<v1::Status, Failure> {
        if let Some(status) = known_status {
            return Ok(status.clone());
        }
        let status = self.client.status(true).await;
        status.with_context(|| format!("cannot find service `{service}`"))
    }

    /// Returns the cluster's status, and how much memory and processor time the nodes use. Users
    /// need the status most when there is no leader. So if the normal read fails, this function
    /// asks a node for its local copy of the status, which may be out of date.
    ///
    /// # Errors
    /// No node answers, or this folder has no access.
    pub async fn look(&mut self) -> Result<(v1::Status, v1::UsageReply), CallError> {
        Ok((self.best_status().await?, self.client.usage().await?))
    }

    /// Returns the leader's status, or else that of any manager.
    ///
    /// # Errors
    /// No manager answers.
    pub async fn best_status(&mut self) -> Result<v1::Status, CallError> {
        let status = match self.client.status(false).await {
            Ok(status) => status,
            Err(error) => self.client.status(true).await.map_err(|_| error)?,
        };
        self.remember(&status).await;
        Ok(status)
    }

    /// Saves the managers' ids and addresses and the stopped instances from `status` in the project
    /// folder. Also renews the client certificate that is stored there, if that is due.
    ///
    /// Commands must call this function, or the certificate eventually expires. An error here is
    /// only a warning, because the command's own request has already succeeded.
    pub async fn remember(&mut self, status: &v1::Status) {
        // A command that talks to a node's local socket uses neither addresses nor a certificate.
        if self.context.socket.is_some() {
            return;
        }
        let managers = ManagerList::of(status).ids;
        if managers.is_empty() {
            return;
        }
        self.client.learn(status);
        if let Err(failure) = self.context.remember(status, &managers, &self.client.addresses()) {
            self.out.say(format!("warning: {}", failure.in_one_line()));
        }
        if let Err(failure) = crate::cluster::identity::renew_if_due(
            &self.context,
            &mut self.client,
            status.ca.as_ref(),
        )
        .await
        {
            self.out.say(format!("warning: {}", failure.in_one_line()));
        }
    }

    /// Records in the folder what it has just deployed: the digest of the modules, the state of
    /// their variables, and the fingerprints of the uploaded files. Later commands compare against
    /// these. An error here is only a warning.
    pub fn note_pushed(&self, draft: &Draft) {
        let modules = &draft.modules;
        if self.context.socket.is_none()
            && let Err(failure) = self
                .context
                .write_pushed(&modules.digest())
                .and_then(|()| variables::remember(&self.context, &self.project()?, modules))
                .and_then(|()| UploadHistory::record(&self.context, &self.project()?, draft))
        {
            self.out.say(format!("warning: {}", failure.in_one_line()));
        }
    }

    /// Prints the result of a change: normally `message`, but with `--json` the change's log index.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn changed(
        &self,
        reply: &v1::WriteReply,
        message: impl AsRef<str>,
    ) -> Result<Exit, Failure> {
        if !self.out.json {
            self.out.say(message);
        }
        at(self.out, reply).map(|()| Exit::Done)
    }
}

/// Guesses the full name of a Compose service when the Compose files are not available. It assumes
/// that the project has only one Compose stack, and derives that stack's name from the `services`.
///
/// The cluster calls such a service `PROJECT/STACK-SERVICE`. For the project `prod` with the stack
/// `shop`, the name `prod/web` becomes `prod/shop-web`. Returns `None` if a service has exactly the
/// requested name, or if the stack has no such service.
fn in_only_stack(services: &[v1::Service], requested: &str) -> Option<String> {
    if services.iter().any(|service| service.name == requested) {
        return None;
    }
    let project = ProjectName::from_full_name(requested);
    let service_name = project.short_name(requested);
    let compose_services =
        services.iter().filter(|service| service.of_compose && project.owns(&service.name));
    let names: Vec<_> = compose_services.map(|service| project.short_name(&service.name)).collect();

    let stack = guess_stack(&project, &names, &service_name)?;
    let with_stack = disco_compose::full_name(stack, &service_name);
    if !names.iter().any(|name| *name == with_stack) {
        return None;
    }
    // Put `PROJECT/` in front again.
    Some(project.full_name(&with_stack))
}

/// Guesses the name of a project's Compose stack from the `names` of its services, which have the
/// form `STACK-SERVICE`. `service` is the service that the user has asked for, such as `web`.
fn guess_stack<'a>(
    project: &'a ProjectName,
    names: &'a [impl AsRef<str>],
    service: &str,
) -> Option<&'a str> {
    let count_with_prefix = |stack: &str| {
        let prefix = format!("{stack}-");
        names.iter().filter(|name| name.as_ref().starts_with(&prefix)).count()
    };

    // A stack is usually named after its project. For the project `my-shop-staging`, try `my`,
    // `my-shop` and the whole name, and take the longest that some service has as its prefix.
    let project_prefixes = project.possible_parents().chain([project.name()]);
    if let Some(stack) = project_prefixes.filter(|stack| count_with_prefix(stack) > 0).last() {
        return Some(stack);
    }

    // Otherwise take what precedes `-web` in a service's name, if all services start with it. That
    // condition keeps the service `admin-web` of the stack `shop` from being mistaken for `web`.
    let suffix = format!("-{service}");
    let mut candidates = names.iter().filter_map(|name| name.as_ref().strip_suffix(&suffix));
    candidates.find(|stack| count_with_prefix(stack) == names.len())
}

/// With `--json`, prints the log index of a change.
///
/// # Errors
/// Standard output cannot be written.
pub fn at(out: Out, reply: &v1::WriteReply) -> Result<(), Failure> {
    if out.json { out.document(&serde_json::json!({ "index": reply.index })) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_found_by_its_name_in_the_compose_file() {
        let names =
            ["a/a-web", "a-x/a-x-web", "a-y/a-web", "b/app-web", "c/c-old-web", "d/d-web", "d/web"];
        let services = names.map(|name| v1::Service {
            name: name.into(),
            of_compose: true,
            ..Default::default()
        });
        let found = |name: &str| {
            in_only_stack(&services, &ProjectName::from_full_name(name).full_name("web"))
        };
        assert_eq!(Vec::from_iter(names.into_iter().filter_map(found)), names[..4]);
    }
}
