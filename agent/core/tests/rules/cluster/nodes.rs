//! Tests how the names and labels of nodes follow their configuration.

use crate::support::log::{Log, joiner};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::ids::NodeId,
    cluster::{
        node::{NodeState, Role},
        token::TokenLabels,
    },
    command::{Command, JoiningNode},
};
use std::collections::BTreeMap;

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// If two nodes want the same name, the first digits of a node's id are appended to its name. These
/// helpers therefore shift each id to the left, so that the ids differ in their first digits.
impl Log {
    fn admit(&mut self, id: u64, name: &str, allowed: &TokenLabels) {
        let token = format!("t{id}");
        let create = Command::TokenCreate {
            id: token.clone(),
            hash: vec![1],
            role: Role::Worker,
            ttl_ms: 1_000,
            uses: 1,
            labels: Some(allowed.clone()),
            key: None,
            opens_device_port: None,
        };
        assert!(matches!(self.apply(create), CommandOutcome::TokenCreated { .. }));
        let joined = self
            .join(&token, JoiningNode { id: NodeId(id << 48), name: name.into(), ..joiner(id) });
        assert!(matches!(joined, CommandOutcome::Joined { .. }), "{joined:?}");
        self.becomes(id, NodeState::Ready);
    }

    fn becomes(&mut self, id: u64, state: NodeState) {
        self.apply(Command::NodeState { node: NodeId(id << 48), state, reason: String::new() });
    }

    fn describe(&mut self, id: u64, name: &str, pairs: &[(&str, &str)]) -> CommandOutcome {
        self.apply(Command::NodeDescribe {
            node: NodeId(id << 48),
            name: name.into(),
            labels: labels(pairs),
        })
    }

    fn name(&self, id: u64) -> &str {
        &self.state.nodes[&NodeId(id << 48)].name
    }
}

#[test]
fn the_name_of_a_lost_node_is_free_for_its_successor() {
    let mut log = Log::new();
    log.admit(2, "web", &TokenLabels::new());
    log.admit(3, "web", &TokenLabels::new());
    assert_eq!(
        (log.name(2), log.name(3)),
        ("web", "web-0003"),
        "the first node must keep its name while it is alive"
    );
    log.becomes(2, NodeState::Lost);
    log.admit(4, "web", &TokenLabels::new());
    assert_eq!((log.name(2), log.name(3), log.name(4)), ("web-0002", "web-0003", "web"));
    // Bring the lost node 2 back. Its configuration still has the name `web`, which now belongs to
    // node 4.
    log.becomes(2, NodeState::Ready);
    log.describe(2, "web", &[]);
    assert_eq!((log.name(2), log.name(4)), ("web-0002", "web"));
    log.apply(Command::NodeRemove(NodeId(4 << 48)));
    log.describe(2, "web", &[]);
    assert_eq!(log.name(2), "web");
}

#[test]
fn a_node_changes_only_the_labels_that_its_token_allows() {
    let mut log = Log::new();
    log.admit(
        2,
        "w",
        &[("disk".to_owned(), Some("ssd".to_owned())), ("zone".to_owned(), None)].into(),
    );
    log.describe(2, "w", &[("zone", "a")]);
    let node = |log: &Log| log.state.nodes[&NodeId(2 << 48)].labels.clone();
    assert_eq!(node(&log), labels(&[("disk", "ssd"), ("zone", "a")]));
    log.describe(2, "w", &[("zone", "b")]);
    assert_eq!(node(&log), labels(&[("disk", "ssd"), ("zone", "b")]));
    let refused = log.describe(2, "w", &[("vault", "yes")]);
    assert!(matches!(refused, CommandOutcome::Refused { code: "invalid", .. }), "{refused:?}");
    assert_eq!(node(&log), labels(&[("disk", "ssd"), ("zone", "b")]));
    log.apply(Command::NodeDescribe {
        node: NodeId(1),
        name: "n1".into(),
        labels: labels(&[("vault", "yes")]),
    });
    assert_eq!(
        log.state.nodes[&NodeId(1)].labels,
        labels(&[("vault", "yes")]),
        "no token restricts the labels of the first node"
    );
}
