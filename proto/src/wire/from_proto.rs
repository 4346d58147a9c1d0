//! Converts requests, and parts of other nodes' answers, from protobuf to `model`.
//!
//! Incoming data is parsed once, here. The code behind the gRPC services sees only the model's
//! types.

use super::{
    projects,
    refusal::{invalid, refuse},
    tokens,
};
use crate::v1;
use disco_model::{
    base::{
        codec,
        digest::DigestError,
        ids::{MemberId, NodeId, RequestId, TaskNumber},
        limits,
    },
    cluster::{
        authority::{CertificateStatus, NextCaKeys, RotationStage},
        memory::KILLS_MAX,
        node::{Role, TaskUsers},
        node_memory::NodeMemory,
        settings::{BelowMin, SettingsChange},
    },
    command::Command,
    machines::instance::InstanceDesired,
    network::certificate::CertificateAuthority,
    projects::{builds::BuildOrder, permissions::Permissions},
    query::{ManagerContact, NodeReport, Principal, Query, WriteOp},
    services::{container::Image, runner::OldProcess},
    trouble::NodeTrouble,
    volumes::volume::VolumeChange,
};
use std::collections::{BTreeMap, HashMap};
use tonic::Status;

/// Parses a write request into its id and its operation. `new_keys` creates the keys of a new CA,
/// if the request asks for a CA rotation.
///
/// # Errors
/// `invalid`, naming the field.
pub fn write(
    request: v1::WriteRequest,
    new_keys: impl FnOnce() -> Result<NextCaKeys, Status>,
) -> Result<(RequestId, WriteOp), Status> {
    use v1::write_request::Op as Wire;
    if request.client == 0 {
        // 0 means that the caller has not set a client id. If we accepted it, the requests of two
        // such callers would look like one repeated request.
        return Err(refuse(
            "invalid",
            "`client` cannot be 0: choose a random number once, and increase `sequence` with each \
             write",
        ));
    }

    let id = RequestId { client: request.client, sequence: request.sequence };
    let op = match request.op.ok_or_else(|| invalid("op", "missing"))? {
        Wire::Scale(scale) => WriteOp::Command(Command::Scale(scale.nodes)),
        Wire::ScaleToReplace(v1::ScaleToReplace { nodes, node }) => {
            WriteOp::Command(Command::ScaleToReplace { nodes, node: node_id(&node)? })
        }
        Wire::Configure(change) => WriteOp::Command(Command::Configure(settings(change)?)),
        Wire::KvSet(set) => WriteOp::Command(Command::KvSet { key: set.key, value: set.value }),
        Wire::KvDelete(delete) => WriteOp::Command(Command::KvDelete(delete.key)),
        Wire::TokenCreate(create) => tokens::create(role(&create.role)?, &create)?,
        Wire::TokenRevoke(revoke) => WriteOp::Command(Command::TokenRevoke(revoke.id)),
        Wire::Batch(batch) => WriteOp::Batch(batch_of(batch, id)?),
        Wire::DryRun(batch) => WriteOp::DryRun(batch_of(batch, id)?),
        // The user gives up the files at this path of a node, so that the node can be removed.
        Wire::PathAbandon(v1::PathAbandon { node, path }) => {
            WriteOp::Command(Command::PathAbandon { node: node_id(&node)?, path })
        }
        Wire::NodeRemove(remove) => WriteOp::NodeRemove(remove.node),
        Wire::InstanceSet(set) => WriteOp::Command(Command::InstanceSet {
            id: set.instance,
            desired: desired(&set.desired)?,
        }),
        Wire::Destroy(v1::Destroy {}) => WriteOp::Command(Command::Destroy),
        Wire::ModulesPut(put) => {
            WriteOp::Command(Command::ModulesPut(put.files.into_iter().collect()))
        }
        Wire::ModulesRollback(v1::ModulesRollback {}) => WriteOp::Command(Command::ModulesRollback),
        Wire::ServiceScale(scale) => {
            WriteOp::Command(Command::ServiceScale { name: scale.name, replicas: scale.replicas })
        }
        Wire::ServiceRestart(service) => WriteOp::Command(Command::ServiceRestart(service.name)),
        Wire::ServiceRestartOn(v1::ServiceOnNode { name, node }) => {
            WriteOp::Command(Command::ServiceRestartOn { name, node: node_id(&node)? })
        }
        Wire::ServiceRollback(service) => WriteOp::Command(Command::ServiceRollback(service.name)),
        Wire::ServiceRemove(service) => WriteOp::Command(Command::ServiceRemove(service.name)),
        Wire::NodeDrain(drain) => WriteOp::NodeDrain { node: drain.node, drain: drain.drain },
        Wire::CaRotate(v1::CaRotate {}) => WriteOp::CaRotate(Box::new(new_keys()?)),
        Wire::CaAdvance(advance) => WriteOp::Command(Command::CaAdvance {
            from: stage(&advance.from)?,
            force: advance.force,
        }),
        Wire::Fleet(change) => {
            let change = codec::decode(&change).map_err(|_| invalid("fleet", "malformed"))?;
            WriteOp::Command(Command::Fleet(change))
        }
        Wire::NodePrefer(prefer) => {
            WriteOp::NodePrefer { node: prefer.node, role: role(&prefer.role)? }
        }
        Wire::DeviceInherit(v1::DeviceInherit { from, to }) => {
            WriteOp::Command(Command::DeviceInherit { from, to: node_id(&to)? })
        }
        Wire::NodeSet(set) => WriteOp::Command(Command::NodeSet {
            node: set.node.parse().map_err(|_| invalid("node", &set.node))?,
            name: set.name,
            labels: set.labels.into_iter().collect(),
        }),
        Wire::Project(write) => projects::write(write)?,
        Wire::UpgradeFinish(v1::UpgradeFinish {}) => WriteOp::UpgradeFinish,

        // Volumes, with their mirrors and backups.
        Wire::VolumeRemove(remove) => {
            volume(VolumeChange::Remove { name: remove.name, used: remove.used })
        }
        Wire::VolumeRestore(v1::VolumeRestore { number, replace, import }) => {
            volume(VolumeChange::Restore { number, replace, import })
        }
        Wire::VolumeImport(new) => volume(VolumeChange::Import {
            name: new.name,
            node: node_id(&new.node)?,
            import: new.import,
            replace: new.replace,
        }),
        Wire::VolumeMove(v1::VolumeMove { name, node }) => {
            volume(VolumeChange::Move { name, node: node_id(&node)? })
        }
        Wire::MirrorMove(v1::VolumeMove { name, node }) => {
            volume(VolumeChange::MoveMirror { name, node: node_id(&node)? })
        }
        Wire::VolumePromote(v1::VolumeMove { name, node }) => {
            volume(VolumeChange::Promote { name, node: node_id(&node)? })
        }
        Wire::CopiesMove(v1::CopiesMove { repository, node }) => {
            volume(VolumeChange::MoveCopies { repository, node: node_id(&node)? })
        }
        Wire::VolumeCreate(v1::VolumeCreate { name, node }) => {
            let node = if node.is_empty() { None } else { Some(node_id(&node)?) };
            volume(VolumeChange::Create { name, node })
        }
        Wire::VolumeRename(v1::VolumeRename { name, to, replace }) => {
            volume(VolumeChange::Rename { name, to, replace })
        }
        Wire::VolumePasswordSaved(v1::VolumeAccept { name }) => {
            volume(VolumeChange::PasswordSaved(name))
        }
        Wire::VolumeAccept(v1::VolumeAccept { name }) => volume(VolumeChange::Accept(name)),
        Wire::VolumeDelete(v1::VolumeDelete { number }) => {
            volume(VolumeChange::Delete { number, early: true })
        }
        Wire::VolumeCopy(v1::VolumeCopy { name, node }) => {
            let node = if node.is_empty() { None } else { Some(node_id(&node)?) };
            volume(VolumeChange::Copy { name, node, is_automatic: false })
        }
        Wire::VolumeFromCopy(request) => {
            let v1::VolumeFromCopy { name, node, repository, import, at_ms, snapshot, is_failover } =
                request;
            let is_failover = is_failover.then_some(true);
            let node = node_id(&node)?;
            let is_id = |id: &str| id.len() == 64 && id.bytes().all(|it| it.is_ascii_hexdigit());

            volume(match (snapshot, at_ms) {
                (None, _) => {
                    VolumeChange::FromCopy { name, node, repository, import, at_ms, is_failover }
                }
                (Some(snapshot), Some(at_ms)) if is_id(&snapshot) => {
                    VolumeChange::FromSnapshot { name, node, repository, import, at_ms, snapshot }
                }
                _ => {
                    return Err(refuse(
                        "invalid",
                        "`snapshot` must be a full id, and requires `at_ms`",
                    ));
                }
            })
        }

        // Images, builds and `disco run`.
        Wire::ImageSet(set) => {
            let digest = set
                .digest
                .parse()
                .map_err(|error: DigestError| refuse("invalid", error.to_string()))?;
            let architectures =
                (!set.architectures.is_empty()).then(|| set.architectures.into_iter().collect());
            WriteOp::Command(Command::ImageSet {
                name: set.name,
                digest,
                bytes: set.bytes,
                architectures,
            })
        }
        Wire::BuildStart(start) => {
            WriteOp::Command(Command::BuildStart(build_order(&start)?.into()))
        }
        Wire::ServiceRun(service) => WriteOp::Command(Command::ServiceRun(service.name)),
        Wire::ServiceImage(v1::ServiceImage { service, name, digest }) => {
            let digest = digest
                .parse()
                .map_err(|error: DigestError| refuse("invalid", error.to_string()))?;
            WriteOp::Command(Command::ServiceImage {
                service,
                image: Image { name, digest: Some(digest) },
            })
        }
        Wire::ImageRemove(remove) => WriteOp::Command(Command::ImageRemove(remove.name)),

        Wire::StateCheck(v1::StateCheck {}) => WriteOp::Command(Command::StateCheck),
        Wire::DeviceRelease(v1::DeviceRelease { programs, within_s, returns }) => {
            let programs = programs.into_iter().collect();
            WriteOp::Command(Command::DeviceRelease { programs, within_s, returns })
        }
        Wire::AdminRevoke(revoke) => {
            WriteOp::Command(Command::AdminRevoke { name: revoke.name, last: revoke.last })
        }
    };

    Ok((id, op))
}

