//! Changes the number of replicas of a service, for `disco scale`.

use super::no_service;
use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    refusal::RefusalReason,
    services::{
        container::MountContent,
        service::{Replicas, ServiceSpec},
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Sets the number of replicas of the service `name` by hand, which overrides the declared
    /// number. Setting the declared number removes the override. Refuses a number that the cluster
    /// or the service cannot have.
    pub(in crate::logic::state) fn service_scale(
        &mut self,
        name: &str,
        replicas: u32,
    ) -> CommandOutcome {
        let tasks_max = self.capacity().tasks;
        if replicas as usize > tasks_max {
            return CommandOutcome::because(RefusalReason::TooManyTasks {
                tasks: replicas,
                max: tasks_max,
            });
        }
        let Some(service) = self.services.get(name) else { return no_service(name) };
        if let Err(reason) = self.check_scalable(name, service.spec(), replicas) {
            return CommandOutcome::refused("invalid", reason);
        }
        let declared = service.spec().replicas;
        let previous = match declared {
            Replicas::Count(count) => service.manual_replicas.unwrap_or(count),
            _ => self.desired_replicas(service),
        };

        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        let is_declared_number = declared == Replicas::Count(replicas);
        service.manual_replicas = if is_declared_number { None } else { Some(replicas) };
        service.is_scaled_by_script = None;
        // If the service has a range, the autoscaler's count follows as far as that range allows.
        service.autoscaled_replicas =
            service.spec().replica_range().map(|range| replicas.clamp(range.min, range.max));
        if previous != replicas {
            self.event("service.updated", name, &format!("scaled from {previous} to {replicas}"));
        }
        CommandOutcome::Done
    }

    /// Checks that the service `name` may be scaled to `replicas` by hand. Some services cannot be
    /// scaled at all, and some cannot have more than one replica. The error is a message for the
    /// user.
    fn check_scalable(&self, name: &str, spec: &ServiceSpec, replicas: u32) -> Result<(), String> {
        if spec.replicas == Replicas::EveryNode {
            // Error messages are stored in the replicated state, so that a retried request gets the
            // same reply. All managers must store the same text, so `reworded` picks the old
            // wording until they are all upgraded.
            let wording = format!(
                "service `{name}` runs on every node, so it cannot be scaled; set `replicas` \
                 in cluster.js to a number first"
            );
            let old_wording =
                format!("service `{name}` runs on every node; it has no number of replicas");
            return Err(self.reworded(wording, old_wording));
        }
        if spec.is_external() {
            return Err(format!("service `{name}` is outside the cluster, so it has no replicas"));
        }
        if replicas > 1 {
            check_several_replicas(name, spec)?;
        }
        Ok(())
    }
}

/// Checks that the service `name` may have more than one replica. The error is a message for the
/// user.
fn check_several_replicas(name: &str, spec: &ServiceSpec) -> Result<(), String> {
    if !spec.shares_volumes_among_tasks()
        && let Some(volume) = spec.stateful_mounts().next()
    {
        // Disco creates a volume for each `VOLUME` line of the image by default. The user may not
        // need that volume, so say how to avoid it.
        let mounts = spec.container.iter().flat_map(|container| &container.mounts);
        let is_from_image = mounts
            .filter(|mount| mount.source.volume() == Some(volume))
            .any(|mount| mount.initial_content == Some(MountContent::FromImage));
        let advice = if is_from_image {
            "; declare its `replicas` instead, or `image_volumes: false`"
        } else {
            ""
        };
        return Err(format!(
            "service `{name}` runs at most once: only one task may write to its volume \
             {volume}{advice}"
        ));
    }
    if spec.is_at_most_one() {
        return Err(format!("service `{name}` has `place.at_most_one`: remove that first"));
    }
    // Two types of service use the number of replicas as a switch, with 0 for paused and 1 for
    // active: one that watches a git repository and deploys its commits, and a cron job.
    if spec.deploy.is_some() {
        return Err(format!(
            "service `{name}` deploys a project: 0 pauses it, and 1 lets it run again"
        ));
    }
    if spec.schedule.is_some() {
        return Err(format!(
            "service `{name}` has a schedule: 0 pauses it, and 1 lets it run again"
        ));
    }
    Ok(())
}
