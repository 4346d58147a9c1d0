//! The `Join` service. It requires no client certificate, unlike the other gRPC services. Because
//! any client can call it, the module `throttle` limits how much work the callers can cause.
//!
//! To prove that it holds a join token, the joining node uses the token to sign the TLS session
//! between itself and this manager.
//!
//! Some rate limits are shared by all callers. These limits apply only after the token has turned
//! out to be wrong, so callers that guess tokens cannot block a node that has a valid token.

use crate::drivers::api::{
    Api,
    activity::ActivityKind,
    authorizer::{denied, is_at_device_port},
    signing_error,
    throttle::{REFUSAL_DELAY, source_of},
};
use disco_model::{
    base::{
        codec,
        limits::{ADDRESS_BYTES_MAX, LABELS_MAX, NAME_BYTES_MAX},
    },
    cluster::node::request_device_role,
    cluster::program::FEATURE_LEVEL_MIN,
    cluster::token::{PresentedToken, TokenKey},
    command::JoiningNode,
    query::{Answer, JoinAdmission, Principal, Request as Ask},
};
use disco_pki::{SignaturePurpose, TokenProof};
use proto::{
    Caller, CallerStatusHandle, Message as _,
    v1::{self, forward_reply::Reply, forward_request::Request as Wire, join_server::Join},
    wire::{
        refusal::{refuse, wrong_reply},
        to_proto,
    },
};
use std::{sync::Arc, time::Instant};
use tonic::{Code, Request, Response, Status};

pub(crate) struct JoinService(pub Arc<Api>);

#[tonic::async_trait]
impl Join for JoinService {
    /// Handles a new node's request to join the cluster, and returns its certificate if the leader
    /// admits it. Anyone may call this, so requests are rate-limited by source address. Those with
    /// a wrong token also share a global limit, and their refusal is delayed.
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinReply>, Status> {
        let too_many =
            || refuse("busy", "too many nodes want to join at once; try again in a second");
        if !self.0.throttle.allows_token_check(source_of(request.extensions()), Instant::now()) {
            return Err(too_many());
        }

        let caller_status = request.extensions().get::<CallerStatusHandle>().cloned();

        // The node signs this value of the TLS session, so that its request cannot be replayed.
        let session = request
            .extensions()
            .get::<Caller>()
            .and_then(|caller| caller.session)
            .map(Vec::from)
            .unwrap_or_default();
        let is_at_device_port = is_at_device_port(&request);
        let request = request.into_inner();
        let _refusal_permit = if self.0.is_invited(&request, &session).await {
            // The caller has a valid token. Mark its connection as trusted, so that the server
            // does not close the connection to make room for unknown callers.
            if let Some(caller_status) = caller_status {
                caller_status.set(true);
            }
            None
        } else {
            // The token seems wrong, but this node's state may be outdated, so the leader decides.
            // Limit both the rate of such requests and how many are in progress.
            if !self.0.throttle.allows_wrong_token(Instant::now()) {
                return Err(too_many());
            }
            Some(self.0.throttle.refusals.try_acquire().ok_or_else(too_many)?)
        };

        self.0.activity.note(ActivityKind::ClientRequest);
        let wire =
            Wire::Join(v1::JoinForward { request: Some(request), session, is_at_device_port });
        match self.0.route_to_leader(Principal::Joiner, wire).await {
            // A server that has joined already can repeat its request, whatever its token.
            Ok(Reply::Join(reply)) if is_at_device_port && !reply.is_device => {
                Err(denied(disco_pki::Refusal::NotADevice.to_string()))
            }
            Ok(Reply::Join(reply)) => Ok(Response::new(reply)),
            Ok(_) => Err(wrong_reply()),
            Err(refusal) => {
                // Delay the refusal of a wrong token. The two codes below mean that the cluster
                // itself has failed, so they are returned at once.
                if !matches!(refusal.code(), Code::Unavailable | Code::ResourceExhausted) {
                    async_io::Timer::after(
                        REFUSAL_DELAY + REFUSAL_DELAY.mul_f32(disco_pki::random_fraction()),
                    )
                    .await;
                }
                Err(refusal)
            }
        }
    }
}

impl Api {
    /// Whether the node may join, according to this manager's own copy of the state. An outdated
    /// copy does no harm, because the leader checks the token again.
    async fn is_invited(&self, request: &v1::JoinRequest, session: &[u8]) -> bool {
        let Ok(Ask::Join { token, node }) = self.joining(request.clone(), session) else {
            return false;
        };
        let answer =
            self.replica.ask(Principal::Joiner, Ask::Invited { token, node: node.id }).await;
        matches!(answer, Answer::Written { .. })
    }

