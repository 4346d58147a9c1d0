//! Shows the addresses of the public services, for `disco status`.

use crate::terminal::table::Table;
use crate::terminal::text::{Paint, plain};
use crate::terminal::{compact, names};
use disco_model::projects::project::ProjectName;
use proto::v1;
use proto::wire::traffic::Traffic;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

/// The addresses of the public services, and any problems of the nodes that serve them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublicSection {
    addresses: Vec<PublicAddress>,
    nodes: Vec<(String, v1::PublicPorts)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct PublicAddress {
    service: String,
    /// The URL to open in a browser.
    url: String,
    other_names: Vec<String>,
}

impl PublicSection {
    pub fn is_needed(status: &v1::Status) -> bool {
        status.services.iter().any(|service| !service.public.is_empty())
    }

    /// Works out the URL of each public service. `usage` has each node's report on its ports.
    pub fn new(status: &v1::Status, usage: &v1::UsageReply) -> PublicSection {
        let ports = || usage.nodes.iter().filter_map(|node| Some((node, node.public.as_ref()?)));

        // Use the HTTP listener of the oldest node, so that the URL stays the same when a server is
        // added.
        let joined_ms = |id: &str| {
            status.nodes.iter().find(|node| node.id == id).map_or(u64::MAX, |node| node.joined_ms)
        };
        let http_listener = ports()
            .filter_map(|(node, ports)| Some((node, ports.http.parse::<SocketAddr>().ok()?)))
            .min_by_key(|(node, _)| joined_ms(&node.node));
        let https = ports()
            .filter_map(|(_, ports)| ports.https.parse::<SocketAddr>().ok())
            .min_by_key(SocketAddr::port);

        let is_certified = |host: &str| {
            let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
            let mut valid = status.certificates.iter().filter(|listed| listed.is_valid());
            valid.any(|listed| listed.name == host || Some(&listed.name) == wildcard.as_ref())
        };
        let services: Vec<&v1::Service> =
            status.services.iter().filter(|service| !service.public.is_empty()).collect();

        // Build the URL from the service's first public name, with HTTPS if that has a certificate.
        let address = |public_name: &str| {
            let Some((node, http)) = http_listener else { return "not open yet".into() };
            let (host, path) =
                public_name.split_at(public_name.find('/').unwrap_or(public_name.len()));
            let port = if http.port() == 80 { String::new() } else { format!(":{}", http.port()) };
            let advertised = || {
                status
                    .nodes
                    .iter()
                    .find(|listed| listed.id == node.node)
                    .map(|listed| &listed.address)
            };
            let public = status
                .public_address
                .as_ref()
                .or_else(|| status.public_node_addresses.get(&node.node));
            let node_host_and_port = || public.or_else(advertised)?.rsplit_once(':');

            if let Some(https) = https
                && is_certified(host)
            {
                return format!(
                    "https://{host}{}{path}",
                    if https.port() == 443 { String::new() } else { format!(":{}", https.port()) }
                );
            }

            // The name `true` comes from `public: true`, which has no host name. Use an IP address
            // for it, and also for the only public service of a local cluster.
            match (http.ip().is_loopback(), host) {
                (true, host) if host == "true" || services.len() == 1 => {
                    format!("http://{}{port}{path}", http.ip())
                }
                // Browsers resolve names that end in `.localhost` to the user's own machine, even
                // if the name is not in DNS.
                (true, host) => format!("http://{host}.localhost{port}{path}"),
                (false, "true") => {
                    format!("http://{}{port}", node_host_and_port().map_or("?", |(host, _)| host))
                }
                (false, host) => format!("http://{host}{port}{path}"),
            }
        };

        let entry = |service: &&v1::Service| PublicAddress {
            service: service.name.clone(),
            url: address(&service.public[0]),
            other_names: service.public[1..].to_vec(),
        };
        let nodes = ports().map(|(node, ports)| (node.name.clone(), ports.clone())).collect();
        PublicSection { addresses: services.iter().map(entry).collect(), nodes }
    }

    pub fn only(mut self, services: &[String]) -> PublicSection {
        self.addresses.retain(|address| services.contains(&address.service));
        self
    }

    pub fn addresses_of(&self, project: &str) -> String {
        let all = self.addresses.iter();
        let of_project =
            all.filter(|address| ProjectName::from_full_name(&address.service).name() == project);
        of_project.map(|address| address.url.as_str()).collect::<Vec<_>>().join(" ")
    }

