//! Decides which problems of the cluster are new and which have ended. The leader reports these
//! changes in *notices*, which it posts to the URL in the cluster's option `notify`.
//!
//! Many problems come and go within seconds, for example while a program keeps restarting, or
//! during an update. So a notice reports a problem only once it has lasted for a while. It reports
//! the end of a problem only once the problem has been absent for a while. The replicated state
//! records which problems were posted. So a new leader neither repeats a notice nor forgets to
//! report the end of a problem.

use super::state::bounded;
use disco_model::{
    base::limits::{NOTICE_TEXT_BYTES_MAX, NOTICED_MAX},
    cluster::notice::{Notice, NoticeLine, PostedProblems},
};
use std::collections::BTreeMap;

/// An HTTP post that gets no answer for this long is treated as failed.
const UNANSWERED_MS: u64 = 60_000;
/// The wait after a failed post doubles each time, up to this.
const WAIT_MS_MAX: u64 = 600_000;

/// What this leader knows about the problems since its term began.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// See `Timings::notice_after_ms`.
    debounce_ms: u64,
    last_check_at: Option<u64>,
    problems: BTreeMap<String, SeenProblem>,
    post: Option<Post>,
    /// The problems that have been posted. They are kept here until the replicated state has
    /// recorded them.
    unrecorded: Option<PostedProblems>,
    consecutive_failures: u32,
    not_before: u64,
    failure: Option<String>,
    /// The number of the newest post.
    number: u32,
}

#[derive(Debug)]
struct SeenProblem {
    text: String,
    first_seen_at: u64,
    last_seen_at: u64,
}

/// A post that has not been answered yet.
#[derive(Debug)]
struct Post {
    since: u64,
    /// The set of posted problems that the replicated state must record if this post succeeds.
    posted_on_success: PostedProblems,
}

impl Notices {
    pub(super) fn new(after_ms: u64) -> Notices {
        Notices { debounce_ms: after_ms, ..Notices::default() }
    }

    /// Whether it is time to check for new and ended problems. The checks are deliberately
    /// infrequent, because listing the problems requires running the whole plan, which is
    /// expensive.
    pub(super) fn is_due(&self, now: u64) -> bool {
        self.last_check_at.is_none_or(|at| now >= at + self.check_interval_ms())
    }

    fn check_interval_ms(&self) -> u64 {
        self.debounce_ms / 4
    }

    /// Records the cluster's current `problems`, with when each was first and last seen, so that
    /// only lasting ones are posted. A problem is forgotten once it has been absent for a while.
    /// Also checks whether the previous post is finished.
    ///
    /// `posted` has the problems that the replicated state records as posted.
    pub(super) fn record_current_problems(
        &mut self,
        problems: Vec<NoticeLine>,
        posted: Option<&PostedProblems>,
        now: u64,
    ) {
        if self.last_check_at.replace(now).is_none() {
            // This is the leader's first check. It can take the leader a while to notice the
            // problems that an earlier leader posted, so assume that those problems still exist.
            let already_posted = posted.into_iter().flatten();
            self.problems.extend(already_posted.map(|(key, text)| {
                (
                    key.clone(),
                    SeenProblem { text: text.clone(), first_seen_at: now, last_seen_at: now },
                )
            }));
        }
        for NoticeLine { about: key, text } in problems {
            let seen = self.problems.entry(key).or_insert(SeenProblem {
                text: String::new(),
                first_seen_at: now,
                last_seen_at: now,
            });
            (seen.text, seen.last_seen_at) = (bounded(&text, NOTICE_TEXT_BYTES_MAX), now);
        }
        self.problems.retain(|_, seen| now < seen.last_seen_at + self.debounce_ms);

        self.settle_previous_post(posted, now);
    }

    /// Checks on the previous HTTP post. The next post is not sent until the previous post has
    /// failed, or has succeeded and is recorded in the replicated state. `posted` has the
    /// problems that the state records as posted.
    fn settle_previous_post(&mut self, posted: Option<&PostedProblems>, now: u64) {
        // A post without an answer counts as failed after some time.
        if self.post.as_ref().is_some_and(|post| now >= post.since + UNANSWERED_MS) {
            let post_number = self.number;
            self.answered(post_number, Err("no answer".into()), now);
        }

        // `unrecorded` holds the problems of a successful post until the state has them too.
        if self.unrecorded.as_ref() == posted {
            self.unrecorded = None;
        }
    }

