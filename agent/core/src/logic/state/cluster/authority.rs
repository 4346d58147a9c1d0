//! Replaces the cluster's certificate authority (CA) without interrupting its connections.
//!
//! A rotation has three stages, and advances when all nodes are ready:
//!
//! 1. `Introduced`: nodes learn to trust the new CA in addition to the old one.
//! 2. `Certifying`: nodes get certificates from the new CA.
//! 3. `Showing`: nodes present their new certificates. Afterwards, the old CA is dropped.
//!
//! It never waits for a device, which can catch up at any later time (`devices/fleet_key.rs`).

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, devices::TAKE_OVER_FIRST},
    token,
};
use disco_model::{
    base::{ids::NodeId, listing::some_of},
    cluster::{
        authority::{CaCertificate, CaRotation, CertificateStatus, RotationStage, TrustedCas},
        node::NodeRecord,
    },
    machines::instance::{InstanceDesired, InstanceRecord},
};

/// A generous limit: the CA certificates that Disco creates are only about 350 bytes long.
const CA_BYTES_MAX: usize = 4096;

/// Whether a machine that the cluster has launched may yet join it as a node.
fn may_still_join(instance: &InstanceRecord) -> bool {
    // If the cloud provider has not answered, the leader repeats the launch with the same token.
    let is_launch_unanswered = instance.id.is_none();
    let is_booting = instance.node.is_none() && instance.desired == InstanceDesired::Running;
    !instance.ended() && (is_launch_unanswered || is_booting)
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the certificate authorities (CAs) that every node must trust now, and the
    /// administrators that it must admit. During a CA rotation there are two CAs, the old one
    /// first, and the result also says which of them the node must use.
    pub fn authorities(&self) -> TrustedCas {
        let stage = self.rotation.as_ref().map(|rotation| rotation.stage);
        let mut trusted: Vec<CaCertificate> = std::iter::once(&self.ca)
            .chain(self.rotation.as_ref().map(|r| &r.ca))
            .cloned()
            .map(CaCertificate)
            .collect();

        // In the last stage, `self.ca` is already the new CA and the rotation holds the old one.
        // Restore the order "old, new".
        let presents_new_certificate = stage == Some(RotationStage::Showing);
        if presents_new_certificate {
            trusted.reverse();
        }
        let needs_new_certificate = stage.is_some_and(|stage| stage >= RotationStage::Certifying);
        TrustedCas {
            trusted,
            certify: needs_new_certificate,
            version: self.ca_version,
            show_newest: presents_new_certificate,
            admins: self.admin_access(),
            statements: self.fleet.as_ref().map(|fleet| fleet.statements.clone()),
        }
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// The certificate of the CA that is taking over, or else of the only one.
    pub(in crate::logic::state) fn newest_ca(&self) -> &[u8] {
        match &self.rotation {
            // In the last stage, `self.ca` is already the new CA.
            Some(rotation) if rotation.stage != RotationStage::Showing => &rotation.ca,
            _ => &self.ca,
        }
    }

    /// Returns the names of those `nodes` that have not completed the current stage of a CA
    /// rotation. Nodes that are leaving do not count.
    pub(crate) fn behind_in_ca_rotation<'a>(
        &self,
        nodes: impl Iterator<Item = &'a NodeRecord>,
    ) -> Vec<String> {
        let Some(rotation) = &self.rotation else { return Vec::new() };
        let new_ca_fingerprint = token::ca_mark(self.newest_ca());
        let is_ready = |status: CertificateStatus| match rotation.stage {
            RotationStage::Introduced => status.newest_trusted_ca == new_ca_fingerprint,
            RotationStage::Certifying => status.newest_signing_ca == new_ca_fingerprint,
            RotationStage::Showing => status.server_ca == new_ca_fingerprint,
        };
        nodes
            .filter(|node| !self.is_leaving(node) && !is_ready(node.certificate_status))
            .map(|node| node.name.clone())
            .collect()
    }

    /// Returns the names of the servers and machines that keep a CA rotation from advancing to its
    /// next stage.
    pub fn not_ready_for_next_ca_stage(&self) -> Vec<String> {
        let Some(rotation) = &self.rotation else { return Vec::new() };
        let mut names = self.behind_in_ca_rotation(self.servers());

        // From the second stage on, also wait for launched machines that have not joined, because
        // their join token names the old CA.
        if rotation.stage != RotationStage::Introduced {
            for instance in self.instances.values().filter(|instance| may_still_join(instance)) {
                names.push(instance.id.clone().unwrap_or_else(|| instance.pending_name()));
            }
        }
        names
    }

    /// Begins a CA rotation: nodes will trust the certificate `ca` in addition to the current CA.
    /// Repeating the command with the same certificate is harmless, but a second rotation is
    /// refused while one is in progress.
    pub(in crate::logic::state) fn begin_ca_rotation(&mut self, ca: Vec<u8>) -> CommandOutcome {
        match &self.rotation {
            Some(rotation) if rotation.ca == ca => return CommandOutcome::Done,
            Some(_) => {
                return CommandOutcome::refused(
                    "taken",
                    "another CA is taking over already".into(),
                );
            }
            None if ca.is_empty() || ca.len() > CA_BYTES_MAX || ca == self.ca => {
                return CommandOutcome::refused(
                    "invalid",
                    "this is no certificate of a new CA".into(),
                );
            }
            // The rotation's statement would take them over.
            None if self.awaits_take_over() => {
                return CommandOutcome::refused("invalid", TAKE_OVER_FIRST.into());
            }
            None => {}
        }
        self.rotation = Some(CaRotation { ca, stage: RotationStage::Introduced });
        self.ca_version += 1;
        self.event("ca.introduced", "", "nodes learn to believe a new certificate authority");
        CommandOutcome::Done
    }

    /// Ends the stage `ending_stage` of a CA rotation, and begins the next one. The command names
    /// the stage so that a retry cannot advance twice.
    ///
    /// Refuses while some nodes or machines are not ready, unless `force` leaves them behind.
    pub(in crate::logic::state) fn advance_ca_rotation(
        &mut self,
        ending_stage: RotationStage,
        force: bool,
    ) -> CommandOutcome {
        let not_ready = self.not_ready_for_next_ca_stage();
        let listed = self.listed(&not_ready);
        let awaits_statement = self.awaits_statement();
        let Some(rotation) = &mut self.rotation else {
            // The last stage has ended already: the client repeated its request, or another was
            // faster.
            if ending_stage == RotationStage::Showing {
                return CommandOutcome::Done;
            }
            return CommandOutcome::refused("invalid", "no CA is taking over".into());
        };
        if ending_stage < rotation.stage {
            return CommandOutcome::Done;
        }
        if ending_stage > rotation.stage {
            let reason = format!(
                "the change is {}, not {} yet",
                rotation.stage.as_str(),
                ending_stage.as_str()
            );
            return CommandOutcome::refused("invalid", reason);
        }
        if awaits_statement {
            let reason = "the devices need a statement of the fleet key for the new CA: run `disco \
                          ca rotate` again";
            return CommandOutcome::refused("invalid", reason.into());
        }
        if !not_ready.is_empty() && !force {
            let reason = format!("the CA is not replaced yet: {listed} are not ready");
            return CommandOutcome::refused("waiting", reason);
        }

        self.ca_version += 1;
        match ending_stage {
            RotationStage::Introduced => {
                rotation.stage = RotationStage::Certifying;
                self.event(
                    "ca.certifying",
                    "",
                    "nodes get certificates from the new certificate authority",
                );
            }
            RotationStage::Certifying => {
                rotation.stage = RotationStage::Showing;
                std::mem::swap(&mut self.ca, &mut rotation.ca);
                self.event("ca.showing", "", "the new certificate authority is in force");
            }
            RotationStage::Showing => self.finish_ca_rotation(not_ready),
        }
        CommandOutcome::Done
    }

    /// Joins `names` for a text that the state stores.
    fn listed(&self, names: &[String]) -> String {
        if self.allows(levels::TURNS) { some_of(names) } else { names.join(", ") }
    }

    /// Ends the rotation, so that only the new CA is trusted. Its event names those that are left
    /// behind: the nodes and machines that were `not_ready`, and administrators with old
    /// certificates.
    fn finish_ca_rotation(&mut self, not_ready: Vec<String>) {
        self.rotation = None;
        if let Some(fleet) = &mut self.fleet {
            fleet.statements.retain(|statement| statement.ca.0 == self.ca);
        }
        for node in self.nodes.servers_and_devices_mut() {
            node.certificate_status = CertificateStatus::default();
        }
        let left_behind = [not_ready, self.forget_admins_of_old_ca()].concat();
        let suffix = if left_behind.is_empty() {
            String::new()
        } else {
            format!("; left behind: {}", self.listed(&left_behind))
        };
        self.event(
            "ca.replaced",
            "",
            &format!("only the new certificate authority is believed{suffix}"),
        );
    }

    /// Records which CAs a node trusts and uses, so that a CA rotation can tell when the node is
    /// ready for the next stage. Outside of a rotation, the report is ignored.
    pub(in crate::logic::state) fn node_certificate_status(
        &mut self,
        id: NodeId,
        certificate_status: CertificateStatus,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        if self.rotation.is_some() {
            node.certificate_status = certificate_status;
        }
        CommandOutcome::Done
    }
}
