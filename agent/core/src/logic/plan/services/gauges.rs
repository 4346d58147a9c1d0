//! Computes how many tasks each autoscaled service needs, from the CPU and request counters that
//! the nodes report. A `Gauge` holds the recent results for one service.
//!
//! A service scales up when two measurements in a row call for it. It scales down only when the
//! load has been comfortably low for the whole period `down_after`. Without measurements, as after
//! a change of leader or when a node does not answer, the existing tasks count as needed.

use crate::logic::{plan::peak::RecentPeak, state::State};
use disco_model::{
    base::{ids::NodeId, units::cores},
    cluster::node::{NodeRecord, NodeState},
    machines::load::{LoadCounters, ReplicaRange},
    services::{
        service_record::ServiceRecord,
        task::{TaskRecord, TaskState},
    },
};
use std::collections::BTreeMap;

/// A service scales down only if the remaining tasks stay within this percentage of their target
/// load.
const MARGIN_PERCENT: u64 = 80;
/// A node is named in the status when this many measurements in a row have lacked it.
const SILENT_AFTER: u32 = 4;

type Reading = BTreeMap<NodeId, LoadCounters>;

#[derive(Clone, Debug, Default)]
pub struct LoadGauges {
    pub(super) measured_at: Option<u64>,
    /// The previous reading. It includes only running tasks, because a starting program uses CPU
    /// without any load.
    last: Reading,
    pub(in crate::logic::plan) services: BTreeMap<String, Gauge>,
}

#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct Gauge {
    /// The number of tasks needed according to each of the last two measurements.
    needs: [u32; 2],
    peak: RecentPeak,
    /// The range and the number of tasks at the last measurement.
    last_range_and_count: Option<(ReplicaRange, u32)>,
    /// The last measurement, for people.
    pub(in crate::logic::plan) load: String,
    silent: Option<(NodeId, u32)>,
}

/// Returns the services that are currently autoscaled, each with its replica range. Services that
/// were scaled by hand are excluded. So are stopped services, which must keep their tasks and
/// files.
pub(super) fn autoscaled_services(
    state: &State,
) -> impl Iterator<Item = (&ServiceRecord, ReplicaRange)> {
    let unrestricted = state
        .services
        .values()
        .filter(|service| service.manual_replicas.is_none() && service.manual_stop.is_none());
    unrestricted.filter_map(|service| Some((service, service.spec().replica_range()?)))
}

pub(super) fn measured_nodes(state: &State) -> impl Iterator<Item = &NodeRecord> {
    state.servers().filter(|node| matches!(node.state, NodeState::Ready | NodeState::Draining))
}

impl LoadGauges {
    pub(in crate::logic::plan) fn watch(&mut self, state: &State) {
        if self.measured_at.is_some() && autoscaled_services(state).next().is_none() {
            *self = LoadGauges::default();
        }
    }

    /// Records a new `reading` of the nodes' load counters, and recomputes how many tasks each
    /// autoscaled service needs. `reading` omits the nodes that did not answer.
    pub fn record_reading(
        &mut self,
        state: &State,
        mut reading: BTreeMap<NodeId, LoadCounters>,
        now: u64,
    ) {
        // Count the CPU time of running tasks only, because a starting program uses CPU without
        // serving any load.
        let runs = |task: &TaskRecord| task.last_report.state == TaskState::Running;
        reading.values_mut().for_each(|counters| {
            counters.busy_us.retain(|task, _| state.tasks.get(task).is_some_and(runs))
        });
        let mut old_gauges = std::mem::take(&mut self.services);
        for (service, range) in autoscaled_services(state) {
            let mut gauge = old_gauges.remove(&service.name).unwrap_or_default();
            gauge.record(state, service, range, [&self.last, &reading], now);
            self.services.insert(service.name.clone(), gauge);
        }
        (self.last, self.measured_at) = (reading, Some(now));
    }
}

