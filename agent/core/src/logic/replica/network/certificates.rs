//! Runs on the leader and gets TLS certificates from a certificate authority.
//! `plan/network/certificates.rs` decides on each step. This file decrypts the keys that the step
//! needs, and turns the step's result into a log command.

use super::dns::dns_access;
use crate::logic::{
    levels, plan,
    plan::{CallKey, CertificateStep, Decision},
    replica::{
        Config, Replica, cluster::time::ClockTracker, config::authority,
        projects::secret_encryption::decrypt_secret_by_name,
    },
    seal::SecretCipher,
    state::{State, bounded},
};
use disco_model::{
    base::{
        limits::{CERTIFICATE_CHAIN_BYTES_MAX, CERTIFICATE_LIFE_MS_MIN, EVENT_TEXT_BYTES_MAX},
        units::utc,
    },
    command::Command,
    io::Effect,
    network::{
        certificate::{
            AcmeAccount, BINDING, CertificateCall, CertificateChange, CertificateResult,
            CertificateState, CertificateView, OwnRecords,
        },
        ingress::{IngressTable, ServedCertificate},
        public::is_wildcard,
    },
    projects::{
        project::ProjectName,
        secret::{SecretName, SecretValue},
    },
};
use std::collections::BTreeSet;

/// The name under which the ACME account's key is encrypted. It contains a space, so it cannot
/// collide with a host name.
const ACCOUNT: &str = "acme account";

/// Before an order begins, the leader checks that the public name leads to this cluster. After this
/// many checks (some seconds), the order begins anyway. That is before the status shows a problem,
/// because behind a router or a CDN the check fails at each renewal.
const CHECKS_BEFORE_ORDER: u32 = CHECKS_BEFORE_REPORT - 1;

/// Once this many checks of a name have failed (after several seconds), the status shows the
/// reason. The first failures are not shown, because in a new cluster the first checks come too
/// early to succeed.
const CHECKS_BEFORE_REPORT: u32 = 4;

/// A user-supplied certificate that the cluster's clock shows as expired is read again after this
/// long, in case the clock was wrong.
const EXPIRED_AGAIN_MS: u64 = 3_600_000;

/// How long a new order waits so that all nodes learn of it. A node can answer a challenge only for
/// an order that it knows, and workers poll once a second.
const ORDER_SPREADS_MS: u64 = 3_000;

/// How often the zone's name servers are asked for a record that an order waits for. Other names
/// take their steps meanwhile.
const NAME_SERVERS_POLL_MS: u64 = 5_000;

impl Replica {
    /// Starts the next step in obtaining a TLS certificate, such as creating the ACME account,
    /// placing an order, or reading a certificate that the user has supplied.
    pub(in crate::logic::replica) fn start_certificate_step(&mut self, step: &CertificateStep) {
        let ignores_failed_check = matches!(step, CertificateStep::Order(name) if self.may_order_despite_failed_check(name));
        let Some(leading) = &mut self.leading else { return };
        let records = match step {
            CertificateStep::Order(name) | CertificateStep::Continue(name) => OwnRecords {
                addresses: leading.observed.dns.addresses(name).to_vec(),
                awaited_ms: leading
                    .name_server_waits
                    .get(name)
                    .map(|since| self.now.mono.saturating_sub(*since)),
            },
            _ => OwnRecords::default(),
        };
        let Some(call) =
            certificate_call(step, &self.state, &self.config, ignores_failed_check, records)
        else {
            return;
        };

        // Before an order, the driver checks that the name leads to this cluster. Remember the
        // orders that go ahead even if that check fails, because their refusals get a different
        // wait.
        if let CertificateStep::Order(name) = step {
            leading
                .unchecked_orders
                .retain(|host| host != name && self.state.certificate(host).is_some());
            leading.unchecked_orders.extend(ignores_failed_check.then(|| name.clone()));
        }
        let id = leading.observed.begin(CallKey::Certificate, self.now.mono);
        self.outbox.push(Effect::Certify { id: leading.call_id(id), call });
    }

