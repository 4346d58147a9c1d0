//! Stores the TLS certificates of public host names, and the ACME orders for them.
//!
//! The replicated state itself refuses an order if another one is in progress for the name, or if
//! it comes too early. So neither a bug in the leader nor a former leader can exceed the rate
//! limits of a certificate authority, which would leave the name without a certificate for a week.

use crate::logic::{
    levels,
    state::{ClockSetBack, State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        codec,
        limits::{
            CERTIFICATE_CHAIN_BYTES_MAX, CERTIFICATE_ENDS_SOON_MS, CERTIFICATES_COUNTED_MS,
            CERTIFICATES_PER_NAME_MAX, EVENT_TEXT_BYTES_MAX,
        },
        units::utc,
    },
    network::{
        certificate::{
            AcmeAccount, CertificateAuthority, CertificateChange, CertificateOrder,
            CertificateProblem, CertificateRecord, FinalizedOrder, IssuedCertificate,
        },
        public::is_wildcard,
    },
    projects::{project::ProjectName, secret::SecretName},
    services::service_record::ServiceRecord,
};
use std::collections::BTreeSet;

/// Frozen: replaying the log can call these methods.
impl State {
    /// The host names that need a certificate and DNS records.
    pub fn public_hosts(&self) -> BTreeSet<&str> {
        self.services.values().flat_map(|service| self.hosts_of(service)).collect()
    }

