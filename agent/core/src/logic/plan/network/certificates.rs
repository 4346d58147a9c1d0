//! Obtains and renews the TLS certificates of the cluster's public host names, through ACME or from
//! secrets that users supply.
//!
//! An order's URL and private key are in the replicated state before the certificate authority (CA)
//! issues the certificate. So a new leader continues the order, and no certificate is lost or
//! ordered twice. Let's Encrypt blocks a name for a week after too many orders, so the cluster
//! requests at most two certificates a week per name, and backs off after each failure.

use super::{dns, renewal_advice::ROUND_MS};
use crate::logic::{
    levels,
    plan::{Decision, PlanInput, PlannedCall, State, observations::CallKey},
};
use disco_model::{
    base::{codec, limits::ORDER_MS_MAX},
    command::Command,
    network::{
        certificate::{
            CertificateAuthority, CertificateChange, CertificateRecord, IssuedCertificate,
        },
        public::is_wildcard,
    },
    problem::Problem,
};

// Related behaviour, which is implemented partly outside this file:
// - Behind a CDN or a home router, the leader may fail to reach a name that the CA can reach. If
//   the name resolves, it orders anyway after three failed checks, and retries after 6 min, 21 min
//   and 1 h, and then every 6 h. It also repeats its own check every two minutes, and orders as
//   soon as the check succeeds.
// - When a user replaces their own certificate, the nodes serve the old one until the new one is
//   usable.
// - Private keys are encrypted in the state and on disk, like secrets. Only ingress nodes receive
//   them. HTTPS keeps working without a leader, but ordering a certificate needs one.

/// The next step in obtaining a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateStep {
    MakeAccount,
    /// Begin an order for this name.
    Order(String),
    /// Continue the order for this name.
    Continue(String),
    /// Read the certificate for this name from its secret.
    Read(String),
    /// Ask the authority when to renew the certificate for this name.
    AskRenewalAdvice(String),
}

/// Takes the next step in obtaining or renewing the certificates of public names, one call at a
/// time. Also forgets the certificates that are no longer needed.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let state = input.state;
    // Certificates are off until the whole cluster has been upgraded to a release that has them.
    if state.destroying || !state.allows(levels::CERTIFICATES) {
        return;
    }
    for name in obsolete_records(input) {
        let forget = CertificateChange::Forget(name.to_owned());
        decisions.push(Decision::Propose(Command::Certificate(forget)));
    }
    if input.observed.may_call(CallKey::Certificate, input.now.mono) {
        decisions.extend(next_decision(input));
    }
}

/// Returns the most urgent step that any public name needs for its certificate.
fn next_decision(input: &PlanInput) -> Option<Decision> {
    let state = input.state;
    let call = |step| Some(Decision::Call(PlannedCall::Certificate(step)));

    // Certificates that users supply only need to be read from their secrets.
    let (user_supplied, acme_names): (Vec<&str>, Vec<&str>) = state
        .public_hosts()
        .into_iter()
        .partition(|name| state.supplied_certificate_secret(name).is_some());
    for name in user_supplied {
        if input.observed.next_certificate_step_at(name) <= input.now.mono
            && is_unread(state, name, input.cluster_time_ms())
        {
            return call(CertificateStep::Read(name.to_owned()));
        }
    }

    // All other names need a certificate authority, and an account there.
    let authority = input.authority?;
    if acme_names.is_empty() {
        return None;
    }
    if state.acme_account().is_none() {
        return call(CertificateStep::MakeAccount);
    }
    if let Some(step) = longest_waiting_step(input, authority, &acme_names) {
        if let CertificateStep::Continue(name) = &step
            && let Some(failure) = failure_if_order_expired(input, name)
        {
            return Some(Decision::Propose(failure));
        }
        return call(step);
    }

    // No order needs a step, so ask the authority whether it advises an early renewal (RFC 9773).
    let name = name_due_for_renewal_advice(input, authority, &acme_names)?;
    call(CertificateStep::AskRenewalAdvice(name.into()))
}

