//! Tests of certificates, and of which caller can connect to which server. The latter run complete
//! TLS handshakes in memory.

use super::{
    Authority, ExpectedServer, JoinToken, KnownManagers, PkiError, Subject, TlsTrust, ca_digest,
    check_csr, joiner_tls, new_csr, new_key, public_key, wall_ms,
};
use disco_model::{
    base::{
        ids::{ClusterId, NodeId},
        limits::{ADMIN_CERTIFICATE_TTL_MS, CERTIFICATE_TTL_MS},
    },
    cluster::authority::{CaCertificate, NextCaKeys, TrustedCas},
    io::{AllowedCallers, Keyring},
    query::JoinAdmission,
};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Error, ServerConfig, ServerConnection,
    crypto::ring::sign::any_eddsa_type,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer},
    sign::{CertifiedKey, SingleCertAndKey},
};
use std::sync::Arc;

const CLUSTER: ClusterId = ClusterId(0xc1);

fn node(authority: &Authority, id: u64, stamp_ms: u64) -> Arc<TlsTrust> {
    let key = new_key();
    let certificate = authority
        .sign_node(NodeId(id), &public_key(&key).expect("a valid key"), stamp_ms)
        .expect("32 bytes");
    installed(authority, &certificate, &key)
}

fn manager(authority: &Authority, id: u64, stamp_ms: u64) -> Arc<TlsTrust> {
    let trust = node(authority, id, stamp_ms);
    trust.set_keyring(Some(&keyring(authority))).expect("the keys belong to the certificate");
    trust
}

fn admin(authority: &Authority, now_ms: u64) -> Arc<TlsTrust> {
    let key = new_key();
    let certificate =
        authority.sign_admin(&public_key(&key).expect("a valid key"), now_ms).expect("32 bytes");
    installed(authority, &certificate, &key)
}

fn installed(authority: &Authority, certificate: &[u8], key: &[u8]) -> Arc<TlsTrust> {
    let trust = TlsTrust::new();
    trust
        .install(certificate, key, authority.certificate())
        .expect("the keys belong to the certificate");
    trust
}

/// Returns an `ExpectedServer` that accepts only this server's node.
fn itself(server: &TlsTrust) -> ExpectedServer {
    match server.identity().expect("a certificate is installed").subject {
        Subject::Node(node) => ExpectedServer::Node(node),
        other => panic!("expected a node, but found {other}"),
    }
}

/// The client's certificate as the server saw it, or which side refused the handshake and why.
fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> Result<Option<Vec<u8>>, String> {
    let mut client = ClientConnection::new(client, "node.disco".try_into().expect("a valid name"))
        .expect("the settings are complete");
    let mut server = ServerConnection::new(server).expect("the settings are complete");
    while client.is_handshaking()
        || server.is_handshaking()
        || client.wants_write()
        || server.wants_write()
    {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).expect("a write to memory succeeds");
        }
        let mut rest = wire.as_slice();
        while !rest.is_empty() {
            server.read_tls(&mut rest).expect("a read from memory succeeds");
            server.process_new_packets().map_err(|error| format!("server: {}", words(error)))?;
        }
        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).expect("a write to memory succeeds");
        }
        let mut rest = wire.as_slice();
        while !rest.is_empty() {
            client.read_tls(&mut rest).expect("a read from memory succeeds");
            client.process_new_packets().map_err(|error| format!("client: {}", words(error)))?;
        }
    }
    Ok(server.peer_certificates().map(|chain| chain[0].to_vec()))
}

fn words(error: Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(other)) => other.0.to_string(),
        other => other.to_string(),
    }
}

