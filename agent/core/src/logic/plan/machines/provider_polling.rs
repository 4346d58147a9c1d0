//! Limits how often the leader asks the provider for its list of machines.
//!
//! A cloud counts requests, and the user's own tools share the allowance. A node may stay silent
//! for days, so the pause between two lists grows while nothing happens.

/// The pause is the time for which nothing has happened, divided by this number. For example, after
/// 40 quiet seconds, the leader pauses for 10 s.
const QUIET_PARTS: u64 = 4;

/// How expensive it is to list the machines with this node's provider.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProviderPolling {
    /// A list costs nothing, because the machines are processes.
    #[default]
    Free,
    /// A request to a cloud.
    Cloud,
    /// A request to a cloud, and the start of a script. Such a cloud may not recognize a repeated
    /// launch.
    Script,
}

impl ProviderPolling {
    /// The pause while every machine is as it should be.
    pub(super) fn routine_interval_ms(self) -> u64 {
        if self == ProviderPolling::Script { 300_000 } else { 15_000 }
    }

    pub(super) fn min_interval_ms(self) -> u64 {
        match self {
            ProviderPolling::Free => 0,
            ProviderPolling::Cloud => 1_000,
            ProviderPolling::Script => 5_000,
        }
    }

    /// Returns the pause between two polls while something needs attention. If polls are free, that
    /// is `desired_ms`. Otherwise it grows with `quiet_ms`, the time for which nothing has
    /// happened.
    pub(super) fn alert_ms(self, desired_ms: u64, quiet_ms: u64) -> u64 {
        match self {
            ProviderPolling::Free => desired_ms,
            ProviderPolling::Cloud | ProviderPolling::Script => {
                (quiet_ms / QUIET_PARTS).clamp(self.min_interval_ms(), 30_000)
            }
        }
    }
}
