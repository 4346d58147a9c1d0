//! Compares the cloud provider's list of machines with the cluster's own records.
//!
//! A machine is identified by the id of the operation that launched it.

use super::LeaderObservations;
use disco_model::{
    base::ids::OperationId,
    machines::instance::{InstanceObservation, InstanceState},
};

/// An instance is marked as unlisted once the provider has omitted it from this many consecutive
/// answers, over a period of at least `UNLISTED_AFTER_MS`. One answer is not enough, because EC2
/// lists a new machine only after a delay.
const UNLISTED_AFTER: u32 = 3;
const UNLISTED_AFTER_MS: u64 = 10_000;

/// The provider's newest information about an instance, beyond what the state records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedInstance {
    pub id: Option<String>,
    pub address: String,
    /// `InstanceObservation::public_address`. `None` until the provider has described the instance.
    pub public_address: Option<String>,
    pub state: Option<InstanceState>,
    pub problem: String,
    /// In bytes.
    pub memory: Option<u64>,
    pub zone: Option<String>,
    /// The provider does not list the instance. That does not prove that the instance has ended:
    /// providers sometimes omit machines temporarily, and with another account's credentials no
    /// machine is visible.
    pub unlisted: bool,
    absent: u32,
    absent_since: u64,
}

/// An instance that is recorded in the state, to be compared with the provider's answer.
#[derive(Clone, Debug)]
pub struct RecordedInstance {
    pub operation: OperationId,
    pub id: Option<String>,
    /// True if the instance's node has sent messages recently, or if the provider has not answered
    /// the launch call yet. In either case, the instance's absence from the provider's answer
    /// proves nothing.
    pub expected: bool,
    /// The address of the instance's node, once a node has joined from it.
    pub node_address: Option<String>,
}

impl RecordedInstance {
    /// Returns whether `machine` has this instance's launch operation or its id.
    fn matches(&self, machine: &InstanceObservation) -> bool {
        machine.operation == Some(self.operation) || self.id.as_ref() == Some(&machine.id)
    }

    /// Returns the machines in `listed` that belong to this instance and are not terminated.
    fn live_machines<'a>(
        &self,
        listed: &'a [InstanceObservation],
    ) -> impl Iterator<Item = &'a InstanceObservation> {
        listed
            .iter()
            .filter(|machine| self.matches(machine) && machine.state != InstanceState::Terminated)
    }

    /// Returns the live machine from which this instance's node has joined the cluster.
    fn joined_machine<'a>(
        &self,
        listed: &'a [InstanceObservation],
    ) -> Option<&'a InstanceObservation> {
        self.live_machines(listed)
            .find(|machine| Some(&machine.address) == self.node_address.as_ref())
    }

    /// Finds the machine in the provider's list that belongs to this record. A repeated launch call
    /// can create several machines. So this prefers the one whose node has joined, then the one
    /// with the recorded id, then a live one, and finally any that matches the record.
    fn find_machine<'a>(
        &self,
        listed: &'a [InstanceObservation],
    ) -> Option<&'a InstanceObservation> {
        if let Some(joined) = self.joined_machine(listed) {
            return Some(joined);
        }
        if let Some(recorded) = listed.iter().find(|machine| Some(&machine.id) == self.id.as_ref())
        {
            return Some(recorded);
        }
        if let Some(live) = self.live_machines(listed).next() {
            return Some(live);
        }
        listed.iter().find(|machine| self.matches(machine))
    }
}

fn has_record(records: &[RecordedInstance], operation: OperationId) -> bool {
    records.iter().any(|record| record.operation == operation)
}

impl LeaderObservations {
    pub fn found(&self, operation: OperationId) -> Option<&ListedInstance> {
        self.found.get(&operation)
    }

    pub fn find(&mut self, operation: OperationId) -> &mut ListedInstance {
        self.found.entry(operation).or_default()
    }

    /// Handles the provider's answer to a "describe instances" call, which was made at `listed_at`.
    /// Compares the `listed` machines with `records`, the machines that the cluster expects to
    /// have. Notes which are present, which are absent, and which should not exist.
    pub fn described(
        &mut self,
        listed: &[InstanceObservation],
        records: &[RecordedInstance],
        listed_at: u64,
    ) {
        self.last_polled_at = Some(listed_at);
        // Note the "strays": machines that the provider bills, but that the cluster has no record
        // of.
        self.record_strays(listed, records);

        // A repeated launch call can create two machines for one record. Search for those afresh.
        self.duplicates_to_terminate = Vec::new();
        self.has_duplicates = false;
        for record in records {
            self.record_duplicates(record, listed);
            match record.find_machine(listed) {
                Some(machine) => self.record_listed(record, machine, listed_at),
                None => self.record_absent(record, listed_at),
            }
        }

        // Forget the provider's earlier reports about machines whose record is gone.
        self.found.retain(|operation, _| has_record(records, *operation));
    }

