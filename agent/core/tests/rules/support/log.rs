//! A log of commands for tests of the replicated state.

pub use disco_core::logic::{
    state::{CommandOutcome, State},
    token,
};
pub use disco_model::{
    base::{
        ids::{ClusterId, NodeId, OperationId, RequestId},
        limits::{
            CLIENTS_MAX, CLIENTS_MAX_BEFORE, EVENT_TEXT_BYTES_MAX, EVENTS_KEPT, KV_BYTES_MAX,
            OLDER_EVENTS_KEPT, REFUSAL_TEXT_BYTES_MAX, TOKENS_MAX,
        },
    },
    cluster::{
        node::{NodeState, Role},
        settings::SettingsChange,
        token::JoinCredential,
    },
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode, Proposal},
    machines::instance::{EndReason, InstanceDesired, InstanceState},
    services::{
        service::{PortSpec, ServiceSpec, USER_NUMBERS},
        task::TaskState,
    },
};
pub use std::collections::BTreeMap;

pub const HOUR: u64 = 3_600_000;

pub struct Log {
    pub state: State,
    pub index: u64,
    pub stamp: u64,
}

pub fn joiner(id: u64) -> JoiningNode {
    JoiningNode {
        id: NodeId(id),
        name: format!("n{id}"),
        address: format!("127.0.0.{id}:5080"),
        public_key: vec![id as u8; 32],
        cpus: 1,
        memory: 1 << 30,
        labels: BTreeMap::new(),
        instance: None,
        feature_level: FEATURE_LEVEL_MAX,
    }
}

impl Log {
    pub fn new() -> Log {
        let mut first = joiner(1);
        first.instance = Some("i-1".into());
        Log {
            state: State::genesis(ClusterId(1), "c".into(), vec![9], first, 1_000),
            index: 1,
            stamp: 1_000,
        }
    }

    pub fn apply(&mut self, command: Command) -> CommandOutcome {
        self.apply_as(None, command)
    }

    pub fn apply_as(&mut self, request: Option<RequestId>, command: Command) -> CommandOutcome {
        self.index += 1;
        self.state
            .apply(
                self.index,
                1,
                Proposal {
                    stamp_ms: self.stamp,
                    term: 1,
                    request,
                    command,
                    fence: None,
                    author: None,
                },
            )
            .1
    }

    pub fn join(&mut self, token: &str, node: JoiningNode) -> CommandOutcome {
        self.apply(Command::Join {
            credential: JoinCredential::Token(token.into()),
            node: Box::new(node),
        })
    }

    pub fn token(&mut self, id: &str, ttl_ms: u64, uses: u32) -> CommandOutcome {
        self.apply(Command::TokenCreate {
            id: id.into(),
            hash: vec![1],
            role: Role::Manager,
            ttl_ms,
            uses,
            labels: None,
            key: None,
            opens_device_port: None,
        })
    }
}

pub fn code(outcome: &CommandOutcome) -> &'static str {
    match outcome {
        CommandOutcome::Refused { code, .. } => code,
        _ => "ok",
    }
}
