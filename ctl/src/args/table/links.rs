//! The commands for links between services. A link lets one service call another under a chosen
//! host name. For example, `-t db=postgres:5432` makes port 5432 of the service `postgres`
//! reachable under the name `db`.

use super::{Command, STALE, Spec, folder::NO_WAIT};
use crate::args::spec::{Repeated, Valued, command, may_have, needs, repeated, valued};
use crate::terminal::message::Failure;
use proto::v1::LinkChange;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkCommand {
    Ls,
    Why { service: String, target: String },
    Change { service: String, links: Vec<LinkChange>, wait: bool },
    Start { name: String, image: String, links: Vec<LinkChange>, wait: bool },
}

const TO: Repeated =
    repeated("to", "LINK...", "[NAME=]TARGET[:PORT], like db=postgres:5432; may be repeated")
        .short('t')
        .required();

const IMAGE: Valued = valued("image", "IMAGE", "start a new service from this image").short('i');
const NAME: Valued = valued("name", "NAME", "the name of the new service").short('n');

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["list"],
        operands: [name = may_have("NAME")],
        flags: [stale = STALE],
        summary: "list all tasks and Docker's containers, with ports and links",
        about: "Use this command if Docker runs beside Disco, to see the containers of both in one list. Docker's containers appear only
for nodes that have the setting `docker` in their disco.toml. The exit status is 1 if one of those nodes, or its Docker, does not
answer.

The links in the list are Disco's links between services, as in `disco link ls`.

To see only one service, task or container, give its name as NAME.",
        parse: Ok(Command::List { name, stale }),
    },
    command! {
        words: ["link", "ls"],
        summary: "list the links between services",
        about: "A link lets one service call another. For each link and each node, the command shows how many connections are open, how
many were opened, and how many have failed. In the column FROM, `public` stands for the clients of a public port.",
        parse: Ok(Command::Link(LinkCommand::Ls)),
    },
    command! {
        words: ["link", "add"],
        operands: [service = may_have("SERVICE")],
        flags: [to = TO, image = IMAGE, name = NAME, wait = NO_WAIT],
        summary: "let a service call other services, until the next `disco apply`",
        about: "For example, after `disco link add web --to db=postgres`, the service `web` reaches the service `postgres` under the
host name `db`. Its tasks are replaced, so that they get the variables DB_HOST and DB_PORT. You may leave out the word `add`.

To keep a link permanently, declare it in cluster.js with `links`.

For a quick test, the command can also start a new service that has the link. For example,
`disco link add --to db=postgres:5432 --image adminer --name admin` starts the service `admin` from the image `adminer`. In this
form, --to may also name a container that Docker runs on one of the nodes.",
        parse: {
            let links: Vec<_> = to.iter().map(|text| link(text)).collect::<Result<_, _>>()?;
            if links.is_empty() {
                return Err(Failure::error("`disco link add` needs a link")
                    .hint("for example: disco link -t db=postgres:5432 web"));
            }
            match (service, image, name) {
                (Some(service), None, None) => {
                    Ok(Command::Link(LinkCommand::Change { service, links, wait }))
                }
                (None, Some(image), Some(name)) => {
                    Ok(Command::Link(LinkCommand::Start { name, image, links, wait }))
                }
                _ => Err(Failure::error("`disco link add` needs either SERVICE, or both -i and -n")
                    .hint("for example: disco link -t db=postgres:5432 -i adminer -n admin")),
            }
        },
    },
    command! {
        words: ["link", "rm"],
        operands: [service = needs("SERVICE"), name = needs("NAME")],
        flags: [wait = NO_WAIT],
        summary: "remove a link of a service, until the next `disco apply`",
        about: "NAME is the host name under which SERVICE uses the link, like `db`. If the removal changes the variables of SERVICE,
such as DB_HOST, its tasks are replaced. If SERVICE uses the host's network, or runs directly on a node instead of in a container,
every change of its links replaces its tasks.",
        parse: {
            let links = vec![LinkChange { name, ..LinkChange::default() }];
            Ok(Command::Link(LinkCommand::Change { service, links, wait }))
        },
    },
    command! {
        words: ["link", "why"],
        operands: [service = needs("SERVICE"), target = needs("TARGET")],
        summary: "say why a service cannot reach another one",
        about: "For each node that runs SERVICE, the command shows whether TARGET accepts connections, on which ports, and the last
failure.",
        parse: Ok(Command::Link(LinkCommand::Why { service, target })),
    },
    command! {
        words: ["forward"],
        operands: [service = needs("SERVICE"), ports = needs("PORT")],
        summary: "make a port of a service reachable at 127.0.0.1 on this machine",
        about: "Use this command to reach a service that has no public port, such as a database. It runs until you press Ctrl-C. Only
programs on this machine can use the forwarded port.

For example, `disco forward db 5432` makes port 5432 of the service `db` available at 127.0.0.1:5432. To use another local port,
like 6000, write `disco forward db 5432:6000`. To reach one particular task, give it as SERVICE, like db.3.",
        parse: forward(service, &ports),
    },
];

