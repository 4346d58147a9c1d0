//! Shows the leader's forecast of what the failure of a node would cause: which services would be
//! down, and what would happen to the volumes. `disco status` shows a short note, and
//! `disco node inspect` the details.
//!
//! The forecast is combined with DNS lookups of the services' public host names, because a name
//! that resolves only to the failed node is unreachable even if its service moves elsewhere.

use super::services::name_of;
use disco_model::{
    base::{shell, units::rough_duration},
    cluster::loss::{LossForecast, ServiceOutage, VolumeLoss, VolumeOutcome},
};
use proto::{states::NodeState, v1};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A note names at most this many things of a kind.
const NAMES_SHOWN: usize = 3;

/// The leader's forecast for the loss of one node. `names` says where DNS points for each public
/// host name that the cluster would not redirect to another node.
pub struct Loss {
    pub forecast: LossForecast,
    pub names: Vec<(String, DnsTarget)>,
}

/// Where a host name's DNS records point, relative to the node whose loss is forecast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsTarget {
    OnlyThisNode,
    AlsoHere,
    Elsewhere,
    /// At no node's address, as behind a proxy, or the lookup has failed.
    Unknown,
}

/// Returns the notes in `disco status` about node failures: one for each node or zone whose loss
/// would cause an outage or a restore, or else a line saying that all services would survive.
/// `losses` are the leader's forecasts, which may not cover every node.
pub fn notes(status: &v1::Status, losses: &[Loss]) -> Vec<String> {
    let mut notes: Vec<String> = losses.iter().filter_map(|loss| loss.note(status)).collect();
    let is_alive = |node: &&v1::Node| super::status::is_ready(node) || node.is(NodeState::Draining);
    let skipped_count = status.servers().filter(is_alive).count().saturating_sub(losses.len());
    if skipped_count > 0 {
        notes.push(format!(
            "`disco node inspect NODE` shows the effect of losing a node; this summary skips \
             {skipped_count} of the nodes"
        ));
    } else if notes.is_empty() && status.services.iter().any(|service| service.running > 0) {
        notes.push("all services that are up would survive the loss of any one node".into());
    }
    notes.extend(losses.iter().filter_map(|loss| loss.zone_note(status)));
    let unknown =
        listed(losses.iter().flat_map(|loss| loss.host_names_resolving_to(DnsTarget::Unknown)));
    if !unknown.is_empty() {
        notes.push(format!(
            "DNS does not show whether visitors of {unknown} would get to another node"
        ));
    }
    notes
}

impl Loss {
    /// Returns the one-line warning for the status, or `None` if everything would recover by itself
    /// without data loss.
    fn note(&self, status: &v1::Status) -> Option<String> {
        let id = self.forecast.node.to_string();
        let node = name_of(&id, &status.nodes);
        Some(format!("if {node} failed, {} (`disco node inspect {node}`)", self.costs(status)?))
    }

    /// Like `note`, for the node's whole zone, if the leader has sent a forecast for it.
    fn zone_note(&self, status: &v1::Status) -> Option<String> {
        let zone = self.forecast.zone.as_ref()?;
        let costs = Loss { forecast: zone.forecast.clone(), names: Vec::new() }.costs(status)?;
        Some(format!("if zone {} failed, {costs}", crate::terminal::text::plain(&zone.name)))
    }

    /// Describes the lasting outages and the restores that the loss would cause, if there are any.
    fn costs(&self, status: &v1::Status) -> Option<String> {
        let costs: Vec<String> = self.outage(status).into_iter().chain(self.restore()).collect();
        (!costs.is_empty()).then(|| costs.join("; "))
    }

    /// Describes what would stay down after the loss of the node, and why. Returns `None` if there
    /// would be no lasting outage.
    fn outage(&self, status: &v1::Status) -> Option<String> {
        let mut causes = self.outage_causes(status);

        // A host name whose DNS records point only to this node would be unreachable.
        let mut unavailable: BTreeSet<&str> =
            self.host_names_resolving_to(DnsTarget::OnlyThisNode).collect();
        if !unavailable.is_empty() {
            causes.push(format!(
                "DNS for {} points only to that node",
                listed(unavailable.iter().copied())
            ));
        }
        if causes.is_empty() {
            return None;
        }

        // Add a host name of each service that stays down. If there are no host names at all, list
        // the services themselves.
        let host_names = self.services_staying_down().filter_map(|outage| outage.names.first());
        unavailable.extend(host_names.map(String::as_str));
        if unavailable.is_empty() {
            unavailable.extend(self.services_staying_down().map(|outage| outage.service.as_str()));
        }
        if unavailable.is_empty() {
            return Some(causes.join("; "));
        }
        Some(format!("{} would be down: {}", listed(unavailable.into_iter()), causes.join("; ")))
    }

