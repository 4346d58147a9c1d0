//! Builds container images on the cluster's nodes.
//!
//! Each build runs as a temporary service with one task, in a container of the *builder image*,
//! which contains the build tools. This file chooses the node, creates the service, and makes the
//! builds on one node wait for each other.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded, services::declarations::has_labels},
};
use disco_model::{
    base::{codec, limits::NAME_BYTES_MAX, units::size},
    cluster::node::NodeRecord,
    projects::{
        builds::{
            Architectures, BUILDER, BuildOptions, BuildOrder, PlannedBuilds, secret_path,
            service_name,
        },
        project::ProjectName,
        script::Declaration,
        secret::is_secret_name,
    },
    refusal::RefusalReason,
    services::{
        container::{ContainerSpec, Image, TextOrSecret},
        service::{Reservation, ServiceSpec},
        service_record::ServiceRecord,
        task::TaskRecord,
    },
};

/// Nodes with this label are preferred for builds.
const BUILD_NODE_LABEL: &str = "build";

fn uses_image(spec: &ServiceSpec, image_name: &str) -> bool {
    spec.container.as_ref().is_some_and(|container| container.image.name == image_name)
}

/// Returns the container for a build: the `builder` image, with the privileges that building
/// needs, and with each of the `secrets` as a file.
fn builder_container(builder: Image, secrets: &[String]) -> ContainerSpec {
    let secret_files = secrets
        .iter()
        .enumerate()
        .map(|(number, name)| (secret_path(number), TextOrSecret::Secret(name.clone())));
    ContainerSpec {
        entrypoint: Some(Vec::new()),
        // `SYS_PTRACE` lets `disco-build` see the memory of steps that run as other users.
        capabilities_added: vec!["SYS_ADMIN".into(), "SYS_PTRACE".into()],
        tmpfs: vec!["/run".into()],
        files: secret_files.collect(),
        ..ContainerSpec::new(builder)
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    fn pushed_image(&self, name: &str) -> Option<Image> {
        Some(Image { name: name.into(), digest: Some(self.images.as_ref()?.get(name)?.digest) })
    }

    /// Starts a build, as a temporary service with one task. The log `index` makes its name unique.
    /// Refuses if the cluster has too many services, or if the build cannot run.
    pub(in crate::logic::state) fn start_build(
        &mut self,
        index: u64,
        order: &BuildOrder,
    ) -> CommandOutcome {
        let max = self.capacity().services;
        if self.services.len() >= max {
            return CommandOutcome::because(RefusalReason::TooManyServices { max });
        }
        let spec = match self.build_spec(order) {
            Ok(spec) => spec,
            Err(reason) => return CommandOutcome::refused("invalid", reason),
        };
        if let Err(refused) = self.ensure_project_exists(&order.project) {
            return refused;
        }
        self.set_spec(service_name(&order.project, index), spec);
        CommandOutcome::Done
    }

    /// Returns the spec of the temporary service that runs the build `request`, on a node that is
    /// chosen here.
    ///
    /// # Errors
    /// Returns a message for the user if no node is suitable, or if the builder image or a secret
    /// is missing or unusable.
    fn build_spec(&self, request: &BuildOrder) -> Result<ServiceSpec, String> {
        let cluster_options = self.script.builds.as_deref();
        let options = request.options.as_ref().or(cluster_options).cloned().unwrap_or_default();
        // The cluster's internal secrets have names that are invalid for users, so no build gets
        // them.
        if let Some(name) = request.secrets.iter().find(|name| !is_secret_name(name)) {
            return Err(format!("no secret can have the name `{}`", bounded(name, NAME_BYTES_MAX)));
        }
        let node = self.build_node(request, &options)?;
        let builder = bounded(&options.image, NAME_BYTES_MAX);
        let Some(image) = self.pushed_image(&options.image) else {
            return Err(format!(
                "the cluster lacks the builder image: `disco image push {builder}` sends it"
            ));
        };

        let container = builder_container(image, &request.secrets);
        let spec = self.builder_service(container, node, &options);
        if !self.suits(node, &spec) {
            return Err(format!("the builder image {builder} is not for {}", request.architecture));
        }
        let name = request.project.full_name("build");
        self.check_service(&request.project, &name, &spec)?;
        if let Some(message) = self.missing_secret(&name, &spec) {
            return Err(message);
        }
        Ok(spec.for_single_task())
    }

    /// Returns a service spec that runs the build `container` on `node`. The program in the builder
    /// image reads its settings from environment variables such as `BUILD_MEMORY`.
    fn builder_service(
        &self,
        container: ContainerSpec,
        node: &NodeRecord,
        options: &BuildOptions,
    ) -> ServiceSpec {
        let memory_or_default = options.memory.unwrap_or(node.memory / 2);
        let limits = [
            ("MEMORY", memory_or_default),
            ("CACHE", options.cache_bytes),
            ("SECONDS", options.deadline_ms.div_ceil(1000)),
        ];
        let (program, user_namespace) = self.builder_program_and_namespace_mode(options);
        let env = limits
            .into_iter()
            .map(|(name, limit)| (format!("BUILD_{name}"), limit.to_string()))
            .chain(user_namespace.map(|mode| ("BUILD_USER_NAMESPACE".into(), mode.into())));
        let memory_limit = if self.allows(levels::MEMORY_OPTIONS) {
            // Without a limit, the node overwrites `BUILD_MEMORY` with its free memory, unless its
            // release is too old for that.
            options.memory
        } else {
            // Until the cluster's upgrade is finished, always set a limit, as older releases do.
            Some(memory_or_default)
        };
        ServiceSpec {
            command: vec![program.into()],
            env: env.collect(),
            memory: memory_limit,
            // Reserve nothing, so that a node whose memory is all reserved can still build. If
            // memory does run out, the build is what gets killed.
            reserve: Some(Reservation::default()),
            container: Some(container.into()),
            builds_on: Some(node.id),
            ..ServiceSpec::default()
        }
    }

    /// Decides whether a build runs in a Linux user namespace. Returns the program to start in the
    /// builder image, and the value for its environment variable `BUILD_USER_NAMESPACE`, if any.
    fn builder_program_and_namespace_mode(
        &self,
        options: &BuildOptions,
    ) -> (&'static str, Option<&'static str>) {
        // Clusters that were created before this option existed use no user namespace by default.
        let is_on_by_default = self.isolates_builds.is_some();
        match options.user_namespace {
            // The build must fail rather than run without isolation. Old builder images ignore the
            // variable, so start a program that only newer images have.
            Some(true) => ("disco-isolate", Some("required")),
            Some(false) => ("disco-build", Some("no")),
            None if is_on_by_default => ("disco-build", Some("preferred")),
            None => ("disco-build", None),
        }
    }

    /// Chooses the node for a build. Prefers nodes with the label `build`, then workers over
    /// managers, then more memory. The choice is stable for each project, so that its build cache
    /// is reused.
    ///
    /// # Errors
    /// Returns a message that lists the requirements if no node meets them.
    fn build_node(
        &self,
        request: &BuildOrder,
        options: &BuildOptions,
    ) -> Result<&NodeRecord, String> {
        let can_build = |node: &&NodeRecord| {
            // A device, or a machine that a volunteer lends, is not trusted to build, because the
            // image runs on other nodes too.
            self.takes_tasks(node)
                && node.is_trusted()
                && node.architecture.as_ref() == Some(&request.architecture)
                && options.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
                && options.memory.is_none_or(|required| required <= node.memory)
        };
        let rank = |node: &&NodeRecord| {
            let has_build_label = node.labels.contains_key(BUILD_NODE_LABEL);
            let is_worker = node.member.is_none();
            // Compare whole GiB, because machines of one type differ a little in their memory.
            let memory_gib = node.memory >> 30;
            let tie_breaker =
                codec::fingerprint(format!("{}{}", request.project, node.id).as_bytes());
            (has_build_label, is_worker, memory_gib, tie_breaker)
        };
        let best = self.nodes.servers_and_devices().filter(can_build).max_by_key(rank);
        best.ok_or_else(|| self.no_build_node_message(request, options))
    }

    /// Returns the error message for a build that no node can run. It lists what the build
    /// requires.
    fn no_build_node_message(&self, request: &BuildOrder, options: &BuildOptions) -> String {
        let labels = options.labels.iter().map(|(key, value)| format!(", the label {key}={value}"));
        let memory = options.memory.map(|memory| format!(", {} of memory", size(memory)));
        let needs: String = labels.chain(memory).collect();
        let architecture = bounded(&request.architecture, NAME_BYTES_MAX);
        let has_volunteers = self.nodes.servers_and_devices().any(NodeRecord::is_volunteer);
        let untrusted_note = match (has_volunteers, self.devices().next().is_some()) {
            (true, true) => " (volunteers and devices do not build)",
            (true, false) => " (volunteers do not build)",
            (false, true) => " (devices do not build)",
            (false, false) => "",
        };
        format!(
            "no ready node has the processor {architecture}{needs}{untrusted_note}; bring one \
             back, or change cluster.builds() or `place` of the service"
        )
    }

    /// If `service` is a build that has no task yet because another build is ahead of it, returns a
    /// message that says so. Each node runs one build at a time, oldest first.
    pub(crate) fn waits_for_build(&self, service: &ServiceRecord) -> Option<String> {
        let node = self.nodes.get(&service.spec().builds_on?)?;
        if self.tasks_of(&service.name).next().is_some() {
            return None;
        }

        // A build's name ends with the log index of the command that started it.
        let index = |service: &ServiceRecord| service.name.rsplit('~').next()?.parse::<u64>().ok();
        let is_ahead = |other: &ServiceRecord| {
            other.spec().builds_on == Some(node.id) && index(other) < index(service)
        };
        let is_building = |task: &TaskRecord| {
            !task.last_report.state.ended()
                && self.spec_of(task).is_some_and(|spec| spec.builds_on == Some(node.id))
        };
        let must_wait =
            self.services.values().any(is_ahead) || self.tasks.values().any(is_building);
        must_wait.then(|| format!("it waits for another build on {}", node.name))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns what a client needs to plan builds on nodes, above all the CPU architectures for
    /// which each image must be built. The caller adds the client's permissions to the result.
    ///
    /// `declared` holds the services that the project is about to deploy. `local_images` names the
    /// images to build, relative to the project.
    pub(crate) fn planned_builds(
        &self,
        project: &ProjectName,
        declared: &Declaration,
        local_images: &[String],
    ) -> PlannedBuilds {
        let with_architectures = |name: &String| {
            let full_name = project.image_name(name);
            let users = declared.services.iter().filter(|(_, spec)| uses_image(spec, &full_name));
            let architectures = users
                .flat_map(|(service, spec)| self.architectures_for_service(service, spec))
                .collect();
            (name.clone(), architectures)
        };
        // Build options apply to the whole cluster, and only its default project sets them.
        let is_default_project = project.is_first();
        let stored_options = &self.script.builds;
        let options = if is_default_project { &declared.builds } else { stored_options };
        // `BUILDER` is the name of the builder image, which may not have been pushed yet.
        let builder_architectures =
            self.pushed_image(BUILDER).and_then(|image| self.architectures_of(&image).cloned());
        // The build of a deploy certificate gets the stored options, and not the declared ones.
        let is_isolated = [options, stored_options].into_iter().all(|options| {
            let chosen = options.as_ref().and_then(|options| options.user_namespace);
            chosen.unwrap_or(self.isolates_builds.is_some())
        });
        PlannedBuilds {
            is_isolated: Some(is_isolated),
            options: options.as_deref().cloned(),
            needed_architectures: local_images.iter().map(with_architectures).collect(),
            node_architectures: self.architectures_of_nodes(&|node| !node.is_device()),
            builder_architectures: builder_architectures.unwrap_or_default(),
            // If a service uses the builder image, the client must push that image even if it
            // builds nothing.
            runs_builder: declared.services.values().any(|spec| uses_image(spec, BUILDER)),
            ..PlannedBuilds::default()
        }
    }

    /// Returns the CPU architectures of the nodes on which a service may run. A node that accepts
    /// no tasks now counts only if it has one of the service's volumes, or if there is no other
    /// node.
    fn architectures_for_service(&self, service: &str, spec: &ServiceSpec) -> Architectures {
        let has_volume = |node: &NodeRecord| {
            let mut volumes = spec.stateful_mounts().filter_map(|name| self.volume(name));
            volumes.any(|volume| volume.node == node.id)
        };
        let is_selected = |node: &NodeRecord| {
            let is_placed_on_devices = node.is_device() || self.has_devices_for(service, spec);
            has_labels(node, spec) && (!is_placed_on_devices || self.admits(node, service, spec))
        };
        // An absent device gets the image when it returns.
        let of_likely_nodes = self.architectures_of_nodes(&|node| {
            is_selected(node) && (self.takes_tasks(node) || node.is_device() || has_volume(node))
        });
        if !of_likely_nodes.is_empty() {
            return of_likely_nodes;
        }
        self.architectures_of_nodes(&is_selected)
    }

    /// Returns the CPU architectures of the nodes that match `filter` and are not leaving the
    /// cluster.
    fn architectures_of_nodes(&self, filter: &dyn Fn(&NodeRecord) -> bool) -> Architectures {
        self.nodes
            .servers_and_devices()
            .filter(|node| !self.is_leaving(node) && filter(node))
            .filter_map(|node| node.architecture.clone())
            .collect()
    }
}
