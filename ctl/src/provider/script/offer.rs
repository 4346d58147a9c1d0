//! Asks the cloud what a cluster would get and cost, and checks all that can be checked before
//! anything is bought.
//!
//! The cloud is reached through the project's provider script (a `ScriptProvider`), a JavaScript
//! file that calls the cloud's API. The user's setup script, client.js, requests machines by
//! calling `start_instance()`.

use super::cloud::Cloud;
use crate::{
    folder::context::Context,
    terminal::{message::Failure, text::plain},
};
use serde::Deserialize;
use serde_json::{Value, json};

/// The kind of machine that a cloud offers, and its price, as returned by the provider script's
/// function `check`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CloudOffer {
    /// As `uname -m` names it; x86_64 if it is absent.
    architecture: Option<String>,
    /// The user to log in as; root if it is absent.
    pub user: Option<String>,
    /// The settings that the provider script's functions `set_up` and `launch` will receive.
    pub settings: Value,
    /// What each machine costs.
    prices: Vec<Price>,
    currency: String,
    /// What the prices include.
    note: String,
    pub warnings: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Price {
    what: String,
    monthly: f64,
}

impl CloudOffer {
    /// Asks the provider script's function `check` which machines the cloud would provide for
    /// `args`, the arguments of `start_instance()`, and at what price. Changes nothing in the
    /// cloud.
    ///
    /// The offer includes the settings with which machines will be launched. If the script has no
    /// `check`, these are simply the requested instance type and image.
    pub fn ask(cloud: &Cloud, args: &Value) -> Result<CloudOffer, Failure> {
        if let Some(option) =
            ["spot", "disk", "cpu_credits"].into_iter().find(|option| !args[option].is_null())
        {
            return Err(Failure::error(format!(
                "start_instance() has no option `{option}` with a ScriptProvider"
            ))
            .hint("remove that option; pass settings to the script in the provider's `options`"));
        }
        let settings = json!({ "instance_type": args["instance_type"], "image": args["image"] });
        let offer = cloud.call(
            "check",
            vec![settings.clone()],
            "get the machines that client.js asks for",
        )?;
        Ok(offer.unwrap_or(CloudOffer { settings, ..CloudOffer::default() }))
    }

    pub fn architecture(&self) -> &str {
        self.architecture.as_deref().unwrap_or("x86_64")
    }

    /// Checks that there is a `discod` for the machines.
    pub fn check_has_node_binary(&self, context: &Context) -> Result<(), Failure> {
        context.places().locate(self.architecture()).map(drop).map_err(|failure| {
            let get_program = failure.remedy().unwrap_or_default().to_owned();
            failure
                .inside("cannot install a node on such a machine")
                .hint(format!("choose another `instance_type` in client.js; or {get_program}"))
        })
    }

    /// What one machine costs a month, and the currency.
    pub fn price(&self) -> Option<(f64, String)> {
        (!self.prices.is_empty())
            .then(|| (self.prices.iter().map(|price| price.monthly).sum(), plain(&self.currency)))
    }

    /// Returns the monthly bill for `nodes` machines, with one line for each item and the total.
    pub fn bill(&self, nodes: u32) -> String {
        if self.prices.is_empty() {
            return format!("+ {nodes} machines, at an unknown price\n");
        }
        let money = |monthly: f64| {
            format!("{:.2} {} a month", monthly * f64::from(nodes), plain(&self.currency))
        };
        let mut lines: Vec<String> = self
            .prices
            .iter()
            .map(|price| format!("+ {nodes} x {}: {}", plain(&price.what), money(price.monthly)))
            .collect();
        lines.push(format!(
            "= about {}",
            money(self.prices.iter().map(|price| price.monthly).sum())
        ));
        lines.extend((!self.note.is_empty()).then(|| format!("  {}", plain(&self.note))));
        lines.join("\n") + "\n"
    }
}
