//! Limits the memory and time spent on reading one stack.
//!
//! Aliases, variables and `include` can each expand a few lines into gigabytes, and their effects
//! multiply. Separate limits would multiply too, so every costly step is charged to one shared
//! budget before it runs.

use std::cell::Cell;

const BYTES_MAX: usize = 32 << 20;
/// The most entries of a list or a map, and the most variables of a file.
pub(crate) const ENTRIES_MAX: usize = 4_096;
/// The fixed number of bytes that is charged for each value, in addition to its text.
pub(crate) const VALUE_BYTES: usize = 128;

/// Counts the work done while reading one stack. Memory and time are both measured in bytes.
#[derive(Debug, Default)]
pub(crate) struct SizeBudget {
    spent: Cell<usize>,
}

impl SizeBudget {
    /// Charges `bytes` to the budget, which limits the work of reading one stack.
    ///
    /// # Errors
    /// The budget is used up. The message has no file and line; the caller adds them.
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), String> {
        self.spent.set(self.spent.get().saturating_add(bytes));
        if self.spent.get() <= BYTES_MAX {
            return Ok(());
        }
        let mib = BYTES_MAX >> 20;
        Err(format!(
            "the stack grows to more than {mib} MiB with its aliases, variables, files and ports; \
             make several stacks of it"
        ))
    }
}
