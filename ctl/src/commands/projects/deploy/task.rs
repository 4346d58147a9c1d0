//! `disco __deploy`: the program of the service that `cluster.deploy` declares.
//!
//! It remembers nothing that the cluster does not know. So it ends on any trouble with the cluster,
//! and starts again with a new briefing.

use super::{
    attempt,
    programs::{self, HOME},
    requests::{read, send},
    webhook,
};
use crate::{
    args::GlobalFlags,
    cluster::{access::Access, client::CallError},
    commands::session::ClusterSession,
    folder::context::Context,
    terminal::{
        message::{Exit, Failure},
        out::Out,
    },
};
use async_io::Timer;
use disco_model::{
    base::codec,
    projects::deploy::{BRIEFING_VARIABLE, DeployOrder, DeploySource},
};
use futures_lite::{FutureExt as _, future::pending};
use proto::{
    Spawner,
    v1::{self, deploy_change::Step},
};
use std::{
    env, fs,
    os::unix::fs::DirBuilderExt as _,
    time::{Duration, Instant},
};

/// The first and the last line of an attempt begin with these words and the commit. `disco ui`
/// finds the log of a commit by them, also in logs that earlier releases have written.
pub const BEGINS: &str = "deploying commit ";
pub const ENDS: &str = "commit ";
const CANNOT: &str = "cannot go on deploying";
/// How often a manager is asked for the wishes of people. A node serves too few `Watch` streams to
/// give each project one.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// However often the webhook is called.
const POLL_GAP: Duration = Duration::from_secs(1);
/// After a failed poll, even if `every` is longer.
const POLL_AGAIN: Duration = Duration::from_secs(30);

struct Follower {
    session: ClusterSession,
    source: DeploySource,
    known: v1::Deploy,
    /// What the last poll has found.
    head: Option<String>,
    running: Option<Running>,
}

struct Running {
    attempt: u64,
    commit: String,
    work: smol::Task<Option<v1::DeployFault>>,
}

enum Woken {
    Time,
    Webhook,
    Ended(Option<v1::DeployFault>),
}

pub async fn run(out: Out, spawner: &Spawner) -> Result<Exit, Failure> {
    let mut follower = Follower::new(out, spawner)?;
    let (caller, calls) = async_channel::bounded(1);
    webhook::serve(&follower.source.project(), spawner, caller.clone())?;
    follower.refresh().await?;
    let every = Duration::from_millis(follower.source.every_ms);
    let mut polled = Instant::now();
    let mut pause = Duration::ZERO;
    loop {
        if polled.elapsed() >= pause || follower.known.awaits_poll {
            follower.poll().await?;
            (polled, pause) = (
                Instant::now(),
                if follower.head.is_none() { every.min(POLL_AGAIN) } else { every },
            );
        }
        follower.follow(spawner).await?;
        let time = async {
            Timer::after(pause.saturating_sub(polled.elapsed()).min(LOOK_EVERY)).await;
            Woken::Time
        };
        let called = async { calls.recv().await.map(|()| Woken::Webhook).expect("`caller` lives") };
        let ended = async {
            let Some(running) = &mut follower.running else { return pending().await };
            Woken::Ended((&mut running.work).await)
        };
        match ended.or(time).or(called).await {
            Woken::Time => follower.look().await?,
            Woken::Webhook => pause = pause.min(POLL_GAP),
            Woken::Ended(fault) => {
                follower.end(fault).await?;
                // The next attempt shall have the newest commit, and a server that answers.
                if follower.known.next.is_some() {
                    pause = Duration::ZERO;
                }
            }
        }
    }
}

impl Follower {
    fn new(out: Out, spawner: &Spawner) -> Result<Follower, Failure> {
        let briefing = env::var(BRIEFING_VARIABLE)
            .ok()
            .and_then(|text| codec::decode::<DeployOrder>(&hex::decode(text).ok()?).ok());
        let briefing = briefing.ok_or_else(|| {
            Failure::error("only the service of a cluster.deploy() can run this command")
        })?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(HOME)
            .map_err(|e| Failure::error(CANNOT).caused_by(&e))?;
        let global = GlobalFlags { dir: Some(HOME.into()), ..GlobalFlags::default() };
        Access::of_briefing(&briefing).write(&Context::new(&global)?)?;
        Ok(Follower {
            session: ClusterSession::open(&global, out, spawner)?,
            source: briefing.source,
            known: v1::Deploy::default(),
            head: None,
            running: None,
        })
    }

