//! Services and their tasks: images, placement, health and updates.

pub(super) mod architectures;
pub(super) mod condition;
pub(super) mod declarations;
pub(super) mod docker;
pub(super) mod docker_api;
pub(super) mod failed_updates;
pub(super) mod halts;
pub(super) mod hand_over;
pub(super) mod images;
pub(super) mod migrations;
pub(super) mod quorum_peers;
mod rejections;
pub(super) mod removal;
pub(super) mod rolling_updates;
pub(super) mod runs;
pub(super) mod schedules;
pub(super) mod served_ports;
pub(super) mod sleep;
pub(super) mod start_order;
pub(super) mod task_table;
pub(super) mod tasks;
mod ties;
pub(super) mod users;
pub(super) mod volunteer_nodes;
