//! Finds a cluster by its name, and gets access to its machines using only the credentials of the
//! AWS account.

use super::{
    super::{AwsProvider, error::aws_error, tags},
    login,
};
use crate::ProviderError;
use disco_model::base::ids::ClusterId;
use sigv4_ec2::{Filter, SecurityGroup};
use std::collections::BTreeSet;

impl AwsProvider {
    /// Finds the other clusters in the region that have the same name as this one and still have a
    /// machine that is not terminated.
    ///
    /// The search begins with security groups, because their tags can be trusted: the nodes' IAM
    /// role cannot create or tag a security group, so a compromised node cannot fake one.
    pub fn others_with_this_name(&self) -> Result<Vec<ClusterId>, ProviderError> {
        let to_error = |error| aws_error("look for clusters with the same name", error);

        // A cluster's security group is called `disco-NAME-ID`. Look for groups with our NAME and
        // the ID of another cluster.
        let tag_filter = [Filter::new("tag-key", [tags::CLUSTER])];
        let cluster_of = |group: &SecurityGroup| {
            let cluster =
                tags::cluster_of(&group.tags).filter(|cluster| *cluster != self.cluster)?;
            let our_name_with_other_id = AwsProvider { cluster, ..self.clone() }.name();
            (group.name == our_name_with_other_id).then_some(cluster)
        };
        let same_name: BTreeSet<ClusterId> = self
            .client
            .describe_security_groups(&[], &tag_filter)
            .map_err(to_error)?
            .iter()
            .filter_map(cluster_of)
            .collect();

        // Keep the clusters that still have a machine.
        let mut running_clusters = Vec::new();
        for cluster in same_name {
            let machines = self
                .client
                .describe_instances(&[], &[Filter::tag(tags::CLUSTER, cluster.to_string())])
                .map_err(to_error)?;
            if machines.iter().any(|machine| !machine.state.is_gone()) {
                running_clusters.push(cluster);
            }
        }
        Ok(running_clusters)
    }

    /// The cluster's security group, which must exist.
    pub fn existing_group(&self) -> Result<SecurityGroup, ProviderError> {
        self.group()?.ok_or_else(|| ProviderError::Answer {
            what: format!("this account has no security group of cluster {}", self.cluster),
        })
    }

    /// The user to log in as on this instance. If its image was deleted, returns the user of the
    /// default image.
    pub fn user_of(&self, id: &str) -> Result<&'static str, ProviderError> {
        let images =
            match self.client.describe_images(&[self.instance_of_cluster(id)?.image], &[], &[]) {
                Err(error)
                    if error
                        .code()
                        .is_some_and(|code| code.as_str().starts_with("InvalidAMIID.")) =>
                {
                    Vec::new()
                }
                images => images.map_err(|e| aws_error("look up the image", e))?,
            };
        Ok(images.first().map_or("ubuntu", |image| login(&image.name)))
    }

    /// For the next minute, lets `user` log in to this instance with this public key.
    pub fn send_key(&self, id: &str, user: &str, key: &str) -> Result<(), ProviderError> {
        self.client
            .send_ssh_public_key(id, user, key)
            .map_err(|e| aws_error(format!("send a key to instance `{id}`"), e))
    }
}
