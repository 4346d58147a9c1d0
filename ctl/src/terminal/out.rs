//! Writes data to stdout and human-readable messages to stderr, so that a pipe gets only the data.

use crate::terminal::message::{Exit, Failure};
use crate::terminal::redact;
use crate::terminal::text::{Paint, harmless};
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Clone, Copy)]
pub struct Out {
    pub json: bool,
    /// Colours for stdout.
    pub paint: Paint,
}

impl Out {
    pub fn new(json: bool) -> Out {
        Out { json, paint: Paint::stdout() }
    }

    /// Writes the result of the command. If the reader has closed the pipe (`disco events | head`),
    /// the process exits without an error.
    ///
    /// # Errors
    /// Stdout cannot be written.
    pub fn data(&self, bytes: impl AsRef<[u8]>) -> Result<(), Failure> {
        if super::compact::is_on() {
            super::meter::erase();
        }
        let mut stdout = io::stdout().lock();
        match stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()) {
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => {
                std::process::exit(Exit::Done.code().into())
            }
            Err(e) => Err(Failure::error("cannot write to standard output").caused_by(&e)),
            Ok(()) => Ok(()),
        }
    }

    /// Writes one JSON document over several lines, for commands that print once.
    ///
    /// # Errors
    /// Stdout cannot be written.
    pub fn document(&self, value: &serde_json::Value) -> Result<(), Failure> {
        self.data(format!("{value:#}\n"))
    }

    /// Writes one JSON document on one line, for commands that keep printing.
    ///
    /// # Errors
    /// Stdout cannot be written.
    pub fn line(&self, value: &serde_json::Value) -> Result<(), Failure> {
        self.data(format!("{value}\n"))
    }

    /// Writes a human-readable message to stderr, without secrets, and without escape sequences
    /// other than our colours. Write errors are ignored.
    pub fn say(&self, words: impl AsRef<str>) {
        write_line(&redact::message(words.as_ref()));
    }

    /// Writes a prompt to stderr, without ending the line. Unlike `say`, this removes neither
    /// secrets nor escape sequences.
    pub fn ask(&self, words: impl AsRef<str>) {
        super::meter::erase();
        let _ = write!(io::stderr().lock(), "{}", words.as_ref());
    }

    /// Prints a failure to stderr. With `--json`, also prints it there as one line of JSON. That
    /// line does not go to stdout, where scripts would mistake it for the command's result.
    pub fn complain(&self, failure: &Failure) {
        super::meter::erase();
        let _ =
            io::stderr().lock().write_all(with_flags(&failure.render(Paint::stderr())).as_bytes());
        if self.json {
            write_line(&failure.json().to_string());
        }
    }
}

fn write_line(words: &str) {
    super::meter::erase();
    let _ = writeln!(io::stderr().lock(), "{}", harmless(&with_flags(words), Paint::stderr()));
}

static IS_LOCAL_RUN: AtomicBool = AtomicBool::new(false);

/// From now on, the commands that messages suggest have `--local`. Without it, they would go to
/// the folder's server.
pub fn suggest_local_commands() {
    IS_LOCAL_RUN.store(true, Ordering::Relaxed);
}

/// If this command runs with `--local`, adds that flag to the `disco` commands that `message`
/// suggests. Without it, they would act on the project's server instead of this machine.
pub fn with_flags(message: &str) -> String {
    if !IS_LOCAL_RUN.load(Ordering::Relaxed) {
        return message.to_owned();
    }
    let message = message.replace("| disco image ", "| disco --local image ");
    let message = message.replace("| disco secret ", "| disco --local secret ");
    let mut parts = message.split("`disco ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for rest in parts {
        let needs_no_flag =
            ["--local", "init", "connect", "restore"].iter().any(|it| rest.starts_with(it));
        text += if needs_no_flag { "`disco " } else { "`disco --local " };
        text += rest;
    }
    text
}

/// Milliseconds since 1970.
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX))
}
