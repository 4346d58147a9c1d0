//! Limits how much a user's script may print, because a script in a loop prints ten thousand lines
//! a second.
//!
//! Only the first [`SCRIPT_CONSOLE_LINES_PER_SECOND_MAX`] lines of each second are shown, followed
//! by the number of dropped lines. Each run, which is one load of a module or one call of a
//! function, also has a limit on its total bytes.

use std::time::{Duration, Instant};

use disco_model::base::limits::{
    SCRIPT_CONSOLE_BYTES_MAX, SCRIPT_CONSOLE_LINE_BYTES_MAX, SCRIPT_CONSOLE_LINES_PER_SECOND_MAX,
};

const WINDOW: Duration = Duration::from_secs(1);

/// The output of one run.
#[derive(Debug, Default)]
pub(super) struct Console {
    /// When the current second began.
    window_start: Option<Instant>,
    /// The number of lines printed in the current second.
    lines_in_window: usize,
    /// The number of dropped lines that have not been reported yet.
    dropped: u64,
    bytes: usize,
    /// Whether the run has exceeded its limit in bytes.
    is_over_byte_limit: bool,
}

/// Lines to print, in order, each with its log level.
pub(super) type Lines = Vec<(&'static str, String)>;

impl Console {
    /// Applies the limits on a script's output to one line that the script prints at the time
    /// `now`, and returns the lines to show.
    ///
    /// The line is dropped if too many were printed in this second, or if the total output has
    /// become too large. The result may also have a warning about dropped lines.
    pub(crate) fn handle_line(
        &mut self,
        level: &'static str,
        mut text: String,
        now: Instant,
    ) -> Lines {
        let mut lines = Lines::new();

        // Start a new second, and report the lines that the previous second dropped.
        if self.window_end().is_none_or(|end| now >= end) {
            if !self.is_over_byte_limit {
                lines.extend(self.take_dropped_lines_warning());
            }
            self.window_start = Some(now);
            self.lines_in_window = 0;
        }

        if self.is_over_byte_limit || self.lines_in_window == SCRIPT_CONSOLE_LINES_PER_SECOND_MAX {
            self.dropped += 1;
            return lines;
        }

        truncate(&mut text, SCRIPT_CONSOLE_LINE_BYTES_MAX);
        self.lines_in_window += 1;
        self.bytes += text.len();
        if self.bytes > SCRIPT_CONSOLE_BYTES_MAX {
            self.is_over_byte_limit = true;
            self.dropped += 1;
            lines.push((
                "warn",
                format!(
                    "… more than {} KiB were printed: the rest of this run's output is dropped",
                    SCRIPT_CONSOLE_BYTES_MAX / 1024
                ),
            ));
        } else {
            lines.push((level, text));
        }
        lines
    }

    /// Returns the time at which `handle_tick` will have a line to print.
    pub(super) fn poll_deadline(&self) -> Option<Instant> {
        if self.dropped > 0 && !self.is_over_byte_limit { self.window_end() } else { None }
    }

    /// Returns the warning about dropped lines, if the second in which they were dropped is over.
    pub(crate) fn handle_tick(&mut self, now: Instant) -> Lines {
        if self.poll_deadline().is_some_and(|at| now >= at) {
            self.take_dropped_lines_warning()
        } else {
            Lines::new()
        }
    }

    /// Ends this run, so that the next one starts with fresh limits. Returns a last warning about
    /// dropped lines, if there are any.
    pub(super) fn finish(&mut self) -> Lines {
        let last = self.take_dropped_lines_warning();
        *self = Console::default();
        last
    }

    fn window_end(&self) -> Option<Instant> {
        self.window_start.map(|start| start + WINDOW)
    }

    fn take_dropped_lines_warning(&mut self) -> Lines {
        match std::mem::take(&mut self.dropped) {
            0 => Lines::new(),
            1 => vec![("warn", "… 1 line dropped".to_owned())],
            n => vec![("warn", format!("… {} lines dropped", thousands(n)))],
        }
    }
}

/// If the text is longer than `bytes_max` bytes, cuts it to at most that length and appends `…`.
pub(super) fn truncate(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        let mut end = bytes_max;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push('…');
    }
}

/// Formats a number with separators, for example 9,800.
fn thousands(n: u64) -> String {
    let digits = n.to_string();
    let mut text = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_lines_are_replaced_by_their_number() {
        let mut console = Console::default();
        let start = Instant::now();
        let shown: usize =
            (0..10_000).map(|i| console.handle_line("log", format!("line {i}"), start).len()).sum();
        assert_eq!(shown, SCRIPT_CONSOLE_LINES_PER_SECOND_MAX);
        assert_eq!(console.handle_tick(start + WINDOW / 2), Lines::new());
        assert_eq!(console.poll_deadline(), Some(start + WINDOW));
        assert_eq!(
            console.handle_tick(start + WINDOW),
            [("warn", "… 9,800 lines dropped".to_owned())]
        );
        assert_eq!(
            console.handle_line("log", "again".into(), start + WINDOW),
            [("log", "again".to_owned())]
        );
        assert_eq!(console.finish(), Lines::new());
    }

    #[test]
    fn the_bytes_of_a_run_and_of_a_line_are_limited() {
        let mut console = Console::default();
        let mut now = Instant::now();
        let mut bytes = 0;
        for _ in 0..1000 {
            now += WINDOW;
            for (level, text) in
                console.handle_line("log", "ü".repeat(SCRIPT_CONSOLE_LINE_BYTES_MAX), now)
            {
                bytes += if level == "log" { text.len() } else { 0 };
            }
        }
        assert!(
            bytes <= SCRIPT_CONSOLE_BYTES_MAX && bytes > SCRIPT_CONSOLE_BYTES_MAX / 2,
            "{bytes}"
        );
        assert!(console.finish()[0].1.ends_with("lines dropped"));
        assert_eq!(console.handle_line("log", "next run".into(), now).len(), 1);
    }
}
