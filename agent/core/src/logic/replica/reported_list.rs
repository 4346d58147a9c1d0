//! Tells the leader a list of facts about this node, such as its processes that still run an old
//! program, for the status.
//!
//! The list is not in the replicated state, and a manager reports only when it has news. So it must
//! know which leader has its list.

#[derive(Debug)]
pub(super) struct ReportedList<T> {
    list: Vec<T>,
    /// Whether the list has changed since a leader got it. After a start, the leader may still have
    /// the list of the previous daemon.
    has_changed: bool,
    /// The term in which the unanswered report was sent, if that report contains the current list.
    sent_in: Option<u64>,
    /// The term whose leader has got the list.
    told_in: Option<u64>,
}

impl<T> Default for ReportedList<T> {
    fn default() -> Self {
        ReportedList { list: Vec::new(), has_changed: false, sent_in: None, told_in: None }
    }
}

impl<T> ReportedList<T> {
    pub(super) fn list(&self) -> &[T] {
        &self.list
    }

    pub(super) fn set(&mut self, list: Vec<T>) {
        *self = ReportedList { list, has_changed: true, sent_in: None, told_in: None };
    }

    pub(super) fn is_news(&self, term: u64) -> bool {
        self.has_changed || !self.list.is_empty() && self.told_in != Some(term)
    }

    /// Whether the leader of this term has got a report.
    pub(super) fn is_told(&self, term: u64) -> bool {
        self.told_in == Some(term)
    }

    pub(super) fn record_sent(&mut self, term: u64) {
        self.sent_in = Some(term);
    }

    pub(super) fn handle_answer(&mut self) {
        if let Some(term) = self.sent_in.take() {
            (self.has_changed, self.told_in) = (false, Some(term));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::services::runner::{OldProcess, OldProcessCause, ResidentProcess};

    #[test]
    fn each_change_and_each_new_leader_need_one_report() {
        let mut old = ReportedList::default();
        old.record_sent(1);
        old.set(vec![OldProcess {
            role: ResidentProcess::Runner,
            pid: 0,
            reason: OldProcessCause::NeedsRoot,
        }]);
        old.handle_answer();
        assert!(old.is_news(1), "that report had the earlier list");
        old.record_sent(1);
        old.handle_answer();
        assert!(!old.is_news(1) && old.is_news(2));
        old.set(Vec::new());
        assert!(old.is_news(1));
        old.record_sent(1);
        old.handle_answer();
        assert!(!old.is_news(1) && !old.is_news(2), "a new leader knows of no old process anyway");
    }
}
