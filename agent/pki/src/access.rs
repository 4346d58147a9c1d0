//! Authenticates the caller of a request, and returns its identity as a `Principal`.
//!
//! At the start of the connection, TLS has checked that the caller holds its certificate's key, and
//! that the cluster's CA signed the certificate. This file then checks the caller against local
//! copies of the replicated lists of nodes and administrators. So once a node or administrator has
//! been removed from the lists, even its open connections are refused. An administrator whose CA is
//! no longer trusted is also refused on an open connection.

use super::{
    admin_id,
    identity::{Identity, Subject},
    trust::TlsTrust,
    wall_ms,
};
use disco_model::{
    base::ids::{ClusterId, NodeId},
    cluster::{admin::NotAdmitted, node::DEVICE_PORT},
    io::AllowedCallers,
    query::Principal,
};
use proto::Caller;
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

/// Checks callers against the newest lists that this node has.
pub struct CallerVerifier {
    cluster: ClusterId,
    /// The trusted CAs, and the node list.
    trust: Arc<TlsTrust>,
    /// The only user besides root who may use `control.sock`.
    own_uid: u32,
    /// A cache of the latest callers' certificates and their parsed content. Every request is
    /// checked, and parsing would take a tenth of a request's time.
    parsed: Mutex<VecDeque<(Arc<[u8]>, Identity)>>,
}

const PARSED_KEPT: usize = 8;

/// An accepted caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmittedCaller {
    /// The identity under which the caller sends requests.
    pub principal: Principal,
    /// Whether the caller is a node that is a manager now.
    pub manager: bool,
}

/// Why a caller is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The node once belonged to the cluster.
    #[error("node {0} was removed from the cluster")]
    Removed(NodeId),
    /// The node list does not contain the node.
    #[error("node {0} is not a node of this cluster")]
    Unknown(NodeId),
    /// The node list has a different key for the node.
    #[error("node {0} presents a different key than the one in the cluster's list")]
    OtherKey(NodeId),
    /// The certificate has expired: a connection may outlive the certificate with which it began.
    #[error("the certificate has expired")]
    Expired,
    #[error("this administrator's certificate was revoked")]
    Revoked,
    /// This node's list does not contain the administrator. Other nodes may have a newer list that
    /// does.
    #[error(
        "this node does not know the administrator of this certificate: the certificate was \
         revoked long ago, or issued a moment ago"
    )]
    Unlisted,
    /// The certificate cannot be read, or this build does not know its kind.
    #[error(transparent)]
    Certificate(#[from] super::PkiError),
    /// The caller on `control.sock` runs as a user who may not use it.
    #[error("user {0} may not administer this node; only root and the node's own user may")]
    OtherUser(u32),
    /// A server or a person has called at the port for devices.
    #[error("port {DEVICE_PORT} admits only devices")]
    NotADevice,
}

impl CallerVerifier {
    /// Creates a verifier. Its node list is empty until the first call of `update`. Until then, the
    /// only accepted callers are administrators, joining nodes and, on `control.sock`, root and
    /// `own_uid`.
    pub fn new(cluster: ClusterId, trust: Arc<TlsTrust>, own_uid: u32) -> CallerVerifier {
        CallerVerifier { cluster, trust, own_uid, parsed: Mutex::default() }
    }

    /// Replaces the lists of nodes and administrators. Call this whenever the cluster changes them.
    pub fn update(&self, access: Arc<AllowedCallers>) {
        self.trust.know_nodes(access);
    }

    /// Returns the current lists of nodes and administrators.
    pub fn access(&self) -> Arc<AllowedCallers> {
        self.trust.nodes()
    }

    /// Identifies the caller of a request by its Unix user or its TLS certificate, and tells
    /// whether it is a manager node. This runs for each request, so that a removed node or a
    /// revoked administrator is refused even on an open connection.
    ///
    /// # Errors
    /// The caller is refused and may do nothing here.
    pub fn check(&self, caller: &Caller) -> Result<AdmittedCaller, Refusal> {
        let admitted = self.identify(caller)?;
        if !caller.is_at_device_port {
            return Ok(admitted);
        }
        match admitted.principal {
            // The leader checks that the joiner's token is for devices.
            Principal::Joiner => Ok(admitted),
            Principal::Node(node) if self.access().devices.binary_search(&node).is_ok() => {
                Ok(admitted)
            }
            _ => Err(Refusal::NotADevice),
        }
    }

