//! Hashes the replicated state, so that managers can check that they all have the same one.
//!
//! Managers compute the hash every few seconds, so it makes no copy of the state. It leaves out the
//! texts of messages, so that a release can improve their wording without breaking the comparison.

use crate::logic::state::State;
use disco_model::base::codec::fingerprint_of;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the hash with which managers compare their states. It leaves out the texts of events
    /// and of remembered refusals, because different builds may word them differently.
    pub(in crate::logic::state) fn digest_without_messages(&self) -> u64 {
        // The pattern has no `..`, so that a new field does not compile until it is listed. Add it
        // at the end.
        macro_rules! fingerprints {
            ($($field:ident)*) => {{
                let State { clients: _, events: _, $($field),* } = self;
                [$(fingerprint_of($field)),*]
            }};
        }
        let fields = fingerprints! {
            cluster name ca epoch settings desired_nodes nodes removed next_member instances next_ordinal launches tokens kv kv_bytes
            next_event stamp_ms destroying feature_level_in_use services tasks last_task script has_too_few_nodes rotation ca_version launch
            feature_level admins projects users volumes secrets images noticed certificates dns_names origin pieces lineage lost_before
            addresses retiring drill isolates_builds kept_manifests replaced_node
            device_release fleet removed_devices
        };

        // Skip fields that are `None`, so that a build with a new, unused field computes the same
        // hash as an older build. Each other field is hashed with its position.
        let none = fingerprint_of(&None::<u8>);
        let fields = fields
            .into_iter()
            .enumerate()
            .filter(|(_, field)| *field != none)
            .map(|field| fingerprint_of(&field));
        let events = self
            .events
            .iter()
            .map(|event| fingerprint_of(&(event.id, event.at_ms, &event.name, &event.subject)));
        let authors = self.events.iter().filter_map(|event| event.author.as_ref());
        fields
            .chain(events)
            .chain(authors.map(fingerprint_of))
            .chain(self.clients.fingerprints())
            .fold(0, |digest, part| fingerprint_of(&(digest, part)))
    }
}
