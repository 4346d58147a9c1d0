//! Records the stages in which the cluster replaces its certificate authority (CA), and finds the nodes that are not ready for the next
//! stage.

use crate::logic::{
    state::{State, apply::Outcome},
    token,
};
use disco_model::{
    base::ids::NodeId,
    cluster::authority::{Authorities, Certificate, CertificateStatus, Rotation, Stage},
    machines::instance::{InstanceDesired, InstanceRecord},
};

/// A generous limit: the CA certificates that Disco creates are only about 350 bytes long.
const CA_BYTES_MAX: usize = 4096;

impl State {
    /// The CAs that every node must trust now.
    pub fn authorities(&self) -> Authorities {
        let stage = self.rotation.as_ref().map(|rotation| rotation.stage);
        let mut trusted: Vec<Certificate> =
            std::iter::once(&self.ca).chain(self.rotation.as_ref().map(|r| &r.ca)).cloned().map(Certificate).collect();
        let show_newest = stage == Some(Stage::Showing);
        if show_newest {
            trusted.reverse();
        }
        let certify = stage >= Some(Stage::Certifying);
        Authorities { trusted, certify, version: self.ca_version, show_newest, admins: self.admin_access() }
    }

    /// Names of the nodes and machines that are not ready for the next stage.
    pub fn ca_waits_for(&self) -> Vec<String> {
        let Some(rotation) = &self.rotation else { return Vec::new() };
        let mark = token::ca_mark(if rotation.stage == Stage::Showing { &self.ca } else { &rotation.ca });
        let ready = |certificate_status: CertificateStatus| match rotation.stage {
            Stage::Introduced => certificate_status.newest_trusted_ca == mark,
            Stage::Certifying => certificate_status.newest_signing_ca == mark,
            Stage::Showing => certificate_status.server_ca == mark,
        };
        let nodes = self.nodes.values().filter(|n| !self.is_leaving(n) && !ready(n.certificate_status)).map(|n| n.name.clone());
        // From the second stage on, also wait for launched machines that have not joined, because their token names the old CA. This
        // includes launches that the provider has not answered, because the leader repeats them with the same token.
        let comes = |i: &&InstanceRecord| i.id.is_none() || i.node.is_none() && i.desired == InstanceDesired::Running;
        let launched = self.instances.values().filter(|i| !i.ended()).filter(comes);
        let launched = launched.filter(|_| rotation.stage != Stage::Introduced);
        nodes.chain(launched.map(|i| i.id.clone().unwrap_or_else(|| i.pending_name()))).collect()
    }

    pub(in crate::logic::state) fn ca_introduce(&mut self, ca: Vec<u8>) -> Outcome {
        match &self.rotation {
            Some(rotation) if rotation.ca == ca => return Outcome::Done,
            Some(_) => return Outcome::refused("taken", "another CA is taking over already".into()),
            None if ca.is_empty() || ca.len() > CA_BYTES_MAX || ca == self.ca => {
                return Outcome::refused("invalid", "this is no certificate of a new CA".into());
            }
            None => {}
        }
        self.rotation = Some(Rotation { ca, stage: Stage::Introduced });
        self.ca_version += 1;
        self.event("ca.introduced", "", "nodes learn to believe a new certificate authority");
        Outcome::Done
    }

    pub(in crate::logic::state) fn ca_advance(&mut self, from: Stage, force: bool) -> Outcome {
        let waits = self.ca_waits_for();
        let Some(rotation) = &mut self.rotation else {
            return match from {
                // This stage has ended already: the client repeated its request, or another client was faster.
                Stage::Showing => Outcome::Done,
                Stage::Introduced | Stage::Certifying => Outcome::refused("invalid", "no CA is taking over".into()),
            };
        };
        if rotation.stage != from {
            return match from < rotation.stage {
                true => Outcome::Done,
                false => Outcome::refused("invalid", format!("the change is {}, not {} yet", rotation.stage.as_str(), from.as_str())),
            };
        }
        if !waits.is_empty() && !force {
            return Outcome::refused("waiting", format!("the CA is not replaced yet: {} are not ready", waits.join(", ")));
        }
        self.ca_version += 1;
        match from {
            Stage::Introduced => {
                rotation.stage = Stage::Certifying;
                self.event("ca.certifying", "", "nodes get certificates from the new certificate authority");
            }
            Stage::Certifying => {
                rotation.stage = Stage::Showing;
                std::mem::swap(&mut self.ca, &mut rotation.ca);
                self.event("ca.showing", "", "the new certificate authority is in force");
            }
            Stage::Showing => {
                self.rotation = None;
                for node in self.nodes.values_mut() {
                    node.certificate_status = CertificateStatus::default();
                }
                let waits = [waits, self.forget_admins_of_old_ca()].concat();
                let left = if waits.is_empty() { String::new() } else { format!("; left behind: {}", waits.join(", ")) };
                self.event("ca.replaced", "", &format!("only the new certificate authority is believed{left}"));
            }
        }
        Outcome::Done
    }

    pub(in crate::logic::state) fn node_certificate_status(&mut self, id: NodeId, certificate_status: CertificateStatus) -> Outcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Outcome::refused("not_found", format!("no node {id}"));
        };
        if self.rotation.is_some() {
            node.certificate_status = certificate_status;
        }
        Outcome::Done
    }
}
