//! Stops a restricted client from running a service spec that it has made up.
//!
//! `disco run` first requests a plan, for which the leader runs the project's script and validates
//! the service specs that it declares. The client then sends one of these specs back to be run. A
//! client with a deploy certificate (a login that is limited to one project) could skip the
//! validation by sending a different spec. So the leader remembers the specs in its plans for such
//! clients, and accepts only those, apart from the fields that flags of `disco run` may change.

use crate::logic::{replica::Replica, seal::SecretCipher};
use disco_model::{
    base::codec,
    query::ApplyPlan,
    services::{container::TextOrSecret, service::ServiceSpec},
};

/// How many specs the leader remembers. A run follows its last plan at once.
const REMEMBERED_MAX: usize = 256;

impl Replica {
    /// Remembers the specs of the services that a deploy certificate's successful plan has
    /// selected. A `disco run` with such a certificate is accepted only for one of these specs.
    pub(super) fn remember_planned(&mut self, plan: &ApplyPlan) {
        if !plan.error.is_empty() {
            return;
        }

        for (name, spec) in plan.chosen.iter().flatten() {
            let Some(fingerprint) = self.run_fingerprint(name, spec) else { return };
            self.script.planned_runs.truncate(REMEMBERED_MAX - 1);
            self.script.planned_runs.push_front(fingerprint);
        }
    }

    pub(in crate::logic::replica) fn was_planned(&self, name: &str, spec: &ServiceSpec) -> bool {
        self.run_fingerprint(name, spec)
            .is_some_and(|fingerprint| self.script.planned_runs.contains(&fingerprint))
    }

    /// Returns the fingerprint of a planned run. It depends on the cluster's key, so a client
    /// cannot construct a collision.
    fn run_fingerprint(&self, name: &str, spec: &ServiceSpec) -> Option<u64> {
        let cipher = SecretCipher::new(&self.config.keyring.as_ref()?.secrets_key);
        let sealed =
            cipher.seal(name.as_bytes(), &codec::encode(&without_fields_set_by_flags(spec)));
        Some(codec::fingerprint(&sealed))
    }
}

/// Returns `spec` without the fields that the client may change after the plan, such as the
/// command, the environment and the host name, so that the rest can be compared with the plan.
///
/// `privileged` and the names of secrets are cleared too. That is safe, because the leader checks
/// them separately when it authorizes the request to run the spec.
fn without_fields_set_by_flags(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = ServiceSpec {
        command: Vec::new(),
        command_secrets: None,
        env: Default::default(),
        env_secrets: None,
        user: None,
        cwd: None,
        ..spec.clone()
    };

    if let Some(container) = &mut spec.container {
        container.entrypoint = None;
        container.hostname = None;
        container.privileged = false;
        for content in container.files.values_mut() {
            if let TextOrSecret::Secret(name) = content {
                name.clear();
            }
        }
    }
    spec
}
