//! The commands for images that are pushed directly to the cluster, without a registry.

use super::{Command, STALE, Spec, YES};
use crate::args::spec::{command, may_have, needs, switch};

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

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["image", "push"],
        operands: [name = needs("NAME"), file = may_have("FILE")],
        summary: "push an image to the cluster, without a registry",
        about: "`docker save app | disco image push app`

After you have pushed an image under the name `app`, a service in cluster.js can use it with `image: \"app\"`. If you push a newer
image under the same name, services get it at the next `disco apply`.

FILE is an archive from `docker save` or `podman save`, or an OCI layout. Without FILE, the image is read from standard input.",
        parse: Ok(Command::Image(ImageCommand::Push { name, file: file.filter(|it| it != "-") })),
    },
    command! {
        words: ["image", "ls"],
        flags: [stale = STALE],
        summary: "list the images that were pushed to the cluster",
        about: "Images that come from a registry are not listed.",
        parse: Ok(Command::Image(ImageCommand::Ls { stale })),
    },
    command! {
        words: ["image", "rm"],
        operands: [name = needs("NAME")],
        summary: "remove an image from the cluster",
        about: "The cluster refuses this while a service uses the image.",
        parse: Ok(Command::Image(ImageCommand::Rm(name))),
    },
    command! {
        words: ["image", "prune"],
        flags: [
            all = switch("all", "also remove unused images that came from `disco image push`").short('a'),
            force = switch("force", "the same as --yes").short('f'),
            yes = YES,
        ],
        summary: "remove the built images that no service uses, and free the nodes' caches",
        about: "The command cleans up all projects of the cluster, not only the current one. A rollback cannot bring back an image that
it has removed.

The caches are unused images from registries, unpacked layers that no task needs, and the build caches. `disco node df` shows their
size. Without them, the next build or rollback takes longer. Versions and backups stay. Only an administrator's login
can free the caches.",
        parse: Ok(Command::Image(ImageCommand::Prune { all, yes: force || yes })),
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
