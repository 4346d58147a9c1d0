//! Carries out the operations that a running client.js requests, such as `cluster.scale`, `key.get`
//! and `ask`.

use crate::{
    cluster::client::mismatched,
    folder::{machine::Machine, modules},
    project::{Project, options::Options, steps},
    render::json,
    script::{console::show, machine_choice::MachineChoice},
    terminal::{
        compact,
        message::{Failure, FailureContext as _},
        out::Out,
        prompt::ask,
        text::plain,
    },
};
use disco_script::HostOps;
use proto::v1::{self, project_read::Query, project_write::Change, read_reply};
use serde_json::Value;
use smol::lock::Mutex;
use std::{cell::RefCell, pin::Pin};

pub struct Ops {
    /// Locked during each step: a script may start several steps at once, but they must run one
    /// after the other.
    project: Mutex<Project>,
    out: Out,
    yes: bool,
    /// Whether this is the client.js that Disco has generated for the node on this machine. Compact
    /// output shows its log lines only as passing steps.
    is_generated: bool,
    /// The last failure with all its causes. The script gets only one line of it.
    failure: RefCell<Option<Failure>>,
    pub machine_choice: MachineChoice,
}

impl Ops {
    /// Creates the handler for the operations that client.js requests on `project`. `yes` is the
    /// flag `--yes`, which answers all questions.
    pub fn new(project: Project, yes: bool) -> Ops {
        let local_node_folder =
            Machine::of_user().ok().and_then(|machine| machine.folder.canonicalize().ok());
        let is_generated = local_node_folder.as_ref() == Some(&project.context.folder);
        Ops {
            is_generated,
            out: project.out,
            project: Mutex::new(project),
            yes,
            failure: RefCell::new(None),
            machine_choice: MachineChoice::default(),
        }
    }

    pub async fn project(&self) -> smol::lock::MutexGuard<'_, Project> {
        self.project.lock().await
    }

    pub fn into_project(self) -> Project {
        self.project.into_inner()
    }

    pub fn take_failure(&self) -> Option<Failure> {
        self.failure.take()
    }

    /// Carries out one operation `op` that client.js requests, like `cluster.scale`, and returns
    /// its result for the script. All operations except `ask` name their cluster in
    /// `args["cluster"]`, which must be the cluster of this project folder.
    async fn answer(&self, op: &str, args: &Value) -> Result<Value, Failure> {
        if op == "ask" {
            let question = args["question"].as_str().unwrap_or_default();
            let answer = ask(self.out, self.yes, question).await?;
            self.machine_choice.record_answer(&plain(question), answer);
            return Ok(answer.into());
        }

        let mut project = self.project.lock().await;
        let options = Options::read(&args["cluster"])
            .ok_or_else(|| Failure::error(format!("`{op}` was called without a cluster")))?;
        if let Some(existing) = project.settled.as_ref().filter(|s| s.cluster.name != options.name)
        {
            return Err(Failure::error(format!(
                "this folder's cluster is `{}`, not `{}`",
                existing.cluster.name, options.name
            )));
        }

        match op {
            "cluster.healthy" => Ok(steps::healthy(&mut project).await?.into()),
            "cluster.start_instance" => {
                let instance = project.backend()?.start_instance(&mut project, args).await?;
                self.machine_choice.apply(&mut project, args).await?;
                Ok(instance)
            }
            "cluster.attach_ip" => project.backend()?.attach_ip(&mut project).map(Value::from),
            "cluster.primary_ip" => project.backend()?.primary_ip(&mut project).map(Value::from),
            "cluster.set_key_pair" => {
                let text = |name: &str| args[name].as_str().unwrap_or_default();
                project
                    .backend()?
                    .set_key_pair(&mut project, text("private"), text("public"))
                    .await
                    .map(|()| Value::Null)
            }
            "cluster.ssh_install" => {
                project.backend()?.ssh_install(&mut project).await.map(|()| Value::Null)
            }
            "cluster.join" => {
                project.progress.line(
                    "join: nodes join by themselves; `await cluster.scale(n)` adds them and waits \
                     for them",
                );
                Ok(Value::Null)
            }
            "cluster.scale" => {
                let nodes = args["nodes"].as_u64().and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
                self.machine_choice.apply_skipped(&mut project).await?;
                steps::scale(&mut project, &options, nodes, self.yes).await.map(|()| Value::Null)
            }
            "cluster.destroy" => steps::destroy(&mut project).await.map(|_| Value::Null),
            "cluster.nodes" => Ok(json::nodes(&status(&mut project).await?).into()),
            "cluster.leader" => Ok(json::leader(&status(&mut project).await?)),
            "cluster.services" => {
                let project_name = modules::project(&project.context)?;
                Ok(json::services_of(&status(&mut project).await?, &project_name).into())
            }
            "cluster.usage" => {
                let project_name = modules::project(&project.context)?;
                let client = project.cluster_client()?;
                proto::wire::usage::of_project(&project_name, async || client.usage().await)
                    .await
                    .context("cannot measure the usage")
            }
            "key.get" | "key.set" | "key.delete" => key(&mut project, op, args).await,
            other => Err(Failure::error(format!("`{other}` does not work in client.js"))),
        }
    }
}

impl HostOps for Ops {
    fn call<'a>(
        &'a self,
        op: &'a str,
        args: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        Box::pin(async move {
            self.answer(op, &args).await.map_err(|failure| {
                let line = failure.in_one_line();
                self.failure.replace(Some(failure));
                line
            })
        })
    }

    fn console(&self, level: &str, text: &str) {
        if self.is_generated && level == "log" {
            compact::step(text, |text| show(self.out, level, text));
        } else {
            show(self.out, level, text);
        }
    }
}

async fn status(project: &mut Project) -> Result<v1::Status, Failure> {
    project.cluster_client()?.status(false).await.context("cannot read the cluster's status")
}

/// Carries out `key.get`, `key.set` or `key.delete` for client.js, on this project's key-value
/// store in the cluster. Returns the value for `key.get`, or null if the key is missing or the
/// operation is a write.
async fn key(project: &mut Project, op: &str, args: &Value) -> Result<Value, Failure> {
    let key = args["key"].as_str().unwrap_or_default().to_owned();
    let project_name = modules::project(&project.context)?;
    let client = project.cluster_client()?;
    let write_result = match op {
        "key.get" => {
            let error_context = format!("cannot read key `{key}`");
            let query = Query::KvGet(v1::KvGet { key });
            let answer =
                client.look_up(false, &project_name, query).await.context(&error_context)?;
            let read_reply::Result::KvValue(entry) = answer else {
                return Err(mismatched().failure(error_context));
            };
            let text = entry.value.map(String::from_utf8).transpose().map_err(|_| {
                Failure::negative(error_context).because("its value is not UTF-8 text")
            })?;
            return Ok(text.into());
        }
        "key.set" => {
            let value = args["value"].as_str().unwrap_or_default().as_bytes().to_vec();
            client.change(&project_name, Change::KvSet(v1::KvSet { key: key.clone(), value })).await
        }
        _ => {
            client.change(&project_name, Change::KvDelete(v1::KvDelete { key: key.clone() })).await
        }
    };
    write_result.map(|_| Value::Null).with_context(|| format!("cannot change key `{key}`"))
}