    /// Returns the posted problems if the replicated state has not recorded them yet.
    pub(super) fn unrecorded(&self) -> Option<&PostedProblems> {
        self.unrecorded.as_ref()
    }

    /// Returns the next notice to post to `url`, and its number. `posted` has the problems that
    /// were already posted; if nothing was ever posted (`None`), even an empty notice is sent.
    ///
    /// Returns `None` if there is nothing to report, or if it is too early for another post.
    pub(super) fn next(
        &mut self,
        url: &str,
        cluster: &str,
        posted: Option<&PostedProblems>,
        now: u64,
    ) -> Option<(u32, Notice)> {
        // The previous post must first be answered, and then recorded in the replicated state.
        let awaits_answer = self.post.is_some();
        let awaits_recording = self.unrecorded.is_some();
        if awaits_answer || awaits_recording || now < self.not_before {
            return None;
        }

        // The problems that the receiver will consider open once it has this notice.
        let mut open_problems = posted.cloned().unwrap_or_default();
        let ended = self.remove_ended_problems(&mut open_problems);
        let mut begun = self.new_lasting_problems(&open_problems);

        // The state records only so many problems. The notice merely counts the rest.
        let capacity = NOTICED_MAX.saturating_sub(open_problems.len());
        let more = begun.len().saturating_sub(capacity);
        begun.truncate(capacity);

        let is_first = posted.is_none();
        if begun.is_empty() && ended.is_empty() && !is_first {
            // There is nothing to report. If an earlier post failed, it needs no retry any more, so
            // stop showing its error.
            self.failure = None;
            return None;
        }

        for problem in &begun {
            open_problems.insert(problem.about.clone(), problem.text.clone());
        }
        self.number += 1;
        self.post = Some(Post { since: now, posted_on_success: open_problems });
        let notice =
            Notice { url: url.into(), cluster: cluster.into(), is_first, begun, ended, more };
        Some((self.number, notice))
    }

    /// Removes the problems that no longer exist from `posted`, and returns them.
    fn remove_ended_problems(&self, posted: &mut PostedProblems) -> Vec<NoticeLine> {
        let ended = posted.extract_if(.., |key, _| !self.problems.contains_key(key));
        ended.map(|(key, text)| NoticeLine::new(key, text)).collect()
    }

    /// Returns the problems that have lasted long enough to be reported, and are not `posted` yet.
    fn new_lasting_problems(&self, posted: &PostedProblems) -> Vec<NoticeLine> {
        let mut problems = Vec::new();
        for (key, seen) in &self.problems {
            let has_lasted = seen.last_seen_at >= seen.first_seen_at + self.debounce_ms;
            if has_lasted && !posted.contains_key(key) {
                problems.push(NoticeLine::new(key, &seen.text));
            }
        }
        problems
    }

    /// Records the outcome of the post with this number. After a success, the posted problems wait
    /// to be recorded in the replicated state. After a failure, the next post waits for a time that
    /// doubles with each further failure.
    pub(super) fn answered(&mut self, number: u32, outcome: Result<(), String>, now: u64) {
        if number != self.number {
            return;
        }
        let Some(post) = self.post.take() else { return };
        match outcome {
            Ok(()) => {
                self.unrecorded = Some(post.posted_on_success);
                self.consecutive_failures = 0;
                self.failure = None;
            }
            Err(reason) => {
                let backoff_ms = self.check_interval_ms() << self.consecutive_failures.min(10);
                self.not_before = now + backoff_ms.min(WAIT_MS_MAX);
                self.consecutive_failures += 1;
                self.failure = Some(reason);
            }
        }
    }

    /// Why the newest post failed.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER_MS: u64 = 20_000;

