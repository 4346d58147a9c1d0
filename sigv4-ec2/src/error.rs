//! The errors of a call, grouped by what the caller can do about them.

use crate::{SignError, credentials::CredentialsError};
use std::{fmt, time::Duration};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The service refused the request. Nothing was changed, unless [`Error::is_ambiguous`] is
    /// true.
    #[error("{action} was refused: {code}{}{}", if message.is_empty() { "" } else { ": " }, message)]
    Api {
        /// The API's name of the operation.
        action: &'static str,
        /// HTTP status.
        status: u16,
        /// The kind of error.
        code: ErrorCode,
        /// The human-readable message. It has at most 2 KiB and never contains the client's
        /// secrets.
        message: String,
        /// The id that Amazon's support asks for.
        request_id: Option<String>,
    },
    /// No answer arrived. The service may have done what was asked, unless `unsent` is true.
    #[error("{action} got no answer from {endpoint}")]
    Transport {
        /// The API's name of the operation.
        action: &'static str,
        /// The service's address.
        endpoint: String,
        /// Whether it is certain that the service never received the request.
        unsent: bool,
        /// The cause.
        source: Box<ureq::Error>,
    },
    /// Earlier requests of the same call used up the time limit, so this request was not sent.
    #[error("{action} was not sent: the time limit of {} s for the call was already used up", limit.as_secs())]
    TimeLimit {
        /// The API's name of the operation.
        action: &'static str,
        /// The time limit for the whole call.
        limit: Duration,
    },
    /// The answer cannot be understood.
    #[error("the answer to {action} cannot be read: {reason}")]
    Reply {
        /// The API's name of the operation.
        action: &'static str,
        /// What is wrong with it; at most 2 KiB.
        reason: String,
    },
    /// The service would refuse this parameter, so no request was sent.
    #[error("{action}: {reason}")]
    Parameter {
        /// The API's name of the operation.
        action: &'static str,
        /// The parameter and its limit.
        reason: String,
    },
    /// The listing has more than a hundred pages, which is the limit.
    #[error("{action} has more than {pages} pages of results; use narrower filters")]
    TooManyPages {
        /// The API's name of the operation.
        action: &'static str,
        /// Number of pages read.
        pages: u32,
    },
    /// There are no credentials to sign with.
    #[error("no AWS credentials for {action}")]
    Credentials {
        /// The API's name of the operation.
        action: &'static str,
        /// Which places were searched, and what was found there.
        source: CredentialsError,
    },
    /// The request cannot be signed, because the endpoint is not a valid address.
    #[error("{action} cannot be signed")]
    Sign {
        /// The API's name of the operation.
        action: &'static str,
        /// The cause.
        source: SignError,
    },
    /// A setting is malformed, or a file that it names cannot be used.
    #[error("cannot use {setting}")]
    Setting {
        /// The setting and its value.
        setting: String,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// How much of an error's text is kept, in bytes.
const TEXT_BYTES_MAX: usize = 2048;

/// Truncates a text from the service to `TEXT_BYTES_MAX`, because errors may stay in memory for a
/// long time.
pub(crate) fn shortened(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text.shrink_to_fit();
    text
}

impl Error {
    /// The error for an answer that cannot be understood. `reason` may quote some of it.
    pub(crate) fn reply(action: &'static str, reason: String) -> Error {
        Error::Reply { action, reason: shortened(reason) }
    }

    /// The service's error code, if the service refused the request.
    pub fn code(&self) -> Option<&ErrorCode> {
        match self {
            Error::Api { code, .. } => Some(code),
            _ => None,
        }
    }

    /// Whether the requested resource does not exist.
    pub fn is_not_found(&self) -> bool {
        self.code().is_some_and(ErrorCode::is_not_found)
    }

    /// Whether the call tried to create a resource that exists already.
    pub fn is_duplicate(&self) -> bool {
        self.code().is_some_and(ErrorCode::is_duplicate)
    }

    /// Whether a dry run succeeded.
    pub fn is_dry_run_passed(&self) -> bool {
        self.code() == Some(&ErrorCode::DryRunOperation)
    }

    /// Whether, despite the error, the service may have carried out the request.
    pub fn is_ambiguous(&self) -> bool {
        match self {
            Error::Api { status, code, .. } => is_broken(*status, code),
            Error::Transport { unsent, .. } => !unsent,
            Error::Reply { .. } => true,
            _ => false,
        }
    }
}

/// Whether the service failed internally, in which case it may have carried out the request. The
/// HTTP status alone does not show this: the service also answers 500 when it has no machines left,
/// and 503 when it gets too many requests. In these two cases, the service changed nothing, and the
/// error code says so.
pub(crate) fn is_broken(status: u16, code: &ErrorCode) -> bool {
    (status >= 500 || code.is_server_fault()) && !code.is_throttling() && !code.is_capacity()
}

/// Generates the enum and the conversions from and to text, so that they stay in sync.
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// An error code of EC2 or IAM. Unknown codes keep their text.
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])* $name,)*
            /// Any other code, cut off after 128 characters.
            Other(String),
        }

        impl ErrorCode {
            /// Parses a code as the service writes it. An unknown code becomes
            /// [`ErrorCode::Other`].
            pub fn parse(text: &str) -> ErrorCode {
                match text {
                    $($text => ErrorCode::$name,)*
                    other => ErrorCode::Other(other.chars().take(128).collect()),
                }
            }

            /// The code as the service writes it.
            pub fn as_str(&self) -> &str {
                match self {
                    $(ErrorCode::$name => $text,)*
                    ErrorCode::Other(text) => text,
                }
            }
        }
    };
}

