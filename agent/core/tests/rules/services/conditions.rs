//! Tests the one answer to "does this service run as declared?".

use super::start_order::{after, ends, job};
use crate::{
    support::cluster::{Cluster, container, spec},
    volumes::placement::with,
};
use disco_model::{
    base::ids::NodeId,
    cluster::condition::NodeCondition,
    command::{Command, FEATURE_LEVEL_MAX, ProjectChange},
    network::public::{PublicName, PublicSpec},
    projects::project::ProjectName,
    services::{
        health::WaitCondition,
        service::{PortSpec, RestartPolicy, ServiceSpec},
        service_record::Rollout,
        task::{ProcessExit, TaskState},
    },
};

/// Like `blocked db crashing`. Also checks that a service in trouble leaves no clean status.
fn told(cluster: &Cluster, service: &str) -> String {
    let condition = cluster.condition(service);
    assert!(
        condition.blocking_cause().is_none() || !cluster.problems().is_empty(),
        "{condition:?}"
    );
    let phase = condition.phase().as_str();
    match condition.cause() {
        Some(cause) => format!("{phase} {} {}", cause.service, cause.reason.as_str()),
        None => phase.into(),
    }
}

fn pass(cluster: &mut Cluster, seconds: u64) {
    cluster.plan();
    cluster.plan();
    cluster.advance(seconds * 1_000);
    cluster.plan();
    cluster.plan();
}

fn change(cluster: &mut Cluster, change: fn(Vec<String>) -> ProjectChange, service: &str) {
    cluster.apply(Command::within(ProjectName::FIRST, change(vec![service.into()])));
}

fn end_job(cluster: &mut Cluster, code: i32) {
    let state = if code == 0 { TaskState::Exited } else { TaskState::Failed };
    ends(cluster, cluster.newest("migrate").number, ProcessExit::Code(code), state);
    pass(cluster, 0);
}

/// The job `migrate` runs, `web` waits for its end, and `proxy` for `web`.
fn migrating() -> Cluster {
    let mut cluster = Cluster::new(1);
    let mut web = after("web", 1, "migrate", WaitCondition::Done);
    web.update.deadline_ms = 900_000;
    cluster.set("migrate", job("one"));
    cluster.set("web", web);
    cluster.run("proxy", after("proxy", 1, "web", WaitCondition::Healthy));
    cluster
}

#[test]
fn a_job_is_ready_when_it_has_ended_with_0_and_those_that_wait_have_its_reason() {
    let mut cluster = migrating();
    pass(&mut cluster, 800);
    for service in ["migrate", "web", "proxy"] {
        assert_eq!(told(&cluster, service), "progressing migrate job_runs");
    }
    assert!(cluster.state.events.iter().all(|event| event.name != "service.healthy"));
    pass(&mut cluster, 101);
    assert_eq!(told(&cluster, "migrate"), "failed migrate job_runs");
    end_job(&mut cluster, 0);
    assert_eq!(told(&cluster, "migrate"), "ready");
    assert_eq!(told(&cluster, "proxy"), "progressing web starting");
}

#[test]
fn a_job_that_fails_late_blocks_the_others_even_after_a_stop_until_it_is_tried_again() {
    let mut cluster = migrating();
    end_job(&mut cluster, 1);
    assert_eq!(told(&cluster, "migrate"), "failed migrate update_stopped");
    change(&mut cluster, ProjectChange::ServicesStop, "web");
    assert_eq!(told(&cluster, "web"), "stopped");
    change(&mut cluster, ProjectChange::ServicesStart, "web");
    assert_eq!(told(&cluster, "web"), "blocked migrate update_stopped");
    cluster.apply(Command::ServiceRestart("migrate".into()));
    pass(&mut cluster, 0);
    assert_eq!(told(&cluster, "web"), "progressing migrate starting");
}

#[test]
fn the_earlier_version_of_a_failed_job_does_not_run_again() {
    let mut cluster = migrating();
    end_job(&mut cluster, 0);
    cluster.run("migrate", job("two"));
    end_job(&mut cluster, 1);
    assert_eq!(cluster.tasks("migrate"), ["1:two"]);
}

