//! Authorization: identifies the caller of each service method and checks what that caller may do.
//!
//! TLS has already proved that the caller holds the key of its certificate. `CallerVerifier` knows
//! whether the certificate's owner still belongs to the cluster, and in which role. A manager has
//! the rights of an administrator, because it holds the CA keys and could issue an administrator's
//! certificate to itself anyway.

use disco_model::{
    base::ids::NodeId,
    cluster::admin::{AdminAccess, CertificateRequester, PublicKey},
    io::AllowedCallers,
    projects::permissions::Permission,
    projects::permissions::{ONLY_READS, only_deploys},
    query::Principal,
};
use disco_pki::{AdmittedCaller, CallerVerifier, Identity, Refusal, Subject};
use proto::{Caller, CallerStatusHandle, wire::refusal::refuse};
use std::sync::Arc;
use tonic::{Request, Status};

pub struct Authorizer {
    callers: CallerVerifier,
}

impl Authorizer {
    pub fn new(callers: CallerVerifier) -> Authorizer {
        Authorizer { callers }
    }

    /// Replaces the lists of nodes and administrators with newer ones.
    pub fn learn(&self, access: Arc<AllowedCallers>) {
        self.callers.update(access);
    }

    /// The leader and its address, as far as this node knows.
    pub fn leader(&self) -> Option<(NodeId, String)> {
        self.callers.access().leader.clone()
    }

    /// Whether a node is a manager, as far as this node knows.
    pub fn is_manager(&self, node: NodeId) -> bool {
        self.callers.access().nodes.iter().any(|(known, _, manager)| *known == node && *manager)
    }

    /// Whether a node is a device, as far as this node knows. Only managers know the devices.
    pub(crate) fn is_device(&self, node: NodeId) -> bool {
        self.callers.access().devices.binary_search(&node).is_ok()
    }

    /// How many other nodes this node knows.
    pub(crate) fn peers(&self) -> usize {
        self.callers.access().nodes.len().saturating_sub(1)
    }

    /// Returns a number that identifies the caller, if this node accepts it and it has the
    /// certificate of a node or a person. Returns `None` for all other callers, to which the server
    /// applies a separate limit on connections.
    pub fn knows(&self, caller: &Caller) -> Option<u64> {
        match self.callers.check(caller).ok()?.principal {
            Principal::Node(node) => Some(node.0),
            // Administrators have no id number: derive one from the hash of the certificate.
            Principal::Admin | Principal::Deploy(..) | Principal::Reader => {
                disco_pki::sha256(caller.certificate.as_deref()?)
                    .first_chunk()
                    .map(|prefix| u64::from_be_bytes(*prefix))
            }
            Principal::Joiner | Principal::Task(..) | Principal::Script { .. } => None,
        }
    }

    /// Returns the leader's address if the caller has a certificate of this cluster but is missing
    /// from this node's list of nodes. This happens when this node used to be a manager and is now
    /// a worker. The caller still has this node's address, but a worker has no current list of
    /// nodes. The caller learns only the leader's address. The leader then decides whether the
    /// caller still belongs to the cluster.
    pub(crate) fn leader_for_unlisted<T>(&self, request: &Request<T>) -> Option<(NodeId, String)> {
        self.unlisted(request).and_then(|_| self.leader())
    }

    /// The caller, if it has a node's certificate of this cluster but is missing from this node's
    /// list of nodes.
    pub(crate) fn unlisted<T>(&self, request: &Request<T>) -> Option<NodeId> {
        match self.callers.check(request.extensions().get::<Caller>()?) {
            Err(Refusal::Unknown(node)) => Some(node),
            _ => None,
        }
    }

    /// Checks that the caller is an administrator or a manager node, and returns `Principal::Admin`
    /// for both. `action` completes the refusal "only administrators and managers may …".
    ///
    /// # Errors
    /// `denied`, or the reason why this node does not accept the caller at all.
    pub(crate) fn admin_or_manager<T>(
        &self,
        request: &Request<T>,
        action: &str,
    ) -> Result<Principal, Status> {
        let admitted = self.check(request)?;
        match admitted.principal {
            Principal::Admin => Ok(Principal::Admin),
            Principal::Node(_) if admitted.manager => Ok(Principal::Admin),
            Principal::Node(node) => Err(denied(format!(
                "node {node} is a worker; only administrators and managers may {action}"
            ))),
            Principal::Deploy(project, _) => Err(denied(only_deploys(&project))),
            Principal::Reader => Err(denied(ONLY_READS)),
            Principal::Joiner | Principal::Task(..) | Principal::Script { .. } => {
                Err(unknown_caller(format!("only administrators and managers may {action}")))
            }
        }
    }

    /// Like `admin_or_manager`, but also accepts a deploy certificate, which is limited to one
    /// project. The replica decides what the holder of such a certificate may do.
    pub(crate) fn admin_manager_or_deployer<T>(
        &self,
        request: &Request<T>,
        what: &str,
    ) -> Result<Principal, Status> {
        match self.check(request)?.principal {
            deploys @ Principal::Deploy(..) => Ok(deploys),
            _ => self.admin_or_manager(request, what),
        }
    }

