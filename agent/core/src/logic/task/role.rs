//! What a device's turns (`supervisor::turns`) demand of one task.

use disco_model::services::task::TaskNumber;

/// What the turns demand of a task, beyond its order.
#[derive(Clone, Copy, Default)]
pub(in crate::logic) struct Role {
    /// The task must stop, but stay able to start again.
    pub is_held: bool,
    /// The task may fetch its image, but must not start.
    pub must_wait: bool,
    /// The other task of its part is meant to run in its place.
    pub is_inactive: bool,
    /// For a former task that is held: the new one.
    pub replaced_by: Option<TaskNumber>,
    /// The new task serves already, so this one has time to finish its connections.
    pub drains: bool,
    /// For a former task that returns: the new task that has taken its files.
    pub takes_files_from: Option<TaskNumber>,
    /// The task whose network it shares, if that has taken the place of the one in its order.
    pub network_owner: Option<TaskNumber>,
}
