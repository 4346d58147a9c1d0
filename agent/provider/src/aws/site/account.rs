//! Asks AWS whether the account can create a cluster, without buying anything. Checks permissions
//! with dry runs, and reads quotas.

use super::super::{AwsProvider, error::aws_error, launch, parameter, tags};
use crate::{ProviderError, first_operation};
use disco_model::machines::instance::parameter::SPOT;
use sigv4_ec2::{Error, Filter, Instance};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The codes in Service Quotas for the vCPUs of running instances of the standard families (EC2
/// User Guide, "On-Demand Instance quotas" and "Spot Instance quotas").
const ON_DEMAND_CPUS: &str = "L-1216C47A";
const SPOT_CPUS: &str = "L-34B43A08";
/// The code in Service Quotas for the number of Elastic IP addresses.
const ADDRESSES: &str = "L-0263D0A3";
/// Well-formed ids for dry runs of calls whose resource does not exist yet.
const NO_INSTANCE: &str = "i-00000000000000000";
const NO_ADDRESS: &str = "eipalloc-00000000000000000";

/// A call that AWS would refuse.
#[derive(Debug)]
pub struct Refusal {
    /// The name in a policy, like `ec2:RunInstances`.
    pub action: &'static str,
    /// Whether the dry run had the parameters of the real call. If not, a policy with conditions
    /// may still allow the real call.
    pub is_exact: bool,
    pub error: Error,
}

/// One quota of the account in this region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    /// Its code in Service Quotas.
    pub code: &'static str,
    pub limit: u64,
    /// How much is used outside of this cluster.
    pub used: u64,
    /// How much one more machine or address takes.
    pub each: u64,
}

impl Quota {
    /// How many machines or addresses this cluster can have.
    pub fn room(&self) -> u64 {
        self.limit.saturating_sub(self.used) / self.each.max(1)
    }
}

impl AwsProvider {
    /// Returns the same provider with a time limit for each call, after which the call is not
    /// retried.
    pub fn with_time_limit(&self, limit: Duration) -> AwsProvider {
        AwsProvider { client: self.client.with_time_limit(limit), ..self.clone() }
    }

    /// Finds out whether the caller's credentials may create a cluster and delete its billed
    /// resources again, before anything is bought. Makes dry runs of the calls, and returns those
    /// that AWS would refuse.
    ///
    /// `parameters` describes the machines, and `vpc` is their network, or `None` for the default
    /// network. `with_address` and `with_role` say whether the cluster will get an Elastic IP
    /// address and an IAM role.
    pub fn dry_runs(
        &self,
        parameters: &BTreeMap<String, String>,
        vpc: Option<&str>,
        with_address: bool,
        with_role: bool,
    ) -> Vec<Refusal> {
        let dry_client = self.client.dry_run();
        let mut refusals = Vec::new();

        // `is_exact` says whether the dry run has the arguments of the real call. If not, a policy
        // with conditions may still allow the real call.
        let mut record_refusal = |action, is_exact, error: Option<Error>| {
            refusals.extend(
                error.filter(|error| !error.is_dry_run_passed()).map(|error| Refusal {
                    action,
                    is_exact,
                    error,
                }),
            );
        };
        // A dry run with an id that does not exist is informative only if a permission is missing.
        let if_denied = |error: Option<Error>| {
            error.filter(|error| error.code().is_some_and(|code| code.is_denied()))
        };

        record_refusal(
            "ec2:CreateSecurityGroup",
            true,
            dry_client.create_security_group(&self.name(), "Dry run", vpc, &self.own_tags()).err(),
        );

        record_refusal("ec2:RunInstances", false, self.try_launch(&dry_client, parameters));

        record_refusal(
            "ec2:TerminateInstances",
            false,
            if_denied(dry_client.terminate_instances(&[NO_INSTANCE.into()]).err()),
        );
        if with_address {
            record_refusal(
                "ec2:AllocateAddress",
                true,
                dry_client.allocate_address(&self.own_tags()).err(),
            );
            record_refusal(
                "ec2:AssociateAddress",
                false,
                if_denied(dry_client.associate_address(NO_ADDRESS, NO_INSTANCE).err()),
            );
            record_refusal(
                "ec2:ReleaseAddress",
                false,
                if_denied(dry_client.release_address(NO_ADDRESS).err()),
            );
        }

        // IAM has no dry run, so only try to read the role. `disco` creates the role before it buys
        // anything.
        if with_role {
            record_refusal("iam:GetRole", true, self.client.role(&self.name()).err());
        }

        refusals
    }

