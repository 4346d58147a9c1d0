//! The topic of a command, and its other properties. The topic decides which clients may request
//! the command, and what the leader does once the command is applied.

use super::projects::project::ProjectName;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandTopic {
    /// A project's keys in the key-value store. Administrators and the project's script may change
    /// them. The leader's plan does not depend on these keys.
    Keys(ProjectName),
    /// The JavaScript modules of a project. Administrators may change them, and so may clients with
    /// a deploy certificate for the project.
    Modules(ProjectName),
    /// The declaration of a service. Only the project's script may change it.
    Service(ProjectName),
    /// Operations on a declared service, like scaling, restarting and rolling back. Administrators
    /// and the project's script may request them.
    ServiceOperation(ProjectName),
    /// The number of nodes. Administrators and the first project's script may change it.
    NodeCount,
    /// All other commands that administrators may request. Scripts and nodes may not request them.
    Cluster,
    /// The declaration that a project's `configure()` has returned. Only the leader proposes it.
    Declaration(ProjectName),
    /// Commands that only the leader may propose. A client's request with such a command is
    /// refused.
    Leader,
}

/// The answers to `Command::topic`, `Command::feature_level` and `Command::adds`.
pub(crate) struct Properties {
    pub(crate) topic: CommandTopic,
    pub(crate) level: u32,
    pub(crate) adds: bool,
}

impl Properties {
    /// A command that needs the feature level `level`, and adds no data.
    pub(crate) fn new(topic: CommandTopic, level: u32) -> Properties {
        Properties { topic, level, adds: false }
    }

    /// A command that only administrators may request.
    pub(crate) fn admin(level: u32) -> Properties {
        Properties::new(CommandTopic::Cluster, level)
    }

    /// A command that only the leader may propose.
    pub(crate) fn leader(level: u32) -> Properties {
        Properties::new(CommandTopic::Leader, level)
    }

    /// Marks the command as one that can add data from users or scripts.
    pub(crate) fn adding(self) -> Properties {
        Properties { adds: true, ..self }
    }
}
