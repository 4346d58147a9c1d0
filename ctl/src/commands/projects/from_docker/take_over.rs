//! `disco up --from-docker`, for one stack.
//!
//! All that can be done while Docker serves comes first. Until the record says `Starting`, Docker
//! has the data, and a repeated command begins anew.

use super::{
    deployed::find_volume,
    docker,
    inventory::{Inventory, label, text},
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
        apply::{Planner, WaitOptions, until_current},
        selection,
    },
    folder::modules::{self, Draft},
    review::{Caller, Command, Guard, Intent, guards, review},
    terminal::{interrupt::Interruption, message::Failure, out::now_ms, text::size},
};
use disco_compose::is_override;
use disco_model::{
    base::codec,
    projects::{plan_line::PlannedChange, project::ProjectName},
    services::service::ServiceSpec,
};
use proto::v1;
use std::{collections::BTreeSet, path::Path};

/// A placeholder image name, which a plan treats as an image that will be uploaded later.
const IMAGE_TO_COME: &str = "./from-docker.tar";

impl Move<'_> {
    pub async fn take_over(mut self, earlier: Option<TakenOver>) -> Result<Outcome, Failure> {
        let stopped = earlier.as_ref().filter(|record| record.phase != Phase::AtDocker);
        let stopped = stopped.map_or(&[][..], |record| &record.containers);
        let mut found = match docker::inventory(&self.host, stopped).await {
            Ok(found) => found,
            Err(failure) => {
                // A Docker that only fails to answer may still have the data.
                if !docker::is_absent(&self.host).await {
                    return Err(failure);
                }
                return self.go_on_without_docker(earlier, failure).await;
            }
        };

        let is_moved = earlier.as_ref().is_some_and(TakenOver::has_data);
        let project = self.session.project()?;
        let present = steps::status(self.session).await?;
        let exists = |name: &str| find_volume(&present, &project.full_name(name)).is_some();

        // If an earlier run has already moved the data, only the services may be left to start.
        if let Some(mut record) = earlier.clone()
            && is_moved
            && record.volumes.iter().all(|copied| exists(&copied.name))
            && !steps::has_run_since(&record, &found)
        {
            // A plain `up` may have finished it, with images that must not go back.
            let status = services_of(self.session, self.modules, self.stack).await?;
            let is_of_docker =
                |name| record.services.values().any(|it| it.image.as_ref() == Some(name));
            let has_moved_on = status.services.iter().any(|it| !is_of_docker(&it.image_name));
            if record.phase == Phase::AtDisco || has_moved_on {
                return self.until_running(&status).await;
            }
            let index = self
                .start(&mut record, &present, &Interruption::catch())
                .await
                .map_err(after_start)?;
            self.finish(&record, index, BTreeSet::new()).await?;
            return Ok(Outcome::Moved);
        }

        // Survey the stack in Docker, and ask the user to confirm the move.
        let at_docker = if is_moved { None } else { earlier.as_ref() };
        let docker_project = match self.docker_project(&found, earlier.as_ref()) {
            Ok(name) => name,
            Err(failure) => return self.go_on_without_docker(earlier, failure).await,
        };
        // The containerd store lists an image whose blobs it has lost, without its settings.
        found.images.retain(|image| !list(image["RootFS"].get("Layers")).is_empty());
        found.digests = docker::digests(&self.host, &self.given_files(&found)).await?;
        let is_local = self.host.is_here() && self.session.context.socket.is_none();
        let record = TakenOver {
            stack: self.stack.name.clone(),
            docker_project,
            node: self.host.node.id.clone(),
            is_local,
            backs_up: !is_local,
            project_folder: self.session.context.folder.display().to_string(),
            at_ms: now_ms(),
            ..TakenOver::default()
        };
        let direction = Direction::ToDisco { has_other_nodes: present.nodes.len() > 1 };
        let mut survey = Survey::new(self.stack, &found, record, direction)?;
        self.choose_uploads(&mut survey, &found).await?;
        self.rehearse(&mut survey).await?;
        self.compare_override(&mut survey);
        if !self.ask(&mut survey, at_docker).await? {
            return Ok(Outcome::Declined);
        }

        // Copy the images while Docker is still serving.
        self.prepare(&mut survey).await?;
        let answering = reach::answering(&self.host, &survey).await;
        let Survey { mut record, groups, .. } = survey;
        let shown = Basis { status: &present, record: earlier.as_ref(), found: &found };
        self.check_current(shown, &record.docker_project, &record.volumes).await?;

        // The downtime begins: stop the containers, and copy their volumes.
        let interruption = Interruption::catch();
        record.write(&mut self.session.client, &project, Phase::Between).await?;
        let mut stopping = &groups[..0];
        let copied = async {
            remove_services(self.session, self.modules, self.stack).await?;
            self.progress
                .line("stopping Docker's containers; after an interruption, repeat this command");
            stopping = &groups;
            docker::stop(&self.host, &groups).await?;
            stopping = &[];
            self.copy(&mut record).await?;
            steps::status(self.session).await
        };
        let before = match interruption.ends(copied).await {
            Ok(status) => status,
            Err(failure) => return Err(self.resume(&mut record, stopping, failure).await),
        };
        record.filled_ms = before.volumes.iter().map(|volume| volume.made_ms).max().unwrap_or(0);

        // Start the services. On failure, return to Docker only if no task may have run.
        let failure = match self.start(&mut record, &present, &interruption).await {
            Ok(index) => {
                drop(interruption);
                return self.finish(&record, index, answering).await.map(|()| Outcome::Moved);
            }
            Err(failure) => failure,
        };
        if record.has_data() && self.withdraw(&mut record, &before).await != Ok(true) {
            return Err(after_start(failure));
        }
        Err(self.resume(&mut record, &[], failure).await)
    }

    /// Tries what would otherwise show only when the stack is down: the copy, the owners of bind
    /// mounts, and the firewall.
    async fn rehearse(&mut self, survey: &mut Survey<'_>) -> Result<(), Failure> {
        let Survey { record, differences, groups, written, .. } = survey;
        if !record.volumes.is_empty() {
            docker::rehearse(&mut self.host).await?;
        }
        if let Some(user) = self.host.ordinary_user() {
            for path in written.iter().filter(|path| steps::owners(path).any(|uid| uid != user)) {
                let what = format!(
                    "{path} has files of another user, which only a node run by root can keep: \
                     remove this project from your node with `disco destroy`, then run `sudo \
                     disco up --from-docker`"
                );
                differences.add("owners", what);
            }
        }

        let paths = Vec::from_iter(record.folders.values().map(String::as_str));
        for path in docker::shifted_paths(&self.host, &paths).await? {
            let what = format!(
                "Docker shifts the owners in {path} (`userns-remap`), but Disco does not: after \
                 the move, change the owners of its files to the ids that the containers use"
            );
            differences.add("owners", what);
        }

        let rules = docker::firewall(&self.host).await?;
        let opened = record.services.values().flat_map(|it| &it.ports).flat_map(|it| &it.opened);
        let mut opened = opened.filter(|port| port.get("public").is_some());
        if opened.next().is_some() && reach::has_rules_for_docker(&rules) {
            let what = "the firewall's rules in DOCKER-USER may not cover Disco's ports";
            differences.add("networks", what.into());
        }
        let mut bound = groups.iter().flatten().flat_map(|it| HostPort::all_in(&it.former.ports));
        if self.stack.ingress_has_port_80
            && bound.any(|port| port.number == 80 && !port.is_udp)
            && reach::closes(&rules, 80)
        {
            let what = "the firewall closes port 80, which does not affect Docker's containers, \
                        but does affect Disco: allow the ports 80 and 443, as with `ufw allow \
                        80,443/tcp`";
            differences.add("networks", what.into());
        }

        Ok(())
    }

    /// Waits for the services of a move that has already finished. A normal `up` would replace
    /// Docker's images with new builds.
    async fn until_running(&mut self, status: &v1::Status) -> Result<Outcome, Failure> {
        if status.services.iter().filter(|it| !it.stopped).count() < self.stack.services.len() {
            return Ok(Outcome::Unneeded);
        }
        let wait = Wait { unchanged: selection::names(status), retries: true, ..Wait::default() };
        let tell = |words: &str| self.progress.line(words);
        rollout::until_settled(&mut self.session.client, &wait, tell).await.map_err(after_start)?;
        let words = format!("{} runs here already; `disco up` applies changes", self.stack.name);
        self.session.changed(&v1::WriteReply::default(), words).map(|_| Outcome::Moved)
    }

    /// Reports if Docker runs the stack with an override file that cluster.js skips.
    /// `disco init --host` may have missed that.
    fn compare_override(&self, survey: &mut Survey) {
        let imports = modules::stacks_of(&self.modules.texts[modules::ENTRY]);
        let skips = imports.iter().any(|(file, it)| *file == self.stack.file && it.skips_override);
        let lists = survey.groups.iter().flatten().map(|it| it.label("project.config_files"));
        if let Some(file) = lists.flat_map(|list| list.split(',')).find(|file| is_override(file))
            && skips
            && !self.stack.sources.keys().any(is_override)
        {
            let what =
                format!("Docker runs it with {file}: take `override: \"local\"` out of cluster.js");
            survey.differences.add("services", what);
        }
    }

    /// Finds the name of the stack's Compose project in Docker.
    fn docker_project(
        &self,
        found: &Inventory,
        earlier: Option<&TakenOver>,
    ) -> Result<String, Failure> {
        let of_volumes = found.volumes.iter().map(|volume| label(volume, "project"));
        let mut all: BTreeSet<&str> =
            found.containers.iter().map(|it| it.label("project")).chain(of_volumes).collect();
        all.remove("");

        // If no project has the stack's name, use the only one that was started from this folder.
        let file = self.session.context.folder.join(&self.stack.file);
        let of_folder = found.containers.iter().filter(|container| {
            self.host.is_here()
                && self.modules.stacks.len() == 1
                && file.parent() == Some(Path::new(container.label("project.working_dir")))
        });
        let of_folder =
            Vec::from_iter(BTreeSet::from_iter(of_folder.map(|it| it.label("project"))));
        let guessed = match of_folder[..] {
            [only] if !all.contains(&*self.stack.name) => only,
            _ => &self.stack.name,
        };

        let named =
            self.args.project.clone().or(earlier.map(|record| record.docker_project.clone()));
        let name = named.unwrap_or(guessed.into());
        if all.contains(&*name) {
            return Ok(name);
        }

        let node = &self.host.node.name;
        let failure =
            Failure::negative(format!("Docker on {node} has no Compose project `{name}`"));
        let next = if all.is_empty() {
            "it has none at all; `disco up` starts the stack without Docker's data".into()
        } else {
            format!("name one with --docker-project: {}", Vec::from_iter(all).join(", "))
        };
        Err(failure.hint(format!(
            "{next}. For a container from `docker run`, stop it, and first copy each volume with \
             `disco volume import NAME docker:NAME`"
        )))
    }

    /// Returns a planner that deploys this stack and leaves all other services unchanged.
    async fn planner(&mut self, record: &TakenOver, caller: Caller) -> Result<Planner, Failure> {
        let mut draft = Draft::new(self.modules.clone());
        draft.choose(record.services.keys().cloned(), true);
        record.lay_over(&mut draft, true);
        guards::check_protections(&draft)?;
        let intent = Intent { is_step: true, ..Intent::new(Command::FirstUp, caller) };
        Planner::new(self.session, draft, intent).await
    }

    /// Shows what would happen, and asks. It changes nothing. `at_docker`: the earlier record, if
    /// it says that Docker has the newest data.
    async fn ask(
        &mut self,
        survey: &mut Survey<'_>,
        at_docker: Option<&TakenOver>,
    ) -> Result<bool, Failure> {
        let project = self.session.project()?;
        let status = steps::status(self.session).await?;
        let own = selection::names(&services_of(self.session, self.modules, self.stack).await?);
        let Survey { record, lines, differences, images, groups, .. } = survey;

        // Never copy over a volume that another stack uses.
        record.volumes.retain(|copied| {
            let name = &copied.name;
            let is_shared = self.stack.shared_volumes.contains(name);
            let is_of_others = status.volumes.iter().any(|volume| {
                let owner = ProjectName::of(&volume.name);
                let has_others = volume.used_by.iter().any(|user| !own.contains(user));
                owner.short_name(&volume.name) == *name
                    && if owner == project { has_others } else { is_shared }
            });
            if is_of_others {
                let what = format!("another stack has the volume {name} here, so it is not copied");
                differences.add("data", what);
            }
            !is_of_others
        });

        // Describe what happens to each volume, container and service.
        let names: Vec<&str> = record.volumes.iter().map(|it| it.in_docker.as_str()).collect();
        let (sizes, _) = docker::sizes(&self.host, &names).await?;
        for (copied, bytes) in record.volumes.iter().zip(&sizes) {
            let mut fate =
                format!("is copied from {} ({})", shown_volume(&copied.in_docker), size(*bytes));
            if status.volumes.iter().any(|volume| volume.name == project.full_name(&copied.name)) {
                fate += "; its PRESENT data goes into the trash";
                if at_docker.is_none() {
                    let what = format!(
                        "volume {} exists here, and may be newer than Docker's",
                        copied.name
                    );
                    differences.add("overwrite", what);
                }
            }
            lines.insert((format!("volume {}", copied.name), fate));
        }

        for container in groups.iter().flatten() {
            let fate = if container.former.runs {
                "stops, and no longer restarts; files outside of its mounts stay in it"
            } else {
                "does not run now, but its service STARTS, as with any `up`"
            };
            lines.insert((format!("container {}", container.name()), fate.into()));
        }
        for name in &own {
            let fate = "is recreated, and loses its files outside of volumes";
            lines.insert((format!("service {}", project.short_name(name)), fate.into()));
        }

        // Request a plan with placeholder images, and add its changes other than routine updates.
        let mut preview = record.clone();
        for image in preview.services.values_mut().flat_map(|service| &mut service.image) {
            *image = IMAGE_TO_COME.into();
        }
        let out = self.session.out;
        self.modules.warn(out);
        let mut planner = self.planner(&preview, Caller::detect(self.yes)).await?;
        let planned = planner.request(self.session).await;

        // If planning fails, report an unaccepted difference first: it may be the cause, and has
        // the more useful hint.
        let planned =
            planned.or_else(|failure| differences.check(&self.args.accepted).and(Err(failure)))?;
        planner.consent.warn(&review(&planned, &planner.draft, &planner.intent));
        let weighty = planned
            .lines
            .into_iter()
            .filter(|it| it.guard(&planner.intent, false) != Guard::Update);
        for line in weighty {
            let fate = match (line.change, at_docker) {
                (Some(PlannedChange::VolumeLeft { volume, service, new, .. }), Some(earlier))
                    if was_copied_to(earlier, &volume, &new) =>
                {
                    format!(
                        "was copied to {new}, which {service} will use; `disco volume rm \
                         {volume}` removes it after the move"
                    )
                }
                _ => line.shown.detail,
            };
            lines.insert((line.shown.subject, fate));
        }

        images.retain(|name, _| status.images.iter().all(|image| image.name != *name));
        // A node keeps an image packed and unpacked.
        let of_images = images.values().filter_map(|image| Some(2 * image["Size"].as_u64()?));
        let node = &self.host.node.name;
        lines.insert(check_room(of_images.chain(sizes).sum(), self.host.room().await?, node)?);
        let question = format!("Take `{}` over from Docker on {node}?", record.docker_project);
        confirm(out, lines, differences, self.args, self.yes, &question).await
    }

    /// Sends and builds the images, and makes sure that the services will mount the copies.
    async fn prepare(&mut self, survey: &mut Survey<'_>) -> Result<(), Failure> {
        for (name, image) in &survey.images {
            self.progress
                .line(format!("copying image {}", name.rsplit('/').next().unwrap_or(name)));
            let Err(failure) = docker::push_image(&self.host, text(&image["Id"]), name).await
            else {
                continue;
            };
            if self.args.accepted.iter().all(|word| word != "images") {
                return Err(failure.inside("nothing was moved").hint(
                    "if Docker has lost a part of the image, `docker pull` it there; `--accept \
                     images` pulls or builds it again",
                ));
            }
            let why = failure.in_one_line();
            self.session
                .out
                .say(format!("warning: {why}; the image will be pulled or built again"));
            for service in survey.record.services.values_mut() {
                if service.image.take_if(|image| image == name).is_some() {
                    service.stands_for = None;
                }
            }
        }

        // Plan with the real images, and check that some service mounts each volume and folder.
        let project = self.session.project()?;
        let mut planner = self.planner(&survey.record, Caller::Yes).await?;
        let planned = planner.with_images(self.session).await?.reply;
        let specs: Vec<ServiceSpec> =
            planned.chosen.values().flat_map(|bytes| codec::decode(bytes)).collect();
        let is_mounted = |name: &String| {
            let mut mounts = specs.iter().flat_map(|it| &it.container).flat_map(|it| &it.mounts);
            mounts.any(|mount| Path::new(mount.source.as_declared()).starts_with(name))
        };
        let volumes = survey.record.volumes.iter().map(|copied| project.full_name(&copied.name));
        let record = &survey.record;
        let folders = record.folders.keys().filter_map(|source| record.folder_for(source));
        let mut all = volumes.chain(folders.map(|path| path.display().to_string()));
        match all.find(|name| !is_mounted(name)) {
            Some(name) => {
                Err(Failure::negative(format!("nothing was moved: no service would mount {name}"))
                    .hint("change the stack's mounts in cluster.js or `x-disco` after the move"))
            }
            None => Ok(()),
        }
    }

    async fn copy(&mut self, record: &mut TakenOver) -> Result<(), Failure> {
        // A container that crashes again and again has started since the survey.
        let stopped = docker::containers(&self.host).await?;
        for known in &mut record.containers {
            if let Some(now) = stopped.containers.iter().find(|it| it.former.id == known.id) {
                known.started_at.clone_from(&now.former.started_at);
            }
        }
        let project = self.session.project()?;
        let status = steps::status(self.session).await?;
        let anchor = anchor(&record.stack);
        let mut mounts = record.services.values().flat_map(|service| &service.mounts);
        let empty = mounts.any(|mount| mount.starts_with(&anchor)).then_some((&anchor, None));
        let copies = record.volumes.iter().map(|it| (&it.name, Some(it.in_docker.as_str())));
        for (name, from) in copies.chain(empty) {
            self.progress.line(format!("copying volume {name}"));
            let name = project.full_name(name);
            let replaces = status.volumes.iter().any(|volume| volume.name == name);
            docker::copy_out(&self.host, from, &name, replaces).await?;
        }
        if steps::has_run_since(record, &docker::containers(&self.host).await?) {
            return Err(Failure::negative("something has started Docker's containers again")
                .because("a systemd unit or a cron job may do that; turn it off first"));
        }
        Ok(())
    }

    /// Deploys the services, waits for them, and returns the version's log index. `shown` is the
    /// status at the time of the prompt.
    async fn start(
        &mut self,
        record: &mut TakenOver,
        shown: &v1::Status,
        interruption: &Interruption,
    ) -> Result<u64, Failure> {
        let project = self.session.project()?;
        let index = until_current(self.session.out, async || {
            let planned =
                async { self.planner(record, Caller::Yes).await?.settle(self.session).await };
            let settled = interruption.ends(planned).await?;
            // The stack is down now, so it must not wait for another answer.
            let status = steps::status(self.session).await?;
            if !self.yes
                && steps::version_of(&status, &project) != steps::version_of(shown, &project)
            {
                return Err(Failure::negative("the project has changed since its plan was shown"));
            }
            // A write that was dropped could still arrive, when Docker runs the stack again.
            record.write(&mut self.session.client, &project, Phase::Starting).await?;
            self.progress.line("starting the services");
            let mut sent = settled.send(self.session).await?;
            let mut options = WaitOptions { retries: true, ..Default::default() };
            interruption.ends(sent.wait(self.session, &mut options)).await?;
            Ok(sent.index.unwrap_or(0))
        })
        .await?;
        record.is_returning = false;
        record.write(&mut self.session.client, &project, Phase::AtDisco).await.map(|()| index)
    }

    /// Checks that the ports from [`reach::answering`] are still reachable, and reports the
    /// finished move.
    async fn finish(
        &mut self,
        record: &TakenOver,
        index: u64,
        answering: BTreeSet<u16>,
    ) -> Result<(), Failure> {
        let lost = reach::lost(&self.host, answering).await;
        if !lost.is_empty() {
            let ports = Vec::from_iter(lost.iter().map(u16::to_string)).join(", ");
            let what = format!("port {ports} answered before the move, but no longer does");
            if self.args.accepted.iter().all(|word| word != "networks") {
                return Err(Failure::negative(what).hint(
                    "the services run here: open the port in the firewall (see `disco doctor`), \
                     or go back with `disco down --to-docker`",
                ));
            }
            self.session.out.say(format!("warning: {what}"));
        }
        let words = format!(
            "{} runs here now; Docker keeps all that it had, and `disco down --to-docker` goes back",
            record.stack
        );
        self.session.changed(&v1::WriteReply { index, ..Default::default() }, words).map(drop)
    }
}

/// Whether the way back has put the files of this volume at that path.
fn was_copied_to(record: &TakenOver, volume: &str, path: &str) -> bool {
    let path = Path::new(path);
    path.is_absolute()
        && record.volumes.iter().any(|it| it.name == volume && path.starts_with(&it.in_docker))
}