#[test]
fn only_nodes_and_administrators_of_the_cluster_can_connect() {
    let now = wall_ms();
    let ours = Authority::create(CLUSTER, now);
    let theirs = Authority::create(ClusterId(0xc2), now);
    // A forged CA: the same cluster name, another key.
    let forged = Authority::create(CLUSTER, now);
    let server = manager(&ours, 1, now);
    let long_ago = now - 2 * CERTIFICATE_TTL_MS;
    let with = |caller: Arc<TlsTrust>| caller.client_tls(ExpectedServer::Node(NodeId(1)));
    let sees_ours = |stranger: &Arc<TlsTrust>| {
        // This client trusts our CA but presents a foreign certificate, so only the server's check
        // can fail.
        let shown = Arc::clone(&with(Arc::clone(stranger)).client_auth_cert_resolver);
        let mut tls = (*with(Arc::clone(&server))).clone();
        tls.client_auth_cert_resolver = shown;
        Arc::new(tls)
    };
    let table: Vec<(&str, Arc<ClientConfig>, Result<bool, &str>)> = vec![
        ("a node", with(node(&ours, 2, now)), Ok(true)),
        ("a node whose certificate expired", with(node(&ours, 2, long_ago)), Ok(true)),
        (
            "a node whose clock is ahead",
            with(node(&ours, 2, now + 3 * CERTIFICATE_TTL_MS)),
            Ok(true),
        ),
        ("an administrator", with(admin(&ours, now)), Ok(true)),
        (
            "an administrator of long ago",
            with(admin(&ours, now - 2 * ADMIN_CERTIFICATE_TTL_MS)),
            Err("server: invalid peer certificate: Expired"),
        ),
        (
            "another node than expected",
            node(&ours, 2, now).client_tls(ExpectedServer::Node(NodeId(9))),
            Err("client: node 0000000000000001 answered, but node 0000000000000009 was expected"),
        ),
        (
            "a caller of another cluster",
            with(node(&theirs, 1, now)),
            Err("client: the certificate belongs to cluster 00000000000000c1, but this is \
                 cluster 00000000000000c2"),
        ),
        (
            "a certificate of another cluster",
            sees_ours(&node(&theirs, 1, now)),
            Err("server: the certificate belongs to cluster 00000000000000c2, but this is \
                 cluster 00000000000000c1"),
        ),
        ("a joiner with our token", joiner_tls(ca_digest(ours.certificate())), Ok(false)),
        (
            "a joiner with another token",
            joiner_tls(ca_digest(theirs.certificate())),
            Err("client: the server does not belong to the cluster of this token"),
        ),
    ];
    for (who, client, expected) in table {
        let outcome =
            handshake(client, server.server_tls()).map(|certificate| certificate.is_some());
        assert_eq!(outcome, expected.map_err(str::to_owned), "{who}");
    }
    let forgery = handshake(sees_ours(&node(&forged, 2, now)), server.server_tls())
        .expect_err("not signed by us");
    assert!(
        forgery.starts_with("server: the certificate was not signed by this cluster's CA"),
        "{forgery}"
    );
    let impostor = handshake(with(admin(&ours, now)), admin(&ours, now).server_tls())
        .expect_err("an administrator cannot act as a server");
    assert_eq!(impostor, "client: the certificate is not a node's");
}

#[test]
fn each_caller_accepts_only_the_expected_server_and_a_worker_cannot_pose_as_a_manager() {
    let now = wall_ms();
    let ours = Authority::create(CLUSTER, now);
    let caller = node(&ours, 7, now);
    let boss = manager(&ours, 1, now);
    let worker = node(&ours, 2, now);
    let listed = |ids: &[u64]| {
        ExpectedServer::SavedManager(KnownManagers::new(ids.iter().copied().map(NodeId).collect()))
    };
    let no_manager = Err("client: node 0000000000000002 does not prove that it is a manager");
    let table = [
        ("a manager", ExpectedServer::Manager(None), &boss, Ok(())),
        ("a manager by name", ExpectedServer::Manager(Some(NodeId(1))), &boss, Ok(())),
        ("a manager in the list", listed(&[1, 3]), &boss, Ok(())),
        ("a manager before there is a list", listed(&[]), &boss, Ok(())),
        (
            "a manager that is not in the list",
            listed(&[3]),
            &boss,
            Err("client: node 0000000000000001 is not one of the managers listed in this \
                 folder's .disco"),
        ),
        ("a worker as itself", ExpectedServer::Node(NodeId(2)), &worker, Ok(())),
        ("a worker as a manager", ExpectedServer::Manager(None), &worker, no_manager),
        (
            "a worker as the manager that it says it is",
            ExpectedServer::Manager(Some(NodeId(2))),
            &worker,
            no_manager,
        ),
        ("a worker that was a manager", listed(&[1, 2]), &worker, no_manager),
        ("a worker before there is a list", listed(&[]), &worker, no_manager),
        ("a worker towards a joiner", ExpectedServer::Manager(None), &worker, no_manager),
    ];
    for (who, expected, server, outcome) in table {
        let found = handshake(caller.client_tls(expected), server.server_tls()).map(drop);
        assert_eq!(found, outcome.map_err(str::to_owned), "{who}");
    }
    let joiner = handshake(joiner_tls(ca_digest(ours.certificate())), worker.server_tls())
        .expect_err("a worker's certificate is refused");
    assert_eq!(Err(joiner.as_str()), no_manager);

    // The node list overrides the certificate.
    let boss_key = boss.identity().expect("a certificate is installed").public_key;
    let lists = |nodes, removed| {
        caller.know_nodes(Arc::new(AllowedCallers { nodes, removed, ..AllowedCallers::default() }))
    };
    let reached = |expected| handshake(caller.client_tls(expected), boss.server_tls()).is_ok();
    lists(vec![(NodeId(1), boss_key, true)], vec![]);
    assert!(reached(ExpectedServer::Node(NodeId(1))) && reached(ExpectedServer::Manager(None)));
    lists(vec![(NodeId(1), vec![0; 32], true)], vec![]);
    assert!(
        !reached(ExpectedServer::Node(NodeId(1))) && !reached(ExpectedServer::Manager(None)),
        "a key not in the node list must be refused"
    );
    lists(vec![], vec![NodeId(1)]);
    assert!(!reached(ExpectedServer::Manager(None)), "a removed node must be refused");

    // A node that is no longer a manager immediately stops showing the manager's certificate.
    boss.set_keyring(None).expect("removing the keyring succeeds");
    lists(vec![], vec![]);
    assert!(reached(ExpectedServer::Node(NodeId(1))) && !reached(ExpectedServer::Manager(None)));
}

