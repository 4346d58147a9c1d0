//! Tracks how often a call has failed, and when it may be tried again.

#[derive(Clone, Debug, Default)]
pub(super) struct RetryBackoff {
    pub(super) failed: u32,
    pub(super) not_before: u64,
}

impl RetryBackoff {
    /// Counts one more failure. Returns the wait before the next try: 1 s, then 2 s, 4 s …
    /// `longest_ms`.
    pub(super) fn fail(&mut self, longest_ms: u64) -> u64 {
        self.failed += 1;
        (500u64 << self.failed.min(16)).min(longest_ms)
    }
}
