//! Keeps a week of each service's processor time, memory and requests on this node, by the minute.
//! `disco top --since` and `disco ui` show this history. A *block* holds consecutive minutes.
//!
//! `meter` measures a minute, `recording` collects minutes into blocks, and `files` stores the
//! blocks. Files are accessed only on helper threads, so a full or hanging disk costs only history.

mod files;
mod meter;
mod recording;

use crate::drivers::runtime::exec::RunnerHandle;
use disco_model::{
    base::{codec::fingerprint, limits::BAD_MINUTE_LOG_BYTES_MAX},
    services::task::TaskNumber,
};
use disco_net::ingress::Ingress;
use disco_os::{helpers, wall_clock::wall_ms};
use disco_runner::task_logs::{Logs, file::LogFile};
use files::{HistoryReader, HistoryWriter};
use futures_lite::{Stream, StreamExt, stream};
use meter::Meter;
use proto::{Spawner, v1, wire::history::minute_of, with_timeout};
use recording::{BadMinute, Recording, block_of};
use smol::lock::{Mutex, MutexGuardArc};
use std::{
    io::{self, ErrorKind},
    mem,
    path::PathBuf,
    sync::{
        Arc, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// How long a stopping daemon waits for its history to be written.
const SAVED_WITHIN: Duration = Duration::from_secs(1);

/// The usage history of this node's services. It has no timer of its own: the daemon must call
/// [`History::record_if_due`] regularly.
///
/// If at least 5 requests of a service fail on a node within a minute, and they are at least 1 % of
/// its requests, `disco logs` shows a warning under a name like `web.ingress`:
/// `disco: 30 of 40 requests failed in the last minute, most often /export (status 500)`. The
/// warning is not sent to log receivers, and `logs -f` follows it only on nodes that have a task of
/// the service.
///
/// # Limits
/// - While one of several nodes has no data, the charts show only what the others measured.
/// - CPU and memory are read once a minute, so a task that runs for seconds may not appear. Changes
///   of memory below 512 KiB or 1.6 % are recorded once they add up.
/// - A node appends to `history/` in its data folder every ten minutes, after a minute with a
///   warning, and when the daemon stops. It writes nothing while all its services are idle: no
///   requests, under 1 % CPU, and steady memory.
/// - A power cut loses what was not written: up to ten active minutes, and the idle time before
///   them. That time is shown as not measured.
/// - A busy service needs about 40 kB of disk a day, and the node at most 16 MiB a day. While the
///   disk is full, the newest minutes wait in memory.
/// - A removed service loses the requests of its last minute. A removed node takes its history
///   with it.
pub(crate) struct History {
    folder: PathBuf,
    logs: Arc<Logs>,
    meter: Mutex<Meter>,
    recording: std::sync::Mutex<Recording>,
    /// Locked during a write, so that a hanging disk occupies only one helper thread.
    writer: Arc<Mutex<HistoryWriter>>,
    /// Whether the last write has failed. Only the first of several failures is logged.
    has_failed: AtomicBool,
}

impl History {
    /// Creates the history whose files are in `folder`. `runner` measures processor time and
    /// memory, `ingress` (the HTTP proxy) counts requests, and `logs` gets the warnings about
    /// failed requests.
    pub(crate) fn new(
        folder: PathBuf,
        logs: Arc<Logs>,
        runner: Arc<RunnerHandle>,
        ingress: Ingress,
    ) -> Arc<History> {
        Arc::new(History {
            writer: Arc::new(Mutex::new(HistoryWriter::new(folder.clone()))),
            folder,
            logs,
            meter: Mutex::new(Meter::new(runner, ingress)),
            recording: Default::default(),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Updates the services' usage history in the background: records the last minute if it has
    /// ended, and writes whatever is waiting for the disk. Call this every few seconds.
    pub(crate) fn record_if_due(self: &Arc<History>, spawner: &Spawner) {
        let minute_has_ended =
            self.meter.try_lock().is_some_and(|meter| meter.minute != minute_of(wall_ms()));
        if !minute_has_ended && !self.recording().has_unwritten() {
            return;
        }
        let history = self.clone();
        let record = async move {
            history.record_ended_minute(&mut *history.meter.lock().await).await;
            if let Some(writer) = history.writer.try_lock_arc() {
                history.write(writer).await;
            }
        };
        spawner.0.spawn(record).detach();
    }

    /// Writes the usage history that is still in memory, including the current minute, when the
    /// daemon stops. Gives up after `SAVED_WITHIN`.
    pub(crate) async fn save(self: Arc<History>) {
        let save = async {
            let mut meter = self.meter.lock().await;
            self.record_ended_minute(&mut meter).await;

            // Allow only half the time, so that the earlier minutes are still written if the runner
            // or the ingress hangs.
            if let Some(current) = with_timeout(SAVED_WITHIN / 2, meter.so_far()).await {
                self.recording().add(current);
            }

            // Closing the current block queues it for writing.
            self.recording().close();
            let writer = self.writer.lock_arc().await;
            self.clone().write(writer).await;
        };
        with_timeout(SAVED_WITHIN, Box::pin(save)).await;
    }

    /// Streams the blocks (runs of measured minutes) of the usage history that `request` selects:
    /// first those in memory, including the current minute, and then those on disk.
    #[allow(clippy::disallowed_methods, reason = "reads on a helper thread")]
    pub(crate) async fn read(
        &self,
        request: v1::HistoryRequest,
    ) -> impl Stream<Item = io::Result<v1::HistoryBlock>> + Send + use<> {
        let mut meter = self.meter.lock().await;
        self.record_ended_minute(&mut meter).await;
        let current = block_of(meter.so_far().await);
        drop(meter);

        // Copy the blocks in memory first. A block that is written meanwhile is then sent twice,
        // which is harmless, instead of never.
        let recent = self.recording().blocks().into_iter().chain([current]);
        let recent: Vec<_> = recent.filter_map(|block| request.select(block)).collect();

        let logs = self.logs.clone();
        let reader = HistoryReader::new(self.folder.clone(), request);
        stream::try_unfold((recent, reader), move |(mut blocks, mut reader)| {
            let logs = logs.clone();
            async move {
                if blocks.is_empty() {
                    let read = move || reader.next_blocks().map(|blocks| (blocks, reader));
                    // `on_disk` runs the read on a helper thread.
                    (blocks, reader) = logs.on_disk(read).await?;
                }
                Ok(blocks.pop().map(|block| (block, (blocks, reader))))
            }
        })
    }

    /// Returns whether requests for `service` are missing from `disco logs --requests` because the
    /// ingress (the HTTP proxy) has restarted. It loses the requests that are not written yet.
    ///
    /// The current ingress process started at `started_ms`. So this searches the history from
    /// `since_ms` to `started_ms` for requests that another ingress process has counted.
    pub(crate) async fn had_requests_before(
        &self,
        service: &str,
        since_ms: u64,
        started_ms: u64,
    ) -> bool {
        let request = v1::HistoryRequest {
            since_ms,
            until_ms: started_ms,
            service: service.into(),
            ..Default::default()
        };
        let has_requests = |block: v1::HistoryBlock| {
            let mut entries = block.services.iter().flat_map(|service| &service.entries);
            // A block may begin before `since_ms`, so ignore its entries that have ended by then.
            block.ingress_started_ms != started_ms
                && entries.any(|entry| {
                    entry.requests > 0 && block.minute_range_of(entry).end > minute_of(since_ms)
                })
        };
        Box::pin(self.read(request).await).any(|block| block.is_ok_and(has_requests)).await
    }

    async fn record_ended_minute(&self, meter: &mut Meter) {
        let minute = minute_of(wall_ms());
        if meter.minute != minute
            && let Some(ended) = meter.advance(minute).await
        {
            self.recording().add(ended);
        }
    }

    /// Writes the pending log lines and blocks of the usage history on a helper thread. Of several
    /// consecutive failures, only the first is logged.
    async fn write(self: Arc<History>, mut writer: MutexGuardArc<HistoryWriter>) {
        if !self.recording().has_unwritten() {
            return;
        }
        helpers::unblock(move || {
            let written = self.write_lines().and(self.write_blocks(&mut writer));
            let had_failed = self.has_failed.swap(written.is_err(), Ordering::Relaxed);
            if !had_failed && let Err(error) = written {
                log::warn!("cannot write the history of services: {error}");
            }
        })
        .await;
    }

    /// Writes the closed blocks. Each stays in memory, for readers and for another attempt, until
    /// it is written.
    #[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
    fn write_blocks(&self, writer: &mut HistoryWriter) -> io::Result<()> {
        loop {
            let Some(block) = self.recording().unwritten.front().cloned() else { return Ok(()) };
            writer.append(&block)?;
            self.recording().unwritten.retain(|other| !Arc::ptr_eq(other, &block));
        }
    }

    /// Appends the pending warnings about minutes with many failed requests to the services' logs.
    /// A line that fails because the disk is full is retried later; after any other error it is
    /// dropped.
    fn write_lines(&self) -> io::Result<()> {
        let mut lines = mem::take(&mut self.recording().unwritten_lines);
        let mut result = Ok(());
        lines.retain(|line| {
            let Err(error) = self.write_line(line) else { return false };
            let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
            result = Err(error);
            is_full
        });

        // The lock was not held while writing, so new lines may have arrived.
        let mut recording = self.recording();
        lines.append(&mut recording.unwritten_lines);
        recording.unwritten_lines = lines;
        result
    }

    /// Appends a warning about a minute with many failed requests to the service's ingress log,
    /// with that minute's end as its time.
    fn write_line(&self, BadMinute { service, at_ms, line }: &BadMinute) -> io::Result<()> {
        let log = LogFile::in_folder(&self.logs.folder_of(ingress_log_number(service), service));
        log.append(line.as_bytes(), wall_ms().min(*at_ms), Some(BAD_MINUTE_LOG_BYTES_MAX))
    }

    fn recording(&self) -> MutexGuard<'_, Recording> {
        self.recording.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the pseudo task number of the log that holds the warnings about a service's failed
/// requests. They need a log of their own, because a node also proxies requests to tasks on other
/// nodes. The top bit keeps the number apart from those of real tasks.
pub(crate) fn ingress_log_number(service: &str) -> TaskNumber {
    TaskNumber(fingerprint(service.as_bytes()) | (1 << 63))
}
