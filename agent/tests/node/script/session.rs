//! A fake host that answers the calls of scripts in these tests, and helpers that run scripts.

use std::{cell::RefCell, future::Future, path::PathBuf, pin::Pin};

use disco_script::{HostOps, Modules, ScriptError, ScriptHost, ScriptOptions};
use serde_json::{Value, json};

/// A host that answers calls at once and records them.
#[derive(Default)]
pub struct Session {
    pub asked: RefCell<Vec<(String, Value)>>,
    pub console: RefCell<Vec<String>>,
    /// Name of the leader, if there is one.
    pub leader: Option<&'static str>,
}

impl HostOps for Session {
    fn call<'a>(
        &'a self,
        op: &'a str,
        args: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        self.asked.borrow_mut().push((op.to_owned(), args));
        Box::pin(async move {
            match op {
                "cluster.healthy" => Ok(json!(false)),
                "cluster.start_instance" => Ok(
                    json!({ "id": "i-1", "address": "127.64.0.1:5080", "private_address": "127.64.0.1:5080", "state": "running" }),
                ),
                "cluster.attach_ip" => Ok(json!("127.64.0.1")),
                "cluster.nodes" => Ok(json!([{ "id": "n1", "name": "one" }])),
                "cluster.leader" => {
                    Ok(self.leader.map_or(Value::Null, |name| json!({ "id": "0a", "name": name })))
                }
                "cluster.never" => futures_lite::future::pending().await,
                "fetch.secrets" => Ok(json!({ "token": "hunter2\n" })),
                "ask" => Ok(json!(true)),
                "key.get" => Ok(json!("value")),
                "cluster.destroy" => Err("the cluster is locked".to_owned()),
                _ => Ok(Value::Null),
            }
        })
    }

    fn console(&self, level: &str, text: &str) {
        self.console.borrow_mut().push(format!("{level}: {text}"));
    }
}

impl Session {
    pub fn operations(&self) -> Vec<String> {
        self.asked.borrow().iter().map(|(op, _)| op.clone()).collect()
    }

    pub fn lines(&self) -> Vec<String> {
        self.console.borrow().clone()
    }
}

pub fn options(modules: Modules) -> ScriptOptions {
    ScriptOptions {
        exe: PathBuf::from(env!("CARGO_BIN_EXE_discod")),
        ..ScriptOptions::new(modules)
    }
}

pub fn memory(files: &[(&str, &str)]) -> Modules {
    Modules::Memory(
        files.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect(),
    )
}

/// Loads client.js and calls `bootstrap()`.
pub async fn bootstrap(options: ScriptOptions, session: &Session) -> Result<Value, ScriptError> {
    let mut host = ScriptHost::start(options).await?;
    host.load("client.js", session).await?;
    host.call("bootstrap", Vec::new(), session).await
}

/// Runs a client.js with this source. Returns the script's result or error message, together with
/// the host that recorded its calls.
pub fn seen(source: &str) -> (Result<Value, String>, Session) {
    let session = Session::default();
    let result = smol::block_on(bootstrap(options(memory(&[("client.js", source)])), &session));
    (result.map_err(|e| e.to_string()), session)
}

pub fn body(statements: &str) -> String {
    format!("export async function bootstrap() {{\n  {statements}\n}}\n")
}

#[track_caller]
pub fn returns(statements: &str) -> Value {
    seen(&body(statements)).0.expect("the process runs")
}

pub fn wait_until(condition: impl Fn() -> bool) {
    testkit::wait::eventually("the condition", condition);
}

/// Whether a process has ended. A zombie counts as ended.
pub fn is_dead(pid: u32) -> bool {
    disco_os::syscall::process_started(pid).is_none()
}

pub fn children(parent: u32) -> Vec<u32> {
    let is_child = |pid: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The name in parentheses is followed by the state and the parent's id (proc_pid_stat(5)).
        stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1)?.parse().ok())
            == Some(parent)
    };
    let pids = std::fs::read_dir("/proc")
        .expect("/proc can be read")
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok()?.parse().ok());
    pids.filter(is_child).collect()
}
