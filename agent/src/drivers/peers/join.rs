//! Asks a seed node (a node whose address this node was given) to let this node join the cluster:
//! builds the request and interprets the answer.

use disco_model::{base::ids::NodeId, command::FEATURE_LEVEL_MAX, query::ManagerAddress};
use disco_pki::{JoinToken, PkiError, SignaturePurpose, TokenProof};
use proto::{
    Channel, ChannelLimits, Message as _, Session, Spawner, TransportError, v1,
    wire::refusal::{code_of, unformed_id},
};
use rustls::ClientConfig;
use std::{collections::BTreeMap, sync::Arc};
use tonic::{Code, Status};

/// The information that a joining node sends about itself.
pub struct JoinRequest {
    /// PKCS#10 DER; its key becomes the node's identity.
    pub csr: Vec<u8>,
    pub name: String,
    /// `host:port`
    pub address: String,
    pub cpus: u32,
    /// Bytes.
    pub memory: u64,
    pub labels: BTreeMap<String, String>,
    /// The provider's name for the machine, if a provider launched the machine.
    pub instance: Option<String>,
}

/// The reply to an accepted join request. Nothing in it has been checked yet.
pub struct JoinAccepted {
    /// The id of the admitted node, as received.
    pub node: String,
    pub cluster_name: String,
    /// DER.
    pub certificate: Vec<u8>,
    /// DER.
    pub ca: Vec<u8>,
    pub managers: Vec<ManagerAddress>,
    pub is_device: bool,
    /// CBOR of a device's `FleetTrust`. Empty if there is none.
    pub fleet: Vec<u8>,
}

pub enum Answer {
    Admitted(Box<JoinAccepted>),
    /// Like this node, the other node does not belong to a cluster yet. Contains that node's id.
    Unformed(Option<NodeId>),
    /// The cluster will never accept this request. Contains the reason.
    Never(String),
    /// The server's CA is not the one in the token, so we sent it nothing.
    OtherCa,
    /// A node of the cluster refused, but may accept later. Contains the reason.
    NotNow(String),
    /// No node answered. Contains the reason.
    Silent(String),
}

/// Asks the node at `address` to let this node join its cluster, and classifies the answer. The
/// request is signed with `token`.
///
/// Without a token, this node trusts no CA, so the call only probes the address. The result is
/// `Answer::OtherCa` if a server answers, and `Answer::Silent` if none does.
pub async fn ask(
    spawner: &Spawner,
    address: &str,
    tls: Arc<ClientConfig>,
    token: Option<&JoinToken>,
    join_request: &JoinRequest,
) -> Answer {
    let request = v1::JoinRequest {
        csr: join_request.csr.clone(),
        name: join_request.name.clone(),
        address: join_request.address.clone(),
        cpus: join_request.cpus,
        memory: join_request.memory,
        labels: join_request.labels.clone().into_iter().collect(),
        instance: join_request.instance.clone().unwrap_or_default(),
        feature_level: FEATURE_LEVEL_MAX,
        ..Default::default()
    };
    let channel = Channel::tcp(spawner.clone(), address.to_owned(), tls, ChannelLimits::default());
    let call = async {
        let request = match token {
            Some(token) => sign(token, &channel.session().await?, &request),
            None => request,
        };
        channel.join_client().join(request).await
    };
    match call.await {
        Ok(reply) => Answer::Admitted(Box::new(admitted(reply.into_inner()))),
        Err(status) => refused(&status),
    }
}

/// Signs the request with the token, for this connection only.
pub fn sign(token: &JoinToken, session: &Session, request: &v1::JoinRequest) -> v1::JoinRequest {
    let request = request.encode_to_vec();
    let TokenProof { shown, signature } =
        token.sign(SignaturePurpose::Join { session, request: &request });
    let proof = v1::TokenProof { key: shown.key.0, signature, launch: shown.launch };
    v1::JoinRequest {
        signed: Some(v1::SignedJoin { request, proof: Some(proof) }),
        ..Default::default()
    }
}

/// Converts a manager's reply to an accepted join request, without verifying it.
fn admitted(reply: v1::JoinReply) -> JoinAccepted {
    // An invalid node id is not fatal: we can still try the address.
    let address_of = |peer: v1::PeerAddress| ManagerAddress {
        node: peer.node.parse().ok(),
        address: peer.address,
    };
    let managers = reply.peers.into_iter().map(address_of).collect();
    JoinAccepted {
        node: reply.node,
        cluster_name: reply.cluster,
        certificate: reply.certificate,
        ca: reply.ca,
        managers,
        is_device: reply.is_device,
        fleet: reply.fleet,
    }
}

/// Classifies a failed join request, so that the caller can decide whether to try again.
fn refused(status: &Status) -> Answer {
    match code_of(status) {
        "unformed" => Answer::Unformed(unformed_id(status)),
        _ if is_final(status) => Answer::Never(status.message().to_owned()),
        _ if TransportError::verdict(status) == Some(&PkiError::OtherCa) => Answer::OtherCa,
        // A worker proves that the cluster exists, even if its managers are off.
        _ if matches!(TransportError::verdict(status), Some(PkiError::NotAManager(_))) => {
            Answer::NotNow(status.message().to_owned())
        }
        "" => Answer::Silent(status.message().to_owned()),
        _ => Answer::NotNow(status.message().to_owned()),
    }
}

/// Whether the same request will never be accepted: the token is invalid, or the cluster does not
/// want this node or its build. Two other failures are not final. One is a server with another CA,
/// which never received the request. The other is a full cluster, which may have room later.
fn is_final(status: &Status) -> bool {
    matches!(
        code_of(status),
        "token_unknown"
            | "token_expired"
            | "token_used"
            | "denied"
            | "invalid"
            | "removed"
            | "taken"
            | "too_old"
    ) || matches!(status.code(), Code::InvalidArgument | Code::Unimplemented)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::wire::refusal::refuse;

    #[test]
    fn only_a_permanent_refusal_is_final() {
        for code in [
            "token_expired",
            "token_used",
            "token_unknown",
            "removed",
            "taken",
            "too_old",
            "invalid",
        ] {
            assert!(is_final(&refuse(code, "no")), "{code}");
        }
        for code in ["busy", "limit", "unavailable", "elsewhere", "internal", "stale"] {
            assert!(!is_final(&refuse(code, "not now")), "{code}");
        }
        assert!(!is_final(&Status::unavailable("cannot reach 127.0.0.1:1")));
        assert!(!is_final(&Status::deadline_exceeded("slow")));
    }
}
