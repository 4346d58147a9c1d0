//! Calls a cloud's API through a provider script, a JavaScript file in the user's project. The API
//! token comes from an environment variable, and is never stored in the project folder.
//!
//! `.disco/script.json` (a `CloudRecord`) has a copy of the script, so that `disco destroy` works
//! whatever has happened to the project's files.

use crate::{
    folder::context::Context,
    project::options::Options,
    terminal::{message::Failure, text::plain},
};
use disco_model::{
    base::ids::ClusterId,
    machines::instance::InstanceObservation,
    network::open_port::{OpenPort, PortRange},
};
use disco_provider::{
    Provider as _,
    script::{FIREWALL, FunctionError, ScriptProvider},
};
use disco_script::{ProviderModule, ProviderScript, read_file, resolve};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::PathBuf,
    sync::Arc,
};

pub const FILE: &str = "script.json";
/// The size limit for a provider script. The cluster receives the script in a secret, which must
/// also fit the JSON escapes, the options and the API token.
const SCRIPT_BYTES_MAX: usize = 48 * 1024;
const SSH: u16 = 22;

/// The options of `ScriptProvider.init({…})`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScriptOptions {
    pub module: String,
    pub token_variable: Option<String>,
    pub allow: Vec<String>,
    pub options: Value,
}

/// The content of [`FILE`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudRecord {
    pub given: ScriptOptions,
    /// The text of the script.
    pub text: String,
    /// The path of the private key and the text of the public key, from `set_key_pair`.
    pub key: Option<(PathBuf, String)>,
    /// The user to log in as on the first machine.
    pub user: String,
    /// What a machine cost a month when the cluster was made, and the currency.
    pub price: Option<(f64, String)>,
    /// The parameters of all launches; empty until `set_up` has ended.
    pub parameters: BTreeMap<String, String>,
    /// The private and the public host key in the first machine's user data; `None` once that key
    /// has been replaced.
    pub host_key: Option<(String, String)>,
    /// The host keys that `disco` accepts from the first machine.
    pub pinned: Vec<String>,
    /// The id of the first machine.
    pub first: Option<String>,
    /// A launch of the first machine was sent, and neither a refusal nor a machine has been seen
    /// since.
    pub is_launching: bool,
    /// The ranges that may reach the nodes' port.
    pub callers: Vec<String>,
    /// Whether `callers` may also reach port 22. This is set before the port is opened, and cleared
    /// after it is closed, so that a later run closes the port after an interruption.
    pub has_ssh: bool,
    /// Whether everybody may reach the nodes' port, because the cluster has devices.
    pub is_open_to_devices: bool,
    /// The ports that are open to everybody, each with whether it is for UDP.
    pub ports: Vec<(u16, bool)>,
    /// `disco destroy` has ended every machine.
    pub ended: bool,
    /// The provider's options and the arguments of `start_instance()` from which the launch
    /// settings were derived. `None` before the first setup, or if an earlier release has written
    /// the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked: Option<Value>,
}

impl CloudRecord {
    pub fn read(context: &Context) -> Result<CloudRecord, Failure> {
        Ok(context.json(FILE)?.unwrap_or_default())
    }

    /// Reads the folder's record, applies `change`, and writes it back if it differs. Returns the
    /// new record.
    pub fn change(
        context: &Context,
        change: impl FnOnce(&mut CloudRecord),
    ) -> Result<CloudRecord, Failure> {
        let original = CloudRecord::read(context)?;
        let mut record = original.clone();
        change(&mut record);
        if record != original {
            context.write_secret_json(FILE, &record)?;
        }
        Ok(record)
    }

    /// Returns this record with the options of client.js, and with the script as it is in the
    /// folder now. Stores nothing.
    pub fn with(self, context: &Context, options: &Options) -> Result<CloudRecord, Failure> {
        let given: ScriptOptions = options
            .of_provider()
            .ok_or_else(|| Failure::error("client.js has no options of a ScriptProvider"))?;
        Ok(CloudRecord { text: read_script(context, &given.module)?, given, ..self })
    }

    pub fn open_ports(&self) -> BTreeSet<OpenPort> {
        self.ports.iter().map(|&(port, udp)| OpenPort { port, udp }).collect()
    }

    /// Returns the ports that only `callers` may reach.
    pub fn admin_ports(&self) -> impl Iterator<Item = OpenPort> {
        let ssh = self.has_ssh.then_some(SSH);
        [disco_model::cluster::node::PORT].into_iter().chain(ssh).map(OpenPort::tcp)
    }
}

