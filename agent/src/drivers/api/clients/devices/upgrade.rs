//! A device's side of an upgrade: asks the leader which program to run, downloads it, runs it on
//! trial, and keeps it once the leader has confirmed it.
//!
//! This uses only the service `DeviceUpgrade`, which never changes. So it also works if the device is
//! too old to understand the leader's orders.

#![allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]

use super::{
    Wake,
    download::{DownloadError, download},
    enrolment::Progress,
};
use crate::{
    VERSION,
    drivers::{
        inbox::ReplicaHandle, peers::Peers, programs::ProgramStore, runtime::residents::Renewals,
    },
};
use disco_model::{
    cluster::program::FEATURE_LEVEL_MIN, io::Input, query::ManagerAddress,
    services::task::NodeOrders,
};
use disco_os::{digest::Digest, helpers, plain_file, process};
use proto::{
    Channel, Message as _,
    v1::{self, device_check_reply::Step},
    wire::refusal::code_of,
};
use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tonic::Status;

/// The file in the data dir that has the last `DeviceAttempt`.
const ATTEMPT: &str = "upgrade-attempt";
const ATTEMPT_BYTES_MAX: u64 = 64 * 1024;
/// How often a release is tried, if power cuts or outages of the network interrupt its trials.
const TRIES_MAX: u32 = 3;

/// The pause while something is under way.
const SOON: Duration = Duration::from_secs(2);
/// The pause after a failure doubles from `SOON` up to this.
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The pause at rest. Orders announce a new release at once, but an old device may fail to read them.
const AT_REST: Duration = Duration::from_secs(6 * 3600);
/// A trial that cannot be confirmed is given up this long before its alarm, to record the reason.
const BEFORE_ALARM: Duration = Duration::from_secs(5);

/// What the leader's orders have said about the release.
#[derive(Default)]
pub(crate) struct ReleaseNews {
    orders: Mutex<Orders>,
    wake: Wake,
}

#[derive(Default)]
struct Orders {
    first_at: Option<Instant>,
    /// The address of the leader that has sent them.
    leader: Option<String>,
    release: Option<u64>,
    /// The last request has reached no server, so the next orders mean that the device is back.
    is_cut_off: bool,
}

impl ReleaseNews {
    /// Makes the device ask for its program if these `orders`, from the address `leader`, give it
    /// a reason to.
    pub(crate) fn note(&self, leader: &str, orders: &NodeOrders) {
        let mut known = self.orders();
        if known.first_at.is_none() || known.release != orders.release || known.is_cut_off {
            self.wake.wake();
        }
        let first_at = known.first_at.or_else(|| Some(Instant::now()));
        *known = Orders {
            first_at,
            leader: Some(leader.into()),
            release: orders.release,
            is_cut_off: false,
        };
    }

    fn orders(&self) -> MutexGuard<'_, Orders> {
        self.orders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct DeviceUpgrade {
    pub news: Arc<ReleaseNews>,
    pub peers: Peers,
    pub replica: ReplicaHandle,
    pub programs: ProgramStore,
    pub renewals: Arc<Renewals>,
    /// Where the leader may be, if no orders have come from it.
    pub servers: Vec<ManagerAddress>,
}

/// What one round remembers for the next.
struct Rounds {
    started_at: Instant,
    attempt: v1::DeviceAttempt,
    /// Why the leader has not confirmed the trial yet.
    obstacle: String,
    /// How many downloads could not be stored, or had the wrong checksum.
    bad_downloads: u32,
}

impl DeviceUpgrade {
    /// Keeps this device on the recorded release.
    pub(crate) async fn run(self) {
        let path = self.programs.data_dir().join(ATTEMPT);
        let stored = helpers::unblock(move || plain_file::read(&path, ATTEMPT_BYTES_MAX)).await;
        let attempt = stored.ok().and_then(|bytes| v1::DeviceAttempt::decode(&bytes[..]).ok());
        let mut rounds = Rounds {
            started_at: Instant::now(),
            attempt: attempt.unwrap_or_default(),
            obstacle: "the device has no contact with the leader".into(),
            bad_downloads: 0,
        };
        let mut backoff = SOON;
        loop {
            let pause = match Box::pin(self.round(&mut rounds)).await {
                Ok(pause) => {
                    backoff = SOON;
                    pause
                }
                Err(error) => {
                    log::debug!("cannot follow the cluster's release yet: {error}");
                    let is_unanswered =
                        matches!(&error, DownloadError::Server(it) if code_of(it).is_empty());
                    self.news.orders().is_cut_off = is_unanswered;
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                    backoff.mul_f32(0.5 + disco_pki::random_fraction())
                }
            };
            let is_on_trial = self.programs.record().trial.is_some();
            async_io::Timer::after(SOON).await;
            if !is_on_trial {
                self.news.wake.wait(Some(pause.saturating_sub(SOON))).await;
            }
        }
    }