    /// Renders the public services' addresses for `disco status`, followed by the nodes that cannot
    /// serve them. The columns REQUESTS and ERRORS appear only if `traffic` was measured.
    pub fn screen(&self, traffic: Option<&BTreeMap<String, Traffic>>, paint: Paint) -> String {
        let mut text = String::new();
        if compact::is_on() {
            for PublicAddress { service, url, other_names } in &self.addresses {
                let line =
                    format!("{} is public: {url} {}", names::shown(service), other_names.join(" "));
                let _ = writeln!(text, "{}", plain(line.trim_end()));
            }
        } else if !self.addresses.is_empty() {
            let headings = ["PUBLIC AT", "SERVICE", "REQUESTS", "ERRORS", "ALSO"];
            let is_shown = |column: &usize| traffic.is_some() || !(2..4).contains(column);
            let columns: Vec<usize> = (0..headings.len()).filter(is_shown).collect();
            let mut table =
                Table::new(&columns.iter().map(|column| headings[*column]).collect::<Vec<_>>());
            for PublicAddress { service, url, other_names } in &self.addresses {
                let [requests, errors] =
                    traffic.and_then(|all| all.get(service)).copied().unwrap_or_default().cells();
                let cells = [url, service, &requests, &errors, &other_names.join(" ")];
                table
                    .row(&columns.iter().map(|column| cells[*column].as_str()).collect::<Vec<_>>());
            }
            text = format!(
                "\n{}",
                table.render(|heading| paint.dim(heading), |_, cell| cell.to_owned())
            );
        }
        for (node, ports) in self.nodes.iter().filter(|(_, ports)| !ports.problem.is_empty()) {
            let problem = format!("node {node} does not serve public names: {}", ports.problem);
            let _ = writeln!(text, "  {}", paint.yellow(&plain(&problem)));
        }
        text
    }

    pub fn to_json(&self) -> Value {
        let address = |it: &PublicAddress| json!({ "service": it.service, "address": it.url });
        let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let node = |(node, ports): &(String, v1::PublicPorts)| json!({ "node": node, "http": some(&ports.http), "https": some(&ports.https), "problem": some(&ports.problem) });
        json!({
            "addresses": self.addresses.iter().map(address).collect::<Vec<_>>(),
            "nodes": self.nodes.iter().map(node).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    fn shown(http: &str, https: &str, services: &[&[&str]]) -> Vec<String> {
        let service = |(n, names): (usize, &&[&str])| v1::Service {
            name: format!("s{n}"),
            public: names.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        };
        let certificates = vec![samples::certificate("valid", Some(9_000), "")];
        let status = v1::Status {
            services: services.iter().enumerate().map(service).collect(),
            certificates,
            ..samples::status()
        };
        let ports =
            v1::PublicPorts { http: http.into(), https: https.into(), problem: String::new() };
        let node = v1::NodeUsage {
            node: status.nodes[0].id.clone(),
            public: Some(ports),
            ..Default::default()
        };
        PublicSection::new(&status, &v1::UsageReply { nodes: vec![node] })
            .addresses
            .into_iter()
            .map(|address| address.url)
            .collect()
    }

    #[test]
    fn each_public_service_has_an_address_that_a_browser_can_open_now() {
        assert_eq!(
            shown("127.0.0.1:8080", "", &[&["a.org", "www.a.org"]]),
            ["http://127.0.0.1:8080"]
        );
        assert_eq!(
            shown("127.0.0.1:80", "", &[&["a.org/x"], &["b.org"]]),
            ["http://a.org.localhost/x", "http://b.org.localhost"]
        );
        assert_eq!(
            shown("[::]:80", "", &[&["a.org"], &["true"]]),
            ["http://a.org", "http://127.80.3.1"]
        );
        assert_eq!(
            shown("[::]:80", "[::]:443", &[&["example.org/x"], &["a.org"]]),
            ["https://example.org/x", "http://a.org"]
        );
        assert_eq!(
            shown("127.0.0.1:80", "127.0.0.1:8843", &[&["example.org"]]),
            ["https://example.org:8843"]
        );
        assert_eq!(shown("", "", &[&["a.org"]]), ["not open yet"]);
    }

    #[test]
    fn a_new_node_does_not_change_the_address() {
        let web = v1::Service { public: vec!["true".into()], ..Default::default() };
        let status = v1::Status { services: vec![web], ..samples::status() };
        let usage = |node: &v1::Node| v1::NodeUsage {
            node: node.id.clone(),
            public: Some(v1::PublicPorts { http: "[::]:80".into(), ..Default::default() }),
            ..Default::default()
        };
        let usage = v1::UsageReply { nodes: status.nodes.iter().rev().map(usage).collect() };
        assert_eq!(PublicSection::new(&status, &usage).addresses[0].url, "http://127.80.3.1");
    }

    #[test]
    fn traffic_has_its_columns_only_when_it_is_measured() {
        let public = PublicSection {
            addresses: vec![PublicAddress {
                service: "web".into(),
                url: "https://a.org".into(),
                other_names: vec!["b.org".into()],
            }],
            nodes: Vec::new(),
        };
        assert_eq!(
            public.screen(None, Paint::off()),
            "\nPUBLIC AT      SERVICE  ALSO\nhttps://a.org  web      b.org\n"
        );
        let lines = "\nPUBLIC AT      SERVICE  REQUESTS  ERRORS  ALSO\nhttps://a.org  web      -         \
             -       b.org\n";
        assert_eq!(public.screen(Some(&BTreeMap::new()), Paint::off()), lines);
    }

    #[test]
    fn a_port_that_another_program_has_is_named() {
        let ports = v1::PublicPorts {
            problem: "cannot open port 80: nginx (process 12) uses it".into(),
            ..Default::default()
        };
        let node = v1::NodeUsage { name: "n1".into(), public: Some(ports), ..Default::default() };
        let public = PublicSection::new(&samples::status(), &v1::UsageReply { nodes: vec![node] });
        let expected = "  node n1 does not serve public names: cannot open port 80: nginx \
                        (process 12) uses it\n";
        assert_eq!(public.screen(None, Paint::off()), expected);
    }
}