#[test]
fn a_server_with_our_ca_but_a_foreign_certificate_is_refused() {
    // A man in the middle presents our CA's certificate, but its own certificate is signed by a
    // different CA.
    let now = wall_ms();
    let ours = Authority::create(CLUSTER, now);
    let forged = Authority::create(CLUSTER, now);
    let key = new_key();
    let leaf = forged
        .sign_node(NodeId(1), &public_key(&key).expect("a valid key"), now)
        .expect("32 bytes");
    let chain = [leaf, ours.certificate().to_vec()].map(CertificateDer::from).to_vec();
    let signing = any_eddsa_type(&PrivatePkcs8KeyDer::from(key)).expect("a valid key");
    let mut between = (*node(&ours, 1, now).server_tls()).clone();
    between.cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, signing)));
    let error = handshake(joiner_tls(ca_digest(ours.certificate())), Arc::new(between))
        .expect_err("the leaf is forged");
    assert!(
        error.starts_with("client: the certificate was not signed by this cluster's CA"),
        "{error}"
    );
}

#[test]
fn a_renewed_certificate_is_shown_through_the_same_settings() {
    let now = wall_ms();
    let authority = Authority::create(CLUSTER, now);
    let server = node(&authority, 1, now);
    let client = node(&authority, 2, now - CERTIFICATE_TTL_MS * 3 / 4);
    let server_tls = server.server_tls();
    let client_tls = client.client_tls(ExpectedServer::Node(NodeId(1)));
    let before = handshake(Arc::clone(&client_tls), Arc::clone(&server_tls))
        .expect("the handshake succeeds")
        .expect("the caller shows a certificate");
    assert_eq!(server.renewal(), None, "a fresh certificate must not need renewal");
    let csr = client.renewal().expect("two thirds of the certificate's lifetime have passed");
    let manager = server;
    manager.set_keyring(Some(&keyring(&authority))).expect("the keys belong to the certificate");
    let own_key = client.identity().expect("a certificate is installed").public_key;
    let renewed =
        manager.renew(NodeId(2), &own_key, &csr).expect("the request is for the same key");
    let other_csr = new_csr(&new_key()).expect("a valid key");
    assert_eq!(manager.renew(NodeId(2), &own_key, &other_csr), Err(PkiError::RequestForOtherKey));
    client.install_renewed(&renewed).expect("the certificate is for the same key");
    let after = handshake(client_tls, server_tls)
        .expect("the handshake succeeds")
        .expect("the caller shows a certificate");
    assert!(before != after && after == renewed);
    assert_eq!(client.renewal(), None);
}

fn keyring(authority: &Authority) -> Keyring {
    Keyring {
        ca_key: authority.key(),
        join_key: vec![0; 32],
        secrets_key: vec![0; 32],
        epoch: 0,
        next: None,
    }
}

