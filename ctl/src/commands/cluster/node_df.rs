//! `disco node df`: shows what uses the nodes' disk space.

use crate::{
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure},
        table::Table,
    },
};
use disco_model::base::{listing::some_of, shell, units::size};
use proto::{states::NodeState, v1};
use serde_json::{Value, json};
use std::cmp::Reverse;

pub(super) const WHAT: &str = "cannot show the disk usage";

/// One thing that uses a node's disk, such as a volume. `name` is in the form that other `disco`
/// commands accept.
struct Item {
    kind: String,
    name: String,
    bytes: u64,
    files: Option<u64>,
    /// A hint on how to free the space. It may be empty.
    remedy: String,
}

/// Prints what uses the disk of each of the `nodes`, and how to free that space. If some nodes give
/// no report, prints the others first and then fails.
pub(in crate::commands) async fn show(
    mut session: ClusterSession,
    status: &v1::Status,
    nodes: &[v1::Node],
) -> Result<Exit, Failure> {
    let mut table = Table::new(&["NODE", "KIND", "NAME", "SIZE", "FILES", "TO FREE IT"]);
    let mut json_nodes = Vec::new();
    let mut unanswered = Vec::new();
    for node in nodes {
        let reply = if node.is(NodeState::Lost) {
            None
        } else {
            session.client.disk_use(&node.id).await.ok()
        };
        let Some(reply) = reply.filter(|reply| reply.disk > 0) else {
            unanswered.push(node.name.as_str());
            continue;
        };

        let items = items(status, &reply);
        for item in &items {
            let files = item.files.map(|files| files.to_string()).unwrap_or_default();
            // JSON keeps the released name of this kind.
            let kind = if item.kind == "copies" { "backups" } else { &item.kind };
            table.row(&[&node.name, kind, &item.name, &size(item.bytes), &files, &item.remedy]);
        }
        if let Some(bytes) = reply.cache_bytes {
            let remedy = "part of the above: `disco image prune`";
            table.row(&[&node.name, "caches", "", &size(bytes), "", remedy]);
        }
        table.row(&[
            &node.name,
            "free",
            "",
            &size(reply.disk_free),
            "",
            &format!("(of {})", size(reply.disk)),
        ]);

        let items = Vec::from_iter(
            items.iter().map(|item| json!({ "kind": item.kind, "name": item.name, "bytes": item.bytes, "files": item.files })),
        );
        json_nodes.push(json!({ "node": node.id, "name": node.name, "disk": reply.disk, "disk_free": reply.disk_free, "caches": reply.cache_bytes, "items": items }));
    }

    if session.out.json {
        session.out.document(&Value::from(json_nodes))?;
    } else if !json_nodes.is_empty() {
        session.out.data(
            table.render(|heading| session.out.paint.dim(heading), |_, cell| cell.to_owned()),
        )?;
    }

    match unanswered[..] {
        [] => Ok(Exit::Done),
        _ => Err(Failure::negative(format!("{WHAT} of {}", some_of(&unanswered)))
            .because("the node does not answer, or runs an earlier release")
            .hint("`disco status` shows lost nodes, and `disco upgrade` upgrades the others")),
    }
}

/// Lists what uses a node's disk, largest first. The last item is the space used outside of Disco.
fn items(status: &v1::Status, reply: &v1::MachineReply) -> Vec<Item> {
    let mut items: Vec<Item> = reply.disk_use.iter().map(|used| item(status, used)).collect();
    items.sort_by_key(|item| Reverse(item.bytes));

    // Items of the kind `disk` are on other disks, so they do not count towards this one.
    let other_bytes = reply.disk.saturating_sub(reply.disk_free).saturating_sub(
        items.iter().filter(|item| item.kind != "disk").map(|item| item.bytes).sum(),
    );
    items.push(Item {
        kind: "other".into(),
        name: String::new(),
        bytes: other_bytes,
        files: None,
        remedy: "`du -xh /` on the node shows it".into(),
    });
    items
}

/// Gives an entry of the node's report the name that commands accept, and a hint on freeing its
/// space.
fn item(status: &v1::Status, used: &v1::DiskUse) -> Item {
    // The node names a volume or a backup repository by a number, which follows the last dot.
    let number = used.name.rsplit('.').next().and_then(|number| number.parse::<u64>().ok());
    let (name, remedy) = match used.kind.as_str() {
        "volume" => number
            .and_then(|number| volume_name_and_remedy(status, number))
            .unwrap_or_else(|| (used.name.clone(), String::new())),
        // This entry is a repository of backups, which is shown under its volume's name.
        "copies" => (
            number
                .and_then(|number| volume_of_repository(status, number))
                .unwrap_or(&used.name)
                .clone(),
            "the oldest backups are deleted when disk space is low".into(),
        ),
        "container" => {
            let service = used.name.rsplit_once('.').map_or("", |(service, _)| service);
            (
                used.name.clone(),
                format!("delete files with `disco exec`, or `disco service rm {service}`"),
            )
        }
        "folder" => (used.name.clone(), "let its service delete data".into()),
        "disk" => {
            (used.name.clone(), "another disk: `du -xh` on the node shows what uses it".into())
        }
        "images" => (
            used.name.clone(),
            "`disco image prune` deletes unused ones, and `disco image rm` a pushed one".into(),
        ),
        _ => (used.name.clone(), String::new()),
    };

    Item { kind: used.kind.clone(), name, bytes: used.bytes, files: Some(used.files), remedy }
}

/// Returns the name of the volume with this `number`, and a hint on freeing its space.
fn volume_name_and_remedy(status: &v1::Status, number: u64) -> Option<(String, String)> {
    if let Some(volume) = status.volumes.iter().find(|volume| volume.number == number) {
        let name = &volume.name;
        let remedy = format!(
            "let its service delete data, or `disco volume move {} NODE`",
            shell::word(&name)
        );
        return Some((name.clone(), remedy));
    }

    // Otherwise look in the trash (`given_up_volumes`), where volumes are called `NAME.NUMBER`. For
    // example, restoring `data` from a backup moves its old files to `data.3`. Those may be newer
    // than the backup, so the hint warns that deleting them can lose writes.
    let trash = &status.given_up_volumes;
    let name = &trash.iter().find(|volume| volume.number == number)?.name;
    let remedy = format!(
        "`disco volume rm {}.{number}` deletes it for good, with any write that {name} lacks",
        shell::word(&name)
    );
    Some((format!("{name}.{number}"), remedy))
}

/// Returns the name of the volume, existing or removed, whose backups are in the repository with
/// this `number`.
fn volume_of_repository(status: &v1::Status, number: u64) -> Option<&String> {
    let removed_volumes = &status.left_copies;
    for volume in status.volumes.iter().chain(removed_volumes) {
        if volume.copies.iter().any(|backups| backups.repository == number) {
            return Some(&volume.name);
        }
    }
    None
}
