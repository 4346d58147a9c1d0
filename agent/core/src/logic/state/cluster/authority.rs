//! Records the stages in which the cluster replaces its certificate authority (CA), and finds the
//! nodes that are not ready for the next stage.

use crate::logic::{
    state::{State, apply::CommandOutcome},
    token,
};
use disco_model::{
    base::ids::NodeId,
    cluster::authority::{CaCertificate, CaRotation, CertificateStatus, RotationStage, TrustedCas},
    machines::instance::{InstanceDesired, InstanceRecord},
};

/// A generous limit: the CA certificates that Disco creates are only about 350 bytes long.
const CA_BYTES_MAX: usize = 4096;

impl State {
    /// The CAs that every node must trust now.
    pub fn authorities(&self) -> TrustedCas {
        let stage = self.rotation.as_ref().map(|rotation| rotation.stage);
        let mut trusted: Vec<CaCertificate> = std::iter::once(&self.ca)
            .chain(self.rotation.as_ref().map(|r| &r.ca))
            .cloned()
            .map(CaCertificate)
            .collect();
        let show_newest = stage == Some(RotationStage::Showing);
        if show_newest {
            trusted.reverse();
        }
        let certify = stage >= Some(RotationStage::Certifying);
        TrustedCas {
            trusted,
            certify,
            version: self.ca_version,
            show_newest,
            admins: self.admin_access(),
        }
    }

    /// Names of the nodes and machines that are not ready for the next stage.
    pub fn ca_waits_for(&self) -> Vec<String> {
        let Some(rotation) = &self.rotation else { return Vec::new() };
        let mark = token::ca_mark(if rotation.stage == RotationStage::Showing {
            &self.ca
        } else {
            &rotation.ca
        });
        let ready = |certificate_status: CertificateStatus| match rotation.stage {
            RotationStage::Introduced => certificate_status.newest_trusted_ca == mark,
            RotationStage::Certifying => certificate_status.newest_signing_ca == mark,
            RotationStage::Showing => certificate_status.server_ca == mark,
        };
        let nodes = self
            .nodes
            .values()
            .filter(|n| !self.is_leaving(n) && !ready(n.certificate_status))
            .map(|n| n.name.clone());
        // From the second stage on, also wait for launched machines that have not joined, because
        // their token names the old CA. This includes launches that the provider has not answered,
        // because the leader repeats them with the same token.
        let comes = |i: &&InstanceRecord| {
            i.id.is_none() || i.node.is_none() && i.desired == InstanceDesired::Running
        };
        let launched = self.instances.values().filter(|i| !i.ended()).filter(comes);
        if rotation.stage == RotationStage::Introduced {
            return nodes.collect();
        }
        nodes.chain(launched.map(|i| i.id.clone().unwrap_or_else(|| i.pending_name()))).collect()
    }

    pub(in crate::logic::state) fn ca_introduce(&mut self, ca: Vec<u8>) -> CommandOutcome {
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
            None => {}
        }
        self.rotation = Some(CaRotation { ca, stage: RotationStage::Introduced });
        self.ca_version += 1;
        self.event("ca.introduced", "", "nodes learn to believe a new certificate authority");
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn ca_advance(
        &mut self,
        from: RotationStage,
        force: bool,
    ) -> CommandOutcome {
        let waits = self.ca_waits_for();
        let Some(rotation) = &mut self.rotation else {
            return match from {
                // This stage has ended already: the client repeated its request, or another client
                // was faster.
                RotationStage::Showing => CommandOutcome::Done,
                RotationStage::Introduced | RotationStage::Certifying => {
                    CommandOutcome::refused("invalid", "no CA is taking over".into())
                }
            };
        };
        if rotation.stage != from {
            return match from < rotation.stage {
                true => CommandOutcome::Done,
                false => CommandOutcome::refused(
                    "invalid",
                    format!("the change is {}, not {} yet", rotation.stage.as_str(), from.as_str()),
                ),
            };
        }
        if !waits.is_empty() && !force {
            return CommandOutcome::refused(
                "waiting",
                format!("the CA is not replaced yet: {} are not ready", waits.join(", ")),
            );
        }

        self.ca_version += 1;
        match from {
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
            RotationStage::Showing => {
                self.rotation = None;
                for node in self.nodes.values_mut() {
                    node.certificate_status = CertificateStatus::default();
                }
                let waits = [waits, self.forget_admins_of_old_ca()].concat();
                let left = if waits.is_empty() {
                    String::new()
                } else {
                    format!("; left behind: {}", waits.join(", "))
                };
                self.event(
                    "ca.replaced",
                    "",
                    &format!("only the new certificate authority is believed{left}"),
                );
            }
        }
        CommandOutcome::Done
    }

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