/// Parses the writes of a batch, which are applied together or not at all. Only the batch's `id`
/// identifies the request, so the ids of the single writes are ignored. A batch may not contain
/// another batch, a dry run or a CA rotation.
fn batch_of(batch: v1::WriteBatch, id: RequestId) -> Result<Vec<WriteOp>, Status> {
    use v1::write_request::Op;
    let no_keys = || Err(invalid("writes", "ca_rotate"));
    let entry = |entry: v1::WriteRequest| match entry.op {
        Some(Op::Batch(_) | Op::DryRun(_)) => Err(invalid("writes", "batch")),
        _ => write(v1::WriteRequest { client: id.client, ..entry }, no_keys).map(|(_, op)| op),
    };
    batch.writes.into_iter().map(entry).collect()
}

/// Decodes a request to build an image (a `BuildOrder`), and checks that its project name is valid.
/// Decoding alone would accept any text as the name.
///
/// # Errors
/// The order is malformed.
pub fn build_order(start: &v1::BuildStart) -> Result<BuildOrder, Status> {
    let is_named = |order: &BuildOrder| {
        disco_model::projects::project::ProjectName::parse(order.project.name()).as_ref()
            == Some(&order.project)
    };
    codec::decode(&start.order)
        .ok()
        .filter(is_named)
        .ok_or_else(|| refuse("invalid", "`order` is malformed"))
}

