//! Limits how many `fetch` or `run` jobs run at once. The others wait in order.

use std::{
    cell::RefCell,
    collections::{BTreeSet, VecDeque},
};

type Job = Box<dyn FnOnce()>;

/// Starts up to `max` jobs at once. The caller must call `finish` when a job has finished. The queue
/// needs no limit of its own, because each job belongs to a request of the script, and
/// `BindingState` limits the number of open requests.
pub(super) struct JobQueue {
    max: usize,
    running: RefCell<BTreeSet<u64>>,
    waiting: RefCell<VecDeque<(u64, Job)>>,
}

impl JobQueue {
    /// Creates an empty queue. A `max` of 0 counts as 1.
    pub(super) fn new(max: usize) -> JobQueue {
        JobQueue { max: max.max(1), running: RefCell::default(), waiting: RefCell::default() }
    }

    /// Starts the job now, or queues it if `max` jobs are running.
    pub(super) fn start(&self, id: u64, job: Job) {
        if self.running.borrow().len() == self.max {
            self.waiting.borrow_mut().push_back((id, job));
        } else {
            self.running.borrow_mut().insert(id);
            job();
        }
    }

    /// Removes a job that has finished or was cancelled. If the job was running, starts the next
    /// waiting job.
    pub(crate) fn finish(&self, id: u64) {
        self.waiting.borrow_mut().retain(|(waiting, _)| *waiting != id);
        if self.running.borrow_mut().remove(&id) {
            let next = self.waiting.borrow_mut().pop_front();
            if let Some((id, job)) = next {
                self.start(id, job);
            }
        }
    }

    /// Drops the jobs that have not started.
    pub(super) fn clear(&self) {
        self.waiting.take();
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn jobs_beyond_the_maximum_wait_in_order() {
        let lane = JobQueue::new(2);
        let started = Rc::new(RefCell::new(Vec::new()));
        let start = |id| {
            let started = Rc::clone(&started);
            lane.start(id, Box::new(move || started.borrow_mut().push(id)));
        };
        (0..5).for_each(start);
        assert_eq!(*started.borrow(), [0, 1]);
        // A job that was aborted ends a second time when its thread does.
        [3, 0, 0].into_iter().for_each(|id| lane.finish(id));
        assert_eq!(*started.borrow(), [0, 1, 2]);
        [1, 2].into_iter().for_each(|id| lane.finish(id));
        start(9);
        assert_eq!(*started.borrow(), [0, 1, 2, 4, 9]);
    }
}
