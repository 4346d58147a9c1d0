//! `disco top`: how much memory and processor time nodes and tasks use, and how many requests public services get.

use super::session::ClusterSession;
use crate::render::traffic::{Counts, Traffic};
use crate::terminal::live::{Expendable::First, frame};
use crate::terminal::message::{Exit, Failure};
use crate::terminal::table::Table;
use crate::terminal::text::{Paint, size};
use proto::v1;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

/// Time between two measurements.
const EVERY: Duration = Duration::from_secs(2);

/// The values of the usage counters at one point in time.
pub(super) struct Times {
    at: Instant,
    /// Processor time in microseconds, keyed by node id or task name.
    busy_us: BTreeMap<String, u64>,
    requests: Counts,
}

impl Times {
    pub(super) fn of(reply: &v1::UsageReply) -> Times {
        // Leave out nodes that do not answer now. Otherwise their counters would be stored as 0, and once such a node answered again, its
        // total processor time would be attributed to a single interval.
        let nodes = reply.nodes.iter().filter(|node| node.answered).map(|node| (node.node.clone(), node.busy_us));
        let tasks = reply.nodes.iter().flat_map(|node| node.tasks.iter().map(|task| (task.task.clone(), task.busy_us)));
        Times { at: Instant::now(), busy_us: nodes.chain(tasks).collect(), requests: Counts::of(reply) }
    }

    /// How much of one processor the node or task has used since `before`, in percent. `None`: one of the two measurements lacks that node
    /// or task.
    pub(super) fn percent(&self, before: &Times, name: &str) -> Option<u64> {
        let used = self.busy_us.get(name)?.saturating_sub(*before.busy_us.get(name)?);
        let passed = self.at.duration_since(before.at).as_micros().max(1);
        Some((u128::from(used) * 100 / passed) as u64)
    }
}

/// On a terminal, the command measures until the user interrupts it. Otherwise it measures once.
pub async fn run(mut session: ClusterSession) -> Result<Exit, Failure> {
    let cannot = "cannot measure what nodes and tasks use";
    let live = std::io::stdout().is_terminal() && !session.out.json;
    let first = session.client.usage().await.map_err(|error| error.failure(cannot))?;
    let mut before = Times::of(&first);
    loop {
        async_io::Timer::after(EVERY).await;
        let reply = session.client.usage().await.map_err(|error| error.failure(cannot))?;
        let now = Times::of(&reply);
        if session.out.json {
            session.out.document(&to_json(&reply, &now, &before))?;
        } else {
            let blocks = screen(&reply, &now, &before, session.out.paint);
            // A small terminal shows fewer tasks.
            session.out.data(if live { frame(blocks.into(), &[First(0), First(2), First(1)]) } else { blocks.concat() })?;
        }
        if !live {
            return Ok(if reply.nodes.iter().all(|node| node.answered) { Exit::Done } else { Exit::No });
        }
        before = now;
    }
}

pub(super) fn to_json(reply: &v1::UsageReply, now: &Times, before: &Times) -> Value {
    let tasks = |node: &v1::NodeUsage| {
        let one = |task: &v1::TaskUsage| json!({ "id": task.task, "cpu_percent": now.percent(before, &task.task), "memory": task.memory });
        node.tasks.iter().map(one).collect::<Vec<_>>()
    };
    let requests = |node: &v1::NodeUsage| {
        let one = |(service, traffic): (String, Traffic)| json!({ "service": service, "per_second": traffic.per_second(), "errors_percent": traffic.errors_percent() });
        now.requests.since(&before.requests, Some(&node.node)).into_iter().map(one).collect::<Vec<_>>()
    };
    let node = |node: &v1::NodeUsage| {
        json!({
            "id": node.node, "name": node.name, "answered": node.answered, "cpu_percent": now.percent(before, &node.node), "cpus": node.cpus,
            "memory": node.memory, "memory_used": node.memory_used, "disk": node.disk, "disk_free": node.disk_free, "tasks": tasks(node),
            "requests": requests(node),
        })
    };
    reply.nodes.iter().map(node).collect()
}

/// The tables of nodes, of tasks, and of public services.
fn screen(reply: &v1::UsageReply, now: &Times, before: &Times, paint: Paint) -> [String; 3] {
    let percent = |name: &str| now.percent(before, name).map_or_else(|| "-".into(), |percent| format!("{percent}%"));
    let mut nodes = Table::new(&["NODE", "CPU", "OF", "MEMORY", "OF"]);
    let mut tasks = Vec::new();
    for node in &reply.nodes {
        if node.answered {
            let cells = [&node.name, &percent(&node.node), &format!("{}%", node.cpus * 100), &size(node.memory_used), &size(node.memory)];
            nodes.row(&cells.map(String::as_str));
        } else {
            nodes.row(&[&node.name, "does not answer", "", "", ""]);
        }
        tasks.extend(node.tasks.iter().map(|task| (now.percent(before, &task.task), task, &node.name)));
    }
    tasks.sort_by_key(|(percent, task, _)| (std::cmp::Reverse(*percent), std::cmp::Reverse(task.memory)));
    let mut table = Table::new(&["TASK", "NODE", "CPU", "MEMORY"]);
    for (_, task, node) in tasks {
        table.row(&[&task.task, node, &percent(&task.task), &size(task.memory)]);
    }
    let render = |table: Table| table.render(|heading| paint.dim(heading), |_, cell| cell.to_owned());
    let traffic = now.requests.since(&before.requests, None);
    let mut services = Table::new(&["PUBLIC SERVICE", "REQUESTS", "ERRORS"]);
    for (service, traffic) in &traffic {
        let [requests, errors] = traffic.cells();
        services.row(&[service, &requests, &errors]);
    }
    let services = if traffic.is_empty() { String::new() } else { format!("\n{}", render(services)) };
    [render(nodes), format!("\n{}", render(table)), services]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_task_comes_first_and_a_new_one_has_no_time_yet() {
        let reply = |tasks: &[(&str, u64)]| {
            let task = |(name, busy_us): &(&str, u64)| v1::TaskUsage { task: (*name).into(), busy_us: *busy_us, memory: 1 << 20 };
            let node = v1::NodeUsage {
                node: "1".into(),
                name: "n1".into(),
                answered: true,
                cpus: 2,
                memory: 4 << 30,
                memory_used: 1 << 30,
                ..Default::default()
            };
            let silent = v1::NodeUsage { node: "2".into(), name: "n2".into(), ..Default::default() };
            v1::UsageReply { nodes: vec![v1::NodeUsage { tasks: tasks.iter().map(task).collect(), ..node }, silent] }
        };
        let before = Times::of(&reply(&[("web.1", 0), ("db.2", 1_000_000)]));
        let second = reply(&[("web.1", 100_000), ("db.2", 2_500_000), ("new.3", 7)]);
        let now = Times { at: before.at + Duration::from_secs(1), ..Times::of(&second) };
        let text = screen(&second, &now, &before, Paint::off()).concat();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[1], "n1    0%               200%  1GiB    4GiB");
        assert_eq!(lines[2], "n2    does not answer");
        assert_eq!(lines[5..], ["db.2   n1    150%  1MiB", "web.1  n1    10%   1MiB", "new.3  n1    -     1MiB"]);
    }
}