/// Parses a read request into a query.
///
/// # Errors
/// `invalid`: no query.
pub fn query(request: v1::ReadRequest) -> Result<Query, Status> {
    use v1::read_request::Query as Wire;
    Ok(match request.query.ok_or_else(|| invalid("query", "missing"))? {
        Wire::Status(v1::StatusQuery {}) => Query::Status,
        Wire::KvGet(get) => Query::KvGet(get.key),
        Wire::KvList(list) => {
            Query::KvList { prefix: list.prefix, after: list.after, limit: list.limit }
        }
        Wire::Tokens(v1::TokenList {}) => Query::Tokens,
        Wire::Fleet(v1::Done {}) => Query::Fleet,
        Wire::Events(events) => Query::Events { after: events.after, limit: events.limit },
        // The answering node's own Raft state.
        Wire::Member(v1::MemberQuery {}) => Query::Member,
        Wire::Project(read) => projects::query(read)?,
        Wire::Admins(v1::AdminList {}) => Query::Admins,
        // `Done` is the protocol's empty message.
        Wire::Containers(v1::Done {}) => Query::Containers,
        // A forecast of what the loss of one node would mean. An empty id asks for each node.
        Wire::Losses(node) if node.is_empty() => Query::Losses(None),
        Wire::Losses(node) => Query::Losses(Some(node_id(&node)?)),
    })
}

