//! Fetches the images of tasks, and hands their layers to the runner, the process that unpacks them
//! and runs the tasks. Removes images that no task needs any more.

use super::{
    EventCallback, RunnerLocation,
    connect::connect,
    upload_usage::{UploadRole, UploadUsage},
};
use crate::drivers::images::{
    CleanUp, ImageStoreError, Images, RegistryLogin, cannot, sync_layers,
};
use async_channel::{Receiver, Sender};
use async_io::Timer;
use disco_model::{
    base::digest::Digest,
    cluster::program::HOW_TO_UPGRADE,
    io::Input,
    projects::secret::SecretValue,
    services::{
        container::{Image, ImageConfig},
        runner::NodeInfo,
        task::{ImageFetchEvent, NextImage, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
};
use disco_os::helpers;
use disco_runner::{container, layers};
use proto::Spawner;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    time::Duration,
};

/// The minimum time for which an image is kept after its last use by a task, so that a rollback
/// need not fetch it again.
const KEPT_FOR: Duration = Duration::from_secs(3_600);
/// An earlier upload stays unpacked for this long, so that deleting its files does not compete with
/// the end of the deploy.
const EARLIER_UPLOAD_KEPT_FOR: Duration = Duration::from_secs(2);
/// Progress is reported only in steps of this many percent, because each report becomes an entry of
/// the replicated log.
const STEP: u8 = 20;

/// Returns why a runner below `FEATURE_LEVEL_MIN` starts no task.
pub(super) fn old_runner_message() -> String {
    format!("the runner (the process that runs tasks) is older than 0.4.0: {HOW_TO_UPGRADE}")
}

pub(crate) struct Fetches {
    /// Whether the runner has announced a feature level below `FEATURE_LEVEL_MIN`.
    pub has_old_runner: Arc<AtomicBool>,
    /// Whether all tasks of this node are known, and so all images that they need.
    knows_tasks: AtomicBool,
    is_cleanup_disabled: AtomicBool,
    images: Arc<Images>,
    runner_location: RunnerLocation,
    node: NodeInfo,
    spawner: Spawner,
    report: EventCallback,
    image_usage: Mutex<Used>,
    /// Signals that tasks use other uploads than before.
    upload_news: (Sender<()>, Receiver<()>),
    /// Held during a cleanup, from its look at `image_usage` until its files are deleted.
    cleaning: smol::lock::Mutex<()>,
    task_fetches: Mutex<Begun>,
    /// Held during each prefetch. Prefetches thus use only one of the node's download slots, and
    /// leave the others to tasks.
    prefetching: smol::lock::Mutex<()>,
    /// The images whose prefetch has not ended, by digest and name. The name is part of the key,
    /// because a copy from one repository cannot be used for another until that one has proved that
    /// it has the image.
    queued: Mutex<BTreeMap<(Digest, String), Purpose>>,
    /// Protects the images from `set_upcoming` against cleanups, because a node may wait for months
    /// before it takes over a service.
    upcoming_pin: Mutex<Option<Arc<[Digest]>>>,
}

impl Fetches {
    /// Creates the image fetcher for this node's tasks. It reports progress and results to
    /// `report`.
    pub(super) fn new(
        images: Arc<Images>,
        runner_location: RunnerLocation,
        node: NodeInfo,
        spawner: Spawner,
        report: EventCallback,
    ) -> Arc<Fetches> {
        Arc::new(Fetches {
            // Set if the runner is so old that it would ignore some container options.
            has_old_runner: Default::default(),
            // Set once all tasks of this node are known, and thus all images that they need.
            knows_tasks: Default::default(),
            is_cleanup_disabled: Default::default(),
            images,
            runner_location,
            node,
            spawner,
            report,
            image_usage: Default::default(),
            upload_news: async_channel::bounded(1),
            cleaning: Default::default(),
            task_fetches: Default::default(),
            prefetching: Default::default(),
            queued: Default::default(),
            // Protects images that were fetched in advance from cleanup.
            upcoming_pin: Default::default(),
        })
    }

    /// Starts to fetch the image of a running task's next version, so that the task is stopped only
    /// once its replacement can start. Reports a failure at once if the runner is too old to start
    /// tasks.
    pub(crate) fn begin_next(self: &Arc<Fetches>, next: NextImage, login: Option<SecretValue>) {
        if self.has_old_runner.load(Ordering::Relaxed) {
            let event = TaskEvent::Next {
                version: next.version,
                image: ImageFetchEvent::Failed(old_runner_message()),
            };
            return (self.report)(Input::Task { number: next.task, event });
        }
        let images = Wanted { image: next.image, files: next.files, added: next.added };
        self.begin(next.task, Some(next.version), images, login);
    }

    /// Starts to fetch an image in the background. Later reports either that the image is ready for
    /// the runner, or why the fetch failed. If `version` is set, the image is fetched in advance
    /// for that upcoming version of the task's service, not for the task itself.
    pub(super) fn begin(
        self: &Arc<Fetches>,
        number: TaskNumber,
        version: Option<u64>,
        Wanted { image, files, added }: Wanted,
        login: Option<SecretValue>,
    ) {
        // Record that the task needs these images, so that cleanup keeps them.
        let role = if version.is_some() { UploadRole::NextVersion } else { UploadRole::Fetched };
        self.uses(number, &image, role, &files);
        if version.is_some() {
            self.image_usage()
                .added
                .insert(number, added.iter().filter_map(|it| it.digest).collect());
        }

        let fetches = self.clone();
        let fetch = async move {
            let report_event = |fetch_event: ImageFetchEvent| {
                let event = match (version, fetch_event) {
                    // `Next` reports on the image of an upcoming version.
                    (Some(version), image) => TaskEvent::Next { version, image },
                    (None, ImageFetchEvent::Percent(percent)) => TaskEvent::Fetching(percent),
                    (None, ImageFetchEvent::Present) => TaskEvent::Fetched,
                    (None, ImageFetchEvent::Failed(reason)) => TaskEvent::NotFetched { reason },
                };
                (fetches.report)(Input::Task { number, event });
            };

            let fetch_all = async {
                // Only the progress of the main image is reported.
                for image in &files {
                    fetches.fetch(image, None, |_| {}).await.map_err(|error| {
                        format!("the upload {}: {}", image.name, String::from(error))
                    })?;
                }
                for image in &added {
                    let fetched = Box::pin(fetches.fetch(image, None, |_| {})).await;
                    fetched.map_err(|error| format!("{}: {}", image.name, String::from(error)))?;
                }
                fetches
                    .fetch(&image, login.as_ref().and_then(RegistryLogin::of), |percent| {
                        report_event(ImageFetchEvent::Percent(percent))
                    })
                    .await
            };
            let fetched = fetch_all.await.map_err(String::from);
            // While the disk writes a large layer, every other sync waits behind it. The switch to
            // the next version makes several, and its service may be down meanwhile.
            if fetched.is_ok() && version.is_some() {
                sync_layers(&fetches.runner_location.socket()).await;
            }
            report_event(
                fetched.map_or_else(ImageFetchEvent::Failed, |()| ImageFetchEvent::Present),
            );
        };

        // The handle outlives the fetch. Without the box, it would keep all of the future's memory.
        let fetch = self.spawner.0.spawn(Box::pin(fetch));
        // A task has at most two fetches: its own and one in advance. A new one cancels the old
        // one.
        self.task_fetches().insert((number, version.is_some()), fetch);
    }

    /// Fetches in advance the images of the services whose volume this node mirrors. Each call
    /// protects them from the next routine cleanup.
    pub(crate) fn prefetch(self: &Arc<Fetches>, images: Vec<(Image, Option<SecretValue>)>) {
        self.enqueue(images, Purpose::Mirror);
    }

    /// Replaces the list of images that this node fetches in advance, and protects them from
    /// clean-ups. A queued fetch of an image that has left the list is skipped. A download that has
    /// begun goes on, because usually a task needs that image now.
    pub(crate) fn set_upcoming(self: &Arc<Fetches>, images: Vec<(Image, Option<SecretValue>)>) {
        let digests: Vec<Digest> = images.iter().filter_map(|(image, _)| image.digest).collect();
        let pin = self.images.pin(&digests);
        *self.upcoming_pin.lock().unwrap_or_else(PoisonError::into_inner) = Some(pin);

        for purpose in self.queued().values_mut().filter(|it| **it == Purpose::Upcoming) {
            *purpose = Purpose::Cancelled;
        }
        self.enqueue(images, Purpose::Upcoming);
    }

    /// Queues images to be fetched before a task needs them, one at a time. Failures are only
    /// logged.
    ///
    /// `purpose` says why the images are needed, for example for an upcoming task. Queueing an
    /// image again only replaces its purpose. An image is skipped if its purpose has become
    /// `Cancelled` by the time that its download would begin.
    fn enqueue(self: &Arc<Fetches>, images: Vec<(Image, Option<SecretValue>)>, purpose: Purpose) {
        for (image, login) in images {
            let Some(digest) = image.digest else { continue };
            // Count the image as recently used, so that the next routine cleanup keeps it.
            self.image_usage().recent.insert(digest);
            let key = (digest, image.name.clone());
            if self.queued().insert(key.clone(), purpose).is_some() {
                continue;
            }
            let fetches = self.clone();
            let fetch = async move {
                let _lock = fetches.prefetching.lock().await;
                let is_still_needed = fetches.queued().get(&key) != Some(&Purpose::Cancelled);
                let login = login.as_ref().and_then(RegistryLogin::of);
                if is_still_needed
                    && let Err(error) = Box::pin(fetches.fetch(&image, login, |_| {})).await
                {
                    log::warn!("cannot fetch {} in advance: {}", image.name, String::from(error));
                }
                fetches.queued().remove(&key);
            };
            self.spawner.0.spawn(fetch).detach();
        }
    }

    /// Downloads an image, and has the runner unpack its layers. Calls `report` with the progress
    /// in percent, in steps of `STEP`.
    async fn fetch(
        &self,
        image: &Image,
        login: Option<RegistryLogin>,
        report: impl Fn(u8),
    ) -> Result<(), ImageStoreError> {
        let reported = AtomicU8::new(0);
        let progress = |percent: u8| {
            let step = percent.min(99) / STEP * STEP;
            if reported.swap(step, Ordering::Relaxed) != step {
                report(step);
            }
        };

        // A runner that is not a system service has only the daemon's privileges, which may be too
        // few for containers. Test the necessary mounts now, to avoid a useless download.
        if self.runner_location.service.is_none() {
            let tasks = self.runner_location.tasks.clone();
            helpers::unblock(move || container::check(&tasks))
                .await
                .map_err(|error| error.to_string())?;
        }
        let digest = image.digest.ok_or("the digest of its image is unknown")?;

        // A running cleanup may be about to delete the image, which must not count as present.
        if self.may_be_deleted_now(digest) {
            drop(self.cleaning.lock().await);
        }

        // The open connection keeps the runner from exiting.
        let runner = connect(&self.runner_location, self.node.node).await;
        let _runner = runner.map_err(cannot("reach the process that runs tasks"))?;
        let socket = self.runner_location.socket();
        // The download takes most of the time, so it counts as the first 80 percent.
        self.images
            .fetch_for(Some(&socket), image, login, |percent| progress(percent / 5 * 4))
            .await?;
        // The runner may have been replaced during the download, so connect again to keep the new
        // one running. If that fails, `unpack` reports the problem.
        let _runner = connect(&self.runner_location, self.node.node).await;
        self.images.unpack(digest, &socket, |percent| progress(80 + percent / 5)).await
    }

    /// The configuration of the image, if the call starts a container.
    pub(crate) async fn config_for(&self, call: &TaskCall) -> Option<Box<ImageConfig>> {
        let TaskCall::Start { order, .. } = call else { return None };
        let container = order.spec.container.as_ref()?;
        self.protect_images_of(order);
        self.images.config(container.image.digest?).await.map(Box::new)
    }

    /// Whether the image of the task exposes a TCP or UDP port.
    pub(super) async fn exposes_port(&self, order: &TaskOrder) -> bool {
        let digest = order.spec.container.as_ref().and_then(|container| container.image.digest);
        let Some(digest) = digest else { return false };
        self.images.metadata(digest, None).await.is_some_and(|image| !image.exposed.is_empty())
    }

    /// Protects a task's images from cleanup until `forget` is called, including its service's
    /// previous image, which a rollback needs.
    pub(super) fn protect_images_of(&self, order: &TaskOrder) {
        let Some(container) = &order.spec.container else { return };
        let uploads = Vec::from_iter(container.file_images());
        self.uses(order.number, &container.image, UploadRole::Started, &uploads);
        self.image_usage().earlier.extend(order.earlier_image.map(|digest| (order.number, digest)));
    }

    /// Records that a task needs this image and these uploads.
    fn uses(&self, number: TaskNumber, image: &Image, role: UploadRole, uploads: &[Image]) {
        let mut used = self.image_usage();
        if let Some(digest) = image.digest {
            used.add(number, role, digest);
        }
        used.uploads.set(number, role, uploads);
        used.recent.extend(uploads.iter().filter_map(|upload| upload.digest));
        if !uploads.is_empty() {
            self.look_for_earlier_uploads();
        }
    }

    fn look_for_earlier_uploads(&self) {
        // If the channel is full, a look is already pending.
        let _ = self.upload_news.0.try_send(());
    }

    /// Whether a cleanup, if one is running, may delete the image or its unpacked layers.
    fn may_be_deleted_now(&self, image: Digest) -> bool {
        self.image_usage().leaving_uploads.as_ref().is_none_or(|leaving| leaving.contains(&image))
    }

    /// Forgets which images a task needs. Also cancels its fetches, because a node fetches only a
    /// few images at a time, and other fetches may be waiting.
    pub(crate) fn forget(&self, number: TaskNumber) {
        self.task_fetches().retain(|(task, _), _| *task != number);
        let mut used = self.image_usage();
        used.by_task.retain(|(task, _)| *task != number);
        used.next.remove(&number);
        used.added.remove(&number);
        used.earlier.remove(&number);
        used.uploads.forget(number);
        if used.uploads.in_use().next().is_some() {
            self.look_for_earlier_uploads();
        }
    }

    /// Starts to remove unused images at regular intervals. Call this only when all tasks on this
    /// node are known.
    pub(crate) fn start_image_cleanup(self: &Arc<Fetches>) {
        self.knows_tasks.store(true, Ordering::Relaxed);
        let fetches = self.clone();
        let clean_up = async move {
            loop {
                Timer::after(KEPT_FOR).await;
                fetches.clean_up(CleanUp::Routine).await;
            }
        };
        self.spawner.0.spawn(clean_up).detach();

        let fetches = self.clone();
        let watch_uploads = async move {
            while fetches.upload_news.1.recv().await.is_ok() {
                Timer::after(EARLIER_UPLOAD_KEPT_FOR).await;
                Box::pin(fetches.delete_earlier_uploads()).await;
            }
        };
        self.spawner.0.spawn(watch_uploads).detach();
    }

    /// Deletes the unpacked files of the uploads that newer ones have replaced. A rollback unpacks
    /// them again.
    async fn delete_earlier_uploads(&self) {
        let _cleaning = self.cleaning.lock().await;
        let (earlier, needed) = {
            let mut used = self.image_usage();
            let earlier = used.uploads.take_earlier();
            if earlier.is_empty() {
                return;
            }
            used.leaving_uploads = Some(earlier.clone());
            (earlier, used.needed_now().collect())
        };
        let socket = self.runner_location.socket();
        // After a failure, the next routine cleanup deletes the files.
        if let Err(error) = self.images.delete_unpacked(earlier, needed, &socket).await {
            log::debug!("cannot delete the unpacked files of earlier uploads: {error}");
        }
        self.image_usage().leaving_uploads = None;
    }

    /// Replaces `NodeOrders::held_images`.
    pub(crate) fn hold(&self, fingerprints: Vec<u64>) {
        self.image_usage().held = Some(fingerprints);
    }

    /// Returns the images that tasks need now, and those that must stay without a task: the held
    /// ones, and the previous image of each task's service, for a rollback. Returns `None` while
    /// these are not all known, or if the node must keep all images.
    pub(super) async fn needed_images(&self) -> Option<(Vec<Digest>, Vec<Digest>)> {
        if !self.knows_tasks.load(Ordering::Relaxed)
            || self.is_cleanup_disabled.load(Ordering::Relaxed)
        {
            return None;
        }
        let held = self.image_usage().held.clone()?;
        let mut without_task = self.images.with_fingerprints(held).await;
        let used = self.image_usage();
        without_task.extend(used.earlier.values());
        Some((used.needed_now().collect(), without_task))
    }

    /// Frees disk space by deleting the images that no task needs now, even recently used ones.
    /// Keeps pushed and held images, and those for a rollback. Returns whether nothing else is left.
    pub(super) async fn make_room(&self) -> bool {
        self.clean_up(CleanUp::ForRoom).await
    }

    /// Turns off the cleanup of images. Call this if the node's Raft store is damaged: the node
    /// then does not know which images were pushed, and may have their only copies.
    pub(crate) fn keep_all(&self) {
        self.is_cleanup_disabled.store(true, Ordering::Relaxed);
    }

    /// Deletes the images and unpacked layers that are no longer needed. `kind` says whether this is
    /// the routine cleanup or the disk needs space. Returns false if it could not look at them all.
    async fn clean_up(&self, kind: CleanUp) -> bool {
        // Only the runner can delete unpacked layers, and it may have exited for lack of tasks.
        // `connect` starts it again if necessary.
        let may_have_layers = self.may_have_layers().await;
        let runner = if may_have_layers {
            connect(&self.runner_location, self.node.node).await.ok()
        } else {
            None
        };
        let socket = self.runner_location.socket();

        let _cleaning = self.cleaning.lock().await;
        let Some((mut used, without_task)) = self.needed_images().await else { return false };
        if kind == CleanUp::Routine {
            used.extend(self.image_usage().take_recent());
        }
        let socket = runner.is_some().then_some(socket.as_path());
        // A file that cannot be deleted will not go later either.
        if let Err(error) = self.images.keep(used, without_task, kind, socket).await {
            log::warn!("cannot delete images that no task uses: {error}");
        }
        runner.is_some() || !may_have_layers
    }

    /// Whether the runner may have unpacked layers to clean up. Always true if the service manager
    /// started the runner, because the daemon cannot read that runner's folder.
    #[allow(clippy::disallowed_methods, reason = "reads on a helper thread")]
    async fn may_have_layers(&self) -> bool {
        let folder = self.runner_location.tasks.join(layers::FOLDER);
        let has_some = || fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some());
        self.runner_location.service.is_some() || helpers::unblock(has_some).await
    }

    fn queued(&self) -> MutexGuard<'_, BTreeMap<(Digest, String), Purpose>> {
        self.queued.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn task_fetches(&self) -> MutexGuard<'_, Begun> {
        self.task_fetches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn image_usage(&self) -> MutexGuard<'_, Used> {
        self.image_usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one fetch brings.
pub(super) struct Wanted {
    pub image: Image,
    /// The project's files that the container mounts, which travel as small images.
    pub files: Vec<Image>,
    /// See `NextImage::added`.
    pub added: Vec<Image>,
}

/// The latest fetches of each task. The flag is `false` for the task's own image, and `true` for
/// the image of its service's next version. Dropping a fetch cancels it.
type Begun = BTreeMap<(TaskNumber, bool), smol::Task<()>>;

/// Why an image is fetched before a task needs it.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Mirror,
    Upcoming,
    Cancelled,
}

