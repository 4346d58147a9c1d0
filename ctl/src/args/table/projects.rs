//! The commands for projects: folders that share one cluster.

use super::{Command, STALE, Spec, YES, needs, switch, valued};
use crate::{args::spec::ParsedArguments, terminal::message::Failure};
use disco_model::projects::deploy::DeployRequest;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProjectCommand {
    Ls { stale: bool },
    Rm { name: String, yes: bool },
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
            switch("unpin", "follow the branch again, after --commit or a rollback"),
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
        words: &["project", "rm"],
        operands: &[needs("NAME")],
        flags: &[YES],
        summary: "remove a project with its services and keys",
        about: "Its folder stays. `disco apply` in that folder creates the project again, but \
                without the keys that were set by hand.",
        parse: |w| {
            Ok(Command::Project(ProjectCommand::Rm { name: w.required(0), yes: w.switch("yes") }))
        },
    },
];

fn deploy(words: &ParsedArguments) -> Result<Command, Failure> {
    let pin = words.value("commit").map(|commit| DeployRequest::Pin(commit.into()));
    let mut wishes = [
        words.switch("retry").then_some(DeployRequest::Retry),
        pin,
        words.switch("unpin").then_some(DeployRequest::Unpin),
    ]
    .into_iter()
    .flatten();
    match (wishes.next(), wishes.next()) {
        (wish, None) => Ok(Command::Deploy { wish, wait: !words.switch("no-wait") }),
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
                "project rm blog --yes",
                Command::Project(ProjectCommand::Rm { name: "blog".into(), yes: true }),
            ),
            (
                "deploy --commit ab12",
                Command::Deploy { wish: Some(DeployRequest::Pin("ab12".into())), wait: true },
            ),
            ("connect -", Command::Connect("-".into())),
        ]);
    }
}
