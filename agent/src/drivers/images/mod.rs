//! Fetches container images into this node's store, from another node, a registry or an archive.
//! Passes their layers to the runner, the process that unpacks them and runs containers.
//!
//! The daemon only coordinates this. Short-lived child processes do the work that needs a lot of
//! memory or parses untrusted data.

mod archive;
mod blobs;
mod bucket;
mod child;
mod ecr;
mod error;
pub mod fetch;
mod for_builds;
mod health;
mod http;
mod manifest;
mod metadata;
mod name;
mod neighbours;
pub mod order;
mod processors;
mod proofs;
#[cfg(test)]
mod properties;
mod pushed_images;
mod record;
mod registry;
mod retries;
mod server;
mod unpacking;

pub use error::ImageStoreError;
pub(crate) use error::cannot;
pub use manifest::Blob;
pub(crate) use metadata::ImageMetadata;
pub use name::ImageName;
pub(crate) use name::mirror;
pub(crate) use neighbours::{Neighbours, needs_manager};
pub use order::RegistryLogin;
pub(crate) use order::{ResolveError, TagQuery};
pub(crate) use proofs::{ANY_ORIGIN, origin_of};
pub use pushed_images::NewImage;

use self::{
    blobs::BlobStore,
    child::FetchChild,
    order::{FetchOrder, FetchReport, FetchWork},
    pushed_images::PushedImages,
    record::ImageRecord,
};
use crate::drivers::disk_space::SpaceRequests;
use async_io::Timer;
use disco_model::{
    base::{
        digest::Digest,
        error_chain::with_causes,
        limits::{IMAGES_FETCHED_MAX, NODE_LAYERS_MAX},
    },
    services::{
        container::{Image, ImageConfig},
        image::owner,
        runner::Request,
    },
};
use disco_os::{frame, helpers, socket_path::SocketPath};
use futures_lite::{FutureExt, future::zip};
use smol::{
    Async,
    lock::{Mutex as AsyncMutex, Semaphore},
};
use std::{
    collections::BTreeMap,
    env::consts::ARCH,
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    pin::pin,
    process::Stdio,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU8, Ordering},
    },
    time::{Duration, SystemTime},
};

/// How long to keep retrying if a registry does not answer. The limit for `resolve` is shorter,
/// because a user waits for the result.
const FETCH_RETRY_LIMIT: Duration = Duration::from_secs(30);
const RESOLVE_RETRY_LIMIT: Duration = Duration::from_secs(5);
/// How often to report progress to a caller that is waiting for another caller's download.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// An image is kept for this long after its arrival, because a user may be about to declare a
/// service that uses it.
const NEW_FOR: Duration = Duration::from_secs(3_600);
/// A margin for comparing file times with the clock, because the kernel's file timestamps lag
/// behind it.
const FILE_TIMES_LAG: Duration = Duration::from_secs(2);

/// How much a clean-up deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanUp {
    Routine,
    /// Disk space is short, so also delete newly arrived images, and the unpacked layers of every
    /// image that no task uses.
    ForRoom,
}

/// Where the images are, and how to reach registries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSettings {
    /// The folder with the images.
    pub folder: PathBuf,
    /// The `discod` program to start as a child.
    pub program: PathBuf,
    /// A PEM file with the certificates of additional authorities. If `None`, the certificates
    /// installed on this machine are used.
    pub authorities: Option<PathBuf>,
    /// How long to keep retrying if a registry does not answer. If `None`, `FETCH_RETRY_LIMIT` or
    /// `RESOLVE_RETRY_LIMIT` applies.
    pub patience: Option<Duration>,
    /// The URLs of registries to ask before Docker Hub.
    pub mirrors: Vec<String>,
}

