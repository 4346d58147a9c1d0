//! `disco down --to-docker`: moves one Compose stack from the cluster back to Docker, from where it
//! once came. The cluster's record of that first move (`TakenOver`) also tracks this one.
//!
//! The cluster's volumes are copied over Docker's, whose old files are first saved in backup
//! volumes. If the command is interrupted, it can simply be repeated.

use super::{
    deployed::Deployed,
    docker,
    inventory::Inventory,
    port_conflicts,
    returns::{self, VolumeTransfer},
    start_list::{self, StartList},
    steps::{self, Basis, Move, check_room, confirm, shown_volume},
    survey::{COMPOSE_CREATE_HINT, Direction, Survey, check_may_stop, in_start_order},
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
    services::service::{is_detached, service_of_one_off},
};
use proto::v1::{project_read::Query, project_write::Change, read_reply};

impl Move<'_> {
    /// Moves the stack back to Docker: stops its services, copies their data into Docker's volumes,
    /// and starts the containers. `record` describes the move that brought the stack to the
    /// cluster.
    ///
    /// The cluster's data counts as the newest until all of it is copied, so an interrupted command
    /// can simply be repeated.
    pub async fn give_back(mut self, mut record: TakenOver) -> Result<(), Failure> {
        record.node.clone_from(&self.host.node.id);
        let deployed = self.deployed(&record).await?;
        let mut inventory = docker::inventory(&self.host, &record.containers).await?;
        inventory.digests = docker::digests(&self.host, &self.given_files(&inventory)).await?;
        inventory.paths =
            docker::paths(&self.host, &inventory.bound_paths(&record.docker_project)).await?;

        // Choose the containers to start.
        start_list::mark_wanted(&mut inventory, &deployed, &record);
        let list = StartList::new(&inventory, &deployed, &record)?;
        if list.resumed.is_empty() {
            let message = "nothing was moved: Docker has no containers of the stack's services";
            return Err(Failure::negative(message).hint(COMPOSE_CREATE_HINT));
        }

        let groups = in_start_order(self.stack, list.resumed.clone());
        let resumed =
            groups.iter().flatten().map(|container| container.saved_state.clone()).collect();
        if record.has_data() {
            self.check_may_swap(&deployed, &record, &inventory, &list).await?;
            let (returns, volume_pairs) =
                self.ask_back(&deployed, &record, &inventory, &list).await?;
            record.containers = list.to_record();

            // Add the services that were deployed since the move to the record, because they must
            // stay stopped too.
            for (name, _) in &deployed.stack.services {
                let service = record.service(name, tag_of(self.stack, name));
                record.services.insert(name.clone(), service);
            }
            let copy = async {
                self.copy_back(&mut record, &inventory, &returns).await?;
                record.containers = resumed;
                record.volumes = volume_pairs;
                record.is_returning = false;
                record.write(&mut self.session.client, &deployed.project, Phase::Between).await
            };
            copy.await.map_err(|failure| {
                failure.hint(
                    "do not start Docker's containers yet: repeat this command, or run `disco up` \
                     to stay on Disco",
                )
            })?;
        } else {
            // An earlier attempt has already left the data with Docker. Ask again only if other
            // containers would start now.
            if list.has_new(&record) {
                self.check_may_swap(&deployed, &record, &inventory, &list).await?;
                self.ask_back(&deployed, &record, &inventory, &list).await?;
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

    /// Reads the stack as the cluster runs it now. That may differ from the Compose file, which can
    /// have edits that were never applied.
    async fn deployed(&mut self, record: &TakenOver) -> Result<Deployed, Failure> {
        const CANNOT: &str = "cannot inspect the services";
        let project = self.session.project()?;
        let status = steps::services_of(self.session, self.modules, self.stack).await?;
        let mut specs = Vec::new();
        for service in &status.services {
            let query = Query::ServiceSpec(project.short_name(&service.name).into_owned());
            let reply = self.session.client.look_up(/* stale */ false, &project, query).await;
            let spec = match reply.context(CANNOT)? {
                read_reply::Result::ServiceSpec(bytes) => codec::decode(&bytes).ok(),
                _ => None,
            };
            // Fail if the reply is of the wrong kind or cannot be decoded.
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

    /// Checks that the stack can be stopped in the cluster and started in Docker. No flag overrides
    /// these checks.
    ///
    /// `inventory` has all of Docker's containers and networks, and `list` has the containers to
    /// start.
    ///
    /// # Errors
    /// A `disco run` is still in progress, a container could not be started again after a stop (as
    /// with `--rm`), or a container would lack its network or a port.
    async fn check_may_swap(
        &mut self,
        deployed: &Deployed,
        record: &TakenOver,
        inventory: &Inventory,
        list: &StartList<'_>,
    ) -> Result<(), Failure> {
        // Find the stack's `disco run` commands, and do not interrupt one that runs in the
        // foreground. Those that were started with `--detach` are simply stopped along with the
        // services.
        let runs = steps::runs_of(self.session, &selection::names(&deployed.status)).await?;
        if let Some(run) = runs.iter().find(|run| !is_detached(run)) {
            return Err(Failure::negative(format!("nothing was moved: {run} is still running"))
                .hint("wait for it to finish"));
        }
        // Refuse if Docker would delete a container when it stops, as with `--rm`.
        inventory.of_project(&record.docker_project).into_iter().try_for_each(check_may_stop)?;
        for container in list.starting() {
            if let Some(network) = container.networks().find(|name| !inventory.has_network(name)) {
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
        port_conflicts::check(list, deployed, record, inventory, &services, &sockets)
    }

    /// Shows the plan for moving the stack back to Docker, and asks for confirmation. Returns the
    /// copies to make, and the pairs that say where Docker will have each volume.
    ///
    /// # Errors
    /// The user declines, a difference is not accepted, Docker lacks disk space, or the stack has
    /// changed during the prompt.
    async fn ask_back<'d>(
        &mut self,
        deployed: &'d Deployed,
        record: &TakenOver,
        inventory: &Inventory,
        list: &StartList<'_>,
    ) -> Result<(Vec<VolumeTransfer<'d>>, Vec<CopiedVolume>), Failure> {
        let direction = Direction::ToDocker { deployed, list };
        let mut survey = Survey::new(&deployed.stack, inventory, record.clone(), direction)?;
        let returns = returns::plan(&mut survey, deployed, record, inventory);
        let Survey { record: new_record, mut lines, mut differences, .. } = survey;

        // Add the risks that the user must allow with `--accept`.
        if steps::has_run_since(record, inventory) && !returns.is_empty() {
            let difference = "Docker has run the stack since its move, so its volumes may be newer";
            differences.add("overwrite", difference.into());
        }
        for (path, uid) in steps::shifted_owners(&self.host, &new_record) {
            differences
                .add("owners", format!("Docker would see files in {path} as those of user {uid}"));
        }
        let stack_services = selection::names(&deployed.status);
        for VolumeTransfer { from, .. } in &returns {
            let users = from.used_by.iter().map(|user| service_of_one_off(user).unwrap_or(user));
            for user in users
                .filter(|user| stack_services.iter().all(|stack_service| stack_service != user))
            {
                let difference =
                    format!("{user} and the stack would no longer share {}", from.name);
                differences.add("data", difference);
            }
        }

        // Describe the disk space needed, and what happens to each container and service.
        lines.extend(self.check_dockers_room(record, &returns).await?);
        lines.extend(list.lines());
        let sites = port_conflicts::sites_to_remove(list, deployed);
        for service in &deployed.status.services {
            let name = deployed.project.short_name(&service.name);
            let outcome = if sites.contains(&service.name) {
                for path in &service.own_data {
                    differences.add("data", format!("what {name} has written to {path} is lost"));
                }
                "is removed with its files outside of volumes, to free the ports 80 and 443"
            } else {
                "stays stopped; its files outside of volumes are not copied"
            };
            lines.insert((format!("service {name}"), outcome.into()));
            for name in &service.public {
                let outcome = "loses Disco's reverse proxy, and with it its HTTPS";
                lines.insert((format!("name {name}"), outcome.into()));
            }
        }

        let question =
            format!("Give `{}` back to Docker on {}?", record.stack, self.host.node.name);
        if !confirm(self.session.out, &lines, &differences, self.args, self.yes, &question).await? {
            return Err(Failure::negative("nothing was moved"));
        }

        let confirmed = Basis { status: &deployed.status, record: Some(record), found: inventory };
        self.check_current(confirmed, &record.docker_project, &new_record.volumes).await?;
        Ok((returns, new_record.volumes))
    }

    /// Checks that Docker's machine has enough free disk space for `copies`. Each copies a volume
    /// of the cluster to a volume or a host path of Docker.
    ///
    /// Returns the needed space as `(subject, text)` lines for the plan that the user confirms.
    async fn check_dockers_room(
        &mut self,
        record: &TakenOver,
        copies: &[VolumeTransfer<'_>],
    ) -> Result<Vec<(String, String)>, Failure> {
        let mut lines = Vec::new();
        let (to_paths, to_volumes): (Vec<_>, Vec<_>) =
            copies.iter().partition(|copy| copy.to.starts_with('/'));

        let names = Vec::from_iter(to_volumes.iter().map(|copy| copy.to.as_str()));
        let (old_sizes, free_bytes) = docker::sizes(&self.host, &names).await?;
        let mut needed = 0;
        for (copy, old_size) in to_volumes.iter().zip(old_sizes) {
            let new_size = docker::archive_size(&self.host, copy.from).await?;
            // An interrupted attempt may have made the volume's backup already.
            let needs_backup =
                copy.backup_volume.as_ref().is_some_and(|backup| !record.saved.contains(backup));
            needed += peak_growth(old_size, new_size, needs_backup);
        }
        if needed > 0 {
            lines.push(check_room(needed, free_bytes, "Docker")?);
        }

        // For host paths, keep adding to the total, because they may all be on the same disk.
        for VolumeTransfer { from, to, .. } in to_paths {
            needed += docker::archive_size(&self.host, from).await?;
            let free_bytes = self.host.room_at(to).await?;
            lines.push(check_room(needed, free_bytes, to)?);
        }
        Ok(lines)
    }

    /// Stops the stack in both Docker and the cluster, and copies the volumes in `returns` to
    /// Docker, after saving the files that they replace. Progress is stored in `record`, so that an
    /// interrupted command can be repeated.
    async fn copy_back(
        &mut self,
        record: &mut TakenOver,
        inventory: &Inventory,
        returns: &[VolumeTransfer<'_>],
    ) -> Result<(), Failure> {
        let Move { session, host, modules, stack, progress, .. } = self;
        let project = session.project()?;
        let groups = in_start_order(stack, inventory.of_project(&record.docker_project));

        record.is_returning = true;
        record.write(&mut session.client, &project, record.phase).await?;
        docker::stop(host, &groups).await?;

        // Save Docker's old files before replacing them, once for each volume.
        for VolumeTransfer { to, backup_volume: saved, .. } in returns {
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
        for VolumeTransfer { from, to, .. } in returns {
            progress.line(format!("copying volume {}", project.short_name(&from.name)));
            docker::copy_back(host, from, to).await?;
        }

        // If the services were started during the copy, it may be inconsistent.
        if steps::services_of(session, modules, stack)
            .await?
            .services
            .iter()
            .any(|service| !service.stopped)
        {
            return Err(Failure::negative("another command has started the services again"));
        }
        Ok(())
    }
}

/// Returns by how many bytes disk usage grows at most, while the `old_size` bytes in a volume of
/// Docker are replaced with `new_size` bytes.
fn peak_growth(old_size: u64, new_size: u64, needs_backup: bool) -> u64 {
    // The backup duplicates the old files. The originals are then deleted, before the new files
    // are written.
    let backup_size = if needs_backup { old_size } else { 0 };
    backup_size + new_size.saturating_sub(old_size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_is_already_backed_up_still_needs_space_to_grow() {
        for (old_size, new_size, needs_backup, growth) in
            [(3, 10, true, 10), (10, 3, true, 10), (3, 10, false, 7), (10, 3, false, 0)]
        {
            assert_eq!(peak_growth(old_size, new_size, needs_backup), growth);
        }
    }
}
