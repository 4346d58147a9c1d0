//! Both ends of a device's pull. A device has no registry's login, so a manager fetches its private
//! images, also for another architecture than its own, and passes them on.

use super::{Neighbours, PATIENCE, PAUSE};
use crate::drivers::images::{
    FETCH_RETRY_LIMIT, Images, RegistryLogin, ecr,
    error::ImageStoreError,
    manifest::Blob,
    order::FetchWork,
    proofs::origin_of,
    record::{ImageRecord, record_key},
};
use async_io::Timer;
use disco_model::{base::digest::Digest, query::DeviceImage};
use disco_os::helpers;
use proto::{Spawner, wire::refusal::code_of};
use smol::lock::OnceCell;
use std::{
    collections::BTreeMap,
    env::consts::ARCH,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// How long devices get the error of a failed fetch, before the registry is asked again.
const FAILURE_KEPT: Duration = Duration::from_secs(5);

type Outcome = Arc<OnceCell<Result<(), String>>>;

/// The fetches that a manager does for devices, by the key of the image's record and its
/// repository.
#[derive(Default)]
pub(in crate::drivers::images) struct FetchesForDevices(Mutex<BTreeMap<(Digest, String), Outcome>>);

impl FetchesForDevices {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Digest, String), Outcome>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a device cannot get the image from a registry: none has it, or the registry takes a
/// login, which for Amazon ECR comes from the server's role.
pub(crate) fn needs_manager(wanted: &DeviceImage) -> bool {
    wanted.is_pushed || wanted.login.is_some() || ecr::region_of(wanted.image.registry()).is_some()
}

/// Returns the device's architecture, if this node must fetch the image separately for it. A pushed
/// image is stored with all its architectures.
fn other_architecture(wanted: &DeviceImage) -> Option<&str> {
    if wanted.is_pushed { None } else { wanted.architecture.as_deref().filter(|it| *it != ARCH) }
}

/// Returns the key of the image's record in a manager's store, and the image's repository.
fn key_and_origin(wanted: &DeviceImage, digest: Digest) -> (Digest, String) {
    let key = record_key(digest, other_architecture(wanted).unwrap_or(ARCH));
    (key, origin_of(&wanted.image.name))
}

impl Images {
    /// Returns the documents of a device's image, or `None` if this node lacks any of its files.
    pub(crate) async fn documents_for_device(
        &self,
        wanted: &DeviceImage,
        digest: Digest,
    ) -> Option<Vec<Blob>> {
        Some(self.record_for_device(wanted, digest).await?.documents)
    }

    /// Whether this node has a device's image, and `file` is a part of it.
    pub(crate) async fn has_file_for_device(
        &self,
        wanted: &DeviceImage,
        digest: Digest,
        file: Digest,
    ) -> bool {
        let record = self.record_for_device(wanted, digest).await;
        record.is_some_and(|record| record.files().any(|blob| blob.digest == file))
    }

    /// Returns the record of a device's image, if this node has all its files. No task of this node
    /// may use the image, so each call protects it from the next routine cleanup.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn record_for_device(&self, wanted: &DeviceImage, digest: Digest) -> Option<ImageRecord> {
        let (key, origin) = key_and_origin(wanted, digest);
        let store = self.store.clone();
        helpers::unblock(move || {
            let record = store.usable(&key, &origin)?;
            // After an error, the image may have to be fetched again.
            let _ = store.renew(&key);
            Some(record)
        })
        .await
    }

    /// Fetches a device's image into this node's store. The fetch goes on if the caller stops
    /// waiting, and all devices that need the image share it.
    ///
    /// # Errors
    /// A message for the user that says why the image cannot be fetched.
    pub(crate) async fn fetch_for_device(
        self: &Arc<Images>,
        spawner: &Spawner,
        wanted: &DeviceImage,
        digest: Digest,
    ) -> Result<(), String> {
        let key = key_and_origin(wanted, digest);
        let begin = || {
            let outcome = Outcome::default();
            let (images, wanted) = (self.clone(), wanted.clone());
            let (key, shared_outcome) = (key.clone(), outcome.clone());
            let fetch = async move {
                let result = Box::pin(images.fetch_with_login(&wanted, digest)).await;
                let has_failed = result.is_err();
                let _ = shared_outcome.set(result.map_err(String::from)).await;
                if has_failed {
                    Timer::after(FAILURE_KEPT).await;
                }
                images.for_devices.lock().remove(&key);
            };
            spawner.0.spawn(fetch).detach();
            outcome
        };
        let outcome = self.for_devices.lock().entry(key.clone()).or_insert_with(begin).clone();
        outcome.wait().await.clone()
    }

    async fn fetch_with_login(
        &self,
        wanted: &DeviceImage,
        digest: Digest,
    ) -> Result<(), ImageStoreError> {
        let login = wanted.login.as_ref().and_then(RegistryLogin::of);
        let Some(architecture) = other_architecture(wanted) else {
            return self.fetch(&wanted.image, login, |_| {}).await.map(drop);
        };
        let (key, origin) = key_and_origin(wanted, digest);
        let name = wanted.image.name.clone();
        let work =
            FetchWork::Fetch { name, digest, login, architecture: Some(architecture.into()) };
        let fetch = async |_: &_| self.child(FETCH_RETRY_LIMIT, work, |_| {}).await.map(drop);
        self.with_image_lock(key, &origin, &|_| {}, fetch).await
    }

    /// Fetches an image on a device: from a manager, or else with the work `from_registry`. The
    /// registry is asked if a manager leaves the image to it, or if no manager answers.
    pub(in crate::drivers::images) async fn fetch_on_device(
        &self,
        neighbours: &Neighbours,
        digest: Digest,
        origin: &str,
        from_registry: FetchWork,
        progress: &impl Fn(u8),
    ) -> Result<(), ImageStoreError> {
        let mut failing_since = Instant::now();
        let mut is_private = false;
        let mut reason = "none is known".to_owned();

        let manager_failure = 'rounds: loop {
            // The address that takes the reports is known to work from behind this device's NAT.
            let leader = neighbours.peers.standby_leader();
            let mut managers = Vec::from_iter(leader.and_then(|it| Some((it.node?, it.address))));
            for manager in neighbours.sources(digest).await.nodes {
                if managers.iter().all(|(node, _)| *node != manager.0) {
                    managers.push(manager);
                }
            }
            for (node, address) in managers {
                let source = neighbours.peers.image_source(node, &address, digest, origin, true);
                let source = source.for_device();
                let reply = match source.documents().await {
                    Ok(reply) if reply.documents.is_empty() => break 'rounds None,
                    Ok(reply) => reply,
                    // The manager has asked the registry, so this is the registry's refusal.
                    Err(status) if code_of(&status) == "unresolved" => {
                        return Err(status.message().into());
                    }
                    Err(status) => {
                        reason = status.message().to_owned();
                        continue;
                    }
                };
                is_private |= reply.is_pushed;
                let began = Instant::now();
                match self.copy_files(&source, &reply.documents, digest, progress).await {
                    Ok(()) => return Ok(()),
                    Err(error) => reason = error.into(),
                }
                // A long download was interrupted, and is worth resuming.
                if began.elapsed() > PATIENCE {
                    failing_since = Instant::now();
                }
            }
            if failing_since.elapsed() > PATIENCE {
                break Some(format!("cannot get the image from a server: {reason}"));
            }
            Timer::after(PAUSE).await;
        };

        if is_private && let Some(failure) = manager_failure {
            return Err(failure.into());
        }
        match (self.child(FETCH_RETRY_LIMIT, from_registry, progress).await, manager_failure) {
            (Ok(_), _) => Ok(()),
            (Err(error), None) => Err(error),
            (Err(error), Some(failure)) => {
                Err(format!("{failure}; nor from its registry: {}", String::from(error)).into())
            }
        }
    }
}
