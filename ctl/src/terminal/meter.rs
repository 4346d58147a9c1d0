//! A progress bar in the last line of the terminal. If standard error is no terminal, nothing is
//! shown.

use super::{live::cut, text::plain};
use std::{
    io::{IsTerminal as _, Write as _, stderr},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

const CELLS: u64 = 20;
/// The length of the block that moves if the amount of work is unknown.
const BLOCK: u64 = 4;
const STEP_MS: u64 = 250;

/// Whether the last line has a bar, which any message must erase first.
static IS_DRAWN: AtomicBool = AtomicBool::new(false);

/// A progress bar on the terminal's last line. Dropping this value erases it.
pub struct ProgressBar {
    started: Instant,
    is_on: bool,
}

impl Default for ProgressBar {
    fn default() -> ProgressBar {
        ProgressBar { started: Instant::now(), is_on: can_draw() }
    }
}

impl ProgressBar {
    pub fn unless(mut self, is_off: bool) -> ProgressBar {
        self.is_on &= !is_off;
        self
    }

    /// Draws the bar, followed by `words`. `part` has the amounts done and in total, if known.
    pub fn show(&self, words: &str, part: Option<(u64, u64)>) {
        if self.is_on {
            let bar = bar(part, self.started.elapsed().as_millis() as u64);
            show_line(&format!("{bar} {words}"));
        }
    }

    /// Shows a moving bar until the work is done.
    pub async fn during<T>(&self, words: &str, work: impl Future<Output = T>) -> T {
        let moving = async {
            loop {
                async_io::Timer::after(Duration::from_millis(STEP_MS)).await;
                self.show(words, None);
            }
        };
        futures_lite::future::or(work, moving).await
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        erase();
    }
}

pub(super) fn can_draw() -> bool {
    stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|kind| kind != "dumb")
}

/// Draws `line` over the terminal's last line, on standard error.
pub(super) fn show_line(line: &str) {
    let columns = rustix::termios::tcgetwinsize(stderr())
        .ok()
        .map(|size| size.ws_col)
        .filter(|columns| *columns > 1)
        .unwrap_or(80);

    // Cut the line to the terminal's width, because a wrapped line cannot be overwritten.
    draw(&cut(&plain(line), usize::from(columns) - 1));
}

pub fn erase() {
    if IS_DRAWN.load(Relaxed) {
        draw("");
    }
}

fn draw(line: &str) {
    IS_DRAWN.store(!line.is_empty(), Relaxed);
    // ECMA-48: erases the rest of the line.
    let _ = stderr().write_all(format!("\r{line}\x1b[K").as_bytes());
}

/// Formats a progress bar. If `progress`, the amounts done and in total, is known, the bar shows a
/// percentage. Otherwise a block bounces from end to end, next to the elapsed seconds.
fn bar(progress: Option<(u64, u64)>, elapsed_ms: u64) -> String {
    let (filled, figure) = match progress
        .filter(|(_, total)| *total > 0)
        .map(|(done, total)| done.min(total) * 100 / total)
    {
        Some(percent) => (0..percent * CELLS / 100, format!("{percent:3} %")),
        None => {
            let travel = CELLS - BLOCK;
            // The step counter cycles through `0..2 * travel`. The position rises from 0 to
            // `travel` in the first half of that cycle, and falls back in the second.
            let position = travel - (elapsed_ms / STEP_MS % (2 * travel)).abs_diff(travel);
            (position..position + BLOCK, format!("{:3} s", elapsed_ms / 1000))
        }
    };
    format!(
        "[{}] {figure}",
        (0..CELLS).map(|cell| if filled.contains(&cell) { '=' } else { ' ' }).collect::<String>()
    )
}
