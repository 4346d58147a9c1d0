//! A small, blocking AWS client: only the parts of Amazon's APIs that Disco needs.
//!
//! The crate has over 60 operations. Most are for EC2, IAM, S3 and Route 53; STS, Service Quotas,
//! ECR and EC2 Instance Connect have one each. Amazon's own client pulls in an asynchronous runtime
//! and tens of megabytes of code for hundreds of operations, whereas a Disco node takes only a few
//! megabytes.
//!
//! EC2 and IAM use the Query API: the client posts a form, and the answer is XML. Requests to all
//! services are signed with Signature Version 4. This crate signs with Amazon's own `aws-sigv4`,
//! and tests the signatures against Amazon's published vectors. The client's calls block, so the
//! caller provides the thread.
//!
//! ```no_run
//! use sigv4_ec2::{Architecture, Client, Filter, RootDisk, RunInstances};
//!
//! // Credentials come from the places where Amazon's own tools look: the environment, `~/.aws`, the machine's role.
//! let client = Client::builder("eu-central-1").build()?;
//! let image = client.newest_ubuntu_lts(&Architecture::Arm64)?.expect("every region has one");
//! let launched = client.run_instances(&RunInstances {
//!     tags: [("Name".to_owned(), "one".to_owned())].into(),
//!     root_disk: image.root_device.map(|device| RootDisk { device, size_gib: Some(8), kind: "gp3".to_owned() }),
//!     // The third argument is the client token: a repeated request with this token does not launch a second machine.
//!     ..RunInstances::new(image.id, "t4g.micro", "launch-0001")
//! })?;
//! let running = [Filter::tag("Name", "one"), Filter::new("instance-state-name", ["running"])];
//! for instance in client.describe_instances(&[], &running)? {
//!     println!("{} {:?}", instance.id, instance.public_address);
//! }
//! client.terminate_instances(&[launched[0].id.clone()])?;
//! # Ok::<(), sigv4_ec2::Error>(())
//! ```
//!
//! # What every call of a `Client` does
//!
//! - A call starts no new attempt after [`Client::CALL_TIME_MAX`]. Each attempt has 5 s to connect,
//!   and 20 s in total.
//! - If AWS throttles the request, the call retries with randomized, increasing pauses. If an
//!   answer is lost, the call repeats the request, because a second delivery changes nothing. The
//!   exceptions are [`Client::allocate_address`], [`Client::attach_volume`] and
//!   [`Client::detach_volume`], and the advisory lookups `caller` and `ec2_quota`. A repeated
//!   launch has the same client token, so EC2 does not launch a second machine.
//! - If this machine's clock is wrong by more than EC2 accepts, the client uses the service's time.
//! - There are limits on the size of answers and error messages, and on the number of pages. No
//!   error, `Debug` output or log contains a secret.
//! - [`ErrorCode`] keeps the service's own error code. These methods classify errors:
//!   [`Error::is_not_found`], [`Error::is_duplicate`], [`ErrorCode::is_capacity`],
//!   [`Error::is_ambiguous`].
//!
//! ```
//! use sigv4_ec2::{Client, Credentials, ErrorCode, RunInstances};
//!
//! let client = Client::builder("us-gov-west-1").credentials(Credentials::new("AKIDEXAMPLE", "secret", None)).build()?;
//! assert_eq!((client.partition(), client.endpoint()), ("aws-us-gov", "https://ec2.us-gov-west-1.amazonaws.com/"));
//! // The client itself refuses parameters that EC2 would refuse, and sends no request.
//! let error = client.run_instances(&RunInstances::new("ami-1", "t4g.micro", "")).expect_err("no client token");
//! assert!(error.to_string().contains("client token"));
//! assert_eq!(ErrorCode::parse("InvalidInstanceID.NotFound"), ErrorCode::InstanceNotFound);
//! # Ok::<(), sigv4_ec2::Error>(())
//! ```
//!
//! # Only the signature
//!
//! ```
//! use sigv4_ec2::{Credentials, sign_query};
//! use std::time::{Duration, SystemTime};
//!
//! let credentials = Credentials::new("AKIDEXAMPLE", "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY", None);
//! let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_440_938_160);
//! let form = b"Action=DescribeRegions&Version=2016-11-15";
//! let signed = sign_query("https://ec2.us-east-1.amazonaws.com/", form, &credentials, "us-east-1", at)?;
//! assert!(signed.headers.iter().any(|(name, _)| name == "authorization"));
//! # Ok::<(), sigv4_ec2::SignError>(())
//! ```

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod client;
// Disco's other HTTP clients share this module. It follows ureq's unversioned API, so it is not
// part of this crate's stable interface.
#[doc(hidden)]
pub mod connect;
mod credentials;
mod endpoint;
mod error;
mod filter;
mod form;
mod http;
mod ops;
mod public_key;
mod reply;
mod retry;
mod s3;
mod sign;
mod time;
mod unreachable;
mod watched_socket;

pub use client::{Builder, Client};
pub use credentials::{Chain, Credentials, CredentialsError, Environment, Imds, Source};
pub use error::{Error, ErrorCode};
pub use filter::{Filter, Tags};
pub use ops::{
    account::Caller,
    addresses::Address,
    dns::{RecordChange, RecordSet},
    groups::{DescribedRule, Peer, Rule, SecurityGroup},
    iam::{InstanceProfile, Role},
    images::{Architecture, Image, UBUNTU_OWNER, UBUNTU_OWNER_CHINA, UBUNTU_OWNER_US_GOV},
    instances::{Instance, InstanceState, StateChange},
    keys::KeyPair,
    launch::{
        CLIENT_TOKEN_CHARS_MAX, CpuCredits, Market, RootDisk, RunInstances, USER_DATA_BYTES_MAX,
    },
    machines::{InstanceStatus, InstanceType, SpotPrice},
    networks::{Subnet, Vpc},
    routes::RouteTable,
    tags::Tagged,
    volumes::{Volume, VolumeAttachment},
};
pub use public_key::{PublicKey, PublicKeyError};
pub use s3::{Objects, S3};
pub use sign::{FORM, Request, Scope, SignError, Signed, Style, sign, sign_query};
pub use time::{Clock, SystemClock};

/// Lets `cargo test` compile the example in README.md.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct CratePage;