/// What a script's `set_firewall` takes, according to its function `firewall_limits`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct FirewallLimits {
    /// Whether a rule may cover several ports. A script that does not say so would open only the
    /// first of them.
    ranges: bool,
    pub max_rules: Option<usize>,
}

impl FirewallLimits {
    /// Divides `ports` into the ranges that each get one rule.
    pub fn rules_for(&self, ports: &BTreeSet<OpenPort>) -> Vec<PortRange> {
        if self.ranges {
            PortRange::merge(ports)
        } else {
            ports.iter().copied().map(PortRange::from).collect()
        }
    }
}

/// Reads the provider's script, which client.js names as `module`. Its size is limited, because it
/// is sent to the cluster in a secret.
pub fn read_script(context: &Context, module: &str) -> Result<String, Failure> {
    let failure =
        || Failure::error(format!("cannot use {} as the provider's script", plain(module)));
    let name =
        resolve(module, Some("client.js".as_ref())).map_err(|reason| failure().because(reason))?;
    let text = read_file(&context.folder, &name).map_err(|reason| failure().because(reason))?;
    if text.len() > SCRIPT_BYTES_MAX {
        return Err(failure().because(format!("it has more than {} KiB", SCRIPT_BYTES_MAX / 1024)));
    }
    Ok(text)
}

/// A client for a cloud's API, which works by calling the functions of the provider script.
#[derive(Clone)]
pub struct Cloud {
    pub module: ProviderModule,
    script: Arc<ProviderScript>,
    pub cluster: ClusterId,
    /// The name of the environment variable for the API token, if that variable is unset or empty.
    /// This is an error only once a function of the script is called, because most commands call
    /// none.
    missing_variable: Option<String>,
}

impl Cloud {
    /// Creates the client for a scripted cloud from the stored script, with the API token from the
    /// environment. A missing token is not an error until a function of the script is called,
    /// because most commands call none.
    pub fn new(record: &CloudRecord, cluster: ClusterId) -> Cloud {
        // `given` has the provider's options from the user's setup script, client.js.
        let ScriptOptions { module: script_path, token_variable, options, .. } =
            record.given.clone();
        let token = token_variable
            .as_ref()
            .and_then(|name| env::var(name).ok())
            .unwrap_or_default()
            .trim()
            .to_owned();
        let missing_variable = if token.is_empty() { token_variable } else { None };
        let file = script_path.trim_start_matches("./").to_owned();
        let module = ProviderModule {
            file,
            text: record.text.clone(),
            cluster: cluster.to_string(),
            options,
            token,
        };
        Cloud {
            script: Arc::new(ProviderScript::new(module.clone(), |line| {
                eprintln!("{}", plain(line))
            })),
            module,
            cluster,
            missing_variable,
        }
    }

    /// The cloud of the cluster that this folder has made, if any.
    pub fn of_folder(context: &Context) -> Result<Option<(Cloud, CloudRecord)>, Failure> {
        let Some(id) = context.own_cluster()?.and_then(|cluster| cluster.cluster_id()) else {
            return Ok(None);
        };
        let notes = CloudRecord::read(context)?;
        Ok(Some((Cloud::new(&notes, id), notes)))
    }

    pub fn machines(&self) -> ScriptProvider {
        let cloud = self.clone();
        ScriptProvider::new(
            Box::new(move |function, args| cloud.call_raw(function, args)),
            self.cluster,
            None,
        )
    }

    pub fn list(&self) -> Result<Vec<InstanceObservation>, Failure> {
        self.machines()
            .describe()
            .map_err(|error| Failure::error("cannot list the instances").caused_by(&error))
    }

    fn call_raw(&self, function: &str, args: Vec<Value>) -> Result<Option<Value>, FunctionError> {
        match &self.missing_variable {
            Some(name) => {
                Err(format!("the variable {name} is not set; set it to the cloud's token").into())
            }
            None => Ok(self.script.call(function, args)?),
        }
    }

    /// Calls a `function` of the provider's script, and deserializes its result. Returns `None` if
    /// the script lacks the function, or it returns nothing. `what` completes the error message
    /// "cannot …".
    pub fn call<T: DeserializeOwned>(
        &self,
        function: &str,
        args: Vec<Value>,
        what: &str,
    ) -> Result<Option<T>, Failure> {
        let failure =
            |reason: String| Failure::error(format!("cannot {what}")).because(plain(&reason));
        let value = self
            .call_raw(function, args)
            .map_err(|error| failure(error.to_string()))?
            .unwrap_or_default();
        serde_json::from_value(value).map_err(|reason| {
            failure(format!(
                "the result of {function}() in {} is wrong: {reason}",
                self.module.file
            ))
        })
    }

