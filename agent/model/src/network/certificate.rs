//! Certificates for the public names of services. The cluster orders them from a certificate
//! authority by ACME (RFC 8555) and renews them, unless the user supplies a certificate as a
//! secret.
//!
//! Only the leader orders certificates. Each step is a command in the log, so a new leader can
//! continue an order that an earlier leader began. The state contains private keys in encrypted
//! form only (`logic/seal.rs`).

use super::dns::DnsAccess;
use crate::base::{
    limits::{CERTIFICATES_COUNTED_MS, CERTIFICATES_PER_NAME_MAX},
    secret::SecretValue,
};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

pub use crate::cluster::acme_authority::{AuthorityError, CertificateAuthority};

/// The name of the first project's secret that holds `KEY_ID:HMAC_KEY`, for an authority that
/// serves only its customers (RFC 8555, 7.3.4).
pub const BINDING: &str = "acme-binding";

/// All certificates, in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Certificates {
    /// `None` until the first certificate is needed.
    #[n(0)]
    pub account: Option<AcmeAccount>,
    /// By host name.
    #[n(1)]
    pub by_name: BTreeMap<String, CertificateRecord>,
}

/// The key that identifies this cluster to certificate authorities. It is the same for all
/// authorities.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AcmeAccount {
    /// The thumbprint of the public key. Each node needs it to answer ACME challenges. It is not
    /// secret.
    #[n(0)]
    pub thumbprint: String,
    /// The private key, encrypted.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub key: Vec<u8>,
}

/// The certificate for one host name, and the order for the next certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CertificateRecord {
    #[n(0)]
    pub issued: Option<IssuedCertificate>,
    #[n(1)]
    pub order: Option<CertificateOrder>,
    /// Why there is no certificate yet, or why the certificate has not been renewed.
    #[n(2)]
    pub problem: Option<CertificateProblem>,
    /// The most recent orders for which an authority may have issued a certificate. Oldest first.
    #[n(3)]
    #[cbor(default)]
    pub finalized: Vec<FinalizedOrder>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct IssuedCertificate {
    /// The URL of the authority. For a certificate from a secret, the result of
    /// `State::secret_version_id` instead.
    #[n(0)]
    pub authority: String,
    /// The certificate and those of its issuers, as PEM.
    #[n(1)]
    pub chain: String,
    /// The private key as PEM, encrypted.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub key: Vec<u8>,
    /// The start and the end of its validity, by the authority's clock.
    #[n(3)]
    pub from_ms: u64,
    #[n(4)]
    pub until_ms: u64,
}

/// An order that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CertificateOrder {
    /// The URL of the authority.
    #[n(0)]
    pub authority: String,
    /// The order's own URL.
    #[n(1)]
    pub url: String,
    /// The certificate's private key as PEM, encrypted.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub key: Vec<u8>,
    #[n(3)]
    pub since_ms: u64,
    /// True once the cluster has decided to finalize the order. From then on, the authority may
    /// have issued the certificate.
    #[n(4)]
    pub is_finalized: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CertificateProblem {
    /// A message for the user.
    #[n(0)]
    pub reason: String,
    /// How many orders failed since the last certificate.
    #[n(1)]
    pub failed: u32,
    /// No new order begins before this time.
    #[n(2)]
    pub not_before_ms: u64,
    /// Set if the certificate in a secret cannot be used. Identifies the secret's value (see
    /// `State::secret_version_id`).
    #[n(3)]
    pub source: Option<String>,
}

/// Records that an authority was asked to issue a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FinalizedOrder {
    /// The URL of the authority.
    #[n(0)]
    pub authority: String,
    #[n(1)]
    pub at_ms: u64,
}