    /// Makes a dry run of launching the cluster's first machine, and returns EC2's error, if any.
    /// Leaves out the security group, the key pair and the role, which may not exist yet. Always
    /// asks for an on-demand machine rather than a spot one. Skips the call if `parameters` are
    /// invalid.
    fn try_launch(
        &self,
        dry_client: &sigv4_ec2::Client,
        parameters: &BTreeMap<String, String>,
    ) -> Option<Error> {
        let mut parameters = parameters.clone();
        parameters.retain(|name, _| {
            ![parameter::GROUP, parameter::KEY_NAME, parameter::INSTANCE_PROFILE, SPOT]
                .contains(&name.as_str())
        });
        // This becomes part of EC2's idempotency key, so the dry run's key differs from the real
        // one.
        parameters.insert(parameter::LAUNCH_ATTEMPT.into(), "dry".into());
        let launch_id = first_operation(self.cluster);
        // Describe machine number 1, with an empty startup script.
        let request =
            launch::request(launch_id, 1, &self.cluster_name, &parameters, String::new()).ok()?;
        launch::run(dry_client, request, super::cpu_credits(&parameters)).err()
    }

    /// Returns the account's vCPU quotas that limit how many machines of `instance_type` the
    /// cluster can have, each with the part that other machines use already.
    ///
    /// With `spot`, returns both the on-demand and the spot quota, because a spot cluster falls
    /// back to on-demand machines. Returns nothing for a type outside of EC2's standard families,
    /// whose quotas are not checked.
    pub fn cpu_quotas(&self, instance_type: &str, spot: bool) -> Result<Vec<Quota>, ProviderError> {
        if !is_standard(instance_type) {
            return Ok(Vec::new());
        }

        // Find the machines outside this cluster that count against the same quotas.
        let to_error = |error| aws_error("read the quota of vCPUs", error);
        let mut foreign_instances = self
            .client
            .describe_instances(&[], &[Filter::new("instance-state-name", ["pending", "running"])])
            .map_err(to_error)?;
        foreign_instances.retain(|instance| {
            is_standard(&instance.instance_type)
                && tags::cluster_of(&instance.tags) != Some(self.cluster)
        });

        // Look up how many vCPUs each instance type has.
        let types: BTreeSet<String> = foreign_instances
            .iter()
            .map(|instance| instance.instance_type.clone())
            .chain([instance_type.to_owned()])
            .collect();
        let types =
            self.client.describe_instance_types(&Vec::from_iter(types)).map_err(to_error)?;
        let cpus_of = |instance_type: &str| {
            types
                .iter()
                .find(|described| described.name == instance_type)
                .map_or(0, |described| u64::from(described.cpus))
        };

        let quota = |&(code, is_spot): &(&'static str, bool)| {
            let counted = foreign_instances.iter().filter(|instance| instance.is_spot == is_spot);
            let used = counted.map(|instance: &Instance| cpus_of(&instance.instance_type)).sum();
            Ok(Quota {
                code,
                limit: self.client.ec2_quota(code).map_err(to_error)?,
                used,
                each: cpus_of(instance_type),
            })
        };
        [(ON_DEMAND_CPUS, false), (SPOT_CPUS, true)]
            .iter()
            .filter(|(_, is_spot)| spot || !is_spot)
            .map(quota)
            .collect()
    }

    /// Returns the quota of Elastic IP addresses, which can move between machines.
    pub fn address_quota(&self) -> Result<Quota, ProviderError> {
        let to_error = |error| aws_error("read the quota of public addresses", error);
        let addresses = self.client.describe_addresses(&[]).map_err(to_error)?;
        let used = addresses
            .iter()
            .filter(|address| tags::cluster_of(&address.tags) != Some(self.cluster))
            .count() as u64;
        Ok(Quota {
            code: ADDRESSES,
            limit: self.client.ec2_quota(ADDRESSES).map_err(to_error)?,
            used,
            each: 1,
        })
    }

    /// Lists the zones of the default network in which EC2 offers `instance_type`.
    pub fn zones_for(&self, instance_type: &str) -> Result<Vec<String>, ProviderError> {
        let to_error = |error| aws_error("list the zones", error);
        let subnets = self
            .client
            .describe_subnets(&[Filter::new("default-for-az", ["true"])])
            .map_err(to_error)?;
        let mut zones = self.client.zones_with_type(instance_type).map_err(to_error)?;
        zones.retain(|zone| subnets.iter().any(|subnet| subnet.zone == *zone));
        zones.sort();
        Ok(zones)
    }
}

/// Whether an instance type is in one of EC2's standard families. The family is the letters before
/// the generation: `t` and `im` are standard families, `trn` and `inf` are not.
fn is_standard(kind: &str) -> bool {
    let family = kind.split(|c: char| !c.is_ascii_lowercase()).next().unwrap_or_default();
    ["a", "c", "d", "h", "i", "im", "is", "m", "r", "t", "z"].contains(&family)
}