    /// Asks the leader once, and does what it says. Returns the pause until the next round.
    async fn round(&self, rounds: &mut Rounds) -> Result<Duration, DownloadError> {
        if let Some(trial) = self.programs.record().trial {
            let within = Duration::from_secs(trial.within_s.into());
            if !trial.begun {
                // The daemon is about to restart.
                return Ok(AT_REST);
            }
            if rounds.started_at.elapsed() + BEFORE_ALARM >= within {
                return self.give_up(rounds.obstacle.clone()).await;
            }
        }
        let running = self.change(ProgramStore::digest_of_running_program).await?;
        self.judge_last_trial(&mut rounds.attempt, &running).await?;

        let answer = self.ask_leader(self.check(&rounds.attempt, &running)).await;
        let progress = match &answer {
            Ok((_, reply)) => Progress::Joined(reply.name.clone()),
            Err(status) if code_of(status) == "removed" => Progress::Removed,
            Err(status) => Progress::Waiting(status.message().to_owned()),
        };
        progress.tell(self.programs.data_dir()).await;

        let (leader, reply) = answer.map_err(DownloadError::Server)?;
        let at_rest = if reply.is_recorded { AT_REST } else { SOON };
        match reply.step {
            None => Ok(at_rest),
            Some(Step::Run(order)) => self.follow(order, &leader, rounds).await,
            Some(Step::Wait(obstacle)) => {
                rounds.obstacle = obstacle;
                Ok(SOON)
            }
            Some(Step::GiveUp(_)) => self.give_up("the upgrade was cancelled".into()).await,
            Some(Step::Confirm(_)) if self.programs.trial().is_some() => {
                self.change(ProgramStore::confirm).await?;
                log::info!("the leader has confirmed the new discod binary");
                self.replica.report(Input::Confirmed);
                Ok(SOON)
            }
            Some(Step::Confirm(_)) => {
                let release = self.news.orders().release;
                self.renewals.let_runner_adopt(release.unwrap_or_default());
                Ok(at_rest)
            }
        }
    }

    /// Builds the request that says what this device runs.
    fn check(&self, attempt: &v1::DeviceAttempt, running: &Digest) -> v1::DeviceCheck {
        v1::DeviceCheck {
            architecture: std::env::consts::ARCH.into(),
            sha256: running.as_str().into(),
            version: VERSION.into(),
            before: self.programs.record().before.unwrap_or_default(),
            is_on_trial: self.programs.trial().is_some(),
            // Allow some time for the leader to record this program's reports on its tasks.
            has_orders: self.news.orders().first_at.is_some_and(|at| at.elapsed() >= SOON),
            last_order: attempt.order.clone(),
            failure: attempt.failure.clone(),
        }
    }

    /// Sends `check` to one server after the other, and returns the leader's channel and answer.
    async fn ask_leader(
        &self,
        check: v1::DeviceCheck,
    ) -> Result<(Channel, v1::DeviceCheckReply), Status> {
        let mut failure = Status::unavailable("no server is known");
        let leader = self.news.orders().leader.clone().map(ManagerAddress::unknown);
        for server in leader.iter().chain(&self.servers) {
            for channel in self.peers.channels_to_manager(server).await {
                match channel.device_upgrade_client().check(check.clone()).await {
                    Ok(reply) => return Ok((channel, reply.into_inner())),
                    // A refusal says more than a failure to connect.
                    Err(status) if code_of(&status).is_empty() && !code_of(&failure).is_empty() => {
                    }
                    Err(status) => failure = status,
                }
            }
        }
        Err(failure)
    }

