//! Keeps a repeated `disco bootstrap` from silently undoing a `disco scale`.
//!
//! For example, the setup script client.js calls `cluster.scale(3)`, and somebody later runs
//! `disco scale 5`. The next bootstrap should ask before it removes two nodes.

use crate::{
    folder::journal::JournalEntryKind,
    project::Project,
    terminal::{message::Failure, prompt::ask},
};

/// Returns the journal's step name for the argument of a call of `cluster.scale()`. `position`
/// counts the calls in client.js from 1.
fn call_step(position: u32) -> String {
    format!("scale: call {position}")
}

impl Project {
    /// Returns the numbers that client.js has passed to `cluster.scale()`, in the order of its
    /// calls.
    fn recorded_scales(&mut self) -> Result<Vec<u32>, Failure> {
        let journal = &self.settled()?.journal;
        let number = |position| journal.result_of(&call_step(position))?.parse::<u32>().ok();
        Ok((1..).map_while(number).collect())
    }

    /// Returns the number of nodes to scale to, when client.js asks for `requested` and the cluster
    /// maintains `current`. Asks before removing nodes, because somebody may have added them with
    /// `disco scale`, and returns `current` if the user declines. There is no question if the user
    /// has just edited the number in client.js.
    pub(super) async fn confirm_rescale(
        &mut self,
        step: &str,
        requested: u32,
        current: u32,
        yes: bool,
    ) -> Result<u32, Failure> {
        // The folder's journal lists the numbers that client.js has requested in earlier runs. If
        // `requested` is not among them, the user has edited the script.
        let mut recorded = self.recorded_scales()?;
        // Earlier releases kept no such list. They stored one number, as the result of the
        // journal's entry `step`.
        if recorded.is_empty() {
            let result = self.settled()?.journal.result_of(step);
            recorded.extend(result.and_then(|number| number.parse::<u32>().ok()));
        }
        let is_edited = !recorded.is_empty() && !recorded.contains(&requested);
        if requested >= current || is_edited {
            return Ok(requested);
        }
        let question = format!(
            "The cluster was scaled to {current} nodes, but client.js says scale({requested}). \
             Remove {} of them?",
            current - requested
        );
        if ask(self.out, yes, &question).await? {
            return Ok(requested);
        }
        self.progress.line(format!(
            "the cluster keeps {current} nodes; write scale({current}) in client.js, or run `disco \
             scale {requested}`"
        ));
        Ok(current)
    }

    /// Records in the journal the number that this call of `cluster.scale()` has passed, so that a
    /// later bootstrap can tell whether client.js was edited.
    pub(super) fn record_scale(&mut self, requested: u32) -> Result<(), Failure> {
        self.scale_calls += 1;
        let recorded = self.recorded_scales()?;
        if recorded.contains(&requested) {
            return Ok(());
        }

        // The records are read up to the first gap, so leave none, even if earlier calls of this
        // run have recorded nothing.
        let first_free = u32::try_from(recorded.len() + 1).unwrap_or(u32::MAX);
        let step = call_step(self.scale_calls.min(first_free));
        self.note(JournalEntryKind::Done { step, result: requested.to_string() })
    }
}
