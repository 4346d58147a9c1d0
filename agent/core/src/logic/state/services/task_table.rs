//! The cluster's tasks, with indexes by service and by node. Without them, the time for a plan and
//! for the orders of all nodes would grow with the square of the cluster's size.

use disco_model::{
    base::{codec, ids::NodeId},
    services::task::{TaskNumber, TaskRecord},
};
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use std::{collections::BTreeMap, ops::Deref};

/// All tasks, read and stored as a map by task number. Callers must not change the service or the
/// node of a task, because those are indexed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskTable {
    by_number: BTreeMap<TaskNumber, TaskRecord>,
    /// Sorted. Has the fingerprint of each service's name, which takes less memory than the name.
    by_service: Vec<(u64, TaskNumber)>,
    /// Sorted.
    by_node: Vec<(NodeId, TaskNumber)>,
}

fn key(task: &TaskRecord) -> (u64, TaskNumber) {
    (codec::fingerprint(task.service.as_bytes()), task.number)
}

impl TaskTable {
    /// Returns the tasks of a service, oldest first. The index holds only fingerprints of the
    /// names, which can collide, so each candidate's name is compared too.
    pub(in crate::logic::state) fn of<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a TaskRecord> {
        let service_fingerprint = codec::fingerprint(service.as_bytes());
        let start =
            self.by_service.partition_point(|(fingerprint, _)| *fingerprint < service_fingerprint);
        let candidates = self.by_service[start..]
            .iter()
            .take_while(move |(fingerprint, _)| *fingerprint == service_fingerprint);
        candidates
            .map(|(_, number)| &self.by_number[number])
            .filter(move |task| task.service == service)
    }

    /// The tasks on a node, oldest first.
    pub(crate) fn on(&self, node: NodeId) -> impl Iterator<Item = &TaskRecord> {
        let start = self.by_node.partition_point(|(indexed_node, _)| *indexed_node < node);
        self.by_node[start..]
            .iter()
            .take_while(move |(indexed_node, _)| *indexed_node == node)
            .map(|(_, number)| &self.by_number[number])
    }

    /// Adds the task, or replaces the one with the same number, and keeps both indexes sorted.
    pub(in crate::logic::state) fn insert(&mut self, task: TaskRecord) {
        self.remove(task.number);
        let key = key(&task);
        self.by_service.insert(self.by_service.partition_point(|existing| *existing < key), key);
        let key = (task.node, task.number);
        self.by_node.insert(self.by_node.partition_point(|existing| *existing < key), key);
        self.by_number.insert(task.number, task);
    }

    pub(in crate::logic::state) fn remove(&mut self, number: TaskNumber) {
        if let Some(task) = self.by_number.remove(&number) {
            self.by_service.remove(
                self.by_service.binary_search(&key(&task)).expect("its service has not changed"),
            );
            self.by_node.remove(
                self.by_node.binary_search(&(task.node, number)).expect("its node has not changed"),
            );
        }
    }

    pub fn get_mut(&mut self, number: &TaskNumber) -> Option<&mut TaskRecord> {
        self.by_number.get_mut(number)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut TaskRecord> {
        self.by_number.values_mut()
    }
}

impl Deref for TaskTable {
    type Target = BTreeMap<TaskNumber, TaskRecord>;

    fn deref(&self) -> &Self::Target {
        &self.by_number
    }
}

impl<C> Encode<C> for TaskTable {
    fn encode<W: encode::Write>(
        &self,
        encoder: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        self.by_number.encode(encoder, context)
    }
}

impl<'b, C> Decode<'b, C> for TaskTable {
    fn decode(decoder: &mut Decoder<'b>, context: &mut C) -> Result<TaskTable, decode::Error> {
        let mut table = TaskTable::default();
        for entry in decoder.map_iter_with::<C, TaskNumber, TaskRecord>(context)? {
            table.insert(entry?.1);
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::services::task::TaskReport;

    fn task(number: u64) -> TaskRecord {
        TaskRecord {
            number: TaskNumber(number),
            service: format!("s{}", number % 7),
            version: 1,
            node: NodeId(number % 5),
            should_run: true,
            last_report: TaskReport::pending(TaskNumber(number)),
            placed_ms: 0,
            started: false,
            files_for_successor: None,
            inherits_files_from: None,
            hostname_suffix: None,
            removed: None,
            has_pending_merges: None,
            address: None,
            shares_network_with: None,
            stop_timeout_ms: None,
            started_ms: None,
            secrets_fingerprint: None,
            turn: None,
            has_passed_turn: None,
            down_since_ms: None,
            restart_cause: None,
        }
    }

    #[test]
    fn the_index_agrees_with_a_search_and_the_table_is_stored_as_a_plain_map() {
        let mut table = TaskTable::default();
        (1..100).rev().for_each(|number| table.insert(task(number)));
        (1..120).step_by(3).for_each(|number| table.remove(TaskNumber(number)));
        table.insert(task(2));
        for service in (0..8).map(|number| format!("s{number}")) {
            assert!(
                table.of(&service).eq(table.values().filter(|task| task.service == service)),
                "{service}"
            );
        }
        for node in (0..6).map(NodeId) {
            assert!(table.on(node).eq(table.values().filter(|task| task.node == node)), "{node}");
        }
        assert_eq!(codec::decode(&codec::encode(&table.by_number)), Ok(table.clone()));
        assert_eq!(codec::encode(&table), codec::encode(&table.by_number));
    }
}
