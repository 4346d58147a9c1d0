//! Finds the Compose service and the port that should serve a website, for
//! `disco init --public [SERVICE[:PORT]=]DOMAIN`. A `Site` is the parsed value of that flag.
//!
//! A wrong guess would put something private on the internet, so in doubt the user is asked.

use crate::terminal::{message::Failure, out::Out, prompt, text::plain};
use disco_compose::{Stack, full_name};
use disco_model::network::public::{PublicName, is_wildcard};
use serde_json::{Map, Value, json};
use std::io::IsTerminal as _;

/// The ports of SSH, mail, databases, queues and debuggers.
const NOT_HTTP: [u16; 15] =
    [22, 25, 587, 1025, 1433, 1883, 3306, 4222, 5432, 5672, 6379, 9092, 9229, 11211, 27017];

/// The images of databases, caches and queues, which never serve the website.
const BACKENDS: [&str; 8] =
    ["postgres", "mysql", "mariadb", "mongo", "redis", "valkey", "memcached", "rabbitmq"];

type Options = Map<String, Value>;

pub struct Site {
    pub name: String,
    service: Option<String>,
    port: Option<u16>,
}

/// A service of the stack.
struct Candidate<'a> {
    /// The service's name in the Compose file.
    name: &'a str,
    options: &'a Options,
    /// The ports in the container that may speak HTTP.
    ports: Vec<u16>,
}

impl Site {
    /// Parses the value of `--public`, `[SERVICE[:PORT]=]NAME`.
    pub fn parse(argument: &str) -> Result<Site, Failure> {
        let invalid = |reason: String| {
            Failure::error(format!("--public cannot be `{}`", plain(argument)))
                .because(reason)
                .hint("write it like shop.example.org, or web:8000=shop.example.org")
        };
        let (target, name) = argument.split_once('=').unzip();
        let name = name.unwrap_or(argument);
        PublicName::parse(name).map_err(|reason| invalid(reason.to_string()))?;
        if is_wildcard(name) {
            return Err(invalid("a name with `*` needs the cluster's option `dns`".into()));
        }
        let (service, port) = target.and_then(|target| target.split_once(':')).unzip();
        let port = port.map(parse_port).transpose()?;
        Ok(Site { name: name.into(), service: service.or(target).map(str::to_owned), port })
    }

    /// Decides which service of the Compose file `stack` serves this website, and on which port. If
    /// neither the flag nor the file makes that clear, asks the user.
    ///
    /// Returns the service's name, and the options that cluster.js must add to make it public.
    pub async fn choose_service_and_port(
        self,
        out: Out,
        stack: &Stack,
    ) -> Result<(String, Value), Failure> {
        let services = candidates(stack);
        let all_names = Vec::from_iter(services.iter().map(|service| service.name)).join(", ");
        let name = if let Some(name_in_flag) = &self.service {
            name_in_flag.clone()
        } else if let Some(service) = obvious_web_service(&services) {
            service.name.to_owned()
        } else {
            self.ask(out, "service", &all_names, "SERVICE").await?
        };
        let Some(service) = services.iter().find(|service| service.name == name) else {
            return Err(Failure::negative(plain(&format!(
                "{} has no service `{name}`",
                stack.file
            )))
            .hint(format!("it has {all_names}")));
        };

        // Disco's reverse proxy will need ports 80 and 443 of the server.
        check_web_ports(&services, service)?;
        let port = self.choose_port(out, service).await?;
        Ok((name, self.public_options(stack, service, port)))
    }

    /// Returns the container port on which `service` serves the website, and asks the user if that
    /// is unclear. `None` leaves the choice to the `EXPOSE` of the service's image.
    async fn choose_port(&self, out: Out, service: &Candidate<'_>) -> Result<Option<u16>, Failure> {
        if let Some(port_in_flag) = self.port {
            return Ok(Some(port_in_flag));
        }
        if let Some(port) = port_published_as_80(service) {
            return Ok(Some(port));
        }

        // These are the service's ports, without the well-known ones of databases, SSH and the
        // like.
        let possible_http_ports = &service.ports[..];
        if let &[only_port] = possible_http_ports {
            return Ok(Some(only_port));
        }
        let has_ports_option = port_entries(service.options).next().is_some();
        if possible_http_ports.is_empty() && !has_ports_option {
            return Ok(None);
        }

        let choices = Vec::from_iter(possible_http_ports.iter().map(u16::to_string)).join(", ");
        let answer = self.ask(out, "port", &choices, &format!("{}:PORT", service.name)).await?;
        parse_port(&answer).map(Some)
    }

