//! `disco __follow`: polls a project's git repository, and deploys its new commits. To save memory,
//! it exits when it is idle. A small parent process (wait.rs) starts it again when there is work.
//!
//! This process reports each step to the cluster, which keeps a record of the project's deploys:
//! the newest commit, the deploy attempt that is under way, and the last failure.

use super::{
    attempt,
    programs::{self, HOME},
    refs::Found,
    requests::{read, send},
    unchanged,
    webhook::Webhook,
};
use crate::{
    args::GlobalFlags,
    cluster::access::Access,
    commands::session::ClusterSession,
    folder::context::Context,
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
    },
};
use async_io::Timer;
use disco_model::{
    base::codec,
    projects::deploy::{BRIEFING_VARIABLE, DeployOrder, DeploySource},
};
use disco_os::syscall;
use futures_lite::{
    FutureExt as _,
    future::{block_on, pending},
};
use proto::{
    Spawner,
    v1::{self, deploy_change::Step},
    wire::refusal::RefusalCode,
};
use std::{
    convert::Infallible,
    env, fs,
    os::unix::fs::DirBuilderExt as _,
    process,
    sync::Arc,
    time::{Duration, Instant},
};

/// The first and the last line of an attempt begin with these words and the commit. `disco ui`
/// finds the log of a commit by them, also in logs that earlier releases have written.
pub const ATTEMPT_START_PREFIX: &str = "deploying commit ";
pub const ATTEMPT_END_PREFIX: &str = "commit ";
pub(super) const CANNOT: &str = "cannot continue deploying";
/// How often a manager is asked for users' requests, such as a pinned commit, during an attempt.
/// This is polled because a node serves too few `Watch` streams to give each project one.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The minimum time between polls, however often the webhook is called.
pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest delay before a failed poll is retried, even if the poll interval (`every`) is
/// longer.
const POLL_AGAIN: Duration = Duration::from_secs(30);

/// Where a `__follow` process saves the commits in the cluster's record before it exits. The next
/// process compares them with the repository, without having to ask the cluster.
const SAVED_COMMITS_FILE: &str = "/var/lib/deploy/reported";
/// How often an otherwise idle process checks whether the webhook's connections have closed.
const CALLER_WAIT: Duration = Duration::from_millis(50);

/// The result of the last poll. The values are exit codes that are not used for anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PollOutcome {
    NotPolled = 10,
    Succeeded = 11,
    Failed = 12,
}

impl PollOutcome {
    pub(super) fn of_exit_code(code: i32) -> Option<PollOutcome> {
        [PollOutcome::NotPolled, PollOutcome::Succeeded, PollOutcome::Failed]
            .into_iter()
            .find(|one| *one as i32 == code)
    }

    pub(super) fn delay_until_next_poll(self, every: Duration) -> Duration {
        if self == PollOutcome::Succeeded { every } else { every.min(POLL_AGAIN) }
    }
}

/// The state that the parent process passes to each new `__follow` process on its command line.
#[derive(Clone, Copy)]
pub(super) struct ChildArguments {
    /// The time until the next poll is due.
    pub poll_in: Duration,
    pub last_poll: PollOutcome,
    /// The process was started by the timer alone, not by a request from the cluster.
    pub is_timer_wakeup: bool,
}

impl ChildArguments {
    pub(super) fn arguments(self) -> [String; 3] {
        let ChildArguments { poll_in, last_poll, is_timer_wakeup } = self;
        [
            poll_in.as_millis().to_string(),
            (last_poll as i32).to_string(),
            is_timer_wakeup.to_string(),
        ]
    }

    fn of_arguments(arguments: &[String]) -> Option<ChildArguments> {
        let [poll_in, last_poll, is_timer_wakeup] = arguments else { return None };
        Some(ChildArguments {
            poll_in: Duration::from_millis(poll_in.parse().ok()?),
            last_poll: PollOutcome::of_exit_code(last_poll.parse().ok()?)?,
            is_timer_wakeup: is_timer_wakeup.parse().ok()?,
        })
    }
}