    /// Does the work of `check`, whatever port the caller has used.
    fn identify(&self, caller: &Caller) -> Result<AdmittedCaller, Refusal> {
        // A caller on `control.sock` is identified by its Unix user.
        if let Some(uid) = caller.uid {
            return match uid == 0 || uid == self.own_uid {
                true => Ok(AdmittedCaller { principal: Principal::Admin, manager: false }),
                false => Err(Refusal::OtherUser(uid)),
            };
        }

        // A caller without a certificate may only join.
        let Some(certificate) = &caller.certificate else {
            return Ok(AdmittedCaller { principal: Principal::Joiner, manager: false });
        };

        let identity = self.identity(certificate)?;
        if identity.cluster != self.cluster {
            return Err(super::PkiError::OtherCluster {
                found: identity.cluster,
                expected: self.cluster,
            }
            .into());
        }

        // Nodes are checked against the node list. Everyone else needs an unexpired certificate.
        let is_valid = identity.is_valid_at(wall_ms());
        let (id, principal) = match identity.subject {
            Subject::Node(node) => return self.check_node(node, &identity.public_key),
            _ if !is_valid => return Err(Refusal::Expired),
            Subject::Admin(id) => (id, Principal::Admin),
            Subject::Deploy(id, project, permissions) => {
                (id, Principal::Deploy(project, permissions))
            }
            Subject::Read(id) => (id, Principal::Reader),
        };

        // Administrators, deployers and readers all need a CA that is still trusted, and a key that
        // the cluster's list still admits.
        self.trust.check_admin_again(certificate, wall_ms())?;
        self.check_admin(&id, &identity.public_key, principal)
    }

    /// Parses a certificate, or returns its content from the cache. Unlike `check`, this does not
    /// decide whether the owner is accepted.
    ///
    /// # Errors
    /// The certificate cannot be read.
    pub fn identity(&self, certificate: &Arc<[u8]>) -> Result<Identity, Refusal> {
        let mut parsed = self.parsed.lock().expect("no holder of the lock panics");
        if let Some((_, identity)) = parsed.iter().find(|(cached, _)| cached == certificate) {
            return Ok(identity.clone());
        }

        let identity = Identity::read(certificate)?;
        parsed.truncate(PARSED_KEPT - 1);
        parsed.push_front((certificate.clone(), identity.clone()));
        Ok(identity)
    }

    /// Checks that the cluster's list of administrators admits `key`, and if so accepts the caller
    /// as `principal`. `id` is the id in the caller's certificate. The list also covers those who
    /// may only deploy a project, or read.
    ///
    /// Clusters of earlier releases have no such list. There, the CA's signature alone is enough.
    fn check_admin(
        &self,
        id: &str,
        key: &[u8],
        principal: Principal,
    ) -> Result<AdmittedCaller, Refusal> {
        // A revocation may name either the id in the certificate or the id derived from the key, so
        // check both. An id that cannot be parsed is replaced with a dummy.
        let ids = [id.parse().unwrap_or_default(), admin_id(key)];
        let admitted = match &self.access().authorities.admins {
            Some(admins) => admins.admit(key, ids),
            None => Ok(()),
        };
        admitted.map_err(|reason| match reason {
            NotAdmitted::Revoked => Refusal::Revoked,
            NotAdmitted::Unlisted => Refusal::Unlisted,
        })?;
        Ok(AdmittedCaller { principal, manager: false })
    }

