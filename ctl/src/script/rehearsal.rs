//! Implements `disco plan` when there is no cluster yet: runs client.js, and records the requested steps instead of carrying them out.
//!
//! Nothing is changed. The script's questions are printed and answered with "no". The script functions `run` and `fetch` would have real
//! effects, so each call to them fails with an error that names the function.

use crate::{
    folder::context::Context,
    project::options::Options,
    provider::site_of,
    script::ops,
    terminal::{
        message::{Exit, Failure},
        out::Out,
        text::plain,
    },
};
use disco_script::{Arg, HostOps, Modules, ScriptError, ScriptHost, ScriptOptions};
use serde_json::{Value, json};
use std::{cell::RefCell, pin::Pin};

const FILE: &str = "client.js";
/// A placeholder address for the script, because there is no machine yet.
const NOWHERE: &str = "0.0.0.0";

#[derive(Default)]
struct Asked {
    /// The arguments of `start_instance`.
    wish: Value,
    /// The arguments of `set_key_pair`: the private and the public key.
    key_pair: Option<(String, String)>,
    nodes: u32,
}

struct Stand {
    asked: RefCell<Asked>,
    out: Out,
}

impl HostOps for Stand {
    fn call<'a>(&'a self, op: &'a str, args: Value) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        let mut asked = self.asked.borrow_mut();
        let answer = match op {
            "ask" => {
                self.out.say(format!(
                    "{} no (`disco plan` answers every question with no)",
                    plain(args["question"].as_str().unwrap_or_default())
                ));
                Value::Bool(false)
            }
            "cluster.healthy" => Value::Bool(false),
            "cluster.start_instance" => {
                asked.wish = args.clone();
                asked.nodes = asked.nodes.max(1);
                json!({ "id": "(new)", "address": NOWHERE, "private_address": NOWHERE, "state": "pending" })
            }
            "cluster.set_key_pair" => {
                let text = |name: &str| args[name].as_str().unwrap_or_default().to_owned();
                asked.key_pair = Some((text("private"), text("public")));
                Value::Null
            }
            "cluster.attach_ip" | "cluster.primary_ip" => NOWHERE.into(),
            "cluster.scale" => {
                asked.nodes = args["nodes"].as_u64().and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
                Value::Null
            }
            "cluster.nodes" | "cluster.services" => json!([]),
            _ => Value::Null,
        };
        Box::pin(std::future::ready(Ok(answer)))
    }

    fn console(&self, level: &str, text: &str) {
        ops::show(self.out, level, text);
    }
}

/// # Errors
/// client.js fails, or returns no cluster.
pub async fn run(context: &Context, out: Out) -> Result<Exit, Failure> {
    let failed = |e: ScriptError| Failure::negative("cannot plan").caused_by(&e);
    let stand = Stand { asked: RefCell::default(), out };
    let options = ScriptOptions { rehearsal: true, ..ScriptOptions::new(Modules::Folder(context.folder.clone())) };
    let mut host = ScriptHost::start(options).await.map_err(failed)?;
    host.load(FILE, &stand).await.map_err(failed)?;
    let value = host.call("init", Vec::new(), &stand).await.map_err(failed)?;
    let options =
        Options::read(&value).ok_or_else(|| Failure::negative("cannot plan").because("init() of client.js returned no cluster"))?;
    host.call("bootstrap", vec![Arg::Handle], &stand).await.map_err(failed)?;
    let asked = stand.asked.into_inner();
    let site = site_of(&options.provider)?;
    if !asked.wish.is_null() {
        for obstacle in site.obstacles(context, &asked.wish, asked.key_pair.as_ref()).await {
            out.say(format!("warning: `disco bootstrap` would stop: {}", obstacle.in_one_line()));
        }
    }
    if out.json {
        let nodes = asked.nodes;
        return out.document(&json!({ "cluster": options.name, "provider": options.provider, "nodes": nodes })).map(|()| Exit::Changes);
    }
    out.say(format!("there is no cluster yet; `disco bootstrap` would create `{}`:", plain(&options.name)));
    match site.bill(&asked.wish, asked.nodes) {
        Some(bill) => out.data(bill)?,
        None => out.data(format!("+ {} nodes on the {} provider, at no cost\n", asked.nodes, options.provider))?,
    }
    Ok(Exit::Changes)
}
