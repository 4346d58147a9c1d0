//! Tests `disco metrics --health` on a real cluster. The test uses curl as the client, so that
//! client and server share no code.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::{Child, Command, Stdio},
    time::Duration,
};
use testkit::{project::Project, wait::wait_until};

const SERVING: Option<u8> = Some(1);
const NOT_SERVING: Option<u8> = Some(2);
const SERVICE_UNKNOWN: Option<u8> = Some(3);

/// A process that is killed when this value is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn call(address: &str, method: &str, service: &str) -> Process {
    let mut curl = Command::new("curl");
    curl.args([
        "-sN",
        "--noproxy",
        "*",
        "-m",
        "300",
        "--http2-prior-knowledge",
        "-H",
        "content-type: application/grpc",
        "--data-binary",
        "@-",
    ]);
    curl.arg(format!("http://{address}/grpc.health.v1.Health/{method}"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut call = Process(curl.spawn().expect("curl is installed"));
    // Encode the request by hand: the five bytes of the gRPC header, then protobuf field 1 (its
    // tag, its length and the service's name).
    let length = u8::try_from(service.len()).expect("the name is short");
    let request = [&[0, 0, 0, 0, length + 2, 0x0a, length], service.as_bytes()].concat();
    call.0.stdin.take().expect("it is a pipe").write_all(&request).expect("curl reads the request");
    call
}

/// Returns the status in the call's next message, or `None` if the call has ended.
fn next(call: &mut Process) -> Option<u8> {
    let mut header = [0; 5];
    let answer = call.0.stdout.as_mut()?;
    answer.read_exact(&mut header).ok()?;
    let mut message = vec![0; header[4].into()];
    answer.read_exact(&mut message).ok()?;
    Some(message.pop().unwrap_or_default())
}

#[test]
fn grpc_health_checks_follow_the_cluster_and_its_services() {
    let project = Project::new();
    project.ok(&["bootstrap", "--yes"]);
    let mut server = Process(
        project
            .command(&["metrics", "--health", "127.0.0.1:0"])
            .stderr(Stdio::piped())
            .spawn()
            .expect("disco starts"),
    );
    let mut line = String::new();
    BufReader::new(server.0.stderr.as_mut().expect("it is a pipe"))
        .read_line(&mut line)
        .expect("disco prints its address");
    let address = line.split([' ', ';']).find(|word| word.starts_with("127.")).expect(&line);
    let check = |service| next(&mut call(address, "Check", service));
    let becomes = |service, status| {
        wait_until(
            Duration::from_secs(30),
            "the status",
            || check(service) == status,
            || project.tell(),
        )
    };

    becomes("", SERVING);
    assert_eq!(
        (check("other"), next(&mut call(address, "Watch", "other"))),
        (None, SERVICE_UNKNOWN)
    );
    let mut watch = call(address, "Watch", "hello");
    assert_eq!(next(&mut watch), SERVING);
    project.ok(&["service", "scale", "hello", "0"]);
    assert_eq!(next(&mut watch), NOT_SERVING);
    project.ok(&["destroy", "--yes"]);
    becomes("", NOT_SERVING);
}
