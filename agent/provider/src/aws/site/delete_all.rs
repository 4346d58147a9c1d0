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

    /// Lists the cluster's machines and addresses, which cost money, as text for the user.
    pub fn billed(&self) -> Result<Vec<String>, ProviderError> {
        let listed = self
            .client
            .describe_instances(&[], &[self.cluster_filter()])
            .map_err(|e| aws_error("list the instances", e))?;

        let machines = listed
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

    /// Terminates the machines and releases the addresses, and calls `tell` for each. If a machine
    /// cannot be terminated, the other machines and the addresses are still deleted. Returns true
    /// if all machines are terminated and all addresses are released.
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn delete_billed(&self, tell: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
        let machines = self.end_machines(tell);
        let addresses = self.release_addresses(tell);
        Ok(machines? & addresses?)
    }

    /// Terminates all machines of the cluster. Returns true only if EC2 already listed all of them
    /// as terminated.
    fn end_machines(&self, tell: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
        let listed = self
            .client
            .describe_instances(&[], &[self.cluster_filter()])
            .map_err(|e| aws_error("list the instances", e))?;

        let mut outcome = Ok(());
        for instance in listed.iter().filter(|instance| !instance.state.is_gone()) {
            outcome = outcome.and(
                self.terminate(&instance.id)
                    .map(|()| tell(format!("terminating instance {}", instance.id))),
            );
        }

        outcome.map(|()| {
            listed.iter().all(|instance| instance.state == sigv4_ec2::InstanceState::Terminated)
        })
    }

    /// Detaches and releases the cluster's public addresses. Returns false if an address is still
    /// in use.
    fn release_addresses(&self, tell: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
        let mut all_gone = true;
        for address in self.addresses()? {
            if let Some(association) = &address.association {
                self.client
                    .disassociate_address(association)
                    .map_err(|e| aws_error("detach the public address", e))?;
            }
            match self.client.release_address(&address.allocation) {
                Ok(()) => tell(format!("released public address {}", address.public)),
                // The list did not show the newest association.
                Err(error) if error.code() == Some(&ErrorCode::AddressInUse) => all_gone = false,
                Err(error) => return Err(aws_error("release the public address", error)),
            }
        }
        Ok(all_gone)
    }

    /// Removes the key pair and the role, which cost nothing. `names_role` means that the user
    /// configured an existing IAM role for the nodes. In that case, the user's credentials may lack
    /// the permission to read roles.
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn delete_identities(
        &self,
        names_role: bool,
        tell: &mut dyn FnMut(String),
    ) -> Result<(), ProviderError> {
        if let Some(pair) = self.key_pair()? {
            match self.client.delete_key_pair(&pair.name) {
                Err(error) if !error.is_not_found() => {
                    return Err(aws_error("remove the key pair", error));
                }
                _ => tell(format!("deleted key pair {}", pair.name)),
            }
        }
        if self.remove_own_profile(names_role)? {
            tell(format!("deleted role {}", self.name()));
        }
        Ok(())
    }

    /// Deletes all disks with the cluster's tag, after the machines are terminated. That includes
    /// disks that came with a launch and have outlived their machine. Returns false if EC2 has not
    /// detached all disks yet. `may_exist` means that the nodes may have been allowed to create the
    /// disks of volumes at some time.
    ///
    /// # Errors
    /// A request to AWS failed, or a machine outside the cluster has a disk.
    pub fn delete_disks(
        &self,
        may_exist: bool,
        tell: &mut dyn FnMut(String),
    ) -> Result<bool, ProviderError> {
        let disks = match self.disks(Filter::new("tag-key", [tags::CLUSTER])) {
            // The user's policy for an earlier release does not allow this call.
            Err(error) if error::is_denied(&error) && !may_exist => return Ok(true),
            Err(error) if error::is_denied(&error) => {
                let what = "the cluster's disks may still cost money: add ec2:DescribeVolumes and \
                            ec2:DeleteVolume to your policy";
                return Err(ProviderError::Answer { what: what.into() });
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
                    tell(format!("deleted disk {}", disk.id));
                }
                Some(at)
                    if matches!(
                        self.instance_of_cluster(&at.instance),
                        Err(ProviderError::Unknown { .. })
                    ) =>
                {
                    let what = format!(
                        "disk {} is attached to {}, which is not part of the cluster: detach it",
                        disk.id, at.instance
                    );
                    return Err(ProviderError::Answer { what });
                }
                Some(_) => all_gone = false,
            }
        }
        Ok(all_gone)
    }

    /// Removes the role and the instance profile that we created, and returns whether either
    /// existed. Even if the user has configured another role (`names_role`), we may have created
    /// ours earlier, so look for it. If the credentials lack the permission to look, they cannot
    /// have created a role either, so ignore that error.
    fn remove_own_profile(&self, names_role: bool) -> Result<bool, ProviderError> {
        match self.remove_profile() {
            Err(error) if names_role && error::is_denied(&error) => Ok(false),
            removed => removed,
        }
    }

    /// Removes the security groups. Call this last, because `disco` uses the groups to find the
    /// cluster again. Returns true if no group is left, and false if something still uses one.
    ///
    /// # Errors
    /// A request to AWS failed. Call this again to continue.
    pub fn remove_groups(&self, tell: &mut dyn FnMut(String)) -> Result<bool, ProviderError> {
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
                _ => tell(format!("deleted security group {}", group.id)),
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
        let (own, others): (Vec<_>, Vec<_>) = groups
            .into_iter()
            .partition(|group| tags::cluster_of(&group.tags) == Some(self.cluster));
        let is_own = |id: &String| own.iter().any(|group| group.id == *id);

        // Find the instances outside the cluster that are in one of our groups.
        let instances = self
            .client
            .describe_instances(&[], &[])
            .map_err(|e| aws_error("list the instances", e))?;
        let uses = |instance: &Instance| {
            !instance.state.is_gone() && instance.security_groups.iter().any(is_own)
        };
        let strangers = instances
            .iter()
            .filter(|found| uses(found) && tags::cluster_of(&found.tags) != Some(self.cluster));

        // Find the other groups with a rule that refers to one of our groups.
        let names = |rule: &Rule| matches!(&rule.peer, Peer::Group(id) if is_own(id));
        let naming = others.iter().filter(|group| group.ingress.iter().any(names));

        Ok(strangers
            .map(|found| format!("instance {}", found.id))
            .chain(naming.map(|group| format!("security group {}", group.id)))
            .collect())
    }
}