/// The images of this node.
///
/// # Pulling from registries
/// - Each mirror is tried before Docker Hub, and never gets credentials. `disco pull` and
///   `disco up --pull always` fail if the registry does not respond.
/// - For Amazon ECR, a secret `registry/HOST` takes precedence over the node's IAM role.
/// - A pull leaves a twentieth of the disk free, up to 2 GB.
/// - While a service waits for a dependency, a backup or a migration, Disco pulls its image if the
///   node is already known. The node is known if the service has a volume or a task there, or if no
///   other node could run the service.
/// - Disco resolves eight tags at a time. After a registry has been slow to fail, its remaining
///   tags get one attempt each. Each layer is verified and unpacked while the next layers download.
/// - A node downloads a layer once from each registry, even if it has the layer from another
///   source. This prevents access to a private layer by someone who only knows its digest. For
///   another repository in the same registry, the node only checks that the repository has the
///   layer.
/// - If a registry redirects requests for manifests, Disco sends the stored login to the new
///   registry. If only layers are redirected, the login is not sent.
pub struct Images {
    setting: ImageSettings,
    store: BlobStore,
    /// Transfers in progress, by image.
    transfers: Mutex<BTreeMap<Digest, Weak<Transfer>>>,
    /// Lists of images that callers have protected from cleanup with `Images::pin`.
    pins: Mutex<Vec<Weak<[Digest]>>>,
    transfer_permits: Semaphore,
    /// The other nodes, from which this node can copy images. `None` only in tests, which open the
    /// store without a cluster.
    neighbours: Option<Neighbours>,
    pushed: PushedImages,
    for_devices: neighbours::FetchesForDevices,
    /// Locked while an image is being imported from an archive.
    importing: AsyncMutex<()>,
    /// The time since which at least one download or import has been running without a break. A
    /// cleanup must spare newer files, which may belong to no image yet.
    arriving_since: Mutex<Weak<SystemTime>>,
    pub(crate) room: Arc<SpaceRequests>,
}

/// The state of the work on one image, shared by all callers that want the image.
#[derive(Default)]
struct Transfer {
    /// The caller that holds this lock does the work. If that caller is cancelled, the next waiting
    /// caller continues the work.
    turn: AsyncMutex<()>,
    percent: AtomicU8,
    /// The error for each origin whose work has failed. The callers with that origin that were
    /// waiting for the lock return it too.
    failed: Mutex<BTreeMap<String, String>>,
}

impl Images {
    /// Opens an image store that has no access to other nodes.
    ///
    /// # Errors
    /// The folder cannot be made.
    pub fn open(setting: ImageSettings) -> io::Result<Arc<Images>> {
        Images::open_with_peers(setting, None)
    }

    /// Opens this node's image store in the folder that `setting` names. `neighbours` gives access
    /// to the cluster's other nodes, from which images can then be copied.
    ///
    /// # Errors
    /// The folder cannot be made.
    #[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
    pub(crate) fn open_with_peers(
        setting: ImageSettings,
        neighbours: Option<Neighbours>,
    ) -> io::Result<Arc<Images>> {
        let space_requests = Arc::<SpaceRequests>::default();
        // Limits how many images are fetched or unpacked at the same time.
        let permits = Semaphore::new(IMAGES_FETCHED_MAX);
        // When the store runs out of disk space, it asks the node's disk cleaner to free some.
        let requests_for_store = space_requests.clone();
        let store = BlobStore::open(&setting.folder)?
            .with_low_space_callback(move |bytes| requests_for_store.want(bytes));
        Ok(Arc::new(Images {
            setting,
            store,
            transfers: Default::default(),
            // Lists of images that callers have protected from cleanup.
            pins: Default::default(),
            transfer_permits: permits,
            neighbours,
            pushed: Default::default(),
            for_devices: Default::default(),
            importing: Default::default(),
            arriving_since: Default::default(),
            room: space_requests,
        }))
    }

    /// Returns the digest to which an image name currently refers.
    ///
    /// # Errors
    /// A message for the user that says why the name could not be resolved.
    pub async fn resolve(
        &self,
        name: &str,
        login: Option<RegistryLogin>,
    ) -> Result<Digest, String> {
        self.look_up(name, login)
            .await
            .map_err(|(ResolveError::LoginRefused(why) | ResolveError::Other(why))| why)
    }

