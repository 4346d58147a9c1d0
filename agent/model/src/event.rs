//! Events for users and scripts. Their names are those of `disco.d.ts` (`EventName`).

use super::projects::project::ProjectName;
use alloc::string::String;
use minicbor::{Decode, Encode};

/// The names of all events, with a space between them.
pub const NAMES: &str = "leader follower node.joined node.lost node.back node.left node.leaving node.draining \
     node.booted node.changed node.preferred node.differed node.room instance.started instance.stopped instance.ending \
     instance.terminated instance.failed service.updated service.deployed service.removed \
     service.degraded service.healthy volume.created volume.removed volume.restored \
     volume.deleted volume.moved volume.not_moved volume.not_copied volume.not_restored \
     volume.renamed volume.copies_deleted volume.alone volume.in_step volume.not_compared \
     task.started task.exited task.out_of_memory service.stops_first managers.changed image.pushed \
     image.removed cluster.scaled cluster.below_min cluster.recovered cluster.at_min \
     cluster.destroyed cluster.clock cluster.upgraded script.reloaded script.failed \
     version.failed commit deploy.done deploy.failed preview.added preview.removed \
     ca.introduced ca.certifying ca.showing \
     ca.replaced ingress.full ingress.restarted certificate.ready certificate.failing \
     admin.issued admin.renewed admin.revoked";

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Event {
    /// The event's number. Numbers ascend, and are the same on every node.
    #[n(0)]
    pub id: u64,
    #[n(1)]
    pub at_ms: u64,
    /// As in `disco.d.ts`, e.g. `node.lost`.
    #[n(2)]
    pub name: String,
    /// What the event is about, like a node or a service; empty for the whole cluster.
    #[n(3)]
    pub subject: String,
    #[n(4)]
    pub text: String,
    /// `None`: an ordinary event, or one from before feature level 9.
    #[n(5)]
    pub importance: Option<Importance>,
    /// The name of the certificate whose request caused the event (feature level 13).
    #[n(6)]
    pub author: Option<String>,
    /// Set if the event begins an update of a service (feature level 14).
    #[n(7)]
    pub begins: Option<UpdateKind>,
}

/// Why a service gets a new version. All of these updates end with the same events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum UpdateKind {
    #[n(0)]
    Deploy,
    #[n(1)]
    Rollback,
    /// The tasks are replaced, and the spec stays.
    #[n(2)]
    Restart,
}

impl UpdateKind {
    pub fn as_str(self) -> &'static str {
        match self {
            UpdateKind::Deploy => "deploy",
            UpdateKind::Rollback => "rollback",
            UpdateKind::Restart => "restart",
        }
    }
}

/// The importance of an event, which decides how long the event is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Importance {
    /// The event is part of a job's run, and reports no failure.
    #[n(0)]
    Routine,
    /// A task has exited unexpectedly.
    #[n(1)]
    Failure,
}

impl Event {
    /// Whether `cluster.on(wanted, …)` gets this event.
    pub fn matches(&self, wanted: &str) -> bool {
        wanted == self.name || wanted == "*"
    }

    /// The project whose service, task or script the event is about; `None` if it is about
    /// something else.
    pub fn project(&self) -> Option<ProjectName> {
        project_of(&self.name, &self.subject)
    }
}

/// Whether events with this name are also shown to the first project if they are about another
/// project. That holds for the events of deploys from git and of previews, because the first
/// project's script declares those with `cluster.deploy`.
pub fn is_also_for_first(name: &str) -> bool {
    matches!(name.split('.').next(), Some("commit" | "deploy" | "preview"))
}

/// Like `Event::project`, but takes only the event's name and subject.
pub fn project_of(name: &str, subject: &str) -> Option<ProjectName> {
    match name.split('.').next() {
        Some("service" | "task") => Some(ProjectName::from_full_name(subject)),
        Some("script" | "version" | "commit" | "deploy" | "preview") => ProjectName::parse(subject),
        _ => None,
    }
}