#[test]
fn a_service_that_keeps_ending_has_failed_and_heals_by_itself_even_after_a_failed_retry() {
    let mut cluster = Cluster::new(1);
    let crash = |cluster: &mut Cluster, restarts| {
        cluster.report(cluster.newest("web").number, TaskState::Starting, restarts, "exit code 1");
        pass(cluster, 0);
        told(cluster, "web")
    };
    cluster.run("web", spec("a", 1));
    assert_eq!(crash(&mut cluster, 1), "progressing web starting");
    assert_eq!(crash(&mut cluster, 5), "failed web crashing");
    change(&mut cluster, ProjectChange::ServicesStop, "web");
    assert_eq!((told(&cluster, "web"), cluster.problems()), ("stopped".into(), vec![]));
    change(&mut cluster, ProjectChange::ServicesStart, "web");
    cluster.apply(Command::ServiceRestart("web".into()));
    pass(&mut cluster, 0);
    assert_eq!(crash(&mut cluster, 5), "failed web update_stopped");
    cluster.settle();
    assert_eq!((told(&cluster, "web"), cluster.problems()), ("ready".into(), vec![]));
}

#[test]
fn no_service_is_progressing_for_longer_than_its_deadline() {
    let mut cluster = Cluster::new(1);
    cluster.run("db", spec("db", 1));
    cluster.report(cluster.newest("db").number, TaskState::Starting, 0, "");
    pass(&mut cluster, 299);
    assert_eq!(told(&cluster, "db"), "progressing db starting");
    pass(&mut cluster, 60);
    assert_eq!(told(&cluster, "db"), "failed db starting");
}

#[test]
fn after_a_power_cut_a_service_is_ready_only_when_its_node_says_so() {
    let mut cluster = Cluster::new(2);
    cluster.run("web", spec("a", 2));
    cluster.change_leader(0);
    assert_eq!(told(&cluster, "web"), "progressing web starting");
    cluster.advance(1);
    let task = cluster.newest("web");
    for (reports, expected) in
        [(vec![], "progressing web starting"), (vec![task.last_report], "ready")]
    {
        cluster.observed.unconfirmed.record_reports(
            &cluster.state,
            task.node,
            &reports,
            cluster.now.mono,
        );
        assert_eq!(told(&cluster, "web"), expected);
    }
}

#[test]
fn a_task_that_crashes_after_each_short_run_is_not_ready_in_between() {
    let mut cluster = Cluster::new(1);
    let crash_after = |cluster: &mut Cluster, seconds| {
        pass(cluster, seconds);
        let task = cluster.newest("web");
        for (state, error) in [(TaskState::Starting, "exit code 1"), (TaskState::Running, "")] {
            cluster.report(task.number, state, task.last_report.restarts + 1, error);
            cluster.plan();
        }
        cluster.condition("web").phase().as_str()
    };
    cluster.run("web", spec("a", 1));
    assert_eq!([3_600; 6].map(|seconds| crash_after(&mut cluster, seconds)), ["ready"; 6]);
    assert_eq!(
        [3; 5].map(|seconds| crash_after(&mut cluster, seconds)),
        ["ready", "progressing", "progressing", "progressing", "failed"]
    );
    cluster.apply(Command::ServiceRestart("web".into()));
    cluster.settle();
    assert_eq!(told(&cluster, "web"), "progressing web crashing");
    pass(&mut cluster, 8);
    assert_eq!(told(&cluster, "web"), "ready");
}

#[test]
fn an_obstacle_that_lasts_blocks_the_service() {
    let secret = Some([("KEY".into(), "api".into())].into());
    for (web, reason) in [
        (ServiceSpec { memory: Some(1 << 50), ..spec("b", 1) }, "unplaced"),
        (ServiceSpec { env_secrets: secret, ..spec("b", 1) }, "secret_missing"),
        (after("b", 1, "db", WaitCondition::Healthy), "dependency_idle"),
    ] {
        let mut cluster = Cluster::new(1);
        cluster.run("db", spec("db", 0));
        cluster.run("web", spec("a", 1));
        cluster.set("web", web);
        pass(&mut cluster, 4);
        assert_eq!(told(&cluster, "web"), format!("progressing web {reason}"));
        pass(&mut cluster, 1);
        assert_eq!(told(&cluster, "web"), format!("blocked web {reason}"));
    }
}

/// Lets time pass without a plan, as when the leader waits for a slow disk. No node is asked about
/// host paths meanwhile, and earlier answers expire.
fn pass_without_answers(cluster: &mut Cluster, seconds: u64) {
    cluster.observed.watch(&cluster.state, cluster.now.mono);
    cluster.advance(seconds * 1_000);
}

