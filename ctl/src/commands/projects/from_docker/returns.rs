//! Plans which volumes to copy when a Compose stack moves from the cluster back to Docker. The
//! input is a `Survey`, which has matched the cluster's volumes with Docker's. It does no I/O.

use super::{
    deployed::Deployed,
    inventory::{Inventory, Origin},
    steps::shown_volume,
    survey::Survey,
};
use crate::cluster::taken_over::TakenOver;
use disco_model::base::codec::fingerprint;
use proto::v1;

/// A volume of the cluster, the volume or path of Docker that gets its files, and the volume in
/// which the replaced files are saved.
pub struct VolumeTransfer<'a> {
    pub from: &'a v1::Volume,
    pub to: String,
    /// `None`: the path has nothing to save.
    pub backup_volume: Option<String>,
}

/// Decides which volumes to copy back to Docker, from the pairs of volumes that `survey` has found.
/// Returns these transfers, and adds their descriptions and risks to the survey. `original_move` is
/// the record of the move to the cluster.
pub fn plan<'a>(
    survey: &mut Survey<'_>,
    deployed: &'a Deployed,
    original_move: &TakenOver,
    inventory: &Inventory,
) -> Vec<VolumeTransfer<'a>> {
    let Survey { record, differences, lines, .. } = survey;

    // Docker's old files are saved before they are replaced. Name the saved copies after the
    // containers' start times, so that a repeated command reuses them unless Docker has run since.
    let containers = inventory.of_project(&original_move.docker_project);
    let starts: String =
        containers.iter().map(|item| item.saved_state.started_at.as_str()).collect();
    let run_id = fingerprint(format!("{}{starts}", original_move.at_ms).as_bytes()) as u32;

    let mut returns = Vec::new();
    for pair in &record.volumes {
        let name = &pair.name;
        let to = &pair.in_docker;
        let target_label = shown_volume(to);

        // If Docker has the data already, copy nothing. But a new container may mount another
        // volume than the one that has the data.
        if !original_move.has_data() {
            if let Some(old) = original_move
                .volumes
                .iter()
                .find(|item| item.name == *name && item.in_docker != *to)
            {
                let old = shown_volume(&old.in_docker);
                differences
                    .add("data", format!("the data of {name} is in {old}, not in {target_label}"));
            }
            continue;
        }

        let Some(from) = deployed.volume(name) else {
            differences.add(
                "data",
                format!("Disco has no volume {name}, so {target_label} keeps its files"),
            );
            continue;
        };
        let was_copied =
            original_move.volumes.iter().any(|item| item.name == *name || item.in_docker == *to);
        if was_copied && from.made_ms > original_move.filled_ms {
            differences.add("overwrite", format!("volume {name} was recreated since the move"));
        }

        // Choose the volume in which to save the target's old files. A bind mount needs one only if
        // it has any.
        let saved = if to.starts_with('/') {
            let saved = format!("{}_{name}-before-{run_id:08x}", original_move.docker_project);
            let has_files = inventory.content(to).has_files();
            if has_files && !original_move.saved.contains(&saved) {
                differences.add("overwrite", format!("{to} is not empty, and may be newer"));
            }
            has_files.then_some(saved)
        } else {
            Some(format!("{target_label}-before-{run_id:08x}"))
        };
        let backup_note =
            saved.as_ref().map(|saved| format!(", whose old files are kept in {saved}"));
        let outcome = format!("is copied to {target_label}{}", backup_note.unwrap_or_default());
        lines.insert((format!("volume {name}"), outcome));
        returns.push(VolumeTransfer { from, to: to.clone(), backup_volume: saved });
    }
    report_outdated_volumes(survey, original_move, inventory);
    returns
}

/// Reports containers that would start on outdated data after the move back to Docker.
///
/// That happens if a volume was copied to the cluster by the `original_move`, but is not among the
/// volumes that the survey's `record` will copy back.
fn report_outdated_volumes(
    survey: &mut Survey<'_>,
    original_move: &TakenOver,
    inventory: &Inventory,
) {
    let Survey { record, differences, groups, .. } = survey;
    // `groups` has the containers in their start order. `saved_state.runs` marks those that start.
    for container in groups.iter().flatten().filter(|item| item.saved_state.runs) {
        for origin in inventory.mounts(container).into_values() {
            if let Origin::Volume(volume) = origin
                && original_move.volumes.iter().any(|item| item.in_docker == volume)
                && record.volumes.iter().all(|item| item.in_docker != volume)
            {
                let volume = shown_volume(volume);
                let difference =
                    format!("{} would have {volume} as it was before the move", container.name());
                differences.add("data", difference);
            }
        }
    }
}
