//! Upgrades the node's long-lived helper processes to the daemon's binary ("program"), and tracks
//! which of them still run another one. The helpers are the runner, which runs containers, and the
//! proxies `discod links` and `discod ingress`. Upgrading a helper is called renewing it.
//!
//! A new daemon binary is on trial until the upgrade confirms it, and may be rolled back. No helper
//! is renewed during that time, so a rollback has disturbed no connection. When all helpers have
//! the daemon's binary, nothing here runs until the next upgrade.

use super::{exec::RunnerHandle, renew};
use crate::drivers::programs::ProgramStore;
use async_channel::{Receiver, Sender};
use disco_model::services::runner::{OldProcess, OldProcessCause, ResidentProcess};
use disco_net::renewal::ResidentProcesses;
use disco_os::helpers;
use futures_lite::FutureExt;
use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

/// The pauses between two checks of the helpers. `recheck_delay` chooses one of them.
const SOON: Duration = Duration::from_millis(200);
const OFTEN: Duration = Duration::from_secs(2);
const LONG_RECHECK_DELAY: Duration = Duration::from_secs(10);
const WHILE_WAITING_FOR_ROOT: Duration = Duration::from_secs(60);
/// How long the runner's renewal waits for that of `discod links`.
const LINKS_FIRST: Duration = Duration::from_secs(10);
/// How long to wait after the runner's renewal has failed.
const AGAIN: Duration = Duration::from_secs(600);
/// How often a device's runner is asked to take the program of one release.
const ADOPTIONS_MAX: u32 = 3;

pub struct Renewals {
    residents: smol::lock::Mutex<ResidentProcesses>,
    wake_channel: (Sender<()>, Receiver<()>),
    /// `None`: not known yet.
    old: Mutex<Option<Vec<OldProcess>>>,
    /// On a device that runs the recorded release: that release's number.
    confirmed_release: Mutex<Option<u64>>,
}

impl Renewals {
    pub fn new(residents: ResidentProcesses) -> Renewals {
        Renewals {
            residents: smol::lock::Mutex::new(residents),
            wake_channel: async_channel::bounded(1),
            old: Mutex::default(),
            confirmed_release: Mutex::default(),
        }
    }

    /// Triggers an immediate check of the helper processes. Call this when the daemon's binary has
    /// been confirmed, or when the runner may have got a new binary.
    pub(crate) fn wake(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.wake_channel.0.try_send(());
    }

    /// Lets the runner of a device take the daemon's program, although it belongs to root. Call this
    /// when the leader has said that the daemon runs the program of the recorded `release`.
    pub(crate) fn let_runner_adopt(&self, release: u64) {
        let mut confirmed = self.confirmed_release.lock().unwrap_or_else(PoisonError::into_inner);
        if confirmed.replace(release) != Some(release) {
            self.wake();
        }
    }