    /// Checks that the caller may learn about the files on a node's machine. It must be an
    /// administrator or a manager, or have a deploy certificate with the permission `node`.
    pub(crate) fn require_host_file_access<T>(
        &self,
        request: &Request<T>,
        what: &str,
    ) -> Result<(), Status> {
        match self.check(request)?.principal {
            Principal::Deploy(_, Some(permissions)) if permissions.has(Permission::Node) => Ok(()),
            _ => self.admin_or_manager(request, what).map(drop),
        }
    }

    /// Like `admin_or_manager`, but also accepts a certificate for monitoring.
    pub(crate) fn admin_manager_or_reader<T>(
        &self,
        request: &Request<T>,
        what: &str,
    ) -> Result<Principal, Status> {
        match self.check(request)?.principal {
            Principal::Reader => Ok(Principal::Reader),
            _ => self.admin_or_manager(request, what),
        }
    }

    /// Accepts managers, and users with any kind of certificate: administrator, deploy or
    /// read-only. The replica (this node's cluster logic) decides what the caller may read.
    pub(crate) fn any_user_or_manager<T>(
        &self,
        request: &Request<T>,
        what: &str,
    ) -> Result<Principal, Status> {
        match self.check(request)?.principal {
            limited @ (Principal::Deploy(..) | Principal::Reader) => Ok(limited),
            _ => self.admin_or_manager(request, what),
        }
    }

    /// Identifies who is asking for a new client certificate, so that the cluster can record who
    /// issued it. The caller must be an administrator or a manager; `action` is named in a refusal.
    /// A caller without a certificate came through the control socket of `local_node`.
    pub fn issuer<T>(
        &self,
        request: &Request<T>,
        action: &str,
        local_node: NodeId,
    ) -> Result<CertificateRequester, Status> {
        self.admin_or_manager(request, action)?;
        let Some(certificate) = caller(request).certificate.as_ref() else {
            return Ok(CertificateRequester::Socket(local_node));
        };
        let identity =
            Identity::read(certificate).map_err(|error| unknown_caller(error.to_string()))?;
        Ok(match identity.subject {
            Subject::Node(node) => CertificateRequester::Node(node),
            // `Deploy` and `Read` were refused above, and only make the match complete.
            Subject::Admin(_) | Subject::Deploy(..) | Subject::Read(_) => {
                CertificateRequester::Admin(PublicKey(identity.public_key))
            }
        })
    }

    /// The key of the caller's certificate, unless the caller is a node or has none.
    pub(crate) fn user_public_key<T>(&self, request: &Request<T>) -> Option<Vec<u8>> {
        let identity = self.callers.identity(caller(request).certificate.as_ref()?).ok()?;
        (!matches!(identity.subject, Subject::Node(_))).then_some(identity.public_key)
    }

    /// Whether this node has received the cluster's lists of nodes and administrators. Right after
    /// startup, the node does not have the lists yet. Until it does, a caller may belong to the
    /// cluster although this node has no entry for it.
    pub(crate) fn knows_admins(&self) -> bool {
        !self.callers.access().authorities.trusted.is_empty()
    }

    /// The administrators whose certificates are accepted; `None` while the cluster keeps no list
    /// of them.
    pub fn admins(&self) -> Option<AdminAccess> {
        self.callers.access().authorities.admins.clone()
    }