#[test]
fn both_cas_are_trusted_during_a_replacement_and_only_the_new_one_afterwards() {
    let now = wall_ms();
    let old = Authority::create(CLUSTER, now);
    let new = Authority::create(CLUSTER, now);
    let trusted = |authorities: &[&Authority]| {
        authorities.iter().map(|a| CaCertificate(a.certificate().to_vec())).collect()
    };
    let list_of = |authorities: &[&Authority], certify, version| TrustedCas {
        trusted: trusted(authorities),
        certify,
        version,
        show_newest: version == 3,
        admins: None,
        statements: None,
    };
    let gets_through = |from: &Arc<TlsTrust>, to: &Arc<TlsTrust>| {
        handshake(from.client_tls(itself(to)), to.server_tls()).is_ok()
    };
    let manager = node(&old, 1, now);
    let peer = node(&old, 2, now);
    let behind = node(&old, 3, now);
    let mut keys = keyring(&old);
    keys.next = Some(NextCaKeys {
        ca: new.certificate().to_vec(),
        ca_key: new.key(),
        join_key: vec![1; 32],
        term: 1,
    });

    for trust in [&manager, &peer] {
        assert_eq!(trust.learn(&list_of(&[&old, &new], false, 1)), Ok(true));
        assert_eq!(
            (trust.learn(&list_of(&[&old, &new], false, 1)), trust.renewal()),
            (Ok(false), None)
        );
    }
    manager.set_keyring(Some(&keys)).expect("both authorities are known");
    for trust in [&manager, &peer] {
        trust.learn(&list_of(&[&old, &new], true, 2)).expect("the authorities are trusted already");
        let own = trust.identity().expect("a certificate is installed");
        let super::Subject::Node(id) = own.subject else { panic!("expected a node's certificate") };
        let csr = trust.renewal().expect("a new CA must sign the certificate");
        trust
            .install_renewed(
                &manager
                    .renew(id, &own.public_key, &csr)
                    .expect("the manager has the authority's key"),
            )
            .expect("the certificate is for the same key");
        assert_eq!(trust.renewal(), None);
        assert_eq!(
            trust.certificate_status().newest_trusted_ca,
            trust.certificate_status().newest_signing_ca
        );
        assert_eq!(
            trust.learn(&list_of(&[&old], false, 0)),
            Ok(false),
            "an older list must be ignored"
        );
    }
    // A node that does not know the new CA yet can call the nodes that know it, and these nodes can
    // call each other.
    assert!(
        gets_through(&behind, &manager)
            && gets_through(&peer, &manager)
            && gets_through(&manager, &peer)
    );
    assert!(!gets_through(&peer, &behind), "`behind` does not know the new CA");

    // Some nodes present a certificate from the new CA, and others still present one from the old
    // CA. They reach each other if they trust both CAs.
    manager
        .learn(&list_of(&[&old, &new], true, 3))
        .expect("the node has a certificate of the new authority");
    assert_eq!(
        (manager.ca(), manager.certificate_status().server_ca),
        (new.certificate().to_vec(), manager.certificate_status().newest_signing_ca)
    );
    assert!(
        gets_through(&peer, &manager)
            && gets_through(&manager, &peer)
            && !gets_through(&behind, &manager)
    );
    peer.learn(&list_of(&[&old, &new], true, 3))
        .expect("the node has a certificate of the new authority");
    // The order in which nodes drop the old CA does not matter.
    manager
        .learn(&list_of(&[&new], false, 4))
        .expect("the node has a certificate of the new authority");
    assert!(gets_through(&peer, &manager) && gets_through(&manager, &peer));
    peer.learn(&list_of(&[&new], false, 4))
        .expect("the node has a certificate of the new authority");
    assert!(
        gets_through(&peer, &manager)
            && !gets_through(&behind, &manager)
            && !gets_through(&manager, &behind)
    );
    assert_eq!(behind.learn(&list_of(&[&new], false, 4)), Err(PkiError::LeftBehind));
    // A manager whose log is behind still holds the old keyring, and must be able to start with it.
    manager.set_keyring(Some(&keys)).expect("the keyring has the new CA's keys");
    let key = new_key();
    let csr = new_csr(&key).expect("a valid key");
    let signed = manager
        .renew(NodeId(4), &public_key(&key).expect("a valid key"), &csr)
        .expect("the manager has the key of a trusted authority");
    installed(&new, &signed, &key);
    assert!(
        manager.set_keyring(Some(&keyring(&old))).is_err(),
        "a keyring for an untrusted CA must be refused"
    );
    let after = keyring(&new);
    manager.set_keyring(Some(&after)).expect("the keyring has the key of the trusted CA");
    // The dropped CA can no longer renew a certificate. A certificate of that CA that is still on
    // disk is ignored.
    let own = manager.identity().expect("a certificate is installed");
    let late = old.sign_node(NodeId(1), &own.public_key, now).expect("32 bytes");
    assert!(matches!(manager.install_renewed(&late), Err(PkiError::NotSigned(_))));
    let key = new_key();
    let known = list_of(&[&new], false, 4);
    let of = |ca: &Authority| {
        ca.sign_node(NodeId(9), &public_key(&key).expect("a valid key"), now).expect("32 bytes")
    };
    let restarted = TlsTrust::new();
    restarted
        .install_all(&[of(&old), of(&new)], &key, known.clone())
        .expect("one of the certificates is valid");
    assert_eq!(restarted.certificates(), Some((known, vec![of(&new)])));
}

