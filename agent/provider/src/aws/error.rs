//! AWS errors, classified by whether repeating the call can help. Also creates the client.

use super::{super::ProviderError, AwsConfig};
use disco_model::machines::instance::InstanceAbort;
use sigv4_ec2::{Client, Error, ErrorCode, Instance};

/// What to do about an image that no longer exists.
pub(super) const NEW_IMAGE: &str = "run `disco bootstrap`; if client.js names the image, change or \
                                    remove `image` first";
const LAUNCH: &str = "launch an instance";
pub(crate) const LIST_DISKS: &str = "look for disks";
pub(crate) const CREATE_DISK: &str = "create a disk";
pub(crate) const ATTACH_DISK: &str = "attach a disk";
pub(crate) const DETACH_DISK: &str = "detach a disk";
pub(crate) const DELETE_DISK: &str = "delete a disk";

/// Wraps an AWS error as an error that may be retried. `what` is the operation that failed.
pub(crate) fn aws_error(what: impl Into<String>, source: Error) -> ProviderError {
    ProviderError::Cloud { what: what.into(), is_final: false, source: Box::new(source) }
}

/// Classifies a launch error. If EC2 refuses the launch's parameters or has no capacity, the error
/// is final, and the leader decides about a new launch, perhaps with other parameters. If EC2 did
/// not answer, refused the caller, or has a temporary problem, the leader repeats the same launch.
pub(crate) fn launch_error(source: Error) -> ProviderError {
    use ErrorCode::{
        ImageMalformed, InstanceTypeInvalid, InvalidParameterCombination, InvalidParameterValue,
        KeyPairNotFound, MissingParameter, SpotRoleMissing, SubnetNotFound, Unsupported,
    };
    let is_final = source.code().is_some_and(|code| {
        let has_bad_parameter = matches!(
            code,
            ImageMalformed
                | InstanceTypeInvalid
                | InvalidParameterValue
                | InvalidParameterCombination
                | KeyPairNotFound
                | MissingParameter
                | SpotRoleMissing
                | SubnetNotFound
                | Unsupported
        );

        // A new instance profile is refused as a bad parameter until it has propagated within AWS,
        // so that error is temporary.
        (has_bad_parameter && !is_about_profile(&source))
            || code.is_capacity()
            || is_image_gone(code)
    });

    ProviderError::Cloud {
        what: LAUNCH.into(),
        // After an ambiguous error, the instance may exist, so the same launch must be repeated.
        is_final: is_final && !source.is_ambiguous(),
        source: Box::new(source),
    }
}

/// Whether the code says that an image does not exist. For a while after an image is deregistered,
/// EC2 calls it unavailable instead of unknown.
pub(super) fn is_image_gone(code: &ErrorCode) -> bool {
    *code == ErrorCode::ImageNotFound || code.as_str() == "InvalidAMIID.Unavailable"
}

/// Whether EC2 has refused a launch for a reason that another zone would not change: the image or
/// the key pair is missing, or the account has reached its quota.
pub(crate) fn is_refused_in_all_zones(error: &ProviderError) -> bool {
    use ErrorCode::{InstanceLimitExceeded, KeyPairNotFound, VcpuLimitExceeded};
    let ProviderError::Cloud { source, is_final: true, .. } = error else { return false };
    source.code().is_some_and(|code| {
        is_image_gone(code)
            || matches!(code, InstanceLimitExceeded | KeyPairNotFound | VcpuLimitExceeded)
    })
}

/// Returns why EC2 has terminated this instance on its own initiative, or `None` if the instance is
/// not terminated, or was terminated on request.
///
/// EC2's message begins with a code (EC2 API Reference, `StateReason`). `Server.…` means trouble at
/// AWS. `Client.…` means a problem with the account, which a launch in another zone would meet too.
pub(super) fn abort_of(instance: &Instance) -> Option<InstanceAbort> {
    if !instance.state.is_gone() {
        return None;
    }
    let message = instance.state_reason.as_deref().unwrap_or("EC2 gives no reason");
    let code = message.split(':').next().unwrap_or_default();
    if code == "Client.UserInitiatedShutdown" {
        return None;
    }

    // EC2 reports a key that the caller may not use as `Client.InternalError`.
    let advice = if code == "Client.InternalError" || code.starts_with("Client.InvalidKMSKey") {
        "; check that the nodes' role may use the KMS key that encrypts new disks \
         (docs/reference/aws.md)"
    } else {
        ""
    };
    Some(InstanceAbort {
        reason: format!("{message}{advice}"),
        affects_all_zones: code.starts_with("Client."),
    })
}

