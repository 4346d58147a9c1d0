//! The commands for nodes, instances and join tokens, for administrators and their certificates,
//! and for upgrades.

use super::{Command, STALE, Spec, YES};
use crate::{
    args::{
        spec::{Valued, command, many, may_have, needs, repeated, switch, valued},
        units,
    },
    terminal::message::Failure,
};
use disco_model::{
    base::limits,
    cluster::{admin::AdminScope, node::Role},
    machines::instance::InstanceDesired,
    projects::{
        permissions::{Permission, Permissions},
        project::ProjectName,
    },
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeCommand {
    Ls {
        stale: bool,
    },
    Df {
        node: Option<String>,
    },
    Inspect {
        node: String,
        stale: bool,
    },
    /// `off`: the node may take tasks again.
    Drain {
        node: String,
        off: bool,
        wait: bool,
    },
    /// `to`: the node's replacement.
    Restore {
        node: String,
        to: Option<String>,
        yes: bool,
    },
    TakeOver {
        yes: bool,
    },
    /// `drain --volumes`. `to`: the node for the volumes.
    Retire {
        node: String,
        to: Option<String>,
        yes: bool,
    },
    /// Make the node a manager or a worker, and keep it in this role.
    Prefer {
        node: String,
        role: Role,
    },
    /// Change a device's name and labels. An empty value removes a label.
    Set {
        node: String,
        name: Option<String>,
        labels: Vec<(String, String)>,
    },
    Rm {
        node: String,
        abandoned: Vec<String>,
        yes: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InstanceCommand {
    Ls {
        stale: bool,
    },
    /// Replaces the instances `ids`, or all instances if the list is empty.
    Replace {
        ids: Vec<String>,
        yes: bool,
    },
    /// `yes`: terminate the instance without asking.
    Set {
        id: String,
        desired: InstanceDesired,
        yes: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenCommand {
    /// `labels`: `key=value`, or only `key`. With only `key`, each node chooses the value.
    Create {
        role: Role,
        ttl_ms: u64,
        uses: u32,
        labels: Vec<String>,
        opens_device_port: bool,
        yes: bool,
    },
    Ls {
        stale: bool,
    },
    Rotate(String),
    Revoke(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaCommand {
    /// Print a certificate, its key and the nodes' addresses as one line. `name`: the
    /// administrator's name, or `None` to choose one automatically.
    IssueLine {
        name: Option<String>,
        scope: AdminScope,
    },
    /// Write a certificate, its key and the nodes' addresses to `.disco/` in `folder`.
    IssueFolder {
        folder: String,
        name: Option<String>,
    },
    Ls {
        stale: bool,
    },
    /// `name`: the administrator's name. If `disco ca ls` does not list the administrator, `name`
    /// is the id in the administrator's certificate.
    Revoke {
        name: String,
        yes: bool,
    },
    /// `force`: after `wait_ms`, continue without the nodes that do not answer. Those nodes must
    /// join the cluster again.
    Rotate {
        force: bool,
        wait_ms: u64,
        yes: bool,
    },
}

/// What `disco upgrade` installs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeArgs {
    /// Paths of programs, one for each architecture. Empty: the programs that `disco bootstrap`
    /// would install.
    pub binaries: Vec<String>,
    /// Return to the programs from before the last upgrade.
    pub back: bool,
    /// How long a node tries the new program before it returns to the old one by itself.
    pub within_ms: u64,
}

const ROLE: Valued =
    valued("role", "ROLE", "the highest role of the nodes that join: manager, worker or device")
        .choices(&["manager", "worker", "device"])
        .required();

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["scale"],
        operands: [text = needs("N")],
        flags: [yes = YES],
        summary: "set how many nodes the cluster keeps",
        about: "The cluster launches or terminates machines to reach N nodes, and the command waits until that many are ready. Nodes
that you started yourself are never terminated.

To set the number of tasks of a service instead, write `disco scale web=3`, which is short for `disco service scale web 3`.",
        parse: match text.parse::<u32>() {
            Ok(nodes) if (1..=limits::NODES_MAX as u32).contains(&nodes) => {
                Ok(Command::Scale { nodes, yes })
            }
            _ if text.contains('=') => super::everyday::count(&text).map(|(name, count)| {
                Command::Everyday(super::EverydayCommand::Scale(name, count))
            }),
            _ => Err(Failure::error(format!("`{text}` is not a number of nodes"))
                .hint(format!("give a whole number from 1 to {}", limits::NODES_MAX))),
        },
    },
    command! {
        words: ["node-id"],
        operands: [node = may_have("NODE")],
        summary: "print the id of a node",
        about: "Without NODE, the command prints the id of the node that is installed on this machine, or of the node at --socket.",
        parse: Ok(Command::NodeId(node)),
    },
    command! {
        words: ["node", "ls"],
        flags: [stale = STALE],
        summary: "list the nodes",
        parse: Ok(Command::Node(NodeCommand::Ls { stale })),
    },
    command! {
        words: ["node", "df"],
        operands: [node = may_have("NODE")],
        summary: "show what uses the disk space of nodes",
        about: "The command measures volumes, the files that containers have written, images, backups of volumes and logs. The row
`caches` says how much of that `disco image prune` would free. This can take a while.",
        parse: Ok(Command::Node(NodeCommand::Df { node })),
    },
    command! {
        words: ["node", "inspect"],
        operands: [node = needs("NODE")],
        flags: [stale = STALE],
        summary: "show everything that the cluster knows about a node",
        about: "NODE is a name, an id, or an id prefix of at least four characters that matches only one node.",
        parse: Ok(Command::Node(NodeCommand::Inspect { node, stale })),
    },
    command! {
        words: ["node", "drain"],
        operands: [node = needs("NODE")],
        flags: [
            volumes = switch("volumes", "also move its volumes, and the mirrors and backups that it keeps"),
            to = valued("to", "NODE", "with --volumes: the node that gets the volumes"),
            off = switch("off", "let the node take tasks again"),
            wait = super::folder::NO_WAIT,
            yes = YES,
        ],
        summary: "move a node's tasks to other nodes, and give it no new ones",
        about: "The node stays in the cluster, and the command waits until the node's last task has stopped.

By default, a task that uses a volume stays on the node, because its data is there. Add --volumes to move all volumes and their
tasks too. The command then exits when the services run again.

A task moves even without --volumes if its volume has a mirror on another node (the option `mirrors`), or is on a cloud disk
of its own (the option `disk`).",
        parse: match (volumes, to) {
            (true, _) if off || !wait => {
                Err(Failure::error("--volumes goes with neither --off nor --no-wait")
                    .hint("leave out one of them"))
            }
            (true, to) => Ok(Command::Node(NodeCommand::Retire { node, to, yes })),
            (false, Some(_)) => {
                Err(Failure::error("--to names the node for volumes").hint("add --volumes"))
            }
            (false, None) => Ok(Command::Node(NodeCommand::Drain { node, off, wait })),
        },
    },
    command! {
        words: ["node", "set"],
        operands: [node = needs("NODE")],
        flags: [
            name = valued("name", "NAME", "the device's new name"),
            labels = valued("labels", "LABELS", "labels to set, like site=a,ring=test; `ring=` removes one"),
        ],
        summary: "change the name or the labels of a device",
        about: "Other labels stay as they are. The device starts the services that now select it, and stops those that no longer do. Its
other tasks restart with the new variables. A server has the name and the labels of its disco.toml or hosts.js.",
        parse: {
            let labels = labels.as_deref().map(label_changes).transpose()?.unwrap_or_default();
            if name.is_none() && labels.is_empty() {
                return Err(Failure::error("`disco node set` needs --name or --labels"));
            }
            Ok(Command::Node(NodeCommand::Set { node, name, labels }))
        },
    },
    command! {
        words: ["node", "promote"],
        operands: [node = needs("NODE")],
        summary: "make a node a manager permanently",
        about: "Usually the cluster chooses its managers by itself, so use this command only to override its choice. NODE replaces one
of the current managers, which becomes a worker. The exit status is 1 if no manager can be replaced.",
        parse: Ok(Command::Node(NodeCommand::Prefer { node, role: Role::Manager })),
    },
    command! {
        words: ["node", "demote"],
        operands: [node = needs("NODE")],
        summary: "make a node a worker permanently",
        about: "Another node becomes a manager in place of NODE. The exit status is 1 if no other node can become one.",
        parse: Ok(Command::Node(NodeCommand::Prefer { node, role: Role::Worker })),
    },
    command! {
        words: ["node", "restore"],
        operands: [node = needs("NODE")],
        flags: [
            to = valued("to", "NODE", "the replacement that gets the volumes (default: the cluster chooses servers)"),
            yes = YES,
        ],
        summary: "restore all volumes of a lost node from their backups",
        about: "Use this command if a node with volumes has failed. It shows the age of each volume's backup, asks once for
confirmation, and waits until the services run on other nodes.

The restored volumes lack what was written after their backups; that data stays on the lost node. Volumes that services use
together are restored only if all of them can be.

The volumes of a device and those of global services need --to. NODE may then also be a removed device, or the name that the
replacement has taken over. What the replacement has written to such volumes goes to the trash.

A device's replacement also gets its versions of the services, and those of its labels that the replacement lacks. That works for
a device without volumes too.

A restored database lacks the migrations that finished after its backup began, so Disco runs those migrations again.

The exit status is 1 if a volume could not be restored, if a service fails to start, or if a repeated database migration still
fails when Disco stops retrying it.",
        parse: Ok(Command::Node(NodeCommand::Restore { node, to, yes })),
    },
    command! {
        words: ["node", "rm"],
        operands: [node = needs("NODE")],
        flags: [
            abandoned = repeated("abandon", "PATH...", "remove the node although its files in this bind mount or volume will be lost"),
            yes = YES,
        ],
        summary: "remove a node from the cluster permanently",
        about: "The removed node cannot come back, because all other nodes refuse its certificate from then on. If a provider such as
AWS created the node's machine, the cluster also terminates that machine.

A device is removed at once, even if it has volumes. Their backups stay for `disco node restore NODE --to REPLACEMENT`.",
        parse: Ok(Command::Node(NodeCommand::Rm { node, abandoned, yes })),
    },
    command! {
        words: ["node", "take-over"],
        flags: [yes = YES],
        summary: "let the devices join a restored cluster",
        about: "Run this after `disco restore`. It signs a statement with the fleet key, which needs the passphrase of `disco backup`.
Without a terminal, the command reads the passphrase from standard input.

Each device joins as soon as the name or address of its enrolment leads to this cluster, and keeps its own data. The command does
not wait for that. In a cloud, it first asks to open port 5080.",
        parse: Ok(Command::Node(NodeCommand::TakeOver { yes })),
    },
    command! {
        words: ["recover"],
        flags: [
            consent = valued(
                "consent",
                "CLUSTER",
                "the cluster's name, to confirm that the lost managers will never come back",
            ),
        ],
        summary: "continue after most managers were lost permanently",
        about: "A cluster needs a majority of its managers to make changes. Use this command if so many managers are gone for good that
no majority is left. If some of them are only stopped, start them instead.

The remaining manager with the newest state continues alone. The lost managers are removed from the cluster, and changes that only
they had stored are lost.

The command asks you to confirm that the missing managers will never come back, unless the provider reports that their machines
are gone.",
        parse: Ok(Command::Recover { consent }),
    },
    command! {
        words: ["ca", "ls"],
        flags: [stale = STALE],
        summary: "list the administrators, who may control the cluster with `disco`",
        parse: Ok(Command::Ca(CaCommand::Ls { stale })),
    },
    command! {
        words: ["ca", "issue"],
        operands: [folder = may_have("DIR")],
        flags: [
            name = valued(
                "name",
                "NAME",
                "the administrator's name in `disco ca ls` (default: the last part of DIR)",
            ),
            project = valued(
                "deploy",
                "PROJECT",
                "print a line that lets a CI job deploy and operate only this project",
            ),
            allow = valued(
                "allow",
                "LIST",
                "with --deploy: allow more than ordinary containers, like node,projects",
            ),
            read = switch(
                "read",
                "print a line for monitoring: status, events, metrics, top and ui, without logs",
            ),
        ],
        summary: "give an administrator's certificate to another person or folder",
        about: "Use this command to let a colleague, another machine or a CI job use the cluster. It writes a new certificate, its key
and the nodes' addresses into DIR/.disco. Whoever has that folder can control the cluster, as in `disco --dir DIR status`, so keep
it as secret as a password.

With `-` as DIR, the command prints the credentials as one line of text instead. Give that line to `disco connect` on the other
machine.

A certificate expires after 6 to 12 months without use, and `disco ca rotate` makes it invalid. In both cases, issue a new one. If
no valid certificate is left, run the command on a manager with --socket DATA_DIR/control.sock, which needs no certificate.

With --deploy, the command prints a credential for a CI job, as one line of text. It only lets the job deploy and operate one
project's containers, without access to their nodes. --allow adds the permissions below. Be careful with `run`, `processes`,
`node`, `builds` and `cluster`, because each is enough to take over the whole cluster:
  run        use run() and ENV in cluster.js, and fetch() the leader's own addresses
  processes  declare services that run directly on a node, without an image
  node       give containers access to the node, like its folders, devices or network, or make them `privileged`
  builds     build images on a node, which gives the Dockerfile control of that node
  projects   link to other projects, and use their networks, volumes, images and paths below their public host names
  cluster    change the cluster's options, number of nodes and backup bucket; only for the project that created the cluster",
        parse: issue(folder, name, scope(project.as_deref(), read, allow.as_deref())?),
    },
    command! {
        words: ["ca", "revoke"],
        operands: [name = needs("NAME")],
        flags: [yes = YES],
        summary: "revoke an administrator's certificate",
        about: "NAME is an administrator that `disco ca ls` lists. Within seconds, every node that can reach a majority of the managers
refuses the certificate, even on connections that are already open.

The command asks for confirmation if you could lock yourself out: if the certificate is that of the current folder, or the last
one.

A certificate from an earlier release of Disco appears in `disco ca ls` only after its next use. To revoke it before then, run
`openssl x509 -noout -subject -in admin.crt`, which prints the certificate's subject. As NAME, give the 16 digits
that follow the word `admin` there.",
        parse: Ok(Command::Ca(CaCommand::Revoke { name, yes })),
    },
    command! {
        words: ["ca", "rotate"],
        flags: [
            wait = valued("wait", "TIME", "how long to wait for nodes that do not answer (default: 60s)"),
            force = switch(
                "force",
                "continue without nodes that do not answer in that time: they must join again",
            ),
            yes = YES,
        ],
        summary: "replace the cluster's certificate authority without downtime",
        about: "Use this command if somebody else may have the authority's key, for example after a manager was removed or a disk was
stolen.

Every node and the current folder get new certificates before the cluster stops trusting the old authority. Existing join tokens
become invalid, and other administrators need new certificates from `disco ca issue`.

The command does not wait for absent devices, which catch up when they return. In a cluster with devices, it needs the passphrase of
`disco backup`, unless this folder has the fleet key.

If the command is interrupted, run it again to complete the replacement.",
        parse: {
            let wait_ms = wait.as_deref().map_or(Ok(60_000), units::duration)?;
            Ok(Command::Ca(CaCommand::Rotate { force, wait_ms, yes }))
        },
    },
    command! {
        words: ["upgrade"],
        operands: [first = may_have("BINARY"), second = may_have("BINARY")],
        flags: [
            back = switch("back", "return to the programs from before the last upgrade"),
            finish = switch(
                "finish",
                "use the features of the new release; after that, --back is not possible",
            ),
            within = valued(
                "within",
                "TIME",
                "how long a node tries the new program before it returns to the old one (default: \
                 90s)",
            ),
            yes = YES,
        ],
        summary: "replace discod on every node without downtime",
        about: "The command installs a new release of discod, the program that runs on each node. The nodes switch one after the other,
the leader last, and their tasks keep running.

BINARY is the new discod. If the nodes have different processor architectures, give one for each. Without BINARY, the command uses
the program that `disco bootstrap` would install.

A node returns to its previous program if the new one crashes, hangs, finds no leader or computes a different cluster state than
the other nodes. The upgrade then stops. To continue it, run the command again.

For an hour after the last node is upgraded, the cluster uses no new features, so that you can still return to the old release
with --back. To use the new features at once, run `disco upgrade --finish`.",
        parse: {
            let binaries = Vec::from_iter(first.into_iter().chain(second));
            if [back, finish, !binaries.is_empty()].into_iter().filter(|it| *it).count() > 1 {
                return Err(Failure::error(
                    "`disco upgrade` takes BINARY, --back or --finish, not two of them",
                ));
            }
            if finish {
                return Ok(Command::UpgradeFinish { yes });
            }
            let within_ms = within.as_deref().map_or(Ok(90_000), units::duration)?;
            if !(10_000..=3_600_000).contains(&within_ms) {
                return Err(Failure::error("--within must be between 10s and 1h"));
            }
            Ok(Command::Upgrade(UpgradeArgs { binaries, back, within_ms }))
        },
    },
    command! {
        words: ["instance", "ls"],
        flags: [stale = STALE],
        summary: "list the instances",
        about: "An instance is a machine that a provider, such as AWS, has created for the cluster. If the cluster does not answer, the
command shows what the provider reports.",
        parse: Ok(Command::Instance(InstanceCommand::Ls { stale })),
    },
    command! {
        words: ["instance", "start"],
        operands: [id = needs("INSTANCE")],
        summary: "start an instance, and keep it running",
        parse: Ok(instance(id, InstanceDesired::Running, false)),
    },
    command! {
        words: ["instance", "stop"],
        operands: [id = needs("INSTANCE")],
        summary: "stop an instance; the cluster does not start it again",
        parse: Ok(instance(id, InstanceDesired::Stopped, false)),
    },
    command! {
        words: ["instance", "replace"],
        operands: [ids = many("INSTANCE...")],
        flags: [yes = YES],
        summary: "replace instances one by one, and move their data to other nodes",
        about: "Use this command to move the cluster to machines of another type, location, image or disk. First edit client.js and run
`disco bootstrap`, so that new machines get the new settings. Without INSTANCE, all instances are replaced.

For each instance, the cluster first launches a new machine. It then moves the tasks and volumes off the old machine, and
terminates it. Services with volumes stop while their data moves.",
        parse: Ok(Command::Instance(InstanceCommand::Replace { ids, yes })),
    },
    command! {
        words: ["instance", "terminate"],
        operands: [id = needs("INSTANCE")],
        flags: [yes = YES],
        summary: "terminate an instance and delete its data",
        about: "If the cluster then has too few nodes, it launches a new instance.",
        parse: Ok(instance(id, InstanceDesired::Terminated, yes)),
    },
    command! {
        words: ["token", "create"],
        flags: [
            role = ROLE,
            ttl = valued("ttl", "TIME", "how long the token is valid, for example 30m (default: 1h)"),
            uses = valued("uses", "N", "how many nodes may join with it (default: 1)"),
            labels = valued(
                "labels",
                "KEY=VALUE,…",
                "labels of the nodes that join with it; for a KEY without a value, each node \
                 chooses the value (default: none)",
            ),
            port = valued("port", "443", "let devices in at port 443, for networks that let nothing else out"),
            yes = YES,
        ],
        summary: "create a join token, and show it once",
        about: "A new node needs a join token to enter the cluster. Copy the token when it is printed, because no command shows it
again. For a device, the command also prints what to run there. In a cloud, it asks to open port 5080 to all addresses.

With `--port 443`, the servers admit devices at that port instead, beside any HTTPS sites. The port stays open while the token is
valid or a device uses it.",
        parse: Ok(Command::Token(TokenCommand::Create {
            role: token_role(role.as_deref())?,
            ttl_ms: ttl.as_deref().map_or(Ok(limits::TOKEN_TTL_DEFAULT_MS), units::duration)?,
            uses: uses.as_deref().map_or(Ok(1), token_uses)?,
            labels: labels.as_deref().map(parse_labels).transpose()?.unwrap_or_default(),
            opens_device_port: opens_device_port(port.as_deref(), role.as_deref())?,
            yes,
        })),
    },
    command! {
        words: ["token", "ls"],
        flags: [stale = STALE],
        summary: "list the tokens, without their secrets",
        parse: Ok(Command::Token(TokenCommand::Ls { stale })),
    },
    command! {
        words: ["token", "rotate"],
        operands: [token = needs("TOKEN")],
        summary: "replace a token with a new, similar one",
        about: "The command revokes the old token, and prints a new one with the same role, lifetime and remaining uses. Nodes that have
joined with the old token stay in the cluster.",
        parse: Ok(Command::Token(TokenCommand::Rotate(token))),
    },
    command! {
        words: ["token", "revoke"],
        operands: [id = needs("ID")],
        summary: "revoke a token",
        parse: Ok(Command::Token(TokenCommand::Revoke(id))),
    },
];

fn instance(id: String, desired: InstanceDesired, yes: bool) -> Command {
    Command::Instance(InstanceCommand::Set { id, desired, yes })
}

fn token_role(text: Option<&str>) -> Result<Role, Failure> {
    match text {
        Some("manager") => Ok(Role::Manager),
        Some("device") => Ok(Role::Device),
        Some(_) => Ok(Role::Worker),
        None => Err(Failure::error("`disco token create` needs --role")
            .hint(format!("it is one of: {}", ROLE.flag.choices.join(", ")))),
    }
}

fn opens_device_port(port: Option<&str>, role: Option<&str>) -> Result<bool, Failure> {
    let Some(port) = port else { return Ok(false) };
    if role != Some("device") {
        return Err(Failure::error("--port is only for devices").hint("use it with --role device"));
    }
    if port != "443" {
        return Err(Failure::error(format!("a token cannot open port `{port}`"))
            .hint("write --port 443, or leave the flag out for port 5080"));
    }
    Ok(true)
}

fn token_uses(text: &str) -> Result<u32, Failure> {
    text.parse().ok().filter(|uses| *uses > 0).ok_or_else(|| {
        Failure::error(format!("`{text}` is not a number of uses"))
            .hint("give a whole number, 1 or more")
    })
}

/// Parses the labels of `disco node set`, like `site=a,ring=`.
fn label_changes(text: &str) -> Result<Vec<(String, String)>, Failure> {
    let mut changes = Vec::new();
    for change in text.split(',') {
        parse_labels(change.strip_suffix('=').filter(|key| !key.contains('=')).unwrap_or(change))?;
        let Some((key, value)) = change.split_once('=') else {
            return Err(Failure::error(format!("the label `{change}` needs a value"))
                .hint(format!("write {change}=VALUE, or {change}= to remove it")));
        };
        changes.push((key.to_owned(), value.to_owned()));
    }
    Ok(changes)
}

fn parse_labels(text: &str) -> Result<Vec<String>, Failure> {
    let plain = |part: &str| {
        !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
    };
    let label = |label: &&str| {
        label.split_once('=').map_or(plain(label), |(key, value)| plain(key) && plain(value))
    };
    match text.split(',').find(|part| !label(part)) {
        None => Ok(text.split(',').map(str::to_owned).collect()),
        Some(wrong) => Err(Failure::error(format!("`{wrong}` is not a label"))
            .hint("write labels as disk=ssd,zone: letters, digits and . _ - in each part")),
    }
}

/// Parses `disco ca issue [DIR]`, which creates new credentials for the cluster.
///
/// An administrator's credentials are written to the folder DIR. If DIR is `-`, they are printed
/// instead, as one line of text with the certificate, its key and the nodes' addresses. Restricted
/// credentials (`--read` or `--deploy`) are always printed as such a line.
fn issue(
    folder: Option<String>,
    name: Option<String>,
    scope: AdminScope,
) -> Result<Command, Failure> {
    Ok(Command::Ca(match (folder.as_deref(), scope) {
        (None, AdminScope::Admin) => {
            return Err(Failure::error("`disco ca issue` needs DIR")
                .hint("`-` prints a line for `disco connect` instead"));
        }
        (Some("-") | None, scope) => CaCommand::IssueLine { name, scope },
        (Some(folder), AdminScope::Admin) => {
            CaCommand::IssueFolder { folder: folder.to_owned(), name }
        }
        (Some(_), scope) => {
            let flag = if scope == AdminScope::Read { "--read" } else { "--deploy" };
            return Err(Failure::error(format!("`{flag}` prints a line, and writes no folder"))
                .hint("leave DIR out"));
        }
    }))
}

fn scope(project: Option<&str>, read: bool, allow: Option<&str>) -> Result<AdminScope, Failure> {
    match (project, read, allow) {
        (None, _, Some(_)) => Err(Failure::error("`--allow` needs `--deploy PROJECT`")),
        (None, read, None) => Ok(if read { AdminScope::Read } else { AdminScope::Admin }),
        (Some(_), true, _) => {
            Err(Failure::error("a certificate is either for `--deploy` or for `--read`"))
        }
        (Some(project), false, allow) => {
            let project = ProjectName::parse(project).ok_or_else(|| {
                Failure::error(format!("`{project}` is not a valid project name"))
            })?;
            let allow = allow.unwrap_or_default();
            let known = Permission::ALL.map(Permission::as_str).join(", ");
            let unknown = || {
                Failure::error(format!("`--allow` cannot be `{allow}`"))
                    .hint(format!("choose from {known}, with commas between them"))
            };
            Ok(AdminScope::Deploy(project, Permissions::parse(allow).ok_or_else(unknown)?))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    #[test]
    fn each_line_means_its_command() {
        each_line_means([
            ("scale 3", Command::Scale { nodes: 3, yes: false }),
            ("node ls", Command::Node(NodeCommand::Ls { stale: false })),
            (
                "node inspect n1",
                Command::Node(NodeCommand::Inspect { node: "n1".into(), stale: false }),
            ),
            ("node df", Command::Node(NodeCommand::Df { node: None })),
            (
                "node rm n1 --abandon /a",
                Command::Node(NodeCommand::Rm {
                    node: "n1".into(),
                    abandoned: vec!["/a".into()],
                    yes: false,
                }),
            ),
            (
                "instance stop i-2",
                Command::Instance(InstanceCommand::Set {
                    id: "i-2".into(),
                    desired: InstanceDesired::Stopped,
                    yes: false,
                }),
            ),
            (
                "instance start i-2",
                Command::Instance(InstanceCommand::Set {
                    id: "i-2".into(),
                    desired: InstanceDesired::Running,
                    yes: false,
                }),
            ),
            (
                "instance replace i-2",
                Command::Instance(InstanceCommand::Replace { ids: vec!["i-2".into()], yes: false }),
            ),
            (
                "instance terminate i-2",
                Command::Instance(InstanceCommand::Set {
                    id: "i-2".into(),
                    desired: InstanceDesired::Terminated,
                    yes: false,
                }),
            ),
            (
                "token create --role worker",
                Command::Token(TokenCommand::Create {
                    role: Role::Worker,
                    ttl_ms: 3_600_000,
                    uses: 1,
                    labels: vec![],
                    opens_device_port: false,
                    yes: false,
                }),
            ),
            (
                "token create --role=manager --ttl 7d --uses 3 --labels disk=ssd,zone",
                Command::Token(TokenCommand::Create {
                    role: Role::Manager,
                    ttl_ms: 604_800_000,
                    uses: 3,
                    labels: vec!["disk=ssd".into(), "zone".into()],
                    opens_device_port: false,
                    yes: false,
                }),
            ),
            (
                "token create --role device --port 443",
                Command::Token(TokenCommand::Create {
                    role: Role::Device,
                    ttl_ms: 3_600_000,
                    uses: 1,
                    labels: vec![],
                    opens_device_port: true,
                    yes: false,
                }),
            ),
            (
                "node drain n1",
                Command::Node(NodeCommand::Drain { node: "n1".into(), off: false, wait: true }),
            ),
            (
                "ca issue /home/b/lab",
                Command::Ca(CaCommand::IssueFolder { folder: "/home/b/lab".into(), name: None }),
            ),
            (
                "ca issue lab --name anna",
                Command::Ca(CaCommand::IssueFolder {
                    folder: "lab".into(),
                    name: Some("anna".into()),
                }),
            ),
            (
                "ca issue - --name anna",
                Command::Ca(CaCommand::IssueLine {
                    name: Some("anna".into()),
                    scope: AdminScope::Admin,
                }),
            ),
            (
                "ca issue --deploy /",
                Command::Ca(CaCommand::IssueLine {
                    name: None,
                    scope: AdminScope::Deploy(ProjectName::FIRST, Permissions::default()),
                }),
            ),
            (
                "ca issue --read",
                Command::Ca(CaCommand::IssueLine { name: None, scope: AdminScope::Read }),
            ),
            ("ca ls", Command::Ca(CaCommand::Ls { stale: false })),
            (
                "ca revoke anna --yes",
                Command::Ca(CaCommand::Revoke { name: "anna".into(), yes: true }),
            ),
            (
                "ca rotate --force --yes",
                Command::Ca(CaCommand::Rotate { force: true, wait_ms: 60_000, yes: true }),
            ),
            (
                "ca rotate --wait 5s",
                Command::Ca(CaCommand::Rotate { force: false, wait_ms: 5_000, yes: false }),
            ),
            ("token rotate t1", Command::Token(TokenCommand::Rotate("t1".into()))),
            (
                "node promote n1",
                Command::Node(NodeCommand::Prefer { node: "n1".into(), role: Role::Manager }),
            ),
            (
                "node demote n1",
                Command::Node(NodeCommand::Prefer { node: "n1".into(), role: Role::Worker }),
            ),
            (
                "node drain n1 --volumes --to n2",
                Command::Node(NodeCommand::Retire {
                    node: "n1".into(),
                    to: Some("n2".into()),
                    yes: false,
                }),
            ),
            (
                "node drain n1 --off",
                Command::Node(NodeCommand::Drain { node: "n1".into(), off: true, wait: true }),
            ),
            ("upgrade --finish --yes", Command::UpgradeFinish { yes: true }),
            (
                "upgrade --back",
                Command::Upgrade(UpgradeArgs { binaries: vec![], back: true, within_ms: 90_000 }),
            ),
            (
                "upgrade a b --within 2m",
                Command::Upgrade(UpgradeArgs {
                    binaries: vec!["a".into(), "b".into()],
                    back: false,
                    within_ms: 120_000,
                }),
            ),
        ]);
    }
}
