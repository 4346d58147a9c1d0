//! Warns about failover options that have no effect, so that nobody relies on them.

use crate::logic::state::State;
use disco_model::{
    base::per_node,
    projects::{project::ProjectName, script::Declaration},
};
use std::collections::BTreeSet;

/// Returns a warning for each `on_loss`, `mirrors` and `place.at_most_one` in `declared` that
/// concerns a service on devices, or a volume of a global service.
pub fn ignored_failover_options(
    state: &State,
    project: &ProjectName,
    declared: &Declaration,
) -> Vec<String> {
    let mut warnings = BTreeSet::new();
    for (service, spec) in &declared.services {
        let is_on_devices = state.is_device_service(service, spec);
        if is_on_devices && spec.is_at_most_one() {
            warnings.insert(format!(
                "service {}: `at_most_one` does not apply on devices, whose tasks keep running \
                 while they are offline",
                project.short_name(service)
            ));
        }

        let Some(backups) = &declared.backups else { continue };
        let reason = if is_on_devices {
            "on devices, which never fail over"
        } else if spec.has_per_node_volumes() {
            "to a global service, which has a volume on each node"
        } else {
            continue;
        };
        for volume in spec.stateful_mounts().map(per_node::declared_name) {
            let options = backups.for_volume(volume);
            let option = match (options.restore_after_ms, options.mirrors) {
                (Some(_), _) => "on_loss",
                (_, Some(_)) => "mirrors",
                _ => continue,
            };
            let volume = project.short_volume_name(volume);
            warnings.insert(format!("volume {volume}: `{option}` does not apply {reason}"));
        }
    }
    warnings.into_iter().collect()
}
