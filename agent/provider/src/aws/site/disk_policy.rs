//! Lets the nodes create and move disks. Only the role of a cluster that needs disks has these
//! permissions.
//!
//! The permissions are a policy of their own, so writing the role's main policy never changes them.
//! The policy's name ends with the size limit in GiB, like `disco-disks-10`. So `disco` can find
//! out the limit on any administrator's machine, by listing the role's policies.

use super::{
    super::{AwsProvider, error::aws_error, tags},
    propagation::until_listed,
};
use crate::ProviderError;

const PREFIX: &str = "disco-disks-";

/// Returns the upper limits for an IAM condition: the IOPS and MiB/s that are included in the price
/// of a gp3 volume. More speed costs extra (EBS User Guide, "General Purpose SSD (gp3) volumes").
pub(super) fn free_speed_limits() -> serde_json::Value {
    serde_json::json!({ "ec2:VolumeIops": "3000", "ec2:VolumeThroughput": "125" })
}

impl AwsProvider {
    /// Returns the size in GiB of the largest disk that the nodes' role may create. Returns 0 if
    /// the role has no permissions for disks, or does not exist.
    ///
    /// # Errors
    /// A request to AWS failed.
    pub fn disk_limit(&self) -> Result<u32, ProviderError> {
        Ok(self.disk_limits()?.into_iter().max().unwrap_or(0))
    }

    /// Lets the nodes' IAM role create disks of up to `gib` GiB, and attach, detach and delete the
    /// cluster's disks. 0 removes these permissions. The limit is part of the policy's name, so a
    /// change adds one policy and deletes the others.
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn set_disk_limit(&self, gib: u32) -> Result<(), ProviderError> {
        let role = self.name();
        let to_error = |error| aws_error("set the permissions of the nodes' role", error);

        // Add the new policy first, so that existing disks can move at any moment.
        if gib > 0 {
            self.client
                .put_role_policy(&role, &format!("{PREFIX}{gib}"), &self.disk_policy(gib))
                .map_err(to_error)?;
        }

        // Delete the policies with other limits. IAM is eventually consistent, so deleting a recent
        // policy may have no effect. Repeat until IAM lists only the new limit, or none for 0.
        let delete_others = || {
            let limits = self.disk_limits()?;
            let mut outdated = limits.iter().filter(|limit| **limit != gib);
            outdated.try_for_each(|limit| {
                self.client.delete_role_policy(&role, &format!("{PREFIX}{limit}")).map_err(to_error)
            })?;
            Ok(limits)
        };
        let expected_limits: &[u32] = if gib > 0 { &[gib] } else { &[] };
        until_listed(delete_others, |limits| limits.iter().eq(expected_limits)).map(drop)
    }

    /// Returns the size limit of each of the role's disk policies. An interrupted change leaves two
    /// policies.
    fn disk_limits(&self) -> Result<Vec<u32>, ProviderError> {
        let names = match self.client.role_policies(&self.name()) {
            Err(error) if error.is_not_found() => Vec::new(),
            names => names
                .map_err(|error| aws_error("read the permissions of the nodes' role", error))?,
        };
        Ok(names.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect())
    }

    /// Builds the IAM policy for disks of up to `gib` GiB. A node may create only empty gp3 disks
    /// with the cluster's tags, in the cluster's region. IAM cannot limit the number of disks.
    fn disk_policy(&self, gib: u32) -> String {
        let partition = self.client.partition();
        let region = self.client.region();
        let cluster = self.cluster.to_string();
        let [volumes, instances] =
            ["volume", "instance"].map(|kind| format!("arn:{partition}:ec2:{region}:*:{kind}/*"));
        let request_tag = |tag: &str| format!("aws:RequestTag/{tag}");
        let resource_tag = |tag: &str| format!("aws:ResourceTag/{tag}");

        let policy = serde_json::json!({
            "Version": "2012-10-17",
            "Statement": [
                // The role's main policy also grants this, unless an earlier release wrote it.
                { "Effect": "Allow", "Action": "ec2:DescribeVolumes", "Resource": "*" },
                {
                    "Effect": "Allow",
                    "Action": "ec2:CreateVolume",
                    "Resource": volumes,
                    "Condition": {
                        "StringEquals": { request_tag(tags::CLUSTER): cluster, "ec2:VolumeType": "gp3" },
                        "Null": { request_tag(tags::VOLUME): "false", "ec2:ParentSnapshot": "true" },
                        "NumericLessThanEquals": { "ec2:VolumeSize": gib.to_string() },
                        "NumericLessThanEqualsIfExists": free_speed_limits(),
                    },
                },
                {
                    "Effect": "Allow",
                    "Action": "ec2:CreateTags",
                    "Resource": volumes,
                    "Condition": { "StringEquals": { "ec2:CreateAction": "CreateVolume" } },
                },
                {
                    "Effect": "Allow",
                    "Action": ["ec2:AttachVolume", "ec2:DetachVolume", "ec2:DeleteVolume"],
                    "Resource": volumes,
                    "Condition": { "StringEquals": { resource_tag(tags::CLUSTER): cluster }, "Null": { resource_tag(tags::VOLUME): "false" } },
                },
                {
                    "Effect": "Allow",
                    "Action": ["ec2:AttachVolume", "ec2:DetachVolume"],
                    "Resource": instances,
                    "Condition": { "StringEquals": { resource_tag(tags::CLUSTER): cluster } },
                },
            ],
        });
        policy.to_string()
    }
}
