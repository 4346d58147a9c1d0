//! Defines the safety checks of a plan, called guards, and their severity in each command. The
//! severity and the kind of caller decide whether a command continues, asks or refuses.

use crate::{cluster::version::is_commit, terminal::message::Failure};
use proto::v1;
use serde::Serialize;
use std::io::{IsTerminal as _, stdin};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Command {
    /// Also `plan`, and a deploy from git.
    #[default]
    Apply,
    /// Also the services that a `run` needs.
    Up,
    /// The `up` that has made the cluster, or that takes a stack over from Docker.
    FirstUp,
    Run,
    Build,
    Rollback,
    Bootstrap,
    /// The project has no services yet.
    FirstBootstrap,
    Restore,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    Terminal,
    YesAtTerminal,
    Yes,
    #[default]
    Script,
    /// The task of `cluster.deploy`.
    Commit,
}

impl Caller {
    pub fn detect(yes: bool) -> Caller {
        match (yes, stdin().is_terminal()) {
            (true, _) if is_commit() => Caller::Commit,
            (true, true) => Caller::YesAtTerminal,
            (true, false) => Caller::Yes,
            (false, true) => Caller::Terminal,
            (false, false) => Caller::Script,
        }
    }

    pub fn says_yes(self) -> bool {
        !matches!(self, Caller::Terminal | Caller::Script)
    }
}

/// Identifies the safety check that raised a concern. docs/reference/questions.md explains each
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Guard {
    Notice,
    Update,
    SecretChanged,
    MajorChange,
    DataAtRisk,
    VariableCleared,
    SecretsNotCompared,
    PublicPort,
    UnseenVersion,
    TagMoved,
    NodeBuild,
    Rollback,
    RegistryLogin,
    FilesOverwritten,
    ScriptFailed,
    Unprotected,
    SecondWriter,
    SideEffect,
    OlderImage,
    Restore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    Note,
    /// Asks only on a terminal. A script continues, even without `--yes`.
    TerminalQuestion,
    Question,
    /// Needs its own answer or flag. Neither `--yes` nor confirming the plan is enough.
    Flag,
    Refusal,
}

impl Guard {
    /// Returns the guard's severity in `command`, or `None` if the guard does not apply to it.
    pub fn level(self, command: Command) -> Option<Level> {
        use {Command::*, Level::*};
        let is_in = |commands: &[Command]| commands.contains(&command);
        let asks_always = is_in(&[Apply, Rollback, Bootstrap]);
        let is_up = is_in(&[Up, FirstUp]);

        let level = match self {
            Guard::Notice => Note,
            Guard::Update | Guard::SecretChanged if asks_always => Question,
            Guard::Update if is_up => Note,
            Guard::SecretChanged if is_up => TerminalQuestion,
            Guard::MajorChange | Guard::DataAtRisk if asks_always || command == Up => Question,
            Guard::MajorChange if command == FirstUp => Note,
            Guard::DataAtRisk if is_in(&[FirstUp, FirstBootstrap]) => Note,
            Guard::VariableCleared | Guard::SecretsNotCompared => match command {
                Apply | Up | FirstUp | Bootstrap => Question,
                FirstBootstrap => Note,
                _ => return None,
            },
            Guard::PublicPort | Guard::UnseenVersion if asks_always || is_up => TerminalQuestion,
            Guard::PublicPort | Guard::UnseenVersion if command == FirstBootstrap => Note,
            Guard::TagMoved if command == Up => TerminalQuestion,
            Guard::NodeBuild if is_in(&[Apply, Up, Run, Build]) => Question,
            Guard::Rollback if command == Rollback => Question,
            Guard::RegistryLogin if is_in(&[Apply, Up, FirstUp, Run, Build]) => Flag,
            Guard::FilesOverwritten if is_in(&[Apply, Up, FirstUp]) => Flag,
            // Whoever rolls back is in trouble already, and must get on without a plan.
            Guard::ScriptFailed if is_in(&[Rollback, FirstBootstrap, Restore]) => Note,
            Guard::ScriptFailed => Refusal,
            Guard::Unprotected if !is_in(&[Build, Rollback, Restore]) => Refusal,
            Guard::SecondWriter if !is_in(&[Build, Restore]) => Refusal,
            Guard::SideEffect if is_in(&[Up, FirstUp, Bootstrap, FirstBootstrap]) => Refusal,
            Guard::OlderImage | Guard::Restore if command == Restore => Question,
            _ => return None,
        };
        Some(level)
    }

    pub fn concern(self, command: Command, message: Message) -> Option<Concern> {
        Some(Concern { guard: self, level: self.level(command)?, message })
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Concern {
    pub guard: Guard,
    pub level: Level,
    pub message: Message,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// A line in the list of changes.
    Line(v1::PlannedChange),
    /// Shown before that list, as `subject: detail`.
    Remark(v1::PlannedChange),
    Warning(String),
    /// Not printed, because the plan's confirmation prompt already covers it.
    Implied(&'static str),
    /// A separate question, asked before the plan's confirmation prompt.
    Question(String),
    Failure(Failure),
}

impl Message {
    pub fn text(&self) -> String {
        match self {
            Message::Line(line) | Message::Remark(line) => {
                format!("{}: {}", line.subject, line.detail)
            }
            Message::Warning(text) | Message::Question(text) => text.clone(),
            Message::Implied(text) => (*text).to_owned(),
            Message::Failure(failure) => failure.in_one_line(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    NotNeeded,
    Yes,
    Ask,
    No,
    /// The command is refused without a prompt, even with `--yes`.
    Refused,
}

impl Concern {
    pub fn answer(&self, caller: Caller) -> Answer {
        let has_own_question = matches!(self.message, Message::Question(_));
        match (self.level, caller) {
            (Level::TerminalQuestion | Level::Question, Caller::Terminal) => Answer::Ask,
            (Level::Note | Level::TerminalQuestion, _) => Answer::NotNeeded,
            (Level::Question, Caller::Script) => Answer::No,
            (Level::Question, _) => Answer::Yes,
            (Level::Flag, Caller::Terminal | Caller::YesAtTerminal) if has_own_question => {
                Answer::Ask
            }
            (Level::Flag | Level::Refusal, _) => Answer::Refused,
        }
    }
}