    async fn refresh(&mut self) -> Result<(), Failure> {
        self.known = read(&mut self.session.client, &self.source.project(), false)
            .await
            .map_err(|e| e.failure(CANNOT))?;
        Ok(())
    }

    /// Troubles the leader only if something seems to have changed.
    async fn look(&mut self) -> Result<(), Failure> {
        let seen = read(&mut self.session.client, &self.source.project(), true).await;
        if seen.is_ok_and(|seen| seen == self.known) { Ok(()) } else { self.refresh().await }
    }

    /// Returns the log index. `None`: somebody has asked for something else meanwhile.
    async fn report(&mut self, step: Step) -> Result<Option<u64>, Failure> {
        let index = match send(&mut self.session.client, &self.source.project(), step).await {
            Err(CallError::Refused { coded, .. }) if coded.code == "stale" => None,
            sent => Some(sent.map_err(|e| e.failure(CANNOT))?),
        };
        self.refresh().await.map(|()| index)
    }

    /// Only news enter the log.
    async fn poll(&mut self) -> Result<(), Failure> {
        // An error may say after how many milliseconds it came.
        let words = |text: &String| text.replace(|c: char| c.is_ascii_digit(), "");
        let known = &self.known;
        let found = programs::head(&self.source).await.map_err(String::from);
        let has_worked = std::mem::replace(&mut self.head, found.clone().ok()).is_some();
        let step = match found {
            // One failure is no problem yet.
            Err(_) if has_worked && !known.awaits_poll => return Ok(()),
            Ok(head)
                if known.awaits_poll
                    || known.git_error.is_some()
                    || known.head.as_ref() != Some(&head) =>
            {
                Step::Head(head)
            }
            Err(why)
                if known.awaits_poll
                    || !known
                        .git_error
                        .as_ref()
                        .is_some_and(|told| words(&why).starts_with(&words(told))) =>
            {
                self.session.out.say(format!("cannot read {}: {why}", self.source.git));
                Step::GitError(why)
            }
            _ => return Ok(()),
        };
        self.report(step).await.map(drop)
    }

    /// Ends the attempt that the cluster has called off, and begins the one that is next.
    async fn follow(&mut self, spawner: &Spawner) -> Result<(), Failure> {
        let out = self.session.out;
        if let Some(running) = self.running.take_if(|running| running.attempt != self.known.attempt)
        {
            running.work.cancel().await;
            out.say(format!("{ENDS}{} is called off", running.commit));
        }
        // Another deploy certificate could report a commit that is not on the branch.
        let is_sure = self.known.is_pinned || self.known.next == self.head;
        let Some(commit) = self.known.next.clone().filter(|_| is_sure && self.running.is_none())
        else {
            return Ok(());
        };
        let status = self.session.client.status(false).await.map_err(|e| e.failure(CANNOT))?;
        self.session.remember(&status).await;
        let Some(attempt) = self
            .report(Step::Begin(commit.clone()))
            .await?
            .filter(|index| *index == self.known.attempt)
        else {
            return Ok(());
        };
        let source = self.source.clone();
        let access = Access::of(&self.session.context)?;
        let id = commit.clone();
        let pause = Duration::from_secs(u64::from(self.known.tries - 1).pow(2));
        let work = spawner.0.spawn(async move {
            Timer::after(pause).await;
            out.say(format!("{BEGINS}{id}"));
            attempt::run(&source, &id, &access, out).await
        });
        self.running = Some(Running { attempt, commit, work });
        Ok(())
    }

    async fn end(&mut self, fault: Option<v1::DeployFault>) -> Result<(), Failure> {
        let Running { attempt, commit, .. } = self.running.take().expect("it has just ended");
        let how = fault
            .as_ref()
            .map_or("is deployed".into(), |fault| format!("has failed: {}", fault.why));
        self.session.out.say(format!("{ENDS}{commit} {how}"));
        self.report(Step::End(v1::DeployEnd { attempt, fault })).await?;
        if self.known.failed == Some(commit) && self.known.building.is_none() {
            self.session.out.say(
                "the project keeps the version that it had, or returns to it; `disco deploy \
                 --retry` tries again",
            );
        }
        Ok(())
    }
}