/// Returns the next of `names` about which to ask `authority` whether it advises an early renewal.
///
/// The leader asks about each name once every `ROUND_MS`. It skips a certificate that will be
/// renewed within that time anyway.
fn name_due_for_renewal_advice<'a>(
    input: &PlanInput,
    authority: &CertificateAuthority,
    names: &[&'a str],
) -> Option<&'a str> {
    let next_round_ms = input.cluster_time_ms() + ROUND_MS;
    let not_renewed_soon = names
        .iter()
        .copied()
        .filter(|name| needs_no_renewal_at(input, authority, name, next_round_ms));
    let leader_since = input.observed.since;
    input.observed.advice.next(not_renewed_soon, leader_since, input.now.mono)
}

/// Returns the next ACME step of the one among `names` whose step has been due for longest, so that
/// no name can starve the others.
fn longest_waiting_step(
    input: &PlanInput,
    authority: &CertificateAuthority,
    names: &[&str],
) -> Option<CertificateStep> {
    let step_if_due = |name: &&str| {
        let due_at = input.observed.next_certificate_step_at(name);
        if due_at > input.now.mono {
            return None;
        }
        Some((due_at, order_step(input, authority, name)?))
    };
    let (_, step) = names.iter().filter_map(step_if_due).min_by_key(|(due_at, _)| *due_at)?;
    Some(step)
}

/// Returns the step that continues the open ACME order for `name`, or that begins one if its
/// certificate is missing or due for renewal. Returns `None` if no step is needed or allowed now.
fn order_step(
    input: &PlanInput,
    authority: &CertificateAuthority,
    name: &str,
) -> Option<CertificateStep> {
    // To prove ownership of a wildcard name, the cluster must be able to set DNS records. Any
    // other name needs its address record, so wait if the cluster is about to set that record.
    let lacks_dns = if is_wildcard(name) {
        !input.state.sets_dns()
    } else {
        dns::is_about_to_be_set(input, name)
    };
    if lacks_dns {
        return None;
    }

    let now_ms = input.cluster_time_ms();
    let no_record = CertificateRecord::default();
    let record = input.state.certificate(name).unwrap_or(&no_record);
    if let Some(order) = record.order_at(&authority.url) {
        // Finalizing an order counts towards the weekly limit of certificates.
        let may_continue = order.is_finalized || record.may_issue(&authority.url, now_ms);
        return may_continue.then(|| CertificateStep::Continue(name.to_owned()));
    }
    if needs_no_renewal_at(input, authority, name, now_ms)
        || !record.may_order(&authority.url, now_ms)
    {
        return None;
    }
    Some(CertificateStep::Order(name.to_owned()))
}

/// Returns whether `name` has a certificate from `authority` that is not yet due for renewal at the
/// time `at_ms`, and that the authority has not asked to renew early.
fn needs_no_renewal_at(
    input: &PlanInput,
    authority: &CertificateAuthority,
    name: &str,
    at_ms: u64,
) -> bool {
    let Some(record) = input.state.certificate(name) else { return false };
    let Some(issued) = &record.issued else { return false };
    issued.authority == authority.url
        && renewal_ms(name, issued) > at_ms
        && !input.observed.advice.is_urgent(name, issued)
}

/// If the order for `name` has been open for too long, returns the command that marks it as failed.
fn failure_if_order_expired(input: &PlanInput, name: &str) -> Option<Command> {
    let order = input.state.certificate(name)?.order.as_ref()?;
    if input.waited_ms(order.since_ms) < ORDER_MS_MAX {
        return None;
    }
    let reason = "the certificate authority did not complete the order within a day";
    Some(order_failed(input, name, reason, None))
}

