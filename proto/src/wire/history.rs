//! Methods of the messages that hold the per-minute history of services, for the nodes that store
//! them and for `disco`, which shows them.

use crate::v1;
use disco_model::base::duration::MINUTE_MS;
use prost::Message as _;
use std::ops::Range;

/// Converts milliseconds since 1970 to minutes since 1970.
pub fn minute_of(at_ms: u64) -> u32 {
    u32::try_from(at_ms / MINUTE_MS).unwrap_or(u32::MAX)
}

impl v1::HistoryRequest {
    /// Returns the minutes since 1970 that overlap the requested time. An `until_ms` of 0 means
    /// that the time has no end.
    pub fn minute_range(&self) -> Range<u32> {
        let last = minute_of(self.until_ms.checked_sub(1).unwrap_or(u64::MAX));
        minute_of(self.since_ms)..last.saturating_add(1)
    }

    /// Narrows a stored block of history to the requested service, or keeps all services if the
    /// request names none. Returns `None` if the block lies wholly outside the requested time.
    pub fn select(&self, mut block: v1::HistoryBlock) -> Option<v1::HistoryBlock> {
        let (wanted, measured) = (self.minute_range(), block.minute_range());
        block.services.retain(|it| self.service.is_empty() || it.service == self.service);
        (measured.start < wanted.end && wanted.start < measured.end).then_some(block)
    }
}

impl v1::HistoryBlock {
    pub fn minute_range(&self) -> Range<u32> {
        self.first_minute..self.first_minute.saturating_add(self.minutes)
    }

    /// Returns the minutes since 1970 that one of this block's entries covers. An entry covers a
    /// single minute, or several in a row if the service was idle.
    pub fn minute_range_of(&self, entry: &v1::HistoryEntry) -> Range<u32> {
        let first = self.first_minute.saturating_add(entry.offset);
        first..first.saturating_add(entry.further_minutes).saturating_add(1)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<v1::HistoryBlock> {
        v1::HistoryBlock::decode(bytes).ok()
    }
}