    /// Like [`Images::resolve`], for a caller that tells the errors apart.
    pub(crate) async fn look_up(
        &self,
        name: &str,
        login: Option<RegistryLogin>,
    ) -> Result<Digest, ResolveError> {
        if let Some(digest) = name.parse::<ImageName>().map_err(ResolveError::Other)?.digest {
            return Ok(digest);
        }
        let query = TagQuery { name: name.to_owned(), login, wants_documents: false };
        self.look_up_all(vec![query]).await.remove(name).expect("each query gets an answer")
    }

    /// Resolves image tags to digests, concurrently in one child process. Returns a result for each
    /// name.
    pub(crate) async fn look_up_all(
        &self,
        queries: Vec<TagQuery>,
    ) -> BTreeMap<String, Result<Digest, ResolveError>> {
        if queries.is_empty() {
            return BTreeMap::new();
        }
        let names: Vec<String> = queries.iter().map(|query| query.name.clone()).collect();
        let fail_all = |reason: String| vec![Err(ResolveError::Other(reason)); names.len()];
        let answers = match self
            .child(RESOLVE_RETRY_LIMIT, FetchWork::LookUp(queries), |_percent| {})
            .await
        {
            Ok(FetchReport::LookedUp(answers)) if answers.len() == names.len() => answers,
            Ok(_) => fail_all("cannot resolve the image name to a digest".into()),
            Err(error) => fail_all(error.into()),
        };
        names.into_iter().zip(answers).collect()
    }

