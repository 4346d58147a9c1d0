//! The `Fleet` service, through which a device catches up with a new CA or a new cluster. It
//! requires no client certificate, because the cluster no longer accepts that of such a device.

use crate::drivers::api::{Api, signing_error, throttle::source_of};
use disco_model::{
    base::{
        codec,
        limits::{DEVICE_VOLUMES_NAMED_MAX, NAME_BYTES_MAX},
    },
    cluster::fleet::DeviceVolumes,
    query::{Principal, Request as Ask},
};
use proto::{
    v1::{self, fleet_server::Fleet, forward_reply::Reply, forward_request::Request as Wire},
    wire::refusal::{refuse, wrong_reply},
};
use std::{sync::Arc, time::Instant};
use tonic::{Request, Response, Status};

pub(crate) struct FleetService(pub Arc<Api>);

#[tonic::async_trait]
impl Fleet for FleetService {
    /// Shows the statement for the CA that this server uses.
    async fn statement(
        &self,
        _: Request<v1::Done>,
    ) -> Result<Response<v1::FleetStatement>, Status> {
        let (access, ca) = (self.0.trust.nodes(), self.0.trust.ca());
        let mut statements = access.authorities.statements.iter().flatten();
        match statements.find(|statement| statement.ca.0 == ca) {
            Some(found) => Ok(Response::new(v1::FleetStatement { record: codec::encode(found) })),
            None => Err(refuse("not_found", "no statement of a fleet key names this cluster")),
        }
    }

    /// Returns a new certificate for a device's recorded key. Only the holder of that key can use
    /// the certificate, or sign the request.
    async fn readmit(
        &self,
        request: Request<v1::ReadmitRequest>,
    ) -> Result<Response<v1::JoinReply>, Status> {
        if !self.0.throttle.allows_token_check(source_of(request.extensions()), Instant::now()) {
            return Err(refuse("busy", "too many devices return at once; try again in a second"));
        }
        let wire = Wire::Readmit(request.into_inner());
        match self.0.route_to_leader(Principal::Joiner, wire).await? {
            Reply::Join(reply) => Ok(Response::new(reply)),
            _ => Err(wrong_reply()),
        }
    }
}

/// Verifies a device's request, and converts it into a request for the node's decision logic.
pub(in crate::drivers::api) fn question(request: v1::ReadmitRequest) -> Result<Ask, Status> {
    let v1::ReadmitRequest { csr, volumes: used, unused_volumes: unused } = request;
    // A volume's name may have three parts, as in `shop/buffer@shop12`.
    let is_invalid =
        |name: &String| name.len() > 4 * NAME_BYTES_MAX || name.chars().any(char::is_control);
    let is_too_long = used.len() + unused.len() > DEVICE_VOLUMES_NAMED_MAX;
    if is_too_long || used.keys().chain(unused.keys()).any(is_invalid) {
        return Err(refuse("invalid", "the request names too many volumes, or an invalid one"));
    }
    let public_key = disco_pki::check_csr(&csr).map_err(signing_error)?;
    let node = disco_pki::node_of(&public_key);
    let volumes =
        DeviceVolumes { used: used.into_iter().collect(), unused: unused.into_iter().collect() };
    Ok(Ask::Readmit { node, public_key, volumes })
}