    /// Returns the services that would not come back by themselves after the loss of the node.
    fn services_staying_down(&self) -> impl Iterator<Item = &ServiceOutage> {
        self.forecast.services.iter().filter(|outage| outage.back_after_ms.is_none())
    }

    /// Describes the reasons, other than DNS, why the loss of the node would cause a lasting
    /// outage.
    fn outage_causes(&self, status: &v1::Status) -> Vec<String> {
        let mut causes = Vec::new();

        // Find the volumes in use that would stay on the lost node, because they cannot fail over.
        let is_used = |entry: &&VolumeLoss| {
            status.volumes.iter().any(|it| it.name == entry.volume && !it.used_by.is_empty())
        };
        let stranded: Vec<_> = self.volumes_that(VolumeOutcome::Stays).filter(is_used).collect();
        if !stranded.is_empty() {
            let volumes_are =
                list_with_is_or_are(stranded.iter().map(|entry| entry.volume.as_str()).collect());
            causes
                .push(format!("{volumes_are} stored only there, and {}", oldest_backup(&stranded)));
        }

        if !self.forecast.keeps_majority {
            causes.push(
                "the managers would lose their majority, so nothing could be deployed or moved"
                    .into(),
            );
            return causes;
        }

        // Give one example of an outage that neither those volumes nor a dependency explains.
        let is_stranded =
            |volume: &v1::Volume| stranded.iter().any(|entry| entry.volume == volume.name);
        for outage in self.services_staying_down() {
            let waits_for_dependency = outage.needs.is_some();
            let mut volumes =
                status.volumes.iter().filter(|it| it.used_by.contains(&outage.service));
            if !waits_for_dependency && !volumes.any(is_stranded) {
                causes.push(format!("for {}, {}", outage.service, why_down(outage)));
                break;
            }
        }
        causes
    }

    /// Describes the volumes that would be restored from backups after the loss of the node: how
    /// long services would be down, and how old the backups are. Returns `None` if there are none.
    fn restore(&self) -> Option<String> {
        let restored: Vec<_> = self.volumes_that(VolumeOutcome::Restored).collect();
        if restored.is_empty() {
            return None;
        }
        let names = listed(restored.iter().map(|entry| entry.volume.as_str()));
        let wait_ms = self.forecast.services.iter().filter_map(|entry| entry.back_after_ms).max();
        let wait = wait_ms.map(|ms| format!(" after {} without service", rough_duration(ms)));
        let backup = oldest_backup(&restored);
        Some(format!("{names} would be restored{}, and {backup}", wait.unwrap_or_default()))
    }

    /// Returns the lines for `disco node inspect` that say what the loss of `node` would do to each
    /// service, volume and public name, followed by hints on how to avoid that.
    pub fn details(&self, node: &str) -> Vec<String> {
        let forecast = &self.forecast;
        let mut lines = Vec::new();
        let mut remedies = BTreeSet::new();
        if !forecast.keeps_majority {
            lines.push(
                "the managers lose their majority, so nothing can be deployed or moved".into(),
            );
            remedies
                .insert("run three managers that are ready and can reach each other".to_owned());
        }

        for entry in &forecast.services {
            let effect = match (entry.back_after_ms, &entry.needs) {
                (None, _) => format!("is down: {}", why_down(entry)),
                (Some(ms), None) => format!("starts on another node after {}", rough_duration(ms)),
                (Some(ms), Some(dependency)) => {
                    format!(
                        "needs {dependency}, which starts on another node after {}",
                        rough_duration(ms)
                    )
                }
            };
            let caveat = match &entry.reason {
                Some(reason) if entry.back_after_ms.is_some() => format!(", but {reason}"),
                _ => String::new(),
            };
            lines.push(format!("service {} {effect}{caveat}", entry.service));
        }

        for entry in &forecast.volumes {
            let backup = oldest_backup(&[entry]);
            let effect = match (entry.outcome, &entry.reason) {
                (VolumeOutcome::Moves, _) => "fails over to another node without data loss".into(),
                (VolumeOutcome::Restored, _) => format!("is restored, and {backup}"),
                (VolumeOutcome::Stays, None) => {
                    format!("is stored only on this node, and {backup}")
                }
                (VolumeOutcome::Stays, Some(reason)) => format!("cannot fail over: {reason}"),
            };
            lines.push(format!("volume {} {effect}", entry.volume));
            if entry.outcome == VolumeOutcome::Stays {
                remedies.extend(remedies_for(entry, node));
            }
        }

        for (name, points) in &self.names {
            let effect = match points {
                DnsTarget::OnlyThisNode => "is down: its DNS records point only to this node",
                DnsTarget::AlsoHere => "is slow for visitors who try this node's address first",
                DnsTarget::Unknown => "may be down: DNS does not show which nodes it points to",
                DnsTarget::Elsewhere => continue,
            };
            lines.push(format!("{name} {effect}"));
            if *points == DnsTarget::OnlyThisNode {
                remedies.insert("add DNS records for other nodes, or use the option `dns`".into());
            }
        }

        if lines.is_empty() {
            lines.push("all services that are up keep answering".into());
        }
        lines.extend(remedies.into_iter().map(|remedy| format!("hint: {remedy}")));
        lines
    }