impl Gauge {
    /// Computes how many tasks `service` needs for the load between two `readings` of the nodes'
    /// counters, the older one first, and stores the result in this gauge.
    ///
    /// `range` is the service's autoscaling configuration. Besides the minimum and maximum, it has
    /// a target for CPU use, for requests per second, or for both. The metric that needs more tasks
    /// wins.
    fn record(
        &mut self,
        state: &State,
        service: &ServiceRecord,
        range: ReplicaRange,
        readings: [&Reading; 2],
        now: u64,
    ) {
        let count = state.desired_replicas(service);
        let cpu = range
            .cpu_percent
            .map(|percent| cpu_metric(state, service, u64::from(percent), readings));
        let requests = range
            .requests
            .map(|target| request_metric(state, service, u64::from(target), readings));

        // Suppose that the target is 10 requests per second for each task, and 90 arrive. With each
        // task at 100 % of the target, 9 are needed (`need`), which decides about scaling up. At
        // `MARGIN_PERCENT` (80 %), 12 are needed (`need_with_margin`), so the service does not
        // scale down below 12.
        let mut need = 0;
        let mut need_with_margin = 0;
        let mut descriptions = Vec::new();
        for metric in [cpu, requests].into_iter().flatten() {
            need = need.max(metric.tasks_needed_at(100));
            // Tasks whose load is unknown count as needed, so missing data never scales down.
            let with_margin =
                metric.tasks_needed_at(MARGIN_PERCENT).saturating_add(metric.unmeasured_tasks);
            need_with_margin = need_with_margin.max(with_margin);
            descriptions.push(metric.description);
        }

        // Scale down only on a measurement that reflects the present setup: since the previous
        // one, the range is unchanged and no tasks were added. Otherwise keep the current count.
        let previous = self.last_range_and_count.replace((range, count));
        let is_comparable =
            previous.is_some_and(|(old_range, old_count)| old_range == range && old_count >= count);
        let tasks_to_keep = if is_comparable { need_with_margin.min(range.max) } else { count };

        // The service keeps as many tasks as any measurement within `down_after` has asked for.
        self.peak.record(tasks_to_keep, now, range.down_after_ms);

        // Keep the last two results, because scaling up requires two in a row.
        self.needs = [self.needs[1], need];
        self.load = descriptions.join(" and ");

        // Note any node that has not answered, so that the status can name it.
        let [_, newest_reading] = readings;
        self.track_missing_node(state, service, range, newest_reading);
    }

    /// Counts the consecutive measurements that lacked the answer of a relevant node, so that the
    /// status can name such a node. `reading` maps each node that has answered to its counters.
    fn track_missing_node(
        &mut self,
        state: &State,
        service: &ServiceRecord,
        range: ReplicaRange,
        reading: &Reading,
    ) {
        let matters = |node: &NodeRecord| {
            // A node matters if it runs one of the service's tasks, or if the service scales by
            // requests and the node can receive some. Volunteers (lent machines) cannot.
            let receives_requests = range.requests.is_some() && !node.is_volunteer();
            receives_requests || state.tasks_of(&service.name).any(|task| task.node == node.id)
        };
        let missing =
            measured_nodes(state).find(|node| !reading.contains_key(&node.id) && matters(node));
        // `silent` is the node missing now, and the length of the streak. The streak goes on even
        // if a different node was missing before.
        let earlier_misses = self.silent.map_or(0, |(_, misses)| misses);
        self.silent = missing.map(|node| (node.id, earlier_misses.saturating_add(1)));
    }

    pub(in crate::logic::plan) fn need(&self) -> u32 {
        self.needs[0].min(self.needs[1])
    }

    /// Returns how many tasks a service should have that has `count` now. It scales up to what the
    /// last two measurements both needed, and down to the recent peak need, within `range`. Returns
    /// `count` if the range or the count has changed since the last measurement.
    pub(in crate::logic::plan) fn target_count(&self, range: ReplicaRange, count: u32) -> u32 {
        if self.last_range_and_count != Some((range, count)) {
            return count;
        }
        count.min(self.peak.highest()).max(self.need()).clamp(range.min, range.max)
    }

