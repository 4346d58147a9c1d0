//! The status as JSON. cluster.js, client.js and `disco --json` all get this form.
//!
//! `docs/reference/json.md` lists the fields, and `docs/reference/disco.d.ts` has their types.
//! Every field is always present; it is `null` if unknown.

use super::coded;
use crate::v1;
use disco_model::projects::project::ProjectName;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Returns the output of `disco status --json`.
pub fn status(status: &v1::Status) -> Value {
    json!({
        "cluster": {
            "id": status.cluster_id,
            "name": status.cluster,
            "nodes": status.desired_nodes,
            "managers": status.managers,
            "voters": status.voters.len(),
        },
        "leader": status.leader,
        "nodes": nodes(status),
        "instances": status.instances.iter().map(instance).collect::<Vec<_>>(),
        "services": status.services.iter().map(service).collect::<Vec<_>>(),
        "projects": status.projects.iter().map(project).collect::<Vec<_>>(),
        "volumes": status.volumes.iter().map(volume).collect::<Vec<_>>(),
        "certificates": status.certificates.iter().map(certificate).collect::<Vec<_>>(),
        "images": status.images.iter().map(image).collect::<Vec<_>>(),
        // The cluster.js of the first project, from which the cluster was created.
        "script": { "version": status.script_version, "applied": status.script_applied, "error": non_empty(&status.script_error) },
        "events": status.events.iter().map(event).collect::<Vec<_>>(),
        "problems": status.problems,
        "problem_details": problem_details(status),
        "notes": status.notes,
        "term": status.term,
        "answered_by": status.answered_by,
    })
}

/// Returns each problem of the status as an object with its code, fields and text.
fn problem_details(status: &v1::Status) -> Vec<Value> {
    let detail = |(at, text): (usize, &String)| {
        let mut detail = coded::json(status.problem_codes.get(at));
        detail["text"] = text.as_str().into();
        detail
    };
    status.problems.iter().enumerate().map(detail).collect()
}

/// Returns the value that a script gets from `cluster.nodes()`.
pub fn nodes(status: &v1::Status) -> Vec<Value> {
    status.nodes.iter().map(node).collect()
}

/// Returns the value that a script gets from `cluster.leader()`: the node, or `null`.
pub fn leader(status: &v1::Status) -> Value {
    status.nodes.iter().find(|node| node.leader).map_or(Value::Null, node)
}

/// Returns the value that a script gets from `cluster.services()`. It lists only the services of
/// the script's project, and their names have no project prefix.
pub fn services_of(status: &v1::Status, project: &ProjectName) -> Vec<Value> {
    let project_services = status.services.iter().filter(|service| project.owns(&service.name));
    let shortened = |service: &v1::Service| {
        let short = project.short_name(&service.name).into_owned();
        let mut entry = self::service(service);
        for (entry, task) in entry["tasks"].as_array_mut().into_iter().flatten().zip(&service.tasks)
        {
            entry["id"] = project.short_name(&task.id).into();
            entry["service"] = short.as_str().into();
        }
        entry["name"] = short.into();
        entry
    };
    project_services.map(shortened).collect()
}

pub fn node(node: &v1::Node) -> Value {
    let labels: BTreeMap<_, _> = node.labels.iter().collect();
    let mut object = json!({
        "id": node.id,
        "name": node.name,
        "address": node.address,
        "role": node.role,
        "state": node.state,
        "leader": node.leader,
        "cpus": node.cpus,
        "memory": node.memory,
        "labels": labels,
        "instance": node.instance,
        "joined_ms": node.joined_ms,
        "since_ms": node.since_ms,
        "reason": non_empty(&node.reason),
        // The role that an administrator has chosen for the node.
        "preference": non_empty(&node.preference),
        "clock_ahead_ms": node.clock_ahead_ms,
        // Whether each service runs as a Unix user of its own.
        "task_users": non_empty(&node.task_users),
        // Disco's helper processes that still run the executable from before an upgrade.
        "old_processes": node.old_processes.iter().map(old_process).collect::<Vec<_>>(),
    });
    if node.is_device() {
        // The services whose newest version it lacks.
        object["behind"] = node.behind.clone().into();
        object["release"] = json!({
            "version": non_empty(&node.release),
            "behind": node.is_release_behind,
            "failure": non_empty(&node.upgrade_failure),
        });
    }
    object
}