    /// Returns the options that route this website's domain to the container port `port` of
    /// `service`.
    ///
    /// The options go into cluster.js, and take precedence over the Compose file. So the port is
    /// left out if Disco would choose it anyway. A later change of the port in the Compose file
    /// then still takes effect.
    fn public_options(&self, stack: &Stack, service: &Candidate, port: Option<u16>) -> Value {
        let first_listed_port = port_entries(service.options).find_map(tcp_port);
        let exposed_port = stack.exposed.get(&full_name(&stack.name, service.name)).copied();
        let default_port = port_published_as_80(service).or(first_listed_port).or(exposed_port);
        if port == default_port {
            return json!({ "public": self.name });
        }

        // The option `network` comes from Compose's `network_mode`. Such a container has no address
        // of its own, and is reached only at ports that are listed in `ports`. So list the port
        // there.
        let has_network_mode = service.options.contains_key("network");
        if has_network_mode && first_listed_port.is_none() {
            return json!({ "public": self.name, "ports": [port] });
        }
        // Otherwise use the long form of `public`, which can name the port.
        json!({ "public": { "names": self.name, "port": port } })
    }

    /// Asks which service or port (`subject`) serves the site, and lists the `choices`. Without a
    /// terminal, fails with a hint to pass `--public TARGET=NAME`, with `target` filled in.
    async fn ask(
        &self,
        out: Out,
        subject: &str,
        choices: &str,
        target: &str,
    ) -> Result<String, Failure> {
        let name = &self.name;
        let choices = if choices.is_empty() { String::new() } else { format!(" ({choices})") };
        if std::io::stdin().is_terminal() {
            return prompt::line(out, &format!("Which {subject} serves {name}{choices}?")).await;
        }
        Err(Failure::negative(format!("cannot tell which {subject} serves {name}{choices}"))
            .hint(format!("specify it with --public {target}={name}")))
    }
}

fn parse_port(text: &str) -> Result<u16, Failure> {
    let port = text.parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| Failure::error(format!("`{}` is not a port", plain(text))))
}

/// Returns the container port that `service` publishes as TCP port 80: 8000 for `80:8000`.
fn port_published_as_80(service: &Candidate) -> Option<u16> {
    port_entries(service.options).find(|entry| entry["public"] == 80).and_then(tcp_port)
}

/// Returns the entries of a service's `ports` option. Each is a container port, or an object with
/// the container port in `port` and the published port in `public`.
fn port_entries(options: &Options) -> impl Iterator<Item = &Value> {
    options.get("ports").and_then(Value::as_array).into_iter().flatten()
}

/// Returns the container port of an entry of the `ports` option, or `None` for UDP.
fn tcp_port(entry: &Value) -> Option<u16> {
    if entry["protocol"] == "udp" {
        return None;
    }
    entry.get("port").unwrap_or(entry).as_u64()?.try_into().ok()
}

/// Returns the stack's services, each with the container ports that might speak HTTP: those in
/// `ports` and `expose`, except the well-known ports of other protocols.
fn candidates(stack: &Stack) -> Vec<Candidate<'_>> {
    let mut services = Vec::new();
    for (name, fields) in stack.document["services"].as_object().into_iter().flatten() {
        let service_name = full_name(&stack.name, name);
        let Some((_, options)) = stack.services.iter().find(|(name, _)| *name == service_name)
        else {
            continue;
        };
        let exposed = fields["expose"].as_array().into_iter().flatten().filter_map(|port| {
            tcp_port(port).or_else(|| port.as_str()?.trim_end_matches("/tcp").parse().ok())
        });
        let mut ports = Vec::from_iter(port_entries(options).filter_map(tcp_port).chain(exposed));
        ports.retain(|port| !NOT_HTTP.contains(port));
        ports.sort_unstable();
        ports.dedup();
        services.push(Candidate { name, options, ports });
    }
    services
}

