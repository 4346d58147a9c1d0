//! `disco restore --drill`: chooses a folder for the drill, and reports what came back.
//!
//! A drill is a trial restore into a separate cluster, which tests the backups while the real
//! cluster keeps running. To have no effect on the outside world, it drops DNS names and backup
//! settings, isolates the services, and does not start those that cannot be isolated
//! (`State::make_drill`).

use super::{missing, volumes::volumes_awaiting_restore};
use crate::{
    args::GlobalFlags,
    folder::{
        context::{Context, DRILL_PASSED},
        files::replace_file,
        machine::Machine,
    },
    project::Project,
    provider::local,
    render::volumes::newest_off_node_backup,
    script::hooks::Script,
    terminal::{
        message::{Exit, Failure},
        out::now_ms,
        table::Table,
        text::{age, plain, size},
    },
};
use disco_core::logic::state::State;
use disco_model::{
    base::shell,
    services::{condition::Reason, service::service_of_one_off},
};
use proto::v1;
use serde::Serialize;
use std::{collections::BTreeMap, fs, os::unix::fs::DirBuilderExt as _};

/// The client.js for a drill on this machine. It creates a cluster with one local node.
const CLIENT: &str = r#"// `disco restore --drill` has written this file. `disco destroy` in this folder ends the drill.

export async function init() {
  return new Cluster({ name: "drill", provider: await LocalProvider.init({ name: "drill" }) });
}

export async function bootstrap(cluster) {
  await cluster.start_instance();
  await cluster.scale(1);
}
"#;

/// Returns the folder for a drill, which is a trial restore into an isolated cluster. This is the
/// current folder if it already holds a drill, or has a client.js and no cluster. Otherwise the
/// drill gets a local node outside the project, so that its data cannot end up in a build.
pub(in crate::commands) fn context(global: &GlobalFlags) -> Result<Context, Failure> {
    let current = Context::new(global)?;
    if current.is_drill() || Script::is_there(&current) && current.cluster()?.is_none() {
        return Ok(current);
    }
    local::check_containers()?;
    let folder = Machine::of_user()?.folder.with_file_name("drill");
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    created
        .and_then(|()| replace_file(&folder.join("client.js"), CLIENT.as_bytes(), 0o644))
        .map_err(|e| {
            Failure::error(format!("cannot write to {}", folder.display())).caused_by(&e)
        })?;
    Context::new(&GlobalFlags {
        dir: Some(folder),
        socket: None,
        project: None,
        compose: Default::default(),
        ..global.clone()
    })
}

/// Returns the confirmation question for starting or continuing a drill (a trial restore).
pub(in crate::commands) fn question(project: &Project) -> String {
    let folder = project.context.folder.display();
    if project.context.is_drill() {
        format!("Continue the drill in {folder}, with the data that it already has?")
    } else {
        format!(
            "A drill gets all this data, and is cut off from the world. Start one with \
             bootstrap() of {folder}/client.js?"
        )
    }
}

#[derive(Serialize)]
struct Row {
    name: String,
    result: &'static str,
    detail: String,
}

