//! Simulates notices: in some histories, the cluster posts its problems to an external URL, which
//! sometimes does not answer.
//!
//! A new leader must not post a problem again if an earlier leader has posted it and recorded that
//! in the log. When the cluster is at rest, it must also have posted a notice for each problem that
//! has been resolved.
//!
//! A *history* is one run of the simulator with one seed. The cluster is *at rest* when it has
//! reached the desired state and nothing changes any more.

use crate::{
    counts::Count,
    history::LOOK_EVERY_MS,
    world::{Event, World},
};
use disco_model::{
    cluster::{notice::Notice, settings::SettingsChange},
    command::Command,
    io::Input,
    query::{Answer, Query, QueryResult, Request, WriteOp},
};

const POSTED_WITHIN_MS: u64 = 90_000;
const ANSWER_MS: (u64, u64) = (5, 300);

impl World {
    pub fn ask_for_notices(&mut self) {
        if self.options.notices {
            let notify = Some("https://example.org/notices".into());
            let change = SettingsChange { notify, ..SettingsChange::default() };
            self.workload.admin.todo.push_back(WriteOp::Command(Command::Configure(change)));
        }
    }

    pub fn notified(&mut self, host: usize, life: u64, id: u64, notice: Notice) {
        let (posted, term) = self.checkers.machines.noticed();
        // Check only the newest leader, because a deposed leader does not know what its successor
        // has posted.
        let is_newest = self.consensus(host).is_some_and(|consensus| consensus.term() >= term);
        let repeated = notice.begun.iter().find(|problem| {
            is_newest && posted.is_some_and(|posted| posted.contains_key(&problem.about))
        });
        assert!(repeated.is_none(), "violation: n{host} posts a problem again: {repeated:?}");
        let fails = self.rng.chance(self.options.notices_fail);
        self.note(60, host as u64, || format!("n{host} posts (fails: {fails}) {notice:?}"));
        self.counts.add(if fails { Count::NoticesFailed } else { Count::Notices });
        if !fails {
            self.counts.add_many(Count::ProblemsPosted, notice.begun.len() as u64);
            self.counts.add_many(Count::EndsPosted, notice.ended.len() as u64);
        }
        let outcome = if fails { Err("it does not answer".into()) } else { Ok(()) };
        self.later(
            ANSWER_MS,
            Event::Tell { host, life: Some(life), input: Input::Notified { id, outcome } },
        );
    }

    /// Waits until the posted problems and the status agree: both have problems, or both have none.
    pub fn check_notices(&mut self) {
        let end = self.now + POSTED_WITHIN_MS;
        while self.options.notices {
            self.run_until(self.now + LOOK_EVERY_MS);
            let Some(Answer::Read { view: QueryResult::Status(status), .. }) =
                self.ask(None, Request::Read { stale: false, query: Query::Status }, 4_000)
            else {
                continue;
            };
            let posted = self.checkers.machines.noticed().0;
            if posted.is_some_and(|posted| posted.is_empty() == status.problems.is_empty()) {
                return;
            }
            assert!(
                self.now < end,
                "violation: the status has the problems {:?}, but {posted:?} were posted",
                status.problems
            );
        }
    }
}
