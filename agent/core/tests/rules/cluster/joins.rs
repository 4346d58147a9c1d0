//! Tests the rules of the replicated state for tokens, joins, launches and limits, command by
//! command.

use crate::support::log::*;

#[test]
fn a_token_admits_one_key_for_each_use_and_accepts_retries_until_the_node_is_ready() {
    let mut log = Log::new();
    log.token("t", HOUR, 1);
    let first = log.join("t", joiner(2));
    assert!(matches!(first, CommandOutcome::Joined { .. }));
    assert_eq!(
        log.join("t", joiner(2)),
        first,
        "a joining node that got no answer may repeat its request"
    );
    assert_eq!(code(&log.join("t", joiner(3))), "token_used");

    log.apply(Command::NodeState {
        node: NodeId(2),
        state: NodeState::Ready,
        reason: String::new(),
    });
    assert_eq!(
        code(&log.join("t", joiner(2))),
        "taken",
        "once the node is ready, no other node can join as this node"
    );
    let mut thief = joiner(2);
    thief.public_key = vec![77; 32];
    assert_eq!(code(&log.join("t", thief)), "taken");
}

#[test]
fn expired_revoked_and_unknown_tokens_are_refused() {
    let mut log = Log::new();
    log.token("short", 10, 5);
    log.token("gone", HOUR, 5);
    log.apply(Command::TokenRevoke("gone".into()));
    log.stamp += 11;
    for (token, expected) in
        [("short", "token_expired"), ("gone", "token_unknown"), ("other", "token_unknown")]
    {
        assert_eq!(code(&log.join(token, joiner(2))), expected, "{token}");
    }
    assert_eq!(log.state.nodes.servers_and_devices().len(), 1);
}

#[test]
fn a_removed_node_and_invalid_joiners_are_refused() {
    let mut log = Log::new();
    log.token("t", HOUR, 9);
    log.join("t", joiner(2));
    log.apply(Command::NodeRemove(NodeId(2)));
    assert_eq!(code(&log.join("t", joiner(2))), "removed");

    type Damage = fn(&mut JoiningNode);
    let cases: [(&str, Damage); 4] = [
        ("invalid", |j| j.public_key = vec![1; 31]),
        ("invalid", |j| j.address = "nowhere".into()),
        ("invalid", |j| j.name = "x".repeat(65)),
        ("too_old", |j| j.feature_level = 0),
    ];
    for (expected, damage) in cases {
        let mut node = joiner(3);
        damage(&mut node);
        assert_eq!(code(&log.join("t", node)), expected);
    }
    assert_eq!(log.state.tokens["t"].uses_left, 8, "a refused join does not use up the token");
}

#[test]
fn a_token_of_an_earlier_build_stays_valid_after_the_upgrade_without_its_hash() {
    let mut log = Log::new();
    log.state.feature_level = None;
    let create = |secret: &str| Command::TokenCreate {
        id: secret.into(),
        hash: token::sha256(secret.as_bytes()),
        role: Role::Worker,
        ttl_ms: HOUR,
        uses: 1,
        labels: None,
        key: None,
        opens_device_port: None,
    };
    let known = |log: &Log, secret: &str| {
        log.state.token_by_key(&token::key_of(secret)).map(|record| record.id.clone())
    };
    log.apply(create("before"));
    let record = log.state.tokens["before"].clone();
    assert_eq!(
        (record.hash, record.key),
        (token::sha256(b"before"), None),
        "an earlier build must be able to read the token"
    );
    assert_eq!(known(&log, "before").as_deref(), Some("before"));
    log.apply(Command::FeatureLevelRaise(disco_core::logic::levels::TOKEN_KEYS));
    // The leader proposed this token before the feature level rose, but its log entry follows the
    // entry that raised the feature level.
    log.apply(create("late"));
    for id in ["before", "late"] {
        assert_eq!(known(&log, id).as_deref(), Some(id));
        assert!(
            log.state.tokens[id].hash.is_empty(),
            "the hash is deleted, because it would reveal the token's key"
        );
    }
    assert_eq!(known(&log, "other"), None);
}