codes! {
    /// The key or its signature is wrong.
    AuthFailure = "AuthFailure",
    /// The key is unknown.
    InvalidClientTokenId = "InvalidClientTokenId",
    /// The signature is wrong: a wrong secret, or a wrong clock.
    SignatureDoesNotMatch = "SignatureDoesNotMatch",
    /// This machine's clock is wrong, or the session has expired.
    RequestExpired = "RequestExpired",
    /// Like `RequestExpired`, from other services.
    RequestTimeTooSkewed = "RequestTimeTooSkewed",
    /// The session has expired.
    ExpiredToken = "ExpiredToken",
    /// Like `ExpiredToken`, from other services.
    ExpiredTokenException = "ExpiredTokenException",
    /// The credentials do not allow this operation.
    UnauthorizedOperation = "UnauthorizedOperation",
    /// Like `UnauthorizedOperation`, from IAM.
    AccessDenied = "AccessDenied",
    /// Like `UnauthorizedOperation`, from EC2 Instance Connect.
    AccessDeniedException = "AccessDeniedException",
    /// The account must first subscribe to a service or accept its terms.
    OptInRequired = "OptInRequired",
    /// A dry run succeeded: the real call would have been allowed.
    DryRunOperation = "DryRunOperation",

    /// Too many calls.
    RequestLimitExceeded = "RequestLimitExceeded",
    /// Too many calls.
    Throttling = "Throttling",
    /// Too many calls.
    ThrottlingException = "ThrottlingException",
    /// Too many calls.
    Ec2ThrottledException = "EC2ThrottledException",
    /// The service failed.
    InternalError = "InternalError",
    /// The service failed.
    InternalFailure = "InternalFailure",
    /// The service failed.
    Unavailable = "Unavailable",
    /// The service failed.
    ServiceUnavailable = "ServiceUnavailable",

    /// An earlier request had the same client token, but other parameters.
    IdempotentParameterMismatch = "IdempotentParameterMismatch",
    /// There are no free machines of this type.
    InsufficientInstanceCapacity = "InsufficientInstanceCapacity",
    /// The account has reached its limit of instances.
    InstanceLimitExceeded = "InstanceLimitExceeded",
    /// The account has reached its limit of processors.
    VcpuLimitExceeded = "VcpuLimitExceeded",
    /// The account has reached its limit of spot instances.
    MaxSpotInstanceCountExceeded = "MaxSpotInstanceCountExceeded",
    /// The spot price is above the offered maximum.
    SpotMaxPriceTooLow = "SpotMaxPriceTooLow",
    /// The account has never had a spot instance, and the caller may not create the role that EC2
    /// needs for them.
    SpotRoleMissing = "AuthFailure.ServiceLinkedRoleCreationNotPermitted",
    /// The account has reached its limit of addresses.
    AddressLimitExceeded = "AddressLimitExceeded",
    /// This type does not exist in this region or zone.
    Unsupported = "Unsupported",
    /// The instance's state does not allow this.
    IncorrectInstanceState = "IncorrectInstanceState",
    /// The instance's state does not allow this.
    IncorrectState = "IncorrectState",

    /// A parameter has an invalid value.
    InvalidParameterValue = "InvalidParameterValue",
    /// Parameters contradict each other.
    InvalidParameterCombination = "InvalidParameterCombination",
    /// A parameter is missing.
    MissingParameter = "MissingParameter",
    /// The instance does not exist, or is not visible yet.
    InstanceNotFound = "InvalidInstanceID.NotFound",
    /// The text is not an instance id.
    InstanceMalformed = "InvalidInstanceID.Malformed",
    /// There is no such image.
    ImageNotFound = "InvalidAMIID.NotFound",
    /// The text is not an image id.
    ImageMalformed = "InvalidAMIID.Malformed",
    /// There is no such key pair.
    KeyPairNotFound = "InvalidKeyPair.NotFound",
    /// A key pair of this name exists already.
    KeyPairDuplicate = "InvalidKeyPair.Duplicate",
    /// The text is not a public key.
    KeyFormat = "InvalidKey.Format",
    /// The security group does not exist, or is not visible yet.
    GroupNotFound = "InvalidGroup.NotFound",
    /// No security group has this id, or the group is not visible yet.
    GroupIdNotFound = "InvalidGroupId.NotFound",
    /// A security group of this name exists already.
    GroupDuplicate = "InvalidGroup.Duplicate",
    /// An instance or another group still uses the security group.
    GroupInUse = "InvalidGroup.InUse",
    /// Another resource still uses this one.
    DependencyViolation = "DependencyViolation",
    /// The rule exists already.
    PermissionDuplicate = "InvalidPermission.Duplicate",
    /// The rule does not exist.
    PermissionNotFound = "InvalidPermission.NotFound",
    /// There is no such address.
    AddressNotFound = "InvalidAddress.NotFound",
    /// There is no such allocation.
    AllocationNotFound = "InvalidAllocationID.NotFound",
    /// There is no such association.
    AssociationNotFound = "InvalidAssociationID.NotFound",
    /// The address still belongs to an instance.
    AddressInUse = "InvalidIPAddress.InUse",
    /// There is no such subnet.
    SubnetNotFound = "InvalidSubnetID.NotFound",
    /// There is no such network.
    VpcNotFound = "InvalidVpcID.NotFound",
    /// The request names no network, and the account has no default network in this region.
    NoDefaultVpc = "VPCIdNotSpecified",
    /// There is no such type.
    InstanceTypeInvalid = "InvalidInstanceType",
    /// S3: there is no such bucket.
    NoSuchBucket = "NoSuchBucket",
    /// S3: the account has this bucket already.
    BucketAlreadyOwnedByYou = "BucketAlreadyOwnedByYou",
    /// S3: another change of the bucket is still under way.
    OperationAborted = "OperationAborted",
    /// IAM: there is no such role, profile or policy.
    NoSuchEntity = "NoSuchEntity",
    /// IAM: this name exists already.
    EntityAlreadyExists = "EntityAlreadyExists",
    /// IAM: the role or profile still contains something.
    DeleteConflict = "DeleteConflict",
    /// IAM: another request is changing the same resource.
    ConcurrentModification = "ConcurrentModification",
}

