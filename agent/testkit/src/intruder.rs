//! Attackers for tests: clients whose certificates were signed with a cluster's stolen CA key or
//! with the key of another CA. These clients accept every server.

use crate::daemon::{AnyServer, Daemon};
use disco_model::base::ids::NodeId;
use disco_pki::{Authority, KeyFiles};
use proto::{Channel, ChannelLimits, Spawner, v1};
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer},
};
use std::sync::Arc;
use tonic::{Code, Status};

/// A client with or without a certificate.
pub struct Intruder {
    tls: Arc<ClientConfig>,
}

impl Intruder {
    /// A client that shows no certificate.
    pub fn stranger() -> Intruder {
        Intruder {
            tls: proto::client_config(None, Arc::new(AnyServer))
                .expect("a client without a key has valid settings"),
        }
    }

    /// A client that shows this certificate (DER) for this key (PKCS#8 DER).
    pub fn showing(certificate: Vec<u8>, key: Vec<u8>) -> Intruder {
        let identity = (
            vec![CertificateDer::from(certificate)],
            PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key)),
        );
        Intruder {
            tls: proto::client_config(Some(identity), Arc::new(AnyServer))
                .expect("key and certificate are a pair"),
        }
    }

    /// A client that shows a node's stolen certificate.
    pub fn posing_as(node: &Daemon) -> Intruder {
        let files = KeyFiles::new(&node.data());
        Intruder::showing(
            files.certificates().expect("the node has joined").0,
            files.key().expect("the node has joined"),
        )
    }

    /// A client that is a real administrator of this manager's cluster. Tests use it as a control,
    /// in contrast to the attackers.
    pub fn let_in(manager: &Daemon) -> Intruder {
        let (certificate, key) = manager.admin();
        Intruder::showing(certificate, key)
    }

    /// A client with an administrator's certificate, signed by `authority` at `issued_ms`. The
    /// administrator is not in any cluster's list of administrators.
    pub fn admin(authority: &Authority, issued_ms: u64) -> Intruder {
        let key = disco_pki::new_key();
        let certificate = authority
            .sign_admin(&disco_pki::public_key(&key).expect("the key is valid"), issued_ms)
            .expect("32 bytes");
        Intruder::showing(certificate, key)
    }

    /// A client with a certificate for `node`, signed by `authority`. The certificate has a new key
    /// instead of the node's own.
    pub fn node(authority: &Authority, node: NodeId, issued_ms: u64) -> Intruder {
        let key = disco_pki::new_key();
        let certificate = authority
            .sign_node(node, &disco_pki::public_key(&key).expect("the key is valid"), issued_ms)
            .expect("32 bytes");
        Intruder::showing(certificate, key)
    }

    /// A channel to a node's port. It can send messages of up to 16 MiB, which is more than a node
    /// accepts.
    pub fn channel(&self, spawner: &Spawner, address: &str) -> Channel {
        let limits = ChannelLimits { message_bytes_max: 16 << 20, ..crate::daemon::patient() };
        Channel::tcp(spawner.clone(), address.to_owned(), Arc::clone(&self.tls), limits)
    }

    pub fn tls(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.tls)
    }

    /// Reads from the key-value store over a node's port.
    pub fn asks(&self, address: &str) -> Result<v1::ReadReply, Status> {
        crate::daemon::block_on(async |spawner| {
            let query = v1::read_request::Query::KvGet(v1::KvGet { key: "a".into() });
            let reply = self
                .channel(&spawner, address)
                .admin_client()
                .read(v1::ReadRequest { stale: true, query: Some(query) })
                .await;
            reply.map(tonic::Response::into_inner)
        })
    }
}

/// The authority of this manager's cluster. Every manager has the authority's key in its keyring.
pub fn stolen_authority(manager: &Daemon) -> Authority {
    let files = KeyFiles::new(&manager.data());
    let keyring = files.keyring().expect("readable").expect("managers have a keyring");
    Authority::open(&keyring.ca_key, &files.certificates().expect("the node has joined").1)
        .expect("the key belongs to the certificate")
}

pub fn now_ms() -> u64 {
    let since =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    u64::try_from(since.as_millis()).expect("the time fits into 64 bits")
}

/// # Panics
/// The call succeeded or failed with another code, or the error message lacks one of `words`.
pub fn assert_refused<T>(outcome: Result<T, Status>, code: Code, words: &[&str]) {
    let Err(status) = outcome else {
        panic!("the call succeeded; expected {code:?} with {words:?}")
    };
    assert_eq!(status.code(), code, "{status}");
    for word in words {
        assert!(status.message().contains(word), "`{word}` is missing in: {}", status.message());
    }
}
