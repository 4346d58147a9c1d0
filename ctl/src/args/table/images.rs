//! The commands for images that are pushed directly to the cluster, without a registry.

use super::{Command, STALE, Spec, YES, may_have, needs, switch};
use crate::args::spec::Flag;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageCommand {
    /// `file`: an archive. `None`: standard input.
    Push {
        name: String,
        file: Option<String>,
    },
    Ls {
        stale: bool,
    },
    Rm(String),
    /// `all`: also remove the unused images that were pushed, and not only those that were built.
    Prune {
        all: bool,
        yes: bool,
    },
}

pub const SPECS: &[Spec] = &[
    Spec {
        words: &["image", "push"],
        operands: &[needs("NAME"), may_have("FILE")],
        flags: &[],
        summary: "push an image to the cluster, without a registry",
        about: "`docker save app | disco image push app`

After you have pushed an image under the name `app`, a service in cluster.js can use it with `image: \"app\"`. If you push a newer
image under the same name, services get it at the next `disco apply`.

FILE is an archive from `docker save` or `podman save`, or an OCI layout. Without FILE, the image is read from standard input.",
        parse: |w| {
            let file = w.operand(1).filter(|file| *file != "-").map(str::to_owned);
            Ok(Command::Image(ImageCommand::Push { name: w.required(0), file }))
        },
    },
    Spec {
        words: &["image", "ls"],
        operands: &[],
        flags: &[STALE],
        summary: "list the images that were pushed to the cluster",
        about: "Images that come from a registry are not listed.",
        parse: |w| Ok(Command::Image(ImageCommand::Ls { stale: w.switch("stale") })),
    },
    Spec {
        words: &["image", "rm"],
        operands: &[needs("NAME")],
        flags: &[],
        summary: "remove an image from the cluster",
        about: "The cluster refuses this while a service uses the image.",
        parse: |w| Ok(Command::Image(ImageCommand::Rm(w.required(0)))),
    },
    Spec {
        words: &["image", "prune"],
        operands: &[],
        flags: &[
            Flag { short: Some('a'), ..switch("all", "also remove unused images that came from `disco image push`") },
            Flag { short: Some('f'), ..switch("force", "the same as --yes") },
            YES,
        ],
        summary: "remove the built images that no service uses",
        about: "The command cleans up all projects of the cluster, not only the current one. A rollback cannot bring back an image that
it has removed.

Images from registries need no pruning, because the nodes delete the unused ones by themselves.",
        parse: |w| {
            let yes = w.switch("force") || w.switch("yes");
            Ok(Command::Image(ImageCommand::Prune { all: w.switch("all"), yes }))
        },
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    #[test]
    fn each_line_means_its_command() {
        let push = |file: Option<&str>| {
            Command::Image(ImageCommand::Push { name: "app".into(), file: file.map(str::to_owned) })
        };
        each_line_means([
            ("image push app", push(None)),
            ("image push app -", push(None)),
            ("image push app app.tar", push(Some("app.tar"))),
            ("image ls", Command::Image(ImageCommand::Ls { stale: false })),
            ("image rm app", Command::Image(ImageCommand::Rm("app".into()))),
        ]);
    }
}
