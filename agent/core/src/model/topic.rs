//! The topic of a command. It decides which clients may request the command, and what the leader does once the command is applied.

use super::project::Project;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Topic {
    /// Keys of a project. People and the project's script may change them. The leader's plan does not depend on keys.
    Keys(Project),
    /// The modules of a project: people may change them, even if they have only a deploy certificate.
    Modules(Project),
    /// The declaration of a service: only the project's script may ask for it.
    Service(Project),
    /// The copies of a declared service. People and the project's script may change them.
    Copies(Project),
    /// The number of nodes. People and the first project's script may change it.
    Size,
    /// Everything else that people may ask for. Scripts and nodes may not.
    Cluster,
    /// What `configure` of a project declared. Only the leader proposes it.
    Declaration(Project),
    /// Commands that only the leader may propose. A request that contains one is refused.
    Leader,
}
