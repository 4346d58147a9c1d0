//! Which machine has the cluster's public address, as the provider has told this leader.

use crate::model::instance::Attached;

/// The leader asks again after this long, because a person may have moved the address by hand.
const ASK_AGAIN_MS: u64 = 300_000;

#[derive(Clone, Debug, Default)]
pub struct Attachment {
    /// The provider's newest answer, and its time.
    known: Option<(Attached, u64)>,
    /// Why the newest call failed. Such a call may still have moved the address.
    failure: Option<String>,
}

impl Attachment {
    pub fn succeeded(&mut self, attached: Attached, now: u64) {
        *self = Attachment { known: Some((attached, now)), failure: None };
    }

    pub fn failed(&mut self, why: String) {
        self.failure = Some(why);
    }

    /// Whether one of these machines had the address a short time ago.
    pub(super) fn is_among(&self, ids: &[String], now: u64) -> bool {
        self.failure.is_none() && self.known.as_ref().is_some_and(|(attached, at)| ids.contains(&attached.id) && at + ASK_AGAIN_MS > now)
    }

    pub(super) fn address(&self) -> Option<&str> {
        self.known.as_ref().map(|(attached, _)| attached.address.as_str())
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}