/// An admission is the cluster's decision to let a node join. Any manager that has the CA's key
/// must turn it into exactly the same certificate.
#[test]
fn an_admission_gives_the_same_bytes_from_every_manager() {
    let authority = Authority::create(CLUSTER, wall_ms());
    let key = new_key();
    let admission = JoinAdmission {
        node: NodeId(7),
        cluster: CLUSTER,
        cluster_name: "home".into(),
        public_key: check_csr(&new_csr(&key).expect("a valid key")).expect("self-signed"),
        stamp_ms: 1_700_000_000_123,
        ca: authority.certificate().to_vec(),
        managers: Vec::new(),
        is_device: false,
        fleet: None,
    };
    let one = node(&authority, 1, wall_ms());
    let two = node(&authority, 2, wall_ms());
    assert_eq!(one.certify(&admission), Err(PkiError::NoKeyring));
    for manager in [&one, &two] {
        manager
            .set_keyring(Some(&keyring(&authority)))
            .expect("the keys belong to the certificate");
    }
    let certificate = one.certify(&admission).expect("the manager can sign");
    assert_eq!(two.certify(&admission), Ok(certificate.clone()));
    let identity = super::Identity::read(&certificate).expect("the certificate is valid");
    assert_eq!((identity.subject, identity.cluster), (super::Subject::Node(NodeId(7)), CLUSTER));
    assert_eq!(identity.public_key, admission.public_key);
    // The certificate is valid from one day before `stamp_ms` until 30 days after it.
    assert_eq!(identity.not_before_ms, 1_699_913_600_000);
    assert_eq!(identity.not_after_ms, 1_702_592_000_000);
    one.set_keyring(None).expect("removing the keyring succeeds");
    assert_eq!(one.certify(&admission), Err(PkiError::NoKeyring));
}

#[test]
fn files_that_do_not_belong_together_are_refused_and_change_nothing() {
    let now = wall_ms();
    let ours = Authority::create(CLUSTER, now);
    let theirs = Authority::create(ClusterId(0xc2), now);
    let key = new_key();
    let certificate =
        ours.sign_node(NodeId(1), &public_key(&key).expect("a valid key"), now).expect("32 bytes");
    let trust = TlsTrust::new();
    assert!(trust.install(&certificate, &new_key(), ours.certificate()).is_err());
    assert!(trust.install(&certificate, &key, theirs.certificate()).is_err());
    // A different CA with the same name did not sign the certificate, so this pair must be refused.
    let forged = Authority::create(CLUSTER, now);
    assert!(matches!(
        trust.install(&certificate, &key, forged.certificate()),
        Err(PkiError::NotSigned(_))
    ));
    assert!(trust.install(&certificate[1..], &key, ours.certificate()).is_err());
    assert!(trust.install(&certificate, &key[1..], ours.certificate()).is_err());
    assert!(trust.set_keyring(Some(&keyring(&theirs))).is_err());
    assert_eq!(trust.identity(), None);
    assert!(Authority::open(&theirs.key(), ours.certificate()).is_err());
    assert!(Authority::open(&ours.key(), &certificate).is_err());
    assert!(
        handshake(
            node(&ours, 1, now).client_tls(ExpectedServer::Node(NodeId(1))),
            trust.server_tls()
        )
        .is_err(),
        "no certificate yet"
    );
}

#[test]
fn a_token_carries_the_digest_that_the_joiner_checks() {
    let authority = Authority::create(CLUSTER, wall_ms());
    let token = JoinToken::new(ca_digest(authority.certificate()), "s".into());
    let read: JoinToken = token.to_string().parse().expect("the text is valid");
    handshake(joiner_tls(read.ca_digest), manager(&authority, 1, 0).server_tls())
        .expect("the manager belongs to this cluster");
}