/// Whether the error is about the instance profile. A new profile takes some seconds to propagate
/// within AWS. The message is checked, because EC2 has no error code for an unknown profile.
fn is_about_profile(error: &Error) -> bool {
    error.to_string().contains("Instance Profile")
}

/// Whether a launch was refused because EC2 does not know its security group, key pair or instance
/// profile. If these were created a moment ago, the same launch succeeds later.
pub fn is_too_early(error: &ProviderError) -> bool {
    use ErrorCode::{GroupIdNotFound, GroupNotFound, KeyPairNotFound};
    let ProviderError::Cloud { source, .. } = error else { return false };
    matches!(source.code(), Some(GroupNotFound | GroupIdNotFound | KeyPairNotFound))
        || is_about_profile(source)
}

/// Whether the failed operation `what` is a launch.
pub fn is_launch(what: &str) -> bool {
    what == LAUNCH
}

/// Whether the failed operation `what` is one of the calls in `disks.rs`.
pub(crate) fn is_about_disks(what: &str) -> bool {
    [LIST_DISKS, CREATE_DISK, ATTACH_DISK, DETACH_DISK, DELETE_DISK].contains(&what)
}

/// Explains why a launch was refused, and what the user can do about it. Returns `None` if no
/// advice is known for this error.
pub fn remedy(error: &Error) -> Option<String> {
    use ErrorCode::{
        InstanceLimitExceeded, InsufficientInstanceCapacity, MaxSpotInstanceCountExceeded,
        SpotMaxPriceTooLow, SpotRoleMissing, UnauthorizedOperation, VcpuLimitExceeded,
    };
    let code = error.code()?;
    let (cause, remedy) = match code {
        VcpuLimitExceeded | InstanceLimitExceeded => (
            "the AWS account may not run more machines of this type",
            "request a higher limit in AWS's Service Quotas, or fewer nodes with `disco scale`",
        ),
        InsufficientInstanceCapacity => (
            "AWS has no more machines of this type in this region now",
            "wait, or request fewer nodes with `disco scale`",
        ),
        MaxSpotInstanceCountExceeded | SpotMaxPriceTooLow => (
            "AWS has no spot machine for this account now",
            "the leader tries an on-demand machine next",
        ),
        SpotRoleMissing => (
            "the account has no role for spot machines",
            "run `aws iam create-service-linked-role --aws-service-name spot.amazonaws.com`",
        ),
        UnauthorizedOperation => (
            "the nodes' role may not launch this machine",
            "`disco bootstrap` updates the role's permissions, unless client.js sets its own `role`",
        ),
        _ if is_image_gone(code) => ("the machines' image no longer exists", NEW_IMAGE),
        _ => return None,
    };

    Some(format!("{cause} ({}): {remedy}", code.as_str()))
}

/// Whether the error says that the instance does not exist, or that its id is malformed.
pub(crate) fn is_unknown_instance(error: &Error) -> bool {
    matches!(error.code(), Some(ErrorCode::InstanceNotFound | ErrorCode::InstanceMalformed))
}

/// Whether the caller lacks the permission.
pub fn is_denied(error: &ProviderError) -> bool {
    matches!(error, ProviderError::Cloud { source, .. } if source.code().is_some_and(ErrorCode::is_denied))
}

/// Creates a client whose credentials come from the environment, a profile, or the machine's role.
pub(super) fn client(config: &AwsConfig) -> Result<Client, Error> {
    let mut builder = Client::builder(&config.region);
    if let Some(endpoint) = &config.endpoint {
        builder = builder.endpoint(endpoint);
    }
    if let Some(profile) = &config.credentials_profile {
        builder = builder.profile(profile);
    }
    builder.build()
}
