//! Simulated certificates: which machines trust each other while one CA replaces another.
//!
//! This is a simplified version of the daemon's `Trust`. A machine stores the set of CAs that it
//! trusts, and never reverts to an earlier set. During a CA change, a machine may have certificates
//! from both CAs. As a server, it presents the certificate that the cluster's state prescribes. As
//! a client, it presents its newest certificate. Machines that do not trust each other exchange no
//! messages. So if a node misses a CA change, the cluster does not come to rest, and the test
//! fails.
//!
//! The cluster is *at rest* when it has reached the desired state and nothing changes any more.

use crate::{
    counts::Count,
    mutants::Mutant,
    world::{Event, World, network::Endpoint},
};
use disco_core::logic::token;
use disco_model::{
    base::ids::NodeId,
    cluster::{
        admin::{CertificateRequester, PublicKey},
        authority::{CaCertificate, CertificateStatus, NextCaKeys, RotationStage, TrustedCas},
    },
    command::Command,
    io::{Input, Keyring},
    query::WriteOp,
};

/// The wait between two attempts to get a certificate.
const AGAIN_MS: (u64, u64) = (300, 1_000);
const SPREAD_MS: (u64, u64) = (1, 2_000);

/// The contents of a machine's `ca.crt` and `node.crt`.
#[derive(Clone, Default)]
pub struct CertificateFiles {
    known: TrustedCas,
    /// The CAs that signed the machine's certificates.
    certified: Vec<CaCertificate>,
}

impl CertificateFiles {
    pub fn of(ca: &[u8]) -> CertificateFiles {
        let ca = CaCertificate(ca.to_vec());
        CertificateFiles {
            known: TrustedCas { trusted: vec![ca.clone()], ..TrustedCas::default() },
            certified: vec![ca],
        }
    }

    fn shown(&self) -> Option<&CaCertificate> {
        if self.known.show_newest {
            return self.presented();
        }
        self.known.trusted.iter().find(|ca| self.certified.contains(ca))
    }

    fn presented(&self) -> Option<&CaCertificate> {
        self.known.trusted.iter().rev().find(|ca| self.certified.contains(ca))
    }

    fn trusts(&self, ca: Option<&CaCertificate>) -> bool {
        ca.is_some_and(|ca| self.known.trusted.contains(ca))
    }

    fn certificate_status(&self) -> CertificateStatus {
        let mark = |ca: Option<&CaCertificate>| ca.map_or(0, |ca| token::ca_mark(&ca.0));
        CertificateStatus {
            newest_trusted_ca: mark(self.known.trusted.last()),
            newest_signing_ca: mark(self.presented()),
            server_ca: mark(self.shown()),
        }
    }

    fn wants_certificate(&self) -> bool {
        self.known.certify && self.presented() != self.known.trusted.last()
    }
}

impl World {
    /// Whether a TLS handshake between these machines succeeds.
    pub fn believe_each_other(&self, from: Endpoint, to: Endpoint) -> bool {
        let (Endpoint::Host(from), Endpoint::Host(to)) = (from, to) else { return true };
        let caller = &self.machines[from].certificate_files;
        let server = &self.machines[to].certificate_files;
        // A joining node has no certificate yet, and checks the CA against its token.
        let strangers = caller.known.trusted.is_empty() || server.known.trusted.is_empty();
        strangers || caller.trusts(server.shown()) && server.trusts(caller.presented())
    }

    /// Makes the machine store the CAs that an `Effect::Changed` contains.
    pub fn learn_authorities(&mut self, host: usize, authorities: &TrustedCas) {
        let files = &mut self.machines[host].certificate_files;
        // Leave out the list of administrators, because another driver uses it.
        let authorities = &TrustedCas { admins: None, ..authorities.clone() };
        if authorities.trusted.is_empty()
            || authorities.version < files.known.version
            || *authorities == files.known
        {
            return;
        }
        let certified: Vec<CaCertificate> =
            files.certified.iter().filter(|ca| authorities.trusted.contains(ca)).cloned().collect();
        assert!(
            !certified.is_empty(),
            "violation: n{host} has no certificate from a CA that is still trusted"
        );
        (files.known, files.certified) = (authorities.clone(), certified);
        let certify = authorities.certify;
        self.note(40, authorities.version, || {
            format!("n{host} trusts {} authorities (certify: {certify})", authorities.trusted.len())
        });
        self.report_certificates(host);
    }

    pub fn report_certificates(&mut self, host: usize) {
        let files = &self.machines[host].certificate_files;
        let life = self.machines[host].life;
        let certificate_status = files.certificate_status();
        let wants = files.wants_certificate();
        self.at(
            self.now,
            Event::Tell {
                host,
                life: Some(life),
                input: Input::CertificateStatus(certificate_status),
            },
        );
        if wants {
            self.later(SPREAD_MS, Event::Renew { host, life });
        }
    }

    /// Gets a certificate from the newest CA: a manager signs its own, and any other node asks the
    /// leader.
    pub fn renew(&mut self, host: usize, life: u64) {
        if !self.machines[host].certificate_files.wants_certificate() {
            return;
        }
        let wanted = self.machines[host]
            .certificate_files
            .known
            .trusted
            .last()
            .cloned()
            .expect("the node needs a certificate");
        let own = self.machines[host].disk.keyring.is_some();
        let signer = if own { Some(host) } else { self.leader() };
        let reached = signer.filter(|signer| {
            let ways = [(host, *signer), (*signer, host)]
                .map(|(a, b)| (Endpoint::Host(a), Endpoint::Host(b)));
            *signer == host
                || ways.iter().all(|(a, b)| !self.network.is_cut(*a, *b))
                    && self.believe_each_other(ways[0].0, ways[0].1)
        });
        let lost = self.rng.chance(self.options.call_loss);
        match reached.filter(|signer| !lost && self.signs(*signer, &wanted)) {
            Some(_) => {
                self.counts.add(Count::Recertified);
                self.machines[host].certificate_files.certified.push(wanted);
                self.report_certificates(host);
            }
            None => self.later(AGAIN_MS, Event::Renew { host, life }),
        }
    }

