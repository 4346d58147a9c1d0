//! `disco top`: how much memory and processor time nodes and tasks use, and how many requests
//! public services get. `history` shows the same for the past.

pub(super) mod charts;
pub mod history;
mod marks;
pub(super) mod metrics;
pub(super) mod timeline;

use crate::{
    commands::{services::on_node, session::ClusterSession},
    terminal::{
        live::{
            ShrinkableBlock::{self, First},
            frame,
        },
        message::{Exit, Failure, FailureContext as _},
        table::Table,
        text::{Paint, size},
    },
};
use proto::{
    v1,
    wire::usage::{UsageSample, to_json},
};
use std::{io::IsTerminal as _, time::Duration};

/// Time between two measurements.
const EVERY: Duration = Duration::from_secs(2);

/// The tables of nodes (0), public services (2) and tasks (1), most important first. If the
/// terminal is too small, the least important table is shortened first, and keeps its `First`
/// lines.
const TABLES_BY_IMPORTANCE: [ShrinkableBlock; 3] = [First(0), First(2), First(1)];

/// Runs `disco top`. On a terminal, refreshes the figures until interrupted. Otherwise prints them
/// once, and exits with `Exit::No` if a server or the named `node` did not answer.
/// CPU use and request rates are
/// differences between two samples, so the first output takes two seconds.
pub async fn run(mut session: ClusterSession, node: Option<String>) -> Result<Exit, Failure> {
    let error_title = "cannot measure what nodes and tasks use";
    let is_interactive = std::io::stdout().is_terminal() && !session.out.json;
    let node = match &node {
        Some(typed) => {
            let status = session.client.status(true).await.context(error_title)?;
            on_node::find(&status, typed)?.id.clone()
        }
        None => String::new(),
    };
    let first = session.client.usage_with_devices(&node).await.context(error_title)?;
    let mut previous = UsageSample::of(&first);
    loop {
        async_io::Timer::after(EVERY).await;
        let reply = session.client.usage_with_devices(&node).await.context(error_title)?;
        let current = UsageSample::of(&reply);
        if session.out.json {
            session.out.document(&to_json(&reply, &current, &previous))?;
        } else {
            let blocks = screen(&reply, &current, &previous, session.out.paint);
            session.out.data(if is_interactive {
                frame(blocks.into(), &TABLES_BY_IMPORTANCE)
            } else {
                blocks.concat()
            })?;
        }
        if !is_interactive {
            let is_fine = |it: &v1::NodeUsage| it.answered || (it.is_device && node.is_empty());
            return Ok(if reply.nodes.iter().all(is_fine) { Exit::Done } else { Exit::No });
        }
        previous = current;
    }
}

/// Renders the three tables of `disco top`: nodes, tasks (busiest first), and public services.
/// Rates are computed between the samples `previous` and `current`.
fn screen(
    reply: &v1::UsageReply,
    current: &UsageSample,
    previous: &UsageSample,
    paint: Paint,
) -> [String; 3] {
    let percent = |name: &str| {
        current.percent(previous, name).map_or_else(|| "-".into(), |percent| format!("{percent}%"))
    };

    let mut nodes = Table::new(&["NODE", "CPU", "OF", "MEMORY", "OF"]);
    let mut tasks = Vec::new();
    let mut absent_devices = 0;
    for node in &reply.nodes {
        if node.answered {
            let cells = [
                &node.name,
                &percent(&node.node),
                &format!("{}%", node.cpus * 100),
                &size(node.memory_used),
                &size(node.memory),
            ];
            nodes.row(&cells.map(String::as_str));
        } else if node.is_device {
            absent_devices += 1;
        } else {
            let reason = if node.timed_out { "measuring timed out" } else { "does not answer" };
            nodes.row(&[&node.name, reason, "", "", ""]);
        }
        tasks.extend(
            node.tasks.iter().map(|task| (current.percent(previous, &task.task), task, &node.name)),
        );
    }

    tasks.sort_by_key(|(percent, task, _)| {
        (std::cmp::Reverse(*percent), std::cmp::Reverse(task.memory))
    });
    let mut task_table = Table::new(&["TASK", "NODE", "CPU", "MEMORY"]);
    for (_, task, node) in tasks {
        task_table.row(&[&task.task, node, &percent(&task.task), &size(task.memory)]);
    }

    let render = |task_table: Table| {
        task_table.render(|heading| paint.dim(heading), |_, cell| cell.to_owned())
    };
    let traffic = current.requests.since(&previous.requests, None);
    let mut services = Table::new(&["PUBLIC SERVICE", "REQUESTS", "ERRORS"]);
    for (service, traffic) in &traffic {
        let [requests, errors] = traffic.cells();
        services.row(&[service, &requests, &errors]);
    }
    let services =
        if traffic.is_empty() { String::new() } else { format!("\n{}", render(services)) };
    let skipped = match absent_devices {
        0 => String::new(),
        count => format!("{}\n", paint.dim(&on_node::skipped(count))),
    };
    [render(nodes) + &skipped, format!("\n{}", render(task_table)), services]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_task_comes_first_and_a_new_one_has_no_time_yet() {
        let reply = |tasks: &[(&str, u64)]| {
            let task = |(name, busy_us): &(&str, u64)| v1::TaskUsage {
                task: (*name).into(),
                busy_us: *busy_us,
                memory: 1 << 20,
            };
            let node = v1::NodeUsage {
                node: "1".into(),
                name: "n1".into(),
                answered: true,
                cpus: 2,
                memory: 4 << 30,
                memory_used: 1 << 30,
                ..Default::default()
            };
            let silent =
                v1::NodeUsage { node: "2".into(), name: "n2".into(), ..Default::default() };
            v1::UsageReply {
                nodes: vec![
                    v1::NodeUsage { tasks: tasks.iter().map(task).collect(), ..node },
                    silent,
                ],
            }
        };
        let before = UsageSample::of(&reply(&[("web.1", 0), ("db.2", 1_000_000)]));
        let second = reply(&[("web.1", 100_000), ("db.2", 2_500_000), ("new.3", 7)]);
        let mut now = UsageSample::of(&second);
        now.at = before.at + Duration::from_secs(1);
        let text = screen(&second, &now, &before, Paint::off()).concat();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[1], "n1    0%               200%  1GiB    4GiB");
        assert_eq!(lines[2], "n2    does not answer");
        assert_eq!(
            lines[5..],
            ["db.2   n1    150%  1MiB", "web.1  n1    10%   1MiB", "new.3  n1    -     1MiB"]
        );
    }

    #[test]
    fn a_node_that_measures_too_slowly_is_not_called_silent() {
        let slow = v1::NodeUsage { name: "n1".into(), timed_out: true, ..Default::default() };
        let reply = v1::UsageReply { nodes: vec![slow] };
        let sample = UsageSample::of(&reply);
        let text = screen(&reply, &sample, &sample, Paint::off()).concat();
        assert_eq!(text.lines().nth(1), Some("n1    measuring timed out"));
    }
}
