//! Defines the safety checks that run on a plan of changes before it is deployed. A `Guard` names
//! one check, and a `Concern` is something that a check has found.

use crate::{cluster::version::is_commit, terminal::message::Failure};
use proto::v1;
use serde::Serialize;
use std::io::{IsTerminal as _, stdin};

/// The command whose plan is being reviewed. It decides how severe each finding is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Command {
    /// `disco apply`. Also used for `disco plan`, and for a deploy from git.
    #[default]
    Apply,
    /// `disco up`. Also used when `disco run` starts the services that it depends on.
    Up,
    /// The `up` that has made the cluster, or that takes a stack over from Docker.
    FirstUp,
    Run,
    Build,
    Rollback,
    Bootstrap,
    /// `disco bootstrap` for a project that has no services yet.
    FirstBootstrap,
    Restore,
}

impl Command {
    /// Returns whether this is `disco up`, including the run that creates the cluster.
    pub fn is_up(self) -> bool {
        matches!(self, Command::Up | Command::FirstUp)
    }
}

/// Who runs the command, which decides whether a question can be asked or is already answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// A person at a terminal, without `--yes`.
    Terminal,
    /// A person at a terminal, with `--yes`.
    YesAtTerminal,
    Yes,
    /// No terminal and no `--yes`, so nobody can confirm anything.
    #[default]
    Script,
    /// The task in the cluster that deploys commits from git, as set up by `cluster.deploy`.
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
    PublicPort,
    UnseenVersion,
    NodeBuild,
    Rollback,
    RegistryLogin,
    FilesOverwritten,
    UndeployedFiles,
    OptionsReset,
    ScriptFailed,
    Unprotected,
    SecondWriter,
    FirewallFull,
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
    /// Returns how severely `command` treats a finding of this safety check, or `None` if it
    /// ignores the check. Each row of the table reads `(check, commands) => level`.
    ///
    /// | level | effect |
    /// |---|---|
    /// | `Note` | is only shown |
    /// | `TerminalQuestion` | asks a user at a terminal; scripts continue |
    /// | `Question` | also stops scripts that lack `--yes` |
    /// | `Flag` | asks separately, and `--yes` does not answer it; a dedicated flag does |
    /// | `Refusal` | always stops the command |
    ///
    /// `apply` confirms every change, whereas `up`, like Compose, makes routine changes without
    /// asking. `FirstUp` and `FirstBootstrap` stand for `up` and `bootstrap` when they deploy a
    /// project for the first time. There is little to break then, so several questions become
    /// notes.
    pub fn level(self, command: Command) -> Option<Level> {
        use {Command::*, Guard as G, Level::*};
        Some(match (self, command) {
            // General information, such as a price.
            (G::Notice, _) => Note,
            // A service is added or updated.
            (G::Update, Apply | Rollback | Bootstrap) => Question,
            (G::Update, Up | FirstUp) => Note,
            // A secret of a remote cluster is changed or removed.
            (G::SecretChanged, Apply | Rollback | Bootstrap) => Question,
            (G::SecretChanged, Up | FirstUp) => TerminalQuestion,
            // Any other change, such as removing a service, or one that may lose data.
            (G::MajorChange | G::DataAtRisk, Apply | Rollback | Bootstrap | Up) => Question,
            (G::MajorChange, FirstUp) | (G::DataAtRisk, FirstUp | FirstBootstrap) => Note,
            // An empty `KEY=` clears a stored value.
            (G::VariableCleared, Apply | Up | FirstUp | Bootstrap) => Question,
            (G::VariableCleared, FirstBootstrap) => Note,
            // A port is opened to the internet, or somebody else's deploy is overwritten.
            (G::PublicPort | G::UnseenVersion, Apply | Rollback | Bootstrap | Up | FirstUp) => {
                TerminalQuestion
            }
            (G::PublicPort | G::UnseenVersion, FirstBootstrap) => Note,
            // A node would build an image, as root.
            (G::NodeBuild, Apply | Up | Run | Build) => Question,
            // The cluster would be given the user's `docker login`.
            (G::RegistryLogin, Apply | Up | FirstUp | Run | Build) => Flag,
            // Uploaded files would replace files that a service has written.
            (G::FilesOverwritten, Apply | Up | FirstUp) => Flag,
            // A run would put edits into a folder that it shares with deployed services.
            (G::UndeployedFiles, Run) => Question,
            // The backup destination, or an option that launches or ends machines, was deleted.
            (G::OptionsReset, Apply | Up | FirstUp | Bootstrap | FirstBootstrap) => Flag,
            // cluster.js has failed, so there is no plan. An emergency rollback must still work.
            (G::ScriptFailed, Rollback | FirstBootstrap | Restore) => Note,
            (G::ScriptFailed, Apply | Up | FirstUp | Run | Build | Bootstrap) => Refusal,
            // A new service asks for a security restriction that Disco cannot enforce.
            (G::Unprotected, Apply | Up | FirstUp | Run | Bootstrap | FirstBootstrap) => Refusal,
            // A container outside of the cluster already writes to a service's data.
            (G::SecondWriter, Build | Restore) => return None,
            (G::SecondWriter, _) => Refusal,
            // The public ports do not fit into the provider's firewall. A rollback must still work.
            (G::FirewallFull, Apply | Up | FirstUp | Bootstrap | FirstBootstrap) => Refusal,
            // The plan has a side effect that the user has ruled out. For example, it would restart
            // a service although the command has `--no-recreate`.
            (G::SideEffect, Up | FirstUp | Bootstrap | FirstBootstrap) => Refusal,
            // Every rollback and restore asks: `G::Rollback` is the check, and `Rollback` the
            // command. So does running restored data with an older image.
            (G::Rollback, Rollback) | (G::Restore | G::OlderImage, Restore) => Question,
            // The command ignores every check that is not listed for it above.
            _ => return None,
        })
    }

    /// Turns a finding of this check into a concern, with the severity that it has for `command`.
    /// Returns `None` if the command ignores the check.
    pub fn concern(self, command: Command, message: Message) -> Option<Concern> {
        Some(Concern { guard: self, level: self.level(command)?, message })
    }
}

/// Something that a safety check has found in a plan, and that the user must see or confirm.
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
    /// Shown like a remark. It describes no change, so it is no item of `plan --json`.
    Note(String),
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
            Message::Warning(text) | Message::Note(text) | Message::Question(text) => text.clone(),
            Message::Implied(text) => (*text).to_owned(),
            Message::Failure(failure) => failure.in_one_line(),
        }
    }
}

/// How a concern is answered for a given caller, ordered from the most lenient to the strictest.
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
    /// Decides whether this concern needs a confirmation from `caller`, and if so whether to
    /// prompt, take `--yes` as the answer, decline for lack of a terminal, or refuse the command.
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