/// Converts to JSON a helper process that still runs the executable from before an upgrade.
fn old_process(old: &v1::OldProcess) -> Value {
    json!({ "role": old.role, "pid": (old.pid != 0).then_some(old.pid), "code": old.code, "why": non_empty(&old.why) })
}

pub fn instance(instance: &v1::Instance) -> Value {
    json!({
        "id": instance.id,
        "address": instance.address,
        "private_address": instance.private_address,
        "state": instance.state,
        "desired": non_empty(&instance.desired),
        "node": non_empty(&instance.node),
        "problem": non_empty(&instance.problem),
    })
}

pub fn project(project: &v1::Project) -> Value {
    json!({
        // The first project has an empty name, which users see as `/`.
        "name": if project.name.is_empty() { "/" } else { &project.name },
        "version": project.version,
        "applied": project.applied,
        "error": non_empty(&project.error),
        "keys": project.keys,
        "preview": project.preview.as_ref().map(|it| json!({ "of": it.of, "branch": it.branch, "state": it.state })),
    })
}

/// Converts a volume to JSON, with its backup repositories (under the key `copies`), the node that
/// is prepared to take it over, its cloud disk and its mirror. Optional values, which protobuf
/// sends as an empty string or 0 if they are missing, become `null`.
pub fn volume(volume: &v1::Volume) -> Value {
    let deleted_ms = (volume.deleted_ms > 0).then_some(volume.deleted_ms);
    let v1::Volume { name, node, made_ms, used_by, number, copies: repositories, .. } = volume;

    // A backup briefly pauses the volume's services. Report the newest measured pause, and whether
    // that backup could keep the pause short by cloning files (reflinks).
    let newest_with_pause = repositories
        .iter()
        .filter(|repository| repository.paused_ms.is_some())
        .max_by_key(|repository| repository.at_ms);
    let pause_ms = newest_with_pause.and_then(|repository| repository.paused_ms);
    let cloned = newest_with_pause.map(|repository| repository.cloned);

    let repositories: Vec<Value> = repositories.iter().map(backup_repository).collect();
    let standby = (!volume.standby.is_empty())
        .then(|| json!({ "node": volume.standby, "ready": volume.standby_ready }));
    let disk = volume.disk.as_ref().map(|disk| {
        json!({ "id": non_empty(&disk.id), "bytes": disk.bytes, "zone": disk.zone, "state": disk.state })
    });
    let mirror = volume.mirror.as_ref().map(|mirror| {
        json!({ "node": non_empty(&mirror.node), "state": mirror.state, "percent": mirror.percent, "why": non_empty(&mirror.why) })
    });

    json!({
        "name": name, "node": node, "made_ms": made_ms, "used_by": used_by, "number": number,
        "deleted_ms": deleted_ms, "copies": repositories, "moves_to": non_empty(&volume.moves_to),
        "size": volume.size, "disk": disk, "standby": standby, "mirror": mirror,
        "pause_ms": pause_ms, "cloned": cloned,
        "restored_ms": (volume.restored_ms > 0).then_some(volume.restored_ms),
        "removed_device": non_empty(&volume.removed_device),
    })
}

/// Converts one backup repository of a volume to JSON: its location, its newest backup, and its
/// state. `proved_ms` is the time of the newest backup that was verified by reading it back.
fn backup_repository(repository: &v1::VolumeCopies) -> Value {
    json!({
        "node": non_empty(&repository.node),
        "bucket": non_empty(&repository.bucket),
        "folder": non_empty(&repository.folder),
        "at_ms": (repository.at_ms > 0).then_some(repository.at_ms),
        "bytes": repository.bytes,
        "snapshot": non_empty(&repository.snapshot),
        "proved_ms": (repository.proved_ms > 0).then_some(repository.proved_ms),
        "due": repository.due,
        "problem": non_empty(&repository.problem),
        "damaged": repository.damaged,
    })
}

pub fn certificate(certificate: &v1::Certificate) -> Value {
    let v1::Certificate { name, state, until_ms, problem } = certificate;
    json!({ "name": name, "state": state, "until_ms": until_ms, "problem": non_empty(problem) })
}

pub fn image(image: &v1::PushedImage) -> Value {
    json!({
        "name": image.name, "digest": image.digest, "bytes": image.bytes, "pushed_ms": image.pushed_ms, "used_by": image.used_by,
    })
}

