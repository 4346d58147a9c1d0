//! Tests the example `site` as its visitors see it: by name, by HTTPS, and from another network.
//!
//! The test cloud and the certificate authority (Pebble) run in their own network namespace, where
//! ports 80 and 443 are free. The visitor runs in a second network namespace, and a veth pair (a
//! virtual cable) connects the two. The function `road` stands in for the internet: it forwards the
//! visitor's connections to the cluster's public address.

use crate::on_aws::{
    SOON,
    cloud::{Cloud, Project},
};
use std::{
    fs, io,
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};
use testkit::pebble::{LONG_SECS, Pebble};

const INSIDE: &str = "DISCO_SITE_INSIDE";
const NAME: &str = "example.org";
/// The address of the cloud's end of the veth pair.
const CLOUD: &str = "10.99.0.1";

fn sh(script: &str, arguments: &[&str]) {
    let done = Command::new("sh")
        .args(["-ec", script, "sh"])
        .args(arguments)
        .stdin(Stdio::null())
        .status();
    assert!(done.expect("there is a shell").success(), "{script} {arguments:?}");
}

/// Returns whether this process runs in the cloud's network namespace. If it does not, the function
/// reruns the test in a child process inside a new namespace before returning, and panics if that
/// run fails.
fn inside() -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    // The namespace has no internet access, so install the test cloud's dependencies first.
    sh(
        "cd \"$1\"; bash -c '. ../lib.sh; cloud_python' >/dev/null; ./machine prepare",
        &[concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/cloud")],
    );
    let folder = tempfile::tempdir().expect("a temporary folder");
    let hosts = folder.path().join("hosts");
    fs::write(&hosts, format!("127.0.0.1 localhost\n{CLOUD} {NAME}\n")).expect("the disk works");
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        "--mount",
        "--kill-child",
        "sh",
        "-ec",
        "ip link set lo up; mount --bind \"$0\" /etc/hosts; exec \"$@\"",
    ]);
    command
        .arg(&hosts)
        .arg(std::env::current_exe().expect("Linux knows the path of this program"))
        .args([
            testkit::test_name!(the_example_site_shows_its_page_by_https_after_a_bootstrap),
            "--exact",
            "--nocapture",
        ]);
    let status = command.env(INSIDE, "1").status().expect("this test needs the program `unshare`");
    assert!(status.success(), "the test failed in its network namespace: {status}");
    false
}

/// A process in its own network namespace. A veth pair connects that namespace to the cloud's
/// namespace.
struct Visitor(Child);

impl Visitor {
    fn new() -> Visitor {
        let child = Command::new("unshare")
            .args(["--net", "sleep", "infinity"])
            .stdin(Stdio::null())
            .spawn();
        let visitor = Visitor(child.expect("this test needs the program `unshare`"));
        let script = "until [ \"$(readlink /proc/$1/ns/net)\" != \"$(readlink /proc/self/ns/net)\" ]; do sleep 0.01; done
            ip link add cloud type veth peer name visitor netns $1
            ip address add $2/24 dev cloud; ip link set cloud up
            nsenter -t $1 -n sh -ec 'ip address add 10.99.0.2/24 dev visitor; ip link set visitor up'";
        sh(script, &[&visitor.0.id().to_string(), CLOUD]);
        visitor
    }

    /// Fetches `url` from the visitor's namespace, trusting only certificates from `issuer`.
    /// Returns the page, or curl's error message.
    fn browse(&self, issuer: &Path, url: &str) -> String {
        let mut command = Command::new("nsenter");
        command
            .args([
                "-t",
                &self.0.id().to_string(),
                "-n",
                "curl",
                "-sS",
                "--noproxy",
                "*",
                "--max-time",
                "10",
                "--cacert",
            ])
            .arg(issuer);
        let output = command.arg(url).output().expect("this test needs the program `nsenter`");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }
}

impl Drop for Visitor {
    fn drop(&mut self) {
        // These calls fail if the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Forwards connections from `from` to `to`, for as long as the test runs.
fn road(from: SocketAddr, to: SocketAddr) {
    let copy = |mut from: TcpStream, mut to: TcpStream| {
        // A connection may end at any time.
        thread::spawn(move || {
            io::copy(&mut from, &mut to).and_then(|_| to.shutdown(Shutdown::Write))
        })
    };
    let listener = TcpListener::bind(from).expect("the address is free");
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(to) else { continue };
            copy(
                near.try_clone().expect("descriptors are free"),
                far.try_clone().expect("descriptors are free"),
            );
            copy(far, near);
        }
    });
}

#[test]
fn the_example_site_shows_its_page_by_https_after_a_bootstrap() {
    if !inside() {
        return;
    }
    let visitor = Visitor::new();
    let pebble = Pebble::start(LONG_SECS);
    let cloud = Cloud::start();
    let project = Project::of(&cloud, "site");
    let authority = serde_json::json!({ "url": Pebble::url(), "root": pebble.root });
    let script = project.read("cluster.js");
    project.write(
        "cluster.js",
        &script.replace("provider })", &format!("provider, certificates: {authority} }})")),
    );
    println!("{}", project.ok(&["bootstrap", "--yes"]));

    // A real user would now set the A record of the site's name. The test machines have no DNS
    // server, so write the address to their `/etc/hosts`.
    for instance in project.instances() {
        cloud.prints(&instance.id, &format!("echo {CLOUD} {NAME} >>/etc/hosts"));
    }
    let public = project.addresses().remove(0).public;
    for port in [80, 443] {
        road(
            SocketAddr::new(CLOUD.parse().expect("an address"), port),
            SocketAddr::new(public.into(), port),
        );
    }
    let issuer = project.disco_folder().join("issuer.pem");
    project.until("pebble answers", SOON, || {
        pebble.issuer().is_some_and(|root| fs::write(&issuer, root).is_ok())
    });
    // Request the page directly by HTTPS, and do not test the redirect from HTTP. All machines
    // listen on 127.0.0.1, so ports 80 and 443 can end up on different nodes. The node on port 80
    // would then redirect to a port other than 443.
    let mut seen = String::new();
    project.until("the page appears by HTTPS", SOON, || {
        seen = visitor.browse(&issuer, &format!("https://{NAME}/"));
        seen.starts_with("<h1>Hello from ")
    });
    println!("{seen}");
    project.ok(&["destroy", "--yes"]);
}
