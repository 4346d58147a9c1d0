//! Measures the leader while a thousand visitors load a public page through it and keep their
//! connections open.

use super::{Outcome, ScenarioError, at_rest};
use crate::{Measured, Sampler, cluster::Cluster};
use std::{
    io::{self, Read, Write},
    net::TcpStream,
    path::Path,
    thread,
    time::Duration,
};

pub(super) const PHASE: &str = "node-with-1000-visitors";

const VISITORS: usize = 1_000;
/// Visitors keep their connections open for this long after the last one has seen the page.
const STAY: Duration = Duration::from_secs(3);
const ANSWER_MAX: Duration = Duration::from_secs(60);

const PAGE_JS: &str = r#"
const server = `
    use IO::Socket::INET;
    my $port = IO::Socket::INET->new(LocalAddr => $ENV{DISCO_ADDRESS}, LocalPort => $ENV{PORT}, Listen => 64, ReuseAddr => 1) or die $!;
    while (my $visitor = $port->accept) {
        while (<$visitor>) { last if /^\\s*$/ }
        print $visitor "HTTP/1.1 200 OK\\r\\nContent-Length: 5\\r\\nConnection: close\\r\\n\\r\\nhello";
    }`;
export function configure(cluster) {
    cluster.service("page", { command: ["perl", "-e", server], ports: [8080], public: "example.org", health: { grace: "100ms" } });
}
"#;

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    cluster.apply(PAGE_JS)?;
    // Wait until the process that ran cluster.js has ended. Other scenarios measure that process.
    at_rest(&cluster)?;
    let status = cluster.wait_for("an open port for visitors on the leader", |status| {
        status.leader_node().is_some_and(|leader| port_of(&cluster, &leader.name).is_some())
    })?;
    let wrong = |what: String| ScenarioError::WrongState(what);
    let leader = status.leader_node().ok_or_else(|| wrong("the cluster has no leader".into()))?;
    let port = port_of(&cluster, &leader.name)
        .ok_or_else(|| wrong("the leader has closed its port for visitors".into()))?;
    let sampler = Sampler::start(cluster.process_of(leader)?);
    let visitors = (0..VISITORS).map(|_| visit(&port)).collect::<io::Result<Vec<TcpStream>>>();
    let visitors =
        visitors.map_err(|error| wrong(format!("a visitor does not get the page: {error}")))?;
    thread::sleep(STAY);
    let measured = Measured::of(&sampler.finish());
    drop(visitors);
    Ok(vec![Outcome {
        phase: PHASE,
        who: leader.instance.clone().unwrap_or_default(),
        measured,
        note: "leads".into(),
    }])
}

/// The address at which this node accepts HTTP connections from visitors.
fn port_of(cluster: &Cluster, node: &str) -> Option<String> {
    let status: serde_json::Value =
        serde_json::from_slice(&cluster.disco(&["status", "--json"]).ok()?.stdout).ok()?;
    let nodes = status["public"]["nodes"].as_array()?;
    Some(nodes.iter().find(|known| known["node"] == node)?["http"].as_str()?.to_owned())
}

/// Loads the page, and keeps the connection open.
fn visit(address: &str) -> io::Result<TcpStream> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_read_timeout(Some(ANSWER_MAX))?;
    connection.write_all(b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n")?;
    let mut answer = Vec::new();
    let mut buffer = [0; 512];
    while !answer.ends_with(b"hello") {
        match connection.read(&mut buffer)? {
            0 => return Err(io::Error::other(String::from_utf8_lossy(&answer).into_owned())),
            count => answer.extend(&buffer[..count]),
        }
    }
    Ok(connection)
}