#[test]
fn a_leaders_report_that_a_node_is_alive_does_not_end_draining() {
    let mut log = Log::new();
    log.token("t", HOUR, 1);
    log.join("t", joiner(2));
    let node = NodeId(2);
    // The user might start or stop draining the node just before the leader reports that the node
    // is alive, which makes the report outdated. In both cases below, the user's request decides
    // the node's state.
    for (drain, seen, comes_to) in [
        (true, NodeState::Ready, NodeState::Draining),
        (false, NodeState::Draining, NodeState::Ready),
    ] {
        log.apply(Command::NodeState {
            node,
            state: NodeState::Lost,
            reason: "silent for 6.0 s".into(),
        });
        log.apply(Command::NodeDrain { node, drain });
        assert_eq!(log.state.nodes[&node].state, NodeState::Lost);
        log.apply(Command::NodeState { node, state: seen, reason: "heard again".into() });
        assert_eq!(log.state.nodes[&node].state, comes_to);
    }
}

#[test]
fn launches_stop_at_their_limits() {
    let mut log = Log::new();
    log.apply(Command::Configure(SettingsChange {
        max_nodes: Some(3),
        max_launches_per_hour: Some(4),
        ..SettingsChange::default()
    }));
    let launch = |log: &mut Log| {
        let ordinal = log.state.next_ordinal;
        let outcome = log.apply(Command::Launch { ordinal, parameters: BTreeMap::new() });
        (code(&outcome), OperationId { cluster: ClusterId(1), epoch: 0, index: log.index })
    };
    let (first, operation) = launch(&mut log);
    assert_eq!(first, "ok");
    assert_eq!(launch(&mut log).0, "ok");
    assert_eq!(launch(&mut log).0, "limit", "max_nodes");

    let ended = |operation| Command::InstanceSeen {
        operation,
        id: None,
        address: String::new(),
        state: InstanceState::Terminated,
        problem: String::new(),
    };
    log.apply(ended(operation));
    let (third, operation) = launch(&mut log);
    assert_eq!(third, "ok");
    log.apply(ended(operation));
    let (fourth, operation) = launch(&mut log);
    assert_eq!(fourth, "ok");
    log.apply(ended(operation));
    assert_eq!(launch(&mut log).0, "limit", "max_launches_per_hour");
    log.stamp += HOUR + 1;
    assert_eq!(launch(&mut log).0, "ok");
    log.apply(Command::Destroy);
    assert_eq!(launch(&mut log).0, "limit", "destroying");
}

/// Launches one more instance, and returns its operation.
fn launch(log: &mut Log) -> OperationId {
    let ordinal = log.state.next_ordinal;
    assert_eq!(
        log.apply(Command::Launch { ordinal, parameters: BTreeMap::new() }),
        CommandOutcome::Done
    );
    OperationId { cluster: ClusterId(1), epoch: 0, index: log.index }
}

fn refused(operation: OperationId) -> Command {
    let problem = "the limit of vCPUs is reached".to_owned();
    Command::InstanceSeen {
        operation,
        id: None,
        address: String::new(),
        state: InstanceState::Failed,
        problem,
    }
}

#[test]
fn refused_launches_do_not_count_against_the_hourly_limit_and_are_reported_once() {
    let mut log = Log::new();
    for _ in 0..3 * log.state.settings.max_launches_per_hour {
        let operation = launch(&mut log);
        log.apply(refused(operation));
    }
    assert!(log.state.launches.is_empty());
    let failure_events =
        |log: &Log| log.state.events.iter().filter(|event| event.name == "instance.failed").count();
    assert_eq!(failure_events(&log), 1);

    // Until an upgrade is finished, all members treat a refused launch as older releases do.
    log.state.feature_level = None;
    let operation = launch(&mut log);
    log.apply(refused(operation));
    assert_eq!((log.state.launches.len(), failure_events(&log)), (1, 2));
}

