//! `disco down --to-docker`, for one stack.
//!
//! Disco has the data until all of it is in Docker's volumes, so a repeated command copies it again.

use super::{
    deployed::Deployed,
    docker,
    inventory::Inventory,
    port_conflicts,
    returns::{self, Return},
    start_list::{self, StartList},
    steps::{self, Basis, Move, check_room, confirm, shown_volume},
    survey::{CREATE, Direction, Survey, check_may_stop, in_start_order},
};
use crate::{
    cluster::{
        client::mismatched,
        taken_over::{CopiedVolume, Phase, TakenOver, tag_of},
    },
    commands::projects::selection,
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::{
    base::codec,
    services::service::{is_detached, single_of},
};
use proto::v1::{project_read::Query, project_write::Change, read_reply};

impl Move<'_> {
    /// Moves the stack back to Docker: copies its data, stops its services, and starts the
    /// containers.
    pub async fn give_back(mut self, mut record: TakenOver) -> Result<(), Failure> {
        record.node.clone_from(&self.host.node.id);
        let deployed = self.deployed(&record).await?;
        let mut found = docker::inventory(&self.host, &record.containers).await?;
        found.digests = docker::digests(&self.host, &self.given_files(&found)).await?;
        found.paths = docker::paths(&self.host, &found.bound_paths(&record.docker_project)).await?;

        // Choose the containers to start.
        start_list::mark_wanted(&mut found, &deployed, &record);
        let list = StartList::new(&found, &deployed, &record)?;
        if list.resumed.is_empty() {
            let what = "nothing was moved: Docker has no containers of the stack's services";
            return Err(Failure::negative(what).hint(CREATE));
        }

        let groups = in_start_order(self.stack, list.resumed.clone());
        let resumed = groups.iter().flatten().map(|it| it.former.clone()).collect();
        if record.has_data() {
            self.check_may_swap(&deployed, &record, &found, &list).await?;
            let (returns, pairs) = self.ask_back(&deployed, &record, &found, &list).await?;
            record.containers = list.to_record();
            // Those that have come since the move must stay stopped too.
            for (name, _) in &deployed.stack.services {
                let service = record.service(name, tag_of(self.stack, name));
                record.services.insert(name.clone(), service);
            }
            let copied = async {
                self.copy_back(&mut record, &found, &returns).await?;
                record.containers = resumed;
                record.volumes = pairs;
                record.is_returning = false;
                record.write(&mut self.session.client, &deployed.project, Phase::Between).await
            };
            copied.await.map_err(|failure| {
                failure.hint(
                    "do not start Docker's containers yet: repeat this command, or run `disco up` \
                     to stay on Disco",
                )
            })?;
        } else {
            if list.has_new(&record) {
                self.check_may_swap(&deployed, &record, &found, &list).await?;
                self.ask_back(&deployed, &record, &found, &list).await?;
            }
            record.containers = resumed;
            docker::stop(&self.host, &in_start_order(self.stack, list.stopped())).await?;
        }

        // Docker has the data now. Free the ports, and start its containers.
        steps::stop_services(self.session, self.modules, self.stack).await?;
        let sites = port_conflicts::sites_to_remove(&list, &deployed);
        if !sites.is_empty() {
            self.progress
                .line(format!("removing {}, to free the ports 80 and 443", sites.join(", ")));
            selection::change(self.session, &sites, Change::ServicesRemove).await?;
        }
        self.progress.line("starting Docker's containers");
        let resumed = steps::resume_docker(self.session, &self.host, &mut record).await;
        resumed.map_err(|failure| {
            failure.hint("Docker has all data; fix the error, and repeat the command")
        })
    }

    async fn deployed(&mut self, record: &TakenOver) -> Result<Deployed, Failure> {
        const CANNOT: &str = "cannot inspect the services";
        let project = self.session.project()?;
        let status = steps::services_of(self.session, self.modules, self.stack).await?;
        let mut specs = Vec::new();
        for service in &status.services {
            let query = Query::ServiceSpec(project.short_name(&service.name).into_owned());
            let reply = self.session.client.look_up(false, &project, query).await;
            let spec = match reply.context(CANNOT)? {
                read_reply::Result::ServiceSpec(bytes) => codec::decode(&bytes).ok(),
                _ => None,
            };
            specs.push(spec.ok_or_else(|| mismatched().failure(CANNOT))?);
        }
        Ok(Deployed::new(
            self.modules,
            record,
            &self.session.context.folder,
            project,
            status,
            &specs,
        ))
    }

    /// Fails if something must not be stopped, or if a container could not start. No flag overrides
    /// this.
    async fn check_may_swap(
        &mut self,
        deployed: &Deployed,
        record: &TakenOver,
        found: &Inventory,
        list: &StartList<'_>,
    ) -> Result<(), Failure> {
        let runs = steps::runs_of(self.session, &selection::names(&deployed.status)).await?;
        if let Some(run) = runs.iter().find(|run| !is_detached(run)) {
            return Err(Failure::negative(format!("nothing was moved: {run} is still running"))
                .hint("wait for it to finish"));
        }
        found.of_project(&record.docker_project).into_iter().try_for_each(check_may_stop)?;
        for container in list.starting() {
            if let Some(network) = container.networks().find(|it| !found.has_network(it)) {
                return Err(Failure::negative(format!(
                    "nothing was moved: {} could not start",
                    container.name()
                ))
                .because(format!("Docker no longer has its network {network}"))
                .hint("run `docker compose create --force-recreate` on Docker's machine"));
            }
        }
        let services = steps::status(self.session).await?.services;
        let sockets = docker::sockets(&self.host).await?;
        port_conflicts::check(list, deployed, record, found, &services, &sockets)
    }

    /// Shows what would happen, and asks. It changes nothing. Returns the copies to make, and
    /// where Docker then has each volume.
    async fn ask_back<'d>(
        &mut self,
        deployed: &'d Deployed,
        record: &TakenOver,
        found: &Inventory,
        list: &StartList<'_>,
    ) -> Result<(Vec<Return<'d>>, Vec<CopiedVolume>), Failure> {
        let direction = Direction::ToDocker { deployed, list };
        let mut survey = Survey::new(&deployed.stack, found, record.clone(), direction)?;
        let returns = returns::plan(&mut survey, deployed, record, found);
        let Survey { record: present, mut lines, mut differences, .. } = survey;

        // Add the risks that the user must allow with `--accept`.
        if steps::has_run_since(record, found) && !returns.is_empty() {
            let what = "Docker has run the stack since its move, so its volumes may be newer";
            differences.add("overwrite", what.into());
        }
        for (path, uid) in steps::shifted_owners(&self.host, &present) {
            differences
                .add("owners", format!("Docker would see files in {path} as those of user {uid}"));
        }
        let own = selection::names(&deployed.status);
        for Return { from, .. } in &returns {
            let users = from.used_by.iter().map(|user| single_of(user).unwrap_or(user));
            for user in users.filter(|user| own.iter().all(|it| it != user)) {
                let what = format!("{user} and the stack would no longer share {}", from.name);
                differences.add("data", what);
            }
        }

        // Describe the disk space needed, and what happens to each container and service.
        lines.extend(self.check_dockers_room(record, &returns).await?);
        lines.extend(list.lines());
        let sites = port_conflicts::sites_to_remove(list, deployed);
        for service in &deployed.status.services {
            let name = deployed.project.short_name(&service.name);
            let fate = if sites.contains(&service.name) {
                for path in &service.own_data {
                    differences.add("data", format!("what {name} has written to {path} is lost"));
                }
                "is removed with its files outside of volumes, to free the ports 80 and 443"
            } else {
                "stays stopped; its files outside of volumes are not copied"
            };
            lines.insert((format!("service {name}"), fate.into()));
            for name in &service.public {
                let fate = "loses Disco's reverse proxy, and with it its HTTPS";
                lines.insert((format!("name {name}"), fate.into()));
            }
        }

        let question =
            format!("Give `{}` back to Docker on {}?", record.stack, self.host.node.name);
        if !confirm(self.session.out, &lines, &differences, self.args, self.yes, &question).await? {
            return Err(Failure::negative("nothing was moved"));
        }

        let shown = Basis { status: &deployed.status, record: Some(record), found };
        self.check_current(shown, &record.docker_project, &present.volumes).await?;
        Ok((returns, present.volumes))
    }

    /// Checks that Docker's disks have enough free space. Returns the lines for [`confirm`].
    async fn check_dockers_room(
        &mut self,
        record: &TakenOver,
        returns: &[Return<'_>],
    ) -> Result<Vec<(String, String)>, Failure> {
        let mut lines = Vec::new();
        let (paths, mut volumes): (Vec<_>, Vec<_>) =
            returns.iter().partition(|it| it.to.starts_with('/'));
        volumes.retain(|it| it.saved.as_ref().is_some_and(|saved| !record.saved.contains(saved)));
        let names = Vec::from_iter(volumes.iter().map(|it| it.to.as_str()));
        let (sizes, room) = docker::sizes(&self.host, &names).await?;
        let mut needed = 0;
        for (volume, in_docker) in volumes.iter().zip(sizes) {
            needed += docker::archive_size(&self.host, volume.from).await?.max(in_docker);
        }
        if needed > 0 {
            lines.push(check_room(needed, room, "Docker")?);
        }
        // They add up, because all of them may be on one disk.
        for Return { from, to, .. } in paths {
            needed += docker::archive_size(&self.host, from).await?;
            lines.push(check_room(needed, self.host.room_at(to).await?, to)?);
        }
        Ok(lines)
    }

    /// Stops the stack in both Docker and Disco, and copies the data into Docker's volumes.
    async fn copy_back(
        &mut self,
        record: &mut TakenOver,
        found: &Inventory,
        returns: &[Return<'_>],
    ) -> Result<(), Failure> {
        let Move { session, host, modules, stack, progress, .. } = self;
        let project = session.project()?;
        let groups = in_start_order(stack, found.of_project(&record.docker_project));

        record.is_returning = true;
        record.write(&mut session.client, &project, record.phase).await?;
        docker::stop(host, &groups).await?;

        // Save Docker's old files before replacing them, once for each volume.
        for Return { to, saved, .. } in returns {
            if let Some(saved) = saved
                && !record.saved.contains(saved)
            {
                progress.line(format!("saving Docker's {}", shown_volume(to)));
                docker::save(host, to, saved).await?;
                record.saved.insert(saved.clone());
                record.write(&mut session.client, &project, record.phase).await?;
            }
        }

        progress.line("stopping the services");
        steps::stop_services(session, modules, stack).await?;
        for Return { from, to, .. } in returns {
            progress.line(format!("copying volume {}", project.short_name(&from.name)));
            docker::copy_back(host, from, to).await?;
        }

        if steps::services_of(session, modules, stack).await?.services.iter().any(|it| !it.stopped)
        {
            return Err(Failure::negative("another command has started the services again"));
        }
        Ok(())
    }
}
