//! The commands for projects: folders that share one cluster.

use super::{Command, STALE, Spec, YES, needs};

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
        about: "FILE contains the line that `disco ca issue -` printed. With `-`, reads the line from standard input.",
        parse: |w| Ok(Command::Connect(w.required(0))),
    },
    Spec {
        words: &["project", "ls"],
        operands: &[],
        flags: &[STALE],
        summary: "list the projects that share the cluster",
        about: "`/` is the first project. It belongs to the folder that created the cluster. That folder's cluster.js names no project.",
        parse: |w| Ok(Command::Project(ProjectCommand::Ls { stale: w.switch("stale") })),
    },
    Spec {
        words: &["project", "rm"],
        operands: &[needs("NAME")],
        flags: &[YES],
        summary: "remove a project with its services and keys",
        about: "Its folder stays. `disco apply` in that folder creates the project again, but without the keys that were set by hand.",
        parse: |w| Ok(Command::Project(ProjectCommand::Rm { name: w.required(0), yes: w.switch("yes") })),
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
            ("project rm blog --yes", Command::Project(ProjectCommand::Rm { name: "blog".into(), yes: true })),
            ("connect -", Command::Connect("-".into())),
        ]);
    }
}