#[test]
fn a_machine_ends_only_if_the_reason_still_holds_when_the_entry_is_carried_out() {
    let mut log = Log::new();
    let operation = launch(&mut log);
    let end = |log: &mut Log, why| code(&log.apply(Command::InstanceEnd { operation, why }));
    log.apply(Command::Scale(2));
    assert_eq!(
        end(&mut log, EndReason::TooMany),
        "stale",
        "the machine is no longer surplus: two nodes are wanted now"
    );
    log.apply(Command::Join {
        credential: JoinCredential::Launch(operation),
        node: Box::new(joiner(2)),
    });
    assert_eq!(end(&mut log, EndReason::NeverJoined), "stale");
    log.apply(Command::NodeState {
        node: NodeId(2),
        state: NodeState::Ready,
        reason: String::new(),
    });
    assert_eq!(
        end(&mut log, EndReason::Lost),
        "stale",
        "the machine must stay, because its node has returned"
    );
    log.apply(Command::Scale(1));
    assert_eq!(end(&mut log, EndReason::TooMany), "ok");
    assert_eq!(log.state.instances[&operation].desired, InstanceDesired::Terminated);
    let event = log.state.events.back().expect("there is an event");
    assert_eq!(
        (event.name.as_str(), event.text.as_str()),
        ("instance.ending", "2 machines are more than the 1 wanted")
    );
}

#[test]
fn a_joining_node_gets_the_labels_of_its_token_and_can_only_add_others() {
    let mut log = Log::new();
    let labels = |pairs: &[(&str, &str)]| {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect::<BTreeMap<_, _>>()
    };
    let token_labels =
        BTreeMap::from([("disk".to_owned(), Some("ssd".to_owned())), ("zone".to_owned(), None)]);
    let token = |id: &str, labels| Command::TokenCreate {
        id: id.into(),
        hash: vec![1],
        role: Role::Worker,
        ttl_ms: HOUR,
        uses: 9,
        labels,
        key: None,
        opens_device_port: None,
    };
    assert_eq!(
        (token("t", Some(token_labels.clone())).feature_level(), token("t", None).feature_level()),
        (6, 1),
        "an older build cannot restrict labels"
    );
    log.apply(token("bounded", Some(token_labels)));
    log.apply(token("any", None));
    let mut join = |id: u64, token: &str, own: &[(&str, &str)]| {
        let outcome = log.join(
            token,
            JoiningNode { labels: labels(own), instance: Some("i-1".into()), ..joiner(id) },
        );
        let node = log.state.nodes.get(&NodeId(id));
        assert!(
            node.is_none_or(|node| node.instance.is_none()),
            "only a launch token proves on which machine a node runs"
        );
        node.map(|node| node.labels.clone()).ok_or(outcome)
    };
    assert_eq!(join(2, "bounded", &[]), Ok(labels(&[("disk", "ssd")])));
    assert_eq!(
        join(3, "bounded", &[("zone", "a"), ("disk", "ssd")]),
        Ok(labels(&[("disk", "ssd"), ("zone", "a")]))
    );
    assert_eq!(join(4, "any", &[("vault", "yes")]), Ok(labels(&[("vault", "yes")])));
    for wrong in [("vault", "yes"), ("disk", "hdd")] {
        let Err(CommandOutcome::Refused { code: "invalid", why, .. }) =
            join(5, "bounded", &[wrong])
        else {
            panic!("{wrong:?}")
        };
        assert!(why.contains(&format!("--labels {}={}", wrong.0, wrong.1)), "{why}");
    }
    assert_eq!(
        log.state.tokens["bounded"].uses_left, 7,
        "a refused join does not use up the token"
    );
}

