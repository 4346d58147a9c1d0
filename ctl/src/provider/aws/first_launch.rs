//! Launches a new cluster's first EC2 instance, after creating the security group and the IAM role
//! that it needs. The user's project folder stores the choices in an `AwsRecord`, so a repeated
//! launch asks for the same instance.

use super::{
    AwsRecord, access, account, allowed_ranges, failed, first_remaining_instance, machine_choice,
    notes, other_machines, pause, preconditions, zones,
};
use crate::{project::Project, terminal::message::Failure};
use disco_model::machines::instance::parameter as shared;
use disco_provider::{
    AwsProvider, FirstLaunch, LaunchedInstance, Provider as _, ProviderError,
    aws::{is_too_early, parameter, remedy},
};
use serde_json::Value;
use sigv4_ec2::ErrorCode;
use std::time::{Duration, Instant};

/// How long to retry a launch. Retries are needed because EC2 takes a few seconds to accept a new
/// role, security group or key pair.
const UNKNOWN_MAX: Duration = Duration::from_secs(60);

/// Creates the security group, the role and the first machine's host key, and chooses the
/// parameters for all launches. Stores these values, so that a repeated bootstrap reuses them.
pub(super) fn prepare_first_launch(
    project: &mut Project,
    aws: &AwsProvider,
    args: &Value,
) -> Result<AwsRecord, Failure> {
    let context = project.context.clone();
    let mut record = AwsRecord::read(&context)?;
    let choice = machine_choice(args);

    // If an earlier run has chosen the instance type and image, keep that choice.
    if record.parameters.contains_key(parameter::IMAGE) {
        preconditions::has_program(&context, &record.parameters)?;
        if record.first.is_none() {
            check_account(project, aws, &record)?;
        }
    } else {
        preconditions::has_key_pair(&choice, record.key.is_some())?;
        record.parameters.extend(
            aws.resolve(&choice).map_err(failed("cannot choose an instance type and image"))?,
        );
        // Check before the choice is stored, so that the user can still choose another type.
        preconditions::has_program(&context, &record.parameters)
            .map_err(|failure| preconditions::suggest_another_type(&context, failure))?;
        check_account(project, aws, &record)?;
        let zones = zones(project, aws, &record.parameters);
        record.parameters.extend(zones.map(|zones| (shared::ZONES.to_owned(), zones)));
        other_machines::choose_public_addresses(project, aws, &mut record.parameters);
        record.write(&context)?;
        let value_of = |name: &str| record.parameters.get(name).cloned().unwrap_or_default();
        let instance_type = value_of(parameter::INSTANCE_TYPE);
        project.progress.line(format!(
            "machines are of type {instance_type} ({}), with image {}",
            value_of(parameter::ARCHITECTURE),
            value_of(parameter::IMAGE)
        ));
    }

    let group = aws
        .ensure_group(record.vpc.as_deref())
        .map_err(failed("cannot create the security group"))?;
    let profile = match &record.role {
        Some(role) => role.clone(),
        None => {
            let mut launch = record.parameters.clone();
            launch.insert(parameter::GROUP.into(), group.clone());
            aws.ensure_profile(&launch).map_err(failed("cannot create the nodes' role"))?
        }
    };
    access::open(aws, &group, &allowed_ranges(aws, &record)?)?;

    AwsRecord::change(&context, |record| {
        record.parameters.insert(parameter::GROUP.into(), group);
        record.parameters.insert(parameter::INSTANCE_PROFILE.into(), profile);
        record.pulls_images = true;
        if record.host_key.is_none() && record.pinned.is_empty() {
            let key = crate::install::host_key::HostKey::new();
            record.pinned = vec![key.public.clone()];
            record.host_key = Some(notes::KeyPair { private: key.private, public: key.public });
        }
    })
}

/// Tells the user in which account and region the cluster will be created, and checks permissions
/// and quotas. Fails only on a finding that is certain, and prints the others as warnings.
fn check_account(project: &Project, aws: &AwsProvider, record: &AwsRecord) -> Result<(), Failure> {
    // EC2 has already accepted the credentials, so the name of the account is only information.
    let name = account::account(aws).ok().flatten().unwrap_or_else(|| "(unknown)".into());
    project
        .progress
        .line(format!("the cluster will be created in account {name}, region {}", record.region));
    let mut findings = account::may_buy(aws, record, &project.intent);
    let blocker =
        findings.iter().position(|finding| finding.stops).map(|index| findings.remove(index));
    findings
        .iter()
        .for_each(|finding| project.progress.line(format!("warning: {}", finding.line())));
    blocker.map_or(Ok(()), |finding| Err(finding.failure))
}

/// Launches the first instance, or returns the one that an earlier run has launched. Retries for up
/// to a minute while EC2 does not yet know the new role, security group or key pair.
pub(super) async fn launch(
    project: &mut Project,
    aws: &AwsProvider,
    mut record: AwsRecord,
) -> Result<LaunchedInstance, Failure> {
    let started = Instant::now();
    loop {
        // `host_key` is `None` after the first login. By then the machine already exists, so this
        // launch request just returns it.
        let user_data = record.host_key.as_ref().map(|key| {
            let key = crate::install::host_key::HostKey {
                private: key.private.clone(),
                public: key.public.clone(),
            };
            key.user_data()
        });
        let first =
            FirstLaunch { parameters: record.of_first(), user_data: user_data.unwrap_or_default() };
        let error = match aws.launch_first(&first) {
            Ok(launched) => return Ok(launched),
            // The first instance has since been terminated, and the cluster runs on the other
            // instances.
            Err(ProviderError::Terminated { .. }) => {
                let instance = first_remaining_instance(project)?;
                return Ok(LaunchedInstance {
                    operation: disco_provider::first_operation(aws.cluster()),
                    id: instance.id,
                    address: instance.address,
                });
            }
            Err(error) => error,
        };

        // Fall back to an on-demand instance if a spot instance is unavailable.
        let spot = first.parameters.get(shared::SPOT).is_some_and(|spot| spot == "true");
        let refusal = if let ProviderError::Cloud { source, .. } = &error {
            source.code().map(|code| (source, code))
        } else {
            None
        };
        let spot_problem = match refusal {
            _ if !spot => None,
            Some((source, ErrorCode::SpotRoleMissing)) => {
                remedy(source).map(|reason| format!("{reason};"))
            }
            Some((_, code)) if code.is_capacity() => Some(format!("no spot capacity ({code}):")),
            _ => None,
        };
        if let Some(reason) = spot_problem {
            project.progress.line(format!("{reason} launching an on-demand instance"));
            record = AwsRecord::change(&project.context, |record| record.first_on_demand = true)?;
            continue;
        }

        if !is_too_early(&error) || started.elapsed() > UNKNOWN_MAX {
            // If nothing was launched, let the next bootstrap choose the machine afresh, so that
            // the user can correct client.js.
            if record.first.is_none() && refusal.is_some_and(|(source, _)| launched_nothing(source))
            {
                AwsRecord::change(&project.context, AwsRecord::forget_machine_choice)?;
            }
            return Err(failed("cannot launch the first instance")(error));
        }
        pause(started).await;
    }
}

/// Whether `error` proves that no instance was launched: EC2 has definitely refused the request,
/// and not because an earlier launch has used the same idempotency token.
fn launched_nothing(error: &sigv4_ec2::Error) -> bool {
    matches!(error, sigv4_ec2::Error::Api { action: "RunInstances", .. })
        && !error.is_ambiguous()
        && error.code() != Some(&ErrorCode::IdempotentParameterMismatch)
}
