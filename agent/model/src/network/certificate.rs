//! Certificates for the public names of services. The cluster orders them from a certificate
//! authority by ACME (RFC 8555) and renews them, unless the user supplies a certificate as a
//! secret.
//!
//! Only the leader orders certificates. Each step is a command in the log, so a new leader can
//! continue an order that an earlier leader began. The state contains private keys in encrypted
//! form only (`logic/seal.rs`).

use super::dns::DnsAccess;
use crate::base::{
    limits::{
        CERTIFICATES_COUNTED_MS, CERTIFICATES_PER_NAME_MAX, NAME_SERVERS_BLIND_WAIT_MS,
        NAME_SERVERS_WAIT_MS_MAX, ORDER_RETRIES_MAX, ORDER_RETRY_MS, ORDER_SLOW_MS,
    },
    secret::SecretValue,
};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use core::net::IpAddr;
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
    /// `Some(true)`: an apply has come since the order began, so its failure causes no wait
    /// (feature level 14). The authority may have looked before the user's repair.
    #[n(5)]
    pub is_retry_requested: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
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
    /// The earliest time to which an apply can bring the next order forward (feature level 14). The
    /// further it lies in the past, the more orders may fail in a row.
    #[n(4)]
    pub earliest_ms: Option<u64>,
    /// `Some(true)`: an apply has asked for another order since the last failure (feature level
    /// 14).
    #[n(5)]
    pub is_retry_requested: Option<bool>,
}

impl CertificateProblem {
    /// Ends the wait before the next order, as far as `earliest_ms` allows.
    pub fn request_retry(&mut self) {
        self.not_before_ms = self.not_before_ms.min(self.earliest_ms.unwrap_or(0));
        self.is_retry_requested = Some(true);
    }

    /// Returns the value of `earliest_ms` after one more order has failed at `now_ms`. This is a
    /// token bucket that holds `ORDER_RETRIES_MAX` orders, and gains one every `ORDER_RETRY_MS`.
    pub fn earliest_after_failure(&self, now_ms: u64) -> u64 {
        let when_full_ms = now_ms.saturating_sub((ORDER_RETRIES_MAX - 1) * ORDER_RETRY_MS);
        self.earliest_ms.unwrap_or(0).max(when_full_ms).saturating_add(ORDER_RETRY_MS)
    }

    /// Returns from when an order may be placed although the name fails the leader's own check.
    /// `waits_ms` are the waits after the first failed order, the second one, and so on.
    ///
    /// This wait comes on top of `not_before_ms`. It does not pause the checks, so that a corrected
    /// DNS record is noticed without waiting for hours.
    pub fn unchecked_order_ms(&self, waits_ms: &[u64; 5]) -> u64 {
        if self.failed == 0 {
            return 0;
        }
        let wait_ms = waits_ms[(self.failed as usize).min(waits_ms.len() - 1)];
        let usual_ms = self.not_before_ms.saturating_add(wait_ms);
        if self.is_retry_requested == Some(true) {
            usual_ms.min(self.earliest_ms.unwrap_or(0))
        } else {
            usual_ms
        }
    }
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
        /// The part of the wait that the authority has demanded, which no apply ends (feature level
        /// 14).
        #[n(3)]
        demanded_ms: Option<u64>,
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

/// What the leader knows about the DNS records that the cluster itself sets for a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnRecords {
    /// The addresses to which the cluster has pointed the name. If there are any, the name is not
    /// looked up, because a resolver remembers for up to hours that a name had no address.
    pub addresses: Vec<IpAddr>,
    /// How long the order has been waiting for the zone's name servers. `None`: it has not begun to
    /// wait, so the record of a DNS challenge may still have to be set.
    pub awaited_ms: Option<u64>,
}

impl OwnRecords {
    /// Returns whether the validation must wait for a record. `is_served` says whether the zone's
    /// name servers have the record, and is `None` if they cannot be asked.
    pub fn must_wait(&self, is_served: Option<bool>) -> bool {
        let awaited_ms = self.awaited_ms.unwrap_or(0);
        match is_served {
            Some(true) => false,
            Some(false) => awaited_ms < NAME_SERVERS_WAIT_MS_MAX,
            None => awaited_ms < NAME_SERVERS_BLIND_WAIT_MS,
        }
    }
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
        records: OwnRecords,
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
        records: OwnRecords,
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
    /// The zone's name servers may not have a record yet that the cluster has set, so the authority
    /// has not been asked to validate the name.
    AwaitsNameServers,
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

    /// Returns whether the name has a certificate that has not expired.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        self.issued.as_ref().is_some_and(|issued| issued.until_ms > now_ms)
    }

    /// Returns the order if it takes too long, and the name has no valid certificate meanwhile.
    /// After a failed validation, ZeroSSL leaves the order pending.
    pub fn overdue_order(&self, now_ms: u64) -> Option<&CertificateOrder> {
        let order = self.order.as_ref()?;
        (order.since_ms + ORDER_SLOW_MS <= now_ms && !self.is_valid(now_ms)).then_some(order)
    }

    /// Whether to keep the record although its name is no longer public. It is kept while the
    /// certificate is valid, or while a limit on new orders applies. This way, a service that is
    /// removed and later declared again needs no new certificate.
    pub fn is_worth_keeping(&self, now_ms: u64) -> bool {
        self.is_valid(now_ms)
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
        self.next_issue_ms(authority) <= now_ms
    }

    /// Returns from when [`Self::may_issue`] is true.
    pub fn next_issue_ms(&self, authority: &str) -> u64 {
        // Some authorities issue certificates that are valid for only a few hours, and allow more
        // orders in return. The rate limit therefore never looks further back than the lifetime of
        // the certificate.
        let lifetime_ms = self
            .issued
            .as_ref()
            .map_or(u64::MAX, |issued| issued.until_ms.saturating_sub(issued.from_ms));
        let window_ms = lifetime_ms.min(CERTIFICATES_COUNTED_MS);
        let mut newest_first = self.finalized.iter().rev().filter(|it| it.authority == authority);
        newest_first.nth(CERTIFICATES_PER_NAME_MAX - 1).map_or(0, |order| order.at_ms + window_ms)
    }
}