/// The images that tasks need.
#[derive(Default)]
struct Used {
    /// The tasks' own images.
    by_task: BTreeSet<(TaskNumber, Digest)>,
    /// For each task, the image of the version that will replace it. That of an abandoned version is
    /// dropped, so that it leaves its disk space to the next one.
    next: BTreeMap<TaskNumber, Digest>,
    /// For each task, `NextImage::added` of that version.
    added: BTreeMap<TaskNumber, Vec<Digest>>,
    /// The images with files from the folder of cluster.js.
    uploads: UploadUsage,
    /// Set while the running cleanup deletes nothing but the unpacked files of these uploads.
    leaving_uploads: Option<Vec<Digest>>,
    /// For each task, the image of its service's previous version, which is kept for a rollback.
    earlier: BTreeMap<TaskNumber, Digest>,
    /// See `NodeOrders::held_images`. `None`: the node has no orders yet.
    held: Option<Vec<u64>>,
    /// All images that tasks have needed since the last clean-up.
    recent: BTreeSet<Digest>,
}

impl Used {
    fn add(&mut self, number: TaskNumber, role: UploadRole, digest: Digest) {
        if role == UploadRole::NextVersion {
            self.next.insert(number, digest);
        } else {
            self.by_task.insert((number, digest));
        }
        self.recent.insert(digest);
    }

