//! Converts `model` to protobuf: answers to requests, and the messages that this node sends to
//! other nodes.

use super::{admins, projects, tokens};
use crate::states::Roll;
use crate::v1;
use disco_model::{
    base::{
        codec,
        cow_arc::CowArc,
        ids::{ClusterId, MemberId, NodeId},
    },
    cluster::{
        authority::TrustedCas,
        node::{NodeRecord, NodeState, Role, TaskUsers, UNREACHABLE},
    },
    event::Event,
    machines::instance::InstanceRecord,
    network::{certificate::CertificateView, open_port, open_port::OpenPort, public::PublicName},
    projects::{plan_line::PlannedChange, secret::without_arguments},
    query::{
        ApplyPlan, ManagerContact, NodeReport, Principal, QueryResult, RecoverView, ServiceView,
        StatusView, WriteResult, WrongClock,
    },
    services::task::WithheldFiles,
    services::{
        container::Image,
        image::ImageView,
        migration::{migration_name, service_of_migration_job},
        runner::{OldProcess, OldProcessCause},
        schedule::{Schedule, ScheduledRun},
        service::{ServiceSpec, service_of_one_off},
        service_record::Rollout,
        sleep::ASLEEP,
        task::{NodeOrders, ProcessExit, TaskRecord, TaskState},
    },
    volumes::local_files::SHARED_FILES_LEVEL,
    volumes::local_part::{DEVICE_CONSENT_LEVEL, RestartLimit},
    volumes::{
        copies::{MoveStep, Repository},
        copy_progress::BackupProgress,
        disk::DiskRecord,
        first_start::FirstStart,
        local_files::RequiredUpload,
        volume::{OrphanedBackups, TrashedVolume, VolumeRecord, VolumeView},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Formats the caller of a request as text, for forwarding the request to another node.
pub fn principal(principal: &Principal) -> String {
    match principal {
        Principal::Admin => "admin".into(),
        Principal::Joiner => "joiner".into(),
        Principal::Deploy(project, None) => format!("deploy:{}", project.name()),
        Principal::Deploy(project, Some(permissions)) => {
            format!("deploy:{}:{permissions}", project.name())
        }
        Principal::Reader => "reader".into(),
        Principal::Task(node, task) => format!("task:{node}:{}", task.0),
        Principal::Node(node) => format!("node:{node}"),
        Principal::Script { term, .. } => format!("script:{term}"),
    }
}

/// Builds the reply to a write request. `index` is the write's position in the Raft log.
pub fn write_reply(index: u64, result: WriteResult) -> v1::WriteReply {
    use v1::write_reply::Result as Wire;
    let result = match result {
        WriteResult::Done => None,
        WriteResult::TokenCreated { id, token } => {
            Some(Wire::TokenCreated(v1::TokenCreated { id, token }))
        }
        WriteResult::Existed(existed) => Some(Wire::Existed(v1::Existed { existed })),
        WriteResult::AdminIssued { name, stamp_ms } => {
            Some(Wire::AdminIssued(v1::AdminIssued { name, stamp_ms }))
        }
    };
    v1::WriteReply { index, result }
}

/// Converts the result of a query to the reply of a read request.
pub fn read_reply(index: u64, view: QueryResult) -> v1::ReadReply {
    use v1::read_reply::Result as Wire;
    let result = match view {
        QueryResult::Status(view) => Wire::Status(status(*view)),
        QueryResult::Kv { value, version } => Wire::KvValue(v1::KvValue { value, version }),
        QueryResult::KvPage { entries, more } => {
            let entries = entries
                .into_iter()
                .map(|(key, value, version)| v1::KvEntry { key, value, version })
                .collect();
            Wire::KvPage(v1::KvPage { entries, more })
        }
        QueryResult::Tokens(records) => {
            Wire::Tokens(v1::Tokens { tokens: records.into_iter().map(tokens::info).collect() })
        }
        QueryResult::Admins(admins) => Wire::Admins(admins::listing(admins)),
        // These results have no protobuf message, and are sent in the model's own encoding.
        // `Losses` forecasts what the loss of a node would mean.
        QueryResult::Losses(all) => Wire::Losses(disco_model::base::codec::encode(&all)),
        QueryResult::Fleet(view) => Wire::Fleet(disco_model::base::codec::encode(&view)),
        QueryResult::Containers(all) => Wire::Containers(disco_model::base::codec::encode(&all)),
        QueryResult::VersionFiles(files) => Wire::VersionFiles(
            files.map(|files| projects::version_files(*files)).unwrap_or_default(),
        ),
        QueryResult::ServiceSpec(spec) => Wire::ServiceSpec(
            spec.map(|spec| disco_model::base::codec::encode(&spec)).unwrap_or_default(),
        ),
        QueryResult::Variables(stored) => Wire::Variables(
            stored.map(|stored| disco_model::base::codec::encode(&stored)).unwrap_or_default(),
        ),
        QueryResult::History(versions) => Wire::History(projects::history(versions)),
        QueryResult::Deploy(view) => {
            Wire::Deploy(view.map(|view| super::deploys::view(*view)).unwrap_or_default())
        }
        QueryResult::Secrets(secrets) => Wire::Secrets(projects::secrets(secrets)),
        QueryResult::Events(events) => {
            Wire::Events(v1::Events { events: events.into_iter().map(event).collect() })
        }
        QueryResult::Member(view) => {
            let (checked_index, checked_digest) = view.checked.unwrap_or_default();
            Wire::Member(v1::Member {
                member: view.member,
                term: view.term,
                commit: view.commit,
                applied: view.applied,
                digest: view.digest,
                role: view.role.into(),
                leader_member: view.leader_member,
                checked_index,
                checked_digest,
            })
        }
    };
    v1::ReadReply { index, result: Some(result) }
}

/// Builds the leader's reply to the status report that each node sends regularly.
///
/// `orders` says what the node should run. `leave_seat` is set if the node was removed from the
/// Raft group, and is the member id that it must stop using.
pub fn report_reply(
    leader: NodeId,
    address: String,
    managers: Vec<ManagerContact>,
    removed: Vec<NodeId>,
    orders: &NodeOrders,
    authorities: &TrustedCas,
    leave_seat: Option<MemberId>,
) -> v1::ReportReply {
    v1::ReportReply {
        leader: leader.to_string(),
        leader_address: address,
        managers: peers(managers),
        removed: removed.into_iter().map(|node| node.to_string()).collect(),
        orders: codec::encode(orders),
        authorities: codec::encode(authorities),
        leave_seat: leave_seat.map_or(0, |member_id| member_id.0),
        // The caller sets the remaining fields if they apply.
        log: Vec::new(),
        lease: None,
        // Whether the node must open connections for the managers, which cannot reach it.
        calls_back: false,
        keeps_standby_line: false,
        // A fingerprint of this reply, and whether the node has the same reply already.
        edition: None,
        is_unchanged: false,
    }
}

/// Converts this node's report to the request that is sent to the leader.
///
/// The protocol's field names cannot change, so several differ from the clearer ones in the model.
pub fn report(report: &NodeReport) -> v1::ReportRequest {
    v1::ReportRequest {
        node: report.node.to_string(),
        boot: report.boot,
        address: report.address.clone(),
        cpus: report.cpus,
        memory: report.memory,
        feature_level: report.feature_level,
        member: report.member.map_or(0, |member| member.0),
        applied: report.applied,
        leads: report.is_leader,
        // Another node has refused this report as coming from a duplicate of this node.
        doubled: report.is_duplicate,
        state: report.state.as_ref().map(codec::encode).unwrap_or_default(),
        old_processes: old_processes(&report.old_processes),
        conditions: report.conditions.iter().map(codec::encode).collect(),
        memory_use: report.memory_use.as_ref().map(codec::encode).unwrap_or_default(),
        network_limits: report.troubles.iter().map(codec::encode).collect(),
        docker: report.docker.as_ref().map(codec::encode).unwrap_or_default(),
        tasks: codec::encode(&report.tasks),
        round_trip_ms: report.round_trip_ms,
        // These three track a replacement of the cluster's CA: the newest CA that the node trusts,
        // the newest that has signed a certificate for it, and the one that its server presents.
        believes: report.certificate_status.newest_trusted_ca,
        certified: report.certificate_status.newest_signing_ca,
        shows: report.certificate_status.server_ca,
        wall_ms: report.wall_ms,
        task_users: report.task_users.as_str().into(),
        // The node is about to stop, and asks to be relieved of its Raft vote.
        departs: report.is_departing,
        is_shutting_down: report.is_shutting_down,
        lacks_memory_controller: report.lacks_memory_controller,
        tables: report.tables_edition,
        released_tasks: report.released_tasks.iter().map(|task| task.0).collect(),
        // How much of its machine the node gives to the cluster.
        offer: codec::encode(&report.offer),
        architecture: report.architecture.clone(),
        hostname: report.hostname.clone(),
        machine_boot: report.machine_boot.as_ref().map(codec::encode).unwrap_or_default(),
        time_zone: report.time_zone.clone(),
        name: report.name.clone(),
        labels: report.labels.clone().into_iter().collect(),
        unreached: report.unreachable_managers.clone(),
        // This identifies the last reply that the node has received. The sending code fills it in.
        known_edition: None,
    }
}

/// Converts the list of a node's helper processes that still run an outdated binary.
pub fn old_processes(all: &[OldProcess]) -> Vec<v1::OldProcess> {
    let convert = |old: &OldProcess| {
        let why = if let OldProcessCause::Failed(why) = &old.reason {
            why.clone()
        } else {
            String::new()
        };
        v1::OldProcess {
            role: old.role.name().into(),
            pid: old.pid,
            code: old.reason.code().into(),
            why,
        }
    };
    all.iter().map(convert).collect()
}

pub fn peers(peers: Vec<ManagerContact>) -> Vec<v1::PeerAddress> {
    let out = |peer: ManagerContact| v1::PeerAddress {
        node: peer.node.to_string(),
        address: peer.address,
        public_key: peer.public_key,
    };
    peers.into_iter().map(out).collect()
}

/// Converts the cluster's status to protobuf.
pub fn status(view: StatusView) -> v1::Status {
    let problems = view.problem_texts();
    let StatusView { leader, voters, volume_sizes, disks, .. } = view;

    // A volume shows its cloud disk if it has one, and otherwise its size.
    let with_size = |volume: v1::Volume| match disks.get(&volume.number) {
        Some(disk) => with_disk(volume, disk),
        None => v1::Volume { size: volume_sizes.get(&volume.name).copied(), ..volume },
    };

    // The fields `script_*` describe the first project, from which the cluster was created.
    let first_project = view.projects.first().cloned().unwrap_or_default();
    let keeps_shared_files = view.feature_level >= SHARED_FILES_LEVEL;
    let limits_consents = view.feature_level >= DEVICE_CONSENT_LEVEL;
    let node_info: BTreeMap<_, _> =
        view.nodes.iter().map(|node| (node.id, (node.state, node.address.clone()))).collect();

    let device_progress: Vec<_> =
        view.services.iter().map(|service| device_progress(service, &view.nodes)).collect();
    let mut behind: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for service in &view.services {
        for node in service.devices.iter().flat_map(|devices| &devices.behind) {
            behind.entry(*node).or_default().push(service.record.name.clone());
        }
    }

    // Show why a node cannot hold a mirror only if the cluster uses mirrors.
    let has_mirrors = view.volumes.iter().any(|volume| volume.mirror.is_some());
    let convert_node = |record: NodeRecord| {
        let unreachable_reason = view.unreachable.get(&record.id);
        let old_processes =
            view.old_processes.get(&record.id).map(|all| old_processes(all)).unwrap_or_default();
        let mirror_obstacle = if has_mirrors {
            disco_model::volumes::mirror_support::check_support(&record).err()
        } else {
            None
        };
        let behind = behind.remove(&record.id).unwrap_or_default();
        let node = node(record, leader, &voters, &view.wrong_clocks, &view.task_users);
        let node = v1::Node { behind, ..node };
        with_reach(
            v1::Node { old_processes, cannot_mirror: mirror_obstacle.unwrap_or_default(), ..node },
            unreachable_reason,
        )
    };

    v1::Status {
        seeds: view.seeds,
        cluster: view.cluster_name,
        cluster_id: view.cluster.to_string(),
        leader: leader.map(|node| node.to_string()),
        desired_nodes: view.desired_nodes,
        node_range: view.node_range.map(|range| v1::Bounds { min: range.min, max: range.max }),
        managers: view.managers,
        nodes: view.nodes.into_iter().map(convert_node).collect(),
        instances: view.instances.into_iter().map(instance).collect(),
        launch: view.provider.launch.into_iter().collect(),
        public_address: view.provider.cluster_address,
        public_node_addresses: view
            .provider
            .node_addresses
            .into_iter()
            .map(|(node, address)| (node.to_string(), address))
            .collect(),
        events: view.events.into_iter().map(event).collect(),
        term: view.term,
        problems,
        problem_codes: view.problems.iter().map(|problem| problem.coded().into()).collect(),
        notes: view.notes,
        bucket_lacks_images: view.bucket_lacks_images,
        cluster_backup: view.cluster_backup.as_str().into(),
        answered_by: view.answered_by.to_string(),
        voters: voters.into_iter().map(|member| member.0).collect(),
        learners: view.learners.into_iter().map(|member| member.0).collect(),
        finishing_opens: view.finishing_opens.clone(),
        open_ports: Some(open_ports(open_port::with_device_port(
            open_port::open_ports(
                view.services.iter().map(|service| (service.record.spec(), service.is_on_devices)),
            ),
            view.is_device_port_open,
        ))),
        services: view
            .services
            .into_iter()
            .zip(device_progress)
            .map(|(service, devices)| v1::Service {
                conflicts: if limits_consents && (devices.is_some() || service.is_on_devices) {
                    conflicts(&service.tasks)
                } else {
                    Vec::new()
                },
                devices,
                ..self::service(service, &node_info, keeps_shared_files)
            })
            .collect(),
        // The tasks of removed services that have not ended yet: their number, and the service of
        // each.
        ending_tasks: view.ending_tasks.len() as u32,
        ending_services: view.ending_tasks,
        stop_timeout_ms: view.stop_timeout_ms,
        // Tells the client that services have a `condition`. An earlier release leaves this false.
        knows_conditions: true,
        feature_level: view.feature_level,
        copying: view.running_backups.into_iter().map(copy_progress).collect(),
        script_version: first_project.version,
        script_applied: first_project.applied,
        script_error: first_project.error,
        projects: view.projects.into_iter().map(projects::status).collect(),
        volumes: view
            .volumes
            .into_iter()
            .map(|entry| with_size(volume(entry, view.cluster)))
            .collect(),
        left_copies: view
            .orphaned_backups
            .into_iter()
            .map(|left| left_copies(left, view.cluster))
            .collect(),
        // Removed volumes that wait for deletion, and new ones whose data is still arriving.
        given_up_volumes: view
            .trashed_volumes
            .into_iter()
            .map(trashed_volume)
            .map(with_size)
            .collect(),
        images: view.images.into_iter().map(image).collect(),
        certificates: view.certificates.into_iter().map(certificate).collect(),
        ca: view.rotation.map(|rotation| v1::CaStatus {
            stage: rotation.stage.as_str().into(),
            waits_for: rotation.waits_for,
            devices_behind: rotation.devices_behind,
        }),
    }
}

/// Converts a volume to protobuf, with its backups and its mirror, which is a live replica on
/// another node. The fields for the size limit and the cloud disk are left empty, for the caller to
/// fill in.
fn volume(view: VolumeView, cluster: ClusterId) -> v1::Volume {
    let VolumeRecord {
        node,
        created_ms: made_ms,
        number,
        restored_ms,
        former_names,
        removed_device,
        ..
    } = view.record;
    // The protocol calls backups "copies".
    let copies =
        view.repositories.into_iter().map(|entry| backup_repository(entry, cluster)).collect();
    // A volume moves to another node by switching to its mirror there, or in three steps: copy most
    // data while its services run (early), stop them and copy the rest (last), and write the new
    // volume (fill).
    let moving_mirror_node =
        view.mirror.as_ref().filter(|entry| entry.is_moving).and_then(|entry| entry.node);
    let moves_to = view
        .moves
        .map(|(target, _step)| target)
        .or(moving_mirror_node)
        .map(|to| to.to_string())
        .unwrap_or_default();
    let move_step = view.moves.map_or("", |(_, step)| match step {
        MoveStep::Early => "early",
        MoveStep::Last => "last",
        MoveStep::Fill => "fill",
    });

    v1::Volume {
        name: view.name,
        node: node.to_string(),
        made_ms,
        used_by: view.used_by,
        number,
        copies,
        moves_to,
        move_step: move_step.into(),
        // The volume is left out of the automatic backups.
        left_out: view.has_no_backup_schedule,
        // How long the backups are kept if the volume is removed.
        kept_ms: view.retention_ms,
        restored_ms: restored_ms.unwrap_or_default(),
        // The standby is a node that unpacks the newest backup in advance, to take over if the
        // volume's node is lost.
        standby: view.standby.map(|(node, _)| node.to_string()).unwrap_or_default(),
        standby_ready: view.standby.is_some_and(|(_, is_ready)| is_ready),
        former_names: former_names.unwrap_or_default(),
        removed_device: removed_device.unwrap_or_default(),
        mirror: view.mirror.map(|mirror| v1::Mirror {
            node: mirror.node.map(|node| node.to_string()).unwrap_or_default(),
            state: mirror.state.as_str().into(),
            percent: mirror.percent.map(u32::from),
            why: mirror.reason,
            postponed: mirror.is_postponed,
            differs: mirror.differs,
            behind_since_ms: mirror.behind_since_ms.unwrap_or_default(),
        }),
        ..Default::default()
    }
}

/// Converts the backups that remain of a deleted volume to protobuf. The status lists them as a
/// `Volume` that has only a name, backups and `deleted_ms`.
fn left_copies(left: OrphanedBackups, cluster: ClusterId) -> v1::Volume {
    let copies = left.repositories.into_iter().map(|one| backup_repository(one, cluster)).collect();
    v1::Volume { name: left.name, copies, deleted_ms: left.deleted_ms, ..Default::default() }
}

/// Adds the details of a volume's cloud disk to the volume.
fn with_disk(volume: v1::Volume, disk: &DiskRecord) -> v1::Volume {
    let id = disk.id.clone().unwrap_or_default();
    let bytes = u64::from(disk.gib) << 30;
    let moves_to = disk.moves_to.map(|to| to.to_string()).unwrap_or_default();
    v1::Volume {
        disk: Some(v1::Disk {
            id,
            bytes,
            zone: disk.zone.clone(),
            state: disk.step.as_str().into(),
        }),
        moves_to,
        ..volume
    }
}

/// Converts the backup repository with this `number` to protobuf: its location, its state, and its
/// newest and earlier backups. The protocol calls backups "copies". Missing values become 0 or
/// empty.
fn backup_repository(
    (number, repository): (u64, Repository),
    cluster: ClusterId,
) -> v1::VolumeCopies {
    let node = repository.node().map(|node| node.to_string()).unwrap_or_default();
    // `bucket` is set for a repository in a bucket, and `folder` for one in a folder that the user
    // has named. Both are empty for a repository in a node's data folder. Despite its name,
    // `repository.folder()` returns the location inside a bucket.
    let bucket = repository
        .folder(cluster, number)
        .map(|folder| format!("s3:{}/{}", folder.endpoint, folder.path))
        .unwrap_or_default();
    let folder = repository.path_on_node(cluster, number).unwrap_or_default();

    let earlier = repository
        .older_backups
        .iter()
        .map(|backup| v1::EarlierCopy { at_ms: backup.at_ms, snapshot: backup.snapshot() })
        .collect();
    let details = repository.newest.as_ref().and_then(|backup| backup.details);
    let (snapshot, at_ms, bytes) = repository
        .newest
        .map(|backup| (backup.snapshot, backup.at_ms, backup.bytes))
        .unwrap_or_default();

    v1::VolumeCopies {
        repository: number,
        node,
        bucket,
        folder,
        moving: repository.moves_to.is_some(),
        at_ms,
        bytes,
        snapshot,
        earlier,
        due: repository.is_due,
        problem: repository.problem,
        changed_ms: repository.changed_ms,
        damaged: repository.damaged_ms.is_some(),
        // The time of the newest backup that was verified by reading it back.
        proved_ms: repository.verified_ms.unwrap_or_default(),
        // The time of the first backup that could not be read back.
        unverified_ms: repository.unverified_ms.map_or(0, |(first_ms, _)| first_ms),
        // The last backup from before the volume lost most of its data.
        held_ms: repository.last_before_data_loss.map_or(0, |backup| backup.at_ms),
        // How long the newest backup paused the services, and whether it could use reflinks.
        paused_ms: details.map(|details| details.paused_ms),
        cloned: details.is_some_and(|details| details.is_cloned),
        // The volume's data was replaced after the newest backup.
        of_other_data: repository.replaced_volume.is_some(),
    }
}

/// Converts a volume that no service can use to protobuf. Despite its name, `TrashedVolume` covers
/// two cases: a removed volume that waits for deletion, and a new one whose data is still arriving.
///
/// The protocol's field names cannot change, so several differ from those in the model.
fn trashed_volume(volume: TrashedVolume) -> v1::Volume {
    // When the data will be deleted automatically, or 0 for never.
    let deleted_ms = volume.deleted_ms().unwrap_or_default();
    let VolumeRecord { node, created_ms: made_ms, number, .. } = volume.record;
    v1::Volume {
        name: volume.name,
        node: node.to_string(),
        made_ms,
        number,
        deleted_ms,
        // For a new volume: the id of the upload or restore that fills it, and whether the data
        // comes from a backup.
        import: volume.import,
        from_copy: volume.restore_source.is_some(),
        // A move or an import has put another volume in its place.
        replaced: volume.is_replaced,
        // The volume's time in the trash is over, so its data is being deleted.
        ending: volume.is_expired,
        ..Default::default()
    }
}

fn certificate(view: CertificateView) -> v1::Certificate {
    let CertificateView { name, state, until_ms, problem } = view;
    v1::Certificate {
        name,
        state: state.as_str().into(),
        until_ms,
        problem: problem.unwrap_or_default(),
    }
}

fn image(view: ImageView) -> v1::PushedImage {
    let ImageView { name, record, used_by } = view;
    v1::PushedImage {
        name,
        digest: record.digest.to_string(),
        bytes: record.bytes,
        pushed_ms: record.pushed_ms,
        used_by,
    }
}

/// Describes a service's networks, its links (the names under which it reaches other services),
/// and the ports on which its running tasks listen.
fn service_network(spec: &ServiceSpec, tasks: &[TaskRecord]) -> v1::ServiceNetwork {
    let running =
        tasks.iter().filter(|task| task.should_run && task.last_report.state == TaskState::Running);
    // `listening` is `None` if the task has no network of its own, or its node has not checked yet.
    // In that case, assume that the task listens on its declared ports.
    let ports = running.flat_map(|task| {
        task.last_report
            .listening
            .clone()
            .unwrap_or_else(|| task.last_report.ports.keys().copied().collect())
    });
    v1::ServiceNetwork {
        links: spec.links.clone().into_iter().flatten().collect(),
        memberships: spec
            .networks
            .clone()
            .into_iter()
            .flatten()
            .map(|(network, names)| v1::Membership { network, names })
            .collect(),
        listening: ports.collect::<BTreeSet<_>>().into_iter().map(u32::from).collect(),
        // The service whose network this one shares, if any.
        owner: spec.network_owner().unwrap_or_default().to_owned(),
    }
}

/// Converts the reports of uploaded file changes that a node has not applied to a service's volume,
/// because they would overwrite or delete data.
///
/// With `are_left`, returns the uploads for which `disco restart` has skipped only the deletions.
/// Otherwise returns the uploads that were not applied at all. The two kinds need separate fields,
/// because `disco` 0.2.0 withdraws each upload that the field `held_files` lists.
fn held_files(reports: Option<&[WithheldFiles]>, are_left: bool) -> Vec<v1::HeldFiles> {
    let all = reports.into_iter().flatten();
    all.filter(|held| (held.restart_limit == Some(RestartLimit::LeavesFiles)) == are_left)
        .map(|held| v1::HeldFiles {
            path: held.path.clone(),
            files: held.list(),
            restart_limit: held.restart_limit.map_or("", RestartLimit::code).into(),
        })
        .collect()
}

/// Lists the uploads that the nodes of `tasks` hold back until the user agrees to overwrite files.
fn conflicts(tasks: &[TaskRecord]) -> Vec<v1::NodeConflict> {
    let mut conflicts = Vec::new();
    for task in tasks.iter().filter(|task| task.should_run) {
        let held = task.last_report.held_files.iter().flatten();
        conflicts.extend(held.filter(|held| held.restart_limit.is_none()).map(|held| {
            v1::NodeConflict {
                node: task.node.to_string(),
                path: held.path.clone(),
                files: held.list(),
                fingerprint: held.fingerprint(),
            }
        }));
    }
    conflicts
}

/// Converts a service and its tasks to protobuf. `node_info` has the state and address of each
/// node.
fn service(
    view: ServiceView,
    node_info: &BTreeMap<NodeId, (NodeState, String)>,
    keeps_shared_files: bool,
) -> v1::Service {
    let ServiceView {
        record,
        project_version,
        desired,
        is_on_devices: _,
        tasks,
        unplaced,
        condition,
        ties,
        first_check_delay_ms,
        keeps_image,
        rolled_back_image,
        devices: _,
    } = view;
    // A tie is something, such as a volume, that restricts the service to certain nodes.
    let ties = ties.into_iter().map(|tie| v1::Tie {
        kind: tie.kind.as_str().into(),
        name: tie.name,
        nodes: tie.nodes.iter().map(NodeId::to_string).collect(),
        firm: tie.is_required,
    });

    let network = Some(service_network(record.spec(), &tasks));
    let tasks: Vec<v1::Task> =
        tasks.into_iter().map(|task| self::task(task, &record.specs, node_info)).collect();
    let count =
        |state| tasks.iter().filter(|task| task.wanted && task.state == state).count() as u32;

    // If this version is a rollback, its problem is the reason why the preceding update failed.
    let (roll, roll_problem) = match &record.rollout {
        Rollout::InProgress => (Roll::Going, record.rollback_reason.clone().unwrap_or_default()),
        Rollout::Done => (Roll::Done, record.rollback_reason.clone().unwrap_or_default()),
        Rollout::Stopped(reason) => (Roll::Stopped, reason.clone()),
    };
    let image = record.spec().container.as_ref().map(|container| &container.image);
    let runs = record.runs.as_deref();
    let ports = record.spec().ports.iter().map(|port| v1::ContainerPort {
        port: port.port.into(),
        published: port.public.map(u32::from),
        protocol: if port.udp { "udp" } else { "tcp" }.into(),
    });

    v1::Service {
        schedule: record.spec().schedule.as_deref().map(Schedule::to_string).unwrap_or_default(),
        next_run_ms: runs.and_then(|runs| runs.next_ms).unwrap_or_default(),
        ports: ports.collect(),
        docker: record
            .spec()
            .docker
            .clone()
            .map(|target| v1::DockerTarget { container: target.container, node: target.node }),
        public: record
            .spec()
            .public
            .iter()
            .flat_map(|public| &public.names)
            .filter(|name| !name.is_webhook())
            .map(PublicName::to_string)
            .collect(),
        runs: runs
            .map(|runs| runs.newest.iter().map(|run| self::run(&record.name, run)).collect())
            .unwrap_or_default(),
        held_files: held_files(record.withheld_files.as_deref(), false),
        left_files: held_files(record.withheld_files.as_deref(), true),
        conflicts: Vec::new(),
        network,
        failed_migration: record
            .failed_migration
            .map(|task| format!("{}.{}", migration_name(&record.name), task.0))
            .unwrap_or_default(),
        copy_notes: record.backups_before_update().notes(),
        restart_with: record.spec().restart_with.clone().unwrap_or_default(),
        desired,
        // Count only healthy tasks. This leaves out the tasks of a lost node, whose last report may
        // still say that they are running.
        running: tasks
            .iter()
            .filter(|task| {
                task.wanted && task.state == TaskState::Running.as_str() && task.healthy()
            })
            .count() as u32,
        asleep: count(ASLEEP),
        sleep_ms: record.spec().sleep_ms.unwrap_or_default(),
        healthy: tasks.iter().filter(|task| task.wanted && task.healthy()).count() as u32,
        version: record.version,
        project_version,
        tasks,
        roll: roll.as_str().into(),
        condition: Some(condition.into()),
        needs: required_services(record.spec()),
        has_worked: record.has_worked(),
        catching_up: record.is_catching_up(),
        former_nodes: record.former_nodes.iter().flatten().map(ToString::to_string).collect(),
        late_nodes: record
            .late_nodes()
            .filter(|(id, late)| {
                let is_lost = matches!(node_info.get(id), Some((NodeState::Lost, _)));
                is_lost && late.failure.is_none()
            })
            .count() as u32,
        devices: None,
        ties: ties.collect(),
        first_check_delay_ms,
        keeps_image,
        rolled_back_digest: rolled_back_image.map(|digest| digest.to_string()).unwrap_or_default(),
        roll_problem,
        unplaced,
        // Whether `disco stop` is in effect. `Starting` means that the user has started the service
        // again, and it only waits for its dependencies.
        stopped: record.is_stopped(),
        stopped_by: record.stopped_by.as_ref().map(|it| it.login.clone()).unwrap_or_default(),
        stopped_ms: record.stopped_by.as_ref().map_or(0, |it| it.at_ms),
        of_compose: record.spec().is_from_compose(),
        own_data: data_without_volume(record.spec(), keeps_shared_files),
        scaled_by_hand: record.manual_replicas.is_some()
            && service_of_one_off(&record.name).is_none(),
        replica_range: record
            .spec()
            .replica_range()
            .map(|range| v1::Bounds { min: range.min, max: range.max }),
        command: displayed_command(&record.name, record.spec()),
        image: image.map(Image::to_string).unwrap_or_default(),
        image_name: image.map(|image| image.name.clone()).unwrap_or_default(),
        image_digest: image
            .and_then(|image| image.digest)
            .map(|digest| digest.to_string())
            .unwrap_or_default(),
        name: record.name,
    }
}

fn device_progress(service: &ServiceView, nodes: &[NodeRecord]) -> Option<v1::DeviceProgress> {
    let devices = service.devices.as_ref()?;
    let names = |ids: &[NodeId]| {
        nodes.iter().filter(|node| ids.contains(&node.id)).map(|node| node.name.clone()).collect()
    };
    Some(v1::DeviceProgress {
        updated: devices.updated,
        behind: devices.behind.len() as u32,
        failed: names(&devices.failed),
        stalled: names(&devices.stalled),
        down: names(&devices.down),
        absent: devices.absent,
        excluded: devices.excluded,
        only: service.record.spec().update.only.clone().unwrap_or_default(),
    })
}

/// Returns the services without which `spec` cannot run: the dependencies that must not fail, and
/// the service whose network it shares.
fn required_services(spec: &ServiceSpec) -> Vec<String> {
    let dependencies = spec.after.iter().flatten();
    let required =
        dependencies.filter(|(_, until)| !until.accepts_failure()).map(|(name, _)| name.as_str());
    required.chain(spec.network_owner()).map(str::to_owned).collect()
}

/// Lists, for display, the paths at which the service's container may keep data outside any volume.
/// If an earlier release declared the service, the image's `VOLUME`s were not looked up, so the
/// list has a general description instead.
fn data_without_volume(spec: &ServiceSpec, keeps_shared_files: bool) -> Vec<String> {
    match &spec.container {
        Some(container) if container.image_volumes.is_none() => {
            vec!["a VOLUME of its image".into()]
        }
        container => container
            .iter()
            .flat_map(|container| container.data_paths_without_volume(keeps_shared_files))
            .collect(),
    }
}

/// Returns the command that the status shows for the service `name`. Hides the arguments of a
/// Compose service's migration, which may contain the values of variables.
fn displayed_command(name: &str, spec: &ServiceSpec) -> Vec<String> {
    let is_migration = service_of_migration_job(name).is_some();
    if is_migration && spec.is_from_compose() {
        without_arguments(&spec.command)
    } else {
        spec.command.clone()
    }
}

/// Converts one run of a scheduled service to protobuf.
fn run(service: &str, run: &ScheduledRun) -> v1::Run {
    let (ended_ms, failure) =
        run.ended.as_ref().map_or((0, None), |end| (end.at_ms, end.failure.clone()));
    v1::Run {
        task: format!("{service}.{}", run.task.0),
        due_ms: run.due_ms,
        ended_ms,
        failure: failure.unwrap_or_default(),
    }
}

fn copy_progress(
    (volume, BackupProgress { stage, done_bytes, bytes }): (String, BackupProgress),
) -> v1::VolumeProgress {
    v1::VolumeProgress { volume, stage: stage.as_str().into(), done_bytes, bytes }
}

/// Converts a task to protobuf. `specs` are the service's specifications by version. `node_info`
/// has the state and address of each node.
fn task(
    record: TaskRecord,
    specs: &BTreeMap<u64, CowArc<ServiceSpec>>,
    node_info: &BTreeMap<NodeId, (NodeState, String)>,
) -> v1::Task {
    let is_asleep =
        specs.get(&record.version).is_some_and(|spec| record.last_report.is_asleep(spec));
    let node_entry = node_info.get(&record.node);
    let host = node_entry.and_then(|(_, address)| address.rsplit_once(':'));
    let (exit_code, exit_signal) = match record.last_report.exit {
        Some(ProcessExit::Code(code)) => (Some(code), None),
        Some(ProcessExit::Signal(signal)) => (None, Some(signal)),
        Some(ProcessExit::Unknown) | None => (None, None),
    };

    // The declared ports whose bind address is shown in `ports_at`. Leave out a port if the task
    // reports another public port for it than the declared one.
    let declared = specs.get(&record.version).into_iter().flat_map(|spec| &spec.ports);
    let published =
        declared.filter(|port| port.public == record.last_report.ports.get(&port.port).copied());

    // The health is empty unless the task has a process and a health check.
    let health = match (record.last_report.state, &record.last_report.unhealthy) {
        _ if record.last_report.pid == 0
            || specs.get(&record.version).is_none_or(|spec| spec.health.is_none()) =>
        {
            ""
        }
        (TaskState::Running, _) => "healthy",
        (TaskState::Stopping, Some(_)) => "unhealthy",
        _ => "starting",
    };

    v1::Task {
        has_run: record.has_run() || record.last_report.exit.is_some(),
        // The task is in its first start, and has written to a new volume.
        may_be_importing: record.last_report.first_start == Some(FirstStart::Written),
        health: health.into(),
        ports_at: published.filter_map(|port| Some((port.port.into(), port.at.clone()?))).collect(),
        healthy: Some(record.is_healthy(node_entry.map(|(state, _)| *state))),
        id: format!("{}.{}", record.service, record.number.0),
        ip: record.address.map(|address| address.to_string()).unwrap_or_default(),
        node: record.node.to_string(),
        state: if is_asleep { ASLEEP } else { record.last_report.state.as_str() }.into(),
        exit_code,
        exit_signal,
        note: record.last_report.note.map(|note| note.coded().into()),
        last_error: Some(record.last_report.error)
            .filter(|error| !error.is_empty())
            .or(record.last_report.unhealthy)
            .unwrap_or_default(),
        address: host.map(|(host, _)| host.to_owned()).unwrap_or_default(),
        ports: record
            .last_report
            .ports
            .into_iter()
            .map(|(declared, assigned)| (declared.into(), assigned.into()))
            .collect(),
        version: record.version,
        restarts: record.last_report.restarts,
        pid: record.last_report.pid,
        wanted: record.should_run,
        fetched: record.last_report.pull_percent.map(u32::from),
    }
}

/// Converts a plan, the preview of what a deploy would change, to protobuf. The field `users` is
/// ignored, because the caller has already turned it into `changes`.
pub fn plan_reply(plan: ApplyPlan) -> v1::PlanReply {
    let ApplyPlan {
        changes,
        summary,
        users: _,
        base,
        evaluation,
        written_folders,
        same_as_version,
        error,
        is_refused,
        warnings,
        output,
        registry_without_login,
        held_images,
        unchecked_images,
        reused_volumes,
        local_images,
        builds,
        node_builds,
        local_files,
        open_ports: open,
        project_ports,
        disks,
        images,
        nodes_max,
        chosen,
    } = plan;

    let convert_files = |files: RequiredUpload| v1::WantedFiles {
        path: files.path,
        written: files.is_written,
        has_volume: files.has_volume,
        earlier: Some(files.earlier.as_ref().map(codec::encode).unwrap_or_default()),
    };
    let local_files = local_files.into_iter().map(convert_files).collect();
    let project_ports = Some(open_ports(project_ports));
    let open_ports = Some(open_ports(open));
    let disks = Some(v1::WantedDisks { largest_gib: disks.largest_gib, grows: disks.grows });

    v1::PlanReply {
        base,
        evaluation: evaluation.as_ref().map(codec::encode).unwrap_or_default(),
        summary: Some(v1::PlanSummary {
            services: summary.services.into_iter().collect(),
            backups: summary.backups.into_iter().collect(),
            backups_may_fail: summary.backups_may_fail,
        }),
        // The `knows_*` fields tell the client which features it can use. `chosen` and `images` are
        // `None` until the cluster's upgrade to a release with the respective feature is finished.
        knows_compose: true,
        same_as_version,
        moved_tags: Default::default(),
        held_images: held_images.into_iter().collect(),
        unchecked_images,
        reused_volumes: reused_volumes
            .into_iter()
            .map(|reused| v1::ReusedVolume {
                volume: reused.volume,
                service: reused.service,
                has_new_image: reused.has_new_image,
            })
            .collect(),
        written_folders: written_folders.iter().map(codec::encode).collect(),
        knows_scopes: chosen.is_some(),
        chosen: chosen
            .into_iter()
            .flatten()
            .map(|(name, spec)| (name, disco_model::base::codec::encode(&spec)))
            .collect(),
        nodes_max,
        knows_versions: images.is_some(),
        images: images
            .into_iter()
            .flatten()
            .map(|(name, digest)| (name, digest.to_string()))
            .collect(),
        warnings,
        output,
        registry_without_login,
        changes: changes.iter().map(planned).collect(),
        error,
        is_refused,
        local_images,
        local_files,
        open_ports,
        project_ports,
        disks,
        node_builds: node_builds.map(|planned| codec::encode(&planned)).unwrap_or_default(),
        builds: builds.into_iter().collect(),
        architecture: std::env::consts::ARCH.into(),
    }
}

/// Converts one line of a plan to protobuf.
pub fn planned(change: &PlannedChange) -> v1::PlannedChange {
    v1::PlannedChange {
        sign: change.sign().into(),
        subject: change.subject(),
        detail: change.detail(),
        coded: Some(change.coded().into()),
    }
}

fn open_ports(ports: BTreeSet<OpenPort>) -> v1::OpenPorts {
    v1::OpenPorts {
        ports: ports
            .into_iter()
            .map(|OpenPort { port, udp }| v1::OpenPort { port: port.into(), udp })
            .collect(),
    }
}

/// Marks a node to which the leader cannot connect. `cause` says why, and is `None` if the leader
/// can connect. Only the state `ready` is replaced by `unreachable`; other states stay.
fn with_reach(node: v1::Node, cause: Option<&String>) -> v1::Node {
    let Some(cause) = cause else { return node };
    let state =
        if node.state == NodeState::Ready.as_str() { UNREACHABLE.to_owned() } else { node.state };
    v1::Node { state, reason: cause.clone(), cannot_be_called: true, ..node }
}

/// Converts a node's record. Managers are the nodes that vote; a Raft learner does not vote yet, so
/// it is shown as a worker.
fn node(
    record: NodeRecord,
    leader: Option<NodeId>,
    voters: &[MemberId],
    wrong_clocks: &[WrongClock],
    task_users: &BTreeMap<NodeId, TaskUsers>,
) -> v1::Node {
    let votes = record.member.is_some_and(|member| voters.contains(&member));
    let role = if votes {
        Role::Manager
    } else if record.is_device() {
        Role::Device
    } else {
        Role::Worker
    };
    let program = record.program.map(|program| *program).unwrap_or_default();
    v1::Node {
        architecture: record.architecture.unwrap_or(program.architecture),
        release: program.version,
        is_release_behind: program.is_behind,
        upgrade_failure: program.failure.unwrap_or_default(),
        token: record.token.unwrap_or_default(),
        uses_device_port: record.uses_device_port.is_some(),
        clock_ahead_ms: wrong_clocks
            .iter()
            .find(|clock| clock.node == record.id)
            .map_or(0, |clock| clock.ahead_ms),
        // The caller fills in these three fields, and `cannot_be_called` for a server.
        behind: Vec::new(),
        old_processes: Vec::new(),
        cannot_mirror: String::new(),
        // Whether each service runs as its own Unix user, or all run as the daemon's.
        task_users: task_users.get(&record.id).copied().unwrap_or_default().as_str().into(),
        id: record.id.to_string(),
        name: record.name,
        address: record.address,
        role: role.as_str().into(),
        state: record.state.as_str().into(),
        leader: leader == Some(record.id),
        cpus: record.cpus,
        memory: record.memory,
        labels: record.labels.into_iter().collect(),
        instance: record.instance,
        member: record.member.map_or(0, |member| member.0),
        joined_ms: record.joined_ms,
        since_ms: record.since_ms,
        reason: record.lost_reason,
        cannot_be_called: role == Role::Device,
        docker: record.docker.map(|docker| docker.socket),
        preference: record.preference.map(|role| role.as_str().into()).unwrap_or_default(),
    }
}

/// Converts the preview of a recovery to protobuf: the managers that are missing, and the end of
/// this node's Raft log, from which the cluster would continue. `index` is 0, because a preview
/// writes nothing.
pub fn recover_reply(view: RecoverView) -> v1::RecoverReply {
    v1::RecoverReply {
        node: view.node.to_string(),
        name: view.name,
        last_index: view.last_index,
        last_term: view.last_term,
        missing: view
            .missing
            .into_iter()
            .map(|record| node(record, None, &[], &[], &BTreeMap::new()))
            .collect(),
        index: 0,
    }
}

fn instance(record: InstanceRecord) -> v1::Instance {
    v1::Instance {
        id: record.id.unwrap_or_default(),
        private_address: record.address.clone(),
        address: record.address,
        state: record.state.as_str().into(),
        desired: record.desired.as_str().into(),
        node: record.node.map(|node| node.to_string()).unwrap_or_default(),
        problem: record.problem,
    }
}

/// Converts an event to protobuf.
pub fn event(event: Event) -> v1::Event {
    v1::Event {
        id: event.id,
        at_ms: event.at_ms,
        name: event.name,
        subject: event.subject,
        text: event.text,
        author: event.author.unwrap_or_default(),
        begins: event.begins.map(|kind| kind.as_str().into()).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_does_not_count_as_a_manager() {
        let record = NodeRecord {
            id: NodeId(1),
            name: "n1".into(),
            address: "127.0.0.1:5080".into(),
            public_key: vec![],
            state: NodeState::Ready,
            member: Some(MemberId(7)),
            cpus: 1,
            memory: 1,
            labels: Default::default(),
            instance: None,
            joined_ms: 0,
            lost_reason: String::new(),
            feature_level: 1,
            admitted_role: Role::Manager,
            since_ms: 0,
            has_joined_raft: true,
            leaving: false,
            drained: false,
            preference: None,
            certificate_status: Default::default(),
            label_limits: None,
            token: None,
            program: None,
            last_memory_kill: None,
            uses_device_port: None,
            shutdown: None,
            machine_boot: None,
            host: None,
            offer: None,
            docker: None,
            architecture: None,
        };
        assert_eq!(node(record.clone(), None, &[], &[], &BTreeMap::new()).role, "worker");
        assert_eq!(node(record, None, &[MemberId(7)], &[], &BTreeMap::new()).role, "manager");
    }
}
