//! Deletes everything that a cluster has in AWS.
//!
//! AWS may leave a new resource out of a list, or answer its deletion with "not found". So the
//! caller repeats these functions until they have reported nothing several times in a row.

use super::super::{
    AwsProvider,
    error::{self, aws_error},
    tags,
};
use crate::{Provider as _, ProviderError};
use sigv4_ec2::{ErrorCode, Filter, Instance, Peer, Rule};

impl AwsProvider {
    /// Whether AWS shows any resource of this cluster: its security group, an address, or a
    /// machine, even a terminated machine. With another account's credentials, or in another
    /// region, AWS shows nothing.
    pub fn sees_anything(&self) -> Result<bool, ProviderError> {
        if self.group()?.is_some() || !self.addresses()?.is_empty() {
            return Ok(true);
        }

        let listed = self
            .client
            .describe_instances(&[], &[self.cluster_filter()])
            .map_err(|e| aws_error("list the instances", e))?;
        Ok(!listed.is_empty())
    }

    /// Lists the cluster's machines that are not terminated, and its public addresses, as text for
    /// the user. These resources cost money. Disks are not included.
    pub fn billed(&self) -> Result<Vec<String>, ProviderError> {
        let instances = self
            .client
            .describe_instances(&[], &[self.cluster_filter()])
            .map_err(|e| aws_error("list the instances", e))?;

        let machines = instances
            .iter()
            .filter(|instance| !instance.state.is_gone())
            .map(|instance| format!("instance {}", instance.id));
        Ok(machines
            .chain(
                self.addresses()?
                    .iter()
                    .map(|address| format!("public address {}", address.public)),
            )
            .collect())
    }

    /// Terminates the cluster's machines and releases its addresses, and passes a message for each
    /// to `report`. If a machine cannot be terminated, the other machines and the addresses are
    /// still deleted. Returns true if all machines are terminated and all addresses are released.
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn delete_billed(&self, report: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
        let machines = self.end_machines(report);
        let addresses = self.release_addresses(report);
        Ok(machines? & addresses?)
    }

    /// Asks EC2 to terminate all machines of the cluster, and passes a message for each to
    /// `report`. A failure does not stop the others from being terminated, and the first error is
    /// returned at the end.
    ///
    /// Returns true only if EC2 had already listed all machines as terminated, so the caller must
    /// repeat the call until then.
    fn end_machines(&self, report: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
        let instances = self
            .client
            .describe_instances(&[], &[self.cluster_filter()])
            .map_err(|e| aws_error("list the instances", e))?;

        let mut outcome = Ok(());
        for instance in instances.iter().filter(|instance| !instance.state.is_gone()) {
            outcome = outcome.and(
                self.terminate(&instance.id)
                    .map(|()| report(format!("terminating instance {}", instance.id))),
            );
        }

        outcome.map(|()| {
            instances.iter().all(|instance| instance.state == sigv4_ec2::InstanceState::Terminated)
        })
    }

    /// Detaches and releases the cluster's Elastic IP addresses, and passes a message for each to
    /// `report`. Returns false if an address is still in use, so that the caller must try again.
    fn release_addresses(&self, report: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
        let mut all_gone = true;
        for address in self.addresses()? {
            if let Some(association) = &address.association {
                self.client
                    .disassociate_address(association)
                    .map_err(|e| aws_error("detach the public address", e))?;
            }
            match self.client.release_address(&address.allocation) {
                Ok(()) => report(format!("released public address {}", address.public)),
                // The list did not show the newest association.
                Err(error) if error.code() == Some(&ErrorCode::AddressInUse) => all_gone = false,
                Err(error) => return Err(aws_error("release the public address", error)),
            }
        }
        Ok(all_gone)
    }

    /// Deletes the SSH key pair and the IAM role that Disco has created for the cluster, and passes
    /// a message for each to `report`.
    ///
    /// `has_custom_role` means that the user has configured an existing role for the nodes. This
    /// still tries to delete Disco's own role then, but ignores an "access denied".
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn delete_identities(
        &self,
        has_custom_role: bool,
        report: &mut dyn FnMut(String),
    ) -> Result<(), ProviderError> {
        if let Some(pair) = self.key_pair()? {
            match self.client.delete_key_pair(&pair.name) {
                Err(error) if !error.is_not_found() => {
                    return Err(aws_error("remove the key pair", error));
                }
                _ => report(format!("deleted key pair {}", pair.name)),
            }
        }
        if self.remove_role_and_profile(has_custom_role)? {
            report(format!("deleted role {}", self.name()));
        }
        Ok(())
    }