    pub fn has(&self, function: &str) -> Result<bool, Failure> {
        self.script.has(function).map_err(|error| {
            Failure::error("cannot load the provider's script").because(plain(&error.to_string()))
        })
    }

    /// Checks that the script has the functions that every provider needs, and that there is a
    /// token.
    pub fn check_is_usable(&self) -> Result<(), Failure> {
        for function in ["list", "launch", "terminate"] {
            if !self.has(function)? {
                return Err(Failure::error(format!(
                    "{} does not export `{function}`",
                    self.module.file
                ))
                .hint("docs/reference/clouds.md describes the functions of a provider"));
            }
        }
        match &self.missing_variable {
            Some(name) => Err(Failure::error(format!("the variable {name} is not set"))
                .hint("set it to the cloud's token")),
            None => Ok(()),
        }
    }

    /// Returns the address ranges that may reach the nodes' port: those that client.js allows, or
    /// else this machine's address, as the script's `caller` function reports it. Without `allow`,
    /// a script that has no firewall gets an empty list.
    pub fn allowed_ranges(&self, record: &CloudRecord) -> Result<Vec<String>, Failure> {
        if !record.given.allow.is_empty() || !self.has("set_firewall")? {
            return Ok(record.given.allow.clone());
        }
        let what = "find out the address from which you will connect to the nodes";
        let address = self
            .call("caller", Vec::new(), what)
            .and_then(|address| address.ok_or_else(|| Failure::error(format!("cannot {what}"))));
        address.map(|address| vec![address]).map_err(|failure| {
            failure.hint("set it: `ScriptProvider.init({ …, allow: [\"203.0.113.7/32\"] })`")
        })
    }

    /// Returns the launch parameters in `record`, and [`FIREWALL`] if the script has a firewall.
    pub fn parameters_for_cluster(
        &self,
        record: CloudRecord,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let mut parameters = record.parameters;
        if self.has("set_firewall")? {
            parameters.insert(FIREWALL.into(), "true".into());
        }
        Ok(parameters)
    }

    pub fn firewall_limits(&self) -> Result<FirewallLimits, Failure> {
        let limits = self.call("firewall_limits", Vec::new(), "read the limits of the firewall")?;
        Ok(limits.unwrap_or_default())
    }

    /// Replaces the firewall's rules with those in `record`: the nodes' port (and port 22 while SSH
    /// is needed) for the allowed callers, and the services' public ports for everybody.
    pub fn set_firewall(&self, record: &CloudRecord) -> Result<(), Failure> {
        let ports = record.open_ports();
        let limits = self.firewall_limits()?;
        let rule = |PortRange { first, last, udp }, from: Value| {
            let protocol = OpenPort { port: first, udp }.protocol();
            let mut rule = json!({ "port": first, "protocol": protocol, "from": from });
            if limits.ranges {
                rule["last_port"] = last.into();
            }
            rule
        };
        let everybody = || json!(["0.0.0.0/0", "::/0"]);
        let admin = record.admin_ports().map(|open| {
            let is_for_devices = record.is_open_to_devices && open.port != SSH;
            rule(open.into(), if is_for_devices { everybody() } else { json!(record.callers) })
        });
        let public = limits.rules_for(&ports).into_iter().map(|range| rule(range, everybody()));

        let rules = admin.chain(public).collect();
        match self.call::<Value>("set_firewall", vec![rules], "set the rules of the firewall") {
            Err(failure) if !limits.ranges && PortRange::merge(&ports).len() < ports.len() => {
                Err(failure.hint(format!(
                    "{} gets a rule for each of {} ports; if that is too many, let it take ranges \
                     (`firewall_limits` in docs/reference/clouds.md)",
                    self.module.file,
                    ports.len()
                )))
            }
            result => result.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_script_that_takes_ranges_gets_them() {
        let ports = [(80, false), (81, false), (82, true), (83, true), (65_535, true)];
        let ports = CloudRecord { ports: ports.into(), ..CloudRecord::default() }.open_ports();
        let rules = |declared: Value| {
            let limits: FirewallLimits = serde_json::from_value(declared).expect("valid limits");
            Vec::from_iter(limits.rules_for(&ports).iter().map(|range| (range.first, range.last)))
        };
        assert_eq!(rules(json!({ "ranges": true })), [(80, 81), (82, 83), (65_535, 65_535)]);
        assert_eq!(rules(json!({ "max_rules": 9 }))[..2], [(80, 80), (81, 81)]);
    }
}
