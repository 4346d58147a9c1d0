//! Limits how many `fetch` or `run` jobs run at once. The others wait in order.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
};

type Job = Box<dyn FnOnce()>;

/// Starts up to `max` jobs at once. The caller must call `handle_finished` when a job has finished.
/// The queue needs no limit of its own, because each job belongs to a request of the script, and
/// `Bridge` limits the number of open requests.
pub(super) struct JobQueue {
    max: usize,
    running: Cell<usize>,
    waiting: RefCell<VecDeque<Job>>,
}

impl JobQueue {
    /// With `max` 0, one job runs at a time.
    pub(super) fn new(max: usize) -> JobQueue {
        JobQueue { max: max.max(1), running: Cell::new(0), waiting: RefCell::default() }
    }

    pub(super) fn start(&self, job: Job) {
        if self.running.get() == self.max {
            self.waiting.borrow_mut().push_back(job);
        } else {
            self.running.set(self.running.get() + 1);
            job();
        }
    }

    pub(crate) fn handle_finished(&self) {
        let next = self.waiting.borrow_mut().pop_front();
        match next {
            Some(job) => job(),
            None => self.running.set(self.running.get().saturating_sub(1)),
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
        let job = |i| {
            let started = Rc::clone(&started);
            Box::new(move || started.borrow_mut().push(i))
        };
        (0..4).for_each(|i| lane.start(job(i)));
        assert_eq!(*started.borrow(), [0, 1]);
        lane.handle_finished();
        assert_eq!(*started.borrow(), [0, 1, 2]);
        lane.handle_finished();
        lane.handle_finished();
        lane.handle_finished();
        lane.start(job(9));
        assert_eq!(*started.borrow(), [0, 1, 2, 3, 9]);
    }
}
