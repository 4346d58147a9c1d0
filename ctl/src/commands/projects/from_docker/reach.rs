//! Checks that a Compose stack's ports still answer after it has moved from Docker to the cluster.
//!
//! Docker's port forwarding bypasses the machine's firewall, but Disco's reverse proxy does not. So
//! the firewall may block a port that worked under Docker.

use super::{host::Host, ports::HostPort, survey::Survey};
use crate::terminal::text::host_of;
use disco_compose::full_name;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How long to wait for a port to open, because a program may begin to listen some time after its
/// task counts as running.
const OPEN_WITHIN: Duration = Duration::from_secs(30);

/// Returns the published TCP ports of the moving services that accept connections from this machine
/// now, so that the move can check them again afterwards.
pub async fn answering(host: &Host, survey: &Survey<'_>) -> BTreeSet<u16> {
    let record = &survey.record;
    let mut ports = BTreeSet::new();
    for container in survey.groups.iter().flatten().filter(|candidate| candidate.saved_state.runs) {
        if record.services.contains_key(&full_name(&record.stack, container.label("service"))) {
            let published = HostPort::all_in(&container.saved_state.ports).into_iter();
            ports.extend(published.filter(|port| !port.is_udp).map(|port| port.number));
        }
    }
    &ports - &unreachable_ports(host, &ports).await
}

/// Returns those of the TCP `ports` on the node's machine that still accept no connection after
/// retrying for `OPEN_WITHIN`.
pub async fn lost(host: &Host, mut ports: BTreeSet<u16>) -> BTreeSet<u16> {
    let began = Instant::now();
    loop {
        ports = unreachable_ports(host, &ports).await;
        if ports.is_empty() || began.elapsed() > OPEN_WITHIN {
            return ports;
        }
        async_io::Timer::after(Duration::from_millis(500)).await;
    }
}

/// Returns those of the TCP `ports` on the node's machine that do not accept a connection in time.
async fn unreachable_ports(host: &Host, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
    let address = host_of(&host.node.address).trim_matches(['[', ']']);
    let mut silent = BTreeSet::new();

    // Probe in batches: a range may have thousands of ports, and each probe needs a file
    // descriptor.
    for batch in Vec::from_iter(ports).chunks(128) {
        let probe = |port: &&u16| {
            let connect = smol::net::TcpStream::connect((address.to_owned(), **port));
            smol::spawn(proto::with_timeout(ANSWER_WITHIN, connect))
        };
        let probes = Vec::from_iter(batch.iter().map(probe));
        for (port, probe) in batch.iter().zip(probes) {
            if !matches!(probe.await, Some(Ok(_))) {
                silent.insert(**port);
            }
        }
    }
    silent
}

/// Whether the firewall blocks some clients from Docker's containers. `rules` is the output of
/// `iptables -S`.
pub fn has_rules_for_docker(rules: &str) -> bool {
    let own = rules.lines().filter(|rule| rule.starts_with("-A DOCKER-USER "));
    own.filter_map(target).any(|target| !["RETURN", "ACCEPT"].contains(&target))
}

/// Returns whether the firewall drops incoming traffic by default, and has no rule that allows this
/// TCP port. `rules` is the output of `iptables -S`. Docker's own rules do not count, because they
/// apply only to its containers.
pub fn firewall_blocks(rules: &str, port: u16) -> bool {
    let drops_by_default = rules.lines().any(|rule| {
        ["-P INPUT DROP", "-A INPUT -j DROP", "-A INPUT -j REJECT"]
            .iter()
            .any(|value| rule.starts_with(value))
    });
    let has_port = |ports: &str| {
        let (first, last) = ports.split_once(':').unwrap_or((ports, ports));
        first.parse().is_ok_and(|value: u16| value <= port)
            && last.parse().is_ok_and(|value: u16| value >= port)
    };
    let allows = |rule: &str| {
        let mut words = rule.split(' ').skip_while(|word| !word.starts_with("--dport"));
        !rule.starts_with("-A DOCKER")
            && !rule.contains("-p udp")
            && target(rule).is_some_and(|target| !["DROP", "REJECT"].contains(&target))
            && words.nth(1).is_some_and(|ports| ports.split(',').any(has_port))
    };
    drops_by_default && !rules.lines().any(allows)
}

/// Returns the target of an iptables rule: `DROP` for `… -j DROP`.
fn target(rule: &str) -> Option<&str> {
    rule.rsplit_once(" -j ")?.1.split(' ').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_firewall_closes_a_port_unless_a_rule_of_its_own_allows_it() {
        const DOCKER: &str = "-A DOCKER -d 172.18.0.2/32 -p tcp -m tcp --dport 80 -j ACCEPT";
        for (rules, is_closed) in [
            ("-P INPUT ACCEPT", false),
            ("-P INPUT DROP\n-A INPUT -p tcp -m tcp --dport 8080 -j ACCEPT", true),
            ("-P INPUT DROP\n-A INPUT -p udp -m udp --dport 80 -j ACCEPT", true),
            ("-A INPUT -j REJECT --reject-with icmp-host-prohibited", true),
            ("-P INPUT DROP\n-A ufw-user-input -p tcp -m tcp --dport 80 -j ACCEPT", false),
            ("-P INPUT DROP\n-A INPUT -p tcp -m multiport --dports 22,79:81 -j ACCEPT", false),
        ] {
            assert_eq!(firewall_blocks(&format!("{rules}\n{DOCKER}"), 80), is_closed, "{rules}");
        }
        assert!(!has_rules_for_docker("-A DOCKER-USER -j RETURN\n-A INPUT -j DROP"));
        assert!(has_rules_for_docker("-A DOCKER-USER -s 203.0.113.1/32 -j DROP"));
    }
}
