//! Services and their tasks: images, placement, health and updates.

pub(super) mod conditions;
pub(super) mod crash_loops;
mod device_problems;
pub(super) mod failed_starts;
mod first_starts;
pub(in crate::logic) mod fixed_ports;
pub(super) mod gauges;
pub(super) mod images;
pub(super) mod measured_room;
pub(super) mod migrations;
pub(super) mod one_off_tasks;
pub mod placement;
pub(super) mod problems;
pub(super) mod progress_clocks;
pub(super) mod rebalance;
pub(super) mod replica_range;
pub(super) mod reruns;
pub(super) mod rollout;
pub(super) mod schedules;
pub(super) mod task_status;
pub(super) mod unconfirmed_tasks;
mod waits;