    /// Accepts any server of the cluster, but no device.
    ///
    /// # Errors
    /// `denied`, or the reason why this node does not accept the caller at all.
    pub fn node<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let node = self.node_or_device(request)?;
        if self.is_device(node) {
            return Err(denied(format!("node {node} is a device; only servers may do this")));
        }
        Ok(node)
    }

    /// Accepts any node of the cluster, also a device. A device may be stolen, so the method must
    /// limit its answer to what concerns that device.
    pub(crate) fn node_or_device<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        match self.check(request)?.principal {
            Principal::Node(node) => Ok(node),
            Principal::Admin | Principal::Deploy(..) | Principal::Reader => {
                Err(denied("only nodes may do this, not administrators"))
            }
            Principal::Joiner | Principal::Task(..) | Principal::Script { .. } => {
                Err(unknown_caller("only nodes of the cluster may do this"))
            }
        }
    }

    /// Checks that the caller is a node of the cluster, and returns its id and its raw public key.
    pub(crate) fn node_and_key<T>(
        &self,
        request: &Request<T>,
    ) -> Result<(NodeId, Vec<u8>), Status> {
        let node = self.node_or_device(request)?;
        let access = self.callers.access();
        let key = access.nodes.iter().find(|(id, _, _)| *id == node).map(|(_, key, _)| key.clone());
        Ok((
            node,
            key.ok_or_else(|| {
                unknown_caller(format!("node {node} is not a node of this cluster"))
            })?,
        ))
    }

    /// Accepts a manager. `what` completes "only managers may …".
    ///
    /// # Errors
    /// `denied`, or the reason why this node does not accept the caller at all.
    pub fn manager<T>(&self, request: &Request<T>, what: &str) -> Result<NodeId, Status> {
        match self.check(request)? {
            AdmittedCaller { principal: Principal::Node(node), manager: true } => Ok(node),
            AdmittedCaller { principal: Principal::Node(node), .. } => {
                Err(denied(format!("node {node} is a worker; only managers may {what}")))
            }
            AdmittedCaller {
                principal: Principal::Admin | Principal::Deploy(..) | Principal::Reader,
                ..
            } => Err(denied(format!("only managers may {what}, not administrators"))),
            AdmittedCaller {
                principal: Principal::Joiner | Principal::Task(..) | Principal::Script { .. },
                ..
            } => Err(unknown_caller(format!("only managers may {what}"))),
        }
    }

    /// Identifies the caller of `request`, and fails if the cluster does not accept it, for example
    /// because the node was removed or the certificate revoked. Does not check what the caller may
    /// do.
    fn check<T>(&self, request: &Request<T>) -> Result<AdmittedCaller, Status> {
        let admitted = self.callers.check(caller(request));
        if let Some(caller_status) = request.extensions().get::<CallerStatusHandle>() {
            // The server limits its connections, and protects those of cluster members from being
            // closed to make room. It cannot recognize members by itself, because a removed node
            // still has a valid certificate. A `Joiner` may ask to join, but is not a member yet.
            let belongs_to_cluster =
                admitted.as_ref().is_ok_and(|admitted| admitted.principal != Principal::Joiner);
            caller_status.set(belongs_to_cluster);
        }
        admitted.map_err(|refusal| match refusal {
            Refusal::Removed(_) => refuse("removed", refusal.to_string()),
            Refusal::Revoked => refuse("revoked", refusal.to_string()),
            Refusal::Unlisted => refuse("unlisted", refusal.to_string()),
            Refusal::NotADevice => denied(refusal.to_string()),
            other => unknown_caller(other.to_string()),
        })
    }
}

fn caller<T>(request: &Request<T>) -> &Caller {
    request.extensions().get().expect("the server adds the caller to each request")
}

/// Whether the request has come through the port that admits only devices.
pub(super) fn is_at_device_port<T>(request: &Request<T>) -> bool {
    caller(request).is_at_device_port
}

/// Returns the IP address from which the request has come, unless it has used a Unix socket.
pub(super) fn source_ip<T>(request: &Request<T>) -> Option<std::net::IpAddr> {
    let address: std::net::SocketAddr = caller(request).address.parse().ok()?;
    Some(address.ip().to_canonical())
}

pub(super) fn denied(why: impl Into<String>) -> Status {
    refuse("denied", why)
}

fn unknown_caller(why: impl Into<String>) -> Status {
    refuse("unauthenticated", why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::base::ids::ClusterId;
    use disco_pki::{Authority, TlsTrust, new_key, public_key};
    use proto::wire::refusal::code_of;

    #[test]
    fn each_method_accepts_only_its_callers() {
        let authority = Authority::create(ClusterId(1), 1_700_000_000_000);
        let key = public_key(&new_key()).expect("the key is valid");
        let authorizer = Authorizer::new(CallerVerifier::new(ClusterId(1), TlsTrust::new(), 1000));
        authorizer.learn(Arc::new(AllowedCallers {
            nodes: vec![(NodeId(1), key.clone(), true), (NodeId(2), key.clone(), false)],
            removed: vec![NodeId(3)],
            leader: None,
            ..AllowedCallers::default()
        }));
        let from = |node: Option<u64>, uid| {
            let certificate = node
                .map(|id| Arc::from(authority.sign_node(NodeId(id), &key, 1).expect("32 bytes")));
            let mut request = Request::new(());
            request.extensions_mut().insert(Caller {
                certificate,
                address: "127.0.0.1:1".into(),
                uid,
                session: None,
                is_at_device_port: false,
            });
            request
        };
        let code = |result: Result<(), Status>| {
            result.err().map_or("ok".to_owned(), |status| code_of(&status).to_owned())
        };
        // Each row has a caller and the expected result codes of `admin_or_manager`, `node` and
        // `manager`.
        let table = [
            (from(None, Some(0)), ["ok", "denied", "denied"]),
            (from(None, Some(1001)), ["unauthenticated"; 3]),
            (from(None, None), ["unauthenticated"; 3]),
            (from(Some(1), None), ["ok", "ok", "ok"]),
            (from(Some(2), None), ["denied", "ok", "denied"]),
            (from(Some(3), None), ["removed"; 3]),
            (from(Some(4), None), ["unauthenticated"; 3]),
        ];
        for (request, expected) in table {
            let found = [
                code(authorizer.admin_or_manager(&request, "test").map(drop)),
                code(authorizer.node(&request).map(drop)),
                code(authorizer.manager(&request, "test").map(drop)),
            ];
            assert_eq!(found, expected, "{request:?}");
        }
    }
}
