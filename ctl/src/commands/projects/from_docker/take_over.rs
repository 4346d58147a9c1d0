//! `disco up --from-docker`: moves one Compose stack with its data from Docker to the cluster.
//!
//! A `Survey` is the plan for the move: which images, volumes and folders the services get from
//! Docker. Its `record` is stored in the cluster, and tracks the move's phase. Until the phase is
//! `Starting`, Docker has the newest data, and a repeated command starts from the beginning.
//!
//! To keep the downtime short, images are copied and checks are made before Docker's containers
//! stop.

use super::{
    deployed::find_volume,
    docker,
    inventory::{Container, Inventory, label, text},
    ports::HostPort,
    reach,
    recovery::after_start,
    steps::{
        self, Basis, Move, Outcome, check_room, confirm, remove_services, services_of, shown_volume,
    },
    survey::{Direction, Survey, anchor},
};
use crate::{
    cluster::{
        rollout::{self, Wait},
        taken_over::{Phase, TakenOver, list},
    },
    commands::projects::{
        apply::{LeftStopped, Planner, WaitOptions, retry_while_stale},
        selection,
    },
    folder::modules::{self, Draft},
    review::{Caller, Command, Guard, Intent, guards, review},
    terminal::{interrupt::Interruption, message::Failure, out::now_ms, text::size},
};
use disco_compose::is_override;
use disco_model::{
    base::{codec, shell},
    projects::{plan_line::PlannedChange, project::ProjectName},
    services::service::ServiceSpec,
};
use proto::v1;
use std::{collections::BTreeSet, path::Path};

/// A placeholder image name, which a plan treats as an image that will be uploaded later.
const IMAGE_TO_COME: &str = "./from-docker.tar";