/// A step towards a certificate, in the log. Only the leader's plan makes these.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CertificateChange {
    /// Sets the key that identifies this cluster to authorities. Refused if the cluster already has
    /// an account.
    #[n(0)]
    Account(#[n(0)] AcmeAccount),
    /// An order has begun. Refused if the name has another order in progress, or if it is too early
    /// for a new order.
    #[n(1)]
    Ordered {
        #[n(0)]
        name: String,
        /// The URL of the authority.
        #[n(1)]
        authority: String,
        /// The order's own URL.
        #[n(2)]
        url: String,
        /// The private key of the certificate, encrypted.
        #[cbor(n(3), with = "minicbor::bytes")]
        key: Vec<u8>,
    },
    /// Allows the leader to request the certificate of this order. The authority counts such
    /// requests, so this change is refused if it would exceed `CERTIFICATES_PER_NAME_MAX`.
    #[n(2)]
    Finalize {
        #[n(0)]
        name: String,
        /// The order's URL.
        #[n(1)]
        url: String,
    },
    /// The certificate of this order has arrived.
    #[n(3)]
    Issued {
        #[n(0)]
        name: String,
        /// The order's URL.
        #[n(1)]
        url: String,
        #[n(2)]
        chain: String,
        #[n(3)]
        from_ms: u64,
        #[n(4)]
        until_ms: u64,
    },
    /// There is no certificate yet, for this reason.
    #[n(4)]
    Failed {
        #[n(0)]
        name: String,
        #[n(1)]
        reason: String,
        /// If set, the order has ended, and the next one must wait this long. `None`: the order
        /// continues, or none has begun.
        #[n(2)]
        wait_ms: Option<u64>,
    },
    /// The name is not public any more, and its certificate is not needed.
    #[n(5)]
    Forget(#[n(0)] String),
    /// A certificate from a secret is used from now on.
    #[n(6)]
    Brought {
        #[n(0)]
        name: String,
        /// Identifies the secret's value (see `State::secret_version_id`).
        #[n(1)]
        source: String,
        #[n(2)]
        chain: String,
        /// The private key, encrypted.
        #[cbor(n(3), with = "minicbor::bytes")]
        key: Vec<u8>,
        #[n(4)]
        from_ms: u64,
        #[n(5)]
        until_ms: u64,
    },
    /// The certificate in a secret cannot be used. The name keeps its current certificate.
    #[n(7)]
    Unusable {
        #[n(0)]
        name: String,
        #[n(1)]
        source: String,
        #[n(2)]
        reason: String,
        /// When to read the secret again; 0: only when the secret has changed.
        #[n(3)]
        again_ms: u64,
    },
}

/// Work for the driver that talks to the authority. `Input::Certified` answers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateCall {
    /// Generate the account's key. This does not contact the authority.
    MakeAccount,
    /// Check whether the name points to this cluster. If it does, begin an order.
    Order {
        name: String,
        authority: CertificateAuthority,
        account: SecretValue,
        /// The value of the secret [`BINDING`]. It is used only if the authority asks for it.
        binding: Option<SecretValue>,
        thumbprint: String,
        /// Order the certificate even if the check fails, provided that the name has an address.
        /// Behind a router or a CDN, the authority may reach the cluster although this node does
        /// not.
        insists: bool,
        /// See `Continue::dns`. If this is set, the name does not have to point to this cluster.
        dns: Option<DnsAccess>,
    },
    /// Advance this order by the next step that is currently possible.
    Continue {
        name: String,
        authority: CertificateAuthority,
        account: SecretValue,
        url: String,
        /// The private key of the certificate. `None`: the order must not be finalized yet.
        key: Option<SecretValue>,
        /// If set, prove with a DNS record that the name belongs to the cluster (dns-01, RFC 8555,
        /// 8.4). Authorities require this for names with `*`. `None`: prove it by answering a
        /// request at the name's address.
        dns: Option<DnsAccess>,
    },
    /// Read the certificate for this name from the value of a secret. This does not contact the
    /// authority.
    Read { name: String, source: String, value: SecretValue },
    /// Ask the authority when to renew this certificate.
    Ask { name: String, authority: CertificateAuthority, chain: String },
}