    fn needed_now(&self) -> impl Iterator<Item = Digest> {
        let own = self.by_task.iter().map(|(_, digest)| digest);
        let next = self.next.values().chain(self.added.values().flatten());
        own.chain(next).copied().chain(self.uploads.in_use())
    }

    /// Returns the images that tasks have needed since the last call.
    fn take_recent(&mut self) -> Vec<Digest> {
        let now = self.needed_now().collect();
        let recent = Vec::from_iter(std::mem::replace(&mut self.recent, now));
        self.uploads.keep_only(&recent);
        recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_stays_until_no_task_has_needed_it_between_two_clean_ups() {
        let [one, two] = [1, 2].map(|byte| Digest::new([byte; 32]));
        let mut used = Used::default();
        used.add(TaskNumber(1), UploadRole::Started, one);
        used.add(TaskNumber(2), UploadRole::Started, two);
        used.by_task.remove(&(TaskNumber(2), two));
        assert_eq!(
            used.take_recent(),
            [one, two],
            "the image of a task that has just ended should still be kept"
        );
        assert_eq!(used.take_recent(), [one]);
        used.by_task.clear();
        assert_eq!((used.take_recent(), used.take_recent()), (vec![one], vec![]));
    }

    #[test]
    fn a_task_needs_only_the_image_of_its_newest_next_version() {
        let [own, abandoned, next] = [1, 2, 3].map(|byte| Digest::new([byte; 32]));
        let mut used = Used::default();
        used.add(TaskNumber(1), UploadRole::Started, own);
        used.add(TaskNumber(1), UploadRole::NextVersion, abandoned);
        assert_eq!(Vec::from_iter(used.needed_now()), [own, abandoned]);
        used.add(TaskNumber(1), UploadRole::NextVersion, next);
        assert_eq!(Vec::from_iter(used.needed_now()), [own, next]);
    }
}