impl Move<'_> {
    /// Moves the stack from Docker to the cluster: plans and confirms the move, copies the images,
    /// stops the containers, copies their volumes, and starts the services. Everything that can be
    /// done while Docker still serves comes first, to keep the downtime short.
    ///
    /// `earlier_record` describes a previous move of this stack, which may have been interrupted or
    /// reversed.
    ///
    /// # Errors
    /// A step fails. Docker then runs the stack again, unless a service may already have written to
    /// the copied data.
    pub async fn take_over(
        mut self,
        earlier_record: Option<TakenOver>,
    ) -> Result<Outcome, Failure> {
        // If an earlier move has stopped containers, only its record knows their original state.
        let stopped = earlier_record.as_ref().filter(|record| record.phase != Phase::AtDocker);
        let stopped = stopped.map_or(&[][..], |record| &record.containers);
        let mut inventory = match docker::inventory(&self.host, stopped).await {
            Ok(inventory) => inventory,
            Err(failure) => {
                // Go on without Docker only if it is certainly not installed. One that merely fails
                // to answer may still have the data.
                if !docker::is_absent(&self.host).await {
                    return Err(failure);
                }
                return self.go_on_without_docker(earlier_record, failure).await;
            }
        };

        let is_moved = earlier_record.as_ref().is_some_and(TakenOver::has_data);
        let project = self.session.project()?;
        let initial_status = steps::status(self.session).await?;
        let exists = |name: &str| find_volume(&initial_status, &project.full_name(name)).is_some();

        // If an earlier run has already moved the data, only the services may be left to start.
        if let Some(mut record) = earlier_record.clone()
            && is_moved
            && record.volumes.iter().all(|copy| exists(&copy.name))
            && !steps::has_run_since(&record, &inventory)
        {
            return self.complete_earlier_move(&mut record, &initial_status).await;
        }

        // Survey the stack in Docker, and ask the user to confirm the move. `at_docker` is the
        // earlier record if it says that Docker has the newest data.
        let at_docker = if is_moved { None } else { earlier_record.as_ref() };
        let docker_project = match self.docker_project(&inventory, earlier_record.as_ref()) {
            Ok(name) => name,
            Err(failure) => return self.go_on_without_docker(earlier_record, failure).await,
        };

        // Ignore images whose layers are lost, which Docker's containerd store still lists.
        inventory.images.retain(|image| !list(image["RootFS"].get("Layers")).is_empty());
        inventory.digests = docker::digests(&self.host, &self.given_files(&inventory)).await?;
        let record = self.new_record(docker_project);
        let direction =
            Direction::ToCluster { has_other_nodes: initial_status.servers().count() > 1 };
        let mut survey = Survey::new(self.stack, &inventory, record, direction)?;
        self.choose_uploads(&mut survey, &inventory).await?;
        self.rehearse(&mut survey).await?;
        self.compare_override(&mut survey);
        if !self.ask(&mut survey, at_docker).await? {
            return Ok(Outcome::Declined);
        }

        // Copy the images while Docker is still serving.
        self.prepare(&mut survey).await?;
        let reachable_ports = reach::answering(&self.host, &survey).await;
        let Survey { mut record, groups, .. } = survey;
        let confirmed =
            Basis { status: &initial_status, record: earlier_record.as_ref(), found: &inventory };
        self.check_current(confirmed, &record.docker_project, &record.volumes).await?;

        self.switch_over(&mut record, &groups, &project, &initial_status, reachable_ports).await
    }

    /// Completes an earlier move that has already copied the data, by starting the services if
    /// necessary. `initial_status` is the cluster's status from the beginning of this command.
    async fn complete_earlier_move(
        &mut self,
        record: &mut TakenOver,
        initial_status: &v1::Status,
    ) -> Result<Outcome, Failure> {
        // Only wait for the services if the move is already complete (`AtDisco`). Do the same if a
        // plain `up` has since deployed newer images, because deploying again would restore
        // Docker's old ones.
        let status = services_of(self.session, self.modules, self.stack).await?;
        let is_docker_image =
            |name| record.services.values().any(|service| service.image.as_ref() == Some(name));
        let has_newer_images =
            status.services.iter().any(|service| !is_docker_image(&service.image_name));
        if record.phase == Phase::AtDisco || has_newer_images {
            return self.until_running(&status).await;
        }
        // Deploy the services. On failure, `after_start` adds a hint that the move cannot simply be
        // undone.
        let index = self
            .start(record, initial_status, &Interruption::catch())
            .await
            .map_err(after_start)?;
        // `index` is the deploy's Raft log index. The empty set means that there are no ports to
        // check.
        self.finish(record, index, BTreeSet::new()).await?;
        Ok(Outcome::Moved)
    }

    /// Returns an empty record for a move of `docker_project` that begins now.
    fn new_record(&self, docker_project: String) -> TakenOver {
        let is_local = self.host.is_here() && self.session.context.socket.is_none();
        TakenOver {
            stack: self.stack.name.clone(),
            docker_project,
            node: self.host.node.id.clone(),
            is_local,
            backs_up: !is_local,
            project_folder: self.session.context.folder.display().to_string(),
            at_ms: now_ms(),
            ..TakenOver::default()
        }
    }

    /// Carries out the part of the move during which the stack is down: stops the containers in
    /// `groups`, copies their volumes, and starts the services. `reachable_ports` have answered
    /// under Docker, and are checked again at the end.
    async fn switch_over(
        &mut self,
        record: &mut TakenOver,
        groups: &[Vec<&Container>],
        project: &ProjectName,
        initial_status: &v1::Status,
        reachable_ports: BTreeSet<u16>,
    ) -> Result<Outcome, Failure> {
        // Catch Ctrl-C, so that Docker can be restarted first. `interruption.ends` awaits a future,
        // but fails on Ctrl-C.
        let interruption = Interruption::catch();
        // Record that the move is under way, so that an interrupted command can be repeated.
        record.write(&mut self.session.client, project, Phase::Between).await?;
        // `stopping` holds the containers only while they are being stopped. After a failure,
        // `resume` waits for those to stop, and then restarts the stack in Docker.
        let mut stopping = &groups[..0];
        let copy = async {
            remove_services(self.session, self.modules, self.stack).await?;
            self.progress
                .line("stopping Docker's containers; after an interruption, repeat this command");
            stopping = groups;
            docker::stop(&self.host, groups).await?;
            stopping = &[];
            self.copy(record).await?;
            steps::status(self.session).await
        };
        let before = match interruption.ends(copy).await {
            Ok(status) => status,
            Err(failure) => return Err(self.resume(record, stopping, failure).await),
        };
        // Record when the last volume was copied, by the cluster's clock.
        record.filled_ms = before.volumes.iter().map(|volume| volume.made_ms).max().unwrap_or(0);

        // Start the services. On failure, return to Docker only if no task may have run.
        let failure = match self.start(record, initial_status, &interruption).await {
            Ok(index) => {
                drop(interruption);
                return self.finish(record, index, reachable_ports).await.map(|()| Outcome::Moved);
            }
            Err(failure) => failure,
        };
        // If the deploy has begun, try to undo it. `withdraw` returns false if a task may have run.
        // The cluster may then have newer data than Docker, so the stack must stay here.
        if record.has_data() && self.withdraw(record, &before).await != Ok(true) {
            return Err(after_start(failure));
        }
        Err(self.resume(record, &[], failure).await)
    }

    /// Checks in advance for problems that would otherwise show only during the downtime. Fails if
    /// volumes cannot be copied at all. Problems with file owners or the firewall are added to the
    /// survey's differences, which the user must accept.
    async fn rehearse(&mut self, survey: &mut Survey<'_>) -> Result<(), Failure> {
        let Survey { record, differences, groups, writable_paths, .. } = survey;

        // Test that volumes can be copied out of Docker, by copying an empty one.
        if !record.volumes.is_empty() {
            docker::rehearse(&mut self.host).await?;
        }

        // A rootless node cannot keep files of other users.
        if let Some(user) = self.host.ordinary_user() {
            for path in
                writable_paths.iter().filter(|path| steps::owners(path).any(|uid| uid != user))
            {
                let difference = format!(
                    "{path} has files of another user, which only a node run by root can keep: \
                     remove this project from your node with `disco destroy`, then run `sudo \
                     disco up --from-docker`"
                );
                differences.add("owners", difference);
            }
        }

        // With user namespace remapping, files on the host have other owners than the containers
        // see.
        let paths = Vec::from_iter(record.folders.values().map(String::as_str));
        for path in docker::paths_with_remapped_owners(&self.host, &paths).await? {
            let difference = format!(
                "Docker shifts the owners in {path} (`userns-remap`), but Disco does not: after \
                 the move, change the owners of its files to the ids that the containers use"
            );
            differences.add("owners", difference);
        }

        // Docker's published ports bypass the host's firewall, and are filtered by the iptables
        // chain DOCKER-USER instead. Rules in that chain may not protect Disco's ports, so report
        // them if any moved service will open a public port. Each service's `ports.opened` lists
        // the ports that it will publish.
        let rules = docker::firewall(&self.host).await?;
        let opened =
            record.services.values().flat_map(|item| &item.ports).flat_map(|item| &item.opened);
        let mut opened = opened.filter(|port| port.get("public").is_some());
        if opened.next().is_some() && reach::has_rules_for_docker(&rules) {
            let difference = "the firewall's rules in DOCKER-USER may not cover Disco's ports";
            differences.add("networks", difference.into());
        }

        // Conversely, the host's firewall does apply to Disco's reverse proxy (the ingress). Report
        // it if the proxy takes over TCP port 80 from a container, and the firewall blocks that
        // port. `groups` holds all of the stack's containers, grouped by their start order.
        let mut host_ports =
            groups.iter().flatten().flat_map(|item| HostPort::all_in(&item.saved_state.ports));
        if self.stack.ingress_has_port_80
            && host_ports.any(|port| port.number == 80 && !port.is_udp)
            && reach::firewall_blocks(&rules, 80)
        {
            let difference = "the firewall closes port 80, which does not affect Docker's \
                        containers, but does affect Disco: allow the ports 80 and 443, as with \
                        `ufw allow 80,443/tcp`";
            differences.add("networks", difference.into());
        }

        Ok(())
    }

    /// Handles `up --from-docker` for a stack that has been moved already: only waits for its
    /// services, because a normal `up` would replace Docker's images with new builds. If some
    /// services are missing or stopped, returns `Unneeded`, so that `up` starts them.
    async fn until_running(&mut self, status: &v1::Status) -> Result<Outcome, Failure> {
        if status.services.iter().filter(|service| !service.stopped).count()
            < self.stack.services.len()
        {
            return Ok(Outcome::Unneeded);
        }
        let wait = Wait { unchanged: selection::names(status), retries: true, ..Wait::default() };
        let report = |message: &str| self.progress.line(message);
        rollout::until_settled(&mut self.session.client, &wait, report)
            .await
            .map_err(after_start)?;
        let message = format!("{} runs here already; `disco up` applies changes", self.stack.name);
        self.session.changed(&v1::WriteReply::default(), message).map(|_| Outcome::Moved)
    }

    /// Reports if the services would lose the settings of an override file, like
    /// compose.override.yaml. Such a "difference" blocks the move until the user accepts it.
    ///
    /// The option `override: "local"` in cluster.js means that the file is meant only for the
    /// user's own machine, and is skipped here. `disco init --host` writes that option, possibly
    /// without knowing that Docker on the server uses the file.
    fn compare_override(&self, survey: &mut Survey) {
        let cluster_js = &self.modules.texts[modules::ENTRY];
        let imports = modules::stacks_of(cluster_js);
        let skips_override = imports
            .iter()
            .any(|(file, options)| *file == self.stack.file && options.skips_override);

        // Compose labels each container with the files from which it was created.
        let containers = survey.groups.iter().flatten();
        let mut files_in_docker =
            containers.flat_map(|container| container.label("project.config_files").split(','));
        let Some(file) = files_in_docker.find(|file| is_override(file)) else { return };

        // Nothing is lost if the stack still reads an override file in some other way.
        let is_override_read_anyway = self.stack.sources.keys().any(is_override);
        if skips_override && !is_override_read_anyway {
            let difference =
                format!("Docker runs it with {file}: take `override: \"local\"` out of cluster.js");
            survey.differences.add("services", difference);
        }
    }

    /// Returns the Compose project that Docker has started from the folder of the stack's file, if
    /// there is exactly one.
    fn project_started_here<'a>(&self, inventory: &'a Inventory) -> Option<&'a str> {
        // A path identifies a stack only on this machine, and only if there is no second stack.
        if !self.host.is_here() || self.modules.stacks.len() != 1 {
            return None;
        }
        let file = self.session.context.folder.join(&self.stack.file);
        let containers = inventory.containers.iter().filter(|container| {
            file.parent() == Some(Path::new(container.label("project.working_dir")))
        });
        let mut projects =
            BTreeSet::from_iter(containers.map(|container| container.label("project")));
        if projects.len() == 1 { projects.pop_first() } else { None }
    }

    /// Returns the name of the stack's Compose project in Docker: the one from `--docker-project`,
    /// or from `earlier_record`, or else a guess.
    ///
    /// # Errors
    /// Docker has no project of that name. The hint lists those that it has.
    fn docker_project(
        &self,
        inventory: &Inventory,
        earlier_record: Option<&TakenOver>,
    ) -> Result<String, Failure> {
        let projects_of_volumes = inventory.volumes.iter().map(|volume| label(volume, "project"));
        let mut projects: BTreeSet<&str> = inventory
            .containers
            .iter()
            .map(|container| container.label("project"))
            .chain(projects_of_volumes)
            .collect();
        projects.remove("");

        // If no project has the stack's name, guess the one that was started from this folder.
        let guessed = match self.project_started_here(inventory) {
            Some(project) if !projects.contains(&*self.stack.name) => project,
            _ => &self.stack.name,
        };

        let named = self
            .args
            .project
            .clone()
            .or(earlier_record.map(|record| record.docker_project.clone()));
        let name = named.unwrap_or(guessed.into());
        if projects.contains(&*name) {
            return Ok(name);
        }

        let node = &self.host.node.name;
        let failure =
            Failure::negative(format!("Docker on {node} has no Compose project `{name}`"));
        let advice = if projects.is_empty() {
            "it has none at all; `disco up` starts the stack without Docker's data".into()
        } else {
            format!("name one with --docker-project: {}", Vec::from_iter(projects).join(", "))
        };
        Err(failure.hint(format!(
            "{advice}. For a container from `docker run`, stop it, and first copy each volume with \
             `disco volume import NAME docker:NAME`"
        )))
    }

    /// Returns a planner that deploys this stack and leaves all other services unchanged.
    async fn planner(&mut self, record: &TakenOver, caller: Caller) -> Result<Planner, Failure> {
        let mut draft = Draft::new(self.modules.clone());
        draft.choose(record.services.keys().cloned(), true);
        // Docker no longer runs these services, so they must start whoever has stopped them. That
        // does not apply to their dependencies.
        draft.scope.named = record.services.keys().cloned().collect();
        record.adjust_draft(&mut draft, true);
        // The volumes that are copied from Docker do not exist yet when the move is first planned.
        for volume in &record.volumes {
            draft.scope.external_volumes.remove(&volume.name);
            draft.scope.private_volumes.remove(&volume.name);
        }
        guards::check_protections(&draft)?;
        let intent = Intent { is_step: true, ..Intent::new(Command::FirstUp, caller) };
        Planner::new(self.session, draft, intent).await
    }

    /// Completes the survey's plan for the move to the cluster, shows it, and returns whether the
    /// user confirms it. Changes nothing in Docker's stack or the cluster's services.
    ///
    /// `at_docker` is the record of an earlier move that has left the newest data with Docker,
    /// because it was reversed or did not finish. Overwriting the cluster's volumes then needs no
    /// `--accept`.
    ///
    /// # Errors
    /// A difference is not accepted, the cluster refuses the plan, or the node lacks disk space.
    async fn ask(
        &mut self,
        survey: &mut Survey<'_>,
        at_docker: Option<&TakenOver>,
    ) -> Result<bool, Failure> {
        let project = self.session.project()?;
        let status = steps::status(self.session).await?;
        let stack_services =
            selection::names(&services_of(self.session, self.modules, self.stack).await?);
        self.skip_volumes_of_other_stacks(survey, &status, &project, &stack_services);
        let Survey { record, lines, differences, groups, .. } = survey;

        // Describe what happens to each volume, container and service.
        let names: Vec<&str> = record.volumes.iter().map(|item| item.in_docker.as_str()).collect();
        let (sizes, _) = docker::sizes(&self.host, &names).await?;
        for (copied, bytes) in record.volumes.iter().zip(&sizes) {
            let mut outcome =
                format!("is copied from {} ({})", shown_volume(&copied.in_docker), size(*bytes));
            if status.volumes.iter().any(|volume| volume.name == project.full_name(&copied.name)) {
                outcome += "; its PRESENT data goes into the trash";
                if at_docker.is_none() {
                    let difference = format!(
                        "volume {} exists here, and may be newer than Docker's",
                        copied.name
                    );
                    differences.add("overwrite", difference);
                }
            }
            lines.insert((format!("volume {}", copied.name), outcome));
        }

        for container in groups.iter().flatten() {
            let outcome = if container.saved_state.runs {
                "stops, and no longer restarts; files outside of its mounts stay in it"
            } else {
                "does not run now, but its service STARTS, as with any `up`"
            };
            lines.insert((format!("container {}", container.name()), outcome.into()));
        }
        for name in &stack_services {
            let outcome = "is recreated, and loses its files outside of volumes";
            lines.insert((format!("service {}", project.short_name(name)), outcome.into()));
        }

        self.add_planned_changes(survey, at_docker).await?;

        // Check the disk space. Skip images that the cluster has, and count the others twice,
        // because a node keeps an image both packed and unpacked.
        let Survey { record, lines, differences, images, .. } = survey;
        images.retain(|name, _| status.images.iter().all(|image| image.name != *name));
        let image_sizes = images.values().filter_map(|image| Some(2 * image["Size"].as_u64()?));
        let node = &self.host.node.name;
        // `check_room` fails if the space is too small, and otherwise returns a line for the plan.
        lines.insert(check_room(image_sizes.chain(sizes).sum(), self.host.room().await?, node)?);
        let question = format!("Take `{}` over from Docker on {node}?", record.docker_project);
        confirm(self.session.out, lines, differences, self.args, self.yes, &question).await
    }

    /// Keeps the move from overwriting a volume that another stack in the cluster uses. Removes
    /// each such volume from the list of volumes to copy, and reports it. `stack_services` are the
    /// full names of this stack's services.
    fn skip_volumes_of_other_stacks(
        &self,
        survey: &mut Survey<'_>,
        status: &v1::Status,
        project: &ProjectName,
        stack_services: &[String],
    ) {
        let Survey { record, differences, .. } = survey;
        record.volumes.retain(|copied| {
            let name = &copied.name;
            // A shared volume, such as an `external` one, is visible across projects.
            let is_shared =
                self.stack.named_volumes.iter().any(|it| it.is_shared && it.name == *name);
            let belongs_to_other_stack = status.volumes.iter().any(|volume| {
                let owner = ProjectName::from_full_name(&volume.name);
                let has_others = volume.used_by.iter().any(|user| !stack_services.contains(user));
                // A volume of the same name conflicts in two cases: it is in this project and other
                // services use it, or it is in another project and is shared.
                owner.short_name(&volume.name) == *name
                    && if owner == *project { has_others } else { is_shared }
            });
            if belongs_to_other_stack {
                let difference =
                    format!("another stack has the volume {name} here, so it is not copied");
                differences.add("data", difference);
            }
            !belongs_to_other_stack
        });
    }

    /// Asks the cluster what the move would change, and adds all but routine updates to the
    /// survey's plan. The images are not copied yet, so the request has placeholders for them.
    ///
    /// `at_docker` is the record of an earlier move that has left the newest data with Docker.
    async fn add_planned_changes(
        &mut self,
        survey: &mut Survey<'_>,
        at_docker: Option<&TakenOver>,
    ) -> Result<(), Failure> {
        let Survey { record, lines, differences, .. } = survey;
        let mut preview = record.clone();
        for image in preview.services.values_mut().flat_map(|service| &mut service.image) {
            *image = IMAGE_TO_COME.into();
        }
        self.modules.warn(self.session.out);
        let mut planner = self.planner(&preview, Caller::detect(self.yes)).await?;
        let plan = planner.request_plan(self.session).await;

        // If planning fails, first report any mismatch with Docker that the user has not allowed
        // with `--accept`. It may be the cause, and has the more useful hint.
        let plan =
            plan.or_else(|failure| differences.check(&self.args.accepted).and(Err(failure)))?;
        // Refuse now, while Docker still runs the stack, if it would wait for a stopped service.
        let Planner { draft, project, before, .. } = &planner;
        let moved = preview.services.keys().filter_map(|name| draft.modules.needs.get(name));
        let required = moved.flat_map(|needs| &needs.required).map(|name| project.full_name(name));
        LeftStopped::in_plan(&plan, draft, project, before)
            .check_not_needed(before, &Vec::from_iter(required))?;
        planner.consent.warn(&review(&plan, &planner.draft, &planner.intent));
        // `guard` classifies a change by its risk. `Guard::Update` is a routine update.
        let major_changes = plan
            .lines
            .into_iter()
            .filter(|item| item.guard(&planner.intent, false) != Guard::Update);
        for line in major_changes {
            // `VolumeLeft` normally warns that a service switches from `volume` to `new`, and
            // leaves its data behind. Reword that if the data was copied to `new` by way of Docker.
            let outcome = match (line.change, at_docker) {
                (
                    Some(PlannedChange::VolumeLeft { volume, service, new, .. }),
                    Some(earlier_record),
                ) if was_copied_to(earlier_record, &volume, &new) => {
                    format!(
                        "was copied to {new}, which {service} will use; `disco volume rm \
                         {}` removes it after the move",
                        shell::word(&volume)
                    )
                }
                _ => line.shown.detail,
            };
            lines.insert((line.shown.subject, outcome));
        }
        Ok(())
    }

    /// Copies Docker's images to the cluster and builds any missing ones, while Docker's containers
    /// still run. Then checks that the services will mount every volume and folder of the move, so
    /// that none starts without its data.
    async fn prepare(&mut self, survey: &mut Survey<'_>) -> Result<(), Failure> {
        self.copy_images(survey).await?;

        // Planning the deployment builds the missing images. The reply has the services' encoded
        // specs in `chosen`. The user has confirmed the move already, so `Caller::Yes` suppresses
        // any prompt.
        let project = self.session.project()?;
        let mut planner = self.planner(&survey.record, Caller::Yes).await?;
        let encoded_specs =
            planner.upload_images_and_request_plan(self.session).await?.reply.chosen;
        let specs: Vec<ServiceSpec> =
            encoded_specs.values().flat_map(|bytes| codec::decode(bytes)).collect();

        // `name` is a volume or a host folder. It is enough that a path below it is mounted.
        let is_mounted = |name: &String| {
            let containers = specs.iter().filter_map(|spec| spec.container.as_ref());
            let mut mounts = containers.flat_map(|container| &container.mounts);
            mounts.any(|mount| Path::new(mount.source.as_declared()).starts_with(name))
        };
        let record = &survey.record;
        let volumes = record.volumes.iter().map(|copied| project.full_name(&copied.name));
        // `folder_for` turns a mount's source, like `./data`, into its absolute path on the node.
        let folders = record.folders.keys().filter_map(|source| record.folder_for(source));
        let mut expected_mounts = volumes.chain(folders.map(|path| path.display().to_string()));
        match expected_mounts.find(|name| !is_mounted(name)) {
            Some(name) => {
                Err(Failure::negative(format!("nothing was moved: no service would mount {name}"))
                    .hint("change the stack's mounts in cluster.js or `x-disco` after the move"))
            }
            None => Ok(()),
        }
    }

    /// Copies the images of Docker's containers to the cluster. A failed copy is an error, unless
    /// the user has passed `--accept images`. The image is then pulled or built again instead.
    async fn copy_images(&mut self, survey: &mut Survey<'_>) -> Result<(), Failure> {
        for (name, image) in &survey.images {
            self.progress
                .line(format!("copying image {}", name.rsplit('/').next().unwrap_or(name)));
            let Err(failure) = docker::push_image(&self.host, text(&image["Id"]), name).await
            else {
                continue;
            };
            if self.args.accepted.iter().all(|accepted| accepted != "images") {
                return Err(failure.inside("nothing was moved").hint(
                    "if Docker has lost a part of the image, `docker pull` it there; `--accept \
                     images` pulls or builds it again",
                ));
            }
            let reason = failure.in_one_line();
            self.session
                .out
                .say(format!("warning: {reason}; the image will be pulled or built again"));

            // Remove the image from the record, so that its services follow the Compose file.
            for service in survey.record.services.values_mut() {
                if service.image.as_ref() == Some(name) {
                    service.image = None;
                    service.stands_for = None;
                }
            }
        }
        Ok(())
    }

    /// Copies the volumes of Docker's stopped containers into the cluster, replacing any volumes of
    /// the same names.
    ///
    /// # Errors
    /// A copy fails, or a container has started during the copy, which may therefore be
    /// inconsistent.
    async fn copy(&mut self, record: &mut TakenOver) -> Result<(), Failure> {
        // Update the recorded start times, against which the check below compares. A crashing
        // container may have restarted since the move was planned.
        let stopped = docker::containers(&self.host).await?;
        for recorded in &mut record.containers {
            if let Some(current) =
                stopped.containers.iter().find(|item| item.saved_state.id == recorded.id)
            {
                recorded.started_at.clone_from(&current.saved_state.started_at);
            }
        }

        let project = self.session.project()?;
        let status = steps::status(self.session).await?;

        // A service runs on the node that has its volume. So the plan may have given some services
        // an empty volume (`anchor`), only to keep them on this node. Create that volume too.
        let pinning_volume = anchor(&record.stack);
        let mut mounts = record.services.values().flat_map(|service| &service.mounts);
        let is_pinned = mounts.any(|mount| mount.starts_with(&pinning_volume));
        let empty_copy = if is_pinned { Some((&pinning_volume, None)) } else { None };
        let copies = record.volumes.iter().map(|item| (&item.name, Some(item.in_docker.as_str())));
        for (name, from) in copies.chain(empty_copy) {
            self.progress.line(format!("copying volume {name}"));
            let name = project.full_name(name);
            let replaces = status.volumes.iter().any(|volume| volume.name == name);
            // Copy Docker's volume `from` into the cluster. With `None`, the new volume is empty.
            docker::copy_out(&self.host, from, &name, replaces).await?;
        }
        if steps::has_run_since(record, &docker::containers(&self.host).await?) {
            return Err(Failure::negative("something has started Docker's containers again")
                .because("a systemd unit or a cron job may do that; turn it off first"));
        }
        Ok(())
    }

    /// The last step of the move: deploys the services, waits until they run, and records that the
    /// move is complete. Returns the index of the deployment in the cluster's Raft log.
    ///
    /// Docker's containers are stopped by now, so the stack is down, and this must not wait for the
    /// user to answer a question. If it fails before any service has run, the caller starts
    /// Docker's containers again. `confirmed_status` is the cluster's status from when the user
    /// confirmed the move.
    async fn start(
        &mut self,
        record: &mut TakenOver,
        confirmed_status: &v1::Status,
        interruption: &Interruption,
    ) -> Result<u64, Failure> {
        let project = self.session.project()?;
        // If somebody changes the project between planning and sending, plan again.
        let index = retry_while_stale(self.session.out, async || {
            // Make a plan and approve it (`settle`). `Caller::Yes` suppresses the prompt, because
            // the user has confirmed the move already.
            let planning =
                async { self.planner(record, Caller::Yes).await?.settle(self.session).await };
            // `ends` awaits the future, but abandons it and fails on Ctrl-C.
            let approved_plan = interruption.ends(planning).await?;

            // If somebody has deployed another version since the user confirmed the move, that
            // confirmation no longer holds. Continue only if `--yes` is on the command line.
            let status = steps::status(self.session).await?;
            if !self.yes
                && steps::version_of(&status, &project)
                    != steps::version_of(confirmed_status, &project)
            {
                return Err(Failure::negative("the project has changed since its plan was shown"));
            }

            // From here on, the cluster may have the newest data. Ctrl-C must not abandon these
            // writes: one could still arrive after the caller has restarted Docker's containers.
            record.write(&mut self.session.client, &project, Phase::Starting).await?;
            self.progress.line("starting the services");
            let mut sent = approved_plan.send(self.session).await?;
            // Wait for the services, and give those that had failed before one more attempt.
            let mut options = WaitOptions { retries: true, ..Default::default() };
            interruption.ends(sent.wait(self.session, &mut options)).await?;
            Ok(sent.index.unwrap_or(0))
        })
        .await?;
        // Store the move's final phase, `AtDisco`: the stack runs in the cluster. Also record that
        // no move back to Docker is under way.
        record.is_returning = false;
        record.write(&mut self.session.client, &project, Phase::AtDisco).await?;
        Ok(index)
    }

    /// Checks that `reachable_ports`, which answered while Docker ran the stack, still answer, and
    /// reports the finished move. `index` is the log index of the deployed version.
    ///
    /// # Errors
    /// A port no longer answers, and the user has not passed `--accept networks`. The services keep
    /// running.
    async fn finish(
        &mut self,
        record: &TakenOver,
        index: u64,
        reachable_ports: BTreeSet<u16>,
    ) -> Result<(), Failure> {
        let unreachable = reach::lost(&self.host, reachable_ports).await;
        if !unreachable.is_empty() {
            let ports = Vec::from_iter(unreachable.iter().map(u16::to_string)).join(", ");
            let problem = format!("port {ports} answered before the move, but no longer does");
            if self.args.accepted.iter().all(|accepted| accepted != "networks") {
                return Err(Failure::negative(problem).hint(
                    "the services run here: open the port in the firewall (see `disco doctor`), \
                     or go back with `disco down --to-docker`",
                ));
            }
            self.session.out.say(format!("warning: {problem}"));
        }
        let message = format!(
            "{} runs here now; Docker keeps all that it had, and `disco down --to-docker` goes back",
            record.stack
        );
        self.session.changed(&v1::WriteReply { index, ..Default::default() }, message).map(drop)
    }
}

/// Returns whether `record` shows that a move back to Docker has copied `volume` to the host path
/// `path`, or to a folder that contains it.
fn was_copied_to(record: &TakenOver, volume: &str, path: &str) -> bool {
    let path = Path::new(path);
    path.is_absolute()
        && record
            .volumes
            .iter()
            .any(|copied| copied.name == volume && path.starts_with(&copied.in_docker))
}