#[test]
fn a_slow_check_of_bind_mounts_does_not_block_the_service() {
    let mut cluster = Cluster::new(2);
    cluster.files.extend([(1, "/photos"), (2, "/photos")]);
    cluster.set("web", with("a", &["/photos"]));
    for seconds in [3, 3, 20] {
        pass_without_answers(&mut cluster, seconds);
        assert_eq!(told(&cluster, "web"), "progressing web queued");
    }
    cluster.settle();
    assert_eq!(told(&cluster, "web"), "ready");
}

#[test]
fn a_service_with_bind_mounts_is_still_blocked_by_a_lack_of_memory() {
    let mut cluster = Cluster::new(2);
    cluster.set("web", ServiceSpec { memory: Some(1 << 50), ..with("a", &["/photos"]) });
    pass(&mut cluster, 4);
    // The leader repeats its check every two seconds while the task has no node.
    for _ in 0..10 {
        pass(&mut cluster, 1);
        assert_eq!(told(&cluster, "web"), "blocked web unplaced");
        assert!(cluster.unplaced()["web"][0].contains("unreserved memory"));
    }
}

#[test]
fn a_blocked_service_gets_its_whole_deadline_once_memory_is_freed() {
    let mut cluster = Cluster::new(2);
    let memory = cluster.state.nodes[&NodeId(1)].memory;
    let large = ServiceSpec { memory: Some(memory / 3 * 2), ..spec("a", 1) };
    cluster.run("db", large.clone());
    cluster.run("web", large);
    cluster.lose(cluster.newest("web").node);
    pass(&mut cluster, 3_600);
    assert_eq!(told(&cluster, "web"), "blocked web node_lost");
    assert!(cluster.problems().concat().contains("unreserved memory"));

    cluster.apply(Command::ServiceRemove("db".into()));
    pass(&mut cluster, 1);
    assert_eq!(told(&cluster, "web"), "progressing web ending");
    cluster.run_orders();
    pass(&mut cluster, 290);
    assert_eq!(told(&cluster, "web"), "progressing web starting");
    pass(&mut cluster, 60);
    assert_eq!(told(&cluster, "web"), "failed web starting");
}

#[test]
fn a_site_is_blocked_while_no_node_can_open_the_port_for_clients() {
    let mut cluster = Cluster::new(2);
    let public = PublicSpec { names: vec![PublicName::of_nodes()], ..PublicSpec::default() };
    cluster.run("web", ServiceSpec { public: Some(public.into()), ..published("a", 80) });
    for (node, expected) in [(1, "ready"), (2, "blocked web ingress_closed")] {
        let closed = vec![NodeCondition::PortClosed("cannot open port 80".into())];
        cluster.observed.conditions.set(NodeId(node), closed, cluster.now.mono);
        pass(&mut cluster, 5);
        assert_eq!(told(&cluster, "web"), expected);
    }
}

fn published(program: &str, port: u16) -> ServiceSpec {
    let port = PortSpec { port, public: Some(8081), udp: false, at: None, scope: None };
    ServiceSpec { ports: vec![port], ..container(program, 1) }
}

fn listen(cluster: &mut Cluster, ports: &[u16]) {
    cluster.report_change(cluster.newest("web").number, |seen| {
        seen.state = TaskState::Running;
        seen.listening = Some(ports.to_vec());
    });
    cluster.plan();
}

/// The old task has listened as in `before`, and is gone. The new one runs, and listens nowhere.
fn updated(before: &[&[u16]], port: u16) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.run("web", published("a", 80));
    for ports in before {
        listen(&mut cluster, ports);
    }
    cluster.set("web", published("b", port));
    cluster.plan();
    cluster.run_orders();
    pass(&mut cluster, 0);
    assert_eq!(cluster.tasks("web"), ["1:b"]);
    listen(&mut cluster, &[]);
    cluster
}

#[test]
fn a_new_task_must_listen_where_its_predecessor_did() {
    for port in [80, 8080] {
        let mut cluster = updated(&[&[80]], port);
        assert_eq!(told(&cluster, "web"), "progressing web not_listening");
        assert!(cluster.problems()[0].contains("`disco service accept web`"));
        listen(&mut cluster, &[port]);
        assert_eq!(told(&cluster, "web"), "ready");
    }
    assert_eq!(told(&updated(&[&[]], 80), "web"), "ready", "it has never listened");
    assert_eq!(told(&updated(&[&[80], &[]], 80), "web"), "ready", "it has closed the port itself");
}

