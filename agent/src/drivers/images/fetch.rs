//! The hidden command `discod __fetch`: does one job for the daemon, such as downloading or
//! importing an image, and then exits. It is a separate process because TLS and JSON need memory
//! that the daemon would not release afterwards.
//!
//! A stored blob is reused for a repository (*origin*) only if a marker file (*proof*) says that
//! this repository has it. Otherwise, knowing a digest would be enough to get a private image.

#![allow(clippy::disallowed_methods, reason = "runs in a child process")]

use super::{
    archive,
    blobs::{BlobStore, PartialBlob},
    error::{ImageStoreError, cannot},
    http::{CONNECT_MAX, HttpError},
    manifest::{Blob, Platform},
    name::ImageName,
    order::{FetchOrder, FetchReport, FetchWork, RegistryLogin, ResolveError, TagQuery},
    proofs::{Proof, registry_of},
    record::{Document, ImageRecord, config_of, platforms_of, record_key},
    registry::Registry,
    retries::RetryBudget,
    unpacking::{UNPACKED_SIZE_FACTOR, provide},
};
use disco_model::{
    base::{
        digest::Digest,
        limits::{IMAGE_MANIFEST_BYTES_MAX, LAYERS_FETCHED_MAX, TAGS_LOOKED_UP_MAX},
    },
    services::runner::LayerAnswer,
};
use disco_os::{digest::digest_of, frame::blocking, syscall};
use std::{
    cell::Cell,
    collections::BTreeMap,
    io::{self, Read, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    process::{ExitCode, exit},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

const STACK_BYTES: usize = 512 * 1024;
const BUFFER_BYTES: usize = 64 * 1024;
/// How long to keep retrying if a mirror fails. It is short, because the registry itself can answer
/// instead.
const MIRROR_PATIENCE: Duration = Duration::from_millis(500);
/// How often this process reports its progress to the daemon.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// Runs `discod __fetch`, the child process that does one job on images for the daemon. It reads
/// its order from the socket at descriptor 3, and sends progress and the result back there. A
/// failed job is reported that way too, and still exits with success.
///
/// The process exits when the daemon does. A later process resumes unfinished downloads.
pub fn main() -> ExitCode {
    syscall::tune_memory();
    let Some(mut socket) = syscall::take_descriptor_3().map(UnixStream::from) else {
        return ExitCode::FAILURE;
    };
    let Ok(Some(order)) = blocking::receive::<FetchOrder>(&mut socket) else {
        return ExitCode::FAILURE;
    };
    if end_with_the_daemon(&socket).is_err() {
        return ExitCode::FAILURE;
    }
    // The shared state for progress reports: the socket with the time of the last report, and how
    // much of the work is done.
    let daemon = Arc::new(Daemon {
        socket: Mutex::new((socket, Instant::now())),
        done: AtomicU64::new(0),
        total: AtomicU64::new(0),
    });
    let report = Job::new(&order, daemon.clone()).and_then(|job| job.run(order.work));
    daemon.report(&report.unwrap_or_else(|error| FetchReport::Failed(error.into())));
    // Exiting also stops any threads that are still fetching other layers.
    ExitCode::SUCCESS
}

/// Starts a thread that ends this process when the daemon closes the socket. The daemon sends
/// nothing after the order, so a read returns only when the daemon has ended, or wants this process
/// to end.
fn end_with_the_daemon(socket: &UnixStream) -> io::Result<()> {
    let mut socket = socket.try_clone()?;
    let watch = move || {
        let _ = socket.read(&mut [0]);
        exit(1);
    };
    thread::Builder::new().stack_size(STACK_BYTES).spawn(watch).map(drop)
}

/// The connection to the daemon, and the progress so far.
struct Daemon {
    /// The connection, and when the daemon was last told about progress.
    socket: Mutex<(UnixStream, Instant)>,
    done: AtomicU64,
    total: AtomicU64,
}

impl Daemon {
    fn report(&self, report: &FetchReport) {
        let mut socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        if blocking::send(&mut socket.0, report).is_err() {
            exit(1);
        }
        socket.1 = Instant::now();
    }

    fn report_percent(&self) {
        let done = self.done.load(Ordering::Relaxed);
        let total = self.total.load(Ordering::Relaxed).max(1);
        self.report(&FetchReport::Percent(
            (u128::from(done.min(total)) * 100 / u128::from(total)) as u8,
        ));
    }

    /// Counts `bytes` as done, and reports the percentage to the daemon if a report is due.
    fn add_progress(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
        let last_report_at = self.socket.lock().unwrap_or_else(PoisonError::into_inner).1;
        if last_report_at.elapsed() >= REPORT_EVERY {
            self.report_percent();
            // Release memory, because the download needs little of the code that ran before it.
            syscall::give_back_memory();
        }
    }
}

#[derive(Clone)]
struct Job {
    store: BlobStore,
    mirrors: Vec<String>,
    authorities: Option<String>,
    patience: Duration,
    daemon: Arc<Daemon>,
}

impl Job {
    fn new(order: &FetchOrder, daemon: Arc<Daemon>) -> Result<Job, ImageStoreError> {
        let store = BlobStore::open(Path::new(&order.folder)).map_err(ImageStoreError::Disk)?;
        let daemon_for_store = daemon.clone();
        let store = store.with_low_space_callback(move |bytes| {
            daemon_for_store.report(&FetchReport::LacksRoom(bytes))
        });
        Ok(Job {
            store,
            mirrors: order.mirrors.clone(),
            authorities: order.authorities.clone(),
            patience: Duration::from_millis(order.patience_ms),
            daemon,
        })
    }

    /// Does `work`, and returns the final message for the daemon.
    fn run(self, work: FetchWork) -> Result<FetchReport, ImageStoreError> {
        match work {
            FetchWork::LookUp(queries) => Ok(FetchReport::LookedUp(self.look_up_all(&queries))),
            FetchWork::Fetch { name, digest, login, architecture } => {
                self.ask_sources(pinned(&name, digest)?, login, |job, registry| {
                    job.fetch(registry, digest, architecture.as_deref()).map(|()| FetchReport::Done)
                })
            }
            // Read the volumes and the port that the image declares, without fetching its layers.
            FetchWork::Volumes { name, digest, login } => {
                self.ask_sources(pinned(&name, digest)?, login, |job, registry| {
                    config_of(digest, |document| job.document(&registry, document))
                        .map(|config| FetchReport::Volumes(config.volumes, config.port))
                })
            }
            FetchWork::Platforms { name, digest, login } => {
                self.ask_sources(pinned(&name, digest)?, login, |job, registry| {
                    platforms_of(digest, |document| job.document(&registry, document))
                        .map(FetchReport::Platforms)
                })
            }
            // Import an archive from standard input, and report its image's digest.
            // `other_platforms` are builds for other CPUs, with which it forms one multi-platform
            // image. The archive may omit blobs that `reusable_images` already have.
            FetchWork::Import {
                name,
                joins: other_platforms,
                readable: reusable_images,
                architectures,
            } => archive::read(
                io::stdin().lock(),
                &self.store,
                name.as_deref(),
                other_platforms.as_deref(),
                reusable_images.as_deref(),
                &architectures,
            )
            .map(FetchReport::Resolved),
            // The daemon has copied an image's manifest and configuration from another node. Parse
            // them, and store the result.
            FetchWork::Read { digest } => {
                self.store.parse_and_store_record(&digest).map(|_| FetchReport::Done)
            }
            // Have the runner unpack the image's `missing` layers.
            FetchWork::Unpack { runner, layers, blobs, missing } => self
                .unpack(Path::new(&runner), &layers, &blobs, &missing)
                .map(|()| FetchReport::Done),
        }
    }

    /// Repeats `attempt` until it succeeds or fails permanently, or until `self.patience` has
    /// passed.
    fn retry<T>(
        &self,
        mut attempt: impl FnMut() -> Result<T, HttpError>,
    ) -> Result<T, ImageStoreError> {
        let mut budget = RetryBudget::new(self.patience);
        loop {
            match attempt() {
                Ok(value) => return Ok(value),
                Err(failure) => thread::sleep(budget.next_wait(failure, 0)?),
            }
        }
    }

    /// Runs `work` against each source of the image `name` until one succeeds: first the configured
    /// mirrors, if it is a Docker Hub image, and then its registry. Mirrors get only brief retries
    /// and never the `login`. The error includes the failures of all sources.
    fn ask_sources<T>(
        &self,
        name: ImageName,
        login: Option<RegistryLogin>,
        work: impl Fn(&Job, Registry) -> Result<T, ImageStoreError>,
    ) -> Result<T, ImageStoreError> {
        let authorities = self.authorities.as_deref().map(Path::new);
        let quick_job = Job { patience: self.patience.min(MIRROR_PATIENCE), ..self.clone() };
        let mut failures = String::new();
        let mirrors = if name.is_on_hub() { &self.mirrors[..] } else { &[] };
        for url in mirrors {
            match work(&quick_job, Registry::mirror(url, &name, authorities)).map_err(String::from)
            {
                Err(reason) => {
                    // Standard error is the daemon's log.
                    let _ = writeln!(
                        io::stderr(),
                        "the mirror {url} does not deliver {name}: {reason}"
                    );
                    failures.push_str(&format!("; the mirror {url} has failed too: {reason}"));
                }
                Ok(value) => return Ok(value),
            }
        }
        let registry = self.retry(|| Registry::open(name.clone(), login.clone(), authorities));
        registry.and_then(|registry| work(self, registry)).map_err(|error| {
            if failures.is_empty() { error } else { (String::from(error) + &failures).into() }
        })
    }

    /// Resolves image tags to digests on several threads, and returns the results in the order of
    /// `queries`. After a slow failure of a registry, its remaining names get only one attempt
    /// each, and none after a timeout, so that a broken registry does not cause a long wait for
    /// every name.
    fn look_up_all(&self, queries: &[TagQuery]) -> Vec<Result<Digest, ResolveError>> {
        let job_without_retries = Job { patience: Duration::ZERO, ..self.clone() };
        // The registries that have failed slowly, each with its error if that was a timeout.
        let failed_registries = Mutex::new(BTreeMap::<_, Option<ResolveError>>::new());
        let failed_registries = || failed_registries.lock().unwrap_or_else(PoisonError::into_inner);
        let look_up = |query: &TagQuery| {
            let name: ImageName = query.name.parse().map_err(ResolveError::Other)?;
            let registry = name.registry.clone();
            let job = match failed_registries().get(&registry) {
                None => self,
                Some(None) => &job_without_retries,
                Some(Some(timeout)) => return Err(ResolveError::clone(timeout)),
            };
            let started_at = Instant::now();
            let answer = job.look_up(name, query);
            if let Err(error) = &answer
                && started_at.elapsed() >= self.patience / 4
            {
                let has_timed_out = started_at.elapsed() >= CONNECT_MAX;
                failed_registries().insert(registry, has_timed_out.then(|| error.clone()));
            }
            answer
        };
        let mut answers = vec![None; queries.len()];
        let queue = Mutex::new(queries.iter().zip(&mut answers));
        let work = || {
            let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
            while let Some((query, answer)) = next() {
                *answer = Some(look_up(query));
            }
        };
        thread::scope(|scope| {
            for _ in 1..queries.len().min(TAGS_LOOKED_UP_MAX) {
                // If a thread cannot start, the others do its share.
                let _ = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
            }
            work();
        });
        answers.into_iter().flatten().collect()
    }

    /// Resolves the tag of `name` to a digest. Downloads and hashes the manifest if the registry
    /// does not state the digest. The error says whether the registry refused the login.
    fn look_up(&self, name: ImageName, query: &TagQuery) -> Result<Digest, ResolveError> {
        if let Some(digest) = name.digest {
            return Ok(digest);
        }
        let reference = name.reference();
        // Remembers whether the last attempt failed because of the login, to classify the error
        // below.
        let is_login_refused = Cell::new(false);
        // Run the closure against each mirror and then the registry, until one succeeds.
        let result = self.ask_sources(name, query.login.clone(), |job, registry| {
            let digest = job.retry(|| {
                let started_at = Instant::now();
                let hash_manifest = || registry.manifest(&reference).map(|json| digest_of(&json));
                let result =
                    registry.resolve().and_then(|digest| digest.map_or_else(hash_manifest, Ok));
                is_login_refused.set(matches!(result, Err(HttpError::LoginRefused(_))));
                match result {
                    // The project can keep the image that it has, so do not wait twice.
                    Err(HttpError::Temporary { why, .. })
                        if !query.wants_documents && started_at.elapsed() >= CONNECT_MAX =>
                    {
                        Err(HttpError::Permanent(why))
                    }
                    result => result,
                }
            })?;
            if query.wants_documents {
                // Call `config_of` only to get the image's manifest and configuration into the
                // cache. Do not retry (`patience` is the time for retries), and ignore a failure:
                // whoever needs them later tries again.
                let job_without_retries = Job { patience: Duration::ZERO, ..job.clone() };
                let _ =
                    config_of(digest, |document| job_without_retries.document(&registry, document));
            }
            Ok(digest)
        });
        result.map_err(|error| match is_login_refused.get() {
            true => ResolveError::LoginRefused(error.into()),
            false => ResolveError::Other(error.into()),
        })
    }

    /// Downloads the image `digest` from `registry` into the local store, several layers at a time,
    /// and records that this repository has the image. `architecture` selects another one than this
    /// node's.
    fn fetch(
        &self,
        registry: Registry,
        digest: Digest,
        architecture: Option<&str>,
    ) -> Result<(), ImageStoreError> {
        let registry = Arc::new(registry);
        let mut read = |document| self.proven_document(&registry, document);
        let (key, record) = match architecture {
            None => (digest, ImageRecord::read(digest, read)?),
            Some(other) => {
                let allows_any_platform = false;
                let record = ImageRecord::read_for(
                    Platform::of(other),
                    digest,
                    allows_any_platform,
                    &mut read,
                )?;
                (record_key(digest, other), record)
            }
        };
        self.store.write_record(&key, &record).map_err(ImageStoreError::Disk)?;

        // Reuse a stored blob only if this repository is known to have it. Otherwise, knowing a
        // private layer's digest would be enough to read it.
        let mut missing: Vec<Blob> = Vec::new();
        for blob in record.files() {
            let is_proven = self.store.has_proof(&blob.digest, Proof::FileAt(&registry.origin));
            let is_usable = is_proven && self.store.has(blob);
            if !is_usable && !missing.contains(blob) {
                missing.push(*blob);
            }
        }

        let total = missing.iter().map(|blob| blob.bytes).sum();
        self.store.check_space(missing.iter().map(|blob| self.store.missing_bytes(blob)).sum())?;
        self.daemon.total.store(total, Ordering::Relaxed);
        self.daemon.done.store(0, Ordering::Relaxed);
        syscall::give_back_memory();

        self.download_blobs(&registry, missing)?;
        self.store.record_origin_has_image(&key, &registry.origin).map_err(ImageStoreError::Disk)
    }

    /// Downloads the `missing` blobs from `registry` on several threads. Returns at the first
    /// error.
    fn download_blobs(
        &self,
        registry: &Arc<Registry>,
        missing: Vec<Blob>,
    ) -> Result<(), ImageStoreError> {
        let (result_sender, results) = mpsc::channel();
        let count = missing.len();
        let queue = Arc::new(Mutex::new(missing.into_iter()));
        for _ in 0..count.min(LAYERS_FETCHED_MAX) {
            let job = self.clone();
            let registry = registry.clone();
            let queue = queue.clone();
            let result_sender = result_sender.clone();
            let work = move || {
                let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
                while let Some(blob) = next() {
                    // `results` is dropped at the first error, which makes all threads stop here.
                    if result_sender.send(job.layer(&registry, blob)).is_err() {
                        break;
                    }
                }
            };
            thread::Builder::new()
                .stack_size(STACK_BYTES)
                .spawn(work)
                .map_err(cannot("start a thread"))?;
        }
        drop(result_sender);

        results.into_iter().collect()
    }

    /// Reads a document from the store, or else from the registry. This is only for queries about
    /// an image, such as its ports, so it uses a stored document from any repository.
    fn document(
        &self,
        registry: &Registry,
        document: Document,
    ) -> Result<Vec<u8>, ImageStoreError> {
        self.store.document(document).or_else(|_| self.proven_document(registry, document))
    }

    /// Returns an image's index, manifest or configuration. Uses the stored copy only if there is a
    /// proof that `registry.origin` has this document. Otherwise downloads the document, verifies
    /// its digest, stores it, and records the proof.
    fn proven_document(
        &self,
        registry: &Registry,
        document: Document,
    ) -> Result<Vec<u8>, ImageStoreError> {
        let (Document::Manifest(digest) | Document::Config(digest)) = document;
        let stored = || self.store.read(&digest, IMAGE_MANIFEST_BYTES_MAX);
        let is_known_at_origin = self.store.has_proof(&digest, Proof::FileAt(&registry.origin));
        if is_known_at_origin && let Some(json) = stored() {
            return Ok(json);
        }

        let json = self.retry(|| match document {
            Document::Manifest(digest) => registry.manifest(&digest.to_string()),
            Document::Config(digest) => {
                let mut json = Vec::new();
                let (body, _) = registry.blob(digest, 0)?;
                body.take(IMAGE_MANIFEST_BYTES_MAX as u64)
                    .read_to_end(&mut json)
                    .map_err(HttpError::temporary)?;
                Ok(json)
            }
        })?;
        if digest_of(&json) != digest {
            return Err(digest_mismatch_error(&digest));
        }

        // Other threads may fetch the same document for another tag. Without this lock, they would
        // write the same temporary file.
        static ADDING: Mutex<()> = Mutex::new(());
        let _lock = ADDING.lock();
        if stored().is_none() {
            self.store.add(&json).map_err(ImageStoreError::Disk)?;
        }
        self.store
            .record_origin_has_blob(&digest, &registry.origin)
            .map_err(ImageStoreError::Disk)?;
        Ok(json)
    }

    /// Returns whether the repository is known to have the blob. A registry that has sent the blob
    /// before is trusted to say which of its repositories have it.
    fn is_known_to_have(&self, registry: &Registry, blob: Digest) -> bool {
        let is_at = |source| self.store.has_proof(&blob, Proof::FileAt(source));
        is_at(&registry.origin) || (is_at(registry_of(&registry.origin)) && registry.claims(blob))
    }

    /// Downloads one blob into the store, resuming after interruptions, and verifies its digest.
    fn layer(&self, registry: &Registry, blob: Blob) -> Result<(), ImageStoreError> {
        let mut part = match self.store.begin(blob).map_err(ImageStoreError::Disk)? {
            // The store lacks all or part of the blob.
            Some(part) => part,
            // The store has the blob, and this origin may use it.
            None if self.is_known_to_have(registry, blob.digest) => {
                self.daemon.add_progress(blob.bytes);
                return Ok(());
            }
            // The store has the blob from another origin. Download and hash it without storing it
            // again, to prove that this origin has the content too.
            None => PartialBlob::unstored(blob),
        };
        self.daemon.add_progress(part.at());

        let mut budget = RetryBudget::new(self.patience);
        let mut is_second_try = false;
        loop {
            let interruption = self.copy(registry, blob.digest, &mut part)?;
            if let Some(failure) = interruption {
                thread::sleep(budget.next_wait(failure, part.at())?);
                continue;
            }
            let digest_matches = part.finish().map_err(ImageStoreError::Disk)?;
            if digest_matches {
                // Record the origin while `part` still locks the file, so that other processes that
                // wait for this blob see the record.
                return self
                    .store
                    .record_origin_has_blob(&blob.digest, &registry.origin)
                    .map_err(ImageStoreError::Disk);
            }
            if is_second_try {
                return Err(digest_mismatch_error(&blob.digest));
            }
            // Bytes that an earlier process stored may be damaged, for example by a power cut.
            // `finish` has discarded them, so download the whole blob once more.
            is_second_try = true;
        }
    }

    /// Downloads the missing part of a blob. Returns `None` if all bytes have arrived, and
    /// otherwise the failure that stopped the download.
    ///
    /// The outer error, such as a full disk or surplus data, must not be retried.
    fn copy(
        &self,
        registry: &Registry,
        digest: Digest,
        part: &mut PartialBlob,
    ) -> Result<Option<HttpError>, ImageStoreError> {
        if part.left() == 0 {
            return Ok(None);
        }

        let (mut body, start_offset) = match registry.blob(digest, part.at()) {
            Ok(answer) => answer,
            Err(failure) => return Ok(Some(failure)),
        };

        // The registry has ignored the range request, and sends the blob from its start.
        if start_offset != part.at() {
            part.restart().map_err(ImageStoreError::Disk)?;
        }

        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match body.read(&mut buffer) {
                Ok(0) if part.left() == 0 => return Ok(None),
                Ok(0) => {
                    return Ok(Some(HttpError::temporary(
                        "the registry sends only a part of a layer",
                    )));
                }
                Ok(length) if length as u64 > part.left() => {
                    return Err(digest_mismatch_error(&digest));
                }
                Ok(length) => {
                    part.write(&buffer[..length]).map_err(ImageStoreError::Disk)?;
                    self.daemon.add_progress(length as u64);
                }
                Err(error) => {
                    return Ok(Some(HttpError::temporary(format!(
                        "the connection to the registry broke: {error}"
                    ))));
                }
            }
        }
    }

    /// Has the runner (the root process, at the socket `runner`) unpack the `missing` layers of an
    /// image, lowest first. `layers` has the digest of each layer's uncompressed content, and
    /// `blobs` has the stored archives in the same order.
    fn unpack(
        &self,
        runner: &Path,
        layers: &[Digest],
        blobs: &[Blob],
        missing: &[Digest],
    ) -> Result<(), ImageStoreError> {
        let total = layers
            .iter()
            .zip(blobs)
            .filter(|(layer, _)| missing.contains(layer))
            .map(|(_, blob)| blob.bytes)
            .sum();
        self.daemon.total.store(total, Ordering::Relaxed);

        for (index, (layer, blob)) in
            layers.iter().zip(blobs).enumerate().filter(|(_, (layer, _))| missing.contains(layer))
        {
            match provide(&self.store, runner, blob, *layer, &layers[..index]) {
                Ok(Some(LayerAnswer::Unpacked)) => self.daemon.add_progress(blob.bytes),
                Ok(Some(LayerAnswer::Full { reason })) => {
                    // A failed check has a side effect: it asks the daemon to free disk space. The
                    // next attempt can then succeed. Nothing is deleted for an amount that is out of
                    // reach, so fall back to a lower estimate.
                    let estimate = UNPACKED_SIZE_FACTOR * blob.bytes;
                    if self.store.check_space(estimate).is_err() {
                        let _ = self.store.check_space(estimate / 2);
                    }
                    return Err(format!("cannot unpack the layer {}: {reason}", blob.digest).into());
                }
                Ok(Some(LayerAnswer::Refused(reason))) => {
                    let note = match self.store.delete_damaged(&blob.digest) {
                        Ok(true) => "; it was damaged on this node, and will be fetched again",
                        _ => "",
                    };
                    return Err(
                        format!("cannot unpack the layer {}: {reason}{note}", blob.digest).into()
                    );
                }
                Ok(None) => return Err("the process that runs tasks has exited".into()),
                Err(error) => {
                    return Err(cannot("give a layer to the process that runs tasks")(error));
                }
            }
        }
        Ok(())
    }
}

/// Parses the image `name`, and makes it refer to `digest`.
fn pinned(name: &str, digest: Digest) -> Result<ImageName, String> {
    Ok(ImageName { digest: Some(digest), ..name.parse()? })
}

fn digest_mismatch_error(digest: &Digest) -> ImageStoreError {
    format!("the registry was asked for {digest}, but sent data with another digest").into()
}
