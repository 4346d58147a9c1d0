//! Manages the SSH key pair for logging in to the first machine, and the IAM role that defines what
//! the machines may do in AWS.

use super::{
    super::{AwsProvider, error::aws_error, parameter, tags},
    disk_policy::free_speed_limits,
    propagation::{repeat, until_known, until_listed},
};
use crate::ProviderError;
use sigv4_ec2::{Error, ErrorCode, InstanceProfile, PublicKey};
use std::collections::BTreeMap;

/// The name of the main inline policy of the nodes' role.
const POLICY: &str = "disco";

impl AwsProvider {
    /// Imports `public_key`, a line in OpenSSH's format, as the cluster's EC2 key pair, and returns
    /// the pair's name. If the pair exists already, only checks that it has the same key.
    ///
    /// # Errors
    /// The text is not a key, or a different key already has that name.
    pub fn ensure_key_pair(&self, public_key: &str) -> Result<String, ProviderError> {
        let key = PublicKey::parse(public_key)
            .map_err(|error| ProviderError::Answer { what: error.to_string() })?;
        let name = self.name();

        if let Some(existing) = self.key_pair()? {
            if key.has_fingerprint(&existing.fingerprint) {
                return Ok(name);
            }
            let message = format!(
                "key pair `{name}` has fingerprint {}, but the given key has {}",
                existing.fingerprint,
                key.fingerprint()
            );
            return Err(ProviderError::Answer { what: message });
        }

        match self.client.import_key_pair(&name, &key, &self.own_tags()) {
            // The pair exists, but was not listed yet. Wait until it is, and compare the keys.
            Err(error) if error.is_duplicate() => {
                match until_listed(|| self.key_pair(), Option::is_some)? {
                    Some(existing) if key.has_fingerprint(&existing.fingerprint) => Ok(name),
                    _ => Err(aws_error("import the key pair", error)),
                }
            }
            imported => imported.map(|_| name).map_err(|e| aws_error("import the key pair", e)),
        }
    }

    /// The cluster's key pair, if it exists. Searches with a filter, because a lookup by name fails
    /// if the name does not exist.
    pub(super) fn key_pair(&self) -> Result<Option<sigv4_ec2::KeyPair>, ProviderError> {
        let named = sigv4_ec2::Filter::new("key-name", [self.name()]);
        let found = self
            .client
            .describe_key_pairs(&[], &[named])
            .map_err(|e| aws_error("look for the key pair", e))?;
        Ok(found.into_iter().next())
    }

    /// Creates the nodes' IAM role and its instance profile, and returns their common name. Parts
    /// that exist are reused, and the role's policy is always rewritten, so the call can be
    /// repeated.
    ///
    /// The role lets the leader launch machines with `launch_parameters`, start, stop and terminate
    /// the cluster's machines, and move its public address. Its other permissions are read-only.
    pub fn ensure_profile(
        &self,
        launch_parameters: &BTreeMap<String, String>,
    ) -> Result<String, ProviderError> {
        let name = self.name();
        let to_error = |error| aws_error("create the nodes' role", error);

        if self.client.role(&name).map_err(to_error)?.is_none() {
            match self.client.create_role(&name, &self.own_tags()) {
                Err(error) if error.is_duplicate() => {}
                result => drop(result.map_err(to_error)?),
            }
        }

        // IAM is eventually consistent, so `until_known` retries while it answers "not found".
        until_known(|| self.client.put_role_policy(&name, POLICY, &self.policy(launch_parameters)))
            .map_err(to_error)?;

        let profile = match self.client.instance_profile(&name).map_err(to_error)? {
            Some(profile) => profile,
            None => self.make_profile(&name).map_err(to_error)?,
        };
        if !profile.roles.contains(&name) {
            until_known(|| self.add_role(&name)).map_err(to_error)?;
        }

        Ok(name)
    }

    /// Rewrites the main policy of the nodes' role, so that nodes may launch only machines with the
    /// parameters `launch`. Call this when those parameters change.
    pub fn limit_role(&self, launch: &BTreeMap<String, String>) -> Result<(), ProviderError> {
        let put = self.client.put_role_policy(&self.name(), POLICY, &self.policy(launch));
        put.map_err(|error| aws_error("set the permissions of the nodes' role", error))
    }

    /// Creates the instance profile. A "duplicate" error means that this request was retried after
    /// its first answer was lost, so the function returns the existing profile.
    fn make_profile(&self, name: &str) -> Result<InstanceProfile, Error> {
        match self.client.create_instance_profile(name, &self.own_tags()) {
            Err(error) if error.is_duplicate() => {
                until_listed(|| self.client.instance_profile(name), Option::is_some)?.ok_or(error)
            }
            made => made,
        }
    }