/// Returns whether the user supplies this name's certificate in a secret, and the secret's current
/// value must be read now. That is so unless the value is already in use, or was rejected and is
/// not due for another attempt.
fn is_unread(state: &State, name: &str, now_ms: u64) -> bool {
    let Some(secret) = state.supplied_certificate_secret(name) else { return false };
    let Some(secret_version) = state.secret_version_id(&secret) else { return false };
    let Some(record) = state.certificate(name) else { return true };

    // A certificate from a secret stores the secret's version in place of an authority.
    let is_in_use = record.issued.as_ref().is_some_and(|issued| issued.authority == secret_version);
    let is_rejected = record.problem.as_ref().is_some_and(|problem| {
        // A retry time of 0 means that the value is never tried again.
        let must_wait = problem.not_before_ms == 0 || problem.not_before_ms > now_ms;
        must_wait && problem.source.as_ref() == Some(&secret_version)
    });
    !is_in_use && !is_rejected
}

/// Returns the host names whose certificate records should be deleted. Only names that are no
/// longer public qualify, and their certificates are normally kept until they expire, in case the
/// service comes back.
fn obsolete_records<'a>(input: &PlanInput<'a>) -> impl Iterator<Item = &'a str> {
    let public_names = input.state.public_hosts();
    let now_ms = input.cluster_time_ms();
    let records = input.state.certificates.iter().flat_map(|certificates| &certificates.by_name);
    let unused: Vec<_> =
        records.clone().filter(|(name, _)| !public_names.contains(name.as_str())).collect();

    // If the table is full, evict the unused certificate that expires first, to make room for a new
    // name.
    let expiry_ms =
        |record: &CertificateRecord| record.issued.as_ref().map_or(0, |issued| issued.until_ms);
    let mut evicted = None;
    if let Some((name, _)) = unused.iter().min_by_key(|(_, record)| expiry_ms(record))
        && records.count() >= input.state.capacity().certificates
    {
        evicted = Some(name.as_str());
    }

    let expired = unused
        .into_iter()
        .filter(move |(_, record)| !record.is_worth_keeping(now_ms))
        .map(|(name, _)| name.as_str());
    // List the evicted name only once.
    expired.filter(move |name| Some(*name) != evicted).chain(evicted)
}

/// Returns the command that records a failed order for `name`, and when to try again.
///
/// The cluster's own back-off grows with each failure. If the certificate authority has asked for a
/// longer wait, which is passed as `wait_ms`, the longer wait applies.
pub(crate) fn order_failed(
    input: &PlanInput,
    name: &str,
    reason: &str,
    wait_ms: Option<u64>,
) -> Command {
    let failed = input
        .state
        .certificate(name)
        .and_then(|record| record.problem.as_ref())
        .map_or(0, |problem| problem.failed);
    let backoff_ms = input.order_waits_ms[(failed as usize).min(input.order_waits_ms.len() - 1)];
    Command::Certificate(CertificateChange::Failed {
        name: name.to_owned(),
        reason: reason.to_owned(),
        wait_ms: Some(backoff_ms.max(wait_ms.unwrap_or(0))),
        demanded_ms: if input.state.allows(levels::CERTIFICATE_RETRIES) { wait_ms } else { None },
    })
}

/// When to renew a certificate: after two thirds of its lifetime, minus an offset of up to 5% of
/// the lifetime. The offset depends on the name, so certificates that the cluster ordered at the
/// same time are not all renewed at the same time.
pub fn renewal_ms(name: &str, issued: &IssuedCertificate) -> u64 {
    let life_ms = issued.until_ms.saturating_sub(issued.from_ms);
    let early_ms = codec::fingerprint(name.as_bytes()) % (life_ms / 20).max(1);
    issued.from_ms + (life_ms / 3 * 2).saturating_sub(early_ms)
}

/// Adds a problem, with the reason, for each name that has no valid certificate or whose renewal
/// fails.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    let problem = |name: &str| {
        let reason = input.state.certificate_problem(
            name,
            input.authority,
            &input.order_waits_ms,
            input.cluster_time_ms(),
        )?;
        Some(Problem::CertificateFails { name: name.into(), why: reason })
    };
    problems.extend(input.state.public_hosts().into_iter().filter_map(problem));
}