    /// Verifies a join request, and converts it into a request (`Ask`) for the node's decision
    /// logic. The certificate signing request (CSR) must be signed by the key that it contains, and
    /// the node's id is derived from that key. `session` identifies the TLS connection for which
    /// the joining node signed the request.
    pub fn joining(&self, request: v1::JoinRequest, session: &[u8]) -> Result<Ask, Status> {
        let too_old = || {
            let why = "this node's discod is older than 0.4.0; install the cluster's release";
            refuse("too_old", why)
        };
        // The oldest releases do not sign their request.
        let (token, request) = self.check_signed(request.signed.ok_or_else(too_old)?, session)?;
        if request.feature_level < FEATURE_LEVEL_MIN {
            return Err(too_old());
        }

        let bounded = [
            ("name", request.name.len(), NAME_BYTES_MAX),
            ("address", request.address.len(), ADDRESS_BYTES_MAX),
            ("instance", request.instance.len(), NAME_BYTES_MAX),
            ("labels", request.labels.len(), LABELS_MAX),
        ];
        if let Some((field, size, bound)) =
            bounded.into_iter().find(|(_, size, bound)| size > bound)
        {
            return Err(refuse(
                "invalid",
                format!("the length of `{field}` is {size}, but the limit is {bound}"),
            ));
        }

        let public_key = disco_pki::check_csr(&request.csr).map_err(signing_error)?;
        let node = JoiningNode {
            id: disco_pki::node_of(&public_key),
            name: request.name,
            address: request.address,
            public_key,
            cpus: request.cpus,
            memory: request.memory,
            labels: request.labels.into_iter().collect(),
            instance: Some(request.instance).filter(|instance| !instance.is_empty()),
            feature_level: request.feature_level,
        };
        Ok(Ask::Join { token, node })
    }

    /// Like `joining`, for a request that a manager has received. Whoever calls at the port for
    /// devices asks to be a device, as if `discod install` had set it up.
    pub(crate) fn forwarded_join(&self, forwarded: v1::JoinForward) -> Result<Ask, Status> {
        let request = forwarded.request.ok_or_else(|| refuse("invalid", "`request` is missing"))?;
        let mut question = self.joining(request, &forwarded.session)?;
        if forwarded.is_at_device_port
            && let Ask::Join { node, .. } = &mut question
        {
            request_device_role(&mut node.labels);
        }
        Ok(question)
    }

    /// Verifies the signature of a join request. The joining node signs with its token's secret,
    /// and sends the matching public key. The signature is valid only for the TLS connection
    /// `session`.
    ///
    /// Returns the token and the decoded request. Whether the cluster knows the token is checked
    /// later.
    fn check_signed(
        &self,
        signed: v1::SignedJoin,
        session: &[u8],
    ) -> Result<(PresentedToken, v1::JoinRequest), Status> {
        let invalid = |reason: &str| refuse("invalid", reason);
        let session = session.try_into().map_err(|_| {
            invalid("a signed join request must come over TCP, not over a Unix socket")
        })?;
        let v1::TokenProof { key, signature, launch } =
            signed.proof.ok_or_else(|| invalid("`proof` is missing"))?;
        let claimed_token = PresentedToken {
            key: TokenKey(key),
            // If the cluster itself has launched the joining machine, this identifies that launch.
            launch,
        };
        // Convert the protobuf proof into the type that can verify it. `shown` is the claimed
        // token.
        let proof = TokenProof { shown: claimed_token, signature };
        let purpose = SignaturePurpose::Join { session: &session, request: &signed.request };
        // The signature must also name one of this cluster's CAs (`authorities`), which makes it
        // useless in another cluster.
        //
        // A wrong signature might just mean that the client signed the request for an earlier
        // connection that has since broken. So answer `stale`, which lets the client try again.
        let token = proof
            .check(&self.trust.authorities(), purpose)
            .ok_or_else(|| refuse("stale", "the request is not signed for this connection"))?;
        let request = v1::JoinRequest::decode(&signed.request[..])
            .map_err(|_| invalid("the signed request cannot be read"))?;
        Ok((token, request))
    }

    /// Builds the reply, with a new certificate, for a node that the replicated state has admitted.
    pub(crate) fn certify(&self, admission: JoinAdmission) -> Result<v1::JoinReply, Status> {
        let certificate = self.trust.certify(&admission).map_err(signing_error)?;
        Ok(v1::JoinReply {
            node: admission.node.to_string(),
            cluster_id: admission.cluster.to_string(),
            cluster: admission.cluster_name,
            certificate,
            ca: admission.ca,
            peers: to_proto::peers(admission.managers),
            is_device: admission.is_device,
            fleet: admission.fleet.as_ref().map(codec::encode).unwrap_or_default(),
        })
    }
}
