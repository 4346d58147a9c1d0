//! An S3 server for tests, simulated by the Python library moto. The server accepts any access key,
//! but has the rules of Ceph and of Object Lock for headers (`scripts/cloud/buckets.py`).

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

const LIBRARY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/lib.sh");
/// A Python program that starts moto and prints moto's port. The program ends when its standard
/// input is closed.
const MOTO: &str = "
import logging, sys, threading
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server
from buckets import strict
logging.getLogger('werkzeug').setLevel(logging.ERROR)
server = make_server('127.0.0.1', 0, strict(DomainDispatcherApplication(create_backend_app)), threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.port, flush=True)
sys.stdin.read()
";

pub struct Storage {
    moto: Child,
    pub endpoint: String,
}

impl Storage {
    pub fn start() -> Storage {
        let start = [
            "-c",
            r#". "$0"; python=$(cloud_python); cd "$root/scripts/cloud"; exec "$python" -c "$1""#,
            LIBRARY,
            MOTO,
        ];
        let mut moto = Command::new("bash")
            .args(start)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("bash starts");
        let port = BufReader::new(moto.stdout.take().expect("it is piped"))
            .lines()
            .map_while(Result::ok)
            .next()
            .expect("moto starts");
        Storage { moto, endpoint: format!("http://127.0.0.1:{port}") }
    }

    /// Creates the bucket `copies`, and makes it accessible to everybody.
    pub fn make_bucket(&self) {
        let url = format!("{}/copies", self.endpoint);
        ureq::put(&url).send_empty().expect("moto makes the bucket");
        let policy = r#"{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "*"}]}"#;
        ureq::put(format!("{url}?policy")).send(policy).expect("moto takes the policy");
    }

    /// Returns an object of the bucket `copies`, or `None` if the object does not exist. If `key`
    /// is empty, returns the bucket's list of objects.
    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        let url = format!("{}/copies/{key}", self.endpoint);
        ureq::get(url.trim_end_matches('/'))
            .call()
            .and_then(|mut answer| answer.body_mut().read_to_vec())
            .ok()
    }

    pub fn put(&self, key: &str, content: &[u8]) {
        ureq::put(format!("{}/copies/{key}", self.endpoint))
            .send(content)
            .expect("moto stores the object");
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        // These calls fail if the process has already ended.
        let _ = self.moto.kill();
        let _ = self.moto.wait();
    }
}