#[test]
fn a_launch_token_is_for_one_node_and_ends_with_its_instance() {
    let mut log = Log::new();
    log.apply(Command::Launch { ordinal: 2, parameters: BTreeMap::new() });
    let operation = OperationId { cluster: ClusterId(1), epoch: 0, index: log.index };
    let join = |log: &mut Log, id| {
        let outcome = log.apply(Command::Join {
            credential: JoinCredential::Launch(operation),
            node: Box::new(joiner(id)),
        });
        code(&outcome)
    };
    assert_eq!(join(&mut log, 2), "ok");
    assert_eq!(join(&mut log, 2), "ok", "the same node may repeat its request");
    assert_eq!(join(&mut log, 3), "token_used");
    log.apply(Command::InstanceSeen {
        operation,
        id: Some("i-2".into()),
        address: "a:1".into(),
        state: InstanceState::Running,
        problem: String::new(),
    });
    assert_eq!(
        log.state.nodes[&NodeId(2)].instance.as_deref(),
        Some("i-2"),
        "the id is recorded although the node joined first"
    );

    log.apply(Command::Launch { ordinal: 3, parameters: BTreeMap::new() });
    let operation = OperationId { cluster: ClusterId(1), epoch: 0, index: log.index };
    log.apply(Command::InstanceSet { id: "launch-3".into(), desired: InstanceDesired::Terminated });
    let outcome = log.apply(Command::Join {
        credential: JoinCredential::Launch(operation),
        node: Box::new(joiner(4)),
    });
    assert_eq!(code(&outcome), "token_expired");
}

#[test]
fn a_retried_request_changes_nothing_and_gets_the_first_answer() {
    let mut log = Log::new();
    let first = RequestId { client: 5, sequence: 1 };
    let id = Some(first);
    log.apply_as(id, Command::KvSet { key: "k".into(), value: vec![1] });
    log.apply(Command::KvSet { key: "k".into(), value: vec![2] });
    assert_eq!(
        log.apply_as(id, Command::KvSet { key: "k".into(), value: vec![1] }),
        CommandOutcome::Done
    );
    assert_eq!(log.state.kv["k"].value, vec![2]);

    let others = |log: &mut Log| {
        let write = |client| {
            log.apply_as(Some(RequestId { client, sequence: 1 }), Command::KvDelete("none".into()))
        };
        (10..10 + CLIENTS_MAX as u64).map(write).filter(|outcome| code(outcome) == "busy").count()
    };
    assert_eq!(others(&mut log), 1, "only the last client must be refused for lack of room");
    assert_eq!(
        log.apply_as(id, Command::KvSet { key: "k".into(), value: vec![1] }),
        CommandOutcome::Done
    );
    assert_eq!(log.state.kv["k"].value, vec![2], "a retry must not apply the write again");

    log.apply(Command::ClientsForget(log.index));
    assert_eq!(log.state.clients.len(), 0);

    // Until an upgrade is finished, all members forget clients as older releases do.
    log.state.feature_level = None;
    log.apply_as(id, Command::KvDelete("none".into()));
    assert_eq!(others(&mut log), 0);
    assert!(
        log.state.clients.answer(first).is_none(),
        "the client that has been silent the longest must be forgotten"
    );
    assert_eq!(log.state.clients.len(), CLIENTS_MAX_BEFORE);
}

#[test]
fn an_expired_token_stays_expired_when_time_goes_back() {
    let mut log = Log::new();
    let day = 24 * HOUR;
    log.stamp = 400 * day;
    log.token("old", HOUR, 9);
    log.token("long", 600 * day, 9);
    log.stamp += 300 * day;
    log.token("new", HOUR, 9);
    log.apply(Command::NodeState {
        node: NodeId(1),
        state: NodeState::Lost,
        reason: "silent".into(),
    });
    log.stamp += HOUR / 2;
    log.apply(Command::ClockSetBack(400 * day + HOUR / 2));

    log.stamp = 400 * day + HOUR / 2;
    assert_eq!(log.state.stamp_ms, log.stamp);
    assert_eq!(
        log.state.nodes[&NodeId(1)].since_ms,
        400 * day,
        "the node must still appear to have been lost half an hour ago"
    );
    assert_eq!(code(&log.join("old", joiner(2))), "token_expired");
    assert_eq!(
        log.state.tokens["long"].expires_ms,
        1000 * day,
        "the token keeps its full lifetime"
    );
    assert_eq!(code(&log.join("new", joiner(3))), "ok");
    log.stamp += HOUR / 2;
    assert_eq!(
        code(&log.join("new", joiner(4))),
        "token_expired",
        "the token had only half an hour left, so it must have expired"
    );

    let before = log.state.clone();
    log.apply(Command::ClockSetBack(log.stamp + HOUR));
    assert_eq!(log.state, before, "the command cannot set the time forward");
}