    /// Whether to order a certificate for the host `name` although its self-check fails.
    ///
    /// Before an order, the leader checks that requests to `name` reach this cluster. Behind some
    /// routers and CDNs, that check always fails even though the order would succeed. So after
    /// several failed checks, the leader orders anyway.
    fn may_order_despite_failed_check(&self, name: &str) -> bool {
        let Some(leading) = &self.leading else { return false };
        let failed_checks = leading.observed.order_tries(name);
        let problem = self.state.certificate(name).and_then(|record| record.problem.as_ref());
        let allowed_ms =
            problem.map_or(0, |it| it.unchecked_order_ms(&self.config.timings.order_waits_ms));
        failed_checks >= CHECKS_BEFORE_ORDER && allowed_ms <= self.time.reading(self.now.mono)
    }

    /// Handles the result of one step in obtaining the TLS certificate for `name`, and decides when
    /// the next step may run. The result is proposed as a log command at once, because the next
    /// plan depends on it. Results of calls from an earlier term are ignored.
    pub(in crate::logic::replica) fn handle_certified(
        &mut self,
        id: u64,
        name: &str,
        outcome: CertificateResult,
    ) {
        let now = self.now.mono;
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.has_made(id)) else {
            return;
        };
        if leading.observed.end(id & 0xffff_ffff).is_none() {
            return;
        }

        // The wait for the name servers lasts until the order fails or moves on.
        if !matches!(
            outcome,
            CertificateResult::AwaitsNameServers | CertificateResult::Pending { .. }
        ) {
            leading
                .name_server_waits
                .retain(|host, _| host != name && self.state.certificate(host).is_some());
        }

        // Decide when the next step for this name may run.
        match &outcome {
            CertificateResult::AwaitsNameServers => {
                leading.name_server_waits.entry(name.to_owned()).or_insert(now);
                leading.observed.order_pauses(name, now + NAME_SERVERS_POLL_MS);
            }
            // This wait is advice on polling and no rate limit. ZeroSSL advises a whole day.
            CertificateResult::Pending { wait_ms } => {
                let longest_ms = self.config.timings.order_waits_ms[0];
                leading.observed.order_waits(name, wait_ms.map(|ms| ms.min(longest_ms)), now)
            }
            CertificateResult::RetryLater { wait_ms, .. } => {
                leading.observed.order_waits(name, *wait_ms, now)
            }
            CertificateResult::RenewalInfo { renew_from_ms } => {
                let is_due = renew_from_ms.is_some_and(|from_ms| from_ms <= self.time.reading(now));
                let issued = self.state.certificate(name).and_then(|record| record.issued.as_ref());
                leading.observed.advice.record(name, if is_due { issued } else { None }, now);
            }

            // A node can answer a challenge only for an order that it knows, so let all learn of
            // it.
            CertificateResult::Ordered { .. } if !self.state.has_one_server() => {
                leading.observed.order_moved(name);
                leading.observed.order_pauses(name, now + ORDER_SPREADS_MS);
            }
            _ => leading.observed.order_moved(name),
        }