    /// Adds the role to the profile. A profile holds only one role, so AWS refuses this request if
    /// it arrives twice. A refusal therefore counts as success if the profile already holds the
    /// role.
    fn add_role(&self, name: &str) -> Result<(), Error> {
        let Err(error) = self.client.add_role_to_instance_profile(name, name) else {
            return Ok(());
        };
        match self.client.instance_profile(name)? {
            Some(profile)
                if error.code().is_some() && profile.roles.iter().any(|role| role == name) =>
            {
                Ok(())
            }
            _ => Err(error),
        }
    }

    /// Deletes the cluster's instance profile and role. Returns whether either existed.
    pub(super) fn remove_profile(&self) -> Result<bool, ProviderError> {
        let name = self.name();
        let to_error = |error| aws_error("remove the nodes' role", error);
        let profile = self.client.instance_profile(&name).map_err(to_error)?;
        let role = self.client.role(&name).map_err(to_error)?;

        // Retry while IAM does not know a new role yet, or still sees a policy that was deleted.
        let is_transient = |result: &Result<(), Error>| {
            result.as_ref().is_err_and(|error| error.is_not_found() || is_conflict(error))
        };

        // IAM deletes neither a profile that holds a role, nor a role that is in a profile, so take
        // the role out first.
        if let Some(profile) = &profile {
            let remove = || {
                let mut roles = profile.roles.iter();
                roles.try_for_each(|role| {
                    self.client.remove_role_from_instance_profile(&name, role)
                })?;
                self.client.delete_instance_profile(&name)
            };
            repeat(remove, is_transient).map_err(to_error)?;
        }

        if role.is_some() {
            match repeat(|| self.remove_role(&name), is_transient) {
                Err(Error::Api {
                    action: "ListAttachedRolePolicies" | "DetachRolePolicy",
                    code,
                    ..
                }) if code.is_denied() => {
                    let message = format!(
                        "role {name} has attached policies: detach them, or add \
                         iam:ListAttachedRolePolicies and iam:DetachRolePolicy to your policy"
                    );
                    return Err(ProviderError::Answer { what: message });
                }
                removed => removed.map_err(to_error)?,
            }
        }

        Ok(profile.is_some() || role.is_some())
    }

    /// Deletes an IAM role and its inline policies. Succeeds if the role does not exist.
    fn remove_role(&self, name: &str) -> Result<(), Error> {
        let policies = match self.client.role_policies(name) {
            Err(error) if error.is_not_found() => return Ok(()),
            policies => policies?,
        };
        policies.iter().try_for_each(|policy| self.client.delete_role_policy(name, policy))?;

        // AWS reports a conflict if somebody has attached managed policies to the role. List these
        // only then, because AWS credentials that were set up for an older Disco lack the
        // permission to list them.
        match self.client.delete_role(name) {
            Err(error) if is_conflict(&error) => {
                self.client
                    .attached_role_policies(name)?
                    .iter()
                    .try_for_each(|arn| self.client.detach_role_policy(name, arn))?;
                self.client.delete_role(name)
            }
            deleted => deleted,
        }
    }