/// The result of a `CertificateCall`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateResult {
    AccountMade {
        key: SecretValue,
        thumbprint: String,
    },
    /// An order has begun. `key`: the private key that its certificate will have.
    Ordered {
        /// The URL of the authority.
        authority: String,
        url: String,
        key: SecretValue,
    },
    /// The order can be finalized.
    Ready,
    Issued {
        chain: String,
        from_ms: u64,
        until_ms: u64,
    },
    /// From when on the authority wants the certificate to be renewed; `None`: it does not say.
    RenewalInfo {
        renew_from_ms: Option<u64>,
    },
    /// The authority has not finished its part. `wait_ms`: the delay it requests before the next
    /// attempt.
    Pending {
        wait_ms: Option<u64>,
    },
    /// The step could not be completed, and no order was changed. A later attempt may succeed.
    RetryLater {
        reason: String,
        wait_ms: Option<u64>,
    },
    /// The secret contains a certificate for the name, and the matching private key.
    Imported {
        source: String,
        chain: String,
        key: SecretValue,
        from_ms: u64,
        until_ms: u64,
    },
    /// The secret has no usable certificate for the name.
    Unusable {
        source: String,
        reason: String,
    },
    /// The authority has refused the request. Any order in progress has ended. `wait_ms`: the delay
    /// that the authority requests before the next attempt.
    Refused {
        reason: String,
        wait_ms: Option<u64>,
    },
}

/// The certificate of a public name, as the status shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateView {
    pub name: String,
    pub state: CertificateState,
    /// When the present certificate expires.
    pub until_ms: Option<u64>,
    /// Why there is no certificate, or why the certificate has not been renewed.
    pub problem: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateState {
    Valid,
    Expired,
    /// The first certificate has been ordered but not issued yet.
    Ordered,
    /// There is no certificate, and no order is in progress.
    Missing,
}

impl CertificateState {
    pub fn as_str(self) -> &'static str {
        match self {
            CertificateState::Valid => "valid",
            CertificateState::Expired => "expired",
            CertificateState::Ordered => "ordered",
            CertificateState::Missing => "missing",
        }
    }
}

impl CertificateRecord {
    /// Returns the order if it was placed with this authority. An order with a different authority
    /// is ignored, because the user has changed the option `certificates` since that order began.
    pub fn order_at(&self, authority: &str) -> Option<&CertificateOrder> {
        self.order.as_ref().filter(|order| order.authority == authority)
    }

    /// Whether to keep the record although its name is no longer public. It is kept while the
    /// certificate is valid, or while a limit on new orders applies. This way, a service that is
    /// removed and later declared again needs no new certificate.
    pub fn is_worth_keeping(&self, now_ms: u64) -> bool {
        self.issued.as_ref().is_some_and(|issued| issued.until_ms > now_ms)
            || self.problem.as_ref().is_some_and(|problem| problem.not_before_ms > now_ms)
            || self.finalized.iter().any(|one| one.at_ms + CERTIFICATES_COUNTED_MS > now_ms)
    }

    /// Whether a new order may begin at this time.
    pub fn may_order(&self, authority: &str, now_ms: u64) -> bool {
        self.problem.as_ref().is_none_or(|problem| problem.not_before_ms <= now_ms)
            && self.may_issue(authority, now_ms)
    }

    /// Returns whether the cluster may ask the authority with this URL to issue another certificate
    /// for this host name. Authorities limit how many certificates they issue, so the cluster
    /// allows itself only `CERTIFICATES_PER_NAME_MAX` recent requests.
    pub fn may_issue(&self, authority: &str, now_ms: u64) -> bool {
        // Some authorities issue certificates that are valid for only a few hours, and allow more
        // orders in return. The rate limit therefore never looks further back than the lifetime of
        // the certificate.
        let lifetime_ms = self
            .issued
            .as_ref()
            .map_or(u64::MAX, |issued| issued.until_ms.saturating_sub(issued.from_ms));
        let window_ms = lifetime_ms.min(CERTIFICATES_COUNTED_MS);
        let counts_towards_limit = |order: &&FinalizedOrder| {
            order.authority == authority && order.at_ms + window_ms > now_ms
        };
        self.finalized.iter().filter(counts_towards_limit).count() < CERTIFICATES_PER_NAME_MAX
    }
}
