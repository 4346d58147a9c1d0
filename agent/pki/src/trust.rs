//! The certificates that this process presents in TLS, and the CAs that it accepts.
//!
//! Both can change while the sockets stay open, for example when a certificate is renewed or the
//! node becomes a manager. So the TLS settings made here look up the current values at each
//! handshake. While the cluster replaces its CA, a node trusts both CAs and may have a certificate
//! from each.

use super::{
    Authority, PkiError, Subject, ca_cluster, ca_digest,
    check::{check, is_signed_by},
    check_csr,
    identity::Identity,
    public_key, wall_ms,
};
use disco_model::{
    base::ids::{ClusterId, NodeId},
    cluster::authority::{CaCertificate, CertificateStatus, NextCaKeys, TrustedCas},
    io::{AllowedCallers, Keyring},
    projects::{permissions::Permissions, project::ProjectName},
    query::JoinAdmission,
};
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    crypto::ring::sign::any_eddsa_type,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use std::{
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};
use webpki::KeyUsage;

/// This node's certificates and key, the cluster's CAs, and (with a keyring) the CA keys to sign
/// with.
#[derive(Default)]
pub struct TlsTrust {
    current: RwLock<Option<Arc<PresentedCertificate>>>,
    /// The CAs whose private keys this node holds.
    signers: RwLock<Vec<Arc<Authority>>>,
    /// The nodes and their keys, as far as this process knows them.
    nodes: RwLock<Arc<AllowedCallers>>,
}

/// A snapshot of this node's certificates, key and trusted CAs. Each change replaces it whole.
struct PresentedCertificate {
    /// The content of the newest certificate.
    identity: Identity,
    cluster: ClusterId,
    trusted_cas: TrustedCas,
    /// The certificates of the trusted CAs, oldest first.
    anchors: Vec<CertificateDer<'static>>,
    key: Vec<u8>,
    /// This node's certificates, at most one from each CA, sorted by the CA's index in `anchors`.
    leaves: Vec<(usize, Vec<u8>)>,
    /// The index in `anchors` of the CA that signed the certificate in `as_server`.
    shows: usize,
    /// The chain that the server presents: its own certificate and its CA's. The CA's is included
    /// so that a joining node can check the CA's digest. A manager's certificate has the extra name
    /// that proves its role.
    as_server: Arc<CertifiedKey>,
    /// The newest certificate, for outgoing connections.
    as_client: Arc<CertifiedKey>,
    /// The administrator's certificate that was last checked successfully.
    checked_admin: Mutex<Option<Arc<[u8]>>>,
}

impl std::fmt::Debug for TlsTrust {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Trust(..)")
    }
}

impl TlsTrust {
    /// Creates an empty store. Until `install`, it presents no certificate and accepts none.
    pub fn new() -> Arc<TlsTrust> {
        Arc::default()
    }

    /// Presents this certificate (DER) and trusts this CA (DER) from now on. The key is PKCS#8 DER.
    ///
    /// # Errors
    /// An argument is damaged, the key is not the certificate's, or the CA did not sign the
    /// certificate. Then nothing has changed.
    pub fn install(&self, certificate: &[u8], key: &[u8], ca: &[u8]) -> Result<(), PkiError> {
        let trusted_cas =
            TrustedCas { trusted: vec![CaCertificate(ca.to_vec())], ..TrustedCas::default() };
        self.install_all(&[certificate.to_vec()], key, trusted_cas)
    }

