//! Tests the replicated list of administrators: which keys it contains, under which names, and
//! which certificates it refuses.

use disco_core::logic::{
    state::{CommandOutcome, State},
    token,
};
use disco_model::{
    base::{
        ids::{AdminId, ClusterId, NodeId},
        limits::{ADMIN_CERTIFICATE_TTL_MS, ADMINS_MAX, ADMINS_REVOKED_KEPT, NAME_BYTES_MAX},
    },
    cluster::{
        admin::{AdminScope, Admins, CertificateRequester, NotAdmitted, PublicKey},
        authority::RotationStage,
    },
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode, Proposal},
};

const SOCKET: CertificateRequester = CertificateRequester::Socket(NodeId(1));

struct Log {
    state: State,
    index: u64,
    stamp: u64,
}

fn key(n: u8) -> PublicKey {
    PublicKey(vec![n; 32])
}

impl Log {
    fn new() -> Log {
        let first = JoiningNode {
            id: NodeId(1),
            name: "n1".into(),
            address: "127.0.0.1:5080".into(),
            public_key: vec![1; 32],
            cpus: 1,
            memory: 1,
            labels: Default::default(),
            instance: None,
            feature_level: FEATURE_LEVEL_MAX,
        };
        Log {
            state: State::genesis(ClusterId(1), "c".into(), vec![9], first, 1_000),
            index: 1,
            stamp: 1_000,
        }
    }

    fn apply(&mut self, command: Command) -> CommandOutcome {
        self.index += 1;
        let proposal = Proposal {
            stamp_ms: self.stamp,
            term: 1,
            request: None,
            command,
            fence: None,
            author: None,
        };
        self.state.apply(self.index, 1, proposal).1
    }

    /// Returns the administrator's name, or the code of the refusal.
    fn issue(
        &mut self,
        name: &str,
        key: PublicKey,
        by: CertificateRequester,
    ) -> Result<String, &'static str> {
        match self.apply(Command::AdminIssue { name: name.into(), key, by, scope: None }) {
            CommandOutcome::AdminIssued { name, stamp_ms } => {
                assert_eq!(stamp_ms, self.stamp);
                Ok(name)
            }
            CommandOutcome::Refused { code, .. } => Err(code),
            other => panic!("{other:?}"),
        }
    }

    fn revoke(&mut self, name: &str, last: bool) -> &'static str {
        match self.apply(Command::AdminRevoke { name: name.into(), last }) {
            CommandOutcome::Refused { code, .. } => code,
            other => {
                assert_eq!(other, CommandOutcome::Done);
                "ok"
            }
        }
    }

    fn admins(&self) -> &Admins {
        self.state.admins.as_ref().expect("the cluster has a list")
    }

    fn names(&self) -> Vec<&str> {
        self.admins().listed.iter().map(|admin| admin.name.as_str()).collect()
    }

    /// Whether a node accepts a certificate that has this key and this id.
    fn admits(&self, key: &PublicKey, id: AdminId) -> Result<(), NotAdmitted> {
        self.state
            .authorities()
            .admins
            .expect("the cluster has a list")
            .admit(&key.0, [id, token::admin_id(key)])
    }

    fn last_event(&self) -> (&str, &str, &str) {
        let event = self.state.events.back().expect("there is an event");
        (&event.name, &event.subject, &event.text)
    }
}