#[test]
fn data_that_users_can_add_is_limited() {
    let mut log = Log::new();
    let value = vec![0; 60_000];
    let refused = (0..100)
        .map(|n| log.apply(Command::KvSet { key: format!("k{n}"), value: value.clone() }))
        .filter(|o| code(o) == "limit")
        .count();
    assert!(refused > 0 && log.state.kv_bytes as usize <= KV_BYTES_MAX);
    let bytes: usize = log.state.kv.iter().map(|(k, r)| k.len() + r.value.len()).sum();
    assert_eq!(log.state.kv_bytes as usize, bytes);
    for n in 0..100 {
        log.apply(Command::KvDelete(format!("k{n}")));
    }
    assert_eq!(log.state.kv_bytes, 0);

    let live = (0..TOKENS_MAX + 5)
        .map(|n| log.token(&format!("t{n}"), HOUR, 1))
        .filter(|o| code(o) == "limit")
        .count();
    assert_eq!((live, log.state.tokens.len()), (5, TOKENS_MAX));
    log.stamp += HOUR + 1;
    assert_eq!(code(&log.token("fresh", HOUR, 1)), "ok", "a new token replaces an expired one");

    for n in 1..=3 * EVENTS_KEPT as u32 {
        log.apply(Command::Scale(1 + n % 2));
    }
    assert_eq!(log.state.events.len(), EVENTS_KEPT + OLDER_EVENTS_KEPT);
}

#[test]
fn a_stored_answer_has_a_limited_length_and_lifetime() {
    let mut log = Log::new();
    let id = RequestId { client: 7, sequence: 1 };
    let asked = Command::InstanceSet { id: "i".repeat(300_000), desired: InstanceDesired::Stopped };
    let before = log.state.encode().len();
    let first = log.apply_as(Some(id), asked.clone());
    let CommandOutcome::Refused { code: "not_found", why, .. } = &first else {
        panic!("expected `not_found`")
    };
    assert_eq!(why.len(), REFUSAL_TEXT_BYTES_MAX);
    assert!(log.state.encode().len() < before + 2 * REFUSAL_TEXT_BYTES_MAX);
    assert_eq!(
        crate::codes::refusal(log.apply_as(Some(id), asked)),
        ("not_found", why.clone()),
        "a retry gets the same answer"
    );
}

#[test]
fn the_state_keeps_only_what_it_needs_of_a_report_about_a_task() {
    let mut log = Log::new();
    let spec = ServiceSpec {
        command: vec!["a".into()],
        ports: vec![PortSpec { port: 80, public: None, udp: false, at: None, scope: None }],
        ..ServiceSpec::default()
    };
    log.apply(Command::NodeState {
        node: NodeId(1),
        state: NodeState::Ready,
        reason: String::new(),
    });
    log.apply(Command::ServiceSet { name: "web".into(), spec: Box::new(spec) });
    let version = log.state.services["web"].version;
    assert_eq!(
        code(&log.apply(Command::TaskPlace { service: "web".into(), version, node: NodeId(1) })),
        "ok"
    );
    let mut seen =
        log.state.tasks.values().next().expect("a task was just placed").last_report.clone();
    (seen.state, seen.error) = (TaskState::Running, "e".repeat(100_000));
    seen.ports = (1..=60_000).map(|port| (port, port)).collect();
    let node = NodeId(1);
    assert_eq!(log.state.changed_task_reports(node, std::slice::from_ref(&seen)).len(), 1);
    log.apply(Command::TaskSeen { node, tasks: vec![seen.clone()] });
    let kept = &log.state.tasks[&seen.number].last_report;
    assert_eq!(
        (kept.ports.clone(), kept.error.len()),
        (BTreeMap::from([(80, 80)]), EVENT_TEXT_BYTES_MAX)
    );
    assert_eq!(log.state.changed_task_reports(node, &[seen]), [], "a repeated report is not news");
}