        self.plan_soon();
        let Some(command) = self.command_for_certificate_result(name, outcome) else { return };
        if !self.execute(Decision::Propose(command))
            && let Some(leading) = &mut self.leading
        {
            // The proposal failed, so the state will not record the result and the plan will repeat
            // the step. Without a wait, the authority would get the same request again and again.
            leading.observed.order_waits(name, None, now);
        }
    }

    /// Returns the command that records the result of one step in obtaining the certificate for
    /// `name`, with any private key encrypted. Returns `None` if there is nothing to record. A
    /// certificate that is too large, too short-lived or expired is recorded as a failure.
    fn command_for_certificate_result(
        &self,
        name: &str,
        outcome: CertificateResult,
    ) -> Option<Command> {
        let record = self.state.certificate(name);
        let url = || Some(record?.order.as_ref()?.url.clone());
        let failure_command = |reason: &str, wait_ms| {
            self.with_plan_input(|input| plan::order_failed(input, name, reason, wait_ms))
        };

        let change = match outcome {
            CertificateResult::AccountMade { key, thumbprint } => {
                CertificateChange::Account(AcmeAccount {
                    thumbprint,
                    key: seal_certificate_key(ACCOUNT, &key, &self.config)?,
                })
            }
            CertificateResult::Ordered { authority, url, key } => {
                let key = seal_certificate_key(name, &key, &self.config)?;
                CertificateChange::Ordered { name: name.into(), authority, url, key }
            }
            CertificateResult::Ready => {
                CertificateChange::Finalize { name: name.into(), url: url()? }
            }
            CertificateResult::Issued { chain, .. }
                if chain.len() > CERTIFICATE_CHAIN_BYTES_MAX =>
            {
                return failure_command(
                    &format!(
                        "the certificate has {} bytes, and at most {CERTIFICATE_CHAIN_BYTES_MAX} \
                         are allowed",
                        chain.len()
                    ),
                    None,
                );
            }
            CertificateResult::Issued { from_ms, until_ms, .. }
                if until_ms < from_ms + CERTIFICATE_LIFE_MS_MIN =>
            {
                return failure_command(
                    "the issued certificate is valid for too short a time",
                    None,
                );
            }
            CertificateResult::Issued { chain, from_ms, until_ms } => CertificateChange::Issued {
                name: name.into(),
                url: url()?,
                chain,
                from_ms,
                until_ms,
            },
            CertificateResult::Imported { source, until_ms, .. }
                if until_ms <= self.time.reading(self.now.mono) =>
            {
                let again_ms = self.time.reading(self.now.mono) + EXPIRED_AGAIN_MS;
                CertificateChange::Unusable {
                    name: name.into(),
                    source,
                    reason: format!("its certificate expired at {}", utc(until_ms)),
                    again_ms,
                }
            }
            CertificateResult::Imported { source, chain, key, from_ms, until_ms } => {
                let key = seal_certificate_key(name, &key, &self.config)?;
                CertificateChange::Brought {
                    name: name.into(),
                    source,
                    chain,
                    key,
                    from_ms,
                    until_ms,
                }
            }
            CertificateResult::Unusable { source, reason } => {
                CertificateChange::Unusable { name: name.into(), source, reason, again_ms: 0 }
            }
            CertificateResult::Pending { .. }
            | CertificateResult::AwaitsNameServers
            | CertificateResult::RenewalInfo { .. } => {
                return None;
            }
            CertificateResult::RetryLater { reason, wait_ms } => {
                self.change_for_failed_check(name, &reason, wait_ms)?
            }

            // This order was placed although its name failed the check. Store only the shortest
            // wait, so that the checks continue. `may_order_despite_failed_check` adds the rest.
            CertificateResult::Refused { reason, wait_ms: None }
                if self.leading.as_ref()?.unchecked_orders.contains(name) =>
            {
                CertificateChange::Failed {
                    name: name.into(),
                    reason,
                    wait_ms: Some(self.config.timings.order_waits_ms[0]),
                    demanded_ms: None,
                }
            }
            CertificateResult::Refused { reason, wait_ms } => {
                return failure_command(&reason, wait_ms);
            }
        };
        Some(Command::Certificate(change))
    }

    /// Returns the change that shows in the status why the certificate for `name` must be retried.
    /// Returns `None` if the status has this `reason` already, or if only a few checks have failed.
    /// In a new cluster, the first checks come too early to succeed. `wait_ms` is the wait that the
    /// authority has asked for.
    fn change_for_failed_check(
        &self,
        name: &str,
        reason: &str,
        wait_ms: Option<u64>,
    ) -> Option<CertificateChange> {
        let reason = bounded(reason, EVENT_TEXT_BYTES_MAX);
        let record = self.state.certificate(name);
        let problem = record.and_then(|record| record.problem.as_ref());
        let is_recorded = problem.is_some_and(|problem| problem.reason == reason);
        let failed_checks =
            self.leading.as_ref().map_or(0, |leading| leading.observed.order_tries(name));

        // With long waits, several tries would leave the name without a certificate for hours.
        let is_urgent = wait_ms.is_some_and(|ms| ms > self.config.timings.order_waits_ms[0])
            && !record.is_some_and(|record| record.is_valid(self.time.reading(self.now.mono)));
        if is_recorded || (failed_checks < CHECKS_BEFORE_REPORT && !is_urgent) {
            return None;
        }
        Some(CertificateChange::Failed {
            name: name.into(),
            reason,
            wait_ms: None,
            demanded_ms: None,
        })
    }
}

