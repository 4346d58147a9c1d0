//! Public names, like `example.com/api`, under which visitors from outside the cluster reach a
//! service.
//!
//! The ingress is the HTTP reverse proxy on each node that serves these names. This file computes
//! its routing table, and checks that the names which a project declares conflict with no others.
//! Several projects can share a cluster, and must not be able to intercept each other's traffic.

use crate::logic::{
    levels,
    state::{Revisions, SecretOrigin, State, apply::CommandOutcome},
};
use disco_model::{
    base::{address_range::AddressRange, ids::NodeId},
    cluster::node::NodeRecord,
    network::{
        dns::DnsProvider,
        ingress::{INGRESS_LABEL, IngressRoute, IngressTable, VisitorProblem},
        public::{ANSWER_TIMEOUT_MS, PublicName},
        route_options::{ForwardAuth, RouteOptions},
    },
    projects::{
        project::ProjectName,
        secret::{GENERATED_USER, SecretName, SecretValue},
        secret_text,
    },
    services::{
        docker::NO_TASK,
        service::ServiceSpec,
        service_record::ServiceRecord,
        task::{TaskNumber, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The public names and certificates that the cluster's services claim, collected to find
/// conflicts.
struct NameClaims<'a> {
    /// The project that is being applied. Messages name its services without their prefix.
    project: &'a ProjectName,
    /// The service that has each public name.
    name_owners: BTreeMap<&'a PublicName, &'a str>,
    /// For each host whose certificate a user supplies: the service that names it, and its secret.
    supplied_certificates: BTreeMap<&'a str, (&'a str, SecretName)>,
}

impl<'a> NameClaims<'a> {
    /// Records the public names of `service`. Fails if another service has one of them.
    fn claim_names(&mut self, service: &'a str, spec: &'a ServiceSpec) -> Result<(), String> {
        let Some(public) = &spec.public else { return Ok(()) };
        for name in &public.names {
            let Some(rival) = self.name_owners.insert(name, service) else { continue };
            let rival = self.project.short_name(rival);
            let service = self.project.short_name(service);
            let name = if name.host.is_empty() {
                "`public: true`".to_owned()
            } else {
                format!("the public name {name}")
            };
            return Err(format!("the services `{rival}` and `{service}` both have {name}"));
        }
        Ok(())
    }

    /// Records the certificate that the user supplies for the hosts of `service`, if any. Fails if
    /// another service has a different certificate for one of these hosts.
    fn claim_certificate(&mut self, service: &'a str, spec: &'a ServiceSpec) -> Result<(), String> {
        let Some(name) = spec.public.as_ref().and_then(|public| public.certificate.as_ref()) else {
            return Ok(());
        };
        let secret = SecretName::new(ProjectName::from_full_name(service), name);
        for host in spec.public_hosts() {
            let previous = self.supplied_certificates.insert(host, (service, secret.clone()));
            if let Some((rival, rival_secret)) = previous
                && rival_secret != secret
            {
                let rival = self.project.short_name(rival);
                let service = self.project.short_name(service);
                return Err(format!(
                    "the services `{rival}` and `{service}` bring different certificates for {host}"
                ));
            }
        }
        Ok(())
    }

    /// Refuses a host name that one project uses while another project supplies the TLS certificate
    /// for it. A host has only one certificate, so one project could otherwise replace the other's
    /// certificate, or stop its renewal.
    fn check_certificates_stay_in_project(&self) -> Result<(), String> {
        for (name, service) in &self.name_owners {
            let host = &name.host;
            // `rival` is the service that supplies a certificate for this host. `service` uses the
            // host.
            let Some((rival, _)) = self.supplied_certificates.get(host.as_str()) else { continue };
            if ProjectName::from_full_name(rival) != ProjectName::from_full_name(service) {
                let rival = self.project.short_name(rival);
                let service = self.project.short_name(service);
                return Err(format!(
                    "the service `{rival}` brings a certificate for {host}, which `{service}` of \
                     another project has too"
                ));
            }
        }
        Ok(())
    }

    /// Checks that no wildcard like `*.example.com` covers a name of another project. That project
    /// would receive visitors and cookies that are meant for the wildcard's service, and could
    /// serve them under the wildcard's certificate.
    fn check_wildcards_stay_in_project(&self) -> Result<(), String> {
        for (wildcard, owner) in &self.name_owners {
            let Some(domain) = wildcard.host.strip_prefix("*.") else { continue };
            for (name, service) in &self.name_owners {
                let is_covered =
                    name.host.split_once('.').is_some_and(|(_, parent)| parent == domain);
                if is_covered
                    && ProjectName::from_full_name(service) != ProjectName::from_full_name(owner)
                {
                    let owner = self.project.short_name(owner);
                    let service = self.project.short_name(service);
                    return Err(format!(
                        "the service `{owner}` has {wildcard}, which includes {name} of `{service}` in \
                         another project"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether the node runs the ingress, which serves the public names of the cluster's services.
    /// If any server has the ingress label, only the labelled servers do. A device or a volunteer's
    /// node never does.
    pub(crate) fn serves_public_names(&self, node: NodeId) -> bool {
        let is_labelled = |node: &NodeRecord| node.labels.contains_key(INGRESS_LABEL);
        // An ingress gets the keys of the certificates, and sees what visitors send.
        self.nodes.get(&node).is_some_and(|node| {
            node.is_trusted() && (is_labelled(node) || !self.servers().any(is_labelled))
        })
    }

    /// Adds an event for a problem that has affected the visitors of a node's ingress: the ingress
    /// has reached one of its limits, or has crashed and restarted.
    pub(in crate::logic::state) fn record_ingress_problem(
        &mut self,
        id: NodeId,
        problem: VisitorProblem,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id).map(|node| node.name.clone()) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        match problem {
            VisitorProblem::Limit(limit) => {
                self.event("ingress.full", &node, &limit.problem(node.clone()).to_string())
            }
            VisitorProblem::Restart => self.event(
                "ingress.restarted",
                &node,
                "`discod ingress` has died and lost its connections: see the node's log",
            ),
        }
        CommandOutcome::Done
    }

    /// Whether the cluster sets the DNS records of public names itself.
    pub fn sets_dns(&self) -> bool {
        self.settings.dns.is_some_and(|provider| provider != DnsProvider::People)
    }

    /// Records that the cluster has set (`is_set`) or deleted the DNS records of a public name.
    /// Refuses a new name if the list is full.
    pub(in crate::logic::state) fn dns_names_change(
        &mut self,
        name: String,
        is_set: bool,
    ) -> CommandOutcome {
        let dns_names_max = self.capacity().dns_names;
        let names = self.dns_names.get_or_insert_default();
        if !is_set {
            return CommandOutcome::Existed(names.remove(&name));
        }
        if names.len() >= dns_names_max && !names.contains(&name) {
            return CommandOutcome::refused(
                "limit",
                format!("the cluster sets the DNS records of at most {dns_names_max} names"),
            );
        }
        names.insert(name);
        CommandOutcome::Done
    }

    /// Checks that the public names of a project's declaration conflict with nothing in the
    /// cluster, and then checks their routes. `services` are all services that the project will
    /// have, with full names.
    ///
    /// # Errors
    /// Two services have conflicting public names or certificates, or there are too many public
    /// names.
    pub fn check_public(
        &self,
        project: &ProjectName,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), String> {
        let of_other_projects = self
            .services
            .values()
            .filter(|service| !project.owns(&service.name))
            .map(|service| (service.name.as_str(), service.spec()));
        let declared = services.iter().map(|(name, spec)| (name.as_str(), spec));

        let mut claims = NameClaims {
            project,
            name_owners: BTreeMap::new(),
            supplied_certificates: BTreeMap::new(),
        };
        for (service, spec) in of_other_projects.chain(declared) {
            claims.claim_names(service, spec)?;
            claims.claim_certificate(service, spec)?;
        }
        claims.check_certificates_stay_in_project()?;
        claims.check_wildcards_stay_in_project()?;

        let public_names_max = self.capacity().public_names;
        let public_hosts_max = self.capacity().public_hosts;
        let name_count = claims.name_owners.len();
        let hosts: BTreeSet<&str> =
            claims.name_owners.keys().map(|name| name.host.as_str()).collect();
        if hosts.len() > public_hosts_max || name_count > public_names_max {
            return Err(format!(
                "the services would have {name_count} public names on {} hosts, but at most \
                 {public_names_max} on {public_hosts_max} are allowed",
                hosts.len()
            ));
        }
        self.check_routes(project, services)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Builds the table with which a node's ingress serves HTTP requests: one route for each public
    /// name, with the tasks that may answer it and options such as authentication. The table has
    /// no routes if the node serves no public names. `decrypt` returns the value of a secret.
    pub fn ingress_table_for(
        &self,
        node: NodeId,
        decrypt: impl Fn(&SecretName) -> Option<SecretValue>,
    ) -> IngressTable {
        // A device may have to call any server, so the label `ingress` does not matter for devices.
        let admits_devices = !self.is_device(node) && self.is_device_port_open();
        let mut table = IngressTable { admits_devices, ..IngressTable::default() };
        if admits_devices {
            table.trusted_proxies.clone_from(&self.settings.trusted_proxies);
        }
        if !self.serves_public_names(node) {
            return table;
        }

        // The services and ports whose requests must wait until a new task listens.
        let mut paused_backends = BTreeSet::new();
        // A project's revision changes with each update of its services. The count of a site's
        // failed requests then starts afresh.
        let revisions = Revisions::new(self);
        for (service, record) in &self.services {
            // If the service logs its requests, the ingress needs its log settings and their
            // secrets.
            let spec = record.spec();
            if spec.public.is_some()
                && let Some(logs) = spec.logs.as_deref()
                && logs.requests == Some(true)
            {
                let secrets = logs.secrets().filter_map(|name| {
                    let value =
                        decrypt(&SecretName::new(ProjectName::from_full_name(service), name))?;
                    Some((name.clone(), value))
                });
                table.request_logs.insert(service.clone(), (logs.clone(), secrets.collect()));
            }
            // No address is stored before the user can turn that off.
            if spec.public.is_some()
                && spec.omits_addresses.is_none()
                && self.allows(levels::STORED_ADDRESSES)
            {
                table.stores_addresses.push(service.clone());
            }
            self.add_ingress_routes(
                record,
                &revisions,
                &decrypt,
                &mut table.routes,
                &mut paused_backends,
            );
        }
        table.awaiting_task = paused_backends.into_iter().collect();

        // To check a request's sender, the ingress must know which proxies to trust, and which
        // addresses belong to the cluster's own containers.
        if !table.routes.is_empty() {
            table.trusted_proxies = self.settings.trusted_proxies.clone();
            table.network = self
                .addresses
                .as_ref()
                .map(|overlay| AddressRange::of(overlay.range.ip().into(), 16));
        }
        table
    }

    /// Appends one entry to `routes` for each public name of the service. Adds the services and
    /// ports whose requests must wait for a new task to `paused_backends`.
    fn add_ingress_routes(
        &self,
        record: &ServiceRecord,
        revisions: &Revisions,
        decrypt: &impl Fn(&SecretName) -> Option<SecretValue>,
        routes: &mut Vec<IngressRoute>,
        paused_backends: &mut BTreeSet<(String, u16)>,
    ) {
        let (service, spec) = (&record.name, record.spec());
        let Some(public) = &spec.public else { return };

        // The ingress counts failed requests, so that `disco status` can warn of a failing site.
        // `revision` changes with each deploy, which resets that count.
        let revision = revisions.of(record);

        for route in public.all_routes().iter() {
            // The password for preview deployments overrides the route's own.
            let own_password = || {
                Some(SecretName::new(
                    ProjectName::from_full_name(service),
                    route.password.as_ref()?,
                ))
            };
            let password_secret = self.preview_password(service).or_else(own_password);
            // The `user:password` entries that may access the route.
            let logins =
                password_secret.map(|secret| self.logins_from_secret(&secret, decrypt(&secret)));

            let port = route.port.or_else(|| self.first_port(spec)).unwrap_or_default();
            let tasks = self.ingress_backends(service, port, paused_backends);
            // During a rolling update, also tell the ingress which version each task runs.
            let versions = self.mixed_versions(&tasks);

            let has_options = route.options != RouteOptions::default();
            let mut options = has_options.then(|| Box::new(route.options.clone()));
            if let Some(options) = &mut options {
                let project = ProjectName::from_full_name(service);
                options.fill_in_secrets(&|template| {
                    // A secret that is not set counts as empty. An empty header is only removed.
                    let value_of = |name: &str| decrypt(&SecretName::new(project.clone(), name));
                    secret_text::fill_leniently(template, &value_of)
                });
            }
            let mut auth_tasks = None;
            if let Some(auth) = options.as_mut().and_then(|options| options.auth.as_mut()) {
                // Another project may have removed the service that authenticates the requests. The
                // route then stays, and lets nobody in.
                auth.port = self.auth_port(auth).unwrap_or_default();
                auth_tasks = Some(self.ingress_backends(&auth.service, auth.port, paused_backends));
            }

            let counts_failures = route.options.ignores_errors.is_none();
            routes.extend(route.names.iter().map(|name| IngressRoute {
                name: name.clone(),
                service: service.clone(),
                port,
                redirect: route.redirect.clone(),
                logins: logins.clone(),
                tasks: tasks.clone(),
                versions: versions.clone(),
                options: options.clone(),
                auth_tasks: auth_tasks.clone(),
                timeout_ms: route.timeout_ms.unwrap_or(ANSWER_TIMEOUT_MS),
                has_default_timeout: route.timeout_ms.is_none(),
                // Without a revision, failed requests are not counted.
                revision: if counts_failures { revision } else { None },
            }));
        }
    }

    /// Returns the tasks to which the ingress sends the requests for this service and port.
    ///
    /// If an update has left only tasks that are stopping, they must get no further requests. The
    /// result is then empty, and the service and port are added to `paused_backends`, so that the
    /// ingress holds the requests until a new task listens.
    fn ingress_backends(
        &self,
        service: &str,
        port: u16,
        paused_backends: &mut BTreeSet<(String, u16)>,
    ) -> Vec<TaskNumber> {
        let tasks = self.tasks_listening_on(service, port);
        let is_updating =
            self.services.get(service).is_some_and(|service| self.is_being_replaced(service));

        // `NO_TASK` stands for a container that runs in Docker, outside of Disco, and keeps
        // running.
        let has_lasting_backend = || {
            tasks.contains(&NO_TASK)
                || self
                    .tasks_of(service)
                    .any(|task| task.should_run && tasks.contains(&task.number))
        };
        if is_updating && !has_lasting_backend() {
            paused_backends.insert((service.to_owned(), port));
            return Vec::new();
        }
        tasks
    }

    /// Converts the `value` of the secret `key` into a route's list of logins. A secret that is not
    /// set gives an empty list, which admits nobody, whereas a route without a list admits
    /// everybody. A generated secret is only a password, so it gets a fixed user name.
    fn logins_from_secret(&self, key: &SecretName, value: Option<SecretValue>) -> SecretValue {
        let Some(value) = value else { return SecretValue::new(Vec::new()) };
        match self.secret(&key.project, &key.name).and_then(|record| record.set_by.as_ref()) {
            Some(SecretOrigin::Generated) => {
                SecretValue::new([GENERATED_USER.as_bytes(), b":", value.as_bytes()].concat())
            }
            _ => value,
        }
    }

    /// The healthy tasks that take connections at this port.
    ///
    /// Without a healthy task, a new one gets the visitors from its first response on. That includes
    /// a server error: the task may be warming up, and its other pages may work.
    fn tasks_listening_on(&self, service: &str, port: u16) -> Vec<TaskNumber> {
        let endpoints = self
            .link_destination(service)
            .endpoints
            .into_iter()
            .filter(|endpoint| endpoint.ports.contains_key(&port));
        endpoints
            .map(|endpoint| endpoint.task)
            .filter(|task| {
                let report = || &self.tasks[task].last_report;
                *task == NO_TASK || report().state == TaskState::Running || report().answers()
            })
            .collect()
    }

    /// Returns the version of each of these tasks if their versions differ, as during a rolling
    /// update. Otherwise returns `None`.
    fn mixed_versions(&self, tasks: &[TaskNumber]) -> Option<BTreeMap<TaskNumber, u64>> {
        let versions =
            || tasks.iter().filter_map(|task| Some((*task, self.tasks.get(task)?.version)));
        let (_, first) = versions().next()?;
        versions().any(|(_, version)| version != first).then(|| versions().collect())
    }

    fn auth_port(&self, auth: &ForwardAuth) -> Option<u16> {
        let spec = self.services.get(&auth.service)?.spec();
        if auth.port == 0 { self.first_port(spec) } else { Some(auth.port) }
    }

    /// Returns the services that authenticate requests for the ingress, with their ports.
    pub(in crate::logic::state) fn auth_ports(&self) -> BTreeMap<&str, BTreeSet<u16>> {
        let auths = self
            .services
            .values()
            .flat_map(|service| &service.spec().public)
            .flat_map(|public| public.auths());
        let mut ports: BTreeMap<&str, BTreeSet<u16>> = BTreeMap::new();
        auths.for_each(|auth| ports.entry(&auth.service).or_default().extend(self.auth_port(auth)));
        ports
    }

    /// See `Seeds::published`.
    pub(crate) fn published_name(&self) -> Option<&str> {
        self.settings.seeds.as_ref()?.published(self.sets_dns())
    }

    /// Whether this is the place that the function `publish` of the option `seeds` writes to.
    pub(crate) fn is_published_by_function(&self, name: &str) -> bool {
        self.settings.seeds.as_ref().is_some_and(|seeds| seeds.has_function && seeds.at == name)
    }
}
