//! The commands for projects: folders that share one cluster.

use super::{Command, STALE, Spec, YES, may_have, needs, switch, valued};
use crate::{args::spec::ParsedArguments, terminal::message::Failure};
use disco_model::projects::deploy::DeployRequest;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProjectCommand {
    Ls { stale: bool },
    Fetch(FetchArgs),
    Rm { name: String, yes: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HookCommand {
    Ls,
    Run { hook: String, subject: String },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchArgs {
    /// `None`: the folder's project.
    pub name: Option<String>,
    /// `None`: the one in force.
    pub version: Option<u32>,
    pub to: Option<String>,
    pub yes: bool,
}

pub const SPECS: &[Spec] = &[
    Spec {
        words: &["connect"],
        operands: &[needs("FILE")],
        flags: &[],
        summary: "connect this folder to a running cluster",
        about: "FILE contains the line that `disco ca issue -` printed. With `-`, reads the line \
                from standard input.",
        parse: |w| Ok(Command::Connect(w.required(0))),
    },
    Spec {
        words: &["deploy"],
        operands: &[],
        flags: &[
            switch("retry", "look for a new commit now, and deploy even one that has failed"),
            valued("commit", "ID", "deploy this commit, and stay at it"),
            switch("unpin", "follow the branch or tag again, after --commit or a rollback"),
            switch("no-wait", "do not wait for the result"),
        ],
        summary: "show or choose the commit of a project that comes from git",
        about: "cluster.deploy() in the first project names the repository. The exit status is 1 if the last commit has failed,
or if new commits cannot arrive.",
        parse: deploy,
    },
    Spec {
        words: &["project", "ls"],
        operands: &[],
        flags: &[STALE],
        summary: "list the projects that share the cluster",
        about: "`/` is the first project. It belongs to the folder that created the cluster. That \
                folder's cluster.js names no project.",
        parse: |w| Ok(Command::Project(ProjectCommand::Ls { stale: w.switch("stale") })),
    },
    Spec {
        words: &["project", "fetch"],
        operands: &[may_have("NAME"), may_have("VERSION")],
        flags: &[valued("to", "FOLDER", "write the files there, not into this folder"), YES],
        summary: "write cluster.js and the Compose files of a project again",
        about: "NAME is this folder's project by default, and `/` is the first one. VERSION is one \
                of `disco history`, by default the one in force. Asks before it replaces a file, \
                and names what does not come back, like .env.",
        parse: |w| {
            Ok(Command::Project(ProjectCommand::Fetch(FetchArgs {
                name: w.operand(0).map(str::to_owned),
                version: w.operand(1).map(super::folder::version).transpose()?,
                to: w.value("to").map(str::to_owned),
                yes: w.switch("yes"),
            })))
        },
    },
    Spec {
        words: &["project", "rm"],
        operands: &[needs("NAME")],
        flags: &[YES],
        summary: "remove a project with its services and keys",
        about: "Its folder and its volumes stay, and its secrets stay as long as the volumes or \
                their backups. `disco apply` in that folder creates the project again, but \
                without the keys that were set by hand.",
        parse: |w| {
            Ok(Command::Project(ProjectCommand::Rm { name: w.required(0), yes: w.switch("yes") }))
        },
    },
    Spec {
        words: &["hook", "ls"],
        operands: &[],
        flags: &[],
        summary: "list the hooks and timers of cluster.js, with their last and next runs",
        about: "`disco logs cluster.js` shows what they have printed.",
        parse: |_| Ok(Command::Hook(HookCommand::Ls)),
    },
    Spec {
        words: &["hook", "run"],
        operands: &[needs("HOOK")],
        flags: &[valued("subject", "TEXT", "the `subject` of the event, for a hook of cluster.on()")],
        summary: "call a hook or timer now, and wait for its result",
        about: "HOOK is its number in `disco hook ls`, or the name of its function. The hook of a \
                key gets the present value. A timer keeps its next turn.",
        parse: |w| {
            let subject = w.value("subject").unwrap_or_default().into();
            Ok(Command::Hook(HookCommand::Run { hook: w.required(0), subject }))
        },
    },
];

fn deploy(words: &ParsedArguments) -> Result<Command, Failure> {
    let pin = words.value("commit").map(|commit| DeployRequest::Pin(commit.into()));
    let mut requests = [
        words.switch("retry").then_some(DeployRequest::Retry),
        pin,
        words.switch("unpin").then_some(DeployRequest::Unpin),
    ]
    .into_iter()
    .flatten();
    match (requests.next(), requests.next()) {
        (request, None) => Ok(Command::Deploy { request, wait: !words.switch("no-wait") }),
        _ => Err(Failure::error("give only one of --retry, --commit and --unpin")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    #[test]
    fn each_line_means_its_command() {
        each_line_means([
            ("project ls", Command::Project(ProjectCommand::Ls { stale: false })),
            (
                "project fetch / 3 --to old",
                Command::Project(ProjectCommand::Fetch(FetchArgs {
                    name: Some("/".into()),
                    version: Some(3),
                    to: Some("old".into()),
                    yes: false,
                })),
            ),
            (
                "project rm blog --yes",
                Command::Project(ProjectCommand::Rm { name: "blog".into(), yes: true }),
            ),
            (
                "deploy --commit ab12",
                Command::Deploy { request: Some(DeployRequest::Pin("ab12".into())), wait: true },
            ),
            ("hook ls", Command::Hook(HookCommand::Ls)),
            (
                "hook run 2 --subject web",
                Command::Hook(HookCommand::Run { hook: "2".into(), subject: "web".into() }),
            ),
            ("connect -", Command::Connect("-".into())),
        ]);
    }
}
