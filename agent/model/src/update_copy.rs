//! The copies that are made before a new image starts on a volume. The new program may change the data so that the old one cannot read
//! it, and going back to the old image does not undo that.

use super::{
    copy_record::{EarlierCopy, restore_command},
    units::utc,
};
use alloc::{format, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The copy of one volume for the update of one service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UpdateCopy {
    /// Its full name.
    #[n(0)]
    pub volume: String,
    #[n(1)]
    pub step: UpdateCopyStep,
    /// The plan has promised the copy, so the update stops if it fails.
    #[n(2)]
    pub is_promised: bool,
    /// The data as the last version that worked has left it. After several attempts, this is the copy before the first one.
    #[n(3)]
    pub copy: Option<EarlierCopy>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum UpdateCopyStep {
    /// The update waits for a copy of this time or later.
    #[n(0)]
    Asked(#[n(0)] u64),
    #[n(1)]
    Over,
    /// The reason, as text for the user.
    #[n(2)]
    Failed(#[n(0)] String),
}

impl UpdateCopy {
    pub fn is_awaited(&self) -> bool {
        matches!(self.step, UpdateCopyStep::Asked(_))
    }

    fn failure(&self) -> Option<String> {
        let UpdateCopyStep::Failed(why) = &self.step else { return None };
        Some(format!("volume {} was not copied before the update: {why}", self.volume))
    }

    fn way_back(&self) -> Option<String> {
        let (volume, copy) = (&self.volume, self.copy?);
        let command = restore_command(volume, &copy.snapshot());
        Some(format!("volume {volume} was copied before the update, at {}, and {command} brings that data back", utc(copy.at_ms)))
    }
}

/// The copies for the newest update of a service.
#[derive(Clone, Copy)]
pub struct UpdateCopies<'a>(pub &'a [UpdateCopy]);

impl UpdateCopies<'_> {
    /// Says so while the newest version waits for a copy.
    pub fn awaited(&self) -> Option<String> {
        self.0.iter().find(|copy| copy.is_awaited()).map(|copy| format!("volume {} is being copied first", copy.volume))
    }

    /// Why the update must stop.
    pub fn broken_promise(&self) -> Option<String> {
        self.0.iter().filter(|copy| copy.is_promised).find_map(UpdateCopy::failure)
    }

    /// What a person must know about the data if the update fails. Empty, or it begins with `; `.
    pub fn way_back(&self) -> String {
        if self.broken_promise().is_some() {
            return "; the new image has not run, and the next attempt goes on even if the copy fails again".into();
        }
        self.0.iter().filter_map(|copy| Some(format!("; {}", copy.way_back().or_else(|| copy.failure())?))).collect()
    }

    /// One sentence for each copy, for the person who watches the update.
    pub fn notes(&self) -> Vec<String> {
        let over = self.0.iter().filter(|copy| !copy.is_awaited());
        over.filter_map(|copy| copy.failure().or_else(|| copy.way_back())).chain(self.awaited()).collect()
    }
}