    fn signs(&self, host: usize, ca: &CaCertificate) -> bool {
        self.machines[host]
            .disk
            .keyring
            .as_ref()
            .is_some_and(|keyring| self.workload.can_sign(keyring, &ca.0))
    }

    /// Writes the keyring file, or deletes it.
    pub fn hold_keyring(&mut self, host: usize, mut keyring: Option<Keyring>) {
        if self.mutant == Some(Mutant::NewKeysNotSaved)
            && let Some(keyring) = &mut keyring
        {
            keyring.next = None;
        }
        self.machines[host].disk.keyring = keyring;
    }

    /// Checks that once a member has applied a new CA, it has that CA's keys on disk.
    pub fn check_keys(&self, host: usize) {
        let Some(replica) = self.replica(host) else { return };
        let Some(rotation) = &replica.state().rotation else { return };
        let Some(keyring) = &self.machines[host].disk.keyring else { return };
        // Check only the new CA's keys. If a node became a member during the change, the keyring
        // that it received may already lack the old CA's keys.
        let new = if rotation.stage == RotationStage::Showing {
            &replica.state().ca
        } else {
            &rotation.ca
        };
        // A node that starts again replays its log from the last snapshot, so its keyring may be
        // newer than its state.
        let holds = self.workload.can_sign(keyring, new) || self.workload.is_past(keyring, new);
        assert!(
            holds,
            "violation: n{host} has applied {} without the keys of the new CA",
            replica.applied()
        );
    }

    /// Checks that a starting node has the key of at least one of its trusted CAs.
    pub fn check_keyring_opens(&self, host: usize) {
        let machine = &self.machines[host];
        let seated = machine.disk.durable.member.is_some();
        if !seated {
            return;
        }
        let Some(keyring) = machine.disk.keyring.as_ref() else { return };
        let opens = machine
            .certificate_files
            .known
            .trusted
            .iter()
            .any(|ca| self.workload.can_sign(keyring, &ca.0));
        assert!(opens, "violation: n{host} does not start: it has no key of a CA that it trusts");
    }

    /// Makes the administrator either begin a CA change or advance the current change to its next
    /// stage.
    pub fn rotate_ca(&mut self) {
        let stage = self
            .leader()
            .and_then(|leader| self.replica(leader))
            .and_then(|r| r.state().rotation.as_ref())
            .map(|r| r.stage);
        let op = match stage {
            Some(from) => WriteOp::Command(Command::CaAdvance { from, force: false }),
            None => {
                let ca = self.rng.bytes(64);
                let ca_key = self.rng.bytes(48);
                self.workload.ca_keys.push((ca.clone(), ca_key.clone()));
                self.counts.add(Count::RotationsAsked);
                self.change_admins();
                WriteOp::CaRotate(Box::new(NextCaKeys {
                    ca,
                    ca_key,
                    join_key: self.rng.bytes(32),
                    term: 0,
                }))
            }
        };
        self.workload.admin.todo.push_back(op);
    }

    /// Adds two administrators, and revokes one of them.
    fn change_admins(&mut self) {
        let number = self.workload.ca_keys.len() as u8;
        let issue = |name: &str, key: u8| {
            let by = CertificateRequester::Socket(NodeId(1));
            WriteOp::Command(Command::AdminIssue {
                name: format!("{name} {number}"),
                key: PublicKey(vec![key; 32]),
                by,
                scope: None,
            })
        };
        let ops = [
            issue("admin", number),
            issue("guest", 255 - number),
            WriteOp::Command(Command::AdminRevoke { name: format!("guest {number}"), last: false }),
        ];
        self.workload.admin.todo.extend(ops);
    }

    /// Returns `None` if every node uses only the current CA, and otherwise describes what is still
    /// missing. If a CA change is in progress and all nodes are ready, this function also requests
    /// the next stage of the change.
    pub fn missing_certificates(&mut self, host: usize) -> Option<String> {
        let replica = self.replica(host)?;
        let state = replica.state();
        if let Some(rotation) = &state.rotation {
            let stage = rotation.stage;
            let waits = state.not_ready_for_next_ca_stage();
            if waits.is_empty() && self.workload.admin_is_idle() {
                self.workload
                    .admin
                    .todo
                    .push_back(WriteOp::Command(Command::CaAdvance { from: stage, force: false }));
            }
            return Some(format!(
                "the CA is being replaced ({}), waiting for {waits:?}",
                stage.as_str()
            ));
        }
        for node in state.nodes.servers_and_devices() {
            let host = self.host_of(node.id)?;
            let machine = &self.machines[host];
            let alone =
                machine.certificate_files.known.trusted == [CaCertificate(state.ca.clone())];
            let signs = machine
                .disk
                .keyring
                .as_ref()
                .is_none_or(|keyring| self.workload.is_of(keyring, &state.ca));
            if machine.admins() != state.authorities().admins.as_ref() {
                return Some(format!("n{host} does not know which administrators to admit"));
            }
            if !alone || machine.certificate_files.certified.len() != 1 || !signs {
                return Some(format!(
                    "n{host} trusts a CA other than the current one, or lacks the current key \
                     ({signs})"
                ));
            }
        }
        None
    }

    pub fn count_stage(&mut self, from: RotationStage) {
        if from == RotationStage::Showing {
            self.counts.add(Count::AuthoritiesReplaced);
        }
    }
}
