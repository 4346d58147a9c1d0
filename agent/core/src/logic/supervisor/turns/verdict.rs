//! Judges the new tasks of one turn, by the rules of docs/concepts/updates.md.

use super::PartView;
use crate::logic::{
    state::TRIES,
    task::{SLOW_EXITS, SLOW_FAILURE_MS, TaskPhase},
};
use disco_model::{
    base::limits::DEVICE_WAY_BACK_MS,
    projects::project::ProjectName,
    services::{
        health::WaitCondition,
        task::{
            TaskNumber,
            turn::{TurnStage, WayBack},
        },
    },
};

/// A turn waits at most this long for a task whose former task was down.
const DOWN_TASK_MS: u64 = 10_000;

/// The next stage of a part.
pub(super) struct Step {
    pub number: TaskNumber,
    pub stage: TurnStage,
    pub failure: Option<String>,
}

/// Returns the steps that the parts of one `turn` take now.
pub(super) fn decide(turn: &[PartView], now: u64) -> Vec<Step> {
    let step = |view: &PartView, stage| Step { number: view.number, stage, failure: None };
    let has_worked = turn.iter().any(|view| view.stage().has_worked());
    let is_superseded = !has_worked && turn.iter().any(|view| view.order.is_superseded);

    if is_superseded || turn.iter().any(|it| it.stage().has_failed() || it.failure(now).is_some()) {
        let undecided = turn.iter().filter(|view| !view.stage().has_failed());
        let end = |view: &PartView| {
            let failure = view.failure(now);
            let stage = view.stage_after_failure(failure.is_some(), now)?;
            Some(Step { failure, ..step(view, stage) })
        };
        return undecided.filter_map(end).collect();
    }
    if has_worked {
        let is_over = |view: &PartView| view.part.spent_ms(now) >= DEVICE_WAY_BACK_MS;
        let watched = turn.iter().filter(|view| view.stage() == TurnStage::Worked);
        let settled = watched.filter(|_| turn.iter().any(is_over));
        return settled.map(|view| step(view, TurnStage::Settled)).collect();
    }
    if turn.iter().all(|view| view.stage() == TurnStage::Ready && view.has_passed(now)) {
        return turn.iter().map(|view| step(view, TurnStage::Worked)).collect();
    }

    let has_images = turn.iter().all(PartView::has_image);
    let advance = |view: &PartView| match view.stage() {
        TurnStage::Waiting if has_images && !view.awaits_dependency(turn) => {
            Some(step(view, TurnStage::Trying))
        }
        TurnStage::Trying if view.works() || view.is_given_up(now) => {
            Some(step(view, TurnStage::Ready))
        }
        _ => None,
    };
    turn.iter().filter_map(advance).collect()
}