fn volume(change: VolumeChange) -> WriteOp {
    WriteOp::Command(Command::Volume(change))
}

/// Parses the status report that a node regularly sends to the leader. `from` is the node named in
/// the caller's certificate.
///
/// The protocol's field names cannot change, so several differ from the clearer ones in the model.
/// `to_proto::report` explains them.
///
/// # Errors
/// `denied` if the report is for another node, `invalid` if the report's node id cannot be parsed.
pub fn report(request: v1::ReportRequest, from: NodeId) -> Result<NodeReport, Status> {
    let node = node_id(&request.node)?;
    if node != from {
        return Err(refuse("denied", format!("node {from} may not report for node {node}")));
    }

    Ok(NodeReport {
        node,
        boot: request.boot,
        address: request.address,
        cpus: request.cpus,
        memory: request.memory,
        feature_level: request.feature_level,
        member: member(request.member),
        tasks: records("tasks", &request.tasks)?,
        round_trip_ms: request.round_trip_ms,
        certificate_status: CertificateStatus {
            newest_trusted_ca: request.believes,
            newest_signing_ca: request.certified,
            server_ca: request.shows,
        },
        wall_ms: request.wall_ms,
        task_users: TaskUsers::parse(&request.task_users),
        is_departing: request.departs,
        is_shutting_down: request.is_shutting_down,
        lacks_memory_controller: request.lacks_memory_controller,
        tables_edition: request.tables,
        released_tasks: request.released_tasks.into_iter().map(TaskNumber).collect(),
        offer: records("offer", &request.offer)?,
        architecture: request.architecture,
        hostname: request.hostname,
        machine_boot: records("machine_boot", &request.machine_boot)?,
        time_zone: request.time_zone,
        name: request.name,
        labels: request.labels.into_iter().collect(),
        unreachable_managers: request.unreached,
        applied: request.applied,
        is_leader: request.leads,
        is_duplicate: request.doubled,
        is_at_device_port: false,
        source: None,
        state: records("state", &request.state)?,
        old_processes: request
            .old_processes
            .iter()
            .take(OLD_PROCESSES_MAX)
            .filter_map(old_process)
            .collect(),
        conditions: request
            .conditions
            .iter()
            .take(limits::CONDITIONS_MAX)
            .filter_map(|bytes| condition(bytes))
            .collect(),
        troubles: request
            .network_limits
            .iter()
            .take(NETWORK_LIMITS_MAX)
            .filter_map(|bytes| trouble(bytes))
            .collect(),
        docker: codec::decode(&request.docker).ok(),
        memory_use: memory_use(&request.memory_use),
    })
}