/// Returns the service that serves the website, if the Compose file leaves no doubt.
fn obvious_web_service<'a>(services: &'a [Candidate<'a>]) -> Option<&'a Candidate<'a>> {
    let service = most_likely_web_service(services)?;
    if is_on_port_80(service) || has_public_domain(service) || is_built_by_user(service) {
        return Some(service);
    }

    // A pulled image that merely has a port may be a database's admin console. Choose it only if no
    // other service could be the website: each is a known backend, or runs the same image.
    let image = service.options.get("image");
    let is_ruled_out =
        |other: &Candidate| other.options.get("image") == image || is_known_backend(other);
    if services.iter().all(is_ruled_out) { Some(service) } else { None }
}

/// Returns the service that looks most like a web server, or `None` if there is a tie.
///
/// The tests below are tried in order, and the first one that any service passes decides.
fn most_likely_web_service<'a>(services: &'a [Candidate<'a>]) -> Option<&'a Candidate<'a>> {
    let may_speak_http = |service: &Candidate| !service.ports.is_empty();
    let any_service = |_: &Candidate| true;
    let tests: [fn(&Candidate) -> bool; 5] =
        [is_on_port_80, has_public_domain, may_speak_http, is_built_by_user, any_service];
    for test in tests {
        let passing = Vec::from_iter(services.iter().filter(|service| test(service)));
        match passing[..] {
            [] => continue,
            [only] => return Some(only),
            _ => return None,
        }
    }
    None
}

/// Returns whether the service publishes one of its ports as port 80 of the host.
fn is_on_port_80(service: &Candidate) -> bool {
    port_entries(service.options).any(|entry| entry["public"] == 80)
}

/// Returns whether the Compose file already gives the service a public domain name.
fn has_public_domain(service: &Candidate) -> bool {
    service.options.contains_key("public")
}

fn is_built_by_user(service: &Candidate) -> bool {
    service.options.contains_key("build")
}

/// Returns whether the service runs the image of a well-known database, cache or message queue.
fn is_known_backend(service: &Candidate) -> bool {
    let image = service.options.get("image").and_then(Value::as_str).unwrap_or_default();
    image.split(['/', ':']).any(|part| BACKENDS.contains(&part))
}

/// Checks that ports 80 and 443 are free for the ingress. Only the site's own service may publish
/// port 80, which the ingress then takes over.
fn check_web_ports(services: &[Candidate], site: &Candidate) -> Result<(), Failure> {
    for Candidate { name, options, .. } in services {
        for port in port_entries(options).filter_map(|entry| entry["public"].as_u64()) {
            if port == 443 || port == 80 && *name != site.name {
                return Err(Failure::negative(format!(
                    "`{name}` publishes port {port}, which --public needs"
                ))
                .hint(
                    "if it serves the site itself, leave out --public; otherwise remove that port",
                ));
            }
        }
    }
    Ok(())
}

pub fn publishes_port_80(stack: &Stack) -> bool {
    let mut all = stack.services.iter().flat_map(|(_, options)| port_entries(options));
    all.any(|entry| entry["public"] == 80)
}