    /// Returns the forecast for the loss of this node as JSON, for `--json`.
    pub fn to_json(&self) -> Value {
        let services = self.forecast.services.iter().map(|entry| {
            json!({
                "service": entry.service, "names": entry.names, "back_after_ms": entry.back_after_ms,
                "needs": entry.needs, "why": entry.reason,
            })
        });
        let volumes = self.forecast.volumes.iter().map(|entry| {
            json!({
                "volume": entry.volume, "outcome": entry.outcome.as_str(),
                "backup_age_ms": entry.backup_age_ms, "why": entry.reason,
            })
        });
        // These public host names would be unreachable, because DNS points only to this node.
        let unreachable_host_names = self.host_names_resolving_to(DnsTarget::OnlyThisNode);
        json!({
        "keeps_majority": self.forecast.keeps_majority,
            "services": Value::from_iter(services),
            "volumes": Value::from_iter(volumes),
            "names": Value::from_iter(unreachable_host_names),
        })
    }

    fn host_names_resolving_to(&self, points: DnsTarget) -> impl Iterator<Item = &str> {
        self.names.iter().filter(move |one| one.1 == points).map(|(name, _)| name.as_str())
    }

    fn volumes_that(&self, outcome: VolumeOutcome) -> impl Iterator<Item = &VolumeLoss> {
        self.forecast.volumes.iter().filter(move |one| one.outcome == outcome)
    }
}

fn why_down(outage: &ServiceOutage) -> String {
    let reason = outage.reason.as_deref().unwrap_or_default();
    match &outage.needs {
        Some(dependency) => format!("it needs {dependency}: {reason}"),
        None => reason.to_owned(),
    }
}

/// Returns advice for a `stranded` volume, which would not move to another node automatically if
/// `node` were lost. Says how to enable that failover, and how to get the data back by hand.
fn remedies_for(stranded: &VolumeLoss, node: &str) -> Vec<String> {
    let name = &stranded.volume;
    let mut remedies = Vec::new();
    // A name that is an absolute path means a bind mount, not a real volume.
    if name.starts_with('/') {
        remedies.push(format!("only a volume can fail over: move the files of {name} into one"));
    } else if stranded.reason.is_none() {
        // `reason` says why a configured failover would not work. `None` means that none is
        // configured, so say how to do that.
        remedies.push(
            "for a failover, put `x-disco: { volumes: { on_loss: { restore: 5m }, backup: { every: \
             5m } } }` at the top of the Compose file, or give these options to \
             `cluster.volume(\"*\", …)`"
                .into(),
        );
    }
    // Even without a failover, the user may be able to restore a backup on another node.
    let has_node_to_restore_on = stranded.restore_on.is_ok();
    if has_node_to_restore_on {
        remedies.push(format!(
            "after a loss, `disco node restore {node}` restores the node's volumes from their \
             backups"
        ));
    } else if stranded.backup_age_ms.is_none() {
        remedies.push(format!("`disco volume backup {}` makes a backup", shell::word(&name)));
    }
    remedies
}

/// Returns a clause that gives the age of the oldest of the `volumes`' backups on other machines,
/// or says which volumes have none.
fn oldest_backup(volumes: &[&VolumeLoss]) -> String {
    let lacking = volumes.iter().filter(|volume| volume.backup_age_ms.is_none());
    let lacking: Vec<&str> = lacking.map(|volume| volume.volume.as_str()).collect();
    match volumes.iter().filter_map(|volume| volume.backup_age_ms).max() {
        None => "there is no backup elsewhere".into(),
        Some(_) if !lacking.is_empty() => {
            format!("there is no backup of {} elsewhere", listed(lacking.into_iter()))
        }
        Some(ms) if volumes.len() == 1 => format!("its backup is {} old", rough_duration(ms)),
        Some(ms) => format!("their backups are up to {} old", rough_duration(ms)),
    }
}

/// Lists the names with a matching verb: `a is`, or `a and b are`.
fn list_with_is_or_are(names: BTreeSet<&str>) -> String {
    let verb = if names.len() == 1 { "is" } else { "are" };
    format!("{} {verb}", listed(names.into_iter()))
}

/// Joins names for a sentence, sorted and without duplicates: `a, b and c`, or `a, b, c and 2
/// more`.
fn listed<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    match names.split_last() {
        _ if names.len() > NAMES_SHOWN => {
            format!("{} and {} more", names[..NAMES_SHOWN].join(", "), names.len() - NAMES_SHOWN)
        }
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}
