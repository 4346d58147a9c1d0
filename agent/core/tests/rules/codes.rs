//! Tests that the state keeps codes where programs need them, and that its digest does not depend
//! on wordings.

use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    base::ids::{NodeId, RequestId},
    command::{Command, Proposal},
    event::Event,
    refusal::RefusalReason,
    services::{
        task::{TaskNumber, TaskReport},
        task_note::TaskNote,
    },
};

/// The code and the sentence of a refusal.
pub fn refusal(outcome: CommandOutcome) -> (&'static str, String) {
    let CommandOutcome::Refused { code, why, .. } = outcome else {
        panic!("not refused: {outcome:?}")
    };
    (code, why)
}

fn state(level: u32) -> State {
    let mut state = State::default();
    state.apply(
        1,
        1,
        Proposal {
            term: 1,
            request: None,
            fence: None,
            stamp_ms: 0,
            command: Command::FeatureLevelRaise(level),
            author: None,
        },
    );
    assert_eq!(state.feature_level(), level);
    state
}

#[test]
fn a_repeated_request_gets_the_same_reason_once_the_upgrade_is_finished() {
    for level in [7, 8] {
        let mut state = state(level);
        let request = Some(RequestId { client: 1, sequence: 1 });
        let revoke = || Proposal {
            term: 1,
            request,
            fence: None,
            stamp_ms: 0,
            command: Command::TokenRevoke("t".into()),
            author: None,
        };
        let refused = |reason| CommandOutcome::Refused {
            code: "not_found",
            why: "no token `t`".into(),
            reason,
        };
        let reason = Some(Box::new(RefusalReason::NoToken { token: "t".into() }));
        assert_eq!(state.apply(2, 1, revoke()).1, refused(reason.clone()));
        assert_eq!(state.apply(3, 1, revoke()).1, refused(if level == 8 { reason } else { None }));
    }
}

#[test]
fn from_level_8_on_members_may_word_events_differently() {
    let digest = |level, name: &str, text: &str| {
        let mut state = state(level);
        state.events.push_back(Event {
            id: 9,
            at_ms: 0,
            name: name.into(),
            subject: String::new(),
            text: text.into(),
            importance: None,
            author: None,
            begins: None,
        });
        state.digest()
    };
    assert_eq!(digest(8, "a", "old words"), digest(8, "a", "new words"));
    assert_ne!(digest(8, "a", "words"), digest(8, "b", "words"));
    assert_ne!(digest(7, "a", "old words"), digest(7, "a", "new words"));
    let mut renamed = state(8);
    renamed.name = "other".into();
    assert_ne!(renamed.digest(), state(8).digest());
}

#[test]
fn a_report_with_a_note_is_of_level_8() {
    let seen = TaskReport { note: Some(TaskNote::Failed), ..TaskReport::pending(TaskNumber(1)) };
    assert_eq!(Command::TaskSeen { node: NodeId(1), tasks: vec![seen] }.feature_level(), 8);
}
