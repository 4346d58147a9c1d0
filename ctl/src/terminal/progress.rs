//! Progress lines for commands that take a while.

use super::{out::Out, text::plain};
use std::io::{IsTerminal as _, stderr};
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

    /// ` 0.31s  instance i-1 started (127.80.3.1)`
    pub fn line(&self, words: impl AsRef<str>) {
        self.out.say(format!("{:5.2}s  {}", self.started.elapsed().as_secs_f64(), words.as_ref()));
    }
}

/// A status line that is redrawn in place during long work. If standard error is not a terminal, nothing is shown. Dropping the `Meter`
/// erases the line.
pub struct Meter {
    out: Out,
    is_on: bool,
}

impl Meter {
    pub fn new(out: Out) -> Meter {
        Meter { out, is_on: stderr().is_terminal() }
    }

    pub fn show(&self, words: &str) {
        if self.is_on {
            // ECMA-48: erases the rest of the line.
            self.out.ask(format!("\r{}\x1b[K", plain(words)));
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.show("");
    }
}