    /// Returns the host names for which the service needs a certificate and DNS records. If the
    /// service belongs to a preview that is covered by a wildcard name, returns that name instead.
    pub(crate) fn hosts_of<'a>(
        &'a self,
        service: &'a ServiceRecord,
    ) -> impl Iterator<Item = &'a str> {
        service
            .spec()
            .public_hosts()
            .map(|host| self.preview_wildcard(&service.name).unwrap_or(host))
    }

    pub fn certificate(&self, name: &str) -> Option<&CertificateRecord> {
        self.certificates.as_ref()?.by_name.get(name)
    }

    /// Records one step towards a TLS certificate for a public name. The certificate is either
    /// ordered from an ACME authority, or supplied by the user in a secret (`Brought`, `Unusable`).
    /// A failure adds an event only if its reason has changed.
    pub(in crate::logic::state) fn change_certificate(
        &mut self,
        change: CertificateChange,
    ) -> CommandOutcome {
        match change {
            CertificateChange::Account(account) => self.store_acme_account(account),
            CertificateChange::Ordered { name, authority, url, key } => {
                self.certificate_ordered(name, authority, url, key)
            }
            CertificateChange::Finalize { name, url } => self.certificate_finalize(&name, &url),
            CertificateChange::Issued { name, url, chain, from_ms, until_ms } => {
                self.certificate_issued(&name, &url, chain, from_ms, until_ms)
            }
            CertificateChange::Failed { name, reason, wait_ms, demanded_ms } => {
                self.certificate_failed(name, &reason, wait_ms, demanded_ms)
            }
            CertificateChange::Forget(name) => {
                let removed = self
                    .certificates
                    .as_mut()
                    .and_then(|certificates| certificates.by_name.remove(&name));
                CommandOutcome::Existed(removed.is_some())
            }
            CertificateChange::Brought { name, source, chain, key, from_ms, until_ms } => {
                let certificate =
                    IssuedCertificate { authority: source, chain, key, from_ms, until_ms };
                self.store_supplied_certificate(name, certificate)
            }
            CertificateChange::Unusable { name, source, reason, again_ms } => {
                self.record_unusable_certificate(name, source, &reason, again_ms)
            }
        }
    }

    /// Stores the cluster's account at the ACME authority. Refuses if it has one
    /// already.
    fn store_acme_account(&mut self, account: AcmeAccount) -> CommandOutcome {
        let certificates = self.certificates.get_or_insert_default();
        if certificates.account.is_some() {
            return stale("the cluster has an account already");
        }
        certificates.account = Some(account);
        CommandOutcome::Done
    }

    /// Stores a certificate that the user has supplied for the host `name`, and drops
    /// any order for one.
    fn store_supplied_certificate(
        &mut self,
        name: String,
        certificate: IssuedCertificate,
    ) -> CommandOutcome {
        if certificate.chain.len() > CERTIFICATE_CHAIN_BYTES_MAX {
            return CommandOutcome::refused(
                "limit",
                format!("a certificate has at most {CERTIFICATE_CHAIN_BYTES_MAX} bytes"),
            );
        }
        let record = match self.certificate_entry(name.clone()) {
            Ok(record) => record,
            Err(refused) => return refused,
        };

        let until_ms = certificate.until_ms;
        record.issued = Some(certificate);
        record.problem = None;
        record.order = None;
        self.event("certificate.ready", &name, &format!("valid until {}", utc(until_ms)));
        CommandOutcome::Done
    }

    /// Records why the certificate that the user has supplied for the host `name`
    /// cannot be used, and adds an event if the reason has changed. `source` identifies
    /// the value of the secret that holds it, and `again_ms` is when to check it again.
    fn record_unusable_certificate(
        &mut self,
        name: String,
        source: String,
        reason: &str,
        again_ms: u64,
    ) -> CommandOutcome {
        let record = match self.certificate_entry(name.clone()) {
            Ok(record) => record,
            Err(refused) => return refused,
        };

        let reason = bounded(reason, EVENT_TEXT_BYTES_MAX);
        let is_new_reason =
            record.problem.as_ref().is_none_or(|previous| previous.reason != reason);
        record.problem = Some(CertificateProblem {
            reason: reason.clone(),
            not_before_ms: again_ms,
            source: Some(source),
            ..CertificateProblem::default()
        });
        if is_new_reason {
            self.event("certificate.failing", &name, &reason);
        }
        CommandOutcome::Done
    }

    /// Returns the certificate record of a host name, and creates it if there is none. Returns a
    /// refusal if the cluster already has as many records as it may.
    fn certificate_entry(
        &mut self,
        name: String,
    ) -> Result<&mut CertificateRecord, CommandOutcome> {
        let certificates_max = self.capacity().certificates;
        let certificates = self.certificates.get_or_insert_default();
        if certificates.by_name.len() >= certificates_max
            && !certificates.by_name.contains_key(&name)
        {
            return Err(CommandOutcome::refused(
                "limit",
                format!("a cluster keeps at most {certificates_max} certificates"),
            ));
        }
        Ok(certificates.by_name.entry(name).or_default())
    }

    /// Records a new ACME order for the host `name`. `url` identifies the order, and `key` is the
    /// certificate's encrypted private key. Refuses if an order at the same authority is in
    /// progress, or if it is too early for another one.
    fn certificate_ordered(
        &mut self,
        name: String,
        authority: String,
        url: String,
        key: Vec<u8>,
    ) -> CommandOutcome {
        let since_ms = self.stamp_ms;
        if self.certificate(&name).is_some_and(|record| {
            record.order_at(&authority).is_some() || !record.may_order(&authority, since_ms)
        }) {
            return stale("a certificate for this name cannot be ordered now");
        }
        let record = match self.certificate_entry(name) {
            Ok(record) => record,
            Err(refused) => return refused,
        };
        record.order = Some(CertificateOrder {
            authority,
            url,
            key,
            since_ms,
            is_finalized: false,
            is_retry_requested: None,
        });
        CommandOutcome::Done
    }

    /// Permits the leader to finalize the ACME order at `url`, which makes the authority issue the
    /// certificate. Authorities limit how many certificates a name gets, so the request is counted
    /// here first, and refused if it would exceed the limit.
    fn certificate_finalize(&mut self, name: &str, url: &str) -> CommandOutcome {
        let now_ms = self.stamp_ms;
        let Some(record) = self.certificates.as_mut().and_then(|all| all.by_name.get_mut(name))
        else {
            return stale("this order is over");
        };
        let authority = match &record.order {
            Some(order) if order.url == url && !order.is_finalized => order.authority.clone(),
            _ => return stale("this order is over"),
        };
        if !record.may_issue(&authority, now_ms) {
            return stale("too many certificates were issued for this name lately");
        }

        count_towards_rate_limit(&mut record.finalized, authority, now_ms);
        if let Some(order) = &mut record.order {
            order.is_finalized = true;
        }
        CommandOutcome::Done
    }

    /// Stores the certificate `chain` that an authority has issued for the order at `url`, together
    /// with that order's private key, and ends the order. Refuses if it is no longer the name's
    /// current order.
    fn certificate_issued(
        &mut self,
        name: &str,
        url: &str,
        chain: String,
        from_ms: u64,
        until_ms: u64,
    ) -> CommandOutcome {
        if chain.len() > CERTIFICATE_CHAIN_BYTES_MAX {
            return CommandOutcome::refused(
                "limit",
                format!("a certificate has at most {CERTIFICATE_CHAIN_BYTES_MAX} bytes"),
            );
        }
        let Some(record) = self.certificates.as_mut().and_then(|all| all.by_name.get_mut(name))
        else {
            return stale("this order is over");
        };
        let Some(order) = record.order.take_if(|order| order.url == url) else {
            return stale("this order is over");
        };
        record.issued = Some(IssuedCertificate {
            authority: order.authority,
            chain,
            key: order.key,
            from_ms,
            until_ms,
        });
        record.problem = None;
        self.event("certificate.ready", name, &format!("valid until {}", utc(until_ms)));
        CommandOutcome::Done
    }

    /// Records why the host `name` has not got a certificate, and adds an event if the reason has
    /// changed.
    ///
    /// With `wait_ms`, the order has failed for good: it is dropped, the failure is counted, and
    /// the next order must wait that long. Without it, only the reason is updated. `demanded_ms` is
    /// the part of the wait that the authority has asked for.
    fn certificate_failed(
        &mut self,
        name: String,
        reason: &str,
        wait_ms: Option<u64>,
        demanded_ms: Option<u64>,
    ) -> CommandOutcome {
        let now = self.stamp_ms;
        let counts_retries = self.allows(levels::CERTIFICATE_RETRIES);
        let record = match self.certificate_entry(name.clone()) {
            Ok(record) => record,
            Err(refused) => return refused,
        };
        let reason = bounded(reason, EVENT_TEXT_BYTES_MAX);
        let previous = record.problem.take();
        let is_new_reason = previous.as_ref().is_none_or(|previous| previous.reason != reason);
        let problem = record.problem.insert(CertificateProblem {
            reason: reason.clone(),
            source: None,
            ..previous.unwrap_or_default()
        });
        if let Some(wait_ms) = wait_ms {
            let order = record.order.take();
            problem.failed = problem.failed.saturating_add(1);
            problem.not_before_ms = now.saturating_add(wait_ms);
            if counts_retries {
                let demanded_until_ms = demanded_ms.map_or(0, |ms| now.saturating_add(ms));
                problem.earliest_ms =
                    Some(problem.earliest_after_failure(now).max(demanded_until_ms));
                problem.is_retry_requested = None;
            }
            if order.is_some_and(|order| order.is_retry_requested == Some(true)) {
                problem.request_retry();
            }
        }
        if is_new_reason {
            self.event("certificate.failing", &name, &reason);
        }
        CommandOutcome::Done
    }

    /// Ends the waits after the failed orders for the project's public names, as far as the
    /// authority's limits allow. The user may have repaired a cause that the cluster cannot see,
    /// such as a firewall.
    pub(in crate::logic::state) fn retry_certificates(
        &mut self,
        project: &ProjectName,
    ) -> CommandOutcome {
        let now_ms = self.stamp_ms;
        let services = self.services.values().filter(|service| project.owns(&service.name));
        let hosts: BTreeSet<String> =
            services.flat_map(|service| self.hosts_of(service)).map(str::to_owned).collect();
        for host in hosts {
            // A validation that stays pending counts as failed, if a new order can follow at once.
            if let Some(record) = self.certificate(&host)
                && record.overdue_order(now_ms).is_some_and(|order| !order.is_finalized)
                && record
                    .problem
                    .as_ref()
                    .is_none_or(|it| it.earliest_after_failure(now_ms) <= now_ms)
            {
                let reason = "the authority has not completed the validation";
                self.certificate_failed(host.clone(), reason, Some(0), None);
            }

            let record = self.certificates.as_mut().and_then(|all| all.by_name.get_mut(&host));
            let Some(record) = record else { continue };
            if let Some(order) = &mut record.order {
                order.is_retry_requested = Some(true);
            }
            if let Some(problem) = &mut record.problem
                && problem.failed > 0
            {
                problem.request_retry();
            }
        }
        CommandOutcome::Done
    }

    /// Forgets the failed orders and their waits if the `new` authority is not the current one,
    /// because each authority has its own limits.
    pub(in crate::logic::state) fn forget_failed_orders_if_authority_changes(
        &mut self,
        new: Option<&CertificateAuthority>,
    ) {
        let is_same =
            self.settings.certificates.as_ref().map(|it| &it.url) == new.map(|it| &it.url);
        if is_same || !self.allows(levels::CERTIFICATE_RETRIES) {
            return;
        }
        for record in self.certificates.iter_mut().flat_map(|all| all.by_name.values_mut()) {
            record.problem.take_if(|problem| problem.source.is_none());
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    pub(crate) fn acme_account(&self) -> Option<&AcmeAccount> {
        self.certificates.as_ref()?.account.as_ref()
    }

    /// Returns the name of the secret that holds the certificate for this host, if the user
    /// supplies the certificate. `None` means that the cluster must order one.
    pub(crate) fn supplied_certificate_secret(&self, host: &str) -> Option<SecretName> {
        for service in self.services.values() {
            let spec = service.spec();
            if let Some(public) = &spec.public
                && let Some(secret) = &public.certificate
                && spec.public_hosts().any(|name| name == host)
            {
                return Some(SecretName::new(ProjectName::from_full_name(&service.name), secret));
            }
        }
        // The certificate may also be configured for preview deployments.
        self.preview_certificate(host)
    }

    /// A text that identifies the current value of a secret. A certificate that was read from the
    /// secret stores this text in place of an authority's URL. `None`: the secret is not set.
    pub fn secret_version_id(&self, secret: &SecretName) -> Option<String> {
        let record = self.secrets.as_ref()?.get(secret)?;
        let (composed, is_overridden) =
            self.effective_fingerprint(&secret.project, record.composition.as_deref());
        let fingerprint = if is_overridden { composed } else { codec::fingerprint(&record.sealed) };
        Some(format!("secret {fingerprint:016x}"))
    }

    /// Returns a message for the user that says why a host has no certificate, or why its
    /// certificate will expire soon. Returns `None` if no problem is known. `waits_ms` are the waits
    /// after failed orders.
    pub(crate) fn certificate_problem(
        &self,
        host: &str,
        authority: Option<&CertificateAuthority>,
        waits_ms: &[u64; 5],
        now_ms: u64,
    ) -> Option<String> {
        if let Some(secret) = self.supplied_certificate_secret(host) {
            return self.supplied_certificate_problem(host, &secret, now_ms);
        }
        let authority = authority?;
        if is_wildcard(host) && !self.sets_dns() {
            return Some(
                "a wildcard certificate needs a DNS record as proof: set the option `dns`, or \
                 provide your own certificate"
                    .into(),
            );
        }

        order_problem(host, self.certificate(host)?, &authority.url, waits_ms, now_ms)
    }

    /// Returns a message for the user if the certificate that they supply for `host` in `secret` is
    /// missing, unusable, or about to expire.
    fn supplied_certificate_problem(
        &self,
        host: &str,
        secret: &SecretName,
        now_ms: u64,
    ) -> Option<String> {
        // Each value that the user stores in the secret has its own ID.
        let Some(current_value_id) = self.secret_version_id(secret) else {
            return Some(secret.missing());
        };
        // `record` holds the result of the last check of the secret: a problem, or a valid
        // certificate. Both carry the ID of the value that was checked. Ignore a result for an
        // earlier value.
        let record = self.certificate(host)?;
        if let Some(problem) = &record.problem
            && problem.source.as_ref() == Some(&current_value_id)
        {
            return Some(format!(
                "the secret `{}` cannot be used: {}",
                secret.name, problem.reason
            ));
        }
        // A certificate that the user supplied has no issuing authority on record. Its field
        // `authority` holds the ID of the secret's value instead.
        let issued =
            record.issued.as_ref().filter(|issued| issued.authority == current_value_id)?;

        // For a short-lived certificate, warn only in the last third of its lifetime.
        let lifetime_ms = issued.until_ms.saturating_sub(issued.from_ms);
        let warning_period_ms = CERTIFICATE_ENDS_SOON_MS.min(lifetime_ms / 3);
        if issued.until_ms >= now_ms.saturating_add(warning_period_ms) {
            return None;
        }
        Some(format!(
            "the certificate in the secret `{}` expires at {}: set a new one",
            secret.name,
            utc(issued.until_ms)
        ))
    }
}

impl ClockSetBack {
    pub(in crate::logic::state) fn correct_certificate(self, record: &mut CertificateRecord) {
        // The times in `issued` are not corrected, because they come from the authority's clock.
        record.order.iter_mut().for_each(|order| self.correct(&mut order.since_ms));
        if let Some(problem) = &mut record.problem {
            self.correct(&mut problem.not_before_ms);
            problem.earliest_ms.iter_mut().for_each(|earliest_ms| self.correct(earliest_ms));
        }
        record.finalized.iter_mut().for_each(|finalized| self.correct(&mut finalized.at_ms));
    }
}

/// Returns a message for the user that says why the orders for `host` at `authority` have brought
/// no certificate, and when the next one begins.
fn order_problem(
    host: &str,
    record: &CertificateRecord,
    authority: &str,
    waits_ms: &[u64; 5],
    now_ms: u64,
) -> Option<String> {
    // The user supplies no certificate now, so ignore a problem with one supplied earlier.
    let problem = record.problem.as_ref().filter(|problem| problem.source.is_none());
    if let Some(order) = record.overdue_order(now_ms).filter(|it| it.authority == authority) {
        let mut text = format!("the order has been pending since {}", utc(order.since_ms));
        if !order.is_finalized {
            let proof = if is_wildcard(host) { "the zone's name servers" } else { "port 80" };
            text += &format!(": check that the authority can reach {proof}, and run `disco apply`");
        }
        if let Some(problem) = problem {
            text += &format!("; the last error was: {}", problem.reason);
        }
        return Some(text);
    }

    let problem = problem?;
    let issue_ms = record.next_issue_ms(authority);
    let mut next_ms = problem.not_before_ms.max(issue_ms);
    if next_ms <= now_ms {
        next_ms = problem.unchecked_order_ms(waits_ms);
    }
    if next_ms <= now_ms || record.order_at(authority).is_some() {
        return Some(problem.reason.clone());
    }
    let can_be_sooner = problem.earliest_ms.unwrap_or(0).max(issue_ms) < next_ms;
    Some(format!(
        "{}; next try by {}{}",
        problem.reason,
        // `utc` drops the seconds.
        utc(next_ms.saturating_add(59_999)),
        if can_be_sooner { ", or sooner after `disco apply`" } else { "" }
    ))
}

/// Adds an order at `authority` to a name's `history` of finalized orders, and drops the entries
/// that the rate limit no longer needs. The list stays short, because another authority is added
/// only if the user changes the option `certificates`.
fn count_towards_rate_limit(history: &mut Vec<FinalizedOrder>, authority: String, now_ms: u64) {
    let is_same_authority = |order: &FinalizedOrder| order.authority == authority;
    let count = history.iter().filter(|order| is_same_authority(order)).count();
    if count >= CERTIFICATES_PER_NAME_MAX
        && let Some(oldest) = history.iter().position(is_same_authority)
    {
        history.remove(oldest);
    }
    history.retain(|order| order.at_ms + CERTIFICATES_COUNTED_MS > now_ms);
    history.push(FinalizedOrder { authority, at_ms: now_ms });
}

fn stale(why: &str) -> CommandOutcome {
    CommandOutcome::refused("stale", why.into())
}
