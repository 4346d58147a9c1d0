//! The messages that tell people why a command failed.
//!
//! A message has three kinds of lines: `error:` says what failed, `caused by:` says why (each cause
//! explains the line above it), and `hint:` says what to do next. All of them are sentences written
//! for people, never the debug output of a value. They may quote any input: `redact` removes
//! secrets when a message is shown.

use super::{
    redact,
    text::{Paint, harmless},
};
use disco_model::{
    base::{codes::CodeWithFields, error_chain::with_causes},
    refusal::RefusalReason,
};
use proto::wire::refusal::RefusalCode;
use std::{error::Error, fmt::Write as _};

/// The exit status of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Done,
    /// The result is negative: not found, unhealthy, refused or unreachable.
    No,
    /// An error occurred, or the command line was wrong.
    Broke,
    /// `plan` found changes.
    Changes,
    /// The exit code of a program that `disco exec` or `disco run` has run.
    Program(u8),
}

impl Exit {
    pub fn code(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::No => 1,
            // For `plan`, 2 means "there are changes", so that command uses `Failure::into_no` to
            // exit with 1 on errors.
            Exit::Broke | Exit::Changes => 2,
            Exit::Program(code) => code,
        }
    }
}

/// Why a command failed, and the exit status for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    what: String,
    causes: Vec<String>,
    hint: Option<String>,
    exit: Exit,
    /// `None`: the code is `failed`.
    code: Option<Box<ErrorCode>>,
}

/// The machine-readable part of a failure, which `--json` prints so that scripts need not parse the
/// message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorCode {
    /// One of [`OWN_CODES`], or the code of a refusal.
    pub code: String,
    pub reason: Option<CodeWithFields>,
}

/// The error codes that `disco` assigns itself, as opposed to those in the cluster's refusals.
pub const OWN_CODES: [&str; 7] =
    ["failed", "usage", "no_cluster", "unanswered", "interrupted", "second_writer", "at_docker"];

impl ErrorCode {
    pub fn own(code: &'static str) -> ErrorCode {
        debug_assert!(OWN_CODES.contains(&code) || disco_model::refusal::CODES.contains(&code));
        ErrorCode { code: code.into(), reason: None }
    }

    /// Derives the machine-readable error code for `--json` from a failed gRPC call. Uses the code
    /// that the cluster attached to its refusal. Without one, the code says that the node is too
    /// old to know the call, that it did not answer, or only that the call failed.
    pub fn of(status: &tonic::Status) -> ErrorCode {
        match proto::wire::refusal::code_of(status) {
            "" if status.code() == tonic::Code::Unimplemented => ErrorCode::own("too_old"),
            "" if proto::TransportError::of(status).is_some() => ErrorCode::own("unanswered"),
            "" => ErrorCode::own("failed"),
            code => {
                ErrorCode { code: code.into(), reason: proto::wire::refusal::reason_of(status) }
            }
        }
    }
}

impl Failure {
    /// A negative result; see [`Exit::No`].
    pub fn negative(what: impl Into<String>) -> Failure {
        Failure { what: what.into(), causes: Vec::new(), hint: None, exit: Exit::No, code: None }
    }

    /// An error or a wrong command line; see [`Exit::Broke`].
    pub fn error(what: impl Into<String>) -> Failure {
        Failure { exit: Exit::Broke, ..Failure::negative(what) }
    }

    pub fn because(mut self, cause: impl Into<String>) -> Failure {
        self.causes.push(cause.into());
        self
    }

