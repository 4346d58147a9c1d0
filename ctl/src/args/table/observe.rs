//! The commands that expose the cluster's state to other programs: Prometheus and web browsers.

use super::{Command, Spec};
use crate::args::spec::{command, unless, valued};
use crate::terminal::message::Failure;
use std::net::SocketAddr;

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["ui"],
        flags: [
            port = valued("port", "PORT", "the local port to listen on (default: any free one)"),
            open = unless("no-open", "only print the address, and open no browser"),
        ],
        summary: "show your projects and the cluster in your browser",
        about: "The page shows the nodes, and each project with its deploys, services, logs and graphs. It cannot change the cluster;
instead, it shows commands that you can copy.

`disco ui` serves the page from this machine until you press Ctrl-C. Only programs that know the printed address can read it.",
        parse: match port.as_deref().map_or(Ok(0), str::parse) {
            Ok(port) => Ok(Command::Ui { port, open }),
            Err(_) => Err(Failure::error("--port must be a number up to 65535")),
        },
    },
    command! {
        words: ["metrics"],
        flags: [
            listen = valued(
                "listen",
                "ADDRESS",
                "serve the metrics until Ctrl-C, for example at 127.0.0.1:9464",
            ),
            health = valued(
                "health",
                "ADDRESS",
                "answer gRPC health checks (grpc.health.v1, without TLS) until Ctrl-C",
            ),
        ],
        summary: "print the cluster's metrics for Prometheus",
        about: "With --listen, the command keeps running, and Prometheus can scrape the metrics at http://ADDRESS/metrics. Anyone else
who can reach that address can read them too.",
        parse: Ok(Command::Metrics { listen: address(listen)?, health: address(health)? }),
    },
];

fn address(text: Option<String>) -> Result<Option<SocketAddr>, Failure> {
    let Some(text) = text else { return Ok(None) };
    text.parse().map(Some).map_err(|_| {
        Failure::error(format!("`{text}` is not an address with a port"))
            .hint("write it like 127.0.0.1:9464, or 0.0.0.0:9464 for all networks")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    #[test]
    fn each_line_means_its_command() {
        each_line_means([
            ("ui", Command::Ui { port: 0, open: true }),
            ("ui --port 8080 --no-open", Command::Ui { port: 8080, open: false }),
            ("metrics", Command::Metrics { listen: None, health: None }),
            (
                "metrics --listen 127.0.0.1:9464",
                Command::Metrics { listen: Some(([127, 0, 0, 1], 9464).into()), health: None },
            ),
            (
                "metrics --health 127.0.0.1:9465",
                Command::Metrics { listen: None, health: Some(([127, 0, 0, 1], 9465).into()) },
            ),
        ]);
        for wrong in [["ui", "--port", "70000"], ["metrics", "--listen", "9464"]] {
            assert!(
                crate::args::parse(wrong.map(std::ffi::OsString::from).into_iter()).is_err(),
                "{wrong:?}"
            );
        }
    }
}