/// Warns about ports that would be open to everybody on a server. A Compose file for development
/// often publishes its database.
pub fn open_port_warnings(stack: &Stack) -> Vec<String> {
    let warning = |Candidate { name, options, .. }| {
        let open_ports = port_entries(options).filter(|entry| entry["at"].is_null());
        let open_ports = open_ports.filter_map(|entry| entry["public"].as_u64());
        let open_ports = Vec::from_iter(
            open_ports.filter(|port| ![80, 443].contains(port)).map(|port| port.to_string()),
        );
        let first = open_ports.first()?;
        Some(format!(
            "warning: `{name}` publishes port {}, which everybody can reach on a server; \
             \"127.0.0.1:{first}:…\" in `ports` keeps it closed",
            open_ports.join(", ")
        ))
    };
    candidates(stack).into_iter().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_compose::read_options::ReadOptions;
    use std::{io::ErrorKind, path::Path};

    fn stack(services: &str) -> Stack {
        stack_with(services, &ReadOptions::default())
    }

    fn stack_with(services: &str, reading: &ReadOptions) -> Stack {
        let read = |path: &Path| match path.ends_with("compose.yaml") {
            true => Ok(format!("services: {{ {services} }}").into_bytes()),
            false => Err(ErrorKind::NotFound.into()),
        };
        disco_compose::read("/shop".as_ref(), "compose.yaml", reading, [].into(), &read).unwrap()
    }

    #[test]
    fn the_site_is_chosen_only_if_the_file_leaves_no_doubt() {
        for (services, wanted) in [
            ("a: { image: x }", Some("a")),
            ("a: { build: . }, db: { image: x, ports: ['5432:5432'] }", Some("a")),
            ("a: { build: ., expose: ['8000'] }, worker: { build: . }", Some("a")),
            ("a: { build: ., expose: [9000] }, b: { image: x, ports: ['80:80'] }", Some("b")),
            ("a: { build: . }, console: { image: x, ports: ['8080:8080'] }", None),
            ("a: { build: ., expose: [3000] }, b: { build: ., expose: [8000] }", None),
            ("a: { image: x }, b: { image: x }", None),
            ("a: { image: x }, console: { image: y, ports: ['8080:8080'] }", None),
            ("a: { image: x, ports: ['8080:80'] }, db: { image: 'mariadb:11' }", Some("a")),
        ] {
            let stack = stack(services);
            assert_eq!(
                obvious_web_service(&candidates(&stack)).map(|it| it.name),
                wanted,
                "{services}"
            );
        }
    }

    #[test]
    fn the_ingress_gets_port_80_and_the_file_decides_on_all_others() {
        let reading = ReadOptions::of_attributes(&[("port_80".into(), "ingress".into())]).unwrap();
        let closed = json!({ "port": 8000, "private": false });
        let local = json!({ "port": 8000, "public": 8081, "at": "127.0.0.1" });
        for (ports, wanted) in [
            ("'80:8000'", json!([closed])),
            ("'222:22', '80:8000'", json!([closed, { "port": 22, "public": 222 }])),
            ("'80:8000', '127.0.0.1:8081:8000'", json!([local])),
        ] {
            let stack = stack_with(&format!("a: {{ image: x, ports: [{ports}] }}"), &reading);
            assert_eq!(stack.services[0].1["ports"], wanted, "{ports}");
        }
    }

    #[test]
    fn clients_reach_the_port_that_speaks_http() {
        let added = |typed: &str, fields: &str| {
            let stack = stack(&format!("a: {{ image: x, {fields} }}"));
            let settled = smol::block_on(
                Site::parse(typed)?.choose_service_and_port(Out::new(false), &stack),
            );
            settled.map(|(_, options)| options)
        };
        let only_name = || json!({ "public": "a.org" });
        let with_port = |port: u16| json!({ "public": { "names": "a.org", "port": port } });
        for (typed, fields, wanted) in [
            ("a.org", "expose: [8000]", only_name()),
            ("a.org", "ports: ['8080:80']", only_name()),
            ("a.org", "ports: ['81:81', '80:8000']", only_name()),
            ("a.org", "ports: ['222:22', '3000']", with_port(3000)),
            ("a:81=a.org", "expose: [80, 81]", with_port(81)),
            ("a:81=a.org", "network_mode: host", json!({ "public": "a.org", "ports": [81] })),
        ] {
            assert_eq!(added(typed, fields).unwrap(), wanted, "{fields}");
        }
        assert!(added("a.org", "ports: ['443:443']").is_err());
        for typed in ["", "https://a.org", "b=a.org", "a:0=a.org", "*.a.org", "203.0.113.10"] {
            assert!(added(typed, "expose: [80]").is_err(), "{typed}");
        }
    }
}