const NETWORK_LIMITS_MAX: usize = 32;

/// Sanitizes a text from another node: removes control characters, and limits the length.
fn cut(text: String) -> String {
    text.chars().filter(|c| !c.is_control()).take(limits::EVENT_TEXT_BYTES_MAX).collect()
}

/// Decodes a node's report of its memory use, and truncates its lists and texts. Returns `None` if
/// the report cannot be decoded.
fn memory_use(bytes: &[u8]) -> Option<Box<NodeMemory>> {
    let mut memory: Box<NodeMemory> = codec::decode(bytes).ok()?;
    memory.runner.tasks.truncate(limits::TASKS_PER_NODE_MAX);
    memory.runner.kills.truncate(KILLS_MAX);
    for kill in &mut memory.runner.kills {
        kill.service = cut(std::mem::take(&mut kill.service));
    }
    Some(memory)
}

/// Decodes a node's condition, and truncates its texts. Returns `None` if only a later release
/// knows the condition.
fn condition(bytes: &[u8]) -> Option<disco_model::cluster::condition::NodeCondition> {
    let mut condition: disco_model::cluster::condition::NodeCondition =
        codec::decode(bytes).ok()?;
    condition.texts().for_each(|text| *text = cut(std::mem::take(text)));
    Some(condition)
}

/// Decodes a trouble that a node reports, such as a port that is in use. Truncates its
/// texts and removes control characters, because the leader stores them. Returns `None` if the data
/// cannot be decoded, as when only a later release knows the problem.
fn trouble(bytes: &[u8]) -> Option<NodeTrouble> {
    let mut trouble: NodeTrouble = codec::decode(bytes).ok()?;
    for text in trouble.texts() {
        *text = cut(std::mem::take(text));
    }
    Some(trouble)
}

/// Limits on a node's report of helper processes that still run the executable from before an
/// upgrade: their number, and the length of each reason. The leader keeps these reports, so they
/// must be small.
const OLD_PROCESSES_MAX: usize = 16;
const WHY_OLD_CHARS_MAX: usize = 300;

/// Parses a node's report of a helper process that still runs the executable from before an
/// upgrade. Returns `None` if only a newer release can parse it.
pub fn old_process(old: &v1::OldProcess) -> Option<OldProcess> {
    OldProcess::parse(
        &old.role,
        old.pid,
        &old.code,
        &old.why.chars().take(WHY_OLD_CHARS_MAX).collect::<String>(),
    )
}

/// Decodes a field that holds a value in the model's own encoding (`codec`). An empty field decodes
/// to the type's default, such as an empty list or `None`.
///
/// # Errors
/// `invalid`, naming the field.
pub fn records<T: for<'b> minicbor::Decode<'b, ()> + Default>(
    field: &str,
    bytes: &[u8],
) -> Result<T, Status> {
    if bytes.is_empty() {
        return Ok(T::default());
    }
    codec::decode(bytes).map_err(|why| refuse("invalid", format!("`{field}`: {why}")))
}