    /// Adds an error and all its sources as causes. Skips any cause that would only repeat the
    /// previous line.
    pub fn caused_by(mut self, error: &(dyn Error + '_)) -> Failure {
        let mut next = Some(error);
        while let Some(error) = next {
            let line = error.to_string();
            if self.causes.last().unwrap_or(&self.what) != &line {
                self.causes.push(line);
            }
            next = error.source();
        }
        self
    }

    pub fn coded(self, code: ErrorCode) -> Failure {
        Failure { code: Some(Box::new(code)), ..self }
    }

    /// Sets the code `not_found`, and its `reason`. Use this if `disco` itself finds that a name is
    /// unknown, so that scripts get the same codes as from the cluster's refusal.
    pub fn not_found(self, reason: Option<RefusalReason>) -> Failure {
        self.coded(ErrorCode {
            code: RefusalCode::NotFound.as_str().into(),
            reason: reason.map(|reason| reason.coded()),
        })
    }

    pub fn is_not_found(&self) -> bool {
        self.code.as_ref().is_some_and(|code| code.code == RefusalCode::NotFound.as_str())
    }

    pub fn is_stale_plan(&self) -> bool {
        let reason = self.code.as_ref().and_then(|code| RefusalReason::read(code.reason.as_ref()?));
        matches!(reason, Some(RefusalReason::StalePlan { .. }))
    }

    /// Adds the cause and the code of a failed call.
    pub fn because_of(self, status: &tonic::Status) -> Failure {
        self.because(status.message()).coded(ErrorCode::of(status))
    }

    /// Returns the failure as the JSON document that `--json` prints, with secrets redacted.
    pub fn json(&self) -> serde_json::Value {
        let reason = self.code.as_ref().and_then(|code| code.reason.as_ref());
        let mut document = serde_json::json!({ "error": {
            "code": self.code.as_ref().map_or("failed", |code| code.code.as_str()),
            "reason": reason.map(|reason| &reason.code),
            "fields": proto::wire::coded::fields_json(reason.map_or(&[][..], |reason| &reason.fields[..])),
            "message": self.in_one_line(),
            "hint": self.hint,
        } });
        redact_strings(&mut document);
        document
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = Some(hint.into());
        self
    }

    /// Changes the exit status to 1, for commands in which 2 has another meaning (`plan`).
    pub fn into_no(self) -> Failure {
        Failure { exit: Exit::No, ..self }
    }

    /// Wraps this failure in a new one with the message `what`. The old message becomes the first
    /// cause.
    pub fn inside(mut self, what: impl Into<String>) -> Failure {
        let cause = std::mem::replace(&mut self.what, what.into());
        self.causes.insert(0, cause);
        self
    }

    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// The text of the first line, without `error:`.
    pub fn what(&self) -> &str {
        &self.what
    }

    /// The text of the hint.
    pub fn remedy(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// The message and its causes joined into one line, for use in progress lines and in exceptions
    /// thrown to a script.
    pub fn in_one_line(&self) -> String {
        let mut line = self.what.clone();
        for cause in &self.causes {
            line.push_str(": ");
            line.push_str(cause);
        }
        redact::error(&line)
    }

    /// Shortens the name of `service` in this failure, which the cluster has worded.
    pub fn with_shown_name(mut self, service: &str) -> Failure {
        for text in self.causes.iter_mut().chain([&mut self.what]) {
            *text = super::names::within(text, &[service.to_owned()]);
        }
        self
    }

    /// Formats the failure for the terminal, as `error:`, `caused by:` and `hint:` lines that each
    /// end with a newline. If a part has several lines, like a stack trace, the later ones are
    /// indented.
    pub fn render(&self, paint: Paint) -> String {
        let mut text = String::new();
        let mut append = |label: String, content: &str, margin: &str| {
            // The content may quote files or other programs, so remove secrets and escape
            // sequences.
            let content = redact::error(content);
            let mut parts = content.trim_end().lines().map(|part| harmless(part, Paint::off()));
            let _ = writeln!(text, "{label} {}", parts.next().unwrap_or_default());
            for part in parts {
                let _ = writeln!(text, "{margin}{part}");
            }
        };
        append(paint.red("error:"), &self.what, "  ");
        for cause in &self.causes {
            append(format!("  {}", paint.dim("caused by:")), cause, "    ");
        }
        if let Some(hint) = &self.hint {
            append(paint.green("hint:"), hint, "  ");
        }
        text
    }
}

fn redact_strings(value: &mut serde_json::Value) {
    match value {
        serde_json::Value::String(text) => *text = redact::error(text),
        serde_json::Value::Array(values) => values.iter_mut().for_each(redact_strings),
        serde_json::Value::Object(fields) => fields.values_mut().for_each(redact_strings),
        _ => {}
    }
}

/// An error that can be the cause of a [`Failure`]. The error's type decides the failure's exit
/// status, code and hint.
pub trait IntoFailure {
    /// Turns the error into a failure with the first line `what`.
    fn into_failure(self, what: String) -> Failure;
}

impl IntoFailure for Failure {
    fn into_failure(self, what: String) -> Failure {
        self.inside(what)
    }
}

impl IntoFailure for std::io::Error {
    fn into_failure(self, what: String) -> Failure {
        Failure::error(what).caused_by(&self)
    }
}

/// Adds to a result's error the line that says what has failed.
pub trait FailureContext<T> {
    /// Turns the error into a failure with the first line `what`, for example "cannot list nodes".
    fn context(self, what: &str) -> Result<T, Failure>;

    /// Like [`FailureContext::context`], but formats the line only if there is an error.
    fn with_context(self, what: impl FnOnce() -> String) -> Result<T, Failure>;
}

impl<T, E: IntoFailure> FailureContext<T> for Result<T, E> {
    fn context(self, what: &str) -> Result<T, Failure> {
        self.with_context(|| what.to_owned())
    }

    fn with_context(self, what: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| error.into_failure(what()))
    }
}

/// Why a program that a command runs, such as `tar` or `docker`, has failed. [`Failure::because`]
/// shows it on one line.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    #[error("cannot run {program}")]
    Start { program: String, source: std::io::Error },
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The program's exit status or error output, as text for the user.
    #[error("{0}")]
    Other(String),
}