#[test]
fn an_administrator_keeps_its_name_and_entry_when_it_renews() {
    let mut log = Log::new();
    assert_eq!(log.issue("b@laptop", key(1), SOCKET).as_deref(), Ok("b@laptop"));
    assert_eq!(
        log.last_event(),
        (
            "admin.issued",
            "b@laptop",
            "has a certificate now: let in by bootstrap, control.sock of n1"
        )
    );
    assert_eq!(
        log.issue("anna", key(2), CertificateRequester::Admin(key(1))).as_deref(),
        Ok("anna")
    );
    assert_eq!(log.admins().listed[1].issued_by, "b@laptop");
    log.stamp += 5_000;
    assert_eq!(
        log.issue("another name", key(2), CertificateRequester::Admin(key(2))).as_deref(),
        Ok("anna")
    );
    assert_eq!(
        log.last_event(),
        ("admin.renewed", "anna", "its certificate was renewed by its earlier certificate")
    );
    let anna = &log.admins().listed[1];
    assert_eq!(
        (anna.issued_ms, anna.renewed_ms, anna.expires_ms),
        (1_000, 6_000, 6_000 + ADMIN_CERTIFICATE_TTL_MS)
    );
    assert_eq!(log.names(), ["b@laptop", "anna"]);
    // The state makes names unique. If the client sends no name, the state makes one from the key.
    assert_eq!(log.issue("anna", key(3), SOCKET).as_deref(), Ok("anna-2"));
    assert!(log.issue("", key(4), SOCKET).is_ok_and(|name| name.len() == "admin-".len() + 8));
    let long =
        log.issue(&"x".repeat(NAME_BYTES_MAX), key(5), SOCKET).expect("the name is short enough");
    assert!(
        log.issue(&"x".repeat(NAME_BYTES_MAX), key(6), SOCKET)
            .is_ok_and(|second| second != long && second.len() <= NAME_BYTES_MAX)
    );
    for (name, key) in [
        ("a\u{1b}[2J", key(7)),
        (&"x".repeat(NAME_BYTES_MAX + 1), key(7)),
        ("short", PublicKey(vec![1; 31])),
    ] {
        assert_eq!(log.issue(name, key, SOCKET), Err("invalid"), "{name}");
    }
}

#[test]
fn a_revoked_key_is_refused_and_never_listed_again() {
    let mut log = Log::new();
    let id = |n| token::admin_id(&key(n));
    log.issue("b", key(1), SOCKET).expect("the first");
    assert_eq!(log.revoke("b", false), "invalid", "the last administrator stays");
    log.issue("anna", key(2), SOCKET).expect("the second");
    assert_eq!(log.admits(&key(2), id(2)), Ok(()));
    assert_eq!((log.revoke("anna", false), log.revoke("anna", false)), ("ok", "not_found"));
    assert_eq!(
        log.last_event(),
        ("admin.revoked", "anna", "its certificates are refused from now on")
    );
    assert_eq!(log.admits(&key(2), id(2)), Err(NotAdmitted::Revoked));
    assert_eq!(
        log.issue("anna", key(2), CertificateRequester::Admin(key(1))),
        Err("removed"),
        "a revoked key must stay refused"
    );
    // Only listed keys are admitted. Try two unlisted keys: one that a thief could have certified
    // after stealing the CA's key, and one that was revoked so long ago that the list has forgotten
    // the revocation.
    assert_eq!(log.admits(&key(9), id(9)), Err(NotAdmitted::Unlisted));
    for n in 0..ADMINS_REVOKED_KEPT as u8 {
        log.issue("guest", key(100 + n), SOCKET).expect("there is room");
        assert_eq!(log.revoke("guest", false), "ok");
    }
    assert_eq!(
        (log.admins().revoked.len(), log.admits(&key(2), id(2))),
        (ADMINS_REVOKED_KEPT, Err(NotAdmitted::Unlisted))
    );
    assert_eq!(
        (log.revoke("b", true), log.names().len()),
        ("ok", 0),
        "with `last`, even the last administrator is removed"
    );
}

#[test]
fn the_list_is_limited_and_forgets_expired_administrators() {
    let mut log = Log::new();
    for n in 0..ADMINS_MAX as u8 {
        log.issue("a", key(n), SOCKET).expect("there is room");
    }
    log.stamp += 1_000;
    assert_eq!(log.issue("one more", key(200), SOCKET), Err("limit"));
    log.issue("", key(0), SOCKET).expect("a listed administrator can renew");
    log.stamp += ADMIN_CERTIFICATE_TTL_MS - 500;
    log.issue("one more", key(200), SOCKET).expect("the others have expired");
    assert_eq!(log.names(), ["a", "one more"]);
}

