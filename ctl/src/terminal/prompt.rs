//! Asks the user for input on the terminal: a yes/no answer, or a secret.

use super::{
    message::{Failure, FailureContext as _},
    out::Out,
    raw::RawMode,
    text::plain,
};
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

/// The maximum number of bytes to read for an answer. Every valid answer is shorter.
const ANSWER_BYTES_MAX: u64 = 1024;

/// Returns whether the user answers "yes" or "y". If `yes` is set (`--yes`), returns true without
/// asking. Otherwise, if there is no terminal, returns false without asking. Another thread reads
/// the answer, so that `disco` can do other work meanwhile, such as checking the time limits of a
/// running script.
///
/// # Errors
/// The terminal cannot be read.
pub async fn ask(out: Out, yes: bool, question: &str) -> Result<bool, Failure> {
    let question = plain(question);
    if yes {
        out.say(format!("{question} yes (--yes)"));
        return Ok(true);
    }
    if !io::stdin().is_terminal() {
        out.say(format!("{question} no (there is no terminal to prompt on; --yes answers yes)"));
        return Ok(false);
    }
    let answer = line(out, &format!("{question} [yes/no]")).await?;
    Ok(matches!(answer.to_lowercase().as_str(), "yes" | "y"))
}

/// Asks for a short line of text. Standard input must be a terminal.
///
/// # Errors
/// The terminal cannot be read.
pub async fn line(out: Out, question: &str) -> Result<String, Failure> {
    out.say(plain(question));
    let answer = smol::unblock(|| {
        let mut answer = String::new();
        io::Read::take(io::stdin().lock(), ANSWER_BYTES_MAX).read_line(&mut answer).map(|_| answer)
    });
    let answer = answer.await.context("cannot read the answer")?;
    Ok(answer.trim().to_owned())
}

/// Asks for a line of text without echoing it. Enter ends the line, backspace deletes one
/// character, and Ctrl-U deletes the whole line. Standard input must be a terminal.
///
/// # Errors
/// The user has pressed Ctrl-C or Ctrl-D, or the terminal cannot be read.
pub async fn hidden(out: Out, what: &str) -> Result<Vec<u8>, Failure> {
    let what = plain(what);
    let line = smol::unblock(move || {
        // Use raw mode, so that Ctrl-C cannot end `disco` while the terminal's echo is still turned
        // off.
        let _raw = RawMode::begin()?;
        out.ask(format!("{what} (not shown): "));
        let line = read_line(io::stdin().lock().bytes());
        out.ask("\r\n");
        line
    });
    let line = line.await.context("cannot read the answer")?;
    line.ok_or_else(|| Failure::negative("nothing was changed"))
}

/// Collects keystrokes until Enter. Returns `None` if the user pressed Ctrl-C or Ctrl-D, or the
/// input has ended.
fn read_line(keys: impl Iterator<Item = io::Result<u8>>) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    for key in keys {
        match key? {
            b'\r' | b'\n' => return Ok(Some(line)),
            // Ctrl-C, Ctrl-D
            3 | 4 => break,
            // Ctrl-U
            21 => line.clear(),
            // Backspace deletes one UTF-8 character, which may have several bytes. All but the
            // first of those bytes begin with the bits `10` (RFC 3629).
            8 | 127 => while line.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {},
            byte => line.push(byte),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_hidden_line_can_be_corrected_and_given_up() {
        let read = |keys: &str| {
            super::read_line(keys.bytes().map(Ok))
                .expect("the input can be read")
                .map(|line| String::from_utf8(line).unwrap())
        };
        assert_eq!(read("hünter\r").as_deref(), Some("hünter"));
        assert_eq!(read("wrong\x15hü\x7f\x7fx2\x082\n").as_deref(), Some("x2"));
        assert_eq!((read("abc\x03\r"), read("\x04"), read("abc")), (None, None, None));
    }
}
