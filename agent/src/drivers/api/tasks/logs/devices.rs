//! Reads the logs of one device among many, for the merge in `mod.rs`.
//!
//! A device may be off, slow or stolen, and must not hold up the lines of the others. So its time
//! and its bytes are bounded, and a follower resumes it alone when it returns.

use super::{Lines, LogNode, failure_line};
use crate::drivers::api::Api;
use async_channel::{Receiver, Sender};
use disco_model::base::limits::DEVICE_LOG_BYTES_MAX;
use futures_lite::StreamExt as _;
use proto::{v1, wire::refusal::refuse, with_timeout};
use smol::lock::Semaphore;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::Status;

/// How long a device may take to begin its answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);
/// How long a reader that does not follow waits for one device in all.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a follower leaves a device alone after a failure.
const PAUSE: Duration = Duration::from_secs(10);

pub(super) struct DeviceReader {
    pub api: Arc<Api>,
    pub node: LogNode,
    /// The lines that have not been read yet.
    pub request: v1::LogsRequest,
    /// Limits how many devices are being called at the same time.
    pub calls: Arc<Semaphore>,
    pub out: Sender<v1::LogLine>,
}

impl DeviceReader {
    /// Sends the device's lines to `out`. `is_listed` gets a message whenever the cluster lists the
    /// device as present.
    pub(super) async fn run(mut self, is_listed: Receiver<()>) {
        while let Err(status) = self.copy_lines().await {
            if !self.request.follow {
                // If this fails, the client has left.
                let _ = self.out.send(failure_line(&self.node, &status)).await;
                return;
            }
            async_io::Timer::after(PAUSE).await;
            let _outdated = is_listed.try_recv();
            if is_listed.recv().await.is_err() {
                return;
            }
        }
    }

    async fn copy_lines(&mut self) -> Result<(), Status> {
        let too_slow = || refuse("unavailable", "it does not answer in time");
        let LogNode { id, address, .. } = &self.node;
        let mut lines: Lines = {
            let _permit = self.calls.acquire().await;
            let call = self.api.peers.task_logs(*id, address, self.request.clone());
            Box::pin(with_timeout(ANSWERS_WITHIN, call).await.ok_or_else(too_slow)??)
        };

        let (mut patience, mut bytes) = (WAIT_MAX, 0);
        loop {
            let asked_at = Instant::now();
            let next = if self.request.follow {
                lines.try_next().await?
            } else {
                with_timeout(patience, lines.try_next()).await.ok_or_else(too_slow)??
            };
            let Some(line) = next else { return Ok(()) };
            patience = patience.saturating_sub(asked_at.elapsed());
            bytes += proto::Message::encoded_len(&line);
            if !self.request.follow && bytes > DEVICE_LOG_BYTES_MAX {
                return Err(refuse("limit", "it has sent its share; `--node` reads all of it"));
            }

            // A device speaks only for itself, and a line without a task would report a failure.
            if line.task.is_empty() {
                continue;
            }
            self.note_as_read(&line);
            if self.out.send(v1::LogLine { node: self.node.id.to_string(), ..line }).await.is_err()
            {
                return Ok(());
            }
        }
    }

    /// Makes a later request begin after `line`.
    fn note_as_read(&mut self, line: &v1::LogLine) {
        const TASKS_MAX: usize = 4096;
        let number = line.task.rsplit_once('.').and_then(|(_, number)| number.parse().ok());
        let request = &mut self.request;
        if let Some(number) = number.filter(|_| line.end > 0 && request.read_to.len() < TASKS_MAX) {
            request.read_to.insert(number, line.end);
            (request.tail, request.reports_dropped) = (0, false);
            request.since_ms = line.at_ms;
        }
    }
}