/// Parses a link, `[NAME=]TARGET[:PORT]`. The name defaults to the target. If the target has a
/// slash, as in `shop/db`, the default is the part after the last slash.
fn link(text: &str) -> Result<LinkChange, Failure> {
    let wrong = || {
        Failure::error(format!("`{text}` is not a link"))
            .hint("write [NAME=]TARGET[:PORT], like db=postgres:5432")
    };
    let (names, port) = match text.split_once(':') {
        Some((names, port)) => {
            (names, Some(port.parse::<std::num::NonZeroU16>().map_err(|_| wrong())?.get().into()))
        }
        None => (text, None),
    };
    let (name, target) =
        names.split_once('=').unwrap_or((names.rsplit('/').next().unwrap_or(names), names));
    if name.is_empty() || target.is_empty() {
        Err(wrong())
    } else {
        Ok(LinkChange { name: name.into(), target: target.into(), port })
    }
}

fn forward(service: String, text: &str) -> Result<Command, Failure> {
    let (port, local) = text.split_once(':').unwrap_or((text, text));
    let number = |text: &str| text.parse::<u16>().ok();
    match (number(port).filter(|port| *port > 0), number(local)) {
        (Some(port), Some(local)) => Ok(Command::Forward { service, port, local }),
        _ => Err(Failure::error(format!("`{text}` is not a port"))
            .hint("write `5432`, or `5432:6000` for port 6000 of this machine")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    #[test]
    fn each_line_means_its_command() {
        let to = |name: &str, target: &str, port| LinkChange {
            name: name.into(),
            target: target.into(),
            port,
        };
        let web =
            |links| Command::Link(LinkCommand::Change { service: "web".into(), links, wait: true });
        assert!(["db=", "=db", "db:0", "db:x", ""].iter().all(|wrong| link(wrong).is_err()));
        each_line_means([
            (
                "link -t DB=pg:5432 -t blog/cache web",
                web(vec![to("DB", "pg", Some(5432)), to("cache", "blog/cache", None)]),
            ),
            ("link rm web db", web(vec![to("db", "", None)])),
            ("link ls", Command::Link(LinkCommand::Ls)),
            (
                "link why web db",
                Command::Link(LinkCommand::Why { service: "web".into(), target: "db".into() }),
            ),
            ("forward db 5432", Command::Forward { service: "db".into(), port: 5432, local: 5432 }),
            (
                "forward db.3 80:8080",
                Command::Forward { service: "db.3".into(), port: 80, local: 8080 },
            ),
            ("forward db 80:0", Command::Forward { service: "db".into(), port: 80, local: 0 }),
        ]);
        for wrong in ["0", "70000", "x", "80:", ":80", "80:x", "80:1:2", "-1"] {
            let arguments = ["forward", "--", "db", wrong].map(std::ffi::OsString::from);
            assert!(crate::args::parse(arguments.into_iter()).is_err(), "{wrong}");
        }
    }
}
