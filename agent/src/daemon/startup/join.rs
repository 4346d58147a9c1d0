//! How a node joins a cluster. The node asks one seed after the other, until a seed admits it or
//! refuses it permanently.
//!
//! The node saves its key before the first request, so after a crash it asks again as the same
//! node. If the first request has already used up the token, the cluster sends the same certificate
//! again.
//!
//! The token identifies the cluster's CA. Before the node sends a request, it uses this CA to check
//! that the server is a manager. The token is never sent; the node only uses it to sign the
//! request.

use super::capacity;
use crate::{
    daemon::{
        config::Config,
        data_dir::{DataDir, DataDirError, Identity},
    },
    drivers::{
        api::clients::devices::enrolment::Progress,
        peers::join::{Answer, JoinAccepted, JoinRequest, ask},
        store::{OpenMode, Store, StoreError},
    },
};
use disco_core::logic::formation::SeedSearchResult;
use disco_model::{
    base::{
        codec,
        ids::{ClusterId, NodeId},
        limits::SEEDS_MAX,
    },
    cluster::fleet::DeviceRecord,
};
use disco_pki::{FilesError, JoinToken, KeyFiles, PkiError};
use proto::Spawner;
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

/// The pause between two rounds over all seeds. It doubles after each round.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(in crate::daemon) enum JoinError {
    #[error(
        "no seed belongs to the token's cluster: each has a certificate of another CA (last \
         asked: `{address}`)"
    )]
    OtherCluster { address: String },
    #[error("`{address}` refused to admit this node: {why}")]
    Refused { address: String, why: String },
    #[error("`{address}` sent an invalid certificate")]
    Reply { address: String, source: PkiError },
    #[error("`{address}` sent an invalid answer: {why}")]
    BadReply { address: String, why: String },
    #[error(transparent)]
    Key(#[from] PkiError),
    #[error(transparent)]
    File(#[from] FilesError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Asks the `seeds` (configured addresses of other nodes) repeatedly until a cluster admits this
/// node. Saves the certificate and the identity, and returns the identity.
///
/// # Errors
/// A seed refused this node permanently or sent an invalid reply, all seeds belong to another
/// cluster, or a file cannot be written.
pub(in crate::daemon) async fn join(
    mut applicant: JoinApplicant<'_>,
    seeds: &[String],
) -> Result<Identity, JoinError> {
    let mut pause = PAUSE_MIN;
    loop {
        match applicant.round(seeds).await? {
            SeedRound::In(identity) => return Ok(*identity),
            // If every seed has a different CA from the one in the token, the token is wrong. If
            // only some seeds have a different CA, keep trying, because another cluster may have
            // taken over their addresses.
            SeedRound::Out { others: foreign_seeds, asked: asked_count, .. }
                if foreign_seeds.len() == asked_count && asked_count > 0 =>
            {
                return Err(JoinError::OtherCluster {
                    address: foreign_seeds.into_iter().next_back().unwrap_or_default(),
                });
            }
            SeedRound::Out { .. } => {}
        }
        if let Some(problem) = applicant.logged.values().next_back() {
            Progress::Waiting(problem.clone()).tell(applicant.data_dir.path()).await;
        }
        // Randomize the pause, so that nodes that start together do not all ask at the same moment.
        async_io::Timer::after(pause.mul_f32(0.5 + disco_pki::random_fraction())).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// The result of asking every seed once.
pub(in crate::daemon) enum SeedRound {
    /// A seed has admitted this node.
    In(Box<Identity>),
    /// No seed has admitted this node.
    Out {
        asked: usize,
        /// The addresses of the seeds whose CA differs from the one in the token.
        others: Vec<String>,
        seen: SeedSearchResult,
    },
}

/// A node that wants to join. Its key is on disk, and its request is ready.
pub(in crate::daemon) struct JoinApplicant<'a> {
    data_dir: &'a DataDir,
    files: KeyFiles,
    /// `None`: the node can look for a cluster, but not join it.
    token: Option<JoinToken>,
    key: Vec<u8>,
    node: NodeId,
    join_request: JoinRequest,
    spawner: Spawner,
    /// The last problem that was logged for each seed.
    logged: BTreeMap<String, String>,
}

impl<'a> JoinApplicant<'a> {
    /// Prepares this node's request to join a cluster. Saves the node's key first, so that after a
    /// crash it asks again as the same node. Without a `token`, it can look for a cluster but not
    /// join.
    ///
    /// # Errors
    /// The data dir already holds another node's state, or it cannot be written.
    pub(in crate::daemon) fn new(
        data_dir: &'a DataDir,
        config: &Config,
        token: Option<JoinToken>,
        name: String,
        address: String,
        spawner: Spawner,
    ) -> Result<JoinApplicant<'a>, JoinError> {
        let files = KeyFiles::new(data_dir.path());

        // A store that is not empty belongs to another node. Check that before writing anything.
        drop(Store::open(&data_dir.file("store.redb"), OpenMode::New)?);
        let key = files.key_or_new()?;
        let offer = capacity::of(config);
        let join_request = JoinRequest {
            csr: disco_pki::new_csr(&key)?,
            name,
            address,
            cpus: capacity::cpus(&offer),
            memory: capacity::memory(&offer),
            labels: config.labels.clone(),
            instance: config.instance.clone(),
        };
        let node = disco_pki::node_of(&disco_pki::public_key(&key)?);
        Ok(JoinApplicant {
            data_dir,
            files,
            token,
            key,
            node,
            join_request,
            spawner,
            logged: BTreeMap::new(),
        })
    }

    pub(in crate::daemon) fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the node's private key, as PKCS#8 DER.
    pub(in crate::daemon) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Asks each seed once, and stops as soon as one admits this node. Skips this node's own
    /// address.
    ///
    /// # Errors
    /// A seed refused this node permanently or sent an invalid reply, or a file cannot be written.
    pub(in crate::daemon) async fn round(
        &mut self,
        seeds: &[String],
    ) -> Result<SeedRound, JoinError> {
        let mut asked_count = 0;
        let mut foreign_seeds = Vec::new();
        let mut findings = SeedSearchResult::default();
        let addresses = disco_provider::seeds::resolve(seeds).await;

        // Whether the seeds could be resolved, and this node is not among them.
        let is_unlisted = addresses.iter().any(|seed| seed.parse::<SocketAddr>().is_ok())
            && !addresses.contains(&self.join_request.address);
        for address in addresses {
            if address == self.join_request.address {
                continue;
            }
            asked_count += 1;
            let tls =
                disco_pki::joiner_tls(self.token.as_ref().map_or([0; 32], |token| token.ca_digest));
            match ask(&self.spawner, &address, tls, self.token.as_ref(), &self.join_request).await {
                Answer::Admitted(admitted) => {
                    return self
                        .take(&address, *admitted)
                        .map(|identity| SeedRound::In(Box::new(identity)));
                }
                Answer::Unformed(id) => findings.nodes_without_cluster.extend(id),
                Answer::Never(reason) => return Err(JoinError::Refused { address, why: reason }),
                Answer::OtherCa => foreign_seeds.push(address),
                Answer::NotNow(reason) => {
                    findings.has_found_cluster = true;
                    let reason = format!("{address} says: {reason}");
                    self.tell(address, reason);
                }
                Answer::Silent(reason) => self.tell(address, reason),
            }
        }

        // Behind NAT, or with several addresses, this node may be listed under another address. It
        // has then received its own answer.
        findings.is_not_a_seed =
            is_unlisted && !findings.nodes_without_cluster.contains(&self.node);
        Ok(SeedRound::Out { asked: asked_count, others: foreign_seeds, seen: findings })
    }

    /// Logs a problem with a seed, unless the same problem was the last one logged for this seed.
    fn tell(&mut self, address: String, problem: String) {
        if self.logged.get(&address) != Some(&problem) {
            log::warn!("cannot join yet: {problem}");
            // Limit the size of the map, because a list of seeds may contain new addresses each
            // time it is read.
            if self.logged.len() >= SEEDS_MAX {
                self.logged.clear();
            }
            self.logged.insert(address, problem);
        }
    }

    /// Verifies the answer with which `seed` has admitted this node, and saves the certificates,
    /// the managers' addresses and, last, the node's identity.
    fn take(&self, seed: &str, admitted: JoinAccepted) -> Result<Identity, JoinError> {
        let token = self.token.as_ref().expect("no manager admits a node without a token");
        let cluster = check(seed, &admitted, token, self.node, &self.key)?;
        self.files.save_certificates(&admitted.certificate, &admitted.ca)?;
        if !admitted.fleet.is_empty() {
            let trust = codec::decode(&admitted.fleet).map_err(|error| JoinError::BadReply {
                address: seed.to_owned(),
                why: format!("its fleet key cannot be read: {error}"),
            })?;
            let record = DeviceRecord { trust, first_cluster: cluster, readmission: None };
            self.files.save_device_record(&record)?;
        }
        self.data_dir.save_managers(&admitted.managers)?;
        let name = self.join_request.name.clone();
        let identity = Identity {
            node: self.node,
            cluster,
            cluster_name: admitted.cluster_name,
            name,
            originating: false,
            is_device: admitted.is_device,
        };
        self.data_dir.save_identity(&identity)?;
        Ok(identity)
    }
}

/// Checks that the certificate is for our key and is signed by the CA that the token names.
fn check(
    seed: &str,
    admitted: &JoinAccepted,
    token: &JoinToken,
    node: NodeId,
    key: &[u8],
) -> Result<ClusterId, JoinError> {
    let bad_reply =
        |reason: &str| JoinError::BadReply { address: seed.to_owned(), why: reason.to_owned() };
    if disco_pki::ca_digest(&admitted.ca) != token.ca_digest {
        return Err(bad_reply("its CA is not the one in the token"));
    }
    if admitted.node != node.to_string() {
        return Err(bad_reply("it is for a different node"));
    }
    // Install the certificate in a temporary `TlsTrust`. This runs the checks that TLS will make
    // later, so a bad certificate is noticed before any file is written.
    let trust = disco_pki::TlsTrust::new();
    trust
        .install(&admitted.certificate, key, &admitted.ca)
        .map_err(|source| JoinError::Reply { address: seed.to_owned(), source })?;
    let identity = trust.identity().expect("the lines above have installed it");
    if identity.subject != disco_pki::Subject::Node(node) {
        return Err(bad_reply("the certificate belongs to another node"));
    }
    Ok(identity.cluster)
}