/// Returns the name that `SecretCipher` binds to the encrypted key. The prefix keeps it distinct
/// from the names of secrets.
fn associated_data(name: &str) -> Vec<u8> {
    format!("certificate key: {name}").into_bytes()
}

/// Builds the request that makes the daemon's ACME client carry out one `step` in obtaining a
/// certificate, with the keys that it needs decrypted. Returns `None` if the state no longer has
/// the data that the step needs.
///
/// Before placing an order, the client checks that the host name leads to this cluster.
/// `ignores_failed_check` makes it place the order even if that check fails.
fn certificate_call(
    step: &CertificateStep,
    state: &State,
    config: &Config,
    ignores_failed_check: bool,
    records: OwnRecords,
) -> Option<CertificateCall> {
    let name = match step {
        CertificateStep::MakeAccount => return Some(CertificateCall::MakeAccount),
        // The user has supplied this certificate in a secret, so no authority is involved.
        CertificateStep::Read(name) => return read_user_certificate_call(name, state, config),
        CertificateStep::AskRenewalAdvice(name) => return renewal_time_call(name, state, config),
        CertificateStep::Order(name) | CertificateStep::Continue(name) => name.clone(),
    };

    let authority = authority(state, config)?.clone();
    let account = state.acme_account()?;
    let thumbprint = account.thumbprint.clone();
    // Decrypt the account's private key. From here on, `account` is that key.
    let account = open_certificate_key(ACCOUNT, &account.key, config)?;

    // A wildcard name can be proved only with a DNS record.
    let dns = if is_wildcard(&name) { Some(dns_access(state, config)?) } else { None };
    if matches!(step, CertificateStep::Order(_)) {
        let binding = external_account_binding(state, config);
        return Some(CertificateCall::Order {
            name,
            authority,
            account,
            binding,
            thumbprint,
            insists: ignores_failed_check,
            dns,
            records,
        });
    }

    // Continue the existing order. Its last step, which ACME calls finalizing, submits the signing
    // request and needs the certificate's private key. `is_finalized` is set as soon as that step
    // is due.
    let order = state.certificate(&name)?.order_at(&authority.url)?;
    let key = if order.is_finalized {
        Some(open_certificate_key(&name, &order.key, config)?)
    } else {
        None
    };
    Some(CertificateCall::Continue {
        name,
        authority,
        account,
        url: order.url.clone(),
        key,
        dns,
        records,
    })
}

/// Builds the request to parse the certificate that a user has supplied for the host `name` in a
/// secret. Returns `None` if there is no such secret.
fn read_user_certificate_call(
    name: &str,
    state: &State,
    config: &Config,
) -> Option<CertificateCall> {
    let secret = state.supplied_certificate_secret(name)?;
    let value = decrypt_secret_by_name(&secret, state, config)?;

    // This is stored with the certificate, so that a later change of the secret is noticed.
    let secret_fingerprint = state.secret_version_id(&secret)?;
    Some(CertificateCall::Read { name: name.to_owned(), source: secret_fingerprint, value })
}

