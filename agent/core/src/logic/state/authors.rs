//! Records who has caused each event.
//!
//! The leader writes the name of the client's certificate into the log entry, and all events of
//! that entry get the name. So no command needs to know about authors. A new version of a project
//! takes effect only in a later entry, after its script has run. The project keeps the name until
//! then.

use super::{State, apply::CommandOutcome, services::halts::services_stopped_by};
use crate::logic::levels;
use disco_model::{
    cluster::admin::PublicKey, command::Command, projects::project::ProjectName,
    topic::CommandTopic,
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the name of the administrator whose key has sent a request, to be stored in its log
    /// entry. Returns `None` for any other sender, or while the log cannot hold authors yet.
    pub(crate) fn author_of(&self, sender: Option<&PublicKey>) -> Option<String> {
        let admin = self.admins.as_ref()?.find(sender?)?;
        self.all_members_support(levels::EVENT_AUTHORS).then(|| admin.name.clone())
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Runs a command, and names `author`, the administrator who sent it, in the events that it
    /// adds.
    ///
    /// A deploy takes two commands. First, the administrator stores a new version of the project.
    /// Then the leader runs that version's script, and submits the resulting services (the
    /// "declaration"). The events of the second command get the author of the first.
    pub(super) fn carry_out_for(
        &mut self,
        mut author: Option<String>,
        index: u64,
        command: Command,
    ) -> CommandOutcome {
        let is_declaration = matches!(command.topic(), CommandTopic::Declaration(_));
        // A command that names no project concerns the cluster's default project.
        let project = match &command {
            Command::Project { project, .. } => project.clone(),
            _ => ProjectName::FIRST,
        };
        // The id of the project's current version. A declaration belongs to this version, whereas a
        // command that stores a new version changes the id.
        let version_before = self.script_of(&project).map(|script| script.version);
        let first_event = self.next_event;
        let stopped = services_stopped_by(&command);

        let outcome = self.carry_out(index, command);
        // All managers must agree, so no authors are stored until they all run a release that can.
        if !self.allows(levels::EVENT_AUTHORS) || matches!(outcome, CommandOutcome::Refused { .. })
        {
            return outcome;
        }

        if let Some(login) = &author {
            self.record_stop_author(&stopped, login);
        }

        // Pass the name on from the request for a version to its declaration. If the cluster has
        // rolled that version back meanwhile, the declaration is not that person's work.
        if let Some(script) = self.script_mut(&project) {
            if is_declaration {
                let request = script.requested_by.take();
                author = request
                    .filter(|(version, _)| Some(*version) == version_before)
                    .map(|(_, name)| name);
            } else if Some(script.version) != version_before {
                script.requested_by = author.clone().map(|name| (script.version, name));
            }
        }

        for event in self.events.iter_mut().rev().take_while(|event| event.id >= first_event) {
            event.author.clone_from(&author);
        }
        outcome
    }
}
