//! The bucket of `cluster.backups({ to: "s3" })`, and what the nodes' role may do in it. Nothing
//! here deletes a bucket.
//!
//! Every node has the role, so a hijacked node can delete or replace the backups. That is why the
//! bucket keeps old versions, and why the role may neither delete a version nor change the bucket.
//! Each bucket has a policy of its own in the role, with the bucket in its name.

use super::{
    super::{AwsProvider, error::aws_error},
    propagation::{repeat, until_known},
};
use crate::ProviderError;
use disco_model::volumes::backup_options::{Bucket, OLD_VERSIONS_DAYS};
use sigv4_ec2::{Error, ErrorCode};
use std::collections::BTreeSet;

/// The policy for a backup bucket is named with this prefix and the bucket's name.
const PREFIX: &str = "disco-bucket-";
/// The name of the policy that lets nodes read the backups of earlier clusters.
const FOR_RESTORE: &str = "disco-old-copies";

impl AwsProvider {
    /// Describes the bucket with this name in the cluster's region, or the default bucket. Bucket
    /// names are shared by all accounts, so the default name contains the cluster's whole id.
    pub fn bucket(&self, name: Option<&str>) -> Bucket {
        let path = name.map_or_else(
            || format!("{}{}", self.name().to_lowercase(), &self.cluster.to_string()[8..]),
            str::to_owned,
        );
        Bucket {
            path,
            endpoint: self.client.s3_endpoint(),
            region: self.client.region().into(),
            key: String::new(),
            key_owner: None,
        }
    }

    /// Whether the bucket keeps old versions. Returns `None` if the bucket does not exist.
    ///
    /// # Errors
    /// A request to AWS failed, for example because the bucket is in another account or region.
    pub fn bucket_keeps_versions(&self, name: &str) -> Result<Option<bool>, ProviderError> {
        match self.client.keeps_versions(name) {
            Err(error) if error.is_not_found() => Ok(None),
            keeps => keeps.map(Some).map_err(|error| aws_error("look for the bucket", error)),
        }
    }

    /// Creates a private bucket that keeps old versions for a while. Versioning is enabled last, so
    /// a bucket with versioning is known to be complete.
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn make_bucket(&self, name: &str) -> Result<(), ProviderError> {
        // Retry each step while S3 does not know the new bucket yet, or is still busy with it.
        let is_transient = |error: &Error| {
            error.is_not_found() || error.code() == Some(&ErrorCode::OperationAborted)
        };
        let step =
            |action: &str, call: &dyn Fn() -> Result<(), Error>| match repeat(call, |result| {
                result.as_ref().is_err_and(is_transient)
            }) {
                Err(error) if !error.is_duplicate() => Err(aws_error(action, error)),
                _ => Ok(()),
            };

        step("create the bucket", &|| self.client.create_bucket(name))?;
        step("make the bucket private", &|| self.client.block_public_access(name))?;
        step("let old versions expire", &|| {
            self.client.expire_old_versions(name, OLD_VERSIONS_DAYS)
        })?;
        step("make the bucket keep versions", &|| self.client.keep_versions(name))
    }

    /// Lets the nodes' role use the cluster's folder in this bucket.
    ///
    /// # Errors
    /// A request to AWS failed.
    pub fn permit_bucket(&self, name: &str) -> Result<(), ProviderError> {
        let folder = self.bucket(Some(name)).folder_of(self.cluster).path;
        self.permit_folders(
            &format!("{PREFIX}{name}"),
            &[folder].into(),
            &["s3:GetObject", "s3:PutObject", "s3:DeleteObject"],
        )
    }

    /// Lets the nodes' role read the backups of earlier clusters, so that they can be restored.
    /// Each of the `folders` is given as `BUCKET/CLUSTER`. They replace the folders of an earlier
    /// call.
    ///
    /// # Errors
    /// A request to AWS failed.
    pub fn permit_old_copies(&self, folders: &BTreeSet<String>) -> Result<(), ProviderError> {
        self.permit_folders(FOR_RESTORE, folders, &["s3:GetObject"])
    }

    /// The buckets to which the nodes' role may write.
    ///
    /// # Errors
    /// A request to AWS failed, or the role does not exist.
    pub fn permitted_buckets(&self) -> Result<Vec<String>, ProviderError> {
        let names = self
            .client
            .role_policies(&self.name())
            .map_err(|error| aws_error("read the permissions of the nodes' role", error))?;
        Ok(names.iter().filter_map(|name| name.strip_prefix(PREFIX)).map(str::to_owned).collect())
    }

    /// Writes the policy named `policy` to the nodes' role. The policy allows `actions` on the
    /// objects in `folders`, and listing their buckets.
    fn permit_folders(
        &self,
        policy: &str,
        folders: &BTreeSet<String>,
        actions: &[&str],
    ) -> Result<(), ProviderError> {
        // The names come from the cluster, whose nodes may be compromised. Refuse characters like
        // `*`, which would widen the policy.
        if let Some(invalid) = folders
            .iter()
            .find(|folder| !folder.chars().all(|c| c.is_ascii_alphanumeric() || "-./".contains(c)))
        {
            return Err(ProviderError::Answer {
                what: format!("{invalid:?} is not a folder in a bucket"),
            });
        }

        let arn = |path: &str| format!("arn:{}:s3:::{path}", self.client.partition());
        let buckets: BTreeSet<String> =
            folders.iter().filter_map(|folder| folder.split('/').next()).map(arn).collect();
        let objects: Vec<String> =
            folders.iter().map(|folder| arn(&format!("{folder}/*"))).collect();
        let document = serde_json::json!({
            "Version": "2012-10-17",
            "Statement": [
                // Without `ListBucket`, S3 answers "access denied" for an object that is merely
                // missing (API Reference, GetObject).
                { "Effect": "Allow", "Action": "s3:ListBucket", "Resource": buckets },
                { "Effect": "Allow", "Action": actions, "Resource": objects },
            ],
        });

        let result = until_known(|| {
            self.client.put_role_policy(&self.name(), policy, &document.to_string())
        });
        result.map_err(|error| aws_error("set the permissions of the nodes' role", error))
    }
}
