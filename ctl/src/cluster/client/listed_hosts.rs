//! The servers that the folder's hosts.js lists now, which may be newer than all in `.disco/`.

use crate::{folder::context::Context, install::ssh_config::HostConfig};
use disco_model::cluster::node::PORT;
use disco_script::{HostOps, Modules, ScriptHost, ScriptOptions};
use serde_json::Value;
use std::{fs, path::Path, pin::Pin, time::Duration};

const ENTRY: &str = "client.js";
const READER: &str = "import { hosts } from './hosts.js'; export function list() { return hosts; }";
const SCRIPT_MAX: Duration = Duration::from_secs(5);

/// The `host:port` of their nodes. Empty if the list cannot be read: `disco bootstrap` says why.
pub async fn addresses(context: &Context) -> Vec<String> {
    // A login that was issued through a control.sock does not know the provider.
    if context.remote_cluster().is_none_or(|cluster| cluster.is_elsewhere()) {
        return Vec::new();
    }
    let folder = context.folder.clone();
    // A script's future is not `Send`, and those of the client must be.
    smol::unblock(move || {
        let hosts = smol::block_on(hosts(&folder)).unwrap_or_default();
        Vec::from_iter(hosts.as_array().into_iter().flatten().filter_map(address_of))
    })
    .await
}

pub fn node_address(host: &str) -> String {
    if host.contains(':') { format!("[{host}]:{PORT}") } else { format!("{host}:{PORT}") }
}

fn address_of(host: &Value) -> Option<String> {
    let name = host["address"].as_str()?;
    let config = HostConfig::of(name, host["user"].as_str(), None);
    Some(node_address(config.as_ref().map_or(name, |config| config.host.as_str())))
}

/// Those that client.js gives to its provider. A further project has no client.js, and that of CI
/// may lack a variable: then those that hosts.js exports.
async fn hosts(folder: &Path) -> Option<Value> {
    if folder.join(ENTRY).exists()
        && let Some(cluster) = evaluate(Modules::Folder(folder.to_owned()), "init").await
    {
        return Some(cluster["provider"]["hosts"].clone());
    }
    let list = fs::read_to_string(folder.join("hosts.js")).ok()?;
    let files = [("hosts.js".to_owned(), list), (ENTRY.to_owned(), READER.to_owned())];
    evaluate(Modules::Memory(files.into()), "list").await
}

async fn evaluate(modules: Modules, function: &str) -> Option<Value> {
    let options = ScriptOptions { rehearsal: true, ..ScriptOptions::new(modules) };
    let call = async {
        let mut script = ScriptHost::start(options).await.ok()?;
        script.load(ENTRY, &NoEffects).await.ok()?;
        script.call(function, Vec::new(), &NoEffects).await.ok()
    };
    proto::with_timeout(SCRIPT_MAX, call).await?
}

struct NoEffects;

impl HostOps for NoEffects {
    fn call<'a>(
        &'a self,
        _op: &'a str,
        _args: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        Box::pin(std::future::ready(Ok(Value::Null)))
    }

    fn console(&self, _level: &str, _text: &str) {}
}