/// The state of one `__follow` process, which polls a repository and deploys its commits.
struct Follower {
    session: ClusterSession,
    source: DeploySource,
    /// The cluster's record of this project's deploys, as last read.
    record: v1::Deploy,
    /// The commit to deploy, according to this process's last poll. `None` if that has failed, or
    /// if there was none yet.
    head: Option<String>,
    last_poll_outcome: PollOutcome,
    running: Option<Running>,
}

/// A deploy attempt that is under way. `attempt` is the id that the cluster has assigned to it.
struct Running {
    attempt: u64,
    commit: String,
    work: smol::Task<Option<v1::DeployFault>>,
}

/// The event that has ended a wait: the deadline, a webhook call, or the end of the running
/// attempt.
enum Woken {
    Time,
    Webhook,
    Ended(Option<v1::DeployFault>),
}

/// Reads the settings in which the node tells this task what to deploy and how to reach the
/// cluster. Writes the credentials among them to the task's home folder, for the child processes.
pub(super) fn prepare() -> Result<DeployOrder, Failure> {
    let briefing = read_deploy_settings()?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(HOME).context(CANNOT)?;
    Access::of_briefing(&briefing).write(&Context::new(&at_home())?)?;
    Ok(briefing)
}

fn read_deploy_settings() -> Result<DeployOrder, Failure> {
    let text = env::var(BRIEFING_VARIABLE).ok();
    text.and_then(|text| codec::decode(&hex::decode(text).ok()?).ok())
        .ok_or_else(not_a_deploy_service)
}

fn not_a_deploy_service() -> Failure {
    Failure::error("only the service of a cluster.deploy() can run this command")
}

fn at_home() -> GlobalFlags {
    GlobalFlags { dir: Some(HOME.into()), ..GlobalFlags::default() }
}

/// Runs `disco __follow`: polls the git repository and deploys new commits until nothing is left to
/// do. The exit code is a [`PollOutcome`], which tells the parent process how the last poll went.
///
/// # Errors
/// The parent process did not start this command, or the cluster does not answer or refuses it.
/// No state is lost then, and the node restarts the parent with fresh settings and credentials.
pub fn run() -> Result<Infallible, Failure> {
    // Return the memory that was needed only for startup to the kernel.
    syscall::give_back_memory();
    let command_line: Vec<String> = env::args().skip(2).collect();
    let arguments = ChildArguments::of_arguments(&command_line).ok_or_else(not_a_deploy_service)?;
    let repository = read_deploy_settings()?.source;

    // Most scheduled polls find nothing new. So first ask the git server, with a single request,
    // whether the branches still point to the commits that the previous process saved. If so, exit
    // without running git or contacting the cluster.
    let mut has_probably_changed = false;
    if arguments.is_timer_wakeup
        && arguments.last_poll == PollOutcome::Succeeded
        && let Some(saved_commits) = read_saved_commits()
    {
        let is_unchanged = block_on(unchanged::is_at(&repository, &saved_commits));
        if is_unchanged {
            process::exit(PollOutcome::Succeeded as i32);
        }
        has_probably_changed = true;
    }

    let spawner = Spawner(Arc::new(smol::Executor::new()));
    let work = until_idle(repository, &spawner, arguments, has_probably_changed);
    let outcome = block_on(spawner.0.run(Box::pin(work)))?;
    process::exit(outcome as i32)
}