    /// Deletes the cluster's EBS disks, including root disks that have outlived their machine, and
    /// passes a message for each to `report`. Call this after the machines are terminated. Returns
    /// false if a disk is still attached, so that the caller must try again.
    ///
    /// `may_exist` is true if the nodes may ever have been allowed to create disks for volumes.
    /// Otherwise, a missing permission to list disks is not an error.
    ///
    /// # Errors
    /// A request to AWS failed, or one of the disks is attached to a machine outside the cluster.
    pub fn delete_disks(
        &self,
        may_exist: bool,
        report: &mut dyn FnMut(String),
    ) -> Result<bool, ProviderError> {
        let disks = match self.disks(Filter::new("tag-key", [tags::CLUSTER])) {
            // The user's policy for an earlier release does not allow this call.
            Err(error) if error::is_denied(&error) && !may_exist => return Ok(true),
            Err(error) if error::is_denied(&error) => {
                let text = "the cluster's disks may still cost money: add ec2:DescribeVolumes and \
                            ec2:DeleteVolume to your policy";
                return Err(ProviderError::Answer { what: text.into() });
            }
            disks => disks?,
        };

        let mut all_gone = true;
        for disk in disks {
            match &disk.attachment {
                None => {
                    self.client
                        .delete_volume(&disk.id)
                        .map_err(|e| aws_error(format!("delete disk {}", disk.id), e))?;
                    report(format!("deleted disk {}", disk.id));
                }
                Some(attachment)
                    if matches!(
                        self.instance_of_cluster(&attachment.instance),
                        Err(ProviderError::Unknown { .. })
                    ) =>
                {
                    let text = format!(
                        "disk {} is attached to {}, which is not part of the cluster: detach it",
                        disk.id, attachment.instance
                    );
                    return Err(ProviderError::Answer { what: text });
                }
                Some(_) => all_gone = false,
            }
        }
        Ok(all_gone)
    }

    /// Deletes the role and the instance profile that Disco has created, and returns whether either
    /// existed.
    ///
    /// Even if the user has configured another role (`has_custom_role`), Disco may have created its
    /// own earlier. But credentials that are denied access cannot have created one, so that error
    /// is then ignored.
    fn remove_role_and_profile(&self, has_custom_role: bool) -> Result<bool, ProviderError> {
        match self.remove_profile() {
            Err(error) if has_custom_role && error::is_denied(&error) => Ok(false),
            removed => removed,
        }
    }

    /// Removes the security groups. Call this last, because `disco` uses the groups to find the
    /// cluster again. Returns true if no group is left, and false if something still uses one.
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn remove_groups(&self, report: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
        let groups = self
            .client
            .describe_security_groups(&[], &[self.cluster_filter()])
            .map_err(|e| aws_error("look for the security group", e))?;

        let mut all_gone = true;
        for group in groups {
            match self.client.delete_security_group(&group.id) {
                Err(error)
                    if matches!(
                        error.code(),
                        Some(ErrorCode::DependencyViolation | ErrorCode::GroupInUse)
                    ) =>
                {
                    all_gone = false
                }
                Err(error) if !error.is_not_found() => {
                    return Err(aws_error("remove the security group", error));
                }
                _ => report(format!("deleted security group {}", group.id)),
            }
        }
        Ok(all_gone)
    }

    /// Lists the resources outside the cluster that use its security groups: instances, and other
    /// groups whose rules refer to our groups. A group cannot be deleted while it is in use. This
    /// function does not find other kinds of resource that use a group, such as load balancers.
    ///
    /// # Errors
    /// A request to AWS failed.
    pub fn strangers_in_groups(&self) -> Result<Vec<String>, ProviderError> {
        let groups = self
            .client
            .describe_security_groups(&[], &[])
            .map_err(|e| aws_error("list the security groups", e))?;
        let (cluster_groups, foreign_groups): (Vec<_>, Vec<_>) = groups
            .into_iter()
            .partition(|group| tags::cluster_of(&group.tags) == Some(self.cluster));
        let is_cluster_group = |id: &String| cluster_groups.iter().any(|group| group.id == *id);

        // Find the instances outside the cluster that are in one of our groups.
        let instances = self
            .client
            .describe_instances(&[], &[])
            .map_err(|e| aws_error("list the instances", e))?;
        let uses_cluster_group = |instance: &Instance| {
            !instance.state.is_gone() && instance.security_groups.iter().any(is_cluster_group)
        };
        let foreign_instances = instances.iter().filter(|candidate| {
            uses_cluster_group(candidate) && tags::cluster_of(&candidate.tags) != Some(self.cluster)
        });

        // Find the other groups with a rule that refers to one of our groups.
        let refers_to_cluster =
            |rule: &Rule| matches!(&rule.peer, Peer::Group(id) if is_cluster_group(id));
        let referring_groups =
            foreign_groups.iter().filter(|group| group.ingress.iter().any(refers_to_cluster));

        Ok(foreign_instances
            .map(|candidate| format!("instance {}", candidate.id))
            .chain(referring_groups.map(|group| format!("security group {}", group.id)))
            .collect())
    }
}
