//! Renders the cluster's answers: as tables for people, and as JSON for programs. The current time
//! and the colour setting are arguments, so that tests always get the same text.

pub mod devices;
pub mod json;
pub mod losses;
pub mod metrics;
pub mod old_processes;
pub mod plan;
pub mod previews;
pub mod projects;
pub mod public;
pub mod restart_advice;
pub mod services;
pub mod status;
pub mod volumes;

#[cfg(test)]
pub mod samples {
    use disco_model::services::condition::{Cause, Condition, Reason};
    use proto::v1;

    /// A service at version 2 with tasks on node n1. `tasks`: the state and the version of each
    /// task, and whether it is wanted.
    pub fn service(
        name: &str,
        desired: u32,
        roll: &str,
        tasks: &[(&str, u64, bool)],
    ) -> v1::Service {
        let task = |(number, (state, version, wanted)): (u32, &(&str, u64, bool))| v1::Task {
            id: format!("{name}.{number}"),
            node: format!("{:016x}", 1),
            state: (*state).into(),
            address: "127.80.3.1".into(),
            ports: [(80, 41_000 + number)].into(),
            version: *version,
            pid: 4_000 + number,
            wanted: *wanted,
            healthy: Some(["running", "exited"].contains(state)),
            ..Default::default()
        };
        let running =
            tasks.iter().filter(|(state, _, wanted)| *state == "running" && *wanted).count();
        let service = v1::Service {
            name: name.into(),
            desired,
            running: running.try_into().expect("a test has few tasks"),
            healthy: running.try_into().expect("a test has few tasks"),
            version: 2,
            project_version: Some(2),
            tasks: (1..).zip(tasks).map(task).collect(),
            roll: roll.into(),
            command: ["serve", "--port", "80"].map(String::from).into(),
            ..Default::default()
        };
        let cause = |reason| Cause { service: name.into(), reason, message: String::new() };
        let current = service.tasks.iter().filter(|task| task.wanted && task.healthy());
        let condition = match roll {
            "stopped" => Condition::Failed(cause(Reason::UpdateStopped)),
            "done" if current.count() == desired as usize => Condition::Ready,
            _ => Condition::Progressing(cause(Reason::Starting)),
        };
        v1::Service { condition: Some(condition.into()), ..service }
    }

    pub fn certificate(state: &str, until_ms: Option<u64>, problem: &str) -> v1::Certificate {
        v1::Certificate {
            name: "example.org".into(),
            state: state.into(),
            until_ms,
            problem: problem.into(),
        }
    }

    /// A small cluster with a lost node, for tests.
    pub fn status() -> v1::Status {
        let node = |n: u64, state: &str| v1::Node {
            id: format!("{n:016x}"),
            name: format!("n{n}"),
            address: format!("127.80.3.{n}:5080"),
            role: "manager".into(),
            state: state.into(),
            leader: n == 1,
            cpus: 2,
            memory: 1 << 30,
            instance: Some(format!("i-{n}")),
            member: n,
            joined_ms: 1_000 * n,
            since_ms: if state == "lost" { 50_000 } else { 0 },
            reason: if state == "lost" { "silent for 5 s".into() } else { String::new() },
            ..Default::default()
        };
        v1::Status {
            cluster: "lab".into(),
            cluster_id: "00000000000000ff".into(),
            leader: Some(format!("{:016x}", 1)),
            desired_nodes: 3,
            managers: 3,
            nodes: vec![node(1, "ready"), node(2, "lost")],
            instances: vec![v1::Instance {
                id: "i-2".into(),
                address: "127.80.3.2".into(),
                private_address: "127.80.3.2".into(),
                state: "stopped".into(),
                desired: "running".into(),
                node: format!("{:016x}", 2),
                problem: "no\x1b[31m space".into(),
            }],
            events: vec![v1::Event {
                id: 9,
                at_ms: 50_000,
                name: "node.lost".into(),
                subject: "n2".into(),
                text: "silent for 5 s".into(),
                ..Default::default()
            }],
            term: 4,
            problems: vec!["node n2 is lost: silent for 5 s".into()],
            answered_by: format!("{:016x}", 1),
            voters: vec![1, 2],
            learners: vec![],
            ..Default::default()
        }
    }
}