    /// Returns the helper processes that run another binary than the daemon, or `None` before the
    /// first check has finished.
    pub fn old(&self) -> Option<Vec<OldProcess>> {
        self.old.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits for a renewal that is under way. Call this before the daemon switches to another
    /// binary.
    pub(crate) async fn wait_until_idle(&self) {
        drop(self.residents.lock().await);
    }

    /// Keeps checking for helper processes that still run an old binary, and upgrades them where
    /// possible. Calls `report` with the first list of such processes, and whenever the list
    /// changes.
    pub async fn run(
        self: Arc<Self>,
        runner: Arc<RunnerHandle>,
        programs: ProgramStore,
        report: impl Fn(Vec<OldProcess>),
    ) {
        let mut state = RunnerUpgradeState::default();
        let mut woken_at = Instant::now();
        loop {
            let result = Box::pin(self.upgrade_helpers(&runner, &programs, &mut state)).await;
            let retry_after = result.is_err().then_some(LONG_RECHECK_DELAY);
            let outdated = result.unwrap_or_else(|error| {
                let level = if error.kind() == io::ErrorKind::NotConnected {
                    log::Level::Debug
                } else {
                    log::Level::Warn
                };
                log::log!(
                    level,
                    "cannot find out which binaries this node's processes run: {error}"
                );
                Vec::new()
            });

            // The most urgent process decides when to check again. If none is outdated and nothing
            // has failed, `pause` is `None`, and only a call of `wake` ends the wait.
            let is_on_trial = programs.record().trial.is_some();
            let pauses =
                outdated.iter().map(|process| recheck_delay(process, is_on_trial, woken_at));
            let pause = pauses.chain(retry_after).min();

            let previous =
                self.old.lock().unwrap_or_else(PoisonError::into_inner).replace(outdated.clone());
            if previous.as_ref() != Some(&outdated) {
                report(outdated);
            }

            let timer = async {
                pause.map_or_else(async_io::Timer::never, async_io::Timer::after).await;
            };
            let wake_up = async {
                let (_, wake_requests) = &self.wake_channel;
                wake_requests.recv().await.unwrap_or_default();
                woken_at = Instant::now();
            };
            timer.or(wake_up).await;
        }
    }

    /// Upgrades the node's long-lived helper processes (the runner, `discod links` and `discod
    /// ingress`) to the daemon's binary where possible, and returns those that still run another
    /// one, each with the cause. `state` carries timeouts and the last failure from call to call.
    async fn upgrade_helpers(
        &self,
        runner: &RunnerHandle,
        programs: &ProgramStore,
        state: &mut RunnerUpgradeState,
    ) -> io::Result<Vec<OldProcess>> {
        let mut residents = self.residents.lock().await;
        let runner_digest = match renew::program_of(runner.socket()).await {
            Ok(program) => program,
            // A timeout does not show that the runner is old: on a busy machine, a new runner needs
            // a while to hash its binary. The caller tries again later.
            Err(error) if error.kind() == io::ErrorKind::TimedOut && runner.is_service() => {
                return Err(error);
            }
            // Assume that the runner is too old for the request. The empty digest matches no
            // binary.
            Err(_) => Some(String::new()),
        };
        // After a reboot, the service manager may not have started the runner yet.
        if runner_digest.is_none() && runner.is_service() {
            return Err(io::ErrorKind::NotConnected.into());
        }
        if runner_digest.is_none() && !residents.exist().await {
            return Ok(Vec::new());
        }

        let store = programs.clone();
        let digest = helpers::unblock(move || store.digest_of_running_program()).await?;
        let daemon_digest = digest.as_str();

        // Upgrade nothing while the daemon's binary is on trial, and may still be rolled back. If
        // the runner is a system service, the other processes can only get the runner's binary.
        let may_renew = programs.record().trial.is_none();
        let available =
            if runner.is_service() { runner_digest.as_deref() } else { Some(daemon_digest) };
        let mut outdated = residents
            .upgrade_outdated(daemon_digest, if may_renew { available } else { None })
            .await;
        if runner_digest.is_none_or(|program| program == daemon_digest) {
            return Ok(outdated);
        }

        let release = *self.confirmed_release.lock().unwrap_or_else(PoisonError::into_inner);
        if state.release != release {
            *state = RunnerUpgradeState { release, ..RunnerUpgradeState::default() };
        }

        // Let `discod links` upgrade first, for a limited time. An older one does not repeat a
        // request that the runner drops while it replaces its binary.
        let mut waits_for_links = || {
            outdated.iter().any(|process| process.reason == OldProcessCause::Pending)
                && state.waits_since.get_or_insert_with(Instant::now).elapsed() < LINKS_FIRST
        };
        let cause = match &state.failure {
            _ if runner.is_service() && release.is_none() => OldProcessCause::NeedsRoot,
            Some((cause, failed_at))
                if failed_at.elapsed() < AGAIN || state.failed_adoptions >= ADOPTIONS_MAX =>
            {
                OldProcessCause::Failed(cause.clone())
            }
            _ if !may_renew || waits_for_links() => OldProcessCause::Pending,
            _ => {
                let renewed = if runner.is_service() {
                    renew::adopt(runner.socket(), &digest).await
                } else {
                    renew::renew(runner.socket(), move || Ok(digest)).await
                };
                let Err(error) = renewed else {
                    // The proxies get their binary from a runner that is a system service.
                    if runner.is_service() {
                        self.wake();
                    }
                    return Ok(outdated);
                };
                state.failed_adoptions += u32::from(runner.is_service());
                log::warn!(
                    "cannot upgrade the runner (the process that runs tasks), so it keeps its \
                     old binary: {error}"
                );
                state.failure = Some((error.to_string(), Instant::now()));
                OldProcessCause::Failed(error.to_string())
            }
        };
        outdated.push(OldProcess { role: ResidentProcess::Runner, pid: 0, reason: cause });
        Ok(outdated)
    }
}

/// Returns how long to wait before checking again on an outdated helper `process`. `woken_at` is
/// when the daemon started or last asked for a check, for example because its binary was confirmed.
fn recheck_delay(process: &OldProcess, is_on_trial: bool, woken_at: Instant) -> Duration {
    match process.reason {
        OldProcessCause::Pending if is_on_trial => LONG_RECHECK_DELAY,
        // Check quickly at first, because the runner's upgrade waits up to `LINKS_FIRST` for that
        // of `discod links`.
        OldProcessCause::Pending if woken_at.elapsed() < LINKS_FIRST => SOON,
        OldProcessCause::Pending | OldProcessCause::HasConnections => OFTEN,
        // Only root can upgrade a runner that is a system service, and the proxies get their binary
        // from that runner. This wait may last for months.
        OldProcessCause::NeedsRoot | OldProcessCause::FollowsRunner => WHILE_WAITING_FOR_ROOT,
        OldProcessCause::Failed(_) => LONG_RECHECK_DELAY,
    }
}

/// What one attempt to upgrade the runner must remember for the next attempt.
#[derive(Default)]
struct RunnerUpgradeState {
    waits_since: Option<Instant>,
    failure: Option<(String, Instant)>,
    /// On a device: the release that the runner must get, and how often that has failed.
    release: Option<u64>,
    failed_adoptions: u32,
}
