//! The leader's calls that set the DNS records of public names. `plan/dns.rs` decides which calls to make.

use super::Replica;
use crate::logic::plan::CallKey;
use core::net::IpAddr;
use disco_model::{
    dns::{DnsAccess, DnsCall, ROUTE53},
    io::Effect,
    project::Project,
    secret::SecretName,
};

impl Replica {
    /// Returns the DNS provider and its credentials, or `None` if the cluster sets no DNS records.
    pub(super) fn dns_access(&self) -> Option<DnsAccess> {
        let provider = self.state.settings.dns.filter(|_| self.state.sets_dns())?;
        let secret = SecretName::new(Project::FIRST, ROUTE53);
        let login = self.state.secrets.as_ref().and_then(|secrets| self.open_secret(&secret, secrets.get(&secret)?));
        Some(DnsAccess { provider, login, mark: format!("disco cluster {}", self.state.cluster) })
    }

    pub(super) fn set_dns(&mut self, name: String, addresses: Vec<IpAddr>) {
        let (Some(access), Some(leading)) = (self.dns_access(), &mut self.leading) else { return };
        let id = leading.observed.begin(CallKey::Dns, self.now.mono);
        self.effects.push_back(Effect::SetDns { id: self.call_id(id), call: DnsCall { access, name, addresses } });
    }

    pub(super) fn handle_dns_set(&mut self, id: u64, name: &str, addresses: Vec<IpAddr>, outcome: Result<(), String>) {
        let now = self.now.mono;
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.has_made(id)) else { return };
        if leading.observed.end(id & 0xffff_ffff).is_some() {
            leading.observed.dns.set(name, addresses, outcome, now);
            self.plan_soon();
        }
    }
}
