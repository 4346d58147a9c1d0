//! Sets DNS records in Amazon's Route 53: the addresses of the cluster's names, and the TXT records
//! that prove control of a name to a certificate authority.
//!
//! Along with the addresses of a name, the cluster sets a *marker*: a TXT record with the cluster's
//! id and a digest of these addresses. The cluster never changes addresses that do not match the
//! marker, because someone else has set them.

use super::DnsError;
use disco_model::{
    base::codec,
    network::dns::{DnsAccess, ROUTE53},
};
use sigv4_ec2::{Client, Credentials, RecordChange, RecordSet};
use std::{
    net::IpAddr,
    thread,
    time::{Duration, Instant},
};

/// How long resolvers may cache an address. This is also how long visitors can still be sent to a
/// node after its address is removed.
const TTL_SECS: u32 = 30;
/// How long to wait until all servers of Route 53 serve a new TXT value. This usually takes a few
/// seconds.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const NO_ZONE: &str = "the AWS account has no public zone for this name in Route 53";

/// Sets the A and AAAA records of `name` in Route 53 to `addresses`; an empty list deletes them.
///
/// A TXT record, the marker, holds the cluster's id and a digest of the addresses that it has set.
/// Records that do not match the marker are someone else's: they are never changed, and setting
/// addresses then fails.
pub(crate) fn set_addresses(
    access: &DnsAccess,
    name: &str,
    addresses: &[IpAddr],
) -> Result<(), DnsError> {
    let client = client(access)?;
    let Some(zone) = zone_of(&client, name)? else {
        return if addresses.is_empty() { Ok(()) } else { Err(DnsError::Other(NO_ZONE.into())) };
    };
    let mut existing = client.record_sets(&zone, name)?;
    existing.retain(|set| ["A", "AAAA", "CNAME"].contains(&set.kind.as_str()));

    // A wildcard name has its own marker, because `*.example.org` and `example.org` can belong to
    // different clusters.
    let marker_name = name
        .strip_prefix("*.")
        .map_or_else(|| format!("_disco.{name}"), |rest| format!("_disco-any.{rest}"));
    let marker_of = |sets: &[RecordSet]| RecordSet {
        name: marker_name.clone(),
        kind: "TXT".into(),
        ttl: TTL_SECS,
        values: vec![quoted(&format!("{} {}", access.mark(), digest(sets)))],
    };
    let markers = client.record_sets(&zone, &marker_name)?;
    let marker = markers.into_iter().find(|set| {
        set.kind == "TXT" && set.values.iter().any(|value| value.contains(&access.mark()))
    });
    let is_ours =
        marker.as_ref().is_some_and(|marker| marker.values == marker_of(&existing).values);

    let desired = sets_of(name, addresses);
    let mut changes = Vec::new();
    // Never change records that someone else has set. That is an error only if this cluster needs
    // addresses of its own under the name.
    if let Some(record) = existing.first()
        && !is_ours
    {
        if !desired.is_empty() {
            let kind = &record.kind;
            return Err(format!(
                "it has a record of type {kind} that this cluster has not made: delete it to let \
                 the cluster set its own"
            )
            .into());
        }
    } else {
        let is_obsolete = |set: &&RecordSet| desired.iter().all(|record| record.kind != set.kind);
        changes.extend(existing.iter().filter(is_obsolete).cloned().map(RecordChange::Delete));
        changes.extend(
            desired.iter().filter(|set| !existing.contains(set)).cloned().map(RecordChange::Upsert),
        );
    }

    // Keep the marker in line with the addresses, and delete it along with them.
    let new_marker = marker_of(&desired);
    match marker {
        Some(marker) if desired.is_empty() => changes.push(RecordChange::Delete(marker)),
        Some(marker) if marker.values == new_marker.values => {}
        _ if desired.is_empty() => {}
        _ => changes.push(RecordChange::Upsert(new_marker)),
    }

    // Route 53 applies the changes atomically, so the marker always matches the addresses.
    if changes.is_empty() {
        Ok(())
    } else {
        client.change_record_sets(&zone, &changes).map(drop).map_err(DnsError::from)
    }
}