/// Parses the original caller of a forwarded request: `admin`, `node:<id>`, `task:<node>:<number>`,
/// `deploy:<project>[:<permissions>]`, `reader` or `joiner`.
///
/// # Errors
/// `invalid`; the message contains the text.
pub fn principal(text: &str) -> Result<Principal, Status> {
    match text {
        "admin" => Ok(Principal::Admin),
        "joiner" => Ok(Principal::Joiner),
        "reader" => Ok(Principal::Reader),
        other => match other.split_once(':') {
            Some(("node", id)) => Ok(Principal::Node(node_id(id)?)),
            Some(("task", rest)) => {
                let parts =
                    rest.split_once(':').and_then(|(node, task)| Some((node, task.parse().ok()?)));
                let (node, task) = parts.ok_or_else(|| invalid("principal", other))?;
                Ok(Principal::Task(node_id(node)?, TaskNumber(task)))
            }
            Some(("deploy", rest)) => {
                let (project, permissions) = rest
                    .split_once(':')
                    .map_or((rest, None), |(project, permissions)| (project, Some(permissions)));
                let permissions = permissions
                    .map(|permissions| {
                        Permissions::parse(permissions).ok_or_else(|| invalid("principal", other))
                    })
                    .transpose()?;
                Ok(Principal::Deploy(projects::named(project)?, permissions))
            }
            _ => Err(invalid("principal", other)),
        },
    }
}

/// Parses a node's id.
///
/// # Errors
/// `invalid`; the message contains the text.
pub fn node_id(text: &str) -> Result<NodeId, Status> {
    text.parse().map_err(|_| invalid("node", text))
}

/// Parses a Raft member number. On the wire, 0 means none.
pub fn member(number: u64) -> Option<MemberId> {
    (number != 0).then_some(MemberId(number))
}

/// Parses the managers' contact details. Ignores the entries beyond twice the maximum number of
/// managers.
///
/// # Errors
/// `invalid`: an id cannot be parsed.
pub fn peers(wire: Vec<v1::PeerAddress>) -> Result<Vec<ManagerContact>, Status> {
    let parse = |peer: v1::PeerAddress| {
        Ok(ManagerContact {
            node: node_id(&peer.node)?,
            address: peer.address,
            public_key: peer.public_key,
        })
    };
    wire.into_iter().take(limits::MANAGERS_MAX * 2).map(parse).collect()
}

/// Parses a request to change the cluster's settings.
fn settings(change: v1::ConfigureRequest) -> Result<SettingsChange, Status> {
    // What the cluster does when it has fewer nodes than `min_nodes`.
    let below_min = match change.below_min.as_deref() {
        None => None,
        Some("stop") => Some(BelowMin::Stop),
        Some("pause") => Some(BelowMin::Pause),
        Some("keep") => Some(BelowMin::Keep),
        Some(other) => return Err(invalid("below_min", other)),
    };

    Ok(SettingsChange {
        managers: change.managers,
        min_nodes: change.min_nodes,
        max_nodes: change.max_nodes,
        // The request has no field for the settings that are `None` here, so they stay unchanged.
        nodes: None,
        max_launches_per_hour: change.max_launches_per_hour,
        replace_after_ms: change.replace_after_ms,
        below_min,
        notify: change.notify,
        heartbeat: change.heartbeat,
        device_absence_ms: change.device_absence_ms,
        // Only cluster.js can set `dns`, because it defines the functions that manage DNS records.
        dns: None,
        network_range: None,
        seeds: None,
        trusted_proxies: None,
        deleted: Default::default(),
        launch: (!change.launch.is_empty()).then(|| launch(change.launch)).transpose()?,
        certificates: change.certificates.map(|authority| CertificateAuthority {
            email: authority.email,
            ..CertificateAuthority::new(&authority.url, authority.root)
        }),
    })
}

/// Checks the parameters with which the provider launches machines against the limits on their
/// number and length. The setup script has a length limit of its own.
fn launch(parameters: HashMap<String, String>) -> Result<BTreeMap<String, String>, Status> {
    if parameters.len() > limits::LAUNCH_PARAMETERS_MAX {
        return Err(refuse(
            "invalid",
            format!(
                "a launch may have at most {} parameters, not {}",
                limits::LAUNCH_PARAMETERS_MAX,
                parameters.len()
            ),
        ));
    }

    for (name, value) in &parameters {
        if name.is_empty() || name.len() > limits::NAME_BYTES_MAX {
            return Err(invalid("launch", name));
        }
        let is_script = name == disco_model::machines::instance::parameter::SETUP;
        if value.len()
            > if is_script { limits::SETUP_BYTES_MAX } else { limits::LAUNCH_PARAMETER_BYTES_MAX }
        {
            return Err(invalid(name, value));
        }
    }

    Ok(parameters.into_iter().collect())
}

