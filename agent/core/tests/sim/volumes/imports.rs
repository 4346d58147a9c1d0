//! Simulates a database that imports a dump at its first start on a new volume. Its check passes on
//! a temporary server, and then fails until the import is over. Nothing may stop it meanwhile.

use crate::{mutants::Mutant, world::World};
use disco_model::{
    services::task::{TaskEvent, TaskNumber, TaskOrder},
    volumes::first_start::{FirstStart, NewVolumeUse},
};

const START_PERIOD_MS: u64 = 30_000;
const TEMPORARY_SERVER_MS: (u64, u64) = (0, 15_000);
/// Some imports end within the start period, and some after the update's deadline.
pub const IMPORT_MS: (u64, u64) = (20_000, 80_000);

/// The one import of a history.
#[derive(Clone, Copy, Default)]
pub enum Import {
    #[default]
    Off,
    /// The next task on a new volume imports.
    Due,
    Begun(RunningImport),
}

#[derive(Clone, Copy)]
pub struct RunningImport {
    pub host: usize,
    task: TaskNumber,
    began: u64,
    fails_from: u64,
    ends_at: u64,
    /// The daemon has not ended the first start yet.
    pub is_first_start: bool,
}

impl World {
    /// Begins the import if it is due and the task has a new volume. Called when a process starts.
    pub fn begin_import(&mut self, host: usize, order: &TaskOrder) {
        if matches!(self.stack.import, Import::Due) && !order.new_volumes.is_empty() {
            let began = self.now;
            self.stack.import = Import::Begun(RunningImport {
                host,
                task: order.number,
                began,
                fails_from: began + self.rng.between(TEMPORARY_SERVER_MS.0, TEMPORARY_SERVER_MS.1),
                ends_at: began + self.rng.between(IMPORT_MS.0, IMPORT_MS.1),
                is_first_start: true,
            });
        }
    }

    /// What the runner reports before `Up`, if the task is in its first start.
    pub fn new_volume_event(&self, task: TaskNumber) -> Option<TaskEvent> {
        let import = self.import_of(task).filter(|import| import.is_first_start)?;
        (self.mutant != Some(Mutant::FirstStartNotReported)).then_some(TaskEvent::NewVolume(
            NewVolumeUse {
                stage: FirstStart::Written,
                age_ms: self.now - import.began,
                start_period_ms: START_PERIOD_MS,
                exposes_port: false,
            },
        ))
    }

    pub fn import_fails_check(&self, task: TaskNumber) -> bool {
        self.import_of(task).is_some_and(|it| (it.fails_from..it.ends_at).contains(&self.now))
    }

    /// Carries out `TaskCall::EndFirstStart`.
    pub fn end_first_start(&mut self, task: TaskNumber) {
        self.check_import_is_over(task, "ends the first start of");
        if let Import::Begun(import) = &mut self.stack.import {
            import.is_first_start = false;
        }
    }

    pub fn check_import_is_over(&self, task: TaskNumber, action: &str) {
        assert!(
            self.import_of(task).is_none_or(|import| self.now >= import.ends_at),
            "violation: the node {action} task {} in the middle of its import",
            task.0
        );
    }

    fn import_of(&self, task: TaskNumber) -> Option<RunningImport> {
        match self.stack.import {
            Import::Begun(import) if import.task == task => Some(import),
            _ => None,
        }
    }
}