    /// Replaces this node's certificates (DER), its private key and the CAs that it trusts, for all
    /// later TLS handshakes. There are several of each while the cluster replaces its CA, and there
    /// must be at least one.
    ///
    /// Ignores a certificate that none of the CAs signed, as long as a valid one remains. Such a
    /// certificate can be left on disk if the process stopped after removing a CA, but before
    /// removing the certificate that the CA had issued to this node.
    ///
    /// # Errors
    /// As [`TlsTrust::install`].
    pub fn install_all(
        &self,
        certificates: &[Vec<u8>],
        key: &[u8],
        trusted_cas: TrustedCas,
    ) -> Result<(), PkiError> {
        let missing = |what: &'static str| PkiError::Damaged { what, why: "there is none".into() };

        // All CAs must belong to one cluster.
        let cluster = ca_cluster(&trusted_cas.trusted.first().ok_or(missing("CA certificate"))?.0)?;
        if let Some(mismatch) = trusted_cas
            .trusted
            .iter()
            .map(|ca| ca_cluster(&ca.0))
            .find(|found| *found != Ok(cluster))
        {
            return Err(PkiError::OtherCluster { found: mismatch?, expected: cluster });
        }
        let anchors: Vec<CertificateDer<'static>> =
            trusted_cas.trusted.iter().map(|ca| CertificateDer::from(ca.0.clone())).collect();

        // Keep one certificate for each CA. A later certificate replaces an earlier one.
        let mut leaves: Vec<(usize, Vec<u8>)> = Vec::new();
        for certificate in certificates {
            let identity = Identity::read(certificate)?;
            if public_key(key)? != identity.public_key {
                return Err(PkiError::KeyDiffers("key"));
            }
            if cluster != identity.cluster {
                return Err(PkiError::OtherCluster { found: identity.cluster, expected: cluster });
            }
            let Some(ca_index) = signed_by(certificate, &anchors) else { continue };
            leaves.retain(|(issuer, _)| *issuer != ca_index);
            leaves.push((ca_index, certificate.clone()));
        }
        leaves.sort();
        if leaves.is_empty() && !certificates.is_empty() {
            return Err(not_signed());
        }

        // The server presents its oldest certificate until the cluster switches to the new CA. The
        // client always presents the newest.
        let signing_key = any_eddsa_type(&PrivatePkcs8KeyDer::from(key))
            .map_err(|error| PkiError::Damaged { what: "key", why: error.to_string() })?;
        let (oldest, newest) = leaves.first().zip(leaves.last()).ok_or(missing("certificate"))?;
        let (ca_index, leaf) = if trusted_cas.show_newest { newest } else { oldest };
        let server_ca_index = *ca_index;
        let newest_leaf = &newest.1;
        let identity = Identity::read(newest_leaf)?;

        // A manager holds the CA's key, and proves that with a certificate that it signs for
        // itself.
        let leaf = self
            .sign_for_own_server(&identity, &anchors[server_ca_index])
            .unwrap_or_else(|| leaf.clone());
        let chain = vec![CertificateDer::from(leaf), anchors[server_ca_index].clone()];
        let as_server = Arc::new(CertifiedKey::new(chain, signing_key.clone()));
        let as_client = Arc::new(CertifiedKey::new(
            vec![CertificateDer::from(newest_leaf.clone())],
            signing_key,
        ));

        let current = PresentedCertificate {
            identity,
            cluster,
            trusted_cas,
            anchors,
            key: key.to_vec(),
            leaves,
            shows: server_ca_index,
            as_server,
            as_client,
            checked_admin: Mutex::default(),
        };
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(current));
        Ok(())
    }

    /// Adds a renewed certificate for the same key. Returns all certificates that are now in use.
    ///
    /// # Errors
    /// The certificate is damaged, has another key or cluster, or its CA is not trusted here. Then
    /// nothing has changed.
    pub fn install_renewed(&self, certificate: &[u8]) -> Result<Vec<Vec<u8>>, PkiError> {
        let current = self.current()?;
        signed_by(certificate, &current.anchors).ok_or_else(not_signed)?;
        let mut certificates = current.certificates();
        certificates.push(certificate.to_vec());
        self.install_all(&certificates, &current.key, current.trusted_cas.clone())?;
        Ok(self.current()?.certificates())
    }

    /// Adopts the cluster's list of trusted CAs. Returns whether the list was new. This node must
    /// have a certificate from one of the CAs that stay trusted.
    ///
    /// # Errors
    /// A CA is damaged or belongs to another cluster, or none of the CAs signed a certificate of
    /// this node. Then nothing has changed.
    pub fn learn(&self, authorities: &TrustedCas) -> Result<bool, PkiError> {
        let current = self.current()?;
        // The cluster sends its administrators and statements along with the CAs. Leave them out,
        // because no certificate of this node depends on them.
        let authorities = &TrustedCas { admins: None, statements: None, ..authorities.clone() };

        if authorities.trusted.is_empty()
            || authorities.version < current.trusted_cas.version
            || *authorities == current.trusted_cas
        {
            return Ok(false);
        }

        // Keep only the certificates whose CA stays trusted. Each of this node's certificates
        // (`leaves`) is stored with the index of its CA in the current list.
        let is_trusted =
            |ca: &usize| authorities.trusted.contains(&current.trusted_cas.trusted[*ca]);
        let still_valid: Vec<Vec<u8>> = current
            .leaves
            .iter()
            .filter(|(ca, _)| is_trusted(ca))
            .map(|(_, leaf)| leaf.clone())
            .collect();
        if still_valid.is_empty() {
            return Err(PkiError::LeftBehind);
        }
        self.install_all(&still_valid, &current.key, authorities.clone()).map(|()| true)
    }

    /// The certificates of the CAs that this process trusts.
    pub fn authorities(&self) -> Vec<CaCertificate> {
        self.current().map(|current| current.trusted_cas.trusted.clone()).unwrap_or_default()
    }

    /// The trusted CAs and this node's certificates (DER), the newest last.
    pub fn certificates(&self) -> Option<(TrustedCas, Vec<Vec<u8>>)> {
        self.current().ok().map(|current| (current.trusted_cas.clone(), current.certificates()))
    }

    /// Returns short fingerprints of three CAs for the node's report: the newest trusted CA, the
    /// newest CA that has signed a certificate of this node, and the CA of its server's
    /// certificate. They show how far this node has come in a replacement of the CA.
    pub fn certificate_status(&self) -> CertificateStatus {
        let Ok(current) = self.current() else { return CertificateStatus::default() };
        let fingerprint = |ca_index: usize| {
            let digest = ca_digest(&current.anchors[ca_index]);
            digest.first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
        };
        let newest_signing_ca =
            current.leaves.last().map_or(0, |(ca_index, _)| fingerprint(*ca_index));
        CertificateStatus {
            newest_trusted_ca: fingerprint(current.anchors.len() - 1),
            newest_signing_ca,
            server_ca: fingerprint(current.shows),
        }
    }

    /// Installs the CA keys, so that this node can sign certificates. `None` removes them.
    ///
    /// # Errors
    /// A CA key is damaged, or none of the keys belongs to a trusted CA.
    pub fn set_keyring(&self, keyring: Option<&Keyring>) -> Result<(), PkiError> {
        let signers = match keyring {
            Some(keyring) => self.open_signers(keyring)?,
            None => Vec::new(),
        };
        *self.signers.write().unwrap_or_else(PoisonError::into_inner) = signers;

        // With the CA keys, `install_all` creates a server certificate that marks this node as a
        // manager. So run it again, to add or remove that certificate.
        match self.current() {
            Ok(current) => {
                self.install_all(&current.certificates(), &current.key, current.trusted_cas.clone())
            }
            // The node has no certificates yet.
            Err(_) => Ok(()),
        }
    }

    /// Returns a signer for each usable key in `keyring`: its main CA key and, while the CA is
    /// being replaced, the key of the new CA.
    ///
    /// The keyring and the list of trusted CAs are two files, which are updated at different
    /// moments of a replacement. This works whichever of them was updated first.
    fn open_signers(&self, keyring: &Keyring) -> Result<Vec<Arc<Authority>>, PkiError> {
        let trusted_cas = self.current()?.trusted_cas.clone();

        // Try the main key with each trusted CA: after a crash, it may already be the new CA's key.
        // The initial error remains only if no CA is trusted at all.
        let mut main_signer = Err(PkiError::NoCluster);
        for ca in &trusted_cas.trusted {
            main_signer = main_signer.or_else(|_| Authority::open(&keyring.ca_key, &ca.0));
        }
        let new_signer = match &keyring.next {
            Some(new) => Some(Authority::open(&new.ca_key, &new.ca)?),
            None => None,
        };
        let is_trusted = |ca: &[u8]| trusted_cas.trusted.iter().any(|trusted| trusted.0 == ca);
        let is_new_ca_trusted = keyring.next.as_ref().is_some_and(|new| is_trusted(&new.ca));

        let mut signers = Vec::new();
        match main_signer {
            Ok(signer) => signers.push(Arc::new(signer)),
            // The node no longer trusts the old CA, but the keyring still has its key as the main
            // one. The new CA's key is then enough.
            Err(_) if is_new_ca_trusted => {}
            Err(error) => return Err(error),
        }
        signers.extend(new_signer.map(Arc::new));
        Ok(signers)
    }

    /// Signs a manager's certificate for this node's own server, if this node has the key of `ca`.
    /// The certificate is never written to disk, so a node that stops being a manager cannot show
    /// it any more.
    fn sign_for_own_server(&self, identity: &Identity, ca: &[u8]) -> Option<Vec<u8>> {
        let Subject::Node(node) = identity.subject else { return None };
        let signers = self.signers.read().unwrap_or_else(PoisonError::into_inner);
        let signer = signers.iter().find(|signer| signer.certificate() == ca)?;
        signer.sign_manager(node, &identity.public_key, wall_ms()).ok()
    }

    /// Replaces the node list with a newer one.
    pub(crate) fn know_nodes(&self, access: Arc<AllowedCallers>) {
        *self.nodes.write().unwrap_or_else(PoisonError::into_inner) = access;
    }

    /// The current node list.
    pub fn nodes(&self) -> Arc<AllowedCallers> {
        Arc::clone(&self.nodes.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Generates the keys for a replacement of the cluster's CA: a new CA, and a new key from which
    /// the join tokens of launched machines are derived. Does not install them.
    ///
    /// # Errors
    /// This process does not belong to a cluster.
    pub fn new_keys(&self) -> Result<NextCaKeys, PkiError> {
        let authority = Authority::create(self.current()?.cluster, wall_ms());
        let join_key = super::random_bytes::<32>().to_vec();
        Ok(NextCaKeys {
            ca: authority.certificate().to_vec(),
            ca_key: authority.key(),
            join_key,
            term: 0,
        })
    }

    /// Returns the certificate (DER) of the active CA, or an empty vector if there is none yet.
    /// During a replacement, that is the old CA until servers present certificates of the new one.
    pub fn ca(&self) -> Vec<u8> {
        self.current()
            .map(|current| current.anchors[current.in_force()].to_vec())
            .unwrap_or_default()
    }

    /// The content of this node's newest certificate.
    pub fn identity(&self) -> Option<Identity> {
        self.current().ok().map(|current| current.identity.clone())
    }

    /// Returns a certificate request (DER) to renew this node's certificate, or `None` if no
    /// renewal is due. A renewal is due after two thirds of the certificate's life, or when this
    /// node needs a certificate from a new CA.
    pub fn renewal(&self) -> Option<Vec<u8>> {
        let has_newest_ca = |current: &PresentedCertificate| {
            current.leaves.iter().any(|(ca_index, _)| ca_index + 1 == current.anchors.len())
        };
        let is_due = |current: &Arc<PresentedCertificate>| {
            current.identity.is_due(wall_ms())
                || current.trusted_cas.certify && !has_newest_ca(current)
        };
        let current = self.current().ok().filter(is_due)?;
        super::new_csr(&current.key).ok()
    }

    /// Signs the certificate (DER) of a node that the cluster has admitted. The same admission
    /// always gives the same bytes.
    ///
    /// # Errors
    /// This node holds no keyring.
    pub fn certify(&self, admission: &JoinAdmission) -> Result<Vec<u8>, PkiError> {
        self.signer(false)?.sign_node(admission.node, &admission.public_key, admission.stamp_ms)
    }

    /// Signs a new certificate (DER) for a node's existing key, valid from now.
    ///
    /// # Errors
    /// The request is invalid or for another key, or this node holds no keyring.
    pub fn renew(&self, node: NodeId, public_key: &[u8], csr: &[u8]) -> Result<Vec<u8>, PkiError> {
        if check_csr(csr)? != public_key {
            return Err(PkiError::RequestForOtherKey);
        }
        self.signer(true)?.sign_node(node, public_key, wall_ms())
    }

    /// Checks an administrator's certificate request and returns its key. Fails early if this node
    /// is unable to sign certificates.
    ///
    /// # Errors
    /// The request is invalid, or this node holds no keyring.
    pub fn check_admin_request(&self, csr: &[u8]) -> Result<Vec<u8>, PkiError> {
        self.signer(true)?;
        check_csr(csr)
    }

    /// Signs an administrator's certificate (DER).
    ///
    /// # Errors
    /// This node holds no keyring.
    pub fn sign_admin(&self, public_key: &[u8], stamp_ms: u64) -> Result<Vec<u8>, PkiError> {
        self.signer(true)?.sign_admin(public_key, stamp_ms)
    }

    /// Signs a certificate (DER) that allows its owner to apply one project and nothing else.
    ///
    /// # Errors
    /// This node holds no keyring.
    pub fn sign_deploy(
        &self,
        public_key: &[u8],
        project: &ProjectName,
        permissions: Option<Permissions>,
        stamp_ms: u64,
    ) -> Result<Vec<u8>, PkiError> {
        self.signer(true)?.sign_deploy(public_key, project, permissions, stamp_ms)
    }

    /// Signs a read-only certificate (DER) for monitoring.
    ///
    /// # Errors
    /// This node holds no keyring.
    pub fn sign_reader(&self, public_key: &[u8], stamp_ms: u64) -> Result<Vec<u8>, PkiError> {
        self.signer(true)?.sign_reader(public_key, stamp_ms)
    }

    /// Checks that a currently trusted CA has signed an administrator's certificate. TLS checked
    /// this at the handshake, but a connection may outlive the CA.
    ///
    /// The last accepted certificate is cached until the CAs change, and is not checked again. So
    /// the caller must check for expiry itself.
    ///
    /// # Errors
    /// No trusted CA signed the certificate, or it is not cached and has expired.
    pub(super) fn check_admin_again(
        &self,
        certificate: &Arc<[u8]>,
        now_ms: u64,
    ) -> Result<(), PkiError> {
        let current = self.current()?;
        let mut checked_admin =
            current.checked_admin.lock().unwrap_or_else(PoisonError::into_inner);
        if checked_admin.as_ref().is_none_or(|cached| cached != certificate) {
            let leaf = CertificateDer::from(&**certificate);
            let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
            check(&leaf, &current.anchors, current.cluster, KeyUsage::client_auth(), now)?;
            *checked_admin = Some(Arc::clone(certificate));
        }
        Ok(())
    }

    /// Returns the trusted CAs and the cluster, against which a peer's certificate is checked.
    pub(super) fn authorities_to_check(
        &self,
    ) -> Result<(Vec<CertificateDer<'static>>, ClusterId), PkiError> {
        let current = self.current()?;
        Ok((current.anchors.clone(), current.cluster))
    }

    /// Returns the current certificates, or `NoCluster` before the first `install`.
    fn current(&self) -> Result<Arc<PresentedCertificate>, PkiError> {
        self.current
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
            .ok_or(PkiError::NoCluster)
    }

    /// Chooses the CA to sign with. Normally this is the active CA. If `prefer_new_ca` is set and
    /// the cluster has begun to issue certificates from a new CA, it is the new CA. Set it if the
    /// certificate's recipient already belongs to the cluster.
    ///
    /// If this node lacks that CA's key, returns another CA whose key it has, or else `NoKeyring`.
    fn signer(&self, prefer_new_ca: bool) -> Result<Arc<Authority>, PkiError> {
        let signers = self.signers.read().unwrap_or_else(PoisonError::into_inner).clone();
        let current = self.current()?;
        let ca_index = if prefer_new_ca && current.trusted_cas.certify {
            current.anchors.len() - 1
        } else {
            current.in_force()
        };
        let preferred =
            signers.iter().find(|signer| signer.certificate() == &*current.anchors[ca_index]);
        preferred.or(signers.first()).cloned().ok_or(PkiError::NoKeyring)
    }
}

impl PresentedCertificate {
    /// Returns the index of the active CA. During a replacement, the old CA stays active until the
    /// cluster tells servers to present certificates of the new CA (`show_newest`).
    fn in_force(&self) -> usize {
        if self.trusted_cas.show_newest { self.anchors.len() - 1 } else { 0 }
    }

    fn certificates(&self) -> Vec<Vec<u8>> {
        self.leaves.iter().map(|(_, leaf)| leaf.clone()).collect()
    }
}

/// Index of the CA that signed the certificate.
fn signed_by(certificate: &[u8], anchors: &[CertificateDer<'_>]) -> Option<usize> {
    anchors.iter().position(|ca| is_signed_by(&CertificateDer::from(certificate), ca))
}

/// Returns the error for a certificate that none of the trusted CAs has signed.
fn not_signed() -> PkiError {
    PkiError::NotSigned("nor by the CA that replaces it".into())
}

/// Gives TLS the current certificate at each handshake.
#[derive(Debug)]
pub(super) struct CurrentCertificate(pub Arc<TlsTrust>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.current().ok().map(|current| Arc::clone(&current.as_server))
    }
}

impl ResolvesClientCert for CurrentCertificate {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.current().ok().map(|current| Arc::clone(&current.as_client))
    }

    fn has_certs(&self) -> bool {
        self.0.current().is_ok()
    }
}