    /// Builds the main policy of the nodes' role. A node must put the cluster's tag on the
    /// resources that it creates, and may change only resources that have this tag (IAM User Guide,
    /// "Controlling access to AWS resources using tags").
    ///
    /// A launch may use only the cluster's region and key pair, and the image, type, disk size,
    /// subnet and security group that the parameters name. So a compromised node can launch more of
    /// the same machines, up to the account's limits.
    ///
    /// IAM cannot keep the node from adding disks to a launch, or from letting the disks outlive
    /// the machine. But each disk has the cluster's tag, at most the root disk's size, and no speed
    /// that costs extra.
    ///
    /// The permissions for the disks of volumes are in a second policy (`disk_policy.rs`).
    fn policy(&self, launch_parameters: &BTreeMap<String, String>) -> String {
        let partition = self.client.partition();
        let region = self.client.region();
        let cluster = self.cluster.to_string();
        let tag = tags::CLUSTER;
        let arns_of = |kinds: &[&str]| {
            kinds
                .iter()
                .map(|kind| format!("arn:{partition}:ec2:{region}:*:{kind}/*"))
                .collect::<Vec<_>>()
        };

        let allowed_inputs = self.launch_input_arns(launch_parameters);
        let (instance_condition, volume_condition) = self.launch_conditions(launch_parameters);

        let policy = serde_json::json!({
            "Version": "2012-10-17",
            "Statement": [
                {
                    "Effect": "Allow",
                    "Action": [
                        "ec2:DescribeInstances", "ec2:DescribeInstanceTypes", "ec2:DescribeAddresses", "ec2:DescribeSecurityGroups",
                        "ec2:DescribeKeyPairs", "ec2:DescribeVolumes", "ec2:DescribeImages",
                    ],
                    "Resource": "*",
                },
                {
                    "Effect": "Allow",
                    "Action": ["ecr:GetAuthorizationToken", "ecr:BatchGetImage", "ecr:GetDownloadUrlForLayer"],
                    "Resource": "*",
                },
                {
                    "Effect": "Allow",
                    "Action": "ec2:RunInstances",
                    "Resource": arns_of(&["instance"]),
                    "Condition": instance_condition,
                },
                {
                    "Effect": "Allow",
                    "Action": "ec2:RunInstances",
                    "Resource": arns_of(&["volume"]),
                    "Condition": volume_condition,
                },
                {
                    "Effect": "Allow",
                    "Action": "ec2:RunInstances",
                    "Resource": allowed_inputs,
                },
                {
                    "Effect": "Allow",
                    "Action": "ec2:CreateTags",
                    "Resource": arns_of(&["instance", "volume", "network-interface"]),
                    "Condition": { "StringEquals": { "ec2:CreateAction": "RunInstances" } },
                },
                {
                    "Effect": "Allow",
                    "Action": ["ec2:StartInstances", "ec2:StopInstances", "ec2:TerminateInstances", "ec2:AssociateAddress"],
                    "Resource": "*",
                    "Condition": { "StringEquals": { format!("aws:ResourceTag/{tag}"): cluster } },
                },
                {
                    "Effect": "Allow",
                    "Action": "iam:PassRole",
                    "Resource": format!("arn:{partition}:iam::*:role/{}", self.name()),
                    "Condition": { "StringLike": { "iam:PassedToService": "ec2.amazonaws.com*" } },
                },
            ],
        });
        policy.to_string()
    }

    /// Returns the ARNs of the image, security group, subnet, key pair and network interfaces that
    /// a node may use in a launch.
    fn launch_input_arns(&self, launch_parameters: &BTreeMap<String, String>) -> [String; 5] {
        let partition = self.client.partition();
        // A parameter that is not set allows any value.
        let value_of = |name: &str| {
            launch_parameters
                .get(name)
                .map(String::as_str)
                .filter(|value| !value.is_empty())
                .unwrap_or("*")
        };

        [
            format!("arn:{partition}:ec2:*::image/{}", value_of(parameter::IMAGE)),
            format!("arn:{partition}:ec2:*:*:security-group/{}", value_of(parameter::GROUP)),
            format!("arn:{partition}:ec2:*:*:subnet/{}", value_of(parameter::SUBNET)),
            format!("arn:{partition}:ec2:*:*:key-pair/{}", self.name()),
            format!("arn:{partition}:ec2:*:*:network-interface/*"),
        ]
    }

    /// Returns the IAM conditions on an instance that a node launches, and on its disks.
    fn launch_conditions(
        &self,
        launch_parameters: &BTreeMap<String, String>,
    ) -> (serde_json::Value, serde_json::Value) {
        let cluster = self.cluster.to_string();
        let tag = tags::CLUSTER;
        let mut instance_condition =
            serde_json::json!({ "StringEquals": { format!("aws:RequestTag/{tag}"): cluster } });
        let mut volume_condition = instance_condition.clone();
        // Forbid the expensive disk types. Other types stay allowed, because the machine image may
        // add such disks. Also limit IOPS and throughput to what the base price of a gp3 disk
        // includes. Both conditions pass if EC2 gives no value to test (IAM User Guide, "Condition
        // operators").
        volume_condition["StringNotEquals"] =
            serde_json::json!({ "ec2:VolumeType": ["io1", "io2"] });
        volume_condition["NumericLessThanEqualsIfExists"] = free_speed_limits();
        if let Some(kind) = launch_parameters.get(parameter::INSTANCE_TYPE) {
            instance_condition["StringEquals"]["ec2:InstanceType"] = kind.as_str().into();
        }
        if let Some(size) = launch_parameters.get(parameter::DISK) {
            volume_condition["NumericLessThanEquals"] =
                serde_json::json!({ "ec2:VolumeSize": size });
        }
        (instance_condition, volume_condition)
    }
}

fn is_conflict(error: &Error) -> bool {
    error.code() == Some(&ErrorCode::DeleteConflict)
}
