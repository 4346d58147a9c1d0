//! Makes `configure()` of the user's script repeatable. It runs again whenever the script's child
//! process (the executor) restarts, and must register the same callbacks each time, even if the
//! outside APIs that it calls now fail or answer differently.
//!
//! So the results of its `fetch` and `run` calls are recorded, and replayed in later runs. A result
//! may contain a token that expires, so the real calls are repeated when the recording is old.

use super::{Declarations, Exports, HostOps, NoAnswer, ScriptHost};
use crate::frame::{Response, ToChild};
use disco_model::{
    base::limits::{SCRIPT_RESPONSES_BYTES_KEPT, SCRIPT_RESPONSES_FRESH_MS},
    projects::{script::Evaluation, secret::SecretValue},
};
use std::{
    mem,
    time::{Duration, Instant},
};

/// How long recorded responses are replayed before the requests are made again.
const RECORDING_MAX_AGE: Duration = Duration::from_millis(SCRIPT_RESPONSES_FRESH_MS);

/// The recorded run of `configure()`, which later runs must reproduce.
#[derive(Default)]
pub(super) struct Recording {
    /// The fingerprint of that run's declarations. `None`: the next run sets it.
    fingerprint: Option<u64>,
    responses: Responses,
    /// When the requests were last made.
    last_real_run: Option<Instant>,
    /// Whether the last run with real requests declared something else than the recorded run.
    has_drifted: bool,
}

impl Recording {
    /// Returns whether `declared` differs from what the recorded run has declared, and remembers
    /// the answer. The first run becomes the reference for later ones.
    fn compare_declarations(&mut self, declared: &Declarations) -> bool {
        let fingerprint = declared.fingerprint();
        let recorded_fingerprint = *self.fingerprint.get_or_insert(fingerprint);
        self.has_drifted = recorded_fingerprint != fingerprint;
        self.has_drifted
    }
}

/// A sequence of [`Response`]s, stored as concatenated JSON.
#[derive(Default)]
pub(super) struct Responses(Vec<u8>);

impl Responses {
    /// Appends a response, unless the total would exceed `SCRIPT_RESPONSES_BYTES_KEPT`.
    pub(super) fn push(&mut self, response: &Response) {
        let json = serde_json::to_vec(response).expect("it was read from JSON");
        if self.0.len() + json.len() <= SCRIPT_RESPONSES_BYTES_KEPT {
            self.0.extend(json);
        }
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn read(&self) -> Vec<Response> {
        serde_json::Deserializer::from_slice(&self.0).into_iter().map_while(Result::ok).collect()
    }
}

impl ScriptHost {
    /// Restores the recording from `evaluation`, the stored result of this script's first run. That
    /// result has the recorded responses, and a hash (`fingerprint`) of what the script declared.
    ///
    /// `is_fresh` says that the `fetch` and `run` calls have just been made, so that they need not
    /// be repeated soon.
    pub fn restore_recording(&mut self, evaluation: &Evaluation, is_fresh: bool) {
        let responses = evaluation.responses.as_ref().map(|recorded| recorded.as_bytes().to_vec());
        self.recording = Recording {
            fingerprint: Some(evaluation.fingerprint),
            responses: Responses(responses.unwrap_or_default()),
            last_real_run: is_fresh.then(Instant::now),
            // No later run has declared anything different yet.
            has_drifted: false,
        };

        // If the script has no functions to call later, remember that, so that no process is
        // started just to look for one.
        if !evaluation.has_hooks {
            self.exports = Some(Exports::default());
        }
    }

    /// Returns what the cluster stores with a version of the script about its first run of
    /// `configure()`: the declarations in `declared`, their hash, and the recorded responses.
    /// `restore_recording` takes it back, so that any node can repeat the run.
    pub fn evaluation(&self, declared: &Declarations) -> Evaluation {
        let Responses(responses) = &self.recording.responses;
        Evaluation {
            declaration: declared.declaration.clone(),
            warnings: declared.warnings.clone(),
            fingerprint: declared.fingerprint(),
            has_hooks: self.has_hooks(declared),
            responses: (!responses.is_empty()).then(|| SecretValue::new(responses.clone())),
        }
    }

    /// Whether the last run of `configure()` with real requests has declared something different
    /// from the recorded run, for example because an outside API now answers differently.
    pub fn has_drifted(&self) -> bool {
        self.recording.has_drifted
    }

    /// Whether the script has functions that the daemon calls later: `leader`, `follower`, or a
    /// callback that is not stopped.
    fn has_hooks(&self, declared: &Declarations) -> bool {
        self.has_role_hooks() || declared.registrations.iter().any(Option::is_some)
    }

    /// Runs cluster.js up to the end of `configure()`, and returns the cluster's name and the
    /// declarations. Uses the recorded responses if they are recent. Otherwise makes the real
    /// calls, and falls back to the recording if the script then fails or registers other
    /// callbacks.
    pub(super) async fn configure_or_replay(
        &mut self,
        ops: &dyn HostOps,
    ) -> Result<(String, Declarations), NoAnswer> {
        let can_replay = !self.recording.responses.is_empty();
        let is_recent =
            self.recording.last_real_run.is_some_and(|at| at.elapsed() < RECORDING_MAX_AGE);
        if can_replay && is_recent {
            return self.replay(ops).await;
        }

        // Make the real calls. If the script fails, fall back to the recording.
        self.stop_if_loaded();
        let outcome = self.configure_once(ops).await;
        self.recording.last_real_run = Some(Instant::now());
        let Ok((_, declared)) = &outcome else {
            return if can_replay { self.replay(ops).await } else { outcome };
        };
        let executor = self.executor.as_mut().expect("it has just answered");
        let new_responses = mem::take(&mut executor.responses);

        // Accept the new run if it has declared the same as the recorded run, or at least has
        // registered the callbacks that are in use now. `compare_declarations` returns true for a
        // difference.
        let has_same_declarations = !self.recording.compare_declarations(declared);
        let has_same_callbacks = self.registrations.as_ref() == Some(&declared.registrations);
        if has_same_declarations || has_same_callbacks {
            // A script that has no functions to call later needs no recording.
            if self.has_hooks(declared) {
                self.recording.responses = new_responses;
            }
            return outcome;
        }
        if !can_replay {
            return outcome;
        }

        // The recording has only a hash of its declarations, so replay it to see its callbacks.
        // Discard the new run if it has registered different ones.
        let (cluster_name, replayed) = self.replay(ops).await?;
        if replayed.registrations != declared.registrations {
            return Ok((cluster_name, replayed));
        }
        // The new run is acceptable after all. But the child has just run with the old responses,
        // so run the script once more with the new ones.
        self.recording.responses = new_responses;
        self.replay(ops).await
    }

    /// Runs `configure()` in a new executor, with the recorded responses.
    async fn replay(&mut self, ops: &dyn HostOps) -> Result<(String, Declarations), NoAnswer> {
        self.stop();
        self.spawn().await.map_err(NoAnswer::Error)?;
        let executor = self.executor.as_mut().expect("it was just spawned");
        let replay = ToChild::Replay(self.recording.responses.read());
        executor.send_with_timeout(&replay).await.map_err(|_| NoAnswer::ExitedWhileIdle)?;
        drop(replay);
        self.configure_once(ops).await
    }
}
