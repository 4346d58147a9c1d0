//! The options that client.js gives to `new Cluster({…})`. The process that runs the script has
//! already validated the options, so this module only reads them.

use crate::{
    folder::{context::Context, setup},
    terminal::message::Failure,
};
use proto::v1;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The options in the form that the script's process returns: durations are in milliseconds, and
/// `replace_after` is null for "never".
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    pub name: String,
    /// The kind of the provider.
    pub provider: String,
    value: Value,
}

impl Options {
    /// `None` if `value` is not a cluster.
    pub fn read(value: &Value) -> Option<Options> {
        let name = value.get("name")?.as_str()?.to_owned();
        let provider = value.get("provider")?.get("kind")?.as_str()?.to_owned();
        Some(Options { name, provider, value: value.clone() })
    }

    /// The options that client.js gave to the provider's `init({…})`. Returns `None` if they cannot
    /// be deserialized as a `T`.
    pub fn of_provider<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_value(self.value.get("provider")?.clone()).ok()
    }

    /// The text of the script that the option `setup` names.
    pub fn setup(&self, context: &Context) -> Result<Option<String>, Failure> {
        self.value["setup"].as_str().map(|given| setup::read(context, given)).transpose()
    }

    /// The cluster's settings. Fields that the script does not set stay absent, so that the cluster
    /// keeps their values.
    pub fn configure(&self) -> v1::ConfigureRequest {
        let number = |field: &str| u32::try_from(self.value.get(field)?.as_u64()?).ok();
        v1::ConfigureRequest {
            managers: number("managers"),
            min_nodes: number("min_nodes"),
            max_nodes: number("max_nodes"),
            max_launches_per_hour: number("max_launches_per_hour"),
            replace_after_ms: self.value.get("replace_after").map(|ms| ms.as_u64().unwrap_or(0)),
            device_absence_ms: self.value["device_absence"].as_u64(),
            below_min: self.value.get("below_min").and_then(Value::as_str).map(str::to_owned),
            certificates: self.value.get("certificates").and_then(|authority| {
                let text = |field: &str| authority.get(field)?.as_str().map(str::to_owned);
                Some(v1::CertificateAuthority {
                    url: text("url")?,
                    root: text("root"),
                    email: text("email"),
                })
            }),
            notify: self.value.get("notify").map(|url| url.as_str().unwrap_or_default().to_owned()),
            heartbeat: self
                .value
                .get("heartbeat")
                .map(|url| url.as_str().unwrap_or_default().to_owned()),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn absent_fields_stay_absent_and_null_means_never() {
        let options = |more: Value| {
            let mut value =
                json!({ "name": "lab", "provider": { "kind": "local", "name": "here" } });
            value.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            Options::read(&value).expect("the options are valid").configure()
        };
        assert_eq!(options(json!({})), v1::ConfigureRequest::default());
        assert_eq!(
            options(json!({ "managers": 5, "replace_after": null, "below_min": "stop" })),
            v1::ConfigureRequest {
                managers: Some(5),
                replace_after_ms: Some(0),
                below_min: Some("stop".into()),
                ..Default::default()
            }
        );
        assert_eq!(options(json!({ "replace_after": 120000 })).replace_after_ms, Some(120_000));
    }

    #[test]
    fn a_value_without_the_form_of_a_cluster_is_refused() {
        for value in [
            json!(null),
            json!({}),
            json!({ "name": 3, "provider": { "kind": "local" } }),
            json!({ "name": "x" }),
        ] {
            assert_eq!(Options::read(&value), None, "{value}");
        }
    }
}
