//! Tests that a page finds its files while tasks of two versions serve its route.

use super::{
    LONG, has,
    rig::{Rig, ask, get, number, read},
    task::Task,
};
use disco_model::network::route_options::RouteOptions;
use std::{
    io::Write as _, net::SocketAddr, net::TcpListener, sync::atomic::Ordering::SeqCst, thread,
};

const HOST: &str = "plain.example.org";

/// Each address is a task of another version. A visitor with the cookie of `at` stays with a task.
fn serve_versions(rig: &Rig, tasks: &[SocketAddr]) {
    rig.serve_with(tasks, |routes| {
        for route in routes {
            route.versions = Some(tasks.iter().map(number).zip(1..).collect());
            let options = RouteOptions { sticky: Some("task".into()), ..RouteOptions::default() };
            route.options = Some(options.into());
        }
    });
}

fn at(task: &Task) -> String {
    format!("Cookie: task={}\r\n", task.address.port())
}

fn file_of(task: &Task) -> String {
    format!("/only/{}", task.address.port())
}

#[test]
fn a_file_that_one_version_lacks_comes_from_the_other() {
    let rig = Rig::new();
    let (old, new) = (Task::start(LONG), Task::start(LONG));
    serve_versions(&rig, &[old.address, new.address]);
    let mut visitor = rig.plain();
    for (asked, owner) in [(&old, &new), (&new, &old)] {
        let request = get(&file_of(owner), HOST, &at(asked));
        let answer = ask(&mut visitor, &request);
        has(&answer, &["200 OK", &format!("port {}\n", owner.address.port())]);
        assert!(!answer.contains("set-cookie"), "the visitor stays with its task: {answer}");

        let mut other = rig.plain();
        other.write_all(request.replace("GET", "HEAD").as_bytes()).expect("the process reads");
        has(&read(&mut other, Some("\r\n\r\n")), &["200 OK"]);
    }
    has(&ask(&mut visitor, &get("/only/0", HOST, "")), &["HTTP/1.1 404", "none"]);
}

#[test]
fn no_other_request_is_repeated() {
    let rig = Rig::new();
    let (old, new) = (Task::start(LONG), Task::start(LONG));
    serve_versions(&rig, &[old.address, new.address]);
    let plain = get(&file_of(&new), HOST, &at(&old));
    let with_body = get(&file_of(&new), HOST, &(at(&old) + "Content-Length: 1\r\n")) + "x";
    for request in [plain.replace("GET", "POST"), plain.replace("GET", "DELETE"), with_body] {
        has(&ask(&mut rig.plain(), &request), &["HTTP/1.1 404"]);
    }
    assert_eq!(new.connections.load(SeqCst), 0);

    rig.serve(&[&old, &new]);
    let found = (0..4).filter(|_| ask(&mut rig.plain(), &plain).contains("200 OK"));
    assert!(found.count() < 4, "tasks of one version are not asked for each other");
}

#[test]
fn the_first_answer_counts_if_the_other_version_gives_none() {
    let rig = Rig::new();
    let old = Task::start(LONG);
    let broken = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
    serve_versions(&rig, &[old.address, broken.local_addr().expect("the socket is bound")]);
    thread::spawn(move || broken.incoming().for_each(drop));
    has(&ask(&mut rig.plain(), &get("/only/0", HOST, &at(&old))), &["HTTP/1.1 404", "none"]);
}