impl ErrorCode {
    /// There were too many requests. Nothing was done; try again later.
    pub fn is_throttling(&self) -> bool {
        use ErrorCode::{
            Ec2ThrottledException, RequestLimitExceeded, Throttling, ThrottlingException,
        };
        matches!(
            self,
            RequestLimitExceeded | Throttling | ThrottlingException | Ec2ThrottledException
        )
    }

    /// The service failed, and may have done what was asked.
    pub fn is_server_fault(&self) -> bool {
        use ErrorCode::{InternalError, InternalFailure, ServiceUnavailable, Unavailable};
        matches!(self, InternalError | InternalFailure | Unavailable | ServiceUnavailable)
    }

    /// The requested resource does not exist, or is not yet visible everywhere in AWS.
    pub fn is_not_found(&self) -> bool {
        self.as_str().ends_with(".NotFound")
            || matches!(self, ErrorCode::NoSuchEntity | ErrorCode::NoSuchBucket)
    }

    /// The resource to be created exists already.
    pub fn is_duplicate(&self) -> bool {
        self.as_str().ends_with(".Duplicate")
            || matches!(self, ErrorCode::EntityAlreadyExists | ErrorCode::BucketAlreadyOwnedByYou)
    }

    /// No machine is available, the spot price is too high, or the account has reached a limit.
    /// Another type, zone or market may work.
    pub fn is_capacity(&self) -> bool {
        use ErrorCode::{
            InstanceLimitExceeded, InsufficientInstanceCapacity, MaxSpotInstanceCountExceeded,
            SpotMaxPriceTooLow,
        };
        let known = matches!(
            self,
            InsufficientInstanceCapacity
                | MaxSpotInstanceCountExceeded
                | SpotMaxPriceTooLow
                | InstanceLimitExceeded
        );
        known || *self == ErrorCode::VcpuLimitExceeded
    }