impl PartView<'_> {
    pub(super) fn project(&self) -> ProjectName {
        ProjectName::from_full_name(&self.new.order.service)
    }

    pub(super) fn stage(&self) -> TurnStage {
        self.part.stage
    }

    pub(super) fn has_run(&self) -> bool {
        self.part.may_have_run || self.new.pid != 0 || self.new.exit.is_some()
    }

    fn has_image(&self) -> bool {
        let lacks_image = matches!(
            self.new.phase,
            TaskPhase::Waiting { has_image: false, .. } | TaskPhase::Fetching { .. }
        );
        self.stage() != TurnStage::Waiting || self.new.spec().container.is_none() || !lacks_image
    }

    /// Whether the part must wait for another one of the same `turn`. It never waits in a cycle,
    /// which the rollback of a single service can create.
    fn awaits_dependency(&self, turn: &[PartView]) -> bool {
        let spec = self.new.spec();
        let declared = spec.after.iter().flatten().map(|(name, until)| (name.as_str(), *until));
        let owner = spec.network_owner().map(|name| (name, WaitCondition::Healthy));
        declared.chain(owner).any(|(name, until)| {
            let mut parts = turn.iter().filter(|other| other.new.order.service == name);
            parts.any(|other| !other.has_reached(until) && !other.needs(self, turn, turn.len()))
        })
    }

    /// Whether this part depends on `other`, through at most `depth` parts of the `turn`.
    fn needs(&self, other: &PartView, turn: &[PartView], depth: usize) -> bool {
        let is_dependency = |it: &&PartView| {
            self.new.spec().start_dependencies().any(|name| name == it.new.order.service)
        };
        let mut dependencies =
            turn.iter().filter(is_dependency).filter(|it| it.stage() == TurnStage::Waiting);
        depth > 0
            && dependencies.any(|it| it.number == other.number || it.needs(other, turn, depth - 1))
    }

    fn has_reached(&self, until: WaitCondition) -> bool {
        self.stage() >= TurnStage::Ready
            || (until == WaitCondition::Started && self.has_run())
            || (until.accepts_failure() && self.new.stability.crashes > 0)
    }

    /// Whether the new task does now what it should. So does one that a user has stopped.
    fn works(&self) -> bool {
        match self.new.phase {
            _ if self.new.order.hold.is_some() => true,
            TaskPhase::Ended { failed } => !failed,
            _ if self.order.is_job => false,
            TaskPhase::Up { ready, .. } => ready && self.closed_port().is_none(),
            TaskPhase::FallingAsleep | TaskPhase::Asleep { .. } => true,
            _ => false,
        }
    }

    fn closed_port(&self) -> Option<u16> {
        let listening = self.new.listening.as_deref().unwrap_or_default();
        self.order.ports.iter().copied().find(|port| !listening.contains(port))
    }

    /// Returns when the running task will have been watched for long enough.
    pub(super) fn watch_ends_at(&self) -> Option<u64> {
        let is_watched = self.stage() == TurnStage::Ready
            && self.new.order.hold.is_none()
            && matches!(self.new.phase, TaskPhase::Up { .. });
        is_watched.then_some(self.new.stability.steady_since? + self.order.part.watch_ms)
    }

    fn has_passed(&self, now: u64) -> bool {
        let is_steady = self.watch_ends_at().is_none_or(|at| at <= now);
        (self.works() && is_steady && self.new.stability.down.is_none()) || self.is_given_up(now)
    }

    /// Whether the turn no longer waits for a task whose former task was down.
    fn is_given_up(&self, now: u64) -> bool {
        self.order.part.was_down
            && (self.new.stability.crashes > 0
                || self.new.lacks_data()
                || self.part.spent_ms(now) >= DOWN_TASK_MS)
    }

    /// Whether the time counts towards the deadline, or towards the end of the way back.
    pub(super) fn is_clock_running(&self) -> bool {
        match self.stage() {
            TurnStage::Trying | TurnStage::Ready => {
                let awaits_exit =
                    self.order.part.stops_first && self.former.is_some_and(|it| it.runs());
                !awaits_exit && (!self.works() || self.new.stability.down.is_some())
            }
            TurnStage::Worked => true,
            _ => false,
        }
    }

    /// Returns the times on the part's clock at which a verdict may change.
    pub(super) fn limits_ms(&self) -> [u64; 4] {
        [DOWN_TASK_MS, SLOW_FAILURE_MS, self.order.deadline_ms, DEVICE_WAY_BACK_MS]
    }

    /// Returns why the new task fails the turn now, if it does.
    fn failure(&self, now: u64) -> Option<String> {
        let (task, spent_ms) = (self.new, self.part.spent_ms(now));
        // Nothing interrupts the first import into a new volume.
        if self.order.part.was_down || task.may_be_importing() {
            return None;
        }
        let crashed = || {
            let problem = task.problem().or(task.stability.down.clone());
            format!("did not stay up: {}", problem.as_deref().unwrap_or("it exited"))
        };
        match self.stage() {
            TurnStage::Worked => return task.is_crash_looping().then(crashed),
            TurnStage::Trying | TurnStage::Ready => {}
            _ => return None,
        }

        let fails_slowly = self.stage() == TurnStage::Trying
            && task.spec().rolls_back_on_failure()
            && task.stability.crashes >= SLOW_EXITS
            && task.pid == 0
            && spent_ms >= SLOW_FAILURE_MS;
        if task.stability.crashes >= TRIES
            || task.is_crash_looping()
            || task.lacks_data()
            || fails_slowly
        {
            return Some(crashed());
        }
        (spent_ms >= self.order.deadline_ms && !self.works()).then(|| {
            let closed =
                || Some(format!("nothing listens on port {}, unlike before", self.closed_port()?));
            let cause =
                task.problem().or_else(closed).map(|it| format!(": {it}")).unwrap_or_default();
            format!(
                "was not ready after {} s (`update.deadline`){cause}",
                self.order.deadline_ms / 1000
            )
        })
    }

    /// Decides whether the part returns or stays, now that its turn has failed. Returns `None` if
    /// that depends on whether its own task fails too.
    fn stage_after_failure(&self, has_failed: bool, now: u64) -> Option<TurnStage> {
        let part = &self.order.part;
        let is_former_gone = part.replaces.is_some() && self.former.is_none();
        if is_former_gone || self.new.may_be_importing() {
            return Some(TurnStage::Stayed);
        }
        let is_former_serving = self.former.is_some() && !self.is_former_replaced();
        if is_former_serving || !self.has_run() {
            return Some(TurnStage::Returned);
        }
        match part.way_back {
            WayBack::Open => Some(TurnStage::Returned),
            WayBack::Closed => Some(TurnStage::Stayed),
            WayBack::IfItFails if has_failed || (self.is_given_up(now) && !self.works()) => {
                Some(TurnStage::Returned)
            }
            // Only a newer version of its own can repair a task that stays without having worked.
            WayBack::IfItFails => {
                (self.works() || self.order.is_superseded).then_some(TurnStage::Stayed)
            }
        }
    }

    /// Whether the former task must not run in the part's stage.
    pub(super) fn is_former_replaced(&self) -> bool {
        match self.stage() {
            TurnStage::Waiting | TurnStage::Returned => false,
            TurnStage::Trying => self.order.part.stops_first,
            TurnStage::Ready | TurnStage::Worked | TurnStage::Settled | TurnStage::Stayed => true,
        }
    }

    /// Whether the new task has exited, and the former one has had its first attempt since.
    pub(super) fn has_returned(&self) -> bool {
        let is_on_its_way = |former: &crate::logic::task::SupervisedTask| {
            let is_starting = match former.phase {
                TaskPhase::Waiting { .. } | TaskPhase::Fetching { .. } | TaskPhase::Starting => {
                    true
                }
                TaskPhase::Held | TaskPhase::Stopping { .. } => former.order.hold.is_none(),
                _ => false,
            };
            is_starting && former.error.is_none()
        };
        !self.new.runs() && !self.former.is_some_and(is_on_its_way)
    }
}