    /// Finds out which volumes (`VOLUME`) and which port (`EXPOSE`) an image declares. The other
    /// fields of the returned configuration may be empty.
    ///
    /// `is_pushed` means that a user has uploaded the image to the cluster. No registry can
    /// describe such an image, so it is fetched in full. For other images, no layers are
    /// downloaded.
    ///
    /// The node may have the image's parsed configuration (its record) already. That is used if
    /// `is_record_sufficient` accepts it; a record from an earlier release may lack fields.
    ///
    /// # Errors
    /// The image cannot be fetched, or its registry does not describe it.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub async fn describe(
        &self,
        image: &Image,
        login: Option<RegistryLogin>,
        is_pushed: bool,
        is_record_sufficient: fn(&ImageConfig) -> bool,
    ) -> Result<ImageConfig, ImageStoreError> {
        let store = self.store.clone();
        let digest = image.digest.ok_or("the digest of the image is unknown")?;
        if let Some(record) = helpers::unblock(move || store.record(&digest))
            .await
            .filter(|record| is_record_sufficient(&record.config))
        {
            return Ok(record.config);
        }
        if is_pushed {
            return self.fetch(image, None, |_| {}).await;
        }

        // Have a child process ask the registry. `FetchWork::Volumes` returns the port too.
        let work = FetchWork::Volumes { name: image.name.clone(), digest, login };
        match self.child(RESOLVE_RETRY_LIMIT, work, |_percent| {}).await? {
            FetchReport::Volumes(volumes, port) => {
                Ok(ImageConfig { volumes, port, ..ImageConfig::default() })
            }
            _ => Err("cannot get the image's configuration from its registry".into()),
        }
    }

    /// Gets an image from another node or from its registry, unless this node already has it.
    /// Resumes where an earlier call left off. To cancel the download, drop the future. `progress`
    /// is called with the percentage that is done.
    pub async fn fetch(
        &self,
        image: &Image,
        login: Option<RegistryLogin>,
        progress: impl Fn(u8),
    ) -> Result<ImageConfig, ImageStoreError> {
        self.fetch_for(None, image, login, progress).await
    }

    /// Like `fetch`, but if `runner` (the socket of the process that runs containers) is given, has
    /// that process unpack each layer as soon as it has arrived.
    pub(crate) async fn fetch_for(
        &self,
        runner: Option<&Path>,
        image: &Image,
        login: Option<RegistryLogin>,
        progress: impl Fn(u8),
    ) -> Result<ImageConfig, ImageStoreError> {
        self.fetch_as(&origin_of(&image.name), runner, image, login, progress).await
    }

    /// Makes `image` available on this node, and returns its configuration. Tries the local store,
    /// other nodes and the registry, in that order. If `runner` (the runner's socket) is given,
    /// layers are unpacked as they arrive.
    ///
    /// `origin` is the registry and repository in the image's name. A stored copy, here or on
    /// another node, counts only if `origin` is known to have the image, so that knowing a digest
    /// does not give access to a private image.
    async fn fetch_as(
        &self,
        origin: &str,
        runner: Option<&Path>,
        image: &Image,
        login: Option<RegistryLogin>,
        progress: impl Fn(u8),
    ) -> Result<ImageConfig, ImageStoreError> {
        let digest = image
            .digest
            .ok_or_else(|| format!("the digest of the image `{}` is unknown", image.name))?;
        if let Some(record) = self.usable(digest, origin).await {
            return Ok(record.config);
        }

        let work = FetchWork::Fetch { name: image.name.clone(), digest, login, architecture: None };

        // This runs under the image's lock. Check again, because another caller may have fetched
        // the image meanwhile.
        let fetch = async |transfer: &Transfer| match self.usable(digest, origin).await {
            Some(record) => Ok(record.config),
            None => {
                let progress = |percent| {
                    transfer.percent.store(percent, Ordering::Relaxed);
                    progress(percent);
                };
                if let Some(neighbours) = self.neighbours.as_ref().filter(|it| it.is_device) {
                    self.fetch_on_device(neighbours, digest, origin, work, &progress).await?;
                } else if !self.copy_from_any(image, digest, origin, &progress).await? {
                    // An image that a project has built is in no registry.
                    if owner(&image.name).is_some() {
                        return Err(format!(
                            "no reachable node has {}; {}",
                            image.name,
                            neighbours::how_to_send_again(&image.name)
                        )
                        .into());
                    }
                    self.child(FETCH_RETRY_LIMIT, work, progress).await?;
                }
                self.config(digest)
                    .await
                    .ok_or_else(|| "the image is incomplete after the download".into())
            }
        };

        // Unpack layers during the download. The channel closes when the download ends.
        let fetch_and_unpack = async |transfer: &Transfer| {
            let (downloading, download_ended) = async_channel::bounded(1);
            let fetched = async {
                let _downloading = downloading;
                Box::pin(fetch(transfer)).await
            };
            let unpacked = async {
                if let Some(runner) = runner {
                    unpacking::unpack_while_downloading(
                        download_ended,
                        &self.store,
                        digest,
                        runner,
                    )
                    .await;
                }
            };
            zip(fetched, unpacked).await.0
        };

        self.with_image_lock(digest, origin, &progress, fetch_and_unpack).await
    }

    /// Passes the layers of a fetched image to the runner, except for layers that the runner
    /// already has. `runner` is the path of the runner's socket.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub async fn unpack(
        &self,
        digest: Digest,
        runner: &Path,
        progress: impl Fn(u8),
    ) -> Result<(), ImageStoreError> {
        let record = self.complete_record(digest).await.ok_or("the image is not on this node")?;
        if !record.manifests.is_empty() && !record.manifests.contains_key(ARCH) {
            return Err(
                format!("the image was not built for {ARCH}; `disco apply` builds it").into()
            );
        }

        let missing = || self.layers_to_unpack(&record, runner);
        if missing().await?.is_empty() {
            return Ok(());
        }

        // Check again under the image's lock, because another caller may have unpacked it
        // meanwhile.
        let unpack = async |_: &Transfer| match missing().await? {
            missing if missing.is_empty() => Ok(()),
            missing => {
                // Each layer has two digests: `layers` are those of the uncompressed contents, and
                // `blobs` are the compressed files in the store.
                let layers = record.config.layers.clone();
                let blobs = record.layers.clone();
                let work = FetchWork::Unpack {
                    runner: runner.to_string_lossy().into_owned(),
                    layers,
                    blobs,
                    missing,
                };
                self.child(FETCH_RETRY_LIMIT, work, &progress).await.map(drop)
            }
        };
        // The lock passes a failure on to waiting callers that use the same repository. An
        // unpacking error concerns them all, so use the placeholder `ANY_ORIGIN`.
        self.with_image_lock(digest, ANY_ORIGIN, &progress, unpack).await
    }

    /// Returns the layers of the image `record` that the runner lacks, and those whose blobs
    /// have not been verified to unpack to the digest that the image claims. Without that
    /// verification, an image could obtain another project's unpacked layer just by naming its
    /// digest.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn layers_to_unpack(
        &self,
        record: &ImageRecord,
        runner: &Path,
    ) -> Result<Vec<Digest>, ImageStoreError> {
        // The runner answers with those of `wanted` that it lacks. With `keep: None`, it
        // deletes no layers.
        let request =
            Request::Layers { wanted: record.config.layers.clone(), keep: None, syncs: None };
        let mut missing =
            ask(runner, request).await.map_err(cannot("reach the process that runs tasks"))?;
        let store = self.store.clone();
        let record = record.clone();
        missing.extend(helpers::unblock(move || store.unverified_layers(&record)).await);
        Ok(missing)
    }

    /// Returns the configuration of an image, or `None` if any part of the image is missing on this
    /// node.
    pub async fn config(&self, digest: Digest) -> Option<ImageConfig> {
        self.complete_record(digest).await.map(|record| record.config)
    }

    /// Returns the image's record if this node has all its files, from whichever source.
    async fn complete_record(&self, digest: Digest) -> Option<ImageRecord> {
        self.usable(digest, ANY_ORIGIN).await
    }

    /// Returns the image's record if this node has all its files, and a name in the repository
    /// `origin` may use them.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn usable(&self, digest: Digest, origin: &str) -> Option<ImageRecord> {
        let store = self.store.clone();
        let origin = origin.to_owned();
        helpers::unblock(move || store.usable(&digest, &origin)).await
    }

    /// Garbage-collects the image store: keeps the needed images, and deletes all others. `used`
    /// lists the images that tasks use, and `earlier` those that are kept for a rollback. If the
    /// socket of the `runner` is given, deletes unneeded unpacked layers too.
    ///
    /// `kind` is either `Routine`, or `ForRoom` if the disk is nearly full, which deletes more.
    ///
    /// # Errors
    /// Some files cannot be deleted.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub async fn keep(
        &self,
        mut used: Vec<Digest>,
        earlier: Vec<Digest>,
        kind: CleanUp,
        runner: Option<&Path>,
    ) -> io::Result<()> {
        // Recent files may belong to a download that is still going on, so they are spared.
        let protected_since = self.new_files_protected_since(kind);
        used.extend(self.in_transfer());
        let store = self.store.clone();
        // Also retain the images that users have uploaded, and those that a caller has pinned.
        let retained = [used.clone(), earlier, self.pushed.digests(), self.pinned()].concat();
        // An upload stays unpacked only while it is in use, and so does every image when disk space
        // is short. The other retained images can be unpacked again from their blobs.
        let uploads = self.pushed.uploads();
        let stays_unpacked = move |digest: &Digest| {
            used.contains(digest) || (kind == CleanUp::Routine && !uploads.contains(digest))
        };
        let needed_layers =
            helpers::unblock(move || store.keep_only(&retained, protected_since, stays_unpacked))
                .await?;

        let Some(runner) = runner else { return Ok(()) };
        // Only a list of fewer than `NODE_LAYERS_MAX` layers is sent to the runner. Cutting a
        // longer one short would make the runner delete needed layers, so delete none in that case.
        if needed_layers.len() >= NODE_LAYERS_MAX {
            return Ok(());
        }
        let delete_other_layers = Request::Layers {
            wanted: Vec::new(),
            keep: Some(needed_layers.into_iter().collect()),
            syncs: None,
        };
        ask(runner, delete_other_layers).await.map(drop)
    }

    /// Returns the stored images whose digests have these `fingerprints`.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(crate) async fn with_fingerprints(&self, fingerprints: Vec<u64>) -> Vec<Digest> {
        let store = self.store.clone();
        helpers::unblock(move || store.images_with_fingerprints(&fingerprints)).await
    }

    /// Returns how many bytes of the store [`Images::keep`] would delete for room, if it had to keep
    /// the `needed` images, and if the `spare` ones were no longer pushed.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(crate) async fn unneeded_bytes(&self, needed: Vec<Digest>, spare: &[Digest]) -> u64 {
        let mut pushed = self.pushed.digests();
        pushed.retain(|digest| !spare.contains(digest));
        let retained = [needed, self.in_transfer(), pushed, self.pinned()].concat();
        let store = self.store.clone();
        helpers::unblock(move || store.bytes_outside(&retained)).await
    }

    /// Returns the digests under which the runner has the layers of `images`, and of the images that
    /// are being fetched.
    pub(crate) async fn layers_in_use(&self, mut images: Vec<Digest>) -> Vec<Digest> {
        images.extend(self.in_transfer());
        let store = self.store.clone();
        helpers::unblock(move || unpacking::unpacked_layers(&store, &images))
            .await
            .into_iter()
            .collect()
    }

    /// Returns the modification time from which on a cleanup must spare a file, even if no needed
    /// image refers to it. A routine cleanup spares all recent files. When disk space is short,
    /// only the files of downloads and imports that are still going on are spared.
    fn new_files_protected_since(&self, kind: CleanUp) -> SystemTime {
        let now = SystemTime::now();
        let transfers_began = self
            .arriving_since
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .upgrade()
            .map_or(now, |since| *since);
        match kind {
            CleanUp::Routine => now - NEW_FOR,
            // Leave a margin, because the kernel's file timestamps lag behind the clock.
            CleanUp::ForRoom => transfers_began - FILE_TIMES_LAG,
        }
    }

    /// Protects these images from cleanup until the returned value is dropped.
    pub fn pin(&self, images: &[Digest]) -> Arc<[Digest]> {
        let pin = Arc::from(images);
        let mut pins = self.pins.lock().unwrap_or_else(PoisonError::into_inner);
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        pin
    }

    fn pinned(&self) -> Vec<Digest> {
        let pins = self.pins.lock().unwrap_or_else(PoisonError::into_inner);
        pins.iter().filter_map(Weak::upgrade).collect::<Vec<_>>().concat()
    }

    /// Whether a recent request for disk space, by a push or a pull, is still unmet.
    #[allow(clippy::disallowed_methods, reason = "reads only the file system's counters")]
    pub(crate) fn lacks_room(&self) -> bool {
        self.store.room().is_ok_and(|left| self.room.missing(left).is_some())
    }

    /// Protects newly arriving files from cleanup until the returned value is dropped.
    fn protect_arriving_files(&self) -> Arc<SystemTime> {
        let mut current = self.arriving_since.lock().unwrap_or_else(PoisonError::into_inner);
        let since = current.upgrade().unwrap_or_else(|| Arc::new(SystemTime::now()));
        *current = Arc::downgrade(&since);
        since
    }

    fn transfers(&self) -> MutexGuard<'_, BTreeMap<Digest, Weak<Transfer>>> {
        self.transfers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the state that all callers working on the image `digest` share, creating it if
    /// needed.
    fn transfer(&self, digest: Digest) -> Arc<Transfer> {
        let mut transfers = self.transfers();
        transfers.retain(|_, transfer| transfer.strong_count() > 0);
        let transfer = transfers.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        transfers.insert(digest, Arc::downgrade(&transfer));
        transfer
    }

    /// Runs `work`, which fetches or unpacks the image `digest`, once no other caller is working on
    /// that image. While waiting, passes the active caller's percentage to `progress`.
    ///
    /// If a concurrent caller has failed for the same `origin` (registry and repository), returns
    /// that caller's error without running `work`.
    async fn with_image_lock<T>(
        &self,
        digest: Digest,
        origin: &str,
        progress: &impl Fn(u8),
        work: impl AsyncFnOnce(&Transfer) -> Result<T, ImageStoreError>,
    ) -> Result<T, ImageStoreError> {
        let transfer = self.transfer(digest);
        let errors = || transfer.failed.lock().unwrap_or_else(PoisonError::into_inner);
        let mut lock = pin!(transfer.turn.lock());
        let _guard = loop {
            let timeout = async {
                Timer::after(LOOK_EVERY).await;
                None
            };
            match async { Some(lock.as_mut().await) }.or(timeout).await {
                Some(lock) => break lock,
                None => progress(transfer.percent.load(Ordering::Relaxed)),
            }
        };
        if let Some(reason) = errors().get(origin).cloned() {
            return Err(reason.into());
        }
        // Limit how many images are worked on at once, and keep cleanups away from the new files.
        let _permit = self.transfer_permits.acquire().await;
        let _cleanup_protection = self.protect_arriving_files();
        let result = work(&transfer).await;
        if let Err(error) = &result {
            errors().insert(origin.to_owned(), with_causes(error));
        }
        result
    }

    /// Imports an image from the output of `docker save` or `podman save`, or from an OCI layout.
    /// The archive may be compressed. `archive` is a file, a pipe or a socket. `name` selects the
    /// image if the archive contains several. Returns the image's digest.
    pub async fn import(
        &self,
        archive: OwnedFd,
        name: Option<String>,
    ) -> Result<Digest, ImageStoreError> {
        let work =
            FetchWork::Import { name, joins: None, readable: None, architectures: Vec::new() };
        self.import_with(archive, work).await
    }

    async fn import_with(
        &self,
        archive: OwnedFd,
        work: FetchWork,
    ) -> Result<Digest, ImageStoreError> {
        match self.child_with(Duration::ZERO, work, archive.into(), |_| {}).await? {
            FetchReport::Resolved(digest) => Ok(digest),
            _ => Err("the archive has no image".into()),
        }
    }

    /// Runs `work` in a `discod __fetch` child process without input. `patience` is how long the
    /// child retries after network failures.
    async fn child(
        &self,
        patience: Duration,
        work: FetchWork,
        progress: impl Fn(u8),
    ) -> Result<FetchReport, ImageStoreError> {
        self.child_with(patience, work, Stdio::null(), progress).await
    }

    /// Runs `work` in a `discod __fetch` child process with `input` as its standard input, and
    /// returns the child's result. Passes on its progress and its requests for disk space.
    ///
    /// The child retries network failures for `retry_limit`, unless `ImageSettings::patience`
    /// overrides that limit.
    async fn child_with(
        &self,
        retry_limit: Duration,
        work: FetchWork,
        input: Stdio,
        progress: impl Fn(u8),
    ) -> Result<FetchReport, ImageStoreError> {
        let text = |path: &PathBuf| path.to_string_lossy().into_owned();
        let order = FetchOrder {
            folder: text(&self.setting.folder),
            authorities: self.setting.authorities.as_ref().map(text),
            patience_ms: self.setting.patience.unwrap_or(retry_limit).as_millis() as u64,
            work,
            mirrors: self.setting.mirrors.clone(),
        };
        let _cleanup_protection = self.protect_arriving_files();
        let mut child = FetchChild::start(&self.setting.program, &order, input)
            .await
            .map_err(ImageStoreError::Child)?;
        loop {
            match child.next().await.map_err(ImageStoreError::Child)? {
                FetchReport::Percent(percent) => progress(percent),
                // Ask the node's disk cleaner to free that much space.
                FetchReport::LacksRoom(bytes) => self.room.want(bytes),
                FetchReport::Failed(reason) => return Err(reason.into()),
                result => return Ok(result),
            }
        }
    }
}

/// Waits until the layers that the `runner` has unpacked are on the disk. Gives up after a while or
/// an error, because the layers can be used anyway.
pub(crate) async fn sync_layers(runner: &Path) {
    const WAIT_MAX: Duration = Duration::from_secs(10);
    let request = Request::Layers { wanted: Vec::new(), keep: None, syncs: Some(true) };
    let _ = proto::with_timeout(WAIT_MAX, ask(runner, request)).await;
}

/// Sends a `Request::Layers` to the runner at the socket `runner`, and returns the layers that it
/// lacks.
async fn ask(runner: &Path, request: Request) -> io::Result<Vec<Digest>> {
    let stream = Async::<UnixStream>::connect(SocketPath::of(runner)?.as_path()).await?;
    frame::send(&mut &stream, &request).await?;
    frame::receive(&mut &stream).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