fn role(text: &str) -> Result<Role, Status> {
    [Role::Manager, Role::Worker, Role::Device]
        .into_iter()
        .find(|role| role.as_str() == text)
        .ok_or_else(|| invalid("role", text))
}

/// Parses the stage of a CA rotation that a request wants to advance from.
fn stage(text: &str) -> Result<RotationStage, Status> {
    [RotationStage::Introduced, RotationStage::Certifying, RotationStage::Showing]
        .into_iter()
        .find(|stage| stage.as_str() == text)
        .ok_or_else(|| invalid("from", text))
}

fn desired(text: &str) -> Result<InstanceDesired, Status> {
    use InstanceDesired::{Running, Stopped, Terminated};
    [Running, Stopped, Terminated]
        .into_iter()
        .find(|desired| desired.as_str() == text)
        .ok_or_else(|| invalid("desired", text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{refusal::code_of, to_proto};

    #[test]
    fn unknown_values_are_refused_by_name() {
        use v1::write_request::Op as Wire;
        let cases = [
            (None, "op"),
            (
                Some(Wire::TokenCreate(v1::TokenCreate {
                    role: "king".into(),
                    ..Default::default()
                })),
                "king",
            ),
            (
                Some(Wire::InstanceSet(v1::InstanceSet {
                    instance: "i-1".into(),
                    desired: "gone".into(),
                })),
                "gone",
            ),
            (
                Some(Wire::Configure(v1::ConfigureRequest {
                    below_min: Some("run".into()),
                    ..Default::default()
                })),
                "run",
            ),
        ];
        for (op, named) in cases {
            let status = write(v1::WriteRequest { client: 1, sequence: 2, op }, || {
                unreachable!("none asks for keys")
            })
            .expect_err("an invalid message is refused");
            assert_eq!(code_of(&status), "invalid");
            assert!(status.message().contains(named), "`{}` must name {named}", status.message());
        }
        let op = Some(Wire::Destroy(v1::Destroy {}));
        let nobody = write(v1::WriteRequest { client: 0, sequence: 2, op }, || {
            unreachable!("none asks for keys")
        });
        assert!(nobody.expect_err("the client number 0 is refused").message().contains("`client`"));
        assert!(query(v1::ReadRequest::default()).is_err());
        assert!(principal("node:12").is_err());
    }

    #[test]
    fn a_follower_forwards_the_caller_unchanged() {
        let deploys = [("", None), ("blog", None), ("", Some("")), ("blog", Some("run,node"))].map(
            |(name, permissions)| {
                Principal::Deploy(
                    projects::named(name).expect("a valid name"),
                    permissions.and_then(Permissions::parse),
                )
            },
        );
        for known in
            [Principal::Admin, Principal::Joiner, Principal::Reader, Principal::Node(NodeId(0xabc))]
                .into_iter()
                .chain(deploys)
        {
            assert_eq!(
                principal(&to_proto::principal(&known))
                    .expect("a message of this release is valid"),
                known
            );
        }
    }

    #[test]
    fn a_node_reports_only_for_itself() {
        let request = v1::ReportRequest { node: NodeId(1).to_string(), ..Default::default() };
        assert_eq!(
            code_of(
                &report(request.clone(), NodeId(2))
                    .expect_err("a report for another node is refused")
            ),
            "denied"
        );
        assert_eq!(
            report(request, NodeId(1)).expect("a node's own report is accepted").member,
            None
        );
    }
}
