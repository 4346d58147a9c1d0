//! Lets several new nodes agree on which of them creates the cluster.
//!
//! Each node first searches its `seeds` for an existing cluster, until the timeout
//! `originate_after`. Meanwhile, it answers join requests with "not formed yet" and its id. A node
//! that gets this answer from a lower id keeps waiting, so only the lowest id creates the cluster.
//! Only nodes from the same machine image answer, because only they trust each other already.

use super::{
    image::MachineImage,
    join::{JoinApplicant, JoinError, SeedRound},
};
use crate::{
    daemon::{config::Config, data_dir::Identity},
    drivers::api::before_join,
};
use disco_core::logic::formation::{ClusterFormation, FormationStep};
use disco_model::base::ids::NodeId;
use disco_os::wall_clock::wall_ms;
use disco_pki::TlsTrust;
use futures_lite::future::or;
use proto::{Listener, ServerLimits, Spawner};
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(500);

/// The result of [`look_around`].
pub(crate) enum FormationResult {
    /// A cluster has admitted this node.
    Joined(Box<Identity>),
    /// There is no cluster to join: this node must originate one.
    Originate,
}

/// Asks the seeds (the configured addresses of other nodes) for a cluster, until one admits this
/// node or this node must create one.
///
/// Nodes from the same prebuilt machine `image` trust each other. Meanwhile, they answer each
/// other's join requests with their ids, so that only the one with the lowest id creates the
/// cluster.
///
/// # Errors
/// A seed refused this node permanently or sent an invalid reply, a seed belongs to a cluster for
/// which this node has no token, or a file cannot be written.
pub(crate) async fn look_around(
    mut applicant: JoinApplicant<'_>,
    config: &Config,
    image: Option<&MachineImage>,
    spawner: Spawner,
) -> Result<FormationResult, JoinError> {
    let node = applicant.node();
    let credentials = image.and_then(|image| applicant_certificate(&applicant, image));
    let answering = async {
        if let Some(credentials) = credentials {
            answer_joiners(node, credentials, config, spawner.clone()).await;
        }
        std::future::pending().await
    };

    let searching = async {
        let started_at = Instant::now();
        let mut formation = ClusterFormation::new(node, config.originate_after_ms, 0);
        let mut has_warned = false;

        loop {
            // A machine may boot before its network is up. If the seeds cannot be looked up, it
            // must not conclude that there is no cluster.
            let seeds_are_unavailable = image.is_some_and(MachineImage::has_project)
                && !disco_provider::seeds::any_answers(&config.seeds).await;
            let mut findings = match applicant.round(&config.seeds).await? {
                SeedRound::In(identity) => return Ok(FormationResult::Joined(identity)),
                SeedRound::Out { others: foreign_seeds, seen: findings, .. } => {
                    // A seed belongs to another cluster. Report this as an error, instead of
                    // silently creating one more cluster.
                    if let Some(address) = foreign_seeds.into_iter().next() {
                        return Err(JoinError::OtherCluster { address });
                    }
                    findings
                }
            };

            let now = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);

            // A node that is not among the seeds never creates the cluster. That rule applies only
            // to an image with a project, because other configurations may list just the other
            // nodes.
            findings.is_not_a_seed = seeds_are_unavailable
                || (findings.is_not_a_seed && image.is_some_and(MachineImage::has_project));
            if findings.is_not_a_seed
                && now >= config.originate_after_ms
                && !std::mem::replace(&mut has_warned, true)
            {
                let reason = if seeds_are_unavailable {
                    "cannot be looked up"
                } else {
                    "leads to other machines only. To start a cluster, add this node to `seeds`"
                };
                log::warn!("this node waits, and starts no cluster: `seeds` {reason}");
            }

            if formation.next_step(&findings, now) == FormationStep::CreateCluster {
                return Ok(FormationResult::Originate);
            }
            async_io::Timer::after(PAUSE).await;
        }
    };

    or(searching, answering).await
}

/// A certificate, its key and the CA's certificate, all DER.
type NodeCredentials = (Vec<u8>, Vec<u8>, Vec<u8>);

/// Makes the certificate that this node presents before it is in a cluster. `None` if the
/// certificate cannot be made.
fn applicant_certificate(
    applicant: &JoinApplicant<'_>,
    image: &MachineImage,
) -> Option<NodeCredentials> {
    // Joining nodes talk only to managers, so this node needs a manager's certificate. It can sign
    // one, because the image has the CA's key.
    let certificate = image
        .authority
        .sign_manager(applicant.node(), &disco_pki::public_key(applicant.key()).ok()?, wall_ms())
        .ok()?;
    Some((certificate, applicant.key().to_vec(), image.authority.certificate().to_vec()))
}

/// Answers join requests with "not formed yet". Returns only after an error, which it logs. The
/// search for a cluster continues in that case.
async fn answer_joiners(
    node: NodeId,
    (certificate, key, ca): NodeCredentials,
    config: &Config,
    spawner: Spawner,
) {
    let trust = TlsTrust::new();
    if let Err(error) = trust.install(&certificate, &key, &ca) {
        return log::warn!("cannot answer join requests while looking for a cluster: {error}");
    }
    let limits = ServerLimits::default();
    let is_device = false;
    match crate::daemon::config::open_port(config, is_device) {
        Ok(sockets) => {
            let port = Listener::Tcp(sockets, trust.server_tls());
            if let Err(error) =
                proto::serve(spawner, port, before_join::routes(node, &limits), limits).await
            {
                log::warn!("cannot answer join requests while looking for a cluster: {error}");
            }
        }
        Err(error) => {
            log::warn!("cannot listen on {} before there is a cluster: {error}", config.listen)
        }
    }
}