/// Converts a service to JSON. The field `name` holds the full name, including the project prefix.
pub fn service(service: &v1::Service) -> Value {
    json!({
        "name": service.name,
        "project": ProjectName::from_full_name(&service.name).to_string(),
        "desired": service.desired,
        "running": service.running,
        "asleep": service.asleep,
        "healthy": service.healthy,
        "version": service.version,
        "command": service.command,
        "image": non_empty(&service.image),
        "condition": service.condition.as_ref().map(condition),
        // The state of the rolling update (`going`, `done` or `stopped`), and what is wrong with
        // it.
        "roll": service.roll,
        "roll_problem": non_empty(&service.roll_problem),
        "unplaced": service.unplaced,
        // What restricts the service to certain nodes.
        "ties": service.ties.iter().map(tie).collect::<Vec<_>>(),
        "stopped": service.stopped,
        "scaled_by_hand": service.scaled_by_hand,
        "public": service.public,
        "schedule": non_empty(&service.schedule),
        "next_run_ms": Some(service.next_run_ms).filter(|at| *at != 0),
        "runs": service.runs.iter().map(run).collect::<Vec<_>>(),
        "tasks": service.tasks.iter().map(|t| task(&service.name, t)).collect::<Vec<_>>(),
    })
}

fn condition(v1::Condition { state, reason, service, message }: &v1::Condition) -> Value {
    json!({ "state": state, "reason": non_empty(reason), "service": non_empty(service), "message": non_empty(message) })
}

/// Converts one run of a scheduled service to JSON. `ended_ms` is `null` until the run ends.
fn run(run: &v1::Run) -> Value {
    let ended_ms = Some(run.ended_ms).filter(|at| *at != 0);
    json!({ "task": run.task, "due_ms": run.due_ms, "ended_ms": ended_ms, "failure": non_empty(&run.failure) })
}

/// Returns the JSON for one task (replica) of `service`.
fn task(service: &str, task: &v1::Task) -> Value {
    let exit = match (task.exit_code, task.exit_signal) {
        (None, None) => Value::Null,
        (code, signal) => json!({ "code": code, "signal": signal }),
    };
    let ports: BTreeMap<_, _> = task.ports.iter().collect();
    // The note is the machine-readable form of `last_error`.
    let note =
        if task.last_error.is_empty() { Value::Null } else { coded::json(task.note.as_ref()) };
    json!({
        "id": task.id,
        "service": service,
        "node": task.node,
        "state": task.state,
        "exit": exit,
        "last_error": non_empty(&task.last_error),
        "note": note,
        // The host of the task's node.
        "address": non_empty(&task.address),
        // The container's own address in the cluster's network.
        "ip": non_empty(&task.ip),
        "ports": ports,
        // The hosts of those `ports` that are open at another address than `address`.
        "ports_at": BTreeMap::from_iter(&task.ports_at),
        "version": task.version,
        "restarts": task.restarts,
        "pid": Some(task.pid).filter(|pid| *pid != 0),
        // Whether the task should be running.
        "wanted": task.wanted,
        // How much of the task's image has been pulled, in percent.
        "fetched": task.fetched,
    })
}

pub fn event(event: &v1::Event) -> Value {
    json!({ "id": event.id, "at_ms": event.at_ms, "name": event.name, "subject": event.subject, "text": event.text, "author": non_empty(&event.author) })
}

/// Returns `None` for an empty text, which becomes `null` in JSON.
fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Converts a tie to JSON: something, such as a volume, that restricts a service to certain nodes.
/// If `firm` is false, these nodes are only preferred.
fn tie(tie: &v1::Tie) -> Value {
    json!({ "kind": tie.kind, "name": tie.name, "nodes": tie.nodes, "firm": tie.firm })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_sees_its_own_services_by_their_short_names() {
        let service = |name: &str| v1::Service {
            name: name.into(),
            tasks: vec![v1::Task { id: format!("{name}.3"), ..Default::default() }],
            ..Default::default()
        };
        let status = v1::Status {
            services: vec![service("web"), service("blog/web")],
            ..Default::default()
        };
        for (name, shown) in [("web", "/"), ("blog/web", "blog")] {
            let services = services_of(&status, &ProjectName::from_full_name(name));
            let [only] = services.as_slice() else { panic!("{services:?}") };
            assert_eq!((&only["name"], &only["project"]), (&json!("web"), &json!(shown)));
            assert_eq!(
                (&only["tasks"][0]["id"], &only["tasks"][0]["service"]),
                (&json!("web.3"), &json!("web"))
            );
        }
    }
}
