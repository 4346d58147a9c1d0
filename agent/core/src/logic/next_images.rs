//! Fetches the image of a service's next version while the current task is still running.
//!
//! A task with a volume must end before its successor starts. Without the early fetch, the service
//! would be down for the whole download.

use super::{task::Download, task_note::DetailedNote};
use disco_model::{
    projects::secret::SecretValue,
    services::{
        task::{ImageFetchEvent, NextImage, TaskCall, TaskNumber, TaskReport},
        task_note::TaskNote,
    },
};
use std::collections::BTreeMap;

/// The images that the leader wants on this node, keyed by the running task whose successor needs
/// the image.
#[derive(Default)]
pub(crate) struct NextImages {
    fetches: BTreeMap<TaskNumber, Fetch>,
}

struct Fetch {
    next: NextImage,
    phase: Phase,
    download: Download,
    error: Option<DetailedNote>,
}

enum Phase {
    Waiting { until: u64 },
    Fetching { percent: u8 },
    Fetched,
}

impl NextImages {
    /// Replaces the set of wanted images. An image that was already wanted keeps the progress of
    /// its fetch.
    pub(super) fn set(&mut self, requested: Vec<NextImage>) {
        let mut previous = std::mem::take(&mut self.fetches);
        for next in requested {
            let new = |next| Fetch {
                next,
                phase: Phase::Waiting { until: 0 },
                download: Download::default(),
                error: None,
            };
            let fetch = previous.remove(&next.task).filter(|fetch| fetch.next == next);
            self.fetches.insert(next.task, fetch.unwrap_or_else(|| new(next)));
        }
    }

    /// Handles the runtime's progress report about the image that the successor of `task` needs for
    /// `version`.
    pub(super) fn handle(
        &mut self,
        task: TaskNumber,
        version: u64,
        event: ImageFetchEvent,
        now: u64,
    ) {
        // The report can be about an image that is not wanted any more.
        let Some(fetch) = self.fetches.get_mut(&task).filter(|fetch| fetch.next.version == version)
        else {
            return;
        };
        match event {
            ImageFetchEvent::Percent(percent) => {
                fetch.download.handle_progress(percent);
                fetch.phase = Phase::Fetching { percent: percent / 10 * 10 };
            }
            ImageFetchEvent::Present => {
                fetch.phase = Phase::Fetched;
                (fetch.error, fetch.download) = (None, Download::default());
            }
            ImageFetchEvent::Failed(reason) => {
                fetch.error =
                    Some(DetailedNote::new(TaskNote::NextImageNotFetched { version }, &reason));
                let until = fetch.download.handle_failure(&reason, fetch.next.deadline_ms, now);
                fetch.phase = Phase::Waiting { until };
            }
        }
    }

    /// Returns the runtime calls that start the fetches that are due. An image is fetched only
    /// while the task that it will replace runs or waits to. `login` returns the credentials for an
    /// image's registry.
    pub(super) fn poll(
        &mut self,
        now: u64,
        is_running: impl Fn(TaskNumber) -> bool,
        login: impl Fn(&NextImage) -> Option<SecretValue>,
    ) -> Vec<TaskCall> {
        let mut calls = Vec::new();
        for (&current_task, fetch) in &mut self.fetches {
            let is_due = matches!(fetch.phase, Phase::Waiting { until } if until <= now);
            if is_due && is_running(current_task) {
                fetch.phase = Phase::Fetching { percent: 0 };
                calls.push(TaskCall::FetchNext {
                    next: fetch.next.clone(),
                    login: login(&fetch.next),
                });
            }
        }
        calls
    }

    pub(super) fn deadline(&self, runs: impl Fn(TaskNumber) -> bool) -> Option<u64> {
        let due = |fetch: &Fetch| {
            if let Phase::Waiting { until: at } = fetch.phase { Some(at) } else { None }
        };
        self.fetches.values().filter(|fetch| runs(fetch.next.task)).filter_map(due).min()
    }

    /// Adds to the `report` about a running task how far the image of its successor has been
    /// fetched, so that the leader stops the task only when that image is there. A failed fetch
    /// becomes the report's error, unless the task has an error of its own.
    pub(super) fn add_progress_to_report(&self, report: &mut TaskReport) {
        let Some(fetch) = self.fetches.get(&report.number) else { return };
        match fetch.phase {
            Phase::Waiting { .. } => {}
            Phase::Fetching { percent } => report.pull_percent = Some(percent),
            Phase::Fetched => report.prefetched_version = Some(fetch.next.version),
        }
        report.stalled = fetch.download.stall(fetch.next.version).or(report.stalled.take());
        if report.error.is_empty()
            && let Some(error) = fetch.error.as_ref()
        {
            (report.error, report.note) = (error.sentence(), Some(error.note));
        }
    }
}
