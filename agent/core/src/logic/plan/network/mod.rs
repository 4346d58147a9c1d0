//! Plans how clients reach the cluster: its public address, DNS records and TLS certificates.

pub(super) mod address_attachment;
pub(super) mod certificates;
pub(super) mod dns;
pub(super) mod dns_records;
pub(super) mod public_address;
pub(super) mod renewal_advice;
