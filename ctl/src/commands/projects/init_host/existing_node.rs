//! Handles `disco init --host` on a server that is already a node of a cluster.
//!
//! The user either wants to add another site to that cluster, or is replacing a lost project
//! folder. A site is one application with its own services and data: a project of the cluster, or
//! the services of one Compose file in the cluster's main project.

use crate::{
    cluster::{
        access::Access,
        client::Client,
        identity::{CANNOT_ISSUE, issued},
    },
    folder::context::{ClusterFile, Context},
    install::{machine::Machine, session::Session},
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
        prompt::ask,
        text::plain,
    },
};
use disco_model::{
    base::ids::ClusterId, cluster::admin::AdminScope, projects::project::ProjectName,
    services::service::is_name,
};
use disco_pki::PkiError;
use proto::{Spawner, v1};
use std::time::Duration;

const PROBE_MAX: Duration = Duration::from_secs(15);

/// The node that runs on the server.
pub struct ExistingNode {
    pub cluster: ClusterId,
    cluster_name: Option<String>,
    machine: Machine,
}

impl ExistingNode {
    /// Looks for a node on the server. Returns `None` if there is none, or if that cannot be found
    /// out; `disco up` looks again.
    pub async fn find(session: &Session) -> Option<ExistingNode> {
        // Becoming root may need a password, so do that only if there is a sign of a node.
        let probe = session.run("look for a node", "test -d /etc/disco", Vec::new(), PROBE_MAX);
        if probe.await.ok()?.code != Some(0) {
            return None;
        }
        let machine = Machine::through(session.clone()).await.ok()?;
        let machine_state = machine.look().await.ok()?;
        let cluster = machine_state.cluster?.parse().ok()?;
        Some(ExistingNode { cluster, cluster_name: machine_state.cluster_name, machine })
    }

    /// Returns a sentence that names the node's cluster.
    pub fn description(&self) -> String {
        let name = self.cluster_name.as_ref().map(|name| format!("`{}` ", plain(name)));
        let name = name.unwrap_or_default();
        format!("the server is already a node of the cluster {name}({})", self.cluster)
    }

    /// Returns a name under which the stack can be added without replacing a site. Returns `None`
    /// if the cluster does not answer.
    pub async fn free_name(&self, out: Out, spawner: &Spawner, stack: &str) -> Option<String> {
        let forward = self.machine.forward_socket().await.ok()?;
        let mut client = Client::through_socket(forward.socket().to_owned(), spawner);
        let status = client.status(false).await.ok()?;
        if has_site(&status, stack) {
            out.say(format!(
                "the cluster has a site `{stack}` already; a site that is added under another \
                 name does not get its data"
            ));
        }
        first_free_name(&status, stack)
    }

    /// Asks whether to add the folder to the node's cluster as `project`. If the user agrees, gives
    /// the folder an administrator's certificate of its own, and returns `true`. Does not ask if
    /// the cluster does not answer, or already has a site of that name.
    ///
    /// # Errors
    /// The terminal cannot be read, the node issues no certificate, or a file cannot be written.
    pub async fn offer_to_add_site(
        &self,
        context: &Context,
        out: Out,
        spawner: &Spawner,
        project: &str,
    ) -> Result<bool, Failure> {
        let forward = self.machine.forward_socket().await?;
        let mut client = Client::through_socket(forward.socket().to_owned(), spawner);
        let Ok(status) = client.status(false).await else {
            out.say("the cluster does not answer, so no site can be added now");
            return Ok(false);
        };

        // A new project of the same name would replace that site's services, or run beside them
        // without their data.
        if has_site(&status, project) {
            return Ok(false);
        }

        let question = format!("Add this folder to that cluster as another site, `{project}`?");
        if !ask(out, false, &question).await? {
            return Ok(false);
        }

        let folder_context = with_state_in_project_folder(context);
        let credentials = issue_access(&mut client, project).await?;
        credentials.write(&folder_context)?;
        out.say(format!("this folder has a login now; `disco ca revoke {project}` revokes it"));
        Ok(true)
    }
}

/// Returns a copy of `context` that stores its state, such as credentials, in the project folder's
/// own `.disco/` directory.
///
/// If the user has also started the project on their own machine, `context` points to the `.disco/`
/// of that machine's local node instead. The server's credentials do not belong there.
fn with_state_in_project_folder(context: &Context) -> Context {
    let mut folder_context = context.clone();
    folder_context.node = None;
    folder_context.is_local_run = false;
    folder_context
}

/// Returns whether the cluster has a project called `name`, or its first project has a Compose
/// stack of that name. A stack is recognized by its services' prefix, as in `shop-web`.
fn has_site(status: &v1::Status, name: &str) -> bool {
    let prefix = format!("{name}-");
    let is_in_stack = |service: &v1::Service| {
        ProjectName::FIRST.owns(&service.name) && service.name.starts_with(&prefix)
    };
    status.projects.iter().any(|project| project.name == name)
        || status.services.iter().any(is_in_stack)
}

/// Returns the stack's name, with a number added if that name is taken.
fn first_free_name(status: &v1::Status, stack: &str) -> Option<String> {
    let numbered = (2..).map(|number: u32| format!("{stack}-{number}"));
    let mut names = std::iter::once(stack.to_owned()).chain(numbered);
    names.find(|name| !has_site(status, name)).filter(|name| is_name(name))
}

/// Gets an administrator's certificate with this name for a new key, as `disco ca issue` does.
async fn issue_access(client: &mut Client, name: &str) -> Result<Access, Failure> {
    let broken = |error: PkiError| Failure::error(CANNOT_ISSUE).caused_by(&error);
    let key = disco_pki::new_key();
    let csr = disco_pki::new_csr(&key).map_err(broken)?;
    let reply = client.issue_admin(csr, name, &AdminScope::Admin).await.context(CANNOT_ISSUE)?;

    let identity = issued(&reply, &key);
    let cluster =
        ClusterFile { id: reply.cluster_id, name: reply.cluster, provider: "hosts".into() };
    Ok(Access::new(cluster, reply.addresses, identity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_a_project_or_a_stack_of_the_first_project() {
        let service = |name: &str| v1::Service { name: name.into(), ..Default::default() };
        let status = v1::Status {
            projects: vec![v1::Project { name: "wiki-en".into(), ..Default::default() }],
            services: vec![service("shop-web"), service("wiki-en/blog-web")],
            ..Default::default()
        };
        let found = ["shop", "wiki-en", "wiki", "blog", "sho"].map(|name| has_site(&status, name));
        assert_eq!(found, [true, true, false, false, false]);

        let free = ["blog", "shop", "wiki-en"].map(|name| first_free_name(&status, name).unwrap());
        assert_eq!(free, ["blog", "shop-2", "wiki-en-2"]);
    }
}
