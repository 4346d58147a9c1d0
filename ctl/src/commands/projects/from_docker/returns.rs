//! Plans which volumes to copy back to Docker, from the pairs that a survey has found. It does no
//! I/O.

use super::{
    deployed::Deployed,
    inventory::{Inventory, Origin},
    steps::shown_volume,
    survey::Survey,
};
use crate::cluster::taken_over::TakenOver;
use disco_model::base::codec::fingerprint;
use proto::v1;

/// A volume of the cluster, the volume or path of Docker that gets its files, and the volume in which
/// the replaced files are saved.
pub struct Return<'a> {
    pub from: &'a v1::Volume,
    pub to: String,
    /// `None`: the path has nothing to save.
    pub saved: Option<String>,
}

/// Returns the transfers to make, and adds their descriptions and risks to the survey. `moved` is
/// the record of the original move.
pub fn plan<'a>(
    survey: &mut Survey<'_>,
    deployed: &'a Deployed,
    moved: &TakenOver,
    found: &Inventory,
) -> Vec<Return<'a>> {
    let Survey { record, differences, lines, groups, .. } = survey;
    // Docker's volumes have other files after each run of its containers.
    let containers = found.of_project(&moved.docker_project);
    let starts: String = containers.iter().map(|it| it.former.started_at.as_str()).collect();
    let run = fingerprint(format!("{}{starts}", moved.at_ms).as_bytes()) as u32;

    let mut returns = Vec::new();
    for pair in &record.volumes {
        let name = &pair.name;
        let to = &pair.in_docker;
        let shown = shown_volume(to);
        // Docker has the data already, but a new container may not mount it.
        if !moved.has_data() {
            if let Some(old) =
                moved.volumes.iter().find(|it| it.name == *name && it.in_docker != *to)
            {
                let old = shown_volume(&old.in_docker);
                differences.add("data", format!("the data of {name} is in {old}, not in {shown}"));
            }
            continue;
        }

        let Some(from) = deployed.volume(name) else {
            differences
                .add("data", format!("Disco has no volume {name}, so {shown} keeps its files"));
            continue;
        };
        let was_copied = moved.volumes.iter().any(|it| it.name == *name || it.in_docker == *to);
        if was_copied && from.made_ms > moved.filled_ms {
            differences.add("overwrite", format!("volume {name} was recreated since the move"));
        }

        let saved = if to.starts_with('/') {
            let saved = format!("{}_{name}-before-{run:08x}", moved.docker_project);
            let has_files = found.content(to).has_files();
            if has_files && !moved.saved.contains(&saved) {
                differences.add("overwrite", format!("{to} is not empty, and may be newer"));
            }
            has_files.then_some(saved)
        } else {
            Some(format!("{shown}-before-{run:08x}"))
        };
        let kept = saved.as_ref().map(|saved| format!(", whose old files are kept in {saved}"));
        let fate = format!("is copied to {shown}{}", kept.unwrap_or_default());
        lines.insert((format!("volume {name}"), fate));
        returns.push(Return { from, to: to.clone(), saved });
    }

    // Report containers that would start on a volume which is not copied back, and so is outdated.
    for container in groups.iter().flatten().filter(|it| it.former.runs) {
        for origin in found.mounts(container).into_values() {
            if let Origin::Volume(volume) = origin
                && moved.volumes.iter().any(|it| it.in_docker == volume)
                && record.volumes.iter().all(|it| it.in_docker != volume)
            {
                let volume = shown_volume(volume);
                let what =
                    format!("{} would have {volume} as it was before the move", container.name());
                differences.add("data", what);
            }
        }
    }
    returns
}
