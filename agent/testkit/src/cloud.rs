//! Starts the test cloud of `scripts/cloud/up`: moto behind a proxy that can delay, lose and refuse
//! requests.
//!
//! Every crate that uses EC2 includes this file in its tests.

use sigv4_ec2::Credentials;
use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader},
    process::{Child, ChildStdin, Command, Stdio},
};

const UP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/cloud/up");

/// The test cloud. It ends when its standard input closes, so it also ends if this process is
/// killed.
pub struct Running {
    child: Child,
    input: Option<ChildStdin>,
    /// Addresses and keys, as in a shell's environment.
    pub variables: BTreeMap<String, String>,
}

impl Running {
    /// Runs `scripts/cloud/up` with these options, and waits until the cloud is ready.
    pub fn start(options: &[&str]) -> Running {
        Running::of(UP, options)
    }

    /// Like `start`, for the test cloud that stands in for Hetzner (`scripts/cloud/hetzner`).
    pub fn hetzner(options: &[&str]) -> Running {
        Running::of(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/cloud/hetzner"), options)
    }

    fn of(up: &str, options: &[&str]) -> Running {
        let mut command = Command::new(up);
        command.args(options).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {up}, which makes the test cloud: {error}"));
        let lines = BufReader::new(child.stdout.take().expect("the output is piped")).lines();
        let mut running = Running { input: child.stdin.take(), child, variables: BTreeMap::new() };
        for line in lines {
            let line = line.expect("the output is text");
            match line.split_once('=') {
                Some((name, value)) => {
                    drop(running.variables.insert(name.to_owned(), value.to_owned()))
                }
                None if line == "ready" => return running,
                None => {}
            }
        }
        let status = running.child.wait().expect("the process is a child of this process");
        panic!("the test cloud did not start: {up} ended with {status}; see its output above")
    }

    pub fn variable(&self, name: &str) -> &str {
        self.variables.get(name).unwrap_or_else(|| panic!("the test cloud did not print {name}"))
    }

    /// The keys of a user. `AWS` has the rights that a cluster needs (scripts/cloud/policy.json),
    /// `ADMIN` has all rights, and `NOBODY` has none.
    /// `PASSER` has the rights for a cluster whose IAM role was created by an administrator, and
    /// not by `disco`.
    pub fn credentials(&self, user: &str) -> Credentials {
        let variable = |name: &str| self.variable(&format!("{user}_{name}"));
        Credentials::new(variable("ACCESS_KEY_ID"), variable("SECRET_ACCESS_KEY"), None)
    }

    /// Sends a control request to the proxy (see scripts/cloud/proxy.py). Returns the answer.
    pub fn order(&self, method: &str, path: &str, body: &str) -> String {
        let url = format!("{}{path}", self.variable("CLOUD_ORDERS"));
        let answer = match method {
            "GET" => ureq::get(&url).call(),
            "DELETE" => ureq::delete(&url).call(),
            _ => ureq::post(&url).send(body),
        };
        let mut answer = answer.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
        answer.body_mut().with_config().limit(64 << 20).read_to_string().expect("the proxy answers")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.child.wait();
    }
}