    /// Decides, once, whether a trial that has ended unconfirmed counts as a failure of its release.
    ///
    /// It does not if the machine has booted meanwhile, or if this program cannot reach the leader
    /// either. The new program may have caused that too, so only `TRIES_MAX` tries are made.
    async fn judge_last_trial(
        &self,
        attempt: &mut v1::DeviceAttempt,
        running: &Digest,
    ) -> io::Result<()> {
        let (Some(order), Some(failed)) = (&attempt.order, self.programs.record().failed_trial)
        else {
            return Ok(());
        };
        if attempt.is_judged || failed.program != order.sha256 {
            return Ok(());
        }
        let has_booted = helpers::unblock(process::boot).await? != attempt.boot;
        let was_interrupted = attempt.tries < TRIES_MAX
            && (has_booted || self.ask_leader(self.check(attempt, running)).await.is_err());
        attempt.failure = (!was_interrupted).then_some(failed.reason);
        attempt.is_judged = true;
        self.save(attempt).await
    }

    /// Downloads the program of `order`, or starts its trial if this device has it.
    async fn follow(
        &self,
        order: v1::DeviceOrder,
        leader: &Channel,
        rounds: &mut Rounds,
    ) -> Result<Duration, DownloadError> {
        let digest = Digest::parse(&order.sha256).ok_or_else(|| io::Error::other("no SHA-256"))?;
        let downloaded = match download(leader, &self.programs, &digest).await {
            // The download may have taken hours, so ask whether the order still holds.
            Ok(true) => return Ok(SOON),
            Ok(false) => Ok(()),
            Err(DownloadError::Store(error)) if rounds.bad_downloads + 1 >= TRIES_MAX => Err(error),
            Err(error) => {
                rounds.bad_downloads += u32::from(matches!(error, DownloadError::Store(_)));
                return Err(error);
            }
        };
        rounds.bad_downloads = 0;

        let attempt = &mut rounds.attempt;
        let is_repeated = attempt.order.as_ref().is_some_and(|last| last.release == order.release);
        let within_s = order.within_s;
        *attempt = v1::DeviceAttempt {
            order: Some(order),
            boot: helpers::unblock(process::boot).await?,
            tries: if is_repeated { attempt.tries + 1 } else { 1 },
            failure: None,
            is_judged: false,
        };
        let returns = self.programs.record().before.as_deref() == Some(digest.as_str());
        let begin =
            move |it: &ProgramStore| it.try_next(&digest, within_s, FEATURE_LEVEL_MIN, returns);
        let begun = async {
            downloaded?;
            self.save(attempt).await?;
            self.change(begin).await
        };
        if let Err(error) = begun.await {
            log::warn!("cannot try the cluster's discod binary: {error}");
            (attempt.failure, attempt.is_judged) = (Some(error.to_string()), true);
            self.save(attempt).await?;
            return Ok(SOON);
        }
        self.renewals.wait_until_idle().await;
        self.replica.report(Input::Restart);
        Ok(AT_REST)
    }

    /// Ends the trial, and restarts the daemon with its previous program.
    async fn give_up(&self, reason: String) -> Result<Duration, DownloadError> {
        self.change(move |programs| programs.give_up(&reason)).await?;
        self.replica.report(Input::Restart);
        std::future::pending().await
    }

    async fn save(&self, attempt: &v1::DeviceAttempt) -> io::Result<()> {
        let (path, bytes) = (self.programs.data_dir().join(ATTEMPT), attempt.encode_to_vec());
        helpers::unblock(move || {
            process::replace(&path, &bytes, 0o600)?;
            process::sync_folder_of(&path)
        })
        .await
    }

    /// Runs `act` on the store of programs, on a helper thread because it uses the disk.
    async fn change<T: Send + 'static>(
        &self,
        act: impl FnOnce(&ProgramStore) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let programs = self.programs.clone();
        helpers::unblock(move || act(&programs)).await
    }
}