/// Returns the branches' newest commits, as the previous `__follow` process saved them before it
/// exited. Returns `None` if the file is missing or damaged.
fn read_saved_commits() -> Option<Found> {
    let json = fs::read(SAVED_COMMITS_FILE).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Polls the repository and deploys its commits until nothing is left to do. Returns the result of
/// the last poll, or `PollOutcome::NotPolled` if there was none.
///
/// `arguments` says when the first poll is due. `expects_news` means that the repository has
/// probably changed, so that the next poll skips the quick check and runs git. Usually a poll runs
/// git only when a commit is new, after a webhook call, and after a failure.
async fn until_idle(
    source: DeploySource,
    spawner: &Spawner,
    arguments: ChildArguments,
    mut expects_news: bool,
) -> Result<PollOutcome, Failure> {
    let out = Out::new(false);
    let webhook = Webhook::serve(&source.project(), spawner)?;
    let every = Duration::from_millis(source.every_ms);
    let mut follower = Follower {
        session: ClusterSession::open(&at_home(), out, spawner)?,
        source,
        record: v1::Deploy::default(),
        head: None,
        last_poll_outcome: arguments.last_poll,
        running: None,
    };

    // Start with a node's local state, so that a run which finds nothing new needs no leader.
    match follower.stale().await {
        Some(state) => follower.record = state,
        None => follower.refresh().await?,
    }

    let mut last_state_check = Instant::now();
    let mut last_poll: Option<Instant> = None;
    let mut next_poll = last_state_check + arguments.poll_in;
    loop {
        if Instant::now() >= next_poll || follower.record.awaits_poll {
            follower.poll(std::mem::take(&mut expects_news)).await?;
            (last_poll, next_poll) = (
                Some(Instant::now()),
                Instant::now() + follower.last_poll_outcome.delay_until_next_poll(every),
            );
        }
        follower.cancel_or_start_attempt(spawner).await?;

        // Return when idle, and save the known commits for the next process.
        let is_idle = !expects_news && !follower.has_work();
        if is_idle && webhook.is_idle() {
            save_commits(&follower.record);
            return Ok(last_poll.map_or(PollOutcome::NotPolled, |_| follower.last_poll_outcome));
        }

        let next_check =
            if is_idle { Instant::now() + CALLER_WAIT } else { last_state_check + LOOK_EVERY };
        match next_event(follower.running.as_mut(), &webhook, next_check.min(next_poll)).await {
            Woken::Time if last_state_check.elapsed() < LOOK_EVERY => {}
            Woken::Time => {
                follower.look().await?;
                last_state_check = Instant::now();
            }
            Woken::Webhook => {
                next_poll = next_poll.min(
                    last_poll
                        .map_or(Instant::now(), |previous_poll| previous_poll + MIN_POLL_INTERVAL),
                );
                expects_news = true;
            }
            Woken::Ended(fault) => {
                follower.finish_attempt(fault).await?;

                // Poll at once, so that the next attempt gets the newest commit from a server that
                // is known to answer. The parent also counts the next interval from this process's
                // exit.
                next_poll = Instant::now();
            }
        }
    }
}

/// Waits until the `running` attempt ends, the `deadline` passes, or the webhook is called.
async fn next_event(running: Option<&mut Running>, webhook: &Webhook, deadline: Instant) -> Woken {
    let timer = async {
        Timer::at(deadline).await;
        Woken::Time
    };
    let webhook_call = async {
        webhook.called().await;
        Woken::Webhook
    };
    let attempt_end = async {
        let Some(running) = running else { return pending().await };
        Woken::Ended((&mut running.work).await)
    };
    attempt_end.or(timer).or(webhook_call).await
}

/// Saves the commits that `record` has, for the next process. Errors are ignored: without the file,
/// that process just asks the cluster.
fn save_commits(record: &v1::Deploy) {
    let reported_commits = Found::reported(record);
    let _ =
        fs::write(SAVED_COMMITS_FILE, serde_json::to_vec(&reported_commits).unwrap_or_default());
}

/// Prints the last log line of an attempt, such as `commit 1a2b… is deployed`. Other commands find
/// the end of a commit's log by this line's prefix.
fn log_attempt_end(out: Out, commit: &str, outcome: &str) {
    out.say(format!("{ATTEMPT_END_PREFIX}{commit} {outcome}"));
}

impl Follower {
    fn has_work(&self) -> bool {
        self.running.is_some() || self.record.awaits_poll || self.next_commit().is_some()
    }

    /// Returns the commit that the cluster wants deployed next, if it is pinned or is the head that
    /// this process has polled itself.
    fn next_commit(&self) -> Option<&String> {
        // Do not trust the cluster's head alone: another deploy certificate could have reported a
        // commit that is not on the branch.
        if self.record.is_pinned || self.record.next == self.head {
            self.record.next.as_ref()
        } else {
            None
        }
    }

    /// Replaces `self.record` with the cluster's up-to-date record.
    async fn refresh(&mut self) -> Result<(), Failure> {
        self.record =
            read(&mut self.session.client, &self.source.project(), false).await.context(CANNOT)?;
        Ok(())
    }

    /// Returns a node's possibly outdated copy of the record, or `None` if it cannot be read.
    async fn stale(&mut self) -> Option<v1::Deploy> {
        read(&mut self.session.client, &self.source.project(), true).await.ok()
    }

    /// Updates `self.record` if the cluster's record of the deploy has changed. To spare the
    /// leader, this first reads a node's local copy, and asks the leader only if that differs or
    /// cannot be read.
    async fn look(&mut self) -> Result<(), Failure> {
        let local_state = self.stale().await;
        if local_state.is_some_and(|local_state| local_state == self.record) {
            Ok(())
        } else {
            self.refresh().await
        }
    }

    /// Reports a step to the cluster, and returns its log index. Returns `None` if another request
    /// has superseded it.
    async fn report(&mut self, step: Step) -> Result<Option<u64>, Failure> {
        let index = match send(&mut self.session.client, &self.source.project(), step).await {
            Err(error) if error.is(RefusalCode::Stale) => None,
            sent => Some(sent.context(CANNOT)?),
        };
        self.refresh().await.map(|()| index)
    }

    /// Polls the git repository, and reports to the cluster what has changed: the head commit, the
    /// list of branches, or git's error. A failure of git is not an error of this function.
    ///
    /// `expects_news` means that the repository has probably changed, as after a webhook call.
    async fn poll(&mut self, expects_news: bool) -> Result<(), Failure> {
        let previous_poll_succeeded = self.last_poll_outcome == PollOutcome::Succeeded;
        let is_probably_unchanged = previous_poll_succeeded && !expects_news;
        let result = self.read_repository(is_probably_unchanged).await;

        // Report the branches only after a successful poll, because the cluster removes the preview
        // deployment of any branch that is missing from the list.
        if let Ok(commits) = &result {
            self.report_branches_if_changed(commits).await?;
        }

        let result = result.map(|commits| commits.head);
        self.head = result.clone().ok();
        self.last_poll_outcome =
            if result.is_ok() { PollOutcome::Succeeded } else { PollOutcome::Failed };

        // If somebody has requested this poll and waits for it, report even an unchanged result.
        let is_requested = self.record.awaits_poll;
        match result {
            Ok(head) => {
                let has_recovered = self.record.git_error.is_some();
                let is_new_head = self.record.head.as_ref() != Some(&head);
                if is_requested || has_recovered || is_new_head {
                    self.report(Step::Head(head)).await?;
                }
            }
            Err(error) => {
                // A single failure is often transient, so wait for a second one in a row.
                let keeps_failing = !previous_poll_succeeded;
                if is_requested || (keeps_failing && !self.is_error_recorded(&error)) {
                    self.session.out.say(format!("cannot read {}: {error}", self.source.git));
                    self.report(Step::GitError(error)).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the newest commits of the repository's branches, or git's error message.
    ///
    /// If the repository `is_probably_unchanged`, first checks that against the commits in the
    /// cluster's record, which is cheaper than running git.
    async fn read_repository(&self, is_probably_unchanged: bool) -> Result<Found, String> {
        if is_probably_unchanged
            && let Some(recorded_commits) = Found::reported(&self.record)
            && unchanged::is_at(&self.source, &recorded_commits).await
        {
            return Ok(recorded_commits);
        }
        programs::poll(&self.source).await.map_err(String::from)
    }

    /// Reports the branches that a poll has found, if they or their commits differ from those in
    /// the cluster's record.
    async fn report_branches_if_changed(&mut self, polled: &Found) -> Result<(), Failure> {
        let recorded = self.record.branches.iter().map(|branch| (&branch.name, &branch.commit));
        if recorded.eq(&polled.branches) {
            return Ok(());
        }
        let mut list = polled.list();
        self.add_commit_times(&mut list.branches).await?;
        self.report(Step::Branches(list)).await?;
        Ok(())
    }

    /// Returns whether the cluster's record already has git's message `error`, or its beginning.
    /// Digits are ignored, because a message may include a duration.
    fn is_error_recorded(&self, error: &str) -> bool {
        let Some(recorded_error) = &self.record.git_error else { return false };
        let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        without_digits(error).starts_with(&without_digits(recorded_error))
    }

    /// Fills in the commit times of the new or updated `branches`, if the cluster needs them.
    ///
    /// Each branch can get a preview, a temporary deployment of its own, but their number is
    /// limited and newer branches are preferred. If one poll finds several changed branches, only
    /// their commit times show which is newest.
    async fn add_commit_times(&mut self, branches: &mut [v1::DeployBranch]) -> Result<(), Failure> {
        let mut new_commits: Vec<&str> = Vec::new();
        for branch in branches.iter() {
            let mut reported_branches = self.record.branches.iter();
            let is_unchanged =
                reported_branches.any(|old| old.name == branch.name && old.commit == branch.commit);
            if !is_unchanged {
                new_commits.push(&branch.commit);
            }
        }
        let max_previews = self.source.previews.as_ref().map_or(0, |options| options.max as usize);
        if new_commits.len() < 2 || branches.len() <= max_previews {
            return Ok(());
        }

        let times = programs::commit_times(&self.source, &new_commits).await;
        for branch in branches {
            branch.committed_ms = times.get(&branch.commit).copied();
        }
        Ok(())
    }

    /// Brings the running deploy attempt in line with the cluster's record: stops it if the cluster
    /// has cancelled it, and starts an attempt for the next commit if none is running.
    async fn cancel_or_start_attempt(&mut self, spawner: &Spawner) -> Result<(), Failure> {
        // An attempt is cancelled if the record no longer has its id.
        let current_attempt = self.record.attempt;
        if let Some(cancelled) = self.running.take_if(|running| running.attempt != current_attempt)
        {
            cancelled.work.cancel().await;
            log_attempt_end(self.session.out, &cancelled.commit, "is cancelled");
        }
        if self.running.is_some() {
            return Ok(());
        }
        let Some(commit) = self.next_commit().cloned() else {
            return Ok(());
        };

        // Save the managers' current addresses, which the attempt uses to reach the cluster.
        let allow_stale = false;
        let status = self.session.client.status(allow_stale).await.context(CANNOT)?;
        self.session.remember(&status).await;

        // Register the attempt with the cluster, which assigns its id. The cluster declines if it
        // wants another commit by now.
        let Some(attempt) = self.report(Step::Begin(commit.clone())).await? else {
            return Ok(());
        };

        // `report` has also reloaded the record, which may show that the attempt is cancelled.
        if attempt != self.record.attempt {
            return Ok(());
        }
        self.spawn_attempt(spawner, attempt, commit)
    }

    /// Starts deploying `commit` in the background, as the attempt with the id `attempt`. The first
    /// try starts at once; retries wait for 1, 4, 9, … seconds.
    fn spawn_attempt(
        &mut self,
        spawner: &Spawner,
        attempt: u64,
        commit: String,
    ) -> Result<(), Failure> {
        let out = self.session.out;
        let source = self.source.clone();
        let access = Access::of(&self.session.context)?;
        let commit_id = commit.clone();
        let earlier_tries = u64::from(self.record.tries - 1);
        let delay = Duration::from_secs(earlier_tries.pow(2));
        let work = spawner.0.spawn(async move {
            Timer::after(delay).await;
            out.say(format!("{ATTEMPT_START_PREFIX}{commit_id}"));
            attempt::run(&source, &commit_id, &access, out).await
        });
        self.running = Some(Running { attempt, commit, work });
        Ok(())
    }

    /// Logs the outcome of the attempt that has just finished, and reports it to the cluster.
    /// `fault` is `None` if the commit was deployed.
    async fn finish_attempt(&mut self, fault: Option<v1::DeployFault>) -> Result<(), Failure> {
        let Running { attempt, commit, .. } = self.running.take().expect("it has just ended");
        let outcome = match &fault {
            Some(fault) => format!("has failed: {}", fault.why),
            None => "is deployed".to_owned(),
        };
        log_attempt_end(self.session.out, &commit, &outcome);

        // Reporting also reloads `self.record`, which then shows what the cluster has decided. If
        // the commit has failed and no further attempt is planned, tell the user how to retry.
        self.report(Step::End(v1::DeployEnd { attempt, fault })).await?;
        let has_failed = self.record.failed == Some(commit);
        // `building` is the commit that the cluster is still trying to deploy.
        let has_further_attempt = self.record.building.is_some();
        if has_failed && !has_further_attempt {
            self.session.out.say(
                "the project keeps the version that it had, or returns to it; `disco deploy \
                 --retry` tries again",
            );
        }
        Ok(())
    }
}
