//! The commands for projects: folders that share one cluster.

use super::{Command, STALE, Spec, YES};
use crate::{
    args::spec::{command, may_have, needs, switch, unless, valued},
    terminal::message::Failure,
};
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
    /// The version to fetch. `None` means the deployed one.
    pub version: Option<u32>,
    pub to: Option<String>,
    pub yes: bool,
}

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["connect"],
        operands: [file = needs("FILE")],
        summary: "connect this folder to a running cluster",
        about: "Use this command to manage a cluster from another machine, or from a CI job. First, an administrator runs
`disco ca issue -`, which prints credentials as one line of text. FILE is a file that contains this line, or `-` to read it from
standard input.",
        parse: Ok(Command::Connect(file)),
    },
    command! {
        words: ["deploy"],
        flags: [
            retry = switch("retry", "look for a new commit now, and deploy even one that has failed"),
            commit = valued("commit", "ID", "deploy this commit, and stay at it"),
            unpin = switch("unpin", "follow the branch or tag again, after --commit or a rollback"),
            wait = unless("no-wait", "do not wait for the result"),
        ],
        summary: "show or choose which git commit of a project is deployed",
        about: "The cluster can follow a git repository, and deploy each new commit by itself. To set this up, call cluster.deploy() in
the cluster.js of the folder from which you created the cluster.

Without flags, the command shows the newest commit and the one that runs. The exit status is 1 if the last commit has failed to
deploy, or if the cluster cannot fetch new commits.",
        parse: {
            let request = match (retry, commit, unpin) {
                (false, None, false) => None,
                (true, None, false) => Some(DeployRequest::Retry),
                (false, Some(commit), false) => Some(DeployRequest::Pin(commit)),
                (false, None, true) => Some(DeployRequest::Unpin),
                _ => return Err(Failure::error("give only one of --retry, --commit and --unpin")),
            };
            Ok(Command::Deploy { request, wait })
        },
    },
    command! {
        words: ["project", "ls"],
        flags: [stale = STALE],
        summary: "list the projects that share the cluster",
        about: "The project of the folder from which you created the cluster has no name. It is called the first project, and is listed
as `/`.",
        parse: Ok(Command::Project(ProjectCommand::Ls { stale })),
    },
    command! {
        words: ["project", "fetch"],
        operands: [name = may_have("NAME"), number = may_have("VERSION")],
        flags: [
            to = valued("to", "FOLDER", "write the files there, not into this folder"),
            yes = YES,
        ],
        summary: "download a project's cluster.js and Compose files from the cluster",
        about: "The cluster stores the files that you apply, so you can get them back. The command asks before it replaces a local file,
and lists the files that it cannot bring back, like .env.

NAME is the project, by default that of the current folder. The project in whose folder you created the cluster has no name, so
write `/` for it. VERSION is a version number that `disco history` lists, by default the one that is deployed now.",
        parse: {
            let version = super::folder::version(number)?;
            Ok(Command::Project(ProjectCommand::Fetch(FetchArgs { name, version, to, yes })))
        },
    },
    command! {
        words: ["project", "rm"],
        operands: [name = needs("NAME")],
        flags: [yes = YES],
        summary: "remove a project with its services and its entries in the key-value store",
        about: "The project's volumes and its folder on your machine are not deleted. Its secrets stay as long as the volumes or their
backups exist.

To create the project again, run `disco apply` in its folder. That does not bring back the entries that you had set by hand in the
key-value store.",
        parse: Ok(Command::Project(ProjectCommand::Rm { name, yes })),
    },
    command! {
        words: ["hook", "ls"],
        summary: "list the hooks and timers of cluster.js, with their last and next runs",
        about: "Hooks and timers are functions in cluster.js that the cluster calls on an event or on a schedule. To see what they have
printed, run `disco logs cluster.js`.",
        parse: Ok(Command::Hook(HookCommand::Ls)),
    },
    command! {
        words: ["hook", "run"],
        operands: [hook = needs("HOOK")],
        flags: [
            subject = valued("subject", "TEXT", "the `subject` of the event, for a hook of cluster.on()"),
        ],
        summary: "call a hook or timer now, and wait for its result",
        about: "Hooks and timers are functions in cluster.js that the cluster calls on an event or on a schedule. HOOK is the number that
`disco hook ls` shows, or the name of the function.

If the hook watches a key of the key-value store, it is called with the key's current value. Calling a timer by hand does not
change the time of its next scheduled run.",
        parse: Ok(Command::Hook(HookCommand::Run { hook, subject: subject.unwrap_or_default() })),
    },
];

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