    /// Notes the strays: the machines that the provider has `listed` and bills, but that are not
    /// among the cluster's `records`.
    fn record_strays(&mut self, listed: &[InstanceObservation], records: &[RecordedInstance]) {
        self.strays = Vec::new();
        for machine in listed {
            if let Some(operation) = machine.operation
                && machine.state != InstanceState::Terminated
                && !has_record(records, operation)
            {
                self.strays.push((operation, machine.id.clone()));
            }
        }
        // A machine leaves `strays` when the call to terminate it begins, but is still billed then.
        // So keep a second list, which stays as it is until the provider's next answer.
        self.unaccounted = self.strays.iter().map(|(operation, _)| *operation).collect();
    }

    /// Notes the duplicate machines ("twins") in `listed` that the launch of `record` has created.
    /// A cloud without idempotency keys may create two machines if a launch call is repeated. Only
    /// one of them can join the cluster, and the machine that has joined stays.
    fn record_duplicates(&mut self, record: &RecordedInstance, listed: &[InstanceObservation]) {
        self.has_duplicates |= record.live_machines(listed).count() > 1;
        let Some(joined) = record.joined_machine(listed) else { return };
        for machine in record.live_machines(listed) {
            if machine.id != joined.id {
                self.duplicates_to_terminate.push((record.operation, machine.id.clone()));
            }
        }
    }

    /// Stores what the provider's list, requested at `listed_at`, says about the `machine` of
    /// `record`.
    fn record_listed(
        &mut self,
        record: &RecordedInstance,
        machine: &InstanceObservation,
        listed_at: u64,
    ) {
        let known = self.found.entry(record.operation).or_default();
        if known.state != Some(machine.state) {
            self.machines_changed_at = self.machines_changed_at.max(listed_at);
            // The provider may abort a launch, by terminating the machine on its own.
            if let Some(abort) = &machine.aborted {
                known.problem.clone_from(&abort.reason);
                // An abort before the node has joined delays the next launches.
                let never_joined = record.node_address.is_none();
                if never_joined {
                    self.aborts.record(record.operation, abort.reason.clone(), listed_at);
                }
                // A launch in any other zone would have failed too, so do not blame this zone.
                if abort.affects_all_zones {
                    self.failed_in_all_zones.insert(record.operation);
                }
            }
        }

        // Reset the count of consecutive lists that lacked the machine, and the flag that is set
        // when that count gets too high.
        known.absent = 0;
        known.unlisted = false;
        known.memory = machine.memory.or(known.memory);
        known.zone.clone_from(&machine.zone);
        known.id = Some(machine.id.clone());
        known.address = machine.address.clone();
        known.public_address = Some(machine.public_address.clone());
        known.state = Some(machine.state);
    }

    /// Notes that the provider's list, requested at `listed_at`, lacks the machine of `record`.
    /// Providers list new machines late, so the machine counts as unlisted only after it has been
    /// missing from several lists for some time.
    fn record_absent(&mut self, record: &RecordedInstance, listed_at: u64) {
        let known = self.found.entry(record.operation).or_default();
        // The absence proves nothing while the node sends messages or its launch is unanswered.
        if record.expected {
            (known.absent, known.unlisted) = (0, false);
            return;
        }
        if known.absent == 0 {
            known.absent_since = listed_at;
        }
        known.absent += 1;
        known.unlisted =
            known.absent >= UNLISTED_AFTER && known.absent_since + UNLISTED_AFTER_MS <= listed_at;
    }

    /// Instances that are being billed, but had no live record in the state when the provider was
    /// last asked. The plan decides which of them belong to this cluster and must end.
    pub(crate) fn strays(&self) -> &[(OperationId, String)] {
        &self.strays
    }

    /// Returns the duplicate machines of launches whose node has joined from another machine.
    pub(in crate::logic::plan) fn twins(&self) -> &[(OperationId, String)] {
        &self.duplicates_to_terminate
    }

    pub(in crate::logic::plan) fn has_twins(&self) -> bool {
        self.has_duplicates
    }

    pub(in crate::logic::plan) fn machines_changed_at(&self) -> u64 {
        self.machines_changed_at
    }

    /// Machines that are being billed, but had no live record when the provider was last asked.
    pub(crate) fn unaccounted(&self) -> &[OperationId] {
        &self.unaccounted
    }

    pub(crate) fn last_polled_at(&self) -> Option<u64> {
        self.last_polled_at
    }
}
