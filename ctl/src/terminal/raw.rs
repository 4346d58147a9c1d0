//! The terminal in raw mode: `disco` receives every keystroke, even Ctrl-C, and can pass it on to a
//! remote program.

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use std::io::{self, IsTerminal, stdin, stdout};

/// Keeps the terminal in raw mode. Dropping this value restores the previous settings.
pub struct RawMode(Termios);

impl RawMode {
    /// # Errors
    /// Standard input is not a terminal.
    pub fn begin() -> io::Result<RawMode> {
        let before = tcgetattr(stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw)?;
        Ok(RawMode(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

/// Rows and columns of the terminal; `None` if standard input or output is not a terminal.
pub fn size() -> Option<(u32, u32)> {
    if stdin().is_terminal() { window() } else { None }
}

/// Rows and columns of the terminal that shows standard output; `None` if standard output is not a
/// terminal.
pub fn window() -> Option<(u32, u32)> {
    let size = tcgetwinsize(stdout()).ok()?;
    Some((size.ws_row.into(), size.ws_col.into()))
}