#[test]
fn launch_parameters_are_stored_with_each_launch() {
    let mut log = Log::new();
    let image = |image: &str| BTreeMap::from([("image".to_owned(), image.to_owned())]);
    let set = |launch| Command::Configure(SettingsChange { launch, ..SettingsChange::default() });
    assert_eq!(
        (set(Some(image("a"))).feature_level(), set(None).feature_level()),
        (4, 1),
        "an older build would launch a different machine"
    );
    log.apply(set(Some(image("a"))));
    log.apply(Command::Launch { ordinal: 2, parameters: log.state.launch.clone() });
    log.apply(set(Some(image("b"))));
    log.apply(set(None));
    assert_eq!(log.state.launch, image("b"));
    let launched = log.state.instances.values().find(|i| i.ordinal == 2).expect("just launched");
    assert_eq!(
        launched.parameters,
        image("a"),
        "every leader repeats the launch with the same parameters"
    );
    assert_eq!(State::decode(&log.state.encode()).as_ref(), Ok(&log.state));
}

#[test]
fn a_state_survives_encoding_and_decoding() {
    let mut log = Log::new();
    log.token("t", HOUR, 2);
    log.join("t", joiner(2));
    log.apply_as(
        Some(RequestId { client: 1, sequence: 1 }),
        Command::KvSet { key: "k".into(), value: vec![1, 2, 3] },
    );
    log.apply(Command::Launch { ordinal: 2, parameters: BTreeMap::new() });
    let again = State::decode(&log.state.encode()).expect("the state decodes its own bytes");
    assert_eq!(again, log.state);
    assert_eq!(again.digest(), log.state.digest());
    for cut in [0, 1, 10] {
        assert!(State::decode(&log.state.encode()[..cut]).is_err());
    }
}

#[test]
fn each_service_has_a_user_of_its_own_and_keeps_it() {
    let mut log = Log::new();
    let spec = || Box::new(ServiceSpec { command: vec!["a".into()], ..ServiceSpec::default() });
    let set = |log: &mut Log, name: &str| {
        assert_eq!(
            log.apply(Command::ServiceSet { name: name.into(), spec: spec() }),
            CommandOutcome::Done
        )
    };
    ["web", "db"].into_iter().for_each(|name| set(&mut log, name));
    let web = log.state.user_of("web").expect("the service has a user");
    let db = log.state.user_of("db").expect("the service has a user");
    assert!(web != db && USER_NUMBERS.contains(&web) && USER_NUMBERS.contains(&db), "{web} {db}");
    log.apply(Command::ServiceRemove("web".into()));
    set(&mut log, "api");
    set(&mut log, "web");
    assert_eq!(log.state.user_of("web"), Some(web), "the service gets its user back");
    assert!(![web, db].contains(&log.state.user_of("api").expect("the service has a user")));
    // Create and remove many services. The state forgets the users of old services, but must never
    // give two services the same user. With the smaller capacity of feature level 7, it takes less
    // time to get there.
    log.state.feature_level = Some(7);
    for number in 0..1024 {
        let name = format!("s{number}");
        set(&mut log, &name);
        let user = log.state.user_of(&name).expect("the service has a user");
        assert!(![web, db].contains(&user), "{name}");
        log.apply(Command::ServiceRemove(name));
    }
    assert_eq!((log.state.user_of("web"), log.state.user_of("s0")), (Some(web), None));
}

#[test]
fn services_of_an_earlier_release_get_their_users_when_the_upgrade_is_finished() {
    let mut log = Log::new();
    log.state.feature_level = Some(6);
    let spec = ServiceSpec { command: vec!["a".into()], ..ServiceSpec::default() };
    log.apply(Command::ServiceSet { name: "web".into(), spec: Box::new(spec) });
    assert_eq!(log.state.user_of("web"), None, "the earlier release has no per-service users");
    log.apply(Command::FeatureLevelRaise(7));
    assert!(log.state.user_of("web").is_some());
}
