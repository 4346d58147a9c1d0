//! Progress lines for commands that take a while.

use super::{compact, out::Out};
use std::time::Instant;

/// Prints what was done, with the time since the command started.
#[derive(Clone, Copy)]
pub struct Progress {
    started: Instant,
    out: Out,
}

impl Progress {
    pub fn new(out: Out) -> Progress {
        Progress { started: Instant::now(), out }
    }

    /// Reports a minor step. In compact output, the next line overwrites it.
    pub fn step(&self, words: impl AsRef<str>) {
        compact::step(words.as_ref(), |words| self.line(words));
    }

    /// Prints a line that stays, like ` 0.31s  instance i-1 started (127.80.3.1)`. Compact output
    /// omits the time.
    pub fn line(&self, words: impl AsRef<str>) {
        if compact::is_on() {
            return self.out.say(words);
        }
        self.out.say(format!("{:5.2}s  {}", self.started.elapsed().as_secs_f64(), words.as_ref()));
    }
}
