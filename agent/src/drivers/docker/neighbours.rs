//! The hidden command `discod __neighbours RUNNER_FOLDER CLUSTER DOCKER_HOST`. It finds neighbours:
//! containers outside of this cluster that can write to the same host folders as the cluster's
//! tasks, and so might corrupt their data. It asks Docker, and reads /proc for other containers.
//!
//! It is a child of the runner, the privileged process that runs the tasks. `RUNNER_FOLDER` is
//! where the runner keeps a record of each task.

#![allow(clippy::disallowed_methods, reason = "runs in a child process")]

use super::mounts;
use disco_model::{
    services::container::contains,
    volumes::neighbours::{
        ComposeLabels, Neighbour, NeighbourIdentity, NeighbourQuery, NeighbourReport, WrittenFolder,
    },
};
use disco_os::{frame::blocking, process, syscall};
use disco_runner::{docker, record};
use futures_lite::AsyncReadExt;
use serde_json::Value;
use std::{
    ffi::OsString,
    fs, io,
    os::{fd::AsFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::mpsc,
    thread,
    time::Duration,
};

const DOCKER_MAX: Duration = Duration::from_secs(5);
/// The time limit of this process, because a path may lead to a network file system that hangs.
const SECONDS_MAX: u32 = 15;
const FINDINGS_MAX: usize = 256;
/// A folder that contains one of these files is a project's folder.
const PROJECT_FILES: [&str; 5] =
    ["cluster.js", "compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

/// Runs `discod __neighbours`, which finds other containers that write to the folders of tasks.
/// Reads one query from the socket on standard input, and sends the report back there. The process
/// has a time limit, because a network file system may hang.
pub(crate) fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::end_after(SECONDS_MAX);
    let arguments: Vec<OsString> = arguments.collect();
    let [runner, cluster, docker_host] = &arguments[..] else { return ExitCode::FAILURE };
    let serve = || {
        let mut connection = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut query = blocking::receive(&mut connection)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        add_folders_of_tasks(&mut query, runner.as_ref())?;
        let report = answer(
            query,
            runner.as_ref(),
            &cluster.to_string_lossy(),
            &docker_host.to_string_lossy(),
        )?;
        blocking::send(&mut connection, &report)
    };
    if serve().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Adds folders to the query from the task records in `runner`: those that the newest task of each
/// queried service writes to, and, if the query asks for it, those of all running tasks.
fn add_folders_of_tasks(query: &mut NeighbourQuery, runner: &Path) -> io::Result<()> {
    if query.services.is_empty() && !query.of_running_tasks {
        return Ok(());
    }
    let tasks = record::all_in(runner)?;
    let newest = query.services.iter().filter_map(|service| {
        tasks.iter().filter(|task| task.order.service == *service).max_by_key(|task| task.number())
    });
    let running = tasks.iter().filter(|task| query.of_running_tasks && task.exit.is_none());
    for task in newest.chain(running) {
        query.folders.extend(WrittenFolder::all_for_service(&task.order.service, &task.order.spec));
    }
    Ok(())
}

/// Finds the containers outside of `cluster` that can write to `query.folders`. Also lists Docker's
/// containers and volumes that belong to the Compose projects named in `query.stacks`.
///
/// Asks Docker at `docker_host` first, and reads /proc for the containers that Docker does not
/// list. If Docker does not answer, only /proc is used.
fn answer(
    mut query: NeighbourQuery,
    runner: &Path,
    cluster: &str,
    docker_host: &str,
) -> io::Result<NeighbourReport> {
    if query.folders.is_empty() && query.stacks.is_empty() {
        return Ok(NeighbourReport::default());
    }
    for folder in &mut query.folders {
        folder.path = without_links(&folder.path);
    }

    let docker_answer = socket_of(docker_host).and_then(|socket| {
        // `ask_docker` also examines the folders that containers mount. Such a folder may hang, so
        // use a thread that can be abandoned after a timeout.
        let (sender, answer) = mpsc::channel();
        let query = query.clone();
        thread::spawn(move || _ = sender.send(smol::block_on(ask_docker(&socket, &query))));
        answer.recv_timeout(DOCKER_MAX).ok()?.ok()
    });
    let DockerAnswer { ids: docker_ids, mut neighbours, mut report } =
        docker_answer.unwrap_or_default();
    if !query.folders.is_empty() {
        neighbours.extend(mounts::other_containers(runner, cluster, &docker_ids)?);
    }

    for folder in &query.folders {
        // A container that Compose started from the same project folder is probably another
        // instance of the same service. `shared_with` marks it as `is_second_writer`.
        let project =
            query.project_folder.as_deref().or_else(|| enclosing_project_folder(&folder.path));
        for shared in
            neighbours.iter().filter_map(|neighbour| folder.shared_with(neighbour, project))
        {
            if !report.shared.contains(&shared) {
                report.shared.push(shared);
            }
        }
    }

    // A second instance of the same service that writes to the same data is the most dangerous
    // finding. Sort those first, so that they survive the truncation.
    report.shared.sort_by_key(|shared| !shared.is_second_writer);
    report.shared.truncate(FINDINGS_MAX);
    report.containers.truncate(FINDINGS_MAX);
    report.volumes.truncate(FINDINGS_MAX);
    report.running.truncate(FINDINGS_MAX);
    Ok(report)
}

/// Returns the path of Docker's socket. The default socket is returned only while Docker runs,
/// because a connection would make systemd start Docker and its containers.
fn socket_of(docker_host: &str) -> Option<PathBuf> {
    let is_docker =
        |(pid, _)| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"dockerd\n");
    match docker_host.strip_prefix("unix://") {
        Some(path) => Some(path.into()),
        None => process::all().ok()?.any(is_docker).then(|| "/var/run/docker.sock".into()),
    }
}

#[derive(Default)]
struct DockerAnswer {
    /// The ids of Docker's containers, which the scan of /proc can skip.
    ids: Vec<String>,
    neighbours: Vec<Neighbour>,
    report: NeighbourReport,
}

/// Asks Docker for its containers and volumes. Returns the containers' ids, the containers and
/// volumes of the queried Compose stacks, and the neighbours: containers that can write to a
/// queried folder, and that run or will restart with Docker.
async fn ask_docker(socket: &Path, query: &NeighbourQuery) -> io::Result<DockerAnswer> {
    let get = async |path: &str| {
        let mut json = Vec::new();
        docker::read(socket, path)
            .await?
            .take(super::LIST_BYTES_MAX)
            .read_to_end(&mut json)
            .await?;
        io::Result::Ok(serde_json::from_slice::<Value>(&json)?)
    };

    let containers = get("/containers/json?all=1").await?;
    let volumes = get("/volumes").await?;
    let volumes = items(&volumes["Volumes"]);
    let folder_of = |object: &Value| label(object, "project.working_dir").map(without_links);
    let is_of_stack = |object: &Value| {
        query.stacks.iter().any(|stack| {
            label(object, "project") == Some(stack)
                || query.project_folder.is_some() && folder_of(object) == query.project_folder
        })
    };

    let mut answer = DockerAnswer::default();
    let stack_volumes = volumes.iter().filter(|volume| is_of_stack(volume));
    answer.report.volumes.extend(stack_volumes.map(|volume| text(&volume["Name"]).to_owned()));

    for container in items(&containers) {
        let id = text(&container["Id"]);
        let names = items(&container["Names"]).iter().map(|it| text(it).trim_start_matches('/'));
        let name = names.min_by_key(|name| name.contains('/')).unwrap_or(id).to_owned();
        answer.ids.push(id.into());
        if is_of_stack(container) {
            answer.report.containers.push(name.clone());
            if container["State"] == "running" {
                let [project, service] = ["project", "service"]
                    .map(|it| label(container, it).unwrap_or_default().into());
                answer.report.is_running = true;
                answer.report.running.push((project, service));
            }
            let mounted = items(&container["Mounts"]).iter().filter_map(|it| it["Name"].as_str());
            answer.report.volumes.extend(mounted.map(str::to_owned));
        }

        // Inspect only the containers that can write to one of the queried folders.
        let mounts = writable_mounts(container, volumes);
        let overlaps = |(source, _): &(String, String)| {
            query.folders.iter().any(|it| contains(source, &it.path) || contains(&it.path, source))
        };
        if !mounts.iter().any(overlaps) {
            continue;
        }
        // Get the container's details, because Docker's list lacks the restart policy, and also the
        // image's name once its tag points to another image.
        let Ok(details) = get(&format!("/containers/{id}/json")).await else {
            // The container may be gone. If not, dropping its id makes the scan of /proc find it.
            answer.ids.pop();
            continue;
        };

        let runs = details["State"]["Running"] == true;
        let will_restart = details["HostConfig"]["RestartPolicy"]["Name"] == "always"
            && details["State"]["Status"] == "exited";
        if runs || will_restart {
            let labels = label(container, "project").map(|project| ComposeLabels {
                project: project.into(),
                service: label(container, "service").unwrap_or_default().into(),
                folder: folder_of(container),
            });
            let image = text(&details["Config"]["Image"]).into();
            let identity = NeighbourIdentity::Docker { name, image, labels };
            answer.neighbours.push(Neighbour { identity, is_running: runs, mounts });
        }
    }

    answer.report.volumes.sort();
    answer.report.volumes.dedup();
    Ok(answer)
}

/// Returns a container's writable mounts as pairs of host path and container path. `volumes` is
/// Docker's list of volumes, which gives the host path of a named volume.
fn writable_mounts(container: &Value, volumes: &[Value]) -> Vec<(String, String)> {
    let paths = |mount: &Value| {
        let volume = volumes.iter().find(|volume| volume["Name"] == mount["Name"]);
        // `driver_opts` can make a volume of any folder.
        let source = volume.map_or(text(&mount["Source"]), |volume| {
            volume["Options"]["device"].as_str().unwrap_or(text(&volume["Mountpoint"]))
        });
        source.starts_with('/').then(|| (without_links(source), text(&mount["Destination"]).into()))
    };
    let writable = items(&container["Mounts"]).iter().filter(|mount| mount["RW"] == true);
    writable.filter_map(paths).collect()
}

fn enclosing_project_folder(path: &str) -> Option<&str> {
    let is_project = |folder: &&Path| PROJECT_FILES.iter().any(|name| folder.join(name).exists());
    Path::new(path).ancestors().find(is_project)?.to_str()
}

fn without_links(path: &str) -> String {
    fs::canonicalize(path).map_or_else(|_| path.into(), |real| real.display().to_string())
}

fn label<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object["Labels"][format!("com.docker.compose.{name}")].as_str()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
