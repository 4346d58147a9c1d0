//! Tells the daemon which projects exist, so that it can delete the build caches of removed ones.

use crate::logic::replica::Replica;
use disco_model::{base::ids::RequestTicket, projects::project::ProjectName, query::Answer};

impl Replica {
    pub(in crate::logic::replica) fn project_fingerprints(&self) -> Vec<u64> {
        self.state.projects().map(ProjectName::fingerprint).collect()
    }

    /// Answers with the leader's list of projects, because a worker has no state and a follower's
    /// may be behind.
    pub(in crate::logic::replica) fn handle_project_fingerprints(&mut self, ticket: RequestTicket) {
        let projects = if self.is_caught_up_leader() {
            // The last leader's list will be outdated when this node follows again.
            self.contact.projects = None;
            Some(self.project_fingerprints())
        } else {
            self.contact.projects.clone()
        };
        self.outbox.reply(ticket, Answer::ProjectFingerprints(projects));
    }
}