/// Builds the request that asks the certificate authority when to renew the certificate for the
/// host `name`. Returns `None` if the host has no certificate, or the cluster uses no authority.
fn renewal_time_call(name: &str, state: &State, config: &Config) -> Option<CertificateCall> {
    let chain = state.certificate(name)?.issued.as_ref()?.chain.clone();
    let authority = authority(state, config)?.clone();
    Some(CertificateCall::Ask { name: name.to_owned(), authority, chain })
}

/// Returns the credentials for an authority that serves only its customers (ACME External Account
/// Binding), if the user has stored them as a secret of the cluster's default project.
fn external_account_binding(state: &State, config: &Config) -> Option<SecretValue> {
    decrypt_secret_by_name(&SecretName::new(ProjectName::FIRST, BINDING), state, config)
}

/// The certificates of all public names. If the cluster orders no certificates, lists only those
/// that users have supplied.
pub(in crate::logic::replica) fn certificates_view(
    state: &State,
    config: &Config,
    time: &ClockTracker,
    now: u64,
) -> Vec<CertificateView> {
    let now_ms = time.reading(now);
    let view = |name: &str| {
        let record = state.certificate(name);
        let until_ms =
            record.and_then(|record| record.issued.as_ref()).map(|issued| issued.until_ms);
        let status = match until_ms {
            Some(until_ms) if until_ms > now_ms => CertificateState::Valid,
            Some(_) => CertificateState::Expired,
            None if record.is_some_and(|record| record.order.is_some()) => {
                CertificateState::Ordered
            }
            None => CertificateState::Missing,
        };
        CertificateView {
            name: name.to_owned(),
            state: status,
            until_ms,
            problem: state.certificate_problem(
                name,
                authority(state, config),
                &config.timings.order_waits_ms,
                now_ms,
            ),
        }
    };
    let gets_certificate = |host: &&str| {
        authority(state, config).is_some() || state.supplied_certificate_secret(host).is_some()
    };
    state.public_hosts().into_iter().filter(gets_certificate).map(view).collect()
}

/// Adds the certificates of the public names, with their decrypted keys, to a node's ingress table.
/// Also adds what the node needs to answer ACME challenges: the account's thumbprint, and the hosts
/// with an order in progress.
pub(in crate::logic::replica) fn add_certificates(
    table: &mut IngressTable,
    state: &State,
    config: &Config,
) {
    if table.routes.is_empty() {
        return;
    }
    table.thumbprint =
        state.acme_account().map(|account| account.thumbprint.clone()).unwrap_or_default();
    let certificate = |host: &str| {
        let issued = state.certificate(host)?.issued.as_ref()?;
        let key = open_certificate_key(host, &issued.key, config)?;
        Some(ServedCertificate { names: vec![host.to_owned()], chain: issued.chain.clone(), key })
    };
    let routes = table.routes.iter();
    let hosts: BTreeSet<&str> = routes
        .map(|route| state.preview_wildcard(&route.service).unwrap_or(&route.name.host))
        .collect();
    let is_ordered =
        |host: &&&str| state.certificate(host).is_some_and(|record| record.order.is_some());
    table.ordered = state
        .allows(levels::OWN_CHALLENGES)
        .then(|| hosts.iter().filter(is_ordered).map(|host| (*host).to_owned()).collect());
    table.certificates = hosts.into_iter().filter_map(certificate).collect();
}

fn seal_certificate_key(name: &str, key: &SecretValue, config: &Config) -> Option<Vec<u8>> {
    Some(
        SecretCipher::new(&config.keyring.as_ref()?.secrets_key)
            .seal(&associated_data(name), key.as_bytes()),
    )
}

fn open_certificate_key(name: &str, sealed: &[u8], config: &Config) -> Option<SecretValue> {
    SecretCipher::new(&config.keyring.as_ref()?.secrets_key)
        .open(&associated_data(name), sealed)
        .map(SecretValue::new)
}
