//! Tests that the cluster posts notices about its problems to an external web server, even if its
//! leader is killed meanwhile.

use crate::live_services::signal;
use serde_json::Value;
use std::{
    io::Write as _,
    net::TcpListener,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};
use testkit::{
    http::read_request,
    project::{Project, kill},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(60);

/// A web server that receives notices, and answers the first one with an error.
#[derive(Clone)]
struct Receiver {
    url: String,
    bodies: Arc<Mutex<Vec<Value>>>,
}

impl Receiver {
    fn start() -> Receiver {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let url = format!("http://{}/secret", listener.local_addr().expect("it is bound"));
        let receiver = Receiver { url, bodies: Arc::default() };
        let bodies = receiver.bodies.clone();
        // The thread ends with this test program.
        thread::spawn(move || {
            for (number, stream) in listener.incoming().enumerate() {
                let mut stream = stream.expect("a client connects");
                let body = read_request(&stream).expect("the request is complete").body;
                let status = if number == 0 { "503 Service Unavailable" } else { "200 OK" };
                if number > 0 {
                    bodies
                        .lock()
                        .expect("no test has panicked")
                        .push(serde_json::from_slice(&body).expect("the body is JSON"));
                }
                write!(
                    stream,
                    "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                )
                .expect("the client reads");
            }
        });
        receiver
    }

    fn received(&self) -> Vec<Value> {
        self.bodies.lock().expect("no test has panicked").clone()
    }

    /// Counts how often the received notices mention the problem `about` in the given list, which
    /// is `begun` or `ended`.
    fn count(&self, list: &str, about: &str) -> usize {
        let is_it = |problem: &&Value| problem["about"] == about;
        self.received()
            .iter()
            .flat_map(|body| {
                body[list].as_array().expect("a list").iter().filter(is_it).collect::<Vec<_>>()
            })
            .count()
    }
}

fn script(url: &str, services: &str) -> String {
    format!("export async function init() {{
  return new Cluster({{ name: 'example', provider: await LocalProvider.init({{ name: 'l' }}), notify: '{url}' }});
}}
export function configure(cluster) {{ {services} }}\n")
}

#[test]
fn a_problem_and_its_end_are_posted_once_although_the_leader_is_killed_before_each() {
    const ABOUT: &str = "service huge tasks";
    let project = Project::new();
    let receiver = Receiver::start();
    project.write("cluster.js", &script(&receiver.url, ""));
    project.ok(&["bootstrap", "--yes"]);
    wait_until(SOON, "the first notice", || !receiver.received().is_empty(), || project.tell());
    let first = receiver.received().remove(0);
    assert_eq!(first["cluster"], "example");
    assert_eq!(first["text"], first["content"]);
    assert!(
        !project.tell().contains("secret"),
        "the notification URL must not appear in any output"
    );

    let kill_leader = || {
        let leader = project.leader_instance().expect("the cluster has a leader");
        kill(project.pid(&leader).expect("the leader runs"));
    };
    // Cause a problem: this service needs more memory than any node has.
    project.write(
        "cluster.js",
        &script(
            &receiver.url,
            "cluster.service('huge', { command: ['/bin/true'], memory: '900GiB' })",
        ),
    );
    project.ok(&["apply", "--yes", "--no-wait"]);
    kill_leader();
    wait_until(
        SOON,
        "a notice of the problem",
        || receiver.count("begun", ABOUT) == 1,
        || project.tell(),
    );
    // The cluster records a notice as delivered only after the receiver has answered.
    let recorded = || {
        project.status().is_some_and(|status| {
            status["problems"].as_array().is_some_and(|problems| problems.len() == 1)
        })
    };
    wait_until(SOON, "only this problem", recorded, || project.tell());

    // If the first victim were still down, the next kill would take the majority.
    wait_until(
        SOON,
        "three managers",
        || project.ready_managers() == 3 && project.running().len() == 3,
        || project.tell(),
    );
    project.write("cluster.js", &script(&receiver.url, ""));
    project.ok(&["apply", "--yes", "--no-wait"]);
    kill_leader();
    wait_until(
        SOON,
        "a notice of its end",
        || receiver.count("ended", ABOUT) == 1,
        || project.tell(),
    );
    assert_eq!(receiver.count("begun", ABOUT), 1, "{:#?}", receiver.received());
}

#[test]
fn a_manager_posts_that_it_has_no_leader() {
    let project = Project::new();
    let receiver = Receiver::start();
    project.write("cluster.js", &script(&receiver.url, ""));
    project.ok(&["bootstrap", "--yes"]);
    project.wait_for_managers(3, SOON);
    wait_until(SOON, "the first notice", || !receiver.received().is_empty(), || project.tell());
    let majority: Vec<u32> = project.running().into_iter().map(|(_, pid)| pid).take(2).collect();
    let is_posted = |list: &str| {
        (1..=3).any(|node| receiver.count(list, &format!("node n{node} leaderless")) == 1)
    };
    let received = || format!("{:#?}", receiver.received());

    majority.iter().for_each(|pid| signal(*pid, "-STOP"));
    wait_until(SOON, "a notice of the outage", || is_posted("begun"), received);
    assert!(
        received().contains("has no leader: no majority of the 3 managers: waiting for"),
        "{}",
        received()
    );
    majority.iter().for_each(|pid| signal(*pid, "-CONT"));
    wait_until(SOON, "a notice of its end", || is_posted("ended"), received);
}
