//! Checks the AWS account before anything costs money: credentials, permissions, network and
//! quotas.
//!
//! A finding stops the bootstrap only if it is certain. What cannot be checked is a warning,
//! because a policy that was written for an earlier release lacks the permissions for the checks.

use super::{AwsRecord, failed, machine_choice, notes::AwsOptions, preconditions};
use crate::{
    folder::context::Context,
    project::{
        intent::{Finding, PlannedSteps, PreflightReport},
        options::Options,
    },
    terminal::{message::Failure, text::plain},
};
use disco_model::{base::ids::ClusterId, machines::instance::parameter::SPOT};
use disco_provider::{
    AwsProvider, ProviderError,
    aws::{
        parameter,
        site::{Quota, Refusal},
    },
};
use sigv4_ec2::{Environment, Error, ErrorCode};
use std::{collections::BTreeMap, time::Duration};

/// The time limit of a call that only advises.
pub(super) const ADVICE_MAX: Duration = Duration::from_secs(5);
pub(super) const OWN_NETWORK: &str = "specify a network with `AwsProvider.init({ …, vpc: \
                                      \"vpc-…\", subnet: \"subnet-…\" })`, or run `aws ec2 \
                                      create-default-vpc`";
pub(super) const POLICY: &str = "docs/reference/aws.md has the policy that the account needs";

/// Runs all checks, those of this machine too. Changes nothing, neither in the folder nor at AWS.
pub(super) async fn examine(
    context: &Context,
    options: &Options,
    intent: &PlannedSteps,
) -> PreflightReport {
    let mut found = PreflightReport::default();
    if !intent.instance_args.is_null() {
        found.findings = preconditions::foreseen(
            context,
            &machine_choice(&intent.instance_args),
            intent.key_pair.as_ref(),
        )
        .await;
    }

    let Some(given) = options.of_provider::<AwsOptions>() else { return found };
    let mut notes = AwsRecord::default();
    match AwsRecord::read(context)
        .and_then(|known| given.with_region(&known, Environment::of_process()))
    {
        Ok(given) => notes.set(given),
        Err(failure) => {
            found.findings.push(Finding::stop("aws_settings", failure));
            return found;
        }
    }
    found.region = Some(notes.region.clone());

    let cluster = context
        .own_cluster()
        .ok()
        .flatten()
        .and_then(|cluster| cluster.cluster_id())
        .unwrap_or(ClusterId(0));
    let aws = match AwsProvider::new(&notes.config(), cluster, options.name.clone()) {
        Ok(aws) => aws,
        Err(error) => {
            let failure = failed("cannot use AWS")(error)
                .hint("correct the options of `AwsProvider.init` in client.js");
            found.findings.push(Finding::stop("aws_settings", failure));
            return found;
        }
    };

    match account(&aws) {
        Ok(account) => found.account = account,
        Err(finding) => {
            found.findings.push(finding);
            return found;
        }
    }

    if intent.instance_args.is_null() {
        return found;
    }
    match aws.resolve(&machine_choice(&intent.instance_args)) {
        Ok(resolved) => {
            notes.parameters.extend(resolved);
            found.findings.extend(may_buy(&aws, &notes, intent));
        }
        Err(error) => found.findings.push(unresolved(error)),
    }
    found
}

/// The account of the credentials. `None`: they may be valid, but STS does not say whose they are.
pub(super) fn account(aws: &AwsProvider) -> Result<Option<String>, Finding> {
    let error = match aws.client().with_time_limit(ADVICE_MAX).caller() {
        Ok(caller) => return Ok(Some(plain(&caller.account))),
        Err(error) => error,
    };
    let failure = |what: &str| Failure::error(what).caused_by(&error);
    if matches!(error, Error::Credentials { .. })
        || error.code().is_some_and(ErrorCode::is_bad_credentials)
    {
        let hint = "set up credentials as for the AWS CLI, so that `aws sts get-caller-identity` \
                    works; you may have to enable the region first";
        return Err(Finding::stop(
            "aws_credentials",
            failure("there are no valid credentials for AWS").hint(hint),
        ));
    }
    if matches!(error, Error::Transport { unsent: true, .. }) {
        let hint = "check the network, and the region in client.js";
        return Err(Finding::warning(
            "aws_unchecked",
            failure("cannot reach AWS, so the account is not checked").hint(hint),
        ));
    }
    Ok(None)
}