impl From<String> for ProgramError {
    fn from(why: String) -> ProgramError {
        ProgramError::Other(why)
    }
}

impl From<ProgramError> for String {
    fn from(error: ProgramError) -> String {
        with_causes(&error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_reads_as_error_causes_hint() {
        let failure = Failure::negative("cannot place service `web`")
            .because("no node has 512 MiB free (most is 384 MiB, on `n2`)")
            .hint("lower `memory`, or add a machine with `disco scale 4`");
        assert_eq!(
            failure.render(Paint::off()),
            "error: cannot place service `web`\n  caused by: no node has 512 MiB free (most is \
             384 MiB, on `n2`)\nhint: lower `memory`, or add a machine with `disco scale 4`\n"
        );
        assert_eq!(failure.exit(), Exit::No);
    }

    #[test]
    fn every_source_of_an_error_is_a_line_and_none_twice() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot read ca.crt")]
        struct Outer(#[source] std::io::Error);
        let failure = Failure::error("cannot read ca.crt")
            .caused_by(&Outer(std::io::Error::other("the disk is broken")));
        assert_eq!(
            failure.render(Paint::off()),
            "error: cannot read ca.crt\n  caused by: the disk is broken\n"
        );
        assert_eq!(failure.in_one_line(), "cannot read ca.crt: the disk is broken");
    }

    #[test]
    fn context_becomes_the_first_line_and_keeps_the_exit_status_and_the_hint() {
        let refused = Err::<(), _>(Failure::negative("it is in use").hint("stop `web`"));
        assert_eq!(
            refused.context("cannot remove `data`"),
            Err(Failure::negative("cannot remove `data`")
                .because("it is in use")
                .hint("stop `web`"))
        );

        let unreadable = Err::<(), _>(std::io::Error::other("the disk is broken"));
        assert_eq!(
            unreadable.context("cannot read ca.crt"),
            Err(Failure::error("cannot read ca.crt").because("the disk is broken"))
        );
    }

    #[test]
    fn no_line_of_a_failure_passes_an_escape_sequence_on() {
        let failure = Failure::error("a\x1b]0;T\x07").because("b\r\n\x1b[2J").hint("\x1b[31mc");
        assert_eq!(
            failure.render(Paint::off()),
            "error: a?]0;T?\n  caused by: b\n    ?[2J\nhint: ?[31mc\n"
        );
    }

    #[test]
    fn a_stack_trace_stays_under_its_cause() {
        let failure =
            Failure::error("client.js failed").because("TypeError: x\nat init (client.js:3)\n");
        assert_eq!(
            failure.render(Paint::off()),
            "error: client.js failed\n  caused by: TypeError: x\n    at init (client.js:3)\n"
        );
    }
}