    /// Calls `record_current_problems` every five seconds within the range `seconds`. Returns one
    /// line for each posted change: the time in seconds, `+` (begun) or `-` (ended), and the
    /// subject of the problem. Each post succeeds and is recorded at once.
    fn play(
        notices: &mut Notices,
        posted: &mut Option<PostedProblems>,
        seconds: std::ops::Range<u64>,
        is_there: impl Fn(u64) -> bool,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        for second in seconds.step_by(5) {
            let now = second * 1_000;
            let problems = if is_there(second) {
                vec![NoticeLine::new("node n2 lost", format!("silent for {second} s"))]
            } else {
                vec![]
            };
            notices.record_current_problems(problems, posted.as_ref(), now);
            if let Some((number, notice)) = notices.next("https://x", "lab", posted.as_ref(), now) {
                lines.extend(notice.is_first.then(|| format!("{second} first")));
                lines.extend(
                    notice.begun.iter().map(|problem| format!("{second} + {}", problem.about)),
                );
                lines.extend(
                    notice.ended.iter().map(|problem| format!("{second} - {}", problem.about)),
                );
                notices.answered(number, Ok(()), now);
                *posted = notices.unrecorded().cloned();
            }
        }
        lines
    }

    #[test]
    fn each_problem_and_its_end_are_posted_once_even_if_the_leader_changes() {
        let mut posted = None;
        let mut first = Notices::new(AFTER_MS);
        assert_eq!(
            play(&mut first, &mut posted, 0..100, |s| s >= 10),
            ["0 first", "30 + node n2 lost"]
        );
        let mut second = Notices::new(AFTER_MS);
        assert_eq!(play(&mut second, &mut posted, 100..200, |s| s < 150), ["165 - node n2 lost"]);
        let mut third = Notices::new(AFTER_MS);
        assert_eq!(play(&mut third, &mut posted, 200..300, |_| false), [""; 0]);
    }

    #[test]
    fn a_problem_that_comes_and_goes_is_posted_once_and_a_short_one_never() {
        let mut posted = Some(PostedProblems::new());
        assert_eq!(
            play(&mut Notices::new(AFTER_MS), &mut posted, 0..200, |s| s % 15 == 0),
            ["30 + node n2 lost"]
        );
        let mut posted = Some(PostedProblems::new());
        assert_eq!(
            play(&mut Notices::new(AFTER_MS), &mut posted, 0..200, |s| (50..65).contains(&s)),
            [""; 0]
        );
    }

    #[test]
    fn a_failed_post_is_repeated_more_and_more_rarely_and_its_reason_is_known() {
        let mut notices = Notices::new(AFTER_MS);
        let mut tries = Vec::new();
        for second in (0..2_000).step_by(5) {
            notices.record_current_problems(vec![], None, second * 1_000);
            if let Some((number, _)) = notices.next("https://x", "lab", None, second * 1_000) {
                tries.push(second);
                notices.answered(number, Err("it answers 404".into()), second * 1_000);
            }
        }
        assert_eq!(tries, [0, 5, 15, 35, 75, 155, 315, 635, 1235, 1835]);
        assert_eq!(notices.failure(), Some("it answers 404"));
    }

    #[test]
    fn too_many_problems_are_counted() {
        let mut notices = Notices::new(AFTER_MS);
        let problems = || {
            (0..NOTICED_MAX + 3)
                .map(|n| NoticeLine::new(format!("{n}"), "text"))
                .collect::<Vec<_>>()
        };
        notices.record_current_problems(problems(), Some(&PostedProblems::new()), 0);
        notices.record_current_problems(problems(), Some(&PostedProblems::new()), AFTER_MS);
        let (number, notice) = notices
            .next("https://x", "lab", Some(&PostedProblems::new()), AFTER_MS)
            .expect("there is news");
        assert_eq!((notice.begun.len(), notice.more), (NOTICED_MAX, 3));
        notices.answered(number, Ok(()), AFTER_MS);
        let posted = notices.unrecorded().cloned();
        notices.record_current_problems(problems(), posted.as_ref(), AFTER_MS + 5_000);
        assert_eq!(
            notices.next("https://x", "lab", posted.as_ref(), AFTER_MS + 5_000),
            None,
            "there is no room for the others"
        );
    }
}
