//! The calls of a device that has missed a new CA or cluster, and so has no valid certificate.

use disco_model::{
    base::codec,
    cluster::{
        authority::{CaCertificate, FleetStatement},
        fleet::DeviceVolumes,
    },
};
use proto::{Channel, ChannelLimits, Spawner, v1};
use tonic::Status;

/// Returns the statement that whoever is at `address` shows. It is not verified.
pub(crate) async fn statement_at(spawner: Spawner, address: &str) -> Option<FleetStatement> {
    let tls = disco_pki::unverified_tls();
    let channel = Channel::tcp(spawner, address.to_owned(), tls, ChannelLimits::default());
    let reply = channel.fleet_client().statement(v1::Done {}).await.ok()?;
    codec::decode(&reply.into_inner().record).ok()
}

/// Asks the manager at `address`, which must belong to `ca`, for a new certificate. Returns the
/// certificate and the cluster's name.
///
/// # Errors
/// The manager cannot be reached, or does not know the key of `csr`.
pub(crate) async fn readmit(
    spawner: Spawner,
    address: &str,
    ca: &CaCertificate,
    csr: Vec<u8>,
    volumes: DeviceVolumes,
) -> Result<(Vec<u8>, String), Status> {
    let request = v1::ReadmitRequest {
        csr,
        volumes: volumes.used.into_iter().collect(),
        unused_volumes: volumes.unused.into_iter().collect(),
    };
    let tls = disco_pki::joiner_tls(disco_pki::ca_digest(&ca.0));
    let channel = Channel::tcp(spawner, address.to_owned(), tls, ChannelLimits::default());
    let reply = channel.fleet_client().readmit(request).await?.into_inner();
    Ok((reply.certificate, reply.cluster))
}
