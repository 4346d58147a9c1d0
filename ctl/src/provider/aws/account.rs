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

/// The time limit for an AWS request whose answer is optional, such as a quota check.
pub(super) const ADVICE_MAX: Duration = Duration::from_secs(5);
pub(super) const OWN_NETWORK: &str = "specify a network with `AwsProvider.init({ …, vpc: \
                                      \"vpc-…\", subnet: \"subnet-…\" })`, or run `aws ec2 \
                                      create-default-vpc`";
pub(super) const POLICY: &str = "docs/reference/aws.md has the policy that the account needs";

/// Checks, before a bootstrap buys anything, that it can succeed: the SSH key and `discod` on this
/// machine, and the credentials, permissions and quotas of the AWS account. `intent` is what a dry
/// run of client.js has asked for. Changes nothing, neither in the folder nor at AWS.
pub(super) async fn examine(
    context: &Context,
    options: &Options,
    intent: &PlannedSteps,
) -> PreflightReport {
    let mut report = PreflightReport::default();
    if !intent.instance_args.is_null() {
        report.findings = preconditions::predict_missing(
            context,
            &machine_choice(&intent.instance_args),
            intent.key_pair.as_ref(),
        )
        .await;
    }

    let Some(aws_options) = options.of_provider::<AwsOptions>() else { return report };
    let mut record = AwsRecord::default();
    match AwsRecord::read(context)
        .and_then(|stored| aws_options.with_region(&stored, Environment::of_process()))
    {
        Ok(aws_options) => record.set(aws_options),
        Err(failure) => {
            report.findings.push(Finding::stop("aws_settings", failure));
            return report;
        }
    }
    report.region = Some(record.region.clone());

    let cluster = context
        .own_cluster()
        .ok()
        .flatten()
        .and_then(|cluster| cluster.cluster_id())
        .unwrap_or(ClusterId(0));
    let aws = match AwsProvider::new(&record.config(), cluster, options.name.clone()) {
        Ok(aws) => aws,
        Err(error) => {
            let failure = failed("cannot use AWS")(error)
                .hint("correct the options of `AwsProvider.init` in client.js");
            report.findings.push(Finding::stop("aws_settings", failure));
            return report;
        }
    };

    match account(&aws) {
        Ok(account) => report.account = account,
        Err(finding) => {
            report.findings.push(finding);
            return report;
        }
    }

    // The remaining checks are about the machine that `start_instance()` describes, if client.js
    // calls it.
    if intent.instance_args.is_null() {
        return report;
    }
    match aws.resolve(&machine_choice(&intent.instance_args)) {
        Ok(resolved) => {
            record.parameters.extend(resolved);
            report.findings.extend(may_buy(&aws, &record, intent));
        }
        Err(error) => report.findings.push(unresolved(error)),
    }
    report
}

/// Returns the id of the AWS account to which the credentials belong, or `None` if they may be
/// valid but STS does not say whose they are.
///
/// # Errors
/// The credentials are missing or invalid (a blocking finding), or AWS cannot be reached (a
/// warning).
pub(super) fn account(aws: &AwsProvider) -> Result<Option<String>, Finding> {
    let error = match aws.client().with_time_limit(ADVICE_MAX).caller() {
        Ok(caller) => return Ok(Some(plain(&caller.account))),
        Err(error) => error,
    };
    let failure = |message: &str| Failure::error(message).caused_by(&error);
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

/// Turns a failure to choose an instance type and image into a finding that stops the bootstrap.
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

/// Checks with EC2's dry runs and quotas that the account can launch the machines that
/// `record.parameters` describe. `intent` says how many, and whether they need a fixed public
/// address. Returns the problems found.
pub(super) fn may_buy(
    aws: &AwsProvider,
    record: &AwsRecord,
    intent: &PlannedSteps,
) -> Vec<Finding> {
    // These calls only give advice, so they get a short timeout.
    let aws = aws.with_time_limit(ADVICE_MAX);
    let refusals = aws.dry_runs(
        &record.parameters,
        record.vpc.as_deref(),
        intent.has_address,
        // Unless the user has supplied an IAM role, Disco must be allowed to create one.
        record.role.is_none(),
    );
    let mut findings: Vec<Finding> = refusals.iter().map(refused).collect();
    // If several dry runs in a row fail because of the network, report that once.
    findings.dedup_by(|next, previous| next.code == "aws_network" && previous.code == next.code);
    // If the quotas cannot be read, only warn, and point to the documented IAM policy.
    let unchecked = |error| {
        Finding::warning(
            "aws_unchecked",
            failed("the account's quotas are not checked")(error).hint(POLICY),
        )
    };
    findings.extend(
        quotas(&aws, &record.parameters, intent).unwrap_or_else(|error| vec![unchecked(error)]),
    );
    findings
}

/// Turns a failed dry run of an EC2 `action` into a finding. A missing network stops the bootstrap.
/// A missing permission does so only if the dry run matches the real call (`is_exact`). Anything
/// else is a warning.
fn refused(Refusal { action, is_exact, error }: &Refusal) -> Finding {
    let failure = |message: String| Failure::error(message).caused_by(error);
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

/// Returns a blocking finding for each EC2 quota that is too low: the one for vCPUs, and the one
/// for public addresses. `intent` has the number of nodes that the user's script asks for, and
/// `launch` describes their machines.
fn quotas(
    aws: &AwsProvider,
    launch: &BTreeMap<String, String>,
    intent: &PlannedSteps,
) -> Result<Vec<Finding>, ProviderError> {
    let raise_advice = |quota: &Quota| {
        let region = aws.client().region();
        format!("raise quota {} of EC2 in {region} in AWS's Service Quotas", quota.code)
    };
    let describe_usage = |quota: &Quota, unit: &str| {
        format!("quota {} is {} {unit}, and {} are in use", quota.code, quota.limit, quota.used)
    };

    let mut findings = Vec::new();
    let instance_type = launch.get(parameter::INSTANCE_TYPE).map_or("", String::as_str);
    let cpu_quotas =
        aws.cpu_quotas(instance_type, launch.get(SPOT).is_some_and(|spot| spot == "true"))?;
    // `room` is the number of further machines that fit in a quota. Spot machines can fall back to
    // on-demand ones, which have a quota of their own, so add up both.
    let machines_allowed = cpu_quotas.iter().map(Quota::room).sum::<u64>();
    let nodes = u64::from(intent.nodes.max(1));
    if let Some(first) = cpu_quotas.first()
        && machines_allowed < nodes
    {
        let message = format!(
            "under its quota, the account may run {machines_allowed} more {} with {} vCPUs each, but client.js \
             asks for {nodes}",
            plain(instance_type),
            first.each
        );
        let failure = cpu_quotas.iter().fold(Failure::error(message), |failure, quota| {
            failure.because(describe_usage(quota, "vCPUs"))
        });
        findings.push(Finding::stop(
            "aws_quota",
            failure.hint(format!("{}, or ask for fewer or smaller machines", raise_advice(first))),
        ));
    }

    if !intent.has_address {
        return Ok(findings);
    }
    let address_quota = aws.address_quota()?;
    if address_quota.room() == 0 {
        let failure = Failure::error("the account's quota allows no more public addresses")
            .because(describe_usage(&address_quota, "addresses"));
        findings.push(Finding::stop(
            "aws_quota",
            failure.hint(format!("release an address, or {}", raise_advice(&address_quota))),
        ));
    }
    Ok(findings)
}
