//! `.disco/aws.json`: the parameters with which a cluster on AWS was created. Each parameter is
//! stored before the step that needs it runs, so that a repeated step asks AWS for the same
//! resources.

use crate::{folder::context::Context, terminal::message::Failure};
use disco_model::machines::instance::parameter as shared;
use disco_provider::{AwsConfig, aws::parameter};
use serde::{Deserialize, Serialize};
use sigv4_ec2::{Chain, Environment, SystemClock};
use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

/// This file tells `disco` how to find the cluster's resources on AWS. Without it, `disco` finds
/// none of them.
pub const FILE: &str = "aws.json";
/// If EC2 has no spot capacity for the first machine, a second launch requests an on-demand
/// instance. The second launch has this value in its parameters, so that it is not mistaken for a
/// repetition of the first launch.
const ON_DEMAND: &str = "on-demand";

/// The region if nothing names one.
const REGION: &str = "eu-central-1";

/// The options of `AwsProvider.init({…})`.
#[derive(Deserialize)]
pub struct AwsOptions {
    /// Empty if client.js names none: see [`AwsOptions::with_region`].
    #[serde(default)]
    pub region: String,
    pub profile: Option<String>,
    pub endpoint: Option<String>,
    pub role: Option<String>,
    /// client.js sets both `vpc` and `subnet`, or neither: the script's process has checked that.
    pub vpc: Option<String>,
    pub subnet: Option<String>,
    #[serde(default)]
    pub allow: Vec<String>,
}