/// Prints which services and volumes came back in a drill (a trial restore), and fails unless the
/// drill has passed. `backup_state` is the state in the backup, and `failure` is the restore's
/// error, if any.
pub(super) fn report(
    project: &Project,
    backup_state: &State,
    status: &v1::Status,
    failure: Option<Failure>,
) -> Result<Exit, Failure> {
    let out = project.out;
    let folder = project.context.folder.display().to_string();
    let services =
        || status.services.iter().filter(|service| service_of_one_off(&service.name).is_none());

    // Even if the restore succeeded, a service in trouble fails the drill, unless the drill has
    // left that service out on purpose.
    let failure = failure.or_else(|| {
        let has_failed = |service: &&v1::Service| {
            service.condition().blocking_cause().is_some_and(|cause| cause.reason != Reason::Drill)
        };
        Some(Failure::negative(format!("{} does not run", services().find(has_failed)?.name)))
    });

    let services: Vec<Row> = services().map(service_row).collect();
    let mut volumes = volume_rows(status, &project.drill.clone().unwrap_or_default().volumes);

    // These host paths did not come from the backups. On the original's machine, the drill finds
    // the original's own files there, which proves nothing.
    let mut unproven: Vec<String> = backup_state.unrecorded_paths().into_iter().collect();
    unproven.retain(|path| volumes.iter().all(|row| row.name != *path));
    volumes.extend(unproven.iter().map(|path| Row {
        name: path.clone(),
        // Programs rely on the released value.
        result: if out.json { "not proven" } else { "not verified" },
        detail: "the drill did not get it from the backups".into(),
    }));

    if out.json {
        let passed = failure.is_none();
        out.document(&serde_json::json!({ "passed": passed, "folder": folder, "services": services, "volumes": volumes }))?;
    } else {
        for (heading, rows) in [("SERVICE", services), ("VOLUME", volumes)] {
            let mut table = Table::new(&[heading, "RESULT", "DETAIL"]);
            for row in &rows {
                table.row(&[&row.name, row.result, &row.detail]);
            }
            out.data(table.render(|text| out.paint.dim(text), |_, cell| cell.to_owned()) + "\n")?;
        }
    }

    // Stress `--dir`, because the same commands without it may reach the original cluster.
    let next_steps = format!(
        "commands reach the drill only with `--dir {}`, and `disco --dir {} destroy` \
         deletes it",
        shell::word(&folder),
        shell::word(&folder)
    );
    let Some(failure) = failure else {
        project.context.set_mark(DRILL_PASSED, true)?;
        let caveat = match &unproven[..] {
            [] => String::new(),
            paths => format!(", but a new server also needs {}", plain(&paths.join(", "))),
        };
        out.say(format!("the drill has passed{caveat}; {next_steps}"));
        return Ok(Exit::Done);
    };

    // Leave out a restore's usual hints: run in the original's folder, they would empty its
    // volumes.
    let missing_names: Vec<String> = missing::list(status)
        .into_iter()
        .map(|item| item.name)
        .filter(|name| !name.is_empty())
        .collect();
    let failure = if missing_names.is_empty() {
        failure.inside("the drill has failed")
    } else {
        Failure::negative("the drill has failed")
            .because(format!("a restore would lack {}", missing_names.join(", ")))
    };
    Err(failure.hint(next_steps))
}

/// Returns a service's row in the drill's report: its phase, and the reason if it does not run.
fn service_row(service: &v1::Service) -> Row {
    let condition = service.condition();
    let phase = condition.phase().as_str();
    let (result, detail) = match condition.cause() {
        None => (phase, String::new()),
        Some(cause) => match cause.reason {
            // The drill does not start this service, because it could affect the outside world.
            Reason::Drill => ("left out", cause.message.clone()),
            Reason::ImageMissing => {
                (phase, format!("an image or uploaded file of {} is missing", cause.service))
            }
            Reason::VolumeMissing | Reason::PathMissing => {
                (phase, format!("data of {} is missing", cause.service))
            }
            _ => (phase, cause.message.clone()),
        },
    };
    Row { name: service.name.clone(), result, detail }
}

/// Returns the drill report's rows for volumes and host paths: whether each was restored, is
/// missing, or is new. `volumes_by_path` maps each host path to the volume that replaces it in the
/// drill.
fn volume_rows(status: &v1::Status, volumes_by_path: &BTreeMap<String, String>) -> Vec<Row> {
    let mut rows = Vec::new();
    for volume in &status.volumes {
        // A volume is missing if no node of the new cluster has received its data.
        let is_missing =
            volumes_awaiting_restore(status).any(|other| other.number == volume.number);
        let (result, mut detail) = match newest_off_node_backup(volume) {
            None if is_missing => ("missing", "it has no backup".to_owned()),
            Some(backups) if is_missing && backups.problem.is_empty() => {
                ("missing", "it got none of its backups".to_owned())
            }
            Some(backups) if is_missing => ("missing", backups.problem.clone()),
            // The size of an earlier backup is not recorded.
            Some(backups) if (1..backups.at_ms).contains(&volume.restored_ms) => {
                ("restored", format!("{} old", age(now_ms(), volume.restored_ms)))
            }
            Some(backups) if volume.restored_ms > 0 => {
                // `restored_ms` is the time at which the restored backup was taken.
                let backup_age = age(now_ms(), volume.restored_ms);
                ("restored", format!("{}, {backup_age} old", size(backups.bytes)))
            }
            _ => ("new", "it is not from a backup".to_owned()),
        };
        // Show a volume that replaces a host path under that path.
        let mut name = volume.name.clone();
        if let Some((path, _)) = volumes_by_path.iter().find(|(_, stand_in)| **stand_in == name) {
            detail = format!("{detail}; here it is the volume {name}");
            name.clone_from(path);
        }
        rows.push(Row { name, result, detail });
    }
    // Add the host paths that services need, but that were never backed up.
    for item in missing::list(status) {
        if item.reason == Reason::PathMissing && rows.iter().all(|row| row.name != item.name) {
            rows.push(Row {
                name: item.name,
                result: "missing",
                detail: "it has no backup".into(),
            });
        }
    }
    rows
}
