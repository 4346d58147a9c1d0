//! Applies `disco logs --tail N` to each replica's whole history.
//!
//! A replica is one of a service's parallel instances. Each deploy replaces its task (its
//! container), so over time a replica has several tasks, each with its own log. The nodes send the
//! last N lines of every task, which is too many. Only `disco` sees the lines of all nodes, so it
//! trims them.

use super::positions::task_number;
use proto::v1;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The limit of each service that has one, by the service's name.
pub(super) struct ReplicaTails(BTreeMap<String, ReplicaTail>);

impl ReplicaTails {
    /// Prepares to apply the request's `--tail` to each replica of its services. There is no limit
    /// if the request is not for the output of whole services.
    pub(super) fn of(status: &v1::Status, request: &v1::LogsRequest) -> ReplicaTails {
        if request.tail == 0 || request.requests || !request.task.is_empty() {
            return ReplicaTails(BTreeMap::new());
        }
        let declared = BTreeMap::from_iter(status.services.iter().map(|it| (&it.name, it)));
        let names = request.more_services.iter().chain([&request.service]);
        let limit = |name: &String| ReplicaTail::of(declared.get(name).copied(), request);
        ReplicaTails(names.map(|name| (name.clone(), limit(name))).collect())
    }

    /// Like [`ReplicaTail::omitted`], for the lines of all services.
    pub(super) fn omitted(&self, lines: &[v1::LogLine]) -> BTreeMap<String, u64> {
        let mut by_service = BTreeMap::<_, Vec<_>>::new();
        for line in lines {
            by_service.entry(service_of(&line.task)).or_default().push(line);
        }
        let mut omitted = BTreeMap::new();
        for (service, lines) in by_service {
            if let Some(limit) = self.0.get(service) {
                omitted.extend(limit.omitted(&lines));
            }
        }
        omitted
    }
}

/// Whether a request for the newest `tail` lines wants some of those that `notice` reports as
/// deleted. It does not if each service among the `lines` of that node has enough newer ones.
pub(super) fn reaches_back_to(notice: &v1::LogLine, lines: &[v1::LogLine], tail: u32) -> bool {
    let mut newer_by_service = BTreeMap::<&str, u32>::new();
    for line in lines.iter().filter(|line| line.node == notice.node) {
        *newer_by_service.entry(service_of(&line.task)).or_default() +=
            u32::from(line.at_ms >= notice.at_ms);
    }
    newer_by_service.values().min().is_none_or(|count| *count < tail)
}

/// The limit of `--tail`, and the replicas to which it applies.
struct ReplicaTail {
    lines_max: usize,
    replicas: usize,
    /// The ids of the tasks that have not been replaced.
    current_tasks: BTreeSet<String>,
    /// Whether each node has one replica, as with a service on devices.
    is_per_node: bool,
}

impl ReplicaTail {
    /// Prepares to apply the `tail` of `request` to each replica. `service` is `None` if it was
    /// removed.
    fn of(service: Option<&v1::Service>, request: &v1::LogsRequest) -> ReplicaTail {
        // Treat all runs of a scheduled service as one replica, and likewise a removed service.
        let service = service.filter(|service| service.schedule.is_empty());
        let current = service.iter().flat_map(|service| &service.tasks).filter(|task| task.wanted);
        let current = current.filter(|task| request.node.is_empty() || task.node == request.node);
        let current_tasks: BTreeSet<String> = current.map(|task| task.id.clone()).collect();
        let replicas = match service {
            Some(service) if request.node.is_empty() => service.desired as usize,
            _ => current_tasks.len(),
        };
        ReplicaTail {
            lines_max: request.tail as usize,
            replicas: replicas.max(1),
            current_tasks,
            is_per_node: service.is_some_and(|service| service.devices.is_some()),
        }
    }

    /// Decides which of `lines` (oldest first) to leave out, so that each replica keeps only its
    /// newest `lines_max` lines. Returns a map from task to log offset: skip that task's log up to
    /// this offset.
    fn omitted(&self, lines: &[&v1::LogLine]) -> BTreeMap<String, u64> {
        // Sort the tasks with the current ones first, and then from newest to oldest. Task numbers,
        // like the 3 in `web.3`, grow over time.
        let with_lines = lines.iter().map(|line| &line.task);
        let mut tasks = Vec::from_iter(BTreeSet::from_iter(with_lines.chain(&self.current_tasks)));
        tasks.sort_by_key(|task| Reverse((self.current_tasks.contains(*task), task_number(task))));
        // The cluster does not record which replica a replaced task belonged to. Each deploy
        // creates one task per replica, so dealing the tasks out in turn is a good guess.
        let replica_of: BTreeMap<_, _> =
            tasks.into_iter().zip((0..self.replicas).cycle()).collect();

        // Count each replica's lines from the end. A task's first line over the limit gives its
        // offset.
        let mut counts = BTreeMap::new();
        let mut omitted = BTreeMap::new();
        for line in lines.iter().rev() {
            let replica =
                if self.is_per_node { (&*line.node, 0) } else { ("", replica_of[&line.task]) };
            let count: &mut usize = counts.entry(replica).or_default();
            *count += 1;
            if *count > self.lines_max {
                omitted.entry(line.task.clone()).or_insert(line.end);
            }
        }
        omitted
    }
}

/// Returns the service of a task, such as `web` for `web.3`.
pub(super) fn service_of(task: &str) -> &str {
    task.rsplit_once('.').map_or(task, |(service, _)| service)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what `--tail 2` prints of `log`, in which each word is the number of a line's task.
    fn printed(replicas: usize, current: &[u64], log: &str) -> String {
        let id = |task: &dyn std::fmt::Display| format!("web.{task}");
        let current_tasks = current.iter().map(|task| id(task)).collect();
        let line = |(task, end)| v1::LogLine { task: id(&task), end, ..Default::default() };
        let lines: Vec<_> = log.split(' ').zip(1_u64..).map(line).collect();
        let omitted = ReplicaTail { lines_max: 2, replicas, current_tasks, is_per_node: false }
            .omitted(&Vec::from_iter(&lines));
        let kept = lines.iter().filter(|line| omitted.get(&line.task) < Some(&line.end));
        kept.map(|line| line.task.replace("web.", "")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_limit_holds_for_each_replica_across_its_tasks() {
        for (case, replicas, current, log, expected) in [
            ("three deploys", 1, &[10][..], "1 1 2 2 9 9 10 10", "10 10"),
            ("a short log", 1, &[3], "1 1 2 2 3", "2 3"),
            ("a failed update", 1, &[1], "1 1 2 2", "2 2"),
            ("a stopped service", 2, &[], "1 2 1 2 3 3 4 4", "3 3 4 4"),
            ("a quiet replica", 2, &[3, 4], "1 2 1 2 3 3 4 4", "3 3 4 4"),
            ("a silent replica", 2, &[3, 4], "1 2 1 2 3 3", "2 2 3 3"),
        ] {
            assert_eq!(printed(replicas, current, log), expected, "{case}");
        }
    }
}