    /// Checks that the node list has this node with this key.
    fn check_node(&self, node: NodeId, key: &[u8]) -> Result<AdmittedCaller, Refusal> {
        let access = self.access();
        match access.nodes.iter().find(|(listed, _, _)| *listed == node) {
            Some((_, listed, manager)) if listed == key => {
                Ok(AdmittedCaller { principal: Principal::Node(node), manager: *manager })
            }
            Some(_) => Err(Refusal::OtherKey(node)),
            None if access.removed.contains(&node) => Err(Refusal::Removed(node)),
            None => Err(Refusal::Unknown(node)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, new_key, public_key};
    use disco_model::{
        cluster::{
            admin::{AdminAccess, PublicKey},
            authority::{CaCertificate, TrustedCas},
        },
        projects::{permissions::Permissions, project::ProjectName},
    };

    const CLUSTER: ClusterId = ClusterId(1);

    fn caller(certificate: Option<Vec<u8>>, uid: Option<u32>) -> Caller {
        Caller {
            certificate: certificate.map(Arc::from),
            address: "127.0.0.1:1".into(),
            uid,
            session: None,
            is_at_device_port: false,
        }
    }

    #[test]
    fn the_port_for_devices_admits_no_server_and_no_person() {
        let authority = Authority::create(CLUSTER, wall_ms());
        let secret = new_key();
        let key = public_key(&secret).expect("a valid key");
        let node = |id| Some(authority.sign_node(NodeId(id), &key, 1).expect("32 bytes"));
        let trust = TlsTrust::new();
        let own = node(1).expect("a certificate");
        trust.install(&own, &secret, authority.certificate()).expect("the key fits");
        let verifier = CallerVerifier::new(CLUSTER, trust, 1000);
        verifier.update(Arc::new(AllowedCallers {
            nodes: [1, 2, 3].map(|id| (NodeId(id), key.clone(), id == 1)).into(),
            devices: vec![NodeId(3)],
            ..AllowedCallers::default()
        }));
        for (certificate, refusal) in [
            (None, None),
            (node(3), None),
            (node(1), Some(Refusal::NotADevice)),
            (node(2), Some(Refusal::NotADevice)),
            (authority.sign_admin(&key, wall_ms()).ok(), Some(Refusal::NotADevice)),
            (authority.sign_reader(&key, wall_ms()).ok(), Some(Refusal::NotADevice)),
        ] {
            let at_own_port = caller(certificate, None);
            assert_eq!(verifier.check(&at_own_port).err(), None);
            let at_device_port = Caller { is_at_device_port: true, ..at_own_port };
            assert_eq!(verifier.check(&at_device_port).err(), refusal);
        }
    }

    #[test]
    fn each_caller_is_identified_or_refused() {
        let authority = Authority::create(CLUSTER, wall_ms());
        let other = Authority::create(ClusterId(2), wall_ms());
        let key = public_key(&new_key()).expect("a valid key");
        let other_key = public_key(&new_key()).expect("a valid key");
        let trust = TlsTrust::new();
        let secret = new_key();
        let shown = authority
            .sign_node(NodeId(9), &public_key(&secret).expect("a valid key"), 1)
            .expect("32 bytes");
        trust
            .install(&shown, &secret, authority.certificate())
            .expect("the key belongs to the certificate");
        let verifier = CallerVerifier::new(CLUSTER, trust, 1000);
        let node =
            |id: u64, key: &[u8]| Some(authority.sign_node(NodeId(id), key, 1).expect("32 bytes"));
        let admin = |now_ms| Some(authority.sign_admin(&key, now_ms).expect("32 bytes"));
        verifier.update(Arc::new(AllowedCallers {
            nodes: vec![(NodeId(1), key.clone(), true), (NodeId(2), key.clone(), false)],
            removed: vec![NodeId(3)],
            leader: None,
            ..AllowedCallers::default()
        }));
        let admitted = |principal, manager| Ok(AdmittedCaller { principal, manager });
        let deploys = |permissions| {
            let certificate = authority
                .sign_deploy(&key, &ProjectName::FIRST, permissions, wall_ms())
                .expect("32 bytes");
            (
                caller(Some(certificate), None),
                admitted(Principal::Deploy(ProjectName::FIRST, permissions), false),
            )
        };
        let table = [
            deploys(None),
            deploys(Permissions::parse("")),
            deploys(Permissions::parse("run,node")),
            (
                caller(authority.sign_reader(&key, wall_ms()).ok(), None),
                admitted(Principal::Reader, false),
            ),
            (caller(None, None), admitted(Principal::Joiner, false)),
            (caller(None, Some(0)), admitted(Principal::Admin, false)),
            (caller(None, Some(1000)), admitted(Principal::Admin, false)),
            (
                caller(None, Some(1001)),
                Err(
                    "user 1001 may not administer this node; only root and the node's own user may",
                ),
            ),
            (caller(node(1, &key), None), admitted(Principal::Node(NodeId(1)), true)),
            (caller(node(2, &key), None), admitted(Principal::Node(NodeId(2)), false)),
            (
                caller(node(2, &other_key), None),
                Err("node 0000000000000002 presents a different key than the one in the \
                     cluster's list"),
            ),
            (
                caller(node(3, &key), None),
                Err("node 0000000000000003 was removed from the cluster"),
            ),
            (
                caller(node(4, &key), None),
                Err("node 0000000000000004 is not a node of this cluster"),
            ),
            (caller(admin(wall_ms()), None), admitted(Principal::Admin, false)),
            (caller(admin(1), None), Err("the certificate has expired")),
            (
                caller(Some(other.sign_admin(&key, wall_ms()).expect("32 bytes")), None),
                Err("the certificate belongs to cluster 0000000000000002, but this is cluster \
                     0000000000000001"),
            ),
        ];
        for (caller, expected) in table {
            assert_eq!(
                verifier.check(&caller).map_err(|refusal| refusal.to_string()),
                expected.map_err(str::to_owned)
            );
        }
    }

    #[test]
    fn an_administrator_who_is_not_listed_is_accepted_only_if_the_cluster_allows_it() {
        let authority = Authority::create(CLUSTER, wall_ms());
        let secret = new_key();
        let key = public_key(&secret).expect("a valid key");
        let trust = TlsTrust::new();
        let shown = authority.sign_node(NodeId(9), &key, 1).expect("32 bytes");
        trust
            .install(&shown, &secret, authority.certificate())
            .expect("the key belongs to the certificate");
        let verifier = CallerVerifier::new(CLUSTER, trust, 1000);
        let admin = caller(Some(authority.sign_admin(&key, wall_ms()).expect("32 bytes")), None);
        let listed = PublicKey(key.clone());
        let other = PublicKey(vec![7; 32]);
        let none = Vec::new;
        for (keys, revoked, unlisted, expected) in [
            (vec![other.clone(), listed], none(), false, Ok(())),
            (vec![other.clone()], none(), false, Err(Refusal::Unlisted)),
            (vec![other.clone()], none(), true, Ok(())),
            (vec![other.clone()], vec![admin_id(&key)], true, Err(Refusal::Revoked)),
            (vec![other], vec![admin_id(&key)], false, Err(Refusal::Revoked)),
        ] {
            let admins = Some(AdminAccess { keys, revoked, unlisted });
            let authorities = TrustedCas { admins, ..TrustedCas::default() };
            verifier.update(Arc::new(AllowedCallers { authorities, ..AllowedCallers::default() }));
            assert_eq!(verifier.check(&admin).map(drop), expected);
        }
    }

    #[test]
    fn an_administrator_of_a_dropped_ca_is_refused_on_an_open_connection() {
        let old = Authority::create(CLUSTER, wall_ms());
        let new = Authority::create(CLUSTER, wall_ms());
        let secret = new_key();
        let key = public_key(&secret).expect("a valid key");
        let by = |authority: &Authority| authority.sign_node(NodeId(9), &key, 1).expect("32 bytes");
        let trusted = |some: &[&Authority]| {
            some.iter().map(|ca| CaCertificate(ca.certificate().to_vec())).collect()
        };
        let trust = TlsTrust::new();
        let both =
            TrustedCas { version: 1, trusted: trusted(&[&old, &new]), ..TrustedCas::default() };
        trust
            .install_all(&[by(&old), by(&new)], &secret, both)
            .expect("the key belongs to both certificates");
        let verifier = CallerVerifier::new(CLUSTER, Arc::clone(&trust), 1000);
        let admin = |authority: &Authority| {
            caller(Some(authority.sign_admin(&key, wall_ms()).expect("32 bytes")), None)
        };
        let yesterdays = admin(&old);
        let todays = admin(&new);
        for _ in 0..2 {
            assert_eq!(
                [&yesterdays, &todays].map(|admin| verifier.check(admin).is_ok()),
                [true; 2]
            );
        }
        trust
            .learn(&TrustedCas { version: 2, trusted: trusted(&[&new]), ..TrustedCas::default() })
            .expect("the node has a certificate of the new authority");
        assert_eq!(
            [&yesterdays, &todays].map(|admin| verifier.check(admin).is_ok()),
            [false, true]
        );
    }
}