impl AwsOptions {
    /// Fills in the region if client.js names none: the region that the folder has `stored`, or
    /// else the one that the `aws` command would use, or else eu-central-1.
    ///
    /// # Errors
    /// The profile does not exist, or cannot be read.
    pub fn with_region(
        mut self,
        stored: &AwsRecord,
        environment: Environment,
    ) -> Result<AwsOptions, Failure> {
        if self.region.is_empty() {
            self.region.clone_from(&stored.region);
        }
        if self.region.is_empty() {
            let configured =
                Chain::new(environment, self.profile.clone(), Arc::new(SystemClock::new()))
                    .region()
                    .map_err(|error| {
                        Failure::error("cannot find out the region")
                            .caused_by(&error)
                            .hint("correct the profile, or set `region` in client.js")
                    })?;
            self.region = configured.unwrap_or_else(|| REGION.into());
        }
        Ok(self)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AwsRecord {
    pub region: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// The instance profile that client.js names; `None`: `disco` creates one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// The network of the cluster; `None`: the account's default one. The subnet is in
    /// `parameters`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vpc: Option<String>,
    /// The addresses from which the nodes may be reached, as `address/bits`; if the list is empty,
    /// only the address of the machine that runs `disco` is allowed.
    pub allow: Vec<String>,
    /// The ranges that `allow` had earlier, and whose rules may still exist. Earlier releases did
    /// not mark their rules, so only this record shows that Disco may remove them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub former_allow: Vec<String>,
    /// The absolute path of the private key that client.js gave to `set_key_pair`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// The parameters of all launches.
    pub parameters: BTreeMap<String, String>,
    /// The host key that the first machine receives in its user-data; `None` once that key has been
    /// replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_key: Option<KeyPair>,
    /// The host keys that `disco` accepts from the first machine.
    pub pinned: Vec<String>,
    /// The id of the first instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first: Option<String>,
    /// EC2 had no spot capacity for the first machine, so it was launched on demand. Later machines
    /// ask for spot capacity again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub first_on_demand: bool,
    /// This folder has begun to take over a cluster, and does not know its launch parameters yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub taking_over: bool,
    /// The parameters have come from the cluster, not from client.js. This happens after a
    /// takeover. `disco` must not derive the permissions of the nodes' role from such parameters.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_role: bool,
    /// Since the takeover, a bootstrap has confirmed the parameters with client.js, so `disco`
    /// derives the role's permissions from them again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_confirmed_parameters: bool,
    /// The nodes' role may pull images from ECR. The release f15b0fb3 did not allow that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pulls_images: bool,
    /// The nodes' role was allowed to create disks at some time. `disco destroy` must then be able
    /// to list them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub had_disks: bool,
    /// The buckets that the cluster has used with its role. The value is true if this folder has
    /// begun to create the bucket, and so may change its settings.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub buckets: BTreeMap<String, bool>,
    /// `disco destroy` has ended every machine and released every address. Any remaining resources
    /// are free of charge.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ended: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPair {
    pub private: String,
    pub public: String,
}

impl AwsRecord {
    /// # Errors
    /// The file is damaged.
    pub fn read(context: &Context) -> Result<AwsRecord, Failure> {
        Ok(context.json(FILE)?.unwrap_or_default())
    }

    pub fn write(&self, context: &Context) -> Result<(), Failure> {
        context.write_secret_json(FILE, self)
    }

    /// Reads the folder's record, applies `change`, and writes it back if it differs. Returns the
    /// new record.
    pub fn change(
        context: &Context,
        change: impl FnOnce(&mut AwsRecord),
    ) -> Result<AwsRecord, Failure> {
        let original = AwsRecord::read(context)?;
        let mut record = original.clone();
        change(&mut record);
        if record != original {
            record.write(context)?;
        }
        Ok(record)
    }

    /// Makes the next bootstrap choose the instance type and the image from client.js again. That
    /// choice overwrites the parameters that are left here.
    pub fn forget_machine_choice(&mut self) {
        for name in [parameter::IMAGE, parameter::CPU_CREDITS, shared::ZONES] {
            self.parameters.remove(name);
        }
        self.first_on_demand = false;
    }

    /// Returns the launch parameters for the first machine. They ask for an on-demand instance if
    /// the attempt to get a spot instance has failed.
    pub fn of_first(&self) -> BTreeMap<String, String> {
        let mut parameters = self.parameters.clone();
        if self.first_on_demand {
            parameters.insert(shared::SPOT.into(), "false".into());
            parameters.insert(parameter::LAUNCH_ATTEMPT.into(), ON_DEMAND.into());
        }
        parameters
    }

    /// Returns human-readable descriptions of the tagged resources that this folder has created.
    pub fn made(&self) -> Vec<String> {
        let group = self.parameters.get(parameter::GROUP).map(|id| format!("security group {id}"));
        group.into_iter().chain(self.bought()).collect()
    }

    /// Describes the recorded resources that cost money: the public address and the first instance.
    pub fn bought(&self) -> Vec<String> {
        let address = self.parameters.get(shared::ADDRESS).map(|id| format!("public address {id}"));
        address.into_iter().chain(self.first.as_ref().map(|id| format!("instance {id}"))).collect()
    }

    /// Takes the AWS options from the user's setup script, client.js, and stores them in
    /// `.disco/aws.json`.
    ///
    /// # Errors
    /// The region or network in client.js has changed (a cluster cannot move), or a file cannot be
    /// written.
    pub fn take(context: &Context, options: AwsOptions) -> Result<(), Failure> {
        let stored = AwsRecord::read(context)?;
        let options = options.with_region(&stored, Environment::of_process())?;
        if !stored.region.is_empty() && stored.region != options.region {
            return Err(Failure::error(format!(
                "this folder's cluster is in {}, but client.js says {}",
                stored.region, options.region
            ))
            .hint(
                "a cluster cannot change its provider, region or account; delete the cluster first \
                 with `disco destroy`",
            ));
        }
        // The network is fixed once the cluster's security group (`GROUP`) has been created in it.
        let stored_subnet = stored.parameters.get(parameter::SUBNET);
        if stored.parameters.contains_key(parameter::GROUP)
            && (&stored.vpc, stored_subnet) != (&options.vpc, options.subnet.as_ref())
        {
            let describe = |vpc: &Option<String>, subnet: Option<&String>| match (vpc, subnet) {
                (Some(vpc), Some(subnet)) => format!("{subnet} of {vpc}"),
                _ => "the default network".to_owned(),
            };
            let old_network = describe(&stored.vpc, stored_subnet);
            let new_network = describe(&options.vpc, options.subnet.as_ref());
            return Err(Failure::error(format!(
                "this folder's cluster is in {old_network}, but client.js says {new_network}"
            ))
            .hint(
                "a cluster cannot change its network; write its `vpc` and `subnet` in client.js, \
                 or neither for the default network",
            ));
        }
        AwsRecord::change(context, |record| record.set(options)).map(drop)
    }

    /// Copies the AWS options from client.js into this record, without checking or saving them.
    pub fn set(&mut self, options: AwsOptions) {
        let AwsOptions { region, endpoint, profile, role, vpc, subnet, allow } = options;
        (self.region, self.endpoint, self.profile, self.role) = (region, endpoint, profile, role);
        self.set_allow(allow);
        self.vpc = vpc;
        match subnet {
            Some(subnet) => drop(self.parameters.insert(parameter::SUBNET.into(), subnet)),
            None => drop(self.parameters.remove(parameter::SUBNET)),
        }
    }

    /// Replaces the allowed address ranges. Once the security group exists, remembers the ranges
    /// that were dropped, so that their rules can be removed.
    pub fn set_allow(&mut self, allow: Vec<String>) {
        let former = std::mem::replace(&mut self.allow, allow);
        if self.parameters.contains_key(parameter::GROUP) {
            self.former_allow.extend(former);
            self.former_allow.retain(|range| !self.allow.contains(range));
        }
    }

    pub fn config(&self) -> AwsConfig {
        AwsConfig {
            region: self.region.clone(),
            endpoint: self.endpoint.clone(),
            credentials_profile: self.profile.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_goes_to_the_region_of_the_aws_command_and_stays_there() {
        let config = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&config, "[profile work]\nregion = of-profile\n").expect("the disk works");
        let file = ("AWS_CONFIG_FILE", config.path().to_str().expect("the text is ASCII"));
        for (options, known, variable, expected) in [
            ("{}", "", "", Some(REGION)),
            (r#"{ "profile": "work" }"#, "", "", Some("of-profile")),
            (r#"{ "profile": "work" }"#, "", "of-variable", Some("of-variable")),
            (r#"{ "profile": "work" }"#, "of-folder", "of-variable", Some("of-folder")),
            (r#"{ "region": "of-script" }"#, "of-folder", "of-variable", Some("of-script")),
            (r#"{ "profile": "missing" }"#, "", "", None),
        ] {
            let given: AwsOptions = serde_json::from_str(options).expect("the options are valid");
            let environment = [file, ("AWS_DEFAULT_REGION", variable)].into_iter().collect();
            let chosen = given.with_region(
                &AwsRecord { region: known.into(), ..AwsRecord::default() },
                environment,
            );
            assert_eq!(
                chosen.ok().map(|options| options.region).as_deref(),
                expected,
                "{options} {known} {variable}"
            );
        }
    }

    #[test]
    fn the_first_machine_alone_is_on_demand_when_there_was_no_spot_capacity_for_it() {
        let old = r#"{ "region": "eu-central-1", "allow": [], "parameters": { "spot": "true" }, "pinned": [] }"#;
        let mut notes: AwsRecord =
            serde_json::from_str(old).expect("notes of an older disco are read");
        assert_eq!((notes.of_first(), notes.made().len()), (notes.parameters.clone(), 0));
        notes.first_on_demand = true;
        let first = notes.of_first();
        assert_eq!(
            (first[shared::SPOT].as_str(), first[parameter::LAUNCH_ATTEMPT].as_str()),
            ("false", ON_DEMAND)
        );
        assert_eq!((notes.parameters[shared::SPOT].as_str(), notes.parameters.len()), ("true", 1));
    }
}