    pub(super) fn silent_node(&self) -> Option<NodeId> {
        self.silent.filter(|(_, times)| *times >= SILENT_AFTER).map(|(node, _)| node)
    }
}

/// One measure of a service's load.
struct Metric {
    load: u64,
    /// The load that one task should carry, in the unit of `load`.
    target_per_task: u64,
    /// The number of tasks whose load is unknown, and that must therefore be kept.
    unmeasured_tasks: u32,
    /// The load in words, for the user.
    description: String,
}

impl Metric {
    /// Returns how many tasks the load needs if each carries `percent` of its target.
    fn tasks_needed_at(&self, percent: u64) -> u32 {
        let tasks = self.load.saturating_mul(100).div_ceil(self.target_per_task.max(1) * percent);
        u32::try_from(tasks).unwrap_or(u32::MAX)
    }
}

/// Measures the CPU use of the service's tasks between two `readings`, in microseconds of CPU time
/// per second. Each task should use `target_percent` of its CPU allowance.
fn cpu_metric(
    state: &State,
    service: &ServiceRecord,
    target_percent: u64,
    readings: [&Reading; 2],
) -> Metric {
    let mut busy_us: u64 = 0;
    let mut unmeasured_tasks = 0;
    for task in state.tasks_of(&service.name) {
        let cpu_time = |counters: &LoadCounters| counters.busy_us.get(&task.number).copied();
        match per_second(readings, task.node, cpu_time) {
            Some(task_us) => busy_us = busy_us.saturating_add(task_us),
            None if task.should_run => unmeasured_tasks += 1,
            None => {}
        }
    }

    // The allowance is the task's reservation, or else its limit, or else one core. One percent of
    // a millicore is 10 microseconds per second.
    let spec = service.spec();
    let reservation = spec.reserved().cpus_milli.filter(|millicores| *millicores > 0);
    let millicores = reservation.or(spec.cpus_milli).unwrap_or(1_000);
    Metric {
        load: busy_us,
        target_per_task: u64::from(millicores) * 10 * target_percent,
        unmeasured_tasks,
        description: format!("{} cpus", cores(busy_us / 1_000)),
    }
}

/// Measures the rate of the service's requests between two `readings`, in thousandths of a request
/// per second. Each task should serve `target` requests per second.
fn request_metric(
    state: &State,
    service: &ServiceRecord,
    target: u64,
    readings: [&Reading; 2],
) -> Metric {
    let millirequests = |counters: &LoadCounters| {
        let requests = counters.requests.get(&service.name).copied().unwrap_or(0);
        Some(requests.saturating_mul(1_000))
    };
    let mut rate: u64 = 0;
    let mut unmeasured_tasks = 0;

    // Add up the requests of all nodes that can receive public traffic. That excludes volunteers,
    // which are machines lent to the cluster.
    for node in measured_nodes(state).filter(|node| !node.is_volunteer()) {
        match per_second(readings, node.id, millirequests) {
            Some(node_rate) => rate = rate.saturating_add(node_rate),
            // This node's counters are missing. It may be receiving all the traffic, so the total
            // is unknown, and all current tasks count as needed.
            None => unmeasured_tasks = state.desired_replicas(service),
        }
    }
    Metric {
        load: rate,
        target_per_task: target * 1_000,
        unmeasured_tasks,
        description: format!("{} requests/s", rate / 1_000),
    }
}

/// Returns a counter's rate per second between two readings. Returns `None` if a reading lacks the
/// counter, or the counter was reset.
fn per_second(
    readings: [&Reading; 2],
    node: NodeId,
    counter: impl Fn(&LoadCounters) -> Option<u64>,
) -> Option<u64> {
    let old = readings[0].get(&node)?;
    let new = readings[1].get(&node)?;
    counter(new)?
        .checked_sub(counter(old)?)?
        .saturating_mul(1_000)
        .checked_div(new.at_ms.checked_sub(old.at_ms)?)
}