#[test]
fn an_older_cluster_begins_the_list_with_its_upgrade_and_accepts_earlier_certificates() {
    let mut log = Log::new();
    (log.state.feature_level, log.state.admins) = (None, None);
    let before = log.state.encode();
    assert_eq!(
        (log.issue("b", key(1), SOCKET), log.revoke("b", true)),
        (Err("too_old"), "too_old")
    );
    assert_eq!(
        log.state.authorities().admins,
        None,
        "without a list, every certificate is accepted"
    );
    (log.state.feature_level_in_use, log.state.stamp_ms) = (FEATURE_LEVEL_MAX, 1_000);
    assert_eq!(log.state.encode(), before, "members with an older build must have the same state");
    log.apply(Command::FeatureLevelRaise(FEATURE_LEVEL_MAX));

    let lost = AdminId(0xabc);
    let other = AdminId(0xdef);
    assert_eq!((log.admits(&key(1), lost), log.admits(&key(2), other)), (Ok(()), Ok(())));
    assert_eq!(
        log.revoke(&lost.to_string(), false),
        "ok",
        "a certificate can be revoked by its id"
    );
    assert_eq!(
        (log.admits(&key(1), lost), log.admits(&key(2), other)),
        (Err(NotAdmitted::Revoked), Ok(()))
    );
    log.issue("b", key(2), CertificateRequester::Admin(key(2)))
        .expect("the unlisted certificate is accepted, so it can be renewed");
    assert_eq!(log.admins().listed[0].issued_by, "its earlier certificate");
    // While unlisted certificates are accepted, the list must not forget a revocation. Otherwise
    // the revoked certificate would be accepted again.
    for n in 1..ADMINS_REVOKED_KEPT as u64 {
        assert_eq!(log.revoke(&AdminId(n).to_string(), false), "ok");
    }
    assert_eq!(log.revoke(&AdminId(99).to_string(), false), "limit");
    // After a year, all certificates that were issued before the list existed have expired.
    log.stamp += ADMIN_CERTIFICATE_TTL_MS;
    log.issue("b", key(2), CertificateRequester::Admin(key(2)))
        .expect("a listed administrator can renew");
    assert_eq!(
        (log.admits(&key(3), other), log.admits(&key(2), other)),
        (Err(NotAdmitted::Unlisted), Ok(()))
    );
    assert_eq!(log.revoke(&other.to_string(), false), "not_found");
}

#[test]
fn administrators_without_a_certificate_of_the_new_ca_are_removed_when_the_old_ca_ends() {
    let mut log = Log::new();
    log.issue("b", key(1), SOCKET).expect("the first");
    log.issue("anna", key(2), SOCKET).expect("the second");
    assert_eq!(log.apply(Command::CaIntroduce(vec![8])), CommandOutcome::Done);
    log.issue("", key(2), CertificateRequester::Admin(key(2))).expect("the old CA signs");
    log.apply(Command::CaAdvance { from: RotationStage::Introduced, force: true });
    log.issue("", key(1), CertificateRequester::Admin(key(1))).expect("the new CA signs");
    log.apply(Command::CaAdvance { from: RotationStage::Certifying, force: true });
    log.issue("carl", key(3), CertificateRequester::Admin(key(1))).expect("the new CA signs");
    assert_eq!(log.names(), ["b", "anna", "carl"], "both CAs are trusted");
    log.apply(Command::CaAdvance { from: RotationStage::Showing, force: true });
    assert_eq!(log.names(), ["b", "carl"]);
    assert!(log.last_event().2.ends_with("anna"), "{:?}", log.last_event());
}

#[test]
fn a_certificate_that_cannot_issue_others_does_not_count_as_an_administrator() {
    let mut log = Log::new();
    for (number, name, scope) in [(1, "anna", AdminScope::Admin), (2, "monitor", AdminScope::Read)]
    {
        log.apply(Command::AdminIssue {
            name: name.into(),
            key: key(number),
            by: SOCKET,
            scope: Some(scope),
        });
    }
    assert_eq!(log.admins().listed[1].scope, Some(AdminScope::Read));
    assert_eq!(
        [log.revoke("anna", false), log.revoke("monitor", false), log.revoke("anna", true)],
        ["invalid", "ok", "ok"]
    );
}