    /// The credentials are invalid, or the account does not allow them to do this.
    pub fn is_denied(&self) -> bool {
        matches!(
            self,
            Self::AuthFailure
                | Self::InvalidClientTokenId
                | Self::SignatureDoesNotMatch
                | Self::UnauthorizedOperation
                | Self::AccessDenied
                | Self::AccessDeniedException
                | Self::OptInRequired
        )
    }

    /// The credentials are unknown, wrong or expired.
    pub fn is_bad_credentials(&self) -> bool {
        use ErrorCode::{
            AuthFailure, ExpiredToken, ExpiredTokenException, InvalidClientTokenId,
            SignatureDoesNotMatch,
        };
        matches!(
            self,
            AuthFailure
                | InvalidClientTokenId
                | SignatureDoesNotMatch
                | ExpiredToken
                | ExpiredTokenException
        )
    }

    /// Whether a wrong clock on this machine may have caused the error. These codes have other
    /// causes too, so the caller must compare the clocks.
    pub(crate) fn may_be_clock(&self) -> bool {
        use ErrorCode::{AuthFailure, RequestExpired, RequestTimeTooSkewed, SignatureDoesNotMatch};
        matches!(self, RequestExpired | RequestTimeTooSkewed | SignatureDoesNotMatch | AuthFailure)
    }

    /// Whether an expired session may be the cause.
    pub(crate) fn may_be_expired(&self) -> bool {
        matches!(
            self,
            ErrorCode::ExpiredToken | ErrorCode::ExpiredTokenException | ErrorCode::RequestExpired
        )
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_keeps_its_text_even_an_unknown_one() {
        for text in [
            "AuthFailure",
            "InvalidInstanceID.NotFound",
            "EC2ThrottledException",
            "SomethingNew",
            "",
        ] {
            assert_eq!(ErrorCode::parse(text).as_str(), text);
        }
        assert_eq!(
            ErrorCode::parse("InvalidVolume.NotFound"),
            ErrorCode::Other("InvalidVolume.NotFound".to_owned())
        );
        assert!(ErrorCode::parse("InvalidVolume.NotFound").is_not_found());
    }
}