fn unresolved(error: ProviderError) -> Finding {
    let is_denied = disco_provider::aws::is_denied(&error);
    let failure = failed("cannot choose an instance type and image")(error);
    if is_denied {
        return Finding::stop("aws_permission", failure);
    }
    Finding::stop(
        "aws_machine",
        failure.hint("set an `instance_type` and an `image` in client.js that this region has"),
    )
}

/// Checks permissions and quotas for the machines that `notes.parameters` describe.
pub(super) fn may_buy(aws: &AwsProvider, notes: &AwsRecord, intent: &PlannedSteps) -> Vec<Finding> {
    let aws = aws.with_time_limit(ADVICE_MAX);
    let refusals = aws.dry_runs(
        &notes.parameters,
        notes.vpc.as_deref(),
        intent.has_address,
        notes.role.is_none(),
    );
    let mut findings: Vec<Finding> = refusals.iter().map(refused).collect();
    findings.dedup_by(|next, kept| next.code == "aws_network" && kept.code == next.code);
    let unchecked = |error| {
        Finding::warning(
            "aws_unchecked",
            failed("the account's quotas are not checked")(error).hint(POLICY),
        )
    };
    findings.extend(
        quotas(&aws, &notes.parameters, intent).unwrap_or_else(|error| vec![unchecked(error)]),
    );
    findings
}

fn refused(Refusal { action, is_exact, error }: &Refusal) -> Finding {
    let failure = |what: String| Failure::error(what).caused_by(error);
    match error.code() {
        Some(ErrorCode::NoDefaultVpc | ErrorCode::VpcNotFound | ErrorCode::SubnetNotFound) => {
            Finding::stop(
                "aws_network",
                failure("the account has no such network in this region".into()).hint(OWN_NETWORK),
            )
        }
        Some(code) if code.is_denied() => {
            let lack = if *is_exact { "lack" } else { "seem to lack" };
            let failure =
                failure(format!("the credentials {lack} the permission {action}")).hint(POLICY);
            Finding { code: "aws_permission", stops: *is_exact, failure }
        }
        _ => Finding::warning(
            "aws_unchecked",
            failure(format!("the dry run of {action} has failed"))
                .hint("the real call may fail for the same reason"),
        ),
    }
}

fn quotas(
    aws: &AwsProvider,
    launch: &BTreeMap<String, String>,
    intent: &PlannedSteps,
) -> Result<Vec<Finding>, ProviderError> {
    let raise = |quota: &Quota| {
        let region = aws.client().region();
        format!("raise quota {} of EC2 in {region} in AWS's Service Quotas", quota.code)
    };
    let taken = |quota: &Quota, of: &str| {
        format!("quota {} is {} {of}, and {} are in use", quota.code, quota.limit, quota.used)
    };

    let mut findings = Vec::new();
    let kind = launch.get(parameter::INSTANCE_TYPE).map_or("", String::as_str);
    let cpus = aws.cpu_quotas(kind, launch.get(SPOT).is_some_and(|spot| spot == "true"))?;
    let room = cpus.iter().map(Quota::room).sum::<u64>();
    let nodes = u64::from(intent.nodes.max(1));
    if let Some(first) = cpus.first()
        && room < nodes
    {
        let what = format!(
            "under its quota, the account may run {room} more {} with {} vCPUs each, but client.js \
             asks for {nodes}",
            plain(kind),
            first.each
        );
        let failure = cpus
            .iter()
            .fold(Failure::error(what), |failure, quota| failure.because(taken(quota, "vCPUs")));
        findings.push(Finding::stop(
            "aws_quota",
            failure.hint(format!("{}, or ask for fewer or smaller machines", raise(first))),
        ));
    }

    if let Some(full) = intent
        .has_address
        .then(|| aws.address_quota())
        .transpose()?
        .filter(|quota| quota.room() == 0)
    {
        let failure = Failure::error("the account's quota allows no more public addresses")
            .because(taken(&full, "addresses"));
        findings.push(Finding::stop(
            "aws_quota",
            failure.hint(format!("release an address, or {}", raise(&full))),
        ));
    }
    Ok(findings)
}