#[test]
fn an_update_is_not_complete_while_the_ports_of_its_task_are_unknown() {
    let mut cluster = updated(&[&[80]], 80);
    cluster.report_change(cluster.newest("web").number, |seen| seen.listening = None);
    cluster.plan();
    assert_eq!(told(&cluster, "web"), "progressing web not_listening");
}

#[test]
fn a_port_that_stays_closed_stops_the_update_until_a_person_accepts_it() {
    let mut cluster = updated(&[&[80]], 80);
    pass(&mut cluster, 301);
    assert_eq!(told(&cluster, "web"), "failed web update_stopped");
    assert!(cluster.problems()[0].ends_with("`disco service accept web`"));
    change(&mut cluster, ProjectChange::ServicesAccept, "web");
    cluster.plan();
    assert_eq!((&cluster.service("web").rollout, cluster.problems()), (&Rollout::Done, vec![]));
    assert_eq!(told(&cluster, "web"), "ready");
}

/// A Compose service without `restart`.
fn without_restart(program: &str) -> ServiceSpec {
    let mut spec = container(program, 1);
    (spec.restart.policy, spec.restart.is_auto) = (RestartPolicy::OnFailure, Some(true));
    spec
}

/// The restart policy in the order for the service's newest task.
fn ordered_policy(cluster: &Cluster, service: &str) -> &'static str {
    let task = cluster.newest(service);
    let orders = cluster.state.orders_of(task.node);
    let order = orders.iter().find(|order| order.number == task.number).expect("it has an order");
    match order.spec.restart.policy {
        RestartPolicy::Never => "never",
        _ => order.spec.restart.policy_name(),
    }
}

#[test]
fn a_failed_job_without_restart_is_a_problem_and_runs_on_no_other_node() {
    let mut cluster = Cluster::new(3);
    cluster.run("mailing", without_restart("send"));
    assert_eq!((ordered_policy(&cluster, "mailing"), cluster.problems()), ("auto", vec![]));

    let task = cluster.newest("mailing");
    cluster.report(task.number, TaskState::Failed, 0, "exit code 1");
    assert_eq!(ordered_policy(&cluster, "mailing"), "never", "a reboot does not start it");
    let problems = cluster.problems().join("\n");
    assert!(problems.contains("exit code 1") && problems.contains("`restart: unless-stopped`"));
    cluster.lose(task.node);
    pass(&mut cluster, 3_600);
    assert_eq!(cluster.newest("mailing").number, task.number);
}

#[test]
fn servers_and_workers_without_restart_come_back() {
    let mut cluster = Cluster::new(1);
    let port = PortSpec { port: 80, public: None, udp: false, at: None, scope: None };
    cluster.run("server", ServiceSpec { ports: vec![port], ..without_restart("serve") });
    cluster.run("awaited", without_restart("wait"));
    cluster.run("app", after("app", 1, "awaited", WaitCondition::Started));

    // What a task has shown outlasts an update.
    cluster.run("worker", without_restart("one"));
    cluster.report_change(cluster.newest("worker").number, |it| it.is_long_running = Some(true));
    cluster.run("worker", without_restart("two"));
    for service in ["server", "awaited", "worker"] {
        assert_eq!(ordered_policy(&cluster, service), "on-failure", "{service}");
    }
}

#[test]
fn a_service_that_runs_at_the_upgrade_comes_back_but_a_finished_job_does_not() {
    let mut cluster = Cluster::new(1);
    cluster.state.feature_level = Some(13);
    cluster.run("worker", job("work"));
    cluster.run("mailing", job("send"));
    let mailing = cluster.newest("mailing").number;
    ends(&mut cluster, mailing, ProcessExit::Code(0), TaskState::Exited);
    cluster.apply(Command::FeatureLevelRaise(FEATURE_LEVEL_MAX));

    for (service, policy) in [("worker", "on-failure"), ("mailing", "auto")] {
        cluster.run(service, without_restart("two"));
        assert_eq!(ordered_policy(&cluster, service), policy, "{service}");
    }
}