/// The records that give the name these addresses.
fn sets_of(name: &str, addresses: &[IpAddr]) -> Vec<RecordSet> {
    let of_kind = |(kind, is_v4): (&str, bool)| {
        let values =
            addresses.iter().filter(|address| address.is_ipv4() == is_v4).map(IpAddr::to_string);
        RecordSet { name: name.into(), kind: kind.into(), ttl: TTL_SECS, values: values.collect() }
    };
    [("A", true), ("AAAA", false)]
        .map(of_kind)
        .into_iter()
        .filter(|set| !set.values.is_empty())
        .collect()
}

/// Returns a hash of the records' values that does not depend on their order. The marker stores it,
/// to show whether someone else has changed the addresses.
fn digest(sets: &[RecordSet]) -> String {
    let mut values: Vec<&str> =
        sets.iter().flat_map(|set| &set.values).map(String::as_str).collect();
    values.sort_unstable();
    format!("{:016x}", codec::fingerprint(values.join(" ").as_bytes()))
}

/// Adds `text` to the values of the name's TXT record if `should_exist`, and otherwise removes it.
/// Keeps the other values, because other clients may be requesting certificates for the same name.
pub(super) fn set_text(
    access: &DnsAccess,
    name: &str,
    text: &str,
    should_exist: bool,
) -> Result<(), DnsError> {
    let client = client(access)?;
    let zone = zone_of(&client, name)?.ok_or_else(|| NO_ZONE.to_owned())?;
    let existing = client.record_sets(&zone, name)?.into_iter().find(|set| set.kind == "TXT");

    let text = quoted(text);
    let mut values = existing.as_ref().map(|set| set.values.clone()).unwrap_or_default();
    values.retain(|value| *value != text);
    if should_exist {
        values.push(text);
    }

    let change = match existing {
        Some(existing) if values.is_empty() => RecordChange::Delete(existing),
        None if values.is_empty() => return Ok(()),
        _ => RecordChange::Upsert(RecordSet {
            name: name.into(),
            kind: "TXT".into(),
            ttl: TTL_SECS,
            values,
        }),
    };
    let change = client.change_record_sets(&zone, &[change])?;

    // After adding a value, wait until Route 53's servers have it.
    let started_at = Instant::now();
    while should_exist && !client.is_change_known(&change)? {
        if started_at.elapsed() > PROPAGATION_TIMEOUT {
            return Err("the servers of Route 53 do not have the new record yet".to_owned().into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns a Route 53 client that uses the login in `access`, or else the machine's default AWS
/// credentials.
fn client(access: &DnsAccess) -> Result<Client, DnsError> {
    // Route 53 is a global service, so the region does not matter.
    let builder = Client::builder("us-east-1");
    let builder = match &access.login {
        Some(login) => {
            let format_error =
                || format!("the secret `{ROUTE53}` must be ACCESS_KEY_ID:SECRET_ACCESS_KEY");
            let (id, secret) = login.as_login().ok_or_else(format_error)?;
            builder.credentials(Credentials::new(id, secret, None))
        }
        None => builder,
    };
    builder.build().map_err(DnsError::from)
}

/// The hosted zone whose name is the longest suffix of `name`.
fn zone_of(client: &Client, name: &str) -> Result<Option<String>, DnsError> {
    let mut rest = name.strip_prefix("*.").unwrap_or(name);
    while rest.contains('.') {
        if let Some(zone) = client.hosted_zone(rest)? {
            return Ok(Some(zone));
        }
        rest = rest.split_once('.').map_or("", |(_, rest)| rest);
    }
    Ok(None)
}

/// Puts the text in quotes, as a zone file does.
fn quoted(text: &str) -> String {
    format!("\"{text}\"")
}
