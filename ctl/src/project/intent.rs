//! The steps that client.js will request, and the results of the provider's checks on those steps.
//! The checks run before any billable resource is created.

use crate::terminal::message::Failure;
use serde_json::Value;

/// The steps that client.js will request, as recorded by a dry run of the script.
#[derive(Clone, Debug, Default)]
pub struct PlannedSteps {
    /// The arguments of `start_instance`; null if client.js does not call it.
    pub instance_args: Value,
    /// The arguments of `set_key_pair`: the private and the public key.
    pub key_pair: Option<(String, String)>,
    pub nodes: u32,
    /// Whether client.js calls `attach_ip`.
    pub has_address: bool,
}

/// The result of a provider's checks. It contains no secret.
#[derive(Clone, Debug, Default)]
pub struct PreflightReport {
    /// The account in which the machines would be bought, if the provider has named it.
    pub account: Option<String>,
    pub region: Option<String>,
    pub findings: Vec<Finding>,
    /// Replaces `ProviderBackend::bill`, if the cloud itself names the prices.
    pub bill: Option<String>,
}

/// One thing that is wrong, or that could not be checked.
#[derive(Clone, Debug)]
pub struct Finding {
    /// A machine-readable name for the finding. docs/reference/aws.md lists the codes.
    pub code: &'static str,
    /// Whether `disco bootstrap` stops because of it. Otherwise it is a warning.
    pub stops: bool,
    /// What is wrong. Its hint is the remedy.
    pub failure: Failure,
}

impl Finding {
    pub fn stop(code: &'static str, failure: Failure) -> Finding {
        Finding { code, stops: true, failure }
    }

    pub fn warning(code: &'static str, failure: Failure) -> Finding {
        Finding { code, stops: false, failure }
    }

    /// The finding with its remedy, as one line.
    pub fn line(&self) -> String {
        let remedy = self.failure.remedy().map(|remedy| format!("; {remedy}")).unwrap_or_default();
        format!("{}{remedy}", self.failure.in_one_line())
    }
}
