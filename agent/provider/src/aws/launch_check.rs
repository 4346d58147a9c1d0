//! Asks EC2 whether it would accept a launch, without making one.

use super::{
    AwsProvider,
    error::{NEW_IMAGE, aws_error, is_denied, remedy},
    launch, parameter, site,
};
use crate::{ProviderError, first_operation};
use disco_model::{base::error_chain::with_causes, machines::instance::LaunchCheck};
use sigv4_ec2::{Error, ErrorCode};
use std::{collections::BTreeMap, time::Duration};

/// The time limit of each call. It is short, because a check that fails is repeated.
pub(super) const CALL_MAX: Duration = Duration::from_secs(5);
const IMAGE_UNCHECKED: &str = "the leader cannot check that the machines' image still exists, \
                               because the nodes' role lacks ec2:DescribeImages; `disco bootstrap` \
                               adds it, unless client.js sets its own `role`";

/// Builds the request for a dry run. It describes the cluster's first machine, without user data.
///
/// EC2 recognizes a repeated launch by a token, which includes the parameter `LAUNCH_ATTEMPT`. This
/// sets that parameter to a value that no real launch has.
fn dry_run_request(
    provider: &AwsProvider,
    parameters: &mut BTreeMap<String, String>,
) -> Result<sigv4_ec2::RunInstances, ProviderError> {
    parameters.insert(parameter::LAUNCH_ATTEMPT.into(), "dry".into());
    let launch_id = first_operation(provider.cluster);
    launch::request(launch_id, 1, &provider.cluster_name, parameters, String::new())
}

/// Checks whether EC2 would launch a machine with these `parameters`, without launching one, so
/// that a problem shows before a lost node must be replaced. Looks up the image and makes a dry run
/// of the launch. Both are needed, because EC2 promises only that a dry run checks permissions.
///
/// Returns `Refused` if a launch would fail, and `Incomplete` if our AWS credentials may not look
/// up the image. An error means that the check itself has failed, and says nothing about a launch.
pub(super) fn run(
    provider: &AwsProvider,
    parameters: &BTreeMap<String, String>,
) -> Result<LaunchCheck, ProviderError> {
    let provider = provider.with_time_limit(CALL_MAX);
    let mut parameters = parameters.clone();
    let request = match dry_run_request(&provider, &mut parameters) {
        Ok(request) => request,
        Err(error) => return Ok(LaunchCheck::Refused(error.to_string())),
    };

    let result_if_accepted = match provider.available_image(&request.image) {
        Ok(Some(_)) => LaunchCheck::Passed,
        Ok(None) => {
            let reason = format!("image {} no longer exists: {NEW_IMAGE}", request.image);
            return Ok(LaunchCheck::Refused(reason));
        }
        Err(error) if is_denied(&error) => LaunchCheck::Incomplete(IMAGE_UNCHECKED.into()),
        Err(error) => return Err(error),
    };

    match launch::run(&provider.client.dry_run(), request, site::cpu_credits(&parameters)) {
        Ok(_) => Ok(result_if_accepted),
        // EC2 reports a successful dry run as an error. A lack of capacity or of the Spot role also
        // passes, because a real launch would then try other zones and on-demand machines.
        Err(error) if error.is_dry_run_passed() || has_fallback(&error) => Ok(result_if_accepted),
        Err(error) if is_refusal(&error) => {
            Ok(LaunchCheck::Refused(remedy(&error).unwrap_or_else(|| with_causes(&error))))
        }
        Err(error) => Err(aws_error("make a dry run of a launch", error)),
    }
}

/// Whether a real replacement could get around this error: a lost machine frees its quota, and the
/// leader tries other zones and on-demand machines.
fn has_fallback(error: &Error) -> bool {
    error.code().is_some_and(|code| code.is_capacity() || *code == ErrorCode::SpotRoleMissing)
}

/// Whether EC2 has definitely refused the request, as opposed to throttling it or leaving its
/// outcome unknown.
fn is_refusal(error: &Error) -> bool {
    !error.is_ambiguous() && error.code().is_some_and(|code| !code.is_throttling())
}
