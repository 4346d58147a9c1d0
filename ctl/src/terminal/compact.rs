//! Compact output for the everyday commands. Each step overwrites the terminal's last line, so only
//! results, questions and warnings remain. Pipes, `--json` and `--verbose` get every line.

use super::meter;
use std::{
    io::{IsTerminal as _, stdout},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

static IS_ON: AtomicBool = AtomicBool::new(false);

/// Turns compact output on, provided that all output goes to a terminal that can redraw a line.
pub fn turn_on() {
    IS_ON.store(stdout().is_terminal() && meter::can_draw(), Relaxed);
}

pub fn is_on() -> bool {
    IS_ON.load(Relaxed)
}

/// Reports a step of progress. In compact mode, `message` is shown on the last line until the next
/// output replaces it. Otherwise it is passed to `print`.
pub fn step(message: &str, print: impl FnOnce(&str)) {
    if is_on() { meter::show_line(message) } else { print(message) }
}
